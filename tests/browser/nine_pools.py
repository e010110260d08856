"""A real cluster in front of nine pools, whose backends share a few machines."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.mesh import COOKIE, Mesh, Node, Plan, new_secret
from tests.peers.harness.place import Place
from tests.peers.harness.ports import free_port

POOLS = ("shop", "api", "cart", "search", "images", "login", "chat", "blog", "billing")


class Site(NamedTuple):
    mesh: Mesh
    machines: Sequence[Backend]
    """The nginx of web1 at 127.0.0.11, of web2 at 127.0.0.12, and so on."""


@contextmanager
def nine_pools(folder: Path, *, machines: int, nodes: int) -> Iterator[Site]:
    """Run `nodes` nodes, and `machines` machines that each have a port for every pool."""
    ports = {pool: free_port() for pool in POOLS}
    servers = [_machine(number, [*ports.values()], folder) for number in range(1, machines + 1)]
    plan = Plan(
        tables=lambda node: _tables(node, ports, servers), cluster="shop", secret=new_secret()
    )
    mesh = Mesh(folder, plan, size=nodes)
    with ExitStack() as stack:
        for child in (*servers, *mesh.nodes):
            stack.callback(child.kill)
        backends.start(servers)
        mesh.start()
        yield Site(mesh, servers)


def _machine(number: int, ports: Sequence[int], folder: Path) -> Backend:
    place = Place()
    place.address = f"127.0.0.{10 + number}"
    listens = " ".join(f"listen {place.address}:{port};" for port in ports)
    server = f"server {{ {listens} return 200; }}"
    return backends.nginx_with(server, f"web{number}", folder, ports[-1], place)


def _tables(node: Node, ports: dict[str, int], machines: Sequence[Backend]) -> str:
    lines = ["[[listener]]", 'name = "web"', f'bind = "127.0.0.1:{node.port}"']
    for pool in ports:
        lines += ["[[listener.routes]]", f'path = "/{pool}"', f'pool = "{pool}"']
    for pool, port in ports.items():
        lines += [f"[pool.{pool}]", f"sticky = [{COOKIE}]"]
        lines += ['health = { interval = "1s", timeout = "3s", rise = 1, fall = 2 }']
        for machine in machines:
            lines += [f"[[pool.{pool}.backend]]", f'name = "{machine.name}"']
            lines += [f'address = "{machine.place.address}:{port}"']
    return "\n".join(lines)
