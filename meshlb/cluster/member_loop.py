"""Runs a member's state machines, and sends no result before it is stored.

Membership, pins and values are each a `Machine`. A machine works in *rounds*, and returns
*effects*: messages to peers and answers to clients. Consistency relies on this order:

1. *Hear.* A machine takes events at any time, and wakes its `Lane`. The round starts once the
   reactor has handled the present batch, or at the machine's deadline.
2. *Decide.* The machine turns what it has heard, and the timers that are due, into effects.
3. *Commit.* Effects wait until the store has everything that led to them. So whatever a peer or a
   client was told survives a SIGKILL. If the machine asks for a flush, they wait for that too,
   while rounds continue; the next commit takes everything that was decided meanwhile.
4. *Tell.* Peers get their messages, and then clients get their answers.

The busier a node is, the more events share one commit and one frame to each peer. Each machine has
a lane of its own, so a flush of values delays neither pins nor the timers of the membership.

`MemberLoop` neither waits nor reads a clock of its own: `RealTimeLoop` runs it in a node, and the
simulators run it in virtual time.

Spec: protocol/spec/replication.md, R6; protocol/spec/values.md.
"""

import enum
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final, Generic, TypeVar

import trio

from meshlb.net.alarms import Alarm
from meshlb.net.containment import fatal
from meshlb.net.reactor import Reactor

E = TypeVar("E")
"""The effects of a machine."""


class Commit(enum.Enum):
    """The outcome of `Machine.commit`."""

    DONE = enum.auto()
    FLUSHING = enum.auto()
    """The disk is still writing; the machine calls `Lane.flushed` when that has ended."""
    FAILED = enum.auto()
    """Nothing was written; the effects wait for a later commit."""


DONE, FLUSHING, FAILED = Commit


class Machine(ABC, Generic[E]):
    """A state machine with its store and its streams, as the loop sees it."""

    busy_gather_s: ClassVar = 0.0
    """The longest time for which a busy node collects further events before a round."""

    withdraws_deadlines: ClassVar = False
    """Whether each `next_deadline` cancels the previous one, which saves needless wake-ups."""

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
        """Write everything stored so far; never called while a flush is under way."""
        return DONE

    @abstractmethod
    def tell(self, effects: Sequence[E], now: float) -> Sequence[E]:
        """Send the messages among `effects` to peers; return the answers to clients."""

    def answer(self, answers: Sequence[E]) -> None:
        """Pass the result of `tell` on to the clients."""

    def end_round(self, now: float) -> None:
        """Do what has to follow a round that was not skipped."""

    @abstractmethod
    def next_deadline(self) -> float:
        """Return when a round is due even without events; infinity for never."""


class Lane(Generic[E]):
    """The loop's state for one machine: when its next round is, and its waiting effects.

    Attributes:
        is_woken: whether the machine has heard something since its last round.
        due_at: the earliest deadline since the last one passed, on the loop's clock.
        gathers_until: until when a round that was woken waits for further events, on the loop's
            clock; a machine may set it. Deadlines do not wait.
    """

    def __init__(self, loop: "MemberLoop", machine: Machine[E], ahead_s: float) -> None:
        self._loop = loop
        self.machine = machine
        self._ahead_s = ahead_s
        self.is_woken = False
        self.due_at = math.inf
        self.gathers_until = -math.inf
        self._busy_until: float | None = None
        """Until when a busy node may put off the next round; None if it has not done so yet."""
        self._uncommitted: list[E] = []
        """Effects that wait for the next commit."""
        self._unflushed: list[E] | None = None
        """Effects that wait for the flush under way; None if there is no flush."""

    def wake(self) -> None:
        """Run a round soon, as the machine has heard something."""
        if not self.is_woken:
            self.is_woken = True
            self._loop.schedule()

    def wake_at(self, deadline: float) -> None:
        """Run a round at `deadline` on the machine's clock, if not earlier."""
        due_at = deadline - self._ahead_s
        if due_at < self.due_at:
            self.due_at = due_at
            self._loop.expedite(due_at)

    def wake_only_at(self, deadline: float) -> None:
        """Do as `wake_at`, and drop an earlier deadline, so that the process does not wake then."""
        due_at = deadline - self._ahead_s
        if due_at != self.due_at:
            self.due_at = due_at
            self._loop.plan()

    def postpone(self) -> None:
        """Delay the pending round until `gathers_until`, to collect more events."""
        self.is_woken = False
        self.due_at = min(self.due_at, self.gathers_until)
        self._loop.expedite(self.due_at)

    def may_gather(self, now: float) -> bool:
        """Return whether a busy node may delay the pending round again, to collect more events."""
        if self._busy_until is None:
            self._busy_until = now + self.machine.busy_gather_s
        return now < self._busy_until

    def run_round(self, now: float, late_s: float = 0.0) -> None:
        """Decide, commit and tell; `now` is the time on the loop's clock."""
        self.is_woken = False
        self._busy_until = None
        if self.due_at <= now:
            self.due_at = math.inf
        machine = self.machine
        now = now + self._ahead_s
        decided = machine.decide(now, late_s)
        if decided is not None:
            at_once, after_commit = decided
            self._uncommitted += after_commit
            if at_once and (answers := machine.tell(at_once, now)):
                machine.answer(answers)
            self.commit(now)
            machine.end_round(now)
        if machine.withdraws_deadlines:
            self.wake_only_at(machine.next_deadline())
        else:
            self.wake_at(machine.next_deadline())

    def commit(self, now: float) -> None:
        """Commit and tell, unless a flush is under way; `now` is on the machine's clock."""
        if self._unflushed is not None:
            return
        machine = self.machine
        outcome = machine.commit()
        if outcome is FAILED:
            return
        effects = self._uncommitted
        self._uncommitted = []
        if outcome is FLUSHING:
            self._unflushed = effects
        elif answers := machine.tell(effects, now):
            machine.answer(answers)

    def withdraw(self, is_withdrawn: Callable[[E], bool]) -> list[E]:
        """Remove some of the effects that wait for the disk, and return them."""
        withdrawn: list[E] = []
        for waiting in (self._unflushed or [], self._uncommitted):
            withdrawn += filter(is_withdrawn, waiting)
            waiting[:] = [each for each in waiting if not is_withdrawn(each)]
        return withdrawn

    def flushed(self, now: float, *, is_written: bool) -> None:
        """Send the effects that waited for the flush; if it failed, they await the next commit."""
        assert self._unflushed is not None, "no flush is under way"
        effects = self._unflushed
        self._unflushed = None
        self.gathers_until = -math.inf
        if not is_written:
            self._uncommitted[:0] = effects
        elif answers := self.machine.tell(effects, now):
            self.machine.answer(answers)


class MemberLoop(ABC):
    """Runs the rounds of all machines of a member; a subclass says how it waits.

    Attributes:
        now: reads the loop's clock, in monotonic seconds.
    """

    def __init__(
        self, now: Callable[[], float], call_soon: Callable[[Callable[[], None]], None]
    ) -> None:
        """Start without machines; `call_soon` calls its argument after the present events."""
        self.now = now
        self._call_soon = call_soon
        self._lanes: list[Lane[Any]] = []
        self._is_scheduled = False
        self._alarm_at = math.inf

    @abstractmethod
    def _set_alarm(self, at: float) -> None:
        """Have `run_due` called at `at`, instead of the time that was set before."""

    def _is_busy(self) -> bool:
        """Return whether further events are likely to have arrived already."""
        return False

    def add(self, machine: Machine[E], *, ahead_s: float = 0.0) -> Lane[E]:
        """Give rounds to `machine`, whose clock is `ahead_s` ahead of the loop's."""
        lane = Lane(self, machine, ahead_s)
        self._lanes.append(lane)
        return lane

    def schedule(self) -> None:
        """Run the rounds of woken lanes after the present events."""
        if not self._is_scheduled:
            self._call_soon(self.run_woken)
            self._is_scheduled = True

    def expedite(self, due_at: float) -> None:
        """Move the alarm forward to `due_at`, unless it is set for an earlier time."""
        if due_at < self._alarm_at:
            self._alarm_at = due_at
            self._set_alarm(due_at)

    def plan(self) -> None:
        """Set the alarm for the next round that is due."""
        if self._alarm_at > -math.inf:
            due_at = self._next_due_at()
            if due_at != self._alarm_at:
                self._alarm_at = due_at
                self._set_alarm(due_at)

    def _next_due_at(self) -> float:
        earliest = math.inf
        for lane in self._lanes:
            if lane.due_at < earliest:
                earliest = lane.due_at
        return earliest

    def run_woken(self) -> None:
        """Run the rounds of machines that have heard something, unless they gather more first."""
        self._is_scheduled = False
        for lane in self._lanes:
            if not lane.is_woken:
                continue
            now = self.now()
            if now < lane.gathers_until:
                lane.postpone()
            elif lane.machine.busy_gather_s and self._is_busy() and lane.may_gather(now):
                self.schedule()
            else:
                lane.run_round(now, now - lane.due_at)

    def run_due(self) -> None:
        """Run the rounds whose deadlines have passed, and set the alarm for the next one."""
        self._alarm_at = -math.inf  # The alarm is set once, below.
        for lane in self._lanes:
            now = self.now()
            if lane.due_at <= now:
                lane.run_round(now, now - lane.due_at)
        self._alarm_at = self._next_due_at()
        self._set_alarm(self._alarm_at)


BUSY_EVENTS_MIN: Final = 2
"""A reactor batch with this many events means that the node is busy: more are likely waiting."""


class RealTimeLoop(MemberLoop):
    """The loop in a node: the reactor runs the rounds for events, an alarm those for deadlines."""

    def __init__(self, reactor: Reactor) -> None:
        super().__init__(trio.lowlevel.current_clock().current_time, reactor.call_after_batch)
        self._reactor = reactor
        self._alarm = Alarm(self.run_due)

    def _set_alarm(self, at: float) -> None:
        self._alarm.set(max(at, self.now()))

    run_woken = fatal("the member loop")(MemberLoop.run_woken)

    def _is_busy(self) -> bool:
        return self._reactor.events >= BUSY_EVENTS_MIN

    async def run(self) -> None:
        """Run the rounds that are due by time, until cancelled."""
        await self._alarm.run()
