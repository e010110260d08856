"""A worker: a data plane that gets everything from the main process, and ends with it.

The main process sends these messages; the worker's answers are indented:

    Setup         opens the store, and builds the data plane with the main process's sockets
      Ready       the worker waits: the table may not be in sync yet
    Open          accepts clients
      Accepting
    Pause         accepts no clients, and asks the node's next process in place of the store
      Done
    SendConnections   to workers of another process, see `meshlb.proxy.upgrade.handover`
      Done
    Resume        no other process has taken over: the worker continues
    Linger        another one has: the worker keeps its last clients, see `upgrade.earlier_process`
    Drain         disconnects its clients and ends
    end of file   the main process is gone, and the worker ends at once

Health, admin states, settings and secrets come from the main process. Claims, failed connections
and counters go to the main process. Only the main process handles signals, as a terminal sends them
to all processes.
"""

import os
import pickle
import socket
import time
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config.changes import SitesChange
from meshlb.config.kept_files import with_contents
from meshlb.config.schema import BackendSettings, ListenerSettings
from meshlb.core.clock.ticks import next_tick
from meshlb.counters import WorkerCounters
from meshlb.errors import ListenError, StoreError, WorkerError, WorkerGoneError
from meshlb.logs import log_output
from meshlb.logs.bugs import bugs, report_bug
from meshlb.logs.recent_events import recent
from meshlb.model import BackendId, PoolName
from meshlb.net import alarms
from meshlb.net.alarms import Alarm
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.dns.host_names import use_own_threads
from meshlb.net.fd_passing import FdChannel
from meshlb.net.garbage import keep_pauses_short
from meshlb.net.loop_lag import own_lag
from meshlb.net.memory import keep_memory
from meshlb.net.reactor import Reactor
from meshlb.proxy.data_plane.address_draining import LONG_S
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.store.pins.reading import PinReader
from meshlb.upstream.backend import Backend, use_endpoints
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import Pool
from meshlb.workers import control, messages
from meshlb.workers.channel import Channel
from meshlb.workers.health import ReportedHealth
from meshlb.workers.scoreboard import AcceptShare, Scoreboard
from meshlb.workers.table import WorkerTable
from meshlb.workers.upgrade.earlier_process import EarlierProcess, pause
from meshlb.workers.worker_process import end_with_parent

REPORT_EVERY_S: Final = 0.1
"""How often counters are sent to the main process; connections to backends are always exact, see
`scoreboard`."""

REPORT_ANYWAY_S: Final = 1.0
"""How often a worker without new counters sends them anyway, to show that it is alive."""

ACCEPTS_PER_EVENT_MAX: Final = 1
"""The number of clients that a worker accepts before it compares itself with the others again; the
rest are for other workers."""

log = structlog.get_logger()


async def serve(sock: socket.socket) -> None:
    """Run a worker for the main process behind `sock`, until told to end or disconnected."""
    use_own_threads()
    channel = Channel(sock, takes_fds=True)
    attached = trio.CancelScope()

    async def send_all() -> None:
        with attached:
            await channel.send_all()
        channel.close()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_all)
            setup, *early = await channel.receive()
            if not isinstance(setup, messages.Setup):
                raise WorkerError("expected Setup as the first message to a worker")
            structlog.contextvars.bind_contextvars(worker=setup.number)
            worker = Worker(channel, setup)
            try:
                await worker.run(early, detach=attached.cancel)
            finally:
                worker.close()
            nursery.cancel_scope.cancel()
    except* WorkerGoneError:
        pass  # The main process has ended, and has logged the reason.
    except* (WorkerError, OSError):
        raise
    except* Exception:
        report_bug("workers", "internal error in a worker; it exits")
        channel.put(messages.BugReport(tuple(bugs.take())))
        channel.flush()
        raise SystemExit(1) from None
    finally:
        channel.close()


class Worker:
    """The worker of this process."""

    def __init__(self, channel: Channel, setup: messages.Setup) -> None:
        """Build everything; `run` starts to serve."""
        scoreboard_fd, *fds = channel.take_fds(1 + len(setup.listeners))
        self._channel = channel
        self._setup = setup
        self._scoreboard = Scoreboard(scoreboard_fd)
        self._given = dict(zip(setup.listeners, map(_socket_of, fds), strict=True))
        """The listening sockets from the main process that the data plane has not taken yet."""
        self._indices = setup.places
        """The index of each backend on the scoreboard, the memory that all processes share."""
        self._counters = WorkerCounters()
        self._table = self._open_table(setup.directory, setup.clock_ahead_s)
        self._reactor = Reactor()
        self._share = AcceptShare(
            self._scoreboard,
            worker=setup.number,
            workers=setup.workers,
            clients=self._clients,
        )
        self._plane = DataPlane(
            with_contents(*pickle.loads(setup.settings)),
            self._table,
            reactor=self._reactor,
            table_now=self._now,
            cookie_secrets=setup.cookie_secrets,
            key_secret=setup.key_secret,
            sockets=self._take_given(),
            role=ProcessRole(
                accepts_max=ACCEPTS_PER_EVENT_MAX,
                turn=self._share,
                part_of=self._share.part_of,
                buffer_usage=self._scoreboard.buffer_usage(
                    worker=setup.number, workers=setup.workers
                ),
                probing=lambda pools: ReportedHealth(pools, channel.put),
                make_backend=self._make_backend,
                bind=self._bind,
                number=setup.number - 1,
                is_first=False,
                resolves=False,
                identify=self._identify,
            ),
        )
        self._plane.use_issued(setup.issued)
        self._counters.proxy = self._plane.stats.counters
        self._may_listen = trio.Event()
        self._earlier: EarlierProcess | None = None
        self._lingers = False
        self._command_number = 0
        self._is_to_open = False
        """True from `Open` until all waiting messages are read, when accepting begins."""

    def _open_table(self, directory: str, clock_ahead_s: float) -> WorkerTable:
        """Return a stick table that reads the store, and sends writes to the main process."""
        self._ahead_s = clock_ahead_s + time.perf_counter() - trio.current_time()
        self._reader = self._open_reader(Path(directory))
        return WorkerTable(
            (lambda key: None) if self._reader is None else self._reader.get,
            self._channel.put,
            waiting_bytes=lambda: self._channel.outbox_bytes,
            now=self._now,
            is_degraded=self._scoreboard.is_degraded if self._reader is not None else lambda: True,
            change_counters=self._scoreboard.change_counters,
            is_strict=self._setup.is_strict,
            counters=self._counters,
        )

    def _open_reader(self, directory: Path) -> PinReader | None:
        """Open the store for reading; None if that fails, so that the main process is asked."""
        changes = self._scoreboard.changes
        readers = self._scoreboard.readers()
        try:
            return PinReader(directory, changes=changes, readers=readers)
        except StoreError as error:
            log.error(
                "worker cannot read the stick table directly; it asks the main process for each"
                " session, which is slower",
                reason=str(error),
            )
            return None

    def _now(self) -> float:
        return trio.current_time() + self._ahead_s

    def close(self) -> None:
        """Close everything that does not belong to the data plane."""
        self._reactor.close()
        if self._reader is not None:
            self._reader.close()
        self._scoreboard.close()
        for sock in self._given.values():
            sock.close()

    def _clients(self) -> int:
        return sum(len(each.clients) for each in self._plane.listeners) + len(self._plane.tunnels)

    def _take_given(self) -> dict[str, socket.socket]:
        given = self._given
        self._given = {}
        return given

    def _bind(
        self, listener: ListenerSettings, may_be_absent: bool, shares_port: bool
    ) -> socket.socket:
        sock = self._given.pop(listener.name, None)
        if sock is None:
            raise ListenError(f"the main process passed no socket for {listener.bind}")
        return sock

    def _make_backend(self, pool: PoolName, settings: BackendSettings) -> Backend:
        index = self._indices.get((pool, settings.name))
        if index is None:
            return Backend(settings)
        occupancy = self._scoreboard.occupancy(
            index, worker=self._setup.number, workers=self._setup.workers
        )
        return Backend(settings, occupancy=occupancy)

    def _identify(self, pool: Pool, unknown: UnknownBackend) -> None:
        """Ask the main process, which resolves names, for a backend that other nodes may know."""
        try:
            self._channel.put(messages.IdentifyBackend(pool.name, unknown.name, unknown.made_at))
        except WorkerError:
            pool.unknown.decide(unknown.name, gone_before=None)

    async def run(self, early: list[messages.Message], *, detach: Callable[[], None]) -> None:
        """Serve until told to end; `detach` closes the socket to the main process.

        Raises:
            WorkerError: the main process is gone, or has sent a malformed message.
        """

        async def serve_clients(*, task_status: trio.TaskStatus[None]) -> None:
            await self._plane.run(may_listen=self._may_listen, task_status=task_status)

        async with trio.open_nursery() as nursery:
            self._nursery = self._share.nursery = nursery
            nursery.start_soon(self._reactor.run)
            nursery.start_soon(keep_running, "memory upkeep", keep_memory, self._setup.workers + 1)
            await nursery.start(serve_clients)
            self._channel.put(messages.Ready())
            nursery.start_soon(keep_running, "reports of workers", self._report_accepting)
            nursery.start_soon(keep_running, "reports of workers", self._report_counters)
            nursery.start_soon(keep_running, "reports of workers", alarms.repeat, self._report_bugs)
            batch = early
            while True:
                for message in batch:
                    if isinstance(message, messages.Drain):
                        await self._drain(message.timeout_s)
                        nursery.cancel_scope.cancel()
                        return
                    if isinstance(message, messages.Linger):
                        await self._linger(detach)
                        nursery.cancel_scope.cancel()
                        return
                    await self._receive(message)
                if self._is_to_open and not self._channel.has_unread:
                    self._may_listen.set()
                    self._is_to_open = False
                batch = await self._channel.receive()

    async def _receive(self, message: messages.Message) -> None:
        try:
            await self._handle(message)
        except Exception as error:
            if isinstance(error, WorkerError) or isinstance(message, messages.Essential):
                raise
            report_bug(messages.PART)

    async def _handle(self, message: messages.Message) -> None:
        match message:
            case messages.ClaimResult():
                self._table.receive_answer(message)
            case messages.States(serial, backends):
                self._apply_states(backends)
                self._channel.put(messages.Applied(serial))
            case messages.ReportRooms():
                self._plane.tunnels.rooms.start_over()
            case messages.Open():
                self._is_to_open = True
            case messages.Reload():
                await self._reload(message)
            case messages.BackendsFound():
                self._update_backends(message)
            case messages.BackendIdentified(pool, name, gone_before):
                if (known := self._plane.pools.get(pool)) is not None:
                    known.unknown.decide(name, gone_before=gone_before)
            case messages.Pause(has_line):
                self._pause(_socket_of(*self._channel.take_fds(1)) if has_line else None)
            case messages.Resume(directory, clock_ahead_s):
                self._resume(directory, clock_ahead_s)
            case messages.ReceiveConnections():
                (channel,) = self._take_handover_channels(1)
                self._nursery.start_soon(
                    run_once, "upgrade", handover.receive_connections, self._plane, channel
                )
            case messages.CountLongLived():
                self._nursery.start_soon(self._report_long_lived, self._command_number)
            case messages.CommandNumber(number):
                self._command_number = number
            case _ if isinstance(message, control.Notice):
                control.apply(self._plane, message)
            case _ if isinstance(message, control.Command):
                count = message.lines if isinstance(message, messages.SendConnections) else 0
                self._nursery.start_soon(
                    self._obey, self._command_number, message, self._take_handover_channels(count)
                )
            case _:
                raise WorkerError(
                    f"unexpected message from the main process: {type(message).__name__}"
                )

    def _apply_states(self, backends: Iterable[messages.BackendSeen]) -> None:
        for seen in backends:
            (pool, name), healthy, order, states, weight, warmth, cut_off_at, since, asks = seen
            known = self._plane.pools.get(pool)
            backend = known.backends.get(name) if known is not None else None
            if backend is not None:
                use_endpoints(backend, states)
                backend.asks_for_drain = asks
                backend.set_healthy(healthy)
                backend.set_admin_state(order, since)
                backend.override_weight(weight)
                backend.set_warmth(warmth)
                self._plane.cut_offs.cut_off(backend, cut_off_at)

    async def _reload(self, change: messages.Reload) -> None:
        sockets = map(_socket_of, self._channel.take_fds(len(change.listeners)))
        self._given = dict(zip(change.listeners, sockets, strict=True))
        sent = pickle.loads(change.settings)
        if isinstance(sent, SitesChange):
            keep_pauses_short()
            self._replace_indices(sent.pools, change.places)
            await self._plane.apply(sent.applied_to(self._plane.settings))
        else:
            self._indices = change.places
            await self._plane.apply(with_contents(*sent))
        self._apply_states(change.backends)
        for sock in self._take_given().values():
            sock.close()  # The data plane already had it.
        self._channel.put(messages.Applied(change.serial))

    def _replace_indices(self, pools: Collection[PoolName], indices: dict[BackendId, int]) -> None:
        for backend in [backend for backend in self._indices if backend[0] in pools]:
            del self._indices[backend]
        self._indices |= indices

    def _update_backends(self, found: messages.BackendsFound) -> None:
        self._replace_indices({found.pool}, found.places)
        if found.pool in self._plane.pools:
            self._plane.set_backends(found.pool, pickle.loads(found.listed))
            self._apply_states(found.backends)
        self._channel.put(messages.Applied(found.serial))

    async def _report_long_lived(self, number: int) -> None:
        counts: dict[str, int] = {}
        with Contained("workers"):
            counts.update(await self._plane.clients.count_long_lived(LONG_S))
        self._channel.put(messages.LastingClients(number, counts))

    async def _obey(self, number: int, command: control.Command, channels: list[FdChannel]) -> None:
        fault = "internal error in a worker"
        with Contained("workers"):
            fault = await control.carry_out(self._plane, command, channels)
        self._channel.put(messages.Done(number, fault))

    def _take_handover_channels(self, count: int) -> list[FdChannel]:
        return [FdChannel(_socket_of(fd)) for fd in self._channel.take_fds(count)]

    def _pause(self, control_socket: socket.socket | None) -> None:
        self._earlier = pause(self._plane, control_socket, self._own_counters, self._nursery)
        self._channel.put(messages.Done(self._command_number, ""))

    def _own_counters(self) -> WorkerCounters:
        self._counters.proxy = self._plane.stats.counters
        return self._counters

    def _resume(self, directory: str, clock_ahead_s: float) -> None:
        if self._earlier is not None:
            self._earlier.give_up()
        if self._reader is not None:
            self._reader.close()
        self._table = self._open_table(directory, clock_ahead_s)
        self._plane.use_table(self._table, self._now)
        handover.resume(self._plane)

    async def _report_accepting(self) -> None:
        await self._plane.accepting.wait()
        self._share.show()
        self._channel.put(messages.Accepting())

    def _report_bugs(self) -> float:
        """Pass bugs on. Empty reports show that the worker is alive, even if its counters fail."""
        if bugs.total and not self._lingers:
            self._channel.put(messages.BugReport(tuple(bugs.take())))
        return REPORT_ANYWAY_S

    async def _report_counters(self) -> None:
        """Report soon after the worker has done anything, and else every `REPORT_ANYWAY_S`."""
        last_sent: object = None
        anyway_at = 0.0

        def report() -> None:
            nonlocal last_sent, anyway_at
            if self._lingers:
                return
            if self._reader is not None:
                self._reader.catch_up()
            self._collect_news()
            counts = self._counters.pack()
            now = trio.current_time()
            if counts != last_sent or now >= anyway_at:
                anyway_at = next_tick(now, REPORT_ANYWAY_S)
                self._channel.put(
                    messages.CounterReport(counts, own_lag.latest_s, own_lag.largest_s)
                )
            if counts != last_sent:
                last_sent = counts
                report_soon()
            else:
                alarm.set(anyway_at)
                self._reactor.on_next_event = report_soon

        def report_soon() -> None:
            alarm.set(min(alarm.at, next_tick(trio.current_time(), REPORT_EVERY_S)))

        self._plane.tunnels.rooms.start_over()  # A failed run may have lost a report.
        alarm = Alarm(report)
        report()
        await alarm.run()

    def _collect_news(self) -> None:
        """Bring the counters up to date, and send admitted requests and log events."""
        if self._plane.accepting.is_set() and not self._plane.draining:
            self._share.show()
        self._counters.proxy = self._plane.stats.counters
        self._counters.proxy.log_lines_dropped = log_output.dropped()
        self._counters.tunnels = len(self._plane.tunnels)
        self._counters.websockets = self._plane.tunnels.websockets
        self._counters.tunnels_of = self._plane.surplus.counts()
        self._counters.tunnels_at = self._plane.tunnels.counts(self._plane.pools.values())
        self._counters.idle_upstreams = sum(
            backend.idle_count
            for pool in self._plane.pools.values()
            for backend in pool.backends.values()
        )
        for payload in self._plane.limits.news():
            self._channel.put(messages.Admitted(payload))
        if not self._plane.table.is_paused:  # Otherwise the next process gets these.
            for report in self._plane.tunnels.rooms.take_reports():
                self._channel.put(report)
        for sample in self._plane.samples.take():
            self._channel.put(messages.SampleReport(sample))
        for logged in recent.take():
            self._channel.put(messages.Logged(logged.level, logged.event, logged.fields))

    async def _drain(self, timeout_s: float) -> None:
        async with trio.open_nursery() as nursery:
            # Claims of the requests in progress are still answered.
            nursery.start_soon(self._keep_listening)
            await self._plane.drain(timeout_s=timeout_s)
            nursery.cancel_scope.cancel()

    async def _linger(self, detach: Callable[[], None]) -> None:
        """Serve the remaining clients without the main process and its store, until they leave."""
        assert self._earlier is not None, "`Pause` comes first"
        self._lingers = True
        end_with_parent(False)
        detach()
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        await self._earlier.linger()

    async def _keep_listening(self) -> None:
        while True:
            for message in await self._channel.receive():
                if not isinstance(message, messages.Drain):
                    await self._receive(message)


def _socket_of(fd: int) -> socket.socket:
    sock = socket.socket(fileno=fd)
    os.set_blocking(fd, False)
    return sock
