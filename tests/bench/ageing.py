"""Does a node's memory stop growing under a steady load, once its bounded tables are full?

    --minutes N --users-per-s N --workers N

Each user connects to one of three nodes, asks for a page of its own with keys in a header and with
a cookie, and stores a Redis session at lb-1. All of that expires after `TTL_S`. Meanwhile an
operator changes weights, moves sessions by maintenance, reloads, and reads status and metrics.

The slope is fitted to the second half of the run, so the first half must fill the bounded tables.
That takes 280,000 users, because each node expires only a third of the Redis keys, and Python
enlarges their table after it is full. Use a quiet machine: if the rate of users varies, so does the
number of live sessions, which distorts the slope.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import linear_regression

from redis import Redis

from tests.bench.frame import ending, mesh_of_three, origins
from tests.bench.usage import heap_bytes
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

HAS_RIVALS = False

TTL_S = 30
STICKY = [
    f'{{ by = "header", name = "X-Session", ttl = "{TTL_S}s" }}',
    f'{{ by = "cookie", ttl = "{TTL_S}s" }}',
]
WEIGHTS_PER_STEP = 60
STEP_S = 10
STEPS_PER_LINE = 6


def bench(root: Path, minutes: int = 160, users_per_s: int = 60, workers: int = 0) -> None:
    backends = origins(root, core=None)
    plan = {"sticky": STICKY, "workers": workers, "profile": "wan", "redis_port": free_port()}
    mesh = mesh_of_three(root, backends=backends, **plan)
    numbers = count()
    samples: list[tuple[int, list[float]]] = []
    print(f"{'users':>10}{'pins':>8}{'keys':>8}   heap of each node (MB)")
    with ending(mesh.nodes), ThreadPoolExecutor() as threads:
        mesh.wait_for_votes()
        store = mesh.redis(mesh.nodes[0])
        for step in range(1, minutes * 60 // STEP_S + 1):
            operator = threads.submit(_operate, mesh.nodes, step)
            for _ in range(STEP_S):
                next_second = time.monotonic() + 1
                users = [next(numbers) for _ in range(users_per_s)]
                stored = threads.submit(_store_sessions, store, users)
                asyncio.run(_visit_all(mesh.nodes, users))
                stored.result()
                time.sleep(max(0, next_second - time.monotonic()))
            operator.result()

            heaps = [heap_bytes(node.pid) / 1e6 for node in mesh.nodes]
            samples.append((users[-1] + 1, heaps))
            if step % STEPS_PER_LINE == 0:
                status = mesh.nodes[0].status()
                line = f"{samples[-1][0]:>10,}{status['pins']:>8,}{status['values']['keys']:>8,}"
                print(line + "".join(f"{heap:>8.1f}" for heap in heaps), flush=True)

    totals, rows = zip(*samples[len(samples) // 2 :], strict=True)
    for node, heaps in zip(mesh.nodes, zip(*rows, strict=True), strict=True):
        slope_bytes = linear_regression(totals, heaps).slope * 1e6
        print(f"{node.name}: at most {max(heaps):.1f} MB, {slope_bytes:+.1f} bytes a user")


async def _visit_all(nodes: list[Node], users: list[int]) -> None:
    await asyncio.gather(*(_visit(nodes[user % len(nodes)], user) for user in users))


async def _visit(node: Node, user: int) -> None:
    # In letters, because paths that differ only in numbers count as one page.
    page = "/" + str(user).translate(str.maketrans("0123456789", "ghijklmnop"))
    async with await Connection.open(node.door) as connection:
        for fields in ({"X-Session": str(user)}, {"X-Session": str(max(0, user - 300))}, {}):
            response = await connection.request(page, fields=fields)
            assert response.status == 200, response
        await connection.request(page, fields={"Cookie": response.cookie})


def _store_sessions(store: Redis, users: list[int]) -> None:
    for user in users:
        store.set(f"session:{user}", bytes(300), ex=TTL_S)


def _operate(nodes: list[Node], step: int) -> None:
    def ask(node: Node, path: str, method: str = "GET", **body: object) -> None:
        status, answer = node.ask(path, method=method, body=body or None)
        assert status == 200, answer

    ask(nodes[0], "/v1/pools/app/backends/s1/state", "PUT", state=("up", "maintenance")[step % 2])
    for number in range(WEIGHTS_PER_STEP):
        node = nodes[number % len(nodes)]
        ask(node, "/v1/pools/app/backends/s2/weight", "PUT", weight=1 + number % 2)
    for node in nodes:
        ask(node, "/v1/status")
        ask(node, "/metrics")
    ask(nodes[step % len(nodes)], "/v1/reload", "POST")
