"""Holds a request back until its SOAP Header, which may have the session key, has arrived.

The Header is at the start of the body, but the key is needed before a backend can be chosen.
"""

from meshlb.core.protocols.http.envelope import Envelope
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.soap import open_envelope
from meshlb.proxy.exchange.request_state import RequestState


def needed_envelope(state: RequestState, request: RequestHead) -> Envelope | None:
    """Return a reader for the body's SOAP Header, if that may contain the session key."""
    for pool in state.find_route(request).pools:
        if pool.chooser.sessions.needs_body(request, state.peer, state.context.table_now):
            return open_envelope(request, pool.chooser.soap_names)
    return None
