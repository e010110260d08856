"""Ends the streams of Server-Sent Events of a drained backend, so that clients reopen them.

Only a stream that answers a GET is ended. Clients do not repeat a POST, and the stream that answers
one ends by itself.

Some streams never do, such as those of SockJS, and look just like a slow export. So only on an
operator's request (`drain --cut-after`) are all requests cut, of whatever kind.
"""

from collections.abc import Callable, Iterable

from meshlb.model import BackendState
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.tunnel.backend_closing import IsLeaving
from meshlb.upstream.backend import Backend


def end_streams(
    clients: Iterable[Abortable],
    backend: Backend,
    is_leaving: IsLeaving,
    belongs_to: Callable[[Backend, Backend], bool],
    *,
    cuts: bool,
) -> None:
    """End those event streams from `backend` that `is_leaving` selects.

    With `cuts`, cut all requests that it selects instead.

    `is_leaving` is called with the key of a stream's sticky session, if any, and with the stream.
    `belongs_to` is that of `Tunnels`: a reload may have replaced the backend of a stream.
    """
    for client in clients:
        try:
            for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
                upstream = exchange.upstream
                if upstream is not None and belongs_to(
                    upstream.backend.configured_backend, backend
                ):
                    _end_if_leaving(exchange, backend, is_leaving, cuts=cuts)
        except Exception:
            abort_after_bug(client)


def _end_if_leaving(
    exchange: Exchange, backend: Backend, is_leaving: IsLeaving, *, cuts: bool
) -> None:
    """End the exchange's event stream, or cut its request, if it has to leave `backend`."""
    upstream = exchange.upstream
    decision = exchange.state.decision
    if upstream is None or not (cuts or exchange.method == b"GET"):
        return

    key = None if decision is None else decision.key
    if decision is not None and backend.admin_state is BackendState.UP:
        # The backend is not drained, so this is a rebalance, which spreads sessions over the
        # backends anew. That moves a cookie's session, but not a session id that the backend has
        # issued. So if the stream has such an id among its other keys, that id decides.
        key = next(
            (other_key for rule, other_key in decision.other_keys if not rule.kind.yields_to_ids),
            key,
        )
    if not is_leaving(key, exchange):
        return
    if cuts:
        exchange.connection.cut_and_linger()
    else:
        upstream.end_event_stream()
