"""Sends the responses that this node gives itself, in place of a backend.

Owns how such a response is counted and sent, and whether the client's connection continues after
it. Its route renders it. Must not know backend connections: the `Exchange` drops those first.
"""

from meshlb.core.protocols.http.error_pages import TEXT
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.request_state import IDLE, RequestState
from meshlb.proxy.listeners.context import ListenerContext
from meshlb.upstream.backend import Backend


def answer(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    status: int,
    *,
    failed: Backend | None = None,
    location: bytes = b"",
    retry_after_s: int | None = None,
    page: tuple[bytes, bytes] | None = None,
    goes_on: bool = False,
) -> None:
    """Answer the request of `state`, with the page and the header fields of its route.

    Args:
        failed: the backend in whose place this node responds.
        location: the URL to which the client is redirected.
        goes_on: the request is valid, so further ones may follow.
    """
    say = state.route.own_answer(
        status,
        state.request,
        state.variables,
        retry_after_s=retry_after_s,
        location=location,
        page=page,
        added=state.known_variables.response_lines,
    )
    said = say(close=False) if context.measures_answers else b""
    state.finish_at_once(status, failed=failed, said=said)
    connection.write_answer(status, say, goes_on=goes_on and state.phase is IDLE)


def answer_by_route(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    request: RequestHead,
) -> None:
    """Send the response that the route of `request` has for it, because the route has no pool."""
    route = state.route
    if proof := route.proof(request):
        answer(context, connection, state, 200, page=(TEXT, proof), goes_on=True)
        return
    context.listener_counters.unrouted += route is context.routes.nowhere
    location = route.location(request) if route.redirect else b""
    answer(
        context, connection, state, route.status, location=location, page=route.says, goes_on=True
    )
