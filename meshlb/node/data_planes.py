"""Sends a message to all data planes of a node: that of this process, and those of its workers.

A data plane is the part of a process that proxies traffic. A `Notice` has no reply, whereas the
completion of a `Command` is awaited; see `workers.control`.
"""

from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.workers.control import Command, Notice, apply_notice, run_command
from meshlb.workers.supervisor import Supervisor


class DataPlanes:
    """The data planes of a node, except those of old processes that remain after an upgrade.

    Attributes:
        own: the data plane of this process.
        workers: the worker processes, each with a data plane; there may be none.
    """

    def __init__(self, own: DataPlane, workers: Supervisor) -> None:
        self.own = own
        self.workers = workers

    def notify(self, notice: Notice) -> None:
        """Apply a notice in all processes."""
        apply_notice(self.own, notice)
        self.workers.send(notice)

    async def carry_out(self, command: Command, *, timeout_s: float) -> list[str]:
        """Carry out a command in all processes, wait for them, and return the errors."""
        own_error = await run_command(self.own, command)
        worker_errors = await self.workers.run_command(command, timeout_s=timeout_s)
        return [own_error, *worker_errors] if own_error else worker_errors
