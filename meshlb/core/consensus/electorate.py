"""Paxos reconfiguration: changes the voters as machines come and go, without losing values.

The voters are the at most seven members whose majority counts for pins, values and whatever needs
a single holder. Suppose C of the voters A, B and C dies, and D joins. The voters agree on the list
A, B, and then on A, B, D. This module tracks what peers report about themselves as acceptors,
chooses the list to propose next, and adopts agreed lists; `proposer` runs the agreement.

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

`Agreement` calls `consider` periodically, and `_next` applies the table above. A list is adopted in
`decided` after this member's own proposal, or in `receive` from a peer.

Spec: protocol/spec/values.md, "Voters".
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import fields
from operator import attrgetter
from typing import Final

import msgpack

from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.acceptor import FOUNDING_KEY, LIST_KEY, Acceptor
from meshlb.core.consensus.ballots import LISTS_MAX, ZERO
from meshlb.core.consensus.events import MembersChanged, VotersChanged, VotersProven
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.spread import votes_by_domain
from meshlb.core.consensus.state import (
    ANCESTORS_MAX,
    NO_QUORUM,
    NOTHING,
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

SPARED_S: Final = 30.0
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

WITNESSED_MIN: Final = 2
"""The fewest ordinary members that must exist before a witness (a vote-only member) gets a vote.

If there were only one, both it and the witness would be needed for a majority.
"""

CONSIDER_S: Final = 0.5
"""How often a member checks whether the list of voters ought to change."""

REST_S_MAX: Final = 5.0
"""How often a member checks the list while all voters are present and nothing happens."""

TURN_S: Final = 1.0
"""Staggers proposals of the next list: a member waits this long per peer with a lower name."""

LATE_SPARES_S: Final = 10.0
"""How long votes are not moved between zones while connected members have yet to report a store.

After each new list, non-voters briefly report no store id, and so are no candidates for a vote.
Their zones then seem to have fewer members, and other zones too many votes.
"""

LATE_FOUNDERS_S: Final = 4.0
"""How long the first list waits for expected members that are missing.

One of them may be starting with the cluster's only disk, as after a backup was restored. The others
would found a second cluster, to which the late member would lose its values after
`GIVES_UP_AFTER_S`.
"""

ALONE_AFTER_S: Final = 0.5
"""How long a member is without the majority before it acts as a minority."""

ALONE_AT_START_S: Final = 4.0
"""Replaces `ALONE_AFTER_S` after a start or a process pause, as streams take a moment to open."""

STOOD_STILL_S: Final = 2.0
"""The gap between two calls of `is_alone` which shows that this member was not running."""

LOSS_POSSIBLE: Final = 1
RENAMED: Final = 2
"""The flags of a list that most of the previous voters have not agreed on.

`LOSS_POSSIBLE` says that acknowledged values may be lost, and `RENAMED` that voters have other
names. A renamed cluster does not count as a descendant of the previous one, which lives on if the
new one was made from copied disks. Releases up to 0.2.0.dev0 treat any flag as `LOSS_POSSIBLE`.
"""

GIVES_UP_AFTER_S: Final = 15.0
"""How long a member looks for its own cluster's majority before it would join another cluster.

The machines of a cluster may all be starting at the same time.
"""

LEAP: Final = 1024
"""The step between the numbers of lists that the previous voters have not agreed on.

Such a list gets the next multiple as its number, so that it comes after every list that those
voters may have agreed on unseen.
"""

_without_progress: Final = attrgetter(
    *(it.name for it in fields(VotersState) if it.name not in ("progress", "flushed", "remembered"))
)
"""Returns the fields of a `VotersState`, except those that change with each write."""


def are_unrelated(mine: tuple[int, ...], theirs: tuple[int, ...]) -> bool:
    """Return whether two members belong to unrelated clusters, by their `Electorate.clusters`."""
    return bool(mine and theirs) and mine[0] not in theirs and theirs[0] not in mine


@dataclass(frozen=True, slots=True)
class NextVoters:
    """The list of voters that ought to come next."""

    register: ValueKey
    """The internal key under which the list is agreed on: `LIST_KEY` or `FOUNDING_KEY`."""
    list: Value
    """The list, as `_packed` encodes it."""


class Electorate:
    """Tracks the list of voters and the state of each peer, and decides how the list changes."""

    def __init__(self, member: LocalMember, acceptor: Acceptor, restores: RestoreCheck) -> None:
        self._name = name = member.name
        self._member = member
        self._acceptor = acceptor
        self._restores = restores
        self.peers: dict[NodeName, VotersState | None] = {}
        """The connected members, each with the last state that it has sent; None before the first.
        """
        self._members = MembersChanged(frozenset((name,)), 1, may_found=False, has_majority=False)
        self._away: dict[NodeName, float] = {}
        """The voters that are not live, with the time at which they were first missed."""
        self._absent: dict[NodeName, float] = {}
        """The voters that confirm no tombstones, whether live or not, and since when."""
        self._overdue: list[NodeName] = []
        """The absent voters for which no more tombstones are to be kept."""
        self._given_up: set[NodeName] = set()
        """Voters that an operator has given up because they will not come back."""
        self._now = self._asked_at = 0.0
        """When `consider` and `is_alone` last ran."""
        self.due_at = 0.0
        """When to call `consider`."""
        self._wanted: Value | None = None
        """The list that this member will propose when its turn comes; see `TURN_S`."""
        self._wanted_since = 0.0
        self._crowded_since = 0, 0.0
        """(list number, time at which a zone first seemed to have too many votes in that list)."""
        self._few_since: float | None = None
        """Since when this member has been without the majority; None while it has it."""
        self._had_enough = False
        """Whether it has had the majority since its start or its last pause."""
        self._streams_until = 0.0
        """Until when `has_majority` may be stale, as it may date from before a process pause."""
        self._is_wait_over = False
        """Whether this member has been without the majority for long enough to act as a minority.
        """
        self._has_given_up = False
        """Whether this member was without the majority so long that it would join any cluster."""
        self._untold: set[NodeName] = set()
        """The peers that still have to get this member's state; it is held back during abstention.
        """
        self._short_at: float | None = None
        """When a shortage of non-abstaining voters starts to count; None if there is none."""
        self._short_after_s = ALONE_AT_START_S
        """How long such a shortage has to last before it counts."""
        self._count()
        self.proven = self._proven()
        """The voters as last reported by `report_proven`."""

    def _is_voter(self) -> bool:
        return Voter(self._name, self._member.state.store) in self._member.state.voters

    @property
    def number(self) -> int:
        """The number of the list that this member has adopted."""
        return self._member.state.number

    def _count(self) -> None:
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

    def founders(self) -> Quorum:
        """Return the members that vote on a list when there are no voters, or most are lost."""
        if self.number:  # Most voters are lost: all vote that no operator has given up.
            renamed_voters = self._renamed_voters()
            remaining = {
                renamed_voters[voter.name].name if voter.name in renamed_voters else voter.name
                for voter in self._member.state.voters
                if voter.name not in self._given_up
            }
            return Quorum(
                self.number, tuple(sorted(remaining or {self._name})), majority_of(len(remaining))
            )

        # The cluster is new: all live members vote, and most of the expected ones have to agree.
        names = tuple(sorted({self._name, *self._members.live}))
        return Quorum(0, names, majority_of(self._members.founders))

    @property
    def is_full(self) -> bool:
        """Whether there are as many voters as possible."""
        return len(self._member.state.voters) == VOTERS_MAX

    @property
    def has_all_voters(self) -> bool:
        """Whether this member is a voter and all the other voters are connected or outdated."""
        valid_voters = self._member.quorum.keepers
        return self._acceptor.is_voter and len(self.others()) == len(valid_voters) - 1

    def others(self) -> list[NodeName]:
        """Return the other voters that are connected and have the present list."""
        state = self._member.state
        return [
            name
            for name, store in state.voters
            if (report := self.peers.get(name)) is not None
            and (report.store, report.number, report.origin) == (store, state.number, state.origin)
        ]

    def report_proven(self) -> None:
        """Emit `VotersProven` if the voters, or those present with their store, have changed."""
        proven = self._proven()
        if proven != self.proven:
            self.proven = proven
            self._member.effects.append(proven)

    def _proven(self) -> VotersProven:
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
        report = self.own_state() if name == self._name else self.peers.get(name)
        return 0 if report is None else report.store

    # Exchanging states with peers --------------------------------------------------------

    def own_state(self) -> VotersState:
        """Return what this member reports about itself."""
        state = self._member.state
        has_all_old_records = state.stray in (StrayState.RENAMED, StrayState.RESTORED)
        return VotersState(
            state.number,
            state.origin,
            state.voters,
            # A member with stray records may not vote, so it offers no store for the next list.
            store=0 if state.stray else state.store,
            is_whole=state.is_whole,
            has_majority=self._members.has_majority,
            ancestors=state.ancestors,
            former=state.former,
            # But if most voters were renamed or restored, these records may be needed after all.
            successor=state.store if has_all_old_records else 0,
            is_restored=state.is_restored,
        )

    def tell(self, peer: NodeName) -> None:
        """Send this member's state to `peer`."""
        if self._member.abstains:  # No commit may come; see `tell_without_disk`.
            self._untold.add(peer)
        else:
            self._member.send(peer, self._restores.addressed(self.own_state(), peer))

    def tell_without_disk(self, peers: set[NodeName]) -> None:
        """Send the postponed state to `peers`, once this member's voter status is on disk."""
        if self._untold and self._member.is_vote_written:
            for peer in sorted(self._untold & peers):
                state = self._restores.addressed(self.own_state(), peer)
                self._member.send(peer, state, at_once=True)
            self._untold.clear()

    def announce(self) -> None:
        """Send this member's state to all peers, because it has changed."""
        for peer in self.peers:
            self.tell(peer)

    def connected(self, peer: NodeName) -> None:
        """Open the new stream with `peer` by sending this member's state."""
        self.peers[peer] = None
        self.tell(peer)
        self.report_proven()

    def lost(self, peer: NodeName) -> None:
        self.peers.pop(peer, None)
        self._untold.discard(peer)
        self.report_proven()

    def receive(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Handle the state of `peer`; return whether this member adopted another list from it."""
        own = self._member.state
        if peer_state.number >= LISTS_MAX:
            return False  # No member gets there, and no ballot has room for it.
        if peer in self.peers:
            self.peers[peer] = peer_state

        is_related = self._is_related(peer_state)
        is_later = (peer_state.number, peer_state.origin) > (own.number, own.origin)
        # The list of an unrelated cluster is adopted only if that cluster works, and ours does not.
        if is_later and (is_related or (peer_state.has_majority and self._would_join_any)):
            if own.origin != peer_state.origin and (
                self._is_voter() or own.stray is StrayState.RENAMED
            ):
                # The new voters may lack this member's values; `_adopt` undoes this for a voter.
                own.stray = StrayState.FOREIGN
                # The new voters may run from a backup, so forget the progress of their stores.
                if Voter(self._name, own.store) not in peer_state.voters:
                    own.history = own.history._replace(heard=())
            own.has_former_clock |= own.time is not None and not is_related
            self._adopt(
                peer_state.number, peer_state.origin, peer_state.ancestors, peer_state.voters
            )
            return True

        if is_related and (peer_state.number, peer_state.origin) < (own.number, own.origin):
            self.tell(peer)  # The peer has an earlier list.
        self.report_proven()
        return False

    def is_repeated(self, peer: NodeName, peer_state: VotersState) -> bool:
        """Return whether `peer` has this member's list, and nothing is new but its progress."""
        previous = self.peers.get(peer)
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
            peer: bool(self.number and peer_state.number) and self._is_related(peer_state)
            for peer, peer_state in self.peers.items()
            if peer_state is not None
        }

    @property
    def _would_join_any(self) -> bool:
        """Whether, as far as this member knows, no other member can continue its cluster."""
        is_sole = self._is_voter() and len(self._member.state.voters) == 1
        return is_sole or self._has_given_up

    @property
    def clusters(self) -> tuple[int, ...]:
        """The ids of this member's cluster and its ancestors; empty if it would join any."""
        state = self._member.state
        return () if not state.number or self._would_join_any else (state.origin, *state.ancestors)

    def decided(self, chosen: bytes) -> bool:
        """Adopt the encoded list that has been agreed on; return whether it was new here."""
        number, origin, voters, flags = msgpack.unpackb(chosen, use_list=False)
        if number <= self.number:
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
        state.is_whole = False
        # The decision on the next list starts afresh.
        state.following = NOTHING
        state.founding = NOTHING

        # A member without a vote has to get rid of its records; see `StrayState`.
        if self._is_voter():
            state.stray = StrayState.NOT
            state.former = 0
        elif state.stray is StrayState.NOT:
            state.stray = StrayState.STALE

        self._count()
        self._end_restore()
        self._wanted = None
        is_left_out = state.stray is StrayState.FOREIGN
        self._member.effects.append(VotersChanged(number, voters, is_loss_possible, is_left_out))
        self.announce()
        self.report_proven()

    def cleared(self) -> None:
        """Let this member vote again, now that it has no stray records any more."""
        self._member.state.stray = StrayState.NOT
        self._count()
        self._end_restore()
        self.announce()
        self.report_proven()

    def restored(self, evidence: VotersState) -> None:
        """Give up this member's vote, because its disk was restored from a snapshot.

        `evidence` is the state of the peer that has revealed this. That peer is of this member's
        cluster, even if its list no longer shows it, so a later list is adopted whatever its
        origin.
        """
        self._member.replace_store(evidence)
        if self.number < evidence.number < LISTS_MAX:
            self._adopt(evidence.number, evidence.origin, evidence.ancestors, evidence.voters)
            return
        self._count()
        self.announce()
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
        return len({self._name, *self.peers}.intersection(quorum.names)) < quorum.needed

    @property
    def may_rely_on_others(self) -> bool:
        """Whether a majority of voters has caught up, so that this member may drop its records."""
        quorum = self._member.quorum
        majority_is_caught_up = len(self._caught_up().intersection(quorum.names)) >= quorum.needed
        return self._members.has_majority and majority_is_caught_up

    def is_alone(self, now: float) -> bool:
        """Return whether this member has been without the majority for a while.

        This is called all the time; a long gap between two calls means that the process was paused.
        """
        if now > self._asked_at + STOOD_STILL_S:
            self.stood_still(now)
        self._asked_at = now

        if self._members.has_majority:
            self._few_since = None
            self._had_enough = now >= self._streams_until
            self._is_wait_over = self._has_given_up = False
            return False

        if self._few_since is None:
            self._few_since = now
        self._has_given_up = now >= self._few_since + GIVES_UP_AFTER_S
        wait_s = ALONE_AFTER_S if self._had_enough else ALONE_AT_START_S
        self._is_wait_over = now >= self._few_since + wait_s
        return self._is_wait_over

    @property
    def voting_peers(self) -> frozenset[NodeName]:
        """The other voters that are live and connected, and do not abstain."""
        present = self.proven.proven & self._members.live
        return present.difference(self._member.abstainers, (self._name,))

    @property
    def witnesses(self) -> frozenset[NodeName]:
        """The live members that do nothing but vote."""
        return self._members.witnesses

    def is_short_of_votes(self, now: float) -> bool:
        """Return whether abstentions leave too few reachable voters for a majority."""
        member = self._member
        quorum = self._member.quorum
        votes = len(self.voting_peers)
        if self._acceptor.is_voter and not member.abstains:
            votes += 1
        if votes >= quorum.needed:
            self._short_at = None
            if now >= self._streams_until:
                # Wait as long as after a lost stream: first the lease of the majority runs out, and
                # then `ALONE_AFTER_S` passes.
                self._short_after_s = 2 * ALONE_AFTER_S
            return False

        if self._short_at is None:
            self._short_at = now + self._short_after_s
        abstainer_count = len(member.abstainers.keys() & quorum.names)
        # If the abstentions alone rule out a majority, no absent voter is worth waiting for.
        is_certain = len(quorum.names) - abstainer_count < quorum.needed
        return bool(member.abstains or (abstainer_count and (is_certain or now >= self._short_at)))

    def stood_still(self, now: float) -> None:
        """Reset the waiting times: this member was not running, and may have lost its streams."""
        self._few_since = None
        self._had_enough = False
        self._absent = {}
        self._overdue = []
        self._short_at = None
        self._short_after_s = ALONE_AT_START_S
        if self._asked_at:  # The first call after a start is no sign of a pause.
            self._streams_until = now + ALONE_AT_START_S
        self._asked_at = now

    def postpone(self, for_s: float) -> None:
        """Wait `for_s` longer for the majority, because this member's own event loop has lagged."""
        if self._few_since is not None and not self._is_wait_over:
            self._few_since += for_s

    def join_another(self) -> bool:
        """Join a connected cluster if this member has given up its own; return whether it did."""
        if not self._has_given_up:
            return False
        peer_states = [
            (peer, peer_state) for peer, peer_state in self.peers.items() if peer_state is not None
        ]
        return any(self.receive(peer, peer_state) for peer, peer_state in peer_states)

    # The next list -----------------------------------------------------------------------

    def choice(self, next_voters: NextVoters) -> Change[bytes]:
        """Return the change that proposes the list `next_voters`; its answer is the chosen list.

        A list that has been accepted before takes precedence. The answer is empty if there is none,
        and a founding is no longer needed.
        """

        def choose(accepted: Value | None) -> tuple[Value | None, bytes]:
            is_obsolete = next_voters.register == FOUNDING_KEY and self._next(self._now) is None
            chosen = accepted if accepted is not None or is_obsolete else next_voters.list
            return chosen, b"" if chosen is None else chosen.data

        return choose

    def members_changed(self, members: MembersChanged, now: float) -> None:
        majority_has_changed = members.has_majority != self._members.has_majority
        self._members = members
        # Only members of other clusters use this flag, to decide whether to join.
        if majority_has_changed:
            for name, peer_state in self.peers.items():
                if peer_state and not self._is_related(peer_state):
                    self.tell(name)
        self.due_at = min(self.due_at, now)

    def give_up(self, name: NodeName, now: float) -> None:
        """Take the vote from `name`, which will not come back according to an operator."""
        self._given_up.add(name)
        self.due_at = min(self.due_at, now)

    def rest(self, now: float) -> bool:
        """Put off `consider` and return True if only an event, not time, can change its result."""
        if self._away or self._wanted is not None or now >= self._now + REST_S_MAX:
            return False
        if self._short_at is not None or self._absent:
            return False
        if not (self._members.has_majority and self._had_enough) or self.is_alone(now):
            return False
        self.due_at = next_tick(now, CONSIDER_S)
        return True

    def consider(self, now: float) -> NextVoters | None:
        """Return the list that this member ought to propose now, if any."""
        if now < self.due_at:
            return None
        self._now = now
        self.due_at = next_tick(now, CONSIDER_S)
        self._note_who_is_away(now)

        wanted = self._next(now)
        # Stop changing the list before its numbers run out.
        if wanted is None or self.number >= LISTS_MAX - 2 * LEAP:
            self._wanted = None
            return None
        if wanted.list != self._wanted:
            self._wanted = wanted.list
            self._wanted_since = now

        # Members propose in the order of their names, so that they do not outbid each other.
        peers_before = sum(name < self._name for name in self.peers)
        wait_s = TURN_S * peers_before
        if not self.number and len(self.founders().names) < self._members.founders:
            wait_s += LATE_FOUNDERS_S
        return wanted if now >= self._wanted_since + wait_s else None

    def note_absent(self, unresponsive: set[NodeName], now: float, *, has_room: bool) -> None:
        """Note the voters for which tombstones pile up, and which of them to mark as outdated.

        A live voter to which only this member has no stream is left to the others.

        Args:
            unresponsive: the voters that have not answered the last check of tombstones.
            has_room: whether the tombstones are within their quota.
        """
        responsive = set(self.others()) - unresponsive
        self._absent = {
            name: self._absent.get(name, now)
            for name in self._member.quorum.keepers
            if name in self._away or (name in self.peers and name not in responsive)
        }
        overdue = [name for name, since in self._absent.items() if now >= since + OUTDATED_AFTER_S]
        self._overdue = [] if has_room else overdue

    def _note_who_is_away(self, now: float) -> None:
        present = {self._name, *self._members.live}
        voters = {voter.name for voter in self._member.state.voters}
        self._away = {name: self._away.get(name, now) for name in voters - present}
        self._given_up &= self._away.keys()  # A voter that is back was not lost.

    def _next(self, now: float) -> NextVoters | None:
        """Return the list that ought to follow the present one; None if no change is due."""
        if not self.number:
            return self._first()
        voters = self._member.state.voters
        quorum = self._member.quorum
        remaining = [voter for voter in voters if not self._is_lost(voter)]
        # If most voters are lost for good, or a new founding has begun, the rest have to go on.
        if len(remaining) < quorum.needed or self._member.state.founding.accepted != ZERO:
            return self._of_those_left(remaining)
        # Values could be lost if the list changed again before a majority has copied them.
        if len(self._caught_up().intersection(quorum.names)) < quorum.needed:
            return None

        # Members adopt only later lists, so ours needs a higher number for others to join.
        rival_number = self._highest_of_others()
        if rival_number >= self.number and not self._would_join_any:
            return self._following(voters, above=rival_number)

        # Clear or set the mark `OUTDATED` of one voter.
        changed = self._returned() or self._to_outdate()
        if changed is not None:
            return self._following(
                tuple(changed if voter.name == changed.name else voter for voter in voters)
            )

        # Remove a voter that is given up, can be replaced, or is away and not needed. A replacement
        # is added by a later list.
        newcomer = self._newcomer(voters)
        can_spare_one = newcomer is None and len(voters) % 2 == 0
        grace_s = SPARED_S if self.is_full or can_spare_one else REPLACED_AFTER_S
        removable = voters if len(voters) > 1 else ()  # Nobody can replace a single voter.
        for voter in removable:
            others = tuple(other for other in voters if other != voter)
            is_away = now >= self._away.get(voter.name, now) + grace_s
            is_gone = is_away or voter not in remaining
            is_replaceable = is_gone and self._newcomer(others) is not None
            if voter.name in self._given_up or is_replaceable or (can_spare_one and is_away):
                return self._following(others)

        # While all voters are live, add a newcomer, or take a vote from a zone that has too many.
        if newcomer is not None and not self._away:
            return self._following(tuple(sorted((*voters, newcomer))))
        surplus_voter = self._crowded(voters) if len(voters) > 1 else None
        if surplus_voter is not None and not self._away and not self._awaits_spares(now):
            return self._following(tuple(other for other in voters if other != surplus_voter))
        return None

    def _to_outdate(self) -> Voter | None:
        """Return an overdue voter marked `OUTDATED`, if the others are a majority without it."""
        if len(self._caught_up() - self._absent.keys()) < self._member.quorum.needed:
            return None
        for name, store in self._member.state.voters:
            if name in self._overdue and not store & OUTDATED:
                return Voter(name, store | OUTDATED)
        return None

    def _returned(self) -> Voter | None:
        """Return an outdated voter that is back without its records, with its present store."""
        outdated = {name for name, store in self._member.state.voters if store & OUTDATED}
        return min(
            (candidate for candidate in self._spares() if candidate.name in outdated), default=None
        )

    def _awaits_spares(self, now: float) -> bool:
        """Return whether to wait for connected members that have not reported a store id yet."""
        number, since = self._crowded_since
        if number != self.number:
            number, since = self._crowded_since = self.number, now
        # `_stores` includes this member, and `peers` does not.
        return len(self._stores()) <= len(self.peers) and now < since + LATE_SPARES_S

    def _first(self) -> NextVoters | None:
        """Return the first list, once all live members are connected and none has a list."""
        stores = self._stores()
        founders = self.founders()
        all_have_reported = founders.needed <= len(stores) == len(founders.names)
        if not self._members.may_found or not all_have_reported:
            return None
        voters = tuple(sorted(Voter(name, store) for name, store in stores.items()))
        # The proposer's own store id serves as the origin of the new cluster.
        return NextVoters(FOUNDING_KEY, _packed(1, self._member.state.store, voters[:VOTERS_MAX]))

    def _of_those_left(self, remaining: list[Voter]) -> NextVoters | None:
        """Return a list of the remaining voters if no majority can ever meet again.

        Each voter has to be accounted for: it is connected, perhaps under another name; its member
        is back without the store; or an operator has given it up. So no other members can be the
        majority. But the lost voters may have agreed on a next list, and changed values under it.
        So if a remaining voter has accepted such a list, all of them continue with that one.
        """
        voters = self._member.state.voters
        stores = self._stores()
        renamed_voters = self._renamed_voters()
        accounted_for = self._given_up | self._under_this_list().keys() | renamed_voters.keys()
        if any(voter.name not in accounted_for for voter in voters):
            return None
        if (accepted_list := self._member.state.following.value) is not None:
            return NextVoters(FOUNDING_KEY, accepted_list)

        # Prefer the members that still have their records. If there are none, take any.
        renamed = [voter for voter in renamed_voters.values() if voter.store]
        with_records = [*remaining, *renamed]
        with_records += self._restored_to_keep(is_any_left=bool(with_records))
        new_voters = sorted(with_records) or sorted(Voter(*it) for it in stores.items())
        if not new_voters:
            return None

        caught_up_count = len(
            self._caught_up().intersection(voter.name for voter in (*remaining, *renamed))
        )
        # With so few caught-up voters left, some majority may have included none of them.
        is_loss_possible = caught_up_count <= len(voters) - self._member.quorum.needed
        number = (self.number // LEAP + 1) * LEAP
        # The new origin tells a voter that has survived unseen that it was left out.
        origin = self._member.state.store ^ number
        flags = LOSS_POSSIBLE if is_loss_possible else 0
        if renamed:
            flags |= RENAMED
        return NextVoters(
            FOUNDING_KEY, _packed(number, origin, tuple(new_voters[:VOTERS_MAX]), flags)
        )

    def _restored_to_keep(self, *, is_any_left: bool) -> list[Voter]:
        """Return the restored voters whose records the cluster cannot do without.

        If they are a majority, as when all members are restored from backups of different moments,
        they may be the only ones that have a confirmed value.
        """
        quorum = self._member.quorum
        states = self._under_this_list()
        restored = [name for name in quorum.names if name in states and states[name].is_restored]
        if is_any_left and len(restored) < quorum.needed:
            return []
        # `successor` is the member's new store id, or 0 if it has begun to remove its records.
        return [Voter(name, states[name].successor) for name in restored if states[name].successor]

    def _following(self, voters: tuple[Voter, ...], *, above: int = 0) -> NextVoters:
        """Return `voters` as the next list, with a number that also exceeds `above`."""
        number = max(self.number, above) + 1
        return NextVoters(LIST_KEY, _packed(number, self._member.state.origin, voters))

    def _highest_of_others(self) -> int:
        """Return the greatest list number of other clusters that have connected members."""
        foreign_states = [
            state for state in self.peers.values() if state and not self._is_related(state)
        ]
        return max((state.number for state in foreign_states), default=0)

    def _renamed_voters(self) -> dict[NodeName, Voter]:
        """Return the voters that are present under a new name, by their former names.

        Each has its new name and store id. The id is 0 if it no longer has the records from that
        time. If the former voter is there too, the other member merely has a copy of its directory,
        and is left out.
        """
        # Only after a while without the majority is the former voter presumed to be gone.
        if not self._is_wait_over:
            return {}
        states = self._under_this_list()
        names_by_store = {voter.store: voter.name for voter in self._member.state.voters}
        renamed_voters: dict[NodeName, Voter] = {}
        for name, state in sorted(states.items()):
            former_name = names_by_store.get(state.former)
            if former_name is None or former_name in renamed_voters:
                continue
            has_other_store = former_name in states and states[former_name].store != state.former
            if former_name not in self._members.live or has_other_store:
                renamed_voters[former_name] = Voter(name, state.successor)
        return renamed_voters

    def _under_this_list(self) -> dict[NodeName, VotersState]:
        """Return the last states of this member and the connected ones with the same list."""
        own = self.own_state()
        return {
            name: state
            for name, state in {**self.peers, self._name: own}.items()
            if state is not None and (state.number, state.origin) == (own.number, own.origin)
        }

    def _stores(self) -> dict[NodeName, int]:
        """Return the store id of each member that has the present list and could vote."""
        return {name: state.store for name, state in self._under_this_list().items() if state.store}

    def _is_lost(self, voter: Voter) -> bool:
        """Return whether this acceptor is permanently gone.

        Its member has another store or another name, or an operator has given it up.
        """
        state = self._under_this_list().get(voter.name)
        if state is not None:
            return state.store != voter.store
        return voter.name in self._given_up or voter.name in self._renamed_voters()

    def _newcomer(self, voters: Collection[Voter]) -> Voter | None:
        """Return a member that ought to vote in addition to `voters`, if any."""
        candidates = self._spares()
        deficit = self._missing(voters)
        return min((it for it in candidates if deficit[self._failure_domain(it)] > 0), default=None)

    def _crowded(self, voters: Collection[Voter]) -> Voter | None:
        """Return a voter whose zone has more than its share of the votes, if any."""
        deficit = self._missing(voters)
        return max(
            (voter for voter in voters if deficit[self._failure_domain(voter)] < 0), default=None
        )

    def _spares(self) -> list[Voter]:
        """Return the members that could vote but do not."""
        voters = self._member.state.voters
        stores = [Voter(name, store) for name, store in self._stores().items()]
        abstainers = self._member.abstainers
        return [it for it in stores if it not in voters and it.name not in abstainers]

    def _missing(self, voters: Collection[Voter]) -> Counter[str]:
        """Return how many votes each failure domain lacks in `voters`; negative for a surplus."""
        current_votes = Counter(map(self._failure_domain, voters))
        live_voters = [voter for voter in voters if voter.name not in self._away]
        domain_by_name = {
            voter.name: self._failure_domain(voter) for voter in (*live_voters, *self._spares())
        }
        # With too few ordinary members, witnesses get no vote; see `WITNESSED_MIN`.
        if len(domain_by_name.keys() - self._members.witnesses) < WITNESSED_MIN:
            domain_by_name = {
                name: domain
                for name, domain in domain_by_name.items()
                if name not in self._members.witnesses
            }
        deficit = Counter(
            votes_by_domain(Counter(domain_by_name.values()), current_votes, VOTERS_MAX)
        )
        deficit.subtract(current_votes)
        return deficit

    def _failure_domain(self, voter: Voter) -> str:
        """Return the voter's failure domain: its zone, or itself if it has none."""
        return self._members.zones.get(voter.name) or f"{voter.name}/"

    def _caught_up(self) -> set[NodeName]:
        """Return the members that have all that was agreed on before this list."""
        return {name for name, state in self._under_this_list().items() if state.is_whole}


def _packed(number: int, origin: int, voters: tuple[Voter, ...], flags: int = 0) -> Value:
    return Value(msgpack.packb((number, origin, voters, flags)))
