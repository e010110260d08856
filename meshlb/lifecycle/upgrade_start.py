"""Begins an upgrade in the old process: starts the new program while clients are still served."""

import contextlib

import structlog
import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.errors import UpgradeError
from meshlb.lifecycle.stage import Stage
from meshlb.net.containment import run_once
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.node.upgrade.upgrading import (
    RESPONSE_DELAY_S,
    Successor,
    Upgrader,
)
from meshlb.store import LmdbPins

JOURNAL_FLUSH_S_MAX = 60.0
"""How long an upgrade waits for the stick table's journal to be written to its tables on disk.
After that, the upgrade is refused.
"""

FLUSH_POLL_S = 0.002

log = structlog.get_logger()


class UpgradeStart:
    """The steps of an upgrade before the pause, which change nothing if they fail."""

    def __init__(
        self,
        stage: Stage,
        store: LmdbPins,
        serving: Serving,
        reloader: Reloader,
        *,
        upgrader: Upgrader,
        nursery: trio.Nursery,
    ) -> None:
        """Store the dependencies; `nursery` is that of the process."""
        self._stage = stage
        self._store = store
        self._serving = serving
        self._reloader = reloader
        self._upgrader = upgrader
        self._nursery = nursery
        self._reloads_before_upgrade = 0
        """How many reloads had succeeded when the next process was started."""

    @property
    def was_reloaded(self) -> bool:
        """Whether a reload has succeeded since the next process was started."""
        return self._reloader.succeeded > self._reloads_before_upgrade

    async def upgrade(self) -> Successor:
        """Start the new program, which takes over a moment later.

        Raises:
            UpgradeError: the new program cannot take over, and nothing has changed.
        """
        # Write the stick table's journal to its tables now, while clients are still served.
        # `checkpoint_next_slice` returns False once less than a slice is left.
        with trio.move_on_after(JOURNAL_FLUSH_S_MAX) as flush_scope:
            while self._store.checkpoint_next_slice():  # noqa: ASYNC110 - later, clients would wait for it
                await trio.sleep(FLUSH_POLL_S)
        if flush_scope.cancelled_caught or (self._store.degraded and self._store.is_disk_busy()):
            reason = "the disk is too slow to take the latest pins: try again"
            log.error("upgrade failed; this process keeps serving", reason=reason, faults=[])
            raise UpgradeError(reason)

        if self._stage.stop_requested.is_set():
            raise UpgradeError("the node is stopping; start it again once it has stopped")
        if not self._serving.accepting:
            raise UpgradeError(
                "the node is still starting; try again once `meshlb status` shows it as ready"
            )
        await (
            self._stage.takeover_complete.wait()
        )  # The upgrade before this one has to be complete.
        reloads_so_far = self._reloader.succeeded
        successor = await self._upgrader.start(self._reloader.settings)
        self._reloads_before_upgrade = reloads_so_far
        self._nursery.start_soon(self._end_for_successor)
        return successor

    async def upgrade_by_signal(self) -> None:
        """Upgrade on SIGUSR2; if that fails, the log has the reason."""
        with contextlib.suppress(UpgradeError):
            await self.upgrade()

    async def replace_if_restored(self, memory_restored: trio.Event) -> None:
        """Continue in a new process if this one was restored from a snapshot of a machine's memory.

        This process would reuse sequence numbers of datagrams and broadcasts, which peers refuse.
        """
        await memory_restored.wait()
        await self._stage.serving_started.wait()
        with contextlib.suppress(UpgradeError):
            await self.upgrade()

    async def _end_for_successor(self) -> None:
        """Make the node pause, once the response to the upgrade request has had time to be sent."""
        await trio.sleep(RESPONSE_DELAY_S)
        self._stage.should_end.set()

    async def prepare(self, addresses: FloatingAddresses) -> Successor | None:
        """Wait until no floating address is moving, and return the new process of the upgrade.

        Return None if this node stops instead. A stop calls off the upgrade, because the rest of a
        drain and the stop of the new process could each take a whole `shutdown_timeout`.
        """
        successor = self._upgrader.successor
        if self._stage.stop_requested.is_set() or successor is None:
            return None
        is_prepared = False
        async with trio.open_nursery() as nursery:

            async def cancel_at_stop() -> None:
                await self._stage.stop_requested.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(run_once, "upgrades", cancel_at_stop)
            await addresses.prepare_upgrade()
            is_prepared = True
            nursery.cancel_scope.cancel()
        if is_prepared:
            return successor
        await successor.give_up()
        self._upgrader.record_failure("the node was told to stop")
        return None
