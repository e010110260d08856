"""Defines what an exchange needs from its client, whatever protocol the client speaks.

An exchange proxies one request and its response.

`http1` and `http2` implement this interface; another protocol needs one more class.
"""

from typing import Protocol

from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream


class RenderResponse(Protocol):
    """A function that renders one of this node's own responses."""

    def __call__(self, *, close: bool) -> bytes:
        """Return the response; with `close`, it announces the end of the connection."""


class ClientConnection(Protocol):
    """A client's connection, or one stream of it, as an exchange sees it.

    Attributes:
        client: the client's address as text.
        address_pair: the source and destination in the client's PROXY header, if it sent one.
        proxy_header_upstreams: idle backend connections whose PROXY header has named this client.
        secure: the client speaks TLS, with this node or with the proxy in front of it.
        backlog: bytes that the client has not taken yet.
        progress_at: monotonic seconds of the last byte read or written.
        uploading: the body of the request is not complete yet.
    """

    __slots__ = ()

    client: bytes
    address_pair: AddressPair | None
    proxy_header_upstreams: list[Upstream]
    secure: bool
    fd: int
    backlog: bytearray | None
    progress_at: float
    uploading: bool

    def check_by(self, at: float) -> None:
        """Have the time-outs checked, and `timeouts.do_periodic_work` called, by time `at`."""

    def is_body_due(self) -> bool:
        """Return whether more of the body is due from the client.

        Nothing is due while the client may be waiting for a 100 Continue.
        """

    def read_body(self) -> None:
        """Pass the body to `Exchange.on_request_body` as it arrives: a backend has the head."""

    def trailers_after_length(self) -> bytes | None:
        """Return the trailer lines that follow a request body with a Content-Length.

        HTTP/2 allows such trailers. None means that the request has not ended yet.
        """
        return b""

    def watch_reading(self, wanted: bool) -> None:
        """Resume or pause reading; a disconnect is noticed either way."""

    def discard_body(self) -> None:
        """Discard the rest of the request's body."""

    def write_interim(self, response: ResponseHead) -> None:
        """Forward a 1xx response."""

    def write_head(self, response: ResponseHead, added_lines: bytes, body: bytes) -> bool:
        """Send the head with the extra fields in `added_lines`, and the first part of the body.

        Return False to pause the backend.
        """

    def send(self, chunk: bytes) -> bool:
        """Forward a piece of the response's body. Return False to pause the backend."""

    def write_trailers(self, lines: bytes) -> None:
        """End the response with these trailer fields, for a protocol without chunked framing."""

    def end_response(self) -> None:
        """Finish the response, which is complete."""

    def write_own_response(self, status: int, render: RenderResponse, *, keep_alive: bool) -> None:
        """Send a complete response that this node has made itself, such as an error page.

        Args:
            render: renders the response as HTTP/1.1.
            keep_alive: further requests may follow on this connection; otherwise it ends.
        """

    def on_auth_challenge(self, request: RequestHead) -> None:
        """Note that the backend authenticates the connection, which takes several requests."""

    def switch_protocols(
        self, response: ResponseHead, added_lines: bytes, protocol: bytes, backend_bytes: bytes
    ) -> bytes:
        """Tell the client that HTTP ends here, and that `protocol` begins.

        Args:
            added_lines: further field lines for the response.
            backend_bytes: the bytes that the backend has already sent in the new protocol.

        Returns:
            The bytes that the client has already sent in the new protocol.
        """

    def become_tunnel(
        self, upstream: Upstream, decision: Decision[Backend], *, is_websocket: bool
    ) -> None:
        """Hand both connections over to a tunnel, which relays bytes in both directions.

        `decision` is the choice of the backend, with the key of the client's sticky session if any.
        """

    def reset(self, code: int) -> bool:
        """Reset the request with the backend's HTTP/2 error code.

        Return False if the client's protocol has no such codes.
        """

    def linger(self) -> None:
        """Close the connection once the client has received everything that was sent."""

    def abort(self) -> None:
        """Reset the connection, so that the client sees a broken transfer and not its end."""

    def cut_and_linger(self) -> None:
        """End the request immediately. If it gets a response, let the client receive that."""

    def close(self) -> None:
        """Close the connection immediately."""
