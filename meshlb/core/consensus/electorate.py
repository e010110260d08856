"""Paxos reconfiguration: changes the voters as machines come and go, without losing values.

The voters are the at most seven members whose majority counts for pins, replicated values and
whatever needs a single holder. Suppose C of the voters A, B and C dies, and D joins. The voters
agree on the list A, B, and then on A, B, D. This module tracks what peers report about themselves
as acceptors, and adopts agreed lists. `list_planner` chooses the list to propose next, and
`proposer` runs the agreement.

Lists are numbered. They name each voter with the random id of its store (its database), so a member
with a wiped disk is not the same voter.

A member's cluster is identified by the `origin` of its list, an id that is chosen at the founding
and after the loss of most voters, and by its `ancestors`, the origins that this one descends from.
No member leaves its own cluster for another while that cluster may still have a majority.

A member without a vote misses deletions, so its records are stray: it offers the voters those that
they may lack, and removes all before it may vote. A voter that an operator has forgotten offers
nothing. A member that abstains, as when its disk fails, stays on the list but does not vote. A
store's progress is the counters that reveal a restored disk.

A list is adopted in `on_list_decided` after this member's own proposal, or in `on_peer_state` from
a peer.

Spec: protocol/spec/values.md, "Voters".
"""

from collections.abc import Callable, Iterable
from dataclasses import fields
from operator import attrgetter
from typing import Final

import msgpack

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import LISTS_MAX
from meshlb.core.consensus.events import MembersChanged, PeerBarred, VotersChanged, VotersProven
from meshlb.core.consensus.majority_watch import MajorityWatch
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.state import (
    ANCESTORS_MAX,
    FORGOTTEN_MAX,
    NO_QUORUM,
    NO_RECORD,
    OUTDATED,
    LocalMember,
    Quorum,
    StrayState,
)
from meshlb.core.majorities import majority_of
from meshlb.model import NodeName
from meshlb.wire.values import Voter, VotersState

VOTERS_MAX: Final = 7
"""The most voters; more would slow down each change without surviving any failure seen in practice.

The other members ask a voter for each read.
"""

LOSS_POSSIBLE: Final = 1
RENAMED: Final = 2
"""The flags of a list that most of the previous voters have not agreed on.

`LOSS_POSSIBLE` says that acknowledged values may be lost, and `RENAMED` that voters have other
names. A renamed cluster does not count as a descendant of the previous one, which lives on if the
new one was made from copied disks.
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


class Electorate:
    """Tracks the list of voters and the state of each peer, and adopts later lists."""

    def __init__(
        self,
        member: LocalMember,
        acceptor: Acceptor,
        restores: RestoreCheck,
        majority: MajorityWatch,
        *,
        on_adopted: Callable[[], None],
    ) -> None:
        self._name = name = member.name
        self._member = member
        self._acceptor = acceptor
        self._restore_check = restores
        self._majority = majority
        self._on_adopted = on_adopted
        self.peer_states: dict[NodeName, VotersState | None] = {}
        """The connected members, each with the last state that it has sent; None before the first.
        """
        self.membership = MembersChanged(frozenset((name,)), 1, may_found=False, has_majority=False)
        """The latest report from membership: who is live, and whether this member has the majority.
        """
        self._peers_awaiting_state: set[NodeName] = set()
        """The peers that still have to get this member's state; it is held back during abstention.
        """
        self.given_up_voters: set[NodeName] = set()
        """The absent voters that an operator has given up, because they will not come back."""
        self.barred_peers: set[NodeName] = set()
        """The forgotten voters that are connected, and would offer their records all the same."""
        self._update_quorum()
        self.proven = self._find_proven_voters()
        """The voters as last reported by `report_proven`."""

    def _is_listed(self) -> bool:
        return Voter(self._name, self._member.state.store) in self._member.state.voters

    @property
    def is_voter(self) -> bool:
        """Whether this member is on the list, and may vote with its records."""
        return self._acceptor.is_voter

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
        self._acceptor.is_voter = self._is_listed() and not state.stray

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
        renamed_voters = self.renamed_voters()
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
            has_majority=self.membership.has_majority,
            ancestors=state.ancestors,
            former=state.former,
            # But if most voters were renamed or restored, these records may be needed after all.
            successor=state.store if has_all_old_records else 0,
            is_restored=state.is_restored,
            peers=tuple(name for name in self._member.quorum.names if name in self.peer_states),
            pair=self._member.pair_report._replace(turn=state.pair_turn),
            forgotten=state.forgotten,
            has_client_keys=state.has_client_keys,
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
        self.barred_peers.discard(peer)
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
        if is_later and (is_related or (peer_state.has_majority and self.would_join_any_cluster)):
            if own.origin != peer_state.origin and (
                self._is_listed() or own.stray is StrayState.RENAMED
            ):
                # The new voters may lack this member's values; `_adopt` undoes this for a voter.
                own.stray = StrayState.FOREIGN
                # The new voters may run from a backup, so forget the progress of their stores.
                if Voter(self._name, own.store) not in peer_state.voters:
                    own.history = own.history._replace(heard=())
            # If this is another cluster, stored expiry times have to be converted to its clock.
            own.has_former_clock |= own.time is not None and not is_related
            self._adopt_from(peer_state)
            return True

        if is_related and (peer_state.number, peer_state.origin) < (own.number, own.origin):
            self.send_state(peer)  # The peer has an earlier list.
        elif is_related and not is_later:
            own.has_client_keys |= peer_state.has_client_keys
            # Nothing is displaced here, or two members could overwrite each other for ever.
            own.forgotten = self._unlisted((*own.forgotten, *peer_state.forgotten))[:FORGOTTEN_MAX]
        self._check_barred(peer, peer_state)
        self.report_proven()
        return False

    def _check_barred(self, peer: NodeName, peer_state: VotersState) -> None:
        """Bar a forgotten voter with records from writing, if its release would offer them.

        Releases up to 0.10.0 do so, and an offer looks like any other change.
        """
        is_forgotten = peer_state.progress.store in self._member.state.forgotten
        has_records = not peer_state.store or peer_state.number < self.list_number
        if not (is_forgotten and has_records) or peer_state.pair.spell:
            self.barred_peers.discard(peer)
        elif peer not in self.barred_peers:
            self.barred_peers.add(peer)
            self._member.effects.append(PeerBarred(peer))

    def give_up(self, name: NodeName) -> None:
        """Note that an operator has given `name` up, which may have lost its vote already."""
        self.given_up_voters.add(name)
        state = self._member.state
        earlier_stores = [progress.store for peer, progress in state.history.heard if peer == name]
        state.forgotten = self._unlisted((*state.forgotten, *earlier_stores))[-FORGOTTEN_MAX:]
        self.broadcast_state()

    def _unlisted(self, stores: Iterable[int]) -> tuple[int, ...]:
        """Return each of `stores` once, except those with which a member votes again."""
        listed = {voter.store & ~OUTDATED for voter in self._member.state.voters}
        return tuple(store for store in dict.fromkeys(stores) if store not in listed)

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
    def would_join_any_cluster(self) -> bool:
        """Whether, as far as this member knows, no other member can continue its cluster."""
        is_sole = self._is_listed() and len(self._member.state.voters) == 1
        return is_sole or self._majority.has_abandoned_cluster

    @property
    def clusters(self) -> tuple[int, ...]:
        """The ids of this member's cluster and its ancestors; empty if it would join any."""
        state = self._member.state
        return (
            ()
            if not state.number or self.would_join_any_cluster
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

    def _adopt_from(self, peer_state: VotersState) -> None:
        """Adopt the list of a peer, with what that peer knows of its cluster."""
        state = self._member.state
        state.forgotten += peer_state.forgotten
        state.has_client_keys |= peer_state.has_client_keys
        self._adopt(peer_state.number, peer_state.origin, peer_state.ancestors, peer_state.voters)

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
        given_up = [store for name, store in state.voters if name in self.given_up_voters]
        state.number = number
        state.origin = origin
        state.ancestors = ancestors
        state.voters = voters
        # This member has yet to catch up under the new list.
        state.is_whole = False
        state.pair_turn = 0
        state.is_ahead = False
        forgotten = (*state.forgotten, *(store & ~OUTDATED for store in given_up))
        state.forgotten = self._unlisted(forgotten)[-FORGOTTEN_MAX:]
        # The Paxos records of both keys for lists are reset: the decision on the next one starts
        # afresh.
        state.following = NO_RECORD
        state.founding = NO_RECORD

        # A member without a vote has to get rid of its records; see `StrayState`.
        if self._is_listed():
            state.stray = StrayState.NOT_STRAY
            state.former = 0
        elif state.stray is StrayState.NOT_STRAY:
            state.stray = StrayState.STALE

        self._update_quorum()
        self._end_restore()
        self._on_adopted()
        is_forgotten = state.has_forgotten_records
        is_left_out = state.stray is StrayState.FOREIGN and not is_forgotten
        self._member.effects.append(
            VotersChanged(number, voters, is_loss_possible, is_left_out, is_forgotten)
        )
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
            self._adopt_from(evidence)
            return
        self._update_quorum()
        self.broadcast_state()
        self.report_proven()

    def _end_restore(self) -> None:
        """Clear `is_restored` once neither the restored disk's records nor its vote remain."""
        state = self._member.state
        if self._is_listed() or not (state.stray or self._name in self._member.quorum.names):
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
            len(self.caught_up_members().intersection(quorum.names)) >= quorum.majority
        )
        return self.membership.has_majority and majority_is_caught_up

    @property
    def voting_peers(self) -> frozenset[NodeName]:
        """The other voters that are live and connected, and do not abstain."""
        present = self.proven.proven & self.membership.live
        return present.difference(self._member.abstainers, (self._name,))

    @property
    def witnesses(self) -> frozenset[NodeName]:
        """The live members that do nothing but vote."""
        return self.membership.witnesses

    def join_other_cluster(self) -> bool:
        """Join a connected cluster if this member has given up its own; return whether it did."""
        if not self._majority.has_abandoned_cluster:
            return False
        peer_states = [
            (peer, peer_state)
            for peer, peer_state in self.peer_states.items()
            if peer_state is not None
        ]
        return any(self.on_peer_state(peer, peer_state) for peer, peer_state in peer_states)

    # What is known about the members -----------------------------------------------------

    def on_members_changed(self, members: MembersChanged) -> None:
        majority_has_changed = members.has_majority != self.membership.has_majority
        self.membership = members
        self._majority.on_members_changed(members)
        # Only members of other clusters use this flag, to decide whether to join.
        if majority_has_changed:
            for name, peer_state in self.peer_states.items():
                if peer_state and not self._is_related(peer_state):
                    self.send_state(name)

    def highest_foreign_list_number(self) -> int:
        """Return the greatest list number of other clusters that have connected members."""
        foreign_states = [
            state for state in self.peer_states.values() if state and not self._is_related(state)
        ]
        return max((state.number for state in foreign_states), default=0)

    def renamed_voters(self) -> dict[NodeName, Voter]:
        """Return the voters that are present under a new name, by their former names.

        Each has its new name and store id. The id is 0 if it no longer has the records from that
        time. If the former voter is there too, the other member merely has a copy of its directory,
        and is left out.
        """
        # Only after a while without the majority is the former voter presumed to be gone.
        if not self._majority.acts_as_minority:
            return {}
        states = self.states_under_this_list()
        names_by_store = {voter.store: voter.name for voter in self._member.state.voters}
        renamed_voters: dict[NodeName, Voter] = {}
        for name, state in sorted(states.items()):
            # `former` is the store id with which a renamed member has voted before.
            former_name = names_by_store.get(state.former)
            if former_name is None or former_name in renamed_voters:
                continue
            has_other_store = former_name in states and states[former_name].store != state.former
            if former_name not in self.membership.live or has_other_store:
                renamed_voters[former_name] = Voter(name, state.successor)
        return renamed_voters

    def states_under_this_list(self) -> dict[NodeName, VotersState]:
        """Return the last states of this member and the connected ones with the same list."""
        own = self.own_state()
        return {
            name: state
            for name, state in {**self.peer_states, self._name: own}.items()
            if state is not None and (state.number, state.origin) == (own.number, own.origin)
        }

    def caught_up_members(self) -> set[NodeName]:
        """Return the members that have all that was agreed on before this list."""
        return {name for name, state in self.states_under_this_list().items() if state.is_whole}
