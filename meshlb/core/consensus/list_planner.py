"""Chooses the list of voters that ought to come next; `electorate` says what such a list is.

The founders are the members expected in a new cluster. An absent voter is marked as outdated once
tombstones are no longer kept for it, so it must drop its records before it votes again. These are
the transitions:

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

`Agreement` calls `list_to_propose` periodically, and `_next_list` applies the table above.

Spec: protocol/spec/values.md, "Voters".
"""

from collections import Counter
from collections.abc import Collection
from typing import Final

import msgpack

from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.acceptor import FOUNDING_KEY, NEXT_LIST_KEY
from meshlb.core.consensus.ballots import LISTS_MAX, ZERO
from meshlb.core.consensus.electorate import LOSS_POSSIBLE, RENAMED, VOTERS_MAX, Electorate
from meshlb.core.consensus.majority_watch import MajorityWatch
from meshlb.core.consensus.spread import votes_by_domain
from meshlb.core.consensus.state import (
    OUTDATED,
    LocalMember,
    Quorum,
)
from meshlb.core.consensus.value import Change, Value
from meshlb.core.majorities import majority_of
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import ValueKey, Voter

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

MEMBERS_FOR_WITNESS_MIN: Final = 2
"""The fewest ordinary members that must exist before a witness gets a vote.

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

REFOUNDING_STEP: Final = 1024
"""The step between the numbers of lists that the previous voters have not agreed on.

Such a list gets the next multiple as its number, so that it comes after every list that those
voters may have agreed on unseen.
"""


@dataclass(frozen=True, slots=True)
class NextVoters:
    """The list of voters that ought to come next."""

    key: ValueKey
    """The internal key under which the list is agreed on: `NEXT_LIST_KEY` or `FOUNDING_KEY`."""
    encoded_list: Value
    """The list, as `_encode_list` encodes it."""


class ListPlanner:
    """Tracks which voters are absent, and decides which list this member proposes, and when."""

    def __init__(
        self, member: LocalMember, electorate: Electorate, majority: MajorityWatch
    ) -> None:
        self._name = member.name
        self._member = member
        self._electorate = electorate
        self._majority = majority
        self._away_since: dict[NodeName, float] = {}
        """The voters that are not live, with the time at which they were first missed."""
        self._unresponsive_since: dict[NodeName, float] = {}
        """The voters that confirm no tombstones, whether live or not, and since when."""
        self._overdue_voters: list[NodeName] = []
        """The absent voters for which no more tombstones are to be kept."""
        self._list_checked_at = 0.0
        """When `list_to_propose` last ran."""
        self.due_at = 0.0
        """When to call `list_to_propose`."""
        self._planned_list: Value | None = None
        """The list that this member will propose when its turn comes; see `PROPOSAL_STAGGER_S`."""
        self._planned_at = 0.0
        """When `_planned_list` was first wanted."""
        self._surplus_since = 0, 0.0
        """(list number, time at which a zone first seemed to have too many votes in that list)."""
        self._spare_in_list = 0
        """The number of the list in which this member's zone has enough votes without it, or 0."""

    @property
    def is_spare(self) -> bool:
        """Whether this member needs no vote: the list is full, or see `_track_own_need`."""
        return self._electorate.is_full or self._spare_in_list != 0

    def founding_quorum(self) -> Quorum:
        """Return the members that vote on a list when there are no voters, or most are lost."""
        if (
            self._electorate.list_number
        ):  # Most voters are lost: all vote that no operator has given up.
            renamed_voters = self._electorate.renamed_voters()
            remaining = {
                renamed_voters[voter.name].name if voter.name in renamed_voters else voter.name
                for voter in self._member.state.voters
                if voter.name not in self._electorate.given_up_voters
            }
            return Quorum(
                self._electorate.list_number,
                tuple(sorted(remaining or {self._name})),
                majority_of(len(remaining)),
            )

        # The cluster is new: all live members vote, and most of the expected ones have to agree.
        names = tuple(sorted({self._name, *self._electorate.membership.live}))
        return Quorum(0, names, majority_of(self._electorate.membership.founder_count))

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

    def check_soon(self, now: float) -> None:
        """Make `list_to_propose` due at once."""
        self.due_at = min(self.due_at, now)

    def give_up_voter(self, name: NodeName, now: float) -> None:
        """Take the vote from `name`, which will not come back according to an operator."""
        self._electorate.give_up(name)
        self.check_soon(now)

    def forget_plan(self) -> None:
        """Plan afresh, because another list was adopted."""
        self._planned_list = None

    def forget_unresponsive(self) -> None:
        """Excuse all unresponsive voters, because this member itself was not running."""
        self._unresponsive_since = {}
        self._overdue_voters = []

    def go_idle(self, now: float) -> bool:
        """Put off `list_to_propose` and return True, if time alone cannot change its result."""
        if (
            self._away_since
            or self._planned_list is not None
            or now >= self._list_checked_at + IDLE_CHECK_S_MAX
        ):
            return False
        if self._unresponsive_since or not self._majority.is_steady(now):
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
        self._track_own_need()

        wanted = self._next_list(now)
        # Stop changing the list before its numbers run out.
        if wanted is None or self._electorate.list_number >= LISTS_MAX - 2 * REFOUNDING_STEP:
            self._planned_list = None
            return None
        if wanted.encoded_list != self._planned_list:
            self._planned_list = wanted.encoded_list
            self._planned_at = now

        # Members propose in the order of their names, so that they do not outbid each other.
        peers_before = sum(name < self._name for name in self._electorate.peer_states)
        wait_s = PROPOSAL_STAGGER_S * peers_before
        if (
            not self._electorate.list_number
            and len(self.founding_quorum().names) < self._electorate.membership.founder_count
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
        responsive = set(self._electorate.connected_voters()) - unresponsive
        self._unresponsive_since = {
            name: self._unresponsive_since.get(name, now)
            for name in self._member.quorum.valid_voters
            if name in self._away_since
            or (name in self._electorate.peer_states and name not in responsive)
        }
        overdue = [
            name
            for name, since in self._unresponsive_since.items()
            if now >= since + OUTDATED_AFTER_S
        ]
        self._overdue_voters = [] if tombstones_fit else overdue

    def _track_away_voters(self, now: float) -> None:
        present = {self._name, *self._electorate.membership.live}
        voters = {voter.name for voter in self._member.state.voters}
        self._away_since = {name: self._away_since.get(name, now) for name in voters - present}
        # A voter that is back was not lost.
        self._electorate.given_up_voters &= self._away_since.keys()

    def _track_own_need(self) -> None:
        """Note whether this member needs no vote: its zone has enough, or no witness is needed.

        That then holds until the list changes. Otherwise this member would stop being ready
        whenever a voter of its zone restarts, just when it has to serve that voter's clients.
        """
        number, membership = self._electorate.list_number, self._electorate.membership
        if number == self._spare_in_list or not membership.zones:
            return
        if self._name in self._member.quorum.names and not any(membership.zones.values()):
            # This saves the count in the usual cluster. A voter that loses its vote anyway, as a
            # witness can, counts at the next check.
            self._spare_in_list = 0
            return
        others = {voter.name for voter in self._member.state.voters} - {self._name}
        members = {self._name, *others, *membership.live.difference(self._member.abstainers)}
        votes = Counter(map(self._domain_of, others))
        own = self._domain_of(self._name)
        # The zone needs the vote only if it does so both with and without the absent voters.
        share = min(
            votes_by_domain(Counter(map(self._domain_of, counted)), votes, VOTERS_MAX)[own]
            for counted in (members, members.difference(self._away_since))
        )
        is_unneeded_witness = (
            self._name in membership.witnesses
            and len(members - membership.witnesses) < MEMBERS_FOR_WITNESS_MIN
        )
        self._spare_in_list = number if share <= votes[own] or is_unneeded_witness else 0

    def _next_list(self, now: float) -> NextVoters | None:
        """Return the list that ought to follow the present one; None if no change is due."""
        if not self._electorate.list_number:
            return self._first_list()
        voters = self._member.state.voters
        quorum = self._member.quorum
        remaining = [voter for voter in voters if not self._is_lost(voter)]
        # If most voters are lost for good, or a new founding has begun, the rest have to go on.
        if len(remaining) < quorum.majority or self._member.state.founding.accepted != ZERO:
            return self._list_of_survivors(remaining)
        # Values could be lost if the list changed again before a majority has copied them.
        caught_up = self._electorate.caught_up_members().intersection(quorum.names)
        if len(caught_up) < quorum.majority or self._member.state.is_ahead:
            return None

        # Members adopt only later lists, so ours needs a higher number for others to join.
        rival_number = self._electorate.highest_foreign_list_number()
        if (
            rival_number >= self._electorate.list_number
            and not self._electorate.would_join_any_cluster
        ):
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
        grace_s = LONG_ABSENCE_S if self._electorate.is_full or can_spare_one else REPLACED_AFTER_S
        removable = voters if len(voters) > 1 else ()  # Nobody can replace a single voter.
        for voter in removable:
            others = tuple(other for other in voters if other != voter)
            is_away = now >= self._away_since.get(voter.name, now) + grace_s
            is_gone = is_away or voter not in remaining
            is_replaceable = is_gone and self._newcomer(others) is not None
            if (
                voter.name in self._electorate.given_up_voters
                or is_replaceable
                or (can_spare_one and is_away)
            ):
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
            len(self._electorate.caught_up_members() - self._unresponsive_since.keys())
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
        if number != self._electorate.list_number:
            number, since = self._surplus_since = self._electorate.list_number, now
        # `_store_ids` includes this member, and `peer_states` does not.
        return (
            len(self._store_ids()) <= len(self._electorate.peer_states)
            and now < since + WAIT_FOR_CANDIDATES_S
        )

    def _first_list(self) -> NextVoters | None:
        """Return the first list, once all live members are connected and none has a list."""
        stores = self._store_ids()
        founders = self.founding_quorum()
        all_have_reported = founders.majority <= len(stores) == len(founders.names)
        if not self._electorate.membership.may_found or not all_have_reported:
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
        renamed_voters = self._electorate.renamed_voters()
        accounted_for = (
            self._electorate.given_up_voters
            | self._electorate.states_under_this_list().keys()
            | renamed_voters.keys()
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
            self._electorate.caught_up_members().intersection(
                voter.name for voter in (*remaining, *renamed)
            )
        )
        # With so few caught-up voters left, some majority may have included none of them.
        is_loss_possible = caught_up_count <= len(voters) - self._member.quorum.majority
        if self._member.mode == "safe" and self._member.casting_voter is not None:
            # That voter may have confirmed values alone.
            survivors = {voter.name for voter in remaining} | renamed_voters.keys()
            is_loss_possible |= self._member.casting_voter not in survivors
        number = (self._electorate.list_number // REFOUNDING_STEP + 1) * REFOUNDING_STEP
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
        states = self._electorate.states_under_this_list()
        restored = [name for name in quorum.names if name in states and states[name].is_restored]
        if is_any_left and len(restored) < quorum.majority:
            return []
        # `successor` is the member's new store id, or 0 if it has begun to remove its records.
        return [Voter(name, states[name].successor) for name in restored if states[name].successor]

    def _list_with(self, voters: tuple[Voter, ...], *, above: int = 0) -> NextVoters:
        """Return `voters` as the next list, with a number that also exceeds `above`."""
        number = max(self._electorate.list_number, above) + 1
        return NextVoters(NEXT_LIST_KEY, _encode_list(number, self._member.state.origin, voters))

    def _store_ids(self) -> dict[NodeName, int]:
        """Return the store id of each member that has the present list and could vote."""
        return {
            name: state.store
            for name, state in self._electorate.states_under_this_list().items()
            if state.store
        }

    def _is_lost(self, voter: Voter) -> bool:
        """Return whether this acceptor is permanently gone.

        Its member has another store or another name, or an operator has given it up.
        """
        state = self._electorate.states_under_this_list().get(voter.name)
        if state is not None:
            return state.store != voter.store
        return (
            voter.name in self._electorate.given_up_voters
            or voter.name in self._electorate.renamed_voters()
        )

    def _newcomer(self, voters: Collection[Voter]) -> Voter | None:
        """Return a member that ought to vote in addition to `voters`, if any."""
        candidates = self._candidates()
        deficit = self._vote_deficit(voters)
        return min(
            (candidate for candidate in candidates if deficit[self._domain_of(candidate.name)] > 0),
            default=None,
        )

    def _surplus_voter(self, voters: Collection[Voter]) -> Voter | None:
        """Return a voter whose zone has more than its share of the votes, if any."""
        deficit = self._vote_deficit(voters)
        return max(
            (voter for voter in voters if deficit[self._domain_of(voter.name)] < 0), default=None
        )

    def _candidates(self) -> list[Voter]:
        """Return the members that could vote but do not."""
        voters = self._member.state.voters
        eligible = [Voter(name, store) for name, store in self._store_ids().items()]
        # A member that has left may still be connected for a moment, and has no zone any more.
        able = {self._name, *self._electorate.membership.live}.difference(self._member.abstainers)
        return [voter for voter in eligible if voter not in voters and voter.name in able]

    def _vote_deficit(self, voters: Collection[Voter]) -> Counter[str]:
        """Return how many votes each failure domain lacks in `voters`; negative for a surplus."""
        current_votes = Counter(self._domain_of(voter.name) for voter in voters)
        live_voters = [voter for voter in voters if voter.name not in self._away_since]
        domain_by_name = {
            voter.name: self._domain_of(voter.name) for voter in (*live_voters, *self._candidates())
        }
        # With too few ordinary members, witnesses get no vote; see `MEMBERS_FOR_WITNESS_MIN`.
        if (
            len(domain_by_name.keys() - self._electorate.membership.witnesses)
            < MEMBERS_FOR_WITNESS_MIN
        ):
            domain_by_name = {
                name: domain
                for name, domain in domain_by_name.items()
                if name not in self._electorate.membership.witnesses
            }
        deficit = Counter(
            votes_by_domain(Counter(domain_by_name.values()), current_votes, VOTERS_MAX)
        )
        deficit.subtract(current_votes)
        return deficit

    def _domain_of(self, name: NodeName) -> str:
        """Return a member's failure domain: its zone, or itself if it has none."""
        return self._electorate.membership.zones.get(name) or f"{name}/"


def _encode_list(number: int, origin: int, voters: tuple[Voter, ...], flags: int = 0) -> Value:
    return Value(msgpack.packb((number, origin, voters, flags)))
