"""Holds a body that a client sends although the backend has not yet sent `100 Continue`.

This prevents request smuggling. A backend may refuse `Expect: 100-continue`, expect no body, and
keep its connection. It would take the body for the next request, which no route has checked.

Other backends ignore Expect and wait for the body. Silence does not tell the two kinds apart, so a
silent backend gets the body after `CONTINUE_TIMEOUT_S`. If the body begins like a request, however,
the request is sent again on another connection, without Expect. That needs an idempotent method,
because a silent backend may already be acting on the first head.
"""

from collections.abc import Callable
from typing import Final

from meshlb.core.protocols.http.request import may_begin_request
from meshlb.net.reactor import Reactor
from meshlb.net.stream import READ_BYTES
from meshlb.upstream.connections.http1 import Upstream

CONTINUE_TIMEOUT_S: Final = 1.0
"""How long a backend has to answer the expectation; curl waits as long."""

HELD_BYTES_MAX: Final = READ_BYTES
"""The client is paused once this much of its body is held."""


class UnaskedBody:
    """The body of one request to `upstream`, until the backend may have it.

    Attributes:
        held: the part that has arrived and has not been sent.
    """

    __slots__ = (
        "_deadline",
        "_is_complete",
        "_is_holding",
        "_reactor",
        "_resend",
        "_upstream",
        "held",
    )

    def __init__(
        self, reactor: Reactor, upstream: Upstream, resend: Callable[[bytes], None] | None
    ) -> None:
        """Begin to wait, as the head is being sent.

        `resend` is called with the held part, if the request has to begin again without Expect.
        It is None if the request must not be sent twice.
        """
        self._reactor = reactor
        self._upstream = upstream
        self._resend = resend
        # A server that authenticates the connection (NTLM) answers early, but still reads the body.
        self._deadline = reactor.now + (0 if upstream.has_connection_auth else CONTINUE_TIMEOUT_S)
        self._is_holding = True
        self._is_complete = False
        self.held = bytearray()

    def send(self, chunk: bytes, *, is_last: bool) -> bool:
        """Send or hold a piece of the body. Return False to pause the client."""
        if not self._is_holding:
            return self._upstream.send(chunk)
        self._is_complete = is_last
        self.held += chunk
        now = self._reactor.now
        # A complete body that does not mention `HTTP/` need not wait for the backend's answer.
        may_send = now >= self._deadline or (is_last and b"HTTP/" not in self.held.upper())
        if may_send and not may_begin_request(self.held, is_complete=is_last):
            return self._send_held()
        self._reactor.schedule_exactly(self, max(now, self._deadline))  # Calls `check_deadline`.
        return len(self.held) < HELD_BYTES_MAX and not self._upstream.backlog

    def release(self) -> None:
        """Send what is held, and hold nothing from now on."""
        self._is_holding = False
        if self.held and not self._upstream.closed and self._send_held():
            self._upstream.on_drained()  # This resumes the client, which may have been paused.

    def _send_held(self) -> bool:
        held = bytes(self.held)
        self.held = bytearray()
        self._is_holding = False
        return self._upstream.send(held)

    def check_deadline(self, now: float) -> None:
        """Stop waiting for a silent backend.

        Send the body, unless it might be taken for a request. In that case retry without Expect if
        that is safe, or else go on holding the body.
        """
        if not may_begin_request(self.held, is_complete=self._is_complete):
            self.release()
        elif (
            self.held
            and self._resend is not None
            and not self._upstream.has_connection_auth  # The login would end with its connection.
            and may_begin_request(self.held, is_complete=True)  # Otherwise further bytes decide.
            and self._upstream.reset_if_unanswered()
        ):
            self._resend(bytes(self.held))

    def abort(self) -> None:
        """End the exchange after an internal error."""
        self._upstream.abort()
