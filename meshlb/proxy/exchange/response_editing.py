"""Prepares the head of a backend's response for the client.

The route's filters edit the head, and the node adds its sticky cookie and a missing `Date`. After a
migration, it can also maintain the sticky cookie of the proxy that meshlb has replaced.
"""

import time

from meshlb.core.affinity.cookies.cookie import drop_conflicting_line
from meshlb.core.affinity.cookies.cookie_writer import may_have_withheld_cookie
from meshlb.core.protocols.http.fields import field_value
from meshlb.core.protocols.http.response import ResponseHead, date_line
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.filters.filter import FilteredResponse
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream


def head_for_client(
    state: RequestState, response: ResponseHead, body: bytes, sender: Upstream | KnownSession | None
) -> tuple[ResponseHead, bytes]:
    """Return a backend's `response` as the client gets it, and the field lines to add to it.

    Args:
        body: the first part of the response's body.
        sender: any object whose `backend` has sent the response; None if that is not known.
    """
    decision = state.decision  # The choice of a backend, and of a sticky cookie if one is due.
    added_lines = b""
    # A login service may have set cookies. Most requests have none, and are spared the call.
    cookies = state.known_variables.response_lines
    cookies = cookies and state.known_variables.lines_for(response.status)
    # `may_begin_login` means that the response is a redirect, or sets a cookie of its own.
    if response.may_begin_login and sender is not None:
        response = with_old_proxy_cookie(state, response, sender.backend)

    editing_filters = state.route.filters.edit_response
    if editing_filters and state.request is not None and sender is not None:
        edited = FilteredResponse(response, body, sender.backend.address)
        for route_filter in editing_filters:
            route_filter.edit_response(state, state.request, edited)
        response = edited.head
        added_lines = edited.added_lines

    if decision is not None:
        if response.may_begin_login:
            # Set the sticky cookie again if it is old. After a login at another site, Chromium
            # sends a cookie without SameSite along with the form only if it is recent.
            chooser = state.current_pool().chooser
            state.decision = decision = chooser.cookies.refresh_for_login(
                decision, state.context.table_now
            )
        # The browser keeps a cookie that it has withheld, unless this backend begins a session.
        if decision.cookie is not None and not (
            state.request is not None
            and may_have_withheld_cookie(decision, state.request)
            and field_value(response.line + response.lines_to_forward, b"set-cookie") is None
        ):
            cookies = (
                drop_conflicting_line(sticky_cookie_lines(state), response.lines_to_forward)
                + cookies
            )
    if cookies:
        # Add Cache-Control if a shared cache might otherwise give these cookies to other clients.
        added_lines += cookies + response.cache_control_for_cookie(added_lines)

    if not response.has_date:
        added_lines += date_line(int(time.time()))
    return response, added_lines


def sticky_cookie_lines(state: RequestState) -> bytes:
    """Return the Set-Cookie lines that keep the client at its backend, if it needs new ones."""
    request = state.request
    decision = state.decision
    if request is None or decision is None or decision.cookie is None:
        return b""
    secure = state.client_of(request).secure
    return state.current_pool().chooser.cookies.lines(decision, request, secure=secure)


def with_old_proxy_cookie(
    state: RequestState, response: ResponseHead, sender: Backend
) -> ResponseHead:
    """Return `response` with the name of `sender` in the replaced proxy's sticky cookie.

    The response is unchanged if the pool maintains no such cookie.
    """
    pool = state.route.pool
    if pool is None or (old_proxy_cookie := pool.chooser.old_proxy.cookie) is None:
        return response
    return response.with_fields(old_proxy_cookie.edit_lines(response.lines_to_forward, sender.name))
