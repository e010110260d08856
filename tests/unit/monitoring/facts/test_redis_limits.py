"""The limits of the Redis port, in the status and in the manual."""

import re
from pathlib import Path
from unittest.mock import Mock

from meshlb.errors import RedisLimit
from meshlb.monitoring.facts.reached_limits import _redis_limit_usages
from meshlb.monitoring.facts.redis_limits import LIMITS

PAGE = Path(__file__).parents[4] / "docs" / "redis-commands.md"
UNITS = {"": 1, " KiB": 2**10, " MiB": 2**20}


def test_each_limit_has_a_name_of_its_own() -> None:
    assert LIMITS.keys() == {*RedisLimit}
    assert len({description.name for description in LIMITS.values()}) == len(RedisLimit)


def test_the_manual_has_each_limit_with_its_value() -> None:
    rows = dict(re.findall(r"(?m)^\| `(\w+)` \| ([^|]*)", PAGE.read_text()))
    assert rows.keys() == {*RedisLimit}
    for limit, (_, most, _) in LIMITS.items():
        figures = re.findall(r"(\d[\d,]*)( [KM]iB)?", rows[limit])
        values = [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in figures]
        assert not most or any(0.99 * most < value <= most for value in values), limit


def test_clients_without_the_password_raise_no_finding() -> None:
    ports = Mock(values=None)
    ports.redis.beyond_limits = {RedisLimit.LOGINS: 1, RedisLimit.KEY: 1}
    assert [usage.limit for usage in _redis_limit_usages(ports)] == [LIMITS[RedisLimit.KEY].name]
