"""Holds a request back until its SOAP Header, which may have the session key, has arrived.

The Header is at the start of the body, but the key is needed before a backend can be chosen.
"""

from meshlb.core.protocols.http.envelope import Envelope
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.soap import open_envelope, with_soap_header
from meshlb.proxy.exchange.request_state import RequestState


def needed_envelope(state: RequestState, request: RequestHead) -> Envelope | None:
    """Return a reader for the body's SOAP Header, if that may contain the session key."""
    for pool in state.find_route(request).pools:
        if pool.chooser.sessions.needs_body(request, state.peer, state.context.table_now):
            return open_envelope(request, pool.chooser.issued_keys.soap_names)
    return None


class HeldSoapRequest:
    """An HTTP/1 request whose head is complete, but whose SOAP Header is not.

    The bytes of the request stay in the buffer of its connection; this object only reads them.

    Attributes:
        head_bytes: the size of the head, with which that buffer begins.
    """

    __slots__ = ("_envelope", "_request", "head_bytes")

    def __init__(self, request: RequestHead, envelope: Envelope, *, head_bytes: int) -> None:
        """Hold `request` until `envelope`, from `needed_envelope`, has read its Header."""
        self._request = request
        self._envelope = envelope
        self.head_bytes = head_bytes

    def feed(self, piece: bytes) -> RequestHead | None:
        """Read the next `piece` of the body; return None while more is needed.

        Once the search has ended, return the request with the keys that its Header has.
        """
        if not self._envelope.feed(piece):
            return None
        return with_soap_header(self._request, self._envelope.found)
