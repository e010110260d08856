"""What `meshlb check` says of `health = false`, and of the options for PROXY headers."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.advice import warnings, weak_udp_health_checks
from tests.unit.config.samples import faults_of

TLVS = 'proxy_protocol = "v2"\nproxy_tlvs = ["ssl-cn"]'


def file_with(pool: str, backend: str = "", protocol: str = "tcp") -> str:
    return (
        f'[[listener]]\nname = "in"\nbind = "127.0.0.1:1883"\nprotocol = "{protocol}"\n'
        f'pool = "app"\n[pool.app]\n{pool}\n'
        f'[[pool.app.backend]]\nname = "s1"\naddress = "10.0.0.1:1883"\n{backend}'
    )


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (file_with("health = true"), "health = true: expected a table"),
        (file_with("health = 0"), "health = 0: expected a table"),
        (file_with("health = false\nclose_backups = true"), "close_backups: requires health"),
        (file_with("health = false\nclose_when_down = true"), "close_when_down: requires health"),
        (file_with("health = false", "health.port = 81"), "backend[0].health: requires health"),
        (
            file_with('health = { protocol = "udp", proxy_protocol = "v2" }'),
            "health.proxy_protocol: not possible",
        ),
        (file_with('proxy_tlvs = ["ssl"]'), "proxy_tlvs: requires"),
        (file_with(TLVS, 'proxy_protocol = "v1"'), "proxy_tlvs: requires"),
        (file_with(TLVS, protocol="http"), "proxy_tlvs: only for TCP listeners"),
    ],
)
def test_a_combination_that_cannot_work_is_refused(text: str, fault: str) -> None:
    (found,) = faults_of(text)
    assert f"pool.app.{fault}" in found


def test_a_pool_of_udp_listeners_may_have_no_checks() -> None:
    settings = parse(file_with("health = false", protocol="udp"), directory=Path())
    assert [pool.health.sends_probes for pool in settings.pools.values()] == [False]


def test_extensions_without_a_listener_that_terminates_tls_get_a_warning() -> None:
    found = warnings(parse(file_with(TLVS), directory=Path()))
    assert any("proxy_tlvs: backends learn no name" in warning for warning in found)


@pytest.mark.parametrize(("transparent", "count"), [("true", 1), ("false", 0)])
def test_only_a_transparent_pool_gets_a_warning_for_having_no_checks(
    transparent: str, count: int
) -> None:
    text = file_with(f"health = false\ntransparent = {transparent}", protocol="udp")
    found = weak_udp_health_checks(parse(text, directory=Path()))
    assert ["no checks" in warning for warning in found] == [True] * count
