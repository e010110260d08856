"""Runs a member's state machines, and sends no result before it is stored.

Membership, pins and values (the replicated key-value store) are each a `Machine`. A machine works
in rounds, and each round returns effects: messages to peers and answers to clients. As with group
commit in a database, consistency relies on this order:

1. Receive. A machine accepts events at any time, and wakes its `MachineRunner`. The round starts
   once the reactor has handled its current batch of socket events, or at the machine's deadline.
2. Decide. The machine turns the received events, and the timers that are due, into effects.
3. Commit. Effects wait until the store has everything that led to them. So whatever was sent to a
   peer or a client survives a SIGKILL. If the machine asks for a flush to disk, they wait for that
   too, while rounds continue; the next commit takes everything that was decided meanwhile.
4. Send. Peers get their messages, and then clients get their answers.

The busier a node is, the more events share one commit and one frame to each peer. Each machine is
scheduled separately, so a flush of values delays neither pins nor the timers of the membership.

`MemberLoop` neither waits nor reads a clock of its own: `RealTimeLoop` runs it in a node, and the
simulators run it in virtual time.

Spec: protocol/spec/replication.md, R6; protocol/spec/values.md.
"""

import enum
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final

import trio

from meshlb.net.alarms import Alarm
from meshlb.net.containment import fatal
from meshlb.net.reactor import Reactor


class Commit(enum.Enum):
    """The outcome of `Machine.commit`."""

    DONE = enum.auto()
    FLUSHING = enum.auto()
    """The disk is still writing; the machine calls `MachineRunner.on_flushed` afterwards."""
    FAILED = enum.auto()
    """Nothing was written; the effects wait for a later commit."""


DONE, FLUSHING, FAILED = Commit


class Machine[E](ABC):
    """A state machine together with its store and its peer connections, as the loop sees it."""

    busy_batch_delay_s: ClassVar = 0.0
    """How long a busy node may delay a round to batch further events; 0 for not at all."""

    replaces_deadlines: ClassVar = False
    """Whether the result of `next_deadline` also replaces an earlier deadline.

    That saves needless wake-ups. Otherwise the earliest deadline stays set until it has passed.
    """

    @abstractmethod
    def decide(self, now: float, late_s: float) -> tuple[Sequence[E], Sequence[E]] | None:
        """Handle the events since the last round, and the timers that are due.

        Args:
            now: the time on this machine's clock.
            late_s: by how much this round has missed its deadline; negative if it has not.

        Returns:
            The effects that depend on no commit, and those that do; None to skip this round.
        """

    def commit(self) -> Commit:
        """Write all changes so far to the store; never called while a flush is under way."""
        return DONE

    @abstractmethod
    def send_to_peers(self, effects: Sequence[E], now: float) -> Sequence[E]:
        """Send the messages among `effects` to peers; return the effects that answer clients."""

    def answer_clients(self, answers: Sequence[E]) -> None:  # noqa: B027 - optional
        """Pass `answers`, which `send_to_peers` has returned, to the waiting clients."""

    def end_round(self, now: float) -> None:  # noqa: B027 - optional
        """Do any work that follows a round; not called if `decide` has skipped the round."""

    @abstractmethod
    def next_deadline(self) -> float:
        """Return when a round is due even without events, on the machine's clock; or infinity."""


class MachineRunner[E]:
    """Schedules the rounds of one machine, and holds back its effects until they are committed.

    Attributes:
        is_woken: whether the machine has received events, and waits for a round to handle them.
        due_at: when a round is due even without events, on the loop's clock; inf for never.
        batch_until: until when a round for new events is delayed to batch further ones, on the
            loop's clock; a machine may set it. A round for a deadline is not delayed.
    """

    def __init__(self, loop: MemberLoop, machine: Machine[E], ahead_s: float) -> None:
        self._loop = loop
        self.machine = machine
        self._clock_offset_s = ahead_s
        """How far the machine's clock is ahead of the loop's."""
        self.is_woken = False
        self.due_at = math.inf
        self.batch_until = -math.inf
        self._busy_batch_until: float | None = None
        """Until when a busy node may delay the next round; None if it has not delayed it yet."""
        self._uncommitted: list[E] = []
        """Effects that wait for the next commit."""
        self._unflushed: list[E] | None = None
        """Effects that wait for the flush under way; None if there is no flush."""

    def wake(self) -> None:
        """Run a round soon, as the machine has received an event."""
        if not self.is_woken:
            self.is_woken = True
            self._loop.schedule()

    def wake_at(self, deadline: float) -> None:
        """Run a round at `deadline` on the machine's clock, unless an earlier deadline is set."""
        due_at = deadline - self._clock_offset_s
        if due_at < self.due_at:
            self.due_at = due_at
            self._loop.expedite(due_at)

    def replace_deadline(self, deadline: float) -> None:
        """Run a round at `deadline` on the machine's clock, instead of at the previous deadline."""
        due_at = deadline - self._clock_offset_s
        if due_at != self.due_at:
            self.due_at = due_at
            self._loop.reset_alarm()

    def postpone(self) -> None:
        """Delay the pending round until `batch_until`, to collect more events."""
        self.is_woken = False
        self.due_at = min(self.due_at, self.batch_until)
        self._loop.expedite(self.due_at)

    def may_delay_round(self, now: float) -> bool:
        """Return whether a busy node may delay the pending round again, to collect more events."""
        if self._busy_batch_until is None:
            self._busy_batch_until = now + self.machine.busy_batch_delay_s
        return now < self._busy_batch_until

    def run_round(self, now: float, late_s: float = 0.0) -> None:
        """Decide, commit and send the effects; `now` is the time on the loop's clock."""
        self.is_woken = False
        self._busy_batch_until = None
        if self.due_at <= now:
            self.due_at = math.inf

        machine = self.machine
        now = now + self._clock_offset_s  # From here on, this is the time on the machine's clock.
        decided = machine.decide(now, late_s)
        if decided is not None:
            immediate_effects, effects_after_commit = decided
            self._uncommitted += effects_after_commit
            if immediate_effects and (answers := machine.send_to_peers(immediate_effects, now)):
                machine.answer_clients(answers)
            self.commit(now)
            machine.end_round(now)
        if machine.replaces_deadlines:
            self.replace_deadline(machine.next_deadline())
        else:
            self.wake_at(machine.next_deadline())

    def commit(self, now: float) -> None:
        """Commit, then send the effects that waited for that; `now` is on the machine's clock."""
        if self._unflushed is not None:  # A flush is under way; the effects await a later commit.
            return
        machine = self.machine
        outcome = machine.commit()
        if outcome is FAILED:
            return
        effects = self._uncommitted
        self._uncommitted = []
        if outcome is FLUSHING:
            self._unflushed = effects
        elif answers := machine.send_to_peers(effects, now):
            machine.answer_clients(answers)

    def withdraw(self, is_withdrawn: Callable[[E], bool]) -> list[E]:
        """Remove and return the effects that wait for the disk and match `is_withdrawn`."""
        withdrawn: list[E] = []
        for waiting in (self._unflushed or [], self._uncommitted):
            withdrawn += filter(is_withdrawn, waiting)
            waiting[:] = [effect for effect in waiting if not is_withdrawn(effect)]
        return withdrawn

    def on_flushed(self, now: float, *, is_written: bool) -> None:
        """Send the effects that waited for the flush; if it failed, they await the next commit."""
        assert self._unflushed is not None, "no flush is under way"
        effects = self._unflushed
        self._unflushed = None
        self.batch_until = -math.inf
        if not is_written:
            self._uncommitted[:0] = effects
        elif answers := self.machine.send_to_peers(effects, now):
            self.machine.answer_clients(answers)


class MemberLoop(ABC):
    """Runs the rounds of all machines of a member; a subclass provides the timer.

    Attributes:
        now: reads the loop's clock, in monotonic seconds.
        call_soon: calls its argument after the current batch of events.
    """

    def __init__(
        self, now: Callable[[], float], call_soon: Callable[[Callable[[], None]], None]
    ) -> None:
        """Start without machines."""
        self.now = now
        self.call_soon = call_soon
        self._runners: list[MachineRunner[Any]] = []
        self._is_scheduled = False
        self._alarm_at = math.inf
        """When `run_due` is next called; inf for never, and -inf while it is running."""

    @abstractmethod
    def _set_alarm(self, at: float) -> None:
        """Have `run_due` called at `at`, instead of the time that was set before."""

    def _is_busy(self) -> bool:
        """Return whether further events are likely to have arrived already."""
        return False

    def add[E](self, machine: Machine[E], *, ahead_s: float = 0.0) -> MachineRunner[E]:
        """Start running `machine`, whose clock is `ahead_s` ahead of the loop's."""
        runner = MachineRunner(self, machine, ahead_s)
        self._runners.append(runner)
        return runner

    def schedule(self) -> None:
        """Have `run_woken` called once, after the current batch of events."""
        if not self._is_scheduled:
            self.call_soon(self.run_woken)
            self._is_scheduled = True

    def expedite(self, due_at: float) -> None:
        """Move the alarm forward to `due_at`, unless it is set for an earlier time."""
        if due_at < self._alarm_at:
            self._alarm_at = due_at
            self._set_alarm(due_at)

    def reset_alarm(self) -> None:
        """Set the alarm for the next round that is due."""
        if self._alarm_at > -math.inf:  # Otherwise `run_due` is running, and sets it at its end.
            due_at = self._next_due_at()
            if due_at != self._alarm_at:
                self._alarm_at = due_at
                self._set_alarm(due_at)

    def _next_due_at(self) -> float:
        earliest = math.inf
        for runner in self._runners:
            if runner.due_at < earliest:
                earliest = runner.due_at
        return earliest

    def run_woken(self) -> None:
        """Run a round of each machine that has received events, or delay it to batch more."""
        self._is_scheduled = False
        for runner in self._runners:
            if not runner.is_woken:
                continue
            now = self.now()
            if now < runner.batch_until:
                runner.postpone()
            elif (
                runner.machine.busy_batch_delay_s
                and self._is_busy()
                and runner.may_delay_round(now)
            ):
                self.schedule()  # Try again after the next batch of events.
            else:
                runner.run_round(now, now - runner.due_at)

    def run_due(self) -> None:
        """Run the rounds whose deadlines have passed, and set the alarm for the next one."""
        self._alarm_at = -math.inf  # The alarm is set once, below.
        for runner in self._runners:
            now = self.now()
            if runner.due_at <= now:
                runner.run_round(now, now - runner.due_at)
        self._alarm_at = self._next_due_at()
        self._set_alarm(self._alarm_at)


BUSY_EVENTS_MIN: Final = 2
"""A reactor batch with this many events means that the node is busy: more are likely waiting."""


class RealTimeLoop(MemberLoop):
    """The loop of a real node, as opposed to a simulated one.

    The reactor runs the rounds for events, and an alarm runs the rounds for deadlines.
    """

    def __init__(self, reactor: Reactor) -> None:
        super().__init__(trio.lowlevel.current_clock().current_time, reactor.call_after_batch)
        self._reactor = reactor
        self._alarm = Alarm(self.run_due)

    def _set_alarm(self, at: float) -> None:
        self._alarm.set(max(at, self.now()))

    # A bug in a round stops the whole node.
    run_woken = fatal("the member loop")(MemberLoop.run_woken)

    def _is_busy(self) -> bool:
        return self._reactor.events >= BUSY_EVENTS_MIN

    async def run(self) -> None:
        """Run the rounds that are due by time, until cancelled."""
        await self._alarm.run()
