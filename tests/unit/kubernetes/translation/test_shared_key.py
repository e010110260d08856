"""The annotation for clients that share a key."""

import pytest

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.annotations import SHARED_KEY
from meshlb.kubernetes.translation.shared_key import CHARACTERS_MAX
from tests.unit.kubernetes.translation.cluster import Ingress, answers, ingress, told, translated


def sharing(rule: str) -> Ingress:
    name, kept = ingress("app", "/")
    return name, {**kept, "annotations": {SHARED_KEY: rule}}


def test_all_objects_of_a_service_follow_its_shared_key() -> None:
    first = sharing("by = 'url-path', regex = '^/(\\w+)', ignore_case = true, ttl = '1m'")
    made = translated(first, (Name("shop", "second"), ingress("app", "/b")[1]))
    ((rule,),) = (pool.sticky for pool in made.pools.values())
    assert (rule.shared, rule.regex, rule.ignore_case, rule.ttl_s) == (True, r"^/(\w+)", True, 60)
    assert not told(made)


def test_a_hash_is_not_shared_but_has_the_same_pool() -> None:
    hashed = translated(ingress("app", "/", {"upstream-hash-by": "$arg_room"})).pools
    assert not hashed["shop_app_80_room"].sticky[0].shared
    assert translated(sharing('by = "query", name = "room"')).pools.keys() == hashed.keys()


@pytest.mark.parametrize(
    "rule",
    [
        "true",
        'by = "cookie"',
        'by = ["query"]',
        'by = "query"',
        'by = "query", name = 7',
        'by = "header", name = "(certificate)"',
        'by = "url-path", name = "a"',
        'by = "url-path", max_age = "1h"',
        'by = "url-path", ttl = "1y"',
        'by = "url-path", ttl = 2020-01-01',
        'by = "url-path", ignore_case = "yes"',
        'by = "url-path", regex = {}',
        'by = "url-path", regex = "(?=a)"',
        'by = "url-path", regex = "(.*a.{900})"',
        pytest.param(f'by = "url-path", regex = "{"a" * CHARACTERS_MAX}"', id="long"),
        pytest.param("a=".ljust(CHARACTERS_MAX, "["), id="nested"),
    ],
)
def test_an_invalid_rule_is_noted_and_the_object_is_served_without_it(rule: str) -> None:
    made = translated(sharing(rule))
    assert answers(made, "/") == ["app"]
    assert SHARED_KEY in told(made)["app"]


@pytest.mark.parametrize(
    ("more", "balance", "ttl_s"),
    [
        ("", "rendezvous", 86_400),
        (', ttl = "2m"', "rendezvous", 120),
        (', balance = "least-sessions"', "least-sessions", 1_200),
        (", balance = []", "rendezvous", 86_400),
    ],
)
def test_rooms_are_hashed_and_kept_for_a_day_unless_stated_otherwise(
    more: str, balance: str, ttl_s: int
) -> None:
    (pool,) = translated(sharing(f'by = "url-path"{more}')).pools.values()
    assert (pool.balance, pool.sticky[0].ttl_s) == (balance, ttl_s)
