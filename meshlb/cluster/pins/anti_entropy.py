"""Anti-entropy for the stick table: finds and repairs the pins that replication has missed.

Each node regularly sends its peers a `Digest`, which has the checksum of its table and says how far
it has read each member's replication log. If something is missing, two nodes compare their tables.
For that the keys are divided into 4,096 ranges, called buckets, each with its own checksum.

`RepairSchedule` sends digests, chooses the peer with which to compare tables, and records when that
was last done and how many keys differed. `ComparisonClient` runs at the node that starts a
comparison, and `ComparisonServer` at its peer:

    client ──▶ server  BucketHashes: the checksums of all 4,096 buckets
    client ◀── server  BucketsDiffering: those that differ, with the hashes of their live records
    client ──▶ server  BucketKeys: key and hash of each live record of a bucket that still differs
    client ◀── server  BucketPins: pins that the client lacks, and keys that the server lacks

A record is a pin, or the tombstone of a deleted one. The usual merge decides which of two pins
wins. Pins that the server lacks go into the client's replication log, and so reach every member.
Each step is bounded: a round of the member's loop reads about `RECORDS_PER_ROUND` records, and
nothing is read for a peer whose send buffer is full.

All methods are called within a round of the member's loop. All times are table time, the clock by
which pins expire (see `meshlb.core.pins.pin`).

Spec: protocol/spec/replication.md, "Digests", "Comparisons" and "Coming back".
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import field
from itertools import islice
from typing import Final

import structlog

from meshlb.bounded import keep_newest
from meshlb.cluster.pins.interfaces import LocalTable, TableStore
from meshlb.cluster.pins.replication import COMPARE_STALL_S, Replication
from meshlb.core.clock.ticks import next_tick
from meshlb.core.pins.digest import (
    bucket_of,
    bucket_range,
    key_before,
    live_hash,
    record_hash,
)
from meshlb.core.pins.log import PEERS_MAX, VersionVector
from meshlb.core.pins.pin import Pin, record_from_pin
from meshlb.hooks import Notification
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.limits import (
    BUCKETS,
    KEYS_PER_MESSAGE_MAX,
    PINS_PER_MESSAGE_MAX,
    POSITIONS_PER_MESSAGE_MAX,
)
from meshlb.wire.messages import (
    BucketHashes,
    BucketKeys,
    BucketNumber,
    BucketPins,
    BucketsDiffering,
    Digest,
    Hash64,
    KeyHash,
    PinRecord,
    Position,
)

_log = structlog.get_logger("meshlb.cluster")

DIGEST_EVERY_S: Final = 1.0

DIGEST_PEERS_MAX: Final = 3
"""The number of peers that get a digest at a time; the others get theirs in the next round."""

EQUAL_DIGESTS_MAX: Final = 3
"""After this many identical digests, a peer with an equal table gets only every third digest."""

FEW_PEERS_MAX: Final = 9
"""The most peers at which identical digests are skipped. With more peers, each already waits for
its turn, and still longer pauses would raise alerts.
"""

COMPARE_EVERY_S: Final = 30.0
"""How often this node compares its table with the peer whose last comparison is the oldest."""

STEP_EVERY_S: Final = 0.005
"""The pause between two steps of a comparison."""

EXPEDITED_EVERY_S: Final = 0.2
"""How often a peer gets a digest while new pins wait until its table has been compared."""

EXPEDITED_S_MAX: Final = 10.0
"""How long new pins wait for the comparison with a peer, which may never answer."""

RECORDS_PER_ROUND: Final = 512
"""The number of records that one round reads for repair, which takes one or two milliseconds."""

RepairMessage = Digest | BucketHashes | BucketsDiffering | BucketKeys | BucketPins
Positions = dict[NodeName, tuple[BootId, int]]
"""How far the replication log of each member was read, as (boot id, last sequence number)."""
Records = list[tuple[SessionKey, Pin]]


@dataclass(frozen=True, slots=True)
class LastComparison:
    """The latest comparison of this node's table with a peer's."""

    as_of: float
    """The time of the comparison, in table time."""
    differing: int
    """The number of keys that differed; they have been repaired since."""


@dataclass(slots=True)
class OwnComparison:
    """A comparison that this node has started."""

    peer: NodeName
    request: int
    """The id of the comparison, which all its messages carry."""
    peer_log_end: tuple[BootId, int] | None
    """The end of the peer's own log when the comparison began, as (boot id, sequence number).

    The comparison fetches everything up to there. None if the peer had not sent a digest yet.
    """
    peer_positions: Positions
    """How much of the other logs the peer had merged at the start; after the comparison, this node
    has that too."""
    began_at: float
    last_activity_at: float
    """When the peer last showed a sign of life; the time-out counts from then."""
    keys_sent_at: float
    """When this node last sent the keys of a bucket; see `KEEPALIVE_S`."""
    differing_keys: int = 0
    """The number of differing keys found so far."""
    buckets_listed: int = 0
    """How many differing buckets the peer has listed; any beyond `BUCKETS` are ignored."""
    pending_buckets: deque[tuple[BucketNumber, int]] = field(default_factory=deque)
    """The buckets still to check, each with the peer's hash of its live records."""
    is_bucket_list_complete: bool = False
    """Whether the peer has listed all buckets that differ."""
    has_sent_end: bool = False
    """Whether this node has sent its final, empty `BucketKeys`."""
    unanswered_ranges: int = 0
    """The number of `BucketKeys` messages that the peer has yet to answer."""


class RepairSchedule:
    """Schedules digests and comparisons, and tracks how each peer's table relates to this one."""

    def __init__(
        self,
        table: LocalTable,
        replication: Replication,
        ahead_s: float,
        *,
        on_compared: Callable[[NodeName], None],
    ) -> None:
        """Start without peers; `ahead_s` is how far table time is ahead of the loop's clock."""
        self._me = table.name
        self._ahead_s = ahead_s
        self._buckets = table.store.buckets
        self._streams = table.streams
        self._replication = replication
        self._version_vector = VersionVector()
        """How far each peer has read the logs of other members, according to its digests."""
        self._client = ComparisonClient(table, replication, self._on_client_done)
        self._server = ComparisonServer(table, self._on_server_done)
        self._connected_peers: dict[NodeName, dict[NodeName, Position]] = {}
        """The connected peers, in the order in which they get their next digests. Each maps to the
        log positions that it was last sent, by the name of the log's owner.
        """
        self._last_digests: dict[NodeName, tuple[object, int]] = {}
        """For each peer, the log end and table checksum in its latest digest, and how many digests
        in a row have repeated them.
        """
        self._peer_log_ends: dict[NodeName, tuple[BootId, int]] = {}
        """The end of each peer's own log, as (boot id, sequence number), from its latest digest."""
        self._peers_with_missed_entries: set[NodeName] = set()
        """Peers with log entries that this node has missed."""
        self._uncompared_peers: set[NodeName] = set()
        """Peers whose table was neither proved equal nor compared since their stream opened."""
        self._expedited_peers: dict[NodeName, float] = {}
        """Peers whose table must be compared before new pins are made, each with its deadline."""
        self._equal_peers: set[NodeName] = set()
        """Peers whose latest digest has proved that the tables are equal."""
        self._last_comparisons: dict[NodeName, LastComparison] = {}
        self._last_own_comparison: tuple[NodeName | None, float] = None, -math.inf
        """The peer and the start of the last complete comparison that this node has started."""
        self._postponed_requests: dict[NodeName, BucketHashes] = {}
        """Comparisons that peers have started while this node was still receiving its table."""
        self.peer_with_later_uses: NodeName | None = None
        """A peer that has read log entries which this node has only covered by a comparison. That
        does not show how long pins live, so this node has to pull the peer's table.
        """
        self._on_compared = on_compared
        """Called with a peer after each complete comparison that this node has started."""
        self.on_peer_up_to_date: Notification[NodeName] = Notification()
        """Called with a peer once it has, or is being sent, everything in this node's table."""
        self._digest_at = math.inf
        """When digests are next sent. This and the next three deadlines are infinite if unset."""
        self._compare_at = math.inf
        """When the next periodic comparison starts."""
        self._step_at = math.inf
        """When the comparisons that are under way take their next step."""
        self._expedite_at = math.inf
        """When the peers in `_expedited_peers` get their next extra digest."""

    # Streams -----------------------------------------------------------------------------

    def on_stream_opened(self, peer: NodeName, now: float) -> None:
        """Start sending digests to `peer`, which has a new stream."""
        self.on_stream_closed(peer)  # Discard what is left of an earlier stream.
        self._connected_peers[peer] = {}
        self._uncompared_peers.add(peer)
        self._digest_at = min(self._digest_at, now + DIGEST_EVERY_S)
        self._compare_at = min(self._compare_at, now + COMPARE_EVERY_S)

    def on_stream_closed(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self._connected_peers.pop(peer, None)
        self._last_digests.pop(peer, None)
        self._peer_log_ends.pop(peer, None)
        self._peers_with_missed_entries.discard(peer)
        self._equal_peers.discard(peer)
        self._uncompared_peers.discard(peer)
        self._expedited_peers.pop(peer, None)
        self._version_vector.forget(peer)
        self._postponed_requests.pop(peer, None)
        self._client.on_stream_closed(peer)
        self._server.on_stream_closed(peer)

    def last_comparisons(self) -> dict[NodeName, LastComparison]:
        """Return the latest comparison with each connected peer, if there was one."""
        return {
            peer: self._last_comparisons[peer]
            for peer in self._connected_peers
            if peer in self._last_comparisons
        }

    def is_linked(self, peer: NodeName) -> bool:
        """Return whether there is a stream to `peer`."""
        return peer in self._connected_peers

    def has_just_compared(self, peer: NodeName, *, since: float) -> bool:
        """Return whether this node's last complete comparison was with `peer`, and is recent.

        It is recent if it began at the time `since` or later.
        """
        return self._last_own_comparison[0] == peer and self._last_own_comparison[1] >= since

    # Time --------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do; infinity while there are no peers."""
        if not self._connected_peers:
            return math.inf
        if self._step_at == self._expedite_at == math.inf and self._digest_at <= self._compare_at:
            return self._digest_at  # A shortcut for the usual case; this runs twice a round.
        return min(self._digest_at, self._compare_at, self._step_at, self._expedite_at)

    def handle_timer(self, now: float) -> None:
        """Send digests, and start or continue a comparison, as is due."""
        if now >= self._step_at:
            self._step_comparisons(now)
        if now >= self._expedite_at:
            self._send_expedited_digests(now)
        if now >= self._digest_at:
            # Align the digests with the process's other periodic work, to save wake-ups. Those
            # ticks are on the loop's clock, not in table time.
            self._digest_at = next_tick(now - self._ahead_s, DIGEST_EVERY_S) + self._ahead_s
            self._client.give_up_stalled(now)
            self._server.give_up_stalled(now)
            for peer in list(self._connected_peers)[:DIGEST_PEERS_MAX]:
                self._send_digest(peer)
            self._compare_to_fetch_missed_entries(now)
        if now >= self._compare_at:
            self._compare_at = now + COMPARE_EVERY_S
            self._compare_with_most_overdue_peer(now)

    def extend_timeouts(self, lag_s: float, now: float) -> None:
        """Extend the time-outs of comparisons by `lag_s`, for which this process was held up."""
        for peer, deadline in self._expedited_peers.items():
            self._expedited_peers[peer] = min(deadline + lag_s, now + EXPEDITED_S_MAX)
        self._client.extend_timeout(lag_s, now)
        self._server.extend_timeouts(lag_s, now)

    def _step_comparisons(self, now: float) -> None:
        """Let all comparisons take one bounded step, and schedule the next step if needed."""
        self._step_at = math.inf
        # Once this node has received its table, it knows the checksums that these peers asked for.
        if not self._replication.withholds_table:
            for peer, message in self._postponed_requests.items():
                self._server.begin(peer, message, now)
            self._postponed_requests.clear()
        self._server.advance(now)
        self._client.advance(now)
        if self._client.has_work or self._server.has_work or self._postponed_requests:
            self._step_at = now + STEP_EVERY_S

    # When to compare ---------------------------------------------------------------------

    @property
    def is_comparing(self) -> bool:
        """Whether a comparison that this node has started is under way."""
        return self._client.is_busy

    def expedite(self, peer: NodeName, now: float) -> None:
        """Send digests to `peer` at once and often, to get the two tables compared soon.

        New pins wait until `on_peer_up_to_date` is called for `peer`, for at most
        `EXPEDITED_S_MAX`.
        """
        self._expedited_peers[peer] = now + EXPEDITED_S_MAX
        self._expedite_at = now

    def _send_expedited_digests(self, now: float) -> None:
        """Send another digest to each expedited peer, or stop waiting for it at its deadline."""
        for peer, deadline in list(self._expedited_peers.items()):
            if now >= deadline:
                _log.warning("timed out comparing stick tables with a peer", peer=peer)
                self._mark_up_to_date(peer)
            else:
                self._send_digest(peer)

        # A peer gets no digest until it has reported its position in this node's log, so try again
        # sooner in that case.
        lacks_position = any(
            self._replication.log_end(peer) is None for peer in self._expedited_peers
        )
        wait_s = STEP_EVERY_S if lacks_position else EXPEDITED_EVERY_S
        self._expedite_at = now + wait_s if self._expedited_peers else math.inf

    def _mark_up_to_date(self, peer: NodeName) -> None:
        self._expedited_peers.pop(peer, None)
        self.on_peer_up_to_date.notify(peer)

    def compare(self, peer: NodeName, now: float) -> bool:
        """Start a comparison with `peer`; return False during a table transfer or comparison."""
        if self._replication.withholds_table:
            return False
        has_begun = self._client.begin(
            peer, self._peer_log_ends.get(peer), self._version_vector.positions_of(peer), now
        )
        if has_begun:
            self._step_at = now
        return has_begun

    def _compare_to_fetch_missed_entries(self, now: float) -> None:
        """Start a comparison with a peer that has merged log entries which this node has missed.

        Entries of the peer's own log come first. Otherwise choose a peer that stays ahead in the
        log of a member to which this node has no stream.
        """
        peer = min(
            self._peers_with_missed_entries, default=None
        ) or self._version_vector.find_peer_ahead(
            self._replication.positions(),
            connected=self._connected_peers,
            own_name=self._me,
            now=now,
        )
        if peer is not None:
            self.compare(peer, now)

    def _compare_with_most_overdue_peer(self, now: float) -> None:
        """Compare with the peer whose last comparison is the oldest, skipping equal tables."""
        never_compared = LastComparison(-math.inf, 0)
        candidates = {
            peer: self._last_comparisons.get(peer, never_compared)
            for peer in self._connected_peers.keys() - self._equal_peers
        }
        if candidates:
            self.compare(min(candidates, key=lambda peer: (candidates[peer].as_of, peer)), now)

    def _on_client_done(self, comparison: OwnComparison, now: float) -> None:
        """Note that this node's table now holds all that the peer's held at the start."""
        self._uncompared_peers.discard(comparison.peer)
        self._last_own_comparison = comparison.peer, comparison.began_at
        keep_newest(
            self._last_comparisons,
            comparison.peer,
            LastComparison(now, comparison.differing_keys),
            PEERS_MAX,
        )

        if self._version_vector.has_fallen_behind(
            comparison.peer_positions, self._replication.positions(), self._connected_peers
        ):
            self.peer_with_later_uses = comparison.peer
        # The log entries that the peer had merged at the start now count as merged here too.
        self._version_vector.mark_merged(comparison.peer_positions)
        if comparison.peer_log_end is not None:
            self._replication.mark_merged_up_to(comparison.peer, *comparison.peer_log_end)
            self._peers_with_missed_entries.discard(comparison.peer)
        self._mark_up_to_date(comparison.peer)
        self._on_compared(comparison.peer)

        # Only one comparison runs at a time, so an expedited peer may have been waiting for this
        # one to end. Of two nodes, the one with the lower name starts the comparison.
        for peer in self._expedited_peers:
            if peer in self._peer_log_ends and peer in self._uncompared_peers and self._me < peer:
                self.compare(peer, now)

    def _on_server_done(self, peer: NodeName, differing_keys: int, now: float) -> None:
        self._uncompared_peers.discard(peer)
        keep_newest(self._last_comparisons, peer, LastComparison(now, differing_keys), PEERS_MAX)
        self._mark_up_to_date(peer)

    # Digests -----------------------------------------------------------------------------

    def _send_digest(self, peer: NodeName) -> None:
        """Send `peer` a digest, unless it can be skipped because nothing has changed for long."""
        sent_positions = self._connected_peers.pop(peer)
        self._connected_peers[peer] = sent_positions  # Move `peer` to the end of the order.
        log_end = self._replication.log_end(peer)
        if log_end is None:
            return  # `peer` has not yet reported how far it has read this node's log.

        # A digest has only those positions in other members' logs that `peer` was not sent yet.
        new_positions = []
        for origin, ack in self._replication.positions().items():
            position = Position(origin, ack.boot_id, ack.seq)
            if origin != peer and sent_positions.get(origin) != position:
                new_positions.append(position)
        del new_positions[POSITIONS_PER_MESSAGE_MAX:]
        sent_positions.update((position.origin, position) for position in new_positions)
        if new_positions:
            # Forget the logs that this node no longer tracks.
            for origin in sent_positions.keys() - self._replication.positions().keys():
                del sent_positions[origin]

        # While this node is receiving a table, it does not know its checksum.
        table_checksum = None if self._replication.withholds_table else self._buckets.total
        # Send any acknowledgement of the peer's log that has waited for a digest.
        self._replication.acknowledge(peer)

        # Count the identical digests in a row, but only to a peer whose table is equal, and for
        # which no new pins wait.
        previous_digest, repeats = self._last_digests.get(peer, (None, 0))
        is_repeat = (
            previous_digest == (log_end, table_checksum)
            and table_checksum is not None
            and not new_positions
        )
        may_skip = is_repeat and peer in self._equal_peers and peer not in self._expedited_peers
        repeats = repeats + 1 if may_skip else 0
        self._last_digests[peer] = (log_end, table_checksum), repeats

        is_due = repeats < EQUAL_DIGESTS_MAX or repeats % EQUAL_DIGESTS_MAX == 0
        if is_due or len(self._connected_peers) > FEW_PEERS_MAX:
            self._streams.send(peer, Digest(*log_end, table_checksum, tuple(new_positions)))

    def _receive_digest(self, peer: NodeName, digest: Digest, now: float) -> None:
        """Record what a digest says about `peer`, and start a comparison if it calls for one."""
        self._version_vector.update(peer, digest.positions)
        self._peer_log_ends[peer] = (digest.boot_id, digest.seq)
        # A peer without a checksum is still receiving its table, and cannot answer a comparison
        # yet. It is alive though, so the comparison has not stalled.
        if digest.table is None and self._client.keep_waiting_for(peer, now):
            self._replication.note_comparison_progress(peer, now)

        if digest.table == self._buckets.total:
            keep_newest(self._last_comparisons, peer, LastComparison(now, 0), PEERS_MAX)
            self._equal_peers.add(peer)
            self._uncompared_peers.discard(peer)
            self._mark_up_to_date(peer)
        else:
            self._equal_peers.discard(peer)
            # Each table may contain pins from disk that were never in its node's log. So compare
            # once on each stream; the node with the lower name starts that.
            if peer in self._uncompared_peers and self._me < peer and digest.table is not None:
                self.compare(peer, now)

        # The peer has sent its log up to `digest.seq`. If less was merged here, entries were lost.
        position = self._replication.position(peer)
        merged_seq = position.seq if position.boot_id == digest.boot_id else 0
        if digest.seq > merged_seq:
            self._peers_with_missed_entries.add(peer)
            self.compare(peer, now)
        else:
            self._peers_with_missed_entries.discard(peer)

    # Messages from peers -----------------------------------------------------------------

    def receive(self, peer: NodeName, message: RepairMessage, now: float) -> None:
        """Handle a message from a connected peer; the pins in it have already been merged."""
        if peer not in self._connected_peers:
            return
        match message:
            case Digest():
                self._receive_digest(peer, message, now)
            case BucketHashes() if self._replication.withholds_table:
                # This node does not know its checksums yet, and answers as soon as it does.
                if peer in self._postponed_requests or len(self._postponed_requests) < SERVED_MAX:
                    self._postponed_requests[peer] = message
                self._step_at = min(self._step_at, now + STEP_EVERY_S)
            case BucketHashes():
                self._server.begin(peer, message, now)
                self._step_at = now
            case BucketKeys():
                self._server.answer(peer, message, now)
            case BucketsDiffering() | BucketPins():
                self._client.receive(peer, message, now)
                if self._client.has_work:
                    self._step_at = min(self._step_at, now)


KEEPALIVE_S: Final = 2.0
"""How often the keys of a bucket are sent even if that bucket is equal on both sides, so that
neither side mistakes a long comparison for a stalled one.
"""

RECEIVING_S_MAX: Final = 60.0
"""How long a comparison waits for a peer that is still receiving its own, perhaps large, table."""

SERVED_MAX: Final = 8
"""The number of comparisons that peers may have under way here; a further one is not answered, and
its peer starts it again later."""

RANGES_OPEN_MAX: Final = 16
"""The number of key ranges that may be waiting for the peer's answer."""

FIRST_PAGE_RECORDS: Final = 32
"""The number of records that the first read of a bucket fetches; later reads fetch more."""


class ComparisonClient:
    """Runs the comparisons that this node starts, at most one at a time."""

    def __init__(
        self,
        table: LocalTable,
        replication: Replication,
        on_done: Callable[[OwnComparison, float], None],
    ) -> None:
        """Call `on_done` with each complete comparison, and the time at which it ended."""
        self._store = table.store
        self._streams = table.streams
        self._counters = table.counters
        self._replication = replication
        self._on_done = on_done
        self._current: OwnComparison | None = None
        self._request_count = 0
        """The number of comparisons started so far, which is also the latest one's request id."""

    @property
    def is_busy(self) -> bool:
        """Whether a comparison is under way."""
        return self._current is not None

    @property
    def has_work(self) -> bool:
        """Whether `advance` has something to do; if not, the peer has to answer first."""
        comparison = self._current
        return (
            comparison is not None
            and bool(comparison.pending_buckets)
            and comparison.unanswered_ranges < RANGES_OPEN_MAX
        )

    def begin(
        self,
        peer: NodeName,
        peer_log_end: tuple[BootId, int] | None,
        peer_positions: Positions,
        now: float,
    ) -> bool:
        """Start a comparison with `peer`; return False if another one is under way.

        `peer_log_end` and `peer_positions` are from the peer's digests; see `OwnComparison`.
        """
        if self._current is not None:
            return False
        self._request_count += 1
        self._current = OwnComparison(
            peer,
            self._request_count,
            peer_log_end,
            peer_positions,
            began_at=now,
            last_activity_at=now,
            keys_sent_at=now,
        )
        self._counters.comparisons += 1
        self._streams.send(peer, BucketHashes(self._request_count, self._store.buckets.checksums()))
        return True

    def on_stream_closed(self, peer: NodeName) -> None:
        """End the comparison with `peer`, as its stream has closed."""
        if self._current is not None and self._current.peer == peer:
            self._current = None

    def keep_waiting_for(self, peer: NodeName, now: float) -> bool:
        """Restart the time-out of the comparison with `peer`, which is still receiving its table.

        Return False if there is no such comparison, or it began more than `RECEIVING_S_MAX` ago.
        """
        comparison = self._current
        if (
            comparison is None
            or comparison.peer != peer
            or now > comparison.began_at + RECEIVING_S_MAX
        ):
            return False
        comparison.last_activity_at = now
        return True

    def extend_timeout(self, lag_s: float, now: float) -> None:
        """Extend the time-out by `lag_s`, for which this process was held up."""
        if self._current is not None:
            self._current.last_activity_at = min(self._current.last_activity_at + lag_s, now)

    def give_up_stalled(self, now: float) -> None:
        """End a comparison whose peer does not answer."""
        if self._current is not None and now - self._current.last_activity_at > COMPARE_STALL_S:
            self._current = None

    def receive(self, peer: NodeName, message: BucketsDiffering | BucketPins, now: float) -> None:
        """Handle an answer from the comparison's server; its pins have already been merged."""
        comparison = self._current
        if comparison is None or (comparison.peer, comparison.request) != (peer, message.request):
            # This answer belongs to a comparison that has ended or was given up.
            return
        comparison.last_activity_at = now
        if isinstance(message, BucketsDiffering):
            buckets_left = BUCKETS - comparison.buckets_listed
            comparison.pending_buckets.extend(
                islice(zip(message.buckets, message.hashes, strict=False), buckets_left)
            )
            comparison.buckets_listed += min(len(message.buckets), buckets_left)
            comparison.is_bucket_list_complete |= message.last
        else:
            self._repair(comparison, message)
        self._finish_if_done(comparison, now)

    def advance(self, now: float) -> None:
        """Send the keys of the next buckets that still differ."""
        comparison = self._current
        if comparison is None:
            return
        records_read = 0
        while (
            comparison.pending_buckets
            and records_read < RECORDS_PER_ROUND
            and comparison.unanswered_ranges < RANGES_OPEN_MAX
        ):
            if not self._streams.accepts_more(comparison.peer):
                break
            bucket, peer_hash = comparison.pending_buckets.popleft()
            records = _live_records(self._store, bucket, now)
            records_read += len(records) + 1  # Reading an empty bucket takes time too.
            if live_hash(records, now) != peer_hash or now >= comparison.keys_sent_at + KEEPALIVE_S:
                comparison.keys_sent_at = now
                self._send_keys(comparison, bucket, records)
        self._finish_if_done(comparison, now)

    def _send_keys(self, comparison: OwnComparison, bucket: BucketNumber, records: Records) -> None:
        """Send the keys and hashes of a bucket's `records`, in key ranges that cover the bucket."""
        range_start, bucket_end = bucket_range(bucket)
        # An empty bucket needs one message as well, as the peer may have pins in it.
        batch_starts = range(0, max(1, len(records)), KEYS_PER_MESSAGE_MAX)
        for start in batch_starts:
            batch = records[start : start + KEYS_PER_MESSAGE_MAX]
            is_last_batch = start == batch_starts[-1]
            range_end = bucket_end if is_last_batch else batch[-1][0]
            keys = tuple(KeyHash(key, record_hash(key, pin)) for key, pin in batch)
            self._streams.send(
                comparison.peer,
                BucketKeys(comparison.request, range_start, range_end, keys, last=False),
            )
            comparison.unanswered_ranges += 1
            if not is_last_batch:
                range_start = _next_key(range_end)

    def _repair(self, comparison: OwnComparison, message: BucketPins) -> None:
        """Replicate the pins that the peer lacks, and those that have won against the peer's."""
        differing_keys = len(message.pins) + len(message.wanted)
        comparison.differing_keys += differing_keys
        self._counters.keys_repaired += differing_keys
        if message.last:  # The answer for one key range may take several messages.
            comparison.unanswered_ranges -= 1

        # The peer's pins are already merged, so a pin that still differs here has won.
        for record in message.pins:
            local_pin = self._store.get(record.key)
            if local_pin is not None and _identity(local_pin) != _identity(record):
                self._replication.append(record.key, local_pin)
        for key in message.wanted:
            local_pin = self._store.get(key)
            if local_pin is not None:
                self._replication.append(key, local_pin)

    def _finish_if_done(self, comparison: OwnComparison, now: float) -> None:
        """Once all differing buckets are handled, tell the peer, and then await its answers.

        The comparison ends when every message has been answered, including that last one.
        """
        if not comparison.is_bucket_list_complete or comparison.pending_buckets:
            return
        if not comparison.has_sent_end:
            comparison.has_sent_end = True
            # The final message has to carry a key range, although that range is not compared.
            first, _ = bucket_range(BucketNumber(0))
            self._streams.send(
                comparison.peer, BucketKeys(comparison.request, first, first, (), last=True)
            )
            comparison.unanswered_ranges += 1
        elif comparison.unanswered_ranges <= 0:
            self._current = None
            self._on_done(comparison, now)


@dataclass(slots=True)
class _PeerComparison:
    """A comparison that a peer has started."""

    request: int
    last_activity_at: float
    """When the peer last sent a message or was sent hashes; the time-out counts from then."""
    pending_buckets: deque[BucketNumber]
    """The differing buckets whose hashes have yet to be sent."""
    has_sent_all_hashes: bool = False
    """Whether the hashes of all differing buckets have been sent."""
    differing_keys: int = 0
    """The number of differing keys found so far."""


class ComparisonServer:
    """Answers the comparisons that peers start with this node."""

    def __init__(self, table: LocalTable, on_done: Callable[[NodeName, int, float], None]) -> None:
        """After each comparison, call `on_done(peer, number of differing keys, time)`."""
        self._store = table.store
        self._streams = table.streams
        self._on_done = on_done
        self._comparisons: dict[NodeName, _PeerComparison] = {}

    @property
    def has_work(self) -> bool:
        """Whether `advance` has something to do."""
        return any(not comparison.has_sent_all_hashes for comparison in self._comparisons.values())

    def begin(self, peer: NodeName, message: BucketHashes, now: float) -> None:
        """Start to serve a comparison for `peer`, in place of any earlier one of that peer.

        The request is ignored if it is malformed, or if `SERVED_MAX` other peers are being served.
        """
        if len(message.hashes) != BUCKETS:
            return
        if peer in self._comparisons or len(self._comparisons) < SERVED_MAX:
            differing_buckets = deque(self._store.buckets.differing(message.hashes))
            self._comparisons[peer] = _PeerComparison(message.request, now, differing_buckets)

    def on_stream_closed(self, peer: NodeName) -> None:
        """End the comparison with `peer`, as its stream has closed."""
        self._comparisons.pop(peer, None)

    def extend_timeouts(self, lag_s: float, now: float) -> None:
        """Extend the time-outs by `lag_s`, for which this process was held up."""
        for comparison in self._comparisons.values():
            comparison.last_activity_at = min(comparison.last_activity_at + lag_s, now)

    def give_up_stalled(self, now: float) -> None:
        """End the comparisons whose peers are silent."""
        for peer, comparison in list(self._comparisons.items()):
            if now - comparison.last_activity_at > COMPARE_STALL_S:
                del self._comparisons[peer]

    def advance(self, now: float) -> None:
        """Send the peers the hashes of the next buckets that differ, as far as one round allows."""
        records_read = 0
        for peer, comparison in self._comparisons.items():
            if (
                not comparison.has_sent_all_hashes
                and records_read < RECORDS_PER_ROUND
                and self._streams.accepts_more(peer)
            ):
                records_read += self._send_hashes(peer, comparison, now)
                # The peer need not answer hashes that equal its own.
                comparison.last_activity_at = now

    def _send_hashes(self, peer: NodeName, comparison: _PeerComparison, now: float) -> int:
        """Send the hashes of the next buckets; return how many records were read."""
        buckets: list[BucketNumber] = []
        hashes: list[Hash64] = []
        records_read = 0
        while comparison.pending_buckets and records_read < RECORDS_PER_ROUND:
            bucket = comparison.pending_buckets.popleft()
            records = _live_records(self._store, bucket, now)
            records_read += len(records) + 1  # Reading an empty bucket takes time too.
            buckets.append(bucket)
            hashes.append(live_hash(records, now))
        comparison.has_sent_all_hashes = not comparison.pending_buckets
        message = BucketsDiffering(
            comparison.request, tuple(buckets), tuple(hashes), comparison.has_sent_all_hashes
        )
        self._streams.send(peer, message)
        return records_read

    def answer(self, peer: NodeName, key_range: BucketKeys, now: float) -> None:
        """Answer with the differences in a key range, or acknowledge the end of the comparison."""
        comparison = self._comparisons.get(peer)
        if comparison is None or comparison.request != key_range.request:
            return
        comparison.last_activity_at = now

        if bucket_of(key_range.first) != bucket_of(key_range.final):
            # A range must stay within one bucket, or one message could cause a whole table scan.
            del self._comparisons[peer]
            return
        if key_range.last:
            del self._comparisons[peer]
            self._streams.send(peer, BucketPins(key_range.request, (), (), last=True))
            self._on_done(peer, comparison.differing_keys, now)
            return

        pins, wanted_keys = self._difference(key_range, now)
        comparison.differing_keys += len(pins) + len(wanted_keys)
        for start in range(0, len(pins), PINS_PER_MESSAGE_MAX):
            batch = tuple(pins[start : start + PINS_PER_MESSAGE_MAX])
            self._streams.send(peer, BucketPins(key_range.request, batch, (), last=False))
        self._streams.send(peer, BucketPins(key_range.request, (), wanted_keys, last=True))

    def _difference(
        self, key_range: BucketKeys, now: float
    ) -> tuple[list[PinRecord], tuple[SessionKey, ...]]:
        """Compare the client's keys in one range with this node's table.

        Returns:
            The unexpired records that the client lacks or has in another version; and the
            client's keys whose records this node wants.
        """
        # Keys are removed from this as they are matched; those that remain are wanted.
        client_hashes = {key_hash.key: key_hash.hash for key_hash in key_range.keys}
        pins = []
        for key, pin in _records_between(self._store, key_range.first, key_range.final):
            is_identical = client_hashes.get(key) == record_hash(key, pin)
            if is_identical or pin.expires_at > now:
                client_hashes.pop(key, None)
            if not is_identical and pin.expires_at > now:
                pins.append(record_from_pin(key, pin, now=now))
        # A full table asks for no keys, as they would only evict other pins.
        return pins, () if self._store.quota.would_evict(math.inf) else tuple(client_hashes)


def _live_records(store: TableStore, bucket: BucketNumber, now: float) -> Records:
    """Return the records of `bucket` that have not expired, including tombstones."""
    records = _records_between(store, *bucket_range(bucket))
    return [(key, pin) for key, pin in records if pin.expires_at > now]


def _records_between(
    store: TableStore, first: SessionKey, final: SessionKey
) -> Iterator[tuple[SessionKey, Pin]]:
    """Yield the records with keys from `first` to `final`, both included, in key order."""
    after = key_before(first)  # `scan` starts after the given key.
    limit = FIRST_PAGE_RECORDS
    while page := store.scan(after, limit):
        for key, pin in page:
            if key > final:
                return
            yield key, pin
        after = page[-1][0]
        limit = min(2 * limit, RECORDS_PER_ROUND)


def _next_key(key: SessionKey) -> SessionKey:
    """Return the next higher key."""
    return SessionKey((int.from_bytes(key, "big") + 1).to_bytes(len(key), "big"))


def _identity(pin: Pin | PinRecord) -> tuple[object, ...]:
    """Return the fields by which a comparison tells two pins of one key apart.

    `epoch` counts how often the key was pinned again, and `rank` says who has agreed on the pin.
    `stamp_ms` is when it was made, and `claimer` is the node that asked for it.
    """
    return (pin.epoch, pin.rank, pin.stamp_ms, pin.claimer, pin.backend)
