"""Disks that are full, damaged, somebody else's, or not to be written."""

import asyncio
import os
import random
import shutil
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from redis import ConnectionError as RedisConnectionError
from redis import RedisError

from meshlb.monitoring.findings.finding import id_of
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import require
from tests.peers.harness.child import wait_until
from tests.peers.harness.disk import SmallDisk
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.peers.harness.operating import refused_start
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody, ask_everybody, keys

PAGE_BYTES = 4_096


def test_a_node_whose_disk_is_full_serves_says_so_and_loses_nothing_that_was_confirmed(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), sticky=[HEADER], secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    full = mesh.nodes[0]
    disk = SmallDisk(full.folder / "state", size="4m")
    disk.use(full)
    mesh.start()
    expected = asyncio.run(ask_anybody(mesh.ports, keys("before", 100)))
    assert full.status()["store"]["written"]
    mesh.wait_ready()

    disk.fill()
    during = asyncio.run(ask_everybody(mesh.ports, keys("during", 200), per_node=1))
    assert all(len(backends) == 1 for backends in during.values())
    expected |= {key: backend for key, (backend,) in during.items()}
    store = full.status()["store"]
    assert not store["written"]
    assert ", 0 bytes free" in store["reason"]
    assert store["waiting"] > 0
    assert full.metric("meshlb_store_written") == 0
    assert "cannot write the stick table to disk" in full.output()
    assert full.is_ready, "its clients are served as well as ever"
    assert all(node.metric("meshlb_store_written") == 1 for node in mesh.nodes[1:])
    status, answer = full.ask(
        "/v1/pools/app/backends/s1/state", method="PUT", body={"state": "draining"}
    )
    assert status == 200, answer

    # What it held in memory alone is gone with it, and comes back from the others.
    full.kill()
    full.start()
    mesh.wait_ready()
    assert asyncio.run(ask_anybody([full.port], list(expected))) == expected

    disk.free()
    wait_until(
        lambda: (
            full.status()["store"] == {"written": True, "reason": "", "waiting": 0, "forgotten": 0}
        ),
        "the pins are on the disk",
    )
    for node in mesh.nodes:
        node.kill()
    for node in mesh.nodes[1:]:
        (node.folder / "state" / "data.mdb").unlink()
    mesh.start()
    assert asyncio.run(ask_anybody(mesh.ports, list(expected))) == expected


def test_made_up_keys_leave_room_on_the_disk_and_are_reported(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    SmallDisk(node.folder / "state", size="1m").use(node)
    backends = start_backends("nginx", 3)
    node.write_config(Plan(backends=backends, sticky=[HEADER], secret=new_secret(), workers=2), [])
    node.start_and_wait()
    for turn in range(250):
        asyncio.run(ask_anybody([node.port], keys(f"made-up-{turn}", 20)))
    users = asyncio.run(ask_anybody([node.port], keys("user", 20)))
    assert asyncio.run(ask_anybody([node.port], list(reversed(users)))) == users
    wait_until(lambda: node.status()["limits"], "the limit is reported")
    assert [each["limit"] for each in node.status()["limits"]] == [
        "pins before unknown keys give way"
    ]
    assert node.status()["store"]["written"]
    finding = id_of("limits_reached", "pins before unknown keys give way")
    wait_until(lambda: finding in str(node.ask("/v1/findings")), "a finding with a lasting id")
    node.kill()
    node.start_and_wait()
    assert asyncio.run(ask_anybody([node.port], sorted(users))) == users


def test_nodes_that_all_restart_on_full_disks_become_ready(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), sticky=[HEADER], secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    disks = [SmallDisk(node.folder / "state", size="4m") for node in mesh.nodes]
    for node, disk in zip(mesh.nodes, disks, strict=True):
        disk.use(node)
    mesh.start()
    expected = asyncio.run(ask_anybody(mesh.ports, keys("before", 30)))
    mesh.wait_ready()
    for node, disk in zip(mesh.nodes, disks, strict=True):
        node.kill()
        disk.fill()
    mesh.start()
    assert asyncio.run(ask_anybody(mesh.ports, list(expected))) == expected


def test_a_disk_that_needs_room_for_each_write_costs_no_client_anything_when_it_is_full(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    disk = SmallDisk(node.folder / "state", size="128m", kind="btrfs")
    disk.use(node)
    backends = start_backends("plain", 2)
    plan = Plan(backends=backends, sticky=[HEADER], secret=new_secret(), workers=1)
    node.write_config(plan, [])
    node.start_and_wait()
    before = asyncio.run(ask_anybody([node.port], keys("before", 50)))

    disk.fill()
    for turn in range(3):
        asyncio.run(ask_anybody([node.port], keys(f"during-{turn}", 50)))
        disk.write_back()
    assert not node.status()["store"]["written"]
    node.kill()
    node.start_and_wait()
    assert asyncio.run(ask_anybody([node.port], list(before))) == before

    disk.free()
    asyncio.run(ask_anybody([node.port], keys("after", 50)))
    wait_until(lambda: node.status()["store"]["written"], "the pins are on the disk")
    assert node.terminate() == 0


def test_a_disk_that_is_made_read_only_after_an_error_costs_no_client_anything(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    disk = SmallDisk(node.folder / "state", size="32m", kind="ext4")
    disk.use(node)
    plan = Plan(backends=start_backends("plain", 2), sticky=[HEADER], secret=new_secret())
    node.write_config(plan, [])
    node.start_and_wait()
    before = asyncio.run(ask_anybody([node.port], keys("before", 50)))
    disk.write_back()
    disk.fail()
    asyncio.run(ask_anybody([node.port], keys("during", 50)))
    wait_until(lambda: not node.status()["store"]["written"], "it says so")
    assert asyncio.run(ask_anybody([node.port], list(before))) == before
    assert node.is_ready
    assert node.terminate() == 0


def test_a_data_dir_that_was_removed_costs_no_client_its_backend_nor_does_a_new_worker(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    backends = start_backends("plain", 2)
    plan = Plan(backends=backends, sticky=[HEADER], secret=new_secret(), workers=2)
    node.write_config(plan, [])
    node.start_and_wait()
    before = asyncio.run(ask_anybody([node.port], keys("before", 50)))
    # The node may create a file at any time, which would fail the removal of its folder.
    shutil.rmtree((node.folder / "state").rename(tmp_path / "removed"), ignore_errors=True)
    pids = [worker["pid"] for worker in node.status()["workers"]]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until(
        lambda: all(
            worker["accepting"] and worker["pid"] not in pids for worker in node.status()["workers"]
        ),
        "the workers are replaced",
    )
    assert asyncio.run(ask_anybody([node.port], list(before))) == before
    assert "it asks the main process for each session" in node.output()
    assert node.terminate() == 0


def overwrite(data: Path, content: Callable[[int], bytes]) -> None:
    """Put something else in the place of all pages but the first two, which tell of the trees."""
    size = data.stat().st_size
    with data.open("r+b") as file:
        file.seek(2 * PAGE_BYTES)
        file.write(content(size - 2 * PAGE_BYTES))


def cut_short(data: Path) -> None:
    with data.open("r+b") as file:
        file.truncate(data.stat().st_size // 2)


DAMAGES: dict[str, Callable[[Path], object]] = {
    "zeroed": lambda data: overwrite(data, bytes),
    "random bytes": lambda data: overwrite(data, random.randbytes),
    "cut short": cut_short,
}


def test_a_damaged_store_is_a_clear_error_or_an_empty_start_if_so_configured(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=3, sticky=[HEADER], size=2, on_unusable_store="stop")
    expected = asyncio.run(ask_anybody(mesh.ports, keys("key", 400)))
    victim = mesh.nodes[0]
    data = victim.folder / "state" / "data.mdb"
    victim.kill()
    sound = data.read_bytes()

    for what, damage in DAMAGES.items():
        data.write_bytes(sound)
        damage(data)
        damaged = data.read_bytes()
        said = refused_start(victim)
        assert "damaged" in said, what
        assert "move data.mdb and lock.mdb away" in said, what
        assert len(data.read_bytes()) >= len(damaged), "it is left to be looked at"

    victim.write_config(replace(mesh.plan, on_unusable_store="empty"), mesh.nodes)
    victim.start()
    mesh.wait_ready()
    assert "starting without its pins" in victim.output()
    assert data.with_name("data.mdb.unusable").exists()
    assert asyncio.run(ask_anybody([victim.port], list(expected))) == expected


def test_a_store_of_another_cluster_or_one_that_cannot_be_used_is_a_clear_error(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    plan = Plan(backends=start_backends("nginx", 1), sticky=[HEADER], secret=new_secret())
    node = Node("lb-1", tmp_path / "lb-1")
    state = node.folder / "state"
    node.write_config(plan, [])
    node.start_and_wait()
    before = asyncio.run(ask_anybody([node.port], keys("key", 20)))
    assert node.terminate() == 0

    node.write_config(replace(plan, cluster="another"), [])
    assert 'found those of the cluster "test"' in refused_start(node)

    # Another name of a node is no reason to lose its pins, but may be a copied directory.
    renamed = Node("lb-9", node.folder)
    renamed.write_config(plan, [])
    renamed.start_and_wait()
    assert "two nodes must not share a data_dir" in renamed.output()
    assert asyncio.run(ask_anybody([renamed.port], list(before))) == before
    node.write_config(plan, [])
    assert "in use by another node" in refused_start(node)
    assert renamed.terminate() == 0

    if os.geteuid() == 0:  # Root may open everything, unless it gives up its capabilities.
        require("setpriv")
        renamed.start_by("setpriv", "--bounding-set=-all", "--inh-caps=-all")
    for path in (state / "data.mdb", state):
        mode = path.stat().st_mode
        path.chmod(0o000)
        assert "Permission denied" in refused_start(renamed)
        path.chmod(mode)


@pytest.mark.parametrize("size", [2, 3])
def test_redis_clients_are_served_while_disks_are_full(tmp_path: Path, size: int) -> None:
    plan = Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret())
    mesh = Mesh(tmp_path, plan, size=size)
    disks = [SmallDisk(node.folder / "state", size="16m") for node in mesh.nodes]
    for node, disk in zip(mesh.nodes, disks, strict=True):
        disk.use(node)
    mesh.start_voting()
    full = mesh.nodes[-1]  # Clients of the first node have its address, and count as local.
    here, there = mesh.redis(full), mesh.redis(mesh.nodes[0])
    there.mset({"basket": "tea", "gone": "soon"})
    connection = here.client_id()
    disks[-1].fill()
    more = {f"more:{number}" for number in range(100)}
    assert all(there.set(key, os.urandom(5_000).hex()) for key in more)

    def has_new_connection() -> bool:
        with suppress(RedisConnectionError):  # The node's close may cross this very command.
            return here.client_id() != connection
        return False

    wait_until(has_new_connection, "its clients may choose another node")
    assert full.is_ready, "the proxy needs no disk"
    assert here.get("basket") == "tea"
    assert here.pipeline().append("basket", ", milk").delete("gone").execute() == [9, 1]
    assert set(here.scan_iter()) == {"basket", *more}
    full.kill()
    full.start()

    def reads(node: Node) -> bool:
        with suppress(RedisError):
            assert mesh.redis(node).get("basket") == "tea, milk"
            return True
        return False

    def cannot_write(node: Node) -> bool:
        with suppress(RedisError):
            mesh.redis(node).set(os.urandom(8), os.urandom(200_000))
        return not node.status()["values"]["written"]

    wait_until(partial(reads, full), "it reads after a restart")
    disks[0].fill()
    wait_until(partial(cannot_write, mesh.nodes[0]), "the next disk is full")
    for disk in disks[1:-1]:
        disk.fill()  # Its node need not notice: no write has a majority anymore.
    wait_until(lambda: all(map(reads, mesh.nodes)), "reads go on")
    mesh.wait_ready()
    for disk in disks:
        disk.free()
    wait_until(lambda: all(it.status()["values"]["written"] for it in mesh.nodes), "all recover")
    assert mesh.redis(full).mget("basket", "gone") == ["tea, milk", None]


@pytest.mark.parametrize("is_full", [False, True])
def test_a_confirmed_unpin_survives_a_crash(tmp_path, start_backends, is_full) -> None:
    plan = Plan(backends=start_backends("nginx", 2), sticky=[HEADER], secret=new_secret())
    node = Node("lb-1", tmp_path / "lb-1")
    node.write_config(plan, [])
    disk = SmallDisk(node.folder / "state", size="4m")
    disk.use(node)
    node.start_and_wait()
    asyncio.run(ask_anybody([node.port], ["ann"]))
    assert node.terminate() == 0  # The pin is on the disk, so that a lost unpin would show.
    node.start_and_wait()
    if is_full:
        disk.fill()
        asyncio.run(ask_anybody([node.port], keys("more", 500)))
        assert not node.status()["store"]["written"]
    status, _ = node.ask("/v1/pins?pool=app&key=ann", method="DELETE")
    node.kill()
    assert status == (503 if is_full else 200)
    if is_full:
        return
    node.start_and_wait()
    assert node.ask("/v1/pins?pool=app&key=ann", method="DELETE")[0] == 404
