"""Replicates the list of connections to a floating address, for use after a failover.

Suppose the machine that holds the address loses power. A client that only listens never notices
that its connection is lost, so the member that takes over has to notify it. Each holder therefore
reports which connections have opened and closed (`OwnClients`), and its peers keep the list
(`OthersClients`).

A *connection* is a byte string: the floating address and port, and the client's, as in packets (12
bytes for IPv4). A *client* is the same without the floating address.

Spec: protocol/spec/addresses.md, A8 and A9.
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

KEPT_S: Final = 900.0
"""How long the clients of an address that nobody has are remembered."""

TAKEN_S: Final = 60.0
"""How long the clients are remembered once another member has the address.

The new holder notifies them, but it may fail while it does so.
"""

_ENDS_BYTES: Final = {4: 8, 6: 20}
"""The size of a packed client (two ports and its address), by IP version."""

_CLIENTS_PER_PAYLOAD: Final = {
    version: (PAYLOAD_BYTES_MAX - 64) // size for version, size in _ENDS_BYTES.items()
}
"""How many clients fit into a payload, in addition to the address as text."""

_UNFOLDED_BYTES_MIN: Final = 4_096

CHANGES_MAX: Final = 1_000
"""The most reports, per member and address, that are stored before they are merged into one."""


class ClientReportChanges(NamedTuple):
    """The changes since the last report."""

    come: Collection[bytes]
    gone: Collection[bytes]


class ClientReport(NamedTuple):
    """A member's report on its clients at one address."""

    address: str
    is_anew: bool
    """Whether these are all clients, and earlier reports are void."""
    come: bytes
    gone: bytes
    """The clients that have gone, concatenated like those in `come`."""


class OwnClients:
    """The connections that this member has reported.

    To update them, go through all present connections in batches: call `begin`, `see` for each
    batch, and `end`.
    """

    def __init__(self) -> None:
        self.told: set[bytes] = set()
        self._unseen: set[bytes] = set()
        self._new: set[bytes] = set()

    def begin(self) -> None:
        self._unseen, self._new = set(self.told), set()

    def see(self, connections: frozenset[bytes]) -> None:
        """Add a batch of present connections."""
        self._new |= connections - self.told
        self._unseen -= connections

    def end(self) -> ClientReportChanges:
        """End the pass; return the changes to report, which are considered reported from now on."""
        gone, self._unseen = self._unseen, set()
        self.told -= gone
        come = set(islice(self._new, max(0, CLIENTS_MAX - len(self.told))))
        self._new = set()
        self.told |= come
        return ClientReportChanges(come, gone)

    def forget(self, addresses: Iterable[str]) -> None:
        """Drop the connections to `addresses`, which this member no longer has.

        This is not reported, because the others still need to know these clients.
        """
        for address in addresses:
            self.told.difference_update(_at(address, self.told))


def pages(address: str, changes: ClientReportChanges, *, anew: bool = False) -> list[ClientReport]:
    """Build the reports on a member's clients at one address, each of which fits a payload."""
    packed, version = ip_address(address).packed, ip_address(address).version
    come, gone = (
        [connection[len(packed) :] for connection in _at(address, some)] for some in changes
    )
    told = []
    size = _CLIENTS_PER_PAYLOAD[version]
    while come or gone or anew:
        first, come = come[:size], come[size:]
        room = size - len(first)
        others, gone = gone[:room], gone[room:]
        told.append(ClientReport(address, anew, b"".join(first), b"".join(others)))
        anew = False
    return told


def _at(address: str, connections: Iterable[bytes]) -> list[bytes]:
    packed = ip_address(address).packed
    size = 2 * len(packed) + 4
    return [each for each in connections if len(each) == size and each.startswith(packed)]


class _ReportedClients:
    """The clients of one member at one address, stored compactly as they were reported."""

    __slots__ = ("_said", "_size_bytes", "_unfolded_bytes", "_unit", "count", "until")

    def __init__(self, unit: int) -> None:
        self._unit, self.until, self.count = unit, 0.0, 0
        self._said: list[tuple[bytes, bytes]] = []
        self._size_bytes = self._unfolded_bytes = 0

    def add(self, come: bytes, gone: bytes) -> None:
        self._said.append((come, gone))
        self._unfolded_bytes += len(come) + len(gone)
        self.count += (len(come) - len(gone)) // self._unit
        has_grown = self._unfolded_bytes > max(self._size_bytes, _UNFOLDED_BYTES_MIN)
        if has_grown or len(self._said) > CHANGES_MAX:
            known = b"".join(islice(self.clients(), CLIENTS_MAX))
            self._said, self._size_bytes, self._unfolded_bytes = [(known, b"")], len(known), 0
            self.count = len(known) // self._unit

    def clients(self) -> set[bytes]:
        known: set[bytes] = set()
        for come, gone in self._said:
            known.difference_update(_cut(gone, self._unit))
            known.update(_cut(come, self._unit))
        return known


def _cut(joined: bytes, size: int) -> list[bytes]:
    return [joined[start : start + size] for start in range(0, len(joined), size)]


class OthersClients:
    """The reported clients of other members, at addresses that this member could take over."""

    def __init__(self, addresses: Iterable[str]) -> None:
        self._units = {address: _ENDS_BYTES[ip_address(address).version] for address in addresses}
        self._heard: dict[tuple[NodeName, str], _ReportedClients] = {}

    @property
    def count(self) -> int:
        """The number of clients; a connection reported twice may count twice for a while."""
        return sum(heard.count for heard in self._heard.values())

    def receive(self, sender: NodeName, told: ClientReport, now: float) -> None:
        """Store a member's report on its clients; ignore addresses not configured here.

        Raises:
            ValueError: the report is malformed, and has changed nothing.
        """
        address, anew, come, gone = told
        unit = self._units.get(address)
        if unit is None:
            return
        if len(come) % unit or len(gone) % unit:
            raise ValueError("the list of clients is truncated")
        if anew or (sender, address) not in self._heard:
            self._heard[sender, address] = _ReportedClients(unit)
        heard = self._heard[sender, address]
        heard.until = now + KEPT_S
        heard.add(come, gone)

    def sweep(self, holders: Mapping[str, NodeName | None], now: float) -> None:
        """Forget clients that nobody will need; `holders` names the holder of each address."""
        for (name, address), heard in [*self._heard.items()]:
            holder = holders.get(address)
            if holder == name:
                heard.until = now + KEPT_S
            elif holder is not None:
                heard.until = min(heard.until, now + TAKEN_S)
            if now >= heard.until:
                del self._heard[name, address]

    def at(self, address: str) -> set[bytes]:
        """Return the clients that others have, or had, at an address."""
        found: set[bytes] = set()
        for (_, place), heard in self._heard.items():
            if place == address:
                found |= heard.clients()
        return found

    def forget(self, address: str) -> None:
        """Forget the clients of an address, because they have been notified."""
        self._heard = {key: heard for key, heard in self._heard.items() if key[1] != address}
