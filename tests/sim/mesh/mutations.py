"""Ways to break whole nodes. Must not know: how they are caught."""

import math
from dataclasses import replace
from typing import Any

from meshlb.cluster.member_loop import MachineRunner
from meshlb.cluster.pins.initial_sync import SyncedPeers
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.core.membership.failure_detector import Suspicions
from meshlb.core.membership.founding import Founding
from meshlb.core.membership.gossip import DialSchedule
from meshlb.core.membership.majority import Majority
from meshlb.core.membership.membership import Membership
from meshlb.core.pins import backup, replica
from meshlb.core.pins import pin as merge
from meshlb.core.pins.backup import Backup, PreparedPins
from meshlb.core.pins.log import LogPositions, ReplicationLog
from meshlb.core.pins.primary import Primary
from meshlb.core.pins.replica import Fallback, Replica
from meshlb.core.pins.slots import Barrier
from meshlb.wire.messages import Rank, Verdict
from meshlb.wire.seal import ReplayWindow
from tests.sim.mesh.disk import Store
from tests.sim.mesh.ports import SimPort
from tests.sim.mutation import Mutations, Patch

MUTATIONS = mutation = Mutations()


# Claims -----------------------------------------------------------------------------------


@mutation
def backup_agrees_with_anybody(put: Patch) -> None:
    """The backup does not look whether the sender is primary, nor whether it has a pin itself."""
    put(Backup, "_check_proposal", lambda *_: (Verdict.DONE, None))


@mutation
def backup_knows_nothing(put: Patch) -> None:
    """The backup looks who is primary, but not whether it has a better pin."""
    put(backup, "contradicts", lambda *_: False)


@mutation
def confirms_without_ack(put: Patch) -> None:
    """The primary confirms a pin before the backup has answered."""
    propose = Primary._propose

    def hasty(self: Primary, pending: Any, pin: Any, backup: Any, now: float) -> None:
        propose(self, pending, pin, backup, now)
        waiters = self._pending.remove(pending)
        self._confirm(pending.key, pin, waiters, now, pending.deadline)

    put(Primary, "_propose", hasty)


@mutation
def skips_the_barrier(put: Patch) -> None:
    """A primary decides on absent keys before others have told what they know."""
    put(Barrier, "is_complete", property(lambda self: True))


@mutation
def fallback_counts_as_agreed(put: Patch) -> None:
    """What a node pins on its own word has the rank of what is agreed."""
    make = Fallback._new_provisional_pin
    put(
        Fallback,
        "_new_provisional_pin",
        lambda self, *args: replace(make(self, *args), rank=Rank.QUORATE),
    )


@mutation
def loses_held_pins(put: Patch) -> None:
    """The backup agrees to hold a pin and forgets it."""
    put(PreparedPins, "add", lambda *_, **__: [])


@mutation
def provisional_pins_stay(put: Patch) -> None:
    """Nobody has a provisional pin agreed on but by chance."""
    put(Fallback, "due_proposals", lambda self, now: setattr(self, "_confirm_at", None) or [])


@mutation
def forgets_in_a_restart_what_is_provisional(put: Patch) -> None:
    """Who finds a provisional pin on its disk takes it for any other (a past fault)."""
    put(ReplicatedPins, "add_provisional", lambda *_: None)


@mutation
def moves_keep_the_epoch(put: Patch) -> None:
    """A key that moves to another backend stays in its epoch."""
    stored = Replica.merge

    def same_epoch(self: Replica, key: Any, theirs: Any, now: float) -> Any:
        mine = self.stored(key)
        if mine is not None and mine.backend and theirs.epoch == mine.epoch + 1 and theirs.backend:
            theirs = replace(theirs, epoch=mine.epoch)
        return stored(self, key, theirs, now)

    put(Replica, "merge", same_epoch)


# The table --------------------------------------------------------------------------------


@mutation
def later_stamps_win(put: Patch) -> None:
    """Of two pins of one epoch and rank the later one stays."""

    def order(pin: Any) -> Any:
        return (pin.epoch, pin.rank, pin.stamp_ms, pin.claimer, pin.backend, pin.pool, pin.by)

    put(merge, "merge_order", order)
    put(backup, "merge_order", order)


@mutation
def whoever_comes_last_wins(put: Patch) -> None:
    """A delivery replaces what there is."""
    put(replica, "merge", lambda mine, theirs: theirs)


@mutation
def provisional_beats_agreed(put: Patch) -> None:
    """The less firmly a pin was made, the better."""

    def order(pin: Any) -> Any:
        return (pin.epoch, -pin.rank, -pin.stamp_ms, pin.claimer, pin.backend, pin.pool, pin.by)

    put(merge, "merge_order", order)
    put(backup, "merge_order", order)


@mutation
def forgets_tombstones(put: Patch) -> None:
    """An unpinned key leaves nothing behind that outlives a moment."""
    stone = replica.tombstone

    def brief(pin: Any, *, stamp_ms: int, by: Any, now: float) -> Any:
        made = stone(pin, stamp_ms=stamp_ms, by=by, now=now)
        return replace(made, expires_at=now, ends_at=math.inf)

    put(replica, "tombstone", brief)


@mutation
def expired_pins_live_on(put: Patch) -> None:
    """Nobody looks whether a pin has expired."""

    def look_up(self: Replica, key: Any, now: float) -> Any:
        pin = self.stored(key)
        return None if pin is None or not pin.backend else replace(pin, expires_at=now + 60.0)

    put(Replica, "look_up", look_up)


# Replication ------------------------------------------------------------------------------


@mutation
def acknowledges_before_commit(put: Patch) -> None:
    """What was decided leaves the node before it is on its disk."""

    def tell_first(self: MachineRunner[Any], now: float) -> None:
        effects, self._uncommitted = self._uncommitted, []
        self.machine.answer_clients(self.machine.send_to_peers(effects, now))
        self.machine.commit()

    put(MachineRunner, "commit", tell_first)


@mutation
def never_commits(put: Patch) -> None:
    """Nothing reaches the disk."""
    put(Store, "commit", lambda self: None)


@mutation
def takes_deltas_with_gaps(put: Patch) -> None:
    """A delta that does not follow what was read counts as if it did."""
    advance = LogPositions.advance
    put(LogPositions, "advance", lambda self, *args: advance(self, *args) or True)


@mutation
def mistakes_another_boots_position(put: Patch) -> None:
    """A log continues where a peer was in the log of an earlier start."""
    opened = ReplicationLog.open

    def trusting(self: ReplicationLog, peer: Any, boot_id: int, seq: int) -> bool:
        return opened(self, peer, self.boot_id if boot_id else 0, min(seq, self.last_seq))

    put(ReplicationLog, "open", trusting)


@mutation
def unlinked_peers_miss_what_is_told(put: Patch) -> None:
    """A log goes on behind its end on a new stream."""
    opened = ReplicationLog.open

    def at_the_end(self: ReplicationLog, peer: Any, boot_id: int, seq: int) -> bool:
        return opened(self, peer, self.boot_id, self.last_seq)

    put(ReplicationLog, "open", at_the_end)


@mutation
def markers_before_tables_have_met(put: Patch) -> None:
    """What two members have on their disks who were in sync before they met (a past fault)."""
    opened = SyncedPeers.on_stream_opened

    def trusting(self: SyncedPeers, peer: Any, boot_id: Any, **facts: bool) -> None:
        opened(self, peer, boot_id, **facts | {"am_synced": False})

    put(SyncedPeers, "on_stream_opened", trusting)


@mutation
def knows_the_dead_that_return(put: Patch) -> None:
    """A member that was given up counts as one that was here all the time (a past fault)."""
    closed = SyncedPeers.on_stream_closed

    def trusting(self: SyncedPeers, peer: Any, boot_id: Any, *, are_synced: bool) -> None:
        closed(self, peer, boot_id, are_synced=True)

    put(SyncedPeers, "on_stream_closed", trusting)
    put(SyncedPeers, "on_peer_dead", lambda self, peer: None)


@mutation
def asks_and_does_not_wake(put: Patch) -> None:
    """The request for a table waits for something else to be said (a past fault)."""

    def pull(self: ReplicatedPins, peer: Any, *, is_synced: bool) -> None:
        self.replication.pull(peer, is_synced=is_synced, now=self._now())

    put(ReplicatedPins, "pull", pull)
    put(ReplicatedPins, "next_deadline", ReplicatedPins._claims_due_at)


# Membership -------------------------------------------------------------------------------


@mutation
def minority_takes_itself_for_a_majority(put: Patch) -> None:
    """Every view is quorate."""
    put(Membership, "_is_quorate", lambda self, now, **_: True)


@mutation
def starts_as_a_cluster_of_its_own(put: Patch) -> None:
    """A node that has met nobody yet founds a cluster of itself (a past fault)."""
    put(Founding, "expected_size", lambda self, *, known_count, live_count: known_count)


@mutation
def believes_in_others_when_alone(put: Patch) -> None:
    """What voters have confirmed once counts for ever (a past fault)."""
    put(
        Majority,
        "ends_at",
        lambda self: math.inf if len(self._ack_valid_until) >= self.quorum_size else 0.0,
    )


@mutation
def never_refutes(put: Patch) -> None:
    """Who hears that it is suspected says nothing."""
    put(Membership, "_on_report_about_me", lambda *_: None)


@mutation
def others_raise_incarnations(put: Patch) -> None:
    """Who suspects a member raises its incarnation, so that the accusation counts."""
    accuse = Membership._declare_state

    def loud(self: Membership, name: Any, state: Any, now: float) -> None:
        known = self._view.get(name)
        if known is not None:
            self._view.apply(replace(known.to_update(), incarnation=known.incarnation + 1), now)
        accuse(self, name, state, now)

    put(Membership, "_declare_state", loud)


@mutation
def suspects_for_ever(put: Patch) -> None:
    """A suspicion never runs out."""
    put(Suspicions, "pop_expired", lambda self, now: ([], []))
    put(Suspicions, "next_deadline", lambda self: math.inf)


@mutation
def gives_up_contacting(put: Patch) -> None:
    """Seeds and dead members are dialled twice and then no more."""
    put(
        DialSchedule,
        "next_deadline",
        lambda self: min(
            (a.due_at for a in self._attempts.values() if a.wait_s <= 2.0), default=math.inf
        ),
    )
    due = DialSchedule.pop_due

    def twice(self: DialSchedule, now: float) -> Any:
        few = {a for a, attempt in self._attempts.items() if attempt.wait_s <= 2.0}
        return [address for address in due(self, now) if address in few]

    put(DialSchedule, "pop_due", twice)


@mutation
def takes_replayed_datagrams(put: Patch) -> None:
    """A datagram counts each time it arrives."""
    put(ReplayWindow, "is_fresh", lambda self, counter: True)


@mutation
def trusts_recordings_of_the_present_start(put: Patch) -> None:
    """Who is introduced need not prove that it seals now (a past fault)."""
    introduce = SimPort.introduce

    def trusting(self: SimPort, name: Any, boot_id: Any) -> None:
        introduce(self, name, boot_id)
        if self._windows[name, boot_id] is None:
            self.prove((name, boot_id), 0)

    put(SimPort, "introduce", trusting)
