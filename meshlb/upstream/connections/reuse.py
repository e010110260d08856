"""Decides whether a connection to a backend is reused for another request.

The C fast path follows the same rules for the simplest cases (`is_safe_to_reuse` and
`release_http1_upstream` in C).

After an exchange (`release`), the first case that applies decides:

1. The exchange has not ended cleanly: the connection is closed. Clean means that the backend has
   taken the whole request, that its response is complete and allows keep-alive, and that no byte
   follows it. It is not clean if the backend has ignored `Expect: 100-continue`, or if its stated
   idle time-out may have been running while the client was slow. With HTTP/2, see 13 and 14.
2. The backend accepts no more requests, or has `IDLE_CONNECTIONS_MAX` idle connections: the
   connection is closed.
3. The connection serves only one client, because of a PROXY header or a login (NTLM, Negotiate):
   that client keeps it. A client that needs another connection gives one of these up, so it keeps
   no more than it has used at a time.
4. Otherwise the connection becomes idle, and any client may use it.

An idle connection is closed:

5. as soon as the backend closes it, sends anything on it, or stops accepting requests;
6. after `IDLE_S_MAX` (`IdleReaper`).

A backend may close an idle connection just when a request is sent on it, and nobody can tell then
whether the request was processed. So the functions `take_…` check a connection before each request:

7. It has been idle for as long as the backend has stated in `Keep-Alive`: it is closed.
8. The request can be sent again, and the reactor has only just reported all closed connections: the
   connection is used without further checks. This is the usual case, and it saves a system call.
9. The kernel knows that the backend has closed the connection, or has sent something: it is closed.
10. The request cannot be sent again, the backend states no time-out, and `ASSUMED_IDLE_TIMEOUT_S`
    has passed: the connection is closed. A connection with a login is exempt, because on another
    one the client would have to log in again.
11. Otherwise the connection is used.

A request with an upgrade, and the second attempt of a request, use no idle connection. Nor does a
request to a backend that gets a PROXY header, which names one client. If the server name for TLS is
the request's host, only connections with that name are considered (`take_by_server_name`).

An HTTP/2 connection carries many requests at a time, but those of one client only. The reason is
that servers treat a connection as one client: they limit how many of its requests run, and end it
if it misbehaves.

12. While the connection has a request, it is reserved for that client, whose further requests share
    it as long as it has a free stream slot (`take_reserved_stream_slot`). A client here is one
    downstream connection or, behind a trusted proxy, one client address on that connection. A
    connection that waits out an outage loses its reservation (`SharedConnection.check_deadline`).
13. Only the end of its last exchange makes the connection idle, and so free for any client.
14. If a request was reset on the connection, it is closed instead. The server may still be working
    on that request, and counts the reset against the connection.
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

This is below the 60 or 75 s that many servers allow. Servers with a shorter time-out close the
connection first.
"""

ASSUMED_IDLE_TIMEOUT_S: Final = 0.75
"""A request that cannot be repeated only uses a connection that has been idle for less than this,
if the backend does not state its idle time-out. Many servers measure theirs in whole seconds, so it
is at least one second."""

PROXY_HEADER_UPSTREAMS_MAX: Final = 128
"""The most connections with its PROXY header that a client keeps, one for each HTTP/2 stream that
it may have; further ones are closed."""

REAP_EVERY_S: Final = 5.0
"""How often `IdleReaper` looks for connections that have been idle for too long."""

ClientKey = tuple[int, bytes] | None
"""Identifies a client, so that its requests can share HTTP/2 connections to backends.

The parts are the descriptor of the client's connection, and its address behind any trusted proxies.
None stands for a client that makes one request at a time, and so has nothing to share.
"""


def release(upstream: Upstream, outcome: BackendOutcome, *, reusable: bool) -> None:
    """End the exchange on `upstream` with `outcome`; then keep the connection, or close it.

    `reusable` says whether the exchange has ended cleanly, as far as the caller knows.
    """
    # Read the client first, because `end_exchange` clears it.
    client = upstream.client
    backend = upstream.backend
    if (
        not upstream.end_exchange(outcome, reusable=reusable)
        # `accepts_pinned` is false if the backend takes no requests at all, even of its existing
        # sessions.
        or not backend.accepts_pinned
        or len(backend.idle) >= IDLE_CONNECTIONS_MAX
    ):
        upstream.close()
    elif isinstance(upstream, Http2Upstream):
        _release_stream_slot(upstream)
    elif not upstream.is_private:
        backend.idle.append(upstream)
    elif client is not None:
        client.on_private_upstream_idle(upstream)
    else:
        upstream.close()  # No other client may use a private connection.


def _release_stream_slot(stream_slot: Http2Upstream) -> None:
    """Free a stream slot; after the last one, make its connection idle or close it."""
    connection = stream_slot.shared
    if len(connection.occupancy.stream_slots) > 1:
        connection.keep_as_spare(stream_slot)
    elif connection.occupancy.has_had_reset:
        stream_slot.close()  # Rule 14. The connection closes with its last stream slot.
    else:
        connection.reserve(None)
        stream_slot.backend.idle.append(stream_slot)


def reserve_for_client(upstream: Upstream, client: ClientKey) -> None:
    """Reserve a new or formerly idle connection for the requests of `client`, if it is HTTP/2."""
    if isinstance(upstream, Http2Upstream):
        upstream.shared.reserve(client)


def take_reserved_stream_slot(
    backend: Backend, client: ClientKey, *, reused: bool
) -> Http2Upstream | None:
    """Return a stream slot on an HTTP/2 connection that is reserved for `client`, if any is free.

    The caller has to count it with `Backend.enter`. For `reused` see `Http2Upstream`.
    """
    for connection in backend.reserved.get(client, ()):
        assert isinstance(connection, SharedConnection)
        if connection.has_free_slot:
            return connection.take_stream_slot(reused=reused)
    return None


def take_idle(
    backend: Backend, now: float, *, client: ClientKey = None, is_retryable: bool, has_waited: bool
) -> Upstream | None:
    """Return an open connection to `backend`, counted as in use; None if a new one is needed.

    Args:
        client: the sender of the request, whose reserved connections come before the idle ones.
        is_retryable: whether the request can safely be sent again.
        has_waited: whether time has passed since the reactor handled its events, so that the
            backend may have closed a connection unnoticed.
    """
    if (
        backend.reserved
        and (stream_slot := take_reserved_stream_slot(backend, client, reused=True)) is not None
    ):
        backend.enter()
        return stream_slot
    while backend.idle:
        upstream = backend.idle.pop()
        assert isinstance(upstream, Upstream)
        idle_s = now - upstream.progress_at  # That is the time of its last byte.
        # Rules 7 to 9 above: is the connection past its time-out, or already closed?
        if idle_s >= upstream.idle_s_max or (
            (has_waited or not is_retryable) and not upstream.is_still_usable()
        ):
            upstream.close()
        elif is_retryable or _is_safe_without_retry(upstream, idle_s):
            backend.enter()
            if client is not None:
                reserve_for_client(upstream, client)
            return upstream
        else:
            upstream.close()
            break  # All others have been idle for longer.
    return None


def take_by_server_name(
    backend: Backend, name: str, now: float, *, is_retryable: bool
) -> Upstream | None:
    """Return the latest idle connection with the TLS server name `name`, or None.

    The connection is checked, and counted as in use, by `take_if_usable`.
    """
    for upstream in reversed(backend.idle):
        assert isinstance(upstream, Upstream)
        if server_name_of(upstream) == name:
            backend.idle.remove(upstream)
            return take_if_usable(upstream, backend, now, is_retryable=is_retryable)
    return None


def server_name_of(upstream: Upstream) -> str:
    """Return the TLS server name of `upstream` if it came from a request's host; else empty."""
    sock = upstream.sock
    return sock.requested_name if isinstance(sock, TlsChannel) else ""


def take_if_usable(
    upstream: Upstream, backend: Backend, now: float, *, is_retryable: bool
) -> Upstream | None:
    """Check an idle connection that is outside the backend's idle list, such as a private one.

    Return it, counted as in use, if it is still usable and leads to `backend`, where the next
    request goes. Otherwise close it and return None.
    """
    idle_s = now - upstream.progress_at
    if (
        not upstream.closed
        and upstream.backend is backend
        and idle_s < upstream.idle_s_max
        and upstream.is_still_usable()
        and (is_retryable or _is_safe_without_retry(upstream, idle_s))
    ):
        backend.enter()
        return upstream
    upstream.close()
    return None


def take_proxy_header_upstream(
    proxy_header_upstreams: list[Upstream], backend: Backend, now: float, *, is_retryable: bool
) -> Upstream | None:
    """Return the latest of a client's idle PROXY-header connections to `backend`, or None.

    The connection is checked, and counted as in use, by `take_if_usable`.
    """
    if not proxy_header_upstreams:
        return None
    # If none leads to `backend`, pick the oldest, which `take_if_usable` closes; see rule 3 above.
    candidate = next(
        (upstream for upstream in reversed(proxy_header_upstreams) if upstream.backend is backend),
        proxy_header_upstreams[0],
    )
    proxy_header_upstreams.remove(candidate)
    return take_if_usable(candidate, backend, now, is_retryable=is_retryable)


def close_proxy_header_upstreams(proxy_header_upstreams: list[Upstream]) -> None:
    """Close the connections with a client's PROXY header that wait for its next request."""
    while proxy_header_upstreams:
        proxy_header_upstreams.pop().close()


def _is_safe_without_retry(upstream: Upstream, idle_s: float) -> bool:
    """Return whether a request that cannot be sent again may use `upstream`."""
    return (
        idle_s < ASSUMED_IDLE_TIMEOUT_S
        or upstream.states_idle_timeout
        or upstream.has_connection_auth
    )


class IdleReaper:
    """Closes idle backend connections, from `start` until `stop`."""

    def __init__(self, reactor: Reactor, backends: Callable[[], Iterable[Backend]]) -> None:
        """Check the backends that `backends` returns, which is called anew for each check."""
        self._reactor = reactor
        self._backends = backends
        self._stopped = False

    def start(self) -> None:
        """Start closing idle connections."""
        self._reactor.schedule(self, self._reactor.now + REAP_EVERY_S)

    def stop(self) -> None:
        """Stop closing idle connections."""
        self._stopped = True

    def check_deadline(self, now: float) -> float | None:
        """Close connections that have been idle for too long; return when to check again."""
        if self._stopped:
            return None
        for backend in self._backends():
            backend.close_idle(since=now - IDLE_S_MAX)
        return now + REAP_EVERY_S

    def abort(self) -> None:
        """Try again later, after an internal error."""
        self._reactor.schedule(self, self._reactor.now + REAP_EVERY_S)
