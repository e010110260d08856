"""Cheap timers for periodic work: they call a function without a pass of trio's loop.

A task that sleeps and wakes costs some sixty function calls, an alarm three. The reactor (the epoll
loop) fires the alarms if it polls for the whole process, see `direct_poll`. Otherwise each alarm's
`run` task does. A process has some twenty alarms; the time-outs of connections are in `deadlines`.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from meshlb.core.clock.ticks import TICK_S, next_tick
from meshlb.net.loop_lag import own_lag


class Alarm:
    """A one-shot timer that calls a function at the time given to `set`, while `run` is awaited."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._alarms = current_alarms()
        self._sleep_scope = trio.CancelScope()
        self._error: Exception | None = None
        self.at = math.inf
        """When the alarm fires, on trio's clock; infinity if it is not set."""
        self.is_asleep = False
        """Whether the task in `run` is waiting. The reactor does not fire an alarm whose task was
        cancelled.
        """

    def set(self, at: float) -> None:
        """Fire at `at` on trio's clock, instead of any time set before; infinity for never.

        A time in the past would be reported as lag of the event loop.
        """
        previous_at = self.at
        self.at = at
        alarms = self._alarms
        if not alarms.are_fired_by_reactor:
            self._sleep_scope.deadline = at
        elif self is alarms.earliest and at <= alarms.others_not_before:
            # This alarm stays the earliest. That needs no search, which matters because a time-out
            # is set and withdrawn for each new session that the cluster agrees on.
            alarms.next_at = at
        elif at <= alarms.next_at:  # This alarm becomes the earliest.
            alarms.earliest = self
            alarms.others_not_before = alarms.next_at
            alarms.next_at = at
        elif previous_at == alarms.next_at:  # It was the earliest, but now another one may be.
            alarms.update_next_at()
        elif at < alarms.others_not_before:
            alarms.others_not_before = at

    def fire(self, now: float) -> None:
        """Call the alarm's function; if it raises, wake `run`, which raises that exception."""
        # Report the delay as the lag of this process's event loop.
        own_lag.note(now - self.at)
        self.at = math.inf
        try:
            self._callback()
        except Exception as error:
            self._error = error
            self.at = math.inf
            self._sleep_scope.cancel()

    def _on_cancel(self, _: object) -> trio.lowlevel.Abort:
        self.is_asleep = False
        return trio.lowlevel.Abort.SUCCEEDED

    async def run(self) -> None:
        """Keep the alarm active until cancelled, and fire it if the reactor does not."""
        self._alarms.running.append(self)
        self.at = max(self.at, trio.current_time())
        try:
            while True:
                with trio.CancelScope() as self._sleep_scope:
                    self.set(self.at)
                    self.is_asleep = True
                    # The reactor fires the alarm without waking this task; only a cancellation
                    # does.
                    await trio.lowlevel.wait_task_rescheduled(self._on_cancel)
                if self.at <= (now := trio.current_time()):
                    self.fire(now)
                if self._error is not None:
                    raise self._error
        finally:
            self._alarms.running.remove(self)
            self._alarms.update_next_at()


class Alarms:
    """The alarms of one run of trio.

    Attributes:
        running: the alarms that have a task in `Alarm.run`.
        are_fired_by_reactor: whether a reactor fires the alarms, by calling `fire_due`.
        next_at: when the reactor has to do so next.
        earliest: the alarm that is due at `next_at`; None if that is not known.
        others_not_before: no alarm other than `earliest` is due before this time.
    """

    def __init__(self) -> None:
        self.running: list[Alarm] = []
        self.are_fired_by_reactor = False
        self.next_at = self.others_not_before = math.inf
        self.earliest: Alarm | None = None

    def set_fired_by_reactor(self, *, are_fired_by_reactor: bool) -> None:
        """Set whether the reactor fires the alarms; otherwise each alarm's `run` task does."""
        self.are_fired_by_reactor = are_fired_by_reactor
        self.next_at = math.inf
        self.earliest = None
        for alarm in self.running:
            alarm.set(alarm.at)

    def fire_due(self, now: float) -> float:
        """Fire the alarms that were due at the time `now`; return how many seconds that took."""
        # Keep `Alarm.set` from searching for the earliest alarm: that is done once, below.
        self.next_at, self.earliest = -math.inf, None
        fired_at = trio.current_time()
        for alarm in self.running:
            if alarm.at <= now and alarm.is_asleep:
                alarm.fire(fired_at)
        self.update_next_at()
        return trio.current_time() - fired_at

    def update_next_at(self) -> None:
        """Set `next_at` to the time of the earliest alarm; to infinity if no reactor fires them."""
        earliest_at = math.inf
        for alarm in self.running if self.are_fired_by_reactor else ():
            if alarm.at < earliest_at:
                earliest_at = alarm.at
        self.next_at = earliest_at
        self.earliest = None


_ALARMS: Final = trio.lowlevel.RunVar[Alarms]("alarms")


def current_alarms() -> Alarms:
    """Return the alarms of this run of trio."""
    try:
        return _ALARMS.get()
    except LookupError:
        _ALARMS.set(Alarms())
        return _ALARMS.get()


async def repeat(step: Callable[[], float | None], first_s: float | None = None) -> None:
    """Call `step` repeatedly, at multiples of its period, so that periodic work wakes together.

    Args:
        step: returns the period for its next call in seconds, or None to stop.
        first_s: the period for the first call; None makes that call at once.
    """
    now = trio.lowlevel.current_clock().current_time

    def call_step() -> None:
        every_s = step()
        if every_s is None:
            scope.cancel()
        else:
            alarm.set(next_tick(now(), every_s))

    alarm = Alarm(call_step)
    with trio.CancelScope() as scope:
        if first_s is None:
            call_step()
        else:
            alarm.set(next_tick(now(), first_s))
        await alarm.run()


async def until(has_work: Callable[[], object], every_s: float = TICK_S) -> None:
    """Poll `has_work` every `every_s` seconds, and return once its result is true."""
    await repeat(lambda: None if has_work() else every_s, every_s)


def tick_after(seconds: float) -> float:
    """Return the last tick within `seconds` from now, for a task that sleeps between its rounds.

    From one tick, a multiple of `TICK_S` leads to another, so the task needs no wake-up of its own.
    """
    return next_tick(trio.current_time() + seconds - TICK_S)
