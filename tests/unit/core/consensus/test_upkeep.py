import random
from typing import Any

import pytest

from meshlb.core.clock.expiries import TimeFrame
from meshlb.core.clock.ticks import TICK_S
from meshlb.core.consensus import due_keys
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.attempt import WallClockEstimate
from meshlb.core.consensus.ballots import COUNT_BITS, ZERO
from meshlb.core.consensus.changes import EXPIRED_KEPT_MS
from meshlb.core.consensus.events import (
    KeyExpired,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    Send,
    StraysOffered,
)
from meshlb.core.consensus.guesses import UNDO_NOTE_PREFIX, ClockGuesses
from meshlb.core.consensus.proposer import CHANGE_TIMEOUT_S, CompletedChange
from meshlb.core.consensus.state import LocalMember, Quorum, StrayState
from meshlb.core.consensus.upkeep import (
    CHECK_EVERY_S,
    EXPIRY_STAGGER_MS,
    FORGET_AFTER_S,
    INSPECTIONS_PER_RUN,
    KEYS_PER_RUN,
    RUN_EVERY_S,
    SCAN_EVERY_S,
    Upkeep,
)
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from meshlb.wire.values import DeletionsCheck, DeletionsKnown, Forget, Prepare, ValueKey
from tests.fakes.voters import Cluster
from tests.sim.values.disk import Disk
from tests.unit.core.consensus.elector import voters_of


class Alone:
    """The upkeep of the only voter; the test ends the changes that it starts."""

    def __init__(self) -> None:
        self.disk, name = Disk(), NodeName("a")
        self.member = member = LocalMember(self.disk, random.Random(1), name)
        member.quorum = Quorum(1, (name,), 1)
        self.started: list[bytes] = []
        """The key of each change; its token is its place, counted from 1."""
        acceptor = Acceptor(self.disk, member)
        self.guesses = ClockGuesses(member, self.disk, acceptor)
        self.clock = WallClockEstimate()
        self.upkeep = Upkeep(member, self.disk, acceptor, self.clock, self.guesses, self.start)

    def start(self, now: float, key: ValueKey, change: Any, base: Any) -> int:
        self.started.append(key)
        self.last_change = change
        return len(self.started)

    def run(self) -> bool:
        return self.upkeep.run(0.0, is_in_minority=False, may_clear=True)


def test_a_read_that_ends_at_once_may_change_the_notes() -> None:
    """As it does where this member is the only voter; the node once ended with an error."""

    class AtOnce(Alone):
        def start(self, now: float, key: ValueKey, change: Any, base: Any) -> int:
            self.member.due_keys.drop(key)
            return super().start(now, key, change, base)

    alone = AtOnce()
    for key in (b"1", b"2", b"3"):
        alone.member.due_keys.mark_stale(key)
    alone.run()
    assert alone.started == [b"1", b"2", b"3"]


def test_a_stale_key_is_read_until_a_read_succeeds() -> None:
    alone = Alone()
    alone.member.due_keys.mark_stale(b"k")
    for token, answer in enumerate((None, True), start=1):
        alone.run()
        alone.upkeep.on_change_completed(CompletedChange(token, b"k", answer))
    alone.run()
    assert alone.started == [b"k", b"k"]


def test_a_stray_record_is_offered_until_the_voters_answer_and_only_then_removed() -> None:
    alone = Alone()
    alone.disk.put(b"k", Record(Ballot(1, 1), Ballot(1, 1), Value(b"v"), ()))
    alone.member.state.stray = StrayState.FOREIGN
    assert [alone.run(), alone.run()] == [False, False]
    alone.upkeep.on_change_completed(CompletedChange(1, b"k", None))
    assert (alone.run(), alone.disk.aside) == (False, {})
    alone.upkeep.on_change_completed(CompletedChange(2, b"k", True))
    assert (alone.run(), alone.started) == (True, [b"k", b"k"])


def test_a_voter_that_was_replaced_removes_its_old_records_and_then_votes_again() -> None:
    cluster = Cluster("abc")
    cluster.put("a", b"k", Value(b"old"))
    cluster.stop("c")
    cluster.start("d")
    cluster.run(10.0)
    cluster.put("a", b"k", Value(b"new"))
    cluster.start("c")
    cluster.run(10.0)
    assert cluster.lists == ["abc", "ab", "abd", "abcd"]
    assert cluster.read("c", b"k") == Value(b"new")


def test_a_member_that_was_on_its_own_brings_the_values_that_the_cluster_lacks() -> None:
    cluster, alone = Cluster("abc"), Cluster("x")
    cluster.put("a", b"both", Value(b"of the cluster"))
    for key in (b"both", b"own", b"more"):
        alone.put("x", key, Value(b"of x"))
    alone.stop("x")
    cluster.disks |= alone.disks
    cluster.start("x")
    cluster.run(20.0)
    assert cluster.lists[-1] == "abcx"
    assert cluster.all(StraysOffered) == [StraysOffered(adopted=2, refused=1)]
    assert list(cluster.disks[NodeName("x")].aside) == [b"both"]
    assert cluster.read("a", b"own") == Value(b"of x")
    assert cluster.read("x", b"both") == Value(b"of the cluster")


def expiring(cluster: Cluster) -> None:
    """Store a value, and let time pass until just before its deletion is due."""
    cluster.put("a", b"k", Value(b"1", cluster.wall_ms + 1_000))
    cluster.run(0.8 + EXPIRED_KEPT_MS / 1_000, step_s=0.1)
    assert cluster.all(KeyExpired) == []


@pytest.mark.parametrize("names", ["a", "abc"])
def test_an_expired_value_is_deleted_and_reported_once(names: str) -> None:
    cluster = Cluster(names)
    expiring(cluster)
    cluster.run(0.5, step_s=0.1)
    assert cluster.stored(b"k") == dict.fromkeys(names)
    cluster.run(3 * EXPIRY_STAGGER_MS / 1_000)
    assert cluster.all(KeyExpired) == [KeyExpired(b"k", before_commit=True)]


def test_each_voter_waits_a_turn_longer_before_it_deletes_an_expired_value() -> None:
    reporters = []
    for stopped in ("", "a", "b", "c"):
        cluster = Cluster("abc")
        expiring(cluster)
        if stopped:
            cluster.stop(stopped)
        cluster.run(EXPIRY_STAGGER_MS / 1_000, step_s=0.1)
        is_first_turn = bool(cluster.all(KeyExpired))
        cluster.run(0.5, step_s=0.1)
        (name,) = (name for name, effect in cluster.effects if isinstance(effect, KeyExpired))
        reporters.append((name, is_first_turn))
    (first, _), *others = reporters
    assert [is_first_turn for _, is_first_turn in others] == [name != first for name in "abc"]


def test_a_value_whose_expiry_was_postponed_is_deleted_at_the_later_time() -> None:
    cluster = Cluster("abc")
    for lasts_ms in (1_000, 20_000):
        cluster.put("a", b"k", Value(b"1", cluster.wall_ms + lasts_ms))
    cluster.run(20.0)
    assert cluster.all(KeyExpired) == []
    cluster.run(1.0)
    assert cluster.stored(b"k") == dict.fromkeys("abc")


def with_expiries(expiries_s: dict[bytes, int]) -> Alone:
    alone, ballot = Alone(), Ballot(1, 1)
    alone.clock.offset_ms = 0.0
    for key, at_s in expiries_s.items():
        alone.disk.put(key, Record(ballot, ballot, Value(b"1", 1_000 * at_s)))
    return alone


def test_values_expire_in_time_although_the_notes_have_no_room_for_all(monkeypatch) -> None:
    monkeypatch.setattr(due_keys, "EXPIRIES_MAX", 8)
    monkeypatch.setattr(due_keys, "DISTANT_EXPIRIES_MAX", 2)
    due = {b"soon %d" % at_s: at_s for at_s in range(50, 4 * int(SCAN_EVERY_S), 100)}
    alone = with_expiries({b"distant %d" % number: 86_400 for number in range(20)} | due)
    deleted = {}
    for now in range(max(due.values()) + 2):
        alone.upkeep.run(now, is_in_minority=False, may_clear=True)
        while alone.started:
            deleted[key := alone.started.pop()] = now - 1
            alone.disk.remove(key)
    assert deleted == due
    alone.upkeep.run(now + SCAN_EVERY_S, is_in_minority=False, may_clear=True)
    assert not alone.member.due_keys.needs_scan, "distant expiries alone are no reason for a walk"
    overdue = with_expiries({b"%d" % number: 1 for number in range(20)})
    overdue.upkeep.run(2.0, is_in_minority=False, may_clear=True)
    assert len(set(overdue.started)) == 20, "the walk itself deletes those that have no room"


def test_postponed_expiries_do_not_use_up_the_deletions_of_a_step() -> None:
    keys = [b"%03d" % number for number in range(4 * KEYS_PER_RUN)]
    alone = with_expiries(dict.fromkeys(keys, 5) | dict.fromkeys(keys[::2], 900))
    for key in keys:
        alone.member.due_keys.schedule_expiry(key, 5_000)
    alone.upkeep.run(6.0, is_in_minority=False, may_clear=True)
    assert len(alone.started) == KEYS_PER_RUN


def test_a_value_from_before_a_restart_expires_too() -> None:
    cluster = Cluster("a")
    for number in range(2 * KEYS_PER_RUN + 1):
        cluster.put("a", b"%d" % number, Value(b"1", cluster.wall_ms + 5_000))
    cluster.stop("a")
    cluster.start("a")
    cluster.run(6.0, step_s=0.1)
    assert len(cluster.all(KeyExpired)) == 2 * KEYS_PER_RUN + 1


@pytest.mark.parametrize("names", ["a", "abc"])
def test_a_deletion_is_remembered_for_a_while_and_then_forgotten_by_all(names: str) -> None:
    cluster = Cluster(names)
    cluster.put("a", b"k", Value(b"1"))
    cluster.put("a", b"k", None)
    cluster.run(FORGET_AFTER_S)
    assert cluster.stored(b"k") == dict.fromkeys(names)
    cluster.run(FORGET_AFTER_S + CHECK_EVERY_S)
    assert cluster.stored(b"k") == {}


@pytest.mark.parametrize("is_stopped", [True, False], ids=["stopped", "silent"])
def test_a_deletion_is_not_forgotten_while_a_voter_may_still_have_the_value(
    is_stopped: bool,
) -> None:
    cluster = Cluster("abc")
    cluster.put("a", b"k", Value(b"1"))
    if is_stopped:
        cluster.stop("c")
    cluster.deaf = "c"
    cluster.put("a", b"k", None)
    cluster.run(5 * FORGET_AFTER_S)
    assert cluster.stored(b"k") == {"a": None, "b": None, "c": Value(b"1")}
    cluster.deaf = ""
    if is_stopped:
        cluster.start("c")
    else:
        for reason in ("no room", ""):
            cluster.members[NodeName("c")].abstain(reason, cluster.now)
    cluster.run(5 * FORGET_AFTER_S)
    assert cluster.stored(b"k") == {}


def test_a_member_that_stood_still_keeps_deletions_that_may_tell_of_its_changes() -> None:
    cluster = Cluster("abc")
    cluster.put("a", b"k", Value(b"1"))
    cluster.put("a", b"k", None)
    for _ in range(10):
        cluster.tell(NodeName("c"), ProcessPaused(2.0))
        cluster.run(CHECK_EVERY_S)
    assert cluster.stored(b"k") == dict.fromkeys("abc")


def test_a_member_that_lags_keeps_deletions_only_for_a_change_that_is_overdue() -> None:
    cluster, c = Cluster("abc"), NodeName("c")
    cluster.deaf = "ab"
    cluster.begin("c", b"other", lambda _: (Value(b"1"), None))
    cluster.tell(c, ProcessLagged(1.0))
    proposer = cluster.members[c]._proposer
    assert not proposer.needs_tombstones(cluster.now + CHANGE_TIMEOUT_S / 2)
    assert proposer.needs_tombstones(cluster.now + CHANGE_TIMEOUT_S)


def test_a_voter_that_has_refused_a_value_reads_it_later() -> None:
    cluster = Cluster("abc")
    higher = Prepare(1, 1, ValueKey(b"k"), Ballot(1 << COUNT_BITS | 1_000, 77), ZERO)
    cluster.tell(NodeName("c"), PeerMessages(NodeName("x"), (higher,)))
    cluster.put("a", b"k", Value(b"1"))
    assert cluster.stored(b"k")["c"] is None
    cluster.run(1.0, step_s=0.1)
    assert cluster.stored(b"k")["c"] == Value(b"1")


def test_many_deletions_are_checked_in_several_messages() -> None:
    cluster = Cluster("ab")
    for number in range(KEY_BALLOTS_PER_MESSAGE_MAX + 1):
        cluster.put("a", b"%d" % number, Value(b"1"))
        cluster.put("a", b"%d" % number, None)
    cluster.run(3 * FORGET_AFTER_S)
    sizes = [len(each.deletions) for each in cluster.sent if isinstance(each, DeletionsCheck)]
    assert max(sizes) == KEY_BALLOTS_PER_MESSAGE_MAX


# One member, whose peers the test plays ----------------------------------------------------

AGREED = Ballot(1, 1)
OF_MINORITY = Ballot(0, 0, stamp=9)
LASTING = Record(AGREED, AGREED, Value(b"1"))
DELETION = Record(AGREED, AGREED, None)


def quorum_of(names: str) -> Quorum:
    by_store = {store: name for name, store in voters_of(names)}
    return Quorum(1, tuple(by_store.values()), len(names) // 2 + 1, by_store)


@pytest.mark.parametrize(
    ("voters", "is_stale", "is_alone", "before", "after"),
    [
        ("b", True, False, StrayState.NOT_STRAY, StrayState.STALE),
        ("b", True, False, StrayState.FOREIGN, StrayState.FOREIGN),
        ("b", True, True, StrayState.NOT_STRAY, StrayState.NOT_STRAY),
        ("b", False, False, StrayState.NOT_STRAY, StrayState.NOT_STRAY),
        ("", True, False, StrayState.NOT_STRAY, StrayState.NOT_STRAY),
    ],
)
def test_changes_of_a_non_voter_become_stray_once_it_reaches_the_voters(
    voters, is_stale, is_alone, before, after
) -> None:
    alone = Alone()
    alone.member.quorum = quorum_of(voters)
    alone.member.state.stray = before
    if is_stale:
        alone.member.due_keys.mark_stale(b"k")
    alone.upkeep.run(0.0, is_in_minority=is_alone, may_clear=False)
    assert alone.member.state.stray is after


@pytest.mark.parametrize("stray", StrayState)
def test_stray_records_stay_until_the_voters_have_everything(stray: StrayState) -> None:
    alone = Alone()
    alone.member.state.stray = stray
    is_cleared = alone.upkeep.run(0.0, is_in_minority=False, may_clear=False)
    assert is_cleared == (stray in (StrayState.STALE, StrayState.FOREIGN))
    alone.disk.put(b"k", LASTING)
    assert not alone.upkeep.run(0.0, is_in_minority=False, may_clear=False)
    assert (alone.disk.get(b"k"), alone.started) == (LASTING, [])


def test_a_renamed_member_that_removes_its_records_can_no_longer_replace_the_voter() -> None:
    alone = Alone()
    alone.member.state.stray = StrayState.RENAMED
    for key in (b"k", UNDO_NOTE_PREFIX + b"k"):
        alone.disk.put(key, LASTING)
    assert [alone.run(), alone.run()] == [False, True]
    assert (alone.member.state.stray, alone.started) == (StrayState.STALE, [])


def test_a_minority_change_on_disk_is_read_with_the_majority_until_it_is_agreed() -> None:
    alone = Alone()
    alone.disk.put(b"k", LASTING._replace(accepted=OF_MINORITY))
    assert not alone.upkeep.has_repaired_all
    alone.upkeep.run(0.0, is_in_minority=True, may_clear=False)
    assert alone.started == []
    for token in (1, 2):
        assert not alone.upkeep.has_repaired_all
        alone.run()
        alone.run()
        assert alone.started == [b"k"] * token
        value, answer = alone.last_change(LASTING.value)
        assert value is LASTING.value
        alone.upkeep.on_change_completed(CompletedChange(token, b"k", answer))
        alone.disk.put(b"k", LASTING)
    assert alone.upkeep.has_repaired_all
    assert (alone.upkeep.adopted_count, alone.upkeep.refused_count) == (0, 0)


@pytest.mark.parametrize(
    ("record", "per_step"), [(LASTING, INSPECTIONS_PER_RUN), (DELETION, KEYS_PER_RUN)]
)
def test_a_walk_takes_limited_steps_and_does_not_rest_between_them(record, per_step) -> None:
    alone = Alone()
    for number in range(2 * per_step):
        alone.disk.put(b"%d" % number, record)
    alone.run()
    alone.upkeep.go_idle(0.0)
    assert (alone.upkeep.has_repaired_all, alone.upkeep.due_at) == (False, RUN_EVERY_S)
    alone.run()
    assert alone.upkeep.has_repaired_all


def test_walks_handle_the_keys_for_which_the_notes_have_no_room() -> None:
    alone = with_expiries({b"later expired": 1})
    notes = alone.member.due_keys
    notes.tombstones.update(dict.fromkeys(range(due_keys.TOMBSTONES_MAX), 0))
    alone.disk.put(b"deleted", DELETION)
    alone.disk.put(b"lasting", LASTING._replace(accepted=OF_MINORITY))
    alone.upkeep.run(1_000.0, is_in_minority=True, may_clear=False)
    assert set(alone.started) == {b"later expired"}
    alone.disk.remove(b"deleted")
    alone.upkeep.run(999.0 + SCAN_EVERY_S, is_in_minority=True, may_clear=False)
    assert notes.unindexed_bytes == due_keys.tombstone_bytes(b"deleted")
    alone.upkeep.run(1_000.0 + SCAN_EVERY_S, is_in_minority=True, may_clear=False)
    assert notes.unindexed_bytes == 0


@pytest.mark.parametrize(
    ("add_work", "due_at"),
    [
        (lambda member: member.due_keys.schedule_expiry(b"k", 501), TICK_S),
        (lambda member: member.due_keys.schedule_expiry(b"k", 499), RUN_EVERY_S),
        (lambda member: member.due_keys.mark_stale(b"k"), RUN_EVERY_S),
        (lambda member: member.due_keys.put(b"k", DELETION), RUN_EVERY_S),
        (lambda member: setattr(member.state, "stray", StrayState.STALE), RUN_EVERY_S),
    ],
    ids=["later expiry", "expiry", "stale", "deletion", "stray"],
)
def test_upkeep_rests_only_without_work_and_waking_never_delays_it(add_work, due_at) -> None:
    alone = with_expiries({})
    alone.run()
    add_work(alone.member)
    alone.upkeep.go_idle(0.0)
    assert alone.upkeep.due_at == due_at
    for now in (0.0, RUN_EVERY_S / 2):
        alone.upkeep.wake(now)
        assert alone.upkeep.due_at == RUN_EVERY_S


def starts_at(alone: Alone, *times: float) -> list[float]:
    """Run at each of `times`, and return the time of each change that is started."""
    found = []
    for now in times:
        alone.started.clear()
        alone.upkeep.run(now, is_in_minority=False, may_clear=True)
        found += [now] * len(alone.started)
    return found


def test_a_non_voter_deletes_an_expired_value_last_and_tries_again_after_a_round() -> None:
    alone = with_expiries({b"k": 1})
    alone.member.quorum = quorum_of("bcd")
    assert starts_at(alone, 0, 7.25, 7.5, 15.25, 15.5) == [7.5, 15.5]


def test_a_value_whose_expiry_was_removed_is_left_alone() -> None:
    alone = with_expiries({b"k": 0})
    alone.member.due_keys.schedule_expiry(b"k", 1_000)
    assert starts_at(alone, 2) == []


@pytest.mark.parametrize(("is_clock_set", "deleted_at"), [(False, 61.5), (True, 60)])
def test_a_value_that_has_expired_only_by_a_guess_is_deleted_once_that_is_certain(
    is_clock_set: bool, deleted_at: float
) -> None:
    alone = with_expiries({b"k": 1})
    alone.guesses.set_time(TimeFrame(doubt_ms=60_000, is_guess=True))
    assert starts_at(alone, 2, 3) == []
    if is_clock_set:
        alone.guesses.set_time(TimeFrame())
    assert starts_at(alone, 60, 61.5) == [deleted_at]


def with_old_deletions(voters: str, *records: Record) -> Alone:
    """Return a voter that may forget `records`, whose keys count from b"0", at the time 0."""
    alone = Alone()
    alone.member.quorum = quorum_of(voters)
    alone.run()
    for number, record in enumerate(records):
        alone.disk.put(b"%d" % number, record)
        alone.member.due_keys.put(b"%d" % number, record)
    alone.member.due_keys.period += 2
    return alone


def check(alone: Alone, now: float) -> DeletionsKnown | None:
    """Return the answer of a voter that knows all deletions, if a check is sent."""
    alone.upkeep.tombstones.check(now)
    effects, alone.member.effects = alone.member.effects, []
    if not effects:
        return None
    return DeletionsKnown(effects[0].message.request, effects[0].message.deletions)


def test_a_deletion_is_forgotten_once_every_voter_has_answered_the_latest_check() -> None:
    alone = with_old_deletions("abc", DELETION)
    deletions = alone.upkeep.tombstones
    first = check(alone, 0.0)
    deletions.on_answer("b", first)
    assert check(alone, CHECK_EVERY_S - 0.1) is None
    second = check(alone, CHECK_EVERY_S)
    assert deletions.unresponsive == {"c"}
    for voter, answer in (("c", first), ("b", second), ("b", second), ("x", second)):
        deletions.on_answer(voter, answer)
    assert (deletions.unresponsive, alone.disk.get(b"0")) == (set(), DELETION)
    deletions.on_answer("c", second)
    forget = Forget(1, ((b"0", AGREED),))
    assert alone.member.effects == [Send("b", forget), Send("c", forget)]
    assert alone.disk.get(b"0") is None
    alone.member.effects.clear()
    for now in (10.0, 20.0):
        assert (check(alone, now), deletions.unresponsive) == (None, set())


def test_the_second_voter_checks_more_rarely_and_a_missing_voter_ends_its_check() -> None:
    alone = with_old_deletions("ba", DELETION)
    assert check(alone, 0.0)
    assert check(alone, CHECK_EVERY_S) is None
    answer = check(alone, 60.0)
    alone.upkeep.tombstones.remove_unshared(60.0)
    assert alone.upkeep.tombstones.unresponsive == set()
    alone.upkeep.tombstones.on_answer("b", answer)
    assert alone.disk.get(b"0") == DELETION


def test_a_full_check_is_followed_by_the_next_one_at_once() -> None:
    alone = with_old_deletions("a", *[DELETION] * (KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    for left in (1, 0):
        check(alone, 0.0)
        assert len(alone.disk.scan(None, 10)) == left


def test_deletions_of_keys_from_a_minority_are_kept_until_an_outdated_voter_is_back() -> None:
    marked = DELETION._replace(earlier=(ZERO,))
    alone = with_old_deletions("abC", DELETION, marked, DELETION._replace(accepted=OF_MINORITY))
    notes = alone.member.due_keys
    for now in (0.0, 10.0):
        assert check(alone, now).deletions == ((b"0", AGREED),)
    assert (list(notes.tombstones), list(notes.stale_keys)) == ([b"0", b"2"], [b"2"])
    assert not notes.needs_scan
    alone.member.quorum = quorum_of("abc")
    check(alone, 20.0)
    alone.upkeep.run(SCAN_EVERY_S, is_in_minority=False, may_clear=True)
    check(alone, SCAN_EVERY_S)
    assert (b"1", AGREED) in check(alone, SCAN_EVERY_S + FORGET_AFTER_S).deletions
    assert not notes.needs_scan


def test_an_isolated_member_without_room_forgets_old_deletions_of_its_own_keys() -> None:
    alone = with_old_deletions("abc", DELETION)
    notes = alone.member.due_keys
    notes.tombstone_bytes_max = 0
    notes.set_isolated(is_isolated=True)
    notes.on_created_in_minority(b"own")
    alone.disk.put(b"own", DELETION)
    notes.put(b"own", DELETION)
    for now in (0.0, CHANGE_TIMEOUT_S):
        alone.upkeep.tombstones.remove_unshared(now)
        assert alone.disk.get(b"own") == DELETION
    alone.upkeep.tombstones.remove_unshared(FORGET_AFTER_S)
    assert alone.disk.scan(None, 10) == [(b"0", DELETION)]
