"""An application at a Unix socket, on the machine of one of two nodes."""

import asyncio
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import NAMED_SERVER, nginx_with, start
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
pool = "app"

[pool.app]
balance = "round-robin"
sticky = [{{ by = "header", name = "X-Session" }}]
health = {{ path = "/", interval = "200ms", rise = 1, fall = 1 }}

[[pool.app.backend]]
name = "s1"
address = "{s1}"

[[pool.app.backend]]
name = "s2"
address = "{s2}"
"""


def test_nodes_meet_at_one_application_by_its_socket_and_by_its_port(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    places: dict[str, tuple[str, str]] = {}
    servers = []
    for name in ("s1", "s2"):
        port, path = free_port(), tmp_path / f"{name}.sock"
        server = NAMED_SERVER.format(folder=tmp_path, host="127.0.0.1", port=port, name=name)
        server = server.replace("listen", f"listen unix:{path}; listen", 1)
        servers.append(nginx_with(server, name, tmp_path, port))
        places[name] = f"unix:{path}", f"127.0.0.1:{port}"
    start(servers)

    def tables(node: Node) -> str:
        """Each node has one of the two applications on its own machine."""
        is_first = node.name == "lb-1"
        s1, s2 = places["s1"][not is_first], places["s2"][is_first]
        return TABLES.format(port=node.port, s1=s1, s2=s2)

    mesh = start_mesh(tables=tables, size=2, workers=2)
    one, other = mesh.nodes

    def ask(node: Node, number: int) -> str:
        return asyncio.run(fetch(node.door, fields={"X-Session": f"key-{number}"})).backend

    begun = [ask(one, number) for number in range(10)]
    assert set(begun) == {"s1", "s2"}
    assert [ask(other, number) for number in range(10)] == begun

    # nginx leaves its socket behind when it is killed, and its successor makes a new one.
    servers[0].kill()
    wait_until(lambda: one.backend_states()["s1"] == "down", "the socket is deaf")
    assert {ask(one, number) for number in range(10)} == {"s2"}
    (tmp_path / "s1.sock").unlink()
    start(servers[:1])
    wait_until(lambda: one.backend_states()["s1"] == "up", "the new socket is found")
    assert {ask(one, number) for number in range(10, 20)} == {"s1", "s2"}
