"""Sends this node's whole stick table to the members that pull it, for example when they join.

A peer asks for one of two forms. A copy replaces the peer's own table, and is sent as batches of
records in the store's packed format (`TableRun`). Chunks have records that the peer merges one by
one. A peer gets one part in each round of the loop, and only while its send buffer has space, so
that it delays nobody. All times but stamps are table time, the clock by which pins expire.

Spec: protocol/spec/replication.md, "Pulls" and "Copies".
"""

import math
from typing import Final

from meshlb.cluster.pins.interfaces import LocalTable, TableStore
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import MS_PER_S, StampClock, record_from_pin
from meshlb.errors import StoreError
from meshlb.model import NodeName, SessionKey
from meshlb.store.pins.bulk import renumbered
from meshlb.store.pins.names import NameNumbers
from meshlb.wire.limits import PINS_PER_MESSAGE_MAX, RUN_NAMES_MAX
from meshlb.wire.messages import (
    Hash64,
    PackedEnds,
    PackedPins,
    PullChunk,
    PullRequest,
    RunName,
    TableRun,
)

PULLS_SERVED_MAX: Final = 64
"""The number of peers that are sent the table at the same time; a further one has to ask again."""

CHUNK_PAUSE_S: Final = 0.05
"""The least time between two full chunks to a peer that serves clients. Merging a chunk takes about
10 ms, so without a pause the peer's claims would wait for seconds behind the chunks on the stream.
"""

CHUNK_PAUSE_FACTOR: Final = 2
"""The pause after a chunk's acknowledgement, as a multiple of the time that the acknowledgement
took. So the transfer slows down if either node is busy, and leaves time for clients.
"""

CHUNK_PAUSE_S_MAX: Final = 3.0
"""The most time between two chunks, which is well below the puller's `PULL_STALL_S`."""


class ChunkSender:
    """Cuts this node's table into chunks, for a peer that has not asked for a copy."""

    def __init__(self, store: TableStore, request: int, *, is_paced: bool = False) -> None:
        self._store = store
        self._request = request
        self._after: SessionKey | None = None
        """The last key sent so far; None at the beginning."""
        self._is_paced = is_paced
        self._sent_at = -math.inf
        """When the latest full chunk of a paced transfer was sent."""
        self.due_at = -math.inf
        """The earliest time for the next chunk."""

    def next_part(self, *, stamp_ms: int, now: float) -> PullChunk:
        """Return the next chunk; the last one is empty. Only `CopySender` needs `stamp_ms`."""
        page = self._store.scan(self._after, PINS_PER_MESSAGE_MAX)
        if page:
            self._after = page[-1][0]
        if self._is_paced and len(page) == PINS_PER_MESSAGE_MAX:
            self._sent_at = now
            self.due_at = now + CHUNK_PAUSE_S_MAX
        records = tuple(record_from_pin(key, pin, now=now) for key, pin in page)
        return PullChunk(self._request, records, last=not page)

    def on_ack(self, now: float) -> None:
        """Shorten the pause, because the peer has probably merged the latest chunk.

        An acknowledgement that comes with a digest looks the same, and ends one pause early.
        """
        rested_at = now + CHUNK_PAUSE_FACTOR * (now - self._sent_at)
        self.due_at = min(self.due_at, max(rested_at, self._sent_at + CHUNK_PAUSE_S))


class CopySender:
    """Cuts this node's table into batches of packed records, for a peer that wants a copy."""

    due_at = -math.inf
    """A copy has no pauses, because its receiver serves no clients yet."""

    def __init__(self, store: TableStore, request: int) -> None:
        self._request = request
        self._store = store
        self._after: SessionKey | None = None
        """The last key sent so far; None at the beginning."""
        self._names = NameNumbers()
        """The numbers by which packed records refer to pools, backends and nodes. Each copy has its
        own numbering, as the store may reuse a number meanwhile.
        """
        self._names_sent = 0
        self._checksums_sent: int | None = 0
        """The number of buckets (key ranges) whose checksums were sent; None once the receiver has
        to compute the checksums itself.
        """

    def next_part(self, *, stamp_ms: int, now: float) -> TableRun:
        """Return the next batch; `stamp_ms` is the latest stamp that this node has seen or made.

        A stamp is the time at which a pin was made; the receiver's new pins need later ones.

        Records are read together with the checksums of the buckets that end with them, so that both
        match, whatever is written between two batches.

        Raises:
            StoreError: the records cannot be packed.
        """
        batch = self._store.pack_run(self._after)
        records = renumbered(batch.records, old=self._store.names, new=self._names)
        new_names = tuple(map(RunName, self._names.names_from(self._names_sent, RUN_NAMES_MAX)))
        now_ms = round(now * MS_PER_S)

        # A name has to arrive before or with the records that use it. If there may be more new
        # names than fit, send only names; the next call reads the same records again.
        if len(new_names) == RUN_NAMES_MAX:
            self._names_sent += len(new_names)
            no_records = PackedPins(b""), PackedEnds(b""), ()
            return TableRun(self._request, now_ms, stamp_ms, new_names, *no_records, last=False)

        self._names_sent += len(new_names)
        self._after = batch.last_key
        checksums = self._take_checksums_up_to(batch.complete_buckets)
        is_last = batch.last_key is None
        return TableRun(
            self._request, now_ms, stamp_ms, new_names, records, batch.ends, checksums, last=is_last
        )

    def _take_checksums_up_to(self, bucket: int | None) -> tuple[Hash64, ...]:
        """Return the checksums not sent yet of the buckets below `bucket`, and count them as sent.

        `bucket` is None if the batch ends inside a bucket. From then on no checksums are sent.
        """
        if bucket is None or self._checksums_sent is None:
            self._checksums_sent = None  # A bucket that spans two batches may change in between.
            return ()
        first_unsent = self._checksums_sent
        self._checksums_sent = bucket
        return tuple(map(self._store.buckets.checksum_of, range(first_unsent, bucket)))


class PullServer:
    """Sends this node's table to peers that have asked for it.

    Called within a round of the member's loop, once everything is committed.
    """

    def __init__(self, table: LocalTable, log: ReplicationLog, stamps: StampClock) -> None:
        self._log = log
        self._store = table.store
        self._streams = table.streams
        self._counters = table.counters
        self._stamps = stamps
        self.transfers: dict[NodeName, ChunkSender | CopySender] = {}
        """The peers that are being sent the table, each with the object that produces its parts."""
        self._chunks_only_peers: set[NodeName] = set()
        """The peers for which a copy could not be packed on the present stream."""
        self.due_at = math.inf
        """When the first pause of a transfer ends; infinity if there is none."""

    def on_stream_closed(self, peer: NodeName) -> None:
        """Stop sending the table to `peer`, as its stream has closed."""
        self.transfers.pop(peer, None)
        self._chunks_only_peers.discard(peer)
        if not self.transfers:  # `serve` is no longer called.
            self.due_at = math.inf

    def on_pull_request(
        self, peer: NodeName, request: PullRequest, *, is_peer_serving: bool = False
    ) -> None:
        """Start a transfer of the table to `peer`; `serve` sends its parts.

        `is_peer_serving` says whether `peer` already serves clients, and so gets chunks slowly.
        """
        if peer in self.transfers or len(self.transfers) < PULLS_SERVED_MAX:
            if request.packed and peer not in self._chunks_only_peers:
                self.transfers[peer] = CopySender(self._store, request.request)
            else:
                self.transfers[peer] = ChunkSender(
                    self._store, request.request, is_paced=is_peer_serving
                )
            self._counters.pulls_served += 1

    def on_ack(self, peer: NodeName, now: float) -> None:
        """Note that `peer` has sent a `DeltaAck`, for which a paced transfer waits."""
        if isinstance(sender := self.transfers.get(peer), ChunkSender):
            sender.on_ack(now)

    def serve(self, *, table_now: float) -> bool:
        """Send one part to each peer that is pulling the table, if its send buffer has space.

        Returns:
            True if there is more to send at once.
        """
        has_more = False
        self.due_at = math.inf
        for peer, sender in list(self.transfers.items()):
            if table_now < sender.due_at:
                self.due_at = min(self.due_at, sender.due_at)
            elif self._streams.accepts_more(peer):
                try:
                    part = sender.next_part(stamp_ms=self._stamps.last_ms, now=table_now)
                except StoreError:
                    # The peer's pull will time out, and its next pull gets chunks.
                    del self.transfers[peer]
                    self._chunks_only_peers.add(peer)
                    continue
                self._streams.send(peer, part)
                # Chunks have no acknowledgement of their own, but an empty delta gets one at once.
                if table_now < sender.due_at and (delta := self._log.ack_request(peer)):
                    self._counters.deltas_sent += 1
                    self._streams.send(peer, delta)
                if part.last:
                    del self.transfers[peer]
                has_more |= not part.last
        return has_more
