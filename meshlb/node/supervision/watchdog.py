"""Feeds systemd's watchdog, which restarts a node that hangs.

The event loop feeds it. But on a machine with little CPU, one step of that loop, such as a large
reload, can outlast the watchdog. So a thread feeds it too while the loop computes or waits for a
CPU, until the step has used so much CPU time that it must be an endless loop.

`WATCHDOG_PID` is ignored, because it still names the first process after an upgrade.
"""

import faulthandler
import signal
import socket
import threading
import time
from contextlib import suppress
from typing import Final

import trio

from meshlb.logs.log_output import STDERR
from meshlb.net.containment import Contained
from meshlb.net.start_progress import connect_to_supervisor, has_start_ended
from meshlb.node.supervision.sd_notify import send_when_possible, watchdog_timeout_s

FEED_FRACTION: Final = 0.05
"""The pause between two messages, as a part of the timeout. A node survives a freeze that is
shorter than the rest."""

LOOK_FRACTION: Final = 0.25
"""How often the thread looks at the event loop, as a part of the timeout."""

STEP_FRACTION_MAX: Final = 0.5
"""The CPU time after which one step of the event loop hangs, as a part of the timeout."""

BUSY_FRACTION_MIN: Final = 0.5
"""The part of the time in which a slow event loop wants a CPU; a polling wait stays below it."""

_ALIVE: Final = b"WATCHDOG=1"


async def feed_watchdog() -> None:
    """Feed the watchdog from the end of the start until cancelled; return if there is none."""
    timeout_s = watchdog_timeout_s()
    if not timeout_s:
        return
    # These print the stacks even if C code hangs. Our unit sends SIGALRM, and others SIGABRT.
    faulthandler.register(signal.SIGALRM, STDERR, chain=True)
    faulthandler.enable(STDERR)
    while True:
        # The socket stays open, because an overloaded node may have no descriptor to spare.
        with suppress(OSError), connect_to_supervisor() as sock:
            await _Feeder(sock, timeout_s).run()
        await trio.sleep(FEED_FRACTION * timeout_s)


class _Feeder:
    """Sends the messages of the event loop and of the thread through one socket."""

    def __init__(self, sock: socket.socket, timeout_s: float) -> None:
        self._sock, self._timeout_s = sock, timeout_s
        self._fed_at_cpu_s = 0.0
        self._has_ended = threading.Event()

    async def run(self) -> None:
        pause_s = FEED_FRACTION * self._timeout_s
        # The first message would start systemd's timer, and a start has its own time limit.
        while not has_start_ended():  # noqa: ASYNC110 - it is an event for threads
            await trio.sleep(pause_s)
        with suppress(RuntimeError):  # No thread can be started right now.
            threading.Thread(target=self._feed_while_slow, name="watchdog", daemon=True).start()
        try:
            while True:
                self._fed_at_cpu_s = time.thread_time()
                await send_when_possible(self._sock, _ALIVE)
                await trio.sleep(pause_s)
        finally:
            self._has_ended.set()

    def _feed_while_slow(self) -> None:
        pause_s, busy_s = LOOK_FRACTION * self._timeout_s, 0.0
        while not self._has_ended.wait(pause_s):
            with Contained("watchdog"), suppress(OSError):
                cpu_s, queued_s = _main_thread_times_s()
                before_s, busy_s = busy_s, cpu_s + queued_s
                is_endless = cpu_s - self._fed_at_cpu_s > STEP_FRACTION_MAX * self._timeout_s
                if busy_s - before_s >= BUSY_FRACTION_MIN * pause_s and not is_endless:
                    self._sock.send(_ALIVE)


def _main_thread_times_s() -> tuple[float, float]:
    """Return how long the main thread has used a CPU, and how long it has waited for one."""
    with open("/proc/self/schedstat", "rb") as file:
        running_ns, queued_ns = map(int, file.read().split()[:2])
    return running_ns / 1e9, queued_ns / 1e9
