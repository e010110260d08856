"""Waits for a TCP client's first bytes, if a sticky rule of its pool finds a key in them.

This is the last step before `TcpClient`, after any PROXY header and TLS handshake. Other pools skip
it, because their server may be the first to speak.

The step refuses nobody for what it sends. A client without a key, or one that has used up
`timeouts.head`, is passed on with all its bytes, and the pool's next rule decides.
"""

import enum
import socket
from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshlb.core.protocols.first_bytes import FIRST_BYTES_MAX, FoundKey, KeyReader, NoKey, find_key
from meshlb.net.containment import abort_after_bug
from meshlb.net.stream import ADDRESS_MOVE_IDLE_S
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.listeners.handshakes import (
    BROKEN_OFF,
    CROWDED_OUT,
    TIMED_OUT,
    Handshake,
    ListenerHandshakes,
)
from meshlb.upstream.session_meter import FirstProtocol


class WaitOutcome(enum.StrEnum):
    """How the wait for a key has ended, as the metrics show it. The last two end the connection."""

    FOUND = "found"
    ABSENT = "absent"
    TOO_FAR = "too-far"
    TIMED_OUT = TIMED_OUT
    BROKEN_OFF = BROKEN_OFF
    CROWDED_OUT = CROWDED_OUT


class FirstBytes(NamedTuple):
    """The bytes that a client has sent so far, and the key in them.

    The bytes may include a password, so nothing keeps them once the backend has them.
    """

    received: bytes
    key: FoundKey | None
    protocol: FirstProtocol | None
    """Whether the client speaks the protocol of a rule; None if it has sent too little to say."""


class FirstBytesHandshake(Handshake[FirstBytes]):
    """Reads from a client until its key is known, or it is known to have none."""

    __slots__ = ("_client", "_listener_handshakes", "_readers", "_received")

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        on_done: Callable[[FirstBytes], None],
        *,
        client: str,
        readers: Sequence[KeyReader],
        listener_handshakes: ListenerHandshakes,
    ) -> None:
        """Own `sock`, which may be a TLS channel, and start reading from it.

        Args:
            on_done: called with the result, perhaps before this returns.
            client: the client's IP address.
            readers: those of the pool's sticky rules, in their order.
            listener_handshakes: the handshakes of the same listener, which this one joins.
        """
        super().__init__(context, sock, on_done, timeout_s=context.settings.timeouts.head_s)
        self._client = client
        self._readers = readers
        self._received = b""
        self._listener_handshakes = listener_handshakes
        try:
            self._read()  # The first packet has often arrived already, which saves an event.
            if not self.closed:
                self.open()
                listener_handshakes.add(self)
        except Exception:
            abort_after_bug(self)

    def _read(self) -> None:
        try:
            piece = self._sock.recv(FIRST_BYTES_MAX - len(self._received))
        except BlockingIOError:
            return
        except OSError:
            piece = b""
        if not piece:
            self.fail(BROKEN_OFF)
            return
        self._received += piece
        answer = find_key(self._readers, self._received)
        if isinstance(answer, FoundKey):
            self._pass_on(WaitOutcome.FOUND, FirstProtocol.EXPECTED, answer)
        elif answer is NoKey.NONE:
            self._pass_on(WaitOutcome.ABSENT, FirstProtocol.EXPECTED)
        elif answer is NoKey.OTHER_PROTOCOL:
            self._pass_on(WaitOutcome.ABSENT, FirstProtocol.OTHER)
        elif answer is NoKey.TOO_FAR:
            self._pass_on(WaitOutcome.TOO_FAR, FirstProtocol.EXPECTED)

    def _pass_on(
        self, outcome: WaitOutcome, protocol: FirstProtocol | None, key: FoundKey | None = None
    ) -> None:
        self._context.listener_counters.connection_keys[outcome.value] += 1
        self._finish(FirstBytes(self._received, key, protocol))

    def fail(self, reason: str) -> None:
        """Pass the client on without a key after a time-out; otherwise disconnect it."""
        if reason == TIMED_OUT:
            self._pass_on(WaitOutcome.TIMED_OUT, None)
        elif reason == BROKEN_OFF and not self._received:
            self.close()  # The client has only checked whether the port is open.
        else:
            self._context.listener_counters.connection_keys[reason] += 1
            outcome = Reason.CLIENT_LEFT if reason == BROKEN_OFF else Reason.CLIENT_SLOW
            self._record_failure(self._client, outcome, reason)
            self.abort()

    def drain(self) -> None:
        """Keep waiting: the client has connected before the drain, and its time is limited."""

    def drain_for_address_move(self) -> None:
        """Disconnect a silent client, because new clients wait until the address has moved."""
        is_silent = self._reactor.now >= self.progress_at + ADDRESS_MOVE_IDLE_S
        if not self.closed and is_silent and not self._has_unread():
            self.abort()

    def spend(self) -> None:
        """Give up the socket, which is handed on or closed, and forget its bytes."""
        super().spend()
        self._listener_handshakes.remove(self)
        self._received = b""  # The timer wheel may hold this object for a while.
