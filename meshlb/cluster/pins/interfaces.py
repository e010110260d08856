"""Interfaces of the store and the streams, as the parts for pins use them.

In a node, `meshlb.store.LmdbPins` and `meshlb.cluster.transport.links.LinkStreams` implement them;
the simulator has its own.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import field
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


class QuietListener(Protocol):
    """Takes what arrives on the quiet streams of peers; `DirectPins` implements this."""

    def on_frames(self, peer: NodeName, frames: list[bytes]) -> None:
        """Keep the plaintext of these frames."""

    def on_quiet_stream_ended(self, peer: NodeName) -> None:
        """Note that no more frames will come from `peer`."""


class QuietStreams:
    """Second connections to some peers, the mirrors, whose kernels take bytes without waking them.

    This base class has no such streams, like a node without a cluster.

    Attributes:
        is_open: whether there are mirrors, and the streams to all of them are open.
    """

    is_open = False

    def listen(self, listener: QuietListener) -> None:
        """Pass what arrives to `listener`."""

    def open_to(self, mirrors: Collection[NodeName]) -> None:
        """Keep streams to exactly these peers, and dial the missing ones in the background."""

    def abandon(self) -> None:
        """Close the streams to the mirrors, one of which has stalled, and pause before dialling."""

    def send(self, frame: bytes) -> None:
        """Write to all mirrors at once. A stream that does not take the whole frame is closed."""

    def position(self) -> object:
        """Return how far the streams have been written, for `is_delivered`."""
        return None

    def is_delivered(self, position: object) -> bool:
        """Return whether the kernels of all mirrors have acknowledged everything to `position`."""
        return False

    def read(self, peer: NodeName) -> None:
        """Pass the listener whatever waits in the quiet stream from `peer`."""

    def read_all(self) -> None:
        """Pass the listener whatever waits in any quiet stream."""

    def read_late_messages(self) -> None:
        """Read the usual streams now, if this process has paused or fallen behind its events."""

    def does_machine_answer(self, peer: NodeName) -> bool:
        """Return whether the kernel of `peer` acknowledges what is sent on its usual stream."""
        return False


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

    @property
    def unlogged(self) -> Mapping[SessionKey, Pin]:
        """The pins that `get` returns, but that are in no checksum or scan until a `put`."""
        ...

    def add_unlogged(self, pins: Mapping[SessionKey, Pin], frame: bytes) -> bool:
        """Add unlogged pins of keys without a record, so that they survive the process.

        `frame` has them as a message. Return False, and add nothing, if the disk cannot take them.
        """
        ...

    def borrow(self, key: SessionKey, pin: Pin) -> None:
        """Add a peer's unlogged pin, of a key without a record, in memory only."""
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
    quiet_streams: QuietStreams = field(default_factory=QuietStreams)
