"""Tells whether a Redis client still waits for the reply to its request.

A client that gets no reply in time goes to another node, and writes there. Meanwhile its request to
this node may still be in the kernel's buffer, because this process stalled (was frozen or
starved of CPU), or may be waiting for a majority of the nodes. If it were executed late, it would
undo the newer write. So before a value is changed, this module asks the kernel whether the client
is still there.

While this process is stalled, the kernel notices clients that close their side, but not clients
whose machine fails. So when the process resumes, the kernel sends a keepalive probe to every
client. A client that answers is still waiting, and is served however late.

A late PUBLISH would likewise overtake the client's newer messages. But nobody may be left to repeat
a message that is dropped, so the rule for messages is narrower: see `ClientLiveness.has_abandoned`.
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

LATE_S: Final = 2.0
"""A message that has waited no longer than this is published even if its client has given up."""

RECHECK_S: Final = 0.1
"""How long a look at a connection stays valid for messages, which are too many to look for each.

It has to be well below `GAVE_UP_S`, so that a close is noted before replies make it seem late.
"""

STALL_CHECK_EVERY_S: Final = 0.5
"""How often the `StallDetector` reads the clock, to notice that the process has stalled."""

STALL_S: Final = 2.0
"""A gap this long between two clock readings means that the process was stalled."""

AFTER_STALL_S: Final = 60.0
"""How long after a stall there may still be abandoned requests from before the stall."""

KEEPALIVE_S: Final = 15
"""The kernel probes a client that has been silent for this long."""

PROBE_NOW_S: Final = 1
"""The keepalive idle time that makes the kernel probe a client immediately.

This works for every client that has been silent for longer than this.
"""

PROBE_TIMEOUT_S: Final = 0.25
"""How long clients have to answer the keepalive probes that follow a stall.

Changes of values usually wait that long after a stall anyway. A change that was being computed when
the process stopped cannot wait, so the whole process blocks until the client answers, at most once
for each stall.
"""

PROBE_POLL_S: Final = 0.002
"""How often the process checks for the answer to a probe while it blocks."""

KERNEL_CLOCK_ERROR_S: Final = 0.03
"""How much two kernel reports of the same moment may differ, since a tick lasts up to 10 ms."""

_ESTABLISHED, _CLOSE_WAIT = 1, 8
"""The kernel's TCP states for "both sides are open" and "the client has closed its side"."""

_TCP_INFO: Final = struct.Struct("=B51xII")
"""The fields `tcpi_state`, `tcpi_last_data_recv` and `tcpi_last_ack_recv` (in ms); see tcp(7)."""


@dataclass(frozen=True, slots=True)
class TcpInfo:
    """The kernel's information about a client's connection."""

    state: int
    data_age_s: float
    """How long ago the client sent data."""
    packet_age_s: float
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
        # The last packet was the FIN, so this is the time from the last request to the close.
        return tcp.data_age_s - tcp.packet_age_s >= GAVE_UP_S
    return tcp.data_age_s >= GAVE_UP_S  # The kernel does not say when the connection broke.


class ClientLiveness:
    """Tells whether one client still waits for the reply to its last request."""

    def __init__(
        self, sock: trio.socket.SocketType | socket, stall_detector: StallDetector
    ) -> None:
        self._sock = sock
        self._stall_detector = stall_detector
        self._has_given_up: bool | None = None
        """Whether the client had given up when it was first found to have closed its side.

        It is None until then. The first result is kept, because a client that still reads
        acknowledges every further reply, which would make its FIN seem later than it was.
        """
        self._has_closed_at_once: bool | None = None
        """Whether the client has closed right behind its last request; None until it closes.

        Unlike `_has_given_up`, this is noted before a probe, whose answer hides the FIN's time.
        """
        self._created_at = _since_boot()
        self._publishes_since: float | None = None
        """When the client first sent a request that may publish."""
        self._close_checked_at = -math.inf
        self._not_abandoned_at = -math.inf
        """When `has_abandoned` last asked the kernel, and found no reason to drop a message."""
        stall_detector.add(self)

    def _tcp_info(self) -> TcpInfo:
        return read_tcp_info(self._sock)

    def is_waiting(self) -> bool:
        """Return whether the client still waits, so that its request may still be executed."""
        self._stall_detector.check_for_stall()
        try:
            tcp = self._tcp_info()
            # If the client seems gone since a stall, give it time to answer the keepalive probe.
            while (
                is_abandoned := self._stall_detector.is_request_abandoned(tcp)
            ) and self._stall_detector.block_for_probe_answers():
                tcp = self._tcp_info()
        except OSError:
            # The socket was closed in the meantime. The request may run only if the client is
            # known to have closed its side without giving up.
            return self._has_given_up is False

        if tcp.state != _ESTABLISHED:
            self._note_whether_given_up(tcp)
        return not self._has_given_up and not is_abandoned

    def _note_whether_given_up(self, tcp: TcpInfo) -> None:
        if self._has_given_up is None:
            self._has_given_up = has_given_up(tcp)

    def has_abandoned(self, *, is_pipelined: bool) -> bool:
        """Return whether the client has left, and its request is too late to publish a message.

        A shell that closes right behind its requests has not abandoned them, however late they are.

        Args:
            is_pipelined: whether the client has sent further requests behind this one.
        """
        now = _since_boot()
        if now < self._not_abandoned_at + RECHECK_S:
            return False
        if self._publishes_since is None:
            self._publishes_since = now
        try:
            # The usual request is fresh, and its client connected. That takes less work to tell.
            raw_info = self._sock.getsockopt(IPPROTO_TCP, TCP_INFO, _TCP_INFO.size)
            state, data_age_ms, _ = _TCP_INFO.unpack(raw_info)
            is_fresh = state == _ESTABLISHED and data_age_ms <= LATE_S * 1_000
            if is_fresh and self._stall_detector.is_long_after_stall(now):
                self._not_abandoned_at = now
                return False
            tcp = self._tcp_info()
        except OSError:  # The socket was closed in the meantime.
            return False
        self._note_close(tcp)

        if self._stall_detector.request_age_s(tcp) <= LATE_S:
            is_abandoned = False
        elif tcp.state == _ESTABLISHED:
            is_abandoned = not self.is_waiting()  # Its machine may have failed.
        else:
            # An application that publishes all the time also closes right behind a request, when
            # an earlier one times out. But unlike a shell, it has been publishing for long.
            is_steady = is_pipelined and now - tcp.data_age_s > self._publishes_since + LATE_S
            if is_steady and self._stall_detector.has_resumed_within(tcp.data_age_s):
                self._has_closed_at_once = False
            is_abandoned = not self._has_closed_at_once
        if not is_abandoned:
            self._not_abandoned_at = now
        return is_abandoned

    def check_for_close(self) -> None:
        """Note whether the client has closed, before a reply or a probe hides when it did."""
        now = _since_boot()
        if self._has_closed_at_once is None and now >= self._close_checked_at + RECHECK_S:
            self._close_checked_at = now
            with suppress(OSError):  # The socket was closed in the meantime.
                if self.has_closed():
                    self._note_close(self._tcp_info())

    def _note_close(self, tcp: TcpInfo) -> None:
        if tcp.state == _ESTABLISHED or self._has_closed_at_once is not None:
            return
        # After a long silence, the last packet may be the answer to a regular keepalive probe. A
        # client that has sent its requests without waiting to be accepted then counts as a shell.
        is_time_hidden = tcp.data_age_s - tcp.packet_age_s >= KEEPALIVE_S - KERNEL_CLOCK_ERROR_S
        has_sent_before_accept = _since_boot() - tcp.data_age_s < self._created_at
        is_shell = is_time_hidden and has_sent_before_accept
        self._has_closed_at_once = is_shell or not has_given_up(tcp)

    def probe(self) -> None:
        """Have the kernel probe the client's machine now; `read_tcp_info` shows the answer."""
        self.check_for_close()
        self._set_keepalive_idle(PROBE_NOW_S)

    def end_probe(self) -> None:
        """Restore the normal interval between probes of the client."""
        self._set_keepalive_idle(KEEPALIVE_S)

    def _set_keepalive_idle(self, idle_s: int) -> None:
        with suppress(OSError):  # The connection was closed in the meantime.
            self._sock.setsockopt(IPPROTO_TCP, TCP_KEEPIDLE, idle_s)

    def silent_s(self) -> float:
        """Return how long ago the client last sent data; infinity if the socket is closed."""
        try:
            return read_tcp_info(self._sock).data_age_s
        except OSError:
            return math.inf

    def is_reachable(self) -> bool:
        """Return whether a reply that is sent now may reach the client."""
        try:
            tcp = self._tcp_info()
        except OSError:
            return False
        if tcp.state != _CLOSE_WAIT:
            return tcp.state == _ESTABLISHED

        # A shell half-closes right behind its last request, and still reads. Only the first look
        # can tell, because the shell then acknowledges replies, which makes its FIN seem late.
        self._note_whether_given_up(tcp)
        is_shell = self._has_closed_at_once or not self._has_given_up
        # A client that has exited behind its QUIT looks the same at first, but answers a reply with
        # a reset. It does acknowledge the probe that follows a stall, so that proves nothing.
        self._stall_detector.check_for_stall()
        has_stalled = self._stall_detector.has_resumed_within(tcp.data_age_s)
        heard_ago_s = tcp.data_age_s if has_stalled else min(tcp.data_age_s, tcp.packet_age_s)
        return is_shell and heard_ago_s < STALL_S

    def has_closed(self) -> bool:
        """Return whether the client has closed its side, or its connection is broken."""
        try:
            return self._tcp_info().state != _ESTABLISHED
        except OSError:
            return True


class TlsClientLiveness(ClientLiveness):
    """The liveness of a client with TLS, whose close_notify looks like a request to the kernel.

    Once the client has closed, the kernel's time of the last data is therefore of no use. The last
    request is then assumed to have arrived at the earliest time that is possible.
    """

    def __init__(
        self,
        sock: socket,
        stall_detector: StallDetector,
        has_ended: Callable[[], bool],
        earliest_request_at: Callable[[], float],
    ) -> None:
        """Watch the client on `sock`.

        Args:
            has_ended: returns whether the client has closed TLS.
            earliest_request_at: returns the earliest time at which the last request can have
                arrived.
        """
        self._has_ended = has_ended
        self._earliest_request_at = earliest_request_at
        self._last_data_window = -math.inf, -math.inf
        """The earliest and the latest time at which the most recent data can have arrived."""
        self._known_request_at = -math.inf
        """The arrival time of data that cannot have been a close_notify, as more data followed."""
        super().__init__(sock, stall_detector)  # This may already call `_tcp_info`.

    def _tcp_info(self) -> TcpInfo:
        """Return the connection's state as the kernel would report it without TLS."""
        has_ended = self._has_ended()
        before_read = trio.current_time()
        tcp = super()._tcp_info()
        now = trio.current_time()

        # If new data has arrived since the last call, the data before it was not a close_notify.
        earliest, latest = self._last_data_window
        if before_read - tcp.data_age_s > latest + KERNEL_CLOCK_ERROR_S:
            self._known_request_at = earliest
            self._last_data_window = before_read - tcp.data_age_s, now - tcp.data_age_s
        if tcp.state == _ESTABLISHED and not has_ended:
            return tcp

        # The client has closed. Report its close_notify like a FIN, and not as data.
        state = _CLOSE_WAIT if tcp.state == _ESTABLISHED else tcp.state
        # Data alone may not renew `packet_age_s`.
        closed_ago_s = min(tcp.data_age_s, tcp.packet_age_s)
        request_age_s = now - max(self._earliest_request_at(), self._known_request_at)
        return TcpInfo(state, request_age_s, closed_ago_s)


def _since_boot() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class StallDetector:
    """Notices that this process has stalled, or that its machine was suspended.

    After a stall, it has the kernel send keepalive probes to the clients. Each server has one.
    """

    def __init__(
        self,
        since_boot: Callable[[], float] = _since_boot,
        awake: Callable[[], float] = time.monotonic,
    ) -> None:
        """Use two clocks: while the machine is suspended, `since_boot` runs and `awake` stops."""
        self._boot_clock = since_boot
        self._awake_clock = awake
        self._checked_at = since_boot()
        """The time of the last check, on the clock `since_boot`."""
        self._checked_at_awake = awake()
        """The time of the last check, on the clock `awake`."""
        self._resumed_at = -math.inf
        """The time at which the last stall ended, on the clock `since_boot`."""
        self._suspended_s = 0.0
        """How long the machine was suspended during the last stall."""
        self._clients: WeakSet[ClientLiveness] = WeakSet()
        self._is_probing = False
        self._answers_due_at = -math.inf
        """The deadline for answers to the last probes, on the clock `time.monotonic`."""

    def add(self, client: ClientLiveness) -> None:
        """Register a client, to be probed after each stall for as long as `client` exists.

        The client may have connected during a stall, so it is probed now if the others are being
        probed. A client that has been heard since needs no probe, which could hide when it closes.
        """
        self._clients.add(client)
        self.check_for_stall()
        if self._is_probing and self.has_resumed_within(client.silent_s() + KERNEL_CLOCK_ERROR_S):
            client.probe()

    async def run(self) -> None:
        """Call `check_for_stall` regularly, until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        self.check_for_stall()
        return STALL_CHECK_EVERY_S

    def check_for_stall(self) -> None:
        """Check whether the process has stalled; call this before any request that may be old."""
        now = self._boot_clock()
        awake_now = self._awake_clock()
        if now > self._checked_at + STALL_S:
            self._resumed_at = now
            self._suspended_s = (now - self._checked_at) - (awake_now - self._checked_at_awake)
            self._probe_clients()
        elif self._is_probing and now > self._resumed_at + PROBE_NOW_S:
            self._is_probing = False
            for client in self._clients:
                client.end_probe()
        self._checked_at = now
        self._checked_at_awake = awake_now

    def _probe_clients(self) -> None:
        """Have the kernel probe all clients.

        Do nothing after a suspension of the machine: it has missed the FINs sent meanwhile, so
        clients that have closed would answer the probe and seem to be waiting.
        """
        if self._suspended_s < STALL_S:
            self._is_probing = True
            for client in self._clients:
                client.probe()
            self._answers_due_at = time.monotonic() + PROBE_TIMEOUT_S

    def block_for_probe_answers(self) -> bool:
        """Block the process briefly if probes may still be answered; otherwise return False."""
        if time.monotonic() >= self._answers_due_at:
            return False
        time.sleep(PROBE_POLL_S)
        return True

    def request_age_s(self, tcp: TcpInfo) -> float:
        """Return how long ago a client last sent data, including a suspension of the machine."""
        self.check_for_stall()
        if self.has_resumed_within(tcp.data_age_s):
            return tcp.data_age_s + self._suspended_s
        return tcp.data_age_s

    def is_long_after_stall(self, now: float) -> bool:
        """Return whether the last `LATE_S` were free of stalls, also of one not yet noticed."""
        return self._resumed_at + LATE_S < now <= self._checked_at + STALL_S

    def has_resumed_within(self, seconds: float) -> bool:
        """Return whether a stall has ended at most `seconds` before the last `check_for_stall`."""
        return self._checked_at - self._resumed_at <= seconds

    def is_request_abandoned(self, tcp: TcpInfo) -> bool:
        """Return whether a client seems gone since the last stall, and its request is too old.

        A client whose machine has failed cannot close its side, so only its silence shows that it
        is gone. A client that has answered a probe since the stall, or has acknowledged a reply, is
        still there.

        So is a client that sent a packet just before the process resumed: the kernel does not probe
        it yet, and the kernel's clock is too coarse to tell an immediate answer from such a packet.
        That does not hold after a suspension of the machine, when "just before" may be long ago.
        """
        resumed_ago_s = self._checked_at - self._resumed_at
        margin_s = PROBE_NOW_S if self._suspended_s < STALL_S else 0.0
        is_silent = resumed_ago_s < AFTER_STALL_S and tcp.packet_age_s >= resumed_ago_s + margin_s
        # The kernel's ages do not include the time in which the machine was suspended.
        # `CHANGE_TIMEOUT_S` is how long the cluster attempts a change of a value.
        return is_silent and tcp.data_age_s + self._suspended_s >= CHANGE_TIMEOUT_S
