"""Who counts as one client, and what those are told who are refused."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.core.load.rate_limits import KEY_BYTES_MAX, Limits
from meshlb.net.connection_rate import key_of_address
from meshlb.proxy.filters.rate_limit import (
    RETRY_AFTER_S_MAX,
    conflicting_limit_ids,
    counter_of,
    retry_after_valid_s,
    too_many_requests,
)

ROUTES = """
[[listener]]
name = "web"
bind = "127.0.0.1:80"
[pool.app]
backend = [{ name = "s1", address = "127.0.0.1:9001" }]
[[listener.routes]]
pool = "app"
"""


def limit_of(limits: Limits, said: str) -> object:
    text = ROUTES + said
    (route,) = parse(text, directory=Path("/")).listeners[0].routes
    return None if route.limit is None else counter_of(route, limits)


@pytest.mark.parametrize(
    ("one", "other", "are_one"),
    [
        ("192.0.2.1", "192.0.2.2", False),
        ("192.0.2.1", "::ffff:192.0.2.1", True),
        ("2001:db8:0:1::1", "2001:db8:0:1:ffff::2", True),
        ("2001:db8:0:1::1", "2001:db8:0:2::1", False),
        ("fe80::1%eth0", "fe80::2", True),
        ("unix", "unix", True),
        ("unix", "x\0y", False),
    ],
)
def test_the_limit_key_is_an_ipv4_address_or_an_ipv6_network(
    one: str, other: str, are_one: bool
) -> None:
    keys = [key_of_address(client.encode()) for client in (one, other)]
    assert (keys[0] == keys[1]) is are_one


def test_the_key_of_an_unparsable_address_is_truncated() -> None:
    assert len(key_of_address(b"x" * 99)) == KEY_BYTES_MAX


def test_identical_routes_share_one_rate_limit() -> None:
    limits = Limits()
    first = limit_of(limits, "limit = { requests = 5 }")
    assert limit_of(limits, 'limit = { requests = 5, per = "1s" }') is first
    assert limit_of(limits, 'path = "/a"\nlimit = { requests = 5 }') is not first
    assert limit_of(limits, "") is None


def test_a_new_rate_updates_the_limit_and_conflicting_listeners_get_separate_ones() -> None:
    limits = Limits()
    first = limit_of(limits, "limit = { requests = 5 }")
    assert first.admit(b"c", 1.0)
    assert limit_of(limits, "limit = { requests = 1 }") is first
    assert not first.admit(b"c", 1.0)
    more = ROUTES.partition("[pool.app]")[0].replace("web", "api").replace(":80", ":81")
    route = '[[listener.routes]]\npool = "app"\nlimit = { requests = 9 }\n'
    text = f"{more}{route}{ROUTES}limit = {{ requests = 5 }}"
    listeners = parse(text, directory=Path("/")).listeners
    limits.ambiguous_ids = conflicting_limit_ids(listeners)
    made = [counter_of(route, limits) for each in listeners for route in each.routes]
    assert made[0] is not made[1]
    limits.ambiguous_ids = conflicting_limit_ids(listeners[:1])
    assert limits.ambiguous_ids == frozenset()


def test_retry_after_is_between_one_second_and_its_maximum() -> None:
    assert too_many_requests("", 0.001).retry_after_s == 1
    assert too_many_requests("", 1e9).retry_after_s == RETRY_AFTER_S_MAX


@pytest.mark.parametrize(
    ("wait_s", "expected"), [(0.0, 0.0), (0.25, 0.25), (1.0, 1.0), (1.25, 0.25), (28_000.5, 0.5)]
)
def test_a_refusal_is_reused_until_its_retry_after_would_change(wait_s, expected):
    assert retry_after_valid_s(wait_s) == pytest.approx(expected)
