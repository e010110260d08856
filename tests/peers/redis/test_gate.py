"""The address rules, rate limit and access log of the Redis port, at real nodes."""

import json
import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade

LOGIN, PING, OK, PONG = b"AUTH open-sesame-open-sesame\r\n", b"PING\r\n", b"+OK\r\n", b"+PONG\r\n"
DENIED = b"-ERR connections from this address are not allowed\r\n"

Connect = Callable[[Node, int], socket.socket]


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def connect(port: int) -> Iterator[Connect]:
    """Connect to a node from 127.0.1.N."""
    with ExitStack() as stack:
        yield lambda node, number: stack.enter_context(
            socket.create_connection((node.redis_host, port), PATIENCE_S, (f"127.0.1.{number}", 0))
        )


def ask(client: socket.socket, request: bytes) -> bytes:
    with suppress(ConnectionError):
        client.sendall(request)
        return client.recv(1_000)
    return b""


def logged(node: Node, *keys: str) -> list[tuple[Any, ...]]:
    """Return the last number of the client's address, and these keys, of each line."""
    lines = map(json.loads, (node.config.parent / "redis.log").read_text().splitlines())
    return sorted((int(line["client"].split(".")[-1]), *map(line.get, keys)) for line in lines)


def test_clients_are_guarded_and_logged_once_through_a_reload_and_an_upgrade(
    start_mesh: StartMesh, port: int, connect: Connect, tmp_path
) -> None:
    (password := tmp_path / "password").write_bytes(LOGIN.split()[1])
    rules = f"""password_file = "{password}"
        from = ["127.0.0.0/24", "127.0.1.0/25"]
        not_from = ["127.0.1.9"]
        access_log = "redis.log"
    """
    (node,) = start_mesh(size=1, echo=1, redis_port=port, redis=rules, workers=2).nodes
    assert [connect(node, number).recv(100) for number in (9, 200)] == [DENIED] * 2
    assert node.metric("meshlb_outcomes_total", listener="[redis]", reason="address_denied") == 2
    clients = leaves, stays, reloaded, upgraded, garbles = [connect(node, n) for n in range(1, 6)]
    assert [ask(each, LOGIN) for each in clients] == [OK] * 5
    assert ask(garbles, b"*x\r\n").startswith(b"-ERR Protocol")
    garbles.close()
    with connect(node, 6) as guesses:
        assert ask(guesses, b"AUTH wrong\r\n").startswith(b"-WRONGPASS")
    assert b"subscribe" in ask(reloaded, b"SUBSCRIBE news\r\n")

    replace_in_file(node, (" from = [", " from = [] # "))  # This must not allow everybody.
    assert "redis.from: is empty" in str(node.ask("/v1/reload", method="POST")[1])
    replace_in_file(node, (" from = [] # ", " from = ["))
    replace_in_file(node, ("127.0.1.9", "127.0.1.3"), ("redis.log", "nowhere/redis.log"))
    assert "access_log" in str(node.ask("/v1/reload", method="POST")[1]["error"])
    assert b"pong" in ask(reloaded, PING)
    replace_in_file(node, ("nowhere/", ""))
    assert node.ask("/v1/reload", method="POST")[0] == 200
    assert (ask(reloaded, PING), ask(leaves, PING)) == (b"", PONG)
    replace_in_file(node, ("127.0.1.3", "127.0.1.4"))
    upgrade(node)
    assert [ask(each, PING) for each in (upgraded, leaves, stays)] == [b"", PONG, PONG]
    leaves.close()
    wait_until(lambda: (1,) in logged(node), "the client that has left is logged")
    os.kill(node.status()["pid"], signal.SIGTERM)
    wait_until(lambda: (2,) in logged(node), "the last client is logged")

    assert logged(node, "ended_by", "status", "error") == [
        (1, "client", 200, None),
        *((number, "node", 200, None) for number in (2, 3, 4)),
        (5, "node", 200, "bad_request"),
        (6, "client", 403, "denied"),
        *((number, "node", 403, "denied") for number in (9, 200)),
    ]
    counted = logged(node, "received_bytes", "bytes", "commands")
    assert counted[0] == (1, len(LOGIN + 2 * PING), len(OK + 2 * PONG), 3)
    assert counted[3] == (4, len(LOGIN), len(OK), 1)


def test_the_rate_of_connections_is_limited_across_nodes_and_an_upgrade(
    start_mesh: StartMesh, port: int, connect: Connect
) -> None:
    mesh = start_mesh(size=2, echo=1, pubsub_port=port, workers=2)
    for node in mesh.nodes:
        replace_in_file(node, ("[redis]", '[redis]\nlimit = { connections = 4, per = "1d" }'))
        assert node.ask("/v1/reload", method="POST")[0] == 200
    first, second = mesh.nodes
    clients = [connect(first, 1) for _ in range(4)]
    assert [ask(each, PING) for each in clients] == [PONG] * 4
    assert b"too many new connections" in ask(connect(first, 1), PING)
    upgrade(first)
    assert [ask(each, PING) for each in clients] == [PONG] * 4, "they are not new"
    ask(connect(second, 1), PING)  # Nodes round down what they tell each other.
    assert b"too many new connections" in ask(connect(second, 1), PING)
    assert ask(connect(second, 2), PING) == PONG


def test_a_reload_applies_a_new_password_to_connected_clients(
    start_mesh: StartMesh, port: int, connect: Connect, tmp_path
) -> None:
    (password := tmp_path / "password").write_bytes(LOGIN.split()[1])
    rules = f'password_file = "{password}"'
    (node,) = start_mesh(size=1, echo=1, redis_port=port, redis=rules).nodes
    client = connect(node, 1)
    assert ask(client, LOGIN) == OK
    password.write_text("another-word-another-word")
    assert node.ask("/v1/reload", method="POST")[0] == 200
    wait_until(lambda: ask(client, PING) == b"", "the client is disconnected")
    assert ask(connect(node, 2), LOGIN).startswith(b"-WRONGPASS")
