"""Sends the responses that this node gives itself, in place of a backend.

Examples are a redirect, a 429 and a 503. The route renders the response; this module counts and
sends it. The `Exchange` must have dropped its backend connection first.
"""

from meshlb.core.protocols.http.request import RequestHead
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.context.request_recorder import outcome_of_own_response
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import IDLE, RequestState
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.upstream.backend import Backend


def send_own_response(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    own_response: LocalResponse,
    *,
    failed: Backend | None = None,
) -> None:
    """Send `own_response`, with the page and the header fields of the request's route.

    Args:
        failed: the backend in whose place this node responds.
    """
    status = own_response.status
    # These are the header lines that the route's login adds to responses, such as cookies.
    added_fields = state.known_variables.lines_for(own_response.status)
    render = state.route.render(own_response, state.request, state.variables, added_fields)
    # Render it in advance only if the size of its body is to be recorded.
    rendered = render(close=False) if context.recorder.needs_own_response_size else b""
    reporting.finish_without_body(state, status, failed=failed, rendered=rendered)
    connection.write_own_response(
        own_response.sent_status or status,
        render,
        keep_alive=own_response.keep_alive and state.phase is IDLE,
    )


def send_route_response(
    context: ListenerContext,
    connection: ClientConnection,
    state: RequestState,
    request: RequestHead,
) -> None:
    """Send the fixed response of a route without a pool, such as a redirect or a 404."""
    route = state.route
    response = route.action.answer(request)
    if outcome_of_own_response(route, response.status) is Reason.NO_ROUTE:
        context.listener_counters.unrouted += 1
    send_own_response(context, connection, state, response)
