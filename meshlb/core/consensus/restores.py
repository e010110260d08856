"""Notices that the disk of a voter has gone back in time, as after a snapshot was restored.

Suppose voter C is restored from yesterday's snapshot. It has lost writes that it acknowledged, and
has values whose tombstones all others have dropped. So voters tell each other the `Progress` of
their stores, and remember it. A store that is behind what a peer remembers is an earlier copy. Only
progress that is on disk is remembered, so neither a crash nor a power cut looks like that, and no
clock is involved.

A peer's messages are held back until that comparison is made. `Electorate` handles a restored
voter.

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

OTHERS_AWAITED_S: Final = 1.0
"""How long a member waits, from its first stream on, for the voters that remember its progress.

The peer that it meets first may know nothing, because it was away or runs a release up to 0.3.1.
"""

HELD_MAX: Final = 256
"""The most messages of a peer that wait for the comparison.

Earlier ones are dropped, as if the stream had opened later, and their senders ask again.
"""


def is_behind(present: Progress, remembered: Progress) -> bool:
    """Return whether `present` is an earlier state of the store than `remembered`."""
    if present.store != remembered.store:
        return False
    return (
        (present.series == remembered.series and present.changes < remembered.changes)
        or present.number < remembered.number
        or present.floor < remembered.floor
    )


class RestoreCheck:
    """The comparison of this member's store and those of its peers with what they were before."""

    def __init__(self, member: LocalMember, *, is_flushed_late: bool) -> None:
        """`is_flushed_late`: a commit survives a power cut only after `DiskFlushed`."""
        self._member = member
        self._flushed: dict[NodeName, Progress] | None = {} if is_flushed_late else None
        self._peers: dict[NodeName, Progress | None] = {}
        """The connected members, with their progress if it has passed the comparison."""
        self._is_recognised = False
        """Whether a peer has remembered this store since the first of the present streams."""
        self._reported: set[NodeName] = set()
        self._counted_at = self._awaits_until = -math.inf
        self._counted_floor = member.state.floor
        self.due_at = math.inf
        """When `count` has to be called, because records have changed since it last counted."""
        self.held: dict[NodeName, deque[ValuesMessage]] = {}
        """The peers whose messages have to wait, with these messages."""
        self.met: set[NodeName] = set()
        """The voters that have passed the comparison at some time in this process."""
        self.live: frozenset[NodeName] = frozenset()
        """See `MembersChanged.live`."""

    # What this member says ---------------------------------------------------------------

    def _progress(self, peer: NodeName) -> Progress:
        """Return the progress of this store as `peer` gets to see it.

        The change count shown to a peer grows only while that peer is connected and has compared.
        Otherwise a restored member could catch up with what the peer remembers before the two meet.
        """
        state = self._member.state
        changes = dict(state.history.told).get(peer)
        series = 0 if changes is None else state.history.series
        return Progress(state.store, series, changes or 0, state.number, state.floor.counter)

    def _remembered(self, peer: NodeName) -> tuple[Progress, ...]:
        heard = self._member.state.history.heard
        return tuple(each for name, each in heard if name == peer)[-VALUES_PER_FIELD_MAX:]

    def addressed(self, mine: VotersState, peer: NodeName) -> VotersState:
        """Return this member's state, with what `peer` needs for the comparison."""
        progress = self._progress(peer)
        flushed = progress if self._flushed is None else self._flushed.get(peer, NO_PROGRESS)
        if self._member.abstains:  # Its state does not wait for the disk.
            flushed = NO_PROGRESS
        return replace(mine, progress=progress, flushed=flushed, remembered=self._remembered(peer))

    def count(self, now: float, *, has_changed: bool) -> list[NodeName]:
        """Count changes of the records if it is time; return the voters that have to be told.

        If possible, the count shares the commit of a change.
        """
        state = self._member.state
        is_due = now >= (self._counted_at + COUNT_EVERY_S if has_changed else self.due_at)
        if is_due or state.floor is not self._counted_floor:
            self.due_at = math.inf
            self._counted_at = now
            self._counted_floor = state.floor
            state.history = state.history._replace(changes=state.history.changes + 1)
            return [name for name in self._member.quorum.names if self.catch_up(name)]
        if has_changed and self.due_at == math.inf:
            self.due_at = now + COUNT_EVERY_S
        return []

    def catch_up(self, peer: NodeName) -> bool:
        """Raise the change count shown to `peer`, once it has compared; return whether it grew."""
        state = self._member.state
        history = state.history
        if not self._votes_with(peer) or (peer, history.changes) in history.told:
            return False
        told = (*(each for each in history.told if each[0] != peer), (peer, history.changes))
        state.history = history._replace(told=told[-REMEMBERED_MAX:])
        return True

    def _votes_with(self, peer: NodeName) -> bool:
        """Return whether both are voters, and `peer` has passed the comparison."""
        theirs = self._peers.get(peer)
        voters = self._member.quorum.by_store
        return theirs is not None and theirs.store in voters and self._member.state.store in voters

    def before_flush(self) -> DiskFlushed:
        """Return the event for the end of a flush that begins now."""
        names = self._member.quorum.names if self._member.is_saved else ()
        return DiskFlushed({name: self._progress(name) for name in names})

    def flushed(self, event: DiskFlushed) -> list[NodeName]:
        """Note what survives a power cut from now on; return the voters that have to be told."""
        before = self._flushed or {}
        self._flushed = dict(event.progress)
        news = [name for name, progress in event.progress.items() if before.get(name) != progress]
        return [name for name in news if self._votes_with(name)]

    # What peers say ----------------------------------------------------------------------

    def is_own_disk_restored(self, peer: NodeName, said: VotersState) -> bool:
        """Return whether `peer` remembers a later state of this member's store."""
        state = self._member.state
        mine = self._progress(peer)
        if self._peers.get(peer) is None:  # Later states repeat what this member has just said.
            self._is_recognised |= any(each.store == mine.store for each in said.remembered)
        has_begun_again = state.origin != said.origin and state.number > said.number
        return not has_begun_again and any(is_behind(mine, each) for each in said.remembered)

    def passes(self, peer: NodeName, said: VotersState) -> bool:
        """Return whether the store of `peer` is not behind; if it is, its messages are dropped.

        A peer that has founded the cluster again from a backup, without this member, passes.
        """
        state = self._member.state
        has_begun_again = state.origin != said.origin and said.number > state.number
        has_passed = self._peers.get(peer) is not None  # No stream outlasts a restore.
        later = [each for each in self._remembered(peer) if is_behind(said.progress, each)]
        is_earlier = bool(later) and not (has_begun_again or has_passed)
        if is_earlier:  # The same snapshot may be restored again and again.
            self._keep_as_latest(peer, later[0])
        if not (is_earlier or said.is_restored):
            self._reported.discard(peer)
        elif peer not in self._reported:
            self._reported.add(peer)
            self._member.effects.append(DiskRestored(peer, is_own=False))
        if peer in self._peers:
            self._peers[peer] = None if is_earlier else said.progress
            if is_earlier:
                self.held[peer] = deque(maxlen=0)
        return not is_earlier

    def remember(self, peer: NodeName, said: VotersState) -> None:
        """Store how far the disk of `peer` has got, if both are voters."""
        state = self._member.state
        latest = said.flushed
        self.met = {*self.met, peer}.intersection(self._member.quorum.names)
        heard = state.history.heard
        if latest.store and self._votes_with(peer) and (peer, latest) not in heard:
            self._keep_as_latest(peer, latest)

    def _keep_as_latest(self, peer: NodeName, progress: Progress) -> None:
        """Remember `progress` of a store, which will be the last one to be dropped."""
        state = self._member.state
        others = (each for each in state.history.heard if each[1].store != progress.store)
        state.history = state.history._replace(heard=(*others, (peer, progress))[-REMEMBERED_MAX:])

    # Messages that wait ------------------------------------------------------------------

    def connected(self, peer: NodeName, now: float) -> None:
        """Keep back the messages of a new stream, because some overtake the peer's state."""
        self.lost(peer)
        if not self._peers:
            self._awaits_until = now + OTHERS_AWAITED_S
            self._is_recognised = False
        self._peers[peer] = None
        if self._member.state.history.heard:
            self.held[peer] = deque(maxlen=HELD_MAX)

    def lost(self, peer: NodeName) -> None:
        self._peers.pop(peer, None)
        self.held.pop(peer, None)
        self._reported.discard(peer)

    def release(self, now: float) -> Iterator[tuple[NodeName, ValuesMessage]]:
        """Yield the messages that need not wait any longer, with their senders."""
        passed = {name for name, progress in self._peers.items() if progress is not None}
        if now < self._awaits_until:
            knowing = dict(self._member.state.history.told).keys() & self._member.quorum.names
            awaited = knowing & self.live if self._is_recognised else knowing
            if awaited - passed:
                return
            self._awaits_until = now
        for peer in [name for name in self.held if name in passed]:
            for message in self.held.pop(peer):
                yield peer, message
