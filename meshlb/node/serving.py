"""The part of a node that serves clients: one data plane in this process, and one in each worker.

The rest of the node calls `Serving` and its parts, and need not know whether there are workers.
`Serving` starts and drains the data planes, applies changes to all of them, and adds up their
counters. Its attributes lead to everything else that concerns all processes.

An *earlier process* is one from before an upgrade that lingers to serve connections which could not
move. A *room* is all clients of one shared session key, which must be at the same backend.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import structlog
import trio

from meshlb.config.schema import Settings
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.counters import ListenerCounters, WorkerCounters, total
from meshlb.model import BackendId, BackendName, BackendState, PoolName, StickyBy
from meshlb.net.containment import call_each, keep_running, run_once
from meshlb.net.loop_lag import LoopLag, own_lag
from meshlb.node.addresses.address_drain import AddressDrain
from meshlb.node.backend_counts import BackendCounts
from meshlb.node.cores import usable_cores
from meshlb.node.data_planes import DataPlanes
from meshlb.node.process_limits import ProcessLimits
from meshlb.node.rooms import Rooms
from meshlb.node.tunnel_closing import TunnelClosing
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.node.upgrade.serving_handover import ServingHandover
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Among, Pool, pools_among
from meshlb.views import WorkerView
from meshlb.workers.messages import (
    Certificates,
    DateCookies,
    EarlierConnections,
    MergeNames,
    OverrideSplits,
    SampleMore,
    Secrets,
)
from meshlb.workers.scoreboard import WORKERS_MAX, SharedOccupancy
from meshlb.workers.supervisor import Supervisor

log = structlog.get_logger()


def workers_wanted(settings: Settings) -> int:
    """Return the number of worker processes that serve the clients of a node."""
    wanted = settings.node.workers
    return min(usable_cores(), WORKERS_MAX) if wanted == "auto" else wanted


class Serving:
    """Serves the clients of a node, with the data plane of this process and those of its workers.

    Without workers this process accepts all clients; with workers, it accepts only those of UDP.

    Attributes:
        plane: the data plane of this process; the states of its backends apply to all workers.
        on_found: called with a pool whose name resolves to new backends, and with these.
        earlier: the processes that still have connections from before an upgrade.
        rooms: makes the connections of all processes follow their shared pins.
        accepting_processes: the number of processes that accept TCP clients.
        processes: the number of all processes with a data plane.
        backend_counts: the requests and tunnels that all processes have at each backend.
        limits: shares the rate limits among the processes.
        handover: passes the clients to the next process in an upgrade.
        tunnel_closing: closes tunnels for a rebalance, a drained backend or a moved session.
        address_drain: clears floating addresses of clients before they move to another node.
    """

    def __init__(self, plane: DataPlane, workers: Supervisor) -> None:
        """Store the dependencies; `run` starts to serve. `plane` has the role set by `workers`."""
        self.plane = plane
        self.on_found: Callable[[Pool, Sequence[Backend]], None] = lambda pool, new: None
        self.accepting_processes = workers.size or 1
        self.processes = workers.size + 1
        self._workers = workers
        self._planes = planes = DataPlanes(plane, workers)
        self._merges_names = True
        self.earlier = EarlierProcesses(plane)
        self.rooms = Rooms(plane)
        workers.on_rooms = self.earlier.on_rooms = self.rooms.receive
        self.earlier.on_connections = lambda counts: planes.notify(EarlierConnections(counts))
        plane.backend_watch.await_processes_by(self._await_processes)
        self.backend_counts = BackendCounts(
            planes,
            self.earlier,
            backends=self.backends,
            find_backend=self.backend,
            counters=self.counters,
        )
        self.limits = ProcessLimits(planes, self.accepting_processes)
        self.handover = ServingHandover(
            planes, self.earlier, self.rooms, on_linger=self._forget_cluster
        )
        self.tunnel_closing = TunnelClosing(
            planes, self.earlier, self.handover, find_backend=self.backend
        )
        self.address_drain = AddressDrain(planes, self.earlier)
        plane.backend_watch.discoverer.on_found = self._on_backends_found

    def _on_backends_found(self, pool: Pool, new: Sequence[Backend]) -> None:
        self.on_found(pool, new)
        self._workers.update_backends(pool)

    def _forget_cluster(self) -> None:
        """Drop the callbacks into the cluster's parts, as this process only lingers from now on."""
        self.on_found = lambda pool, new: None
        self.limits.stop_reporting()

    async def run(
        self,
        *,
        may_listen: trio.Event,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; `started` once all addresses are bound. See `DataPlane.run`."""
        plane_may_listen = trio.Event()

        async def serve(*, task_status: trio.TaskStatus[None]) -> None:
            await self.plane.run(may_listen=plane_may_listen, task_status=task_status)

        async with trio.open_nursery() as nursery:
            self.handover.nursery = nursery
            await nursery.start(self.earlier.run)
            await nursery.start(serve)
            nursery.start_soon(self._workers.run, self.plane)
            nursery.start_soon(keep_running, "rooms", self.rooms.run)
            nursery.start_soon(keep_running, "rooms", self.rooms.waits.run)
            task_status.started()
            await may_listen.wait()
            await self._workers.ready.wait()
            self._planes.notify(MergeNames(self._merges_names))  # See `begin_unmerged`.
            plane_may_listen.set()
            await self.plane.accepting.wait()
            self._workers.open()

    async def wait_accepting(self) -> None:
        """Wait until every process that serves clients accepts them."""
        await self.plane.accepting.wait()
        await self._workers.accepting.wait()

    @property
    def accepting(self) -> bool:
        """Whether clients are accepted."""
        return self.plane.accepting.is_set() and self._workers.accepting.is_set()

    def backends(self, among: Among = None) -> Iterator[tuple[BackendId, Backend]]:
        """Yield the backends of the pools named in `among`; of all pools if it is None."""
        for pool in pools_among(self.plane.pools, among):
            for backend in pool.backends.values():
                yield (pool.name, backend.name), backend

    def backends_serving(self) -> dict[PoolName, int]:
        """Return how many backends of each pool are up or draining."""
        states = (BackendState.UP, BackendState.DRAINING)
        return {
            pool.name: sum(backend.state in states for backend in pool.backends.values())
            for pool in self.plane.pools.values()
        }

    def precedences(self) -> dict[PoolName, tuple[int, bool]]:
        """Return, for each pool, the precedence of the backends where new sessions start."""
        return {pool.name: pool.chooser.balancer.first for pool in self.plane.pools.values()}

    def backend(self, pool: PoolName, name: BackendName) -> Backend | None:
        """Return the backend with this name, or None if it is not configured here."""
        known = self.plane.pools.get(pool)
        return None if known is None else known.backends.get(name)

    def idle_upstreams(self) -> int:
        """Return the number of this process' idle connections, which takes a scan of all pools."""
        return sum(backend.idle_count for _, backend in self.backends())

    def counters(self) -> WorkerCounters:
        """Return the counters of all processes that serve clients, without `idle_upstreams()`."""
        own = WorkerCounters(
            self.plane.stats.counters,
            tunnels=len(self.plane.tunnels),
            websockets=self.plane.tunnels.websockets,
            tunnels_of=self.plane.surplus.counts(),
        )
        others = []
        if self._workers.size:
            others.append(self._workers.counters())
        if self.earlier.has_had_any:
            others.append(self.earlier.counters())
        return total([own, *others]) if others else own

    def listener_counters(self, name: str) -> list[ListenerCounters]:
        """Return a listener's `raw_counters` in each running process, without adding them up."""
        counters = (
            self.plane.stats.raw_counters,
            *(slot.counters.proxy for slot in self._workers.slots),
        )
        return [each.listeners[name] for each in counters if name in each.listeners]

    @property
    def pids(self) -> list[int]:
        """The ids of this process and of its workers."""
        return [os.getpid(), *(slot.pid for slot in self._workers.slots if slot.pid)]

    @property
    def loop_lags(self) -> list[LoopLag]:
        """The lags of this process and of its workers."""
        return [own_lag, *(slot.lag for slot in self._workers.slots)]

    @property
    def workers(self) -> tuple[WorkerView, ...]:
        """The workers; empty if this process serves all clients itself."""
        return tuple(
            WorkerView(
                number=slot.number,
                pid=slot.pid,
                accepting=slot.is_accepting,
                connections=sum(t.connections for t in slot.counters.proxy.listeners.values()),
                tunnels=slot.counters.tunnels,
                restarts=slot.restarts,
            )
            for slot in self._workers.slots
        )

    async def caught_up(self, among: Among = None) -> None:
        """Wait until all processes use the backend states of this one, for a limited time."""
        await self._workers.caught_up(among)

    async def _await_processes(self) -> None:
        """Let all processes catch up; kill stuck workers that still use a failing backend."""
        for slot in await self._workers.caught_up(()):
            if any(
                any(each.is_falling for each in (backend, *backend.endpoints))
                and isinstance(backend.occupancy, SharedOccupancy)
                and backend.occupancy.of_worker(slot.number)
                for _, backend in self.backends()
            ):
                # If it woke up, it would relay its clients' bytes before it read the message.
                log.error("worker is stuck; killing it", worker=slot.number, pid=slot.pid)
                slot.kill()
        # Earlier processes of all releases answer this, and only after the preceding messages.
        await self.earlier.ask("long", timeout_s=0, hosts=[], for_s=0)

    @property
    def why_behind(self) -> str:
        """Why a change may not be in force in all processes after `caught_up`; empty if it is."""
        return " and ".join(f"its worker {n} does not answer" for n in self._workers.overdue())

    @property
    def cookie_rules(self) -> list[KeyRule]:
        """The rules of all pools that set a load-balancer cookie."""
        rules = (rule for pool in self.plane.pools.values() for rule in pool.rules)
        return [rule for rule in rules if rule.by is StickyBy.COOKIE]

    @property
    def cookies_last_s(self) -> float:
        """How long a load-balancer cookie stays valid after it is sealed; 0 if there are none."""
        return max((rule.ttl_s + rule.reseal_s for rule in self.cookie_rules), default=0.0)

    def commit(self, change: PreparedChange) -> None:
        """Apply a prepared change, see `DataPlane.commit`; `caught_up` waits for all processes."""
        in_use = [(name, each) for name, each in self.backends(change.among) if each.connections]
        self.plane.commit(change)
        self.backend_counts.keep_replaced(in_use)
        self._workers.reload(change.only)
        self.earlier.follow_settings()
        self.rooms.review_all(change.among)

    def finish_commit(self) -> None:
        """Make all processes follow a failed `commit` that cannot be undone."""
        self._workers.finish_reload()
        call_each("reloads", (self.earlier.follow_settings, self.rooms.review_all))

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Use other secrets from now on to seal, open and hash."""
        self._planes.notify(Secrets(cookie_secrets, key_secret))
        self.rooms.note_key_secret(key_secret)

    def merge_names(self, *, merges: bool) -> None:
        """Begin or cease to merge the names of rooms; connections whose key changes are closed."""
        if merges != self._merges_names:
            self._planes.notify(MergeNames(merges))
            self.rooms.review_all()
            self._merges_names = merges

    def begin_unmerged(self) -> None:
        """Delay merging room names, and the wait that this causes, until `run` accepts clients."""
        self._planes.notify(MergeNames(merges=False))

    def date_cookies(self, ahead_s: float) -> None:
        """Date cookies by a clock that is `ahead_s` seconds ahead of table time."""
        self._planes.notify(DateCookies(ahead_s))

    def override_splits(self, overrides: dict[str, SplitOverride]) -> None:
        """Use these weights for splits, by their names; `caught_up` waits for all processes."""
        self._planes.notify(OverrideSplits(overrides))

    def sample_more(self, pools: tuple[PoolName, ...]) -> None:
        """Sample the requests of these pools more often for a while."""
        self._planes.notify(SampleMore(pools))

    def use_issued(self, issued: IssuedCertificates) -> None:
        """Use these certificates where the cluster obtains them automatically."""
        self._planes.notify(Certificates(issued))

    async def drain(self, *, timeout_s: float) -> None:
        """Accept no new clients; return when all clients have gone or were disconnected."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(self.plane.drain, timeout_s=timeout_s))
            nursery.start_soon(
                run_once, "earlier processes", partial(self.earlier.stop, timeout_s=timeout_s)
            )
            # This process closes its sockets first, so that workers accept the clients that wait.
            while not self.plane.draining:
                await trio.lowlevel.checkpoint()
            await self._workers.drain(timeout_s=timeout_s)
