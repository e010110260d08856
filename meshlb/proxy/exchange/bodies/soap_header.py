"""Holds a request back until its SOAP Header, which may have the session key, has arrived.

The Header is at the start of the body, but the key is needed before a backend can be chosen.
"""

from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.soap import soap_scanner, with_soap_header
from meshlb.proxy.exchange.request_state import RequestState


def soap_scanner_if_needed(state: RequestState, request: RequestHead) -> BodyScanner | None:
    """Return a scanner for the body's SOAP Header if that may have the session key, or None."""
    # `needs_body` says whether the request's session key may have to be read from its body.
    for pool in state.find_route(request).pools:
        if pool.chooser.sessions.needs_body(request, state.peer, state.context.table_now):
            return soap_scanner(request, pool.chooser.issued_keys.soap_names)
    return None


class HeldSoapRequest:
    """An HTTP/1 request whose head is complete, but whose SOAP Header is not.

    The bytes of the request stay in the buffer of its connection; this object only reads them.

    Attributes:
        head_bytes: the size of the head, with which that buffer begins.
    """

    __slots__ = ("_request", "_scanner", "head_bytes")

    def __init__(self, request: RequestHead, scanner: BodyScanner, *, head_bytes: int) -> None:
        """Hold `request` until `scanner`, from `soap_scanner_if_needed`, has read its Header."""
        self._request = request
        self._scanner = scanner
        self.head_bytes = head_bytes

    def feed(self, piece: bytes) -> RequestHead | None:
        """Read the next `piece` of the body; return None while more is needed.

        Once the search has ended, return the request with the keys that its Header has.
        """
        if not self._scanner.feed(piece):
            return None
        return with_soap_header(self._request, self._scanner.found)
