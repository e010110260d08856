"""Counts the requests of one listener by pool and backend: statuses, times, bytes, retries.

Every request is counted here, so counting has to be cheap. Most requests are simple: they have no
body, and their response has the status 200 and is sent in one piece. These are only added up. Each
other request is stored as a tuple. Both kinds wait in a `PendingCounts` for their backend, and are
flushed to the real counters in batches, and always before those are read.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import field
from operator import sub
from typing import Final

from meshlb.core.affinity.pins.address_pins import FORWARD_POOL
from meshlb.counters import BUCKETS_S, ListenerCounters, RequestCounters
from meshlb.model import BackendName, PoolName
from meshlb.native import c_struct
from meshlb.outcomes import REDIRECTS, Reason
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.sampling import Candidate, Sampler
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import BackendOutcome
from meshlb.upstream.pool import FILES_POOL, Pool

FINISHED_MAX: Final = 128
"""The most tuples of finished requests that wait for one backend; they are then flushed."""

CANDIDATES_MAX: Final = 8
"""The most served requests of one backend that wait to be sampled; likewise for refused ones."""

FinishedRequest = tuple[int, float, float, float, int, int]
"""A finished request, as the first six fields of its `BackendOutcome`.

They are the status, the times of the request, of the response's head and of its end, and the sizes
of the request's and the response's body.
"""


SIMPLE_STATUS: Final = 200
"""The status of a simple request; see the module's docstring."""


@c_struct
@dataclass(slots=True)
class PendingCounts:
    """The requests of one backend that are not in its counters yet. The C code writes here too.

    Attributes:
        name: the name of the counters, "pool/backend".
        simple: a histogram of the simple requests, which have no body, and whose response had
            `SIMPLE_STATUS` and was sent in one piece. A key is the index of a time in `BUCKETS_S`.
        simple_s: the total time of those requests.
        simple_bytes: the total size of their responses.
        finished: the other requests, up to `FINISHED_MAX`.
        served: the number of all requests that were served, by the name of their route.
        errors: the number of error responses that the C code has forwarded, by route and status.
        served_candidates: the first few served requests since the last sampling. The `Sampler`
            chooses some of them, for the detection of outages.
        refused_candidates: the same for requests that were not served.
    """

    name: str
    simple: dict[int, int] = field(default_factory=lambda: defaultdict(int))
    simple_s: float = 0.0
    simple_bytes: int = 0
    finished: list[FinishedRequest] = field(default_factory=list)
    served: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    errors: dict[tuple[str, int], int] = field(default_factory=dict)
    served_candidates: list[Candidate] = field(default_factory=list)
    refused_candidates: list[Candidate] = field(default_factory=list)


@c_struct
class RequestCounts:
    """The request counts of one listener.

    Attributes:
        pending: the counts that are not flushed yet, by backend. Requests without a backend, and
            those of a forward proxy, have their "pool/backend" name as the key.
    """

    pending: dict[Backend | str, PendingCounts]

    __slots__ = ("_listener_counters", "_sampler", "pending")

    def __init__(self, counters: ListenerCounters) -> None:
        """Count in `counters`."""
        self.pending = {}
        self._sampler = Sampler()
        self._listener_counters = counters

    def add(
        self,
        pool: Pool | None,
        backend: Backend | None,
        outcome: BackendOutcome,
        served_on: str | None = None,
    ) -> PendingCounts:
        """Count a request that `backend` has answered or failed to answer.

        `served_on` is the name of its route if the request was served; the caller counts any other
        outcome. Return the pending counts that now include the request.
        """
        status, started_at, response_at, ended_at, up_bytes, down_bytes, _ = outcome
        # A backend with several addresses is counted once, as it is configured.
        pending = None if backend is None else self.pending.get(backend.configured_backend)
        if pending is None:
            pending = self.pending_for(pool, backend)
        if served_on is not None:
            pending.served[served_on] += 1
        took_s = ended_at - started_at
        # The response was sent in one piece if it ended at the moment when it began.
        if status == SIMPLE_STATUS and response_at == ended_at and not up_bytes:
            pending.simple[bisect_left(BUCKETS_S, took_s)] += 1
            pending.simple_s += took_s
            pending.simple_bytes += down_bytes
        else:
            pending.finished.append(outcome[:6])
            if len(pending.finished) == FINISHED_MAX:
                self.flush(pending)
        return pending

    def sample_refusal(self, reason: Reason, client: str) -> None:
        """Offer the sampler a client that has failed before its first request."""
        candidates = self.pending_for(None, None).refused_candidates
        if len(candidates) < CANDIDATES_MAX:
            # Without a request, there is no route, status, time, body or head.
            candidates.append(("", reason, 0, 0.0, 0, b"", client.encode()))

    def pending_for(self, pool: Pool | None, backend: Backend | None) -> PendingCounts:
        """Return the pending counts for `backend`, and create them if there are none."""
        name = counter_name_of(pool, backend)
        # All destinations of a forward proxy share one name, and so one item.
        key = name if backend is None or name == _NAMELESS else backend.configured_backend
        return self.pending.get(key) or self.pending.setdefault(key, PendingCounts(name))

    def add_retry(self, pool: Pool | None, backend: Backend) -> None:
        """Count a request that is sent again because `backend` has not taken it."""
        self._counters(counter_name_of(pool, backend)).retries += 1

    def add_discarded(self, pool: Pool | None, backend: Backend, status: int) -> None:
        """Count a response that no client gets, because its request is sent again."""
        counters = self._counters(counter_name_of(pool, backend))
        counters.retries += 1
        counters.discarded[reasons.of_status(status).label] += 1

    def add_own_responses(
        self, pool: Pool | None, status: int, body_bytes: int, times: int
    ) -> None:
        """Count `times` requests that this node has answered at once with the same response."""
        counters = self._counters(counter_name_of(pool, None))
        counters.down_bytes += times * body_bytes
        counters.answered[status // 100] += times
        self._listener_counters.answered[status // 100] += times
        for histogram in (counters.first_byte, counters.duration):
            histogram.add_counted({0: times}, 0.0)  # All go into the bucket of the shortest times.

    def flush_all(self) -> None:
        """Flush all pending counts to the counters, and sample the waiting candidates."""
        for pending in self.pending.values():
            self.flush(pending)
        candidate_lists = (
            (pending.name, candidates)
            for pending in self.pending.values()
            for candidates in (pending.served_candidates, pending.refused_candidates)
            if candidates
        )
        self._sampler.sample(candidate_lists, self._listener_counters.samples)

    def forget_removed(self, pools: Mapping[PoolName, Pool]) -> None:
        """Drop the counts of backends that are in none of `pools` any more. Call `flush_all` first.

        This only looks at backends that have been counted, because most listeners share a few large
        pools.
        """
        for key, pending in list(self.pending.items()):
            current = find_counted(pending.name, pools)
            # Also drop the item if a new backend object has replaced the one of the same name.
            if current is None or not (isinstance(key, str) or current is key):
                del self.pending[key]
        for name in list(self._listener_counters.requests):
            if find_counted(name, pools) is None:
                del self._listener_counters.requests[name]
        forget_outcomes(self._listener_counters, pools)

    def _counters(self, name: str) -> RequestCounters:
        requests = self._listener_counters.requests
        return requests.get(name) or requests.setdefault(name, RequestCounters())

    def flush(self, pending: PendingCounts) -> None:
        """Flush the requests of `pending` to their counters."""
        if not (pending.simple or pending.finished):
            return
        counters = self._counters(pending.name)
        for route, times in pending.served.items():
            self._listener_counters.count(Reason.SERVED, f"{pending.name}/{route}", times)
        for (route, status), times in pending.errors.items():
            reason = reasons.of_status(status)
            self._listener_counters.count(reason, f"{pending.name}/{route}", times)
        pending.served.clear()
        pending.errors.clear()

        if simple_count := sum(pending.simple.values()):
            # `answered` is indexed by the class of the status; 2 stands for 2xx.
            counters.answered[2] += simple_count
            self._listener_counters.answered[2] += simple_count
            for histogram in (counters.first_byte, counters.duration):
                histogram.add_counted(pending.simple, pending.simple_s)
            counters.down_bytes += pending.simple_bytes
            pending.simple.clear()
            pending.simple_s = 0.0
            pending.simple_bytes = 0

        if pending.finished:
            statuses, started_at, response_at, ended_at, up_bytes, down_bytes = zip(
                *pending.finished, strict=True
            )
            pending.finished.clear()
            for status, count in Counter(statuses).items():
                counters.answered[status // 100] += count
                if status in REDIRECTS:
                    counters.redirects += count
                self._listener_counters.answered[status // 100] += count
            counters.first_byte.add(map(sub, response_at, started_at))
            counters.duration.add(map(sub, ended_at, started_at))
            counters.up_bytes += sum(up_bytes)
            counters.down_bytes += sum(down_bytes)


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


def without_removed_backends[T](
    by_name: Mapping[str, T], pools: Mapping[PoolName, Pool]
) -> dict[str, T]:
    """Return those items of `by_name`, keyed by "pool/backend", that still exist in `pools`."""
    return {
        name: counts for name, counts in by_name.items() if find_counted(name, pools) is not None
    }


def labels_of(pool: Pool | None, backend: Backend | None, route: str = "") -> str:
    """Return the labels "pool/backend/route" for `ListenerCounters.count`; parts may be empty."""
    return f"{counter_name_of(pool, backend if pool else None)}/{route}"


def find_counted(name: str, pools: Mapping[PoolName, Pool]) -> object:
    """Return the backend or pool that a "pool/backend" `name` stands for, or None if it is gone.

    The name "/" stands for this node itself. Its result is "", so that its counts are kept.
    """
    pool_name, _, backend_name = name.partition("/")
    pool = pools.get(PoolName(pool_name))
    if pool is None:
        return None if pool_name else ""
    return pool.backends.get(BackendName(backend_name)) if backend_name else pool


def counter_name_of(pool: Pool | None, backend: Backend | None) -> str:
    """Return the name "pool/backend" for `ListenerCounters.requests`; either part may be empty.

    Names of pools and backends have no slash. The destinations of a forward proxy get the name "/",
    because their number is unlimited. So do static files, which are this node's own responses.
    """
    if pool is not None and pool.name in (FORWARD_POOL, FILES_POOL):
        pool = backend = None
    return f"{pool.name if pool else ''}/{backend.configured_backend.name if backend else ''}"


_NAMELESS: Final = counter_name_of(None, None)
