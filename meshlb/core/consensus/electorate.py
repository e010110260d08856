"""Paxos reconfiguration: changes the voters as machines come and go, without losing values.

The voters are the at most seven members whose majority counts for pins, replicated values and
whatever needs a single holder. Suppose C of the voters A, B and C dies, and D joins. The voters
agree on the list A, B, and then on A, B, D. This module tracks what peers report about themselves
as acceptors, chooses the list to propose next, and adopts agreed lists; `proposer` runs the
agreement.

Lists are numbered. They name each voter with the random id of its store (its database), so a member
with a wiped disk is not the same voter. The founders are the members expected in a new cluster. An
absent voter is marked as outdated once tombstones are no longer kept for it, so it must drop its
records before it votes again. These are the transitions:

    no voters, number 0 ── most founders, all connected: once in a cluster's life ──▶ first list
    a list ── a newcomer can replace an absent voter, or join while none is absent ──▶ next list
    a list of an even number ── one of the voters is away ──▶ next list, without it
    a list ── too many tombstones pile up for an absent voter ──▶ the same voters, that one outdated
    a list ── an outdated voter is back, and has removed its records ──▶ the same voters
    a list ── an operator gives up a voter ──▶ next list, without it
    a list ── a member of another cluster wants to join ──▶ the same voters, with a greater number
    a list, most of its stores lost, given up or renamed ── the rest are connected ──▶ the rest
    a list, most of its disks restored ── all are connected ──▶ the same members, with their records

A voter that stops keeps its vote, however long it is away, until another member can replace it.
Only an even number of voters can do without one: any majority of four members includes two of any
three, so whatever could be decided with the fourth can be decided without it, and one more may be
lost. A list changes by one voter at a time, so majorities of consecutive lists overlap; and it
changes only once a majority of its voters has caught up (see `copying`). So each majority knows all
that was agreed on under any earlier list, and a minority cannot change the list.

A member's cluster is identified by the `origin` of its list, an id that is chosen at the founding
and after the loss of most voters, and by its `ancestors`, the origins that this one descends from.
No member leaves its own cluster for another while that cluster may still have a majority.

A member without a vote misses deletions, so its records are stray: it offers the voters those that
they may lack, and removes all before it may vote. A member that abstains, as when its disk fails,
stays on the list but does not vote. A store's progress is the counters that reveal a restored disk.

`Agreement` calls `list_to_propose` periodically, and `_next_list` applies the table above. A list
is adopted in `on_list_decided` after this member's own proposal, or in `on_peer_state` from a peer.

Spec: protocol/spec/values.md, "Voters".
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import fields
from operator import attrgetter
from typing import Final

import msgpack

from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.acceptor import FOUNDING_KEY, NEXT_LIST_KEY, Acceptor
from meshlb.core.consensus.ballots import LISTS_MAX, ZERO
from meshlb.core.consensus.events import MembersChanged, VotersChanged, VotersProven
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.spread import votes_by_domain
from meshlb.core.consensus.state import (
    ANCESTORS_MAX,
    NO_QUORUM,
    NO_RECORD,
    OUTDATED,
    LocalMember,
    Quorum,
    StrayState,
)
from meshlb.core.consensus.value import Change, Value
from meshlb.core.majorities import majority_of
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import ValueKey, Voter, VotersState

REPLACED_AFTER_S: Final = 2.0
"""How long a voter is away before a newcomer replaces it, since it may just be restarting."""

LONG_ABSENCE_S: Final = 30.0
"""How long a voter is away before it is replaced in a full list, or dropped from an even one.

This is longer than `REPLACED_AFTER_S` because a voter that comes back, or its replacement, has to
copy all values.
"""

OUTDATED_AFTER_S: Final = 10.0
"""How long tombstones are kept for an absent voter even beyond their quota; a restart takes less.
"""

VOTERS_MAX: Final = 7
"""The most voters; more would slow down each change without surviving any failure seen in practice.

The other members ask a voter for each read.
"""

MEMBERS_FOR_WITNESS_MIN: Final = 2
"""The fewest ordinary members that must exist before a witness (a vote-only member) gets a vote.

If there were only one, both it and the witness would be needed for a majority.
"""

CHECK_EVERY_S: Final = 0.5
"""How often a member checks whether the list of voters ought to change."""

IDLE_CHECK_S_MAX: Final = 5.0
"""How often a member checks the list while all voters are present and nothing happens."""

PROPOSAL_STAGGER_S: Final = 1.0
"""Staggers proposals of the next list: a member waits this long per peer with a lower name."""

WAIT_FOR_CANDIDATES_S: Final = 10.0
"""How long votes are not moved between zones while connected members have yet to report a store.

After each new list, non-voters briefly report no store id, and so are no candidates for a vote.
Their zones then seem to have fewer members, and other zones too many votes.
"""

WAIT_FOR_FOUNDERS_S: Final = 4.0
"""How long the first list waits for expected members that are missing.

One of them may be starting with the cluster's only disk, as after a backup was restored. The others
would found a second cluster, to which the late member would lose its values after
`ABANDON_CLUSTER_AFTER_S`.
"""

MINORITY_AFTER_S: Final = 0.5
"""How long a member is without the majority before it acts as a minority."""

MINORITY_AT_START_S: Final = 4.0
"""Replaces `MINORITY_AFTER_S` after a start or a process pause, as streams take a moment to open.
"""

PAUSE_THRESHOLD_S: Final = 2.0
"""The gap between two calls of `is_in_minority` which shows that this member was not running."""

LOSS_POSSIBLE: Final = 1
RENAMED: Final = 2
"""The flags of a list that most of the previous voters have not agreed on.

`LOSS_POSSIBLE` says that acknowledged values may be lost, and `RENAMED` that voters have other
names. A renamed cluster does not count as a descendant of the previous one, which lives on if the
new one was made from copied disks. Releases up to 0.2.0.dev0 treat any flag as `LOSS_POSSIBLE`.
"""

ABANDON_CLUSTER_AFTER_S: Final = 15.0
"""How long a member looks for its own cluster's majority before it would join another cluster.

The machines of a cluster may all be starting at the same time.
"""

REFOUNDING_STEP: Final = 1024
"""The step between the numbers of lists that the previous voters have not agreed on.

Such a list gets the next multiple as its number, so that it comes after every list that those
voters may have agreed on unseen.
"""

_without_progress: Final = attrgetter(
    *(
        field.name
        for field in fields(VotersState)
        if field.name not in ("progress", "flushed", "remembered")
    )
)
"""Returns the fields of a `VotersState`, except those that keep changing during writes."""


def are_unrelated(mine: tuple[int, ...], theirs: tuple[int, ...]) -> bool:
    """Return whether two members belong to unrelated clusters, by their `Electorate.clusters`."""
    return bool(mine and theirs) and mine[0] not in theirs and theirs[0] not in mine


@dataclass(frozen=True, slots=True)
class NextVoters:
    """The list of voters that ought to come next."""

    key: ValueKey
    """The internal key under which the list is agreed on: `NEXT_LIST_KEY` or `FOUNDING_KEY`."""
    encoded_list: Value
    """The list, as `_encode_list` encodes it."""


class Electorate:
    """Tracks the list of voters and the state of each peer, and decides how the list changes."""

    def __init__(self, member: LocalMember, acceptor: Acceptor, restores: RestoreCheck) -> None:
        self._name = name = member.name
        self._member = member
        self._acceptor = acceptor
        self._restore_check = restores
        self.peer_states: dict[NodeName, VotersState | None] = {}
        """The connected members, each with the last state that it has sent; None before the first.
        """
        self._membership = MembersChanged(
            frozenset((name,)), 1, may_found=False, has_majority=False
        )
        """The latest report from membership: who is live, and whether this member has the majority.
        """
        self._away_since: dict[NodeName, float] = {}
        """The voters that are not live, with the time at which they were first missed."""
        self._unresponsive_since: dict[NodeName, float] = {}
        """The voters that confirm no tombstones, whether live or not, and since when."""
        self._overdue_voters: list[NodeName] = []
        """The absent voters for which no more tombstones are to be kept."""
        self._given_up_voters: set[NodeName] = set()
        """Voters that an operator has given up because they will not come back."""
        self._list_checked_at = self._majority_checked_at = 0.0
        """When `list_to_propose` and `is_in_minority` last ran."""
        self.due_at = 0.0
        """When to call `list_to_propose`."""
        self._planned_list: Value | None = None
        """The list that this member will propose when its turn comes; see `PROPOSAL_STAGGER_S`."""
        self._planned_at = 0.0
        """When `_planned_list` was first wanted."""
        self._surplus_since = 0, 0.0
        """(list number, time at which a zone first seemed to have too many votes in that list)."""
        self._no_majority_since: float | None = None
        """Since when this member has been without the majority; None while it has it."""
        self._has_had_majority = False
        """Whether it has had the majority since its start or its last pause."""
        self._majority_stale_until = 0.0
        """Until when `has_majority` may be stale, as it may date from before a process pause."""
        self._acts_as_minority = False
        """Whether this member has been without the majority for long enough to act as a minority.
        """
        self._has_abandoned_cluster = False
        """Whether this member was without the majority so long that it would join any cluster."""
        self._peers_awaiting_state: set[NodeName] = set()
        """The peers that still have to get this member's state; it is held back during abstention.
        """
        self._shortage_counts_at: float | None = None
        """When a shortage of non-abstaining voters starts to count; None if there is none."""
        self._shortage_delay_s = MINORITY_AT_START_S
        """How long such a shortage has to last before it counts."""
        self._update_quorum()
        self.proven = self._find_proven_voters()
        """The voters as last reported by `report_proven`."""

    def _is_voter(self) -> bool:
        return Voter(self._name, self._member.state.store) in self._member.state.voters

    @property
    def list_number(self) -> int:
        """The number of the list that this member has adopted."""
        return self._member.state.number

    def _update_quorum(self) -> None:
        """Update the quorum and this member's vote after a change of the list."""
        state = self._member.state
        names = tuple(voter.name for voter in state.voters)
        names_by_store = {voter.store: voter.name for voter in state.voters}
        self._member.quorum = (
            Quorum(state.number, names, majority_of(len(names)), names_by_store)
            if names
            else NO_QUORUM
        )
        self._acceptor.is_voter = self._is_voter() and not state.stray

    def founding_quorum(self) -> Quorum:
        """Return the members that vote on a list when there are no voters, or most are lost."""
        if self.list_number:  # Most voters are lost: all vote that no operator has given up.
            renamed_voters = self._renamed_voters()
            remaining = {
                renamed_voters[voter.name].name if voter.name in renamed_voters else voter.name
                for voter in self._member.state.voters
                if voter.name not in self._given_up_voters
            }
            return Quorum(
                self.list_number,
                tuple(sorted(remaining or {self._name})),
                majority_of(len(remaining)),
            )

        # The cluster is new: all live members vote, and most of the expected ones have to agree.
        names = tuple(sorted({self._name, *self._membership.live}))
        return Quorum(0, names, majority_of(self._membership.founder_count))

    @property
    def is_full(self) -> bool:
        """Whether there are as many voters as possible."""
        return len(self._member.state.voters) == VOTERS_MAX

    @property
    def has_all_voters(self) -> bool:
        """Whether this member is a voter and all the other voters are connected or outdated."""
        valid_voters = self._member.quorum.valid_voters
        return self._acceptor.is_voter and len(self.connected_voters()) == len(valid_voters) - 1

    def connected_voters(self) -> list[NodeName]:
        """Return the other voters that are connected and have the present list."""
        state = self._member.state
        return [
            name
            for name, store in state.voters
            if (report := self.peer_states.get(name)) is not None
            and (report.store, report.number, report.origin) == (store, state.number, state.origin)
        ]

    def report_proven(self) -> None:
        """Emit `VotersProven` if the voters, or those present with their store, have changed."""
        proven = self._find_proven_voters()
        if proven != self.proven:
            self.proven = proven
            self._member.effects.append(proven)

    def _find_proven_voters(self) -> VotersProven:
        """Return the voters, and those of them that are present with the store that the list names.

        A voter that is present under another name cannot be counted, but is not missing either.
        """
        renamed_voters = self._renamed_voters()
        return VotersProven(
            frozenset(
                renamed_voters[name].name if name in renamed_voters else name
                for name in self._member.quorum.names
            ),
            frozenset(
                voter.name
                for voter in self._member.state.voters
                if voter.store == self._store_of(voter.name)
            ),
        )

    def _store_of(self, name: NodeName) -> int:
        """Return the store id that a member reports, or 0 if that is unknown."""
        report = self.own_state() if name == self._name else self.peer_states.get(name)
        return 0 if report is None else report.store

    # Exchanging states with peers --------------------------------------------------------

    def own_state(self) -> VotersState:
        """Return what this member reports about itself."""
        state = self._member.state
        # After a rename or a restore, the records of the former store are still complete.
        has_all_old_records = state.stray in (StrayState.RENAMED, StrayState.RESTORED)
        return VotersState(
            state.number,
            state.origin,
            state.voters,
            # A member with stray records may not vote, so it offers no store for the next list.
            store=0 if state.stray else state.store,
            is_whole=state.is_whole,
            has_majority=self._membership.has_majority,
            ancestors=state.ancestors,
            former=state.former,
            # But if most voters were renamed or restored, these records may be needed after all.
            successor=state.store if has_all_old_records else 0,
            is_restored=state.is_restored,
            peers=tuple(name for name in self._member.quorum.names if name in self.peer_states),
        )

    @property
    def has_relay(self) -> bool:
        """Whether a connected voter can pass records to a voter that this member does not reach."""
        reached = {self._name, *self.peer_states}
        states = (self.peer_states.get(name) for name in self._member.quorum.names)
        return any(state is not None and not reached.issuperset(state.peers) for state in states)

    def send_state(self, peer: NodeName) -> None:
        """Send this member's state to `peer`."""
        if self._member.abstains:  # It cannot wait for a commit; see `send_postponed_state`.
            self._peers_awaiting_state.add(peer)
        else:
            self._member.send(peer, self._restore_check.with_progress(self.own_state(), peer))

    def send_postponed_state(self, peers: set[NodeName]) -> None:
        """Send the postponed state to `peers`, once this member's voter status is on disk."""
        if self._peers_awaiting_state and self._member.is_voter_status_on_disk:
            for peer in sorted(self._peers_awaiting_state & peers):
                state = self._restore_check.with_progress(self.own_state(), peer)
                self._member.send(peer, state, before_commit=True)
            self._peers_awaiting_state.clear()

    def broadcast_state(self) -> None:
        """Send this member's state to all peers, because it has changed."""
        for peer in self.peer_states:
            self.send_state(peer)

    def on_peer_connected(self, peer: NodeName) -> None:
        """Open the new stream with `peer` by sending this member's state."""
        self.peer_states[peer] = None
        self.send_state(peer)
        self._announce_stream_change(peer)
        self.report_proven()

    def on_peer_lost(self, peer: NodeName) -> None:
        self.peer_states.pop(peer, None)
        self._peers_awaiting_state.discard(peer)
        self._announce_stream_change(peer)
        self.report_proven()

    def _announce_stream_change(self, peer: NodeName) -> None:
        """Send the new `VotersState.peers` to the other peers, if `peer` is a voter."""
        if peer in self._member.quorum.names:
            for other in self.peer_states:
                if other != peer:
                    self.send_state(other)

    def on_peer_state(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Handle the state of `peer`; return whether this member adopted another list from it."""
        own = self._member.state
        if peer_state.number >= LISTS_MAX:
            return False  # No member gets there, and no ballot has room for it.
        if peer in self.peer_states:
            self.peer_states[peer] = peer_state

        is_related = self._is_related(peer_state)
        is_later = (peer_state.number, peer_state.origin) > (own.number, own.origin)
        # The list of an unrelated cluster is adopted only from a peer that has the majority there,
        # and only if no other member can continue this member's cluster.
        if is_later and (is_related or (peer_state.has_majority and self._would_join_any_cluster)):
            if own.origin != peer_state.origin and (
                self._is_voter() or own.stray is StrayState.RENAMED
            ):
                # The new voters may lack this member's values; `_adopt` undoes this for a voter.
                own.stray = StrayState.FOREIGN
                # The new voters may run from a backup, so forget the progress of their stores.
                if Voter(self._name, own.store) not in peer_state.voters:
                    own.history = own.history._replace(heard=())
            # If this is another cluster, stored expiry times have to be converted to its clock.
            own.has_former_clock |= own.time is not None and not is_related
            self._adopt(
                peer_state.number, peer_state.origin, peer_state.ancestors, peer_state.voters
            )
            return True

        if is_related and (peer_state.number, peer_state.origin) < (own.number, own.origin):
            self.send_state(peer)  # The peer has an earlier list.
        self.report_proven()
        return False

    def has_only_new_progress(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Return whether `peer` has this member's list, and nothing is new but its progress."""
        previous = self.peer_states.get(peer)
        own = self._member.state
        is_same = previous is not None and (
            _without_progress(previous) == _without_progress(peer_state)
        )
        return is_same and peer_state.number == own.number and peer_state.origin == own.origin

    def _is_related(self, peer_state: VotersState) -> bool:
        """Return whether a peer's list is of this member's cluster, an ancestor or a descendant.

        A member without a list is related to any other. And a list that names this member's store
        was made by members that know this one.
        """
        own = self._member.state
        return (
            not own.number
            or not peer_state.number
            or peer_state.origin in (own.origin, *own.ancestors)
            or own.origin in peer_state.ancestors
            or Voter(self._name, own.store) in peer_state.voters
        )

    def related_peers(self) -> dict[NodeName, bool]:
        """Return for each peer that has sent its state whether it is of this member's cluster."""
        return {
            peer: bool(self.list_number and peer_state.number) and self._is_related(peer_state)
            for peer, peer_state in self.peer_states.items()
            if peer_state is not None
        }

    @property
    def _would_join_any_cluster(self) -> bool:
        """Whether, as far as this member knows, no other member can continue its cluster."""
        is_sole = self._is_voter() and len(self._member.state.voters) == 1
        return is_sole or self._has_abandoned_cluster

    @property
    def clusters(self) -> tuple[int, ...]:
        """The ids of this member's cluster and its ancestors; empty if it would join any."""
        state = self._member.state
        return (
            ()
            if not state.number or self._would_join_any_cluster
            else (state.origin, *state.ancestors)
        )

    def on_list_decided(self, chosen: bytes) -> bool:
        """Adopt the encoded list that has been agreed on; return whether it was new here."""
        number, origin, voters, flags = msgpack.unpackb(chosen, use_list=False)
        if number <= self.list_number:
            return False
        new_voters = tuple(Voter(NodeName(name), store) for name, store in voters)
        state = self._member.state
        ancestors = state.ancestors
        if origin != state.origin:
            is_new_cluster = not state.number or flags & RENAMED
            ancestors = () if is_new_cluster else (state.origin, *ancestors)[:ANCESTORS_MAX]
        is_loss_possible = bool(flags & LOSS_POSSIBLE)
        self._adopt(number, origin, ancestors, new_voters, is_loss_possible=is_loss_possible)
        return True

    def _adopt(
        self,
        number: int,
        origin: int,
        ancestors: tuple[int, ...],
        voters: tuple[Voter, ...],
        *,
        is_loss_possible: bool = False,
    ) -> None:
        """Take part under this list from now on, and no longer under any earlier one."""
        state = self._member.state
        state.number = number
        state.origin = origin
        state.ancestors = ancestors
        state.voters = voters
        # This member has yet to catch up under the new list.
        state.is_whole = False
        # The Paxos records of both keys for lists are reset: the decision on the next one starts
        # afresh.
        state.following = NO_RECORD
        state.founding = NO_RECORD

        # A member without a vote has to get rid of its records; see `StrayState`.
        if self._is_voter():
            state.stray = StrayState.NOT_STRAY
            state.former = 0
        elif state.stray is StrayState.NOT_STRAY:
            state.stray = StrayState.STALE

        self._update_quorum()
        self._end_restore()
        self._planned_list = None
        is_left_out = state.stray is StrayState.FOREIGN
        self._member.effects.append(VotersChanged(number, voters, is_loss_possible, is_left_out))
        self.broadcast_state()
        self.report_proven()

    def on_strays_cleared(self) -> None:
        """Let this member vote again, now that it has no stray records any more."""
        self._member.state.stray = StrayState.NOT_STRAY
        self._update_quorum()
        self._end_restore()
        self.broadcast_state()
        self.report_proven()

    def on_own_disk_restored(self, evidence: VotersState) -> None:
        """Give up this member's vote, because its disk was restored from a snapshot.

        `evidence` is the state of the peer that has revealed this. That peer is of this member's
        cluster, even if its list no longer shows it, so a later list is adopted whatever its
        origin.
        """
        self._member.replace_store_id(evidence)
        if self.list_number < evidence.number < LISTS_MAX:
            self._adopt(evidence.number, evidence.origin, evidence.ancestors, evidence.voters)
            return
        self._update_quorum()
        self.broadcast_state()
        self.report_proven()

    def _end_restore(self) -> None:
        """Clear `is_restored` once neither the restored disk's records nor its vote remain."""
        state = self._member.state
        if self._is_voter() or not (state.stray or self._name in self._member.quorum.names):
            state.is_restored = False

    # Whether a majority can be reached ---------------------------------------------------

    @property
    def may_miss_records(self) -> bool:
        """Whether too few voters are connected, so that this member may miss their changes."""
        quorum = self._member.quorum
        return len({self._name, *self.peer_states}.intersection(quorum.names)) < quorum.majority

    @property
    def is_majority_caught_up(self) -> bool:
        """Whether a majority of voters has caught up, so that this member may drop its records."""
        quorum = self._member.quorum
        majority_is_caught_up = (
            len(self._caught_up_members().intersection(quorum.names)) >= quorum.majority
        )
        return self._membership.has_majority and majority_is_caught_up

    def is_in_minority(self, now: float) -> bool:
        """Return whether this member has been without the majority for a while.

        This is called all the time; a long gap between two calls means that the process was paused.
        """
        if now > self._majority_checked_at + PAUSE_THRESHOLD_S:
            self.on_process_paused(now)
        self._majority_checked_at = now

        if self._membership.has_majority:
            self._no_majority_since = None
            self._has_had_majority = now >= self._majority_stale_until
            self._acts_as_minority = self._has_abandoned_cluster = False
            return False

        if self._no_majority_since is None:
            self._no_majority_since = now
        self._has_abandoned_cluster = now >= self._no_majority_since + ABANDON_CLUSTER_AFTER_S
        wait_s = MINORITY_AFTER_S if self._has_had_majority else MINORITY_AT_START_S
        self._acts_as_minority = now >= self._no_majority_since + wait_s
        return self._acts_as_minority

    @property
    def voting_peers(self) -> frozenset[NodeName]:
        """The other voters that are live and connected, and do not abstain."""
        present = self.proven.proven & self._membership.live
        return present.difference(self._member.abstainers, (self._name,))

    @property
    def witnesses(self) -> frozenset[NodeName]:
        """The live members that do nothing but vote."""
        return self._membership.witnesses

    def is_short_of_votes(self, now: float) -> bool:
        """Return whether abstentions leave too few reachable voters for a majority."""
        member = self._member
        quorum = self._member.quorum
        votes = len(self.voting_peers)
        if self._acceptor.is_voter and not member.abstains:
            votes += 1
        if votes >= quorum.majority:
            self._shortage_counts_at = None
            if now >= self._majority_stale_until:
                # Wait as long as after a lost stream: first the lease of the majority runs out, and
                # then `MINORITY_AFTER_S` passes.
                self._shortage_delay_s = 2 * MINORITY_AFTER_S
            return False

        if self._shortage_counts_at is None:
            self._shortage_counts_at = now + self._shortage_delay_s
        abstainer_count = len(member.abstainers.keys() & quorum.names)
        # If the abstentions alone rule out a majority, no absent voter is worth waiting for.
        is_certain = len(quorum.names) - abstainer_count < quorum.majority
        return bool(
            member.abstains or (abstainer_count and (is_certain or now >= self._shortage_counts_at))
        )

    def on_process_paused(self, now: float) -> None:
        """Reset the waiting times: this member was not running, and may have lost its streams."""
        self._no_majority_since = None
        self._has_had_majority = False
        self._unresponsive_since = {}
        self._overdue_voters = []
        self._shortage_counts_at = None
        self._shortage_delay_s = MINORITY_AT_START_S
        if self._majority_checked_at:  # The first call after a start is no sign of a pause.
            self._majority_stale_until = now + MINORITY_AT_START_S
        self._majority_checked_at = now

    def postpone(self, for_s: float) -> None:
        """Wait `for_s` longer for the majority, because this member's own event loop has lagged."""
        if self._no_majority_since is not None and not self._acts_as_minority:
            self._no_majority_since += for_s

    def join_other_cluster(self) -> bool:
        """Join a connected cluster if this member has given up its own; return whether it did."""
        if not self._has_abandoned_cluster:
            return False
        peer_states = [
            (peer, peer_state)
            for peer, peer_state in self.peer_states.items()
            if peer_state is not None
        ]
        return any(self.on_peer_state(peer, peer_state) for peer, peer_state in peer_states)

    # The next list -----------------------------------------------------------------------

    def change_for(self, next_voters: NextVoters) -> Change[bytes]:
        """Return the change that proposes the list `next_voters`; its answer is the chosen list.

        A list that has been accepted before takes precedence. The answer is empty if there is none,
        and a founding is no longer needed.
        """

        def choose(accepted: Value | None) -> tuple[Value | None, bytes]:
            # A founding that has become unnecessary while the attempt ran must propose nothing new.
            is_obsolete = (
                next_voters.key == FOUNDING_KEY and self._next_list(self._list_checked_at) is None
            )
            chosen = accepted if accepted is not None or is_obsolete else next_voters.encoded_list
            return chosen, b"" if chosen is None else chosen.data

        return choose

    def on_members_changed(self, members: MembersChanged, now: float) -> None:
        majority_has_changed = members.has_majority != self._membership.has_majority
        self._membership = members
        # Only members of other clusters use this flag, to decide whether to join.
        if majority_has_changed:
            for name, peer_state in self.peer_states.items():
                if peer_state and not self._is_related(peer_state):
                    self.send_state(name)
        self.due_at = min(self.due_at, now)

    def give_up_voter(self, name: NodeName, now: float) -> None:
        """Take the vote from `name`, which will not come back according to an operator."""
        self._given_up_voters.add(name)
        self.due_at = min(self.due_at, now)

    def go_idle(self, now: float) -> bool:
        """Put off `list_to_propose` and return True, if time alone cannot change its result."""
        if (
            self._away_since
            or self._planned_list is not None
            or now >= self._list_checked_at + IDLE_CHECK_S_MAX
        ):
            return False
        if self._shortage_counts_at is not None or self._unresponsive_since:
            return False
        if not (self._membership.has_majority and self._has_had_majority) or self.is_in_minority(
            now
        ):
            return False
        self.due_at = next_tick(now, CHECK_EVERY_S)
        return True

    def list_to_propose(self, now: float) -> NextVoters | None:
        """Return the list that this member ought to propose now, if any."""
        if now < self.due_at:
            return None
        self._list_checked_at = now
        self.due_at = next_tick(now, CHECK_EVERY_S)
        self._track_away_voters(now)

        wanted = self._next_list(now)
        # Stop changing the list before its numbers run out.
        if wanted is None or self.list_number >= LISTS_MAX - 2 * REFOUNDING_STEP:
            self._planned_list = None
            return None
        if wanted.encoded_list != self._planned_list:
            self._planned_list = wanted.encoded_list
            self._planned_at = now

        # Members propose in the order of their names, so that they do not outbid each other.
        peers_before = sum(name < self._name for name in self.peer_states)
        wait_s = PROPOSAL_STAGGER_S * peers_before
        if (
            not self.list_number
            and len(self.founding_quorum().names) < self._membership.founder_count
        ):
            wait_s += WAIT_FOR_FOUNDERS_S
        return wanted if now >= self._planned_at + wait_s else None

    def track_unresponsive(
        self, unresponsive: set[NodeName], now: float, *, tombstones_fit: bool
    ) -> None:
        """Note the voters for which tombstones pile up, and which of them to mark as outdated.

        A live voter to which only this member has no stream is left to the others.

        Args:
            unresponsive: the voters that have not answered the last check of tombstones.
            tombstones_fit: whether the tombstones are within their quota.
        """
        responsive = set(self.connected_voters()) - unresponsive
        self._unresponsive_since = {
            name: self._unresponsive_since.get(name, now)
            for name in self._member.quorum.valid_voters
            if name in self._away_since or (name in self.peer_states and name not in responsive)
        }
        overdue = [
            name
            for name, since in self._unresponsive_since.items()
            if now >= since + OUTDATED_AFTER_S
        ]
        self._overdue_voters = [] if tombstones_fit else overdue

    def _track_away_voters(self, now: float) -> None:
        present = {self._name, *self._membership.live}
        voters = {voter.name for voter in self._member.state.voters}
        self._away_since = {name: self._away_since.get(name, now) for name in voters - present}
        self._given_up_voters &= self._away_since.keys()  # A voter that is back was not lost.

    def _next_list(self, now: float) -> NextVoters | None:
        """Return the list that ought to follow the present one; None if no change is due."""
        if not self.list_number:
            return self._first_list()
        voters = self._member.state.voters
        quorum = self._member.quorum
        remaining = [voter for voter in voters if not self._is_lost(voter)]
        # If most voters are lost for good, or a new founding has begun, the rest have to go on.
        if len(remaining) < quorum.majority or self._member.state.founding.accepted != ZERO:
            return self._list_of_survivors(remaining)
        # Values could be lost if the list changed again before a majority has copied them.
        if len(self._caught_up_members().intersection(quorum.names)) < quorum.majority:
            return None

        # Members adopt only later lists, so ours needs a higher number for others to join.
        rival_number = self._highest_foreign_list_number()
        if rival_number >= self.list_number and not self._would_join_any_cluster:
            return self._list_with(voters, above=rival_number)

        # Clear or set the mark `OUTDATED` of one voter.
        changed = self._returned_outdated_voter() or self._voter_to_outdate()
        if changed is not None:
            return self._list_with(
                tuple(changed if voter.name == changed.name else voter for voter in voters)
            )

        # Remove a voter that is given up, can be replaced, or is away and not needed. A replacement
        # is added by a later list.
        newcomer = self._newcomer(voters)
        can_spare_one = newcomer is None and len(voters) % 2 == 0
        grace_s = LONG_ABSENCE_S if self.is_full or can_spare_one else REPLACED_AFTER_S
        removable = voters if len(voters) > 1 else ()  # Nobody can replace a single voter.
        for voter in removable:
            others = tuple(other for other in voters if other != voter)
            is_away = now >= self._away_since.get(voter.name, now) + grace_s
            is_gone = is_away or voter not in remaining
            is_replaceable = is_gone and self._newcomer(others) is not None
            if voter.name in self._given_up_voters or is_replaceable or (can_spare_one and is_away):
                return self._list_with(others)

        # While all voters are live, add a newcomer, or take a vote from a zone that has too many.
        if newcomer is not None and not self._away_since:
            return self._list_with(tuple(sorted((*voters, newcomer))))
        surplus_voter = self._surplus_voter(voters) if len(voters) > 1 else None
        if surplus_voter is not None and not self._away_since and not self._awaits_candidates(now):
            return self._list_with(tuple(other for other in voters if other != surplus_voter))
        return None

    def _voter_to_outdate(self) -> Voter | None:
        """Return an overdue voter marked `OUTDATED`, if the others are a majority without it."""
        if (
            len(self._caught_up_members() - self._unresponsive_since.keys())
            < self._member.quorum.majority
        ):
            return None
        for name, store in self._member.state.voters:
            if name in self._overdue_voters and not store & OUTDATED:
                return Voter(name, store | OUTDATED)
        return None

    def _returned_outdated_voter(self) -> Voter | None:
        """Return an outdated voter that is back without its records, with its present store."""
        outdated = {name for name, store in self._member.state.voters if store & OUTDATED}
        return min(
            (candidate for candidate in self._candidates() if candidate.name in outdated),
            default=None,
        )

    def _awaits_candidates(self, now: float) -> bool:
        """Return whether to wait for connected members that have not reported a store id yet."""
        number, since = self._surplus_since
        if number != self.list_number:
            number, since = self._surplus_since = self.list_number, now
        # `_store_ids` includes this member, and `peer_states` does not.
        return (
            len(self._store_ids()) <= len(self.peer_states) and now < since + WAIT_FOR_CANDIDATES_S
        )

    def _first_list(self) -> NextVoters | None:
        """Return the first list, once all live members are connected and none has a list."""
        stores = self._store_ids()
        founders = self.founding_quorum()
        all_have_reported = founders.majority <= len(stores) == len(founders.names)
        if not self._membership.may_found or not all_have_reported:
            return None
        voters = tuple(sorted(Voter(name, store) for name, store in stores.items()))
        # The proposer's own store id serves as the origin of the new cluster.
        return NextVoters(
            FOUNDING_KEY, _encode_list(1, self._member.state.store, voters[:VOTERS_MAX])
        )

    def _list_of_survivors(self, remaining: list[Voter]) -> NextVoters | None:
        """Return a list of the remaining voters if no majority can ever meet again.

        Each voter has to be accounted for: it is connected, perhaps under another name; its member
        is back without the store; or an operator has given it up. So no other members can be the
        majority. But the lost voters may have agreed on a next list, and changed values under it.
        So if a remaining voter has accepted such a list, all of them continue with that one.
        """
        voters = self._member.state.voters
        stores = self._store_ids()
        renamed_voters = self._renamed_voters()
        accounted_for = (
            self._given_up_voters | self._states_under_this_list().keys() | renamed_voters.keys()
        )
        if any(voter.name not in accounted_for for voter in voters):
            return None
        # `following` is this member's Paxos record for the decision on the next list.
        if (accepted_list := self._member.state.following.value) is not None:
            return NextVoters(FOUNDING_KEY, accepted_list)

        # Prefer the members that still have their records. If there are none, take any.
        renamed = [voter for voter in renamed_voters.values() if voter.store]
        with_records = [*remaining, *renamed]
        with_records += self._restored_to_keep(is_any_left=bool(with_records))
        new_voters = sorted(with_records) or sorted(Voter(*entry) for entry in stores.items())
        if not new_voters:
            return None

        caught_up_count = len(
            self._caught_up_members().intersection(voter.name for voter in (*remaining, *renamed))
        )
        # With so few caught-up voters left, some majority may have included none of them.
        is_loss_possible = caught_up_count <= len(voters) - self._member.quorum.majority
        number = (self.list_number // REFOUNDING_STEP + 1) * REFOUNDING_STEP
        # The new origin tells a voter that has survived unseen that it was left out.
        origin = self._member.state.store ^ number
        flags = LOSS_POSSIBLE if is_loss_possible else 0
        if renamed:
            flags |= RENAMED
        return NextVoters(
            FOUNDING_KEY, _encode_list(number, origin, tuple(new_voters[:VOTERS_MAX]), flags)
        )

    def _restored_to_keep(self, *, is_any_left: bool) -> list[Voter]:
        """Return the restored voters whose records the cluster cannot do without.

        If they are a majority, as when all members are restored from backups of different moments,
        they may be the only ones that have a confirmed value.
        """
        quorum = self._member.quorum
        states = self._states_under_this_list()
        restored = [name for name in quorum.names if name in states and states[name].is_restored]
        if is_any_left and len(restored) < quorum.majority:
            return []
        # `successor` is the member's new store id, or 0 if it has begun to remove its records.
        return [Voter(name, states[name].successor) for name in restored if states[name].successor]

    def _list_with(self, voters: tuple[Voter, ...], *, above: int = 0) -> NextVoters:
        """Return `voters` as the next list, with a number that also exceeds `above`."""
        number = max(self.list_number, above) + 1
        return NextVoters(NEXT_LIST_KEY, _encode_list(number, self._member.state.origin, voters))

    def _highest_foreign_list_number(self) -> int:
        """Return the greatest list number of other clusters that have connected members."""
        foreign_states = [
            state for state in self.peer_states.values() if state and not self._is_related(state)
        ]
        return max((state.number for state in foreign_states), default=0)

    def _renamed_voters(self) -> dict[NodeName, Voter]:
        """Return the voters that are present under a new name, by their former names.

        Each has its new name and store id. The id is 0 if it no longer has the records from that
        time. If the former voter is there too, the other member merely has a copy of its directory,
        and is left out.
        """
        # Only after a while without the majority is the former voter presumed to be gone.
        if not self._acts_as_minority:
            return {}
        states = self._states_under_this_list()
        names_by_store = {voter.store: voter.name for voter in self._member.state.voters}
        renamed_voters: dict[NodeName, Voter] = {}
        for name, state in sorted(states.items()):
            # `former` is the store id with which a renamed member has voted before.
            former_name = names_by_store.get(state.former)
            if former_name is None or former_name in renamed_voters:
                continue
            has_other_store = former_name in states and states[former_name].store != state.former
            if former_name not in self._membership.live or has_other_store:
                renamed_voters[former_name] = Voter(name, state.successor)
        return renamed_voters

    def _states_under_this_list(self) -> dict[NodeName, VotersState]:
        """Return the last states of this member and the connected ones with the same list."""
        own = self.own_state()
        return {
            name: state
            for name, state in {**self.peer_states, self._name: own}.items()
            if state is not None and (state.number, state.origin) == (own.number, own.origin)
        }

    def _store_ids(self) -> dict[NodeName, int]:
        """Return the store id of each member that has the present list and could vote."""
        return {
            name: state.store
            for name, state in self._states_under_this_list().items()
            if state.store
        }

    def _is_lost(self, voter: Voter) -> bool:
        """Return whether this acceptor is permanently gone.

        Its member has another store or another name, or an operator has given it up.
        """
        state = self._states_under_this_list().get(voter.name)
        if state is not None:
            return state.store != voter.store
        return voter.name in self._given_up_voters or voter.name in self._renamed_voters()

    def _newcomer(self, voters: Collection[Voter]) -> Voter | None:
        """Return a member that ought to vote in addition to `voters`, if any."""
        candidates = self._candidates()
        deficit = self._vote_deficit(voters)
        return min(
            (candidate for candidate in candidates if deficit[self._failure_domain(candidate)] > 0),
            default=None,
        )

    def _surplus_voter(self, voters: Collection[Voter]) -> Voter | None:
        """Return a voter whose zone has more than its share of the votes, if any."""
        deficit = self._vote_deficit(voters)
        return max(
            (voter for voter in voters if deficit[self._failure_domain(voter)] < 0), default=None
        )

    def _candidates(self) -> list[Voter]:
        """Return the members that could vote but do not."""
        voters = self._member.state.voters
        eligible = [Voter(name, store) for name, store in self._store_ids().items()]
        abstainers = self._member.abstainers
        return [voter for voter in eligible if voter not in voters and voter.name not in abstainers]

    def _vote_deficit(self, voters: Collection[Voter]) -> Counter[str]:
        """Return how many votes each failure domain lacks in `voters`; negative for a surplus."""
        current_votes = Counter(map(self._failure_domain, voters))
        live_voters = [voter for voter in voters if voter.name not in self._away_since]
        domain_by_name = {
            voter.name: self._failure_domain(voter) for voter in (*live_voters, *self._candidates())
        }
        # With too few ordinary members, witnesses get no vote; see `MEMBERS_FOR_WITNESS_MIN`.
        if len(domain_by_name.keys() - self._membership.witnesses) < MEMBERS_FOR_WITNESS_MIN:
            domain_by_name = {
                name: domain
                for name, domain in domain_by_name.items()
                if name not in self._membership.witnesses
            }
        deficit = Counter(
            votes_by_domain(Counter(domain_by_name.values()), current_votes, VOTERS_MAX)
        )
        deficit.subtract(current_votes)
        return deficit

    def _failure_domain(self, voter: Voter) -> str:
        """Return the voter's failure domain: its zone, or itself if it has none."""
        return self._membership.zones.get(voter.name) or f"{voter.name}/"

    def _caught_up_members(self) -> set[NodeName]:
        """Return the members that have all that was agreed on before this list."""
        return {name for name, state in self._states_under_this_list().items() if state.is_whole}


def _encode_list(number: int, origin: int, voters: tuple[Voter, ...], flags: int = 0) -> Value:
    return Value(msgpack.packb((number, origin, voters, flags)))
