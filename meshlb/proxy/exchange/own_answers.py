"""Sends the responses that this node gives itself, in place of a backend.

Examples are a redirect, a 429 and a 503. The route renders the response; this module counts and
sends it. The `Exchange` must have dropped its backend connection first.
"""

from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.request_state import IDLE, RequestState
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.upstream.backend import Backend


def answer(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    own: OwnAnswer,
    *,
    failed: Backend | None = None,
) -> None:
    """Send the response `own`, with the error page and the header fields of the request's route.

    Args:
        failed: the backend in whose place this node responds.
    """
    status = own.status
    added_fields = state.known_variables.lines_for(own.status)
    render = state.route.render(own, state.request, state.variables, added_fields)
    # Render it in advance only if the size of its body is to be recorded.
    rendered = render(close=False) if context.recorder.measures_answers else b""
    reporting.finish_at_once(state, status, failed=failed, rendered=rendered)
    connection.write_answer(status, render, goes_on=own.goes_on and state.phase is IDLE)


def answer_by_route(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    request: RequestHead,
) -> None:
    """Send the fixed response of a route without a pool, such as a redirect or a 404."""
    route = state.route
    if route is context.routes.nowhere:  # No route has matched.
        context.listener_counters.unrouted += 1
    answer(context, connection, state, route.action.answer(request))
