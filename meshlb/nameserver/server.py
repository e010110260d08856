"""Answers DNS queries over UDP and TCP, at any number of addresses.

Queries are answered one after the other, in small batches, so a flood of them delays the rest of
the process only for the time of one batch. Each kind of problem is logged at most once an hour,
because anybody can provoke them at will.
"""

import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import structlog
import trio

from meshlb.logs.bugs import report_bug
from meshlb.logs.throttle import LogThrottle
from meshlb.nameserver.limits import RateLimitAction, ResponseRateLimiter
from meshlb.nameserver.messages import QUERY_BYTES_MAX, DnsOutcome
from meshlb.net import own_time
from meshlb.net.containment import keep_running, run_once
from meshlb.net.descriptors import fd_limit_for_clients
from meshlb.net.sockets.accepting import accept_streams
from meshlb.net.sockets.strangers import Disconnect, Strangers
from meshlb.net.sockets.udp import receive, receive_destinations

COMPONENT: Final = "name server"
"""The name of this component in reports of internal errors."""

ANSWERS_PER_BATCH_MAX: Final = 8
"""The most answers in one batch, which takes some two milliseconds. Then other tasks run."""

DATAGRAMS_PER_BATCH_MAX: Final = 64
"""The most datagrams that are read in one batch, even if few of them get an answer."""

CONNECTIONS_MAX: Final = 128
"""The most TCP connections; a further one evicts the connection that has been idle longest."""

IDLE_TIMEOUT_S: Final = 10.0
"""The time for a complete query to arrive, and for an answer to be sent (RFC 7766, 6.2.3: some
seconds).
"""

BACKLOG_CONNECTIONS: Final = 128

LOG_EVERY_S: Final = 3_600.0
"""The least time between two log lines about the same outcome."""

ECHOING_PORTS: Final = frozenset((0, 7, 13, 17, 19, 37))
"""Ignored source ports: no client uses them, and services such as echo would answer back."""

_LENGTH_BYTES: Final = 2
_READ_BYTES: Final = 4_096

LOGGED_OUTCOMES: Final = {
    DnsOutcome.UNSERVED: (
        "warning",
        "cannot answer DNS questions for an address: no node is serving clients",
    ),
    DnsOutcome.REFUSED: ("info", "refused a DNS question for a name that is not in `dns.names`"),
    DnsOutcome.DROPPED: (
        "info",
        "too many DNS questions from one network: answering it only over TCP",
    ),
}
"""The log level and the message for each outcome that is logged."""

AnswerQuery = Callable[[bytes, bool, bool], tuple[DnsOutcome, bytes]]
"""A function that returns the outcome of a DNS message, and the encoded answer. It is called with
the message, whether that came over TCP, and whether to send only a truncated answer because of the
rate limit.
"""

log = structlog.get_logger("meshlb.dns")


class NameServer:
    """The name server of a node that has a `[dns]` table.

    Attributes:
        outcomes: the number of messages with each outcome.
    """

    def __init__(self, answer: AnswerQuery) -> None:
        """Use `answer` to answer questions, once `run` is called."""
        self._find_answer = answer
        self._rate_limiter = ResponseRateLimiter()
        self._batch_lock = trio.Lock()
        """The lock for answering a batch, so that all sockets together answer one batch at a time.
        """
        self._connections = Strangers(CONNECTIONS_MAX)
        """The TCP connections, longest idle first; adding one beyond the limit evicts that one."""
        self._throttle = LogThrottle(LOG_EVERY_S)
        self.outcomes: Counter[str] = Counter()

    async def run(self, sockets: Iterable[socket.socket]) -> None:
        """Answer on bound UDP and TCP sockets until cancelled; the caller has to close them."""
        async with trio.open_nursery() as nursery:
            for sock in sockets:
                if sock.type is socket.SOCK_STREAM:
                    # `keep_running` reports an exception as a bug, and starts the task again.
                    nursery.start_soon(keep_running, COMPONENT, self._serve_streams, sock, nursery)
                else:
                    nursery.start_soon(keep_running, COMPONENT, self._serve_datagrams, sock)

    def _count(self, outcome: DnsOutcome, client: str) -> None:
        """Count the outcome of a message, and log it with throttling if it is a problem."""
        self.outcomes[outcome] += 1
        if outcome in LOGGED_OUTCOMES and self._throttle.due(trio.current_time(), outcome):
            level, event = LOGGED_OUTCOMES[outcome]
            getattr(log, level)(event, client=client)

    def _answer(
        self, wire: bytes, client: str, *, by_tcp: bool, is_rate_limited: bool = False
    ) -> bytes:
        """Return the answer to a message, or b"" if there is none, as after an internal error."""
        try:
            outcome, reply = self._find_answer(wire, by_tcp, is_rate_limited)
        except Exception:
            report_bug(COMPONENT, "internal error while answering a DNS question", client=client)
            self._count(DnsOutcome.FAILED, client)
            return b""
        self._count(outcome, client)
        return reply

    # UDP ---------------------------------------------------------------------------------

    async def _serve_datagrams(self, bound: socket.socket) -> None:
        buffer = bytearray(QUERY_BYTES_MAX + 1)  # The extra byte reveals a longer datagram.
        sock = bound.dup()
        try:
            sock.setblocking(False)
            receive_destinations(sock)  # So an answer leaves from the address that was queried.
            while True:
                await trio.lowlevel.wait_readable(sock)
                async with self._batch_lock:
                    self._answer_datagrams(sock, buffer)
        finally:
            trio.lowlevel.notify_closing(sock)
            sock.close()

    def _answer_datagrams(self, sock: socket.socket, buffer: bytearray) -> None:
        """Read and answer one batch of the datagrams that are waiting in `sock`."""
        answer_count = 0
        for _ in range(DATAGRAMS_PER_BATCH_MAX):
            try:
                size, source, ancillary = receive(sock, buffer)
            except BlockingIOError:
                return
            except OSError:
                continue  # The kernel reports that an earlier answer could not be delivered.
            try:
                reply = self._reply_to_datagram(bytes(buffer[:size]), source[0], source[1])
            except Exception:
                report_bug(COMPONENT)
                return
            if reply:
                answer_count += 1
                # A failed send is like a datagram lost in the network: the client asks again.
                with contextlib.suppress(OSError):
                    sock.sendmsg([reply], ancillary, 0, source)
            if answer_count >= ANSWERS_PER_BATCH_MAX:
                return

    def _reply_to_datagram(self, wire: bytes, client: str, port: int) -> bytes:
        if port in ECHOING_PORTS:
            self._count(DnsOutcome.IGNORED, client)
            return b""
        action = self._rate_limiter.action_for(client, trio.current_time())
        if action is RateLimitAction.DROP:
            self._count(DnsOutcome.DROPPED, client)
            return b""
        return self._answer(
            wire, client, by_tcp=False, is_rate_limited=action is RateLimitAction.TRUNCATE
        )

    # TCP ---------------------------------------------------------------------------------

    async def _serve_streams(self, sock: socket.socket, clients: trio.Nursery) -> None:
        serve = partial(run_once, COMPONENT, self._serve_stream)
        await accept_streams(sock, serve, clients, backlog=BACKLOG_CONNECTIONS)

    async def _serve_stream(self, stream: trio.SocketStream) -> None:
        async with stream:
            # Descriptors are running out, since the kernel gives out the lowest free number.
            if stream.socket.fileno() >= fd_limit_for_clients():
                return
            with trio.CancelScope() as scope, contextlib.suppress(trio.BrokenResourceError):
                self._connections.add(scope.cancel)
                try:
                    client = stream.socket.getpeername()[0]
                    await self._answer_connection(stream, scope.cancel, client)
                except OSError:
                    pass  # The client has disconnected already.
                finally:
                    self._connections.discard(scope.cancel)

    async def _answer_connection(
        self, stream: trio.SocketStream, disconnect: Disconnect, client: str
    ) -> None:
        """Answer the queries of one TCP connection in order, also if the client pipelines them."""
        received = bytearray()
        while True:
            # This time-out leaves out stalls of this process, which are not the client's fault.
            with own_time.move_on_after(IDLE_TIMEOUT_S) as timeout:
                while not _has_message(received):
                    chunk = await stream.receive_some(_READ_BYTES)
                    if not chunk:
                        return
                    received += chunk
            if timeout.cancelled_caught or _message_length(received) > QUERY_BYTES_MAX:
                return

            async with self._batch_lock:
                self._connections.add(disconnect)  # It is now the most recently active one.
                replies = self._reply_to_stream(received, client)

            with own_time.move_on_after(IDLE_TIMEOUT_S) as timeout:
                await stream.send_all(replies)
            if timeout.cancelled_caught:
                return

    def _reply_to_stream(self, received: bytearray, client: str) -> bytes:
        """Remove one batch of complete queries from `received`, and return their answers."""
        answers = bytearray()
        for _ in range(ANSWERS_PER_BATCH_MAX):
            if not _has_message(received) or _message_length(received) > QUERY_BYTES_MAX:
                break
            end = _LENGTH_BYTES + _message_length(received)
            wire = bytes(received[_LENGTH_BYTES:end])
            del received[:end]
            reply = self._answer(wire, client, by_tcp=True)
            if reply:
                answers += len(reply).to_bytes(_LENGTH_BYTES, "big") + reply
        return bytes(answers)


def _message_length(received: bytearray) -> int:
    """Return the length prefix of the first message; 0 if the prefix has not arrived yet."""
    return int.from_bytes(received[:_LENGTH_BYTES], "big") if len(received) > 1 else 0


def _has_message(received: bytearray) -> bool:
    """Return whether a complete message has arrived, or the length of one that is too long."""
    length = _message_length(received)
    is_complete = len(received) >= _LENGTH_BYTES + length
    return len(received) >= _LENGTH_BYTES and (is_complete or length > QUERY_BYTES_MAX)
