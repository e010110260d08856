"""The routes that a canary and its primary become."""

import pytest

from meshlb.kubernetes.kinds import Name
from tests.unit.kubernetes.translation.cluster import (
    COOKIE,
    LOGIN,
    OFFICE,
    canary,
    ingress,
    table,
    translated,
)


@pytest.mark.parametrize(
    ("says", "split"),
    [
        ({}, "app=100 new=0"),
        ({"weight": "5"}, "app=95 new=5"),
        ({"weight": "100"}, "app=backup new=100"),
        ({"weight": "250"}, "app=backup new=100"),
        ({"weight": "5", "weight_total": "10"}, "app=95 new=5"),
        ({"weight": "1", "weight_total": "1000"}, "app=999 new=1"),
        ({"weight": "125000", "weight_total": "1000000"}, "app=7 new=1"),
    ],
)
def test_the_weight_of_a_canary_splits_the_route_of_its_primary(says, split) -> None:
    made = translated(canary(**says), ingress("app", "/"))
    assert (table(made), made.notes, made.rejected) == ([split], {}, {})


def test_the_header_comes_before_the_cookie_and_that_before_the_weight() -> None:
    made = translated(ingress("app", "/"), canary(by_header="X-B", by_cookie="b", weight="10"))
    assert table(made) == [
        *("X-B ^always$: app=backup new=100", "X-B ^never$: app=100 new=0"),
        *("b ^always$: app=backup new=100", "b ^never$: app=100 new=0"),
        "app=90 new=10",
    ]


def test_a_value_comes_before_a_pattern_and_both_replace_always_and_never() -> None:
    says = {"by_header": "X-B", "by_header_pattern": "^e"}
    assert table(translated(ingress("app", "/"), canary(**says)))[:-1] == [
        "X-B ^e: app=backup new=100"
    ]
    made = translated(ingress("app", "/"), canary(**says, by_header_value="1.0"))
    assert table(made)[:-1] == [r"X-B ^1\.0$: app=backup new=100"]


def test_a_tester_reaches_the_canary_in_spite_of_a_session_by_address() -> None:
    primary = ingress("app", "/", {"upstream-hash-by": "$remote_addr"})
    assert table(translated(primary, canary(by_header="X-B")))[0] == "X-B ^always$: new_source-ip"


@pytest.mark.parametrize(
    "says",
    [
        {"by_header": "X B"},
        {"by_header": "X-B", "by_header_pattern": "(?=a)"},
        {"by_cookie": "b" * 2_000},
        {"weight": "-5"},
        {"weight": "1", "weight_total": "100000"},
    ],
)
def test_a_canary_that_cannot_be_followed_gets_a_note_and_its_primary_is_served(says) -> None:
    made = translated(ingress("app", "/"), canary(**says))
    assert (len(made.secure), made.rejected, list(made.notes)) == (1, {}, [Name("shop", "new")])


def test_a_canary_has_the_guards_the_limit_and_the_sessions_of_its_primary() -> None:
    primary = ingress("app", "/", {**OFFICE, **LOGIN, **COOKIE, "limit-rps": "5"})
    made = translated(primary, canary(by_header="X-B", weight="50"))
    refusal, *routes = made.secure
    assert refusal.refuse == 403
    assert [bool(route.auth and route.split) for route in routes] == [True] * 3
    assert {route.limit.group for route in routes} == {"shop_app"}
    assert len({made.pools[name].sticky for name in routes[0].pools}) == 1


def test_a_share_is_rounded_to_weights_that_a_split_takes() -> None:
    made = translated(ingress("app", "/"), canary(weight="333331", weight_total="1000000"))
    assert table(made) == ["app=2 new=1"]
