"""Interfaces of the store and the streams, as used by all parts that replicate pins.

In a node, `meshlb.store.LmdbPins` and `meshlb.cluster.transport.links.LinkStreams` implement them;
in the simulator, a disk and a network in memory do.
"""

from collections.abc import Collection
from typing import Protocol

from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import Pin
from meshlb.core.pins.quota import PinQuota
from meshlb.core.pins.replica import PinStore
from meshlb.counters import MeshCounters
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.bulk import PackedRun
from meshlb.store.pins.names import NameNumbers
from meshlb.wire.messages import Message, TableRun


class Streams(Protocol):
    """The streams to peers, as pins and values see them."""

    def peers(self) -> Collection[NodeName]:
        """Return all peers to which there is a stream."""
        ...

    def send(self, peer: NodeName, message: Message) -> None:
        """Queue a message on the stream to `peer`; drop it if there is none."""
        ...

    def accepts_more(self, peer: NodeName) -> bool:
        """Return whether the stream to `peer` has room for messages that can wait."""
        ...

    def flush(self) -> None:
        """Send all queued messages; none is sent before this call."""
        ...


class IncomingCopy(Protocol):
    """An incoming copy of a peer's table, next to the table in use."""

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
        """The limit of pins on disk, and the pins beyond it."""
        ...

    def commit(self) -> None:
        """Make sure that all records put so far survive the process."""
        ...

    def pack_run(self, after: SessionKey | None) -> PackedRun:
        """Return the packed records after a key."""
        ...

    @property
    def names(self) -> NameNumbers:
        """The names that the numbers in packed records stand for."""
        ...

    def incoming(self) -> IncomingCopy:
        """Start a copy of a peer's table; raise StoreError if there is no room."""
        ...

    @property
    def has_replaced(self) -> bool:
        """Whether a table that a copy has replaced still exists, even from before this start."""
        ...

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        """Read the next `limit` records of the replaced table.

        Returns:
            Those that may add to the copy, in the order of keys; and the key after which to
            continue, None at the end.
        """
        ...

    def drop_replaced(self) -> None:
        """Drop the replaced table."""
        ...


@dataclass(frozen=True, slots=True)
class LocalTable:
    """The table of a node, and its connection to those of other nodes."""

    name: NodeName
    """The name of the node."""
    store: TableStore
    streams: Streams
    counters: MeshCounters
