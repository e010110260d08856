"""The main process's side of one worker: its messages, counters and liveness.

The supervisor has one slot for each worker, which keeps its number when the worker is replaced. A
worker is killed if it sends a malformed message, or none for too long.
"""

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import structlog
import trio

from meshlb.core.affinity.pins.table import StickTable
from meshlb.counters import WorkerCounters
from meshlb.errors import WorkerError, WorkerGoneError
from meshlb.files.disk_waits import waits_for_disk
from meshlb.logs.bugs import bugs, report_bug
from meshlb.logs.recent_events import recent
from meshlb.net.loop_lag import LoopLag
from meshlb.tunnel.room_register import RoomBackend, RoomReport
from meshlb.workers import messages
from meshlb.workers.channel import Channel
from meshlb.workers.table import UNSENT_BYTES_MAX
from meshlb.workers.table_server import TableServer
from meshlb.workers.worker_process import WorkerProcess

MESSAGES_PER_TIME_SLICE_MAX: Final = 64
"""How many messages are handled before other tasks get to run: some milliseconds of work."""

TICK_S: Final = 1.0
"""The time between two checks whether a worker has sent a message."""

USUAL_SILENT_TICKS: Final = 2
"""The ticks that may pass without a message from a healthy worker. Any longer silence counts as lag
of its event loop, because a stalled worker cannot report its lag itself."""

SILENT_TICKS_MAX: Final = 10
"""The number of ticks without a message after which a worker is considered stuck, and is killed."""

DISK_TICKS_MAX: Final = 300
"""The most ticks of one silence that are not counted because the worker waits for a stalled disk.
"""

log = structlog.get_logger()


class WorkerSlot:
    """A numbered slot, and its present worker.

    Attributes:
        number: the number of the slot, from 1.
        pid: the process id of the worker; None while there is no worker.
        channel: the connection to the worker; None while there is no worker.
        table_server: handles the worker's requests for the stick table.
        is_ready: whether the worker is set up.
        is_accepting: whether the worker accepts clients.
        applied_serial: the serial number of the latest update that the worker has applied; -1
            before any.
        counters: the counters of the worker.
        lag: the lag of the worker's event loop; its maximum includes the slot's former workers.
        restarts: the number of workers that have ended in this slot.
        command_error: the error of the worker's last command; empty if it succeeded.
        long_lived_clients: the worker's last count of tunnels and long requests, by local address.
        command_done: set once the worker has answered the current command, or has ended.
        command_lock: held from sending a command until its answer, so that commands do not overlap.
        start_attempted: set once the slot's first worker is ready or has ended.
        retired: set once the slot is empty and will not be filled again.
    """

    def __init__(
        self, number: int, *, on_message: Callable[[WorkerSlot, messages.SupervisorMessage], None]
    ) -> None:
        """Start without a worker; `on_message` gets the messages that the supervisor handles."""
        self.number = number
        self._on_message = on_message
        self.pid: int | None = None
        self.channel: Channel | None = None
        self.table_server: TableServer | None = None
        self.is_ready = self.is_accepting = False
        self.applied_serial = -1
        self.counters = WorkerCounters()
        self._packed_counters: object = None
        """The counters as the worker sent them last, so that an equal report is not unpacked again.
        """
        self.lag = LoopLag()
        self.restarts = 0
        self._silent_ticks = self._disk_wait_ticks = 0
        self._command_number = 0
        self.command_error = ""
        self.long_lived_clients: dict[str, int] = {}
        self.command_done = trio.Event()
        self.command_lock = trio.Lock()
        self.start_attempted = trio.Event()
        self.retired = trio.Event()
        self._process: WorkerProcess | None = None

    async def run(
        self,
        process: WorkerProcess,
        *,
        setup: tuple[messages.Setup, list[int]],
        initial_messages: list[messages.Message],
        table: StickTable,
        now: Callable[[], float],
    ) -> None:
        """Talk to the worker in `process` until it ends; kill it after a malformed message.

        Args:
            process: a worker that was not set up yet.
            setup: the first message, with its descriptors.
            initial_messages: the messages after that.
            table: the stick table that handles the worker's claims (requests for new entries).
            now: reads the stick table's clock.
        """
        channel = Channel(process.sock)
        table_server = self.table_server = TableServer(
            table, now, partial(self._send_claim_result, channel)
        )
        self._process = process
        self.pid = process.pid
        self.channel = channel
        self._silent_ticks = self._disk_wait_ticks = 0
        try:
            channel.put(*setup)
            for message in initial_messages:
                channel.put(message)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(channel.send_all)
                while True:
                    for count, message in enumerate(await channel.receive(), 1):
                        self._receive(message, table_server)
                        if count % MESSAGES_PER_TIME_SLICE_MAX == 0:
                            await trio.lowlevel.checkpoint()
        except* WorkerGoneError:
            # The worker has closed its socket; the supervisor finds out why. If a send has noticed
            # that first, the report of the bug that ended the worker is still unread.
            with contextlib.suppress(WorkerError):
                for message in channel.receive_remaining():
                    if isinstance(message, messages.BugReport):
                        self._receive(message, table_server)
        except* WorkerError as group:
            log.error(
                "worker sent a malformed message; killing it",
                worker=self.number,
                reason=str(group.exceptions),
            )
            process.kill()
        finally:
            table_server.close()
            channel.close()
            self.channel = self.table_server = None
            self.start_attempted.set()
            self.command_done.set()

    def _receive(self, message: messages.Message, table_server: TableServer) -> None:
        """Handle a message of the worker.

        Raises:
            WorkerError: the message is malformed.
        """
        self._silent_ticks = self._disk_wait_ticks = 0
        try:
            self._handle(message, table_server)
        except Exception as error:
            # Without an essential message, the two processes would disagree, as on who accepts
            # clients.
            if isinstance(error, WorkerError) or isinstance(message, messages.EssentialMessage):
                raise
            report_bug(messages.BUG_LABEL)
            if isinstance(message, messages.Claim):  # A client is waiting for the result.
                self.send(messages.ClaimResult(message.token, None, "internal error"))

    def _handle(self, message: messages.Message, table_server: TableServer) -> None:
        match message:
            case messages.Claim() | messages.CreateUnclaimed() | messages.Touch():
                table_server.handle(message)
            case messages.CounterReport(counts, lag_s, largest_lag_s):
                self.lag.note(largest_lag_s)
                self.lag.note(lag_s)  # This comes second, so that it stays as the latest lag.
                if counts != self._packed_counters:
                    self.counters = WorkerCounters.unpack(counts)
                    self._packed_counters = counts
            case messages.LogReport(level, event, fields):
                recent.add(level, event, fields)
            case messages.BugReport():
                for bug in message.bugs:
                    bugs.add(bug._replace(last_at=time.monotonic()))
            case messages.Applied(serial):
                self.applied_serial = serial
            case messages.Done() | messages.LongLivedCounts():
                self._on_command_answer(message)
            case messages.Ready():
                self.is_ready = True
                self.start_attempted.set()
            case messages.Accepting():
                self.is_accepting = True
                self._on_message(self, message)
            case _ if isinstance(message, messages.SupervisorMessage):
                self._on_message(self, message)
            case _:
                raise WorkerError(f"unexpected message from a worker: {type(message).__name__}")

    def _on_command_answer(self, answer: messages.Done | messages.LongLivedCounts) -> None:
        if answer.number != self._command_number:
            return  # It is a late answer to an earlier command.
        if isinstance(answer, messages.Done):
            self.command_error = answer.fault
        else:
            self.long_lived_clients = answer.counts
        self.command_done.set()

    def send_command(self, command: messages.Message, fds: Sequence[int]) -> None:
        """Send a command whose answer sets `command_done`; ignore answers to earlier commands."""
        self.command_error = ""
        self.command_done = trio.Event()
        self._command_number += 1
        self.send(messages.CommandNumber(self._command_number))
        self.send(command, fds)

    def send(self, message: messages.Message, fds: Sequence[int] = ()) -> None:
        """Send a message to the worker, if there is one; kill a worker that does not read."""
        if self.channel is not None:
            try:
                self.channel.put(message, fds)
            except WorkerError as error:
                log.error(
                    "worker is not reading its messages; killing it",
                    worker=self.number,
                    reason=str(error),
                )
                self.kill()

    def close_rooms(self, room_backends: Sequence[RoomBackend]) -> None:
        """Make the worker close the connections of these rooms (shared sessions) to these backends.

        Nothing is sent if the worker is behind with reading its messages.
        """
        if self.channel is not None and self.channel.outbox_bytes < UNSENT_BYTES_MAX:
            self.send(messages.CloseRooms(tuple(room_backends)))

    def _send_claim_result(self, channel: Channel, answer: messages.ClaimResult) -> None:
        # A worker that does not read is killed by the next `send`.
        with contextlib.suppress(WorkerError):
            channel.put(answer)

    def on_worker_ended(self) -> None:
        """Reset the slot, because its worker has ended."""
        self.pid = self._process = None
        self.is_ready = self.is_accepting = False
        self.applied_serial = -1
        self.counters = WorkerCounters()
        self._packed_counters = None
        self.lag.note(0.0)
        self.restarts += 1
        # An empty first report voids all that the worker has reported about its rooms.
        self._on_message(self, RoomReport(is_first=True, rows=()))

    def detach_table(self) -> None:
        """Ignore the worker's requests for the stick table from now on."""
        if self.table_server is not None:
            self.table_server.close()

    def check_heartbeat(self) -> None:
        """Count a tick of silence, and kill the worker if it seems stuck.

        Every message resets the count, and a ready worker sends at least one every second.
        """
        self._silent_ticks += 1
        if self.is_ready and self._silent_ticks > USUAL_SILENT_TICKS:
            self.lag.note((self._silent_ticks - USUAL_SILENT_TICKS) * TICK_S)
            if self.pid and self._disk_wait_ticks < DISK_TICKS_MAX and waits_for_disk(self.pid):
                self._disk_wait_ticks += 1
        if self.is_ready and self._silent_ticks - self._disk_wait_ticks > SILENT_TICKS_MAX:
            log.error("worker is stuck; killing it", worker=self.number, pid=self.pid)
            self.kill()

    def release(self) -> None:
        """Let the worker, if there is one, keep running after its socket has closed."""
        if self._process is not None:
            self._process.is_released = True

    def kill(self) -> None:
        """Kill the worker, if there is one."""
        if self._process is not None:
            self._process.kill()
