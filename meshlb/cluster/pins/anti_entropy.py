"""Anti-entropy: finds and repairs what replication has missed.

A *digest* has the checksum of a node's table, and how far the node has read each replication log. A
*bucket* is a range of keys. `RepairSchedule` sends digests, chooses the peer with which to compare
tables, and records when that was last done and how many keys differed. `ComparisonClient` runs at
the node that starts a comparison, and `ComparisonServer` at its peer:

    client ──▶ server  BucketHashes: the checksums of all 4,096 buckets
    client ◀── server  BucketsDiffering: those that differ, with the hashes of their live records
    client ──▶ server  BucketKeys: key and hash of each live record of a bucket that still differs
    client ◀── server  BucketPins: pins that the client lacks, and keys that the server lacks

The merge decides which of two pins wins. Pins that the server lacks go into the client's
replication log, and so reach every member. Each step is bounded: a round of the member's loop reads
about `SCAN_PINS` records, and a peer without room in its stream waits.

All methods are called within a round of the member's loop; all times are table time.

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
    before,
    bucket_of,
    bucket_range,
    live_hash,
    record_hash,
)
from meshlb.core.pins.log import PEERS_MAX, VersionVector
from meshlb.core.pins.pin import Pin, record_from_pin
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
"""After this many equal digests, a peer with an equal table gets only every third one."""

FEW_PEERS_MAX: Final = 9
"""With more peers no digest is skipped: peers take turns, and longer pauses would raise alerts."""

COMPARE_EVERY_S: Final = 30.0
"""How often this node compares its table with the peer whose last comparison is the oldest."""

WORK_EVERY_S: Final = 0.005
"""The pause between two steps of a comparison."""

EXPEDITED_EVERY_S: Final = 0.2
"""How often a peer gets a digest while new pins wait until its table has been compared."""

EXPEDITED_S_MAX: Final = 10.0
"""How long new pins wait for the comparison with a peer, which may never answer."""

SCAN_PINS: Final = 512
"""The number of records that one round reads for repair, which takes one or two milliseconds."""

RepairMessage = Digest | BucketHashes | BucketsDiffering | BucketKeys | BucketPins
Positions = dict[NodeName, tuple[BootId, int]]
"""How far each member's log was read: its boot id, and the last sequence number."""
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
    claimed: tuple[BootId, int] | None
    """The end of the peer's log at the start; the comparison fetches everything up to there."""
    vector: Positions
    """How much of the other logs the peer had merged at the start; after the comparison, this node
    has that too."""
    began_at: float
    heard_at: float
    sent_at: float
    differing: int = 0
    """The number of differing keys found so far."""
    told: int = 0
    """The number of buckets that the peer has named; any beyond `BUCKETS` are ignored."""
    todo: deque[tuple[BucketNumber, int]] = field(default_factory=deque)
    """The buckets still to check, each with the peer's hash of its live records."""
    has_all: bool = False
    """Whether the peer has named all buckets that differ."""
    has_client_done: bool = False
    """Whether this node has sent its final, empty `BucketKeys`."""
    ranges_open: int = 0
    """The number of `BucketKeys` that the peer has yet to answer."""


class RepairSchedule:
    """Schedules digests and comparisons, and keeps what is known of each peer's table."""

    def __init__(self, table: LocalTable, replication: Replication, ahead_s: float) -> None:
        """Start without peers; table time is `ahead_s` ahead of the clock of the `ticks`."""
        self._me = table.name
        self._ahead_s = ahead_s
        self._buckets = table.store.buckets
        self._streams = table.streams
        self._replication = replication
        self._vector = VersionVector()
        self._client = ComparisonClient(table, replication, self._client_done)
        self._server = ComparisonServer(table, self._server_done)
        self._peers: dict[NodeName, dict[NodeName, Position]] = {}
        """The linked peers in the order of their next digests, with the positions last sent."""
        self._repeated: dict[NodeName, tuple[object, int]] = {}
        """The contents of the latest digest for each peer, and how often they were unchanged."""
        self._claimed: dict[NodeName, tuple[BootId, int]] = {}
        """The end of each peer's log, by its latest digest."""
        self._missed_from: set[NodeName] = set()
        """Peers with log entries that this node has missed."""
        self._unknown: set[NodeName] = set()
        """Peers whose table was neither proved equal nor compared since their stream opened."""
        self._awaited: dict[NodeName, float] = {}
        """Peers whose table must be compared before new pins are made, each with its deadline."""
        self._alike: set[NodeName] = set()
        """Peers whose latest digest has proved that the tables are equal."""
        self._sync: dict[NodeName, LastComparison] = {}
        self._last_own: tuple[NodeName | None, float] = None, -math.inf
        """The peer and the start of the last complete comparison that this node has started."""
        self._postponed: dict[NodeName, BucketHashes] = {}
        """Comparisons that peers have started while this node was still receiving its table."""
        self.on_compared: Callable[[NodeName], None] = lambda peer: None
        """Called with a peer after each complete comparison that this node has started."""
        self.on_met: Callable[[NodeName], None] = lambda peer: None
        """Called with a peer once it has, or is being sent, everything in this node's table."""
        self._digest_at = math.inf
        self._compare_at = math.inf
        self._work_at = math.inf
        self._expedite_at = math.inf

    # Streams -----------------------------------------------------------------------------

    def opened(self, peer: NodeName, now: float) -> None:
        """Start sending digests to `peer`, which has a new stream."""
        self.closed(peer)
        self._peers[peer] = {}
        self._unknown.add(peer)
        self._digest_at = min(self._digest_at, now + DIGEST_EVERY_S)
        self._compare_at = min(self._compare_at, now + COMPARE_EVERY_S)

    def closed(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self._peers.pop(peer, None)
        self._repeated.pop(peer, None)
        self._claimed.pop(peer, None)
        self._missed_from.discard(peer)
        self._alike.discard(peer)
        self._unknown.discard(peer)
        self._awaited.pop(peer, None)
        self._vector.forget(peer)
        self._postponed.pop(peer, None)
        self._client.closed(peer)
        self._server.closed(peer)

    def sync(self) -> dict[NodeName, LastComparison]:
        """Return the latest comparison with each linked peer, if there was one."""
        return {peer: self._sync[peer] for peer in self._peers if peer in self._sync}

    def is_linked(self, peer: NodeName) -> bool:
        """Return whether there is a stream to `peer`."""
        return peer in self._peers

    def has_just_compared(self, peer: NodeName, *, since: float) -> bool:
        """Return whether our last complete comparison began with `peer` at `since` or later."""
        return self._last_own[0] == peer and self._last_own[1] >= since

    # Time --------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do; infinity while there are no peers."""
        if not self._peers:
            return math.inf
        if self._work_at == self._expedite_at == math.inf and self._digest_at <= self._compare_at:
            return self._digest_at  # This is the usual case, and each round asks twice.
        return min(self._digest_at, self._compare_at, self._work_at, self._expedite_at)

    def handle_timer(self, now: float) -> None:
        """Send digests, and start or continue a comparison, as is due."""
        if now >= self._work_at:
            self._work(now)
        if now >= self._expedite_at:
            self._expedite_all(now)
        if now >= self._digest_at:
            self._digest_at = next_tick(now - self._ahead_s, DIGEST_EVERY_S) + self._ahead_s
            self._client.give_up_stalled(now)
            self._server.give_up_stalled(now)
            for peer in list(self._peers)[:DIGEST_PEERS_MAX]:
                self._send_digest(peer)
            self._compare_where_missed(now)
        if now >= self._compare_at:
            self._compare_at = now + COMPARE_EVERY_S
            self._compare_with_the_least_known(now)

    def postpone(self, lag_s: float, now: float) -> None:
        """Extend the time-outs of comparisons by `lag_s`, the delay of this process."""
        for peer, until in self._awaited.items():
            self._awaited[peer] = min(until + lag_s, now + EXPEDITED_S_MAX)
        self._client.postpone(lag_s, now)
        self._server.postpone(lag_s, now)

    def _work(self, now: float) -> None:
        self._work_at = math.inf
        if not self._replication.is_receiving:
            for peer, message in self._postponed.items():
                self._server.begin(peer, message, now)
            self._postponed.clear()
        self._server.advance(now)
        self._client.advance(now)
        if self._client.has_work or self._server.has_work or self._postponed:
            self._work_at = now + WORK_EVERY_S

    # When to compare ---------------------------------------------------------------------

    @property
    def is_asking(self) -> bool:
        """Whether a comparison that this node has started is under way."""
        return self._client.is_busy

    def expedite(self, peer: NodeName, now: float) -> None:
        """Send digests to `peer` at once and often, as new pins wait for its `on_met`."""
        self._awaited[peer] = now + EXPEDITED_S_MAX
        self._expedite_at = now

    def _expedite_all(self, now: float) -> None:
        for peer, until in list(self._awaited.items()):
            if now >= until:
                _log.warning("timed out comparing stick tables with a peer", peer=peer)
                self._met(peer)
            else:
                self._send_digest(peer)
        is_unplaced = any(self._replication.log_end(peer) is None for peer in self._awaited)
        wait_s = WORK_EVERY_S if is_unplaced else EXPEDITED_EVERY_S
        self._expedite_at = now + wait_s if self._awaited else math.inf

    def _met(self, peer: NodeName) -> None:
        self._awaited.pop(peer, None)
        self.on_met(peer)

    def compare(self, peer: NodeName, now: float) -> bool:
        """Start a comparison with `peer`; return False during a table transfer or comparison."""
        if self._replication.is_receiving:
            return False
        has_begun = self._client.begin(peer, self._claimed.get(peer), self._vector.of(peer), now)
        if has_begun:
            self._work_at = now
        return has_begun

    def _compare_where_missed(self, now: float) -> None:
        peer = min(self._missed_from, default=None) or self._vector.ahead(
            self._replication.positions(), linked=self._peers, me=self._me, now=now
        )
        if peer is not None:
            self.compare(peer, now)

    def _compare_with_the_least_known(self, now: float) -> None:
        never = LastComparison(-math.inf, 0)
        known = {peer: self._sync.get(peer, never) for peer in self._peers.keys() - self._alike}
        if known:
            self.compare(min(known, key=lambda peer: (known[peer].as_of, peer)), now)

    def _client_done(self, asked: OwnComparison, now: float) -> None:
        """Note that this node's table now holds all that the peer's held at the start."""
        self._unknown.discard(asked.peer)
        self._last_own = asked.peer, asked.began_at
        keep_newest(self._sync, asked.peer, LastComparison(now, asked.differing), PEERS_MAX)
        self._vector.cover(asked.vector)
        if asked.claimed is not None:
            self._replication.filled(asked.peer, *asked.claimed)
            self._missed_from.discard(asked.peer)
        self._met(asked.peer)
        self.on_compared(asked.peer)
        for peer in self._awaited:
            if peer in self._claimed and peer in self._unknown and self._me < peer:
                self.compare(peer, now)

    def _server_done(self, peer: NodeName, differing: int, now: float) -> None:
        self._unknown.discard(peer)
        keep_newest(self._sync, peer, LastComparison(now, differing), PEERS_MAX)
        self._met(peer)

    # Digests -----------------------------------------------------------------------------

    def _send_digest(self, peer: NodeName) -> None:
        told = self._peers.pop(peer)
        self._peers[peer] = told  # Move `peer` to the end of the order.
        log_end = self._replication.log_end(peer)
        if log_end is None:
            return  # `peer` has not yet said where its copy of this log continues.
        news = []
        for origin, ack in self._replication.positions().items():
            position = Position(origin, ack.boot_id, ack.seq)
            if origin != peer and told.get(origin) != position:
                news.append(position)
        del news[POSITIONS_PER_MESSAGE_MAX:]
        told.update((position.origin, position) for position in news)
        for origin in told.keys() - self._replication.positions().keys() if news else ():
            del told[origin]
        total = None if self._replication.is_receiving else self._buckets.total
        self._replication.acknowledge(peer)
        before, times = self._repeated.get(peer, (None, 0))
        is_same = before == (log_end, total) and total is not None and not news
        times = times + 1 if is_same and peer in self._alike and peer not in self._awaited else 0
        self._repeated[peer] = (log_end, total), times
        is_due = times < EQUAL_DIGESTS_MAX or times % EQUAL_DIGESTS_MAX == 0
        if is_due or len(self._peers) > FEW_PEERS_MAX:
            self._streams.send(peer, Digest(*log_end, total, tuple(news)))

    def _receive_digest(self, peer: NodeName, digest: Digest, now: float) -> None:
        self._vector.update(peer, digest.positions)
        self._claimed[peer] = (digest.boot_id, digest.seq)
        if digest.table is None and self._client.wait_longer(peer, now):
            self._replication.heard(peer, now)
        if digest.table == self._buckets.total:
            keep_newest(self._sync, peer, LastComparison(now, 0), PEERS_MAX)
            self._alike.add(peer)
            self._unknown.discard(peer)
            self._met(peer)
        else:
            self._alike.discard(peer)
            # Each table may contain pins from disk that were never in its node's log.
            if peer in self._unknown and self._me < peer and digest.table is not None:
                self.compare(peer, now)
        read = self._replication.position(peer)
        if digest.seq > (read.seq if read.boot_id == digest.boot_id else 0):
            self._missed_from.add(peer)
            self.compare(peer, now)
        else:
            self._missed_from.discard(peer)

    # Messages from peers -----------------------------------------------------------------

    def receive(self, peer: NodeName, message: RepairMessage, now: float) -> None:
        """Handle a message of a linked peer; the pins in it have already been merged."""
        if peer not in self._peers:
            return
        match message:
            case Digest():
                self._receive_digest(peer, message, now)
            case BucketHashes() if self._replication.is_receiving:
                # This node does not know its checksums yet, and answers as soon as it does.
                if peer in self._postponed or len(self._postponed) < SERVED_MAX:
                    self._postponed[peer] = message
                self._work_at = min(self._work_at, now + WORK_EVERY_S)
            case BucketHashes():
                self._server.begin(peer, message, now)
                self._work_at = now
            case BucketKeys():
                self._server.answer(peer, message, now)
            case BucketsDiffering() | BucketPins():
                self._client.receive(peer, message, now)
                if self._client.has_work:
                    self._work_at = min(self._work_at, now)


KEEPALIVE_S: Final = 2.0
"""How often the keys of a bucket are sent even if it is equal, so that neither side takes a long
comparison for a stalled one."""

RECEIVING_S_MAX: Final = 60.0
"""How long a comparison waits for a peer that is still receiving its own, perhaps large, table."""

SERVED_MAX: Final = 8
"""The number of comparisons that peers may have under way here; a further one is not answered, and
its peer starts it again later."""

RANGES_OPEN_MAX: Final = 16
"""The number of key ranges that may be waiting for the peer's answer."""

PAGE_PINS: Final = 32
"""The number of records in the first page of a bucket; later pages are larger."""


class ComparisonClient:
    """The comparison that this node has started; at most one at a time."""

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
        self._requests = 0

    @property
    def is_busy(self) -> bool:
        """Whether a comparison is under way."""
        return self._current is not None

    @property
    def has_work(self) -> bool:
        """Whether `advance` has something to do; if not, the peer has to answer first."""
        asked = self._current
        return asked is not None and bool(asked.todo) and asked.ranges_open < RANGES_OPEN_MAX

    def begin(
        self, peer: NodeName, claimed: tuple[BootId, int] | None, vector: Positions, now: float
    ) -> bool:
        """Start a comparison with `peer`; return False if another one is under way."""
        if self._current is not None:
            return False
        self._requests += 1
        self._current = OwnComparison(peer, self._requests, claimed, vector, now, now, now)
        self._counters.comparisons += 1
        self._streams.send(peer, BucketHashes(self._requests, self._store.buckets.checksums()))
        return True

    def closed(self, peer: NodeName) -> None:
        """End the comparison with `peer`, as its stream has closed."""
        if self._current is not None and self._current.peer == peer:
            self._current = None

    def wait_longer(self, peer: NodeName, now: float) -> bool:
        """Extend the time-out of a comparison with `peer`; return whether it was extended."""
        asked = self._current
        if asked is None or asked.peer != peer or now > asked.began_at + RECEIVING_S_MAX:
            return False
        asked.heard_at = now
        return True

    def postpone(self, lag_s: float, now: float) -> None:
        """Wait `lag_s` longer for the peer."""
        if self._current is not None:
            self._current.heard_at = min(self._current.heard_at + lag_s, now)

    def give_up_stalled(self, now: float) -> None:
        """End a comparison whose peer does not answer."""
        if self._current is not None and now - self._current.heard_at > COMPARE_STALL_S:
            self._current = None

    def receive(self, peer: NodeName, message: BucketsDiffering | BucketPins, now: float) -> None:
        """Handle an answer; the pins in it have already been merged."""
        asked = self._current
        if asked is None or (asked.peer, asked.request) != (peer, message.request):
            return
        asked.heard_at = now
        if isinstance(message, BucketsDiffering):
            room = BUCKETS - asked.told
            asked.todo.extend(islice(zip(message.buckets, message.hashes, strict=False), room))
            asked.told += min(len(message.buckets), room)
            asked.has_all |= message.last
        else:
            self._repair(asked, message)
        self._finish_if_done(asked, now)

    def advance(self, now: float) -> None:
        """Send the keys of the next buckets that still differ."""
        asked = self._current
        if asked is None:
            return
        read = 0
        while asked.todo and read < SCAN_PINS and asked.ranges_open < RANGES_OPEN_MAX:
            if not self._streams.accepts_more(asked.peer):
                break
            bucket, theirs = asked.todo.popleft()
            records = _live(self._store, bucket, now)
            read += len(records) + 1
            if live_hash(records, now) != theirs or now >= asked.sent_at + KEEPALIVE_S:
                asked.sent_at = now
                self._send_keys(asked, bucket, records)
        self._finish_if_done(asked, now)

    def _send_keys(self, asked: OwnComparison, bucket: BucketNumber, records: Records) -> None:
        """Send the keys of a bucket, in ranges that cover all of it."""
        first, final = bucket_range(bucket)
        parts = range(0, max(1, len(records)), KEYS_PER_MESSAGE_MAX)
        for start in parts:
            part = records[start : start + KEYS_PER_MESSAGE_MAX]
            is_final = start == parts[-1]
            upto = final if is_final else part[-1][0]
            keys = tuple(KeyHash(key, record_hash(key, pin)) for key, pin in part)
            self._streams.send(asked.peer, BucketKeys(asked.request, first, upto, keys, last=False))
            asked.ranges_open += 1
            if not is_final:
                first = _after(upto)

    def _repair(self, asked: OwnComparison, message: BucketPins) -> None:
        """Replicate the pins that the peer lacks, and those that have won against the peer's."""
        found = len(message.pins) + len(message.wanted)
        asked.differing += found
        self._counters.keys_repaired += found
        asked.ranges_open -= message.last
        for record in message.pins:
            mine = self._store.get(record.key)
            if mine is not None and _identity(mine) != _identity(record):
                self._replication.append(record.key, mine)
        for key in message.wanted:
            mine = self._store.get(key)
            if mine is not None:
                self._replication.append(key, mine)

    def _finish_if_done(self, asked: OwnComparison, now: float) -> None:
        if not asked.has_all or asked.todo:
            return
        if not asked.has_client_done:
            asked.has_client_done = True
            first, _ = bucket_range(BucketNumber(0))
            self._streams.send(asked.peer, BucketKeys(asked.request, first, first, (), last=True))
            asked.ranges_open += 1
        elif asked.ranges_open <= 0:
            self._current = None
            self._on_done(asked, now)


@dataclass(slots=True)
class _PeerComparison:
    """A comparison that a peer has started."""

    request: int
    heard_at: float
    todo: deque[BucketNumber]
    is_told: bool = False
    """Whether the hashes of all differing buckets have been sent."""
    differing: int = 0


class ComparisonServer:
    """The comparisons that peers have started with this node."""

    def __init__(self, table: LocalTable, on_done: Callable[[NodeName, int, float], None]) -> None:
        """After each comparison, call `on_done(peer, number of differing keys, time)`."""
        self._store = table.store
        self._streams = table.streams
        self._on_done = on_done
        self._served: dict[NodeName, _PeerComparison] = {}

    @property
    def has_work(self) -> bool:
        """Whether `advance` has something to do."""
        return any(not served.is_told for served in self._served.values())

    def begin(self, peer: NodeName, message: BucketHashes, now: float) -> None:
        """Start to serve a comparison for `peer`."""
        if len(message.hashes) != BUCKETS:
            return
        if peer in self._served or len(self._served) < SERVED_MAX:
            todo = deque(self._store.buckets.differing(message.hashes))
            self._served[peer] = _PeerComparison(message.request, now, todo)

    def closed(self, peer: NodeName) -> None:
        """End the comparison with `peer`, as its stream has closed."""
        self._served.pop(peer, None)

    def postpone(self, lag_s: float, now: float) -> None:
        """Wait `lag_s` longer for the peers."""
        for served in self._served.values():
            served.heard_at = min(served.heard_at + lag_s, now)

    def give_up_stalled(self, now: float) -> None:
        """End the comparisons whose peers are silent."""
        for peer, served in list(self._served.items()):
            if now - served.heard_at > COMPARE_STALL_S:
                del self._served[peer]

    def advance(self, now: float) -> None:
        """Send the hashes of some of the buckets that differ."""
        read = 0
        for peer, served in self._served.items():
            if not served.is_told and read < SCAN_PINS and self._streams.accepts_more(peer):
                read += self._send_hashes(peer, served, now)
                served.heard_at = now  # The peer need not answer hashes that equal its own.

    def _send_hashes(self, peer: NodeName, served: _PeerComparison, now: float) -> int:
        """Send the hashes of the next buckets; return how many records were read."""
        buckets: list[BucketNumber] = []
        hashes: list[Hash64] = []
        read = 0
        while served.todo and read < SCAN_PINS:
            bucket = served.todo.popleft()
            records = _live(self._store, bucket, now)
            read += len(records) + 1
            buckets.append(bucket)
            hashes.append(live_hash(records, now))
        served.is_told = not served.todo
        told = BucketsDiffering(served.request, tuple(buckets), tuple(hashes), served.is_told)
        self._streams.send(peer, told)
        return read

    def answer(self, peer: NodeName, asked: BucketKeys, now: float) -> None:
        """Send the differences in a range, or acknowledge the end of the comparison."""
        served = self._served.get(peer)
        if served is None or served.request != asked.request:
            return
        served.heard_at = now
        if bucket_of(asked.first) != bucket_of(asked.final):
            del self._served[peer]  # Such a range might be the whole table.
            return
        if asked.last:
            del self._served[peer]
            self._streams.send(peer, BucketPins(asked.request, (), (), last=True))
            self._on_done(peer, served.differing, now)
            return
        pins, wanted = self._difference(asked, now)
        served.differing += len(pins) + len(wanted)
        for start in range(0, len(pins), PINS_PER_MESSAGE_MAX):
            part = tuple(pins[start : start + PINS_PER_MESSAGE_MAX])
            self._streams.send(peer, BucketPins(asked.request, part, (), last=False))
        self._streams.send(peer, BucketPins(asked.request, (), wanted, last=True))

    def _difference(
        self, asked: BucketKeys, now: float
    ) -> tuple[list[PinRecord], tuple[SessionKey, ...]]:
        """Return the pins that the client lacks or has differently, and the keys missing here."""
        theirs = {short.key: short.hash for short in asked.keys}
        pins = []
        for key, pin in _between(self._store, asked.first, asked.final):
            is_alike = theirs.get(key) == record_hash(key, pin)
            if is_alike or pin.expires_at > now:
                theirs.pop(key, None)
            if not is_alike and pin.expires_at > now:
                pins.append(record_from_pin(key, pin, now=now))
        # A full table asks for no keys, as they would only evict other pins.
        return pins, () if self._store.quota.would_displace(math.inf) else tuple(theirs)


def _live(store: TableStore, bucket: BucketNumber, now: float) -> Records:
    records = _between(store, *bucket_range(bucket))
    return [(key, pin) for key, pin in records if pin.expires_at > now]


def _between(
    store: TableStore, first: SessionKey, final: SessionKey
) -> Iterator[tuple[SessionKey, Pin]]:
    after = before(first)
    limit = PAGE_PINS
    while page := store.scan(after, limit):
        for key, pin in page:
            if key > final:
                return
            yield key, pin
        after = page[-1][0]
        limit = min(2 * limit, SCAN_PINS)


def _after(key: SessionKey) -> SessionKey:
    return SessionKey((int.from_bytes(key, "big") + 1).to_bytes(len(key), "big"))


def _identity(pin: Pin | PinRecord) -> tuple[object, ...]:
    return (pin.epoch, pin.rank, pin.stamp_ms, pin.claimer, pin.backend)
