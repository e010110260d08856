"""Sends the body of a request with `Expect: 100-continue` to one backend connection.

If the client sends the body before the backend's `100 Continue`, `UnaskedBody` holds it back.
"""

from typing import Protocol

from meshlb.core.protocols.http.request import REPEATABLE_METHODS, RequestHead, without_expectation
from meshlb.core.protocols.http.response import CONTINUE, ResponseHead
from meshlb.proxy.exchange.backends.connection_search import ConnectingExchange, ConnectionSearch
from meshlb.proxy.exchange.backends.retries import Retries
from meshlb.proxy.exchange.bodies.unasked_body import UnaskedBody
from meshlb.proxy.exchange.records import reporting
from meshlb.upstream.connections.http1 import Upstream


class ExpectingExchange(ConnectingExchange, Protocol):
    """The part of an `Exchange` that `ExpectContinue` uses."""

    def drop_upstream(self) -> None: ...


class ExpectContinue:
    """The upload of a request with `Expect`, for as long as `upstream` has that request."""

    __slots__ = (
        "_body_holder",
        "_content_length",
        "_exchange",
        "_got_continue",
        "_state",
        "_upstream",
    )

    def __init__(
        self, exchange: ExpectingExchange, request: RequestHead, upstream: Upstream
    ) -> None:
        self._exchange = exchange
        self._state = exchange.state
        self._upstream = upstream
        self._content_length = request.body.length
        self._got_continue = False
        self._body_holder: UnaskedBody | None = None
        # Only an HTTP/1 backend could mistake an unexpected body for the next request.
        if not upstream.is_full_duplex:
            resend = self._resend_without_expect if request.method in REPEATABLE_METHODS else None
            self._body_holder = UnaskedBody(exchange.context.reactor, upstream, resend)

    def send(self, chunk: bytes) -> bool:
        """Send or hold a piece of the body. Return False to pause the client."""
        if self._body_holder is None:
            return self._upstream.send(chunk)
        # In HTTP/2 the end of a request may come after its last byte.
        has_reached_length = self._state.received_bytes == self._content_length
        is_last = has_reached_length or not self._exchange.connection.uploading
        return self._body_holder.send(chunk, is_last=is_last)

    def note_interim(self, response: ResponseHead) -> None:
        """Let the backend have the body, if the 1xx `response` is a 100 Continue."""
        if response.status == CONTINUE:
            self._got_continue = True
            if self._body_holder is not None:
                self._body_holder.release()

    @property
    def holds_body(self) -> bool:
        """Whether a part of the body has arrived, and is kept from the backend."""
        return self._body_holder is not None and bool(self._body_holder.held)

    @property
    def forbids_reuse(self) -> bool:
        """Whether the backend connection has to be closed after the response.

        Some servers expect no body unless they have asked for it (RFC 9110 10.1.1). They may take
        it for the next request, which is another client's. A connection on which the client is
        logged in (NTLM, Negotiate) serves no other client, so it stays open unless a part of the
        body is still held.
        """
        return not self._got_continue and (
            self.holds_body or not self._upstream.has_connection_auth
        )

    def close(self) -> None:
        """Discard the held body, because the request has left this backend connection."""
        self._body_holder = None

    def _resend_without_expect(self, body: bytes) -> None:
        """Retry on a new connection; `body` is the held part, which the backend never got."""
        state = self._state
        assert state.request is not None
        state.request = without_expectation(state.request)
        state.retries = state.retries or Retries()
        state.retries.body = [body]
        reporting.count_retry(state, self._upstream.backend)
        self._exchange.drop_upstream()
        ConnectionSearch(self._exchange).connect_in_task(fresh=True)
