"""Real nodes of the last release that is too old: each meeting is refused, and loses nothing."""

import asyncio
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from meshlb.version import OLDEST_RELEASE, UPGRADE_PATH
from tests.peers.conftest import StartBackends
from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, TOO_OLD, compiled, extract
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody, keys
from tests.peers.harness.upgrades import node_is_ready, order

KEYS = keys("user", 30)


def names_the_way(node: Node, path: str, old: Node) -> bool:
    try:
        answer = str(node.ask(path)[1])
    except OSError:
        return False
    return f"release of {old.name} is too old" in answer and UPGRADE_PATH in answer


def install(source: Path, node: Node) -> None:
    shutil.rmtree(node.cwd / "meshlb")
    shutil.copytree(source / "meshlb", node.cwd / "meshlb")


@pytest.mark.parametrize("dialler", ["old", "new", "one new"])
def test_new_nodes_found_no_second_cluster_next_to_an_old_node(
    dialler: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("nginx", 2), secret=new_secret(), redis_port=free_port())
    mesh = Mesh(tmp_path, plan, size=4 if dialler == "one new" else 3)
    old, *new = mesh.nodes
    old.cwd = compiled(TOO_OLD)
    old.write_config(plan, new if dialler == "old" else ())
    for node in new:
        seeds = {"old": [], "new": mesh.nodes, "one new": [old] if node is new[0] else new[:1]}
        node.write_config(plan, seeds[dialler])
    old.start_and_wait()
    for node in new:
        node.start()
    for node in new:
        wait_until(lambda node=node: names_the_way(node, "/readyz", old), "it says why it waits")
        wait_until(lambda node=node: names_the_way(node, "/v1/findings", old), "it has a finding")
    wait_until(lambda: min(node.status()["uptime_s"] for node in new) > 20, "all waits are over")
    for node in new:
        assert (node.is_ready, node.status()["voters"]) == (False, [])
        assert UPGRADE_PATH in node.output()

    assert old.terminate() == 0
    old.cwd = compiled(RELEASES[OLDEST_RELEASE])
    mesh.start_again([old])
    mesh.wait_for_votes()
    assert not any(names_the_way(node, "/v1/findings", old) for node in new)


def test_an_old_voter_that_returns_counts_as_absent_and_stops_upgrades_next_to_it(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), secret=new_secret(), redis_port=free_port())
    mesh = Mesh(tmp_path, plan)
    old, *others = mesh.nodes
    old.cwd = compiled(TOO_OLD)
    for node in others:
        node.cwd = compiled(RELEASES[OLDEST_RELEASE])
    mesh.start_voting()
    sessions = asyncio.run(ask_anybody(mesh.doors, KEYS))
    for words in (("upgrade",), ("upgrade", "--all")):
        refused = meshlb(others[0], *words)
        assert refused.returncode == 1
        assert f"release of {old.name} is too old; {UPGRADE_PATH}" in refused.stderr

    for node in mesh.nodes:
        assert node.terminate() == 0
    old.start()
    for node in others:
        node.cwd = REPOSITORY
        node.start()
    for node in others:
        wait_until(lambda node=node: node.is_ready and node.status()["quorate"], "it serves")
        wait_until(lambda node=node: names_the_way(node, "/v1/findings", old), "it has a finding")
        assert len(node.status()["voters"]) == 3
    assert asyncio.run(ask_anybody([node.door for node in others], KEYS)) == sessions

    added = Node("lb-4", tmp_path / "lb-4")
    added.write_config(plan, mesh.nodes)
    added.start_and_wait()
    assert asyncio.run(ask_anybody([added.door], KEYS)) == sessions


@pytest.mark.parametrize(("direction", "by"), [("up", "API"), ("up", "signal"), ("down", "API")])
def test_an_upgrade_in_place_is_refused_and_the_running_process_keeps_its_clients(
    direction: str, by: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), secret=new_secret(), redis_port=free_port())
    mesh = Mesh(tmp_path, plan, size=1)
    (node,) = mesh.nodes
    node.cwd = extract(TOO_OLD, tmp_path / "site", "meshlb")
    if direction == "down":
        install(REPOSITORY, node)
    mesh.start_voting()
    sessions = asyncio.run(ask_anybody(mesh.doors, KEYS))
    with mesh.redis(node) as redis:
        redis.set("session", "cart")
        client_id = redis.client_id()
        install(REPOSITORY if direction == "up" else compiled(TOO_OLD), node)
        if by == "signal":
            node.signal(signal.SIGUSR2)
        else:
            asyncio.run(order(node))
        wait_until(lambda: "upgrade failed" in node.output(), "the upgrade is refused")
        wait_until(lambda: node_is_ready(node), "the old process serves")
        way = UPGRADE_PATH if direction == "up" else "downgrade all nodes to 0.10.0 first"
        assert way in node.status()["upgrade"]["reason"]
        assert (redis.client_id(), redis.get("session")) == (client_id, "cart")
    assert node.status()["pid"] == node.pid
    assert asyncio.run(ask_anybody(mesh.doors, KEYS)) == sessions
    assert (node.folder / "state/release").exists() == (direction == "down")


def test_commands_refuse_an_old_node_and_change_nothing(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = Mesh(tmp_path, Plan(backends=start_backends("nginx", 2), secret=new_secret()), size=1)
    (node,) = mesh.nodes
    node.cwd = compiled(TOO_OLD)
    mesh.start()
    push = f"push {node.config}"
    for command in ("status", "pools", "events", "drain s1", "upgrade", "keys list", push):
        refused = meshlb(node, *command.split())
        assert refused.returncode == 1, refused
        assert refused.stderr.count(f"0.9.1, which is too old; {UPGRADE_PATH}") == 1, refused
    assert node.backend_states()["s1"] == "up"


@pytest.mark.parametrize("installed", ["0.2.0", "0.9.1", "0.10.0~dev0+git1a2b3c4d"])
def test_the_debian_package_refuses_to_replace_an_old_release(installed: str) -> None:
    require("dpkg")
    command = ["sh", REPOSITORY / "docker/debian/preinst", "upgrade", installed, "0.11.0"]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (refused.returncode, UPGRADE_PATH in refused.stderr.lower()) == (1, True), refused
