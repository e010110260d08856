"""Detects that the disk of a voter has gone back in time, as after a snapshot was restored.

Suppose voter C is restored from yesterday's snapshot. It has lost writes that it acknowledged, and
has values whose tombstones all others have dropped. So each voter tells the others the `Progress`
of its store (its database), a few counters that only grow, and the others remember it. A store that
is behind what a peer remembers is an earlier copy. Only progress that is on disk is remembered, so
neither a crash nor a power cut looks like a restore, and no clock is involved.

On each new stream (the connection to a peer), the peer's messages are held back until its store has
passed this check. A voter that fails it gives up its vote, and takes a new store id.

Spec: protocol/spec/values.md, "Restored disks".
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from meshlb.core.consensus.events import DiskFlushed, DiskRestored
from meshlb.core.consensus.state import LocalMember
from meshlb.model import NodeName
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.values import NO_PROGRESS, Progress, ValuesMessage, VotersState

COUNT_EVERY_S: Final = 0.5
"""How often a store's change counter grows during writes; each step costs every voter a commit."""

REMEMBERED_MAX: Final = 16
"""The most stores whose progress is remembered; the one that was heard of longest ago is dropped.

That is more than there are voters, because a snapshot may bring back a store that was replaced.
"""

WAIT_FOR_VOTERS_S: Final = 1.0
"""How long a member waits, from its first stream on, for the voters that remember its progress.

The peer that it meets first may know nothing, because it was away.
"""

HELD_MESSAGES_MAX: Final = 256
"""The most messages of a peer that are held back until its store has passed the check.

The oldest ones are dropped, as if the stream had opened later, and their senders ask again.
"""


def is_behind(current: Progress, remembered: Progress) -> bool:
    """Return whether `current` is an earlier state of the store than `remembered`.

    `changes` counts changes of records, and begins again with each random `series`. `number` is
    that of the list of voters, and `floor` the greatest ballot counter of a removed record.
    """
    if current.store != remembered.store:
        return False
    return (
        (current.series == remembered.series and current.changes < remembered.changes)
        or current.number < remembered.number
        or current.floor < remembered.floor
    )


class RestoreCheck:
    """Checks this member's store and its peers' stores against the progress seen earlier."""

    def __init__(self, member: LocalMember, *, is_flushed_late: bool) -> None:
        """Start the check; with `is_flushed_late`, commits are durable only at `DiskFlushed`."""
        self._member = member
        self._flushed_progress: dict[NodeName, Progress] | None = {} if is_flushed_late else None
        """The progress that survives a power cut, for each peer; None if every commit does."""
        self._peer_progress: dict[NodeName, Progress | None] = {}
        """The connected members, each with its progress, or None until it has passed the check."""
        self._is_recognised = False
        """Whether any peer has remembered this store, since this member was last without peers."""
        self._reported_as_restored: set[NodeName] = set()
        """The peers for which `DiskRestored` has been emitted on their current stream."""
        self._counted_at = self._wait_for_voters_until = -math.inf
        self._counted_floor = member.state.floor
        """The floor at the last count; see `count_changes`."""
        self.due_at = math.inf
        """When to call `count_changes`; infinite unless records have changed since it last counted.
        """
        self.held_messages: dict[NodeName, deque[ValuesMessage]] = {}
        """The messages that are held back, by their sender; a peer without an entry need not wait.
        """
        self.checked_voters: set[NodeName] = set()
        """The voters that have passed the check at some time in this process."""
        self.live_members: frozenset[NodeName] = frozenset()
        """The members that membership considers alive or suspect."""

    # This member's progress --------------------------------------------------------------

    def _progress_for(self, peer: NodeName) -> Progress:
        """Return the progress of this store as it is reported to `peer`.

        The change count for a peer grows only while that peer is connected and has passed the
        check. Otherwise a restored member could catch up with what the peer remembers before the
        two meet, and the restore would go unnoticed.
        """
        state = self._member.state
        # `history.told` has the count that is reported to each peer.
        changes = dict(state.history.told).get(peer)
        series = 0 if changes is None else state.history.series
        return Progress(state.store, series, changes or 0, state.number, state.floor.counter)

    def _remembered_progress(self, peer: NodeName) -> tuple[Progress, ...]:
        """Return the last known progress of the stores that `peer` has had, the latest last."""
        # `history.heard` has the progress that peers have reported, with their names.
        peer_progress = self._member.state.history.heard
        return tuple(progress for name, progress in peer_progress if name == peer)[
            -VALUES_PER_FIELD_MAX:
        ]

    def with_progress(self, own_state: VotersState, peer: NodeName) -> VotersState:
        """Return this member's state, with the fields added that `peer` needs for the check."""
        progress = self._progress_for(peer)
        flushed = (
            progress
            if self._flushed_progress is None
            else self._flushed_progress.get(peer, NO_PROGRESS)
        )
        # While this member abstains from voting, as when its disk fails, its messages do not wait
        # for the disk. So the peer gets nothing to remember.
        if self._member.abstains:
            flushed = NO_PROGRESS
        return replace(
            own_state,
            progress=progress,
            flushed=flushed,
            remembered=self._remembered_progress(peer),
        )

    def count_changes(self, now: float, *, has_changed: bool) -> list[NodeName]:
        """Raise the change count if that is due; return the voters that need the new count.

        `has_changed` says that records have changed during the current event. If possible, the
        count is raised then, so that it shares the commit of that change.
        """
        state = self._member.state
        is_due = now >= (self._counted_at + COUNT_EVERY_S if has_changed else self.due_at)
        # The floor, which rises when records are removed, is part of the progress too.
        if is_due or state.floor is not self._counted_floor:
            self.due_at = math.inf
            self._counted_at = now
            self._counted_floor = state.floor
            state.history = state.history._replace(changes=state.history.changes + 1)
            return [name for name in self._member.quorum.names if self.update_count_for(name)]
        if has_changed and self.due_at == math.inf:
            self.due_at = now + COUNT_EVERY_S
        return []

    def update_count_for(self, peer: NodeName) -> bool:
        """Update the change count for a `peer` that has passed; return whether it grew."""
        state = self._member.state
        history = state.history
        if not self._is_checked_fellow_voter(peer) or (peer, history.changes) in history.told:
            return False
        peer_counts = (
            *(entry for entry in history.told if entry[0] != peer),
            (peer, history.changes),
        )
        state.history = history._replace(told=peer_counts[-REMEMBERED_MAX:])
        return True

    def _is_checked_fellow_voter(self, peer: NodeName) -> bool:
        """Return whether this member and `peer` are voters, and `peer` has passed the check."""
        peer_progress = self._peer_progress.get(peer)
        voter_stores = self._member.quorum.names_by_store
        return (
            peer_progress is not None
            and peer_progress.store in voter_stores
            and self._member.state.store in voter_stores
        )

    def before_flush(self) -> DiskFlushed:
        """Return the event for the end of a flush that begins now."""
        names = self._member.quorum.names if self._member.is_saved else ()
        return DiskFlushed({name: self._progress_for(name) for name in names})

    def on_flushed(self, event: DiskFlushed) -> list[NodeName]:
        """Note the progress that now survives a power cut; return the voters to send it to."""
        before = self._flushed_progress or {}
        self._flushed_progress = dict(event.progress)
        changed = [
            name for name, progress in event.progress.items() if before.get(name) != progress
        ]
        return [name for name in changed if self._is_checked_fellow_voter(name)]

    # Reports from peers ------------------------------------------------------------------

    def is_own_disk_restored(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Return whether `peer` remembers a later state of this member's store."""
        state = self._member.state
        own_progress = self._progress_for(peer)
        # Only the first report on a stream counts: later ones echo what this member has just sent.
        if self._peer_progress.get(peer) is None:
            self._is_recognised |= any(
                progress.store == own_progress.store for progress in peer_state.remembered
            )
        # If this member has founded the cluster again from a backup, its older disk is intended.
        # The `origin` is the id of the cluster, which is new after such a founding.
        has_refounded = state.origin != peer_state.origin and state.number > peer_state.number
        return not has_refounded and any(
            is_behind(own_progress, progress) for progress in peer_state.remembered
        )

    def check_peer(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Check the store of `peer`; return False, and drop its messages, if it was restored.

        A peer that has founded the cluster again from a backup, without this member, passes. Its
        list of voters then has another origin and a greater number.
        """
        state = self._member.state
        has_refounded = state.origin != peer_state.origin and peer_state.number > state.number
        # A restore ends the peer's stream, so one check for each stream is enough.
        has_passed = self._peer_progress.get(peer) is not None
        later_progress = [
            progress
            for progress in self._remembered_progress(peer)
            if is_behind(peer_state.progress, progress)
        ]
        is_restored = bool(later_progress) and not (has_refounded or has_passed)
        if is_restored:  # Keep the evidence, as the same snapshot may be restored again and again.
            self._keep_as_latest(peer, later_progress[0])

        # Report each restore once on a stream.
        if not (is_restored or peer_state.is_restored):
            self._reported_as_restored.discard(peer)
        elif peer not in self._reported_as_restored:
            self._reported_as_restored.add(peer)
            self._member.effects.append(DiskRestored(peer, is_own=False))

        if peer in self._peer_progress:
            self._peer_progress[peer] = None if is_restored else peer_state.progress
            if is_restored:
                self.held_messages[peer] = deque(maxlen=0)  # This queue drops whatever is appended.
        return not is_restored

    def remember_progress(self, peer: NodeName, peer_state: VotersState) -> None:
        """Store the progress that `peer` has flushed to its disk, if both members are voters."""
        state = self._member.state
        latest = peer_state.flushed
        self.checked_voters = {*self.checked_voters, peer}.intersection(self._member.quorum.names)
        known_progress = state.history.heard
        if (
            latest.store
            and self._is_checked_fellow_voter(peer)
            and (peer, latest) not in known_progress
        ):
            self._keep_as_latest(peer, latest)

    def _keep_as_latest(self, peer: NodeName, progress: Progress) -> None:
        """Remember a store's `progress` as the newest entry, which is the last to be evicted."""
        state = self._member.state
        others = (entry for entry in state.history.heard if entry[1].store != progress.store)
        state.history = state.history._replace(heard=(*others, (peer, progress))[-REMEMBERED_MAX:])

    # Messages that are held back ---------------------------------------------------------

    def on_peer_connected(self, peer: NodeName, now: float) -> None:
        """Hold back the messages of a new stream, since some may arrive before the peer's state."""
        self.on_peer_lost(peer)
        if not self._peer_progress:
            self._wait_for_voters_until = now + WAIT_FOR_VOTERS_S
            self._is_recognised = False
        self._peer_progress[peer] = None
        if self._member.state.history.heard:  # Else there is no earlier progress to compare with.
            self.held_messages[peer] = deque(maxlen=HELD_MESSAGES_MAX)

    def on_peer_lost(self, peer: NodeName) -> None:
        self._peer_progress.pop(peer, None)
        self.held_messages.pop(peer, None)
        self._reported_as_restored.discard(peer)

    def release_messages(self, now: float) -> Iterator[tuple[NodeName, ValuesMessage]]:
        """Yield the messages that need not wait any longer, with their senders."""
        passed = {name for name, progress in self._peer_progress.items() if progress is not None}
        if now < self._wait_for_voters_until:
            # Wait for the voters that know this member's progress: one of them may reveal that this
            # very disk was restored. Once a peer has recognised the store, the live ones suffice.
            informed_voters = (
                dict(self._member.state.history.told).keys() & self._member.quorum.names
            )
            awaited = (
                informed_voters & self.live_members if self._is_recognised else informed_voters
            )
            if awaited - passed:
                return
            self._wait_for_voters_until = now
        for peer in [name for name in self.held_messages if name in passed]:
            for message in self.held_messages.pop(peer):
                yield peer, message
