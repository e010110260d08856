"""Feeds systemd's watchdog, which restarts a node that hangs.

Normally the event loop feeds it. But on a machine with little CPU, one step of that loop, such as a
large reload, can outlast the watchdog. So a thread feeds it too, in these cases:

- The loop computes or waits for a CPU, unless the step has used so much CPU time that it must be an
  endless loop.
- The loop waits for a stalled disk, which no restart can help.
- The loop is in the handover of an upgrade, in which it closes and opens the stores.

The last two cases are limited to some minutes (`BLOCKED_TIMEOUTS_MAX`).

`WATCHDOG_PID` is ignored, because it still names the first process after an upgrade.
"""

import faulthandler
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from meshlb.files.disk_waits import waits_for_disk
from meshlb.logs.log_output import STDERR
from meshlb.net.containment import Contained
from meshlb.net.start_progress import connect_to_supervisor, has_start_ended
from meshlb.node.supervision.sd_notify import send_when_possible, watchdog_timeout_s

FEED_FRACTION: Final = 0.05
"""The pause between two messages, as a fraction of the watchdog's timeout.

A node survives a freeze that is shorter than the remainder of the timeout.
"""

CHECK_FRACTION: Final = 0.25
"""How often the thread checks the event loop, as a fraction of the timeout."""

STEP_FRACTION_MAX: Final = 0.5
"""The CPU time after which one step of the loop counts as endless, as a fraction of the timeout."""

BUSY_FRACTION_MIN: Final = 0.5
"""The fraction of the time for which the loop must run or wait for a CPU to count as busy.

A loop that is stuck in a polling wait stays below it.
"""

BLOCKED_TIMEOUTS_MAX: Final = 7
"""For how many timeouts a stalled disk or one step of a handover may block the event loop."""

_SCHEDSTAT_BYTES: Final = 128
_ALIVE: Final = b"WATCHDOG=1"


async def feed_watchdog(is_handing_over: Callable[[], bool]) -> None:
    """Feed the watchdog from the end of the start until cancelled; return if there is none."""
    timeout_s = watchdog_timeout_s()
    if not timeout_s:
        return
    # These handlers print a stack trace when the watchdog fires, even if C code hangs. meshlb's
    # unit file sends SIGALRM, and others SIGABRT. They print only the stack of the thread which
    # gets the signal, normally the event loop's. The other threads keep running meanwhile, so
    # reading their stacks could crash the handler.
    faulthandler.register(signal.SIGALRM, STDERR, all_threads=False, chain=True)
    faulthandler.enable(STDERR, all_threads=False)
    while True:
        # The socket stays open, because an overloaded node may have no descriptor to spare.
        with suppress(OSError), connect_to_supervisor() as sock:
            await _Feeder(sock, timeout_s, is_handing_over).run()
        await trio.sleep(FEED_FRACTION * timeout_s)


class _Feeder:
    """Sends the messages of the event loop and of the thread through one socket."""

    def __init__(
        self, sock: socket.socket, timeout_s: float, is_handing_over: Callable[[], bool]
    ) -> None:
        self._sock = sock
        self._timeout_s = timeout_s
        self._is_handing_over = is_handing_over
        self._fed_at = 0.0
        """When the event loop last fed the watchdog."""
        self._fed_at_cpu_s = 0.0
        """The CPU time that the event loop's thread had used by then."""
        self._busy_s = 0.0
        """The total time for which that thread had run or waited for a CPU, at the last check."""
        self._schedstat_fd: int | None = None
        self._loop_cpu_clock = time.pthread_getcpuclockid(threading.get_ident())
        self._has_ended = threading.Event()

    async def run(self) -> None:
        pause_s = FEED_FRACTION * self._timeout_s
        # The first message would start systemd's timer, and a start has its own time limit.
        while not has_start_ended():  # noqa: ASYNC110 - it is an event for threads
            await trio.sleep(pause_s)
        has_thread = False
        try:
            while True:
                self._fed_at = time.monotonic()
                self._fed_at_cpu_s = time.thread_time()
                has_thread = has_thread or self._start_thread()
                await send_when_possible(self._sock, _ALIVE)
                await trio.sleep(pause_s)
        finally:
            self._has_ended.set()

    def _start_thread(self) -> bool:
        with suppress(RuntimeError):  # No thread can be started right now.
            threading.Thread(target=self._feed_while_slow, name="watchdog", daemon=True).start()
            return True
        return False

    def _feed_while_slow(self) -> None:
        """Feed the watchdog from a thread while the event loop is slow for a good reason."""
        pause_s = CHECK_FRACTION * self._timeout_s
        while not self._has_ended.is_set():
            with Contained("watchdog"), suppress(OSError):
                # The cheaper check comes first: after each system call, this thread has to wait for
                # the GIL.
                if self._was_busy(pause_s) or self._may_block():
                    self._sock.send(_ALIVE)
            self._has_ended.wait(pause_s)
        if self._schedstat_fd is not None:
            os.close(self._schedstat_fd)

    def _may_block(self) -> bool:
        """Return whether the loop has a good reason to block: a handover or a stalled disk."""
        if time.monotonic() - self._fed_at >= BLOCKED_TIMEOUTS_MAX * self._timeout_s:
            return False
        if self._is_handing_over():
            return True
        # The loop may wait for another thread, which holds a store's lock while it writes.
        return waits_for_disk(os.getpid()) and not self._is_step_endless()

    def _is_step_endless(self) -> bool:
        step_s = time.clock_gettime(self._loop_cpu_clock) - self._fed_at_cpu_s
        return step_s > STEP_FRACTION_MAX * self._timeout_s

    def _was_busy(self, pause_s: float) -> bool:
        """Return whether the loop was busy since the last call, unless it seems endless."""
        if self._schedstat_fd is None:  # It stays open, as no descriptor may be free later.
            self._schedstat_fd = os.open("/proc/self/schedstat", os.O_RDONLY)
        try:
            # The first two fields are the main thread's time on a CPU, and its time waiting for
            # one.
            times_ns = os.pread(self._schedstat_fd, _SCHEDSTAT_BYTES, 0).split()[:2]
        except OSError:
            return False
        cpu_s, queued_s = (int(time_ns) / 1e9 for time_ns in times_ns)
        previous_busy_s = self._busy_s
        self._busy_s = cpu_s + queued_s
        return (
            self._busy_s - previous_busy_s >= BUSY_FRACTION_MIN * pause_s
            and not self._is_step_endless()
        )
