"""Counts the requests of one listener by pool and backend: statuses, times, bytes, retries.

Every request is counted here, and most are alike: a response with status 200 was sent in one
piece. These are only added up. The others leave a tuple each, and are summed up in batches for each
backend, and always before the counters are read.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import field
from operator import sub
from typing import Final, TypeVar

from meshlb.core.affinity.address_pins import FORWARD
from meshlb.counters import BUCKETS_S, ListenerCounters, RequestCounters
from meshlb.model import BackendName, PoolName
from meshlb.native import c_struct
from meshlb.outcomes import REDIRECTS, Reason
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.sampling import Candidate, Sampler
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import BackendOutcome
from meshlb.upstream.pool import FILES, Pool

T = TypeVar("T")

ENDED_MAX: Final = 128
"""The most requests of one backend that wait to be summed up; then all of them are."""

CANDIDATES_MAX: Final = 8
"""The most served requests of one backend that wait to be sampled, and the most refused ones."""

Ended = tuple[int, float, float, float, int, int]
"""A finished request: the first six fields of its `BackendOutcome`."""


USUAL_STATUS: Final = 200


@c_struct
@dataclass(slots=True)
class Latest:
    """Requests that are not in their counters yet.

    Attributes:
        name: the name of the counters; see `name_of`.
        usual: the number of requests without a body whose response had `USUAL_STATUS` and was
            sent in one piece, by the index of their time in `BUCKETS_S`.
        usual_s, usual_bytes: their total time, and the total size of their responses.
        ended: the other requests, up to `ENDED_MAX`.
        served: the number of all requests that were served, by the name of their route.
        errors: the number of error responses that the C code has forwarded, by route and status.
        some_served, some_refused: the first few requests since the last sampling, as candidates.
    """

    name: str
    usual: dict[int, int] = field(default_factory=lambda: defaultdict(int))
    usual_s: float = 0.0
    usual_bytes: int = 0
    ended: list[Ended] = field(default_factory=list)
    served: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    errors: dict[tuple[str, int], int] = field(default_factory=dict)
    some_served: list[Candidate] = field(default_factory=list)
    some_refused: list[Candidate] = field(default_factory=list)


@c_struct
class RequestCounts:
    """The request counts of one listener.

    Attributes:
        latest: by backend; by name for requests without a backend, and for a forward proxy's.
    """

    latest: dict[Backend | str, Latest]

    __slots__ = ("_listener_counters", "_sampler", "latest")

    def __init__(self, counters: ListenerCounters) -> None:
        """Count in `counters`."""
        self.latest = {}
        self._sampler = Sampler()
        self._listener_counters = counters

    def add(
        self,
        pool: Pool | None,
        backend: Backend | None,
        outcome: BackendOutcome,
        served_on: str | None = None,
    ) -> Latest:
        """Count a request that `backend` has answered or failed to answer; return its `Latest`.

        `served_on` names its route if it was served; the caller counts any other outcome.
        """
        status, asked_at, answered_at, over_at, up_bytes, down_bytes, _ = outcome
        latest = None if backend is None else self.latest.get(backend.configured_backend)
        if latest is None:
            latest = self.begin(pool, backend)
        if served_on is not None:
            latest.served[served_on] += 1
        took_s = over_at - asked_at
        if status == USUAL_STATUS and answered_at == over_at and not up_bytes:
            latest.usual[bisect_left(BUCKETS_S, took_s)] += 1
            latest.usual_s += took_s
            latest.usual_bytes += down_bytes
        else:
            latest.ended.append(outcome[:6])
            if len(latest.ended) == ENDED_MAX:
                self.take(latest)
        return latest

    def sample_refusal(self, reason: Reason, client: str) -> None:
        """Offer a sample of a client that has failed before its first request."""
        if len(some := self.begin(None, None).some_refused) < CANDIDATES_MAX:
            some.append(("", reason, 0, 0.0, 0, b"", client.encode()))

    def begin(self, pool: Pool | None, backend: Backend | None) -> Latest:
        """Return the item of `latest` for `backend`, and add it if there is none."""
        name = name_of(pool, backend)
        # All destinations of a forward proxy share one name, and so one item.
        key = name if backend is None or name == _NAMELESS else backend.configured_backend
        return self.latest.get(key) or self.latest.setdefault(key, Latest(name))

    def add_retry(self, pool: Pool | None, backend: Backend) -> None:
        """Count a request that is sent again because `backend` has not taken it."""
        self._counters(name_of(pool, backend)).retries += 1

    def add_discarded(self, pool: Pool | None, backend: Backend, status: int) -> None:
        """Count a response that no client gets, because its request is sent again."""
        counters = self._counters(name_of(pool, backend))
        counters.retries += 1
        counters.discarded[reasons.of_status(status).label] += 1

    def add_answers(self, pool: Pool | None, status: int, body_bytes: int, times: int) -> None:
        """Count requests that this node has answered immediately, each with the same response."""
        counters = self._counters(name_of(pool, None))
        counters.down_bytes += times * body_bytes
        counters.answered[status // 100] += times
        self._listener_counters.answered[status // 100] += times
        for histogram in (counters.first_byte, counters.duration):
            histogram.add_counted({0: times}, 0.0)

    def sum_up(self) -> None:
        """Bring the counters up to date."""
        for latest in self.latest.values():
            self.take(latest)
        waiting = (
            (latest.name, some)
            for latest in self.latest.values()
            for some in (latest.some_served, latest.some_refused)
            if some
        )
        self._sampler.take(waiting, self._listener_counters.samples)

    def forget_others(self, pools: Mapping[PoolName, Pool]) -> None:
        """Drop the counts of backends that are in none of `pools` any more. Call `sum_up` first.

        This only looks at backends that have been counted, because most listeners share a few large
        pools.
        """
        for key, latest in list(self.latest.items()):
            there = find_counted(latest.name, pools)
            if there is None or not (isinstance(key, str) or there is key):
                del self.latest[key]
        for name in list(self._listener_counters.requests):
            if find_counted(name, pools) is None:
                del self._listener_counters.requests[name]
        forget_outcomes(self._listener_counters, pools)

    def _counters(self, name: str) -> RequestCounters:
        requests = self._listener_counters.requests
        return requests.get(name) or requests.setdefault(name, RequestCounters())

    def take(self, latest: Latest) -> None:
        """Move the requests of `latest` into their counters."""
        if not (latest.usual or latest.ended):
            return
        counters = self._counters(latest.name)
        for route, times in latest.served.items():
            self._listener_counters.count(Reason.SERVED, f"{latest.name}/{route}", times)
        for (route, status), times in latest.errors.items():
            reason = reasons.of_status(status)
            self._listener_counters.count(reason, f"{latest.name}/{route}", times)
        latest.served.clear()
        latest.errors.clear()
        if usual := sum(latest.usual.values()):
            counters.answered[2] += usual
            self._listener_counters.answered[2] += usual
            for histogram in (counters.first_byte, counters.duration):
                histogram.add_counted(latest.usual, latest.usual_s)
            counters.down_bytes += latest.usual_bytes
            latest.usual.clear()
            latest.usual_s = 0.0
            latest.usual_bytes = 0
        if latest.ended:
            statuses, asked_at, answered_at, over_at, up, down = zip(*latest.ended, strict=True)
            latest.ended.clear()
            for status, count in Counter(statuses).items():
                counters.answered[status // 100] += count
                counters.redirects += count * (status in REDIRECTS)
                self._listener_counters.answered[status // 100] += count
            counters.first_byte.add(map(sub, answered_at, asked_at))
            counters.duration.add(map(sub, over_at, asked_at))
            counters.up_bytes += sum(up)
            counters.down_bytes += sum(down)


def forget_outcomes(counters: ListenerCounters, pools: Mapping[PoolName, Pool]) -> None:
    """Drop the outcomes and bytes of pools and backends that are not among `pools` any more."""
    for counts in (
        counters.outcomes,
        counters.brief_tunnels,
        counters.tunnel_bytes,
        counters.tunnel_use,
    ):
        for key in list(counts):
            _, pool, backend, *_ = key.split("/")
            if find_counted(f"{pool}/{backend}", pools) is None:
                del counts[key]


def still_there(named: Mapping[str, T], pools: Mapping[PoolName, Pool]) -> dict[str, T]:
    """Return the counters by `pool/backend` whose backends are in `pools`."""
    return {at: each for at, each in named.items() if find_counted(at, pools) is not None}


def labels_of(pool: Pool | None, backend: Backend | None, route: str = "") -> str:
    """Return the labels "pool/backend/route" for `ListenerCounters.count`; parts may be empty."""
    return f"{name_of(pool, backend if pool else None)}/{route}"


def find_counted(name: str, pools: Mapping[PoolName, Pool]) -> object:
    """Return the backend, pool or node for a name from `name_of`, or None if it is gone."""
    in_pool, _, backend = name.partition("/")
    pool = pools.get(PoolName(in_pool))
    if pool is None:
        return None if in_pool else ""
    return pool.backends.get(BackendName(backend)) if backend else pool


def name_of(pool: Pool | None, backend: Backend | None) -> str:
    """Return the name for `ListenerCounters.requests`; names of pools and backends have no slash.

    The destinations of a forward proxy have no name of their own, because their number is
    unlimited. Nor have files, which are this node's own responses.
    """
    if pool is not None and pool.name in (FORWARD, FILES):
        pool = backend = None
    return f"{pool.name if pool else ''}/{backend.configured_backend.name if backend else ''}"


_NAMELESS: Final = name_of(None, None)
