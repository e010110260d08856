"""Starts the workers, replaces those that exit, and sends them settings and backend states.

Each worker runs in a numbered `WorkerSlot`. Its exit is noticed at once, because its socket closes.
Its own clients lose their connections, but no client is refused: the listening sockets stay open
here and in the other workers. A worker that repeatedly ends soon after its start is replaced after
a growing delay. A worker that sends nothing for too long is killed.

The main process has its own data plane, which holds the sockets and runs the health checks. If
there are workers, it accepts no TCP clients. It shares counters with them in the scoreboard, a
piece of shared memory. A data plane is the part of a process that proxies traffic.

`run` starts `_supervise_slot` for each slot, and `start_accepting` lets the workers accept clients.
An upgrade calls `pause` and `send_connections`, and then `release` if workers keep some clients, or
`resume` if the upgrade has failed.
"""

import pickle
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from socket import socket
from typing import Any, Final, Protocol

import structlog
import trio

from meshlb.config.changes import SitesChange
from meshlb.config.kept_files import contents_of
from meshlb.config.schema import BackendSettings, ListenerSettings, Settings
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.configuration.acme_schedule import NOTHING_ISSUED
from meshlb.counters import WorkerCounters, total
from meshlb.errors import WorkerError
from meshlb.hooks import LateBound, Notification
from meshlb.logs.bugs import bugs
from meshlb.model import BackendId, PoolName
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.proxy.data_plane.reload_preparation import SINGLE_PROCESS, ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.store import LmdbPins
from meshlb.tunnel.room_register import RoomReport
from meshlb.upstream.backend import Backend, Endpoint, probe_targets
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools
from meshlb.wire.messages import Payload
from meshlb.workers import control, messages
from meshlb.workers.health import HealthFeed, command_workers
from meshlb.workers.scoreboard import BACKENDS_MAX, BackendIndices, Scoreboard
from meshlb.workers.worker_process import WorkerProcess, WorkerSpawner
from meshlb.workers.worker_slot import TICK_S, WorkerSlot

STABLE_UPTIME_S: Final = 10.0
"""A worker that has lived this long is replaced at once."""

RESTART_DELAY_S_MIN, RESTART_DELAY_S_MAX = 0.1, 30.0
"""The bounds of the restart delay for a worker that exits sooner; the delay doubles each time."""

EARLY_EXITS_MAX: Final = 16
"""The most early exits in a row that are counted; the doubled delay must not overflow."""

DRAIN_GRACE_FRACTION: Final = 0.1
"""The part of a drain's time that is reserved for workers to exit."""

DRAIN_GRACE_S_MIN: Final = 0.75
"""The least time that workers get to exit, even if it exceeds a short time-out. A worker that is
killed leaves its requests unanswered, after which some clients send a POST again.
"""

PAUSE_ANSWER_S_MAX: Final = 3.0
"""How long a worker may take to pause in an upgrade; then it is considered stuck."""

RELEASE_S_MAX: Final = 8.0
"""How long a worker may take to detach after an upgrade; then it is considered stuck."""

log = structlog.get_logger()


class RateLimitLevels(Protocol):
    """The node's rate limits, which a new worker must not begin afresh."""

    def bucket_levels(self) -> Sequence[Payload]:
        """Return the present rate-limit counts."""


class Supervisor:
    """The workers of one node; there are none if the main process serves all clients itself.

    Attributes:
        ready: set once every worker is set up, or has failed.
        accepting: set once all workers that are set up accept clients.
        role: which work the main process's own data plane does.
        worker_count: the number of workers.
        slots: the workers, by number.
        on_admitted: called with the requests that a worker has counted against rate limits, so
            that other nodes learn of them.
        on_rooms: called with a worker's report of its connections in rooms (shared sessions).
        limits: gives each new worker the present rate-limit counts.
    """

    def __init__(
        self,
        count: int,
        *,
        store: LmdbPins,
        table: StickTable,
        table_now: Callable[[], float],
        is_strict: bool,
        spawner: WorkerSpawner,
    ) -> None:
        """Create the scoreboard; `run` starts the workers.

        Args:
            count: the number of workers; 0 if the main process's own data plane accepts the
                clients.
            store: the stick table's entries (pins) on disk, which workers read directly.
            table: the stick table, which handles the workers' requests.
            table_now: reads the stick table's clock ("table time").
            is_strict: whether a session starts only once the cluster has agreed on its pin.
            spawner: starts worker processes; the supervisor takes ownership.
        """
        self.worker_count = count
        self._store = store
        self._table = table
        self._table_now = table_now
        self._is_strict = is_strict
        self._scoreboard = Scoreboard.create()
        self._indices = BackendIndices(self._scoreboard)
        self._is_scoreboard_full = False
        self.slots = [
            WorkerSlot(n, on_message=self._on_worker_message) for n in range(1, count + 1)
        ]
        self._health_feed = HealthFeed(self.slots)
        """Sends the backends' states to the workers, and waits for their acknowledgements."""

        # The latest message of each of these kinds, which workers that start later also get.
        self._limit_shares = messages.ShareLimits(1.0, count)
        self._earlier_connections = messages.EarlierConnections({})
        self._cookie_clock = messages.CookieClock(0.0)
        self._split_overrides = messages.OverrideSplits({})

        self.on_admitted: Notification[Payload] = Notification()
        self.on_rooms: Notification[WorkerSlot, RoomReport] = Notification()
        self.limits: LateBound[RateLimitLevels] = LateBound()
        self._exited_counters = WorkerCounters()
        """The sum of the counters of the workers that have ended."""
        self._plane: DataPlane | None = None
        self._file_contents: dict[Path, bytes] = {}
        """The contents of the files that the settings name, as sent to workers."""
        self._rediscovered_pools: set[PoolName] = set()
        """The pools whose backends service discovery has changed since their settings were sent."""
        self._resent_at = time.monotonic()
        """When `_resend_after_failures` last sent all states again."""
        self._is_reload_unfinished = False
        """Whether the last `reload` has raised before all workers were sent the settings."""
        self._is_reload_due = False
        """Whether `_resend_after_failures` is to repeat that reload."""
        self._last_reload_error: str | None = None
        """The error of the last such attempt, so that the same error is logged only once."""
        self._nursery: trio.Nursery | None = None
        self._secrets = messages.Secrets((), b"")
        self._certificates = messages.Certificates(NOTHING_ISSUED)
        self._should_accept = False
        self._spawner = spawner
        self._stopping = trio.Event()
        """Set by `drain` and `release`; from then on, workers are not replaced."""
        self._may_start = trio.Event()
        """Unset between `pause` and `resume`, when no worker may be started."""
        self._may_start.set()
        self.ready = trio.Event()
        self.accepting = trio.Event()
        self.role = (
            ProcessRole(accepts_max=0, make_backend=self._make_backend) if count else SINGLE_PROCESS
        )
        self._watch_store(store)

    def _watch_store(self, store: LmdbPins) -> None:
        """Report writes to `store` to the workers."""
        if not self.slots:
            return
        change_counters = store.buckets.change_counters
        changed_indices = store.buckets.changed_counter_indices
        # Publish all counts of moved pins again: the scoreboard may have those of another store.
        changed_indices.update(range(1, len(change_counters)))
        store.environment.on_write.subscribe(
            lambda committed: self._scoreboard.publish_write(
                committed, change_counters, changed_indices
            )
        )
        # A store is degraded while some pins are only in this process's memory.
        store.on_degraded.subscribe(self._scoreboard.set_degraded)
        store.on_degraded.notify(store.degraded is not None)
        self._scoreboard.set_reader_table(store.environment.reader_table_id)

    def _make_backend(self, pool: PoolName, settings: BackendSettings) -> Backend:
        """Create a backend whose connections are counted on the scoreboard, if that has space."""
        index = self._indices.assign(pool, settings.name)
        on_change = partial(self._health_feed.on_backend_changed, pool)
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
        # The main process counts its own connections in the row after those of the workers.
        occupancy = self._scoreboard.occupancy(
            index, worker=self.worker_count + 1, workers=self.worker_count
        )
        return Backend(settings, occupancy=occupancy, on_change=on_change)

    def set_remote_connections(self, backend: BackendId, connections: int) -> None:
        """Set the number of connections of other nodes to a backend, which all workers add."""
        index = self._indices.assigned.get(backend)
        if index is not None:
            self._scoreboard.set_remote_connections(index, connections)

    # Messages to all workers -------------------------------------------------------------

    def send(self, message: messages.Message) -> None:
        """Send a message to all workers; one that sets state is replayed to new workers."""
        match message:
            case messages.Secrets():
                self._secrets = message
            case messages.Certificates():
                self._certificates = message
            case messages.EarlierConnections():
                self._earlier_connections = message
            case messages.CookieClock():
                self._cookie_clock = message
            case messages.OverrideSplits():
                self._split_overrides = message
            case messages.ShareLimits():
                # The unreported requests are charged once, and not again when this is replayed.
                self._limit_shares = message._replace(owed_s=0.0)
        for slot in self.slots:
            with Contained(messages.BUG_LABEL) as sending:
                slot.send(message)
            if sending.has_failed and isinstance(message, messages.EssentialMessage):
                slot.kill()
        # Make `wait_for_acks` also wait until the workers have applied this message.
        if isinstance(message, (messages.OverrideSplits, messages.Secrets, messages.ChangeBlocks)):
            self._health_feed.request_acks()

    async def run_command(self, command: control.Command, *, timeout_s: float) -> list[str]:
        """Make all workers carry out a command, wait for them, and return their errors."""
        return await command_workers(dict.fromkeys(self.slots, (command, ())), timeout_s=timeout_s)

    async def count_long_lived(self, *, timeout_s: float) -> list[dict[str, int]]:
        """Return the number of each worker's tunnels and long requests, by local IP address."""
        await command_workers(
            dict.fromkeys(self.slots, (messages.CountLongLived(), ())), timeout_s=timeout_s
        )
        return [slot.long_lived_clients for slot in self.slots if slot.channel is not None]

    def _on_worker_message(self, sender: WorkerSlot, message: messages.SupervisorMessage) -> None:
        match message:
            case messages.Accepting():
                if all(slot.is_accepting for slot in self.slots if slot.is_ready):
                    self.accepting.set()
            case messages.Admitted():
                self._relay_admitted(sender, message)
            case messages.ProxySightings(sightings):
                self._running_plane.forwarded_guard.adopt(sightings)
                self.send(messages.KnownProxies(sightings))
            # The samples of requests show whether the sticky rules work.
            case messages.SampleReport(sample) if self._plane is not None:
                self._plane.samples.append(sample)
            case RoomReport():
                self.on_rooms.notify(sender, message)
            case messages.ConnectFailed():
                self._on_connect_failed(message)
            case messages.IdentifyBackend():
                assert self._nursery is not None
                self._nursery.start_soon(
                    keep_running, "workers", self._identify_backend, sender, message
                )

    def _relay_admitted(self, sender: WorkerSlot, report: messages.Admitted) -> None:
        """Pass one worker's rate-limit counts on to `on_admitted`, and to the other workers."""
        try:
            self.on_admitted.notify(report.payload)
        except ValueError as error:
            raise WorkerError(f"Admitted: {error}") from error
        for slot in self.slots:
            if slot is not sender:
                slot.send(report)

    # Queries -----------------------------------------------------------------------------

    async def wait_for_acks(self, pool_names: ChangedPools = None) -> list[WorkerSlot]:
        """Wait a limited time until the workers have applied the backend states of these pools.

        None stands for all pools. Return the workers that have not done so in time.
        """
        return await self._health_feed.wait_for_acks(pool_names) if self.slots else []

    def overdue_workers(self) -> list[int]:
        """Return the numbers of the workers that still lack an update that was waited for."""
        return self._health_feed.overdue_workers()

    def counters(self) -> WorkerCounters:
        """Return the sum of the counters of all workers, including those that have ended."""
        return total([self.ended_counters(), *(slot.counters for slot in self.slots)])

    def ended_counters(self) -> WorkerCounters:
        """Return the sum of the counters of the workers that have ended so far."""
        if self._plane is not None:
            # Drop the counts of whatever is no longer configured.
            self._plane.stats.forget_removed(self._exited_counters.proxy)
        return total([self._exited_counters])

    # Start, reload and drain -------------------------------------------------------------

    @property
    def _running_plane(self) -> DataPlane:
        """The main process's data plane, set by `run`; no worker sends anything before that."""
        assert self._plane is not None
        return self._plane

    async def run(self, plane: DataPlane) -> None:
        """Keep a worker running in each slot until cancelled; return at once without slots.

        `plane` is the main process's data plane, whose listeners are already bound.
        """
        if not self.slots:
            self._scoreboard.close()
            self.ready.set()
            self.accepting.set()
            return
        self._plane = plane
        self._indices.set_backends(_backend_ids(plane.pools.values()))
        # Workers get the files that the settings name together with the settings.
        self._file_contents = contents_of(plane.settings)
        self._health_feed.use_plane(plane)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for slot in self.slots:
                    nursery.start_soon(keep_running, "workers", self._supervise_slot, slot)
                nursery.start_soon(
                    keep_running, "workers", alarms.repeat, self._check_heartbeats, TICK_S
                )
                nursery.start_soon(
                    keep_running, "workers", alarms.repeat, self._resend_after_failures, TICK_S
                )
                nursery.start_soon(keep_running, messages.BUG_LABEL, self._health_feed.run)
                for slot in self.slots:
                    await slot.start_attempted.wait()
                self.ready.set()
                await keep_running("workers", self._spawner.maintain)
        finally:
            self._store.environment.on_write.unsubscribe()
            self._store.on_degraded.unsubscribe()
            plane.stand_down()  # Stop its UDP flows first: they are counted on the scoreboard.
            self._scoreboard.close()
            await self._spawner.reap()

    def start_accepting(self) -> None:
        """Make all workers accept clients, including those that start later."""
        self._should_accept = True
        self.send(messages.StartAccepting())

    async def drain(self, *, timeout_s: float) -> None:
        """Make all workers drain their clients; return when they have ended or were killed."""
        self._stopping.set()
        self._may_start.set()
        drain_s = timeout_s * (1 - DRAIN_GRACE_FRACTION)
        self.send(messages.Drain(drain_s))
        with trio.move_on_after(max(timeout_s, drain_s + DRAIN_GRACE_S_MIN)):
            for slot in self.slots:
                await slot.retired.wait()
            return
        log.warning(
            "workers did not finish draining in time; killing them",
            workers=[slot.number for slot in self.slots if slot.pid],
        )
        for slot in self.slots:
            slot.kill()

    def reload(self, change: SitesChange | None = None) -> None:
        """Send all workers the settings of the main process's data plane.

        If this raises, only some workers may have the new settings. The caller then has to undo the
        change, or call `retry_unfinished_reload`.

        Args:
            change: a change of the Kubernetes routing, which is sent in place of all settings.
        """
        if not self.slots:
            return
        self._is_reload_unfinished = True
        pools = self._running_plane.pools
        listener_names, fds = self._listener_sockets(change)
        if change is None:
            settings = self._worker_settings()
            self._file_contents = contents_of(settings)
            pickled = pickle.dumps((settings, self._file_contents))
            self._indices.set_backends(_backend_ids(pools.values()))
            indices = self._indices.present
        else:
            # Workers do no service discovery, so send the pools with their present backends.
            pool_settings = {
                pool.name: pool.current_settings
                for pool in select_changed_pools(pools, change.pools)
            }
            pickled = pickle.dumps(replace(change, pools={**change.pools, **pool_settings}))
            indices = self._update_indices_of(change.pools)

        serial, states = self._health_feed.full_update(None if change is None else change.pools)
        # This includes the workers that are not ready yet, whose `Setup` had the old settings.
        for slot in self.slots:
            slot.send(messages.Reload(serial, pickled, indices, listener_names, states), fds)
        self._rediscovered_pools.difference_update(
            change.pools if change else tuple(self._rediscovered_pools)
        )
        self._is_reload_unfinished = self._is_reload_due = False

    def retry_unfinished_reload(self) -> None:
        """Send the main process's settings again soon, if the last `reload` has raised."""
        self._is_reload_due = self._is_reload_unfinished
        self._last_reload_error = None

    def _resend_after_failures(self) -> float:
        """Send again whatever a bug, here or in a worker, may have kept from the workers.

        This runs periodically, and returns the time until its next call.
        """
        if self._stopping.is_set() or not self._may_start.is_set():
            return TICK_S  # The node is stopping, or is paused for an upgrade.
        now = time.monotonic()
        has_new_message_bug = any(
            bug.part == messages.BUG_LABEL and bug.last_at >= self._resent_at for bug in bugs.all()
        )
        if has_new_message_bug:
            for pool in select_changed_pools(
                self._running_plane.pools, tuple(self._rediscovered_pools)
            ):
                self.update_backends(pool)
            for message in (self._certificates, self._health_feed.full_update(), *self._notices()):
                self.send(message)
            self.send(messages.ReportRooms())
            self._resent_at = now
        if self._is_reload_due:
            try:
                self.reload()
            except OSError as error:  # Descriptors may have run out.
                if str(error) != self._last_reload_error:
                    log.error("cannot send the settings to workers; retrying", reason=str(error))
                self._last_reload_error = str(error)
        return TICK_S

    def _notices(self) -> tuple[messages.Message, ...]:
        """Return the messages that a worker needs for its state, in addition to its `Setup`."""
        return (
            self._limit_shares,
            self._earlier_connections,
            self._cookie_clock,
            self._split_overrides,
            messages.ChangeBlocks(tuple(self._running_plane.blocked.networks)),
            messages.FenceRooms(self._running_plane.are_rooms_fenced),
            messages.KnownProxies(tuple(self._running_plane.forwarded_guard.as_sightings())),
        )

    def update_backends(self, pool: Pool) -> None:
        """Send all workers the backends that service discovery has now found for `pool`."""
        if not self.slots:
            return
        self._rediscovered_pools.add(pool.name)
        with Contained(messages.BUG_LABEL):
            serial, states = self._health_feed.full_update({pool.name})
            pickled_backends = pickle.dumps(pool.current_settings.backends)
            indices = self._update_indices_of({pool.name})
            self.send(messages.BackendsFound(serial, pool.name, pickled_backends, indices, states))

    def _update_indices_of(self, pools: Collection[PoolName]) -> dict[BackendId, int]:
        """Record which backends these pools have now, and return their scoreboard indices."""
        backends = list(_backend_ids(select_changed_pools(self._running_plane.pools, pools)))
        indices = self._indices
        indices.set_backends_of_pools(pools, backends)
        return {
            backend: indices.assigned[backend]
            for backend in backends
            if backend in indices.assigned
        }

    # Handover to another process ---------------------------------------------------------

    async def pause(self, sockets: Sequence[socket]) -> None:
        """Make all workers stop accepting; a worker that ends is not replaced before `resume`.

        Once this returns, the store and the table are not in use.

        Args:
            sockets: one socket to the next process for each worker, or an empty sequence. This
                call closes them.
        """
        self._may_start = trio.Event()
        # Each worker gets the socket at its own index; the slice is empty if there are no sockets.
        commands: dict[WorkerSlot, tuple[messages.Message, list[int]]] = {
            slot: (
                messages.Pause(bool(sockets)),
                [sock.fileno() for sock in sockets[index : index + 1]],
            )
            for index, slot in enumerate(self.slots)
        }
        try:
            await command_workers(commands, timeout_s=PAUSE_ANSWER_S_MAX)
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

    async def send_connections(self, sockets: Sequence[socket], *, timeout_s: float) -> list[str]:
        """Make all workers hand over their connections, and return the errors.

        Args:
            sockets: the sockets to the processes that receive the connections. They are dealt out
                to the workers round-robin, and this call closes them.
            timeout_s: how long exchanges may take to end.
        """
        commands: dict[WorkerSlot, tuple[messages.Message, list[int]]] = {}
        for index, slot in enumerate(self.slots):
            fds = [sock.fileno() for sock in sockets[index :: self.worker_count]]
            commands[slot] = messages.SendConnections(len(fds), timeout_s), fds
        try:
            return await command_workers(commands, timeout_s=timeout_s)
        finally:
            for sock in sockets:
                sock.close()

    async def release(self) -> None:
        """Detach the workers after an upgrade; each keeps serving its remaining clients."""
        self._stopping.set()
        for slot in self.slots:
            slot.release()
        await command_workers(
            dict.fromkeys(self.slots, (messages.Linger(), ())), timeout_s=RELEASE_S_MAX
        )

    def receive_connections(self, number: int, sock: socket) -> None:
        """Give the handover socket `sock` to a worker, chosen round-robin by `number`."""
        with sock:
            self.slots[number % self.worker_count].send(
                messages.ReceiveConnections(), [sock.fileno()]
            )

    # One slot ----------------------------------------------------------------------------

    async def _supervise_slot(self, slot: WorkerSlot) -> None:
        """Run one worker after another in `slot`, until the supervisor stops."""
        early_exits = 0
        while await self._wait_for_permission_to_start():
            started_at = trio.current_time()
            exit_description = "after an internal error"  # This stays if `_run_worker` raises.
            with Contained("workers"):
                exit_description = await self._run_worker(slot)

            slot.start_attempted.set()
            lived_s = trio.current_time() - started_at
            with Contained("workers"):
                self._scoreboard.clear_worker(slot.number, self._indices.assigned)
                self._exited_counters.retire(slot.counters)
            slot.on_worker_ended()
            self._spawner.replace_template_soon()  # Later workers get another memory layout.
            if self._stopping.is_set():
                break  # The store may already be closed.
            if self._may_start.is_set():  # During an upgrade, the store is not in use.
                # The worker may have died in an LMDB read transaction, which holds on to pages.
                self._store.environment.clear_dead_readers()

            early_exits = 0 if lived_s >= STABLE_UPTIME_S else min(early_exits + 1, EARLY_EXITS_MAX)
            delay_s = _restart_delay_s(early_exits)
            log.error(
                "worker exited; restarting it",
                worker=slot.number,
                how=exit_description,
                lived_s=round(lived_s, 3),
                restarts=slot.restarts,
                pause_s=delay_s,
            )
            with trio.move_on_after(delay_s):
                await self._stopping.wait()
        slot.retired.set()

    async def _wait_for_permission_to_start(self) -> bool:
        """Wait while an upgrade has paused the workers; return False if the supervisor stops."""
        await self._may_start.wait()
        return not self._stopping.is_set()

    async def _run_worker(self, slot: WorkerSlot) -> str:
        """Run one worker from its start to its end, and return how it ended."""
        try:
            process = await self._spawner.take_worker()
        except (WorkerError, OSError) as error:
            slot.command_done.set()  # There is no worker whose answer anybody could wait for.
            return str(error)
        try:
            if await self._wait_for_permission_to_start():  # Starting it may have taken a while.
                await self._set_up_and_run(slot, process)
            else:
                process.kill()
        finally:
            exit_description = await process.reap()
        return exit_description

    async def _set_up_and_run(self, slot: WorkerSlot, process: WorkerProcess) -> None:
        """Send a new worker all that it needs, and then handle its messages until it ends."""
        listener_names, fds = self._listener_sockets()
        setup = messages.Setup(
            number=slot.number,
            workers=self.worker_count,
            settings=pickle.dumps((self._worker_settings(), self._file_contents)),
            places=self._indices.present,
            listeners=listener_names,
            directory=str(self._store.environment.directory),
            clock_ahead_s=self._clock_ahead_s(),
            is_strict=self._is_strict,
            cookie_secrets=self._secrets.cookie_secrets,
            key_secret=self._secrets.key_secret,
            issued=self._certificates.issued,
        )
        initial_messages: list[messages.Message] = [self._health_feed.snapshot(), *self._notices()]
        initial_messages += map(messages.Admitted, self.limits.get().bucket_levels())
        if self._should_accept:
            initial_messages.append(messages.StartAccepting())
        await slot.run(
            process,
            setup=(setup, [self._scoreboard.fd, *fds]),
            initial_messages=initial_messages,
            table=self._table,
            now=self._table_now,
        )

    @property
    def _stream_listeners(self) -> tuple[ListenerSettings, ...]:
        """The listeners that workers serve: all but UDP, since a flow must stay in one process."""
        return tuple(
            listener
            for listener in self._running_plane.settings.listeners
            if listener.protocol != "udp"
        )

    def _listener_sockets(
        self, change: SitesChange | None = None
    ) -> tuple[tuple[str, ...], list[int]]:
        """Return the names of the workers' listeners, and the descriptors of their sockets.

        With a `change`, unchanged listeners of Kubernetes Gateways are left out: there may be
        hundreds.
        """
        sockets = self._running_plane.sockets
        # Only the listener of a Gateway has a `scope`.
        to_send = (
            listener
            for listener in self._stream_listeners
            if not (change and listener.scope) or listener.name in change.listeners
        )
        names = tuple([listener.name for listener in to_send if listener.name in sockets])
        return names, [sockets[name].fileno() for name in names]

    def _worker_settings(self) -> Settings:
        """Return the part of the settings that a worker needs, with the discovered backends."""
        settings = self._running_plane.settings
        pools = {name: pool.current_settings for name, pool in self._running_plane.pools.items()}
        sections: dict[str, Any] = {
            "node": settings.node,
            "admin": settings.admin,
            "listeners": self._stream_listeners,
        }
        return Settings.model_construct(**sections).with_sites(settings.sites, pools)

    def _on_connect_failed(self, report: messages.ConnectFailed) -> None:
        """Treat a connection failure at a worker like one of this process."""
        pool = self._running_plane.pools.get(report.pool)
        backend = None if pool is None else pool.backends.get(report.backend)
        # If the backend's address is a host name, each of its endpoints is a target of probes.
        for target in [] if backend is None else probe_targets([backend]):
            if not isinstance(target, Endpoint) or target.ip == report.endpoint:
                target.failures = report.failures
                self._running_plane.backend_watch.health.report_failure(target)

    async def _identify_backend(self, slot: WorkerSlot, query: messages.IdentifyBackend) -> None:
        """Answer a worker's query about a backend that a pin names, and that it does not know."""
        pool = self._running_plane.pools.get(query.pool)
        if pool is None:
            return
        found = pool.find(query.backend, query.made_at)
        # An `UnknownBackend` means that this process is still finding that out. Wait up to twice,
        # because the first result may be that of an earlier query, about older pins.
        for _ in range(2):
            if isinstance(found, UnknownBackend):
                await found.decided.wait()
                # A reload may have replaced the pool during the wait.
                pool = self._running_plane.pools.get(query.pool, pool)
                found = pool.find(query.backend, query.made_at)
        # The backend is gone for pins made up to this table time; None if it is not known to be
        # gone.
        gone_before = pool.unknown.gone_before(query.backend) if found is None else None
        slot.send(messages.BackendIdentified(query.pool, query.backend, gone_before))

    def _clock_ahead_s(self) -> float:
        """Return how far the stick table's clock is ahead of the clock that all processes share."""
        return self._table_now() - time.perf_counter()

    def _check_heartbeats(self) -> float:
        """Kill the workers that have been silent for too long; return the time to the next call."""
        for slot in self.slots:
            slot.check_heartbeat()
        return TICK_S


def _backend_ids(pools: Iterable[Pool]) -> Iterator[BackendId]:
    return ((pool.name, name) for pool in pools for name in pool.backends)


def _restart_delay_s(early_exits: int) -> float:
    """Return the restart delay after this many early exits in a row; 0 after the first."""
    return (
        0.0
        if early_exits < 2
        else min(RESTART_DELAY_S_MIN * 2.0 ** (early_exits - 2), RESTART_DELAY_S_MAX)
    )
