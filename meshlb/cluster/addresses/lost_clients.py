"""Makes the clients of a floating address notice at once that their connections are lost.

When a machine dies, its idle clients get no reset, and wait for their own timeouts. So while this
member holds an address, it reports the clients connected there to members that could take it over.
When it takes one over, it sends each of its clients a TCP "tickle" ACK, whose reply the kernel
answers with a reset. This is paced, as each client reconnects at once.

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
    OthersClients,
    OwnClients,
    pages,
)
from meshlb.model import NodeName
from meshlb.net.addresses.tickles import Tickler
from meshlb.net.containment import keep_running, run_once
from meshlb.net.sockets.tcp_connections import connections_to
from meshlb.wire.topics import Topic

CLIENTS: Final = Topic("address-clients", ClientReport, in_lockdown=True)

CONNECTIONS_POLL_S: Final = 1.0
"""How often this member lists connections, as long as that is cheap."""

CPU_SHARE_MAX: Final = 0.01
"""The share of one core for listing connections: with tens of thousands of them it happens less
often. Clients that connect between the last listing and the death of the machine notice only by
their own timeouts."""

BREATH_S: Final = 0.002
"""The pause between two portions of a listing, in which other tasks run."""

TOLD_AFTER_S: Final = (0.0, 1.0, 4.0)
"""The pauses before clients are notified the first time and again: neighbours may learn late where
the address is, and a client answers only one such segment in half a second."""

PORTION: Final = 50
PORTION_EVERY_S: Final = 0.02
"""The pause between two portions, so that 2,500 clients are notified in a second; more would
reconnect faster than a node accepts them."""

_log = structlog.get_logger("meshlb.addresses")


class LostClients:
    """Notifies clients that lost their connections when an address moved.

    Attributes:
        told: the number of clients notified; each is counted once, however often it was notified.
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
        """Store the dependencies; `run` starts to exchange clients.

        Args:
            mesh: the mesh of this member.
            addresses: the floating addresses.
            ports: returns the ports on which this node listens.
            connections: lists this machine's connections to some addresses and ports, in portions.
            tickler: opens a sender of notifications from an address.
        """
        self._mesh = mesh
        self._addresses = addresses
        self._connections = connections
        self._ports = ports
        self._tickler = tickler
        self._own = OwnClients()
        self._others = OthersClients(addresses.addresses)
        self._informed: dict[str, set[NodeName]] = {}
        """Maps each address held here to the members that have its client list and need only
        changes."""
        self._nursery: trio.Nursery | None = None
        self._telling: dict[str, trio.CancelScope] = {}
        self._turn = trio.Lock()
        self._fault = ""
        self.told = 0
        addresses.on_taken = self.taken
        mesh.broadcasts.handle(CLIENTS, self._receive)
        mesh.best_effort.watch(opened=self.opened)

    def _receive(self, sender: NodeName, told: ClientReport) -> None:
        self._others.receive(sender, told, trio.current_time())

    def opened(self, peer: NodeName) -> None:
        """Send `peer` all clients again, as it may have missed some."""
        for informed in self._informed.values():
            informed.discard(peer)

    @property
    def known(self) -> int:
        """The approximate number of clients of other members that this one would notify."""
        return self._others.count

    def taken(self, address: str) -> None:
        """Notify the clients of an address that this member has taken over."""
        self._informed.pop(address, None)
        if address in self._telling:
            self._telling.pop(address).cancel()  # The address was lost in between.
        clients = self._others.at(address)
        if clients and self._nursery is not None:
            self._nursery.start_soon(
                run_once, "floating addresses", self._tell_clients, address, clients
            )

    async def run(self) -> None:
        """List this machine's connections, and report changes to others, until cancelled."""
        if not self._addresses.addresses:
            return
        async with trio.open_nursery() as self._nursery:
            await keep_running("floating addresses", self._keep_listing)

    async def _keep_listing(self) -> None:
        while True:
            self._others.sweep(self._addresses.holders(), trio.current_time())
            spent_s = await self._update()
            await trio.sleep(max(CONNECTIONS_POLL_S, spent_s / CPU_SHARE_MAX))

    def _held(self) -> list[str]:
        holders = self._addresses.holders()
        return [address for address, holder in holders.items() if holder == self._mesh.name]

    async def _update(self) -> float:
        """Report changed connections to others; return the CPU time used to list them, in s."""
        held = self._held()
        lost = [address for address in self._informed if address not in held]
        self._own.forget(lost)
        for address in lost:
            del self._informed[address]
        if not held:
            return 0.0
        self._own.begin()
        try:
            spent_s = await self._list(held, self._own.see)
        except OSError as error:
            self._complain(error)
            return 0.0
        changes = self._own.end()
        # The clients of an address that has just moved are gone here, but its next holder needs
        # them.
        for address in set(held).intersection(self._held()):
            self._tell_members(address, changes)
        return spent_s

    async def _list(
        self, addresses: Iterable[str], see: Callable[[frozenset[bytes]], None]
    ) -> float:
        """Pass all connections to some addresses to `see`; return the CPU time used, in seconds.

        Raises:
            OSError: the kernel does not list them.
        """
        spent_s = 0.0
        begun = time.thread_time()
        for portion in self._connections([*map(ip_address, addresses)], self._ports()):
            see(portion)
            spent_s += time.thread_time() - begun
            await trio.sleep(BREATH_S)
            begun = time.thread_time()
        return spent_s + time.thread_time() - begun

    def _complain(self, error: OSError) -> None:
        if str(error) != self._fault:
            self._fault = str(error)
            _log.warning(
                "cannot track or reset connections; clients of a failed node will notice only by a"
                " timeout",
                reason=self._fault,
            )

    def _tell_members(self, address: str, changes: ClientReportChanges) -> None:
        able = {*self._addresses.able(address)}
        informed = self._informed.get(address, set())
        self._informed[address] = able
        news = pages(address, changes)
        for name in able & informed if news else ():
            self._mesh.best_effort.post(CLIENTS, *news, to=name)
        if able - informed:
            everything = pages(
                address, ClientReportChanges(self._own.reported, ()), is_snapshot=True
            )
            for name in able - informed:
                self._mesh.best_effort.post(CLIENTS, *everything, to=name)

    async def _tell_clients(self, address: str, clients: set[bytes]) -> None:
        """Notify the clients that were connected to another machine."""
        is_told = False
        with trio.CancelScope() as self._telling[address]:
            for number, pause_s in enumerate(TOLD_AFTER_S):
                await trio.sleep(pause_s)
                if address not in self._held():
                    return  # If the address returns, they are notified then.
                try:
                    count = await self._tell_once(address, clients, sequence=number * 0x5555_5555)
                except OSError as error:
                    self._complain(error)
                    continue
                if not is_told:
                    is_told = True
                    self.told += count
                    _log.info(
                        "prompted the clients of a failed node's floating address to reconnect",
                        address=address,
                        clients=count,
                    )
            if is_told:
                self._others.forget(address)

    async def _tell_once(self, address: str, clients: set[bytes], *, sequence: int) -> int:
        """Notify all clients whose connections this machine does not have; return their number.

        Raises:
            OSError: the kernel does not list connections, or does not send packets.
        """
        here = set[bytes]()
        ip = ip_address(address)
        await self._list([address], here.update)
        lost = [*clients.difference([each[len(ip.packed) :] for each in here])]
        with self._tickler(ip) as tickler:
            for start in range(0, len(lost), PORTION):
                async with self._turn:
                    tickler.tickle(lost[start : start + PORTION], sequence=sequence)
                    await trio.sleep(PORTION_EVERY_S)
        return len(lost)
