"""Real nodes store nothing for a load-balancer cookie until it comes back."""

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, compiled
from tests.peers.harness.http import Connection, Response
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.views import total, wait_equal


def ask(nodes: Sequence[Node], cookie: str | None = None) -> list[Response]:
    """Send one request to each node, all at the same time."""

    async def ask_one(node: Node) -> Response:
        async with await Connection.open(node.door) as connection:
            return await connection.request(fields={"Cookie": cookie} if cookie else {})

    async def ask_all() -> list[Response]:
        return await asyncio.gather(*map(ask_one, nodes))

    return asyncio.run(ask_all())


def visit(node: Node, count: int) -> dict[str, str]:
    """Make first requests; return the backend of each cookie."""
    return {response.cookie: response.backend for response in ask([node] * count)}


def come_back(nodes: Sequence[Node], visits: dict[str, str]) -> dict[str, set[str]]:
    """Return the backends that answer each cookie, when all nodes get it at once."""
    return {cookie: {each.backend for each in ask(nodes, cookie)} for cookie in visits}


def wait_for_pins(nodes: Sequence[Node], count: int) -> None:
    wait_until(lambda: all(len(node.pins()) >= count for node in nodes), f"all have {count} pins")
    wait_equal(nodes)
    assert len(nodes[0].pins()) == count


@pytest.mark.parametrize("workers", [0, 2])
def test_only_cookies_that_come_back_get_a_pin(start_mesh: StartMesh, workers: int) -> None:
    nodes = start_mesh(nginx=3, workers=workers).nodes
    visit(nodes[1], 60)
    visits = visit(nodes[0], 12)
    assert come_back(nodes, visits) == {cookie: {backend} for cookie, backend in visits.items()}
    wait_for_pins(nodes, 12)
    wait_until(lambda: total(nodes, "new") == 72, "every first request is counted")
    assert (total(nodes, "conflict"), total(nodes, "moved")) == (0, 0)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("fate", ["killed", "removed"])
def test_cookies_of_a_lost_backend_get_the_same_new_one_at_all_nodes(
    start_mesh: StartMesh, fate: str, workers: int
) -> None:
    mesh = start_mesh(nginx=3, workers=workers)
    visits, lost = visit(mesh.nodes[0], 18), mesh.plan.backends[0]
    assert lost.name in visits.values()
    if fate == "killed":
        lost.kill()
    else:
        listed = f'name = "s1"\naddress = "{lost.place.address}:{lost.port}"\n'
        for node in mesh.nodes:
            replace_in_file(node, ("[[pool.app.backend]]\n" + listed, ""))
            assert meshlb(node, "reload").returncode == 0
    for cookie, backends in come_back(mesh.nodes, visits).items():
        expected = [{"s2"}, {"s3"}] if visits[cookie] == "s1" else [{visits[cookie]}]
        assert backends in expected
    wait_for_pins(mesh.nodes, 18)
    assert total(mesh.nodes, "conflict") == 0


def test_sessions_of_different_ages_leave_a_removed_backend_at_once(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=3, size=2, workers=2)

    async def backend_of(session: int) -> str:
        async with await Connection.open(mesh.nodes[0].door) as connection:
            return (await connection.request(fields={"X-Session": str(session)})).backend

    async def backends_of(sessions: list[int]) -> list[str]:
        return await asyncio.gather(*map(backend_of, sessions))

    moving = [session for session in range(90) if asyncio.run(backend_of(session)) == "s1"]
    lost = mesh.plan.backends[0]
    listed = f'name = "s1"\naddress = "{lost.place.address}:{lost.port}"\n'
    for node in mesh.nodes:
        replace_in_file(node, ("[[pool.app.backend]]\n" + listed, ""))
        assert meshlb(node, "reload").returncode == 0
    first = asyncio.run(backends_of(moving))
    assert set(first) == {"s2", "s3"}
    assert asyncio.run(backends_of(moving)) == first


def test_operators_explain_drain_and_unpin_a_cookie_that_has_not_come_back(
    start_mesh: StartMesh,
) -> None:
    one, two = nodes = start_mesh(nginx=2, size=2).nodes
    kept, removed = (cookie for cookie, backend in visit(one, 4).items() if backend == "s1")
    key = removed.partition("=")[2]

    explained = json.loads(meshlb(two, "explain", "--json", "-", given=key).stdout)
    assert (explained["backend"], explained["rank"]) == ("s1", "cookie")
    assert "only the cookie names the backend" in meshlb(two, "explain", "-", given=key).stdout
    assert "clients that have made only one request" in meshlb(two, "drain", "s1").stdout
    assert one.pins() == two.pins() == {}

    assert two.ask(f"/v1/pins?pool=app&key={key}", method="DELETE")[0] == 200
    wait_until(lambda: one.ask(f"/v1/explain?pool=app&key={key}")[0] == 404, "both know of it")
    assert one.ask(f"/v1/pins?pool=app&key={key}", method="DELETE")[0] == 404
    assert come_back(nodes, {kept: "s1", removed: "s1"}) == {kept: {"s1"}, removed: {"s2"}}


def test_the_released_program_follows_a_cookie_without_a_pin(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = Mesh(tmp_path, Plan(backends=start_backends("nginx", 3), secret=new_secret()), size=2)
    old, new = mesh.nodes
    old.cwd = compiled(RELEASES[LATEST_RELEASE])
    mesh.start()
    visits = dict(sorted(visit(new, 12).items(), key=lambda each: each[1]))
    assert come_back([old], visits) == {cookie: {backend} for cookie, backend in visits.items()}
    wait_for_pins(mesh.nodes, 12)
