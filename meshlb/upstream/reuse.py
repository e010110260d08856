"""Decides whether a connection to a backend carries another request."""

from collections.abc import Callable, Iterable
from typing import Final

from meshlb.core.protocols.request import RequestHead
from meshlb.net.reactor import Reactor
from meshlb.upstream.backend import Backend
from meshlb.upstream.connection import Upstream

UNSTATED_IDLE_S: Final = 0.75
"""A request that cannot be repeated only uses a connection that has been idle for less than this,
if the backend does not state its idle time-out. Many servers measure theirs in whole seconds, so it
is at least one second."""

IDLE_S_MAX = 50.0
"""How long a backend connection may be idle.

Many servers allow 60 or 75 s; the others close it first.
"""

REAP_EVERY_S = 5.0


def take_idle(backend: Backend, now: float) -> Upstream | None:
    """Return an idle connection to `backend`, now in use; None if a new one is needed.

    The backend may be closing the connection at this moment. So this is for requests that can be
    sent again, right after the reactor has handled events.
    """
    while backend.idle:
        upstream = backend.idle.pop()
        assert isinstance(upstream, Upstream)
        if now - upstream.progress_at < upstream.idle_s_max:
            backend.enter()
            return upstream
        upstream.close()
    return None


def take_quiet(backend: Backend, now: float, *, is_repeatable: bool) -> Upstream | None:
    """Do the same as `take_idle`, but make sure that the connection is still open.

    Args:
        is_repeatable: whether the request can be sent again. If not, a connection will do only if
            the backend is sure to keep it for a while.
    """
    while (upstream := take_idle(backend, now)) is not None:
        idle_s = now - upstream.progress_at
        is_open = upstream.is_quiet()
        if is_open and (is_repeatable or idle_s < UNSTATED_IDLE_S or upstream.states_idle):
            return upstream
        backend.leave()
        upstream.close()
        if is_open:
            return None  # All others have been idle for longer.
    return None


def kept_s_max(upstream: Upstream, request: RequestHead) -> float:
    """Return how long the connection may be idle and still take `request` of its own client.

    After a login the connection is used even if the backend may be closing it just then: on
    another one the client would have to log in again.
    """
    if request.is_repeatable or upstream.logs_in or upstream.states_idle:
        return upstream.idle_s_max
    return UNSTATED_IDLE_S


def leads_to(upstream: Upstream, backend: Backend, request: RequestHead, now: float) -> bool:
    """Return whether `request`, of the connection's own client, can go to `backend` on it."""
    return (
        not upstream.closed
        and upstream.backend is backend
        and now - upstream.progress_at < kept_s_max(upstream, request)
        and upstream.is_quiet()
    )


class IdleReaper:
    """Closes idle backend connections, from `watch` until `stop`."""

    def __init__(self, reactor: Reactor, backends: Callable[[], Iterable[Backend]]) -> None:
        """Check the `backends` that the function returns each time."""
        self._reactor = reactor
        self._backends = backends
        self._stopped = False

    def watch(self) -> None:
        """Start closing idle connections."""
        self._reactor.schedule(self, self._reactor.now + REAP_EVERY_S)

    def stop(self) -> None:
        """Stop closing idle connections."""
        self._stopped = True

    def check_deadline(self, now: float) -> float | None:
        """Close connections that have been idle for too long."""
        if self._stopped:
            return None
        for backend in self._backends():
            backend.close_idle(since=now - IDLE_S_MAX)
        return now + REAP_EVERY_S

    def abort(self) -> None:
        """Stop: this is the reactor's last resort."""
        self.stop()
