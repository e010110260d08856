"""The state machine that replicates values, such as the keys of Redis clients, by CASPaxos.

A SET, for example, arrives as `ChangeAsked`. The `proposer` sends it to the `acceptor` of each
voter, and `ChangeDone` follows once a majority has stored it. `Agreement` dispatches events to
these parts, and saves their state before it returns effects; `events` describes how to drive it.
The other parts are:

* `electorate` changes the list of voters, and `restores` detects disks restored from snapshots.
* `copying` catches up with other voters, and `Listing` does so for keys that a client lists.
* `leases` allow local reads, and `Delegate` makes changes for members that abstain.
* `upkeep` expires values and removes tombstones.
* `guesses` corrects expiry times that were stored while the cluster's clock was unknown.

A member can be degraded in three ways. It is in a minority if it reaches too few voters. It is
unfit if it may be slow, so that others avoid waiting for it. And it abstains if it stops voting on
changes, as when its disk fails; another voter, its delegate, then writes for its clients.

A step is one call of `receive_all`, `handle_timer` or `abstain`, and ends in `_finished`.

Spec: protocol/spec/values.md.
"""

import math
import random
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, Literal

from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame
from meshlb.core.consensus.acceptor import REGISTERS, Acceptor
from meshlb.core.consensus.ballots import ZERO, Ballots
from meshlb.core.consensus.copying import FIRST_REQUEST, Copying, Listing
from meshlb.core.consensus.delegate import Delegate
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.events import (
    ChangeAsked,
    ChangeDone,
    DiskBehind,
    DiskFlushed,
    DiskRestored,
    Effect,
    Event,
    FitnessChanged,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    RangeAsked,
    Send,
    Stored,
    StraysOffered,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.guesses import Guesses
from meshlb.core.consensus.leases import ReadLeases
from meshlb.core.consensus.proposer import Abstentions, Proposer, WallClockEstimate
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.upkeep import STEP_S, Upkeep
from meshlb.core.consensus.value import Ballot, Change, RecordStore, StateStore, Value, VotersList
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

RESTS_AFTER_S: Final = 2.0
"""How long after the last event the background work may slow down to the process's idle ticks.
Reads and writes are not such events: the work that they leave can wait for the next tick.
"""

_REQUESTS: Final = (Accept, Look, Prepare)
_ABOUT_ABSTENTION: Final = (Abstention, DelegateAsk, DelegateAnswer)
_NEVER_HELD: Final = (VotersState, ValuesPart, *_ABOUT_ABSTENTION)
"""The messages that are handled even while `RestoreCheck` holds back the others of their sender."""
_ROUTINE: Final = frozenset(
    (Prepare, Accept, Look, Agreed, RecordAnswer, LeaseAsk, Lease, LeaseEnd, VotersState)
)
"""The messages that reads and writes cause; they end idleness only if they concern the voters."""
_VOTING: Final = Abstention(abstains=False, takes_records=True)


class Agreement:
    """This member's part in the consensus on all values.

    Attributes:
        clusters_seen: grows whenever `related_peers` or `has_former_clock` may have changed.
        is_disk_behind: whether this disk may lack acknowledged changes, as last reported by
            `DiskBehind`.
    """

    clusters_seen = 0
    is_ahead = False
    """Whether this member may have changes of a minority that no majority has adopted yet."""
    _may_lack = True
    """Whether others may have agreed on keys that this member missed while it was away."""
    _has_gap = True
    """Whether a stream to a voter has opened since this member last caught up with a majority; it
    may have missed messages before that.
    """
    _abstention = _VOTING
    """Whether this member abstains, as it has last announced to its peers."""

    def __init__(
        self,
        name: NodeName,
        records: RecordStore,
        state: StateStore,
        rng: random.Random,
        *,
        mode: Literal["available", "strict"] = "available",
        is_flushed_late: bool = False,
        is_behind: bool = False,
    ) -> None:
        """Start from two stores, which the caller commits before any effect is carried out.

        Args:
            mode: what happens to changes when too few voters can be reached: "strict" refuses
                them, "available" applies them provisionally.
            is_flushed_late: whether a power cut may undo commits; see `before_flush`.
            is_behind: the flag from the last `DiskBehind` before the restart.
        """
        self._name = name
        self._is_strict = mode == "strict"
        self._member = member = LocalMember(state, rng, name)
        self.is_disk_behind = member.is_behind = is_behind
        self._ballots = Ballots(member.state.store, member.state.reserved)
        self._clock = WallClockEstimate()
        self._acceptor = Acceptor(records, member)
        self._leases = ReadLeases(member, self._acceptor.lender)
        self._guesses = Guesses(member, records, self._acceptor)
        self._proposer = Proposer(
            member,
            self._acceptor,
            self._ballots,
            self._clock,
            self._guesses,
            self._leases,
            rng,
            is_strict=self._is_strict,
        )
        self._restores = RestoreCheck(member, is_flushed_late=is_flushed_late)
        self._electorate = Electorate(member, self._acceptor, self._restores)
        self._copying = Copying(member, self._acceptor)
        self._listing = Listing(member, self._acceptor)
        self._upkeep = Upkeep(
            member, records, self._acceptor, self._clock, self._guesses, self._start
        )
        self._delegate = Delegate(member, records, self._proposer, self._clock)
        self._know_abstention: set[NodeName] = set()
        """The connected members that have the feature ABSTENTION."""
        self._event_at = 0.0
        """When the last event came, apart from reads, writes and periodic ones."""
        self._joiners: dict[NodeName, MessageAssembler] = {}
        """For each peer, the parts of a large message that have arrived so far."""
        self._agreed = defaultdict[tuple[NodeName, bool], list[RequestNumber]](list)
        """The requests that get a plain yes, to be answered together at the end of the step.

        They are grouped by their sender, and by whether the answer may leave before the commit.
        """
        self._about_leases: list[Effect] = []
        """The messages about leases, which are sent after all answers of the step.

        The end of a lease invalidates some of those answers, so it must not overtake them.
        """
        self._last_token = self._list_token = 0
        """The tokens of the last internal change, and of the last proposal of a list of voters.
        Internal tokens are negative, unlike those of clients.
        """

    @property
    def is_in_sync(self) -> bool:
        """Whether this member has caught up as a voter, or is no voter because the list is full."""
        return self._member.state.is_whole if self._acceptor.is_voter else self._electorate.is_full

    @property
    def is_voter(self) -> bool:
        return self._acceptor.is_voter

    @property
    def has_all(self) -> bool:
        """Whether this member is a voter that has a record of every key.

        A member in a minority need not be up to date: it has everything that its clients can get.
        """
        if self._guesses.is_correcting:
            return False
        is_up_to_date = self._proposer.is_alone or not self._may_lack
        return self.is_voter and self._member.state.is_whole and is_up_to_date

    @property
    def lacks(self) -> str:
        """The reason why others cannot rely on this member yet; empty if they can."""
        if self._guesses.is_correcting:
            return "correcting the expiry times of values"
        if self._proposer.is_alone or self.has_all or (self.is_in_sync and not self.is_voter):
            return ""
        if self._member.state.has_restored_records:
            return "replacing the values of a restored disk"
        return "fetching missing values" if self.is_voter else "waiting to become a voter"

    @property
    def is_alone(self) -> bool:
        """Whether this member or its delegate is in a minority, so others may have newer values."""
        delegated = self._proposer.last_delegated
        return self._proposer.is_alone or (delegated is not None and delegated.is_alone)

    @property
    def awaited_voters(self) -> list[NodeName]:
        """The absent voters from which this member must catch up before it serves clients."""
        return self._proposer.awaited_voters if self._proposer.is_alone else []

    @property
    def abstains(self) -> str:
        """Why this member does not vote on changes; empty while it does."""
        return self._member.abstains

    @property
    def is_sick(self) -> bool:
        """Whether this member abstains, or may be so slow that it is about to abstain."""
        return self._member.abstains != "" or self._name in self._member.unfit

    @property
    def abstainers(self) -> set[NodeName]:
        """The connected members that abstain, and this one if it does."""
        return {*self._member.abstainers, *([self._name] if self._member.abstains else [])}

    @property
    def voting_peers(self) -> frozenset[NodeName]:
        """The other voters that are live and connected, and do not abstain."""
        return self._electorate.voting_peers

    @property
    def delegate_bytes(self) -> int | None:
        """The size of all values at the delegate that has answered last; None without one."""
        delegated = self._proposer.last_delegated
        return None if delegated is None else delegated.size_bytes

    @property
    def is_vote_written(self) -> bool:
        """Whether this member's list of voters, and its own status as a voter, are on disk."""
        return self._member.is_vote_written

    def should_abstain(self, *, is_disk_hung: bool) -> bool:
        """Return whether clients fare better if this member abstains, although it could vote."""
        member = self._member
        electorate = self._electorate
        if self._name not in member.unfit:
            return False
        # Another voter has to act for this member's clients, and do so faster than it could itself.
        good_delegates = set(self._delegates()) - member.unfit - electorate.witnesses
        if not good_delegates:
            return False
        if len(electorate.voting_peers) >= member.quorum.needed:
            # The others are a majority by themselves, so a merely slow disk delays nobody.
            return is_disk_hung or bool(member.abstains)
        if not (is_disk_hung or electorate.has_all_voters):
            return False  # This side of a partition has to remain the majority.

        # Without this vote, the others have to continue as a minority, which strict mode forbids.
        # A newcomer needs this member's vote to get its own, and a member of 0.4 would just wait.
        all_peers_can_cope = (
            electorate.peers.keys() <= self._know_abstention & electorate.proven.proven
        )
        return all_peers_can_cope and not self._is_strict

    def abstain(self, reason: str, now: float, *, takes_records: bool = True) -> list[Effect]:
        """Stop voting on changes for a `reason` that clients may see; vote again if it is empty.

        `takes_records` says whether this member still stores the changes made in a minority.

        Before a member begins to abstain, the caller drops the messages that wait for its disk,
        except `LeaseEnd`. While it abstains, no message or answer waits for the disk.
        """
        member = self._member
        abstention = Abstention(bool(reason), takes_records)
        member.abstains = reason
        self._event_at = now
        if abstention == self._abstention:
            return []
        self._abstention = abstention
        for peer in sorted(self._know_abstention):
            member.send(peer, abstention, at_once=True)

        # A member misses changes while it abstains, so it has to compare its records again.
        self._copying.apply()
        self._copying.restart()
        self._listing.clear()
        self._upkeep.wake(now)
        self._may_lack = True

        self._electorate.announce()
        member.effects.append(self._electorate.proven)
        self._count_voters(now)
        return self._finished(now)

    @property
    def voters(self) -> VotersProven:
        """The members that have a vote, as far as this one knows."""
        return self._electorate.proven

    @property
    def clusters(self) -> tuple[int, ...]:
        """The ids of this member's cluster and its ancestors; empty if it would join any."""
        return self._electorate.clusters

    @property
    def voters_list(self) -> VotersList:
        """The list of voters that this member uses, and whether it may grant leases under it."""
        state = self._member.state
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
    def undo_notes(self) -> int:
        """The number of records in the store that are undo notes, not values; see `guesses`."""
        return self._guesses.count

    def related_peers(self) -> dict[NodeName, bool]:
        """Return for each peer that has sent its state whether it is of this member's cluster."""
        return self._electorate.related_peers()

    def use_time(self, frame: TimeFrame, time: StoredTime, steps: Iterable[ClockStep]) -> None:
        """Save the cluster's time with the records; the next event has to be a `WallClock`."""
        self._member.state.time = time
        self._guesses.use(frame, steps)
        self._member.save()

    def delete_hidden(self, key: bytes, now: float) -> None:
        """Delete a value that seems expired by a guessed clock; call this between steps."""
        self._guesses.delete_hidden(key, self._clock.wall_ms(now))

    def limit_deletions(self, size_bytes: int) -> None:
        """Set the disk space for tombstones that are kept for absent voters."""
        self._member.notes.deletions_bytes_max = size_bytes

    def give_up(self, name: NodeName, now: float) -> None:
        """Record that an operator has declared the member `name` permanently lost."""
        self._event_at = now
        self._electorate.give_up(name, now)

    def before_flush(self) -> DiskFlushed:
        """Return the event to pass once a flush of the stores, which begins now, has succeeded."""
        return self._restores.before_flush()

    def leased(self, key: bytes, now: float) -> Value | None:
        """Return the value of `key` if a lease guarantees that it is the latest.

        None does not mean that there is no value. Call this only between steps, once all effects of
        the last one have been carried out.
        """
        return self._proposer.leased(key, now)

    @property
    def is_renewal_due(self) -> bool:
        """Whether a local read has used a lease that `handle_timer` now has to renew."""
        return self._leases.due_at < math.inf

    def are_late(self, messages: Iterable[ValuesMessage]) -> bool:
        """Return whether all `messages` are yes votes on ended requests, and can be dropped."""
        for message in messages:
            if not isinstance(message, (Agreed, RecordAnswer)) or self._proposer.awaits(message):
                return False
        return True

    def receive(self, event: Event, now: float) -> list[Effect]:
        """Handle one event; the effects are to be carried out in order, after a commit."""
        return self.receive_all((event,), now)

    def receive_all(self, events: Iterable[Event], now: float) -> list[Effect]:
        """Handle several events in order, and do the work that they share only once."""
        for event in events:
            # Records that were copied earlier have to be stored before anything that came later.
            if self._copying.unapplied:
                self._copying.apply()
            if isinstance(event, PeerMessages):
                for message in event.messages:
                    self._receive(event.sender, message, now)
            elif isinstance(event, ChangeAsked):
                self._proposer.start(event, now)
            elif isinstance(event, OwnVote):
                self._receive(self._name, event.answer, now)
            elif isinstance(event, RangeAsked):
                self._end_rest(now)
                self._sync_keys(event)
            elif isinstance(event, DiskFlushed):
                for peer in self._restores.flushed(event):
                    self._electorate.tell(peer)
            else:
                if not isinstance(event, (WallClock, ProcessLagged)):
                    self._end_rest(now)
                self._peers_changed(event, now)
        return self._finished(now)

    def _end_rest(self, now: float) -> None:
        """Run the background work at full rate for a while, as something unusual has happened."""
        self._event_at = now
        self._upkeep.wake(now)

    def _peers_changed(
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
        if isinstance(event, PeerConnected):
            self._joiners[event.peer] = MessageAssembler()
            self._has_gap |= event.peer in self._member.quorum.names
            self._leases.connected(event.peer)
            self._acceptor.lender.connected(now)
            self._copying.stream_changed(event.peer, knows_packed=event.knows_packed)
            self._restores.connected(event.peer, now)

            # An abstention is announced again on each new stream, in both directions.
            self._forget_abstention(event.peer)
            if event.knows_abstention:
                self._know_abstention.add(event.peer)
                if self._member.abstains:
                    self._member.send(event.peer, self._abstention, at_once=True)

            self._electorate.connected(event.peer)
            self._count_voters(now)
            # Requests and answers may have been lost with the previous stream.
            self._proposer.lost(event.peer, now)
            self._proposer.ask_again(event.peer)
        elif isinstance(event, PeerLost):
            self._joiners.pop(event.peer, None)
            self._copying.stream_changed(event.peer, knows_packed=False)
            self._restores.lost(event.peer)
            self._electorate.lost(event.peer)
            self._forget_abstention(event.peer)
            self._count_voters(now)
            self._proposer.lost(event.peer, now)
        elif isinstance(event, FitnessChanged):
            self._member.unfit = event.unfit
            if self._name in event.unfit:
                self._leases.clear()  # Other writers would have to wait for this slow member.
            self._count_voters(now)
        elif isinstance(event, WallClock):
            self._clock.ahead_ms = event.wall_ms - event.at * 1000
            self._follow_guesses(now)
        elif isinstance(event, ProcessPaused):
            self._electorate.stood_still(now)
            self._proposer.stood_still(event.for_s, now)
        elif isinstance(event, ProcessLagged):
            self._electorate.postpone(event.for_s)
            self._proposer.postpone(event.for_s)
        else:  # `MembersChanged`
            self._restores.live = event.live
            self._electorate.members_changed(event, now)
            self._count_voters(now)

    def _forget_abstention(self, peer: NodeName) -> None:
        self._know_abstention.discard(peer)
        self._member.abstainers.pop(peer, None)
        self._delegate.lost(peer)

    def _follow_guesses(self, now: float) -> None:
        """Restart the attempts and the copying if the clock has become unsettled or settled."""
        if self._guesses.has_changed:
            self._guesses.has_changed = False
            self._proposer.begin_again(now)
            self._copying.restart()

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do."""
        return min(
            self._proposer.timers.due_at,
            self._electorate.due_at,
            self._upkeep.due_at,
            self._copying.due_at,
            self._leases.due_at,
            self._restores.due_at,
            self._guesses.due_at,
        )

    def handle_timer(self, now: float) -> list[Effect]:
        """Do all work that is due, and return its effects."""
        self._copying.apply()
        if self._restores.held:
            self._release(now)
        if now >= self._guesses.due_at:
            self._guesses.correct(now)
            self._follow_guesses(now)
        self._proposer.handle_timer(now)
        if now >= self._leases.due_at:
            self._leases.renew(self._proposer.near, now)
        if now >= self._electorate.due_at:
            self._consider_voters(now)
        if now >= self._upkeep.due_at:
            self._maintain(now)
            is_copying = self._copying.is_busy or (self._may_lack and self._acceptor.is_voter)
            if now >= self._event_at + RESTS_AFTER_S and not is_copying:
                self._upkeep.rest(now)
        return self._finished(now)

    def _finished(self, now: float) -> list[Effect]:
        """Save the state and return the effects of this step."""
        # Pass the results of internal changes to the parts that have started them.
        while self._proposer.completed:
            done = self._proposer.completed.pop()
            if done.token != self._list_token:
                self._upkeep.completed(done)
                self._delegate.completed(done)
            elif done.answer and self._electorate.decided(done.answer):
                self._voters_changed(now)

        if self._member.notes.stale:  # Some keys need a read repair.
            self._upkeep.wake(now)
            self.is_ahead |= self._proposer.is_alone
        elif self.is_ahead:
            self.is_ahead = not self._upkeep.has_repaired_all
        for peer in self._restores.count(now, has_changed=bool(self._acceptor.stored)):
            self._electorate.tell(peer)
        if self.is_disk_behind != (self._member.is_behind or self._is_passed_over):
            self.is_disk_behind = is_behind = not self.is_disk_behind
            # The flag is set immediately, but cleared only once the missed records are committed.
            self._member.effects.append(DiskBehind(is_behind, at_once=is_behind))

        self._member.state.reserved = self._ballots.reserved
        self._member.save()

        # Add the effects that were collected during the step.
        if self._member.abstains:
            self._electorate.tell_without_disk(self._know_abstention)
        for (peer, before_commit), requests in self._agreed.items():
            for start in range(0, len(requests), MESSAGES_PER_FRAME_MAX):
                batch = tuple(requests[start : start + MESSAGES_PER_FRAME_MAX])
                self._member.send(peer, Agreed(batch), before_commit)
        self._agreed.clear()
        if self._acceptor.stored:
            self._member.effects.append(Stored(tuple(self._acceptor.stored)))
            self._acceptor.stored.clear()
        if self._proposer.agreed_here:
            self._member.effects.append(OwnVote(Agreed(tuple(self._proposer.agreed_here))))
            self._proposer.agreed_here.clear()
        effects = self._member.effects
        self._member.effects = []
        effects += self._about_leases
        self._about_leases.clear()

        if self._member.abstains:  # No commit may come, so drop the messages that would need one.
            return [it for it in effects if it.at_once or not isinstance(it, Send)]
        # If the list of voters or the reserved ballots are not on disk yet, requests wait as well.
        return effects if self._member.may_ask else [_waiting(effect) for effect in effects]

    @property
    def _is_passed_over(self) -> bool:
        """Whether this voter abstains, while others go on changing values without it."""
        return bool(self._member.abstains and self.is_voter and self.voting_peers)

    def _sync_keys(self, event: RangeAsked) -> None:
        """Bring a range of keys up to date for a listing; if that is impossible, answer nothing."""
        if not event.limit:  # The caller has cancelled the request.
            self._listing.give_up(event.token)
        elif self._member.abstains:
            if self._proposer.can_survey:
                self._listing.ask(event, self._proposer.near)
        elif not self._proposer.is_alone or self._proposer.abstentions.must_look:
            self._listing.ask(event, self._proposer.near)
        elif not self._proposer.refuses_alone:
            # In a minority, this member already has all that its clients can get.
            self._member.effects.append(ChangeDone(event.token, None))

    # Messages ----------------------------------------------------------------------------

    def _receive(self, sender: NodeName, message: ValuesMessage, now: float) -> None:
        """Dispatch one message from a peer, or from this member's own acceptor."""
        if self._copying.unapplied:
            self._copying.apply()
        if type(message) not in _ROUTINE:
            self._end_rest(now)

        if sender in self._restores.held and not isinstance(message, _NEVER_HELD):
            # The check for a restored disk has not ended yet.
            self._restores.held[sender].append(message)
        elif self._member.abstains and self._needs_disk(message):
            pass
        elif self._guesses.is_apart and self._guesses.count and _asks_for_values(message):
            # Some expiry times here may be wrong. The peer asks again, and gets the values once
            # they are corrected.
            pass
        elif isinstance(message, _REQUESTS):
            self._vote(sender, message, now)
        elif isinstance(message, Agreed):
            self._proposer.agreed(sender, message, now)
        elif isinstance(message, RecordAnswer):
            self._proposer.answered(sender, message, now)
        elif isinstance(message, VotersState):
            self._voters_received(sender, message, now)
        elif isinstance(message, ValuesPart):
            assembled = self._joiners[sender].add(message) if sender in self._joiners else None
            if assembled is not None:
                self._receive(sender, assembled, now)
        elif isinstance(message, Records):
            self._records_received(sender, message, now)
        elif isinstance(message, DeletionsKnown):
            self._upkeep.deletions.answered(sender, message)
        elif isinstance(message, Lease):
            self._proposer.lease_granted(sender, message.request)
        elif isinstance(message, LeaseEnd):
            self._proposer.lease_ended(message.key)
        elif isinstance(message, _ABOUT_ABSTENTION):
            self._abstention_received(sender, message, now)
        elif message.voters == self._electorate.number and self._acceptor.is_voter:
            # The remaining requests are only for a voter that has the same list as their sender.
            self._answer(sender, message, now)

    def _needs_disk(self, message: ValuesMessage) -> bool:
        """Return whether this member has to ignore `message` while it abstains."""
        if isinstance(message, Records):
            # With a request number this is an answer; without one, it has the changes of a
            # minority.
            return not (message.request or self._abstention.takes_records)
        if isinstance(message, RecordsPull):
            return not self._member.is_vote_written
        return isinstance(
            message, (Prepare, Accept, LeaseAsk, DeletionsCheck, DeletionsKnown, Forget)
        )

    def _abstention_received(
        self, sender: NodeName, message: Abstention | DelegateAsk | DelegateAnswer, now: float
    ) -> None:
        if isinstance(message, DelegateAnswer):
            self._proposer.delegated(sender, message, now)
        elif isinstance(message, DelegateAsk):
            self._last_token -= 1
            self._delegate.start(self._last_token, sender, message, now)
        elif message.abstains:  # The sender has stopped voting.
            self._member.abstainers[sender] = message.takes_records
            self._copying.lost(sender)  # It may have accepted values without saying so.
            self._count_voters(now)
            self._proposer.lost(sender, now)
            self._proposer.ask_again(sender)
        else:  # The sender votes again.
            self._member.abstainers.pop(sender, None)
            self._count_voters(now)
            self._proposer.ask_again(sender)

    def _vote(self, sender: NodeName, asked: Prepare | Accept | Look, now: float) -> None:
        """Vote as an acceptor. A sender with another list of voters gets ours, and a refusal."""
        key = asked.key
        acceptor = self._acceptor
        if key in REGISTERS:
            self._end_rest(now)
        if asked.voters != self._member.state.number:
            self._electorate.tell(sender)
            refusal = RecordAnswer(asked.request, Vote.OTHER_VOTERS, ZERO, ZERO, None, ())
            self._member.send(sender, refusal)
        elif acceptor.votes_on(key):
            if type(asked) is Accept:
                self._ballots.observe(asked.ballot)
            reply = acceptor.vote(asked, now)
            # An answer waits for the commit, unless its record is on disk already, or this member
            # abstains and so cannot wait for its disk.
            before_commit = acceptor.is_written(key) or self._member.abstains != ""
            if reply is not None:
                self._member.send(sender, reply, before_commit)
                # A promise to a new writer ends the lease of the previous one.
                if reply.accepted != ZERO and type(asked) is Prepare and reply.vote is Vote.DONE:
                    self._end_lease(sender, key, reply.accepted)
            else:
                self._agreed[sender, before_commit].append(RequestNumber(asked.request))

    def _end_lease(self, sender: NodeName, key: ValueKey, accepted: Ballot) -> None:
        """Tell the last writer of `key`, if it has a lease from here, that `sender` will write."""
        writer = self._member.quorum.by_store.get(accepted.proposer, sender)
        has_lease = self._acceptor.lender.has_granted(accepted.proposer)
        if has_lease and writer not in (sender, self._name):
            self._about_leases.append(Send(writer, LeaseEnd(key)))

    def _answer(
        self, sender: NodeName, asked: RecordsPull | DeletionsCheck | Forget | LeaseAsk, now: float
    ) -> None:
        """Answer a request other than a vote, from a member with the same list of voters."""
        if isinstance(asked, LeaseAsk):
            if sender in self._member.unfit:  # Other writers would have to wait for it.
                return
            for store, name in self._member.quorum.by_store.items():
                if name == sender and self._acceptor.lender.grant(store, now):
                    self._about_leases.append(Send(sender, Lease(asked.request)))
        elif isinstance(asked, RecordsPull):
            # The answer may give the peer records that depend on a guessed clock.
            self._member.state.has_shared_guess |= bool(self._guesses.count)
            self._member.send(
                sender, self._copying.answer(asked), at_once=bool(self._member.abstains)
            )
        elif isinstance(asked, DeletionsCheck):
            keeps_all = self._needs_deletions(now)
            self._member.send(sender, self._upkeep.deletions.answer(asked, needs_all=keeps_all))
        elif not self._needs_deletions(now):  # The message is a `Forget`.
            for tombstone in asked.deletions:
                self._acceptor.forget(tombstone)

    def _needs_deletions(self, now: float) -> bool:
        """Return whether no tombstone may be removed for now.

        Older records may be on their way, and would revive their keys. Or this member's process was
        paused, and a tombstone may be the only evidence of whether a change that was under way then
        took effect.
        """
        is_copying = self._copying.is_busy or self._listing.is_busy
        return is_copying or self._proposer.needs_deletions(now)

    def _records_received(self, sender: NodeName, message: Records, now: float) -> None:
        """Handle records that `Listing` or `Copying` has requested, or that came unrequested."""
        if message.request > FIRST_REQUEST:
            self._listing.receive(sender, message)
        elif message.request:
            must_read_first = self._proposer.abstentions.must_look
            has_not_caught_up = self._member.is_behind or not self._member.state.is_whole
            # Copy at full speed while clients or this member's readiness depend on the result.
            is_urgent = self._may_lack or must_read_first or has_not_caught_up
            self._copying.receive(sender, message, now, is_hurried=is_urgent)
            if is_urgent or self._member.is_behind:
                self._continue_copying(now)
            if must_read_first:
                self._count_voters(now)
        # Unrequested records are the changes of a minority. Once there are voters, they are taken
        # only from a valid voter: another member may have changed a value whose tombstone is gone.
        elif not self._electorate.number or (
            self._acceptor.is_voter and sender in self._member.quorum.keepers
        ):
            for record in message.records:
                self._acceptor.learn(record)

    def _voters_received(self, sender: NodeName, peer_state: VotersState, now: float) -> None:
        """Handle a peer's state: check for restored disks, and adopt its list if that is later."""
        if self._restores.is_own_disk_restored(sender, peer_state):
            self._give_up_vote(sender, peer_state, now)
        if not self._restores.passes(sender, peer_state):
            # The sender's disk was restored. It will notice that too, and report a new store id.
            return
        # Writes make voters report their progress all the time, so keep that case cheap.
        if self._electorate.is_repeated(sender, peer_state) and not self._restores.held:
            self._exchange_progress(sender, peer_state)
            return

        self._end_rest(now)
        previous_state = self._electorate.peers.get(sender)
        if previous_state is None or previous_state.origin != peer_state.origin:
            self.clusters_seen += 1
        has_older_list = peer_state.number < self._electorate.number
        if self._electorate.receive(sender, peer_state):
            self._voters_changed(now)
        else:
            self._count_voters(now)
            if has_older_list:  # It may have refused requests, and now gets the later list.
                self._proposer.ask_again(sender)

        self._exchange_progress(sender, peer_state)
        self._release(now)
        self._continue_copying(now)

    def _exchange_progress(self, sender: NodeName, peer_state: VotersState) -> None:
        """Remember how far the sender's store has got, and send this member's progress if new."""
        self._restores.remember(sender, peer_state)
        if self._restores.catch_up(sender):
            self._electorate.tell(sender)

    def _release(self, now: float) -> None:
        """Handle the messages that were held back until the check for restored disks ended."""
        for sender, message in self._restores.release(now):
            self._receive(sender, message, now)

    def _give_up_vote(self, noticed_by: NodeName, peer_state: VotersState, now: float) -> None:
        """Continue as after the loss of the disk, because it was restored from a snapshot."""
        includes_memory = noticed_by in self._restores.met
        self._member.effects.append(
            DiskRestored(noticed_by, is_own=True, has_memory=includes_memory)
        )
        self._electorate.restored(peer_state)
        self._ballots.store = self._member.state.store
        self._proposer.give_up_all(now)
        self._may_lack = True
        self._voters_changed(now)

    # Voters ------------------------------------------------------------------------------

    def _voters_changed(self, now: float) -> None:
        self._end_rest(now)
        self.clusters_seen += 1
        # If this member has joined another cluster, its clock is unsettled from now on.
        self._guesses.use(self._guesses.frame)
        self._leases.clear()
        self._count_voters(now)
        self._acceptor.lender.voters_changed(now)
        self._proposer.voters_changed(now)
        self._copying.restart()
        self._continue_copying(now)

    def _count_voters(self, now: float) -> None:
        """Tell the proposer which voters it can reach, and how to work without a majority."""
        reachable = self._electorate.others()
        # If the same voters are reachable, keep the order that the proposer has measured.
        if set(reachable) != set(self._proposer.near):
            # Begin after this member's own name, so that not all members ask the same voter first.
            reachable.sort(key=lambda name: (name < self._name, name))
            self._proposer.near = reachable
        member = self._member
        if member.unfit or member.abstainers:
            self._proposer.near = sorted(self._proposer.near, key=self._sickness)

        self._may_lack |= self._electorate.may_miss_records
        lacks_votes = self._electorate.is_short_of_votes(now)
        is_in_minority = self._electorate.is_alone(now) or (lacks_votes and not self._is_strict)
        # A member that abstains gets only the changes of a minority, and only while connected.
        gets_all_changes = lacks_votes and self._abstention.takes_records and not self._has_gap
        if self._is_passed_over and not (gets_all_changes or member.is_behind):
            member.is_behind = True
            self._copying.restart()
        # A peer can copy this member's records, unless it abstains and says that it takes none.
        is_isolated = is_in_minority and not any(
            member.abstainers.get(peer, True) for peer in self._electorate.peers
        )
        member.notes.set_isolated(is_isolated=is_isolated)

        if member.abstains:
            mode = Abstentions(lacks_votes, is_read_only=True, delegates=self._delegates())
        elif is_in_minority:
            has_compared = self._copying.has_compared(member.abstainers.keys() & reachable)
            # If a majority is connected but cannot vote, its records may still be newer than ours.
            must_read_first = (
                not self._proposer.refuses_alone
                and len(reachable) + 1 >= member.quorum.needed
                and (member.is_behind or not has_compared)
            )
            mode = Abstentions(lacks_votes, must_look=must_read_first)
        else:
            # Too few votes are possible here only in strict mode, which then allows just reads.
            mode = Abstentions(lacks_votes, is_read_only=lacks_votes)
        self._proposer.set_abstentions(mode, is_alone=is_in_minority, now=now)

    def _sickness(self, name: NodeName) -> tuple[bool, bool]:
        """Return a sort key: healthy members first, then unfit ones, then those that abstain."""
        return name in self._member.abstainers, name in self._member.unfit

    def _delegates(self) -> tuple[NodeName, ...]:
        """Return the voters that could act for this member while it abstains, the best first.

        Witnesses, which only vote and are often far away, rank lower.
        """
        electorate = self._electorate
        candidates = electorate.voting_peers & self._know_abstention
        return tuple(
            sorted(candidates, key=lambda it: (self._sickness(it), it in electorate.witnesses, it))
        )

    def _consider_voters(self, now: float) -> None:
        """Check whether the list of voters ought to change, and if so propose the next one."""
        if now >= self._event_at + RESTS_AFTER_S and self._electorate.rest(now):
            return
        self._count_voters(now)
        if self._electorate.join_another():
            self._voters_changed(now)
        self._electorate.report_proven()
        tombstones_fit = self._member.notes.has_room_for_deletions
        self._electorate.note_absent(
            self._upkeep.deletions.unresponsive, now, has_room=tombstones_fit
        )
        next_voters = self._electorate.consider(now)
        if self._member.abstains:
            return  # It can use no ballot, and so cannot propose.
        if next_voters is not None and not self._proposer.is_busy(next_voters.register):
            self._proposer.founders = self._electorate.founders()
            change = self._electorate.choice(next_voters)
            self._list_token = self._start(now, next_voters.register, change)

    def _start(
        self, now: float, key: ValueKey, change: Change[Any], offered: Ballot | None = None
    ) -> int:
        """Start an internal change, which no client has asked for, and return its token."""
        self._last_token -= 1
        self._proposer.start(ChangeAsked(self._last_token, key, change, base=offered), now)
        return self._last_token

    # Upkeep ------------------------------------------------------------------------------

    def _continue_copying(self, now: float) -> None:
        """Continue to compare records with other voters; note when this member has caught up."""
        member = self._member
        lacks_votes = self._proposer.abstentions.is_short
        # A member that abstains can keep up only while the others have too few votes: they then
        # act as a minority, and send it their changes.
        may_catch_up = member.is_behind and lacks_votes and self._abstention.takes_records
        if not self._acceptor.is_voter or (member.abstains and not may_catch_up):
            return
        self._copying.pull_next(sorted(self._electorate.others(), key=self._sickness), now)
        if not self._copying.is_caught_up():
            return

        member.is_behind = self._has_gap = False
        if member.abstains:
            return
        self._may_lack = False
        if not self._member.state.is_whole:
            self._member.state.is_whole = True
            self._electorate.announce()

    def _maintain(self, now: float) -> None:
        """Run the periodic work on records: copying, expiry, repair and removal of tombstones."""
        self._continue_copying(now)
        if self._proposer.awaits_clock or self._proposer.abstentions.is_read_only:
            # Upkeep changes values, which is not possible now.
            self._upkeep.due_at = now + STEP_S
            return

        is_in_minority = self._proposer.is_alone
        # A member without a vote has to get rid of its records, which are stray; see `StrayState`.
        may_be_stray = not self._acceptor.is_voter
        may_clear = (
            may_be_stray and self._electorate.may_rely_on_others and not self._guesses.is_apart
        )
        has_cleared_strays = self._upkeep.run(now, is_alone=is_in_minority, may_clear=may_clear)
        if has_cleared_strays:
            self._member.is_behind = False
            self._electorate.cleared()
            if self._upkeep.taken or self._upkeep.refused:
                self._member.effects.append(StraysOffered(self._upkeep.taken, self._upkeep.refused))
                self._upkeep.taken = self._upkeep.refused = 0
            self._continue_copying(now)
        elif not self._electorate.has_all_voters or self._proposer.abstentions.is_short:
            # Not all voters can confirm tombstones now.
            self._upkeep.deletions.wait(now)
        elif not self._proposer.needs_deletions(now):
            self._upkeep.deletions.check(now)


def _asks_for_values(message: ValuesMessage) -> bool:
    if isinstance(message, (Accept, Look, Prepare)):
        return message.key not in REGISTERS
    return isinstance(message, RecordsPull)


def _waiting(effect: Effect) -> Effect:
    """Return `effect` with `at_once` cleared, if it is a message other than an `Abstention`."""
    if isinstance(effect, Send) and not isinstance(effect.message, Abstention):
        return Send(effect.peer, effect.message)
    return effect
