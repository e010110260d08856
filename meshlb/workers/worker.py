"""A worker: a data plane that gets everything from the main process, and ends with it.

The main process sends these messages; the worker's answers are indented:

    Setup         opens the store, and builds the data plane with the main process's sockets
      Ready       the worker waits, as the stick table may not be in sync with the cluster yet
    StartAccepting
                  accepts clients
      Accepting
    Pause         an upgrade begins: accepts no clients, and sends its stick-table queries to the
                  node's next process instead of reading the store
      Done
    SendConnections
                  hands its clients to that process or its workers, see `proxy.upgrade.handover`
      Done
    Resume        the upgrade has failed: the worker continues
    Linger        it has succeeded: the worker keeps its last clients, see `upgrade.earlier_process`
    Drain         disconnects its clients and ends
    end of file   the main process is gone, and the worker ends at once

Backend states, settings and secrets come from the main process. Claims (requests to agree on a
pin), failed connections and counters go to the main process. Only the main process handles signals,
as a terminal sends them to all processes.

A data plane is the part of a process that proxies traffic.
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
from meshlb.net.memory import manage_memory
from meshlb.net.reactor import Reactor
from meshlb.proxy.data_plane.address_draining import LONG_REQUEST_S
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.store.pins.reading import PinReader
from meshlb.upstream.backend import Backend, apply_endpoint_states
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import Pool
from meshlb.workers import control, messages
from meshlb.workers.channel import Channel
from meshlb.workers.health import FailureReporter
from meshlb.workers.scoreboard import AcceptShare, Scoreboard
from meshlb.workers.table import WorkerTable
from meshlb.workers.upgrade.earlier_process import EarlierProcess, pause
from meshlb.workers.worker_process import end_with_parent

REPORT_EVERY_S: Final = 0.1
"""How often changed counters are sent to the main process. Balancing does not depend on this: the
connections to backends are counted in shared memory; see `scoreboard`.
"""

HEARTBEAT_S: Final = 1.0
"""How often a worker without new counters sends them anyway, to show that it is alive."""

ACCEPTS_PER_EVENT_MAX: Final = 1
"""The number of clients that a worker accepts before it compares its load with that of the other
workers again.
"""

log = structlog.get_logger()


async def serve(sock: socket.socket) -> None:
    """Run a worker for the main process behind `sock`, until told to end or disconnected."""
    # Look-ups of host names get threads of their own, so that hung ones hold up no access to files.
    use_own_threads()
    channel = Channel(sock, accepts_fds=True)
    # Cancelling this closes the channel, while the worker keeps running.
    channel_scope = trio.CancelScope()

    async def send_all() -> None:
        with channel_scope:
            await channel.send_all()
        channel.close()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_all)
            setup, *early_messages = await channel.receive()
            if not isinstance(setup, messages.Setup):
                raise WorkerError("expected Setup as the first message to a worker")
            structlog.contextvars.bind_contextvars(worker=setup.number)
            worker = Worker(channel, setup)
            try:
                await worker.run(early_messages, detach=channel_scope.cancel)
            finally:
                worker.close()
            nursery.cancel_scope.cancel()
    except* WorkerGoneError:
        pass  # The main process has ended, and has logged the reason.
    except* WorkerError, OSError:
        raise  # These are not bugs, so the next clause must not report them.
    except* Exception:
        report_bug("workers", "internal error in a worker; it exits")
        channel.put(messages.BugReport(tuple(bugs.take())))
        channel.flush()
        raise SystemExit(1) from None
    finally:
        channel.close()


class Worker:
    """The state of a worker process: its data plane, and its connection to the main process."""

    def __init__(self, channel: Channel, setup: messages.Setup) -> None:
        """Build the data plane from `setup`; `run` starts to serve."""
        scoreboard_fd, *fds = channel.take_fds(1 + len(setup.listeners))
        self._channel = channel
        self._setup = setup
        self._scoreboard = Scoreboard(scoreboard_fd)
        self._received_sockets = dict(zip(setup.listeners, map(_socket_of, fds), strict=True))
        """The listening sockets from the main process that the data plane has not taken yet."""
        self._indices = setup.places
        """The index of each backend on the scoreboard, the memory that all processes share."""
        self._counters = WorkerCounters()
        self._table = self._open_table(setup.directory, setup.clock_ahead_s)
        self._reactor = Reactor()
        self._accept_share = AcceptShare(
            self._scoreboard,
            worker=setup.number,
            workers=setup.workers,
            clients=self._count_clients,
        )
        self._plane = DataPlane(
            with_contents(*pickle.loads(setup.settings)),
            self._table,
            reactor=self._reactor,
            table_now=self._table_now,
            cookie_secrets=setup.cookie_secrets,
            key_secret=setup.key_secret,
            sockets=self._take_received_sockets(),
            role=ProcessRole(
                accepts_max=ACCEPTS_PER_EVENT_MAX,
                accept_turn=self._accept_share,
                share_of=self._accept_share.share_of,
                buffer_usage=self._scoreboard.buffer_usage(
                    worker=setup.number, workers=setup.workers
                ),
                make_health_source=lambda pools: FailureReporter(pools, channel.put),
                make_backend=self._make_backend,
                bind=self._bind,
                number=setup.number - 1,  # Workers are numbered from 1, but this counts from 0.
                # The main process validates the settings, and resolves the backends' names.
                validates_settings=False,
                resolves_names=False,
                identify_backend=self._identify_backend,
            ),
        )
        self._plane.use_issued_certificates(setup.issued)
        self._counters.proxy = self._plane.stats.counters
        self._may_listen = trio.Event()
        self._earlier_process: EarlierProcess | None = None
        """The reporter to the node's next process, from the latest `Pause`."""
        self._is_lingering = False
        """Whether the worker has detached from the main process, to finish its connections after an
        upgrade.
        """
        self._command_number = 0
        self._is_accept_pending = False
        """Whether `StartAccepting` has arrived, but accepting has not begun yet."""

    def _open_table(self, directory: str, clock_ahead_s: float) -> WorkerTable:
        """Return a stick table that reads the store, and sends writes to the main process."""
        # All processes share `perf_counter`, but trio's clock has a different offset in each.
        self._table_clock_offset_s = clock_ahead_s + time.perf_counter() - trio.current_time()
        self._reader = self._open_reader(Path(directory))
        return WorkerTable(
            (lambda key: None) if self._reader is None else self._reader.get,
            self._channel.put,
            waiting_bytes=lambda: self._channel.outbox_bytes,
            now=self._table_now,
            # Without a reader, the store counts as degraded, so that the main process is asked.
            is_degraded=self._scoreboard.is_degraded if self._reader is not None else lambda: True,
            change_counters=self._scoreboard.change_counters,
            is_strict=self._setup.is_strict,
            counters=self._counters,
        )

    def _open_reader(self, directory: Path) -> PinReader | None:
        """Open the store for reading; None if that fails."""
        write_count = self._scoreboard.write_count
        # This is the id of the LMDB reader table that the main process uses.
        reader_table = self._scoreboard.reader_table()
        try:
            return PinReader(directory, changes=write_count, readers=reader_table)
        except StoreError as error:
            log.error(
                "worker cannot read the stick table directly; it asks the main process for each"
                " session, which is slower",
                reason=str(error),
            )
            return None

    def _table_now(self) -> float:
        return trio.current_time() + self._table_clock_offset_s

    def close(self) -> None:
        """Close everything that does not belong to the data plane."""
        self._reactor.close()
        if self._reader is not None:
            self._reader.close()
        self._scoreboard.close()
        for sock in self._received_sockets.values():
            sock.close()

    def _count_clients(self) -> int:
        connections = sum(len(listener.clients) for listener in self._plane.listeners)
        return connections + len(self._plane.tunnels)

    def _take_received_sockets(self) -> dict[str, socket.socket]:
        sockets = self._received_sockets
        self._received_sockets = {}
        return sockets

    def _bind(
        self, listener: ListenerSettings, may_be_absent: bool, shares_port: bool
    ) -> socket.socket:
        """Return the socket that the main process has bound for `listener`; a worker binds none."""
        sock = self._received_sockets.pop(listener.name, None)
        if sock is None:
            raise ListenError(f"the main process passed no socket for {listener.bind}")
        return sock

    def _make_backend(self, pool: PoolName, settings: BackendSettings) -> Backend:
        index = self._indices.get((pool, settings.name))
        if index is None:  # The scoreboard is full, so count this worker's connections alone.
            return Backend(settings)
        occupancy = self._scoreboard.occupancy(
            index, worker=self._setup.number, workers=self._setup.workers
        )
        return Backend(settings, occupancy=occupancy)

    def _identify_backend(self, pool: Pool, unknown: UnknownBackend) -> None:
        """Ask the main process about a backend that a pin names, but this worker does not know."""
        try:
            self._channel.put(
                messages.IdentifyBackend(pool.name, unknown.name, unknown.pin_made_at)
            )
        except WorkerError:
            pool.unknown.end_search(unknown.name, gone_before=None)  # The query has no result.

    async def run(
        self, early_messages: list[messages.Message], *, detach: Callable[[], None]
    ) -> None:
        """Serve until told to end.

        Args:
            early_messages: the messages that have arrived together with `Setup`.
            detach: closes the socket to the main process.

        Raises:
            WorkerError: the main process is gone, or has sent a malformed message.
        """

        async def serve_clients(*, task_status: trio.TaskStatus[None]) -> None:
            await self._plane.run(may_listen=self._may_listen, task_status=task_status)

        async with trio.open_nursery() as nursery:
            self._nursery = self._accept_share.nursery = nursery
            nursery.start_soon(self._reactor.run)
            nursery.start_soon(
                keep_running, "memory upkeep", manage_memory, self._setup.workers + 1
            )
            await nursery.start(serve_clients)
            self._channel.put(messages.Ready())
            nursery.start_soon(keep_running, "reports of workers", self._report_accepting)
            nursery.start_soon(keep_running, "reports of workers", self._report_counters)
            nursery.start_soon(keep_running, "reports of workers", alarms.repeat, self._report_bugs)
            # Handle the main process's messages, one batch after another.
            batch = early_messages
            while True:
                for index, message in enumerate(batch):
                    if isinstance(message, messages.Drain):
                        await self._drain(message.timeout_s, unhandled=batch[index + 1 :])
                        nursery.cancel_scope.cancel()
                        return
                    if isinstance(message, messages.Linger):
                        await self._linger(detach)
                        nursery.cancel_scope.cancel()
                        return
                    await self._handle_or_report_bug(message)
                # Accept clients only once all waiting messages are applied, such as a reload that
                # was sent while this worker was starting.
                if self._is_accept_pending and not self._channel.has_unread:
                    self._may_listen.set()
                    self._is_accept_pending = False
                batch = await self._channel.receive()

    async def _handle_or_report_bug(self, message: messages.Message) -> None:
        """Handle a message. After a bug the worker continues, unless the message is essential."""
        try:
            await self._handle(message)
        except Exception as error:
            if isinstance(error, WorkerError) or isinstance(message, messages.EssentialMessage):
                raise
            report_bug(messages.BUG_LABEL)

    async def _handle(self, message: messages.Message) -> None:
        match message:
            case messages.ClaimResult():
                self._table.on_claim_result(message)
            case messages.BackendStates(serial, backends):
                self._apply_states(backends)
                self._channel.put(messages.Applied(serial))
            case messages.ReportRooms():
                # The next reports list the connections of all rooms again.
                self._plane.tunnels.rooms.start_over()
            case messages.StartAccepting():
                self._is_accept_pending = True
            case messages.Reload():
                await self._reload(message)
            case messages.BackendsFound():
                self._update_backends(message)
            case messages.BackendIdentified(pool, name, gone_before):
                if (known_pool := self._plane.pools.get(pool)) is not None:
                    known_pool.unknown.end_search(name, gone_before=gone_before)
            case messages.Pause(has_control_socket):
                self._pause(_socket_of(*self._channel.take_fds(1)) if has_control_socket else None)
            case messages.Resume(directory, clock_ahead_s):
                self._resume(directory, clock_ahead_s)
            case messages.ReceiveConnections():
                (channel,) = self._take_handover_channels(1)
                self._nursery.start_soon(
                    run_once, "upgrade", handover.receive_connections, self._plane, channel
                )
            case messages.CountLongLived():
                self._nursery.start_soon(self._report_long_lived, self._command_number)
            # The answer to the next command repeats this number.
            case messages.CommandNumber(number):
                self._command_number = number
            case _ if isinstance(message, control.Notice):
                control.apply_notice(self._plane, message)
            case _ if isinstance(message, control.Command):
                socket_count = message.lines if isinstance(message, messages.SendConnections) else 0
                self._nursery.start_soon(
                    self._run_command,
                    self._command_number,
                    message,
                    self._take_handover_channels(socket_count),
                )
            case _:
                raise WorkerError(
                    f"unexpected message from the main process: {type(message).__name__}"
                )

    def _apply_states(self, backends: Iterable[messages.BackendSnapshot]) -> None:
        for state in backends:
            (
                (pool, name),
                healthy,
                admin_state,
                endpoints,
                weight,
                warmth,
                cut_off_ips,
                drained_at,
                asks_for_drain,
                is_pool_maintenance,
                is_terminating,
                pin_count,
            ) = state
            known_pool = self._plane.pools.get(pool)
            backend = known_pool.backends.get(name) if known_pool is not None else None
            if backend is not None:
                apply_endpoint_states(backend, endpoints)
                backend.asks_for_drain = asks_for_drain
                backend.is_terminating = is_terminating
                backend.pin_count = pin_count
                backend.set_healthy(healthy)
                backend.set_admin_state(
                    admin_state, drained_at, is_pool_maintenance=is_pool_maintenance
                )
                backend.override_weight(weight)
                backend.set_warmth(warmth)
                # All connections to these IP addresses of the backend have to be closed.
                self._plane.cut_offs.cut_off(backend, cut_off_ips)

    async def _reload(self, message: messages.Reload) -> None:
        sockets = map(_socket_of, self._channel.take_fds(len(message.listeners)))
        self._received_sockets = dict(zip(message.listeners, sockets, strict=True))
        payload = pickle.loads(message.settings)
        if isinstance(payload, SitesChange):  # Only the Kubernetes routing has changed.
            # With many Kubernetes objects, a full garbage collection would stall the clients.
            keep_pauses_short()
            self._replace_indices(payload.pools, message.places)
            await self._plane.apply(payload.applied_to(self._plane.settings))
        else:
            self._indices = message.places
            await self._plane.apply(with_contents(*payload))
        self._apply_states(message.backends)
        for sock in self._take_received_sockets().values():
            sock.close()  # The data plane has not taken it, because it already has that socket.
        self._channel.put(messages.Applied(message.serial))

    def _replace_indices(self, pools: Collection[PoolName], indices: dict[BackendId, int]) -> None:
        """Replace the scoreboard indices of all backends of `pools` with `indices`."""
        for backend in [backend for backend in self._indices if backend[0] in pools]:
            del self._indices[backend]
        self._indices |= indices

    def _update_backends(self, found: messages.BackendsFound) -> None:
        self._replace_indices({found.pool}, found.places)
        if found.pool in self._plane.pools:
            self._plane.set_backends(found.pool, pickle.loads(found.listed))
            self._apply_states(found.backends)
        self._channel.put(messages.Applied(found.serial))

    async def _report_long_lived(self, command_number: int) -> None:
        counts: dict[str, int] = {}
        with Contained("workers"):
            counts.update(await self._plane.clients.count_long_lived(LONG_REQUEST_S))
        self._channel.put(messages.LongLivedCounts(command_number, counts))

    async def _run_command(
        self, command_number: int, command: control.Command, channels: list[FdChannel]
    ) -> None:
        error_message = "internal error in a worker"  # This stays if the command raises.
        with Contained("workers"):
            error_message = await control.run_command(self._plane, command, channels)
        self._channel.put(messages.Done(command_number, error_message))

    def _take_handover_channels(self, count: int) -> list[FdChannel]:
        return [FdChannel(_socket_of(fd)) for fd in self._channel.take_fds(count)]

    def _pause(self, control_socket: socket.socket | None) -> None:
        self._earlier_process = pause(
            self._plane, control_socket, self._current_counters, self._nursery
        )
        self._channel.put(messages.Done(self._command_number, ""))

    def _current_counters(self) -> WorkerCounters:
        self._counters.proxy = self._plane.stats.counters
        return self._counters

    def _resume(self, directory: str, clock_ahead_s: float) -> None:
        """Continue after a failed upgrade, with the store that the main process has reopened."""
        if self._earlier_process is not None:
            self._earlier_process.cancel()
        if self._reader is not None:
            self._reader.close()
        self._table = self._open_table(directory, clock_ahead_s)
        self._plane.use_table(self._table, self._table_now)
        handover.resume(self._plane)

    async def _report_accepting(self) -> None:
        await self._plane.accepting.wait()
        self._accept_share.publish_client_count()
        self._channel.put(messages.Accepting())

    def _report_bugs(self) -> float:
        """Send new bugs to the main process, and return the time until the next call.

        After the first bug, even empty reports are sent. They show that the worker is alive if that
        bug keeps it from reporting its counters.
        """
        if bugs.total and not self._is_lingering:
            self._channel.put(messages.BugReport(tuple(bugs.take())))
        return HEARTBEAT_S

    async def _report_counters(self) -> None:
        """Send the counters soon after any activity, and otherwise every `HEARTBEAT_S`."""
        last_sent: object = None
        heartbeat_at = 0.0

        def report() -> None:
            nonlocal last_sent, heartbeat_at
            if self._is_lingering:
                return  # The channel to the main process is closed.
            if self._reader is not None:
                # Read the store's journal now, not in the next look-up.
                self._reader.read_journal_ahead()
            self._update_counters_and_send_reports()
            self._table.resend_touches()

            counts = self._counters.pack()
            now = trio.current_time()
            if counts != last_sent or now >= heartbeat_at:
                heartbeat_at = next_tick(now, HEARTBEAT_S)
                self._channel.put(
                    messages.CounterReport(counts, own_lag.latest_s, own_lag.largest_s)
                )

            if counts != last_sent:
                last_sent = counts
                report_soon()
            else:
                # The worker is idle, so sleep until the heartbeat is due, or a socket has an event.
                alarm.set(heartbeat_at)
                self._reactor.on_next_event = report_soon

        def report_soon() -> None:
            alarm.set(min(alarm.at, next_tick(trio.current_time(), REPORT_EVERY_S)))

        # If this task was restarted after a bug, a report of rooms may have been lost.
        self._plane.tunnels.rooms.start_over()
        alarm = Alarm(report)
        report()
        await alarm.run()

    def _update_counters_and_send_reports(self) -> None:
        """Update the counters, and send rate-limit counts, rooms, samples and log events."""
        if self._plane.accepting.is_set() and not self._plane.draining:
            self._accept_share.publish_client_count()
        self._counters.proxy = self._plane.stats.counters
        self._counters.proxy.log_lines_dropped = log_output.dropped()
        self._counters.tunnels = len(self._plane.tunnels)
        self._counters.websockets = self._plane.tunnels.websockets
        self._counters.tunnels_of = self._plane.surplus_closing.counts()
        self._counters.tunnels_at = self._plane.tunnels.counts(self._plane.pools.values())
        self._counters.idle_upstreams = sum(
            backend.idle_count
            for pool in self._plane.pools.values()
            for backend in pool.backends.values()
        )

        for payload in self._plane.rate_limits.drain_reports():
            self._channel.put(messages.Admitted(payload))
        if sightings := self._plane.forwarded_guard.take_sightings():
            self._channel.put(messages.ProxySightings(tuple(sightings)))
        # In an upgrade, the next process gets the reports of rooms.
        if not self._plane.stick_table.is_paused:
            for report in self._plane.tunnels.rooms.take_reports():
                self._channel.put(report)
        for sample in self._plane.samples.take():
            self._channel.put(messages.SampleReport(sample))
        for logged in recent.take():
            self._channel.put(messages.LogReport(logged.level, logged.event, logged.fields))

    async def _drain(self, timeout_s: float, *, unhandled: list[messages.Message]) -> None:
        """Drain the clients; `unhandled` are the messages that came behind `Drain` in its batch."""
        async with trio.open_nursery() as nursery:
            # The requests in progress still need the results of their claims.
            nursery.start_soon(self._handle_messages_during_drain, unhandled)
            await self._plane.drain(timeout_s=timeout_s)
            nursery.cancel_scope.cancel()

    async def _linger(self, detach: Callable[[], None]) -> None:
        """Serve the remaining clients without the main process and its store, until they leave."""
        assert self._earlier_process is not None, "`Pause` comes first"
        self._is_lingering = True
        end_with_parent(False)  # From now on, survive the exit of the main process.
        detach()
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        await self._earlier_process.linger()

    async def _handle_messages_during_drain(self, batch: list[messages.Message]) -> None:
        while True:
            for message in batch:
                if not isinstance(message, messages.Drain):
                    await self._handle_or_report_bug(message)
            batch = await self._channel.receive()


def _socket_of(fd: int) -> socket.socket:
    sock = socket.socket(fileno=fd)
    os.set_blocking(fd, False)
    return sock
