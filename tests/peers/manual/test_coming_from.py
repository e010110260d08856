"""Runs the files that `docs/coming-from.md` has in place of Envoy's and Traefik's."""

import asyncio

import pytest

from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.http import fetch
from tests.peers.harness.recipes import COMING_FROM, VISITS, Recipe, Visitor, two_servers


@pytest.mark.parametrize(("section", "count"), [("Envoy", 2), ("Traefik", 3)])
def test_a_cookie_leads_to_one_server_through_every_node(
    start_backends: StartBackends, start_mesh: StartMesh, section: str, count: int
) -> None:
    recipe = Recipe(
        section, two_servers("10.0.1.{}:9001", start_backends("plain", count)), COMING_FROM
    )
    ports = recipe.ports(start_mesh(tables=recipe.tables, size=2), 80)

    async def visit() -> None:
        clients = [Visitor("127.0.0.1", 80, "lb") for _ in range(4)]
        servers = [{await client.visit(ports) for _ in range(VISITS)} for client in clients]
        assert sorted(map(len, servers)) == [1] * len(clients)
        assert set.union(*servers) == {"s1", "s2"}
        if section == "Traefik":
            assert {(await fetch(port, "/api/x")).backend for port in ports} == {"s3"}

    asyncio.run(visit())
