"""Passes the clients of all data planes of a node to the next process in an upgrade.

The methods are called in this order:

    the old process    `pause`, `detach_table`, `send_connections`, and then `linger`
    if that fails      `attach_table` and `resume`
    the new process    `receive_connections`

An old process lingers to serve the connections that could not move. From then on it is one of the
node's "earlier processes"; see `earlier_processes`. A data plane is the part of a process that
proxies traffic.
"""

import gc
from collections.abc import Callable, Sequence
from socket import socket

import trio

from meshlb.core.affinity.pins.table import StickTable
from meshlb.counters import WorkerCounters, total
from meshlb.net.fd_passing import FdChannel
from meshlb.node.data_planes import DataPlanes
from meshlb.node.sessions.rooms import Rooms
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.proxy.upgrade import handover
from meshlb.store import LmdbPins
from meshlb.workers.control import run_command
from meshlb.workers.messages import SendConnections
from meshlb.workers.upgrade.earlier_process import EarlierProcess, pause


class ServingHandover:
    """The steps of an upgrade in this process and its workers.

    Attributes:
        is_paused: whether new work is held back because another process is about to take over.
        nursery: the nursery of `Serving.run`, once that runs.
    """

    def __init__(
        self,
        planes: DataPlanes,
        earlier: EarlierProcesses,
        rooms: Rooms,
        *,
        on_linger: Callable[[], None],
    ) -> None:
        """Store the dependencies; `on_linger` is called if this process stays for its clients."""
        self._own_plane = planes.own
        self._workers = planes.workers
        self._earlier_processes = earlier
        self._rooms = rooms
        self._on_linger = on_linger
        self.is_paused = False
        self.nursery: trio.Nursery | None = None
        self._as_earlier_process: EarlierProcess | None = None
        """This process in the role of an earlier process, from `pause` until `resume`."""
        self._next_table: tuple[StickTable, Callable[[], float]] | None = None
        """The stick table and its clock, from `attach_table` until `resume`."""

    async def pause(self, sockets: Sequence[socket]) -> None:
        """Stop accepting clients; the stick table and its store are not used once this returns.

        Args:
            sockets: the control channels to the next process: the first for this process, then one
                for each worker. Empty if the next release has no `control_channel`.
        """
        assert self.nursery is not None
        ended_worker_counters = self._workers.ended_counters()
        self.is_paused = True

        def counters() -> WorkerCounters:
            """Return the counters that this process passes on; running workers report their own."""
            return total(
                [
                    WorkerCounters(self._own_plane.stats.counters),
                    ended_worker_counters,
                    self._earlier_processes.reported_counters(),
                ]
            )

        own_socket = sockets[0] if sockets else None
        self._as_earlier_process = pause(self._own_plane, own_socket, counters, self.nursery)
        await self._workers.pause(sockets[1:])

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
            if self._as_earlier_process is not None:
                self._as_earlier_process.cancel()
            self._own_plane.use_table(*self._next_table)
            self.is_paused = False
            self._as_earlier_process = None
            self._next_table = None
            handover.resume(self._own_plane)
            self._workers.resume()
            # Rooms are not compared with the stick table during a pause, so catch up on that.
            self._rooms.review_all()

    async def send_connections(self, sockets: Sequence[socket], *, timeout_s: float) -> list[str]:
        """Hand over all connections after `pause`, and return the errors.

        Args:
            sockets: lead to the processes that receive the connections; at least as many as this
                node has processes that accept clients.
            timeout_s: how long requests in progress may take to end.
        """
        if self._workers.worker_count:
            return await self._workers.send_connections(sockets, timeout_s=timeout_s)
        channels = [FdChannel(sock) for sock in sockets]
        error = await run_command(
            self._own_plane, SendConnections(len(sockets), timeout_s), channels
        )
        return [error] if error else []

    async def linger(self) -> EarlierProcess | None:
        """Keep the old processes for connections that could not move, after `pause` with sockets.

        Returns:
            This process as an `EarlierProcess`, whose `linger` the caller has to await; None if
            workers have the clients.
        """
        assert self._as_earlier_process is not None
        await self._earlier_processes.release()
        if self._workers.worker_count:
            await self._workers.release()
            await self._as_earlier_process.linger()
            return None

        self._on_linger()
        self._workers.forget_table()
        self._rooms.watch_store(None)
        # Let the garbage collector free the parts that are no longer needed. Workers do not do
        # this, because there a collection would copy the memory pages that they share.
        gc.unfreeze()
        return self._as_earlier_process

    async def receive_connections(self, number: int, sock: socket) -> None:
        """Take over the connections that arrive on `sock`; its `number` selects the worker."""
        if self._workers.worker_count:
            self._workers.receive_connections(number, sock)
        else:
            await handover.receive_connections(self._own_plane, FdChannel(sock))
