"""Replicates each member's pins into every other's stick table, also after a broken connection.

Each member numbers its changes in a replication log, and sends them in batches called deltas.
Suppose this node has A's log up to entry 40 when their stream breaks. On the next stream A
continues at 41. If A's log no longer reaches back that far, this node has a gap, and has to pull a
whole table, as a Redis replica does in a full resynchronisation.

After a change of the membership, a peer sends a `ViewMarker`: "you now have all my pins". A node
waits for these markers before it decides on keys that it has taken over (see
`meshlb.core.pins.slots`). So the marker of a peer with a gap is held back until a pull has filled
the gap.

A pull merges chunks of records, compares the two tables, or replaces this node's table by a bulk
copy of the peer's. A copy arrives as batches of packed records (`TableRun`), and takes three steps,
each of them bounded:

    receiving ──▶ batches go to a table next to the one in use, which still accepts deltas
    replaying ──▶ the copy is in use; records of the old table are merged into it
    done      ──▶ the old table is dropped; after a restart before that, replaying continues

Two things are delayed a little, so that fewer frames are sent:

* `AckScheduler`: acknowledgements are cumulative, and only a member that leaves asks for them. They
  would otherwise be a third of the frames that a single new pin takes. Other members get them with
  the next digest (the periodic summary of a table), so that a quiet member does not have to ask.
* `LogCoalescer`: above `PEERS_AT_ONCE_MAX` peers, the log is sent at most every `COALESCE_S`, in
  one frame to each peer. After a quiet moment it is sent at once, and so is everything that a
  message to one peer must not overtake.

All methods are called within a round of the member's loop, which commits the store before `flush`
sends anything. All times are table time; `meshlb.core.pins.pin` defines that, and which pin wins.

Spec: protocol/spec/replication.md, R3 and R5.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

import structlog

from meshlb.cluster.pins.absence import Absence
from meshlb.cluster.pins.interfaces import IncomingCopy, LocalTable
from meshlb.core.pins.log import LogPositions, ReplicationLog
from meshlb.core.pins.pin import (
    GRACE_S_MAX,
    LIFETIME_S_MAX,
    MS_PER_S,
    Pin,
    StampClock,
    is_in_grace,
    renewed,
    same_pin,
)
from meshlb.errors import StoreError, WireError
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.limits import PACKED_PIN_BYTES, PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import (
    Delta,
    DeltaAck,
    PinRecord,
    PullChunk,
    PullRequest,
    TableRun,
    ViewMarker,
)

_log = structlog.get_logger("meshlb.cluster")

PULL_STALL_S: Final = 5.0
"""The time without data after which a pull is given up and begun again. It doubles with each stall
of the same peer, or a large table would never arrive from a busy one."""

COMPARE_STALL_S: Final = 10.0
"""The time without an answer after which a comparison is given up."""

STALLS_MAX: Final = 3
"""The number of stalls after which the time-out stops growing, and the peer is asked for chunks.
That is the slowest form of a pull, but the only one that every peer can serve.
"""

FEW_PINS: Final = 1_024
"""Below this many pins, pulling the table in chunks is faster than repeating a stalled comparison.
"""

REPLAY_PINS_PER_ROUND: Final = 512
"""The number of records of the old table that one round merges into a peer's copy. That takes a
millisecond, or three if all are new.
"""

DEFERRED_MAX: Final = 64
"""The most log entries that `append_deferred` holds back; a larger batch would save no more."""

LIFETIME_GAIN_S_MIN: Final = 5.0
"""By how much a pin has to outlive a peer's copy of it, for the peer to have missed a use. Smaller
differences come from delays and from the wall clock at a restart.
"""

GRACE_PIN_TTL_S: Final = 5.0
"""The lifetime with which a pin in its grace period is told, since peers ignore expired records."""

PULL_PAUSE_FACTOR: Final = 10
"""How many times as long as a pull of lifetimes has taken this node pauses before it repeats one,
which it does throughout a partial partition. The pause is at most `GRACE_S_MAX`.
"""

UNKNOWN_PEER: Final = NodeName("")
"""The placeholder for the peer of a pull that was interrupted by a restart of this node."""


@dataclass(slots=True)
class _Pull:
    """The transfer of a peer's table to this node: in chunks, as a copy, or by a comparison."""

    peer: NodeName
    request: int
    is_peer_synced: bool
    """Whether the peer was in sync, that is, had the cluster's whole table."""
    gaps_filled: frozenset[NodeName]
    """The peers whose missed log entries this node will have once the pull is complete."""
    progress_at: float
    timeout_s: float
    """For how long after `progress_at` the pull may make no progress before it is given up."""
    began_at: float = 0.0
    last_key: SessionKey | None = None
    """The last key received in a chunk, or read from the old table; None at the beginning."""
    copy: IncomingCopy | None = None
    """The peer's copy while its batches arrive; None again once it is in use."""
    is_replaying: bool = False
    """True while the copy is in use, and the old table is being merged into it."""
    is_comparison: bool = False
    """True if `RepairSchedule` compares the tables, so the peer sends neither a copy nor chunks."""
    is_for_lifetimes: bool = False
    """True if the tables already have the same pins, so that nothing else has to wait for it."""
    had_own_pins: bool = False
    """True if this node's table held pins when the pull started, which other members may lack."""
    covers_absence: bool = False
    """True if the peer's table has held all that is on this node's disk; see `Absence`."""


class Replication:
    """Sends this node's log to its peers, and receives their logs and tables."""

    def __init__(
        self,
        table: LocalTable,
        log: ReplicationLog,
        stamps: StampClock,
        *,
        on_stale: Callable[[SessionKey, Pin], None],
        merge_old_record: Callable[[SessionKey, Pin], bool],
        is_backend_down: Callable[[Pin], bool],
    ) -> None:
        self._log = log
        self.append = log.append
        """Queues a pin for every peer, to be sent with the next `flush`."""
        self.trim = log.trim
        """Drops old or expired entries from the log, once all connected peers have them."""
        self._stamps = stamps
        """The clock that stamps new pins; a pin's stamp is the time at which it was made."""
        self._positions = LogPositions()
        """How far this node has merged the log of each peer."""
        self._store = table.store
        self._streams = table.streams
        self._counters = table.counters
        self._awaiting_position: set[NodeName] = set()
        """Peers that have not reported yet how far they have read this node's log."""
        self.peers_to_catch_up: list[NodeName] = []
        """Peers that have just reported how far they have read this node's log. The next `flush`
        sends them the remaining entries.
        """
        self._acks = AckScheduler()
        self._coalescer = LogCoalescer()
        self._flushed_seq = 0
        """The sequence number up to which this node's log was sent to all peers."""
        self.deferred_count = 0
        """How many unsent log entries can wait until something else causes a `flush`."""
        self._deferred_max = DEFERRED_MAX
        self.gaps: set[NodeName] = set()
        """The peers with log entries that are missing here."""
        self.lifetimes_wanted_from: dict[NodeName, None] = {}
        """The peers that were met after a restart or a long partition, as an ordered set.

        They may have missed uses of pins that are in this node's table, but in no log. A pull from
        one of them finds those uses, and tells them to all.
        """
        self.repeat_pull_at = -math.inf
        """When the pause after the latest pull of lifetimes ends."""
        self.last_delta_numbers: dict[NodeName, int] = {}
        """For each peer, the count of all deltas received, as of its latest delta with pins."""
        self._held_markers: dict[NodeName, ViewMarker] = {}
        self._pull: _Pull | None = self._interrupted_pull()
        self._pull_count = 0
        """The number of pulls started so far, which is also the latest one's request id."""
        self.pulled_from: set[NodeName] = set()
        """Peers whose whole table was pulled on the present stream."""
        self.has_pulled_synced = False
        """Whether the whole table of a member in sync has been pulled."""
        self.absence = Absence()
        """For how long this node was away, and whose table shows what was deleted meanwhile."""
        self._on_stale = on_stale
        """Called to drop each pin that the cluster deleted while this node was away."""
        self._merge_old_record = merge_old_record
        """Merges a record of the old table into the peer's copy; returns True if it wins."""
        self._is_backend_down = is_backend_down
        self.stalls_by_peer: Counter[NodeName] = Counter()
        """How many pulls in a row have stalled with each peer, also on earlier streams."""
        self._chunks_only_peers: set[NodeName] = set()
        """Peers that are asked for chunks, as a copy or a comparison with them has failed."""
        self._stalls_on_stream: Counter[NodeName] = Counter()
        """How many pulls in a row have stalled with each peer, on the present stream only."""

    def _interrupted_pull(self) -> _Pull | None:
        """Return a pull that resumes merging the old table, if a restart has interrupted that."""
        if not self._store.has_replaced:
            return None
        return _Pull(
            UNKNOWN_PEER,
            request=0,
            is_peer_synced=False,
            gaps_filled=frozenset(),
            progress_at=0.0,
            timeout_s=math.inf,
            is_replaying=True,
            had_own_pins=True,
        )

    # Streams -----------------------------------------------------------------------------

    def on_stream_opened(self, peer: NodeName) -> None:
        """Tell `peer`, on its new stream, how far this node has read the peer's log."""
        self.on_stream_closed(peer)  # Discard what is left of an earlier stream.
        self._chunks_only_peers.discard(peer)
        self._awaiting_position.add(peer)
        self._streams.send(peer, self._positions.position(peer))

    def on_stream_closed(self, peer: NodeName) -> None:
        """Forget everything that was under way on the stream to `peer`, which has closed."""
        self._stalls_on_stream.pop(peer, None)
        self._awaiting_position.discard(peer)
        self._log.close(peer)
        self._acks.drop(peer)
        self.last_delta_numbers.pop(peer, None)
        self._held_markers.pop(peer, None)
        self.pulled_from.discard(peer)
        # A pull that is replaying already has the whole copy, and no longer needs the peer.
        if self._pull is not None and self._pull.peer == peer and not self.is_replaying:
            self._abandon_pull()

    # Messages from peers -----------------------------------------------------------------

    def on_ack(self, peer: NodeName, ack: DeltaAck) -> None:
        """Note how far `peer` has read this node's log.

        The first acknowledgement on a stream says where to resume sending the log.
        """
        if peer in self._awaiting_position:
            self._awaiting_position.discard(peer)
            self._log.open(peer, ack.boot_id, ack.seq)
            self.peers_to_catch_up.append(peer)
        else:
            self._log.ack(peer, ack.boot_id, ack.seq)

    def on_delta_merged(self, peer: NodeName, delta: Delta) -> None:
        """Note that the pins of `delta` were merged; entries missing before them are a gap."""
        self._counters.deltas_received += 1
        if delta.pins:
            self.last_delta_numbers[peer] = self._counters.deltas_received
        if delta.wants_ack:
            # An empty delta asks for an immediate acknowledgement.
            self._acks.schedule(peer, is_urgent=delta.after_seq == delta.upto_seq)
        else:
            self._acks.piggybacked.add(peer)

        has_gap = not self._positions.advance(peer, delta)
        if has_gap:
            self.gaps.add(peer)
            if self._pull is not None:  # The pull may already have passed the missing keys.
                self._pull.gaps_filled -= {peer}
                if self._pull.is_for_lifetimes:  # New pins may wait for the gap to be filled.
                    self._abandon_pull()

    def hold_back_marker(self, peer: NodeName, marker: ViewMarker) -> bool:
        """Keep `marker` if log entries of `peer` are missing here; return whether it was kept.

        The pull that fetches those entries returns the marker when it ends.
        """
        if peer not in self.gaps:
            return False
        self._held_markers[peer] = marker
        return True

    def on_chunk_merged(
        self, peer: NodeName, chunk: PullChunk, now: float
    ) -> list[tuple[NodeName, ViewMarker]]:
        """Note that `chunk` was merged, and return the markers that waited for the last chunk.

        Pins in the chunk's range of keys that this node has and the peer lacks go into the log, for
        example pins from this node's disk that no other member has.
        """
        pull = self._pull
        if pull is None or pull.peer != peer or pull.request != chunk.request:
            return []  # The chunk belongs to a pull that is no longer under way.
        pull.progress_at = now
        last_key = chunk.pins[-1].key if chunk.pins else pull.last_key
        range_end = None if chunk.last else last_key  # The last chunk covers all remaining keys.
        self._replicate_pins_missing_from(chunk, after=pull.last_key, upto=range_end, now=now)
        pull.last_key = last_key
        self._counters.pins_pulled += len(chunk.pins)
        return self._finish_pull(pull) if chunk.last else []

    def _finish_pull(self, pull: _Pull) -> list[tuple[NodeName, ViewMarker]]:
        """End a pull whose table is complete; return the markers that were held back for it."""
        self._pull = None
        self.stalls_by_peer.pop(pull.peer, None)
        self._chunks_only_peers.discard(pull.peer)
        self._stalls_on_stream.pop(pull.peer, None)
        if pull.is_peer_synced:
            # The pins of this node's disk have now been dropped, or told to the others.
            self.absence.end()
        if not pull.is_comparison and pull.peer in self.lifetimes_wanted_from:
            self.lifetimes_wanted_from.clear()
        if pull.is_for_lifetimes:
            pause_s = PULL_PAUSE_FACTOR * (pull.progress_at - pull.began_at)
            self.repeat_pull_at = pull.progress_at + min(pause_s, GRACE_S_MAX)
        self.pulled_from.add(pull.peer)
        self.has_pulled_synced |= pull.is_peer_synced
        self.gaps -= pull.gaps_filled
        return [
            (peer, self._held_markers.pop(peer))
            for peer in sorted(pull.gaps_filled)
            if peer in self._held_markers
        ]

    def on_table_run(self, peer: NodeName, run: TableRun, now: float) -> None:
        """Store a batch of a peer's copy; the last batch makes the copy the table in use."""
        pull = self._pull
        if pull is None or pull.peer != peer or pull.request != run.request or self.is_replaying:
            return
        pull.progress_at = now
        # Pins that this node makes from now on need later stamps than those in the copy.
        self._stamps.observe_table(run.stamp_ms, now)
        try:
            if pull.copy is None:
                pull.copy = self._store.incoming()
            pull.copy.add(run, now)
            if run.last:
                pull.copy.activate()
                pull.copy = None
                pull.is_replaying = True
        except (StoreError, WireError) as error:
            _log.warning("copying a peer's stick table failed", peer=peer, reason=str(error))
            self._chunks_only_peers.add(peer)
            self._abandon_pull()
        else:
            self._counters.pins_pulled += len(run.records) // PACKED_PIN_BYTES

    @property
    def is_receiving(self) -> bool:
        """Whether a table is being received, so that the content of this node's is unknown."""
        pull = self._pull
        return pull is not None and not (pull.is_comparison or pull.is_for_lifetimes)

    @property
    def withholds_table(self) -> bool:
        """Whether this node's table must not be compared yet: it is about to change as a whole."""
        return self.is_receiving or self.absence.withholds_table

    @property
    def is_replaying(self) -> bool:
        """Whether a peer's copy is in use, and `replay` has yet to merge the old table into it."""
        return self._pull is not None and self._pull.is_replaying

    def replay(self, now: float) -> list[tuple[NodeName, ViewMarker]]:
        """Merge the next records of the old table into the peer's copy that has replaced it.

        After the last record, end the pull, and return the markers that were held back for it.
        """
        pull = self._pull
        assert pull is not None
        pull.progress_at = now
        records, pull.last_key = self._store.replaced(pull.last_key, REPLAY_PINS_PER_ROUND)
        for key, pin in records:
            self._merge_replaced(key, pin, now)
        if pull.last_key is not None:
            return []
        self._store.drop_replaced()
        return self._finish_pull(pull)

    def _merge_replaced(self, key: SessionKey, pin: Pin, now: float) -> None:
        """Merge one record of the old table, and replicate it if peers may lack it."""
        pull = self._pull
        assert pull is not None
        copied = self._store.get(key)
        # Skip a pin that has expired, or that the cluster deleted while this node was away.
        if not self._may_still_route(pin, now) or (copied is None and self._is_stale(pin, now)):
            return
        is_news = self._merge_old_record(key, pin) or (
            copied is not None
            and same_pin(copied, pin)
            and self._has_missed_use(pin, peer_expires_at=copied.expires_at)
        )
        # A restart has lost the knowledge of whose copy this is. The next pull decides whether the
        # pin was deleted, and tells it otherwise.
        is_undecided = pull.peer == UNKNOWN_PEER and self.absence.has_outlasted_tombstones
        if is_news and pull.had_own_pins and not is_undecided:
            self._tell(key, pin, now)

    def _replicate_pins_missing_from(
        self,
        chunk: PullChunk,
        *,
        after: SessionKey | None,
        upto: SessionKey | None,
        now: float,
    ) -> None:
        """Put the local pins that `chunk` lacks, or has in an outdated version, into the log.

        The chunk covers the keys above `after`, up to and including `upto`; None means no bound.
        Pins that the cluster deleted while this node was away are dropped instead.
        """
        peer_records = {record.key: record for record in chunk.pins}
        while page := self._store.scan(after, PINS_PER_MESSAGE_MAX):
            for key, pin in page:
                if upto is not None and key > upto:
                    return
                record = peer_records.get(key)
                if record is None and self._is_stale(pin, now):
                    self._on_stale(key, pin)
                elif self._may_still_route(pin, now):
                    if record is None or self._adds_to(record, pin, now):
                        self._tell(key, pin, now)
                elif self._may_have_missed_grace(record, pin, now):
                    self._tell(key, pin, now)
            after = page[-1][0]

    def _tell(self, key: SessionKey, pin: Pin, now: float) -> None:
        """Log a pin that the peers may lack, so that they store it even in its grace period."""
        self._log.append(key, pin if pin.expires_at > now else renewed(pin, GRACE_PIN_TTL_S, now))

    def _may_still_route(self, pin: Pin, now: float) -> bool:
        """Return whether `pin` is unexpired, or its grace period may matter to this pull's peer.

        A claim renews a pin in its grace period only if the key's primary has it. Telling such a
        pin begins that period again, so a node does it only once, when it brings it from its disk.
        """
        if pin.expires_at > now:
            return True
        assert self._pull is not None
        is_only_on_this_disk = self.absence.is_open and not self._pull.covers_absence
        return is_only_on_this_disk and is_in_grace(pin, LIFETIME_S_MAX, now)

    def _may_have_missed_grace(self, record: PinRecord | None, pin: Pin, now: float) -> bool:
        """Return whether `pin` is in its grace period, which the peer may have ended too early.

        A peer that was apart has missed the last uses, and its `record` does not show when it has
        expired. A pin whose backend is down is left out: it could only lock its client out again.
        """
        assert self._pull is not None
        return (
            self._pull.is_for_lifetimes
            and self._pull.peer in self.lifetimes_wanted_from
            and (record is None or not record.expires_in_ms)
            and is_in_grace(pin, LIFETIME_S_MAX, now)
            and not self._is_backend_down(pin)
        )

    def _adds_to(self, record: PinRecord, pin: Pin, now: float) -> bool:
        """Return whether `pin` is another version than a peer's `record`, or was used since."""
        # A pin's version is how often the key was pinned again, who has agreed on it, and its
        # stamp.
        if (record.epoch, record.rank, record.stamp_ms) != (pin.epoch, pin.rank, pin.stamp_ms):
            return True
        return self._has_missed_use(pin, peer_expires_at=now + record.expires_in_ms / MS_PER_S)

    def _has_missed_use(self, pin: Pin, *, peer_expires_at: float) -> bool:
        """Return whether the peer's copy of `pin` would expire too early, as on an old disk."""
        assert self._pull is not None
        return (
            pin.expires_at > peer_expires_at + LIFETIME_GAIN_S_MIN and not self._pull.covers_absence
        )

    def _is_stale(self, pin: Pin, now: float) -> bool:
        """Return whether `pin` was deleted during this node's absence, if the peer lacks it."""
        assert self._pull is not None
        return (
            self._pull.covers_absence
            and self.absence.has_outlasted_tombstones
            and self.absence.predates_return(pin, now)
        )

    # Positions ---------------------------------------------------------------------------

    def positions(self) -> Mapping[NodeName, DeltaAck]:
        """Return how far the log of each peer has been merged here."""
        return self._positions.positions()

    def position(self, peer: NodeName) -> DeltaAck:
        """Return how far the log of `peer` has been merged here."""
        return self._positions.position(peer)

    def log_end(self, peer: NodeName) -> tuple[BootId, int] | None:
        """Return how far this node's log was sent to `peer`, as (boot id, sequence number).

        Return None until `peer` has reported how far it has read the log.
        """
        seq = self._log.sent_seq(peer)
        return None if seq is None else (self._log.boot_id, seq)

    def mark_merged_up_to(self, peer: NodeName, boot_id: BootId, seq: int) -> None:
        """Note that a comparison has fetched everything that `peer` had logged up to `seq`."""
        self._positions.mark_merged(peer, boot_id, seq)
        self._acks.schedule(peer)

    # Pulling -----------------------------------------------------------------------------

    @property
    def pulling_from(self) -> NodeName | None:
        """The peer that is sending its table, or None."""
        return self._pull.peer if self._pull is not None else None

    def pull(self, peer: NodeName, *, is_synced: bool, now: float, may_copy: bool = False) -> None:
        """Ask `peer` for its table; no pull may be under way.

        Args:
            is_synced: whether `peer` is in sync. If so, its table fills all gaps known now, because
                anything that others send to it later, they send to this node too. Otherwise the
                table fills only the gap in that peer's own log.
            may_copy: whether a copy may replace this node's table, which must not be in use yet.
        """
        pull = self._begin_pull(peer, is_synced=is_synced, now=now)
        pull.had_own_pins = bool(self._store.scan(None, 1))
        wants_copy = may_copy and peer not in self._chunks_only_peers
        self._streams.send(peer, PullRequest(pull.request, wants_copy))

    def pull_lifetimes(self, peer: NodeName, now: float) -> None:
        """Ask `peer`, with which this node has compared tables, for its table in chunks."""
        pull = self._begin_pull(peer, is_synced=True, now=now)
        pull.is_for_lifetimes = True
        self._streams.send(peer, PullRequest(pull.request, packed=False))

    def may_compare(self, peer: NodeName) -> bool:
        """Return whether a comparison with `peer` can replace a pull of its table."""
        return (
            peer not in self._chunks_only_peers
            # After a long absence, a comparison would spread pins that were deleted meanwhile.
            and not self.absence.has_outlasted_tombstones
        )

    def begin_comparison(self, peer: NodeName, *, is_synced: bool, now: float) -> None:
        """Treat a comparison with `peer` as the current pull, until `finish_comparison` ends it.

        `RepairSchedule` exchanges the messages of that comparison.
        """
        pull = self._begin_pull(peer, is_synced=is_synced, now=now)
        pull.is_comparison = True
        # A small table keeps the time-out of a pull, as it can quickly be pulled in chunks instead.
        if not self._has_few_pins():
            pull.timeout_s = COMPARE_STALL_S

    def _has_few_pins(self) -> bool:
        return len(self._store.scan(None, FEW_PINS)) < FEW_PINS

    def _begin_pull(self, peer: NodeName, *, is_synced: bool, now: float) -> _Pull:
        assert self._pull is None
        self._pull_count += 1
        gaps_filled = frozenset(self.gaps if is_synced else {peer})
        timeout_s = PULL_STALL_S * 2 ** min(self._stalls_on_stream[peer], STALLS_MAX)
        self._pull = _Pull(
            peer,
            self._pull_count,
            is_peer_synced=is_synced,
            gaps_filled=gaps_filled,
            progress_at=now,
            timeout_s=timeout_s,
            began_at=now,
            covers_absence=is_synced and self.absence.is_covered_by(peer),
        )
        self._counters.pulls_started += 1
        return self._pull

    def finish_comparison(self, peer: NodeName) -> list[tuple[NodeName, ViewMarker]]:
        """End the pull if it is a comparison with `peer`; return the markers held back for it."""
        pull = self._pull
        if pull is None or pull.peer != peer or not pull.is_comparison:
            return []
        return self._finish_pull(pull)

    def note_comparison_progress(self, peer: NodeName, now: float) -> None:
        """Note that a message of a comparison with `peer` has arrived."""
        if self._pull is not None and self._pull.peer == peer:
            self._pull.progress_at = now

    def extend_timeout(self, lag_s: float, now: float) -> None:
        """Extend the time-out of the pull by `lag_s`, for which this process was held up."""
        if self._pull is not None:
            self._pull.progress_at = min(self._pull.progress_at + lag_s, now)

    def give_up_stalled(self, now: float) -> None:
        """End a pull whose peer has stopped sending."""
        pull = self._pull
        if pull is None or pull.is_replaying:
            return
        if now - pull.progress_at > pull.timeout_s:
            self._stalls_on_stream[pull.peer] += 1
            is_small_comparison = pull.is_comparison and self._has_few_pins()
            if is_small_comparison or self._stalls_on_stream[pull.peer] >= STALLS_MAX:
                self._chunks_only_peers.add(pull.peer)
            self.stalls_by_peer[pull.peer] += 1
            self._abandon_pull()

    def _abandon_pull(self) -> None:
        pull = self._pull
        self._pull = None
        if pull is not None and pull.copy is not None:
            pull.copy.abandon()

    def ask_for_acks(self) -> None:
        """Make peers acknowledge this node's log from now on, which `has_unacknowledged` needs."""
        # This node is about to leave, so no log entry may be deferred any more.
        self.deferred_count = self._deferred_max = 0
        for peer, delta in self._log.ask_for_acks().items():
            self._streams.send(peer, delta)

    def has_unacknowledged(self, peers: Iterable[NodeName]) -> bool:
        """Return whether one of `peers` has not acknowledged all of this node's log.

        Peers for which `on_stream_opened` was not called keep no pins, and are ignored.
        """
        readers = [
            name
            for name in peers
            if name in self._awaiting_position or self._log.sent_seq(name) is not None
        ]
        return any(self._log.unacked_count(peer) for peer in readers)

    # Sending -----------------------------------------------------------------------------

    def append_deferred(self, key: SessionKey, pin: Pin) -> None:
        """Add a pin to the log without causing a `flush`, unless `DEFERRED_MAX` entries wait."""
        self._log.append(key, pin)
        self.deferred_count = min(self.deferred_count + 1, self._deferred_max)

    @property
    def has_unsent(self) -> bool:
        """Whether `flush` has something to do, now or at `next_deadline`."""
        has_new_entries = self._log.last_seq > self._flushed_seq + self.deferred_count
        return has_new_entries or bool(self.peers_to_catch_up or self._acks.owed)

    def flush(
        self,
        peers: Collection[NodeName],
        *,
        table_now: float,
        urgent_peers: Iterable[NodeName] = (),
    ) -> None:
        """Send `peers` the log entries that they lack, and acknowledgements that are due.

        In a large cluster the log may wait a little, see `LogCoalescer`. The peers in
        `urgent_peers` get it at once, because they are about to get messages that must not overtake
        it.
        """
        self.deferred_count = 0
        has_new_entries = self._log.last_seq > self._flushed_seq
        if self._coalescer.is_held_back(len(peers), table_now, has_new_entries=has_new_entries):
            # `dict.fromkeys` removes duplicates, and keeps the order.
            self._send_log(dict.fromkeys((*urgent_peers, *self.peers_to_catch_up)), table_now)
        elif has_new_entries or self.peers_to_catch_up:
            self._send_log(peers, table_now)
            self._flushed_seq = self._log.last_seq
        for peer in self._acks.pop_due(table_now):
            self._streams.send(peer, self._positions.position(peer))
        self.peers_to_catch_up = []

    def acknowledge(self, peer: NodeName) -> None:
        """Send `peer` the acknowledgement that it did not ask for, along with a digest."""
        if peer in self._acks.piggybacked:
            self._acks.piggybacked.remove(peer)
            self._streams.send(peer, self._positions.position(peer))

    def _send_log(self, peers: Iterable[NodeName], table_now: float) -> None:
        for peer in peers:
            while (delta := self._log.next_delta(peer, table_now)) is not None:
                self._counters.deltas_sent += 1
                self._streams.send(peer, delta)

    def next_deadline(self) -> float:
        """Return when to `flush` even without events; infinity for never."""
        log_at = self._coalescer.due_at
        acks_at = self._acks.due_at
        return log_at if log_at < acks_at else acks_at


ACK_DELAY_S: Final = 0.05
"""How long requested acknowledgements are delayed, so that one covers several deltas."""


class AckScheduler:
    """Decides when to acknowledge the deltas of which peers, so that few frames are needed."""

    def __init__(self) -> None:
        self.owed: dict[NodeName, None] = {}
        """The peers that wait for an acknowledgement; the dict serves as an ordered set."""
        self.piggybacked: set[NodeName] = set()
        """The peers that have not asked for an acknowledgement, and get it with the next digest."""
        self.due_at = math.inf
        """When the peers in `owed` are acknowledged; infinity if there are none."""

    def schedule(self, peer: NodeName, *, is_urgent: bool = False) -> None:
        """Schedule an acknowledgement for `peer`; if `is_urgent`, it is sent in this round."""
        self.owed[peer] = None
        if is_urgent:
            self.due_at = -math.inf

    def drop(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self.owed.pop(peer, None)
        self.piggybacked.discard(peer)
        if not self.owed:
            self.due_at = math.inf

    def pop_due(self, now: float) -> list[NodeName]:
        """Remove and return the peers to acknowledge now; called at the end of each round."""
        if not self.owed:
            return []
        self.due_at = min(self.due_at, now + ACK_DELAY_S)
        if now < self.due_at:
            return []
        peers = list(self.owed)
        self.owed.clear()
        self.due_at = math.inf
        return peers


PEERS_AT_ONCE_MAX: Final = 32
"""The most peers that get each change at once. With more peers, changes are batched for
`COALESCE_S`.
"""

COALESCE_S: Final = 0.02
"""How long changes are batched in a large cluster. Members that have not claimed a pin see it this
much later.
"""


class LogCoalescer:
    """Limits how often the log is sent in a large cluster, so that changes share a frame."""

    def __init__(self) -> None:
        self._flushed_at = -math.inf
        self.due_at = math.inf
        """When the entries that are held back must be sent; infinity if there are none."""

    def is_held_back(self, peer_count: int, now: float, *, has_new_entries: bool) -> bool:
        """Return whether sending the log has to wait; if not, assume that it is sent now.

        This is called whenever the log could be sent. `has_new_entries` says whether it has new
        entries.
        """
        if peer_count > PEERS_AT_ONCE_MAX and now < self._flushed_at + COALESCE_S:
            if has_new_entries:
                self.due_at = self._flushed_at + COALESCE_S
            return True
        if has_new_entries:
            self._flushed_at = now
        self.due_at = math.inf
        return False
