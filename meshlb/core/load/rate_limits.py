"""Rate limits for each client, counted by all processes of all nodes together.

Suppose a client may send 10 requests a second, and spreads them over three nodes. Each process has
its own leaky bucket for that client, decides without waiting, and reports what it has admitted.

The level of a bucket rises by one for each request that any process admits, and falls at the rate
of the limit. A request is admitted if it fits. The other processes receive the report a moment
later, and add the request even if their bucket overflows. So a burst at many nodes at the same
moment may exceed the limit, but it is paid back: over time, no more is admitted than the limit
allows.

Two rules keep that fair and cheap:

- No client below the limit is refused. Requests that are reported late were admitted earlier, so
  part of them should have leaked already. `Bucket.credit` makes up for that.
- Only busy clients are reported. A client that stays below one process's share of the limit at
  every process cannot exceed the limit, and so is not reported: see `Bucket.heat`.

`Limits` has one `Limit` for each configured limit, and that has one `Bucket` for each client. The
proxy calls `Limit.admit`. `Limits.drain_reports` makes the reports, and `Limits.receive` counts
them.

Spec: protocol/spec/broadcast.md, B18 and B92.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from meshlb.cache_budget import budget
from meshlb.model import PoolName
from meshlb.native import c_struct
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec

REPORT_EVERY_S: Final = 0.1
"""How often processes report to each other what they have admitted."""

REPORT_DELAY_S: Final = 0.3
"""The time within which a process is assumed to learn what the others have admitted.

The sender batches its reports, and a report to or from a worker process is delayed once more on the
way. If it takes longer, a client that is close to its limit may be refused too early.
"""

KEYS_MAX: Final = 240_000
"""The most clients that are tracked, over all limits together, at some 200 bytes each.

Beyond it, clients that have been idle lately and are far below their limit are forgotten, and start
again with an empty bucket. The 100,000 most recent clients are tracked in any case.
"""

KEYS_MIN: Final = 1_024
"""How many clients each limit can track, however many limits share `KEYS_MAX`."""

IDLE_S_MAX: Final = 60.0
"""How long a client may be idle before it is forgotten, once its bucket is empty."""

SNAPSHOT_DRAIN_S_MIN: Final = 2.0
"""A newly started process is sent only the buckets that take at least this long to empty."""

KEY_BYTES_MAX: Final = 16
"""The longest key of a client; payloads with longer ones are refused."""

COUNT_MAX: Final = 2**31 - 1
"""The most requests that a payload may report of one client; more than a node serves in a day."""

ADMIT: Final = "admit"
TAKE_BACK: Final = "take_back"
"""The names of the methods of a `Limit` that the C fast path calls."""

ADMITTED: Final = PayloadCodec(tuple[bytes, dict[bytes, int]])
"""The payload of a report: a limit's id, and how many requests of each client were admitted."""

_LEVELS: Final = PayloadCodec(tuple[bytes, dict[bytes, float]])
"""Like `ADMITTED`, with fractional counts, which only the processes of one node exchange."""

_KEYS_PER_PAYLOAD: Final = (PAYLOAD_BYTES_MAX - 64) // (KEY_BYTES_MAX + 11)
"""How many clients fit into one payload, allowing for the overhead of the encoding."""
_TOLERANCE: Final = 1e-6
"""The tolerance for floating-point rounding in a bucket's level."""


@c_struct
class Bucket:
    """The leaky bucket of one client.

    Attributes:
        at: the time up to which the other values have leaked, in seconds.
        level: the requests that have not leaked yet.
        credit: what the bucket could have leaked lately while it was empty. Requests that are
            reported late use up this credit before they raise the level.
        heat: a second level, which leaks at only one process's share of the rate. The client's
            requests are reported while it is above `Limit._report_threshold`.
        unreported: the requests admitted here that have not been reported yet. This count leaks
            like `level`, unless the bucket is queued for a report.
        is_report_due: whether the bucket is queued for the next report.
    """

    at: float
    level: float
    credit: float
    heat: float
    unreported: float
    is_report_due: bool

    __slots__ = ("at", "credit", "heat", "is_report_due", "level", "unreported")

    def __init__(self, at: float, credit: float) -> None:
        self.at = at
        self.credit = credit
        self.heat = self.level = self.unreported = 0.0
        self.is_report_due = False


@c_struct
class Limit:
    """One configured rate limit, with a bucket for each client.

    The annotated attributes are stored in a C struct, because the fast path reads them too;
    `apply_sharing` computes the numbers among them.

    Attributes:
        id: the identifier, which is the same at all processes that count together.
    """

    _buckets: dict[bytes, Bucket]
    """The buckets of the clients that were seen since the last `_rotate`, by client key."""
    _rate_per_s: float
    _admit_level_max: float
    """The highest level at which another request still fits."""
    _credit_max: float
    _cooling_factor: float
    """The fraction of the rate at which `Bucket.heat` leaks: 1 / the number of processes."""
    _report_threshold: float
    """The heat above which a client is reported; 0 if there is no other process."""
    _heat_max: float

    __slots__ = (
        *(
            "_admit_level_max",
            "_buckets",
            "_cooling_factor",
            "_credit_max",
            "_heat_max",
            "_rate_per_s",
            "_report_threshold",
        ),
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

    def apply_sharing(self, *, part: float, processes: int, keys_max: int) -> None:
        """Compute the buckets' parameters; call this before the first `admit`.

        Args:
            part: the fraction of the limit that the processes in touch may use together.
            processes: how many these are, including this one.
            keys_max: the most clients to track.
        """
        self._rate_per_s = self._requests_per_s * part
        capacity = max(1.0, self._burst * part)
        self._admit_level_max = capacity - 1 + _TOLERANCE

        # A single process neither sends nor receives reports.
        self._cooling_factor = 1 / processes
        self._credit_max = self._rate_per_s * REPORT_DELAY_S if processes > 1 else 0.0
        self._report_threshold = capacity / (2 * processes) if processes > 1 else 0.0
        self._heat_max = self._report_threshold + capacity

        # Rotate once the hottest bucket can have cooled down, or after `IDLE_S_MAX`.
        self._rotate_s = min(self._heat_max * processes / self._rate_per_s, IDLE_S_MAX)
        # Two generations of 7/16, and 1/8 that survives a rotation, add up to `keys_max`.
        self._recent_max = max(1, keys_max * 7 // 16)
        self._survivors_max = keys_max // 8

    def admit(self, key: bytes, now: float) -> bool:
        """Return whether a request of the client `key` is admitted; if so, count it.

        Args:
            key: the key of the client, of up to `KEY_BYTES_MAX` bytes.
        """
        bucket = self._buckets.get(key) or self._promote_or_create(key, now)
        self._leak(bucket, now)
        if bucket.level > self._admit_level_max:
            return False
        bucket.level += 1
        if self._report_threshold:  # Other processes share this limit.
            bucket.unreported += 1
            if self._add_heat(bucket, 1) and not bucket.is_report_due:
                bucket.is_report_due = True
                self._to_report[key] = bucket
        return True

    def take_back(self, key: bytes) -> None:
        """Undo the client's last `admit`, because the same request will be checked again."""
        bucket = self._buckets.get(key) or self._older.get(key)
        if bucket is not None:
            bucket.level = max(0.0, bucket.level - 1)
            bucket.unreported = max(0.0, bucket.unreported - 1)

    def wait_s(self, key: bytes, now: float) -> float:
        """Return in how many seconds the client's next request would be admitted."""
        bucket = self._buckets.get(key) or self._promote_or_create(key, now)
        self._leak(bucket, now)
        return max(0.0, bucket.level - self._admit_level_max) / self._rate_per_s

    def add(self, key: bytes, count: float, now: float) -> None:
        """Count the requests of the client that another process has admitted."""
        bucket = self._buckets.get(key) or self._promote_or_create(key, now)
        self._leak(bucket, now)
        already_leaked = min(bucket.credit, count)
        bucket.credit -= already_leaked
        bucket.level += count - already_leaked
        self._add_heat(bucket, count)

    def raise_to(self, key: bytes, level: float, now: float) -> None:
        """Raise the client's bucket to another process's `level`, if that is higher."""
        bucket = self._buckets.get(key) or self._promote_or_create(key, now)
        self._leak(bucket, now)
        if level > bucket.level:
            self.add(key, level - bucket.level, now)

    def add_unreported(self, seconds: float) -> None:
        """Add `seconds` worth of requests to each bucket that is more than half full.

        This is an estimate of what other processes have admitted, but could not report to this one.
        """
        count = seconds * self._rate_per_s
        for bucket in (*self._buckets.values(), *self._older.values()):
            if 2 * bucket.level > self._admit_level_max:
                bucket.level += count

    @property
    def has_report(self) -> bool:
        """Whether any bucket is queued for the next report."""
        return bool(self._to_report)

    def drain_report(self) -> dict[bytes, int]:
        """Return each queued client's number of unreported requests, and mark them as reported."""
        report: dict[bytes, int] = {}
        for key, bucket in self._to_report.items():
            count = min(int(bucket.unreported), COUNT_MAX)
            bucket.unreported -= count
            bucket.is_report_due = False
            if count:
                report[key] = count
        self._to_report.clear()
        return report

    def snapshot(self, now: float, *, is_exact: bool) -> dict[bytes, float]:
        """Return the bucket levels to send to a process that has just started, by client.

        Unless `is_exact`, they are whole numbers, without the requests that may yet be reported.
        """
        level_min = max(0.0 if is_exact else 1.0, self._rate_per_s * SNAPSHOT_DRAIN_S_MIN)
        levels = {
            key: self._level(bucket, now) - (0.0 if is_exact else bucket.unreported)
            for buckets in (self._older, self._buckets)
            for key, bucket in buckets.items()
        }
        return {
            key: min(level if is_exact else int(level), COUNT_MAX)
            for key, level in levels.items()
            if level >= level_min
        }

    def __len__(self) -> int:
        return len(self._buckets) + len(self._older)

    def _leak(self, bucket: Bucket, now: float) -> None:
        """Bring `bucket` up to date: deduct what has leaked since it was last updated."""
        leaked = (now - bucket.at) * self._rate_per_s
        if leaked <= 0:
            return
        bucket.at = now
        level = bucket.level - leaked
        if level < 0:  # The bucket has run empty, so the rest of the leak becomes credit.
            credit = bucket.credit - level
            bucket.credit = credit if credit < self._credit_max else self._credit_max
            level = 0.0
        bucket.level = level
        if self._report_threshold:
            heat = bucket.heat - leaked * self._cooling_factor
            bucket.heat = heat if heat > 0 else 0.0
            if not bucket.is_report_due:
                unreported = bucket.unreported - leaked
                bucket.unreported = unreported if unreported > 0 else 0.0

    def _add_heat(self, bucket: Bucket, count: float) -> bool:
        """Add `count` requests to the bucket's heat; return whether the client is to be reported.

        A refused client adds no heat, and cools down. That takes as long as it takes to empty a
        bucket that all processes have filled, so no process stops reporting too early.
        """
        heat = bucket.heat + count
        bucket.heat = heat if heat < self._heat_max else self._heat_max
        return heat > self._report_threshold

    def _promote_or_create(self, key: bytes, now: float) -> Bucket:
        """Move a client's bucket from `_older` to `_buckets`, or create it there; return it."""
        if now >= self._rotate_at or len(self._buckets) >= self._recent_max:
            self._rotate(now)
            # Have `age` called, so that buckets are dropped even if no further client comes.
            budget.watch(self)
        bucket = self._older.pop(key, None)
        if bucket is None:
            bucket = Bucket(now, self._credit_max)
        self._buckets[key] = bucket
        return bucket

    def age(self, now: float) -> float:
        """Forget idle clients, even if no new client triggers a rotation.

        The timer of `budget` calls this. Return when to call again; infinity if no bucket is left.
        """
        if now >= self._rotate_at:
            self._rotate(now)
        if len(self):
            return self._rotate_at
        # The next client makes `_promote_or_create` watch this limit again.
        self._rotate_at = -math.inf
        return math.inf

    def _rotate(self, now: float) -> None:
        """Start a new generation of buckets, and drop the empty ones of the previous generation.

        If too many are left, keep only those of the previous generation that are more than half
        full.
        """
        older = self._older.items()
        survivors = {key: bucket for key, bucket in older if self._level(bucket, now) > 0}
        if len(survivors) + len(self._buckets) > self._recent_max + self._survivors_max:
            near_limit = [
                key
                for key in survivors
                if self._level(survivors[key], now) > self._admit_level_max / 2
            ]
            survivors = {key: survivors[key] for key in near_limit[-self._survivors_max :]}
        self._older = survivors | self._buckets if survivors else self._buckets
        self._buckets = {}
        self._rotate_at = now + self._rotate_s

    def _level(self, bucket: Bucket, now: float) -> float:
        return bucket.level - (now - bucket.at) * self._rate_per_s


class LimitSharing(NamedTuple):
    """The processes that exchange reports.

    These are all processes of the cluster or, during a network partition, those on this side of it.
    """

    processes: int = 1
    """How many processes there are, including this one."""
    fraction: float = 1.0
    """Their fraction of any cluster-wide limit, from 0 to 1."""


class LimitIdentity(NamedTuple):
    """What the routes that count together have in common."""

    id: bytes
    header: str | None
    """For a limit by a header, the spelling of its name that is hashed into the clients' keys."""
    key_pool: PoolName | None = None
    """The pool whose name is hashed into these keys; None: the pool of the request."""


class Limits:
    """All rate limits of one process.

    Attributes:
        identities: the identities of the routes' limits in the present configuration; see
            `proxy.route_parts.limit_identities`.
        sharing: the processes with which this one shares the limits.
    """

    def __init__(self) -> None:
        self.identities: Mapping[bytes, LimitIdentity] = {}
        self._limits: WeakValueDictionary[bytes, Limit] = WeakValueDictionary()
        self.sharing = LimitSharing()

    def of(self, id_: bytes, *, requests_per_s: float, burst: int) -> Limit:
        """Return the limit `id_`, creating or reconfiguring it as needed.

        The limit keeps its buckets for as long as a caller holds a reference to it.
        """
        limit = self._limits.get(id_)
        if limit is None:
            limit = Limit(id_, requests_per_s=requests_per_s, burst=burst)
            self._limits[id_] = limit
            self._apply_sharing()
        elif limit.configure(requests_per_s=requests_per_s, burst=burst):
            self._apply_sharing()
        return limit

    @property
    def has_any(self) -> bool:
        """Whether any limit is in use."""
        return bool(self._limits)

    def find(self, id_: bytes) -> Limit | None:
        """Return the limit `id_` if it is in use."""
        return self._limits.get(id_)

    def apply_plan(
        self, identities: Mapping[bytes, LimitIdentity], planned: Iterable[tuple[Limit, float, int]]
    ) -> None:
        """Put the limits of a `LimitPlan` in force; `planned` has (limit, rate, burst)."""
        self.identities = identities
        for limit, requests_per_s, burst in planned:
            limit.configure(requests_per_s=requests_per_s, burst=burst)
            self._limits[limit.id] = limit
        self._apply_sharing()

    def plan(self, identities: Mapping[bytes, LimitIdentity]) -> LimitPlan:
        """Begin to collect the limits of a configuration that is not in force yet."""
        return LimitPlan(self, identities)

    def set_sharing(self, *, part: float, processes: int, owed_s: float = 0.0) -> None:
        """Adapt all limits to the set of processes that can exchange reports now.

        Args:
            part: the fraction of each limit that these processes may use together.
            processes: how many there are.
            owed_s: an estimate of others' unreported requests, as the time they take to leak.
        """
        if (processes, part) != self.sharing:
            if owed_s:
                for limit in list(self._limits.values()):
                    limit.add_unreported(owed_s)
            self.sharing = LimitSharing(processes, part)
            self._apply_sharing()

    def _apply_sharing(self) -> None:
        """Recompute the parameters of all limits, and divide `KEYS_MAX` among them."""
        limits = list(self._limits.values())
        keys_max = max(KEYS_MIN, KEYS_MAX // max(1, len(limits)))
        for limit in limits:
            limit.apply_sharing(
                part=self.sharing.fraction, processes=self.sharing.processes, keys_max=keys_max
            )

    def drain_reports(self) -> list[Payload]:
        """Return payloads for all other processes, with what was admitted since the last call."""
        limits = (
            [limit for limit in self._limits.values() if limit.has_report] if self._limits else ()
        )
        return [
            payload for limit in limits for payload in _payloads_of(limit.id, limit.drain_report())
        ]

    def snapshot(self, now: float, *, is_exact: bool = True) -> list[Payload]:
        """Return payloads with the current bucket levels, for a process that has just started.

        Without them it would admit clients that the other processes will refuse for a long time.

        Args:
            is_exact: False rounds down to whole requests, as the protocol between nodes demands,
                and leaves out the requests that `drain_reports` may yet report.
        """
        return [
            payload
            for limit in list(self._limits.values())
            for payload in _payloads_of(limit.id, limit.snapshot(now, is_exact=is_exact))
        ]

    def receive(self, payload: bytes, now: float, *, is_total: bool = False) -> None:
        """Count the requests that another process reports in `payload`.

        Args:
            is_total: whether the payload has whole bucket levels (from `snapshot`) instead of
                increments, and so may include requests that are counted already.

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


def _payloads_of(id_: bytes, counts: Mapping[bytes, float]) -> Iterator[Payload]:
    """Yield `counts` for the limit `id_`, split into payloads that are small enough."""
    pairs = list(counts.items())
    for start in range(0, len(pairs), _KEYS_PER_PAYLOAD):
        yield _LEVELS.pack((id_, dict(pairs[start : start + _KEYS_PER_PAYLOAD])))


class LimitPlan:
    """Collects the limits of a configuration that is not in force yet, in place of `Limits`.

    Limits that are in use keep their previous parameters until `apply`. That recomputes all limits
    only once, however many are new.
    """

    def __init__(self, limits: Limits, identities: Mapping[bytes, LimitIdentity]) -> None:
        self.identities = identities
        self._limits = limits
        self._planned: dict[bytes, tuple[Limit, float, int]] = {}
        """The (limit, rate, burst) of each id."""

    def of(self, id_: bytes, *, requests_per_s: float, burst: int) -> Limit:
        """Return the limit `id_`; see `Limits.of`."""
        planned = self._planned.get(id_)
        limit = planned[0] if planned is not None else self._limits.find(id_)
        if limit is None:
            limit = Limit(id_, requests_per_s=requests_per_s, burst=burst)
        self._planned[id_] = limit, requests_per_s, burst
        return limit

    def apply(self) -> None:
        """Put the limits of the configuration in force."""
        self._limits.apply_plan(self.identities, self._planned.values())
