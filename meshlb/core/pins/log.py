"""Replication logs: the pins that this node announces, and how far each member has read.

Each node numbers the pins that it announces, and sends them to its peers in batches (`Delta`).
Suppose a peer reconnects after entry 40 of 45: it gets 41 to 45, and need not pull a copy of the
whole table. The node that writes a log is its origin. Each process begins a new log, which is
identified by its boot id, a random number.

`ReplicationLog` is this node's log. A pin that changes again before a peer has read it is sent
once: its older entry is dropped. The log is bounded. A peer that falls behind its oldest entry sees
a gap in the next delta and pulls the table; no other peer waits for it. An entry keeps absolute
times, which become durations when a delta is built.

`LogPositions` has one position per peer: how far this node has merged that peer's log.

`VersionVector` has the positions that the peers report. They may have read more of a log than this
node when its origin goes away. If this node has no stream to an origin, and a peer stays ahead on
that origin's log for `ORIGIN_LAG_S`, then the peer holds pins that this node lacks. Once the two
tables have been compared, this node has everything that the peer had read before.

Spec: protocol/spec/replication.md, "Logs" and "Digests".
"""

import math
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import Pin, record_from_pin
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Delta, DeltaAck, PinRecord, Position

LOG_ENTRIES_MAX = 65_536
"""The most entries that the log holds: 13 s at 5,000 pins/s. A peer that is further behind when it
joins or reconnects has to pull (copy) the whole table.
"""

RETENTION_PERIOD_S = 300.0
"""The period by which entries age. The entry of an unexpired pin is kept for disconnected peers for
one to two such periods.
"""

SHORT_LOG_ENTRIES = 1_024
"""A log that has never had more entries than this is not trimmed, which spares peers a pull."""

ACKED_ENTRIES_MAX = 4_096
"""How many entries are kept once all peers have acknowledged them, unless a stream has closed
lately. Only a newly started peer could read them, and that peer can pull the table instead.
"""

SPAN_PER_ENTRY_MAX = 4
"""The log spans at most this many times `LOG_ENTRIES_MAX` sequence numbers. That bounds the holes
that superseded entries leave.
"""

DELTA_PINS_MAX = 200
"""The largest number of pins in one delta."""

DELTA_SPAN_MAX = 4_096
"""The most sequence numbers that one delta covers, which bounds the walk over dropped entries."""


@dataclass(slots=True)
class _Reader:
    """The position of a peer in this node's log."""

    sent_seq: int
    """The last entry that was sent to the peer."""
    acked_seq: int
    """The last entry that the peer has acknowledged."""


class ReplicationLog:
    """The pins that this process has announced, and the position of each peer among them.

    Sequence numbers begin at 1 with each start, so a peer at position 0 has read nothing.
    """

    def __init__(self, boot_id: BootId) -> None:
        self.boot_id = boot_id
        self._entries: dict[int, tuple[SessionKey, Pin]] = {}
        self._seq_by_key: dict[SessionKey, int] = {}
        self.last_seq = 0
        """The number of the latest entry."""
        self._trimmed_seq = 0
        """The entries up to this number have been dropped."""
        self._old_seq = self._period_start_seq = 0
        """The values of `last_seq` at the start of the previous and of the current period of
        `RETENTION_PERIOD_S`. So the entries up to `_old_seq` are at least one period old."""
        self._period_ends_at = -math.inf
        """When the current period ends."""
        self._periods_to_wait = 0
        """For how many more periods a disconnected peer is expected back."""
        self._acked_by_disconnected: dict[NodeName, int] = {}
        """The last sequence number that each recently disconnected peer had acknowledged."""
        self._wants_acks = False
        """Whether deltas ask for a prompt acknowledgement, as when this node is about to leave."""
        self._readers: dict[NodeName, _Reader] = {}
        self._cached_delta: Delta | None = None
        """The delta that was built last, for the next peer at the same position."""
        self._cached_delta_key = (0, 0, 0.0)
        """The cache key of `_cached_delta`: (its `after_seq`, the log's `last_seq`, the time)."""

    def __len__(self) -> int:
        """Return the number of entries held, which never exceeds `LOG_ENTRIES_MAX`."""
        return len(self._entries)

    def append(self, key: SessionKey, pin: Pin) -> int:
        """Add an entry, which replaces an older one of the same key, and return its number."""
        superseded_seq = self._seq_by_key.pop(key, 0)
        if superseded_seq:
            del self._entries[superseded_seq]
        self.last_seq += 1
        self._entries[self.last_seq] = (key, pin)
        self._seq_by_key[key] = self.last_seq

        span_max = SPAN_PER_ENTRY_MAX * LOG_ENTRIES_MAX
        while len(self._entries) > LOG_ENTRIES_MAX or self.last_seq - self._trimmed_seq > span_max:
            self._trim_next()
        return self.last_seq

    def trim(self, now: float) -> bool:
        """Drop the first entries while they are old or expired, and all connected peers have them.

        The last entry stays, because its delta shows a peer that it has a gap.

        Returns:
            Whether more may be left to drop: one call covers at most `DELTA_SPAN_MAX` numbers.
        """
        if now >= self._period_ends_at:  # A new period begins.
            self._old_seq = self._period_start_seq
            self._period_start_seq = self.last_seq
            self._period_ends_at = now + RETENTION_PERIOD_S
            self._periods_to_wait = max(0, self._periods_to_wait - 1)
            if not self._periods_to_wait:
                self._acked_by_disconnected.clear()
        if self.last_seq <= SHORT_LOG_ENTRIES:
            return False

        entries_before = len(self._entries)
        stop_seq = self._trimmed_seq + DELTA_SPAN_MAX
        upto_seq = min(
            stop_seq, self.last_seq - 1, *(reader.acked_seq for reader in self._readers.values())
        )
        # While no disconnected peer is expected back, all but the latest entries count as old.
        surplus_seq = 0 if self._periods_to_wait else self.last_seq - ACKED_ENTRIES_MAX
        old_seq = max(self._old_seq, surplus_seq)
        for seq in range(self._trimmed_seq + 1, upto_seq + 1):
            entry = self._entries.get(seq)
            if entry is not None and seq > old_seq and entry[1].expires_at > now:
                break  # The entry is recent, and its pin has not expired.
            self._trim_next()

        if len(self._entries) < min(entries_before, SHORT_LOG_ENTRIES):
            # A dict frees its memory only when it is copied.
            self._entries = dict(self._entries)
            self._seq_by_key = dict(self._seq_by_key)
        return self._trimmed_seq == stop_seq

    def _trim_next(self) -> None:
        self._trimmed_seq += 1
        entry = self._entries.pop(self._trimmed_seq, None)
        if entry is not None:
            del self._seq_by_key[entry[0]]

    # Peers -------------------------------------------------------------------------------

    def open(self, peer: NodeName, boot_id: int, seq: int) -> bool:
        """Start sending to `peer`, which has opened a stream and has merged this log up to `seq`.

        `boot_id` says which process of this node wrote the log that `seq` refers to.

        Returns:
            True if the log can continue from there; False if `peer` will have to pull the table.
        """
        if boot_id != self.boot_id or seq > self.last_seq:
            seq = 0  # The position does not refer to this log.
        if seq < self._trimmed_seq and peer in self._acked_by_disconnected:
            # The peer has restarted, and has to pull the table anyway. Spare it the entries that
            # all peers have acknowledged.
            acked_seqs = (
                *self._acked_by_disconnected.values(),
                *(reader.acked_seq for reader in self._readers.values()),
            )
            for _ in range(self._trimmed_seq, min(self.last_seq - 1, *acked_seqs)):
                self._trim_next()
        self._acked_by_disconnected.pop(peer, None)
        self._readers[peer] = _Reader(sent_seq=seq, acked_seq=seq)
        return seq >= self._trimmed_seq

    def close(self, peer: NodeName) -> None:
        """Forget the position of `peer`, whose stream is gone.

        The peer reports its position again on the next stream.
        """
        if (reader := self._readers.pop(peer, None)) is not None:
            keep_newest(self._acked_by_disconnected, peer, reader.acked_seq, PEERS_MAX)
            self._periods_to_wait = 2  # The rest of this period, and one full period.

    def ack(self, peer: NodeName, boot_id: int, seq: int) -> None:
        """Record that `peer` has merged everything up to `seq`.

        Acknowledgements are cumulative, so an older one changes nothing.
        """
        reader = self._readers.get(peer)
        if reader is not None and boot_id == self.boot_id:
            reader.acked_seq = max(reader.acked_seq, min(seq, reader.sent_seq))

    def ask_for_acks(self) -> dict[NodeName, Delta]:
        """Request acks from now on; return an empty delta for each peer that owes an ack."""
        self._wants_acks = True
        self._cached_delta_key = (0, 0, 0.0)  # The cached delta does not ask for an ack.
        return {
            peer: Delta(self.boot_id, reader.sent_seq, reader.sent_seq, ())
            for peer, reader in self._readers.items()
            if reader.acked_seq < reader.sent_seq
        }

    def ack_request(self, peer: NodeName) -> Delta | None:
        """Return an empty delta, which `peer` acknowledges at once; None if it reads no log yet."""
        seq = self.sent_seq(peer)
        return None if seq is None else Delta(self.boot_id, seq, seq, ())

    def next_delta(self, peer: NodeName, now: float) -> Delta | None:
        """Return the next delta for `peer` and mark it as sent, or None if nothing is left."""
        reader = self._readers.get(peer)
        if reader is None or reader.sent_seq == self.last_seq:
            return None
        delta = self.delta_after(reader.sent_seq, now)
        if delta is not None:
            reader.sent_seq = delta.upto_seq
        return delta

    def sent_seq(self, peer: NodeName) -> int | None:
        """Return the number of the last entry sent to `peer` on this stream.

        It is None until the peer has reported its position.
        """
        reader = self._readers.get(peer)
        return None if reader is None else reader.sent_seq

    def unacked_count(self, peer: NodeName) -> int:
        """Return how many sequence numbers `peer` has yet to acknowledge; all, without a stream."""
        reader = self._readers.get(peer)
        return self.last_seq - (reader.acked_seq if reader is not None else 0)

    # Reading -----------------------------------------------------------------------------

    def delta_after(self, seq: int, now: float) -> Delta | None:
        """Return the delta that follows `seq`, or None at the end of the log.

        The delta's `after_seq` is greater than `seq` if entries after `seq` have been trimmed. Then
        the reader has a gap, and pulls the table.
        """
        after_seq = max(seq, self._trimmed_seq)
        if after_seq >= self.last_seq:
            return None
        # Most peers are at the same position, so they can share one delta.
        if self._cached_delta_key != (after_seq, self.last_seq, now):
            self._cached_delta_key = (after_seq, self.last_seq, now)
            self._cached_delta = self._build_delta(after_seq, now)
        return self._cached_delta

    def _build_delta(self, after_seq: int, now: float) -> Delta:
        """Build the delta that follows `after_seq`; superseded entries are skipped."""
        pins: list[PinRecord] = []
        upto_seq = after_seq
        span_end = min(self.last_seq, after_seq + DELTA_SPAN_MAX)
        while upto_seq < span_end and len(pins) < DELTA_PINS_MAX:
            upto_seq += 1
            entry = self._entries.get(upto_seq)
            if entry is not None:
                pins.append(record_from_pin(entry[0], entry[1], now=now))
        return Delta(self.boot_id, after_seq, upto_seq, tuple(pins), self._wants_acks)


PEERS_MAX = 1_024
"""The maximum number of peers whose position is remembered. Beyond that, the one that was updated
longest ago is forgotten.
"""

NOTHING_READ = DeltaAck(BootId(0), 0)
"""The position of a node that has read nothing of a peer's log."""


class LogPositions:
    """How far this node has merged the log of each peer, stored as the acknowledgements to send."""

    def __init__(self) -> None:
        self._positions: dict[NodeName, DeltaAck] = {}

    def position(self, peer: NodeName) -> DeltaAck:
        """Return how far this node has merged the log of `peer`, as the acknowledgement to send.

        It is the first message on each new stream, and is repeated later.
        """
        return self._positions.get(peer, NOTHING_READ)

    def positions(self) -> Mapping[NodeName, DeltaAck]:
        return MappingProxyType(self._positions)

    def mark_merged(self, peer: NodeName, boot_id: BootId, seq: int) -> None:
        """Record that the table has the log of `peer` up to `seq`, also if not through deltas."""
        known = self.position(peer)
        if known.boot_id != boot_id or known.seq < seq:
            self._set_position(peer, DeltaAck(boot_id, seq))

    def advance(self, peer: NodeName, delta: Delta) -> bool:
        """Record that `delta` is merged. Call it once the pins of `delta` are in the store.

        Returns:
            False if there is a gap before `delta`, so that the table has to be pulled from `peer`.
        """
        boot_id = delta.boot_id
        seq = delta.upto_seq
        known = self.position(peer)
        if known.boot_id == boot_id:
            has_gap = delta.after_seq > known.seq
            seq = max(seq, known.seq)
        else:
            # The peer is new or has restarted, so this node has read nothing of this log.
            has_gap = delta.after_seq > 0
        self._set_position(peer, DeltaAck(boot_id, seq))
        return not has_gap

    def _set_position(self, peer: NodeName, position: DeltaAck) -> None:
        keep_newest(self._positions, peer, position, PEERS_MAX)


ORIGIN_LAG_S = 3.0
"""How long a peer may be ahead on another node's log before the missing entries count as lost. This
is far above the delay of a stream.
"""

ORIGINS_MAX = 1_024
"""The maximum number of logs for which one peer's positions are remembered. Beyond that, the one
that was updated longest ago is forgotten.
"""


class VersionVector:
    """How far each peer has read each node's log, and which peer is ahead of this node.

    The node that writes a log is its origin. If an origin crashes, its last entries may have
    reached only some members, and the others have to get them by comparing tables.
    """

    def __init__(self) -> None:
        self._merged_by_comparison: dict[NodeName, tuple[BootId, int]] = {}
        """By origin: the (boot id, sequence number) that this node has reached by comparisons."""
        self._reported: dict[NodeName, dict[NodeName, tuple[BootId, int]]] = {}
        """By peer and then origin: the (boot id, sequence number) that the peer has reported."""
        self._ahead_since: dict[tuple[NodeName, NodeName], float] = {}
        """By (peer, origin): since when the peer has been ahead on that origin's log."""

    def update(self, peer: NodeName, positions: Iterable[Position]) -> None:
        """Record that `peer` has read the log of each origin up to its position in `positions`."""
        known = self._reported.setdefault(peer, {})
        for position in positions:
            keep_newest(known, position.origin, (position.boot_id, position.seq), ORIGINS_MAX)

    def positions_of(self, peer: NodeName) -> dict[NodeName, tuple[BootId, int]]:
        """Return a copy of the positions that `peer` has reported, by origin."""
        return dict(self._reported.get(peer, {}))

    def forget(self, peer: NodeName) -> None:
        """Forget the positions of `peer`, whose stream is gone.

        The peer reports all of them again on the next stream.
        """
        self._reported.pop(peer, None)
        for pair in [pair for pair in self._ahead_since if pair[0] == peer]:
            del self._ahead_since[pair]

    def mark_merged(self, positions: Mapping[NodeName, tuple[BootId, int]]) -> None:
        """Record that a comparison has brought this node's table up to `positions` in the logs."""
        self._merged_by_comparison.update(positions)
        if len(self._merged_by_comparison) > ORIGINS_MAX:
            # An origin that a peer still reports has to stay, or that peer is ahead for ever.
            reported = set[NodeName]().union(*self._reported.values())
            self._merged_by_comparison = {
                origin: position
                for origin, position in self._merged_by_comparison.items()
                if origin in reported
            }

    def has_fallen_behind(
        self,
        positions: Mapping[NodeName, tuple[BootId, int]],
        own_positions: Mapping[NodeName, DeltaAck],
        connected: Collection[NodeName],
    ) -> bool:
        """Return whether `positions` cover entries that this node lacks, and cannot read itself.

        Origins that are new to this node are ignored: they may have been gone before its start.
        """
        return any(
            origin not in connected
            and (origin in own_positions or origin in self._merged_by_comparison)
            and seq > self._merged_seq(origin, boot_id, own_positions.get(origin))
            for origin, (boot_id, seq) in positions.items()
        )

    def find_peer_ahead(
        self,
        own_positions: Mapping[NodeName, DeltaAck],
        *,
        connected: Collection[NodeName],
        own_name: NodeName,
        now: float,
    ) -> NodeName | None:
        """Return a peer that has been ahead of this node for `ORIGIN_LAG_S`, or None.

        Args:
            own_positions: how far this node has merged the log of each origin through deltas.
            connected: the connected peers. Their logs are ignored, as they send the rest
                themselves.
            own_name: this node's name.
        """
        peer_ahead = None
        for peer, positions in self._reported.items():
            for origin, (boot_id, seq) in positions.items():
                pair = (peer, origin)
                if (
                    origin == own_name
                    or origin in connected
                    or seq <= self._merged_seq(origin, boot_id, own_positions.get(origin))
                ):
                    self._ahead_since.pop(pair, None)
                elif now - self._ahead_since.setdefault(pair, now) >= ORIGIN_LAG_S:
                    peer_ahead = peer
        return peer_ahead

    def _merged_seq(self, origin: NodeName, boot_id: int, own_position: DeltaAck | None) -> int:
        """Return how far this node has a log of `origin`, through deltas or comparisons."""
        direct_seq = (
            own_position.seq if own_position is not None and own_position.boot_id == boot_id else 0
        )
        covered_boot_id, covered_seq = self._merged_by_comparison.get(origin, (BootId(0), 0))
        return max(direct_seq, covered_seq if covered_boot_id == boot_id else 0)
