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
from typing import Final, Protocol

import trio

from meshlb.core.affinity.pins.address_pins import FORWARD_POOL
from meshlb.counters import ListenerCounters
from meshlb.native import c_struct
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.native_clients import NativeClient, take_from_c
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX, Reactor
from meshlb.net.scheduler import Stage
from meshlb.net.sockets.tcp import local_host
from meshlb.net.stream import ReactorStream
from meshlb.outcomes import Reason
from meshlb.tunnel.registry import Tunnels, as_python_tunnel
from meshlb.tunnel.tunnel import Tunnel
from meshlb.upstream.backend import Backend

CUT_LINGER_S: Final = 0.2
"""How long the clients of cut requests may take to read their responses, if the process or their
address is about to leave. It is short because new clients wait for that address meanwhile."""

CUT_LINGER_POLL_S: Final = 0.01
"""How often to check whether those clients have disconnected."""

FILTER_BATCH_MAX: Final = 128
"""How many clients are examined before other tasks may run: a few milliseconds at most."""


async def wait_until_closed(connections: Iterable[ReactorStream], *, timeout_s: float) -> None:
    """Wait until these lingering connections have closed, or for `timeout_s`."""
    with trio.move_on_after(timeout_s):
        for connection in connections:
            while not connection.closed:  # noqa: ASYNC110 - a connection has no event for it
                await trio.sleep(CUT_LINGER_POLL_S)


async def filter_in_batches[Item](
    items: Iterable[Item], predicate: Callable[[Item], object]
) -> list[Item]:
    """Return the items for which `predicate` is true.

    Other tasks run between the batches, so clients may come and go meanwhile.
    """
    found = []
    for number, item in enumerate(list(items), 1):
        if predicate(item):
            found.append(item)
        if number % FILTER_BATCH_MAX == 0:
            await trio.lowlevel.checkpoint()
    return found


class Client(Abortable, Protocol):
    """A connection or a UDP flow. It has to call `ListenerClients.unregister` when it ends."""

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
        exempts_logins: `draining` is due to an upgrade. Then neither it nor `parking` applies to a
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
        "_emptied",
        "_grace_ends_at",
        "_has_counted_native",
        "_open",
        "_reactor",
        "accept_credit",
        "accepted",
        "allows_first_request",
        "are_flows",
        "draining",
        "exempts_logins",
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
        self.draining = self.allows_first_request = self.parking = self.exempts_logins = False
        self.native = reactor.native_clients()
        self.opening_plan = None
        self._has_counted_native = False
        """Whether the last `sum_up` has included clients in C in the counters."""
        self.accept_credit = self.last_fd = self.accepted = 0
        self.are_flows = False
        self._grace_ends_at = math.inf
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

    def busy_clients(self) -> list[Client]:
        """Return the clients that may be using a backend, as Python objects.

        That is all of them, except idle HTTP connections in C, which get no Python object.
        """
        take_from_c([each for each in self.native if not getattr(each, "is_idle", False)])
        return list(self._open)

    def busy_clients_from(self, is_wanted: Callable[[bytes], bool]) -> list[Client]:
        """Like `busy_clients`, but leave out the HTTP connections from unwanted IP addresses."""

        def is_selected(client: object, attribute: str) -> bool:
            address = getattr(client, attribute, None)  # Only HTTP connections have it.
            return not isinstance(address, bytes) or is_wanted(address)

        busy = [each for each in self.native if not getattr(each, "is_idle", False)]
        take_from_c([each for each in busy if is_selected(each, "peer_ip")])
        return [each for each in self._open if is_selected(each, "client")]

    @property
    def total(self) -> int:
        """The number of clients, including tunnels."""
        return len(self._open) + len(self.native) + self.tunnels_open

    @property
    def connections(self) -> list[ReactorStream]:
        """The clients that have a socket of their own, without tunnels."""
        return [client for client in self if isinstance(client, ReactorStream)]

    async def connections_at(self, local_ips: Collection[str]) -> list[ReactorStream]:
        """Return the connections to these local IP addresses; the others stay in the C code."""

        def convert_if_matching(client: NativeClient) -> None:
            fd = getattr(client, "fd", None)  # A tunnel that is still connecting has no `fd`.
            if fd is None or local_host(fd) in local_ips:
                client.to_python()

        if self.are_flows:
            return []
        await filter_in_batches(self.native, convert_if_matching)  # Only the side effect matters.
        streams = [client for client in self._open if isinstance(client, ReactorStream)]
        # A connection may close between two batches, so check that it is still open.
        return await filter_in_batches(
            streams, lambda stream: stream in self._open and local_host(stream.fd) in local_ips
        )

    @property
    def descriptors(self) -> list[int]:
        """The sockets' descriptors, read without creating Python objects for clients in C."""
        return [each.fd for each in (*self._open, *self.native) if hasattr(each, "fd")]

    def register(self, client: Client) -> None:
        """Add a new client."""
        if not self._open:
            self._emptied = trio.Event()
        self._open.add(client)
        self._counters.connections = len(self._open)

    def unregister(self, client: Client) -> None:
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
        if self.native or self._has_counted_native:
            self._counters.connections = len(self)
            self._has_counted_native = bool(self.native)

    async def wait_empty(self) -> None:
        """Return when no client is left, apart from tunnels."""
        # Only Python clients set `_emptied`, so convert the others, a batch at a time.
        while self.native:
            take_from_c(list(islice(self.native, HANG_UPS_PER_BATCH_MAX)))
            await trio.lowlevel.checkpoint()
        await self._emptied.wait()

    # Tunnels, which report to their listener through these methods

    def tunnel_began(self) -> None:
        """Note that a tunnel of this listener has begun, or has come from another process."""
        self.tunnels_open += 1

    def count_tunnel_outcome(
        self, reason: Reason, labels: str, times: int = 1, *, is_brief: bool
    ) -> None:
        """Count the outcome of `times` tunnels; `is_brief`: the backend closed after its reply."""
        self._counters.count(reason, labels, times=times)
        if is_brief and (key := f"{reason.label}/{labels}") in self._counters.outcomes:
            self._counters.brief_tunnels[key] += times

    def count_bytes(self, backend: Backend, up_bytes: int, down_bytes: int) -> None:
        """Count further bytes of a tunnel or a UDP flow."""
        # Destinations of forward proxies and removed backends get no metric series of their own,
        # because their number is unlimited.
        has_own_series = backend.pool != FORWARD_POOL and not backend.is_retired
        name = f"{backend.pool}/{backend.name}" if has_own_series else "/"
        self._counters.tunnel_bytes[f"upstream/{name}"] += up_bytes
        self._counters.tunnel_bytes[f"downstream/{name}"] += down_bytes

    def count_use(self, backend: Backend, figure: str, count: int) -> None:
        """Add to one `figure` of a backend, which rollouts watch.

        The figures are `active_s`, `websockets` and `dropped`.
        """
        if count and backend.pool != FORWARD_POOL and not backend.is_retired:
            self._counters.tunnel_use[f"{figure}/{backend.pool}/{backend.name}"] += count

    def tunnel_ended(self) -> None:
        """Note that a tunnel of this listener has ended or moved to another process."""
        self.tunnels_open -= 1

    # Upgrades

    def begin_upgrade(self) -> None:
        """Close each connection after its next response, because an upgrade has begun.

        A client that has authenticated its backend connection (NTLM, Negotiate) is exempt.
        """
        if not self.draining:
            self.close_after_response()
            self.exempts_logins = True

    def cancel_upgrade(self) -> None:
        """Undo `begin_upgrade`, unless a drain has begun."""
        if self.exempts_logins:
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
        self.exempts_logins = False

    def keep_connections(self) -> None:
        """Undo `close_after_response`."""
        self.draining = self.allows_first_request = self.exempts_logins = False

    def drain(self, *, grace_s: float = 0.0) -> None:
        """End each client as soon as it has nothing in progress.

        For `grace_s`, idle clients may send one more request, whose response tells them that the
        connection ends: a client that is disconnected while it sends a request cannot know whether
        it was carried out.
        """
        self.close_after_response()
        self.sum_up()
        if grace_s > 0 and len(self):
            self._grace_ends_at = self._reactor.now + grace_s
            self._reactor.schedule(self, self._grace_ends_at)
        else:
            self._drain_each_client()

    def check_deadline(self, now: float) -> float | None:
        """End the grace period of `drain` if it is over; otherwise return when to check again."""
        if now < self._grace_ends_at:
            return self._grace_ends_at
        self._drain_each_client()
        return None

    def abort(self) -> None:
        """Do nothing if `check_deadline` fails: the clients are cut when the drain times out."""

    def _drain_each_client(self) -> None:
        """End the grace period, and tell each client to close once it has nothing in progress."""
        self.allows_first_request = False
        # Converting thousands at once would stall the node.
        take_from_c(list(islice(self.native, HANG_UPS_PER_BATCH_MAX)))
        if self.native:
            self._reactor.scheduler.enqueue(self._drain_each_client, Stage.IN_PROGRESS)
        else:
            self._reactor.for_each_in_batches(list(self._open), lambda client: client.drain())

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
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        clients_by_listener: Callable[[], Iterable[ListenerClients]],
    ) -> None:
        """Store the dependencies.

        `clients_by_listener` also returns the clients of removed listeners.
        """
        self._reactor = reactor
        self.tunnels = tunnels
        self._clients_by_listener = clients_by_listener

    @property
    def connections(self) -> list[ReactorStream]:
        """The connections that are open now, without tunnels."""
        return [
            client for listener in self._clients_by_listener() for client in listener.connections
        ]

    def busy_clients(self) -> list[Client]:
        """Return the connections and flows that may be using a backend."""
        return [
            client for listener in self._clients_by_listener() for client in listener.busy_clients()
        ]

    def busy_connections(self) -> list[Client]:
        """Like `busy_clients`, but leave out UDP flows, which stay in the C code."""
        listeners = [listener for listener in self._clients_by_listener() if not listener.are_flows]
        return [client for listener in listeners for client in listener.busy_clients()]

    def of_listener(
        self, name: str
    ) -> tuple[list[Client | NativeClient], list[Tunnel | NativeClient]]:
        """Return the clients and the tunnels of a listener, and of removed listeners of that name.

        Those that the C code owns may be returned as `NativeClient` handles.
        """
        clients: list[Client | NativeClient] = []
        for listener in self._clients_by_listener():
            if listener.name == name:
                if listener.draining:
                    # A drain creates Python objects for all clients in C anyway.
                    clients += listener
                else:
                    # `busy_clients` runs first, and leaves only the idle connections in `native`.
                    clients += [*listener.busy_clients(), *listener.native]
        return clients, self.tunnels.matching_unconverted(
            lambda params: params.listener.name == name
        )

    # The clients at some IP addresses of this machine

    async def connections_at(self, local_ips: Collection[str]) -> list[ReactorStream]:
        """Return the connections to these addresses; some may have closed meanwhile."""
        found = []
        for listener in list(self._clients_by_listener()):
            found += await listener.connections_at(local_ips)
        return found

    async def tunnels_at(
        self, local_ips: Collection[str], *, since: float = -math.inf
    ) -> list[Tunnel]:
        """Return the tunnels at these local addresses that began at `since` or later."""
        # `matching_unconverted(bool)` returns all tunnels, and leaves those in C unconverted.
        recent = [
            tunnel for tunnel in self.tunnels.matching_unconverted(bool) if tunnel.began_at >= since
        ]
        matching = await filter_in_batches(
            recent, lambda tunnel: self.tunnels.local_host_of(tunnel) in local_ips
        )
        # Convert only the matching tunnels to Python objects.
        tunnels: list[Tunnel | None] = []
        await self.for_each_in_batches(
            matching, lambda tunnel: tunnels.append(as_python_tunnel(tunnel))
        )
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
                and client.has_request_begun_by(cutoff)
            ):
                counts[local_host(client.fd)] += 1

        # `bool` selects all tunnels.
        await filter_in_batches(self.tunnels.matching_unconverted(bool), count_tunnel)
        await filter_in_batches(self.busy_connections(), count_request)
        return counts

    async def for_each_in_batches[AbortableT: Abortable](
        self, clients: Iterable[AbortableT], action: Callable[[AbortableT], None]
    ) -> None:
        """Call `action` with each client, in batches; abort a client for which it raises."""
        self._reactor.update_time()
        for number, client in enumerate(clients, 1):
            try:
                action(client)
            except Exception:
                abort_after_bug(client)
            if number % HANG_UPS_PER_BATCH_MAX == 0:
                await trio.lowlevel.checkpoint()

    async def has_request_older_than(self, age_s: float, local_ips: Collection[str]) -> bool:
        """Return whether a request to these addresses has been in progress for `age_s`."""
        self._reactor.update_time()
        cutoff = self._reactor.now - age_s
        clients = await self.connections_at(local_ips)
        return bool(
            await filter_in_batches(
                clients, lambda client: not client.closed and client.has_request_begun_by(cutoff)
            )
        )

    async def drain_at(self, local_ips: Collection[str]) -> bool:
        """Drain the connections to these addresses, and return whether there were any."""
        clients = await self.connections_at(local_ips)
        await self.for_each_in_batches(clients, lambda client: client.drain_for_address_move())
        return bool(clients)

    # The end of the process

    async def wait_empty(self) -> None:
        """Wait until the clients of each listener have left, and then until no tunnel is left."""
        for listener in self._clients_by_listener():
            await listener.wait_empty()
        await self.tunnels.wait_empty()

    async def cut_in_batches(self, *, linger_s: float) -> None:
        """Cut all clients in batches, so that the node still answers peers and the admin API.

        Then wait up to `linger_s` for the connections that linger. `cut` closes those that remain.
        """
        connections: list[ReactorStream] = []
        others: list[Client | Tunnel] = []
        for listener in self._clients_by_listener():
            for client in listener:
                if isinstance(client, ReactorStream):
                    connections.append(client)
                else:
                    others.append(client)
        others += self.tunnels
        # A worker is killed if this takes too long, so those that most need a response come first.
        later: list[ReactorStream] = []

        def cut_if_urgent(client: ReactorStream) -> None:
            if client.may_owe_response():
                client.cut_and_linger()
            else:
                later.append(client)

        await self.for_each_in_batches(connections, cut_if_urgent)
        await self.for_each_in_batches(later, lambda client: client.cut_and_linger())
        await self.for_each_in_batches(others, lambda client: client.cut())
        await wait_until_closed(connections, timeout_s=linger_s)

    def cut(self) -> None:
        """End every connection, flow and tunnel."""
        for listener in self._clients_by_listener():
            listener.cut()
        self.tunnels.cut_all()
