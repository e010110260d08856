"""Clients and operators at the limits of the manual, which must close no link between nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import HEADER, Mesh, Node
from tests.peers.harness.versions import start_versions

LARGE_VALUE = b"v" * (1024 * 1024 - 16)


def assert_no_link_has_failed(mesh: Mesh) -> None:
    closed = {
        (node.name, reason): count
        for node in mesh.nodes
        for reason in ("malformed", "outbox-full")
        if (count := node.metric("meshlb_links_closed_total", reason=reason))
    }
    assert not closed


def test_many_large_writes_at_once_succeed_and_close_no_link(start_values: StartMesh):
    mesh = start_values()
    clients = [mesh.redis(mesh.nodes[0]) for _ in range(48)]
    assert all(client.ping() for client in clients)

    def write(number: int) -> object:
        return clients[number].set(f"{number:479}", LARGE_VALUE)

    others = [mesh.redis(mesh.nodes[1]) for _ in clients]

    def expire(number: int) -> object:
        return others[number].expire(f"{number:479}", 1_000)

    with ThreadPoolExecutor(len(clients)) as threads:
        assert all(threads.map(write, range(len(clients))))
        assert all(threads.map(expire, range(len(clients))))
    assert mesh.redis(mesh.nodes[1]).flushall()
    assert_no_link_has_failed(mesh)


def test_a_split_between_pools_with_the_longest_names_keeps_sessions_and_links(
    start_mesh: StartMesh, tmp_path: Path
):
    servers = start_versions(tmp_path)
    pools = {f"{server.name:x<63}": server for server in servers[1:3]}

    def tables(node: Node) -> str:
        text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\n'
        text += f"[[listener.routes]]\nsplit = {{ {', '.join(f'{name} = 1' for name in pools)} }}\n"
        for name, server in pools.items():
            text += f"[pool.{name}]\nsticky = [{HEADER}]\n"
            text += f'backend = [{{ name = "{name}", address = "127.0.0.1:{server.port}" }}]\n'
        return text

    async def backends_of(key: str) -> set[str]:
        asked = (fetch(door, "/", {"X-Session": key}) for door in mesh.doors)
        return {response.backend for response in await asyncio.gather(*asked)}

    mesh = start_mesh(tables=tables)
    backends = [asyncio.run(backends_of(f"session-{number}")) for number in range(20)]
    assert_no_link_has_failed(mesh)
    assert {len(of_session) for of_session in backends} == {1}
    assert set().union(*backends) == {server.name for server in pools.values()}
