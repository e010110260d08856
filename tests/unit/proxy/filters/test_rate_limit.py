"""Who counts as one client, and what those are told who are refused."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.core.load.rate_limits import KEY_BYTES_MAX, Limits
from meshlb.net.connection_rate import key_of_address
from meshlb.proxy.filters.rate_limit import (
    RETRY_AFTER_S_MAX,
    RateLimit,
    retry_after_valid_s,
    too_many_requests,
)
from meshlb.proxy.route_parts.limit_identities import limit_identities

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
    return None if route.limit is None else RateLimit(route, limits).limit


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
    limits.identities = limit_identities(listeners)
    made = [RateLimit(route, limits).limit for each in listeners for route in each.routes]
    assert made[0] is not made[1]
    limits.identities = limit_identities(listeners[:1])
    assert RateLimit(listeners[0].routes[0], limits).limit is first


def test_retry_after_is_between_one_second_and_its_maximum() -> None:
    assert too_many_requests("", 0.001).retry_after_s == 1
    assert too_many_requests("", 1e9).retry_after_s == RETRY_AFTER_S_MAX


@pytest.mark.parametrize(
    ("wait_s", "expected"), [(0.0, 0.0), (0.25, 0.25), (1.0, 1.0), (1.25, 0.25), (28_000.5, 0.5)]
)
def test_a_refusal_is_reused_until_its_retry_after_would_change(wait_s, expected):
    assert retry_after_valid_s(wait_s) == pytest.approx(expected)


def ids_of(folder: Path, *routes: str) -> list[str]:
    """Return the ids of the limits of `routes`, each of which is at a listener of its own."""
    text = ""
    for name in "abc":
        (folder / name).mkdir(parents=True, exist_ok=True)
        text += f'[pool.{name}]\nbackend = [{{ name = "s1", address = "127.0.0.1:9001" }}]\n'
    for port, route in enumerate(routes, 80):
        text += f'[[listener]]\nname = "web{port}"\nbind = "127.0.0.1:{port}"\n'
        text += f"[[listener.routes]]\n{route}\n"
        text += "" if "limit" in route else "limit = { requests = 5 }\n"
    listeners = parse(text, directory=folder).listeners
    limits = Limits().plan(limit_identities(listeners))
    return [RateLimit(each.routes[0], limits).limit.id.hex() for each in listeners]


DIFFERENT_ROUTES = [
    *(f'files = "{name}"' for name in "ab"),
    *(f"split = {{ a = 1, {name} = 1 }}" for name in "bc"),
    *(f'pool = "a"\n{name} = {{ x = "1" }}' for name in ("header", "cookie", "query")),
    'pool = "a"\nheader = { x = "1" }\ncookie = { y = "1" }',
    'pool = "a"\ncookie = { x = "1" }\nquery = { y = "1" }',
]


def test_different_routes_count_apart_and_equal_ones_together_at_any_node(tmp_path: Path) -> None:
    ids = ids_of(tmp_path, *DIFFERENT_ROUTES, *DIFFERENT_ROUTES)
    assert len(set(ids)) == len(DIFFERENT_ROUTES)
    assert ids_of(tmp_path / "other node", *reversed(DIFFERENT_ROUTES))[::-1] * 2 == ids
    assert len({*ids_of(tmp_path, "split = { a = 1, b = 1 }", "split = { a = 9, b = 1 }")}) == 1


RELEASED_IDS = {
    ('files = "a"',): ["b7928f61f4f364d7"],
    ("split = { a = 1, b = 1 }",): ["b7928f61f4f364d7"],
    ('pool = "a"\nquery = { x = "1" }',): ["05ed0256f0a37c0b"],
    ('files = "a"', 'files = "b"\nlimit = { requests = 6 }'): [
        "0e315aee8f47fde7",
        "76321f1f1a332306",
    ],
    ('pool = "a"\nlimit = { requests = 5, group = "g", by = "header", name = "X-Key" }',): [
        "a4975680a8d2d401"
    ],
}
"""Routes, and the ids under which release 0.9.0 counts them."""


@pytest.mark.parametrize(("routes", "ids"), RELEASED_IDS.items())
def test_limits_keep_the_ids_of_earlier_releases(tmp_path, routes, ids):
    assert ids_of(tmp_path, *routes) == ids
