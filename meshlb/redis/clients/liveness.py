"""Tells whether a Redis client still waits for the reply to its request.

A client that gets no reply in time goes to another node, and writes there. Meanwhile its request to
this node may still be in the kernel's buffer, because this process stalled (was frozen or
starved of CPU), or may wait for a majority. If it were executed late, it would undo the newer
write. So before a value is changed, this module asks the kernel whether the client is still there.

While this process is stalled, the kernel notices clients that close their side, but not clients
whose machine fails. So when the process resumes, the kernel sends a keepalive probe to every
client. A client that answers is still waiting, and is served however late.
"""

import math
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from socket import IPPROTO_TCP, TCP_INFO, TCP_KEEPIDLE, socket
from typing import Final
from weakref import WeakSet

import trio

from meshlb.core.consensus.proposer import CHANGE_TIMEOUT_S
from meshlb.net import alarms
from meshlb.records import dataclass

GAVE_UP_S: Final = 0.25
"""A client that disconnects this long after its last request had given up waiting for the reply.

A client that disconnects earlier may be a shell that sends requests from a file, and may or may not
read the replies.
"""

BEAT_S: Final = 0.5
"""How often a server reads the clock, to notice that it stalled."""

STALL_S: Final = 2.0
"""A gap this long between two clock readings means that the process was stalled."""

AFTER_STALL_S: Final = 60.0
"""How long after a stall there may be abandoned requests from before it."""

KEEPALIVE_S: Final = 15
"""The kernel probes a client that has been silent for this long."""

PROBE_NOW_S: Final = 1
"""Keepalive time that makes the kernel probe a client immediately.

This works for every client that has been silent for longer.
"""

ANSWER_S: Final = 0.25
"""How long clients have to answer these probes.

Changes usually wait that long after a stall. One that was being computed when the process
stopped cannot wait, so the process blocks for the answer, at most once for each stall.
"""

ANSWER_POLL_S: Final = 0.002

KERNEL_CLOCK_ERROR_S: Final = 0.03
"""How much two of the kernel's reports of one moment may differ: its ticks last up to 10 ms."""

_ESTABLISHED, _CLOSE_WAIT = 1, 8
"""States of a connection: both sides are open; the client has closed its side."""

_TCP_INFO: Final = struct.Struct("=B51xII")
"""The state, and how many milliseconds ago data and any packet arrived; see tcp(7)."""


@dataclass(frozen=True, slots=True)
class TcpInfo:
    """The kernel's information about a client's connection."""

    state: int
    data_s: float
    """How long ago the client sent data."""
    packet_s: float
    """How long ago the client sent any packet: data, an acknowledgement, or a FIN."""


def read_tcp_info(sock: trio.socket.SocketType | socket) -> TcpInfo:
    """Read the state of a connection from the kernel."""
    state, data_ms, packet_ms = _TCP_INFO.unpack(
        sock.getsockopt(IPPROTO_TCP, TCP_INFO, _TCP_INFO.size)
    )
    return TcpInfo(state, data_ms / 1_000, packet_ms / 1_000)


def has_given_up(tcp: TcpInfo) -> bool:
    """Return whether the client has disconnected because it got no reply in time."""
    if tcp.state == _ESTABLISHED:
        return False
    if tcp.state == _CLOSE_WAIT:
        return tcp.data_s - tcp.packet_s >= GAVE_UP_S
    return tcp.data_s >= GAVE_UP_S  # The kernel does not say when the connection broke.


class ClientLiveness:
    """Tells whether one client still waits for the reply to its last request."""

    def __init__(self, sock: trio.socket.SocketType | socket, stalls: "StallDetector") -> None:
        self._sock = sock
        self._stalls = stalls
        self._has_given_up: bool | None = None
        """The result when the client was first found to have closed its side.

        It is kept, because a client that still reads acknowledges every further reply.
        """
        stalls.add(self)

    def _tcp_info(self) -> TcpInfo:
        return read_tcp_info(self._sock)

    def is_waiting(self) -> bool:
        """Return whether the client's request may still be executed."""
        self._stalls.beat()
        try:
            tcp = self._tcp_info()
            while (is_too_late := self._stalls.is_too_late(tcp)) and self._stalls.await_answers():
                tcp = self._tcp_info()
        except OSError:  # The connection was closed in the meantime.
            return self._has_given_up is False
        if tcp.state != _ESTABLISHED and self._has_given_up is None:
            self._has_given_up = has_given_up(tcp)
        return not self._has_given_up and not is_too_late

    def probe(self) -> None:
        """Have the kernel probe the client's machine now; `read_tcp_info` shows the answer."""
        self._probe_after(PROBE_NOW_S)

    def end_probe(self) -> None:
        """Restore the normal interval between probes of the client."""
        self._probe_after(KEEPALIVE_S)

    def _probe_after(self, idle_s: int) -> None:
        with suppress(OSError):  # The connection was closed in the meantime.
            self._sock.setsockopt(IPPROTO_TCP, TCP_KEEPIDLE, idle_s)

    def silent_s(self) -> float:
        """Return how long ago the client has sent data."""
        try:
            return read_tcp_info(self._sock).data_s
        except OSError:
            return math.inf

    def is_reachable(self) -> bool:
        """Return whether a reply that is sent now may reach the client."""
        try:
            tcp = self._tcp_info()
        except OSError:
            return False
        if tcp.state == _CLOSE_WAIT:
            return not has_given_up(tcp)
        return tcp.state == _ESTABLISHED


class TlsClientLiveness(ClientLiveness):
    """The liveness of a client with TLS, whose close_notify looks like a request to the kernel.

    Once the client has closed, its last request is therefore taken to be as old as it can be.
    """

    def __init__(
        self,
        sock: socket,
        stalls: "StallDetector",
        has_ended: Callable[[], bool],
        asked_at: Callable[[], float],
    ) -> None:
        super().__init__(sock, stalls)
        self._has_ended = has_ended
        self._asked_at = asked_at
        self._latest_data_between = -math.inf, -math.inf
        self._earlier_data_at = -math.inf
        """The arrival time of data known to be a request, not close_notify, as more followed."""

    def _tcp_info(self) -> TcpInfo:
        has_ended = self._has_ended()
        before = trio.current_time()
        tcp = super()._tcp_info()
        now = trio.current_time()
        earliest, latest = self._latest_data_between
        if before - tcp.data_s > latest + KERNEL_CLOCK_ERROR_S:
            self._earlier_data_at = earliest
            self._latest_data_between = before - tcp.data_s, now - tcp.data_s
        if tcp.state == _ESTABLISHED and not has_ended:
            return tcp
        state = _CLOSE_WAIT if tcp.state == _ESTABLISHED else tcp.state
        closed_s = min(tcp.data_s, tcp.packet_s)  # Data alone may not renew `packet_s`.
        return TcpInfo(state, now - max(self._asked_at(), self._earlier_data_at), closed_s)


def _since_boot() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class StallDetector:
    """Notices that this process, or its machine, stalled; one per server."""

    def __init__(
        self,
        since_boot: Callable[[], float] = _since_boot,
        awake: Callable[[], float] = time.monotonic,
    ) -> None:
        """`awake` does not count the time in which the machine was suspended."""
        self._since_boot = since_boot
        self._awake = awake
        self._beat_at = since_boot()
        self._awake_at = awake()
        self._resumed_at = -math.inf
        self._suspended_s = 0.0
        """How long the machine was suspended during the last stall."""
        self._clients: WeakSet[ClientLiveness] = WeakSet()
        self._is_probing = False
        self._answers_due_at = -math.inf
        """When the time to answer the last probes ends, by `time.monotonic`."""

    def add(self, client: ClientLiveness) -> None:
        """Register a client, to be probed as long as `client` exists.

        The client may have connected during a stall.
        """
        self._clients.add(client)
        self.beat()
        if self._is_probing:
            client.probe()

    async def run(self) -> None:
        """Call `beat` regularly, until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        self.beat()
        return BEAT_S

    def beat(self) -> None:
        """Check for a stall; to be called before reading any request that may have waited."""
        now = self._since_boot()
        awake = self._awake()
        if now > self._beat_at + STALL_S:
            self._resumed_at = now
            self._suspended_s = (now - self._beat_at) - (awake - self._awake_at)
            self._probe()
        elif self._is_probing and now > self._resumed_at + PROBE_NOW_S:
            self._is_probing = False
            for client in self._clients:
                client.end_probe()
        self._beat_at = now
        self._awake_at = awake

    def _probe(self) -> None:
        """Have the kernel probe all clients.

        Do nothing after a suspension of the machine: it has missed the FINs sent meanwhile, so
        clients that have closed would answer the probe and seem to be waiting.
        """
        if self._suspended_s < STALL_S:
            self._is_probing = True
            for client in self._clients:
                client.probe()
            self._answers_due_at = time.monotonic() + ANSWER_S

    def await_answers(self) -> bool:
        """Block for a moment if answers to the probes may still come; return False if not."""
        if time.monotonic() >= self._answers_due_at:
            return False
        time.sleep(ANSWER_POLL_S)
        return True

    def is_too_late(self, tcp: TcpInfo) -> bool:
        """Return whether a client's last request is from before the stall, and too old.

        A client whose machine has failed cannot close its side. A client that has answered a probe
        since then, or has acknowledged a reply, is still there. So is a client that was heard just
        before: the kernel does not probe it yet, and its clock is too coarse to tell an immediate
        answer from such a packet. After a suspension, "just before" may be long ago.
        """
        awake_s = self._beat_at - self._resumed_at
        before_s = PROBE_NOW_S if self._suspended_s < STALL_S else 0.0
        is_silent = awake_s < AFTER_STALL_S and tcp.packet_s >= awake_s + before_s
        return is_silent and tcp.data_s + self._suspended_s >= CHANGE_TIMEOUT_S
