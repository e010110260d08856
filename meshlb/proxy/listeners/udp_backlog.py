"""Buffers the datagrams that wait for a backend, and paces them once it is ready.

A *backlog* is the waiting datagrams of one flow. All backlogs of a listener share one buffer, which
a single flow may fill. If it is full, the largest backlog loses its newest datagrams. Sizes are
compared by their power of two, so that the largest is found in constant time.

A socket with Linux's default queue holds only about 200 log lines, so a backend would lose most of
a backlog that came at once. Backlogs are therefore sent in small bursts. In addition, each new
datagram of a flow pushes out its oldest, so a backlog shrinks however fast its client sends.

A flow that has had replies, such as a call, must not queue behind stale datagrams. It keeps at most
`UNPACED_MAX`, and sends them at once.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, Protocol

import trio

from meshlb.net.containment import abort_after_bug, keep_running
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.upstream.backend import Backend

WAITING_BYTES_MAX: Final = 8 << 20
"""The size of a listener's buffer: about 40,000 log lines of 120 bytes."""

OVERHEAD_BYTES: Final = 80
"""The memory that a datagram takes in addition to its bytes; it limits empty ones too."""

UNPACED_MAX: Final = 256
"""The most datagrams that a flow sends at once, which is about what a default queue holds."""

BURST_MAX: Final = 32
BURST_BYTES_MAX: Final = 32 << 10
BURST_EVERY_S: Final = 0.005
"""A burst takes a fraction of a default queue, and a full buffer is sent in about eight seconds."""


class BacklogBuffer:
    """The room that the backlogs of one listener share."""

    def __init__(self, on_dropped: Callable[[], None]) -> None:
        self.size_bytes = 0
        self._on_dropped = on_dropped
        self._by_magnitude: dict[int, OrderedDict[Backlog, None]] = {}

    def make_room(self, backlog: "Backlog", size_bytes: int) -> bool:
        """Shorten larger backlogs until `backlog` can grow; False: its datagram is dropped."""
        while self.size_bytes + size_bytes > WAITING_BYTES_MAX:
            self._on_dropped()
            largest = max(self._by_magnitude)
            if largest <= (backlog.size_bytes + size_bytes).bit_length():
                return False
            next(iter(self._by_magnitude[largest])).drop_newest()
        return True

    def resize(self, backlog: "Backlog", change_bytes: int) -> None:
        """Record that `backlog` has grown or shrunk."""
        before = backlog.size_bytes.bit_length()
        backlog.size_bytes += change_bytes
        self.size_bytes += change_bytes
        after = backlog.size_bytes.bit_length()
        if after == before:
            return
        if before:
            del self._by_magnitude[before][backlog]
            if not self._by_magnitude[before]:
                del self._by_magnitude[before]
        if after:
            self._by_magnitude.setdefault(after, OrderedDict())[backlog] = None


class Backlog:
    """The waiting datagrams of one flow, in order."""

    __slots__ = ("_buffer", "_datagrams", "size_bytes")

    def __init__(self, buffer: BacklogBuffer) -> None:
        self._buffer = buffer
        self._datagrams: deque[bytearray] = deque()
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._datagrams)

    def add(self, datagram: bytearray, *, is_first: bool = False) -> None:
        """Keep `datagram`, or count it as dropped."""
        size_bytes = len(datagram) + OVERHEAD_BYTES
        if self._buffer.make_room(self, size_bytes):
            self._datagrams.insert(0 if is_first else len(self._datagrams), datagram)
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
    def send_oldest(self) -> int: ...
    def abort(self) -> None: ...


class BacklogPacer:
    """Sends the backlogs of open flows. The flows of each backend take turns."""

    def __init__(self, context: ListenerContext) -> None:
        self._context = context
        self._turns: dict[Backend, OrderedDict[PacedFlow, None]] = {}

    def add(self, flow: PacedFlow, backend: Backend) -> None:
        """Give `flow` turns for as long as it has a backlog for `backend`."""
        if backend not in self._turns:
            self._context.nursery.start_soon(keep_running, "listeners", self._send_bursts, backend)
            self._turns[backend] = OrderedDict()
        self._turns[backend][flow] = None

    async def _send_bursts(self, backend: Backend) -> None:
        while self._turns[backend]:
            self._send_burst(backend)
            await trio.sleep(BURST_EVERY_S)
        del self._turns[backend]

    def _send_burst(self, backend: Backend) -> None:
        self._context.reactor.update_time()
        turns = self._turns[backend]
        sent = sent_bytes = 0
        while turns and sent < BURST_MAX and sent_bytes < BURST_BYTES_MAX:
            flow, _ = turns.popitem(last=False)
            try:
                if flow.has_backlog_for(backend):
                    sent_bytes += flow.send_oldest()
                    sent += 1
                    turns[flow] = None
            except Exception:
                abort_after_bug(flow)
