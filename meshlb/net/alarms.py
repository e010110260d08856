"""Cheap timers for periodic work: they call a function without a pass of trio's loop.

A task that sleeps and wakes costs some sixty function calls, an alarm three. The reactor fires
("rings") the alarms if it polls for the whole process (`direct_poll`); otherwise each alarm's `run`
task does. A process has some twenty alarms; the time-outs of connections are in `deadlines`.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from meshlb.core.clock.ticks import TICK_S, next_tick
from meshlb.net.loop_lag import own_lag


class Alarm:
    """Calls a function once at the time that was last set, while `run` runs."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call
        self._alarms = current_alarms()
        self._sleep = trio.CancelScope()
        self._error: Exception | None = None
        self.at = math.inf
        self.is_asleep = False
        """Whether `run` waits; the reactor does not ring an alarm whose task was cancelled."""

    def set(self, at: float) -> None:
        """Ring at `at` on trio's clock, in place of any earlier time; infinity for never.

        A time in the past would count as lag.
        """
        before = self.at
        self.at = at
        alarms = self._alarms
        if not alarms.are_polled:
            self._sleep.deadline = at
        elif self is alarms.first and at <= alarms.others_at:
            alarms.next_at = at  # Each claim sets a time-out and withdraws it, without a search.
        elif at <= alarms.next_at:
            alarms.first = self
            alarms.others_at = alarms.next_at
            alarms.next_at = at
        elif before == alarms.next_at:
            alarms.find_next()
        elif at < alarms.others_at:
            alarms.others_at = at

    def ring(self, now: float) -> None:
        """Call the function; if it raises, so does `run`."""
        own_lag.note(now - self.at)
        self.at = math.inf
        try:
            self._call()
        except Exception as error:
            self._error = error
            self.at = math.inf
            self._sleep.cancel()

    def _wake(self, _: object) -> trio.lowlevel.Abort:
        self.is_asleep = False
        return trio.lowlevel.Abort.SUCCEEDED

    async def run(self) -> None:
        """Ring whenever it is time, until cancelled."""
        self._alarms.running.append(self)
        self.at = max(self.at, trio.current_time())
        try:
            while True:
                with trio.CancelScope() as self._sleep:
                    self.set(self.at)
                    self.is_asleep = True
                    await trio.lowlevel.wait_task_rescheduled(self._wake)
                if self.at <= (now := trio.current_time()):
                    self.ring(now)
                if self._error is not None:
                    raise self._error
        finally:
            self._alarms.running.remove(self)
            self._alarms.find_next()


class Alarms:
    """The alarms of one run of trio.

    Attributes:
        are_polled: whether a reactor calls `ring_due`.
        next_at: when it has to do so.
        first, others_at: the alarm that is due then, if known; no other is due before `others_at`.
    """

    def __init__(self) -> None:
        self.running: list[Alarm] = []
        self.are_polled = False
        self.next_at = self.others_at = math.inf
        self.first: Alarm | None = None

    def set_polled(self, *, are_polled: bool) -> None:
        """Set whether the reactor fires the alarms; otherwise each alarm's `run` task does."""
        self.are_polled = are_polled
        self.next_at = math.inf
        self.first = None
        for alarm in self.running:
            alarm.set(alarm.at)

    def ring_due(self, now: float) -> float:
        """Ring the alarms that were due when the reactor's batch began; return the time taken."""
        self.next_at, self.first = -math.inf, None  # It is found once, below.
        rung_at = trio.current_time()
        for alarm in self.running:
            if alarm.at <= now and alarm.is_asleep:
                alarm.ring(rung_at)
        self.find_next()
        return trio.current_time() - rung_at

    def find_next(self) -> None:
        """Bring `next_at` up to date."""
        at = math.inf
        for alarm in self.running if self.are_polled else ():
            if alarm.at < at:
                at = alarm.at
        self.next_at = at
        self.first = None


_ALARMS: Final = trio.lowlevel.RunVar[Alarms]("alarms")


def current_alarms() -> Alarms:
    """Return the alarms of this run of trio."""
    try:
        return _ALARMS.get()
    except LookupError:
        _ALARMS.set(Alarms())
        return _ALARMS.get()


async def repeat(step: Callable[[], float | None], first_s: float | None = None) -> None:
    """Call `step` repeatedly, at times that are aligned with other periodic work (see `ticks`).

    The first call is immediate, or at the next tick of the period `first_s`. `step` returns the
    period for its next call in seconds, or None to stop.
    """
    now = trio.lowlevel.current_clock().current_time

    def ring() -> None:
        every_s = step()
        if every_s is None:
            scope.cancel()
        else:
            alarm.set(next_tick(now(), every_s))

    alarm = Alarm(ring)
    with trio.CancelScope() as scope:
        if first_s is None:
            ring()
        else:
            alarm.set(next_tick(now(), first_s))
        await alarm.run()


async def until(has_work: Callable[[], object], every_s: float = TICK_S) -> None:
    """Poll `has_work` every `every_s` seconds, and return once its result is true."""
    await repeat(lambda: None if has_work() else every_s, every_s)
