"""Two nodes and two backends on hosts whose links a test can cut."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.peers.harness import backends
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Network


class NodePair:
    """Two nodes and two backends, each on its own host."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self.network, self.servers = stack.enter_context(Network()), []
        for name in ("s1", "s2"):
            http = backends.NAMED_SERVER.format(folder=folder, host="*", port=9000, name=name)
            self.servers.append(backends.nginx_with(http, name, folder, 9000, self.network.host()))
            stack.callback(self.servers[-1].kill)
        backends.start(self.servers)

    def start(self, **options: object) -> list[Node]:
        plan = Plan(backends=self.servers, secret=new_secret(), **options)
        mesh = Mesh(self._folder, plan, places=[self.network.host() for _ in range(2)])
        for node in mesh.nodes:
            self._stack.callback(node.kill)
        mesh.start()
        return mesh.nodes

    def cut_from_s1(self, node: Node) -> None:
        node.place.ip(f"route add unreachable {self.servers[0].place.address}")

    def cut_from_all(self, node: Node) -> None:
        node.place.ip(*(f"route add unreachable {each.place.address}" for each in self.servers))


def get(node: Node, session: object, target: str = "/") -> str | int:
    """Return the backend that answers, or else the status."""
    with node.place.entered(), closing(HTTPConnection(*node.door, timeout=120)) as connection:
        connection.request("GET", target, headers={"X-Session": str(session)})
        with connection.getresponse() as response:
            return response.getheader("X-Backend") or response.status


@pytest.fixture
def site(tmp_path: Path) -> Iterator[NodePair]:
    with ExitStack() as stack:
        yield NodePair(tmp_path, stack)
