"""Starts the workers, replaces those that exit, and sends them settings and backend states.

Each worker runs in a numbered *slot*. Its exit is noticed at once, because its socket closes. Its
own clients lose their connections, but none is refused: the listening sockets stay open here and in
the other workers. A worker that repeatedly ends soon after its start is replaced after a growing
pause. A worker that sends nothing for too long is killed.

The data plane of the main process holds the sockets and runs the health checks. If there are
workers, it accepts no TCP clients.

The main process shares counters with its workers in the *scoreboard*. `run` starts `_keep_filled`
for each slot, and `open` lets the workers accept clients. An upgrade calls `pause` and
`send_connections`, and then `release` if workers keep some clients, or `resume` if it has failed.
"""

import pickle
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from socket import socket
from typing import Any, Final

import structlog
import trio

from meshlb.config.changes import SitesChange
from meshlb.config.kept_files import contents_of
from meshlb.config.schema import BackendSettings, ListenerSettings, Settings
from meshlb.core.affinity.table import StickTable
from meshlb.core.configuration.acme_schedule import NOTHING_ISSUED
from meshlb.counters import WorkerCounters, total
from meshlb.errors import WorkerError
from meshlb.logs.bugs import bugs
from meshlb.model import BackendId, PoolName
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.proxy.data_plane.reload_preparation import ALONE, ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.store import LmdbPins
from meshlb.tunnel.room_register import RoomReport
from meshlb.upstream.backend import Backend, Endpoint, probe_targets
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import Among, Pool, pools_among
from meshlb.wire.messages import Payload
from meshlb.workers import control, messages
from meshlb.workers.health import HealthFeed, obey
from meshlb.workers.scoreboard import BACKENDS_MAX, BackendIndices, Scoreboard
from meshlb.workers.worker_process import Standby, WorkerProcess
from meshlb.workers.worker_slot import TICK_S, WorkerSlot

LIVED_WELL_S: Final = 10.0
"""A worker that has lived this long is replaced at once."""

PAUSE_S_MIN, PAUSE_S_MAX = 0.1, 30.0
"""The bounds of the restart delay for a worker that exits sooner; the delay doubles each time."""

STRIKES_MAX: Final = 16
"""The most early exits in a row that are counted; the doubled delay must not overflow."""

DRAIN_GRACE_FRACTION: Final = 0.1
"""The part of a drain's time that is reserved for workers to exit."""

PAUSE_ANSWER_S_MAX: Final = 3.0
"""How long a worker may take to pause in an upgrade; then it is considered stuck."""

RELEASE_S_MAX: Final = 8.0
"""How long a worker may take to detach after an upgrade; then it is considered stuck."""

log = structlog.get_logger()


class Supervisor:
    """The workers of one node; there are none if the main process serves all clients itself.

    Attributes:
        ready: set once every worker is set up, or has failed.
        accepting: set once all of these accept clients.
        role: the role of the main process's own data plane.
        size: the number of workers.
        slots: the workers, by number.
        on_admitted: called with the requests that a worker has admitted, for other nodes.
        known_admitted: returns the counts of admitted requests that a new worker needs.
    """

    def __init__(
        self,
        count: int,
        *,
        store: LmdbPins,
        table: StickTable,
        table_now: Callable[[], float],
        is_strict: bool,
        standby: Standby,
    ) -> None:
        """Create the scoreboard; `run` starts the workers.

        Args:
            count: the number of workers; 0 if the main process's own data plane accepts the
                clients.
            store: the pins that workers read.
            table: the stick table, which handles the workers' requests.
            table_now: reads the stick table's clock ("table time").
            is_strict: whether sessions start only once they are agreed on.
            standby: starts worker processes; the supervisor takes ownership.
        """
        self.size = count
        self._store = store
        self._table = table
        self._table_now = table_now
        self._is_strict = is_strict
        self._scoreboard = Scoreboard.make()
        self._indices = BackendIndices(self._scoreboard)
        self._is_scoreboard_full = False
        self.slots = [WorkerSlot(n, on_news=self._receive_news) for n in range(1, count + 1)]
        self._health_feed = HealthFeed(self.slots)
        self._shares = messages.ShareLimits(1.0, count)
        self._earlier = messages.EarlierConnections({})
        self._cookie_clock = messages.DateCookies(0.0)
        self._splits = messages.OverrideSplits({})
        self._names = messages.MergeNames(merges=True)
        self.on_admitted: Callable[[Payload], None] = lambda payload: None
        self.on_rooms: Callable[[WorkerSlot, RoomReport], None] = lambda slot, report: None
        self.known_admitted: Callable[[], Sequence[Payload]] = tuple
        self._ended = WorkerCounters()
        self._plane: DataPlane | None = None
        self._contents: dict[Path, bytes] = {}
        """The contents of the files that the settings name, as sent to workers."""
        self._discovered: set[PoolName] = set()
        """The pools whose backends have changed since their settings were sent."""
        self._repeated_at = time.monotonic()  # When `_repair` last sent all states again.
        self._is_reload_unfinished = self._is_reload_due = False
        self._reload_fault: str | None = None
        self._nursery: trio.Nursery | None = None
        self._secrets = messages.Secrets((), b"")
        self._issued = messages.Certificates(NOTHING_ISSUED)
        self._is_open = False
        self._standby = standby
        self._leaving = trio.Event()
        self._may_start = trio.Event()
        """Unset between `pause` and `resume`, when no worker may be started."""
        self._may_start.set()
        self.ready = trio.Event()
        self.accepting = trio.Event()
        self.role = ProcessRole(accepts_max=0, make_backend=self._make_backend) if count else ALONE
        self._watch_store(store)

    def _watch_store(self, store: LmdbPins) -> None:
        """Report writes to `store` to the workers."""
        if not self.slots:
            return
        change_counters = store.buckets.change_counters
        moved = store.buckets.moved
        # Publish all counts of moved pins again: the scoreboard may have those of another store.
        moved.update(range(1, len(change_counters)))
        store.environment.on_write = lambda done: self._scoreboard.note_write(
            done, change_counters, moved
        )
        store.on_degraded = self._scoreboard.set_degraded
        store.on_degraded(store.degraded is not None)
        self._scoreboard.set_readers(store.environment.readers)

    def _make_backend(self, pool: PoolName, settings: BackendSettings) -> Backend:
        index = self._indices.of(pool, settings.name)
        on_change = partial(self._health_feed.notice_change, pool)
        was_full = self._is_scoreboard_full
        self._is_scoreboard_full = index is None
        if index is None:
            if not was_full:
                log.warning(
                    "too many backends for the shared scoreboard: `max_connections` of the rest is"
                    " enforced per worker",
                    pool=pool,
                    backend=settings.name,
                    counted_together=BACKENDS_MAX,
                )
            return Backend(settings, on_change=on_change)
        occupancy = self._scoreboard.occupancy(index, worker=self.size + 1, workers=self.size)
        return Backend(settings, occupancy=occupancy, on_change=on_change)

    def set_elsewhere(self, backend: BackendId, connections: int) -> None:
        """Set the number of connections of other nodes to a backend, which all workers add."""
        index = self._indices.all.get(backend)
        if index is not None:
            self._scoreboard.set_elsewhere(index, connections)

    # Messages to all workers -------------------------------------------------------------

    def send(self, message: messages.Message) -> None:
        """Send a message to all workers; one that sets state is replayed to new workers."""
        match message:
            case messages.Secrets():
                self._secrets = message
            case messages.Certificates():
                self._issued = message
            case messages.EarlierConnections():
                self._earlier = message
            case messages.DateCookies():
                self._cookie_clock = message
            case messages.OverrideSplits():
                self._splits = message
            case messages.MergeNames():
                self._names = message
            case messages.ShareLimits():
                self._shares = message._replace(owed_s=0.0)
        for slot in self.slots:
            with Contained(messages.PART) as sending:
                slot.send(message)
            if sending.has_failed and isinstance(message, messages.Essential):
                slot.kill()
        if message is self._splits or message is self._secrets:
            self._health_feed.ask_for_receipts()

    async def obey(self, command: control.Command, *, timeout_s: float) -> list[str]:
        """Make all workers carry out a command, wait for them, and return the errors."""
        return await obey(dict.fromkeys(self.slots, (command, ())), timeout_s=timeout_s)

    async def count_long_lived(self, *, timeout_s: float) -> list[dict[str, int]]:
        """Return the number of each worker's tunnels and long requests, by local IP address."""
        await obey(dict.fromkeys(self.slots, (messages.CountLongLived(), ())), timeout_s=timeout_s)
        return [slot.long_lived_clients for slot in self.slots if slot.channel is not None]

    def _receive_news(self, sender: WorkerSlot, news: messages.News) -> None:
        match news:
            case messages.Accepting():
                if all(slot.is_accepting for slot in self.slots if slot.is_ready):
                    self.accepting.set()
            case messages.Admitted():
                self._relay_admitted(sender, news)
            case messages.SampleReport(sample) if self._plane is not None:
                self._plane.samples.append(sample)
            case RoomReport():
                self.on_rooms(sender, news)
            case messages.ConnectFailed():
                self._count_failure(news)
            case messages.IdentifyBackend():
                assert self._nursery is not None
                self._nursery.start_soon(keep_running, "workers", self._identify, sender, news)

    def _relay_admitted(self, sender: WorkerSlot, report: messages.Admitted) -> None:
        try:
            self.on_admitted(report.payload)
        except ValueError as error:
            raise WorkerError(f"Admitted: {error}") from error
        for slot in self.slots:
            if slot is not sender:
                slot.send(report)

    # Queries -----------------------------------------------------------------------------

    async def caught_up(self, among: Among = None) -> list[WorkerSlot]:
        """Wait a limited time for the workers to apply all states; return those that have not."""
        return await self._health_feed.caught_up(among) if self.slots else []

    def overdue(self) -> list[int]:
        """Return the numbers of the workers for which `caught_up` has waited in vain."""
        return self._health_feed.overdue()

    def counters(self) -> WorkerCounters:
        """Return the sum of the counters of all workers, including those that have ended."""
        return total([self.ended_counters(), *(slot.counters for slot in self.slots)])

    def ended_counters(self) -> WorkerCounters:
        """Return the sum of the counters of the workers that have ended so far."""
        if self._plane is not None:
            self._plane.stats.forget_removed(self._ended.proxy)
        return total([self._ended])

    # Life --------------------------------------------------------------------------------

    @property
    def _running(self) -> DataPlane:
        """The main process's data plane, set by `run`; no worker sends anything before that."""
        assert self._plane is not None
        return self._plane

    async def run(self, plane: DataPlane) -> None:
        """Keep all slots filled until cancelled; `plane` is this process's, and already bound."""
        if not self.slots:
            self._scoreboard.close()
            self.ready.set()
            self.accepting.set()
            return
        self._plane = plane
        self._indices.have(_backends(plane.pools.values()))
        self._contents = contents_of(plane.settings)
        self._health_feed.follow(plane)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for slot in self.slots:
                    nursery.start_soon(keep_running, "workers", self._keep_filled, slot)
                nursery.start_soon(
                    keep_running, "workers", alarms.repeat, self._count_silence, TICK_S
                )
                nursery.start_soon(keep_running, "workers", alarms.repeat, self._repair, TICK_S)
                nursery.start_soon(keep_running, messages.PART, self._health_feed.run)
                for slot in self.slots:
                    await slot.tried.wait()
                self.ready.set()
                await keep_running("workers", self._standby.keep)
        finally:
            self._store.environment.on_write = lambda committed: None
            self._store.on_degraded = lambda is_degraded: None
            plane.stand_down()  # Its UDP flows are counted on the scoreboard.
            self._scoreboard.close()
            await self._standby.reap()

    def open(self) -> None:
        """Make all workers accept clients, including those that start later."""
        self._is_open = True
        self.send(messages.Open())

    async def drain(self, *, timeout_s: float) -> None:
        """Make all workers drain their clients; return when they have ended or were killed."""
        self._leaving.set()
        self._may_start.set()
        self.send(messages.Drain(timeout_s * (1 - DRAIN_GRACE_FRACTION)))
        with trio.move_on_after(timeout_s):
            for slot in self.slots:
                await slot.vacant.wait()
            return
        log.warning(
            "workers did not finish draining in time; killing them",
            workers=[p.number for p in self.slots if p.pid],
        )
        for slot in self.slots:
            slot.kill()

    def reload(self, change: SitesChange | None = None) -> None:
        """Apply the settings of the main process's data plane in all workers, or only this change.

        If this raises, some workers may have the change, so undo it or call `finish_reload`.
        """
        if not self.slots:
            return
        self._is_reload_unfinished = True
        pools, (names, fds) = self._running.pools, self._sockets(change)
        if change is None:
            settings = self._settings()
            self._contents = contents_of(settings)
            packed = pickle.dumps((settings, self._contents))
            self._indices.have(_backends(pools.values()))
            indices = self._indices.present
        else:
            listed = {pool.name: pool.settings_now for pool in pools_among(pools, change.pools)}
            packed = pickle.dumps(replace(change, pools={**change.pools, **listed}))
            indices = self._indices_in(change.pools)
        serial, states = self._health_feed.restart(None if change is None else change.pools)
        for slot in self.slots:  # Also to those not ready yet: their setup had earlier settings.
            slot.send(messages.Reload(serial, packed, indices, names, states), fds)
        self._discovered.difference_update(change.pools if change else tuple(self._discovered))
        self._is_reload_unfinished = self._is_reload_due = False

    def finish_reload(self) -> None:
        """Send the main process's settings again soon, if the last `reload` has raised."""
        self._is_reload_due = self._is_reload_unfinished
        self._reload_fault = None

    def _repair(self) -> float:
        """Send again whatever a bug, here or in a worker, may have kept from the workers."""
        if self._leaving.is_set() or not self._may_start.is_set():
            return TICK_S
        now = time.monotonic()
        if any(it.part == messages.PART and it.last_at >= self._repeated_at for it in bugs.all()):
            for pool in pools_among(self._running.pools, tuple(self._discovered)):
                self.update_backends(pool)
            for message in (self._issued, self._health_feed.restart(), *self._notices()):
                self.send(message)
            self.send(messages.ReportRooms())
            self._repeated_at = now
        if self._is_reload_due:
            try:
                self.reload()
            except OSError as error:  # Descriptors may have run out.
                if str(error) != self._reload_fault:
                    log.error("cannot send the settings to workers; retrying", reason=str(error))
                self._reload_fault = str(error)
        return TICK_S

    def _notices(self) -> tuple[messages.Message, ...]:
        """Return the notices in force that are not part of a worker's `Setup`."""
        return self._shares, self._earlier, self._cookie_clock, self._splits, self._names

    def update_backends(self, pool: Pool) -> None:
        """Send the backends to which the name of `pool` now resolves to all workers."""
        if not self.slots:
            return
        self._discovered.add(pool.name)
        with Contained(messages.PART):
            serial, states = self._health_feed.restart({pool.name})
            listed = pickle.dumps(pool.settings_now.backends)
            indices = self._indices_in({pool.name})
            self.send(messages.BackendsFound(serial, pool.name, listed, indices, states))

    def _indices_in(self, pools: Collection[PoolName]) -> dict[BackendId, int]:
        """Note which backends these pools have now, and return their indices."""
        backends = list(_backends(pools_among(self._running.pools, pools)))
        indices = self._indices
        indices.have_in(pools, backends)
        return {backend: indices.all[backend] for backend in backends if backend in indices.all}

    # Handover to another process ---------------------------------------------------------

    async def pause(self, sockets: Sequence[socket]) -> None:
        """Make all workers accept no clients; one that ends is not replaced before `resume`.

        Once this returns, the store and the table are not in use.

        Args:
            sockets: for each worker a socket to the next process, or none at all; closed at the
                end.
        """
        self._may_start = trio.Event()
        commands: dict[WorkerSlot, tuple[messages.Message, list[int]]] = {
            slot: (messages.Pause(bool(sockets)), [sock.fileno() for sock in sockets[at : at + 1]])
            for at, slot in enumerate(self.slots)
        }
        try:
            await obey(commands, timeout_s=PAUSE_ANSWER_S_MAX)
        finally:
            for sock in sockets:
                sock.close()
        self.detach_table()

    def detach_table(self) -> None:
        """Ignore the workers' requests for the table, as its store is about to be closed."""
        for slot in self.slots:
            slot.detach_table()

    def forget_table(self) -> None:
        """Drop the store and the table, to free their memory; only for a node without workers."""
        del self._store, self._table, self._table_now

    def attach_table(
        self, *, store: LmdbPins, table: StickTable, table_now: Callable[[], float]
    ) -> None:
        """Use this store and table from `resume` on; call this after `pause`."""
        self._store = store
        self._table = table
        self._table_now = table_now
        self._watch_store(store)

    def resume(self) -> None:
        """Make all workers continue with their remaining clients."""
        for slot in self.slots:
            if slot.table_server is not None:
                slot.table_server.reopen(self._table, self._table_now)
        self.send(messages.Resume(str(self._store.environment.directory), self._clock_ahead_s()))
        self._may_start.set()

    async def send_connections(
        self, sockets: Sequence[socket], *, timeout_s: float, lingers: bool = False
    ) -> list[str]:
        """Make all workers hand over their connections, and return the errors.

        Args:
            sockets: lead to the processes that receive the connections; closed at the end.
            timeout_s: how long exchanges may take to end.
            lingers: whether `release` follows.
        """
        commands: dict[WorkerSlot, tuple[messages.Message, list[int]]] = {}
        for index, slot in enumerate(self.slots):
            fds = [sock.fileno() for sock in sockets[index :: self.size]]
            commands[slot] = messages.SendConnections(len(fds), timeout_s, lingers), fds
        try:
            return await obey(commands, timeout_s=timeout_s)
        finally:
            for sock in sockets:
                sock.close()

    async def release(self) -> None:
        """Detach the workers after an upgrade; each keeps serving its remaining clients."""
        self._leaving.set()
        for slot in self.slots:
            slot.release()
        await obey(dict.fromkeys(self.slots, (messages.Linger(), ())), timeout_s=RELEASE_S_MAX)

    def receive_connections(self, number: int, sock: socket) -> None:
        """Give the handover socket `sock` to a worker, chosen round-robin by `number`."""
        with sock:
            self.slots[number % self.size].send(messages.ReceiveConnections(), [sock.fileno()])

    # One slot ----------------------------------------------------------------------------

    async def _keep_filled(self, slot: WorkerSlot) -> None:
        """Run one worker after another in `slot`; `strikes` counts early exits in a row."""
        strikes = 0
        while await self._is_wanted():
            began_at = trio.current_time()
            how = "after an internal error"
            with Contained("workers"):
                how = await self._run_worker(slot)
            slot.tried.set()
            lived_s = trio.current_time() - began_at
            with Contained("workers"):
                self._scoreboard.clear(slot.number, self._indices.all)
                self._ended.retire(slot.counters)
            slot.vacate()
            self._standby.replace_soon()
            if self._leaving.is_set():
                break  # The store may already be closed.
            if self._may_start.is_set():
                self._store.environment.free_readers()
            strikes = 0 if lived_s >= LIVED_WELL_S else min(strikes + 1, STRIKES_MAX)
            pause_s = _pause_s(strikes)
            log.error(
                "worker exited; restarting it",
                worker=slot.number,
                how=how,
                lived_s=round(lived_s, 3),
                restarts=slot.restarts,
                pause_s=pause_s,
            )
            with trio.move_on_after(pause_s):
                await self._leaving.wait()
        slot.vacant.set()

    async def _is_wanted(self) -> bool:
        await self._may_start.wait()
        return not self._leaving.is_set()

    async def _run_worker(self, slot: WorkerSlot) -> str:
        """Run one worker from its start to its end, and return how it ended."""
        try:
            process = await self._standby.worker()
        except (WorkerError, OSError) as error:
            slot.obeyed.set()
            return str(error)
        try:
            if await self._is_wanted():  # Starting it may have taken a while.
                await self._set_up_and_run(slot, process)
            else:
                process.kill()
        finally:
            how = await process.reap()
        return how

    async def _set_up_and_run(self, slot: WorkerSlot, process: WorkerProcess) -> None:
        names, fds = self._sockets()
        setup = messages.Setup(
            number=slot.number,
            workers=self.size,
            settings=pickle.dumps((self._settings(), self._contents)),
            places=self._indices.present,
            listeners=names,
            directory=str(self._store.environment.directory),
            clock_ahead_s=self._clock_ahead_s(),
            is_strict=self._is_strict,
            cookie_secrets=self._secrets.cookie_secrets,
            key_secret=self._secrets.key_secret,
            issued=self._issued.issued,
        )
        first: list[messages.Message] = [self._health_feed.all(), *self._notices()]
        first += map(messages.Admitted, self.known_admitted())
        if self._is_open:
            first.append(messages.Open())
        await slot.run(
            process,
            setup=(setup, [self._scoreboard.fd, *fds]),
            first=first,
            table=self._table,
            now=self._table_now,
        )

    @property
    def _streams(self) -> tuple[ListenerSettings, ...]:
        """The listeners of workers; UDP stays in the main process, as a flow needs one process."""
        return tuple(each for each in self._running.settings.listeners if each.protocol != "udp")

    def _sockets(self, change: SitesChange | None = None) -> tuple[tuple[str, ...], list[int]]:
        """Return the names of the workers' listeners, and the sockets of these.

        With a `change`, unchanged Gateway listeners are left out: there may be hundreds.
        """
        held = self._running.sockets
        sent = (e for e in self._streams if not (change and e.scope) or e.name in change.listeners)
        names = tuple([each.name for each in sent if each.name in held])
        return names, [held[name].fileno() for name in names]

    def _settings(self) -> Settings:
        settings = self._running.settings
        pools = {name: pool.settings_now for name, pool in self._running.pools.items()}
        needed: dict[str, Any] = {
            "node": settings.node,
            "admin": settings.admin,
            "listeners": self._streams,
        }
        return Settings.model_construct(**needed).with_sites(settings.sites, pools)

    def _count_failure(self, failed: messages.ConnectFailed) -> None:
        """Treat a connection failure at a worker like one of this process."""
        known = self._running.pools.get(failed.pool)
        backend = None if known is None else known.backends.get(failed.backend)
        for each in [] if backend is None else probe_targets([backend]):
            if not isinstance(each, Endpoint) or each.ip == failed.endpoint:
                each.failures = failed.failures
                self._running.backend_watch.health.report_failure(each)

    async def _identify(self, slot: WorkerSlot, asked: messages.IdentifyBackend) -> None:
        """Tell a worker what happened to a backend that it does not know."""
        pool = self._running.pools.get(asked.pool)
        if pool is None:
            return
        found = pool.find(asked.backend, asked.made_at)
        for _ in range(2):  # The first answer may be to an earlier query, about older pins.
            if isinstance(found, UnknownBackend):
                await found.decided.wait()
                found = pool.find(asked.backend, asked.made_at)
        gone_before = pool.unknown.gone_before(asked.backend) if found is None else None
        slot.send(messages.BackendIdentified(asked.pool, asked.backend, gone_before))

    def _clock_ahead_s(self) -> float:
        """Return how far table time is ahead of the clock that all processes share."""
        return self._table_now() - time.perf_counter()

    def _count_silence(self) -> float:
        for slot in self.slots:
            slot.tick()
        return TICK_S


def _backends(pools: Iterable[Pool]) -> Iterator[BackendId]:
    return ((pool.name, name) for pool in pools for name in pool.backends)


def _pause_s(strikes: int) -> float:
    """Return the restart delay after `strikes` early exits in a row; none after the first."""
    return 0.0 if strikes < 2 else min(PAUSE_S_MIN * 2.0 ** (strikes - 2), PAUSE_S_MAX)
