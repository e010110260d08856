"""The limits that operators may run into: which are near or reached, and with which effect.

The code that enforces a limit only counts. This module polls the counts, and logs when a limit is
reached and when it no longer is; meanwhile `meshlb status`, `meshlb doctor` and a metric show it.
docs/architecture.md lists the limits.

There are two polls. `uses` yields a `LimitUsage` for each limit, from which `check` finds those
that are *reached*. `fills` and `_measure_files` yield a `Fill` (amount used and capacity) for each
resource that fills up gradually, from which `look_ahead` finds those that are *near*.
"""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.membership.members import MEMBERS_LIVE_MAX
from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX
from meshlb.counters import ProxyCounters
from meshlb.logs import log_output
from meshlb.model import UnixAddress
from meshlb.monitoring.facts.client_outcomes import OwnPorts
from meshlb.monitoring.facts.machine_limits import local_ports, measure
from meshlb.monitoring.rules.outlook import Fill
from meshlb.monitoring.rules.symptoms import OF_FLOWS, PINS_AT_BOUND, PINS_CROWDED
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.proxy.buffers.memory_and_disk_limits import NODE_LIMIT, default_directory
from meshlb.proxy.listeners.udp_ports import FlowBound, FlowLimit
from meshlb.proxy.logs.access_log import LINES_MAX as ACCESS_LINES_MAX
from meshlb.records import dataclass
from meshlb.store import LmdbPins
from meshlb.store.environment import MAP_BYTES_MAX
from meshlb.store.pins.lmdb_pins import UNWRITTEN_PINS_MAX
from meshlb.upstream.discovery.host_names import ENDPOINTS_MAX
from meshlb.upstream.discovery.service_discovery import FOUND_MAX
from meshlb.upstream.pool import Pool
from meshlb.upstream.queueing import WAITING_MAX
from meshlb.views import LimitView
from meshlb.workers.scoreboard import BACKENDS_MAX

CHECK_EVERY_S: Final = 5.0

SHOWN_S: Final = 900.0
"""How long a limit stays listed as reached after it last refused or dropped something."""

RECENT_S: Final = 30.0
"""How long after that a limit may still explain why the node runs late."""

MEASURE_EVERY_S: Final = 10.0
"""How often to look for limits that are near; two checks in a row must agree, to ignore bursts."""

RELIEF: Final = 1.25
"""Hysteresis: a near limit stays near until this multiple of its margin is free again."""

FLOW_REMEDIES: Final = {
    FlowBound.MAX_CONNECTIONS: "raise `max_connections`",
    FlowBound.OPEN_FILES: "raise the limit on open files (`ulimit -Hn`, LimitNOFILE= of systemd)",
    FlowBound.PORT_RANGE: "widen net.ipv4.ip_local_port_range and reload",
    FlowBound.FREE_PORTS: "widen net.ipv4.ip_local_port_range",
}

log = structlog.get_logger()


class LimitUsage(NamedTuple):
    """The current use of one limit."""

    limit: str
    where: str
    """The pool, listener or backend to which the limit applies; empty for the whole node."""
    most: int
    is_reached: bool
    """Whether the limit is reached right now; `times` reveals brief excesses."""
    times: int
    """How often the limit was exceeded since the start."""
    beyond: str
    """What happens to anything beyond the limit."""
    about: Mapping[str, str] = MappingProxyType({})
    """`where` in structured form, such as `{"pool": "app", "backend": "web1"}`."""


@dataclass(frozen=True, slots=True)
class LimitedParts:
    """The parts that enforce limits."""

    mesh: Mesh
    store: LmdbPins
    serving: Serving
    ports: OwnPorts
    reloader: Reloader
    folder: Path


class ReachedLimits:
    """The limits that one node has reached."""

    def __init__(self, parts: LimitedParts) -> None:
        self._parts = parts
        self._checked_at = 0.0
        self._times: dict[tuple[str, str], int] = {}
        self._reached: dict[tuple[str, str], tuple[float, LimitUsage]] = {}
        """The reached limits by (limit, where): when each was last reached, and its usage then."""
        self._near: dict[tuple[str, str], tuple[bool, Fill]] = {}
        """The near limits by (limit, where); the flag is True if two checks in a row agree."""

    async def run(self) -> None:
        """Check the limits every few seconds until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "checks of limits", self._measure)
            await keep_running("checks of limits", alarms.repeat, self._tick)

    def _tick(self) -> float:
        self.check(trio.current_time(), uses(self._parts))
        return CHECK_EVERY_S

    async def _measure(self) -> None:
        parts = self._parts

        def measure_or_report(has_buffered: bool, pids: list[int]) -> Iterable[Fill] | None:
            with Contained("checks of limits"):
                return _measure_files(parts, has_buffered, pids)
            return None

        while True:
            pids = [os.getpid(), *(each.pid for each in parts.serving.workers if each.pid)]
            has_buffered = bool(parts.serving.counters().proxy.buffers.written_bytes)
            of_machine = None
            with suppress(RuntimeError):  # No thread can be started right now.
                of_machine = await trio.to_thread.run_sync(
                    measure_or_report, has_buffered, pids, abandon_on_cancel=True
                )
            if of_machine is not None:
                self.look_ahead([*of_machine, *fills(parts)])
            await trio.sleep(MEASURE_EVERY_S)

    def look_ahead(self, found: Iterable[Fill]) -> None:
        """Note which limits are near."""
        before = self._near
        self._near = {}
        for fill in found:
            name = fill.limit, fill.where
            if fill.is_near(RELIEF if name in before else 1.0):
                self._near[name] = name in before, fill

    def near(self, *, is_reached: bool = False) -> list[Fill]:
        """Return the near limits not reported as reached; with `is_reached`, those that are."""
        near = self._near.items()
        return [
            fill for name, (lasts, fill) in near if lasts and is_reached == (name in self._reached)
        ]

    def check(self, now: float, found: Iterator[LimitUsage]) -> None:
        """Note which limits are reached, and log changes."""
        self._checked_at = now
        before = self._times
        self._times = {}
        for use in found:
            name = use.limit, use.where
            grows = use.times > before.get(name, 0)
            self._times[name] = use.times
            if use.is_reached or grows:
                if name not in self._reached:
                    log.warning(
                        "limit reached; `most` is its value, `beyond` says what happens to the"
                        " excess",
                        limit=use.limit,
                        where=use.where,
                        most=use.most,
                        beyond=use.beyond,
                    )
                self._reached[name] = now, use
        for name, (at, use) in list(self._reached.items()):
            if at < now - (SHOWN_S if use.times else 0.0):
                del self._reached[name]
                log.info("limit no longer reached", limit=use.limit, where=use.where)

    def view(self) -> tuple[LimitView, ...]:
        """Return the limits that are reached."""
        return tuple(
            LimitView(
                limit=use.limit,
                where=use.where,
                most=use.most,
                beyond=use.beyond,
                about=dict(use.about),
                is_recent=self._checked_at <= at + RECENT_S,
            )
            for at, use in self._reached.values()
        )


def _written_paths(parts: LimitedParts, has_buffered: bool) -> list[Path]:
    """Return where the node keeps its data, its logs and its buffers."""
    settings = parts.reloader.settings
    logs = [each.access_log for each in settings.logging_tables.values()]
    buffers = settings.node.buffers.directory
    if buffers is None and has_buffered:
        buffers = default_directory()
    named = parts.folder, *logs, buffers, Path("/dev/stdout"), Path("/dev/stderr")
    return [each for each in named if isinstance(each, Path)]


def fills(parts: LimitedParts) -> Iterator[Fill]:
    """Yield the use of the node's own limits that are approached gradually."""
    settings = parts.reloader.settings
    proxy = parts.serving.counters().proxy
    flow_limits = {each.name: each.flow_limit for each in parts.serving.plane.listeners.for_udp}
    for each in settings.listeners:
        if (counted := proxy.listeners.get(each.name)) is None:
            continue
        where = f"listener {each.name}"
        if (limit := flow_limits.get(each.name)) is not None:
            remedy = f"{_flow_remedy(limit)}, or new flows will end older ones"
            yield Fill(_flow_limit_name(limit), where, counted.connections, limit.most, remedy)
        else:
            remedy = "raise it, or new clients will wait"
            yield Fill("max_connections", where, counted.connections, each.max_connections, remedy)
    if any(each.connections for each in proxy.listeners.values()):
        yield from port_fills(parts.serving.plane.pools.values(), local_ports())
    used = proxy.buffers.disk_bytes
    most = settings.node.buffers.disk_bytes
    yield Fill("bytes of buffered bodies on the disk", "", used, most, "raise `node.buffers.disk`")
    if parts.ports.values is not None:
        shared = parts.ports.values.shared
        remedy = "delete keys, or writes will be refused"
        used = shared.size_bytes
        most = shared.room.total_bytes
        yield Fill("bytes of values of Redis clients", "", used, most, remedy)


def _measure_files(parts: LimitedParts, has_buffered: bool, pids: Iterable[int]) -> list[Fill]:
    """Return the use of the machine's limits and of the stores' files; call it in a thread."""
    used = parts.store.environment.used_bytes
    remedy = "shorten `ttl` of the sticky rules"
    found = [Fill("bytes of the stick table", "", used, MAP_BYTES_MAX, remedy)]
    if parts.ports.values is not None:
        used = parts.ports.values.file_bytes
        remedy = "delete keys, or writes will be refused"
        found.append(Fill("bytes of the file of values", "", used, MAP_BYTES_MAX, remedy))
    return [*measure(_written_paths(parts, has_buffered), pids), *found]


def port_fills(pools: Iterable[Pool], ports: int) -> Iterator[Fill]:
    """Yield the use of local ports towards each address, which pools share; HTTP/2 needs few."""
    used: Counter[tuple[str, int]] = Counter()
    for pool in pools:
        for each in pool.backends.values() if pool.settings.protocol != "h2" else ():
            if (in_use := each.in_use) and not isinstance(each.address, UnixAddress):
                used[str(each.address), len(each.endpoints) or 1] += in_use
    remedy = "widen net.ipv4.ip_local_port_range, or add backends"
    for (address, endpoints), count in used.items():
        yield Fill("local ports", f"connections to {address}", count, ports * endpoints, remedy)


def uses(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the current use of each limit."""
    yield from _of_names(parts)
    proxy = parts.serving.counters().proxy
    yield from _of_clients(parts, proxy)
    yield from _of_flows(parts)

    def state(limit: str, most: int, used: int, beyond: str) -> LimitUsage:
        return LimitUsage(limit, "", most, used >= most, 0, beyond)

    def counted(limit: str, most: int, times: int, beyond: str) -> LimitUsage:
        return LimitUsage(limit, "", most, False, times, beyond)

    live = sum(member.is_live for member in parts.mesh.members())
    yield state("live members", MEMBERS_LIVE_MAX, live, "further nodes are refused")
    if parts.serving.workers or parts.reloader.settings.cluster is not None:
        backends = sum(1 for _ in parts.serving.backends())
        beyond = "for the remaining backends `max_connections` is enforced per process"
        yield LimitUsage(
            "backends counted together", "", BACKENDS_MAX, backends > BACKENDS_MAX, 0, beyond
        )
    quota = parts.store.quota
    beyond = (
        "new keys that no backend has issued are forgotten unless they come back soon; look for a"
        " client that makes up session ids, shorten `ttl`, or free space in `data_dir`"
    )
    yield LimitUsage(
        PINS_CROWDED,
        "",
        quota.records_max // 2,
        quota.is_crowded or bool(quota.trial),
        0,
        beyond,
    )
    beyond = "new pins are kept only in memory; shorten `ttl`, or free space in `data_dir`"
    yield LimitUsage(PINS_AT_BOUND, "", quota.records_max, bool(quota.waiting), 0, beyond)
    yield counted(
        "pins that the disk has not taken",
        UNWRITTEN_PINS_MAX,
        parts.store.forgotten,
        "the oldest are forgotten",
    )
    yield counted(
        "lines of the log that nobody has read",
        log_output.LINES_MAX,
        log_output.dropped() + proxy.log_lines_dropped,
        "further lines are dropped",
    )
    if parts.ports.values is not None:
        shared = parts.ports.values.shared
        yield counted(
            "bytes of values of Redis clients",
            shared.room.total_bytes,
            shared.counters.refused["OOM"],
            "writes are refused",
        )


def _of_names(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the use of the limits on addresses found by DNS."""
    plane = parts.serving.plane
    for name, left_out in plane.backend_watch.discoverer.left_out().items():
        yield LimitUsage(
            "backends found by a name",
            f"pool {name}",
            FOUND_MAX,
            True,
            0,
            f"{left_out:,} more get no requests; the same ones on all nodes",
            {"pool": name},
        )
    for (pool, backend), left_out in plane.backend_watch.resolver.left_out().items():
        yield LimitUsage(
            "addresses of a backend's name",
            f"backend {backend} of pool {pool}",
            ENDPOINTS_MAX,
            left_out > 0,
            0,
            f"{left_out:,} more get no requests",
            {"pool": pool, "backend": backend},
        )


def _of_flows(parts: LimitedParts) -> Iterator[LimitUsage]:
    """Yield the limits that have ended UDP flows."""
    found: dict[tuple[str, str], LimitUsage] = {}
    for listener in parts.serving.plane.listeners.for_udp:
        for limit, flows in listener.evictions.items():
            name = _flow_limit_name(limit), "" if limit.is_shared else f"listener {listener.name}"
            times = flows + (found[name].times if name in found else 0)
            beyond = (
                "each new UDP flow ends the one that was silent longest, which costs CPU time;"
                f" {_flow_remedy(limit)}"
            )
            about = {"listener": listener.name, **OF_FLOWS}
            found[name] = LimitUsage(*name, limit.most, False, times, beyond, about)
    yield from found.values()


def _flow_limit_name(limit: FlowLimit) -> str:
    if limit.bound is FlowBound.MAX_CONNECTIONS:
        return "max_connections"
    if limit.bound is FlowBound.FREE_PORTS:
        return "local ports"
    return "UDP flows of all listeners" if limit.is_shared else "UDP flows"


def _flow_remedy(limit: FlowLimit) -> str:
    return f"{FLOW_REMEDIES[limit.bound]} or shorten `timeouts.idle`"


def _of_clients(parts: LimitedParts, proxy: ProxyCounters) -> Iterator[LimitUsage]:
    """Yield the use of the limits that affect clients and their requests."""
    processes = parts.serving.accepting_processes
    settings = {each.name: each for each in parts.reloader.settings.listeners}
    for name, each in proxy.listeners.items():
        if name in settings:
            yield LimitUsage(
                "max_connections",
                f"listener {name}",
                settings[name].max_connections,
                each.full_by_limit >= processes,
                0,
                "new clients wait",
                {"listener": name},
            )
    for name, queue in proxy.queues.items():
        pool, _, backend = name.partition("/")
        yield LimitUsage(
            "requests that wait for a backend",
            f"backend {backend} of pool {pool}",
            WAITING_MAX,
            queue.waiting >= WAITING_MAX,
            0,
            "further ones get 503 at once",
            {"pool": pool, "backend": backend},
        )
    yield LimitUsage(
        "bytes of buffered bodies on the disk",
        "",
        parts.reloader.settings.node.buffers.disk_bytes,
        False,
        (proxy.buffers.refused + proxy.buffers.streamed)[NODE_LIMIT],
        "requests get 503, and responses continue at the pace of their clients",
    )
    yield LimitUsage(
        "bytes in the head of a response",
        "",
        RESPONSE_HEAD_BYTES_MAX,
        False,
        proxy.response_heads_refused,
        "the client gets 502; the log names the backend",
    )
    yield LimitUsage(
        "lines of access logs that are not written yet",
        "",
        ACCESS_LINES_MAX,
        False,
        proxy.access_lines_lost,
        "further lines are lost",
    )
    if (redis := parts.ports.redis).view() is not None:
        # Most nodes have no Redis clients, and need not import their server.
        from meshlb.redis.clients.server import CLIENTS_MAX

        yield LimitUsage(
            "Redis clients", "", CLIENTS_MAX, False, redis.refused, "further ones are refused"
        )
