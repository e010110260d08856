"""Where `meshlb check` refuses a sticky rule with `failover = false`."""

from pathlib import Path

import pytest

from meshlb.config import parse
from tests.unit.config.samples import faults_of

ADDRESS = '{ by = "source-ip" }'
KEPT_ADDRESS = '{ by = "source-ip", failover = false }'
KEPT_HEADER = '{ by = "header", name = "X-Key", failover = false }'
UDP = 'protocol = "udp"\npool = "a"'
SPLIT = "routes = [{ split = { a = 1, b = 1 } }]"


def pool(name: str, *rules: str, more: str = "") -> str:
    return f"""
[pool.{name}]
sticky = [{", ".join(rules)}]
health = {{ path = "/" }}
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
{more}
"""


def file(*pools: str, listener: str = 'pool = "a"') -> str:
    return f'[[listener]]\nname = "in"\nbind = "127.0.0.1:8080"\n{listener}\n{"".join(pools)}'


REFUSED = {
    "udp": (file(pool("a", KEPT_ADDRESS), listener=UDP), "listener[0] uses this rule for UDP"),
    "parent proxies": (
        file(
            pool("a", KEPT_ADDRESS),
            listener='protocol = "forward"\nallow = ["a.example:443"]\nparents = [{ pool = "a" }]',
        ),
        "listener[0] tries another parent proxy",
    ),
    "close_backups": (
        file(pool("a", KEPT_ADDRESS, more="close_backups = true")),
        "pool.a.close_backups has to move",
    ),
    "split": (
        file(pool("a", KEPT_ADDRESS), pool("b", ADDRESS), listener=SPLIT),
        "expected the same in pool.b.sticky[0]",
    ),
    "partner": (
        file(pool("a", KEPT_ADDRESS), pool("b", ADDRESS, more='sessions_of = "a"')),
        "expected the same in pool.b.sticky[0]",
    ),
    "owner": (
        file(pool("a", KEPT_ADDRESS, more='sessions_of = "b"'), pool("b", ADDRESS)),
        "expected the same in pool.b.sticky[0]",
    ),
    "after a cookie": (
        file(pool("a", '{ by = "cookie" }', KEPT_HEADER)),
        "expected the same in pool.a.sticky[0]",
    ),
    "same pins": (
        file(pool("a", '{ by = "header", name = "X-Key", regex = "a" }', KEPT_HEADER)),
        "expected the same in pool.a.sticky[0]",
    ),
    "same rooms": (
        file(
            pool(
                "a",
                '{ by = "query", name = "room", shared = true }',
                '{ by = "url-path", shared = true, failover = false }',
            )
        ),
        "expected the same in pool.a.sticky[0]",
    ),
}

ACCEPTED = {
    "tcp": file(pool("a", KEPT_ADDRESS), listener='protocol = "tcp"\npool = "a"'),
    "split": file(pool("a", KEPT_ADDRESS), pool("b", KEPT_ADDRESS), listener=SPLIT),
    "unrelated pool": file(pool("a", KEPT_ADDRESS), pool("b", ADDRESS)),
    "before a cookie": file(pool("a", KEPT_HEADER, '{ by = "cookie" }')),
    "udp by another rule": file(pool("a", KEPT_HEADER, ADDRESS))
    + f'[[listener]]\nname = "media"\nbind = "127.0.0.1:5004"\n{UDP}',
}


@pytest.mark.parametrize(("text", "expected"), REFUSED.values(), ids=REFUSED)
def test_the_option_is_refused_where_the_pins_would_move_anyway(text: str, expected: str) -> None:
    (fault,) = faults_of(text)
    assert f".failover = false: {expected}" in fault


@pytest.mark.parametrize("text", ACCEPTED.values(), ids=ACCEPTED)
def test_the_option_is_accepted_where_it_holds(text: str) -> None:
    assert not parse(text, directory=Path()).pools["a"].sticky[0].failover
