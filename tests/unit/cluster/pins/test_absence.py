"""Whose table shows a starting node which of its pins were deleted."""

import pytest

from meshlb.cluster.pins.absence import Absence
from meshlb.cluster.pins.majority_streak import (
    NO_STREAK,
    PAUSE_S_MAX,
    MajorityStreaks,
    Streak,
    StreakReport,
)
from tests.fakes.claims import B
from tests.fakes.pins import NOW

HOUR_MS = 3_600_000
LEFT_AT = NOW - 2 * 3_600.0


def is_covered(report: StreakReport | None, left_at: float = LEFT_AT, **options: bool) -> bool:
    absence = Absence()
    absence.begin(left_at, NOW, **options)
    if report is not None:
        absence.streaks.receive(B, report, NOW)
    return absence.is_covered_by(B)


@pytest.mark.parametrize(
    ("report", "covers"),
    [
        pytest.param(StreakReport(3 * HOUR_MS, 0, False), True, id="has-run-on"),
        pytest.param(StreakReport(3 * HOUR_MS, HOUR_MS, False), False, id="lost-the-majority"),
        pytest.param(StreakReport(3 * HOUR_MS, 8_000, True), False, id="resumed-after-a-pause"),
        pytest.param(
            StreakReport(3 * HOUR_MS, 2 * HOUR_MS, False), False, id="cut-off-at-the-time"
        ),
        pytest.param(StreakReport(9 * HOUR_MS, 9 * HOUR_MS, False), False, id="old-disk"),
        pytest.param(StreakReport(HOUR_MS, 0, True), False, id="a-majority-only-since"),
        pytest.param(NO_STREAK, False, id="empty-disk"),
        pytest.param(None, False, id="older-release"),
    ],
)
def test_only_a_table_that_was_the_majoritys_when_this_node_left_covers_its_absence(
    report: StreakReport | None, covers: bool
) -> None:
    assert is_covered(report) == covers


def test_no_table_covers_uses_in_a_minority() -> None:
    assert not is_covered(StreakReport(3 * HOUR_MS, 0, True), has_served_in_minority=True)


@pytest.mark.parametrize("has_met", [True, False])
def test_with_a_clock_that_has_gone_back_only_a_peer_that_has_seen_this_node_covers_it(
    has_met: bool,
) -> None:
    assert is_covered(StreakReport(1_000, 0, has_met), left_at=NOW + 7_200.0) == has_met


def test_a_streak_outlasts_a_brief_loss_of_the_majority_but_not_a_longer_one() -> None:
    streaks = MajorityStreaks()
    assert streaks.report_for(B, 0.0) == NO_STREAK
    streaks.note_majority(0.0, [B])
    streaks.note_majority(PAUSE_S_MAX, [B])
    assert streaks.report_for(B, PAUSE_S_MAX) == (60_000, 0, True)
    assert streaks.report_for(B, 121.0) == (121_000, 61_000, False)
    streaks.note_majority(121.0, [])
    assert streaks.report_for(B, 121.0) == (0, 0, False)


@pytest.mark.parametrize(("missing_for_s", "continues"), [(1, False), (20, False), (90, True)])
def test_a_brief_pause_ends_a_streak_if_a_member_may_have_made_pins_in_it_and_is_gone(
    missing_for_s: int, continues: bool
) -> None:
    streaks = MajorityStreaks()
    streaks.note_majority(0.0, [B])
    for second in range(missing_for_s):
        streaks.note_majority(second, [])
    assert streaks.report_for(B, 100.0).began_ms_ago == 100_000
    began = [streaks.note_majority(missing_for_s + second, []) for second in range(20, 90)]
    assert any(began) != continues


def test_a_streak_continues_after_a_pause_once_the_last_member_is_back() -> None:
    streaks = MajorityStreaks()
    streaks.note_majority(0.0, [B])
    streaks.note_majority(20.0, [])
    assert streaks.report_for(B, 20.0) == (20_000, 20_000, True)
    streaks.note_majority(25.0, [B])
    assert streaks.report_for(B, 25.0) == (25_000, 0, True)


def test_a_node_that_restarts_and_pulls_no_table_begins_a_new_streak() -> None:
    absence = Absence()
    absence.begin(NOW - 20.0, NOW)
    absence.streaks.note_majority(NOW, [])
    absence.streaks.note_majority(NOW + 1.0, [])
    assert absence.streaks.report_for(B, NOW + 1.0) == (1_000, 0, False)


def test_a_node_continues_the_streak_of_a_later_table_that_it_has_pulled() -> None:
    streaks = MajorityStreaks()
    for streak in (Streak(500.0, 500.0), Streak(100.0, 990.0), Streak(0.0, 50.0)):
        streaks.adopt(streak)
    streaks.note_majority(1_000.0, [])
    assert streaks.report_for(B, 1_000.0) == (900_000, 0, False)


def test_a_streak_that_ends_before_it_begins_is_malformed() -> None:
    with pytest.raises(ValueError, match="must begin before it ends"):
        MajorityStreaks().receive(B, StreakReport(1, 2, False), NOW)
