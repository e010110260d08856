"""Lets the old process keep serving the connections that could not move in an upgrade.

A WebSocket over TLS, for example, may stay here for days. This module collects what the new process
must know about such connections: how many there are, which backends and pins they use, and what
their clients presented, so that it can check them against its access rules (`AccessPolicy`).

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

ARRIVING_S: Final = 0.5
"""A client that has been silent for longer is not about to send a request."""

QUERIES_MAX: Final = 256
"""The most credentials, each with a request head, sent to the new process at a time."""


class BackendRef(NamedTuple):
    """Identifies a backend across the old and the new process."""

    pool: PoolName
    name: BackendName
    address: str

    def find(self, plane: DataPlane) -> Backend | None:
        """Return this backend in `plane`; None if it is not there, or has another address."""
        pool = plane.pools.get(self.pool)
        known = None if pool is None else pool.backends.get(self.name)
        return known if known is not None and str(known.address) == self.address else None


class LoginTerms(NamedTuple):
    """The settings and backend that must not change while an NTLM client keeps its connection."""

    listener: str
    fingerprint: bytes
    backend: BackendRef

    def hold_in(self, plane: DataPlane, fingerprints: "Fingerprints") -> bool:
        """Return whether `plane` has the same listener settings, and can still use the backend."""
        backend = self.backend.find(plane)
        if backend is None or not backend.accepts_pinned or not self.fingerprint:
            return False
        named = (each for each in plane.settings.listeners if each.name == self.listener)
        return any(fingerprints.of(settings, plane) == self.fingerprint for settings in named)


class Fingerprints:
    """The fingerprints of listeners, computed when needed: thousands of routes take a while."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[ListenerSettings, Sites, bytes]] = {}

    def of(self, settings: ListenerSettings, plane: DataPlane) -> bytes:
        """Return the fingerprint of a listener with these settings."""
        known = self._known.get(settings.name)
        sites = plane.settings.sites
        if known is None or known[0] is not settings or known[1] is not sites:
            whole = settings.model_copy(update={"routes": all_routes(settings, sites)})
            known = self._known[settings.name] = settings, sites, _fingerprint_of(whole)
        return known[2]


def _fingerprint_of(settings: ListenerSettings) -> bytes:
    """Return a digest of a listener's settings; empty for a forward proxy or a `users_file`."""
    if settings.protocol == "forward" or any(route.users_file for route in settings.routes):
        return b""
    # Defaults are left out, as another release has other options. Credentials cover TLS.
    options = settings.model_dump(exclude_defaults=True, exclude={"tls"}, warnings=False)
    return hashlib.sha256(repr(options).encode()).digest()


class DelegatedPolicy(AccessPolicy):
    """The old process's access checks, which it delegates to the new process and its rules.

    A client is admitted until that process has judged it.

    Attributes:
        queries: the credentials that have to be judged.
        access_decisions: the result of `judge` for each client's credentials.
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
        """Return the pools that the new process has named; releases up to 0.6.1 name none."""
        access_decision = self._access_decision(credentials)
        return list(access_decision[2]) if len(access_decision) > 2 else ()

    def _access_decision(self, credentials: ClientCredentials) -> Sequence[Any]:
        access_decision = self.access_decisions.get(credentials)
        if access_decision is None:
            self.queries.add(credentials)
        return access_decision or (True, True)


def judge(
    plane: DataPlane, listener: str, credentials: ClientCredentials, revoke: Callable[[], None]
) -> tuple[bool, bool, Sequence[str]]:
    """Return the decision of `plane` for `DelegatedPolicy`; a removed listener refuses nobody.

    `revoke` is called if the client's password later turns out to be wrong.
    """
    for each in plane.stream_listeners:
        if each.name == listener:
            access_policy = each.access_policy
            admits = (
                access_policy.admit_connection(credentials),
                access_policy.admit_request(credentials, revoke),
            )
            return *admits, access_policy.pools_for(credentials)
    return True, True, ()


class StayingConnections:
    """The connections that are left in a paused data plane."""

    def __init__(self, plane: DataPlane) -> None:
        """Change nothing yet, as the upgrade may still fail."""
        self._plane = plane
        self._access_policies: dict[str, DelegatedPolicy] = {}
        self._fingerprints = Fingerprints()
        self._since = math.inf
        self._refs = {
            backend: BackendRef(pool.name, backend.name, str(backend.address))
            for pool in plane.pools.values()
            for backend in pool.backends.values()
        }

    def stand_down(self) -> None:
        """Stop listening and probing, and delegate access checks: the handover is complete."""
        self._plane.stand_down()
        self._since = trio.current_time()
        for listener in self._plane.stream_listeners:
            listener.clients.announce_upgrade()
            access_policy = self._access_policies.setdefault(
                listener.name, DelegatedPolicy(listener)
            )
            listener.context.gate.access_policy = access_policy
            listener.clients.unpark()

    def send_off(self) -> None:
        """End each connection after its request, unless it is logged in at a backend.

        A request is served if it has begun to arrive, or does so within `ARRIVING_S`.
        """
        now = trio.current_time()
        for client in self._plane.clients.connections:
            if client.closed:
                continue
            is_silent = now >= client.progress_at + ARRIVING_S and is_receive_queue_empty(client.fd)
            if isinstance(client, Http1Connection):
                may_ask = client.is_between_requests and (client.partial_request or not is_silent)
                if not (may_ask or client.login_backend):
                    client.dismiss()
            elif isinstance(client, Http2Connection) and (client.has_asked or is_silent):
                client.takes_requests = now < self._since + ARRIVING_S
                client.dismiss()

    def connections(self) -> dict[str, tuple[int, int]]:
        """Return the numbers of clients and of tunnels, by listener."""
        found: dict[str, tuple[int, int]] = {}
        for listener in self._plane.stream_listeners:
            own, (clients, tunnels) = listener.clients, found.get(listener.name, (0, 0))
            if own.total:
                found[listener.name] = clients + len(own), tunnels + own.tunnels_open
        return found

    def backends(self) -> list[tuple[BackendRef, int]]:
        """Return the number of exchanges and tunnels at each backend that has any."""
        return [(at, each.connections) for each, at in self._refs.items() if each.connections]

    def waiting(self) -> dict[str, int]:
        """Return the number of queued requests and tunnels, by `pool/backend`, if there are any."""
        queues = (each for pool in self._plane.pools.values() for each in pool.queues().items())
        return {at: queue.waiting for at, queue in queues if queue.waiting}

    def sessions(self) -> dict[SessionKey, float]:
        """Return the keys of the pins that are in use, with their idle lifetimes in seconds."""
        found = {
            each.key: each.params.ttl_s for each in self._plane.tunnels if each.key is not None
        }
        for exchange in filter(None, self._exchanges()):
            kept = exchange.kept
            decision = exchange.state.decision or (None if kept is None else kept.decision)
            if decision is not None and decision.rule is not None and decision.key is not None:
                found[decision.key] = decision.rule.ttl_s
        return found

    def _exchanges(self) -> Iterator[Exchange | None]:
        for client in self._plane.clients.connections:
            if isinstance(client, Http1Connection):
                yield client.last_exchange
            elif isinstance(client, Http2Connection):
                yield from (stream.exchange for stream in client.streams)

    # Logins by NTLM and Negotiate

    def logins(self) -> dict[LoginTerms, list[Http1Connection]]:
        """Return the clients with such a login, grouped by what must not change for them."""
        found: dict[LoginTerms, list[Http1Connection]] = {}
        gone = BackendRef(PoolName(""), BackendName(""), "")
        for listener in self._plane.stream_listeners:
            for client in listener.clients:
                if isinstance(client, Http1Connection) and (backend := client.login_backend):
                    ref = self._refs.get(backend, gone)
                    terms = LoginTerms(
                        listener.name, self._fingerprints.of(listener.settings, self._plane), ref
                    )
                    found.setdefault(terms, []).append(client)
        return found

    # Access rules

    def forget_access_decisions(self) -> None:
        """Have every client checked again, because the access rules may have changed."""
        for access_policy in self._access_policies.values():
            access_policy.access_decisions.clear()
        self.review()

    def review(self) -> None:
        """Disconnect the clients that are known to be refused, and note those not yet judged."""
        self._plane.access_review.review_clients(self._access_policies)

    def take_queries(self) -> list[tuple[str, ClientCredentials]]:
        """Return some credentials that have to be judged, with the names of their listeners."""
        every = (
            (name, each)
            for name, access_policy in self._access_policies.items()
            for each in access_policy.queries
        )
        taken = list(islice(every, QUERIES_MAX))
        for name, credentials in taken:
            self._access_policies[name].queries.remove(credentials)
        return taken

    def note_access_decision(
        self, listener: str, credentials: ClientCredentials, access_decision: Sequence[Any]
    ) -> None:
        """Store the answer to a query; `review` acts on it."""
        access_policy = self._access_policies[listener]
        access_policy.access_decisions[credentials] = access_decision
        access_policy.queries.discard(credentials)
