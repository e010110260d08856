"""Interfaces of the store and the streams, as the parts for pins use them.

In a node, `meshlb.store.LmdbPins` and `meshlb.cluster.transport.links.LinkStreams` implement them;
the simulator has its own.
"""

from collections.abc import Callable, Collection
from typing import Protocol

from meshlb.cluster.pins.last_contact import ContactStore
from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import Pin
from meshlb.core.pins.quota import PinQuota
from meshlb.core.pins.replica import PinStore
from meshlb.counters import MeshCounters
from meshlb.errors import NoQuorumError
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.bulk import PackedRun
from meshlb.store.pins.names import NameNumbers
from meshlb.wire.messages import Message, TableRun

OnClaimed = Callable[[Pin | NoQuorumError], None]


class Streams(Protocol):
    """The TCP connections to peers, as the replication of pins and of values uses them."""

    def peers(self) -> Collection[NodeName]:
        """Return all peers to which there is a stream."""
        ...

    def send(self, peer: NodeName, message: Message) -> None:
        """Queue a message on the stream to `peer`; drop it if there is none."""
        ...

    def accepts_more(self, peer: NodeName) -> bool:
        """Return whether the send buffer for `peer` has space for bulk messages, which can wait."""
        ...

    def flush(self) -> None:
        """Send all queued messages; none is sent before this call."""
        ...


class IncomingCopy(Protocol):
    """A copy of a peer's table that is being received, and is stored next to the table in use."""

    def add(self, run: TableRun, now: float) -> None:
        """Append a batch of packed records; raise WireError or StoreError if that fails."""
        ...

    def activate(self) -> None:
        """Replace the table in use with the copy; raise StoreError if that fails."""
        ...

    def abandon(self) -> None:
        """Discard the incomplete copy."""
        ...


class TableStore(PinStore, Protocol):
    """The store of a member, whose table can also be read and replaced in bulk."""

    def scan(self, after: SessionKey | None, limit: int) -> list[tuple[SessionKey, Pin]]:
        """Return at most `limit` records with keys above `after`, in order; none at the end."""
        ...

    @property
    def buckets(self) -> Buckets:
        """The checksums of the table's key ranges, which each `put` keeps up to date."""
        ...

    @property
    def quota(self) -> PinQuota:
        """The limit on the number of pins on disk, and the pins kept in memory because of it."""
        ...

    @property
    def contact(self) -> ContactStore:
        """The record of when this node was last in the majority."""
        ...

    def commit(self) -> None:
        """Make sure that all records put so far survive the process."""
        ...

    def pack_run(self, after: SessionKey | None) -> PackedRun:
        """Return the next batch of records with keys above `after`, packed for a table copy."""
        ...

    @property
    def names(self) -> NameNumbers:
        """The names that the numbers in packed records stand for."""
        ...

    def incoming(self) -> IncomingCopy:
        """Start to receive a copy of a peer's table; raise StoreError if there is no space."""
        ...

    @property
    def has_replaced(self) -> bool:
        """Whether the old table that a peer's copy has replaced still exists.

        It is kept until its records are merged into the copy, also across a restart.
        """
        ...

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        """Read the next `limit` records of the old table that a peer's copy has replaced.

        Returns:
            Those of the records that may add something to the copy, in the order of keys; and the
            key after which to continue, which is None at the end.
        """
        ...

    def drop_replaced(self) -> None:
        """Delete the old table that a peer's copy has replaced."""
        ...


@dataclass(frozen=True, slots=True)
class LocalTable:
    """This node's stick table, together with what is needed to replicate it to peers."""

    name: NodeName
    """The name of the node."""
    store: TableStore
    streams: Streams
    counters: MeshCounters
