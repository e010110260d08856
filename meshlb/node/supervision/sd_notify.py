"""Messages to a supervisor such as systemd: the node waits, serves, reloads, or stops.

Each is an sd_notify(3) datagram to the socket that the environment names. Without a supervisor,
nothing is sent. If the supervisor is busy and its socket is full, messages are queued in order, and
only the async functions wait for them.
"""

import contextlib
import os
import socket
import time
from collections import deque
from typing import Final

import trio

from meshlb.net.containment import Contained, keep_running
from meshlb.net.start_progress import (
    connect_to_supervisor,
    end_extending,
    has_start_ended,
    has_supervisor,
)

WATCHDOG_VARIABLE: Final = "WATCHDOG_USEC"
"""The environment variable with the supervisor's watchdog interval, in microseconds."""

QUEUED_MAX: Final = 64
"""The most queued messages; beyond that, the oldest is lost. A node sends a few in a minute."""

_PART: Final = "messages to systemd"
"""The name under which a bug in this module is reported."""

_queue: deque[bytes] = deque(maxlen=QUEUED_MAX)


def notify_ready() -> None:
    """Report that the node serves clients, or has reloaded its configuration."""
    was_starting = not has_start_ended()
    end_extending()  # Stop asking for more time to start.
    _send("READY=1")
    if was_starting and watchdog_timeout_s():
        # Turn the watchdog on again, in case an earlier downgrade has turned it off.
        _send(f"{WATCHDOG_VARIABLE}={os.environ[WATCHDOG_VARIABLE]}")


def notify_waiting(reason: str, *, extend_s: float) -> None:
    """Report that the node is still starting, and waits for `reason`.

    The supervisor extends the start timeout by `extend_s`, whatever the unit says
    (`TimeoutStartSec`). To wait for longer, repeat the call within that time.
    """
    _send(f"STATUS={reason}\nEXTEND_TIMEOUT_USEC={extend_s * 1_000_000:.0f}")


def notify_wait_ended() -> None:
    """Report that the node no longer waits."""
    _send("STATUS=")


def notify_status(text: str) -> None:
    """Set the line that `systemctl status` shows."""
    _send(f"STATUS={text}")


def notify_reloading() -> None:
    """Report that the node is reloading its configuration, until `notify_ready`."""
    _send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1_000}")


def notify_stopping() -> None:
    """Report that the node is stopping."""
    end_extending()
    _send("STOPPING=1")
    if watchdog_timeout_s():
        # Turn the watchdog off: a stop has its own time limit, which may be longer.
        _send(f"{WATCHDOG_VARIABLE}=0")


async def notify_main_pid(pid: int) -> None:
    """Report that `pid` is the main process now; return once the message is in systemd's queue.

    The caller has to wait for that: if the supervisor first noticed the end of this process, it
    would end the service.
    """
    with contextlib.suppress(OSError), connect_to_supervisor() as sock:
        await send_when_possible(sock, b"MAINPID=%d" % pid)


def watchdog_timeout_s() -> float:
    """Return how long the supervisor waits for a sign of life; 0 if it expects none."""
    timeout = os.environ.get(WATCHDOG_VARIABLE, "")
    return int(timeout) / 1_000_000 if timeout.isdecimal() and has_supervisor() else 0.0


def _send(message: str) -> None:
    """Send a message without blocking; if the socket is full, queue it for a background task."""
    if not has_supervisor():
        return
    if _queue:  # The message must not overtake the queued ones.
        _queue.append(message.encode())
        return
    with Contained(_PART), contextlib.suppress(OSError), connect_to_supervisor() as sock:
        try:
            sock.send(message.encode())
        except BlockingIOError:
            _queue.append(message.encode())
            trio.lowlevel.spawn_system_task(keep_running, _PART, _send_queued)


async def send_when_possible(sock: socket.socket, message: bytes) -> None:
    """Send a message as soon as the supervisor's socket has space for it."""
    while True:
        with contextlib.suppress(BlockingIOError):
            sock.send(message)
            return
        await trio.lowlevel.wait_writable(sock)


async def _send_queued() -> None:
    """Send the queued messages in order, as the supervisor's socket gets space for them."""
    try:
        with contextlib.suppress(OSError), connect_to_supervisor() as sock:
            while _queue:
                await send_when_possible(sock, _queue[0])
                _queue.popleft()
    finally:
        _queue.clear()  # The supervisor is gone, or this process is ending.
