"""Makes the clients of a floating address notice at once that their connections are lost.

When a machine dies, its idle clients get no reset, and wait for their own timeouts. So while this
member holds an address, it reports the clients connected there to members that could take it over.
When it takes an address over, it sends each former client a TCP "tickle" ACK, as CTDB does. The
client replies with an ACK, which this machine's kernel answers with a reset. The tickles are paced,
because each client reconnects at once.

Spec: protocol/spec/addresses.md, A8 and A9.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

import structlog
import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.addresses.clients import (
    ClientReport,
    ClientReportChanges,
    OwnClients,
    PeerClients,
    build_reports,
)
from meshlb.model import NodeName
from meshlb.net.addresses.tickles import Tickler
from meshlb.net.containment import keep_running, run_once
from meshlb.net.sockets.tcp_connections import connections_to
from meshlb.wire.topics import Topic

CLIENTS_TOPIC: Final = Topic("address-clients", ClientReport, in_lockdown=True)
"""The lists of clients; they pass even while stolen secrets are being replaced."""

CONNECTIONS_POLL_S: Final = 1.0
"""How often this member lists connections, as long as that is cheap."""

CPU_SHARE_MAX: Final = 0.01
"""The share of one core that listing connections may take. With tens of thousands of connections,
they are therefore listed less often. Clients that connect between the last listing and the death of
the machine notice only by their own timeouts.
"""

LISTING_PAUSE_S: Final = 0.002
"""The pause between two batches of a listing, in which other tasks run."""

TICKLE_DELAYS_S: Final = (0.0, 1.0, 4.0)
"""The pause before each round of tickles. There are several rounds, because neighbours may learn
late where the address is. A client answers only one such segment in half a second.
"""

TICKLE_BATCH_SIZE: Final = 50
TICKLE_BATCH_EVERY_S: Final = 0.02
"""The clients in a batch of tickles, and the pause between two batches. That notifies 2,500 clients
a second; more would reconnect faster than a node accepts them.
"""

_log = structlog.get_logger("meshlb.addresses")


class LostClients:
    """Notifies clients that lost their connections when an address moved.

    Attributes:
        notified_count: the number of clients notified; each is counted once, however often it was
            notified.
    """

    def __init__(
        self,
        mesh: Mesh,
        addresses: FloatingAddresses,
        ports: Callable[[], Collection[int]],
        *,
        connections: Callable[
            [Collection[IPv4Address | IPv6Address], Collection[int]], Iterator[frozenset[bytes]]
        ] = connections_to,
        tickler: Callable[[IPv4Address | IPv6Address], AbstractContextManager[Tickler]] = Tickler,
    ) -> None:
        """Store the dependencies; `run` starts to report this member's clients.

        Args:
            mesh: the mesh of this member.
            addresses: the floating addresses.
            ports: returns the ports on which this node listens.
            connections: lists this machine's connections to some addresses and ports, in batches.
            tickler: opens a socket that sends tickle ACKs from the given address.
        """
        self._mesh = mesh
        self._addresses = addresses
        self._connections_to = connections
        self._ports = ports
        self._open_tickler = tickler
        self._own_clients = OwnClients()
        """This machine's clients, and their changes from one listing to the next."""
        self._peer_clients = PeerClients(addresses.addresses)
        """The clients that other members have reported for their addresses."""
        self._informed_peers: dict[str, set[NodeName]] = {}
        """Maps each address held here to the members that have its client list and need only
        changes."""
        self._nursery: trio.Nursery | None = None
        self._tickle_scopes: dict[str, trio.CancelScope] = {}
        """The cancel scope of the task that notifies the former clients of each address."""
        self._pacing_lock = trio.Lock()
        """Makes the tasks of all addresses share one rate of tickles."""
        self._last_error = ""
        self.notified_count = 0
        addresses.on_taken.subscribe(self.on_address_taken)
        mesh.broadcasts.handle(CLIENTS_TOPIC, self._receive)
        mesh.best_effort.watch(opened=self.on_stream_opened)

    def _receive(self, sender: NodeName, report: ClientReport) -> None:
        self._peer_clients.receive(sender, report, trio.current_time())

    def on_stream_opened(self, peer: NodeName) -> None:
        """Send `peer` the full client lists in the next update, as it may have missed changes."""
        for informed in self._informed_peers.values():
            informed.discard(peer)

    @property
    def known_client_count(self) -> int:
        """The approximate number of other members' clients that this one could notify."""
        return self._peer_clients.count

    def on_address_taken(self, address: str) -> None:
        """Notify the clients of an address that this member has taken over."""
        self._informed_peers.pop(address, None)
        if address in self._tickle_scopes:
            # The address was lost and taken again, so start again with the current clients.
            self._tickle_scopes.pop(address).cancel()
        clients = self._peer_clients.clients_at(address)
        if clients and self._nursery is not None:
            self._nursery.start_soon(
                run_once, "floating addresses", self._tickle_repeatedly, address, clients
            )

    async def run(self) -> None:
        """List this machine's connections, and report changes to others, until cancelled."""
        if not self._addresses.addresses:
            return
        async with trio.open_nursery() as self._nursery:
            await keep_running("floating addresses", self._keep_listing)

    async def _keep_listing(self) -> None:
        while True:
            self._peer_clients.sweep(self._addresses.holders(), trio.current_time())
            cpu_s = await self._report_connections()
            await trio.sleep(max(CONNECTIONS_POLL_S, cpu_s / CPU_SHARE_MAX))

    def _held_addresses(self) -> list[str]:
        holders = self._addresses.holders()
        return [address for address, holder in holders.items() if holder == self._mesh.name]

    async def _report_connections(self) -> float:
        """Report changed connections to others; return the CPU time used to list them, in s."""
        held = self._held_addresses()
        lost_addresses = [address for address in self._informed_peers if address not in held]
        self._own_clients.forget(lost_addresses)
        for address in lost_addresses:
            del self._informed_peers[address]
        if not held:
            return 0.0

        self._own_clients.begin_scan()
        try:
            cpu_s = await self._list_connections(held, self._own_clients.add_batch)
        except OSError as error:
            self._warn_once(error)
            return 0.0
        changes = self._own_clients.end_scan()
        # Skip an address that has moved during the listing. Its connections are gone here, but
        # reporting that would make its next holder forget the clients that it has to notify.
        for address in set(held).intersection(self._held_addresses()):
            self._send_client_reports(address, changes)
        return cpu_s

    async def _list_connections(
        self, addresses: Iterable[str], on_batch: Callable[[frozenset[bytes]], None]
    ) -> float:
        """Pass the connections to `addresses` to `on_batch`; return the CPU time used, in seconds.

        Raises:
            OSError: the kernel does not list them.
        """
        cpu_s = 0.0
        cpu_at_start = time.thread_time()
        for batch in self._connections_to([*map(ip_address, addresses)], self._ports()):
            on_batch(batch)
            cpu_s += time.thread_time() - cpu_at_start
            await trio.sleep(LISTING_PAUSE_S)
            cpu_at_start = time.thread_time()
        return cpu_s + time.thread_time() - cpu_at_start

    def _warn_once(self, error: OSError) -> None:
        """Log `error`, unless it is the same as the previous one."""
        if str(error) != self._last_error:
            self._last_error = str(error)
            _log.warning(
                "cannot track or reset connections; clients of a failed node will notice only by a"
                " timeout",
                reason=self._last_error,
            )

    def _send_client_reports(self, address: str, changes: ClientReportChanges) -> None:
        """Report the clients of `address` to the members that could take it over.

        Members that already have the list get only the `changes`; the others get all clients.
        """
        candidates = {*self._addresses.peers_able_to_hold(address)}
        informed = self._informed_peers.get(address, set())
        self._informed_peers[address] = candidates

        change_pages = build_reports(address, changes)
        if change_pages:
            for name in candidates & informed:
                self._mesh.best_effort.post(CLIENTS_TOPIC, *change_pages, to=name)

        if candidates - informed:
            snapshot_pages = build_reports(
                address, ClientReportChanges(self._own_clients.reported, ()), is_snapshot=True
            )
            for name in candidates - informed:
                self._mesh.best_effort.post(CLIENTS_TOPIC, *snapshot_pages, to=name)

    async def _tickle_repeatedly(self, address: str, clients: set[bytes]) -> None:
        """Tickle the clients of the address's previous holder, in several rounds."""
        has_notified = False
        with trio.CancelScope() as self._tickle_scopes[address]:
            for attempt, pause_s in enumerate(TICKLE_DELAYS_S):
                await trio.sleep(pause_s)
                if address not in self._held_addresses():
                    return  # If the address comes back here, its clients are notified then.
                try:
                    # A client ignores a tickle whose sequence number happens to be plausible. So
                    # each attempt moves on by a third of the 32-bit range.
                    count = await self._tickle_once(
                        address, clients, sequence=attempt * 0x5555_5555
                    )
                except OSError as error:
                    self._warn_once(error)
                    continue
                if not has_notified:
                    has_notified = True
                    self.notified_count += count
                    _log.info(
                        "prompted the clients of a failed node's floating address to reconnect",
                        address=address,
                        clients=count,
                    )
            if has_notified:
                self._peer_clients.forget(address)

    async def _tickle_once(self, address: str, clients: set[bytes], *, sequence: int) -> int:
        """Tickle those `clients` that have no connection at this machine; return their number.

        Raises:
            OSError: the kernel does not list connections, or does not send packets.
        """
        local_connections = set[bytes]()
        ip = ip_address(address)
        await self._list_connections([address], local_connections.update)
        # A listed connection begins with the local IP address, which the items of `clients` lack.
        lost_clients = [
            *clients.difference([connection[len(ip.packed) :] for connection in local_connections])
        ]
        with self._open_tickler(ip) as tickler:
            for start in range(0, len(lost_clients), TICKLE_BATCH_SIZE):
                async with self._pacing_lock:
                    tickler.tickle(
                        lost_clients[start : start + TICKLE_BATCH_SIZE], sequence=sequence
                    )
                    await trio.sleep(TICKLE_BATCH_EVERY_S)
        return len(lost_clients)
