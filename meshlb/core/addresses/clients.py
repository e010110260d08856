"""Replicates the list of connections to a floating address, for use after a failover.

Suppose the machine that holds the address loses power. A client that only listens never notices
that its connection is lost, so the member that takes over has to notify it. Each holder therefore
reports which connections have opened and closed (`OwnClients`), and its peers keep the list
(`PeerClients`).

A connection is packed into a byte string: the floating address and port, and the client's address
and port, as in packets (12 bytes for IPv4). A report names the floating address only once, so its
packed clients are connections without that address (8 bytes for IPv4).

Spec: protocol/spec/addresses.md, A8 and A9, where a report is `[address, anew, come, gone]`.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import ip_address
from itertools import islice
from typing import Final, NamedTuple

from meshlb.model import NodeName
from meshlb.wire.limits import PAYLOAD_BYTES_MAX

CLIENTS_MAX: Final = 2**17
"""The most connections that a member reports, and that peers store per member and address.

After a failover, any further clients have to wait for their own timeouts.
"""

KEEP_UNHELD_S: Final = 900.0
"""How long the clients of an address that no member holds are remembered."""

KEEP_AFTER_TAKEOVER_S: Final = 60.0
"""How long the clients of an address are remembered once another member holds it.

The new holder notifies them, but it may fail while it does so.
"""

_CLIENT_BYTES: Final = {4: 8, 6: 20}
"""The size of a packed client (two ports and its address), by IP version."""

_CLIENTS_PER_PAYLOAD: Final = {
    version: (PAYLOAD_BYTES_MAX - 64) // size for version, size in _CLIENT_BYTES.items()
}
"""How many clients fit into a payload, with 64 bytes left for the address as text and the rest."""

_COMPACT_AFTER_BYTES: Final = 4_096
"""Reports are merged once their size exceeds both this and that of the last merged list."""

DELTAS_MAX: Final = 1_000
"""The most reports, per member and address, that are stored before they are merged into one."""


class ClientReportChanges(NamedTuple):
    """The packed connections that have opened and closed since the last report."""

    opened: Collection[bytes]
    closed: Collection[bytes]


class ClientReport(NamedTuple):
    """A member's report on its clients at one floating address."""

    address: str
    is_snapshot: bool
    """Whether this starts a list of all clients, which replaces earlier reports."""
    opened: bytes
    """The packed clients that have connected, concatenated."""
    closed: bytes
    """The clients that have disconnected, concatenated like those in `opened`."""


class OwnClients:
    """The connections to its floating addresses that this member has reported to its peers.

    To find the changes, scan all open connections in batches: call `begin_scan`, then `add_batch`
    for each batch, and then `end_scan`.
    """

    def __init__(self) -> None:
        self.reported: set[bytes] = set()
        self._unseen: set[bytes] = set()
        """The reported connections that the present scan has not found yet."""
        self._new: set[bytes] = set()

    def begin_scan(self) -> None:
        self._unseen = set(self.reported)
        self._new = set()

    def add_batch(self, connections: frozenset[bytes]) -> None:
        """Add a batch of open connections to the scan."""
        self._new |= connections - self.reported
        self._unseen -= connections

    def end_scan(self) -> ClientReportChanges:
        """End the scan; return the changes to report, which count as reported from now on."""
        closed = self._unseen
        self._unseen = set()
        self.reported -= closed
        opened = set(islice(self._new, max(0, CLIENTS_MAX - len(self.reported))))
        self._new = set()
        self.reported |= opened
        return ClientReportChanges(opened, closed)

    def forget(self, addresses: Iterable[str]) -> None:
        """Drop the connections to `addresses`, which this member no longer holds.

        They are not reported as closed, because the next holder still has to notify these clients.
        """
        for address in addresses:
            self.reported.difference_update(_connections_to(address, self.reported))


def build_reports(
    address: str, changes: ClientReportChanges, *, is_snapshot: bool = False
) -> list[ClientReport]:
    """Split the changes at one address into reports, each of which fits into a payload."""
    packed_address = ip_address(address).packed
    version = ip_address(address).version
    opened, closed = (
        [connection[len(packed_address) :] for connection in _connections_to(address, connections)]
        for connections in changes
    )

    reports = []
    clients_per_report = _CLIENTS_PER_PAYLOAD[version]
    # A snapshot is sent even if it is empty, because it replaces the earlier reports.
    while opened or closed or is_snapshot:
        added, opened = opened[:clients_per_report], opened[clients_per_report:]
        spare_count = clients_per_report - len(added)
        removed, closed = closed[:spare_count], closed[spare_count:]
        reports.append(ClientReport(address, is_snapshot, b"".join(added), b"".join(removed)))
        is_snapshot = False
    return reports


def _connections_to(address: str, connections: Iterable[bytes]) -> list[bytes]:
    packed_address = ip_address(address).packed
    connection_bytes = 2 * len(packed_address) + 4  # Two addresses and two ports.
    return [
        connection
        for connection in connections
        if len(connection) == connection_bytes and connection.startswith(packed_address)
    ]


class _ReportedClients:
    """The clients of one member at one address.

    To save memory they are stored as the reported byte strings, and merged only now and then.
    """

    __slots__ = (
        "_client_bytes",
        "_compacted_bytes",
        "_delta_bytes",
        "_deltas",
        "count",
        "expires_at",
    )

    def __init__(self, client_bytes: int) -> None:
        self._client_bytes = client_bytes
        self.expires_at = 0.0
        self.count = 0
        self._deltas: list[tuple[bytes, bytes]] = []
        """The (opened, closed) clients of each report, oldest first."""
        self._compacted_bytes = self._delta_bytes = 0

    def add(self, opened: bytes, closed: bytes) -> None:
        self._deltas.append((opened, closed))
        self._delta_bytes += len(opened) + len(closed)
        self.count += (len(opened) - len(closed)) // self._client_bytes
        has_grown = self._delta_bytes > max(self._compacted_bytes, _COMPACT_AFTER_BYTES)
        if has_grown or len(self._deltas) > DELTAS_MAX:
            self._compact()

    def _compact(self) -> None:
        current = b"".join(islice(self.clients(), CLIENTS_MAX))
        self._deltas = [(current, b"")]
        self._compacted_bytes = len(current)
        self._delta_bytes = 0
        self.count = len(current) // self._client_bytes

    def clients(self) -> set[bytes]:
        known: set[bytes] = set()
        for opened, closed in self._deltas:
            known.difference_update(_split(closed, self._client_bytes))
            known.update(_split(opened, self._client_bytes))
        return known


def _split(joined: bytes, size: int) -> list[bytes]:
    return [joined[start : start + size] for start in range(0, len(joined), size)]


class PeerClients:
    """The reported clients of other members, at addresses that this member could take over."""

    def __init__(self, addresses: Iterable[str]) -> None:
        self._client_bytes = {
            address: _CLIENT_BYTES[ip_address(address).version] for address in addresses
        }
        self._stored: dict[tuple[NodeName, str], _ReportedClients] = {}

    @property
    def count(self) -> int:
        """The number of clients; a connection reported twice may count twice for a while."""
        return sum(stored.count for stored in self._stored.values())

    def receive(self, sender: NodeName, report: ClientReport, now: float) -> None:
        """Store a member's report on its clients; ignore addresses not configured here.

        Raises:
            ValueError: the report is malformed, and has changed nothing.
        """
        address, is_snapshot, opened, closed = report
        client_bytes = self._client_bytes.get(address)
        if client_bytes is None:
            return
        if len(opened) % client_bytes or len(closed) % client_bytes:
            raise ValueError("the list of clients is truncated")
        if is_snapshot or (sender, address) not in self._stored:
            self._stored[sender, address] = _ReportedClients(client_bytes)
        stored = self._stored[sender, address]
        stored.expires_at = now + KEEP_UNHELD_S
        stored.add(opened, closed)

    def sweep(self, holders: Mapping[str, NodeName | None], now: float) -> None:
        """Forget clients that nobody will need; `holders` names the holder of each address."""
        for (name, address), stored in [*self._stored.items()]:
            holder = holders.get(address)
            if holder == name:
                stored.expires_at = now + KEEP_UNHELD_S
            elif holder is not None:
                stored.expires_at = min(stored.expires_at, now + KEEP_AFTER_TAKEOVER_S)
            if now >= stored.expires_at:
                del self._stored[name, address]

    def clients_at(self, address: str) -> set[bytes]:
        """Return the packed clients that other members have, or had, at `address`."""
        found: set[bytes] = set()
        for (_, stored_address), stored in self._stored.items():
            if stored_address == address:
                found |= stored.clients()
        return found

    def forget(self, address: str) -> None:
        """Forget the clients of an address, because they have been notified."""
        self._stored = {key: stored for key, stored in self._stored.items() if key[1] != address}
