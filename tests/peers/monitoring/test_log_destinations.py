"""Where the logs of a node go: to the socket of a journal, or to a reader that has stalled."""

import asyncio
import contextlib
import json
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node, Plan, new_secret
from tests.peers.harness.sessions import ask_everybody
from tests.peers.harness.upgrades import upgraded


class Reader:
    """Whoever gets the log of a node, by a pipe; `path` leads there."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.path = path
        self._end = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def stand_still(self) -> None:
        """Leave the pipe full, so that whoever writes waits."""
        writing = os.open(self.path, os.O_WRONLY | os.O_NONBLOCK)
        with contextlib.suppress(BlockingIOError):
            while os.write(writing, b"\n" * 4_096):
                pass
        os.close(writing)

    def read(self) -> list[dict[str, object]]:
        """The lines that have come since."""
        got = b""
        with contextlib.suppress(BlockingIOError):
            while more := os.read(self._end, 65_536):
                got += more
        return [json.loads(line) for line in got.splitlines() if line]

    def end(self) -> None:
        if self._end >= 0:
            os.close(self._end)
            self._end = -1


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    reader = Reader(tmp_path / "pipe")
    yield reader
    reader.end()


def test_clients_do_not_notice_that_nobody_reads_the_log(
    tmp_path: Path, start_backends: StartBackends, reader: Reader
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    backends = start_backends("plain", 1)
    node.write_config(Plan(backends=backends, secret=new_secret(), workers=1), [])
    node.start_by("sh", "-c", f'exec "$0" "$@" 2>"{reader.path}"')
    reader.stand_still()
    node.start_and_wait()
    assert asyncio.run(ask_everybody([node.port], ["a"], per_node=3))["a"] == {"s1"}

    events: list[object] = []

    def is_told() -> bool:
        events.extend(line["event"] for line in reader.read())
        return "node ready" in events

    wait_until(is_told, "the log has all that was to be said")
    assert events.index("node started") < events.index("node ready")

    reader.end()
    for _ in range(5):
        assert node.ask("/v1/reload", method="POST")[0] == 200
    wait_until(lambda: node.metric("meshlb_log_lines_dropped_total") >= 5, "they are counted")
    assert asyncio.run(ask_everybody([node.port], ["a"], per_node=3))["a"] == {"s1"}
    assert node.terminate() == 0


def test_metrics_and_reached_limits_include_workers(
    tmp_path: Path, start_backends: StartBackends, reader: Reader
) -> None:
    node = Node("lb-1", tmp_path / "lb-1")
    node.write_config(Plan(backends=start_backends("plain", 1), secret=new_secret(), workers=1), [])
    node.start_by("sh", "-c", f'exec "$0" "$@" 2>"{reader.path}"')
    node.start()
    wait_until(lambda: any(line["event"] == "node ready" for line in reader.read()), "ready")
    wait_until(lambda: node.metric("meshlb_worker_process_cpu_seconds_total") > 0, "CPU is used")
    assert node.metric("meshlb_worker_process_resident_memory_bytes") > 1 << 20

    reader.end()
    with socket.create_connection(("127.0.0.1", node.port)) as client:
        client.sendall(b"the worker logs this malformed request\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 400"
    wait_until(lambda: "nobody has read" in node.ask("/metrics")[1], "the limit is shown")
    assert node.terminate() == 0


AS_SYSTEMD = """
import os, socket, sys
journal = socket.socket(socket.AF_UNIX)
journal.connect(sys.argv[1])
os.dup2(journal.fileno(), 1)
os.execv(sys.argv[2], sys.argv[2:])
"""


def test_the_access_log_reaches_a_socket_on_stdout_through_a_reload_and_an_upgrade(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node, got = Node("lb-1", tmp_path / "lb-1"), bytearray()
    backends, listener = start_backends("plain", 1), 'access_log = "/dev/stdout"'
    node.write_config(
        Plan(backends=backends, secret=new_secret(), workers=1, listener=listener), []
    )
    with socket.create_server(str(tmp_path / "journal"), family=socket.AF_UNIX) as server:
        node.start_by(sys.executable, "-c", AS_SYSTEMD, server.getsockname())
        node.start()
        server.settimeout(60)
        journal, _ = server.accept()

    def backends_in_log() -> list[str]:
        with contextlib.suppress(BlockingIOError):
            got.extend(journal.recv(65_536, socket.MSG_DONTWAIT))
        return [json.loads(line)["backend"] for line in got.splitlines()]

    with journal:
        wait_until(lambda: node.is_ready, "ready")
        asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
        assert node.ask("/v1/reload", method="POST")[0] == 200
        asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
        asyncio.run(upgraded(node))
        asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
        wait_until(lambda: backends_in_log() == ["s1"] * 3, "a line for each request")
