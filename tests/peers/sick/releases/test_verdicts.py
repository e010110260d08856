"""When `make sick RELEASE=…` calls a row worse, runs it again, and fails."""

import pytest

from tests.peers.harness.child import REPOSITORY
from tests.peers.sick.releases.subscribers import Subscription, missed
from tests.peers.sick.releases.table import ROWS
from tests.peers.sick.releases.verdicts import (
    CHECKOUT,
    Figures,
    Grade,
    RowVerdict,
    judge,
    run_rounds,
    trades,
    worse_figures,
)

FINE = Figures()
CUT = Figures(cut=12)
CHANGELOG = """
## Unreleased
- Something is gained (trade: `another-row` cut).
## 0.7.0 (2027-01-01)
### Changed
- Something is gained (trade: `row` cut, split).
## 0.6.0 (2026-12-01)
"""


def compare(runs: dict[str, list[Figures | None]]) -> list[RowVerdict]:
    """Judge a row with these results, and check that each version is run just so often."""
    rounds = run_rounds([*runs], lambda versions: {each: runs[each].pop(0) for each in versions})
    assert not any(runs.values())
    return [*judge("row", rounds, CHANGELOG)]


@pytest.mark.parametrize(
    ("figure", "old", "noisy", "worse"),
    [
        ("failed", 0, 2, 3),
        ("failed", 20, 30, 40),
        ("cut", 0, 0, 1),
        ("cut", 16, 17, 20),
        ("split", 0, 1, 2),
        ("unready", 0, 2, 3),
        ("unready", 50, 55, 65),
        ("waited", 0.1, 1.1, 2.1),
        ("waited", 4, 6, 7),
        ("twice", 0, 0, 1),
        ("missed", 0, 2, 3),
        ("ended", 0, 0, 1),
    ],
)
def test_a_figure_is_worse_only_beyond_its_noise(
    figure: str, old: float, noisy: float, worse: float
) -> None:
    before = Figures(**{figure: old})
    assert not worse_figures(Figures(**{figure: noisy}), before)
    assert worse_figures(Figures(**{figure: worse}), before) == {figure}


@pytest.mark.parametrize(
    ("old", "new", "grade", "fails"),
    [
        ([CUT], [FINE], Grade.OK, False),
        ([FINE, FINE], [CUT, FINE], Grade.ONCE, False),
        ([FINE, CUT], [CUT, CUT], Grade.ONCE, False),
        ([FINE, FINE], [CUT, CUT], Grade.WORSE, True),
        ([None], [FINE], Grade.NOT_RUN, True),
        ([FINE], [None], Grade.NOT_RUN, True),
        ([FINE, FINE], [CUT, None], Grade.NOT_RUN, True),
    ],
)
def test_a_row_fails_if_it_is_worse_twice_or_cannot_be_run(
    old: list[Figures | None], new: list[Figures | None], grade: Grade, fails: bool
) -> None:
    (verdict,) = compare({"0.7.0": [*old], CHECKOUT: [*new]})
    assert (verdict.grade, verdict.fails(CHECKOUT)) == (grade, fails)


def test_a_trade_excuses_only_its_figures_and_only_across_its_release() -> None:
    (verdict,) = compare({"0.6.0": [FINE] * 2, CHECKOUT: [CUT] * 2})
    assert (verdict.grade, verdict.fails(CHECKOUT)) == (Grade.TRADE, False)
    (verdict,) = compare({"0.6.0": [FINE] * 2, CHECKOUT: [Figures(failed=9, cut=12)] * 2})
    assert (verdict.grade, verdict.figures) == (Grade.WORSE, ["failed"])
    (verdict,) = compare({"0.6.0": [FINE] * 2, "0.6.1": [CUT] * 2})
    assert verdict.grade is Grade.WORSE


def test_a_fault_of_an_older_release_is_shown_but_does_not_fail_the_checkout() -> None:
    verdicts = compare({"0.6.0": [FINE] * 2, "0.7.0": [Figures(failed=9)] * 2, CHECKOUT: [FINE]})
    assert RowVerdict("0.7.0", "0.6.0", Grade.WORSE, ["failed"]) in verdicts
    assert not any(each.fails(CHECKOUT) for each in verdicts)


def test_each_trade_in_the_changelog_names_a_row_and_a_figure() -> None:
    named = trades((REPOSITORY / "CHANGELOG.md").read_text(), new=CHECKOUT, old="0")
    assert named <= {(row.name, figure) for row in ROWS for figure in Figures._fields}


@pytest.mark.parametrize(
    ("got", "has_ended", "count"),
    [
        ([2, 3, 4, 5], False, 0),
        ([2, 4], False, 2),
        ([2, 4], True, 1),
        ([2, 3, 3, 4, 5], False, 1),
    ],
)
def test_a_subscriber_misses_what_was_published_while_it_seemed_connected(
    got: list[int], has_ended: bool, count: int
) -> None:
    subscription = Subscription("b", 2, got, has_ended)
    assert len([*missed(subscription, {"a": [1, 2, 3, 4, 5]})]) == count
