"""Ends the streams of Server-Sent Events of a drained backend, so that clients reopen them.

Only a stream that answers a GET is ended: no client repeats a POST, and its stream has an end.
"""

from collections.abc import Iterable

from meshlb.model import BackendState
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.tunnel.backend_closing import IsLeaving
from meshlb.upstream.backend import Backend


def end_event_streams(
    clients: Iterable[Abortable], backend: Backend, is_leaving: IsLeaving
) -> None:
    """End the streams from `backend` that `BackendClosing.close` has selected."""
    for client in clients:
        try:
            for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
                _end(exchange, backend, is_leaving)
        except Exception:
            abort_after_bug(client)


def _end(exchange: Exchange, backend: Backend, is_leaving: IsLeaving) -> None:
    upstream = exchange.upstream
    decision = exchange.state.decision
    if upstream is None or exchange.method != b"GET":
        return
    own = upstream.backend.configured_backend
    is_replaced = own.is_retired and (own.name, own.address) == (backend.name, backend.address)
    key = None if decision is None else decision.key
    if decision is not None and backend.admin_state is BackendState.UP:
        # In a rebalance, an issued id stays although the cookie next to it moves.
        key = next((it for rule, it in decision.other_keys if not rule.kind.yields_to_ids), key)
    if (own is backend or is_replaced) and is_leaving(key, exchange):
        upstream.end_events()
