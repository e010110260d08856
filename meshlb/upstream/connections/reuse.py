"""Decides whether a connection to a backend carries another request.

The fast path follows the same rules for the simplest cases (`is_ready` and `release` in C).

After an exchange (`release`), the first case that applies decides:

1. The exchange has not ended cleanly: the connection is closed. Clean means that the backend has
   taken the whole request, that its response is complete and allows keep-alive, and that no byte
   follows it. It is not clean if the backend has ignored `Expect: 100-continue`, or if its stated
   time-out may have run while the client was slow. With HTTP/2, see 13 and 14.
2. The backend takes no more requests, or has `IDLE_CONNECTIONS_MAX` idle connections: it is closed.
3. It serves only one client, because of a PROXY header or a login: that client keeps it. A client
   that needs another one gives one of these up, so it keeps no more than it has used at a time.
4. Otherwise it becomes idle, and any client may use it.

While it is idle, it is closed:

5. as soon as the backend closes it, sends anything on it, or stops taking requests;
6. after `IDLE_S_MAX` (`IdleReaper`).

A backend may close an idle connection just when a request is sent on it, and nobody can tell then
whether the request was processed. So before a request (the functions `take_…`):

7. It has been idle for as long as the backend has stated in `Keep-Alive`: it is closed.
8. The request can be sent again, and the reactor has only just reported all closed connections: it
   is used without further checks. This is the usual case, and it saves a system call.
9. The kernel knows that the backend has closed it, or has sent something: it is closed.
10. The request cannot be sent again, the backend states no time-out, and `UNSTATED_IDLE_S` has
    passed: it is closed. A connection with a login is exempt, because on another one the client
    would have to log in again.
11. Otherwise it is used.

An upgrade and a second attempt take no idle connection. Nor does a request to a backend that gets a
PROXY header, which names one client. If the server name for TLS is the request's host, only
connections with that name are considered (`take_named`).

An HTTP/2 connection carries many requests at a time, but those of one client only. Servers take a
connection for a client: they limit how many of its requests run, and end it if it misbehaves.

12. While it has a request, it is reserved for that client, whose further requests join it as long
    as it has room (`take_own`). A client is one connection, and behind a trusted proxy one address
    on that connection.
13. Only its last exchange makes it idle, and so free for any client.
14. If a request was reset on it, it is closed instead. The server may still be working on that
    request, and holds the reset against the connection.
"""

from collections.abc import Callable, Iterable
from typing import Final

from meshlb.net.reactor import Reactor
from meshlb.net.tls.channel import TlsChannel
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.http2 import Http2Upstream, SharedConnection
from meshlb.upstream.outcome import BackendOutcome

IDLE_CONNECTIONS_MAX: Final = 1_024
"""The most idle keep-alive connections to one backend; further ones are closed."""

IDLE_S_MAX: Final = 50.0
"""How long a backend connection may be idle.

Many servers allow 60 or 75 s; the others close it first.
"""

UNSTATED_IDLE_S: Final = 0.75
"""A request that cannot be repeated only uses a connection that has been idle for less than this,
if the backend does not state its idle time-out. Many servers measure theirs in whole seconds, so it
is at least one second."""

PROXY_HEADER_UPSTREAMS_MAX: Final = 128
"""The most connections with its PROXY header that a client keeps, one for each HTTP/2 stream that
it may have; further ones are closed."""

REAP_EVERY_S: Final = 5.0

ClientKey = tuple[int, bytes] | None
"""The descriptor of a client's connection, and its address behind any trusted proxies. None stands
for a client that makes one request at a time, and so has nothing to share a connection with."""


def release(upstream: Upstream, outcome: BackendOutcome, *, reusable: bool) -> None:
    """End the exchange on `upstream` with `outcome`; then keep the connection, or close it.

    `reusable`: the exchange has ended cleanly, as far as the caller knows.
    """
    client = upstream.client
    backend = upstream.backend
    if (
        not upstream.end_exchange(outcome, reusable=reusable)
        or not backend.accepts_pinned
        or len(backend.idle) >= IDLE_CONNECTIONS_MAX
    ):
        upstream.close()
    elif isinstance(upstream, Http2Upstream):
        _release_place(upstream)
    elif not upstream.is_private:
        backend.idle.append(upstream)
    elif client is not None:
        client.on_private_upstream_idle(upstream)
    else:
        upstream.close()


def _release_place(place: Http2Upstream) -> None:
    """Make the connection of `place` idle, if it may serve another client now."""
    shared = place.shared
    if len(shared.occupancy.places) > 1:
        shared.put_aside(place)
    elif shared.occupancy.has_had_reset:
        place.close()  # The connection closes with its last place.
    else:
        shared.reserve(None)
        place.backend.idle.append(place)


def reserve(upstream: Upstream, client: ClientKey) -> None:
    """Let further requests of `client` join `upstream`, which was idle or is new, if they can."""
    if isinstance(upstream, Http2Upstream):
        upstream.shared.reserve(client)


def take_own(backend: Backend, client: ClientKey, *, reused: bool) -> Http2Upstream | None:
    """Return a place on a connection that is reserved for `client`, if one has room.

    It is not counted as in use yet. For `reused` see `Http2Upstream`.
    """
    for shared in backend.reserved.get(client, ()):
        assert isinstance(shared, SharedConnection)
        if shared.has_room:
            return shared.take_place(reused=reused)
    return None


def take_idle(
    backend: Backend, now: float, *, client: ClientKey = None, is_repeatable: bool, has_waited: bool
) -> Upstream | None:
    """Return an open connection to `backend`, now in use; None if a new one is needed.

    Args:
        client: the sender of the request, whose own connections come before the idle ones.
        is_repeatable: whether the request can be sent again.
        has_waited: whether time has passed since the reactor handled its events.
    """
    if backend.reserved and (place := take_own(backend, client, reused=True)) is not None:
        backend.enter()
        return place
    while backend.idle:
        upstream = backend.idle.pop()
        assert isinstance(upstream, Upstream)
        idle_s = now - upstream.progress_at
        if idle_s >= upstream.idle_s_max or (
            (has_waited or not is_repeatable) and not upstream.is_quiet()
        ):
            upstream.close()
        elif is_repeatable or _is_worth_the_risk(upstream, idle_s):
            backend.enter()
            if client is not None:
                reserve(upstream, client)
            return upstream
        else:
            upstream.close()
            break  # All others have been idle for longer.
    return None


def take_named(backend: Backend, name: str, now: float, *, is_repeatable: bool) -> Upstream | None:
    """Do as `take_kept`, with the latest idle connection that has the server name `name`."""
    for upstream in reversed(backend.idle):
        assert isinstance(upstream, Upstream)
        if server_name_of(upstream) == name:
            backend.idle.remove(upstream)
            return take_kept(upstream, backend, now, is_repeatable=is_repeatable)
    return None


def server_name_of(upstream: Upstream) -> str:
    """Return the TLS server name of `upstream` if it came from a request's host; else empty."""
    sock = upstream.sock
    return sock.requested_name if isinstance(sock, TlsChannel) else ""


def take_kept(
    upstream: Upstream, backend: Backend, now: float, *, is_repeatable: bool
) -> Upstream | None:
    """Return `upstream`, which a client has kept, now in use; or close it and return None.

    It is only of use if the client's next request goes to the same `backend`.
    """
    idle_s = now - upstream.progress_at
    if (
        not upstream.closed
        and upstream.backend is backend
        and idle_s < upstream.idle_s_max
        and upstream.is_quiet()
        and (is_repeatable or _is_worth_the_risk(upstream, idle_s))
    ):
        backend.enter()
        return upstream
    upstream.close()
    return None


def take_proxy_header_upstream(
    proxy_header_upstreams: list[Upstream], backend: Backend, now: float, *, is_repeatable: bool
) -> Upstream | None:
    """Do as `take_kept`, with the latest of `proxy_header_upstreams` to `backend`."""
    if not proxy_header_upstreams:
        return None
    latest = next(
        (each for each in reversed(proxy_header_upstreams) if each.backend is backend),
        proxy_header_upstreams[0],
    )
    proxy_header_upstreams.remove(latest)
    return take_kept(latest, backend, now, is_repeatable=is_repeatable)


def close_proxy_header_upstreams(proxy_header_upstreams: list[Upstream]) -> None:
    """Close the connections with a client's PROXY header that wait for its next request."""
    while proxy_header_upstreams:
        proxy_header_upstreams.pop().close()


def _is_worth_the_risk(upstream: Upstream, idle_s: float) -> bool:
    """Return whether a request that cannot be sent again may use `upstream`."""
    return idle_s < UNSTATED_IDLE_S or upstream.states_idle or upstream.logs_in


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
        """Try again later, after an internal error."""
        self._reactor.schedule(self, self._reactor.now + REAP_EVERY_S)
