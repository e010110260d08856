"""Brings blocks to every member, keeps them on disk, and ends them when they expire.

They spread like overrides: a new order is sent to all members, each member that did not know it
forwards it, and each new stream starts with the whole table. `core.access.blocks` decides which
order wins.

Spec: protocol/spec/replication.md, "Blocks"; protocol/spec/broadcast.md, B180.
"""

import math
import time
from collections.abc import Callable, Collection, Sequence
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.cluster.backends.override_gossip import DISK_WAIT_S
from meshlb.cluster.mesh import Mesh, wall_ms
from meshlb.cluster.transport.broadcasts import TIMEOUT_S, Receipt, merge_receipts
from meshlb.core.access.blocks import BlockEntry, BlockOrder, BlockTable
from meshlb.errors import StoreError
from meshlb.model import NodeName
from meshlb.net.alarms import Alarm
from meshlb.store.files import ClusterFile
from meshlb.wire.paging import paginate
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec, Topic
from meshlb.wire.versions import Feature

BLOCKS_TOPIC: Final = Topic("blocks", tuple[BlockOrder, ...], in_lockdown=True)
"""The topic of orders, which pass even while stolen secrets are being replaced."""

BATCH_MAX: Final = 400
"""The most addresses of a command that a node handles before it serves clients again."""

SAVE_AGAIN_S: Final = 10.0
"""How long after a failed write of the table the node tries again."""

_log = structlog.get_logger("meshlb.cluster")


class SavedBlocks(NamedTuple):
    """The table on disk. The wall clock says for how long the node was stopped."""

    wall_s: float
    now: float
    """The time of saving, on the clock of the `entries`."""
    entries: tuple[BlockEntry, ...]


def blocks_file(data_dir: Path | None, label: ClusterLabel) -> ClusterFile[SavedBlocks]:
    """Return the file for the blocks in `data_dir`."""
    codec = PayloadCodec(SavedBlocks)
    remedy = "block the addresses again, unless other nodes send their blocks"
    return ClusterFile(
        data_dir, "blocks", label, pack=codec.pack, unpack=codec.unpack, remedy=remedy
    )


class ClusterBlocks:
    """This node's table of blocks, and its exchange with the other members.

    Attributes:
        table: the blocks and their tombstones; only this class changes it.
    """

    def __init__(
        self,
        mesh: Mesh,
        file: ClusterFile[SavedBlocks],
        enforce: Callable[[Collection[str], Collection[str]], None],
    ) -> None:
        """Load the saved blocks, and listen to the other members.

        Args:
            enforce: called with the networks that become blocked, and with those that cease to be.
                It is not called for the saved blocks.
        """
        self._mesh = mesh
        self._file = file
        self._enforce = enforce
        self._is_saved = True
        self._expiry = Alarm(self._expire)
        self.table = BlockTable(mesh.name)
        try:
            self._load()
        except (StoreError, ValueError, OverflowError) as error:
            # Blocks end anyway, so their loss is no reason to keep all other clients waiting.
            _log.error("cannot read the saved blocks; starting without them", reason=str(error))
        # An order is acknowledged only once it is on disk.
        mesh.broadcasts.handle(BLOCKS_TOPIC, self._receive, defer_ack=mesh.disk.call_when_done)
        mesh.best_effort.watch(opened=self._send_all)

    def _load(self) -> None:
        if (saved := self._file.load()) is not None:
            now = saved.now + max(0.0, time.time() - saved.wall_s)
            orders = [entry.as_order(now) for entry in saved.entries if entry.kept_until > now]
            self.table.merge(orders, trio.current_time())
            self.table.take_changes()

    def cannot_enforce(self) -> list[NodeName]:
        """Return the members that serve clients with a release that has no blocks."""
        return self._mesh.members_lacking(Feature.BLOCKS, or_dead=True)

    async def order(self, networks: Sequence[str], *, for_s: float) -> Receipt:
        """Block networks at all nodes, or lift their blocks if `for_s` is 0.

        Return which members have acknowledged that; those without the feature are left out.

        Raises:
            BlockLimitError: there would be too many blocks; nothing has changed.
        """
        mesh = self._mesh
        began_at = trio.current_time()
        if for_s:
            self.table.check_room_for(networks)
        receipts: list[Receipt] = []

        async def broadcast(page: tuple[BlockOrder, ...]) -> None:
            receipts.append(await self._broadcast(page))

        async with trio.open_nursery() as nursery:
            for batch in batched(networks, BATCH_MAX, strict=False):
                now = trio.current_time()
                orders = self.table.make(batch, for_s=for_s, now=now, wall_ms=wall_ms())
                self._apply_changes()
                self._save()
                for page in paginate(orders):
                    nursery.start_soon(broadcast, page)
                await trio.lowlevel.checkpoint()
        if not await mesh.disk.wait(spent_s=trio.current_time() - began_at):
            receipts.append(Receipt((), (mesh.name,), ()))
        return merge_receipts(receipts)

    async def _broadcast(self, orders: tuple[BlockOrder, ...]) -> Receipt:
        capable = {
            member.name
            for member in self._mesh.members()[1:]
            if member.is_live and Feature.BLOCKS in member.versions.features
        }
        receipt = await self._mesh.broadcasts.broadcast(
            BLOCKS_TOPIC,
            orders,
            timeout_s=TIMEOUT_S if capable else 0.0,
            may_skip=capable.isdisjoint,
            extra_s=lambda silent: 0.0 if capable.isdisjoint(silent) else DISK_WAIT_S,
        )
        waiting_for = tuple(name for name in receipt.waiting_for if name in capable)
        return Receipt(receipt.acknowledged, waiting_for, receipt.gone)

    def _send_all(self, peer: NodeName) -> None:
        if orders := self.table.orders(trio.current_time()):
            self._mesh.best_effort.post(BLOCKS_TOPIC, *paginate(orders), to=peer)

    def _receive(self, sender: NodeName, orders: tuple[BlockOrder, ...]) -> None:
        if news := self.table.merge(orders, trio.current_time()):
            self._apply_changes()
            self._save()
            # The sender gets them too: an answer to an outdated order may be among them.
            self._mesh.best_effort.post(BLOCKS_TOPIC, *paginate(news))

    def _apply_changes(self) -> None:
        added, removed = self.table.take_changes()
        if added or removed:
            self._enforce(added, removed)
        # Blocks end at whole seconds, so that many of them share one scan of the table.
        due_at = max(self.table.due_at, trio.current_time())
        self._expiry.set(due_at if math.isinf(due_at) else math.ceil(due_at))

    def _expire(self) -> None:
        self.table.expire(trio.current_time())
        self._apply_changes()
        if not self._is_saved:
            self._save()

    def _save(self) -> None:
        """Queue a write of the table; an error is only logged."""
        saved = SavedBlocks(time.time(), trio.current_time(), tuple(self.table.entries()))
        message = "cannot save the blocks; retrying, as this node would lose them if it stopped"

        def on_written(is_saved: bool) -> None:
            self._is_saved = is_saved
            if not is_saved:
                self._expiry.set(min(self._expiry.at, trio.current_time() + SAVE_AGAIN_S))

        self._mesh.disk.submit(
            "blocks", lambda: self._file.try_to_save(saved, _log.error, message), on_written
        )

    async def run(self) -> None:
        """End each block when it expires, until cancelled."""
        self._expire()
        await self._expiry.run()
