"""Listeners that move between one address of their port and all, under traffic."""

import asyncio
import subprocess
from contextlib import suppress

from tests.peers.conftest import StartNode
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.live import eventually, live, more
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.upgrades import all_moved, upgraded

CLIENTS = 8
MOVES = 4


def test_clients_that_connect_as_a_listener_moves_are_not_refused(start_node: StartNode) -> None:
    node = start_node(plain=1, workers=2)
    served = 0

    async def come_anew() -> None:
        nonlocal served
        while True:
            assert (await fetch(node.door)).status == 200
            served += 1

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group:
            clients = [group.create_task(come_anew()) for _ in range(CLIENTS)]
            binds = [f'bind = "{host}:{node.port}"' for host in ("127.0.0.1", "0.0.0.0")]
            for _ in range(MOVES):
                before = served
                replace_in_file(node, (binds[0], binds[1]))
                binds.reverse()
                told = await asyncio.to_thread(meshlb, node, "reload")
                assert told.returncode == 0, told
                enough = before + 2 * CLIENTS
                await eventually(lambda enough=enough: served >= enough, "clients are served")
            for client in clients:
                client.cancel()

    with suppress(asyncio.CancelledError):
        asyncio.run(scenario())
    assert node.status()["config"]["faults"] == []


def places(node: Node) -> str:
    """Where the node's clients may connect, as the kernel has it."""
    listed = subprocess.run(
        ["ss", "-Hltn", f"sport = :{node.port}"], capture_output=True, text=True, check=True
    )
    return " ".join(line.split()[3] for line in listed.stdout.splitlines())


def test_an_upgrade_moves_a_listener_and_keeps_its_clients(start_node: StartNode) -> None:
    node = start_node(mirror=2, workers=2)

    async def scenario() -> None:
        async with live(node.door, newcomers=True) as going:
            hosts = ["127.0.0.1", "0.0.0.0"]
            for _ in hosts:
                await more(going, ["s1", "s2"])
                before, after = (f'bind = "{host}:{node.port}"' for host in hosts)
                replace_in_file(node, (before, after))
                hosts.reverse()
                await upgraded(node)
                await all_moved(node, going)
                await eventually(lambda: places(node) == f"{hosts[0]}:{node.port}", "it has moved")
                await more(going, ["s1", "s2"])

    asyncio.run(scenario())
    assert node.status()["config"]["faults"] == []
