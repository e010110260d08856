"""Tracks the limits that operators may run into: which are near or reached, and with which effect.

The code that enforces a limit only counts. This module polls the counts, and logs when a limit is
reached and when it no longer is; meanwhile `meshlb status`, `meshlb doctor` and a metric show it.
docs/architecture.md lists the limits.

There are two polls:

* `limit_usages` yields a `LimitUsage` for each limit, from which `update_reached` finds those that
  are reached.
* `gradual_usages` and `_measure_files` yield a `ResourceUsage` (amount used and capacity) for each
  resource that fills up gradually, such as a disk. From these, `update_near` finds those that are
  nearly full.
"""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.membership.members import MEMBERS_LIVE_MAX
from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX
from meshlb.counters import ProxyCounters
from meshlb.errors import RedisLimit
from meshlb.logs import log_output
from meshlb.model import UnixAddress
from meshlb.monitoring.facts.client_outcomes import BuiltinServices
from meshlb.monitoring.facts.machine_limits import ephemeral_port_count, measure
from meshlb.monitoring.rules.outlook import ResourceUsage
from meshlb.monitoring.rules.symptoms import PIN_HARD_LIMIT, PIN_SOFT_LIMIT, UDP_FLOW_LABELS
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.proxy.buffers.memory_and_disk_limits import NODE_LIMIT, default_directory
from meshlb.proxy.listeners.udp_ports import FlowLimit, FlowLimitCause
from meshlb.proxy.logs.access_log import LINES_MAX as ACCESS_LINES_MAX
from meshlb.records import dataclass
from meshlb.store import LmdbPins
from meshlb.store.environment import MAP_BYTES_MAX
from meshlb.store.pins.lmdb_pins import UNCOMMITTED_PINS_MAX
from meshlb.upstream.discovery.host_names import ENDPOINTS_MAX
from meshlb.upstream.discovery.service_discovery import DISCOVERED_MAX
from meshlb.upstream.pool import Pool
from meshlb.upstream.queueing import WAITING_MAX
from meshlb.views import LimitView
from meshlb.workers.scoreboard import BACKENDS_MAX
lazy from meshlb.monitoring.facts.redis_limits import LIMITS
lazy from meshlb.redis.pubsub.replay_log import KEEP_S_MAX, LOG_BYTES_MAX, SPARE_BYTES_MAX, LogLimit

CHECK_EVERY_S: Final = 5.0
"""How often to look for limits that are reached."""

LISTED_FOR_S: Final = 900.0
"""How long a limit stays listed as reached after it last refused or dropped something."""

RECENT_S: Final = 30.0
"""For this long after a limit was last reached, it may still explain why the node is slow."""

MEASURE_EVERY_S: Final = 10.0
"""How often to look for limits that are near; two checks in a row must agree, to ignore bursts."""

HYSTERESIS_FACTOR: Final = 1.25
"""A near limit stays listed until the free amount exceeds this multiple of its warning margin."""

FLOW_REMEDIES: Final = {
    FlowLimitCause.MAX_CONNECTIONS: "raise `max_connections`",
    FlowLimitCause.OPEN_FILES: (
        "raise the limit on open files (`ulimit -Hn`, LimitNOFILE= of systemd)"
    ),
    FlowLimitCause.PORT_RANGE: "widen net.ipv4.ip_local_port_range and reload",
    FlowLimitCause.FREE_PORTS: "widen net.ipv4.ip_local_port_range",
}
"""The advice for each kind of limit on the UDP flows of a listener.

A flow is the traffic of one client address and port, with its own socket to a backend.
"""

log = structlog.get_logger()


class LimitUsage(NamedTuple):
    """The current use of one limit."""

    limit: str
    """The name of the limit, as operators see it."""
    where: str
    """The pool, listener or backend to which the limit applies; empty for the whole node."""
    most: int
    """The value of the limit."""
    is_reached: bool
    """Whether the limit is reached right now; an excess between polls shows only in `times`."""
    times: int
    """How often the limit was exceeded since the start; 0 if that is not counted."""
    beyond: str
    """A sentence for operators that says what happens to anything beyond the limit."""
    about: Mapping[str, str] = frozendict()
    """`where` in structured form, such as `{"pool": "app", "backend": "web1"}`."""


@dataclass(frozen=True, slots=True)
class LimitedParts:
    """The parts of a node that enforce limits."""

    mesh: Mesh
    store: LmdbPins
    """The stick table, whose entries (pins) tie sessions to backends."""
    serving: Serving
    """Serves the clients; its `plane` has the listeners and pools."""
    ports: BuiltinServices
    """The Redis port and the name server."""
    reloader: Reloader
    folder: Path
    """The node's data directory."""


class ReachedLimits:
    """Polls the limits of one node, and remembers which are near or reached."""

    def __init__(self, parts: LimitedParts) -> None:
        self._parts = parts
        self._checked_at = 0.0
        self._exceeded_counts: dict[tuple[str, str], int] = {}
        """How often each limit had been exceeded at the previous check, by (limit, where)."""
        self._reached: dict[tuple[str, str], tuple[float, LimitUsage]] = {}
        """The reached limits by (limit, where): when each was last reached, and its usage then."""
        self._near: dict[tuple[str, str], tuple[bool, ResourceUsage]] = {}
        """The near limits by (limit, where): whether two checks in a row agree, and the usage."""

    async def run(self) -> None:
        """Check the limits every few seconds until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "checks of limits", self._watch_near_limits)
            await keep_running("checks of limits", alarms.repeat, self._check_reached)

    def _check_reached(self) -> float:
        self.update_reached(trio.current_time(), limit_usages(self._parts))
        return CHECK_EVERY_S  # The delay until `alarms.repeat` calls this again.

    async def _watch_near_limits(self) -> None:
        """Look for limits that are near, every `MEASURE_EVERY_S`."""
        parts = self._parts

        def measure_or_report(
            has_buffered_to_disk: bool, pids: list[int]
        ) -> Iterable[ResourceUsage] | None:
            with Contained("checks of limits"):
                return _measure_files(parts, has_buffered_to_disk, pids)
            return None  # `Contained` has logged and swallowed an exception.

        while True:
            pids = [os.getpid(), *(worker.pid for worker in parts.serving.workers if worker.pid)]
            has_buffered_to_disk = bool(parts.serving.counters().proxy.buffers.written_bytes)
            machine_usages = None
            # A network file system may block, so the files are measured in a thread.
            with suppress(RuntimeError):  # No thread can be started right now.
                machine_usages = await trio.to_thread.run_sync(
                    measure_or_report, has_buffered_to_disk, pids, abandon_on_cancel=True
                )
            if machine_usages is not None:
                self.update_near([*machine_usages, *gradual_usages(parts)])
            await trio.sleep_until(alarms.tick_after(MEASURE_EVERY_S))

    def update_near(self, usages: Iterable[ResourceUsage]) -> None:
        """Record which of the measured resources are nearly used up."""
        previous = self._near
        self._near = {}
        for usage in usages:
            key = usage.limit, usage.where
            was_near = key in previous
            if usage.is_near(HYSTERESIS_FACTOR if was_near else 1.0):
                self._near[key] = was_near, usage

    def near(self, *, is_reached: bool = False) -> list[ResourceUsage]:
        """Return the limits that were near in two checks in a row, and are not reached yet.

        With `is_reached`, return instead those of them that are also reported as reached.
        """
        near = self._near.items()
        return [
            usage
            for key, (is_confirmed, usage) in near
            if is_confirmed and is_reached == (key in self._reached)
        ]

    def update_reached(self, now: float, usages: Iterator[LimitUsage]) -> None:
        """Record which limits are reached, and log each change."""
        self._checked_at = now
        previous_counts = self._exceeded_counts
        self._exceeded_counts = {}
        for usage in usages:
            key = usage.limit, usage.where
            was_exceeded_again = usage.times > previous_counts.get(key, 0)
            self._exceeded_counts[key] = usage.times
            if usage.is_reached or was_exceeded_again:
                if key not in self._reached:
                    log.warning(
                        "limit reached; `most` is its value, `beyond` says what happens to the"
                        " excess",
                        limit=usage.limit,
                        where=usage.where,
                        most=usage.most,
                        beyond=usage.beyond,
                    )
                self._reached[key] = now, usage

        # A limit that has refused or dropped something stays listed for a while. Any other limit
        # is removed as soon as it is no longer reached.
        for key, (reached_at, usage) in list(self._reached.items()):
            if reached_at < now - (LISTED_FOR_S if usage.times else 0.0):
                del self._reached[key]
                log.info("limit no longer reached", limit=usage.limit, where=usage.where)

    def view(self) -> tuple[LimitView, ...]:
        """Return the limits that are reached."""
        return tuple(
            LimitView(
                limit=usage.limit,
                where=usage.where,
                most=usage.most,
                beyond=usage.beyond,
                about=dict(usage.about),
                is_recent=self._checked_at <= reached_at + RECENT_S,
            )
            for reached_at, usage in self._reached.values()
        )


def _written_paths(parts: LimitedParts, has_buffered_to_disk: bool) -> list[Path]:
    """Return the paths to which the node writes its data, its logs and its buffered bodies."""
    settings = parts.reloader.settings
    logs = [table.access_log for table in settings.access_log_tables.values()]
    buffers = settings.node.buffers.directory
    # The default directory matters only once a body has been buffered on the disk.
    if buffers is None and has_buffered_to_disk:
        buffers = default_directory()
    candidates = parts.folder, *logs, buffers, Path("/dev/stdout"), Path("/dev/stderr")
    return [path for path in candidates if isinstance(path, Path)]


def gradual_usages(parts: LimitedParts) -> Iterator[ResourceUsage]:
    """Yield the usage of those of the node's own limits that fill up gradually."""
    settings = parts.reloader.settings
    proxy = parts.serving.counters().proxy
    flow_limits = {udp.name: udp.flow_limit for udp in parts.serving.plane.listeners.udp_listeners}
    for listener in settings.listeners:
        if (counters := proxy.listeners.get(listener.name)) is None:
            continue
        where = f"listener {listener.name}"
        if (limit := flow_limits.get(listener.name)) is not None:
            remedy = f"{_flow_remedy(limit)}, or new flows will end older ones"
            yield ResourceUsage(
                _flow_limit_name(limit), where, counters.connections, limit.flows_max, remedy
            )
        else:
            remedy = "raise it, or new clients will wait"
            clients = counters.connections + counters.tunnels
            yield ResourceUsage("max_connections", where, clients, listener.max_connections, remedy)

    if any(counted.connections or counted.tunnels for counted in proxy.listeners.values()):
        yield from ephemeral_port_usages(parts.serving.plane.pools.values(), ephemeral_port_count())

    used = proxy.buffers.disk_bytes
    capacity = settings.node.buffers.disk_bytes
    yield ResourceUsage(
        "bytes of buffered bodies on the disk", "", used, capacity, "raise `node.buffers.disk`"
    )

    # `values` is the replicated data of Redis clients; None if they cannot store any.
    if parts.ports.values is not None:
        redis_data = parts.ports.values.shared
        remedy = "delete keys, or writes will be refused"
        used = redis_data.size_bytes
        capacity = redis_data.size_limits.total_bytes
        yield ResourceUsage("bytes of values of Redis clients", "", used, capacity, remedy)


def _measure_files(
    parts: LimitedParts, has_buffered_to_disk: bool, pids: Iterable[int]
) -> list[ResourceUsage]:
    """Return the usage of the machine's resources and of the LMDB files; call it in a thread."""
    used = parts.store.environment.used_bytes
    remedy = "shorten `ttl` of the sticky rules"
    store_usages = [ResourceUsage("bytes of the stick table", "", used, MAP_BYTES_MAX, remedy)]
    if parts.ports.values is not None:
        used = parts.ports.values.file_bytes
        remedy = "delete keys, or writes will be refused"
        store_usages.append(
            ResourceUsage("bytes of the file of values", "", used, MAP_BYTES_MAX, remedy)
        )
    return [*measure(_written_paths(parts, has_buffered_to_disk), pids), *store_usages]


def ephemeral_port_usages(pools: Iterable[Pool], port_count: int) -> Iterator[ResourceUsage]:
    """Yield the usage of ephemeral ports towards each backend address, summed over all pools.

    Pools that speak HTTP/2 are left out, because they need few connections.

    Args:
        port_count: the size of the machine's ephemeral port range.
    """
    # The key also has the number of IP addresses behind a host name, as each has the whole range.
    used: Counter[tuple[str, int]] = Counter()
    for pool in pools:
        for backend in pool.backends.values() if pool.settings.protocol != "h2" else ():
            connections = backend.node_connections
            if connections and not isinstance(backend.address, UnixAddress):
                used[str(backend.address), len(backend.endpoints) or 1] += connections
    remedy = "widen net.ipv4.ip_local_port_range, or add backends"
    for (address, endpoint_count), count in used.items():
        yield ResourceUsage(
            "local ports", f"connections to {address}", count, port_count * endpoint_count, remedy
        )


def limit_usages(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the current usage of each limit, to find out which are reached."""
    yield from _dns_limit_usages(parts)
    # Any growth of a count means that its limit was just reached, which an upgrade must not fake.
    proxy = parts.serving.counters(with_earlier=False).proxy
    yield from _client_limit_usages(parts, proxy)
    yield from _udp_flow_limit_usages(parts)
    yield from _redis_limit_usages(parts.ports)
    yield from _missed_messages_usage(parts)

    def gauge_limit(limit: str, most: int, used: int, beyond: str) -> LimitUsage:
        """Describe a limit of the whole node by how much of it is in use now."""
        return LimitUsage(limit, "", most, used >= most, 0, beyond)

    def counter_limit(limit: str, most: int, times: int, beyond: str) -> LimitUsage:
        """Describe a limit of the whole node by how often it was exceeded."""
        return LimitUsage(limit, "", most, False, times, beyond)

    live_members = sum(member.is_live for member in parts.mesh.members())
    yield gauge_limit("live members", MEMBERS_LIVE_MAX, live_members, "further nodes are refused")

    # Several processes or nodes share their connection counts, for a limited number of backends.
    if parts.serving.workers or parts.reloader.settings.cluster is not None:
        backend_count = sum(1 for _ in parts.serving.backends())
        beyond = "for the remaining backends `max_connections` is enforced per process"
        yield LimitUsage(
            "backends counted together", "", BACKENDS_MAX, backend_count > BACKENDS_MAX, 0, beyond
        )

    # The quota of pins on disk has two stages. From half of it, keys that a client may have made up
    # get only short-lived trial pins. At the limit, new pins wait in memory.
    quota = parts.store.quota
    beyond = (
        "new keys that no backend has issued are forgotten unless they come back soon; look for a"
        " client that makes up session ids, shorten `ttl`, or free space in `data_dir`"
    )
    yield LimitUsage(
        limit=PIN_SOFT_LIMIT,
        where="",
        most=quota.records_max // 2,
        is_reached=quota.is_half_full or bool(quota.trial),
        times=0,
        beyond=beyond,
    )
    beyond = "new pins are kept only in memory; shorten `ttl`, or free space in `data_dir`"
    yield LimitUsage(PIN_HARD_LIMIT, "", quota.records_max, bool(quota.waiting), 0, beyond)
    yield counter_limit(
        "pins that the disk has not taken",
        UNCOMMITTED_PINS_MAX,
        parts.store.dropped_pins,
        "the oldest are forgotten",
    )
    yield counter_limit(
        "lines of the log that nobody has read",
        log_output.LINES_MAX,
        log_output.dropped() + proxy.log_lines_dropped,
        "further lines are dropped",
    )


def _missed_messages_usage(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the usage of the limits on published messages that a member has not received."""
    reached = parts.ports.redis.message_limits_reached
    if not reached:
        return
    limits = {
        LogLimit.AGE: ("seconds that published messages wait for a member", int(KEEP_S_MAX)),
        LogLimit.SIZE: ("bytes of published messages that wait for a member", LOG_BYTES_MAX),
        LogLimit.SPARE: ("bytes of published messages for unexpected members", SPARE_BYTES_MAX),
    }
    beyond = (
        "the oldest are dropped, so that member disconnects their subscribers; the log names the"
        " member"
    )
    for limit, times in reached.items():
        name, most = limits[limit]
        yield LimitUsage(name, "", most, False, times, beyond)


def _dns_limit_usages(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the usage of the limits on the number of addresses that DNS may return."""
    plane = parts.serving.plane
    for name, left_out in plane.backend_watch.discoverer.ignored_counts().items():
        yield LimitUsage(
            limit="backends found by a name",
            where=f"pool {name}",
            most=DISCOVERED_MAX,
            is_reached=True,
            times=0,
            beyond=f"{left_out:,} more get no requests; the same ones on all nodes",
            about={"pool": name},
        )
    for (pool, backend), left_out in plane.backend_watch.resolver.ignored_counts().items():
        yield LimitUsage(
            limit="addresses of a backend's name",
            where=f"backend {backend} of pool {pool}",
            most=ENDPOINTS_MAX,
            is_reached=left_out > 0,
            times=0,
            beyond=f"{left_out:,} more get no requests",
            about={"pool": pool, "backend": backend},
        )


def _udp_flow_limit_usages(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the usage of the limits that have caused UDP flows to be evicted."""
    usages: dict[tuple[str, str], LimitUsage] = {}
    for listener in parts.serving.plane.listeners.udp_listeners:
        for limit, evicted in listener.evictions.items():
            # A limit that all listeners share is reported once, with the sum of their evictions.
            where = "" if limit.is_shared else f"listener {listener.name}"
            key = _flow_limit_name(limit), where
            times = evicted + (usages[key].times if key in usages else 0)
            beyond = (
                "each new UDP flow ends the one that was silent longest, which costs CPU time;"
                f" {_flow_remedy(limit)}"
            )
            about = {"listener": listener.name, **UDP_FLOW_LABELS}
            usages[key] = LimitUsage(*key, limit.flows_max, False, times, beyond, about)
    yield from usages.values()


def _flow_limit_name(limit: FlowLimit) -> str:
    if limit.cause is FlowLimitCause.MAX_CONNECTIONS:
        return "max_connections"
    if limit.cause is FlowLimitCause.FREE_PORTS:
        return "local ports"
    return "UDP flows of all listeners" if limit.is_shared else "UDP flows"


def _flow_remedy(limit: FlowLimit) -> str:
    return f"{FLOW_REMEDIES[limit.cause]} or shorten `timeouts.idle`"


def _client_limit_usages(parts: LimitedParts, proxy: ProxyCounters) -> Iterator[LimitUsage]:
    """Yield the usage of the limits that affect clients and their requests."""
    processes = parts.serving.accepting_processes
    settings = {listener.name: listener for listener in parts.reloader.settings.listeners}
    for name, counters in proxy.listeners.items():
        if name in settings:
            yield LimitUsage(
                limit="max_connections",
                where=f"listener {name}",
                most=settings[name].max_connections,
                # `full_by_limit` counts the processes that this limit keeps from accepting clients.
                is_reached=counters.full_by_limit >= processes,
                times=0,
                beyond="new clients wait",
                about={"listener": name},
            )
    for name, queue in proxy.queues.items():
        pool, _, backend = name.partition("/")
        yield LimitUsage(
            limit="requests that wait for a backend",
            where=f"backend {backend} of pool {pool}",
            most=WAITING_MAX,
            is_reached=queue.waiting >= WAITING_MAX,
            times=0,
            beyond="further ones get 503 at once",
            about={"pool": pool, "backend": backend},
        )

    yield LimitUsage(
        limit="bytes of buffered bodies on the disk",
        where="",
        most=parts.reloader.settings.node.buffers.disk_bytes,
        is_reached=False,
        # These are the bodies that were refused, or not buffered, because of the node's limit.
        times=(proxy.buffers.refused + proxy.buffers.streamed)[NODE_LIMIT],
        beyond="requests get 503, and responses continue at the pace of their clients",
    )
    yield LimitUsage(
        limit="bytes in the head of a response",
        where="",
        most=RESPONSE_HEAD_BYTES_MAX,
        is_reached=False,
        times=proxy.response_heads_refused,
        beyond="the client gets 502; the log names the backend",
    )
    yield LimitUsage(
        limit="lines of access logs that are not written yet",
        where="",
        most=ACCESS_LINES_MAX,
        is_reached=False,
        times=proxy.access_lines_over_limit,
        beyond="further lines are lost",
    )


def _redis_limit_usages(ports: BuiltinServices) -> Iterator[LimitUsage]:
    """Yield the usage of the limits for which the Redis port has refused something."""
    if not ports.redis.beyond_limits:
        return
    configured = {}
    if ports.values is not None:
        sizes = ports.values.shared.size_limits
        configured = {RedisLimit.VALUE: sizes.value_bytes, RedisLimit.STORE: sizes.total_bytes}
    for limit, times in ports.redis.beyond_limits.items():
        if limit is RedisLimit.LOGINS:  # Anybody who reaches the port could raise this finding.
            continue
        name, most, beyond = LIMITS[limit]
        yield LimitUsage(name, "", configured.get(limit, most), False, times, beyond)
