"""A connection that has ended leaves nothing in a node's memory, and neither does a reload."""

import re
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count, cycle

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived

from tests.fakes.certificates import Authority
from tests.peers.harness import census
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.protocols.cell import Cell
from tests.peers.protocols.clients import (
    COLUMNS,
    SERVER_NAME,
    Http,
    Passthrough,
    Redis,
    Udp,
    WebSocket,
)

ROUNDS_MAX = 60
"""A leak grows in every round. Tables that fill up, and work in the background, do so in some."""

CLIENT = "127.0.0.1"


class Https(Http):
    _shake_hands = Passthrough._shake_hands


class WebSocketWithTlsOnBothSides(WebSocket):
    def _shake_hands(self) -> None:
        Passthrough._shake_hands(self)
        super()._shake_hands()


class Http2(Http):
    def ask(self) -> str:
        h2 = H2Connection()
        h2.initiate_connection()
        head = {":method": "GET", ":scheme": "http", ":authority": SERVER_NAME, ":path": "/"}
        h2.send_headers(1, list(head.items()), end_stream=True)
        self.sock.sendall(h2.data_to_send())
        while True:
            for event in h2.receive_data(self._read()):
                if isinstance(event, DataReceived):
                    return event.data.decode()


KINDS = (*COLUMNS, Https, Http2, WebSocketWithTlsOnBothSides)


@pytest.fixture(scope="module", params=["compiled", "plain"])
def cells(request, tmp_path_factory) -> Iterator[dict[type, Cell]]:
    """One node with a listener for each kind of client."""
    folder = tmp_path_factory.mktemp("leaks")
    authority, tls = Authority(folder), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files = authority.sign(SERVER_NAME)
    tls.load_cert_chain(files.cert, files.key)
    cells = {kind: Cell(kind.__name__.lower(), kind, folder, tls) for kind in KINDS}
    for kind in (Https, WebSocketWithTlsOnBothSides):
        cells[kind].options["tls"] = {"cert": str(files.cert), "key": str(files.key)}
    cells[kind].pool["tls"] = {"ca": str(authority.ca), "server_name": SERVER_NAME}
    cells[Http2].options["http2"] = True
    cells[Udp].options["max_connections"] = 2  # So each new flow ends an old one.
    plan = Plan(
        tables=lambda node: "".join(cells[it].tables(node) for it in KINDS if it is not Redis),
        redis_port=free_port(),
        secret=new_secret(),
        workers=0,
    )
    mesh = Mesh(folder, plan, size=1)
    (node,) = mesh.nodes
    node.run_as(census.__name__)
    if request.param == "plain":
        node.start_by("env", "MESHLB_NATIVE=0")
    with ExitStack() as stack:
        for cell in cells.values():
            cell.mesh = mesh
            stack.callback(cell.close)
        stack.callback(node.kill)
        mesh.start_voting()
        yield cells


def expect_no_leak(
    node: Node, action: Callable[[], None], *, times: int, below: dict[str, float]
) -> None:
    """Expect for each of these counts two rounds in which an action adds less than its bound."""
    grown = []
    after = census.take(node.pid, node.config)
    for _ in range(ROUNDS_MAX):
        for _ in range(times):
            action()
        before, after = after, census.take(node.pid, node.config)
        grown.append(after - before)
        print(grown[-1].most_common(8))
        if all(sum(it[name] < times * below[name] for it in grown) >= 2 for name in below):
            return
    pytest.fail(f"expected less than {below} for each of {times}; the output has all rounds")


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_a_connection_leaves_nothing(cells, kind):
    def visit() -> None:
        with cells[kind].connect(CLIENT) as client:
            if kind is not Udp:
                client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            assert client.ask() in ("s1", "s2", "OK")

    expect_no_leak(
        cells[kind].node, visit, times=100, below={census.BLOCKS: 0.9, census.C_BYTES: 16}
    )


@pytest.mark.parametrize("turns", [("s1", "s2"), (r"s\d",)], ids=["in turn", "all at once"])
def test_a_reload_that_replaces_backends_leaves_only_their_names(cells, turns):
    node, numbers, replaced = cells[Http].node, count(1_000 * len(turns)), cycle(turns)

    def deploy() -> None:
        old_name = rf'(name = "{next(replaced)})[^"]*'
        text = re.sub(old_name, rf"\1-{next(numbers)}", node.config.read_text())
        node.config.write_text(text)
        status, answer = node.ask("/v1/reload", method="POST", body={})
        assert status == 200, answer
        for cell in cells.values():
            cell.visit(CLIENT)

    # The store and the search for outages remember a name for a while; a backend has 100 blocks.
    names = 2 * (len(KINDS) - 1)
    below = {census.BLOCKS: 15 * names, census.C_BYTES: 500 * names}
    below |= dict.fromkeys(("Backend", "Pool", "Route", "Settings", "ServerTls", "Task"), 1)
    expect_no_leak(node, deploy, times=3, below=below)
