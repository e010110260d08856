"""Rules of which the first one counts, and the routes that they need."""

import pytest

from meshlb.migration.routing.criteria import (
    ALWAYS,
    CASES_MAX,
    Condition,
    Criterion,
    TooManyCasesError,
    one_of,
)
from meshlb.migration.routing.ordered_rules import OrderedRules


def below(path: str) -> Condition:
    return one_of([Criterion("path", path)])


def test_a_rule_shadowed_by_an_earlier_one_gets_no_route() -> None:
    rules = OrderedRules[str]()
    for condition, target in (
        (below("/a/b"), "inner"),
        (below("/a"), "outer"),
        (below("/a/c"), "late"),
        (ALWAYS, "rest"),
        (below("/d"), "late"),
    ):
        rules.add(condition, target)
    assert [target for _, target in rules.routes] == ["inner", "outer", "rest"]


def test_a_change_is_for_later_rules_where_both_hold() -> None:
    rules = OrderedRules[str]()
    rules.add(below("/a"), "before")
    rules.modify(below("/b"), str.upper)
    rules.add(ALWAYS, "rest")
    assert [target for _, target in rules.routes] == ["before", "REST", "rest"]


def test_more_routes_than_allowed_are_refused() -> None:
    rules = OrderedRules[int](cases_max=2)
    for number in range(2):
        rules.add(below(f"/{number}"), number)
    with pytest.raises(TooManyCasesError):
        rules.add(below("/2"), 2)


def test_rules_are_limited_by_default() -> None:
    rules = OrderedRules[int]()
    for number in range(CASES_MAX):
        rules.add(below(f"/{number}"), number)
    with pytest.raises(TooManyCasesError):
        rules.add(below("/more"), -1)


def test_changes_that_multiply_the_cases_of_one_rule_are_refused() -> None:
    rules = OrderedRules[int](cases_max=4 * CASES_MAX)
    for number in range(CASES_MAX.bit_length()):
        rules.modify(
            one_of([Criterion("path", f"/{number}", is_positive=False)]), lambda target: target + 1
        )
    with pytest.raises(TooManyCasesError):
        rules.add(below("/*"), 0)
