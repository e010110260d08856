"""Whose word changes the time; whole clusters are in `tests/sim/values/test_clocks.py`."""

from meshlb.core.clock.cluster_clock import (
    CORRECT_AFTER_S,
    DISAGREEMENT_WAIT_S,
    REPORT_VALID_S,
    ClockPeers,
    ClusterClock,
    TimeReport,
)
from meshlb.core.clock.expiries import SavedClock, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.model import NodeName

VOTERS = A, B, C = NodeName("a"), NodeName("b"), NodeName("c")
PEERS = ClockPeers(VOTERS, dict.fromkeys((*VOTERS, NodeName("newcomer")), True))
NOW_MS, FAST_MS = 1_000_000, 9_000_000


def started() -> ClusterClock:
    return ClusterClock(A, StoredTime(SavedClock(2, NOW_MS, NOW_MS), NOW_MS), 0.0, NOW_MS)


def report(generation: int, wall_ms: int = NOW_MS) -> TimeReport:
    return TimeReport(7, SavedClock(generation, NOW_MS, NOW_MS), wall_ms)


def test_a_clock_that_was_replaced_is_adopted_only_from_a_majority() -> None:
    clock = started()
    for member, is_guess in ((B, True), (C, False)):
        clock.on_report(member, report(1, FAST_MS), 0.0)
        clock.update(0.0, NOW_MS, PEERS)
        assert clock.frame.is_guess == is_guess
    assert clock.date_ms(0.0) == NOW_MS


def test_the_date_follows_a_majority_only_after_a_while() -> None:
    clock = started()
    clock.on_report(B, report(2, FAST_MS), 0.0)
    clock.update(0.0, FAST_MS, PEERS)
    assert clock.frame == TimeFrame()
    clock.update(CORRECT_AFTER_S, FAST_MS, PEERS)
    assert abs(clock.date_ms(CORRECT_AFTER_S) - FAST_MS) < DRIFT_MS


def test_an_old_report_makes_no_majority() -> None:
    clock = started()
    clock.on_report(B, report(2, FAST_MS), 0.0)
    for now in (0.0, REPORT_VALID_S):
        clock.update(now, FAST_MS, PEERS)
    assert clock.frame == TimeFrame()


def test_a_newcomer_from_another_cluster_takes_the_clock_of_the_majority() -> None:
    name = NodeName("newcomer")
    newcomer = ClusterClock(
        name, StoredTime(SavedClock(9, FAST_MS, FAST_MS), FAST_MS), -DISAGREEMENT_WAIT_S, 0
    )
    newcomer.update(0.0, FAST_MS, ClockPeers([name], {}))
    assert not newcomer.frame.is_guess
    voter = started()
    for member, said in ((B, report(2)), (name, newcomer.report(0.0, FAST_MS))):
        voter.on_report(member, said, 0.0)
        voter.update(0.0, NOW_MS, PEERS)
    assert voter.last_certain(0.0).last_ms == NOW_MS
    for member in (A, B):
        newcomer.on_report(member, report(2), 0.0)
    newcomer.update(0.0, FAST_MS, PEERS)
    assert newcomer.last_certain(0.0) == voter.last_certain(0.0)


def test_a_newcomer_uses_dates_if_the_majority_names_no_clock() -> None:
    clock = started()
    for now, is_former in ((0.0, True), (2 * DISAGREEMENT_WAIT_S, False)):
        clock.update(now, NOW_MS, PEERS._replace(has_former_clock=True))
        assert clock.is_of_former_cluster == is_former


def test_the_date_of_a_single_node_turns_together_with_its_wall_clock() -> None:
    """A date that lags by part of a millisecond makes `PTTL` longer than the client has set."""
    wall_ms = NOW_MS + 0.8
    clock = ClusterClock(A, StoredTime(), 0.0, wall_ms)
    clock.update(1.0, wall_ms + 1_000, ClockPeers([A], {}))
    assert not clock.frame.is_guess
    assert [clock.date_ms(now) - NOW_MS for now in (2.0001, 2.0003)] == [2_000, 2_001]
