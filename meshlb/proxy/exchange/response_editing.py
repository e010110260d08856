"""Prepares the head of a backend's response for the client.

The route's filters edit the head, and the node adds its sticky cookie and a missing `Date`. The
*old cookie* is the sticky cookie of the proxy that meshlb has replaced.
"""

import time

from meshlb.core.affinity.cookie import without_replacing
from meshlb.core.protocols.http.response import ResponseHead, date_line
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.filters.filter import FilteredResponse
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream


def head_for_client(
    state: RequestState, response: ResponseHead, body: bytes, sender: Upstream | KnownSession | None
) -> tuple[ResponseHead, bytes]:
    """Return the `response` of a backend as the client gets it, and the lines that are added.

    `body` is the first part of its body.
    """
    decision = state.decision
    added = b""
    # A login service may have set cookies. Most requests have none, and are spared the call.
    cookies = state.known_variables.response_lines
    cookies = cookies and state.known_variables.lines_for(response.status)
    if response.may_begin_login and sender is not None:
        response = with_old_cookie(state, response, sender.backend)
    editing = state.route.filters.edit_response
    if editing and state.request is not None and sender is not None:
        edited = FilteredResponse(response, body, sender.backend.address)
        for each in editing:
            each.edit_response(state, state.request, edited)
        response = edited.head
        added = edited.added
    if decision is not None:
        if response.may_begin_login:
            chooser = state.find_pool().chooser
            state.decision = decision = chooser.cookies.refreshed(decision, state.context.table_now)
        if decision.cookie is not None:
            cookies = without_replacing(cookie_lines(state), response.forward) + cookies
    if cookies:
        added += cookies + response.guard(added)
    if not response.is_dated:
        added += date_line(int(time.time()))
    return response, added


def cookie_lines(state: RequestState) -> bytes:
    """Return the cookies that lead the client back to its backend, if it needs new ones."""
    request = state.request
    decision = state.decision
    if request is None or decision is None or decision.cookie is None:
        return b""
    secure = state.client_of(request).secure
    return state.find_pool().chooser.cookies.lines(decision, request, secure=secure)


def with_old_cookie(state: RequestState, response: ResponseHead, sender: Backend) -> ResponseHead:
    """Return `response` with the name of its `sender` in the old proxy's cookie."""
    pool = state.route.pool
    if pool is None or (old := pool.chooser.old_proxy.cookie) is None:
        return response
    return response.carrying(old.edit_lines(response.forward, sender.name))
