"""The counters of a node: plain numbers, incremented where things happen, read on request.

Worker processes report their counters to the node's main process, which adds them up. Declare a new
number here, and export it in `meshlb.monitoring.prometheus.metrics`. Summing and packing then
include it automatically. The names of the fields are keys in the messages between processes.
"""

import math
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import field, fields
from functools import partial
from operator import add
from typing import Any, Final, NamedTuple

from meshlb.errors import RedisLimit, WorkerError
from meshlb.outcomes import Reason
from meshlb.records import dataclass

BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, math.inf)
"""The upper bounds of histogram buckets. Each adds a series for each backend, so they are few."""


@dataclass(slots=True)
class Histogram:
    """A histogram of durations, as Prometheus defines it."""

    counts: list[int] = field(default_factory=lambda: [0] * len(BUCKETS_S))
    """The cumulative counts: how many durations are at most as long as each of `BUCKETS_S`."""
    sum_us: int = 0
    """The sum in whole microseconds, so that sums over processes are exact."""

    def add(self, durations_s: Iterable[float]) -> None:
        """Add these durations."""
        ordered = sorted(durations_s)
        # `bisect_right` counts the durations up to each bound.
        self.counts[:] = map(add, self.counts, map(partial(bisect_right, ordered), BUCKETS_S))
        self.sum_us += round(1e6 * sum(ordered))

    def add_one(self, duration_s: float) -> None:
        """Add one duration."""
        first = bisect_left(BUCKETS_S, duration_s)
        # The counts are cumulative, so add 1 to this bucket and to all later ones.
        self.counts[first:] = map((1).__add__, self.counts[first:])
        self.sum_us += round(1e6 * duration_s)

    def add_counted(self, by_bucket: Mapping[int, int], sum_s: float) -> None:
        """Add durations that are already counted by bucket index, and that total `sum_s`."""
        for index, count in by_bucket.items():
            self.counts[index:] = [previous + count for previous in self.counts[index:]]
        self.sum_us += round(1e6 * sum_s)


@dataclass(slots=True)
class RequestCounters:
    """The requests of one listener that one backend has handled, or that the node has answered."""

    answered: list[int] = field(default_factory=lambda: [0] * 10)
    """Responses by the first digit of the status."""
    first_byte: Histogram = field(default_factory=Histogram)
    """The time from the head of the request to that of its response."""
    duration: Histogram = field(default_factory=Histogram)
    """The time from the head of the request to the end of its response."""
    redirects: int = 0
    retries: int = 0
    """Requests that had to be sent again, to the same backend or to another one."""
    discarded: Counter[str] = field(default_factory=Counter)
    """The responses that were discarded for a retry, by the outcome that they would have been."""
    up_bytes: int = 0
    """The bytes of request bodies."""
    down_bytes: int = 0
    """The bytes of response bodies."""


@dataclass(slots=True)
class QueueCounters:
    """The queue of requests and tunnels for a backend that has reached its connection limit."""

    waiting: int = 0
    """How many are waiting now."""
    waits: int = 0
    """How many have had to wait since the start."""
    waits_failed: int = 0
    """How many of these timed out."""


OUTCOMES_MAX: Final = 4_096
"""The most keys of a listener's `outcomes`; further outcomes are counted without their route."""

AT_LISTENER: Final = "//"
"""The labels (`pool/backend/route`, all empty) of clients that have reached no route."""


class OutcomeRow(NamedTuple):
    """How many clients have had one outcome; a name is empty if they did not get that far."""

    route: str
    pool: str
    backend: str
    reason: str
    """The label of a `Reason`."""
    clients: int


@dataclass(slots=True)
class ListenerCounters:
    """The counters of one listener."""

    answered: list[int] = field(default_factory=lambda: [0] * 10)
    """Responses by the first digit of the status."""
    aborted: int = 0
    """Requests whose clients left before there was a response."""
    connections: int = 0
    """The connections that are open now, without those that have become tunnels."""
    tunnels: int = 0
    """The tunnels that are open now."""
    accepted: int = 0
    pauses: int = 0
    """How often accepting has paused: at the connection limit, or out of descriptors."""
    full_by_limit: int = 0
    """The processes that have accepted no clients for a while, because of `max_connections`."""
    full_by_descriptors: int = 0
    """The processes that have accepted no clients for a while, for lack of file descriptors."""
    waiting: int = 0
    """The new clients that are in the overload queue now, because the process is busy."""
    waits: Histogram = field(default_factory=Histogram)
    """How long clients have waited in the overload queue, whether they were served or not."""
    shed: Counter[str] = field(default_factory=Counter)
    """Clients that gave up or were refused in the overload queue, by one of its `SHED_REASONS`."""
    unserved: int = 0
    """Connections of a `tcp` listener for which no backend was available."""
    proxy_headers_refused: int = 0
    """Connections closed because their PROXY header was missing, malformed or late."""
    handshakes: int = 0
    """Completed TLS handshakes, including resumed sessions."""
    handshakes_resumed: int = 0
    handshakes_failed: Counter[str] = field(default_factory=Counter)
    """Failed TLS handshakes, by one of `tls_handshake.FAILURES`."""
    connection_keys: Counter[str] = field(default_factory=Counter)
    """TCP clients in whose first bytes a key was looked for, by `first_bytes.WaitOutcome`."""
    malformed: int = 0
    """Requests that this node has answered with a 4xx status because of their syntax or size."""
    unrouted: int = 0
    """Requests that got 404 because no route matches them."""
    beyond_limits: Counter[str] = field(default_factory=Counter)
    """Requests that a route's limits have refused, by `rate ROUTE` or `body ROUTE`."""
    by_python: Counter[str] = field(default_factory=Counter)
    """Requests that Python has handled wholly or in part instead of the C fast path, by reason."""
    floods: int = 0
    """HTTP/2 connections closed because of thousands of cancelled requests or useless frames."""
    requests: dict[str, RequestCounters] = field(default_factory=dict)
    """The requests by `pool/backend`; one or both names are empty if the node itself responded."""
    outcomes: Counter[str] = field(default_factory=Counter)
    """The clients by their outcome, with keys of the form `reason/pool/backend/route`."""
    brief_tunnels: Counter[str] = field(default_factory=Counter)
    """The served tunnels that their backend has closed at once, with the keys of `outcomes`."""
    samples: Counter[str] = field(default_factory=Counter)
    """A few of the latest clients: each key is a packed `ClientSample`."""
    tunnel_bytes: Counter[str] = field(default_factory=Counter)
    """The bytes of tunnels and UDP flows, by `direction/pool/backend`."""
    tunnel_use: Counter[str] = field(default_factory=Counter)
    """The figures by which rollouts judge a release, by `figure/pool/backend`.

    They are `active_s` (seconds in which a backend sent bytes), `websockets`, and `dropped`
    (WebSockets that the backend closed on its own).
    """

    def count(self, reason: Reason, labels: str = AT_LISTENER, times: int = 1) -> None:
        """Count an outcome under `labels`, which are `pool/backend/route`."""
        key = f"{reason.label}/{labels}"
        outcomes = self.outcomes
        if key not in outcomes and len(outcomes) >= OUTCOMES_MAX:
            key = "/".join([*key.split("/")[:3], ""])  # Leave out the route.
        outcomes[key] += times

    def outcome_rows(self, part: Counter[str] | None = None) -> Iterator[OutcomeRow]:
        """Yield the rows of `outcomes`, or of `part`, another counter with such keys."""
        for key, clients in (self.outcomes if part is None else part).items():
            reason, pool, backend, route = key.split("/", 3)
            yield OutcomeRow(route, pool, backend, reason, clients)


@dataclass(slots=True)
class BufferCounters:
    """The counters of buffered request and response bodies."""

    memory_bytes: int = 0
    """The bytes that are buffered in memory now."""
    disk_bytes: int = 0
    """The bytes that are buffered in files now."""
    written_bytes: int = 0
    """The bytes that were written to files since the start."""
    refused: Counter[str] = field(default_factory=Counter)
    """Requests refused because their body could not be buffered, by the limit or disk error."""
    streamed: Counter[str] = field(default_factory=Counter)
    """Responses that were streamed because they could not be buffered, by the same reasons."""


@dataclass(slots=True)
class ProxyCounters:
    """The counters of the data plane of one process."""

    pins_hit: int = 0
    """Routing decisions that followed a session's existing pin."""
    pins_new: int = 0
    relayed_up_bytes: int = 0
    relayed_down_bytes: int = 0
    """The bytes of tunnels and UDP flows: up is towards the backend, down towards the client."""
    connects: int = 0
    """Attempted connections to backends."""
    connect_failures: int = 0
    """Failed connections to backends."""
    redispatches: int = 0
    """Requests and flows that went to another backend, because one could not be reached."""
    retries: int = 0
    """Requests sent again, because the idle connection that they used had been closed already."""
    websockets_rebalanced: int = 0
    """WebSockets that were closed so that their clients spread over the nodes."""
    tunnels_rebalanced: Counter[str] = field(default_factory=Counter)
    """The number of other tunnels that a rebalance has closed, by `ConnectionKind`."""
    access_lines_lost: int = 0
    """Lines of access logs that could not be written."""
    access_lines_over_limit: int = 0
    """The lost lines that were dropped because too many lines were waiting."""
    failing_access_logs: Counter[str] = field(default_factory=Counter)
    """1 for each log whose last batch has failed, by its destination, a newline and the reason."""
    spans_lost: int = 0
    """Tracing spans that could not be delivered to a collector."""
    response_heads_refused: int = 0
    """Responses whose head was larger than `RESPONSE_HEAD_BYTES_MAX`."""
    log_lines_dropped: int = 0
    """Lines of a worker's log that were dropped because they were not read in time."""
    datagrams_dropped: Counter[str] = field(default_factory=Counter)
    """Datagrams of UDP listeners that were not passed on, and flows that were evicted, by reason.
    """
    sessions: Counter[str] = field(default_factory=Counter)
    """The session counts of sticky pools, by `pool/name`.

    The name is `known`, `new`, `keyless`, a reason for a move, or the result of a search for an id.
    """
    buffers: BufferCounters = field(default_factory=BufferCounters)
    listeners: dict[str, ListenerCounters] = field(default_factory=dict)
    queues: dict[str, QueueCounters] = field(default_factory=dict)
    """The queues of backends with a connection limit, by `pool/backend`."""


@dataclass(slots=True)
class WorkerCounters:
    """The counters of one process that serves clients, or the sum of several."""

    proxy: ProxyCounters = field(default_factory=ProxyCounters)
    tunnels: int = 0
    """Tunnels open now."""
    websockets: int = 0
    """The open tunnels that are WebSockets."""
    tunnels_of: Counter[str] = field(default_factory=Counter)
    """The other open tunnels, by `ConnectionKind`."""
    tunnels_at: Counter[str] = field(default_factory=Counter)
    """The open tunnels by `pool/backend`, as a worker reports them."""
    idle_upstreams: int = 0
    """Idle connections to backends."""
    claims_refused: int = 0
    """Claims that a worker refused without asking the main process, because too many were waiting.

    A claim asks the cluster to agree on the backend of a new session.
    """
    messages_dropped: int = 0
    """Stick-table updates that were not sent to the main process, because too many were waiting."""

    def retire(self, ended: WorkerCounters) -> None:
        """Add the counters of a worker that has ended, after resetting its gauges to 0."""
        ended.tunnels = ended.websockets = ended.idle_upstreams = 0
        ended.tunnels_at.clear()
        ended.tunnels_of.clear()
        ended.proxy.failing_access_logs.clear()
        ended.proxy.buffers.memory_bytes = ended.proxy.buffers.disk_bytes = 0
        for listener in ended.proxy.listeners.values():
            listener.connections = listener.full_by_limit = listener.full_by_descriptors = 0
            listener.tunnels = listener.waiting = 0
            listener.samples.clear()
        for queue in ended.proxy.queues.values():
            queue.waiting = 0
        _add(self, ended)

    def pack(self) -> dict[str, Any]:
        """Return a copy for a message; `unpack` is the inverse."""
        return _pack(self)

    @classmethod
    def unpack(cls, packed: object) -> WorkerCounters:
        """Return the counters that a worker has reported.

        Raises:
            WorkerError: they are malformed.
        """
        counters = cls()
        try:
            _unpack(packed, counters, skipped=())
        except _MALFORMED as error:
            raise WorkerError(f"malformed counters: {error}") from error
        return counters

    @classmethod
    def unpack_known(cls, packed: object) -> WorkerCounters:
        """Return the counters that a process of any release has packed.

        Counters that the other release lacks, or packs in another form, are 0.
        """
        counters = cls()
        _unpack(packed, counters, skipped=_MALFORMED)
        return counters


@dataclass(slots=True)
class MeshCounters:
    """The counters of a node's traffic with its cluster, since the start of the process."""

    datagrams_received: int = 0
    """Authentic datagrams from members."""
    datagrams_sent: int = 0
    datagrams_unsent: int = 0
    """Datagrams that the kernel refused to send."""
    datagrams_refused: Counter[str] = field(default_factory=Counter)
    """Refused datagrams by reason: a reason of `meshlb.wire.seal.DatagramError`, `messages` or
    `unproven`."""
    messages_unknown: int = 0
    """Ignored messages, of a type that only a later version of the protocol defines."""
    links_opened: int = 0
    """The TCP connections (links) to other members that were opened."""
    links_closed: Counter[str] = field(default_factory=Counter)
    """Closed links by reason: one of `meshlb.cluster.transport.link.CloseReason`."""
    handshakes_refused: Counter[str] = field(default_factory=Counter)
    """Peers that this node refused, by `meshlb.wire.refusal.Refusal`."""
    handshakes_failed: Counter[str] = field(default_factory=Counter)
    """Connections that failed early: `not-meshlb`, `timeout`, `crowded-out`, `broken`."""
    refused_by_peers: Counter[str] = field(default_factory=Counter)
    """Handshakes in which a peer refused this node, by reason."""
    claims: Counter[str] = field(default_factory=Counter)
    """This node's requests to agree on a session's backend: `hit`, `new`, `moved`, `provisional`.
    """
    sessions_refused: int = 0
    """New or moved sessions that strict mode has refused, because no pin could be agreed on."""
    deltas_sent: int = 0
    deltas_received: int = 0
    """The incremental updates of the stick table that were sent to peers, and received from them.
    """
    pulls_started: int = 0
    """The whole stick tables that this node has requested from a peer."""
    pulls_served: int = 0
    """The whole stick tables that peers have requested from this node."""
    pins_pulled: int = 0
    """The records that this node has received in the tables that it requested."""
    comparisons: int = 0
    """How often this node has begun to compare its stick table with that of a peer."""
    keys_repaired: int = 0
    """Keys that differed in such a comparison, and were repaired."""
    direct_pins: int = 0
    """The new pins that this node has made without a claim."""

    def count_unknown(self, type_id: int) -> None:
        """Count a message of a type that only a later version defines."""
        self.messages_unknown += 1


Counters = (
    Histogram
    | BufferCounters
    | RequestCounters
    | QueueCounters
    | ListenerCounters
    | ProxyCounters
    | WorkerCounters
)

NESTED_COUNTER_TYPES: Final = {
    "listeners": ListenerCounters,
    "queues": QueueCounters,
    "requests": RequestCounters,
}
"""For each field that maps names to nested counters, the class of those counters."""


def total(counters: Iterable[WorkerCounters]) -> WorkerCounters:
    """Return the sum over several processes."""
    result = WorkerCounters()
    for process_counters in counters:
        _add(result, process_counters)
    return result


def _add(target: Counters, source: Counters) -> None:
    """Add `source` to `target` in place, field by field and recursively."""
    for field_name in target.__dataclass_fields__:
        addend = getattr(source, field_name)
        if not addend:
            continue
        match current := getattr(target, field_name):
            case int():
                setattr(target, field_name, current + addend)
            case Counter():
                current.update(addend)
            case list():
                current[:] = map(add, current, addend)
            case dict():
                for name, counters in addend.items():
                    if name not in current:
                        current[name] = NESTED_COUNTER_TYPES[field_name]()
                    _add(current[name], counters)
            case _:
                _add(current, addend)


def _pack(counters: Counters) -> dict[str, Any]:
    """Return a deep copy of `counters` that consists of plain dicts, lists and numbers."""
    packed: dict[str, Any] = {}
    for field_name in counters.__dataclass_fields__:
        match value := getattr(counters, field_name):
            case int():
                packed[field_name] = value
            case Counter():
                packed[field_name] = dict(value)  # The originals go on counting.
            case list():
                packed[field_name] = value.copy()
            case dict():
                packed[field_name] = {name: _pack(inner) for name, inner in value.items()}
            case _:
                packed[field_name] = _pack(value)
    return packed


_MALFORMED: Final = (ValueError, TypeError, AttributeError, LookupError)
"""The errors that unpacking raises if a counter is missing, or is packed in another form."""


def _unpack(packed: Any, counters: Counters, *, skipped: tuple[type[Exception], ...]) -> None:
    """Fill `counters` from `packed`; skip each counter that raises one of the `skipped` errors."""
    for counter_field in fields(counters):
        with suppress(*skipped):
            value = packed[counter_field.name]
            current = getattr(counters, counter_field.name)
            match current:
                case int() | Counter() | list():
                    _unpack_numbers(value, counters, counter_field.name)
                case dict():
                    for name, inner in value.items():
                        nested: Any = current.setdefault(
                            str(name), NESTED_COUNTER_TYPES[counter_field.name]()
                        )
                        _unpack(inner, nested, skipped=skipped)
                case _:
                    _unpack(value, current, skipped=skipped)


def _unpack_numbers(value: Any, counters: Counters, name: str) -> None:
    """Validate `value`, and store it in the field `name`: a number, a list or a `Counter`."""
    match current := getattr(counters, name):
        case Counter():
            current.update({str(key): _checked_int(count) for key, count in value.items()})
        case list():
            current[:] = [_checked_int(count) for _, count in zip(current, value, strict=True)]
        case _:
            setattr(counters, name, _checked_int(value))


def growth(before: Any, now: Any) -> Any:
    """Return by how much the packed counters `now` exceed `before`, in the same form.

    No difference is negative, and unchanged keys are left out. So are a listener's `samples`,
    because their sum would grow without end.
    """
    if before is None:
        return now
    if isinstance(now, dict):
        return {
            name: growth(before.get(name), inner)
            for name, inner in now.items()
            # Only the counters of a listener have the key "outcomes".
            if inner != before.get(name) and not (name == "samples" and "outcomes" in now)
        }
    return list(map(growth, before, now)) if isinstance(now, list) else max(0, now - before)


def _checked_int(value: object) -> int:
    if type(value) is not int:
        raise ValueError("a count is not an integer")
    return value


@dataclass(slots=True)
class PubsubCounters:
    """The counters of publish and subscribe, since the start of the process."""

    published: int = 0
    """Messages published by clients of this node."""
    received: int = 0
    """Messages published at other nodes."""
    delivered: int = 0
    """Messages sent to clients of this node, counted once for each client."""
    missed: int = 0
    """Messages that were dropped before a member got them, counted once for each member."""
    cut_off: int = 0
    """Clients disconnected because they did not read the messages of their subscriptions."""
    abandoned: int = 0
    """Late requests that would have published, and were dropped because their client had left."""


@dataclass(slots=True)
class RedisCounters:
    """The counters of Redis clients at this node, for INFO."""

    clients: int = 0
    """Clients that are connected now."""
    waiting: int = 0
    """Clients with a blocking command."""
    connections: int = 0
    """All clients that were accepted."""
    refused: int = 0
    """Clients refused because `CLIENTS_MAX` was reached, or for lack of a file descriptor."""
    denied: Counter[Reason] = field(default_factory=Counter)
    """Clients that the options `from`, `not_from`, `limit` or `tls`, or a block, have refused."""
    beyond_limits: Counter[RedisLimit] = field(default_factory=Counter)
    """Commands and clients that were refused for a limit."""
    rebalanced: int = 0
    """Clients that were disconnected so that they spread over the nodes."""
    logins_refused: int = 0
    """Wrong passwords, and commands of clients that have given none."""
    commands: int = 0
    """All commands that were not refused before they ran."""
    started_at: float = field(default_factory=time.monotonic)
    """When the process started, by the monotonic clock, in seconds."""
