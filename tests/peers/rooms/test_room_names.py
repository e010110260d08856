"""A room is its name, at real nodes: after a response has created it, and next to release 0.6.0."""

import asyncio
from contextlib import ExitStack

import httpx
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from tests.peers.harness import backends
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded

QUERY = '{ by = "query", name = "pad", shared = true }'
PATH = '{ by = "url-path", regex = "^/p/([^/]+)", shared = true }'
NAMES = range(9)


@pytest.fixture
def home():
    """`home(node, target)` returns the backend that responds."""
    with httpx.Client(trust_env=False, timeout=PATIENCE_S) as client:
        yield lambda node, target: client.get(f"http://127.0.0.1:{node.port}{target}").text.strip()


@pytest.fixture
def join():
    """`join(node, target)` opens a WebSocket, whose attribute `backend` says where it is."""
    with ExitStack() as stack:

        def join(node: Node, target: str):
            url = f"ws://127.0.0.1:{node.port}{target}"
            client = connect(url, open_timeout=PATIENCE_S, ping_interval=None, proxy=None)
            stack.enter_context(client)
            client.backend = client.recv(PATIENCE_S).split()[0]
            return client

        yield join


def assert_open(client) -> None:
    client.send("still there?")
    assert client.recv(PATIENCE_S) == "still there?"


def assert_closed(client) -> None:
    with pytest.raises(ConnectionClosed, match="1012"):
        client.recv(PATIENCE_S)


def switch(node: Node, program) -> None:
    (node.cwd / "meshlb").unlink()
    (node.cwd / "meshlb").symlink_to(program / "meshlb")
    asyncio.run(upgraded(node))


def test_created_rooms_are_found_below_a_prefix_and_in_a_pool_with_the_same_sessions(
    tmp_path, request, start_node, home
):
    servers = []
    for name in ("s1", "s2", "s3"):
        port, reply = free_port(), f"add_header Location $arg_at; return 201 {name};"
        http = f"server {{ listen 127.0.0.1:{port}; {reply} }}"
        servers.append(backends.nginx_with(http, name, tmp_path, port))
        request.addfinalizer(servers[-1].kill)
    backends.start(servers)
    listed = ", ".join(f'{{ name = "{s.name}", address = "127.0.0.1:{s.port}" }}' for s in servers)
    node = start_node(
        tables=lambda node: (
            f"""
            [[listener]]
            name = "web"
            bind = "127.0.0.1:{node.port}"
            pool = "app"
            routes = [{{ path = "/p", strip_prefix = "/p", pool = "exports" }}]
            [pool.app]
            sticky = [{QUERY}, {PATH}]
            backend = [{listed}]
            [pool.exports]
            sessions_of = "app"
            sticky = [{PATH}]
            backend = [{listed}]
            """
        )
    )
    homes = {f"a{n}": home(node, f"/new?at=/p/a{n}") for n in NAMES}
    homes |= {f"b{n}": home(node, f"/p/?at=/b{n}") for n in NAMES}
    assert len(node.ask("/v1/pins")[1]["pins"]) == len(homes)
    for target in ("/p/", "/?pad="):
        assert {name: home(node, target + name) for name in reversed(homes)} == homes


def test_neither_a_drain_nor_a_rollout_moves_rooms_to_a_full_backend(start_node, home, join):
    rule = QUERY.replace(" }", ', save_time = "0s" }')
    node = start_node(echo=3, sticky=[rule], balance="rendezvous", pool="max_connections = 3")
    (full,) = {join(node, "/?pad=meeting").backend for _ in range(3)}
    first, second = {home(node, f"/?pad={n}") for n in range(40)}
    rollout = "rollout", "--pool", "app", "--deploy", "true", "--min-requests", "0"
    for words in (
        (*rollout, "--observe", "100ms", "--drain", "100ms", first),
        ("drain", second, "--timeout", "100ms"),
    ):
        done = meshlb(node, *words, "--move", "100ms")
        assert done.returncode == 0, done.stdout + done.stderr
        assert [pin[0] for pin in node.pins().values()].count(full) == 1
    assert meshlb(node, "ready", second).returncode == meshlb(node, "drain", first).returncode == 0
    body = {"to": 1, "onto": {full: 1}}
    assert node.ask(f"/v1/pools/app/backends/{first}/move", method="POST", body=body)[0] == 200
    wait_until(lambda: {pin[0] for pin in node.pins().values()} == {full}, "`onto` has won")
