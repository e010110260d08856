"""Nodes with the real keyspace and the real agreement, whose tasks run in virtual time."""

import math
import os
import random
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import combinations
from unittest.mock import patch

import trio

from meshlb.redis.keys import attempts, elements, list_items, stream
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.scripts import runner
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import RedisClient
from tests.sim.values.world import Host, Hosts

SMALL_PARTS = {
    elements: {"PART_BYTES_MAX": 96, "INLINE_BYTES_MAX": 96},
    attempts: {"INLINE_BYTES_MAX": 96, "BULK_WRITE_FACTOR": 0, "PART_LIST_ENTRY_BYTES": 14},
    list_items: {"END_BYTES_MAX": 20, "PART_BYTES_MAX": 80},
    stream: {"TAIL_ENTRIES_MAX": 5},
}
"""A few elements make a large key. All times are those of a real node."""


@contextmanager
def repeatable(seed: int) -> Iterator[None]:
    """Make parts small, and let neither chance nor the machine's speed affect a run."""

    receive = runner._Process.receive

    def wait_for_script(process: runner._Process) -> object:
        while (message := receive(process)) is runner._NO_MESSAGE:
            process.readable.block()  # Virtual time must not pass meanwhile.
        return message

    with ExitStack() as stack:
        for module, constants in SMALL_PARTS.items():
            stack.enter_context(patch.multiple(module, **constants))
        rng = random.Random(seed)
        stack.enter_context(patch.object(os, "urandom", rng.randbytes))
        stack.enter_context(patch.object(random, "uniform", rng.uniform))
        stack.enter_context(patch.multiple(time, thread_time=lambda: 1.0, perf_counter=lambda: 1.0))
        stack.enter_context(patch.object(runner._Process, "receive", wait_for_script))
        stack.enter_context(
            patch.multiple(trio._core._run, _ALLOW_DETERMINISTIC_SCHEDULING=True, _r=rng)
        )
        yield


class Cluster(Hosts, trio.abc.Clock):
    """The hosts, and trio's clock: the world advances whenever no task can run."""

    def __init__(self, seed: int, node_count: int) -> None:
        super().__init__(random.Random(seed), [f"n{number}" for number in range(node_count)])
        self.mode = "available"
        self.nodes = list(self.hosts.values())
        self._skipped_s = 0.0
        self._clients: dict[int, RedisClient] = {}
        self._sweeps: dict[int, trio.CancelScope] = {}
        self._hub = Hub(NoLinks())

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now + self._skipped_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        runnable = trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq
        if deadline < math.inf:  # Otherwise trio is shutting down.
            self.run(deadline - self._skipped_s + 1e-9, runnable.__len__)
        return 0.0

    def wall_ms(self) -> int:
        return super().wall_ms() + round(self._skipped_s * 1_000)

    def skip(self, seconds: float) -> None:
        """Let time pass for tasks and expiries, without the idle ticks of the agreement."""
        self._skipped_s += seconds

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self.begin(self.nodes)
        for node in range(len(self.nodes)):
            self._serve(node)

    def _serve(self, node: int) -> None:
        client = self._clients[node] = self.stranger(node)
        scope = self._sweeps[node] = trio.CancelScope()

        async def sweep() -> None:
            with scope:
                await client.keyspace.run()

        self._nursery.start_soon(sweep)

    def client(self, node: int) -> RedisClient:
        return self._clients[node]

    def stranger(self, node: int) -> RedisClient:
        """Return a client with a keyspace of its own, which has no part in its cache."""
        return RedisClient(self.nodes[node].values, self._hub)

    def restart(self, node: int) -> None:
        self._sweeps[node].cancel()
        self.kill(self.nodes[node])
        self.boot(self.nodes[node])
        self._serve(node)

    def partition(self, sides: Iterable[frozenset[int]]) -> None:
        """Cut the links between the sides; their streams break a little later."""
        side_of = {self.nodes[node]: side for side in sides for node in side}
        pairs = combinations(self.nodes, 2)
        self.cut_links((one, other) for one, other in pairs if side_of[one] != side_of[other])

    def cut_links(self, links: Iterable[tuple[Host, Host]]) -> None:
        for one, other in links:
            pair = frozenset((one.name, other.name))
            self.cut.add(pair)
            self.after(self.rng.uniform(0.05, 0.3), self._break_if_cut, pair)
        self.update_members()

    def heal(self) -> None:
        self._heal({*self.cut})
