"""Request limits for each client, counted by all processes of all nodes together.

Suppose a client may send 10 requests a second, and spreads them over three nodes. Each process has
its own leaky bucket for that client, decides without waiting, and reports what it has admitted.

The level of a bucket rises by one for each request that any process admits, and falls at the rate
of the limit. A request is admitted if it fits. The other processes hear of it a moment later, and
add it even if the bucket overflows. So a burst at many nodes at the same moment may exceed the
limit, but it is paid back: over time, no more is admitted than the limit allows.

Two rules keep that fair and cheap:

- *No client below the limit is refused.* Requests that are reported late were admitted earlier, and
  a bucket that was empty meanwhile has leaked nothing of them. `Bucket.credit` makes up for that.
- *Only what matters is reported.* A client that stays below the share of one process, everywhere,
  cannot exceed the limit, and is not reported to anybody: see `Bucket.heat`.

`Limits` has one `Limit` for each configured limit, and that has one `Bucket` for each client. The
proxy calls `Limit.admit`. `Limits.news` makes the reports, and `Limits.receive` counts them.

Spec: protocol/spec/broadcast.md, B18 and B92.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from meshlb.cache_budget import budget
from meshlb.native import c_struct
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec

REPORT_EVERY_S: Final = 0.1
"""How often processes tell each other what they have admitted."""

LATE_S: Final = 0.3
"""The time within which a process hears what others have admitted.

Others wait before they report it, and so does a worker in between. If it takes longer, a client
that is close to its limit may be refused too early.
"""

KEYS_MAX: Final = 240_000
"""The most clients that are counted, of all limits together, at some 200 bytes each.

Beyond it, clients are forgotten that have asked for nothing lately and are far below their limit;
they start again. So the last 100,000 are known in any case.
"""

KEYS_MIN: Final = 1_024
"""How many clients each limit can count in any case."""

AGE_S_MAX: Final = 60.0
"""How long a client may ask for nothing before it is forgotten, once its bucket is empty."""

KNOWN_S_MIN: Final = 2.0
"""A newly started process is told only of buckets that take at least this long to empty."""

KEY_BYTES_MAX: Final = 16
"""The longest key of a client; payloads with longer ones are refused."""

COUNT_MAX: Final = 2**31 - 1
"""The most requests that a payload may report of one client; more than a node serves in a day."""

ADMIT: Final = "admit"
TAKE_BACK: Final = "take_back"
"""The methods of a `Limit` that the fast path of the proxy calls."""

ADMITTED: Final = PayloadCodec(tuple[bytes, dict[bytes, int]])
"""The report of a process: a limit, and how many requests of each client it has admitted."""

_LEVELS: Final = PayloadCodec(tuple[bytes, dict[bytes, float]])
"""Like `ADMITTED`, with fractional counts, which only the processes of one node exchange."""

_KEYS_PER_PAYLOAD: Final = (PAYLOAD_BYTES_MAX - 64) // (KEY_BYTES_MAX + 11)
_TOLERANCE: Final = 1e-6
"""The tolerance for floating-point rounding in a bucket's level."""


@c_struct
class Bucket:
    """The leaky bucket of one client.

    Attributes:
        at: the time at which the other values were correct, in seconds.
        level: the requests that have not leaked yet.
        credit: what an empty bucket could have leaked lately; requests that are reported late use
            it up before they raise the level.
        heat: a second level, which falls at the rate divided by the number of processes. The
            client's requests are reported while it is above `Limit._warm`.
        untold: requests admitted here that the others have not heard of. This count leaks like
            `level`, unless a report is due.
        is_news: whether the bucket is queued for the next report.
    """

    at: float
    level: float
    credit: float
    heat: float
    untold: float
    is_news: bool

    __slots__ = ("at", "credit", "heat", "is_news", "level", "untold")

    def __init__(self, at: float, credit: float) -> None:
        self.at = at
        self.credit = credit
        self.heat = self.level = self.untold = 0.0
        self.is_news = False


@c_struct
class Limit:
    """A limit on the requests of each client.

    Attributes:
        id: the identifier, which is the same at all processes that count together.
    """

    _buckets: dict[bytes, Bucket]
    _rate_per_s: float
    _brim: float
    """The highest level at which another request still fits."""
    _credit_max: float
    _calm: float
    """The fraction of the rate at which `Bucket.heat` falls."""
    _warm: float
    """The heat above which a client is reported; 0 if there is no other process."""
    _heat_max: float

    __slots__ = (
        *("_brim", "_buckets", "_calm", "_credit_max", "_heat_max", "_rate_per_s", "_warm"),
        *("__dict__", "__weakref__"),
    )

    def __init__(self, id_: bytes, *, requests_per_s: float, burst: int) -> None:
        """Start with empty buckets; call `Limits.of` to get a limit.

        Args:
            id_: the identifier, which is the same at all processes that count together.
            requests_per_s: the average rate.
            burst: how many requests are admitted at once after a pause.
        """
        self.id = id_
        self._requests_per_s = requests_per_s
        self._burst = burst
        self._buckets = {}
        self._older: dict[bytes, Bucket] = {}
        """The buckets not used since the last `_rotate`; a use moves one back to `_buckets`."""
        self._rotate_at = -math.inf
        self._to_report: dict[bytes, Bucket] = {}

    def configure(self, *, requests_per_s: float, burst: int) -> bool:
        """Change the rate and the burst, and keep counting; return whether they have changed."""
        before = self._requests_per_s, self._burst
        self._requests_per_s = requests_per_s
        self._burst = burst
        return before != (requests_per_s, burst)

    def share(self, *, part: float, processes: int, keys_max: int) -> None:
        """Adapt the limit to the processes that share it; see `Limits.share`."""
        self._rate_per_s = self._requests_per_s * part
        capacity = max(1.0, self._burst * part)
        self._brim = capacity - 1 + _TOLERANCE
        self._calm = 1 / processes
        self._credit_max = self._rate_per_s * LATE_S if processes > 1 else 0.0
        self._warm = capacity / (2 * processes) if processes > 1 else 0.0
        self._heat_max = self._warm + capacity
        self._rotate_s = min(self._heat_max * processes / self._rate_per_s, AGE_S_MAX)
        # Two generations of 7/16, and 1/8 that survives a rotation, add up to `keys_max`.
        self._recent_max = max(1, keys_max * 7 // 16)
        self._kept_max = keys_max // 8

    def admit(self, key: bytes, now: float) -> bool:
        """Return whether a request of the client `key` is admitted; if so, count it.

        Args:
            key: the key of the client, of up to `KEY_BYTES_MAX` bytes.
        """
        bucket = self._buckets.get(key) or self._find(key, now)
        self._leak(bucket, now)
        if bucket.level > self._brim:
            return False
        bucket.level += 1
        if self._warm:
            bucket.untold += 1
            if self._add_heat(bucket, 1) and not bucket.is_news:
                bucket.is_news = True
                self._to_report[key] = bucket
        return True

    def take_back(self, key: bytes) -> None:
        """Stop counting the request that was admitted last, because it will come again."""
        bucket = self._buckets.get(key) or self._older.get(key)
        if bucket is not None:
            bucket.level = max(0.0, bucket.level - 1)
            bucket.untold = max(0.0, bucket.untold - 1)

    def wait_s(self, key: bytes, now: float) -> float:
        """Return in how many seconds a request of the client is admitted."""
        bucket = self._buckets.get(key) or self._find(key, now)
        self._leak(bucket, now)
        return max(0.0, bucket.level - self._brim) / self._rate_per_s

    def add(self, key: bytes, count: float, now: float) -> None:
        """Count the requests of the client that another process has admitted."""
        bucket = self._buckets.get(key) or self._find(key, now)
        self._leak(bucket, now)
        leaked = min(bucket.credit, count)
        bucket.credit -= leaked
        bucket.level += count - leaked
        self._add_heat(bucket, count)

    def raise_to(self, key: bytes, level: float, now: float) -> None:
        """Count the requests of the client by which `level` exceeds those that are known here."""
        bucket = self._buckets.get(key) or self._find(key, now)
        self._leak(bucket, now)
        if level > bucket.level:
            self.add(key, level - bucket.level, now)

    def add_unreported(self, seconds: float) -> None:
        """Add what leaks in `seconds` to each client that is close to its limit.

        Others have admitted that much without this process hearing of it.
        """
        count = seconds * self._rate_per_s
        for bucket in (*self._buckets.values(), *self._older.values()):
            if 2 * bucket.level > self._brim:
                bucket.level += count

    @property
    def has_news(self) -> bool:
        """Whether `drain_news` has anything to look at."""
        return bool(self._to_report)

    def drain_news(self) -> dict[bytes, int]:
        """Return what to report to the others, by client, and consider it reported."""
        news: dict[bytes, int] = {}
        for key, bucket in self._to_report.items():
            count = min(int(bucket.untold), COUNT_MAX)
            bucket.untold -= count
            bucket.is_news = False
            if count:
                news[key] = count
        self._to_report.clear()
        return news

    def known(self, now: float, *, is_exact: bool) -> dict[bytes, float]:
        """Return what to report to a process that has just started, by client."""
        least = max(0.0 if is_exact else 1.0, self._rate_per_s * KNOWN_S_MIN)
        levels = {
            key: self._level(bucket, now) - (0.0 if is_exact else bucket.untold)
            for buckets in (self._older, self._buckets)
            for key, bucket in buckets.items()
        }
        return {
            key: min(level if is_exact else int(level), COUNT_MAX)
            for key, level in levels.items()
            if level >= least
        }

    def __len__(self) -> int:
        return len(self._buckets) + len(self._older)

    def _leak(self, bucket: Bucket, now: float) -> None:
        leaked = (now - bucket.at) * self._rate_per_s
        if leaked <= 0:
            return
        bucket.at = now
        level = bucket.level - leaked
        if level < 0:
            credit = bucket.credit - level
            bucket.credit = credit if credit < self._credit_max else self._credit_max
            level = 0.0
        bucket.level = level
        if self._warm:
            heat = bucket.heat - leaked * self._calm
            bucket.heat = heat if heat > 0 else 0.0
            if not bucket.is_news:
                untold = bucket.untold - leaked
                bucket.untold = untold if untold > 0 else 0.0

    def _add_heat(self, bucket: Bucket, count: float) -> bool:
        """Count requests of the client; return whether to report its next ones to the others.

        A refused client adds no heat, and cools down. That takes as long as it takes to empty a
        bucket that all processes have filled, so no process stops reporting too early.
        """
        heat = bucket.heat + count
        bucket.heat = heat if heat < self._heat_max else self._heat_max
        return heat > self._warm

    def _find(self, key: bytes, now: float) -> Bucket:
        """Return the bucket of a client that is not among the recent ones."""
        if now >= self._rotate_at or len(self._buckets) >= self._recent_max:
            self._rotate(now)
            budget.watch(self)
        bucket = self._older.pop(key, None)
        if bucket is None:
            bucket = Bucket(now, self._credit_max)
        self._buckets[key] = bucket
        return bucket

    def age(self, now: float) -> float:
        """Forget clients that have left, even if no new one comes; see `Ageing`."""
        if now >= self._rotate_at:
            self._rotate(now)
        if len(self):
            return self._rotate_at
        self._rotate_at = -math.inf  # The next client makes `_find` watch this limit again.
        return math.inf

    def _rotate(self, now: float) -> None:
        """Make the recent buckets the older ones; of the previous older ones, keep those not empty.

        If there are too many, keep only those that are close to their limit.
        """
        older = self._older.items()
        kept = {key: bucket for key, bucket in older if self._level(bucket, now) > 0}
        if len(kept) + len(self._buckets) > self._recent_max + self._kept_max:
            full = [key for key in kept if self._level(kept[key], now) > self._brim / 2]
            kept = {key: kept[key] for key in full[-self._kept_max :]}
        self._older = kept | self._buckets if kept else self._buckets
        self._buckets = {}
        self._rotate_at = now + self._rotate_s

    def _level(self, bucket: Bucket, now: float) -> float:
        return bucket.level - (now - bucket.at) * self._rate_per_s


class LimitSharing(NamedTuple):
    """The processes that hear of each other: all, or those on one side of a partition."""

    processes: int = 1
    """How many processes there are, including this one."""
    part: float = 1.0
    """Their fraction of any cluster-wide limit, from 0 to 1."""


class Limits:
    """All limits of one process.

    Attributes:
        contested: the identifiers that several limits of the present configuration would share;
            each of these limits gets a more specific one.
        side: the processes that count together.
    """

    def __init__(self) -> None:
        self.contested: Collection[bytes] = ()
        self._limits: WeakValueDictionary[bytes, Limit] = WeakValueDictionary()
        self.side = LimitSharing()

    def of(self, id_: bytes, *, requests_per_s: float, burst: int) -> Limit:
        """Return the limit `id_`, which keeps counting for as long as somebody holds it."""
        limit = self._limits.get(id_)
        if limit is None:
            limit = Limit(id_, requests_per_s=requests_per_s, burst=burst)
            self._limits[id_] = limit
            self._share()
        elif limit.configure(requests_per_s=requests_per_s, burst=burst):
            self._share()
        return limit

    @property
    def has_any(self) -> bool:
        """Whether any limit is in use."""
        return bool(self._limits)

    def known_by(self, id_: bytes) -> Limit | None:
        """Return the limit `id_` if it is in use."""
        return self._limits.get(id_)

    def take(
        self, contested: Collection[bytes], planned: Iterable[tuple[Limit, float, int]]
    ) -> None:
        """Put the limits of a `LimitPlan` in force, each with its rate and its burst."""
        self.contested = contested
        for limit, requests_per_s, burst in planned:
            limit.configure(requests_per_s=requests_per_s, burst=burst)
            self._limits[limit.id] = limit
        self._share()

    def plan(self, contested: Collection[bytes]) -> "LimitPlan":
        """Return the limits of a configuration that is not in force yet; see `contested`."""
        return LimitPlan(self, contested)

    def share(self, *, part: float, processes: int, owed_s: float = 0.0) -> None:
        """Adapt all limits to the processes that hear of each other now.

        Args:
            part: the part of each limit that is for these processes.
            processes: how many there are.
            owed_s: an estimate of others' unreported requests, as the time they take to leak.
        """
        if (processes, part) != self.side:
            for limit in list(self._limits.values()) if owed_s else ():
                limit.add_unreported(owed_s)
            self.side = LimitSharing(processes, part)
            self._share()

    def _share(self) -> None:
        limits = list(self._limits.values())
        keys_max = max(KEYS_MIN, KEYS_MAX // max(1, len(limits)))
        for limit in limits:
            limit.share(part=self.side.part, processes=self.side.processes, keys_max=keys_max)

    def news(self) -> list[Payload]:
        """Return payloads for all other processes, with what was admitted since the last call."""
        limits = (
            [limit for limit in self._limits.values() if limit.has_news] if self._limits else ()
        )
        return [payload for limit in limits for payload in _packed(limit.id, limit.drain_news())]

    def known(self, now: float, *, is_exact: bool = True) -> list[Payload]:
        """Return payloads for a process that has just started, with what clients have used up.

        Otherwise it would admit clients that other processes will refuse for a long time.

        Args:
            is_exact: False rounds down to whole requests, as the protocol between nodes demands,
                and leaves out those that `news` may yet report.
        """
        return [
            payload
            for limit in list(self._limits.values())
            for payload in _packed(limit.id, limit.known(now, is_exact=is_exact))
        ]

    def receive(self, payload: bytes, now: float, *, is_total: bool = False) -> None:
        """Count what another process reports in a payload.

        Args:
            is_total: whether it comes from `known`, and so may include what is counted already.

        Raises:
            ValueError: the payload is invalid; nothing has changed.
        """
        id_, counts = _LEVELS.unpack(payload)
        if not all(len(key) <= KEY_BYTES_MAX for key in counts) or not all(
            0 < count <= COUNT_MAX for count in counts.values()
        ):
            raise ValueError("the report of admitted requests is malformed")
        limit = self._limits.get(id_)
        if limit is not None:  # Otherwise the sender has another configuration.
            apply = limit.raise_to if is_total else limit.add
            for key, count in counts.items():
                apply(key, count, now)


def _packed(id_: bytes, counts: Mapping[bytes, float]) -> Iterator[Payload]:
    pairs = list(counts.items())
    for start in range(0, len(pairs), _KEYS_PER_PAYLOAD):
        yield _LEVELS.pack((id_, dict(pairs[start : start + _KEYS_PER_PAYLOAD])))


class LimitPlan:
    """The limits of a configuration that is not in force yet, used in place of `Limits`.

    Limits that are in use keep their previous parameters until `apply`, which distributes all
    limits only once, however many are new.
    """

    def __init__(self, limits: Limits, contested: Collection[bytes]) -> None:
        self.contested = contested
        self._limits = limits
        self._planned: dict[bytes, tuple[Limit, float, int]] = {}

    def of(self, id_: bytes, *, requests_per_s: float, burst: int) -> Limit:
        """Return the limit `id_`; see `Limits.of`."""
        known = self._planned.get(id_)
        limit = known[0] if known is not None else self._limits.known_by(id_)
        if limit is None:
            limit = Limit(id_, requests_per_s=requests_per_s, burst=burst)
        self._planned[id_] = limit, requests_per_s, burst
        return limit

    def apply(self) -> None:
        """Put the limits of the configuration in force."""
        self._limits.take(self.contested, self._planned.values())
