"""The part of a node that serves clients: one data plane in this process, and one in each worker.

The rest of the node calls `Serving`, and need not know whether there are workers. Most methods
add up the figures of all processes, or send all of them a message (see `workers.control`): `_order`
sends a *notice*, which has no reply, and `_obey` a *command*, whose completion it awaits.

An upgrade calls `pause`, `send_connections` and `linger`; if it fails, `attach_table` and `resume`.
A *line* is a Unix socket between an old and a new process. An *earlier process* is an old one that
lingers to serve connections which could not move. A *room* is all clients of one shared session
key, which must be at the same backend.
"""

import gc
import os
import random
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from socket import socket
from typing import Final

import structlog
import trio

from meshlb.config.schema import Settings
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.affinity.table import StickTable
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.counters import ListenerCounters, WorkerCounters, total
from meshlb.model import BackendId, BackendName, BackendState, PoolName, SessionKey, StickyBy
from meshlb.net.containment import call_each, keep_running, run_once
from meshlb.net.fd_passing import ParcelService
from meshlb.net.loop_lag import LoopLag, own_lag
from meshlb.node.cores import usable_cores
from meshlb.node.rooms import Rooms
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.proxy.data_plane.address_draining import LONG_S, wait_for_long_requests
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.proxy.upgrade.staying_connections import BackendPlace
from meshlb.store import LmdbPins
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Among, Pool, pools_among
from meshlb.views import WorkerView
from meshlb.wire.messages import Payload
from meshlb.workers.control import Command, Notice, apply, carry_out
from meshlb.workers.messages import (
    Admitted,
    Certificates,
    CloseAfterResponse,
    CloseSurplus,
    CloseTunnels,
    CutAddresses,
    DateCookies,
    DrainAddresses,
    EarlierConnections,
    FindLongRequests,
    KeepConnections,
    MergeNames,
    OverrideSplits,
    SampleMore,
    Secrets,
    SendConnections,
    ShareLimits,
)
from meshlb.workers.scoreboard import WORKERS_MAX, SharedOccupancy
from meshlb.workers.supervisor import Supervisor
from meshlb.workers.upgrade.earlier_process import EarlierProcess, pause
from meshlb.workers.worker_slot import WorkerSlot

FIND_S_MAX: Final = 10.0
"""How long a process may take to find long requests among those of its clients."""

CUT_S_MAX: Final = 30.0
"""How long a worker may take to cut the clients of some addresses, before it is killed."""


def workers_wanted(settings: Settings) -> int:
    """Return the number of worker processes that serve the clients of a node."""
    wanted = settings.node.workers
    return min(usable_cores(), WORKERS_MAX) if wanted == "auto" else wanted


def _close_surplus_in(worker: WorkerSlot, count: int, kind: ConnectionKind) -> None:
    worker.send(CloseSurplus(count, kind.value))


PLACES: Final = 1 << 16
"""The range of numbers from which the nodes of a cluster may start their round robin."""


log = structlog.get_logger()


class Serving:
    """Serves the clients of a node, with the data plane of this process and those of its workers.

    Without workers this process accepts all clients; with workers, it accepts only those of UDP.

    Attributes:
        plane: the data plane of this process; the states of its backends apply to all workers.
        is_paused: whether new work is held back because another process is about to take over.
        on_found: called with a pool whose name resolves to new backends, and with these.
        earlier: the processes that still have connections from before an upgrade.
        rooms: makes the connections of all processes follow their shared pins.
        accepting_processes: the number of processes that accept TCP clients.
        processes: the number of all processes with a data plane.
    """

    def __init__(self, plane: DataPlane, workers: Supervisor) -> None:
        """Store the dependencies; `run` starts to serve. `plane` has the role set by `workers`."""
        self.plane = plane
        self.is_paused = False
        self.on_found: Callable[[Pool, Sequence[Backend]], None] = lambda pool, new: None
        self.accepting_processes = workers.size or 1
        self.processes = workers.size + 1
        self._workers = workers
        self._nursery: trio.Nursery | None = None
        self._as_earlier: EarlierProcess | None = None
        self._next_table: tuple[StickTable, Callable[[], float]] | None = None
        self.earlier = EarlierProcesses(plane)
        self._merges_names = True
        self.rooms = Rooms(plane)
        workers.on_rooms = self.earlier.on_rooms = self.rooms.receive
        self.earlier.on_connections = lambda counts: self._order(EarlierConnections(counts))
        plane.backend_watch.await_processes_by(self._await_processes)
        self._tell_nodes: Callable[[Sequence[Payload]], None] = lambda payloads: None
        self._shares: ShareLimits | None = None
        self._replaced: list[tuple[BackendId, Backend]] = []
        """Backends that a reload has replaced or removed while they had connections."""
        # Random, so that a single node that is restarted often does not always start at one
        # backend.
        self.share_limits(part=1.0, nodes=1, owed_s=0.0, place=random.randrange(PLACES))
        workers.on_admitted, workers.known_admitted = self._receive_from_worker, self.known_admitted
        plane.backend_watch.discoverer.on_found = self._found

    def _found(self, pool: Pool, new: Sequence[Backend]) -> None:
        self.on_found(pool, new)
        self._workers.update_backends(pool)

    async def run(
        self,
        *,
        may_listen: trio.Event,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; `started` once all addresses are bound. See `DataPlane.run`."""
        gate = trio.Event()

        async def serve(*, task_status: trio.TaskStatus[None]) -> None:
            await self.plane.run(may_listen=gate, task_status=task_status)

        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self.earlier.run)
            await nursery.start(serve)
            nursery.start_soon(self._workers.run, self.plane)
            nursery.start_soon(keep_running, "rooms", self.rooms.run)
            nursery.start_soon(keep_running, "rooms", self.rooms.waits.run)
            task_status.started()
            await may_listen.wait()
            await self._workers.ready.wait()
            self._order(MergeNames(self._merges_names))  # See `begin_unmerged`.
            gate.set()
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
        """Yield the backends of all pools, or of these."""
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

    def connections(self) -> dict[BackendId, int]:
        """Return the number of this node's requests and tunnels at each backend."""
        found = {name: backend.in_use for name, backend in self.backends()}
        self._replaced = [(name, former) for name, former in self._replaced if former.connections]
        for name, former in self._replaced:
            backend = self.backend(*name)
            # With workers, the scoreboard counts them under the name.
            if backend and backend.address == former.address and backend.occupancy is None:
                found[name] += former.connections
        return found

    def is_in_use(self, backend: Backend) -> bool:
        """Return whether any node has a request or a tunnel at `backend`, as far as is known."""
        name = backend.pool, backend.name
        return bool(backend.load or self.connections().get(name) or self.tunnels().get(name))

    def tunnels(self) -> dict[BackendId, int]:
        """Return how many of the `connections` are tunnels, for each backend that has any."""
        counts = self.plane.tunnels.counts(self.plane.pools.values())
        for slot in self._workers.slots:
            counts.update(slot.counters.tunnels_at)
        for process in self.earlier.all:
            counts.update(process.tunnels)
        names = (name for name, _ in self.backends()) if counts else ()
        return {name: count for name in names if (count := counts["/".join(name)])}

    def set_elsewhere(self, backend: BackendId, connections: int) -> None:
        """Set the number of connections that the other nodes have to a backend."""
        if (known := self.backend(*backend)) is not None:
            known.elsewhere = connections
        self._workers.set_elsewhere(backend, connections)

    def limited_connections(self) -> dict[BackendId, int]:
        """Return the same as `connections`, but only for pools with `max_connections`."""
        return {
            (pool.name, backend.name): backend.in_use
            for pool in self.plane.pools.values()
            if pool.settings.max_connections
            for backend in pool.backends.values()
        }

    def waiting(self) -> dict[BackendId, int]:
        """Return how many requests and tunnels of this node are queued for each backend."""
        limited = [pool for pool in self.plane.pools.values() if pool.settings.max_connections]
        if limited and (self._workers.size or self.earlier.has_had_any):
            queues = self.counters().proxy.queues
        else:  # This is asked every second, so it spares the sums of all listeners.
            queues = {place: each for pool in limited for place, each in pool.queues().items()}
        return {
            (pool.name, name): queues[place].waiting
            for pool in limited
            for name in pool.backends
            if (place := f"{pool.name}/{name}") in queues
        }

    def set_waiting_elsewhere(self, backend: BackendId, waiting: int) -> None:
        """Set how many requests the other nodes have queued for a backend."""
        if (known := self.backend(*backend)) is not None:
            known.waiting_elsewhere = waiting

    def idle_upstreams(self) -> int:
        """Return the number of this process' idle connections, which takes a scan of all pools."""
        return sum(backend.idle_count for _, backend in self.backends())

    def counters(self) -> WorkerCounters:
        """Return the counters of all processes that serve clients, without `idle_upstreams()`."""
        own = WorkerCounters(
            self.plane.counters,
            tunnels=len(self.plane.tunnels),
            websockets=self.plane.tunnels.websockets,
            tunnels_of=self.plane.surplus.counts(),
        )
        others = [self._workers.counters()] if self._workers.size else []
        others += [self.earlier.counters()] if self.earlier.has_had_any else []
        return total([own, *others]) if others else own

    def listener_counters(self, name: str) -> list[ListenerCounters]:
        """Return a listener's `raw_counters` in each running process, without adding them up."""
        counters = self.plane.raw_counters, *(slot.counters.proxy for slot in self._workers.slots)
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
                # If it woke up, it would relay its clients' bytes before it read the order.
                log.error("worker is stuck; killing it", worker=slot.number, pid=slot.pid)
                slot.kill()
        # Earlier processes of all releases answer this, and only after the preceding orders.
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
        self._replaced += [(name, was) for name, was in in_use if self.backend(*name) is not was]
        self._workers.reload(change.only)
        self.earlier.follow_settings()
        self.rooms.review_all(change.among)

    def finish_commit(self) -> None:
        """Make all processes follow a failed `commit` that cannot be undone."""
        self._workers.finish_reload()
        call_each("reloads", (self.earlier.follow_settings, self.rooms.review_all))

    def _order(self, notice: Notice) -> None:
        """Apply a notice in all processes."""
        apply(self.plane, notice)
        self._workers.send(notice)

    async def _obey(self, command: Command, *, timeout_s: float) -> list[str]:
        """Carry out a command in all processes, wait for them, and return the errors."""
        own = await carry_out(self.plane, command)
        faults = await self._workers.obey(command, timeout_s=timeout_s)
        return [own, *faults] if own else faults

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Use other secrets from now on to seal, open and hash."""
        self._order(Secrets(cookie_secrets, key_secret))
        self.rooms.note_key_secret(key_secret)

    def merge_names(self, *, merges: bool) -> None:
        """Begin or cease to merge the names of rooms; connections whose key changes are closed."""
        if merges != self._merges_names:
            self._order(MergeNames(merges))
            self.rooms.review_all()
            self._merges_names = merges

    def begin_unmerged(self) -> None:
        """Delay merging room names, and the wait that this causes, until `run` accepts clients."""
        self._order(MergeNames(merges=False))

    def date_cookies(self, ahead_s: float) -> None:
        """Date cookies by a clock that is `ahead_s` seconds ahead of table time."""
        self._order(DateCookies(ahead_s))

    def override_splits(self, overrides: dict[str, SplitOverride]) -> None:
        """Use these weights for splits, by their names; `caught_up` waits for all processes."""
        self._order(OverrideSplits(overrides))

    def sample_more(self, pools: tuple[PoolName, ...]) -> None:
        """Sample the requests of these pools more often for a while."""
        self._order(SampleMore(pools))

    def use_issued(self, issued: IssuedCertificates) -> None:
        """Use these certificates where the cluster obtains them automatically."""
        self._order(Certificates(issued))

    def close_surplus(self, count: int, kind: ConnectionKind) -> None:
        """Close `count` tunnels for a rebalance, spread over the processes by their share."""

        def held(websockets: int, others: Counter[str]) -> int:
            return websockets if kind is ConnectionKind.WEBSOCKETS else others[kind]

        own = self.plane.surplus
        holders: list[tuple[Callable[[int, ConnectionKind], object], int]] = [
            (own.close, held(self.plane.tunnels.websockets, own.counts()))
        ]
        for slot in self._workers.slots:
            its = held(slot.counters.websockets, slot.counters.tunnels_of)
            holders.append((partial(_close_surplus_in, slot), its))
        for process in self.earlier.all:
            its = held(process.websockets, process.tunnels_of)
            holders.append((partial(self.earlier.close_surplus, process), its))
        closers, counts = zip(*holders, strict=True)
        if sum(counts) > 0 and not self.is_paused:
            drawn = random.sample(closers, min(count, sum(counts)), counts=counts)
            for close, share in Counter(drawn).items():
                close(share, kind)

    def close_tunnels(self, name: BackendId, upto: int) -> None:
        """Close tunnels to a backend in all processes, if it is drained; see `BackendClosing`."""
        backend = self.backend(*name)
        if backend and backend.admin_state is not BackendState.UP and not self.is_paused:
            self._order(CloseTunnels(name, upto))
            self.earlier.close_tunnels(BackendPlace(*name, str(backend.address)), upto)

    def close_sessions(self, name: BackendId, keys: tuple[SessionKey, ...]) -> None:
        """Close the tunnels of sessions that have left a backend, in all pools that share them."""
        pool = self.plane.pools.get(name[0])
        if pool is None or name[1] not in pool.backends:
            return
        for each in pool.sharing(name[1]):
            place = BackendPlace(each.name, name[1], str(each.backends[name[1]].address))
            self._order(CloseTunnels((each.name, name[1]), 0, keys))
            self.earlier.close_tunnels(place, 0, keys)

    # Request limits ----------------------------------------------------------------------

    @property
    def has_shared_limits(self) -> bool:
        """Whether the nodes share a limit on requests or on connections."""
        pools = self.plane.pools.values()
        return self.plane.limits.has_any or any(pool.settings.max_connections for pool in pools)

    def share_limits(self, *, part: float, nodes: int, owed_s: float, place: int = 0) -> None:
        """Share the request limits with other nodes.

        Args:
            part: the share of each limit that these nodes have together.
            nodes: the number of nodes that hear each other, including this one.
            owed_s: see `Limits.share`.
            place: this node's rank among them, which staggers their round robin; the ranks need
                not start at 0.
        """
        processes = self.accepting_processes
        shares = ShareLimits(part, nodes * processes, place=place * processes)
        if shares != self._shares:
            self._shares = shares
            self._order(shares._replace(owed_s=owed_s))

    def receive_admitted(self, payload: Payload, *, is_total: bool = False) -> None:
        """Count the requests that another node has admitted; see `Limits.receive`.

        Raises:
            ValueError: the payload is malformed.
        """
        self._order(Admitted(payload, is_total))

    def known_admitted(self, *, is_exact: bool = True) -> list[Payload]:
        """Return the counts that a newly started process needs; see `Limits.known`."""
        return self.plane.limits.known(trio.current_time(), is_exact=is_exact)

    def report_admitted(self, tell: Callable[[Sequence[Payload]], None]) -> None:
        """Call `tell` with the requests that this process has admitted since the last call.

        From the first call on, workers report theirs on their own.
        """
        self._tell_nodes = tell
        if payloads := self.plane.limits.news():
            tell(payloads)

    def _receive_from_worker(self, payload: Payload) -> None:
        """Pass on the requests admitted by a worker, and count them for later processes."""
        apply(self.plane, Admitted(payload))
        self._tell_nodes([payload])

    # Moving addresses to another node ----------------------------------------------------

    async def wait_for_long_requests(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no request at these IP addresses is a long one, or for `timeout_s`."""

        async def has_long(so_long_s: float) -> bool:
            command = FindLongRequests((*hosts,), so_long_s)
            if await self._obey(command, timeout_s=FIND_S_MAX):
                return True
            return await self.earlier.ask("long", timeout_s=0, hosts=[*hosts], for_s=so_long_s)

        await wait_for_long_requests(has_long, timeout_s=timeout_s)

    def close_after_response(self) -> None:
        """Close each connection after its next response, until `keep_connections`."""
        self._order(CloseAfterResponse())

    async def drain_addresses(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no client is left at these IP addresses, or for `timeout_s`."""
        leave = partial(self.earlier.ask, timeout_s=timeout_s, hosts=[*hosts], within_s=timeout_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave, "leave")
            await self._obey(DrainAddresses((*hosts,), timeout_s), timeout_s=timeout_s)

    async def cut_addresses(self, hosts: Collection[str], *, delivery_s: float) -> None:
        """End the connections at these IP addresses in all processes; see `address_draining`."""
        command = CutAddresses((*hosts,), delivery_s)
        ask = partial(self.earlier.ask, timeout_s=delivery_s, hosts=[*hosts], within_s=delivery_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(ask, "leave", cuts=True))
            await self._obey(command, timeout_s=CUT_S_MAX)

    async def count_lasting(self) -> Counter[str]:
        """Return the number of tunnels and long requests at each IP address of this machine."""
        counts = await self.plane.clients.count_lasting(LONG_S)
        for of_worker in await self._workers.count_lasting(timeout_s=FIND_S_MAX):
            counts.update(of_worker)
        await self.earlier.ask("long", timeout_s=0, hosts=[], for_s=LONG_S, counts=True)
        for process in self.earlier.all:
            counts.update(process.lasting_clients)
        return counts

    def keep_connections(self) -> None:
        """Keep connections open again, as before `close_after_response`."""
        self._order(KeepConnections())

    # Handover to another process ---------------------------------------------------------

    async def pause(self, lines: Sequence[socket]) -> None:
        """Accept no clients; the stick table and its store are not used once this returns.

        Args:
            lines: sockets to the next process, one for each of `processes`; none for a release
                that has no `earlier_line`.
        """
        assert self._nursery is not None
        self.is_paused, ended = True, self._workers.ended_counters()

        def counters() -> WorkerCounters:
            return total([WorkerCounters(self.plane.counters), ended, self.earlier.counted()])

        self._as_earlier = pause(self.plane, lines[0] if lines else None, counters, self._nursery)
        await self._workers.pause(lines[1:])

    def detach_table(self) -> None:
        """Ignore workers that still query the stick table, as its store is about to be closed."""
        self._workers.detach_table()

    def attach_table(
        self, store: LmdbPins, table: StickTable, table_now: Callable[[], float]
    ) -> None:
        """Use this table and its `store` from `resume` on; call this after `pause`."""
        self._next_table = table, table_now
        self._workers.attach_table(store=store, table=table, table_now=table_now)

    def resume(self) -> None:
        """Continue after `pause` with the remaining clients; do nothing without a `pause`."""
        if self._next_table is not None:
            if self._as_earlier is not None:
                self._as_earlier.give_up()
            self.plane.use_table(*self._next_table)
            self.is_paused, self._as_earlier, self._next_table = False, None, None
            handover.resume(self.plane)
            self._workers.resume()
            self.rooms.review_all()

    async def send_connections(
        self, lines: Sequence[socket], *, timeout_s: float, lingers: bool = False
    ) -> list[str]:
        """Hand over all connections after `pause`, and return the errors.

        Args:
            lines: sockets to the processes that receive them, at least `accepting_processes`.
            timeout_s: how long exchanges may take to end.
            lingers: whether `linger` follows, for the connections that cannot move.
        """
        if self._workers.size:
            return await self._workers.send_connections(lines, timeout_s=timeout_s, lingers=lingers)
        services = [ParcelService(line) for line in lines]
        fault = await carry_out(
            self.plane, SendConnections(len(lines), timeout_s, lingers), services
        )
        return [fault] if fault else []

    async def linger(self) -> EarlierProcess | None:
        """Keep the old processes for connections that could not move; `pause` must have had lines.

        Returns:
            This process as an `EarlierProcess`, whose `linger` the caller has to await; None if
            workers have the clients.
        """
        assert self._as_earlier is not None
        await self.earlier.release()
        if self._workers.size:
            await self._workers.release()
            await self._as_earlier.linger()
            return None
        self.on_found, self._tell_nodes = lambda pool, new: None, lambda payloads: None
        self._workers.forget_table()
        self.rooms.follow(None)
        gc.unfreeze()  # Not in workers, where a collection would copy the pages that they share.
        return self._as_earlier

    async def receive_connections(self, number: int, line: socket) -> None:
        """Take over the connections from `line`; processes take turns by `number`."""
        if self._workers.size:
            self._workers.receive_connections(number, line)
        else:
            await handover.receive_connections(self.plane, ParcelService(line))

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
