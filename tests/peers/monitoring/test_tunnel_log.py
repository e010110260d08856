"""A tunnel has one line with all of its bytes, however many processes have carried it."""

import asyncio
import json
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection, serve

from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.mesh import Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import is_there, tunnels, upgraded

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{0}"
pool = "app"
access_log = "access.log"
[[listener]]
name = "tcp"
bind = "127.0.0.1:{1}"
protocol = "tcp"
pool = "app"
access_log = "access.log"
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:{2}" }}]
"""

MESSAGE = b"m" * 100


@pytest.fixture
def echo_port() -> Iterator[int]:
    def echo(connection: ServerConnection) -> None:
        for message in connection:
            connection.send(message)

    with serve(echo, "127.0.0.1", 0, compression=None, ping_interval=None) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.socket.getsockname()[1]


def test_tunnels_keep_their_bytes_through_an_upgrade_with_workers(
    tmp_path: Path, echo_port: int
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    ports = node.port, free_port()
    tables = TABLES.format(*ports, echo_port)
    node.write_config(
        Plan(backends=[], secret=new_secret(), workers=2, tables=lambda _: tables), []
    )
    node.start_and_wait()
    web, tcp = (
        connect(
            f"ws://127.0.0.1:{port}/chat", proxy=None, ping_interval=None, open_timeout=PATIENCE_S
        )
        for port in ports
    )

    def talk() -> None:
        for client in (web, tcp) * 50:
            client.send(MESSAGE)
            assert client.recv(PATIENCE_S) == MESSAGE

    with web, tcp:
        talk()
        pid = asyncio.run(upgraded(node))
        wait_until(lambda: tunnels(node) == 2, "both tunnels have moved")
        talk()
        tcp.close()
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not is_there(pid), "the node has ended")
    node.wait()
    lines = map(json.loads, (node.folder / "access.log").read_text().splitlines())
    opening, connection, end = sorted(lines, key=lambda line: line.get("event", ""))
    assert (end["request_id"], end["request"]["target"]) == (opening["request_id"], "/chat")
    assert end["ended_by"] == "node"
    # The heads of frames and of HTTP, and the Close frames, come on top.
    assert [line["bytes"] // 1_000 for line in (connection, end)] == [10, 10]
