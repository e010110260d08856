"""Timers that call a function at an exact time, without a pass of trio's loop.

Owns who rings them: the reactor while it waits for the whole process (`direct_poll`), and otherwise
the task of each alarm. A task that sleeps and wakes costs some sixty calls, an alarm three. A
process has only a few alarms; the time-outs of connections are in `deadlines`.
"""

import math
from collections.abc import Callable
from typing import Final

import trio


class Alarm:
    """Calls a function once at the time that was last set, while `run` runs."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call, self._alarms = call, current_alarms()
        self._sleep = trio.CancelScope()
        self._error: Exception | None = None
        self.at = math.inf

    def set(self, at: float) -> None:
        """Ring at `at` on trio's clock, in place of any earlier time; infinity for never."""
        self.at, alarms = at, self._alarms
        if not alarms.are_polled:
            self._sleep.deadline = at
            return
        at = math.inf
        for each in alarms.running:
            if each.at < at:
                at = each.at
        alarms.next_at = at

    def ring(self) -> None:
        """Call the function; if it raises, so does `run`."""
        self.set(math.inf)
        try:
            self._call()
        except Exception as error:
            self._error = error
            self._sleep.cancel()

    async def run(self) -> None:
        """Ring whenever it is time, until cancelled."""
        self._alarms.running.append(self)
        try:
            while self._error is None:
                with trio.CancelScope() as self._sleep:
                    self.set(self.at)
                    await trio.sleep_forever()
                if self._error is None and self.at <= trio.current_time():
                    self.ring()
            raise self._error
        finally:
            self._alarms.running.remove(self)
            self.set(self.at)


class Alarms:
    """The alarms of one run of trio.

    Attributes:
        are_polled: whether a reactor calls `ring_due`.
        next_at: when it has to do so.
    """

    def __init__(self) -> None:
        self.running: list[Alarm] = []
        self.are_polled = False
        self.next_at = math.inf

    def set_polled(self, *, are_polled: bool) -> None:
        """Leave the ringing to the caller, or give it back to the tasks."""
        self.are_polled, self.next_at = are_polled, math.inf
        for alarm in self.running:
            alarm.set(alarm.at)

    def ring_due(self, now: float) -> None:
        """Ring the alarms whose time has come."""
        for alarm in self.running:
            if alarm.at <= now:
                alarm.ring()


_ALARMS: Final = trio.lowlevel.RunVar[Alarms]("alarms")


def current_alarms() -> Alarms:
    """Return the alarms of this run of trio."""
    try:
        return _ALARMS.get()
    except LookupError:
        _ALARMS.set(Alarms())
        return _ALARMS.get()
