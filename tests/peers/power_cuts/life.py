"""The life of a node on a recorded disk, and its start after a power cut.

The node is alone, so no peer can hide a loss. Only in the last phase does a second one join and
copy its data. That one is on the same disk, and loses power at the same moment.
"""

import asyncio
import math
import os
import signal
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

from meshlb.files.memory_files import SHARED_MEMORY
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import end_successors, wait_until
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody
from tests.peers.harness.upgrades import is_there, upgraded
from tests.peers.power_cuts.clients import ValueWriter, Visitors

PHASES = "start", "traffic", "crash", "upgrade", "stop", "copy"
VISITORS = 16
PAUSE_S = 0.01


class RecordedPair:
    """Two nodes whose data directories are in `folder/disk`, and their clients."""

    def __init__(self, folder: Path, backends: Sequence[Backend], flush: str, seed: str) -> None:
        plan = Plan(
            backends=backends,
            sticky=[HEADER.replace("}", ', ttl = "1d" }')],
            secret=new_secret(),
            redis_port=free_port(),
            on_unusable_store="stop",
            own=dict.fromkeys(("lb-1", "lb-2"), f'flush = "{flush}"'),
        )
        self._mesh = Mesh(folder, plan, size=2)
        self._first, self._second = self._mesh.nodes
        self._first.write_config(plan, [])
        for node in self._mesh.nodes:
            replace_in_file(node, (str(node.folder / "state"), str(folder / "disk" / node.name)))
        self.visitors, self.writer = Visitors(plan.secret), ValueWriter(Random(seed))
        self._began_at: dict[str, float] = {}
        self.stopped_at = math.inf
        """The end of the orderly stop, after which nothing older may be lost."""

    def phase_at(self, at: float) -> str | None:
        begun = [phase for phase, began_at in self._began_at.items() if began_at <= at]
        return begun[-1] if begun else None

    def live(self, pins: int) -> None:
        """Go through all phases, with so many new pins in the phase `traffic`."""
        try:
            asyncio.run(self._live(self._first, pins))
        finally:
            self._begin("off")
            self._switch_off()

    def _begin(self, phase: str) -> None:
        self._began_at[phase] = time.monotonic()

    async def _live(self, node: Node, pins: int) -> None:
        self._begin("start")
        self._mesh.start_again([node])
        self._begin("traffic")
        await self._crowd(pins)
        self._begin("crash")
        node.kill()
        self._mesh.start_again([node])
        await self._crowd(pins // 20)
        self._begin("upgrade")
        await self._with_clients(upgraded(node))
        await self._crowd(pins // 20)
        pid = node.status()["pid"]
        self._begin("stop")
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not is_there(pid), "the node has stopped")
        self.stopped_at = time.monotonic()
        node.kill()  # The first process only waits for its successor.
        self._mesh.start_again([node])
        self._begin("copy")
        self._second.start()
        await self._with_clients(asyncio.to_thread(self._mesh.wait_ready))
        await self._with_clients(asyncio.to_thread(self._mesh.wait_for_votes))

    async def _crowd(self, pins: int) -> None:
        visit, each = self.visitors.visit, pins // VISITORS
        visits = [visit(self._first, each, pause_s=PAUSE_S) for _ in range(VISITORS)]
        await self._with_clients(asyncio.gather(*visits))

    async def _with_clients(self, event: Awaitable[object]) -> None:
        """Keep making pins and changing values until `event` is over."""
        task = asyncio.ensure_future(event)
        with self._mesh.redis(self._first) as client:
            while not task.done():
                await asyncio.to_thread(self.writer.write, client)
                await self.visitors.visit(self._first, 1, pause_s=PAUSE_S)
        await task

    def first_losses(self, cut_at: float) -> tuple[float, float]:
        """Start the nodes after a cut; return when the oldest lost pin and value were confirmed."""
        nodes = self._mesh.nodes if self.phase_at(cut_at) == "copy" else [self._first]
        pins = values = math.inf
        for node in nodes:
            node.log = node.folder / f"log-{cut_at:.4f}"
        try:
            self._mesh.start_again(nodes)
            for node in nodes:
                pins = min(pins, self.visitors.first_loss(node))
                with self._mesh.redis(node) as client:
                    values = min(values, self.writer.first_loss(client, cut_at))
                    client.set("after", "the cut")
                asyncio.run(ask_anybody([node.door], [f"after-the-cut-{node.name}"]))
                wait_until(lambda it=node: it.status()["store"]["written"], "pins are saved")
                for line in node.output().splitlines():
                    assert "damaged" not in line, line
                    assert "Traceback" not in line, line
        finally:
            self._switch_off()
        return pins, values

    def _switch_off(self) -> None:
        for node in self._mesh.nodes:
            node.kill()
            end_successors(node.folder)
        lose_shared_memory()


def lose_shared_memory() -> None:
    for table in SHARED_MEMORY.glob("meshlb-*"):  # The command has its own /dev/shm.
        with suppress(FileNotFoundError):
            table.unlink()
