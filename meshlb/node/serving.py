"""The part of a node that serves clients: one data plane in this process, and one in each worker.

The rest of the node calls `Serving` and its parts, and need not know whether there are workers.
`Serving` starts and drains the data planes, applies changes to all of them, and adds up their
counters. Its attributes are the other components that act on all processes.

After a hot upgrade, earlier processes may linger to serve the connections that could not move. A
data plane is the part of a process that proxies traffic.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import structlog
import trio

from meshlb.config.schema import Settings
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.counters import ListenerCounters, WorkerCounters, total
from meshlb.hooks import Notification
from meshlb.model import BackendId, BackendName, BackendState, PoolName, StickyBy
from meshlb.net.containment import call_each, keep_running, run_once
from meshlb.net.loop_lag import LoopLag, own_lag
from meshlb.node.addresses.address_drain import AddressDrain
from meshlb.node.backends.backend_counts import BackendCounts
from meshlb.node.cores import usable_cores
from meshlb.node.data_planes import DataPlanes
from meshlb.node.load.process_limits import ProcessLimits
from meshlb.node.load.tunnel_closing import TunnelClosing
from meshlb.node.sessions.rooms import Rooms
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.node.upgrade.serving_handover import ServingHandover
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools
from meshlb.views import WorkerView
from meshlb.workers.messages import (
    Certificates,
    ChangeBlocks,
    CookieClock,
    EarlierConnections,
    FenceRooms,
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
        on_backends_discovered: called with a pool, and with the new backends that discovery has
            found for it.
        earlier: the processes that still have connections from before an upgrade.
        rooms: closes the connections of a room, in all processes, when the room moves.
        accepting_processes: the number of processes that accept TCP clients.
        processes: the number of all processes with a data plane.
        backend_counts: the requests and tunnels that all processes have at each backend.
        limits: shares the rate limits among the processes.
        handover: passes the clients to the next process in an upgrade.
        tunnel_closing: closes tunnels for a rebalance, a drained backend or a moved session.
        address_drain: clears floating addresses of clients before they move to another node.
    """

    def __init__(self, plane: DataPlane, workers: Supervisor) -> None:
        """Store the dependencies; `run` starts to serve.

        `plane` must have been created with the role that `workers` gives this process.
        """
        self.plane = plane
        self.on_backends_discovered: Notification[Pool, Sequence[Backend]] = Notification()
        self.accepting_processes = workers.worker_count or 1
        self.processes = workers.worker_count + 1
        self._workers = workers
        self._planes = planes = DataPlanes(plane, workers)

        self.earlier = EarlierProcesses(plane)
        self.rooms = Rooms(plane)
        workers.on_rooms.subscribe(self.rooms.receive)
        self.earlier.on_rooms.subscribe(self.rooms.receive)
        self.earlier.on_connections.subscribe(
            lambda counts: planes.notify(EarlierConnections(counts))
        )
        # The health checks call this to wait until the other processes have applied their messages.
        plane.backend_watch.set_process_barrier(self._sync_processes)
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
        plane.backend_watch.discoverer.on_found.subscribe(self._on_backends_found)

    def _on_backends_found(self, pool: Pool, new_backends: Sequence[Backend]) -> None:
        self.on_backends_discovered.notify(pool, new_backends)
        self._workers.update_backends(pool)

    def _forget_cluster(self) -> None:
        """Drop the callbacks into the cluster's parts, as this process only lingers from now on."""
        self.on_backends_discovered.unsubscribe()
        self.limits.stop_reporting()

    async def run(
        self,
        *,
        may_listen: trio.Event,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; see `DataPlane.run`.

        `task_status.started` is called once all addresses are bound. Clients are accepted only
        after the caller has set `may_listen`.
        """
        plane_may_listen = trio.Event()

        async def serve(*, task_status: trio.TaskStatus[None]) -> None:
            await self.plane.run(may_listen=plane_may_listen, task_status=task_status)

        async with trio.open_nursery() as nursery:
            self.handover.nursery = nursery
            await nursery.start(self.earlier.run)
            await nursery.start(serve)
            nursery.start_soon(self._workers.run, self.plane)
            # `keep_running` reports an exception as a bug in the named part, and restarts the task.
            nursery.start_soon(keep_running, "rooms", self.rooms.run)
            nursery.start_soon(keep_running, "rooms", self.rooms.waits.run)
            task_status.started()

            await may_listen.wait()
            await self._workers.ready.wait()
            plane_may_listen.set()
            await self.plane.accepting.wait()
            self._workers.start_accepting()

    async def wait_accepting(self) -> None:
        """Wait until every process that serves clients accepts them."""
        await self.plane.accepting.wait()
        await self._workers.accepting.wait()

    @property
    def accepting(self) -> bool:
        """Whether clients are accepted."""
        return self.plane.accepting.is_set() and self._workers.accepting.is_set()

    def backends(self, among: ChangedPools = None) -> Iterator[tuple[BackendId, Backend]]:
        """Yield the backends of the pools named in `among`; of all pools if it is None."""
        for pool in select_changed_pools(self.plane.pools, among):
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
        """Return, for each pool, the precedence of the backends that get its new sessions.

        A precedence is the backup tier (0: not a backup), and whether they are in another zone.
        """
        return {
            pool.name: pool.chooser.balancer.best_precedence for pool in self.plane.pools.values()
        }

    def backend(self, pool: PoolName, name: BackendName) -> Backend | None:
        """Return the backend with this name, or None if it is not configured here."""
        found_pool = self.plane.pools.get(pool)
        return None if found_pool is None else found_pool.backends.get(name)

    def idle_upstreams(self) -> int:
        """Return the number of this process's idle backend connections, by a scan of all pools."""
        return sum(backend.idle_count for _, backend in self.backends())

    def counters(self, *, with_earlier: bool = True) -> WorkerCounters:
        """Return the counters of all processes that serve clients, without `idle_upstreams()`.

        Args:
            with_earlier: include the processes from before an upgrade. Their counts reach back to
                the node's start and arrive at once, so they would all look recent.
        """
        own_counters = WorkerCounters(
            self.plane.stats.counters,
            tunnels=len(self.plane.tunnels),
            websockets=self.plane.tunnels.websockets,
            tunnels_of=self.plane.surplus_closing.counts(),
        )
        other_counters = []
        if self._workers.worker_count:
            other_counters.append(self._workers.counters())
        # The counts of earlier processes stay in the sum after they have ended.
        if with_earlier and self.earlier.has_had_any:
            other_counters.append(self.earlier.counters())
        return total([own_counters, *other_counters]) if other_counters else own_counters

    def listener_counters(self, name: str) -> list[ListenerCounters]:
        """Return a listener's counters in each running process, without adding them up.

        They may lack the latest requests, but are cheap to read.
        """
        counters = (
            self.plane.stats.raw_counters,
            *(worker.counters.proxy for worker in self._workers.slots),
        )
        return [
            process_counters.listeners[name]
            for process_counters in counters
            if name in process_counters.listeners
        ]

    @property
    def pids(self) -> list[int]:
        """The ids of this process and of its workers."""
        return [os.getpid(), *(worker.pid for worker in self._workers.slots if worker.pid)]

    @property
    def loop_lags(self) -> list[LoopLag]:
        """The event-loop lags of this process and of its workers."""
        return [own_lag, *(worker.lag for worker in self._workers.slots)]

    @property
    def workers(self) -> tuple[WorkerView, ...]:
        """The workers; empty if this process serves all clients itself."""
        return tuple(
            WorkerView(
                number=worker.number,
                pid=worker.pid,
                accepting=worker.is_accepting,
                connections=sum(
                    listener.connections for listener in worker.counters.proxy.listeners.values()
                ),
                tunnels=worker.counters.tunnels,
                restarts=worker.restarts,
            )
            for worker in self._workers.slots
        )

    async def wait_for_workers(self, among: ChangedPools = None) -> None:
        """Wait, for a limited time, until all workers have applied this process's backend states.

        `among` names the pools that matter; None means all.
        """
        await self._workers.wait_for_acks(among)

    async def _sync_processes(self) -> None:
        """Wait for the other processes; kill stuck workers that still use a failing backend."""
        late_workers = await self._workers.wait_for_acks(())
        for worker in late_workers:
            # A backend `is_falling` if it has failed, but is marked down only once all processes
            # have closed their connections to it. `occupancy` counts those for each worker.
            uses_failing_backend = any(
                any(each.is_falling for each in (backend, *backend.endpoints))
                and isinstance(backend.occupancy, SharedOccupancy)
                and backend.occupancy.of_worker(worker.number)
                for _, backend in self.backends()
            )
            if uses_failing_backend:
                # If the worker woke up, it would relay its clients' bytes to the backend before it
                # read the message that tells it to close these connections.
                log.error("worker is stuck; killing it", worker=worker.number, pid=worker.pid)
                worker.kill()

        # This request names no hosts, and only serves as a barrier: earlier processes of all
        # releases answer it, and only after they have handled the preceding messages.
        await self.earlier.ask("long", timeout_s=0, hosts=[], for_s=0)

    @property
    def why_workers_lag(self) -> str:
        """Why a change may not be in force everywhere after `wait_for_workers`; empty if it is."""
        return " and ".join(
            f"its worker {number} does not answer" for number in self._workers.overdue_workers()
        )

    @property
    def cookie_rules(self) -> list[KeyRule]:
        """The rules of all pools that set a load-balancer cookie."""
        rules = (rule for pool in self.plane.pools.values() for rule in pool.rules)
        return [rule for rule in rules if rule.by is StickyBy.COOKIE]

    @property
    def cookie_lifetime_s(self) -> float:
        """How long a load-balancer cookie stays valid after it is issued; 0 if there are none."""
        # `reseal_s` is the age at which a cookie is set again, with a new date.
        return max((rule.ttl_s + rule.reseal_s for rule in self.cookie_rules), default=0.0)

    def commit(self, change: PreparedChange) -> None:
        """Apply a prepared change of the configuration; see `DataPlane.commit`.

        The workers follow asynchronously, and `wait_for_workers` waits for them.
        """
        in_use = [
            (backend_id, backend)
            for backend_id, backend in self.backends(change.changed_pool_names)
            if backend.connections
        ]
        self.plane.commit(change)
        self.backend_counts.keep_counting_replaced(in_use)
        self._workers.reload(change.sites_change)
        self.earlier.follow_settings()
        self.rooms.review_all(change.changed_pool_names)

    def finish_commit(self) -> None:
        """Make the other processes follow a `commit` that failed halfway, and cannot be undone."""
        self._workers.retry_unfinished_reload()
        call_each("reloads", (self.earlier.follow_settings, self.rooms.review_all))

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Use these secrets from now on, to seal and open cookies and to hash session keys."""
        self._planes.notify(Secrets(cookie_secrets, key_secret))
        self.rooms.note_key_secret(key_secret)

    def fence_rooms(self, *, is_fenced: bool) -> None:
        """Close and refuse the connections of all rooms, or serve them again; see `room_fence`."""
        self._planes.notify(FenceRooms(is_fenced))
        self.rooms.review_all()

    def set_cookie_clock(self, ahead_s: float) -> None:
        """Date cookies by a clock that is `ahead_s` seconds ahead of the stick table's clock."""
        self._planes.notify(CookieClock(ahead_s))

    def override_splits(self, overrides: dict[str, SplitOverride]) -> None:
        """Use these weights for splits, by name; `wait_for_workers` waits for all processes.

        A split is a route's division of new sessions between pools.
        """
        self._planes.notify(OverrideSplits(overrides))

    def change_blocks(self, added: Iterable[str], removed: Iterable[str]) -> None:
        """Block the networks `added`, and no longer those `removed`, in all processes."""
        self._planes.notify(ChangeBlocks(tuple(added), tuple(removed)))

    def sample_more(self, pools: tuple[PoolName, ...]) -> None:
        """Sample more requests of these pools for a while, as their sticky rules may be faulty."""
        self._planes.notify(SampleMore(pools))

    def use_issued_certificates(self, issued: IssuedCertificates) -> None:
        """Use these certificates, which the cluster has obtained by ACME."""
        self._planes.notify(Certificates(issued))

    async def drain(self, *, timeout_s: float) -> None:
        """Accept no new clients; return when all clients have gone or were disconnected."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(self.plane.drain, timeout_s=timeout_s))
            nursery.start_soon(
                run_once, "earlier processes", partial(self.earlier.stop, timeout_s=timeout_s)
            )
            # This process closes its listening sockets first, so that the workers can still accept
            # the clients that wait in the backlog.
            while not self.plane.draining:
                await trio.lowlevel.checkpoint()
            await self._workers.drain(timeout_s=timeout_s)
