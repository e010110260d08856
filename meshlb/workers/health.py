"""Keeps the workers' backend states in step with the main process, which alone runs health checks.

Suppose a worker cannot connect to web1. Its `FailureReporter` tells the main process, which probes
web1 and marks it down. The main process's `HealthFeed` then sends that state to all workers. Each
update has a serial number that workers acknowledge, so the main process can wait until all have
applied it.

`command_workers` sends a command to all workers, and kills any that does not carry it out in time.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Final

import structlog
import trio

from meshlb.errors import WorkerError
from meshlb.model import PoolName
from meshlb.net import own_time
from meshlb.net.containment import Contained
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend, Endpoint, endpoint_states
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools
from meshlb.workers.messages import (
    BUG_LABEL,
    BackendSnapshot,
    BackendStates,
    ConnectFailed,
    Message,
)
from meshlb.workers.worker_slot import WorkerSlot

ACK_WAIT_S_MAX: Final = 5.0
"""How long to wait until all workers have applied new states. A worker that is starved of CPU time
needs a while, and a stuck worker is killed soon after this time anyway.
"""

ACK_POLL_S: Final = 0.002


class HealthFeed:
    """Sends the states of the backends to the workers of one supervisor.

    Several methods take the names of the pools to which they apply; None stands for all pools.
    """

    def __init__(self, slots: Sequence[WorkerSlot]) -> None:
        """Feed the workers in `slots`. A worker that starts later first gets a full snapshot."""
        self._slots = slots
        self._plane: DataPlane | None = None
        self._sent_states: dict[PoolName, set[BackendSnapshot]] = {}
        """The states that the workers were sent last, by pool."""
        self._changed_pools: set[PoolName] = set()
        self._serial = 0
        """The serial number of the latest update."""
        self._awaited_serial = 0
        """The highest serial number that `wait_for_acks` has waited for."""
        self._has_changes = trio.Event()

    def use_plane(self, plane: DataPlane) -> None:
        """Use the states of the backends of `plane`, the main process's data plane."""
        self._plane = plane

    def on_backend_changed(self, pool: PoolName) -> None:
        """Note that the state of a backend of `pool` has changed."""
        self._changed_pools.add(pool)
        self._has_changes.set()

    def snapshot(self) -> BackendStates:
        """Return the states of all backends."""
        return BackendStates(self._serial, tuple(self._current_states(None)))

    def full_update(self, pool_names: ChangedPools = None) -> BackendStates:
        """Return all states of these pools under a new serial number; the caller sends them."""
        self._serial += 1
        self._take_sent(pool_names)
        return BackendStates(self._serial, self._record_as_sent(pool_names))

    async def run(self) -> None:
        """Send changed states to the workers, until cancelled."""
        while True:
            await self._has_changes.wait()
            self._has_changes = trio.Event()
            self._send_changes(())  # Only the pools in `_changed_pools`.

    def request_acks(self) -> None:
        """Send an empty update, which the workers acknowledge like any other.

        Messages are handled in order, so `wait_for_acks` then also waits for all messages that were
        sent before this update.
        """
        self._serial += 1
        for slot in self._slots:
            slot.send(BackendStates(self._serial, ()))

    async def wait_for_acks(self, pool_names: ChangedPools = None) -> list[WorkerSlot]:
        """Wait until every worker has applied the present states, or for `ACK_WAIT_S_MAX`.

        Returns:
            The workers that have not applied them in that time.
        """
        with Contained(BUG_LABEL) as sending:
            self._send_changes(pool_names)
        if sending.has_failed:
            self._serial += 1  # Wait for the supervisor to send the states again.
        serial = self._serial
        try:
            # This time-out does not count the time in which this process itself is stalled.
            with own_time.move_on_after(ACK_WAIT_S_MAX):
                while self._lagging_workers(serial):  # noqa: ASYNC110 - many workers answer, one by one
                    await trio.sleep(ACK_POLL_S)
        finally:
            self._awaited_serial = max(self._awaited_serial, serial)
        return self._lagging_workers(serial)

    def overdue_workers(self) -> list[int]:
        """Return the numbers of the workers that still lack an update that was waited for."""
        return [slot.number for slot in self._lagging_workers(self._awaited_serial)]

    def _lagging_workers(self, serial: int) -> list[WorkerSlot]:
        """Return the ready workers that have not acknowledged the update numbered `serial`."""
        return [slot for slot in self._slots if slot.is_ready and slot.applied_serial < serial]

    def _current_states(self, pool_names: ChangedPools) -> Iterator[BackendSnapshot]:
        assert self._plane is not None
        for pool in select_changed_pools(self._plane.pools, pool_names):
            for backend in pool.backends.values():
                backend_id = (pool.name, backend.name)
                endpoints = endpoint_states(backend)
                yield BackendSnapshot(
                    backend_id,
                    backend.healthy,
                    backend.admin_state,
                    endpoints,
                    backend.weight_override,
                    backend.warmth,
                    backend.cut_off_ips,
                    backend.drained_at,
                    backend.asks_for_drain,
                    backend.is_pool_maintenance,
                    backend.is_terminating,
                    backend.pin_count,
                )

    def _take_sent(self, pool_names: ChangedPools) -> set[BackendSnapshot]:
        """Forget and return the states that the workers have of these pools."""
        names = list(self._sent_states) if pool_names is None else pool_names
        return {state for name in names for state in self._sent_states.pop(name, ())}

    def _record_as_sent(self, pool_names: ChangedPools) -> tuple[BackendSnapshot, ...]:
        """Return the present states of these pools, which the workers are about to get."""
        states = tuple(self._current_states(pool_names))
        for state in states:
            # An id is (pool, backend name).
            self._sent_states.setdefault(state.id[0], set()).add(state)
        return states

    def _send_changes(self, pool_names: ChangedPools) -> None:
        """Send the states that have changed in these pools, and in the `_changed_pools`."""
        pool_names = None if pool_names is None else self._changed_pools.union(pool_names)
        self._changed_pools = set()
        sent = self._take_sent(pool_names)
        changed = tuple(state for state in self._record_as_sent(pool_names) if state not in sent)
        if changed:
            self._serial += 1
            for slot in self._slots:
                slot.send(BackendStates(self._serial, changed))


REPORT_EVERY_S: Final = 0.1
"""The minimum time between two reports about one backend, however many connections fail."""


class FailureReporter:
    """A worker's `HealthSource`: it reports failures to the main process, which probes."""

    def __init__(self, pools: Iterable[Pool], send: Callable[[Message], None]) -> None:
        """Watch the backends of `pools`; `send` sends a message to the main process."""
        self._send = send
        self._pool_of: dict[Backend, PoolName] = {}
        self._reported_at: dict[Backend, float] = {}
        self.follow(pools)

    async def run(self) -> None:
        """Do nothing, as the main process runs the health checks."""
        await trio.sleep_forever()

    async def wait_first_round(self) -> None:
        """Return at once: the main process accepts no clients before all backends are checked."""
        await trio.lowlevel.checkpoint()

    def report_failure(self, backend: Backend) -> None:
        """Report a failure to the main process, which checks the backend at once, or pauses it."""
        now = trio.current_time()
        # `backend` may be one address of a host name; `configured_backend` is the backend as a
        # whole.
        pool = self._pool_of.get(backend.configured_backend)
        was_just_reported = now < self._reported_at.get(backend, -math.inf) + REPORT_EVERY_S
        # A failure that reaches the threshold of the passive health check is reported, however
        # recent the last report is.
        if pool is None or (was_just_reported and not backend.is_at_failure_threshold):
            return
        self._reported_at[backend] = now
        try:
            ip = backend.ip if isinstance(backend, Endpoint) else ""
            self._send(ConnectFailed(pool, backend.name, ip, backend.failures))
        except WorkerError:
            return  # The main process checks the backend anyway, a little later.

    async def probe_new(self, pools: Iterable[Pool]) -> None:
        """Do nothing, as the states of new backends come with the settings."""
        await trio.lowlevel.checkpoint()

    def follow(self, pools: Iterable[Pool], among: ChangedPools = None) -> None:
        """Watch the backends of `pools` in place of those of the pools `among` (None: all)."""
        for backend in [
            b for b, pool_name in self._pool_of.items() if among is None or pool_name in among
        ]:
            del self._pool_of[backend]
        self._pool_of |= {b: pool.name for pool in pools for b in pool.backends.values()}
        # Forget the reports about backends that are gone.
        self._reported_at = {
            b: reported_at
            for b, reported_at in self._reported_at.items()
            if b.configured_backend in self._pool_of
        }


ANSWER_GRACE_S: Final = 2.0
"""How long a worker may take to answer, in addition to the time for the command itself. After that
it is killed."""

log = structlog.get_logger()


async def command_workers(
    commands: Mapping[WorkerSlot, tuple[Message, Sequence[int]]], *, timeout_s: float
) -> list[str]:
    """Send each worker its command, and wait until it has answered or ended.

    A worker that takes too long is killed.

    Args:
        commands: the command for each slot, with its descriptors; empty slots are skipped.
        timeout_s: how long the command may take.

    Returns:
        The errors that workers have reported.
    """
    async with AsyncExitStack() as locks:
        for slot in commands:
            await locks.enter_async_context(slot.command_lock)
        occupied_slots = [slot for slot in commands if slot.channel is not None]
        for slot in occupied_slots:
            slot.send_command(*commands[slot])
        with own_time.move_on_after(timeout_s + ANSWER_GRACE_S):
            for slot in occupied_slots:
                await slot.command_done.wait()
        for slot in occupied_slots:
            if not slot.command_done.is_set():
                log.error("worker is stuck; killing it", worker=slot.number, pid=slot.pid)
                slot.kill()
        return [slot.command_error for slot in occupied_slots if slot.command_error]
