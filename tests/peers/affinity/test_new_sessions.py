"""Where new sessions begin: on both sides of a partition, and with `least-sessions`."""

from collections import Counter
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from uuid import uuid4

import pytest

from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, alive, new_secret, replace_in_file
from tests.peers.harness.network import Network
from tests.peers.harness.node_pair import get

BY_HEADER = '{ by = "header", name = "X-Session" }'


def takes_turns(node: Node) -> bool:
    pairs = [(get(node, uuid4()), get(node, uuid4())) for _ in range(20)]
    return all(first != second for first, second in pairs)


@pytest.mark.parametrize("balance", ["", "round-robin", "least-connections", "least-sessions"])
def test_the_majority_chooses_like_a_node_that_is_cut_off(tmp_path, balance):
    with ExitStack() as stack:
        network = stack.enter_context(Network())
        servers = []
        for name in ("s1", "s2"):
            http = backends.NAMED_SERVER.format(folder=tmp_path, host="*", port=9000, name=name)
            servers.append(backends.nginx_with(http, name, tmp_path, 9000, network.host()))
            stack.callback(servers[-1].kill)
        backends.start(servers)
        plan = Plan(backends=servers, secret=new_secret(), sticky=[BY_HEADER], balance=balance)
        mesh = Mesh(tmp_path, plan, places=[network.host() for _ in range(3)])
        for node in mesh.nodes:
            stack.callback(node.kill)
        mesh.start()
        wait_until(lambda: all(len(n.status()["voters"]) == 3 for n in mesh.nodes), "all vote")
        first, second, third = mesh.nodes

        network.cut([first.place, second.place], [third.place])
        wait_until(lambda: [len(alive(n)) for n in mesh.nodes] == [2, 2, 1], "all have noticed")
        homes = [{get(node, session) for node in mesh.nodes} for session in range(30)]
        assert {frozenset(home) for home in homes} == {frozenset({"s1"}), frozenset({"s2"})}

        if balance == "round-robin":
            network.heal()
            wait_until(lambda: takes_turns(first), "the backends take turns again")
            third.kill()
            wait_until(lambda: len(alive(first)) == 2, "the crash is noticed")
            wait_until(lambda: takes_turns(first), "an ended process is no reason to hash")


def visit(node: Node, cookie: str = "") -> tuple[str, str]:
    """Return the backend that answers a browser, and the cookie that it sets."""
    with closing(HTTPConnection(*node.door, timeout=120)) as connection:
        connection.request("GET", "/", headers={"Cookie": cookie} if cookie else {})
        with connection.getresponse() as response:
            return response.headers["X-Backend"], response.headers.get("Set-Cookie", "")


@pytest.mark.parametrize("workers", [0, 2])
def test_browsers_fill_a_new_backend(start_node, workers):
    node = start_node(
        mirror=3,
        own={"s3": "backup = true"},
        sticky=['{ by = "cookie" }'],
        balance="least-sessions",
        workers=workers,
    )

    def newcomer() -> str:
        backend, cookie = visit(node)
        assert visit(node, cookie.partition(";")[0])[0] == backend
        return backend

    assert Counter(newcomer() for _ in range(300)).keys() == {"s1", "s2"}
    replace_in_file(node, ("backup = true", "weight = 1"))
    assert node.ask("/v1/reload", method="POST")[0] == 200
    wait_until(lambda: all(newcomer() == "s3" for _ in range(10)), "the pins have been counted")
    assert Counter(newcomer() for _ in range(30)) == {"s3": 30}
