"""Nodes whose wall clocks are an hour wrong, or jump: nothing that matters goes by them."""

import asyncio
import shutil
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.http import Door, fetch
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_everybody, keys
from tests.peers.harness.views import assert_one_answer_each, states_seen, total, wait_agreed

HOUR_S = 3_600.0
CLIENTS = 6


LIMITED = 'routes = [{ path = "/limited", pool = "app", limit = { requests = 2, per = "1h" } }]'


def status_of_limited(door: Door) -> int:
    return asyncio.run(fetch(door, "/limited")).status


async def visit(doors: Sequence[Door], cookies: Sequence[str]) -> list[tuple[str, str]]:
    """One request of each client at each node in turn: its backend, and the cookie it holds."""
    after = []
    for held in cookies:
        for door in doors:
            response = await fetch(door, fields={"Cookie": held} if held else {})
            assert response.status == 200
            held = response.cookie or held
        after.append((response.backend, held))
    return after


def test_clocks_an_hour_apart_and_jumping_move_no_session(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(
        backends=start_backends("nginx", 3),
        sticky=[HEADER, COOKIE],
        secret=new_secret(),
        listener=LIMITED,
    )
    mesh = Mesh(tmp_path, plan)
    offsets = (-HOUR_S, 0.0, HOUR_S)
    clocks = [
        FakeClock(tmp_path / f"clock-{number}", ahead_s=offset)
        for number, offset in enumerate(offsets)
    ]
    for node, clock in zip(mesh.nodes, clocks, strict=True):
        clock.use(node)
    mesh.start()
    made_at = {node.name: node.output().rpartition('"timestamp": "')[2][:13] for node in mesh.nodes}
    assert len(set(made_at.values())) == 3, "the clocks are alike: nothing is tested"

    # One backend for each new key, whoever makes the pin, and for each cookie at every node.
    race = asyncio.run(ask_everybody(mesh.ports, keys("key", 40), per_node=2))
    assert_one_answer_each(race, mesh.nodes)
    first = asyncio.run(visit(mesh.doors, [""] * CLIENTS))
    wait_agreed(mesh.nodes)
    pinned = asyncio.run(ask_everybody(mesh.ports, list(race), per_node=1))

    for door in mesh.doors:
        wait_until(lambda door=door: status_of_limited(door) == 429, "a node refuses")

    # NTP at last, and the other way round: all three clocks jump.
    for clock, offset in zip(clocks, (0.0, HOUR_S, -2 * HOUR_S), strict=True):
        clock.set(offset)
    assert "dead" not in states_seen(mesh.nodes, 4.0)
    assert {status_of_limited(door) for door in mesh.doors} == {429}
    assert asyncio.run(ask_everybody(mesh.ports, list(pinned), per_node=1)) == pinned
    late = asyncio.run(ask_everybody(mesh.ports, keys("late", 20), per_node=2))
    assert_one_answer_each(late, mesh.nodes)
    wait_agreed(mesh.nodes)
    pinned = asyncio.run(ask_everybody(mesh.ports, [*pinned, *late], per_node=1))
    cookies = [cookie for _, cookie in first]
    second = asyncio.run(visit(mesh.doors, cookies))
    assert [backend for backend, _ in second] == [backend for backend, _ in first]

    # Restarts take the clock as it is now: with an earlier incarnation than before, too.
    for node in mesh.nodes:
        node.kill()
        node.start()
        mesh.wait_ready()
    assert asyncio.run(ask_everybody(mesh.ports, list(pinned), per_node=1)) == pinned
    third = asyncio.run(visit(mesh.doors, [cookie for _, cookie in second]))
    assert [backend for backend, _ in third] == [backend for backend, _ in first]
    assert total(mesh.nodes, "conflict") == 0


def test_a_fast_clock_that_boots_first_ends_no_value_pin_or_cookie(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(
        backends=start_backends("nginx", 3),
        sticky=[
            rule.replace(" }", ', ttl = "20h", max_age = "24h" }') for rule in (HEADER, COOKIE)
        ],
        secret=new_secret(),
        redis_port=free_port(),
        workers=1,
        mode="available",
    )
    mesh = Mesh(tmp_path, plan)
    fast, right, _ = mesh.nodes
    clock = FakeClock(tmp_path / "clock")
    clock.use(fast)
    mesh.start_voting()
    with mesh.redis(right) as redis:
        for key in ("session", *(f"logout {number}" for number in range(1, 5))):
            redis.set(key, "cart", ex=36_000)
    wait_until(lambda: fast.status()["values"]["keys"] == 5, "the node has the values")
    with mesh.redis(fast) as redis:
        redis.set("other", "flushes them", px=1)
    visitors = asyncio.run(visit([right.door], [""] * CLIENTS))
    asyncio.run(ask_everybody(mesh.ports, keys("key", 10), per_node=1))
    wait_agreed(mesh.nodes)
    pins = right.pins()

    for node in mesh.nodes:
        node.kill()
    for node in mesh.nodes[1:]:  # They were off for longer than tombstones are kept.
        FakeClock(tmp_path / "later", ahead_s=2 * HOUR_S).use(node)
    clock.set(48 * HOUR_S)
    fast.start_and_wait()
    with mesh.redis(fast) as redis:
        assert redis.get("session") is None
        assert redis.set("session", "empty cart", ex=60, nx=True)
        assert redis.delete("logout 1") == redis.delete("logout 2", "other") == 0
        assert redis.pipeline().delete("logout 3").incr("logouts").execute() == [0, 1]
        assert redis.eval("return redis.call('DEL', KEYS[1])", 1, "logout 4") == 0
    mesh.start_again(mesh.nodes[1:])

    finding = f"Check the clock of {fast.name}"
    wait_until(lambda: finding in str(fast.status()["findings"]), "the status names the clock")
    for node in mesh.nodes:
        with mesh.redis(node) as redis:
            assert redis.get("session") == "cart"
            wait_until(lambda redis=redis: not redis.keys("logout *"), "the logouts hold")
        wait_until(lambda node=node: node.pins() == pins, "the node has all pins")
    again = asyncio.run(visit([fast.door, right.door], [cookie for _, cookie in visitors[::-1]]))
    assert [backend for backend, _ in again] == [backend for backend, _ in visitors[::-1]]


def test_a_single_node_keeps_its_clock_when_a_slow_one_joins_that_has_run_alone(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(backends=start_backends("nginx", 1), secret=new_secret(), redis_port=free_port())
    mesh = Mesh(tmp_path, plan, size=2)
    first, slow = mesh.nodes
    FakeClock(tmp_path / "clock", ahead_s=-48 * HOUR_S).use(slow)
    for node in mesh.nodes:
        node.write_config(plan, [])
        node.start()
    wait_until(lambda: first.is_ready and slow.is_ready, "both serve alone")
    with mesh.redis(first) as redis, mesh.redis(slow) as other:
        redis.set("session", "cart", ex=36_000)
        assert other.get("session") is None
    slow.kill()
    slow.write_config(plan, [first])
    mesh.start_again([slow])
    mesh.wait_for_votes()
    for node in mesh.nodes:
        with mesh.redis(node) as redis:
            wait_until(lambda redis=redis: redis.get("session") == "cart", "the node has the value")
            assert redis.ttl("session") in range(36_001)


def offset_cluster(tmp_path: Path, start_backends: StartBackends) -> Mesh:
    """Return a cluster with a session, which first booted with a date of 400 days ago."""
    plan = Plan(backends=start_backends("nginx", 1), secret=new_secret(), redis_port=free_port())
    mesh, clock = Mesh(tmp_path, plan), FakeClock(tmp_path / "clock", ahead_s=-9_600 * HOUR_S)
    for node in mesh.nodes:
        clock.use(node)
    mesh.start_voting()
    with mesh.redis(mesh.nodes[0]) as redis:
        redis.set("session", "cart", ex=36_000)
    for node in mesh.nodes:
        with mesh.redis(node) as redis:
            assert redis.get("session") == "cart"
    clock.set(0)
    for node in mesh.nodes:
        with mesh.redis(node) as redis:
            wait_until(lambda r=redis: r.expiretime("session") > time.time(), "the date is right")
    return mesh


def assert_lifetime_is_kept(mesh: Mesh) -> None:
    mesh.wait_for_votes()
    for node in mesh.nodes:
        with mesh.redis(node) as redis:
            assert redis.ttl("session") in range(30_000, 36_010), node.name


def test_a_backup_keeps_its_lifetimes_in_a_cluster_that_has_started_without_it(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    mesh = offset_cluster(tmp_path, start_backends)
    copied, *others = mesh.nodes
    for node in mesh.nodes:
        assert node.terminate() == 0
    for node in others:
        shutil.rmtree(node.folder / "state")
    mesh.start_again(others)
    wait_until(lambda: len(others[0].status()["voters"]) == 2, "the two have founded a cluster")
    mesh.start_again([copied])
    assert_lifetime_is_kept(mesh)


def test_sessions_that_a_fast_clock_has_dated_leave_a_removed_backend_once(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), sticky=[HEADER], secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    FakeClock(tmp_path / "clock", ahead_s=HOUR_S).use(mesh.nodes[0])
    mesh.start()
    doors, users = mesh.doors[1:2], keys("key", 150)
    asyncio.run(ask_everybody(doors, users, per_node=1))
    for node in mesh.nodes:
        node.write_config(replace(plan, backends=plan.backends[:2]), mesh.nodes)
        assert node.ask("/v1/reload", method="POST")[0] == 200
    assert_one_answer_each(asyncio.run(ask_everybody(doors, users, per_node=4)), mesh.nodes)
