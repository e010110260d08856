"""Tracks all connections, UDP flows and tunnels of a process, and drains them.

Drains, moves of floating addresses, upgrades, rebalancing and changed access rules find their
clients here. A client is registered with its listener. If it becomes a tunnel (a WebSocket, say),
it moves to the process-wide `tunnels`, because a tunnel may outlive its listener.

A client that the C fast path serves alone has only a small handle in Python, a `NativeClient`.
`take_from_c` turns it into a full Python client. That is slow for thousands of clients, so many
methods avoid it, or work in batches: a few clients at a time, with other work in between.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, Protocol, TypeVar

import trio

from meshlb.core.affinity.address_pins import FORWARD
from meshlb.counters import ListenerCounters
from meshlb.native import c_struct
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.native_clients import NativeClient, take_from_c
from meshlb.net.reactor import ENDS_MAX, Reactor
from meshlb.net.scheduler import Stage
from meshlb.net.sockets.tcp import local_host
from meshlb.net.stream import ReactorStream
from meshlb.outcomes import Reason
from meshlb.tunnel.registry import Tunnels, tunnel_of
from meshlb.tunnel.tunnel import Tunnel
from meshlb.upstream.backend import Backend

_Subject = TypeVar("_Subject", bound=Abortable)
_Item = TypeVar("_Item")

SCANNED_MAX: Final = 128
"""How many clients are examined before other tasks may run: a few milliseconds at most."""


async def scan(items: Iterable[_Item], predicate: Callable[[_Item], object]) -> list[_Item]:
    """Return the items for which `predicate` is true.

    Other tasks run between the batches, so clients may come and go meanwhile.
    """
    found = []
    for number, item in enumerate(list(items), 1):
        if predicate(item):
            found.append(item)
        if number % SCANNED_MAX == 0:
            await trio.lowlevel.checkpoint()
    return found


class Client(Abortable, Protocol):
    """A connection or a UDP flow. It has to call `ListenerClients.forget` when it ends."""

    def drain(self) -> None:
        """End as soon as nothing is in progress."""

    def cut(self) -> None:
        """End now, whatever is in progress."""


@c_struct
class ListenerClients:
    """The clients of one listener; `len` and iteration leave out its tunnels.

    Attributes:
        name: the name of the listener.
        tunnels: the tunnels of all listeners.
        tunnels_open: how many of the `tunnels` belong to this listener.
        native: the connections or flows that the C code owns. Iterating over this object turns
            them into Python clients.
        are_flows: whether the clients are UDP flows.
        opening_plan: tells the C code how to begin a new connection; None: Python begins it.
        accept_credit: how many clients the C code may accept before the `Acceptor` checks the
            limits again. Code that adds a client in another way, or lowers a limit, sets it to 0.
        last_fd: the C code leaves new sockets with this or a higher descriptor to Python.
        accepted: how many clients the C code has accepted since `sum_up`.
        draining: each response is the last one of its connection, and no new flow begins.
        allows_first_request: while draining, a client that has sent no request yet may send one.
        parking: during an upgrade, connections that can move to the new process read no further
            request.
        keeps_logins: `draining` is due to an upgrade. Then neither it nor `parking` applies to a
            client that has authenticated its backend connection (NTLM, Negotiate).
    """

    native: Sequence[NativeClient]
    opening_plan: object
    accept_credit: int
    last_fd: int
    accepted: int
    tunnels_open: int
    draining: bool
    parking: bool

    __slots__ = (
        "_counters",
        "_dismisses_at",
        "_emptied",
        "_open",
        "_reactor",
        "_shows_native",
        "accept_credit",
        "accepted",
        "allows_first_request",
        "are_flows",
        "draining",
        "keeps_logins",
        "last_fd",
        "name",
        "native",
        "opening_plan",
        "parking",
        "tunnels",
        "tunnels_open",
    )

    def __init__(
        self, name: str, reactor: Reactor, counters: ListenerCounters, tunnels: Tunnels
    ) -> None:
        self.name = name
        self._reactor = reactor
        self._counters = counters
        self.tunnels = tunnels
        self.tunnels_open = 0
        self.draining = self.allows_first_request = self.parking = self.keeps_logins = False
        self.native = reactor.native_clients()
        self.opening_plan = None
        self._shows_native = False
        """Whether the last `sum_up` has included clients in C in the counters."""
        self.accept_credit = self.last_fd = self.accepted = 0
        self.are_flows = False
        self._dismisses_at = math.inf
        self._open: set[Client] = set()
        self._emptied = trio.Event()
        self._emptied.set()

    def __len__(self) -> int:
        """Return the number of connections or flows."""
        return len(self._open) + len(self.native)

    def __iter__(self) -> Iterator[Client]:
        """Iterate over the connections or flows that are open now; some may end meanwhile."""
        take_from_c(self.native)
        return iter(list(self._open))

    def without_idle_in_c(self) -> list[Client]:
        """Return the clients that may be using a backend, as Python objects.

        That is all of them, except idle HTTP connections in C, which get no Python object.
        """
        take_from_c([each for each in self.native if not getattr(each, "is_idle", False)])
        return list(self._open)

    @property
    def total(self) -> int:
        """The number of clients, including tunnels."""
        return len(self._open) + len(self.native) + self.tunnels_open

    @property
    def connections(self) -> list[ReactorStream]:
        """The clients that have a socket of their own, without tunnels."""
        return [client for client in self if isinstance(client, ReactorStream)]

    async def connections_at(self, hosts: Collection[str]) -> list[ReactorStream]:
        """Return the connections to these local IP addresses; the others stay in the C code."""

        def convert_if_matching(client: NativeClient) -> None:
            fd = getattr(client, "fd", None)  # A tunnel that is still connecting has no `fd`.
            if fd is None or local_host(fd) in hosts:
                client.to_python()

        if self.are_flows:
            return []
        await scan(self.native, convert_if_matching)  # Called only for its side effect.
        streams = [client for client in self._open if isinstance(client, ReactorStream)]
        # A connection may close between two batches, so check that it is still open.
        return await scan(
            streams, lambda stream: stream in self._open and local_host(stream.fd) in hosts
        )

    @property
    def descriptors(self) -> list[int]:
        """The sockets' descriptors, read without creating Python objects for clients in C."""
        return [each.fd for each in (*self._open, *self.native) if hasattr(each, "fd")]

    def enter(self, client: Client) -> None:
        """Add a new client."""
        if not self._open:
            self._emptied = trio.Event()
        self._open.add(client)
        self._counters.connections = len(self._open)

    def forget(self, client: Client) -> None:
        """Remove a client that has ended or has become a tunnel."""
        self._open.discard(client)
        self._counters.connections = len(self._open)
        if not self._open:
            self._emptied.set()

    def sum_up(self) -> None:
        """Add the clients in C to the counters, which an old listener of this name may share."""
        self._counters.accepted += self.accepted
        self.accepted = 0
        # Also correct the number once more after the last client in C has left.
        if self.native or self._shows_native:
            self._counters.connections = len(self)
            self._shows_native = bool(self.native)

    async def wait_empty(self) -> None:
        """Return when no client is left, apart from tunnels."""
        # Only Python clients set `_emptied`, so convert the others, a batch at a time.
        while self.native:
            take_from_c(list(islice(self.native, ENDS_MAX)))
            await trio.lowlevel.checkpoint()
        await self._emptied.wait()

    # Tunnels; see `TunnelHost`

    def tunnel_began(self) -> None:
        """Note that a tunnel of this listener has begun, or has come from another process."""
        self.tunnels_open += 1

    def tunnel_judged(self, reason: Reason, labels: str, times: int = 1, *, is_brief: bool) -> None:
        """Count the outcome of `times` tunnels; `is_brief`: the backend closed them at once."""
        self._counters.count(reason, labels, times=times)
        if is_brief and (key := f"{reason.label}/{labels}") in self._counters.outcomes:
            self._counters.brief_tunnels[key] += times

    def count_bytes(self, backend: Backend, up_bytes: int, down_bytes: int) -> None:
        """Count further bytes of a tunnel or a UDP flow."""
        # Destinations of forward proxies and removed backends get no metric series of their own,
        # because their number is unlimited.
        has_own_series = backend.pool != FORWARD and not backend.is_retired
        name = f"{backend.pool}/{backend.name}" if has_own_series else "/"
        self._counters.tunnel_bytes[f"upstream/{name}"] += up_bytes
        self._counters.tunnel_bytes[f"downstream/{name}"] += down_bytes

    def count_use(self, backend: Backend, figure: str, count: int) -> None:
        """Add to a backend's `active_s`, `websockets` or `dropped`, which rollouts watch."""
        if count and backend.pool != FORWARD and not backend.is_retired:
            self._counters.tunnel_use[f"{figure}/{backend.pool}/{backend.name}"] += count

    def tunnel_ended(self) -> None:
        """Note that a tunnel of this listener has ended or moved to another process."""
        self.tunnels_open -= 1

    # Upgrades

    def announce_upgrade(self) -> None:
        """Close each connection after its next response, because an upgrade has begun.

        A client that has authenticated its backend connection (NTLM, Negotiate) is exempt.
        """
        if not self.draining:
            self.close_after_response()
            self.keeps_logins = True

    def call_off_upgrade(self) -> None:
        """Undo `announce_upgrade`, unless a drain has begun."""
        if self.keeps_logins:
            self.keep_connections()

    def park(self) -> None:
        """Stop reading new requests on the connections that can move to another process."""
        self.parking = True
        for client in self.connections:
            client.park()

    def unpark(self) -> None:
        """Undo `park`."""
        self._reactor.update_time()
        self.parking = False
        for client in self.connections:
            client.unpark()

    # Draining

    def close_after_response(self) -> None:
        """Close each connection after its next response; new connections are still served."""
        self.draining = self.allows_first_request = True
        self.keeps_logins = False

    def keep_connections(self) -> None:
        """Undo `close_after_response`."""
        self.draining = self.allows_first_request = self.keeps_logins = False

    def drain(self, *, ask_s: float = 0.0) -> None:
        """End each client as soon as it has nothing in progress.

        For `ask_s`, idle clients may send one more request, whose response tells them that the
        connection ends: a client that is disconnected while it sends a request cannot know whether
        it was carried out.
        """
        self.close_after_response()
        self.sum_up()
        if ask_s > 0 and len(self):
            self._dismisses_at = self._reactor.now + ask_s
            self._reactor.schedule(self, self._dismisses_at)
        else:
            self._dismiss()

    def check_deadline(self, now: float) -> float | None:
        """End the grace period of `drain` if it is over; otherwise return when to check again."""
        if now < self._dismisses_at:
            return self._dismisses_at
        self._dismiss()
        return None

    def abort(self) -> None:
        """Do nothing if `check_deadline` fails: the clients are cut when the drain times out."""

    def _dismiss(self) -> None:
        """End the grace period, and tell each client to close once it has nothing in progress."""
        self.allows_first_request = False
        take_from_c(list(islice(self.native, ENDS_MAX)))  # Thousands at once would stall the node.
        if self.native:
            self._reactor.scheduler.enqueue(self._dismiss, Stage.BEGUN)
        else:
            self._reactor.in_turns(list(self._open), lambda client: client.drain())

    def cut(self) -> None:
        """End every connection or flow, whatever it is doing."""
        for client in self:
            client.cut()


class ClientRegister:
    """The clients of all listeners of one process.

    Attributes:
        tunnels: the clients that have become tunnels.
    """

    def __init__(
        self, reactor: Reactor, tunnels: Tunnels, listeners: Callable[[], Iterable[ListenerClients]]
    ) -> None:
        """Store the dependencies. `listeners` also returns the clients of removed listeners."""
        self._reactor = reactor
        self.tunnels = tunnels
        self._listeners = listeners

    @property
    def connections(self) -> list[ReactorStream]:
        """The connections that are open now, without tunnels."""
        return [client for listener in self._listeners() for client in listener.connections]

    def without_idle_in_c(self) -> list[Client]:
        """Return the connections and flows that may be using a backend."""
        return [client for listener in self._listeners() for client in listener.without_idle_in_c()]

    def busy_connections(self) -> list[Client]:
        """Like `without_idle_in_c`, but leave out UDP flows, which stay in the C code."""
        listeners = [listener for listener in self._listeners() if not listener.are_flows]
        return [client for listener in listeners for client in listener.without_idle_in_c()]

    def of_listener(
        self, name: str
    ) -> tuple[list[Client | NativeClient], list[Tunnel | NativeClient]]:
        """Return the clients and the tunnels of a listener, and of removed listeners of that name.

        Those that the C code owns may be returned as `NativeClient` handles; see `Tunnels.find`.
        """
        clients: list[Client | NativeClient] = []
        for listener in self._listeners():
            if listener.name == name:
                if listener.draining:
                    # A drain creates Python objects for all clients in C anyway.
                    clients += listener
                else:
                    clients += [*listener.without_idle_in_c(), *listener.native]
        return clients, self.tunnels.find(lambda params: params.host.name == name)

    # The clients at some IP addresses of this machine

    async def connections_at(self, hosts: Collection[str]) -> list[ReactorStream]:
        """Return the connections to these addresses; some may have closed meanwhile."""
        found = []
        for listener in list(self._listeners()):
            found += await listener.connections_at(hosts)
        return found

    async def tunnels_at(self, hosts: Collection[str], *, since: float = -math.inf) -> list[Tunnel]:
        """Return the tunnels at these local addresses that began at `since` or later."""
        # `find(bool)` returns all tunnels, and leaves those in C unconverted.
        recent = [tunnel for tunnel in self.tunnels.find(bool) if tunnel.began_at >= since]
        matching = await scan(recent, lambda tunnel: self.tunnels.local_host_of(tunnel) in hosts)
        # Convert only the matching tunnels to Python objects.
        tunnels: list[Tunnel | None] = []
        await self.in_turns(matching, lambda tunnel: tunnels.append(tunnel_of(tunnel)))
        return [tunnel for tunnel in tunnels if tunnel is not None]

    async def count_long_lived(self, age_s: float) -> Counter[str]:
        """Count all tunnels, and the requests at least `age_s` old, by local IP address."""
        self._reactor.update_time()
        cutoff = self._reactor.now - age_s
        counts = Counter[str]()

        def count_tunnel(tunnel: Tunnel | NativeClient) -> None:
            counts[self.tunnels.local_host_of(tunnel)] += 1

        def count_request(client: Client) -> None:
            if (
                isinstance(client, ReactorStream)
                and not client.closed
                and client.asked_before(cutoff)
            ):
                counts[local_host(client.fd)] += 1

        await scan(self.tunnels.find(bool), count_tunnel)  # `bool` selects all tunnels.
        await scan(self.busy_connections(), count_request)
        return counts

    async def in_turns(
        self, clients: Iterable[_Subject], action: Callable[[_Subject], None]
    ) -> None:
        """Call `action` with each client, in batches; abort a client for which it raises."""
        self._reactor.update_time()
        for number, client in enumerate(clients, 1):
            try:
                action(client)
            except Exception:
                abort_after_bug(client)
            if number % ENDS_MAX == 0:
                await trio.lowlevel.checkpoint()

    async def has_requests_for(self, age_s: float, hosts: Collection[str]) -> bool:
        """Return whether a request to these addresses has been in progress for `age_s`."""
        self._reactor.update_time()
        cutoff = self._reactor.now - age_s
        clients = await self.connections_at(hosts)
        return bool(
            await scan(clients, lambda client: not client.closed and client.asked_before(cutoff))
        )

    async def drain_at(self, hosts: Collection[str]) -> bool:
        """Drain the connections to these addresses, and return whether there were any."""
        clients = await self.connections_at(hosts)
        await self.in_turns(clients, lambda client: client.drain_for_move())
        return bool(clients)

    # The end of the process

    async def wait_empty(self) -> None:
        """Wait until the clients of each listener have left, and then until no tunnel is left."""
        for listener in self._listeners():
            await listener.wait_empty()
        await self.tunnels.wait_empty()

    async def cut_in_turns(self) -> None:
        """Like `cut`, but in batches, so that the node still answers peers and the admin API."""
        clients: list[Client | Tunnel] = [
            client for listener in self._listeners() for client in listener
        ]
        clients += self.tunnels
        await self.in_turns(clients, lambda client: client.cut())

    def cut(self) -> None:
        """End every connection, flow and tunnel."""
        for listener in self._listeners():
            listener.cut()
        self.tunnels.cut_all()
