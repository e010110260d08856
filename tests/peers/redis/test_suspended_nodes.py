"""Redis clients of nodes that stand still for some seconds, as for a snapshot or a backup."""

import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from redis import Redis

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until

PAUSE_S = 7.0
"""Longer than a change is tried."""

WAITING: dict[str, tuple[Callable[[Redis], object], Callable[[Redis], object], object]] = {
    "BLPOP": (lambda r: r.blpop(["a"]), lambda r: r.rpush("a", "1"), ("a", "1")),
    "BRPOPLPUSH": (lambda r: r.brpoplpush("b", "done", 0), lambda r: r.rpush("b", "1"), "1"),
    "BZPOPMIN": (lambda r: r.bzpopmin(["c"]), lambda r: r.zadd("c", {"x": 1}), ("c", "x", 1.0)),
    "XREAD": (
        lambda r: r.xread({"d": "$"}, block=0),
        lambda r: r.xadd("d", {"x": "1"}, id="1-1"),
        [["d", [("1-1", {"x": "1"})]]],
    ),
}
"""What a client waits for, what another one gives it once the node has gone on, and the reply."""

ASKED: dict[str, tuple[Callable[[Redis], object], object]] = {
    "INCR": (lambda r: r.incr("visits"), 1),
    "GET": (lambda r: r.get("there"), "1"),
    "LMOVE": (lambda r: r.lmove("items", "moved", "LEFT", "LEFT"), "i"),
    "MSET": (lambda r: r.mset({"m": "1", "n": "1"}), True),
    "KEYS": (lambda r: r.keys("ther*"), ["there"]),
    "EVAL": (lambda r: r.eval("return redis.call('INCR', KEYS[1])", 1, "runs"), 1),
    "pipeline": (
        lambda r: r.pipeline(transaction=False).incr("p").incr("q").incr("p").execute(),
        [1, 1, 2],
    ),
}
"""What clients ask a node that stands still, and what they are told once it goes on."""


@pytest.mark.parametrize("paused", [1, 3])
def test_clients_of_a_node_that_stands_still_are_served_once_it_goes_on(
    start_values: StartMesh, paused: int
) -> None:
    mesh = start_values()
    here, there = mesh.nodes[0], mesh.redis(mesh.nodes[1])
    there.set("there", "1")
    there.rpush("items", "i")

    def client() -> Redis:
        connected = mesh.redis(here, answer_s_max=60.0)
        assert connected.ping()
        return connected

    with ThreadPoolExecutor(32) as pool:
        waiting = {name: pool.submit(wait, client()) for name, (wait, _, _) in WAITING.items()}
        watching = client().pipeline()
        watching.watch("there")
        wait_until(lambda: client().info("clients")["blocked_clients"] == len(WAITING), "all wait")
        clients = {name: client() for name in ASKED}
        for node in mesh.nodes[:paused]:
            node.signal(signal.SIGSTOP)
        asked: dict[str, Future[object]] = {
            name: pool.submit(ask, clients[name]) for name, (ask, _) in ASKED.items()
        }
        newcomer = pool.submit(lambda: mesh.redis(here, answer_s_max=60.0).incr("newcomers"))
        time.sleep(PAUSE_S)
        for node in mesh.nodes[:paused]:
            node.signal(signal.SIGCONT)
        assert {name: each.result() for name, each in asked.items()} == {
            name: expected for name, (_, expected) in ASKED.items()
        }
        assert newcomer.result() == 1
        watching.multi()
        watching.incr("there").incr("visits")
        assert watching.execute() == [2, 2]
        for _, give, _ in WAITING.values():
            give(there)
        assert {name: each.result() for name, each in waiting.items()} == {
            name: expected for name, (_, _, expected) in WAITING.items()
        }
