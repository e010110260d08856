"""Lets the old process keep serving the connections that could not move in a hot upgrade.

A WebSocket over TLS, for example, may stay here for days. This module collects what the new process
must know about such connections: how many there are, which backends and pins they use, and what
their clients presented, so that it can check them against its access rules (`AccessPolicy`). An
exchange is one HTTP request with its response.

Decision: docs/adr/0053-connections-that-cannot-move-stay.md.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.sites import Sites
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.net.sockets.tcp import is_receive_queue_empty
from meshlb.proxy.admission.access_policy import AccessPolicy, ClientCredentials
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.routing.routes_from_settings import all_routes
from meshlb.upstream.backend import Backend

REQUEST_IN_FLIGHT_S: Final = 0.5
"""How long a request may be in flight: a client that is silent for longer is not sending one."""

QUERIES_MAX: Final = 256
"""The most credentials that are sent to the new process at a time; each has a request head."""


class BackendRef(NamedTuple):
    """Identifies a backend across the old and the new process."""

    pool: PoolName
    name: BackendName
    address: str

    def find(self, plane: DataPlane) -> Backend | None:
        """Return this backend in `plane`; None if it is not there, or has another address."""
        pool = plane.pools.get(self.pool)
        backend = None if pool is None else pool.backends.get(self.name)
        return backend if backend is not None and str(backend.address) == self.address else None


class LoginTerms(NamedTuple):
    """The settings and the backend that must not change while an NTLM client keeps its connection.

    NTLM and Negotiate authenticate the backend connection, so such a client stays in the old
    process. `fingerprint` is a digest of its listener's settings; see `Fingerprints`.
    """

    listener: str
    fingerprint: bytes
    backend: BackendRef

    def still_hold_in(self, plane: DataPlane, fingerprints: Fingerprints) -> bool:
        """Return whether `plane` has the same listener settings, and can still use the backend."""
        backend = self.backend.find(plane)
        # An empty fingerprint never matches.
        if backend is None or not backend.accepts_pinned or not self.fingerprint:
            return False
        same_name = (
            listener for listener in plane.settings.listeners if listener.name == self.listener
        )
        return any(fingerprints.of(settings, plane) == self.fingerprint for settings in same_name)


class Fingerprints:
    """Digests of listeners' settings, by which two processes find out whether these are equal.

    They are computed on demand and cached, because thousands of routes take a while.
    """

    def __init__(self) -> None:
        self._cache: dict[str, tuple[ListenerSettings, Sites, bytes]] = {}
        """The (settings, Kubernetes sites, fingerprint) of the last call, by listener name."""

    def of(self, settings: ListenerSettings, plane: DataPlane) -> bytes:
        """Return the fingerprint of a listener with these settings."""
        cached = self._cache.get(settings.name)
        sites = plane.settings.sites
        if cached is None or cached[0] is not settings or cached[1] is not sites:
            # Include the routes that Kubernetes sites add to the listener.
            with_all_routes = settings.model_copy(update={"routes": all_routes(settings, sites)})
            cached = self._cache[settings.name] = settings, sites, _fingerprint_of(with_all_routes)
        return cached[2]


def _fingerprint_of(settings: ListenerSettings) -> bytes:
    """Return a digest of a listener's settings; empty for a forward proxy or a `users_file`.

    An empty digest never matches, so NTLM clients of such a listener do not keep their connections.
    """
    if settings.protocol == "forward" or any(route.users_file for route in settings.routes):
        return b""
    # Defaults are left out, because another release has other options. TLS is left out, because the
    # check of the client's credentials covers it.
    options = settings.model_dump(exclude_defaults=True, exclude={"tls"}, warnings=False)
    return hashlib.sha256(repr(options).encode()).digest()


class DelegatedPolicy(AccessPolicy):
    """The old process's access checks, which it delegates to the new process and its rules.

    A client is admitted until that process has decided on it.

    Attributes:
        queries: the credentials on which the new process has yet to decide.
        access_decisions: the new process's answer for each client's credentials, from
            `decide_access`: (may connect, request is admitted, names of the client's pools).
    """

    def __init__(self, listener: StreamListener) -> None:
        super().__init__(listener.context, listener.tls)
        self.queries: set[ClientCredentials] = set()
        self.access_decisions: dict[ClientCredentials, Sequence[Any]] = {}

    def admit_connection(self, credentials: ClientCredentials) -> bool:
        """Return the new process's decision on the connection; True until there is one."""
        return bool(self._access_decision(credentials)[0])

    def admit_request(
        self, credentials: ClientCredentials, refuse_later: Callable[[], None]
    ) -> bool:
        """Return the new process's decision on the request; True until there is one."""
        return bool(self._access_decision(credentials)[1])

    def pools_for(self, credentials: ClientCredentials) -> Sequence[str]:
        """Return the pools that the new process has named; none until it has answered."""
        access_decision = self._access_decision(credentials)
        return list(access_decision[2]) if len(access_decision) > 2 else ()

    def _access_decision(self, credentials: ClientCredentials) -> Sequence[Any]:
        """Return the answer for `credentials`. If there is none yet, queue a query, and admit."""
        access_decision = self.access_decisions.get(credentials)
        if access_decision is None:
            self.queries.add(credentials)
        return access_decision or (True, True)


def decide_access(
    plane: DataPlane, listener_name: str, credentials: ClientCredentials, revoke: Callable[[], None]
) -> tuple[bool, bool, Sequence[str]]:
    """Decide, in the new process, on a client of the old one; see `DelegatedPolicy`.

    Return whether the client may connect, whether its request is admitted, and the names of the
    pools that it would be sent to now. A removed listener refuses nobody. `revoke` is called if the
    client's password later turns out to be wrong.
    """
    for candidate in plane.stream_listeners:
        if candidate.name == listener_name:
            access_policy = candidate.access_policy
            # The old process would judge the next request of an idle client by its old rules.
            is_idle_and_refused = not credentials.head and access_policy.refuses_all_requests(
                credentials
            )
            decisions = (
                access_policy.admit_connection(credentials) and not is_idle_and_refused,
                access_policy.admit_request(credentials, revoke),
            )
            return *decisions, access_policy.pools_for(credentials)
    return True, True, ()


class StayingConnections:
    """The connections that are left in a paused data plane."""

    def __init__(self, plane: DataPlane) -> None:
        """Record the plane's backends, but change nothing yet, as the upgrade may still fail."""
        self._plane = plane
        self._access_policies: dict[str, DelegatedPolicy] = {}
        self._fingerprints = Fingerprints()
        self._stood_down_at = math.inf
        self._backend_refs = {
            backend: BackendRef(pool.name, backend.name, str(backend.address))
            for pool in plane.pools.values()
            for backend in pool.backends.values()
        }

    def stand_down(self) -> None:
        """Stop listening and probing, and delegate access checks: the handover is complete."""
        self._plane.stand_down()
        self._stood_down_at = trio.current_time()
        for listener in self._plane.stream_listeners:
            # Each connection now closes after its next response, unless it has an NTLM-style login.
            listener.clients.begin_upgrade()
            access_policy = self._access_policies.setdefault(
                listener.name, DelegatedPolicy(listener)
            )
            listener.context.gate.access_policy = access_policy
            listener.clients.unpark()  # Those that were waiting to move read requests again.

    def drain_connections(self) -> None:
        """End each connection after its request, unless it has an NTLM-style login at a backend.

        A request is served if it has begun to arrive, or does so within `REQUEST_IN_FLIGHT_S`.
        """
        now = trio.current_time()
        for client in self._plane.clients.connections:
            if client.closed:
                continue
            is_silent = now >= client.progress_at + REQUEST_IN_FLIGHT_S and is_receive_queue_empty(
                client.fd
            )
            if isinstance(client, Http1Connection):
                request_may_follow = client.is_between_requests and (
                    client.partial_request or not is_silent
                )
                if not (request_may_follow or client.login_backend):
                    client.dismiss()
            # A new HTTP/2 client that is not silent is left alone, to send its first request.
            elif isinstance(client, Http2Connection) and (client.has_sent_request or is_silent):
                # Requests that were in flight at the handover are still served; later ones are
                # refused.
                client.accepts_requests = now < self._stood_down_at + REQUEST_IN_FLIGHT_S
                client.dismiss()

    def connection_counts(self) -> dict[str, tuple[int, int]]:
        """Return the numbers of clients and of tunnels, by listener."""
        counts: dict[str, tuple[int, int]] = {}
        for listener in self._plane.stream_listeners:
            # A removed listener may still have clients under the same name, so add them up.
            listener_clients = listener.clients
            clients, tunnels = counts.get(listener.name, (0, 0))
            if listener_clients.total:
                counts[listener.name] = (
                    clients + len(listener_clients),
                    tunnels + listener_clients.tunnels_open,
                )
        return counts

    def backend_usage(self) -> list[tuple[BackendRef, int]]:
        """Return the number of exchanges and tunnels at each backend that has any."""
        return [
            (ref, backend.connections)
            for backend, ref in self._backend_refs.items()
            if backend.connections
        ]

    def queue_lengths(self) -> dict[str, int]:
        """Return the number of queued requests and tunnels, by `pool/backend`, if there are any."""
        queues = (
            named_queue
            for pool in self._plane.pools.values()
            for named_queue in pool.queues().items()
        )
        return {name: queue.waiting for name, queue in queues if queue.waiting}

    def sessions_in_use(self) -> dict[SessionKey, tuple[float, str]]:
        """Return the session keys that are in use, each with the ttl and the label of its rule."""
        sessions = {
            tunnel.key: (tunnel.params.ttl_s, tunnel.params.rule_label)
            for tunnel in self._plane.tunnels
            if tunnel.key is not None
        }
        for exchange in filter(None, self._exchanges()):
            # An idle NTLM client has its session in the backend connection that is kept for it.
            private_connection = exchange.private_connection
            # The decision has the session's sticky rule and key.
            decision = exchange.state.decision or (
                None if private_connection is None else private_connection.decision
            )
            if decision is not None and decision.rule is not None and decision.key is not None:
                for rule, key in ((decision.rule, decision.key), *decision.other_keys):
                    sessions[key] = rule.ttl_s, rule.label
        return sessions

    def _exchanges(self) -> Iterator[Exchange | None]:
        """Yield the exchanges of all HTTP clients; None for an HTTP/1 client that has none."""
        for client in self._plane.clients.connections:
            if isinstance(client, Http1Connection):
                yield client.last_exchange
            elif isinstance(client, Http2Connection):
                yield from (stream.exchange for stream in client.streams)

    # Logins by NTLM and Negotiate

    def logged_in_clients(self) -> dict[LoginTerms, list[Http1Connection]]:
        """Return the clients with an NTLM-style login, grouped by what must not change for them."""
        clients_by_terms: dict[LoginTerms, list[Http1Connection]] = {}
        removed_backend = BackendRef(PoolName(""), BackendName(""), "")  # This matches no backend.
        for listener in self._plane.stream_listeners:
            for client in listener.clients:
                if isinstance(client, Http1Connection) and (backend := client.login_backend):
                    ref = self._backend_refs.get(backend, removed_backend)
                    terms = LoginTerms(
                        listener.name, self._fingerprints.of(listener.settings, self._plane), ref
                    )
                    clients_by_terms.setdefault(terms, []).append(client)
        return clients_by_terms

    # Access rules

    def forget_access_decisions(self) -> None:
        """Have every client checked again, because the access rules may have changed."""
        for access_policy in self._access_policies.values():
            access_policy.access_decisions.clear()
        self.review()

    def review(self) -> None:
        """Disconnect the clients that are known to be refused; queue queries for the unknown."""
        self._plane.access_review.review_clients(self._access_policies)

    def take_queries(self) -> list[tuple[str, ClientCredentials]]:
        """Remove and return up to `QUERIES_MAX` queries, as (listener name, credentials)."""
        all_queries = (
            (name, queried)
            for name, access_policy in self._access_policies.items()
            for queried in access_policy.queries
        )
        batch = list(islice(all_queries, QUERIES_MAX))
        for name, credentials in batch:
            self._access_policies[name].queries.remove(credentials)
        return batch

    def note_access_decision(
        self, listener: str, credentials: ClientCredentials, access_decision: Sequence[Any]
    ) -> None:
        """Store the answer to a query; `review` acts on it."""
        access_policy = self._access_policies[listener]
        access_policy.access_decisions[credentials] = access_decision
        access_policy.queries.discard(credentials)
