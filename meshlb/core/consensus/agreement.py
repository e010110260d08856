"""The state machine that replicates values, such as the keys of Redis clients, by CASPaxos.

A SET, for example, arrives as `ChangeRequested`. The `proposer` sends it to the `acceptor` of each
voter, and `ChangeDone` follows once a majority has stored it. `Agreement` dispatches events to
these parts, and saves their state before it returns effects; `events` describes how to drive it.
The other parts are:

* `electorate` keeps the list of voters, and `list_planner` decides how it changes.
* `majority_watch` says when to act as a minority, and `abstentions` when to stop voting.
* `pair` lets one of two voters go on without the other.
* `restores` detects disks restored from snapshots.
* `copying` catches up with other voters, and `Listing` does so for keys that a client lists.
* `record_check` finds out on which values of a key the connected voters may build.
* `leases` allow local reads, and `Delegate` makes changes for members that abstain.
* `upkeep` expires values and removes tombstones.
* `guesses` corrects expiry times that were stored while the cluster's clock was unknown.

A member can be degraded in three ways. It is in a minority if it reaches too few voters. It is
unfit if it may be slow, so that others avoid waiting for it. And it abstains if it stops voting on
changes, as when its disk fails; another voter, its delegate, then writes for its clients.

A step is one call of `receive_all`, `handle_timer` or `abstain`, and ends in `_finish_step`. The
caller then commits the stores to disk; only effects marked `before_commit` need not wait for that.
A stream is the connection to a peer, and a record is what a voter has stored for one key.

Spec: protocol/spec/values.md.
"""

import math
import random
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame
from meshlb.core.consensus.abstentions import Abstentions
from meshlb.core.consensus.acceptor import VOTER_LIST_KEYS, Acceptor
from meshlb.core.consensus.attempt import WallClockEstimate
from meshlb.core.consensus.ballots import ZERO, BallotGenerator
from meshlb.core.consensus.copying import FIRST_LISTING_REQUEST, Copying, Listing
from meshlb.core.consensus.delegate import SIZE_REQUEST, Delegate, SizeProbe
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeRequested,
    DiskBehind,
    DiskFlushed,
    DiskRestored,
    Effect,
    Event,
    FitnessChanged,
    KeysStored,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    RangeRequested,
    Send,
    StraysOffered,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.guesses import ClockGuesses
from meshlb.core.consensus.leases import ReadLeases
from meshlb.core.consensus.list_planner import ListPlanner
from meshlb.core.consensus.majority_watch import MajorityWatch
from meshlb.core.consensus.pair import Pair
from meshlb.core.consensus.proposer import Proposer
from meshlb.core.consensus.record_check import FIRST_CHECK_REQUEST, RecordChecks
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.state import LocalMember, Mode, StrayState
from meshlb.core.consensus.upkeep import KEYS_PER_RUN, RUN_EVERY_S, Upkeep
from meshlb.core.consensus.value import (
    OWN_KEYS,
    Ballot,
    Change,
    RecordStore,
    StateStore,
    Value,
    VotersList,
)
from meshlb.core.consensus.without_votes import AbstentionMode
from meshlb.model import NodeName
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.parts import MessageAssembler
from meshlb.wire.values import (
    Abstention,
    Accept,
    Agreed,
    DelegateAnswer,
    DelegateAsk,
    DeletionsCheck,
    DeletionsKnown,
    Forget,
    Lease,
    LeaseAsk,
    LeaseEnd,
    Look,
    Prepare,
    RecordAnswer,
    Records,
    RecordsPull,
    RequestNumber,
    ValueKey,
    ValuesMessage,
    ValuesPart,
    Vote,
    VotersState,
)

IDLE_AFTER_S: Final = 2.0
"""How long after the last event the background work may slow down to the process's idle ticks.
Reads and writes are not such events: the work that they leave can wait for the next tick.
"""

_VOTE_REQUESTS: Final = (Accept, Look, Prepare)
_ABSTENTION_MESSAGES: Final = (Abstention, DelegateAsk, DelegateAnswer)
"""The announcement that a member abstains, and the exchange between it and its delegate."""
_NEVER_HELD: Final = (VotersState, ValuesPart, *_ABSTENTION_MESSAGES)
"""The messages that are handled even while `RestoreCheck` holds back the others of their sender."""
_ROUTINE_MESSAGES: Final = frozenset(
    (Prepare, Accept, Look, Agreed, RecordAnswer, LeaseAsk, Lease, LeaseEnd, VotersState)
)
"""The messages that reads and writes cause; they end idleness only if they concern the voters."""


class Agreement:
    """This member's part in the consensus on all values.

    Attributes:
        abstentions: says whether this member should stop voting; `abstain` does that.
        cluster_change_count: grows whenever `related_peers` or `has_former_clock` may have changed.
        is_disk_behind: whether this disk may lack acknowledged changes, as last reported by
            `DiskBehind`.
        epoch: grows whenever a stream to a voter ends, the voters change, or `has_relay` does; see
            `Standing`.
        has_relay: whether a connected voter has a stream to a voter to which this member has none.
        turns_clients_away: whether this member refuses its clients' keys for lack of a majority, in
            the mode "safe". It is false if clients have only ever published and subscribed.
    """

    cluster_change_count = epoch = 0
    has_relay = turns_clients_away = False
    has_minority_changes = False
    """Whether this member may have made changes without a majority, which the others still lack."""
    _may_lack_keys = True
    """Whether others may have agreed on keys that this member missed while it was away."""
    _has_been_in_sync = False
    """Whether this member has caught up, or needed no vote, since it started or its disk failed."""
    _has_new_voter_stream = True
    """Whether a stream to a voter has opened since this member last caught up with a majority; it
    may have missed messages before that.
    """

    def __init__(
        self,
        name: NodeName,
        records: RecordStore,
        state: StateStore,
        rng: random.Random,
        *,
        mode: Mode = "available",
        is_flushed_late: bool = False,
        is_behind: bool = False,
        is_standalone: bool = False,
    ) -> None:
        """Start from two stores, which the caller commits before any effect is carried out.

        Args:
            mode: what happens to changes when too few voters can be reached.
            is_flushed_late: whether a power cut may undo commits; see `before_flush`.
            is_behind: whether this disk may lack acknowledged changes, according to the last
                `DiskBehind` before the restart.
            is_standalone: whether the node has no cluster, and so will never meet another member.
        """
        self._name = name
        self._member = member = LocalMember(state, rng, name, mode, is_standalone=is_standalone)
        self.is_disk_behind = member.is_behind = is_behind
        self._ballots = BallotGenerator(member.state.store, member.state.reserved)
        self._clock = WallClockEstimate()
        self._acceptor = Acceptor(records, member)
        self._leases = ReadLeases(member, self._acceptor.granted_leases)
        self._clock_guesses = ClockGuesses(member, records, self._acceptor)
        self._proposer = Proposer(
            member,
            self._acceptor,
            self._ballots,
            self._clock,
            self._clock_guesses,
            self._leases,
            rng,
        )
        self._restore_check = RestoreCheck(member, is_flushed_late=is_flushed_late)
        self._init_voters()
        self._migrate_state(records.scan_ballots(None, KEYS_PER_RUN))
        self._copying = Copying(member, self._acceptor)
        self._pair = Pair(member, self._electorate, self._copying)
        self._listing = Listing(member, self._acceptor)
        self._record_checks = RecordChecks(member, self._acceptor)
        self._upkeep = Upkeep(
            member,
            records,
            self._acceptor,
            self._clock,
            self._clock_guesses,
            self._start_internal_change,
        )
        self._delegate = Delegate(member, records, self._proposer, self._clock)
        self.abstentions = Abstentions(member, self._electorate, self._pair)
        self._size_probe = SizeProbe(member, self._clock, self.abstentions.delegates)
        self._last_event_at = 0.0
        """When the last event came, apart from reads, writes and periodic ones."""
        self._assemblers: dict[NodeName, MessageAssembler] = {}
        """For each peer, the parts of a large message that have arrived so far."""
        self._agreed_requests = defaultdict[tuple[NodeName, bool], list[RequestNumber]](list)
        """The requests that get a plain yes, to be answered together at the end of the step.

        They are grouped by their sender, and by whether the answer may leave before the commit.
        """
        self._lease_messages: list[Effect] = []
        """The messages about leases, which are sent after all answers of the step.

        The end of a lease invalidates some of those answers, so it must not overtake them.
        """
        self._last_token = self._list_token = 0
        """The tokens (ids) of the last internal change, and of the last proposed list of voters.
        Internal tokens are negative, unlike those of clients.
        """

    def _init_voters(self) -> None:
        """Create the parts that keep the list of voters; the planner needs both of the others."""
        self._majority = MajorityWatch(
            self._member, self._acceptor, on_paused=lambda: self._planner.forget_unresponsive()
        )
        self._electorate = Electorate(
            self._member,
            self._acceptor,
            self._restore_check,
            self._majority,
            on_adopted=lambda: self._planner.forget_plan(),
        )
        self._planner: ListPlanner = ListPlanner(self._member, self._electorate, self._majority)

    def _migrate_state(self, first_ballots: Sequence[tuple[bytes, Ballot]]) -> None:
        """Derive from the first records what releases up to 0.10.0 did not store in the state."""
        state = self._member.state
        # In releases up to 0.9.1, a non-voter kept the records that it had fetched for a listing.
        is_non_voter = bool(state.voters) and not self._acceptor.is_voter
        if is_non_voter and any(accepted.counter for _, accepted in first_ballots):
            state.stray = state.stray or StrayState.STALE
        state.has_client_keys |= _has_client_key(
            key for key, accepted in first_ballots if accepted != ZERO
        )

    @property
    def is_in_sync(self) -> bool:
        """Whether this member has caught up as a voter, or is no voter because none is needed."""
        return self._member.state.is_whole if self._acceptor.is_voter else self._planner.is_spare

    @property
    def is_voter(self) -> bool:
        return self._acceptor.is_voter

    @property
    def has_all_keys(self) -> bool:
        """Whether this member is a voter that has a record of every key.

        A member without a vote does not need the records. One in a minority need not be up to date:
        it has everything that its clients can get.
        """
        if self._clock_guesses.is_correcting:
            return False
        is_up_to_date = self._proposer.is_in_minority or not self._may_lack_keys
        return self.is_voter and self._member.state.is_whole and is_up_to_date

    @property
    def why_not_ready(self) -> str:
        """The reason why others cannot rely on this member yet; empty if they can."""
        if self._clock_guesses.is_correcting:
            return "correcting the expiry times of values"
        if (
            self._proposer.is_in_minority
            or self.has_all_keys
            or (self.is_in_sync and not self.is_voter)
        ):
            return ""
        if self._member.state.has_restored_records:
            return "replacing the values of a restored disk"
        if self._member.state.has_forgotten_records:
            return "replacing the values of a forgotten node"
        return "fetching missing values" if self.is_voter else "waiting to become a voter"

    @property
    def is_only_comparing(self) -> bool:
        """Whether `why_not_ready` can only mean that other members have come or gone.

        All voters compare their records after that. They serve their clients meanwhile.
        """
        return self._has_been_in_sync and not self._clock_guesses.is_correcting

    @property
    def is_in_minority(self) -> bool:
        """Whether this member or its delegate is in a minority, so others may have newer values."""
        delegated = self._proposer.without_votes.last_delegate_answer
        return self._proposer.is_in_minority or (delegated is not None and delegated.is_alone)

    @property
    def refuses_reads(self) -> bool:
        """Whether this member is in a minority that serves no client's key."""
        return self._proposer.is_in_minority and self._proposer.refuses_in_minority()

    @property
    def has_client_keys(self) -> bool:
        """Whether a client has ever stored a key in this cluster, as far as this member knows."""
        return self._member.state.has_client_keys

    @property
    def casting_voter(self) -> NodeName | None:
        """The one of two voters that goes on without the other; None if there is no such voter."""
        return self._member.casting_voter if self._member.mode == "safe" else None

    @property
    def awaited_partner(self) -> NodeName | None:
        """The other one of two voters, if this member refuses its clients for lack of it."""
        is_waiting = self.casting_voter is not None and self.refuses_reads
        return self._pair.partner if is_waiting else None

    @property
    def is_handing_over(self) -> bool:
        """Whether this member has yet to pass the casting vote on after `begin_leaving`."""
        return self._pair.is_handing_over

    def begin_leaving(self, now: float, *, after_s: float) -> None:
        """Pass the casting vote on, from `after_s` on; call this between steps."""
        self._pair.begin_leaving(now, after_s=after_s)

    @property
    def has_all_voters(self) -> bool:
        """Whether all voters are connected and vote."""
        others = set(self._member.quorum.names) - {self._name}
        return not self._member.abstains and others <= self.voting_peers

    @property
    def has_compared_with_all(self) -> bool:
        """Whether this member has compared its records with each voter, on its present stream."""
        return self._copying.has_compared(set(self._member.quorum.names) - {self._name})

    @property
    def is_isolated(self) -> bool:
        """Whether this member has no stream to any other."""
        return not self._electorate.peer_states

    def peek(self, key: bytes) -> Value | None:
        """Return the value in this member's own record of `key`, which may be outdated."""
        return self._acceptor.record_of(key).value

    def may_be_superseded(self, key: bytes) -> bool:
        """Return whether an absent voter has proposed this member's record of `key` (E66)."""
        store = self._acceptor.record_of(key).accepted.proposer
        proposer = self._member.quorum.names_by_store.get(store, self._name)
        return proposer != self._name and proposer not in self.voting_peers

    @property
    def awaited_voters(self) -> list[NodeName]:
        """The absent voters from which this member must catch up before it serves clients."""
        return self._proposer.awaited_voters if self._proposer.is_in_minority else []

    @property
    def abstains(self) -> str:
        """Why this member does not vote on changes; empty while it does."""
        return self._member.abstains

    @property
    def is_sick(self) -> bool:
        """Whether this member abstains, or is unfit (may be slow) and so may be about to."""
        return self._member.abstains != "" or self._name in self._member.unfit_members

    @property
    def abstainers(self) -> set[NodeName]:
        """The connected members that abstain, and this one if it does."""
        return {*self._member.abstainers, *([self._name] if self._member.abstains else [])}

    @property
    def voting_peers(self) -> frozenset[NodeName]:
        """The other voters that are live and connected, and do not abstain."""
        return self._electorate.voting_peers

    @property
    def size_at_delegate_bytes(self) -> int | None:
        """The size of all values at the voter that has answered last; None if none is asked."""
        if (delegated := self._proposer.without_votes.last_delegate_answer) is not None:
            return delegated.size_bytes
        return None if self._acceptor.is_voter else self._size_probe.size_bytes

    @property
    def is_voter_status_on_disk(self) -> bool:
        """Whether this member's list of voters, and its own status as a voter, are on disk."""
        return self._member.is_voter_status_on_disk

    def abstain(self, reason: str, now: float, *, takes_records: bool = True) -> list[Effect]:
        """Stop voting on changes for a `reason` that clients may see; vote again if it is empty.

        `takes_records` says whether this member still stores the changes made in a minority.

        Before a member begins to abstain, the caller drops the messages that wait for its disk,
        except `LeaseEnd`. While it abstains, no message or answer waits for the disk.
        """
        member = self._member
        member.abstains = reason
        self._last_event_at = now
        if reason:
            # The partner gets the casting vote first, or it would fail its changes for a moment.
            self._pair.forget_comparison()
            self._pair.update(now, acts_as_minority=self._majority.acts_as_minority)
            self._electorate.send_postponed_state(self.abstentions.connected_peers)
        if not self.abstentions.announce(Abstention(bool(reason), takes_records)):
            return []

        # A member misses changes while it abstains, so it has to compare its records again.
        self._copying.store_received()
        self._copying.restart()
        self._listing.clear()
        self._upkeep.wake(now)
        self._may_lack_keys = True
        self._has_been_in_sync = False

        self._electorate.broadcast_state()
        member.effects.append(self._electorate.proven)
        self._update_reachability(now)
        return self._finish_step(now)

    @property
    def voters(self) -> VotersProven:
        """The known voters; its `proven` are those present with the database on the list."""
        return self._electorate.proven

    @property
    def clusters(self) -> tuple[int, ...]:
        """The ids of this member's cluster and its ancestors; empty if it would join any."""
        return self._electorate.clusters

    @property
    def voters_list(self) -> VotersList:
        """The list of voters that this member uses, and whether it may grant leases under it."""
        state = self._member.state
        # These are the Paxos records for the next list, and for the list of a (re)founded cluster.
        is_deciding = (state.following.accepted, state.founding.accepted) != (ZERO, ZERO)
        may_lease = self._acceptor.is_voter and not is_deciding
        names = self._member.quorum.names
        return VotersList(state.number, state.origin, names, may_lease)

    @property
    def stored_time(self) -> StoredTime | None:
        """The saved cluster time; None if the store is new, or from a release up to 0.4.0."""
        return self._member.state.time

    @property
    def has_former_clock(self) -> bool:
        """Whether this member has joined another cluster, and needs that cluster's clock."""
        return self._member.state.has_former_clock

    @property
    def undo_note_count(self) -> int:
        """The number of records that are not values, but serve to undo a wrong clock guess."""
        return self._clock_guesses.undo_note_count

    def related_peers(self) -> dict[NodeName, bool]:
        """Return for each peer that has sent its state whether it is of this member's cluster."""
        return self._electorate.related_peers()

    def set_time(self, frame: TimeFrame, time: StoredTime, steps: Iterable[ClockStep]) -> None:
        """Save the cluster's time with the records; the next event has to be a `WallClock`.

        Args:
            frame: how this member's clock relates to the date, and whether it is only a guess.
            time: the state of the clock that is to survive a restart.
            steps: the clock's jumps, for which stored expiry times may need a correction.
        """
        self._member.state.time = time
        self._clock_guesses.set_time(frame, steps)
        self._member.save()

    def delete_hidden(self, key: bytes, now: float) -> None:
        """Delete a value that seems expired by a guessed clock; call this between steps."""
        self._clock_guesses.delete_hidden(key, self._clock.wall_ms(now))

    def begin_record_check(self, token: int, key: bytes) -> bool:
        """Ask the connected voters for newer records of `key`; call this between steps.

        `ChangeDone` has the answer. Return False if this member cannot ask at present.
        """
        member = self._member
        if member.abstains or self._clock_guesses.is_clock_unsettled:
            return False
        # A voter that takes no records makes no changes either, until it has caught up.
        peers = [
            name
            for name in member.quorum.names
            if name in self._electorate.peer_states and member.abstainers.get(name, True)
        ]
        member.state.has_shared_guess |= bool(peers and self._clock_guesses.undo_note_count)
        self._record_checks.begin(token, ValueKey(key), peers)
        return True

    def cancel_record_check(self, token: int) -> None:
        """Drop the check of `token` if it is still under way."""
        self._record_checks.cancel(token)

    def set_tombstone_quota(self, size_bytes: int) -> None:
        """Set the disk space for tombstones that are kept for absent voters."""
        self._member.due_keys.tombstone_bytes_max = size_bytes

    def give_up_voter(self, name: NodeName, now: float) -> None:
        """Record that an operator has declared the member `name` permanently lost."""
        self._last_event_at = now
        self._planner.give_up_voter(name, now)

    def before_flush(self) -> DiskFlushed:
        """Return the event to pass once a flush of the stores, which begins now, has succeeded."""
        return self._restore_check.before_flush()

    def read_leased(self, key: bytes, now: float) -> Value | None:
        """Return the value of `key` if a lease guarantees that it is the latest.

        None does not mean that there is no value. Call this only between steps, once all effects of
        the last one have been carried out.
        """
        return self._proposer.read_leased(key, now)

    def version_of(self, key: bytes) -> Ballot:
        """Return the version of the value that `read_leased` has just returned for `key`."""
        return self._acceptor.record_of(key).accepted

    @property
    def is_renewal_due(self) -> bool:
        """Whether a local read has used a lease that `handle_timer` now has to renew."""
        return self._leases.due_at < math.inf

    def are_late_votes(self, messages: Iterable[ValuesMessage]) -> bool:
        """Return whether all `messages` are yes votes on ended requests, and can be dropped."""
        for message in messages:
            if not isinstance(message, (Agreed, RecordAnswer)) or self._proposer.needs_answer(
                message
            ):
                return False
        return True

    def receive(self, event: Event, now: float) -> list[Effect]:
        """Handle one event; the effects are to be carried out in order, after a commit."""
        return self.receive_all((event,), now)

    def receive_all(self, events: Iterable[Event], now: float) -> list[Effect]:
        """Handle several events in order, and do the work that they share only once."""
        for event in events:
            # Records that were copied earlier have to be stored before anything that came later.
            # `Copying` leaves them unstored for a moment, so that it can request more first.
            if self._copying.unstored_records:
                self._copying.store_received()
            if isinstance(event, PeerMessages):
                for message in event.messages:
                    self._receive(event.sender, message, now)
            elif isinstance(event, ChangeRequested):
                if not (self._acceptor.is_voter or self._member.abstains):
                    self._size_probe.ask_if_due(now)
                self._proposer.start(event, now)
            elif isinstance(event, OwnVote):
                self._receive(self._name, event.answer, now)
            elif isinstance(event, RangeRequested):
                self._end_idle(now)
                self._sync_keys(event)
            elif isinstance(event, DiskFlushed):
                for peer in self._restore_check.on_flushed(event):
                    self._electorate.send_state(peer)
            else:
                if not isinstance(event, (WallClock, ProcessLagged)):
                    self._end_idle(now)
                self._on_environment_changed(event, now)
        return self._finish_step(now)

    def _end_idle(self, now: float) -> None:
        """Run the background work at full rate for a while, as something unusual has happened."""
        self._last_event_at = now
        self._upkeep.wake(now)

    def _on_environment_changed(
        self,
        event: PeerConnected
        | PeerLost
        | FitnessChanged
        | MembersChanged
        | WallClock
        | ProcessPaused
        | ProcessLagged,
        now: float,
    ) -> None:
        """Handle news about the surroundings: streams, members, the clock, or a process pause."""
        if isinstance(event, (PeerConnected, PeerLost)):
            had_stream = event.peer in self._electorate.peer_states
            if had_stream and event.peer in self._member.quorum.names:
                self.epoch += 1
            if event.peer == self._pair.partner:
                self._pair.forget_partner()
        if isinstance(event, PeerConnected):
            self._assemblers[event.peer] = MessageAssembler()
            self._has_new_voter_stream |= event.peer in self._member.quorum.names
            self._leases.on_peer_connected(event.peer)
            self._acceptor.granted_leases.on_peer_connected(now)
            self._copying.restart_with(event.peer)
            self._restore_check.on_peer_connected(event.peer, now)

            # An abstention is announced again on each new stream, in both directions.
            self._forget_abstention(event.peer)
            self.abstentions.on_peer_connected(event.peer)

            self._electorate.on_peer_connected(event.peer)
            self._update_reachability(now)
            # Requests and answers may have been lost with the previous stream.
            self._proposer.on_peer_lost(event.peer, now)
            self._proposer.ask_again(event.peer)
        elif isinstance(event, PeerLost):
            self._assemblers.pop(event.peer, None)
            self._copying.restart_with(event.peer)
            self._restore_check.on_peer_lost(event.peer)
            self._electorate.on_peer_lost(event.peer)
            self._forget_abstention(event.peer)
            self._update_reachability(now)
            self._proposer.on_peer_lost(event.peer, now)
        elif isinstance(event, FitnessChanged):
            self._member.unfit_members = event.unfit
            if self._name in event.unfit:
                self._leases.clear()  # Other writers would have to wait for this slow member.
            self._update_reachability(now)
        elif isinstance(event, WallClock):
            self._clock.offset_ms = event.wall_ms - event.at * 1000
            self._restart_if_clock_changed(now)
        elif isinstance(event, ProcessPaused):
            self._majority.on_process_paused(now)
            self._proposer.on_process_paused(event.for_s, now)
        elif isinstance(event, ProcessLagged):
            self._majority.postpone(event.for_s)
            self._proposer.postpone(event.for_s)
        else:  # `MembersChanged`
            self._restore_check.live_members = event.live
            self._electorate.on_members_changed(event)
            self._planner.check_soon(now)
            self._update_reachability(now)

    def _forget_abstention(self, peer: NodeName) -> None:
        self.abstentions.forget(peer)
        self._delegate.on_peer_lost(peer)

    def _restart_if_clock_changed(self, now: float) -> None:
        """Restart the attempts and the copying if the clock has become unsettled or settled."""
        if self._clock_guesses.has_changed:
            self._clock_guesses.has_changed = False
            self._proposer.restart_all(now)
            self._copying.restart()

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do."""
        return min(
            self._proposer.timers.due_at,
            self._planner.due_at,
            self._upkeep.due_at,
            self._copying.due_at,
            self._leases.due_at,
            self._restore_check.due_at,
            self._clock_guesses.due_at,
            self._pair.due_at,
        )

    def handle_timer(self, now: float) -> list[Effect]:
        """Do all work that is due, and return its effects."""
        self._copying.store_received()
        if self._restore_check.held_messages:
            self._release_held_messages(now)
        if now >= self._clock_guesses.due_at:
            self._clock_guesses.correct_next_batch(now)
            self._restart_if_clock_changed(now)
        if now >= self._pair.due_at:
            self._update_reachability(now)
        self._size_probe.expire(now)
        self._proposer.handle_timer(now)
        if now >= self._leases.due_at:
            self._leases.renew(self._proposer.voters.reachable, now)
        if now >= self._planner.due_at:
            self._check_voter_list(now)
        if now >= self._upkeep.due_at:
            self._run_upkeep(now)
            is_copying = self._copying.awaits_answer or (
                self._may_lack_keys and self._acceptor.is_voter
            )
            if now >= self._last_event_at + IDLE_AFTER_S and not is_copying:
                self._upkeep.go_idle(now)
        return self._finish_step(now)

    def _finish_step(self, now: float) -> list[Effect]:
        """Save the state and return the effects of this step."""
        # Pass the results of internal changes to the parts that have started them.
        while self._proposer.completed:
            done = self._proposer.completed.pop()
            if done.token != self._list_token:
                self._upkeep.on_change_completed(done)
                self._delegate.on_change_completed(done)
            elif done.answer and self._electorate.on_list_decided(done.answer):
                self._on_voters_changed(now)

        state = self._member.state
        if self._member.due_keys.stale_keys:  # Some keys need a read repair.
            self._upkeep.wake(now)
            self.has_minority_changes |= self._proposer.is_in_minority
        elif self.has_minority_changes and not state.is_ahead:
            self.has_minority_changes = not self._upkeep.has_repaired_all
        if self._acceptor.changed_keys and (state.is_ahead or not state.has_client_keys):
            self._on_keys_changed()
        for peer in self._restore_check.count_changes(
            now, has_changed=bool(self._acceptor.changed_keys)
        ):
            self._electorate.send_state(peer)
        if self.is_disk_behind != (self._member.is_behind or self._misses_writes):
            self.is_disk_behind = is_behind = not self.is_disk_behind
            # The flag is set immediately, but cleared only once the missed records are committed.
            self._member.effects.append(DiskBehind(is_behind, before_commit=is_behind))

        state.reserved = self._ballots.reserved_count
        self._member.save()

        # Add the effects that were collected during the step.
        if self._member.abstains:  # It holds back its state until its voter status is on disk.
            self._electorate.send_postponed_state(self.abstentions.connected_peers)
        for (peer, before_commit), requests in self._agreed_requests.items():
            for start in range(0, len(requests), MESSAGES_PER_FRAME_MAX):
                batch = tuple(requests[start : start + MESSAGES_PER_FRAME_MAX])
                self._member.send(peer, Agreed(batch), before_commit)
        self._agreed_requests.clear()
        if self._acceptor.changed_keys:
            self._member.effects.append(KeysStored(tuple(self._acceptor.changed_keys)))
            self._acceptor.changed_keys.clear()
        # This member's own votes come back to it as an event, so that they count only after the
        # commit.
        if self._proposer.own_pending_votes:
            self._member.effects.append(OwnVote(Agreed(tuple(self._proposer.own_pending_votes))))
            self._proposer.own_pending_votes.clear()
        effects = self._member.effects
        self._member.effects = []
        effects += self._lease_messages
        self._lease_messages.clear()

        if self._member.abstains:  # It cannot wait for a commit, so drop the messages that would.
            return [
                effect for effect in effects if effect.before_commit or not isinstance(effect, Send)
            ]
        # If the list of voters or the reserved ballots are not on disk yet, requests wait as well.
        return (
            effects
            if self._member.may_send_requests
            else [_after_commit(effect) for effect in effects]
        )

    def _on_keys_changed(self) -> None:
        """Note a change that the partner lacks, and the first key of a client."""
        state = self._member.state
        self.has_minority_changes |= self._pair.is_going_alone
        if not state.has_client_keys and _has_client_key(self._acceptor.changed_keys):
            state.has_client_keys = True
            self._electorate.broadcast_state()

    @property
    def _misses_writes(self) -> bool:
        """Whether this voter abstains, while others go on changing values without it."""
        return bool(self._member.abstains and self.is_voter and self.voting_peers)

    def _sync_keys(self, event: RangeRequested) -> None:
        """Bring a range of keys up to date for a listing; if that is impossible, answer nothing."""
        if not event.limit:  # The caller has cancelled the request.
            self._listing.cancel(event.token)
        elif self._member.abstains:
            if self._proposer.without_votes.can_read:
                self._listing.request_range(event, self._proposer.voters.reachable)
        elif self._proposer.own_quorum is not None:  # It has all that was confirmed.
            self._member.effects.append(ChangeDone(event.token, None))
        elif event.asks_without_vote and not self._acceptor.is_voter:
            self._listing.request_range(event, self._proposer.voters.reachable)
        elif not (self._acceptor.is_voter or self._proposer.is_in_minority):
            # A non-voter must store no records, as it would miss their deletion. If it gets a vote,
            # it compares all keys before it lists any.
            self._member.effects.append(ChangeDone(event.token, None))
        elif not self._proposer.is_in_minority or self._proposer.without_votes.mode.must_read_first:
            self._listing.request_range(event, self._proposer.voters.reachable)
        elif not self._proposer.refuses_in_minority():
            # In a minority, this member already has all that its clients can get.
            self._member.effects.append(ChangeDone(event.token, None))

    # Messages ----------------------------------------------------------------------------

    def _receive(self, sender: NodeName, message: ValuesMessage, now: float) -> None:
        """Dispatch one message from a peer, or from this member's own acceptor."""
        if self._copying.unstored_records:
            self._copying.store_received()
        if type(message) not in _ROUTINE_MESSAGES:
            self._end_idle(now)

        if sender in self._restore_check.held_messages and not isinstance(message, _NEVER_HELD):
            # The check for a restored disk has not ended yet.
            self._restore_check.held_messages[sender].append(message)
        elif self._member.abstains and self.abstentions.needs_disk(message):
            pass
        elif (
            self._clock_guesses.is_clock_unsettled
            and self._clock_guesses.undo_note_count
            and _asks_for_values(message)
        ):
            # Some expiry times here may be wrong. The peer asks again, and gets the values once
            # they are corrected.
            pass
        elif isinstance(message, _VOTE_REQUESTS):
            self._vote(sender, message, now)
        elif isinstance(message, Agreed):
            self._proposer.on_agreed(sender, message, now)
        elif isinstance(message, RecordAnswer):
            self._proposer.on_answer(sender, message, now)
        elif isinstance(message, VotersState):
            self._on_voters_state(sender, message, now)
        elif isinstance(message, ValuesPart):
            assembled = (
                self._assemblers[sender].add(message) if sender in self._assemblers else None
            )
            if assembled is not None:
                self._receive(sender, assembled, now)
        elif isinstance(message, Records):
            self._on_records(sender, message, now)
        elif isinstance(message, DeletionsKnown):
            self._upkeep.tombstones.on_answer(sender, message)
        elif isinstance(message, Lease):
            self._proposer.on_lease_granted(sender, message.request)
        elif isinstance(message, LeaseEnd):
            self._proposer.on_lease_ended(message.key)
        elif isinstance(message, _ABSTENTION_MESSAGES):
            self._on_abstention_message(sender, message, now)
        elif message.voters == self._electorate.list_number and self._acceptor.is_voter:
            # The remaining requests are only for a voter that has the same list as their sender.
            self._answer_request(sender, message, now)

    def _on_abstention_message(
        self, sender: NodeName, message: Abstention | DelegateAsk | DelegateAnswer, now: float
    ) -> None:
        if isinstance(message, DelegateAnswer) and message.request == SIZE_REQUEST:
            self._size_probe.on_answer(message, now)
        elif isinstance(message, DelegateAnswer):
            self._proposer.on_delegate_answer(sender, message, now)
        elif isinstance(message, DelegateAsk):
            self._last_token -= 1
            self._delegate.start(self._last_token, sender, message, now)
        elif message.abstains:  # The sender has stopped voting.
            self._member.abstainers[sender] = message.takes_records
            self._copying.restart_with(sender)  # It may have accepted values without saying so.
            self._update_reachability(now)
            self._proposer.on_peer_lost(sender, now)
            self._proposer.ask_again(sender)
        else:  # The sender votes again.
            self._member.abstainers.pop(sender, None)
            self._update_reachability(now)
            self._proposer.ask_again(sender)

    def _vote(self, sender: NodeName, message: Prepare | Accept | Look, now: float) -> None:
        """Vote as an acceptor. A sender with another list of voters gets ours, and a refusal."""
        key = message.key
        acceptor = self._acceptor
        if key in VOTER_LIST_KEYS:
            self._end_idle(now)
        if message.voters != self._member.state.number:  # Both are numbers of lists of voters.
            self._electorate.send_state(sender)
            refusal = RecordAnswer(message.request, Vote.OTHER_VOTERS, ZERO, ZERO, None, ())
            self._member.send(sender, refusal)
        elif acceptor.votes_on(key):
            if type(message) is Accept:
                if sender in self._electorate.barred_peers:
                    return
                self._ballots.observe(message.ballot)
            reply = acceptor.vote(message, now)
            # An answer waits for the commit, unless its record is on disk already, or this member
            # abstains and so cannot wait for its disk.
            before_commit = acceptor.is_written(key) or self._member.abstains != ""
            if reply is not None:
                self._member.send(sender, reply, before_commit)
                # A promise to a new writer ends the lease of the previous one.
                if reply.accepted != ZERO and type(message) is Prepare and reply.vote is Vote.DONE:
                    self._end_lease(sender, key, reply.accepted)
            else:
                self._agreed_requests[sender, before_commit].append(RequestNumber(message.request))

    def _end_lease(self, sender: NodeName, key: ValueKey, accepted: Ballot) -> None:
        """Tell the last writer of `key`, if it has a lease from here, that `sender` will write."""
        # A ballot names its proposer by the random id of that member's database, its store.
        writer = self._member.quorum.names_by_store.get(accepted.proposer, sender)
        has_lease = self._acceptor.granted_leases.has_granted(accepted.proposer)
        if has_lease and writer not in (sender, self._name):
            self._lease_messages.append(Send(writer, LeaseEnd(key)))

    def _answer_request(
        self,
        sender: NodeName,
        message: RecordsPull | DeletionsCheck | Forget | LeaseAsk,
        now: float,
    ) -> None:
        """Answer a request other than a vote, from a member with the same list of voters."""
        if isinstance(message, LeaseAsk):
            if sender in self._member.unfit_members:  # Other writers would have to wait for it.
                return
            for store, name in self._member.quorum.names_by_store.items():
                if name == sender and self._acceptor.granted_leases.grant(store, now):
                    self._lease_messages.append(Send(sender, Lease(message.request)))
        elif isinstance(message, RecordsPull):
            # The answer may give the peer records that depend on a guessed clock. If the guess is
            # wrong, the corrected records then have to outrank these copies.
            self._member.state.has_shared_guess |= bool(self._clock_guesses.undo_note_count)
            self._member.send(
                sender, self._copying.answer(message), before_commit=bool(self._member.abstains)
            )
        elif isinstance(message, DeletionsCheck):
            keeps_all = self._must_keep_tombstones(now)
            self._member.send(sender, self._upkeep.tombstones.answer(message, keeps_all=keeps_all))
        elif not self._must_keep_tombstones(now):  # The message is a `Forget`.
            for tombstone in message.deletions:
                self._acceptor.remove_tombstone(tombstone)

    def _must_keep_tombstones(self, now: float) -> bool:
        """Return whether no tombstone may be removed for now.

        Older records may be on their way, and would revive their keys. Or this member's process was
        paused, and a tombstone may be the only evidence of whether a change that was under way then
        took effect.
        """
        is_copying = self._copying.awaits_answer or self._listing.awaits_answer
        return is_copying or self._proposer.needs_tombstones(now)

    def _on_records(self, sender: NodeName, message: Records, now: float) -> None:
        """Handle records that `Listing` or `Copying` has requested, or that came unrequested."""
        self._record_checks.on_records(sender, message)
        if message.request > FIRST_CHECK_REQUEST:
            pass  # A check only looks at newer records: this member may lack what they refer to.
        elif message.request > FIRST_LISTING_REQUEST:
            self._listing.receive(sender, message)
        elif message.request:
            must_read_first = self._proposer.without_votes.mode.must_read_first
            has_not_caught_up = self._member.is_behind or not self._member.state.is_whole
            # Copy at full speed while clients or this member's readiness depend on the result.
            # In a pair, so does the casting vote.
            is_urgent = self._may_lack_keys or must_read_first or has_not_caught_up
            is_urgent = is_urgent or self._pair.has_unreported_comparison
            self._copying.receive(sender, message, now, is_urgent=is_urgent)
            if is_urgent or self._member.is_behind:
                self._continue_copying(now)
            if must_read_first:
                self._update_reachability(now)
        # Unrequested records are the changes of a minority. Once there are voters, they are taken
        # only from a voter for which tombstones are still kept (a valid one): another member may
        # have changed a value whose tombstone is gone.
        elif not self._electorate.list_number or (
            self._acceptor.is_voter and sender in self._member.quorum.valid_voters
        ):
            for record in message.records:
                self._acceptor.learn(record)

    def _on_voters_state(self, sender: NodeName, peer_state: VotersState, now: float) -> None:
        """Handle a peer's state: check for restored disks, and adopt its list if that is later."""
        if self._restore_check.is_own_disk_restored(sender, peer_state):
            self._on_own_disk_restored(sender, peer_state, now)
        if not self._restore_check.check_peer(sender, peer_state):
            # The sender's disk was restored. It will notice that too, and report a new store id.
            return
        # Writes make voters report their progress (the counters that reveal a restored disk) all
        # the time, so keep that case cheap.
        if (
            self._electorate.has_only_new_progress(sender, peer_state)
            and not self._restore_check.held_messages
        ):
            self._exchange_progress(sender, peer_state)
            return

        self._end_idle(now)
        previous_state = self._electorate.peer_states.get(sender)
        # The `origin` of a list of voters is the id of its cluster.
        if previous_state is None or previous_state.origin != peer_state.origin:
            self.cluster_change_count += 1
        has_older_list = peer_state.number < self._electorate.list_number
        if self._electorate.on_peer_state(sender, peer_state):
            self._on_voters_changed(now)
        else:
            self._on_partner_report()
            self._update_reachability(now)
            if has_older_list:  # It may have refused requests, and now gets the later list.
                self._proposer.ask_again(sender)

        self._exchange_progress(sender, peer_state)
        self._release_held_messages(now)
        self._continue_copying(now)

    def _on_partner_report(self) -> None:
        """Compare all records again if the other one of two voters may have decided alone."""
        partner = self._pair.partner
        if partner is not None and self._pair.on_partner_report():
            self._copying.restart_with(partner)
            self._may_lack_keys |= self._member.casting_voter == partner
            self._proposer.end_leases()

    def _exchange_progress(self, sender: NodeName, peer_state: VotersState) -> None:
        """Remember how far the sender's store has got, and send this member's progress if new."""
        self._restore_check.remember_progress(sender, peer_state)
        if self._restore_check.update_count_for(sender):
            self._electorate.send_state(sender)

    def _release_held_messages(self, now: float) -> None:
        """Handle the messages that were held back until the check for restored disks ended."""
        for sender, message in self._restore_check.release_messages(now):
            self._receive(sender, message, now)

    def _on_own_disk_restored(
        self, noticed_by: NodeName, peer_state: VotersState, now: float
    ) -> None:
        """Continue as after the loss of the disk, because it was restored from a snapshot."""
        # If this very process has met that voter before, the snapshot has included its memory.
        includes_memory = noticed_by in self._restore_check.checked_voters
        self._member.effects.append(
            DiskRestored(noticed_by, is_own=True, includes_memory=includes_memory)
        )
        self._electorate.on_own_disk_restored(peer_state)
        # The disk has lost promises, so this member goes on under a new store id, as a new
        # acceptor.
        self._ballots.store_id = self._member.state.store
        self._proposer.fail_all(now)
        self._may_lack_keys = True
        self._on_voters_changed(now)

    # Voters ------------------------------------------------------------------------------

    def _on_voters_changed(self, now: float) -> None:
        self._end_idle(now)
        self.cluster_change_count += 1
        self.epoch += 1
        # If this member has joined another cluster, its clock is unsettled from now on.
        self._clock_guesses.set_time(self._clock_guesses.frame)
        if self._member.state.has_restored_records or self._member.state.has_forgotten_records:
            self._has_been_in_sync = False
        self._leases.clear()
        self._acceptor.granted_leases.on_voters_changed(now)
        self._copying.restart()
        self._pair.forget_partner()
        self._on_partner_report()
        self._update_reachability(now)
        self._proposer.on_voters_changed(now)
        if not self._acceptor.is_voter:
            self._listing.clear()  # Late answers must not be stored.
        self._continue_copying(now)

    def _update_reachability(self, now: float) -> None:
        """Tell the proposer which voters it can reach, and how to work without a majority."""
        member = self._member
        if self.has_relay != self._electorate.has_relay:
            self.has_relay = not self.has_relay
            self.epoch += 1

        reachable = self._electorate.connected_voters()
        self._proposer.voters.set_reachable(reachable)

        self._may_lack_keys |= self._electorate.may_miss_records
        # `lacks_votes`: abstentions leave too few reachable voters for a majority.
        lacks_votes = self._majority.is_short_of_votes(len(self.voting_peers), now)
        is_in_minority = self._majority.is_in_minority(now)
        self._pair.update(now, acts_as_minority=is_in_minority)
        if self._pair.is_going_alone:
            self._may_lack_keys = lacks_votes = is_in_minority = False
            self._has_been_in_sync = True
        is_in_minority |= lacks_votes and member.mode == "available"
        # A member that abstains gets only the changes of a minority, and only while connected.
        gets_all_changes = (
            lacks_votes
            and self.abstentions.announced.takes_records
            and not self._has_new_voter_stream
        )
        if self._misses_writes and not (gets_all_changes or member.is_behind):
            member.is_behind = True
            self._copying.restart()
        # Without a peer that can copy its records, this member need not keep all its tombstones.
        # Any peer can, unless it abstains and says that it takes none.
        is_isolated = (is_in_minority or self._pair.is_going_alone) and not any(
            member.abstainers.get(peer, True) for peer in self._electorate.peer_states
        )
        member.due_keys.set_isolated(is_isolated=is_isolated)

        mode = self._abstention_mode(lacks_votes=lacks_votes, is_in_minority=is_in_minority)
        self._proposer.set_mode(mode, self._pair.own_quorum, is_in_minority=is_in_minority, now=now)
        self.turns_clients_away = (
            is_in_minority and member.mode == "safe" and member.state.has_client_keys
        )

    def _abstention_mode(self, *, lacks_votes: bool, is_in_minority: bool) -> AbstentionMode:
        """Return how the proposer has to make its attempts, given the voters that abstain."""
        member = self._member
        if member.abstains:
            delegates = self.abstentions.delegates()
            casting_voter = self.casting_voter
            decides_reads = (
                self._pair.partner in member.abstainers
                and casting_voter in self._electorate.caught_up_members()
            )
            return AbstentionMode(
                lacks_votes,
                is_read_only=True,
                delegates=delegates,
                casting_voter=casting_voter if decides_reads else None,
            )
        if not is_in_minority:
            # Too few votes make a minority in the mode "available"; the others allow just reads.
            return AbstentionMode(lacks_votes, is_read_only=lacks_votes)

        reachable = self._proposer.voters.reachable
        has_compared = self._copying.has_compared(member.abstainers.keys() & reachable)
        # If a majority is connected but cannot vote, its records may still be newer than ours.
        must_read_first = (
            not self._proposer.refuses_in_minority()
            and len(reachable) + 1 >= member.quorum.majority
            and (member.is_behind or not has_compared)
        )
        return AbstentionMode(lacks_votes, must_read_first=must_read_first)

    def _check_voter_list(self, now: float) -> None:
        """Check whether the list of voters ought to change, and if so propose the next one."""
        if now >= self._last_event_at + IDLE_AFTER_S and self._planner.go_idle(now):
            return
        self._update_reachability(now)
        if self._electorate.join_other_cluster():
            self._on_voters_changed(now)
        self._electorate.report_proven()
        # Tombstones are no longer kept for a long-absent voter once they exceed their quota.
        tombstones_fit = self._member.due_keys.tombstones_fit_quota
        self._planner.track_unresponsive(
            self._upkeep.tombstones.unresponsive, now, tombstones_fit=tombstones_fit
        )
        next_voters = self._planner.list_to_propose(now)
        if self._member.abstains:
            return  # It can use no ballot, and so cannot propose.
        if next_voters is not None and not self._proposer.is_busy(next_voters.key):
            self._proposer.founding_quorum = self._planner.founding_quorum()
            change = self._planner.change_for(next_voters)
            self._list_token = self._start_internal_change(now, next_voters.key, change)

    def _start_internal_change(
        self, now: float, key: ValueKey, change: Change[Any], offered: Ballot | None = None
    ) -> int:
        """Start an internal change, which no client has asked for, and return its token."""
        self._last_token -= 1
        self._proposer.start(ChangeRequested(self._last_token, key, change, offered=offered), now)
        return self._last_token

    # Upkeep ------------------------------------------------------------------------------

    def _continue_copying(self, now: float) -> None:
        """Continue to compare records with other voters; note when this member has caught up."""
        member = self._member
        lacks_votes = self._proposer.without_votes.mode.lacks_votes
        # A member that abstains can keep up only while the others have too few votes: they then
        # act as a minority, and send it their changes.
        may_catch_up = member.is_behind and lacks_votes and self.abstentions.announced.takes_records
        if not self._acceptor.is_voter:
            self._has_been_in_sync |= self._planner.is_spare and not member.state.stray
            return
        if member.abstains and not may_catch_up:
            return
        self._copying.pull_next(
            sorted(self._electorate.connected_voters(), key=self._member.health_rank), now
        )
        if not self._copying.is_caught_up():
            return

        member.is_behind = self._has_new_voter_stream = False
        if member.abstains:
            return
        self._may_lack_keys = False
        self._has_been_in_sync = True
        if not self._member.state.is_whole:
            self._member.state.is_whole = True
            self._electorate.broadcast_state()
        if self._pair.has_unreported_comparison:
            self._update_reachability(now)

    def _run_upkeep(self, now: float) -> None:
        """Run the periodic work on records: copying, expiry, repair and removal of tombstones."""
        self._continue_copying(now)
        if self._proposer.awaits_clock or self._proposer.without_votes.mode.is_read_only:
            # Upkeep changes values, which is not possible now.
            self._upkeep.due_at = now + RUN_EVERY_S
            return

        is_in_minority = self._proposer.is_in_minority
        # A member without a vote would not hear of deletions, so its records are stray: it offers
        # the voters those that they may lack, and then removes all.
        may_be_stray = not self._acceptor.is_voter
        may_clear = (
            may_be_stray
            and self._electorate.is_majority_caught_up
            and not self._clock_guesses.is_clock_unsettled
        )
        has_cleared_strays = self._upkeep.run(
            now, is_in_minority=is_in_minority, may_clear=may_clear
        )
        if has_cleared_strays:
            self._member.is_behind = False
            self._electorate.on_strays_cleared()
            if self._upkeep.adopted_count or self._upkeep.refused_count:
                self._member.effects.append(
                    StraysOffered(self._upkeep.adopted_count, self._upkeep.refused_count)
                )
                self._upkeep.adopted_count = self._upkeep.refused_count = 0
            self._continue_copying(now)
        elif (
            not self._electorate.has_all_voters
            or self._proposer.without_votes.mode.lacks_votes
            or self._pair.is_going_alone
        ):
            # Not all voters can confirm tombstones now, so remove only those of keys that no peer
            # got.
            self._upkeep.tombstones.remove_unshared(now)
        elif not self._proposer.needs_tombstones(now):
            self._upkeep.tombstones.check(now)


def _has_client_key(keys: Iterable[bytes]) -> bool:
    return not all(key.startswith(OWN_KEYS) for key in keys)


def _asks_for_values(message: ValuesMessage) -> bool:
    if isinstance(message, (Accept, Look, Prepare)):
        return message.key not in VOTER_LIST_KEYS
    return isinstance(message, RecordsPull)


def _after_commit(effect: Effect) -> Effect:
    """Return `effect` without `before_commit`, if it is a message other than an `Abstention`."""
    if isinstance(effect, Send) and not isinstance(effect.message, Abstention):
        return Send(effect.peer, effect.message)
    return effect
