"""The state machine that replicates values, such as the keys of Redis clients, by CASPaxos.

A SET, for example, arrives as `ChangeAsked`. The `proposer` sends it to the `acceptor` of each
voter, and `ChangeDone` follows once a majority has stored it. `Agreement` dispatches events to
these parts, and saves their state before it returns effects; `events` describes how to drive it.

A member is *alone* if it reaches no majority, and *abstains* if it stops voting, as when its disk
fails. `is_whole` says that it has caught up with a majority. For *stray* records, see `state`.

A *step* is one call of `receive_all`, `handle_timer` or `abstain`; `_finished` collects its
effects. An effect that is `at_once` need not wait for the disk. The other parts are:

* `electorate` changes the list of voters, and `restores` detects disks restored from snapshots.
* `copying` catches up with other voters, and `listing` does so for keys that a client lists.
* `leases` allow local reads, and `Delegate` makes changes for members that abstain.
* `upkeep` expires values and removes tombstones (*deletions*).
* `guesses` corrects expiry times that were stored while the cluster's clock was unknown.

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
"""How long after the last event the background work may slow down to idle ticks (a *rest*). Reads
and writes are not such events: the work that they leave can wait for the next tick."""

_REQUESTS: Final = (Accept, Look, Prepare)
_ABOUT_ABSTENTION: Final = (Abstention, DelegateAsk, DelegateAnswer)
_NEVER_HELD: Final = (VotersState, ValuesPart, *_ABOUT_ABSTENTION)
_ROUTINE: Final = frozenset(
    (Prepare, Accept, Look, Agreed, RecordAnswer, LeaseAsk, Lease, LeaseEnd, VotersState)
)
"""The messages that reads and writes cause; they end a rest only if they concern the voters."""
_VOTING: Final = Abstention(abstains=False, takes_records=True)


class Agreement:
    """This member's part in the agreement on all values.

    Attributes:
        clusters_seen: grows whenever `related_peers` or `has_former_clock` may have changed.
        is_disk_behind: what the latest `DiskBehind` says.
    """

    clusters_seen = 0
    is_ahead = False
    """Whether this member may have changes of a minority that no majority has adopted yet."""
    _may_lack = True
    """Whether others may have agreed on keys that this member missed while it was away."""
    _has_gap = True
    """Whether a voter's stream has opened since this member last compared with a majority."""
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

        `mode` says what happens to changes when too few voters can be reached: "strict" refuses
        them, "available" applies them provisionally. With `is_flushed_late`, a power cut may undo
        commits; see `before_flush`. `is_behind` is what `DiskBehind` said last.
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
        self._joiners: dict[NodeName, MessageAssembler] = {}  # These reassemble large messages.
        self._agreed = defaultdict[tuple[NodeName, bool], list[RequestNumber]](list)
        """Requests that this member agrees to, answered together at the end of the step.

        They are grouped by the member that asked, and by whether the answer may be sent at once.
        """
        self._about_leases: list[Effect] = []
        """Messages about leases, sent after all answers.

        A member that is told of the end of a lease has relied on some of those answers.
        """
        self._last_token = self._list_token = 0
        """The last internal change's token, and that of the last list change; they count down."""

    @property
    def is_in_sync(self) -> bool:
        """Whether this member has caught up as a voter, or has no vote as the list is full."""
        return self._member.state.is_whole if self._acceptor.is_voter else self._electorate.is_full

    @property
    def is_voter(self) -> bool:
        return self._acceptor.is_voter

    @property
    def has_all(self) -> bool:
        """Whether this member has a record of every key; without a vote it does not need them.

        A member that is alone has everything that its clients can get.
        """
        if self._guesses.is_correcting:
            return False
        is_up_to_date = self._proposer.is_alone or not self._may_lack
        return self.is_voter and self._member.state.is_whole and is_up_to_date

    @property
    def lacks(self) -> str:
        """What is missing before others may rely on this member; empty if nothing is."""
        if self._guesses.is_correcting:
            return "correcting the expiry times of values"
        if self._proposer.is_alone or self.has_all or (self.is_in_sync and not self.is_voter):
            return ""
        if self._member.state.has_restored_records:
            return "replacing the values of a restored disk"
        return "fetching missing values" if self.is_voter else "waiting to become a voter"

    @property
    def is_alone(self) -> bool:
        """Whether too few voters can be reached, so that a majority may have newer values."""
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
        """Whether this member abstains, or is unfit and so may be about to abstain."""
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
        """Whether `voters` depends on nothing that has yet to reach the disk."""
        return self._member.is_vote_written

    def should_abstain(self, *, is_disk_hung: bool) -> bool:
        """Return whether clients fare better if this member abstains, although it could vote."""
        member = self._member
        electorate = self._electorate
        if self._name not in member.unfit:
            return False
        if not set(self._delegates()) - member.unfit - electorate.witnesses:
            return False
        if len(electorate.voting_peers) >= member.quorum.needed:
            return is_disk_hung or bool(member.abstains)
        if not (is_disk_hung or electorate.has_all_voters):
            return False  # This side of a partition has to remain the majority.
        # A newcomer needs this member's vote to get its own, and a member of 0.4 would just wait.
        are_all_voters = electorate.peers.keys() <= self._know_abstention & electorate.proven.proven
        return are_all_voters and not self._is_strict

    def abstain(self, reason: str, now: float, *, takes_records: bool = True) -> list[Effect]:
        """Stop voting on changes for a `reason` that clients may see; vote again if it is empty.

        Before a member begins to abstain, the caller drops the messages that wait for its disk,
        except `LeaseEnd`. While it abstains, no message or answer waits for the disk.
        """
        member = self._member
        said = Abstention(bool(reason), takes_records)
        member.abstains = reason
        self._event_at = now
        if said == self._abstention:
            return []
        self._abstention = said
        for peer in sorted(self._know_abstention):
            member.send(peer, said, at_once=True)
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
        """This member's cluster and those it descends from; empty if it would join any."""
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
        """The time that the store has; None if it is new, or from a release up to 0.4.0."""
        return self._member.state.time

    @property
    def has_former_clock(self) -> bool:
        """Whether this member has joined another cluster, and needs that cluster's clock."""
        return self._member.state.has_former_clock

    @property
    def undo_notes(self) -> int:
        """The number of records in the store that are not values; see `guesses`."""
        return self._guesses.count

    def related_peers(self) -> dict[NodeName, bool]:
        """Return for each peer that has sent its state whether it is of this member's cluster."""
        return self._electorate.related_peers()

    def use_time(self, frame: TimeFrame, time: StoredTime, steps: Iterable[ClockStep]) -> None:
        """Store the time with the records; the next event has to be a `WallClock`."""
        self._member.state.time = time
        self._guesses.use(frame, steps)
        self._member.save()

    def delete_hidden(self, key: bytes, now: float) -> None:
        """Delete a value for good that has expired only by a guess; call this between steps."""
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
        """Whether `leased` has made `handle_timer` due, to renew the lease that it has used."""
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
        """Run the background work often for a while, because something unusual has happened."""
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
            self._forget_abstention(event.peer)
            if event.knows_abstention:
                self._know_abstention.add(event.peer)
                if self._member.abstains:
                    self._member.send(event.peer, self._abstention, at_once=True)
            self._electorate.connected(event.peer)
            self._count_voters(now)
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
                self._leases.clear()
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
        else:
            self._restores.live = event.live
            self._electorate.members_changed(event, now)
            self._count_voters(now)

    def _forget_abstention(self, peer: NodeName) -> None:
        self._know_abstention.discard(peer)
        self._member.abstainers.pop(peer, None)
        self._delegate.lost(peer)

    def _follow_guesses(self, now: float) -> None:
        """Pause the attempts while the clock is unsettled, and afterwards catch up."""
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
        while self._proposer.completed:
            done = self._proposer.completed.pop()
            if done.token != self._list_token:
                self._upkeep.completed(done)
                self._delegate.completed(done)
            elif done.answer and self._electorate.decided(done.answer):
                self._voters_changed(now)
        if self._member.notes.stale:
            self._upkeep.wake(now)
            self.is_ahead |= self._proposer.is_alone
        elif self.is_ahead:
            self.is_ahead = not self._upkeep.has_repaired_all
        for peer in self._restores.count(now, has_changed=bool(self._acceptor.stored)):
            self._electorate.tell(peer)
        if self.is_disk_behind != (self._member.is_behind or self._is_passed_over):
            self.is_disk_behind = is_behind = not self.is_disk_behind
            self._member.effects.append(DiskBehind(is_behind, at_once=is_behind))
        self._member.state.reserved = self._ballots.reserved
        self._member.save()
        if self._member.abstains:
            self._electorate.tell_without_disk(self._know_abstention)
        for (peer, at_once), requests in self._agreed.items():
            for start in range(0, len(requests), MESSAGES_PER_FRAME_MAX):
                told = tuple(requests[start : start + MESSAGES_PER_FRAME_MAX])
                self._member.send(peer, Agreed(told), at_once)
        self._agreed.clear()
        if self._acceptor.stored:
            self._member.effects.append(Stored(tuple(self._acceptor.stored)))
            self._acceptor.stored.clear()
        if self._proposer.agreed_here:
            self._member.effects.append(OwnVote(Agreed(tuple(self._proposer.agreed_here))))
            self._proposer.agreed_here.clear()
        out = self._member.effects
        self._member.effects = []
        out += self._about_leases
        self._about_leases.clear()
        if self._member.abstains:
            return [each for each in out if each.at_once or not isinstance(each, Send)]
        return out if self._member.may_ask else [_waiting(effect) for effect in out]

    @property
    def _is_passed_over(self) -> bool:
        """Whether this voter abstains, while others go on changing values without it."""
        return bool(self._member.abstains and self.is_voter and self.voting_peers)

    def _sync_keys(self, event: RangeAsked) -> None:
        if not event.limit:
            self._listing.give_up(event.token)
        elif self._member.abstains:
            if self._proposer.can_survey:
                self._listing.ask(event, self._proposer.near)
        elif not self._proposer.is_alone or self._proposer.abstentions.must_look:
            self._listing.ask(event, self._proposer.near)
        elif not self._proposer.refuses_alone:  # It has all that its clients can get.
            self._member.effects.append(ChangeDone(event.token, None))

    # Messages ----------------------------------------------------------------------------

    def _receive(self, sender: NodeName, message: ValuesMessage, now: float) -> None:
        if self._copying.unapplied:
            self._copying.apply()
        if type(message) not in _ROUTINE:
            self._end_rest(now)
        if sender in self._restores.held and not isinstance(message, _NEVER_HELD):
            self._restores.held[sender].append(message)
        elif self._member.abstains and self._needs_disk(message):
            pass
        elif self._guesses.is_apart and self._guesses.count and _asks_for_values(message):
            pass  # They may be wrong. The peer asks again, and gets them once they are corrected.
        elif isinstance(message, _REQUESTS):
            self._vote(sender, message, now)
        elif isinstance(message, Agreed):
            self._proposer.agreed(sender, message, now)
        elif isinstance(message, RecordAnswer):
            self._proposer.answered(sender, message, now)
        elif isinstance(message, VotersState):
            self._voters_received(sender, message, now)
        elif isinstance(message, ValuesPart):
            whole = self._joiners[sender].add(message) if sender in self._joiners else None
            if whole is not None:
                self._receive(sender, whole, now)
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
            self._answer(sender, message, now)

    def _needs_disk(self, message: ValuesMessage) -> bool:
        """Return whether this member has to ignore `message` while it abstains."""
        if isinstance(message, Records):
            return not (message.request or self._abstention.takes_records)
        if isinstance(message, RecordsPull):
            return not self._member.is_vote_written
        return isinstance(
            message, (Prepare, Accept, LeaseAsk, DeletionsCheck, DeletionsKnown, Forget)
        )

    def _abstention_received(
        self, sender: NodeName, told: Abstention | DelegateAsk | DelegateAnswer, now: float
    ) -> None:
        if isinstance(told, DelegateAnswer):
            self._proposer.delegated(sender, told, now)
        elif isinstance(told, DelegateAsk):
            self._last_token -= 1
            self._delegate.start(self._last_token, sender, told, now)
        elif told.abstains:
            self._member.abstainers[sender] = told.takes_records
            self._copying.lost(sender)  # It may have accepted values without saying so.
            self._count_voters(now)
            self._proposer.lost(sender, now)
            self._proposer.ask_again(sender)
        else:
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
            answer = RecordAnswer(asked.request, Vote.OTHER_VOTERS, ZERO, ZERO, None, ())
            self._member.send(sender, answer)
        elif acceptor.votes_on(key):
            if type(asked) is Accept:
                self._ballots.observe(asked.ballot)
            said = acceptor.vote(asked, now)
            at_once = acceptor.is_written(key) or self._member.abstains != ""
            if said is not None:
                self._member.send(sender, said, at_once)
                if said.accepted != ZERO and type(asked) is Prepare and said.vote is Vote.DONE:
                    self._end_lease(sender, key, said.accepted)
            else:
                self._agreed[sender, at_once].append(RequestNumber(asked.request))

    def _end_lease(self, sender: NodeName, key: ValueKey, accepted: Ballot) -> None:
        """Tell the last writer of `key`, if it has a lease from here, that `sender` will write."""
        writer = self._member.quorum.by_store.get(accepted.proposer, sender)
        is_lent = self._acceptor.lender.has_granted(accepted.proposer)
        if is_lent and writer not in (sender, self._name):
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
            self._member.state.has_shared_guess |= bool(self._guesses.count)
            self._member.send(sender, self._copying.answer(asked), bool(self._member.abstains))
        elif isinstance(asked, DeletionsCheck):
            needs_all = self._needs_deletions(now)
            self._member.send(sender, self._upkeep.deletions.answer(asked, needs_all=needs_all))
        elif not self._needs_deletions(now):
            for deletion in asked.deletions:
                self._acceptor.forget(deletion)

    def _needs_deletions(self, now: float) -> bool:
        """Return whether all deletions have to be remembered for now.

        Older records may be on their way. Or this member's process was paused, and the record of a
        deletion may be the only evidence of whether a change that was under way then took effect.
        """
        is_copying = self._copying.is_busy or self._listing.is_busy
        return is_copying or self._proposer.needs_deletions(now)

    def _records_received(self, sender: NodeName, told: Records, now: float) -> None:
        """Handle records that `Listing` or `Copying` has requested, or that came unrequested."""
        if told.request > FIRST_REQUEST:
            self._listing.receive(sender, told)
        elif told.request:
            must_look = self._proposer.abstentions.must_look
            is_lacking = self._member.is_behind or not self._member.state.is_whole
            is_hurried = self._may_lack or must_look or is_lacking
            self._copying.receive(sender, told, now, is_hurried=is_hurried)
            if is_hurried or self._member.is_behind:
                self._continue_copying(now)
            if must_look:
                self._count_voters(now)
        elif not self._electorate.number or (
            # Any other member may have changed a value whose deletion is forgotten.
            self._acceptor.is_voter and sender in self._member.quorum.keepers
        ):
            for record in told.records:
                self._acceptor.learn(record)

    def _voters_received(self, sender: NodeName, said: VotersState, now: float) -> None:
        if self._restores.is_own_disk_restored(sender, said):
            self._give_up_vote(sender, said, now)
        if not self._restores.passes(sender, said):
            return  # The sender makes the same comparison, and then reports another store.
        if self._electorate.is_repeated(sender, said) and not self._restores.held:
            self._exchange_progress(sender, said)
            return
        self._end_rest(now)
        known = self._electorate.peers.get(sender)
        self.clusters_seen += known is None or known.origin != said.origin
        is_behind = said.number < self._electorate.number
        if self._electorate.receive(sender, said):
            self._voters_changed(now)
        else:
            self._count_voters(now)
            if is_behind:
                self._proposer.ask_again(sender)
        self._exchange_progress(sender, said)
        self._release(now)
        self._continue_copying(now)

    def _exchange_progress(self, sender: NodeName, said: VotersState) -> None:
        self._restores.remember(sender, said)
        if self._restores.catch_up(sender):
            self._electorate.tell(sender)

    def _release(self, now: float) -> None:
        """Handle the messages that have waited for the comparison of the stores."""
        for sender, message in self._restores.release(now):
            self._receive(sender, message, now)

    def _give_up_vote(self, noticed_by: NodeName, said: VotersState, now: float) -> None:
        """Continue as after the loss of the disk, because it was restored from a snapshot."""
        has_memory = noticed_by in self._restores.met
        self._member.effects.append(DiskRestored(noticed_by, is_own=True, has_memory=has_memory))
        self._electorate.restored(said)
        self._ballots.store = self._member.state.store
        self._proposer.give_up_all(now)
        self._may_lack = True
        self._voters_changed(now)

    # Voters ------------------------------------------------------------------------------

    def _voters_changed(self, now: float) -> None:
        self._end_rest(now)
        self.clusters_seen += 1
        self._guesses.use(self._guesses.frame)
        self._leases.clear()
        self._count_voters(now)
        self._acceptor.lender.voters_changed(now)
        self._proposer.voters_changed(now)
        self._copying.restart()
        self._continue_copying(now)

    def _count_voters(self, now: float) -> None:
        """Tell the proposer which voters it can reach, and whether it is alone or read-only."""
        others = self._electorate.others()
        if set(others) != set(self._proposer.near):  # Else keep the proposer's better order.
            others.sort(key=lambda name: (name < self._name, name))  # Not all ask the same one.
            self._proposer.near = others
        member = self._member
        if member.unfit or member.abstainers:
            self._proposer.near = sorted(self._proposer.near, key=self._sickness)
        self._may_lack |= self._electorate.may_miss_records
        is_short = self._electorate.is_short_of_votes(now)
        is_alone = self._electorate.is_alone(now) or (is_short and not self._is_strict)
        # A member that abstains gets only the changes of a minority, and only while connected.
        gets_all = is_short and self._abstention.takes_records and not self._has_gap
        if self._is_passed_over and not (gets_all or member.is_behind):
            member.is_behind = True
            self._copying.restart()
        is_isolated = is_alone and not any(
            member.abstainers.get(peer, True) for peer in self._electorate.peers
        )
        member.notes.set_isolated(is_isolated=is_isolated)
        if member.abstains:
            state = Abstentions(is_short, is_read_only=True, delegates=self._delegates())
        elif is_alone:
            has_compared = self._copying.has_compared(member.abstainers.keys() & others)
            # If a majority is connected but cannot vote, its records may still be newer than ours.
            must_look = (
                not self._proposer.refuses_alone
                and len(others) + 1 >= member.quorum.needed
                and (member.is_behind or not has_compared)
            )
            state = Abstentions(is_short, must_look=must_look)
        else:
            state = Abstentions(is_short, is_read_only=is_short)
        self._proposer.set_abstentions(state, is_alone=is_alone, now=now)

    def _sickness(self, name: NodeName) -> tuple[bool, bool]:
        """Return a sort key: healthy members first, then unfit ones, then those that abstain."""
        return name in self._member.abstainers, name in self._member.unfit

    def _delegates(self) -> tuple[NodeName, ...]:
        """Return the voters that could act for this member; witnesses, often far, rank lower."""
        electorate = self._electorate
        able = electorate.voting_peers & self._know_abstention
        return tuple(
            sorted(able, key=lambda it: (self._sickness(it), it in electorate.witnesses, it))
        )

    def _consider_voters(self, now: float) -> None:
        if now >= self._event_at + RESTS_AFTER_S and self._electorate.rest(now):
            return
        self._count_voters(now)
        if self._electorate.join_another():
            self._voters_changed(now)
        self._electorate.report_proven()
        has_room = self._member.notes.has_room_for_deletions
        self._electorate.note_absent(self._upkeep.deletions.unresponsive, now, has_room=has_room)
        following = self._electorate.consider(now)
        if self._member.abstains:
            return
        if following is not None and not self._proposer.is_busy(following.register):
            self._proposer.founders = self._electorate.founders()
            choice = self._electorate.choice(following)
            self._list_token = self._start(now, following.register, choice)

    def _start(
        self, now: float, key: ValueKey, change: Change[Any], base: Ballot | None = None
    ) -> int:
        """Start a change on behalf of the state machine itself, and return its token."""
        self._last_token -= 1
        self._proposer.start(ChangeAsked(self._last_token, key, change, base=base), now)
        return self._last_token

    # Upkeep ------------------------------------------------------------------------------

    def _continue_copying(self, now: float) -> None:
        """Compare records with the next voter; announce it once a majority is compared."""
        member = self._member
        is_short = self._proposer.abstentions.is_short
        may_catch_up = member.is_behind and is_short and self._abstention.takes_records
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
        self._continue_copying(now)
        if self._proposer.awaits_clock or self._proposer.abstentions.is_read_only:
            self._upkeep.due_at = now + STEP_S
            return
        is_alone = self._proposer.is_alone
        may_be_stray = not self._acceptor.is_voter
        may_clear = (
            may_be_stray and self._electorate.may_rely_on_others and not self._guesses.is_apart
        )
        if self._upkeep.run(now, is_alone=is_alone, may_clear=may_clear):
            self._member.is_behind = False
            self._electorate.cleared()
            if self._upkeep.taken or self._upkeep.refused:
                self._member.effects.append(StraysOffered(self._upkeep.taken, self._upkeep.refused))
                self._upkeep.taken = self._upkeep.refused = 0
            self._continue_copying(now)
        elif not self._electorate.has_all_voters or self._proposer.abstentions.is_short:
            self._upkeep.deletions.wait(now)
        elif not self._proposer.needs_deletions(now):
            self._upkeep.deletions.check(now)


def _asks_for_values(message: ValuesMessage) -> bool:
    if isinstance(message, (Accept, Look, Prepare)):
        return message.key not in REGISTERS
    return isinstance(message, RecordsPull)


def _waiting(effect: Effect) -> Effect:
    """Return `effect` as one that is carried out only once everything stored so far is on disk."""
    if isinstance(effect, Send) and not isinstance(effect.message, Abstention):
        return Send(effect.peer, effect.message)
    return effect
