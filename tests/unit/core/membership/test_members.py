import pytest

from meshlb.core.membership.members import ReportOutcome, is_name_conflict, merge
from meshlb.model import Address, BootId
from tests.fakes.swim import ALIVE, DEAD, LEFT, SUSPECT, member, told


@pytest.mark.parametrize(
    ("known", "said", "outcome"),
    [
        ((ALIVE, 5), (SUSPECT, 5), ReportOutcome.SUSPECTED),
        ((ALIVE, 5), (DEAD, 5), ReportOutcome.DIED),
        ((ALIVE, 5), (LEFT, 5), ReportOutcome.LEFT),
        ((ALIVE, 5), (ALIVE, 5), ReportOutcome.STALE),
        ((SUSPECT, 5), (ALIVE, 5), ReportOutcome.STALE),
        ((SUSPECT, 5), (SUSPECT, 5), ReportOutcome.CONFIRMED),
        ((SUSPECT, 5), (ALIVE, 6), ReportOutcome.REFUTED),
        ((SUSPECT, 5), (SUSPECT, 6), ReportOutcome.SUSPECTED),
        ((DEAD, 5), (SUSPECT, 5), ReportOutcome.STALE),
        ((DEAD, 5), (ALIVE, 6), ReportOutcome.RETURNED),
        ((DEAD, 5), (LEFT, 5), ReportOutcome.LEFT),
        ((LEFT, 5), (DEAD, 5), ReportOutcome.STALE),
        ((LEFT, 5), (ALIVE, 6), ReportOutcome.RETURNED),
        ((ALIVE, 5), (DEAD, 4), ReportOutcome.STALE),
        ((ALIVE, 5), (ALIVE, 6), ReportOutcome.UPDATED),
    ],
)
def test_a_report_is_merged_by_state_and_incarnation(known, said, outcome):
    before = member("b", *known)
    after, result = merge(before, told("b", *said), 9.0)
    assert result is outcome
    if outcome.replaces_member:
        since = before.since if outcome is ReportOutcome.UPDATED else 9.0
        assert (after.state, after.incarnation, after.since) == (*said, since)
    else:
        assert after is before


def test_an_unknown_name_joins():
    after, outcome = merge(None, told("b"), 3.0)
    assert outcome is ReportOutcome.JOINED
    assert after == member("b", since=3.0)


def test_a_later_boot_is_a_restart():
    _, outcome = merge(member("b", ALIVE, 5), told("b", ALIVE, 6, boot_id=BootId(7)), 0.0)
    assert outcome is ReportOutcome.RESTARTED


def test_a_suspicion_of_an_earlier_boot_does_not_touch_the_present_one():
    known = member("b", ALIVE, 6, boot_id=BootId(7))
    assert merge(known, told("b", DEAD, 5), 0.0) == (known, ReportOutcome.STALE)


def test_a_namesake_elsewhere_contests_a_live_name_but_not_a_dead_one():
    namesake = BootId(7), Address("10.9.9.9", 1)
    assert is_name_conflict(member("b", ALIVE, 5), *namesake)
    assert is_name_conflict(member("b", SUSPECT, 5), *namesake)
    assert not is_name_conflict(member("b", DEAD, 5), *namesake)


def test_a_restart_at_the_same_address_contests_nothing():
    known = member("b", ALIVE, 5)
    assert not is_name_conflict(known, BootId(7), known.address)


def test_a_member_may_change_its_address_itself():
    known = member("b", ALIVE, 5)
    assert not is_name_conflict(known, known.boot_id, Address("10.9.9.9", 1))
