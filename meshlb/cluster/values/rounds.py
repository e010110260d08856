"""Runs the consensus on the replicated key-value store in the member's loop, with its disk.

A `SET` needs a majority of the voters. The consensus protocol for that (CASPaxos) is a state
machine without I/O, in `core.consensus.agreement`. `ValueRounds` runs that machine in
`meshlb.cluster.member_loop`, and holds the commands that wait for it.

A command goes from `submit` into a queue of events, which the loop's next round handles. In
each round, the loop calls `decide` (run the consensus), `commit` (write the store), `send_to_peers`
and `answer_clients`.

Messages that depend on records of this node are sent once these records are on disk. A thread waits
for the disk while rounds continue; everything that those rounds store meanwhile is written by the
next commit, however much it is. Messages that depend on the disks of others are sent at once.

While the disk accepts no writes, this member abstains: it does not vote, other members read and
write for its clients, and it tries the disk again every second. The same happens if the disk is so
slow that too much waits for it, or if the consensus finds that others would wait for this member.

Spec: protocol/spec/values.md.
"""

__lazy_modules__ = ["meshlb.core.consensus.agreement", "meshlb.store.values.lmdb_values"]

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import structlog
import trio

from meshlb.cluster.member_loop import DONE, FAILED, FLUSHING, Commit, Machine, MemberLoop
from meshlb.cluster.membership.member_changes import RemovedVoters
from meshlb.cluster.pins.interfaces import Streams
from meshlb.cluster.values.disk_sensor import HUNG_S, DiskSensor
from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame
from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    DiskBehind,
    DiskRestored,
    Effect,
    Event,
    KeyExpired,
    KeysStored,
    ListedKeys,
    OwnVote,
    PeerBarred,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    Send,
    VotersChanged,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.state import OUTDATED
from meshlb.errors import (
    StoreError,
    ValuesError,
)
from meshlb.hooks import Notification
from meshlb.logs.bugs import report_bug
from meshlb.model import NodeName
from meshlb.net.containment import Contained
from meshlb.net.job_thread import JobThread
from meshlb.store.values.lmdb_values import LmdbValues
from meshlb.wire.values import LeaseEnd

EVENTS_PER_ROUND_MAX: Final = 64
"""The number of events that one round handles; the next round handles the others, after other tasks
have had a chance to run. This many take some milliseconds, and a commit of a single client can
bring hundreds.
"""

BATCH_COMMANDS_MIN: Final = 8
BATCH_DELAY_PER_COMMAND_S: Final = 0.000_25
BATCH_DELAY_S_MAX: Final = 0.005
"""Batching under load, which saves CPU: each round sends a frame to every member and wakes it up.

While a flush runs and at least `BATCH_COMMANDS_MIN` commands wait, the next round is delayed by
`BATCH_DELAY_PER_COMMAND_S` per command, at most `BATCH_DELAY_S_MAX`. A write takes two or three
rounds, so the delays cost at most 0.75 ms per write. That permits over 1,000 writes a second; a
node's CPU is the tighter limit."""

HAND_OVER_POLL_S: Final = 0.01
"""How often a node that shuts down checks whether its partner has got the casting vote."""

DISK_RETRY_S: Final = 1.0
"""The time between two attempts to write to a disk that has failed."""

WALL_CLOCK_EVERY_S: Final = 1.0
"""How often the consensus machine, which reads no clock itself, is given the time."""

SUSPENDED_AFTER_S: Final = 1.5
"""The gap between two rounds that shows that the process was suspended. Normally there is a round
at least every second.
"""

LAG_CHECK_EVERY_S: Final = 0.1
"""How often there is a round while commands wait, so that this process notices when it lags."""

LAG_S_MIN: Final = 0.02
"""The delay of a round above which it is reported as lag; less is an event loop's normal jitter."""

RESUME_DELAY_S: Final = 0.25
"""How long the next round waits for signs of life from clients after this process was suspended.

A client that has left meanwhile may have retried elsewhere, so its queued writes are refused; see
`meshlb.redis.clients.liveness`."""

UNCOMMITTED_EFFECTS_MAX: Final = 65_536
UNWRITTEN_BYTES_MAX: Final = 128 * 1024 * 1024
"""The limits on what may wait for the disk: the number of effects plus their changed keys, and the
bytes of values. Beyond them the node acts as if the disk were full.
"""

SLOW_COMMIT_S: Final = 1.0
"""The duration from which a commit is logged as slow."""

_log = structlog.get_logger("meshlb.values")


class PendingCommand(ChangeRequested):
    """A client's change that waits for the consensus."""

    @abstractmethod
    def complete(self, answer: Any) -> None:
        """Pass the answer or the error to the client."""


class ValueRounds(Machine[Effect]):
    """The consensus machine's lane in the member's loop.

    Attributes:
        consensus: the consensus state machine.
        store: the records on disk.
        clock: reads the monotonic clock of the loop.
        clock_ms: reads the cluster's calendar time, in milliseconds since 1970.
        frame: how that calendar time relates to the clock of stored expiry times.
        degraded: why the disk accepts no writes; None if it does.
        disk_sensor: measures how long flushes take.
        on_stored: called with each key whose record here has changed.
        on_expired: called with each key whose value has expired; only one member of the cluster is
            notified.
        on_voters: called with the voters whenever they change.
        on_cluster_changed: called when this member or a peer may have joined another cluster,
            before any peer is told.
        turns_clients_away: whether clients should use other nodes, as this one refuses their keys.
        on_turning_away: called with `turns_clients_away` whenever that changes.
        memory_restored: set once this process turns out to have been resumed from a snapshot of the
            machine that included its memory.
    """

    _was_ahead: bool | None = None
    """The last value passed to `on_ahead`; None before the first round."""

    replaces_deadlines = True  # Each `next_deadline` cancels the loop's previous timer.

    listed_keys: tuple[trio.lowlevel.Task, ListedKeys] | None = None
    """The result of the latest `sync_keys` while this member abstains, with the task that called
    it. Such a member stores nothing, so that task's next `keys` answers from here. The next round
    clears it.
    """
    _reported_voters: VotersProven | None = None
    """The voters that were last passed to `on_voters` while this member abstains."""

    def __init__(
        self,
        machine: Agreement,
        store: LmdbValues,
        *,
        streams: Streams,
        loop: MemberLoop,
        thread: JobThread[Any],
        wall_ms: Callable[[], int],
        on_behind: Callable[[bool], None],
        on_ahead: Callable[[bool], None],
    ) -> None:
        """Store the dependencies; nothing happens before `run` or `begin`.

        Args:
            machine: the consensus state machine; its records are in `store`.
            store: the records on disk; the caller closes it.
            streams: the streams to the other members.
            loop: the loop of the member; the caller runs it.
            thread: waits for the disk, if the store is flushed with each commit.
            wall_ms: reads the cluster's calendar time, in milliseconds since 1970.
            on_behind: called with whether this member is behind, that is, its disk may lack
                acknowledged writes. The flag is to be saved for the next start.
            on_ahead: called with whether this member is ahead, whenever that changes: it may
                have writes that were made in a minority, and that no majority has adopted yet.
        """
        self.consensus = machine
        self.store = store
        self._streams = streams
        self._thread = thread
        self.clock_ms = wall_ms
        self.clock = loop.now
        self._lane = loop.add(self)
        """Schedules the rounds of this object in the member's loop."""
        self._removed_voters = RemovedVoters()
        """Warns if a voter that an operator has removed votes again."""
        self.frame = TimeFrame()
        self.degraded: str | None = None
        self.disk_sensor = DiskSensor(self.clock)
        self.on_stored: Notification[bytes] = Notification()
        self.on_expired: Notification[bytes] = Notification()
        self.on_voters: Notification[VotersProven] = Notification()
        self.on_cluster_changed: Notification[()] = Notification()
        self.turns_clients_away = False
        self.on_turning_away: Notification[bool] = Notification()
        self._on_behind = on_behind
        self._on_ahead = on_ahead
        self.memory_restored = trio.Event()
        self._events: list[Event] = []
        """The events that wait for the next round."""
        self.queued_tokens: dict[bytes, int] = {}
        """For each key, the token of its last command in `_events`, which a local read must not
        overtake.
        """
        self._uncommitted_count = 0
        """The number of effects that wait for the next commit, plus the changed keys in them."""
        self._flushing_since: float | None = None
        """When the flush that is under way began; None if there is none."""
        self.pending_commands: dict[int, PendingCommand] = {}
        """The commands that have not been answered yet, by token."""
        self.pending_listings: dict[int, Callable[[Any], None]] = {}
        """The callbacks of the calls of `sync_keys` and `peek_with_peers`, by token."""
        self.is_running = False
        self.now = self.clock()
        """When the latest round started."""
        self.stalled_s = 0.0
        """The total time for which this process was suspended or late, as of the latest round."""
        self._resume_at = -math.inf
        """When the next round may start after a suspension."""
        self._disk_retry_at = -math.inf
        """When a failed disk is tried again."""
        self.last_without_majority_at = -math.inf
        """When this member last reached too few voters for a majority."""
        self._next_wall_clock_at = self._next_lag_check_at = -math.inf
        """When the consensus is next given the time, and when a round next checks for lag."""
        self._consensus_due_at = math.inf
        """The next deadline of the consensus machine, cached because only a round changes it."""

    def submit(self, command: PendingCommand) -> None:
        """Queue a command, and hold it until the consensus answers."""
        self.queued_tokens[command.key] = command.token
        self.pending_commands[command.token] = command
        self.receive(command)

    def wake(self) -> None:
        """Have a round run soon."""
        self._lane.wake()

    def begin_leaving(self, *, after_s: float = 0.0) -> None:
        """Begin to pass the casting vote of a pair on, because this process is ending.

        The vote stays here if the other node begins to stop too within `after_s`.
        """
        self.consensus.begin_leaving(self.clock(), after_s=after_s)
        self._lane.wake()

    async def wait_until_handed_over(self) -> None:
        """Wait after `begin_leaving` until the partner has the casting vote, or cannot take it."""
        while self.consensus.is_handing_over:  # noqa: ASYNC110 - an event would cost each round
            await trio.sleep(HAND_OVER_POLL_S)

    def give_up_voter(self, name: NodeName) -> None:
        """Take away the vote of member `name`, which according to an operator will not return."""
        self._removed_voters.on_removed(name)
        self.consensus.give_up_voter(name, self.clock())
        self._lane.wake()

    # Start and end -----------------------------------------------------------------------

    def begin(self) -> None:
        """Start to handle events; the caller runs the disk thread, and finally calls `stop`."""
        self.is_running = True
        self.now = self.clock()
        self._lane.wake()

    async def run(self) -> None:
        """Take part in the consensus, and run the thread that flushes the disk, until cancelled."""
        self.begin()
        async with trio.open_nursery() as nursery:
            if self.store.is_durable:
                nursery.start_soon(self._thread.run)
            try:
                await trio.sleep_forever()
            finally:
                self.stop()

    def close(self) -> None:
        """Make the store finish writing; call this after `run`, or instead of it."""
        self.stop()
        self._thread.finish()

    def stop(self) -> None:
        """Stop taking part in the consensus, as the store is about to be closed."""
        self.is_running = False
        self._events.clear()

    # Rounds ------------------------------------------------------------------------------

    def receive(self, event: Event) -> None:
        """Queue an event for the consensus machine, and have a round run soon.

        Late votes of the slower voters are dropped, as nothing waits for them.
        """
        if not (type(event) is PeerMessages and self.consensus.are_late_votes(event.messages)):
            self._events.append(event)
            self._lane.wake()

    def use_time(self, frame: TimeFrame, time: StoredTime, steps: Iterable[ClockStep]) -> None:
        """Follow a change of the cluster's time, and store it with the next commit."""
        self.frame = frame
        self.consensus.set_time(frame, time, steps)
        # Queued readings of the old time are out of date, and the new one has to come first.
        other_events = (event for event in self._events if type(event) is not WallClock)
        self._events = [self.wall_clock_event(), *other_events]
        self._lane.wake()

    def wall_clock_event(self) -> WallClock:
        """Return an event with the cluster's clock, as the consensus reads no clock itself."""
        return WallClock(self.clock_ms() + self.frame.offset_ms, self.clock())

    def next_deadline(self) -> float:
        """Return when a round is due even without events; infinity for never."""
        if not self.is_running:
            return math.inf
        # No round runs right after a suspension; see `RESUME_DELAY_S`.
        if self.now < self._resume_at:
            return self._resume_at

        due = self._consensus_due_at
        if self.degraded is not None and self._disk_retry_at > self.now:
            due = min(due, self._disk_retry_at)

        # Lag only has to be measured while a client waits, because it extends that client's limit.
        if not (self.pending_commands or self.pending_listings):
            self._next_lag_check_at = -math.inf
            return min(due, self._next_wall_clock_at)
        if self._next_lag_check_at <= self.now:
            self._next_lag_check_at = self.now + LAG_CHECK_EVERY_S
        return min(due, self._next_wall_clock_at, self._next_lag_check_at)

    def account_for_lag(self, now: float, late_s: float = 0.0) -> float:
        """Extend all time limits if this process was suspended or is late; return `now`.

        `late_s` is by how much the current round has missed its deadline.
        """
        previous_round_at = self.now
        lag_s = min(late_s, now - self.now)
        gap_s = now - previous_round_at
        self.now = now

        # The machine has to learn of a delay before any event that arrived during it.
        if gap_s > SUSPENDED_AFTER_S:
            # Count a little of the gap as normal time, so that time limits are eventually reached.
            gap_s -= LAG_CHECK_EVERY_S
            self.stalled_s += gap_s
            self._events.insert(0, ProcessPaused(gap_s))
            # Do not wait twice in a row, or a process starved of CPU would never get a round.
            if previous_round_at >= self._resume_at:
                self._resume_at = now + RESUME_DELAY_S
                self._lane.wake_at(self._resume_at)
        elif lag_s > LAG_S_MIN:
            self.stalled_s += lag_s
            self._events.insert(0, ProcessLagged(lag_s))
        return now

    def decide(self, now: float, late_s: float) -> tuple[list[Effect], list[Effect]] | None:
        """Run the consensus machine on the queued events, and on its timers.

        Return the effects to carry out at once, and those that wait for the commit; or None to skip
        this round.
        """
        if not self.is_running:
            return None
        if self.account_for_lag(now, late_s) < self._resume_at:
            return None  # This process was just suspended; see `RESUME_DELAY_S`.
        if now >= self._next_wall_clock_at:
            self._next_wall_clock_at = next_tick(now, WALL_CLOCK_EVERY_S)
            self._events.append(self.wall_clock_event())
        self.listed_keys = None

        # Take the events for this round from the queue.
        machine = self.consensus
        events = self._events
        if len(events) <= EVENTS_PER_ROUND_MAX:
            self._events = []
            self.queued_tokens.clear()
        else:
            events = events[:EVENTS_PER_ROUND_MAX]
            del self._events[:EVENTS_PER_ROUND_MAX]
            for event in events:
                if (
                    isinstance(event, ChangeRequested)
                    and self.queued_tokens.get(event.key) == event.token
                ):
                    del self.queued_tokens[event.key]

        if machine.is_in_minority:
            self.last_without_majority_at = now
        previous_clusters_seen = machine.cluster_change_count
        # `is_sick`: this member abstains, or may be slow and so may be about to.
        effects = (
            self._update_abstention(now) if self.degraded is not None or machine.is_sick else []
        )
        if events:
            effects += machine.receive_all(events, now)
        self._consensus_due_at = machine.next_deadline()
        if self._consensus_due_at <= now:
            effects += machine.handle_timer(now)
            self._consensus_due_at = machine.next_deadline()

        # Report what has changed in the machine's state.
        if machine.has_minority_changes is not self._was_ahead:
            self._was_ahead = machine.has_minority_changes
            self._on_ahead(machine.has_minority_changes)
        if machine.cluster_change_count != previous_clusters_seen:
            self.on_cluster_changed.notify()
        if machine.turns_clients_away is not self.turns_clients_away:
            self.turns_clients_away = machine.turns_clients_away
            with Contained("Redis clients"):
                self.on_turning_away.notify(self.turns_clients_away)
        if machine.abstains:
            effects = self._report_voters_without_commit(effects, now)

        immediate: list[Effect] = []
        after_commit: list[Effect] = []
        for effect in effects:
            if effect.before_commit:
                immediate.append(effect)
            else:
                after_commit.append(effect)
                self._uncommitted_count += (
                    (1 + len(effect.keys)) if type(effect) is KeysStored else 1
                )
        return immediate, after_commit

    def _update_abstention(self, now: float) -> list[Effect]:
        """Stop or resume voting, as this node's disk and speed require; return the effects."""
        machine = self.consensus
        flushing_since = self._flushing_since
        is_hung = flushing_since is not None and now > flushing_since + HUNG_S
        reason = ""  # An empty reason means that this member votes.
        if self.degraded is not None:
            reason = f"this node cannot write to its disk: {self.degraded}"
        elif machine.abstentions.should_abstain(is_disk_hung=is_hung):
            reason = "this node is too slow to vote"
        if reason == machine.abstains:
            return []

        effects: list[Effect] = []
        if not machine.abstains:  # The abstention begins now.
            self._reported_voters = None
            # Drop the votes and answers that wait for the disk, and fail the commands concerned.
            error = ValuesError("MISCONF", f"{reason}; the change may still take effect")
            withdrawn = self._lane.withdraw(_is_dropped_on_abstaining)
            effects += [
                ChangeFailed(effect.token, error)
                for effect in withdrawn
                if type(effect) is ChangeDone
            ]
        return effects + machine.abstain(reason, now, takes_records=self.degraded is None)

    def _report_voters_without_commit(self, effects: list[Effect], now: float) -> list[Effect]:
        """Pass the voters to `on_voters` while this member abstains; return the other effects.

        A `VotersProven` effect would wait for a commit that may never come. But the stick table
        needs the voters in order to keep its majority.
        """
        machine = self.consensus
        # The voter that acts for this member may just have reported that it is in a minority.
        if machine.is_in_minority:
            # This keeps `is_final` false.
            self.last_without_majority_at = now
        if machine.voters is not self._reported_voters and machine.is_voter_status_on_disk:
            self._reported_voters = machine.voters
            self.on_voters.notify(machine.voters)
        return [effect for effect in effects if not isinstance(effect, VotersProven)]

    def end_round(self, now: float) -> None:
        """Abstain if too much waits for the disk, and plan the next round."""
        is_disk_overloaded = (
            self._uncommitted_count > UNCOMMITTED_EFFECTS_MAX
            or self.store.uncommitted_bytes > UNWRITTEN_BYTES_MAX
        )
        if is_disk_overloaded and self.degraded is None:
            self._on_disk_failed("the disk is too slow")
        if self._events:
            self._lane.wake()
        elif self._flushing_since is not None and len(self.pending_commands) >= BATCH_COMMANDS_MIN:
            # Under load, delay the next round to batch more commands; see `BATCH_DELAY_S_MAX`.
            self._lane.batch_until = now + min(
                len(self.pending_commands) * BATCH_DELAY_PER_COMMAND_S, BATCH_DELAY_S_MAX
            )

    def commit(self) -> Commit:
        """Write everything stored so far; if the store needs a flush, the disk thread does that."""
        if not self.is_running or self._thread.is_ending:
            return FAILED
        if self.degraded is not None and self.clock() < self._disk_retry_at:
            return FAILED

        try:
            # The store may ask for a commit to be repeated at once, so this is a loop.
            while (write := self.store.begin_commit()) is not None:
                began_at = self.clock()
                if self.store.is_durable:
                    self._uncommitted_count = 0
                    self._flushing_since = began_at
                    self._thread.submit(
                        self.disk_sensor.timed(write, self.store.uncommitted_bytes),
                        self._on_flushed,
                    )
                    return FLUSHING
                outcome = write()
                _warn_if_slow(self.clock() - began_at)
                if self.store.end_commit(outcome):
                    break
        except StoreError as error:
            self._on_disk_failed(str(error))
            return FAILED

        self._uncommitted_count = 0
        if self.degraded is not None:
            self._on_disk_recovered()
        return DONE

    def _on_flushed(self, outcome: Any) -> None:
        """Release the effects that waited for a flush, and start the next commit.

        `outcome` is what the store's write function has returned in the disk thread.
        """
        assert self._flushing_since is not None
        now = self.clock()
        _warn_if_slow(now - self._flushing_since)
        self._flushing_since = None
        try:
            is_written = self.store.end_commit(outcome)
        except StoreError as error:
            self._lane.on_flushed(now, is_written=False)
            self._on_disk_failed(str(error))
            return

        if not self.is_running:
            return
        if is_written and self.degraded is not None:
            self._on_disk_recovered()
        self._lane.on_flushed(now, is_written=is_written)
        if self._events:  # Let a round handle these first, so that they share the next commit.
            self._lane.wake()
        else:
            self._lane.commit(now)

    def _on_disk_recovered(self) -> None:
        _log.info("writing key-value data to disk works again")
        self.degraded = None
        if self.consensus.is_disk_behind:  # A read-only disk could not even save this flag.
            self._on_behind(True)
        self._lane.wake()

    def _on_disk_failed(self, reason: str) -> None:
        """Note that the disk accepts no writes; this member stops voting in the next round."""
        if self.degraded is None:
            _log.error("cannot write key-value data to disk: refusing commands", reason=reason)
        self.degraded = reason
        self._disk_retry_at = self.clock() + DISK_RETRY_S
        self._lane.wake()

    def send_to_peers(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        """Send messages to peers, and report changes; return the answers to commands."""
        if not effects:
            return ()
        answers: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Send):
                self._streams.send(effect.peer, effect.message)
            elif isinstance(effect, KeysStored):
                for key in effect.keys:
                    try:
                        self.on_stored.notify(key)
                    except Exception:
                        report_bug("Redis clients")
            elif isinstance(effect, (ChangeDone, ChangeFailed)):  # A tuple is faster than a union.
                answers.append(effect)
            elif isinstance(effect, OwnVote):
                # This member's own vote is now on disk, so it counts, like that of a peer.
                if not self.consensus.are_late_votes((effect.answer,)):
                    self.receive(effect)
            elif isinstance(effect, KeyExpired):
                with Contained("Redis clients"):
                    self.on_expired.notify(effect.key)
            elif isinstance(effect, VotersProven):
                self.on_voters.notify(effect)
            elif isinstance(effect, VotersChanged):
                self._on_voters_changed(effect)
            elif isinstance(effect, DiskBehind):
                self._on_behind(effect.is_behind or self.consensus.is_disk_behind)
            elif isinstance(effect, DiskRestored):
                _log_restore(effect)
                if effect.includes_memory:
                    self.memory_restored.set()
            elif isinstance(effect, PeerBarred):
                _log.error(
                    "a forgotten node is back, and its release would restore deleted keys; it"
                    " cannot write until it is upgraded",
                    member=effect.peer,
                )
            else:  # `StraysOffered`: it has offered the voters the values stored without them.
                _log.warning(
                    "offered the cluster the key-value data that this node stored while separated"
                    " from it; counts the keys taken and those it had already",
                    taken=effect.adopted,
                    known_already=effect.refused,
                )
        self._streams.flush()
        return answers

    def answer_clients(self, answers: Sequence[Effect]) -> None:
        """Pass each answer to the command or listing that waits for it."""
        for answer in answers:
            assert isinstance(answer, (ChangeDone, ChangeFailed))
            if answer.token in self.pending_listings and isinstance(answer, ChangeDone):
                self.pending_listings[answer.token](answer.answer)
                continue
            command = self.pending_commands.pop(answer.token, None)
            if command is not None:
                command.complete(answer.answer if isinstance(answer, ChangeDone) else answer.error)

    def _on_voters_changed(self, change: VotersChanged) -> None:
        """Log a new list of voters, and warn if the change puts data at risk."""
        names = [voter.name for voter in change.voters]
        _log.info(
            "voters changed; the new list has this serial number",
            number=change.number,
            voters=names,
        )
        self._removed_voters.on_voters_changed(names)
        # The list marks an outdated voter by a flag in the number of its store.
        if outdated := [voter.name for voter in change.voters if voter.store & OUTDATED]:
            _log.warning(
                "voters have missed too many deletions; they vote again once they have a new copy"
                " of the key-value data",
                voters=outdated,
            )
        if change.is_loss_possible:
            _log.error(
                "new voters replace a lost majority: acknowledged writes may be lost",
                voters=names,
            )
        if change.is_forgotten:
            _log.warning(
                "an operator has forgotten this node; it moves its key-value data to given-up/, and"
                " takes that of the cluster",
                voters=names,
            )
        if change.is_left_out:
            _log.warning(
                "the cluster has new voters that replace this node's set; this node offers its"
                " key-value data, and the cluster takes only keys that it lacks",
                voters=names,
            )


def _is_dropped_on_abstaining(effect: Effect) -> bool:
    """Return whether to drop an effect that waits for the disk when this member stops voting."""
    if isinstance(effect, Send):
        # A `LeaseEnd`, which revokes a lease for local reads, is kept.
        return not isinstance(effect.message, LeaseEnd)
    return isinstance(effect, (ChangeDone, VotersProven))


def _log_restore(restored: DiskRestored) -> None:
    if restored.is_own:
        _log.warning(
            "this node's disk was restored to an earlier state; it votes again once it has the"
            " cluster's key-value data",
            noticed_by=restored.peer,
            with_memory=restored.includes_memory,
        )
    else:
        _log.warning(
            "a member's disk was restored to an earlier state; it votes again once it has the"
            " cluster's key-value data",
            member=restored.peer,
        )


def _warn_if_slow(took_s: float) -> None:
    if took_s > SLOW_COMMIT_S:
        _log.warning("writing key-value data to disk is slow", took_s=round(took_s, 1))
