"""The next hops of a forward proxy: the hosts that its clients name, or the parent proxy.

Owns the set of known hosts, and the addresses of each. A name is looked up for every new
connection, and each address is checked before it becomes an endpoint. Connections are made only to
endpoints, so a name that resolves to another address a moment later gets clients nowhere. Must not
know the content of a request.

A host with several addresses is an ordinary backend with endpoints. Each client uses one of them
for each destination, by a pin that all nodes share (see `discovery.endpoint_affinity`). In pins all
hosts belong to one pool, and addresses have their short codes, so the table stores no host name.
"""

import re
from collections import OrderedDict
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import Final

import trio

from meshlb.config.schema import BackendSettings, ListenerSettings, PoolSettings
from meshlb.core.affinity.backend_chooser import Decision
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.forward_access import Clearance
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.model import Address, BackendName, KeySource, PoolName
from meshlb.net import own_time
from meshlb.net.dns.host_names import look_up
from meshlb.net.sockets.tcp import describe
from meshlb.outcomes import Reason
from meshlb.upstream.backend import NOT_PROBED, Backend, set_addresses
from meshlb.upstream.pool import Pool

FORWARD: Final = PoolName("@forward")
"""The pool of all pins of forward proxies.

No pool in a configuration can have this name, so nodes without forward proxies keep these pins, but
never route by them.
"""

RULE: Final = KeyRule(KeySource.SOURCE_IP, "", ttl_s=3_600.0)
"""Clients are identified by their IP address or their user name, whatever `by` says."""

DESTINATIONS_MAX: Final = 1_024
"""How many hosts, with their ports, a listener remembers; beyond that the least recently used one
is forgotten."""

FORGET_S: Final = 600.0
"""A host that has not been requested for this long is forgotten when a new one is added."""

LOOK_UP_S: Final = 5.0
"""The time-out for an answer of the name servers."""

HOLD_S: Final = 300.0
"""How long clients stay at an address after the name has last resolved to it.

Some name servers return a few of many addresses, and others each time.
"""

ADDRESSES_MAX: Final = 64
"""The most addresses of one name that are used; the others are ignored."""

MakePool = Callable[[PoolSettings], Pool]

_other_characters = re.compile(r"[^A-Za-z0-9._-]")


class Hop:
    """A host and port to connect to.

    Attributes:
        pool: a pool whose only backend is the host.
        used_at: trio's time of the latest request.
    """

    def __init__(
        self,
        address: Address,
        allowed: Clearance | None,
        settings: ListenerSettings,
        make: MakePool,
    ) -> None:
        """Begin without any address of the host.

        Args:
            allowed: the addresses that the name may resolve to; None: any, as the operator has
                chosen the host.
        """
        name = _other_characters.sub("-", address.host)[-63:]
        host = BackendSettings.model_validate({"name": name, "address": str(address)})
        self.pool = make(
            PoolSettings().model_copy(
                update={"backends": (host,), "response_timeout_s": settings.timeouts.idle_s}
            )
        )
        self.used_at = 0.0
        self._backend = self.pool.backends[BackendName(name)]
        if self._backend.is_named:
            self._backend.set_healthy(False)  # No connection uses the name itself.
        self._allowed = allowed
        self._seen: dict[str, float] = {}
        """When each address was last in an answer."""

    def decide(self, client: bytes, destination: Address) -> Decision[Backend]:
        """Return the routing decision for the connections of `client` to `destination`."""
        self.used_at = trio.current_time()
        if not self._backend.is_named:
            return Decision(self._backend)
        value = b"%b %b" % (client, str(destination).encode())
        return Decision(self._backend, RULE, self.pool.chooser.hash(RULE, value))

    async def look_up(self) -> None:
        """Look up the current addresses of the name. Afterwards there is an address to connect to.

        Raises:
            DownstreamError: status 403, as the name resolves only to addresses that are not
                allowed.
            UpstreamError: the name does not resolve, and did not resolve lately.
        """
        backend = self._backend
        if not backend.is_named:
            return
        host, port = backend.address.host, backend.address.port
        try:
            with own_time.fail_after(LOOK_UP_S):
                answer = [ip for _, (ip, _) in await look_up(backend.address)]
        except trio.TooSlowError:
            self._fail(504, f"`{host}` cannot be looked up: the name servers do not answer")
            return
        except OSError as error:
            self._fail(502, f"`{host}` cannot be looked up: {describe(error)}")
            return
        allowed = self._allowed
        if allowed is not None:
            answer = [ip for ip in answer if allowed.takes_address(ip_address(ip), port)]
        if not answer:
            raise DownstreamError(
                403, f"`{host}` resolves neither to a public address nor to one in `allow`"
            )
        self._use(answer[:ADDRESSES_MAX])

    def _fail(self, status: int, reason: str) -> None:
        """Keep the previous addresses; raise `UpstreamError` if there are none."""
        if not self._backend.endpoints:
            outcome = {502: Reason.CONNECT_FAILED, 504: Reason.CONNECT_TIMEOUT}.get(status)
            raise UpstreamError(status, reason, outcome=outcome)

    def _use(self, answer: list[str]) -> None:
        """Send new clients to the addresses in `answer`, and keep recent ones for the others."""
        now = trio.current_time()
        lately = {ip: at for ip, at in self._seen.items() if ip not in answer and at > now - HOLD_S}
        self._seen = dict.fromkeys(answer, now) | lately
        while len(self._seen) > ADDRESSES_MAX:
            self._seen.popitem()
        set_addresses(self._backend, [(ip, 0) for ip in self._seen])
        for endpoint in self._backend.endpoints:
            is_current = endpoint.ip in answer
            endpoint.reason = "" if is_current else NOT_PROBED
            endpoint.set_healthy(is_current)


class Hops:
    """All hosts that the clients of one forward proxy are connected to."""

    def __init__(self, settings: ListenerSettings, make: MakePool) -> None:
        """Apply `settings`; `make` creates the pool of a host."""
        self._settings = settings
        self._make = make
        self._known: OrderedDict[tuple[Address, Clearance], Hop] = OrderedDict()
        self._parents: dict[bool, Hop] = {}

    def find(self, destination: Address, allowed: Clearance, *, is_tunnel: bool) -> Hop:
        """Return the next hop on the way to `destination`.

        Args:
            destination: the result of `destination_of`.
            allowed: the addresses that the client may reach. Clients with other rights get another
                hop, so that they never reuse its connections.
            is_tunnel: whether the request is a CONNECT.
        """
        hop = self._known.get((destination, allowed))
        if hop is not None:
            self._known.move_to_end((destination, allowed))
            return hop
        if self._settings.parent is not None:
            return self._parent(self._settings.parent, is_tunnel=is_tunnel)
        self._make_room()
        hop = Hop(destination, allowed, self._settings, self._make)
        hop.used_at = trio.current_time()
        self._known[destination, allowed] = hop
        return hop

    def allow(self, destination: Address, allowed: Clearance, ip: str) -> bool:
        """Return whether clients may keep a tunnel to `destination`, which is connected to `ip`."""
        is_checked = bool(ip) and self._settings.parent is None
        return not is_checked or allowed.takes_address(ip_address(ip), destination.port)

    def _parent(self, address: Address, *, is_tunnel: bool) -> Hop:
        """Return the parent proxy, with a pool of its own for CONNECT, whose responses differ."""
        hop = self._parents.get(is_tunnel)
        if hop is None:
            hop = self._parents[is_tunnel] = Hop(address, None, self._settings, self._make)
        return hop

    def _make_room(self) -> None:
        idle_since = trio.current_time() - FORGET_S
        while self._known:
            oldest = next(iter(self._known.values()))
            if len(self._known) < DESTINATIONS_MAX and oldest.used_at > idle_since:
                return
            self._known.popitem(last=False)
            oldest.pool.retire()

    def backends(self) -> Iterator[Backend]:
        """Yield the backends of all known hosts."""
        for hop in (*self._known.values(), *self._parents.values()):
            yield from hop.pool.backends.values()

    def forget(self) -> None:
        """Forget all hosts: connections in use continue, and idle ones are closed."""
        for hop in (*self._known.values(), *self._parents.values()):
            hop.pool.retire()
        self._known.clear()
        self._parents.clear()
