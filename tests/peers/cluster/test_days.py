"""Histories of hours and days at real nodes, with what `tests/sim/days` lacks.

That is workers, C, LMDB, shared keys and the last release. libfaketime lets the time pass.
"""

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from websockets.sync.client import connect

from tests.peers.conftest import StartBackends
from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, compiled
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import keys
from tests.peers.harness.views import wait_agreed

HOUR_S, DAY_S = 3_600.0, 86_400.0
USERS = 6


def backends_of(node: Node, users: Sequence[str], header: str = "X-Session") -> dict[str, str]:
    return {user: asyncio.run(fetch(node.door, fields={header: user})).backend for user in users}


def weight_of_s1(node: Node) -> int:
    (pool,) = node.ask("/v1/pools")[1]["pools"]
    return next(int(each["weight"]) for each in pool["backends"] if each["name"] == "s1")


@pytest.mark.parametrize(
    ("disk", "workers", "older"),
    [("old", 1, ()), ("empty", 0, ()), ("old", 0, (0,)), ("empty", 0, (1, 2))],
    ids=["old-disk", "empty-disk", "first-is-older", "others-are-older"],
)
def test_the_node_that_starts_first_after_an_outage_makes_the_others_lose_nothing(
    tmp_path: Path, start_backends: StartBackends, disk: str, workers: int, older: tuple[int, ...]
) -> None:
    plan = Plan(
        backends=start_backends("nginx", 3),
        sticky=['{ by = "header", name = "X-Session", ttl = "1d" }'],
        secret=new_secret(),
        redis_port=free_port(),
        workers=workers,
    )
    mesh, clock = Mesh(tmp_path, plan), FakeClock(tmp_path / "clock")
    for number, node in enumerate(mesh.nodes):
        clock.use(node)
        if number in older:
            node.cwd = compiled(RELEASES[LATEST_RELEASE])
    mesh.start_voting()
    first, *others = mesh.nodes
    with mesh.redis(first) as redis:
        redis.set("ended", "cart")
    first.terminate()
    if disk == "empty":
        shutil.rmtree(first.folder / "state")

    sessions = backends_of(others[0], keys("user", USERS))
    with mesh.redis(others[0]) as redis:
        redis.set("begun", "cart")
        redis.delete("ended")
    assert (
        others[0].ask("/v1/pools/app/backends/s1/weight", method="PUT", body={"weight": 7})[0]
        == 200
    )
    wait_agreed(others)
    pins = others[0].pins()
    for node in others:
        node.terminate()

    clock.set(2 * HOUR_S)
    first.start_and_wait()
    mesh.start_again(others)
    mesh.wait_for_votes()
    for node in mesh.nodes:
        wait_until(lambda node=node: node.pins() == pins, f"{node.name} has all pins")
        wait_until(lambda node=node: weight_of_s1(node) == 7, f"{node.name} has the override")
        assert backends_of(node, [*sessions][::-1]) == sessions
        with mesh.redis(node) as redis:
            assert redis.mget("begun", "ended") == ["cart", None]


def shortest_lifetime_s(node: Node) -> float:
    return min((pin["expires_in_s"] for pin in node.ask("/v1/pins?pool=app")[1]["pins"]), default=0)


@pytest.mark.parametrize(("workers", "shared"), [(0, "false"), (1, "false"), (1, "true")])
def test_a_client_whose_node_died_after_hours_of_a_tunnel_returns_within_the_ttl(
    tmp_path: Path, start_backends: StartBackends, workers: int, shared: str
) -> None:
    rule = f'{{ by = "query", name = "user", ttl = "1d", shared = {shared} }}'
    plan = Plan(
        backends=start_backends("echo", 3),
        sticky=[rule],
        secret=new_secret(),
        workers=workers,
        timeouts='{ tunnel_idle = "2d" }',
    )
    mesh, clock = Mesh(tmp_path, plan, size=1), FakeClock(tmp_path / "clock", lets_time_pass=True)
    (node,) = mesh.nodes
    clock.use(node)
    mesh.start()

    def open_tunnels(stack: ExitStack, users: Sequence[str]) -> dict[str, str]:
        """Open a WebSocket for each user, and return the names of their backends."""
        url = f"ws://127.0.0.1:{node.port}/?user="
        tunnels = {user: stack.enter_context(connect(url + user)) for user in users}
        return {user: str(tunnel.recv()).split()[0] for user, tunnel in tunnels.items()}

    with ExitStack() as stack:
        sessions = open_tunnels(stack, keys("user", USERS))
        clock.set(5.5 * HOUR_S)
        wait_until(partial(has_aged, node), "the hours have passed at the node")
        wait_until(lambda: shortest_lifetime_s(node) > DAY_S - 300.0, "the pins are renewed")
        node.kill()

    clock.set(5.5 * HOUR_S + DAY_S - 600.0)
    node.start_and_wait()
    with ExitStack() as stack:
        assert open_tunnels(stack, [*sessions][::-1]) == sessions


def has_aged(node: Node) -> bool:
    return bool(node.status()["uptime_s"] > HOUR_S)


ISSUES_IDS = """
    map $http_mcp_session_id $issued {{ "" $request_id; }}
    server {{
        listen 127.0.0.1:{port};
        add_header X-Backend {name};
        add_header Mcp-Session-Id $issued;
        location / {{ return 200; }}
    }}
"""


@pytest.mark.parametrize("workers", [0, 1])
def test_an_mcp_client_that_pauses_for_almost_the_ttl_over_a_restart_keeps_its_backend(
    tmp_path: Path, workers: int
) -> None:
    servers = []
    for name in ("s1", "s2", "s3"):
        port = free_port()
        servers.append(
            backends.nginx_with(ISSUES_IDS.format(name=name, port=port), name, tmp_path, port)
        )
    backends.start(servers)
    sticky = ['{ by = "cookie", ttl = "1d" }']
    mesh = Mesh(
        tmp_path,
        Plan(backends=servers, sticky=sticky, secret=new_secret(), workers=workers),
        size=1,
    )
    (node,) = mesh.nodes
    clock = FakeClock(tmp_path / "clock")
    clock.use(node)
    mesh.start()
    responses = [asyncio.run(fetch(node.door)) for _ in range(USERS)]
    sessions = {str(each.field("Mcp-Session-Id")): each.backend for each in responses}

    # The first use comes too soon to be written down, so the second finds an expired pin.
    for ahead_s in (150.0, DAY_S + 10.0):
        node.terminate()
        clock.set(ahead_s)
        node.start_and_wait()
        assert backends_of(node, [*sessions][::-1], "Mcp-Session-Id") == sessions
