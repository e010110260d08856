"""SIGTERM: the node finishes what runs, leaves the cluster, and exits 0 in time."""

import asyncio
import signal

from websockets.asyncio.client import connect

from tests.peers.conftest import StartMesh, StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.operating import at_backend

MACHINE_SLACK_S = 30.0


def left(mesh: Mesh, node: Node) -> bool:
    others = [other for other in mesh.nodes if other is not node]
    return all(other.members().get(node.name) in ("left", None) for other in others)


def test_sigterm_lets_a_running_response_finish_and_leaves_at_once_with_status_0(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(plain=1, size=3, shutdown_timeout="10m")
    node = mesh.nodes[0]

    async def scenario() -> int:
        async with (
            await Connection.open(node.port) as idle,
            await Connection.open(node.port) as busy,
        ):
            await idle.request("/")
            answer = asyncio.create_task(busy.request("/slow?ms=3000"))
            await at_backend(node)
            status = await asyncio.to_thread(node.terminate)
            assert (await answer).status == 200
            return status

    assert asyncio.run(scenario()) == 0
    wait_until(lambda: left(mesh, node), f"all know that {node.name} left")


def test_sigterm_says_goodbye_to_websockets_and_waits_for_their_answers(
    start_node: StartNode,
) -> None:
    node = start_node(echo=1, shutdown_timeout="10s", workers=2)
    url = f"ws://127.0.0.1:{node.port}/chat?user=1"

    async def scenario() -> int:
        tunnels = [await connect(url) for _ in range(4)]
        for tunnel in tunnels:
            assert (await tunnel.recv()).startswith("s1 ")
        status = await asyncio.to_thread(node.terminate, timeout_s=MACHINE_SLACK_S)
        for tunnel in tunnels:
            await tunnel.wait_closed()
            assert tunnel.close_code == 1012
            assert tunnel.protocol.close_sent is not None, "it has answered"
        return status

    assert asyncio.run(scenario()) == 0


def test_a_second_sigterm_ends_the_node_at_once(start_node: StartNode) -> None:
    node = start_node(plain=1, shutdown_timeout="10m")

    async def scenario() -> int:
        async with await Connection.open(node.port) as busy:
            answer = asyncio.create_task(busy.request("/slow?ms=60000"))
            await at_backend(node)
            node.signal(signal.SIGTERM)
            await asyncio.to_thread(
                wait_until, lambda: "is shutting down:" in node.output(), "it leaves"
            )
            status = await asyncio.to_thread(node.terminate, timeout_s=MACHINE_SLACK_S)
            answer.cancel()
            return status

    assert asyncio.run(scenario()) == 0
    assert "Error" not in node.output()
