"""WebSocket clients that drop and come back through random nodes, and nodes that die under them."""

import asyncio
from collections.abc import Sequence

from tests.peers.affinity.websocket_client import StickyClient
from tests.peers.conftest import StartMesh
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh

CLIENTS = 60


def clients_of(mesh: Mesh) -> list[StickyClient]:
    """Every other one has a header of its own."""
    identities = (
        {"X-Session": f"client-{number}"} if number % 2 else {} for number in range(CLIENTS)
    )
    return [StickyClient(number, mesh.ports, own) for number, own in enumerate(identities)]


async def together(clients: Sequence[StickyClient], times: int) -> None:
    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(client.drop_and_return(times))


def test_clients_of_a_killed_node_all_come_back_to_their_backend(start_mesh: StartMesh) -> None:
    mesh = start_mesh(echo=3, sticky=[HEADER, COOKIE])
    clients = clients_of(mesh)
    asyncio.run(together(clients, times=2))
    victim = mesh.nodes[1]

    async def scenario() -> None:
        connections = await asyncio.gather(*(client.dial() for client in clients))
        victim.kill()
        async with asyncio.TaskGroup() as group:
            for client, connection in zip(clients, connections, strict=True):
                group.create_task(client.survive(connection, victim))

    asyncio.run(scenario())
    returned = sum(len(client.backends) == 4 for client in clients)
    assert returned > CLIENTS / 10, "the killed node carried hardly anybody"
    for client in clients:
        assert len(set(client.backends)) == 1, f"client {client.number}: {client.backends}"
        assert client.visits == list(range(1, len(client.visits) + 1))
    assert len({client.backends[0] for client in clients}) == 3
