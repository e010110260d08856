"""The next hops of a forward proxy: the hosts that its clients name, or parent proxies.

A destination such as `example.com:443` gets a temporary pool with one backend. Each IP address of
the destination is checked against the access rules before it becomes an `Endpoint` of that backend.
Connections go only to endpoints, which defeats DNS rebinding. `discovery.destination_affinity`
picks the endpoint, and pins the client to it in the stick table.
"""

import math
import re
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Final

import trio

from meshlb.config.schema import BackendSettings, ListenerSettings, PoolSettings
from meshlb.core.access.destinations import AllowList
from meshlb.core.access.forward_access import AllowedAddresses
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.pins.address_pins import FORWARD_POOL
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.model import Address, BackendName, PoolName, SessionKey
from meshlb.net import own_time
from meshlb.net.dns.host_names import look_up
from meshlb.net.sockets.tcp import describe
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend, Endpoint
from meshlb.upstream.connections.connector import PoolContext
from meshlb.upstream.discovery.destination_affinity import (
    DESTINATION_RULE,
    AddressChooser,
    ClaimLimit,
    ClientDecision,
    client_key,
)
from meshlb.upstream.parent_proxies import Parent, is_listed, parents_of
from meshlb.upstream.pool import Pool

DESTINATIONS_MAX: Final = 1_024
"""How many (host, port) pairs a listener remembers; the least recently used one is dropped."""

FORGET_AFTER_S: Final = DESTINATION_RULE.ttl_s
"""A host that has not been requested for this long is forgotten when a new one is added."""

LOOK_UP_TIMEOUT_S: Final = 5.0
"""The time-out for an answer of the name servers."""

PARENT_ANSWER_TIMEOUT_S: Final = 10.0
"""How long a parent may take to answer a CONNECT, if another one could be asked."""

_invalid_name_characters = re.compile(r"[^A-Za-z0-9._-]")
"""Matches the characters that a backend's name must not contain."""


class PoolHop:
    """A next hop that is a configured pool, whose backends are parent proxies."""

    def __init__(self, pool: Pool, parent: Parent, context: PoolContext) -> None:
        self.pool = pool
        self.parent = parent
        self._context = context

    def decide(self, client: bytes, user: str, destination: Address) -> Decision[Backend]:
        """Return the routing decision, which is made as for a TCP client."""
        return self.pool.chooser.route(None, client, self._context.table_now())


class HostHop:
    """A next hop that is one host and port: the destination itself, or a parent proxy.

    Attributes:
        pool: a pool whose only backend is the host.
        parent: the parent proxy; None if the host is the destination.
        addresses: chooses among the addresses of the host, and keeps each client at one of them.
        used_at: when the latest request came, on trio's clock.
    """

    def __init__(
        self,
        address: Address,
        allowed_or_parent: AllowedAddresses | Parent,
        context: PoolContext,
        timeout_s: float,
        claim_limit: ClaimLimit,
    ) -> None:
        """Create the pool for `address`, whose host name is not looked up yet.

        Args:
            allowed_or_parent: for a destination, the IP addresses that it may have. For a parent
                proxy, that `Parent`, which may have any address.
            timeout_s: how long the host may take to respond.
            claim_limit: limits how fast a client may add pins to the stick table.
        """
        # Make a valid backend name, which has at most 63 characters.
        name = _invalid_name_characters.sub("-", address.host)[-63:]
        backend_settings = BackendSettings.model_construct(name=name, address=address)
        settings = PoolSettings().model_copy(
            update={"backends": (backend_settings,), "response_timeout_s": timeout_s}
        )
        self.pool = Pool(FORWARD_POOL, settings, context, on_failure=lambda _: None)
        self.parent = allowed_or_parent if isinstance(allowed_or_parent, Parent) else None
        self.used_at = trio.current_time()
        self._context = context
        self._backend = self.pool.backends[BackendName(name)]
        if self._backend.has_host_name:
            self._backend.set_healthy(False)  # No connection uses the name itself.

        def is_allowed(ip: str) -> bool:
            return isinstance(allowed_or_parent, Parent) or allowed_or_parent.allows_address(
                ip_address(ip), address.port
            )

        self._is_allowed = is_allowed
        self.addresses = AddressChooser(self._backend, context, is_allowed, claim_limit)
        # The connector gets a backend's address from its `endpoints`, so let `addresses` choose.
        self.pool.connector.endpoints = self.addresses

    def decide(self, client: bytes, user: str, destination: Address) -> Decision[Backend]:
        """Return the routing decision for the connections of a client to `destination`."""
        self.used_at = trio.current_time()
        backend = self._backend
        secret = self._context.key_secret
        if not backend.has_host_name:  # An IP address leaves nothing to choose, and needs no pin.
            return Decision(backend)
        key = client_key(secret, client, user, destination)
        if self.parent is None:
            return ClientDecision(backend, DESTINATION_RULE, key, client=client, user=user)
        # Through a parent, the client has a second key, which is pinned to an address of that
        # parent.
        key_at_parent = client_key(secret, client, user, destination, backend.address)
        return ClientDecision(
            backend,
            DESTINATION_RULE,
            key_at_parent,
            other_keys=((DESTINATION_RULE, key),),
            client=client,
            user=user,
        )

    async def look_up(self, decision: Decision[Backend]) -> Endpoint | None:
        """Look the host name up, and return the endpoint that the client is pinned to, if any.

        Raises:
            DownstreamError: status 403, as the name resolves only to addresses that are not
                allowed.
            UpstreamError: the name does not resolve, and none of its addresses is known.
        """
        if not self._backend.has_host_name:
            return None
        try:
            self.addresses.record_dns_answer(await self._resolve())
        except UpstreamError:
            # An earlier DNS answer, or the client's pinned address, still serves if DNS fails.
            if not (self.addresses.has_resolved or self.addresses.pinned_endpoint(decision)):
                raise
        return self.addresses.pinned_endpoint(decision)

    async def _resolve(self) -> list[str]:
        """Ask DNS for the host's addresses, and return those that the access rules allow."""
        host = self._backend.address.host
        self.addresses.record_dns_query()
        try:
            # A time-out of `own_time` does not count the time in which this process is stalled.
            with own_time.fail_after(LOOK_UP_TIMEOUT_S):
                resolved = await look_up(self._backend.address)
        except trio.TooSlowError as error:
            reason = f"`{host}` cannot be looked up: the name servers do not answer"
            raise UpstreamError(504, reason, outcome=Reason.CONNECT_TIMEOUT) from error
        except OSError as error:
            reason = f"`{host}` cannot be looked up: {describe(error)}"
            raise UpstreamError(502, reason, outcome=Reason.CONNECT_FAILED) from error
        if allowed_ips := [ip for _, (ip, _) in resolved if self._is_allowed(ip)]:
            return allowed_ips
        raise DownstreamError(
            403, f"`{host}` resolves neither to a public address nor to one in `allow`"
        )


Hop = HostHop | PoolHop


class Hops:
    """All hosts that the clients of one forward proxy are connected to."""

    def __init__(self, settings: ListenerSettings, context: PoolContext) -> None:
        """Apply `settings`; raise `ValueError` if a file of credentials cannot be used."""
        self._context = context
        self.pools: Mapping[PoolName, Pool] = {}
        """The configured pools that the option `parents` refers to, by name."""
        self._idle_s = settings.timeouts.idle_s
        self.claim_limit = ClaimLimit(settings.name)
        self._direct_destinations = AllowList(settings.direct)
        self._parents = [Parent(parent, settings.name) for parent in parents_of(settings)]
        self._direct_hops: OrderedDict[tuple[Address, AllowedAddresses], HostHop] = OrderedDict()
        """The hops that go directly to a destination, least recently used first."""
        self._parent_hops: dict[tuple[Parent, bool, float], HostHop] = {}
        """The hops to parent proxies, by parent, whether they are for tunnels, and time-out."""

    def parents_for(self, destination: Address) -> list[Parent]:
        """Return the parent proxies for `destination` in order; empty if it is reached directly."""
        if not self._parents or is_listed(destination, self._direct_destinations):
            return []
        return [parent for parent in self._parents if parent.serves(destination)]

    def find(
        self, destination: Address, allowed: AllowedAddresses, *, is_tunnel: bool
    ) -> list[Hop]:
        """Return the next hops on the way to `destination`, in the order in which to try them.

        Args:
            destination: the result of `parse_authority`.
            allowed: the addresses that the client may reach. Clients with other rights get another
                hop, so that they never reuse its connections.
            is_tunnel: whether the request is a CONNECT.
        """
        if parents := self.parents_for(destination):
            # Parents that have failed lately go last; the sort is stable.
            parents.sort(key=Parent.is_in_cooldown)
            return [
                self._parent_hop(parent, is_tunnel=is_tunnel, is_last=parent is parents[-1])
                for parent in parents
            ]
        hop = self._direct_hops.get((destination, allowed))
        if hop is None:
            self._evict_old_hops()
            hop = HostHop(destination, allowed, self._context, self._idle_s, self.claim_limit)
            self._direct_hops[destination, allowed] = hop
        self._direct_hops.move_to_end((destination, allowed))
        return [hop]

    def keys_of(self, client: bytes, user: str, destination: Address) -> list[SessionKey]:
        """Return the session keys that a client may have on its way to `destination`."""
        # None stands for a direct connection, or for parents that are a pool, and have no `url`.
        parent_urls = [parent.settings.url for parent in self.parents_for(destination)] or [None]
        secret = self._context.key_secret
        return [client_key(secret, client, user, destination, url) for url in parent_urls]

    def may_keep_tunnel(self, destination: Address, allowed: AllowedAddresses, ip: str) -> bool:
        """Return whether clients may keep a tunnel to `destination`, which is connected to `ip`."""
        # Only the address of a direct connection is checked: a parent may have any address.
        is_checked = bool(ip) and not self.parents_for(destination)
        return not is_checked or allowed.allows_address(ip_address(ip), destination.port)

    def _parent_hop(self, parent: Parent, *, is_tunnel: bool, is_last: bool) -> Hop:
        """Return the hop through `parent`; `is_last` means that no other parent follows it."""
        if parent.settings.pool is not None:
            return PoolHop(self.pools[parent.settings.pool], parent, self._context)
        assert parent.settings.url is not None
        timeout_s = min(
            self._idle_s, PARENT_ANSWER_TIMEOUT_S if is_tunnel and not is_last else math.inf
        )
        key = parent, is_tunnel, timeout_s
        if key not in self._parent_hops:
            self._parent_hops[key] = HostHop(
                parent.settings.url, parent, self._context, timeout_s, self.claim_limit
            )
        return self._parent_hops[key]

    def _evict_old_hops(self) -> None:
        """Forget the hosts that have long been unused, and the oldest ones if the table is full."""
        idle_since = trio.current_time() - FORGET_AFTER_S
        while self._direct_hops:
            oldest = next(iter(self._direct_hops.values()))
            if len(self._direct_hops) < DESTINATIONS_MAX and oldest.used_at > idle_since:
                return
            self._direct_hops.popitem(last=False)
            oldest.pool.retire()

    def backends(self) -> Iterator[Backend]:
        """Yield the backends of all known hosts."""
        for hop in (*self._direct_hops.values(), *self._parent_hops.values()):
            yield from hop.pool.backends.values()

    def forget(self) -> None:
        """Forget all hosts: connections in use continue, and idle ones are closed."""
        for hop in (*self._direct_hops.values(), *self._parent_hops.values()):
            hop.pool.retire()
        self._direct_hops.clear()
        self._parent_hops.clear()
