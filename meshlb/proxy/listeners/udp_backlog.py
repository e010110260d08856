"""Buffers the UDP datagrams that wait for a backend, and paces them once it is ready.

Each flow (one client address and port) keeps its waiting datagrams in a `Backlog`. All backlogs of
a listener share one buffer, which a single flow may fill. If it is full, the largest backlog loses
its newest datagrams. Sizes are compared by their power of two, so that the largest is found in
constant time.

A socket with Linux's default queue holds only about 200 log lines, so a backend would lose most of
a backlog that came at once. Backlogs are therefore sent in small bursts. In addition, each new
datagram of a flow causes its oldest to be sent, so a backlog shrinks however fast its client sends.

A flow that has had replies, such as a voice call, must not queue behind stale datagrams. It keeps
at most `UNPACED_DATAGRAMS_MAX`, and sends them at once.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, Protocol

import trio

from meshlb.net.containment import abort_after_bug, keep_running
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.upstream.backend import Backend

BUFFER_BYTES_MAX: Final = 8 << 20
"""The size of a listener's buffer: about 40,000 log lines of 120 bytes."""

OVERHEAD_BYTES: Final = 80
"""The memory that a datagram takes in addition to its bytes. This limits empty datagrams too."""

UNPACED_DATAGRAMS_MAX: Final = 256
"""The most datagrams that a flow sends at once; a socket's default queue holds about as many."""

BURST_MAX: Final = 32
BURST_BYTES_MAX: Final = 32 << 10
BURST_EVERY_S: Final = 0.005
"""The size and the interval of the bursts in which backlogs are sent to one backend.

A burst fills a fraction of a socket's default queue, and a full buffer is sent in about eight
seconds.
"""


class BacklogBuffer:
    """The memory budget that the backlogs of one listener share."""

    def __init__(self, on_dropped: Callable[[], None]) -> None:
        """Start empty. `on_dropped` is called for each datagram that is lost to the limit."""
        self.size_bytes = 0
        self._on_dropped = on_dropped
        self._by_magnitude: dict[int, OrderedDict[Backlog, None]] = {}
        """The backlogs that are not empty, grouped by the `bit_length` of their size in bytes."""

    def evict_for(self, backlog: Backlog, size_bytes: int) -> bool:
        """Drop datagrams of larger backlogs until `backlog` can grow by `size_bytes`.

        Return False if there is no larger backlog. The new datagram is then counted as dropped.
        """
        while self.size_bytes + size_bytes > BUFFER_BYTES_MAX:
            self._on_dropped()  # One datagram is lost: the new one, or one of another backlog.
            largest_magnitude = max(self._by_magnitude)
            if largest_magnitude <= (backlog.size_bytes + size_bytes).bit_length():
                return False
            next(iter(self._by_magnitude[largest_magnitude])).drop_newest()
        return True

    def resize(self, backlog: Backlog, change_bytes: int) -> None:
        """Record that `backlog` has grown or shrunk."""
        old_magnitude = backlog.size_bytes.bit_length()
        backlog.size_bytes += change_bytes
        self.size_bytes += change_bytes
        new_magnitude = backlog.size_bytes.bit_length()
        if new_magnitude == old_magnitude:
            return
        if old_magnitude:
            del self._by_magnitude[old_magnitude][backlog]
            if not self._by_magnitude[old_magnitude]:
                del self._by_magnitude[old_magnitude]
        if new_magnitude:
            self._by_magnitude.setdefault(new_magnitude, OrderedDict())[backlog] = None


class Backlog:
    """The waiting datagrams of one flow, in order."""

    __slots__ = ("_buffer", "_datagrams", "size_bytes")

    def __init__(self, buffer: BacklogBuffer) -> None:
        self._buffer = buffer
        self._datagrams: deque[bytearray] = deque()
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._datagrams)

    def add(self, datagram: bytearray, *, at_front: bool = False) -> None:
        """Add `datagram` at the end or at the front; count it as dropped if it does not fit."""
        size_bytes = len(datagram) + OVERHEAD_BYTES
        if self._buffer.evict_for(self, size_bytes):
            self._datagrams.insert(0 if at_front else len(self._datagrams), datagram)
            self._buffer.resize(self, size_bytes)

    def take_oldest(self) -> bytearray:
        """Remove and return the first datagram."""
        datagram = self._datagrams.popleft()
        self._buffer.resize(self, -len(datagram) - OVERHEAD_BYTES)
        return datagram

    def take_all(self) -> list[bytearray]:
        """Remove and return all datagrams."""
        return [self.take_oldest() for _ in range(len(self._datagrams))]

    def drop_newest(self) -> None:
        """Remove the last datagram."""
        self._buffer.resize(self, -len(self._datagrams.pop()) - OVERHEAD_BYTES)


class PacedFlow(Protocol):
    """The part of a `UdpFlow` that is needed here."""

    def has_backlog_for(self, backend: Backend) -> bool: ...
    def send_oldest(self) -> int:
        """Send the oldest buffered datagram; return its size, or 0 if the flow has to move."""

    def abort(self) -> None: ...


class BacklogPacer:
    """Sends the backlogs of open flows in small bursts, round robin among each backend's flows."""

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        self._flow_queues: dict[Backend, OrderedDict[PacedFlow, None]] = {}
        """The flows that have a backlog, by backend; the flow that sends next is first."""

    def add(self, flow: PacedFlow, backend: Backend) -> None:
        """Send the backlog of `flow` bit by bit, for as long as it has one for `backend`."""
        if backend not in self._flow_queues:
            self._context.nursery.start_soon(keep_running, "listeners", self._send_bursts, backend)
            self._flow_queues[backend] = OrderedDict()
        self._flow_queues[backend][flow] = None

    async def _send_bursts(self, backend: Backend) -> None:
        while self._flow_queues[backend]:
            self._send_burst(backend)
            await trio.sleep(BURST_EVERY_S)
        del self._flow_queues[backend]

    def _send_burst(self, backend: Backend) -> None:
        self._context.reactor.update_time()
        queue = self._flow_queues[backend]
        sent_datagrams = sent_bytes = 0
        while queue and sent_datagrams < BURST_MAX and sent_bytes < BURST_BYTES_MAX:
            flow, _ = queue.popitem(last=False)
            try:
                if flow.has_backlog_for(backend):
                    sent_bytes += flow.send_oldest()
                    sent_datagrams += 1
                    queue[flow] = None  # The flow goes to the end of the queue.
            except Exception:
                abort_after_bug(flow)
