"""Tunnels in the kernel relay of 0.5.0 keep every byte through upgrades, without CAP_BPF."""

import asyncio
import os
import re
import socket
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.peers.harness.child import PATIENCE_S, REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.upgrades import node_is_ready, order, tunnels, upgraded

TUNNELS = 6
BULK_BYTES = 40_000
"""After a read of this size, an ordinary tunnel is spliced."""

TABLES = """
[[listener]]
name = "db"
bind = "127.0.0.1:{port}"
protocol = "tcp"
pool = "app"
[pool.app]
health = {{ interval = "10m", timeout = "1m" }}
backend = [{{ name = "s1", address = "127.0.0.1:{backend_port}" }}]
"""

WITHOUT_CAPABILITIES = """
import ctypes, struct
ctypes.CDLL(None).capset(struct.pack("Ii", 0x20080522, 0), bytes(24))
"""
"""As `sitecustomize`, this drops all capabilities of each Python that starts."""

Direction = tuple[socket.socket, socket.socket]
"""The sender and the receiver."""


def install(node: Node, program: Path) -> None:
    """Make `program` the one that starts next; only 0.5.0 has capabilities."""
    (node.cwd / "meshlb").unlink(missing_ok=True)
    (node.cwd / "meshlb").symlink_to(program / "meshlb")
    (node.cwd / "sitecustomize.py").write_text(WITHOUT_CAPABILITIES * (program == REPOSITORY))


def serving_pids(node: Node) -> list[int]:
    status = node.status()
    return [each["pid"] for each in status["workers"]] or [status["pid"]]


def holds_maps(pid: int) -> bool:
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "bpf-map" in os.readlink(link):
                return True
    return False


def connect(node: Node, server: socket.socket, stack: ExitStack) -> Direction:
    client = stack.enter_context(socket.create_connection(node.door, PATIENCE_S))
    client.sendall(b"!")
    while not (backend := stack.enter_context(server.accept()[0])).recv(1):
        pass  # That was a health check.
    backend.settimeout(PATIENCE_S)
    return client, backend


def expect(receiver: socket.socket, sent: bytes) -> None:
    received = bytearray()
    while len(received) < len(sent) and (chunk := receiver.recv(1 << 20)):
        received += chunk
    is_intact = received == sent
    assert is_intact, f"expected {len(sent)} bytes, got {len(received)} that differ"


def carry(directions: Sequence[Direction], *sizes: int) -> None:
    for message in map(os.urandom, sizes):
        for sender, receiver in directions:
            sender.sendall(message)
            expect(receiver, message)


def fill(sender: socket.socket) -> bytes:
    """Send until the node holds the sender back, and return the bytes."""
    sent = bytearray()
    sender.settimeout(0.3)
    with suppress(TimeoutError):
        while len(sent) < 16 << 20:
            chunk = os.urandom(BULK_BYTES)
            sent += chunk[: sender.send(chunk)]
    sender.settimeout(PATIENCE_S)
    return bytes(sent)


@contextmanager
def talking(directions: Sequence[Direction]) -> Iterator[None]:
    def talk() -> None:
        while not done.wait(0.05):
            carry(directions, 10, BULK_BYTES, 1_000)

    done = threading.Event()
    with ThreadPoolExecutor() as threads:
        talked = threads.submit(talk)
        try:
            yield
        finally:
            done.set()
        talked.result()


def upgrade(node: Node, program: Path, *, workers: int) -> None:
    install(node, program)
    node.config.write_text(re.sub(r"workers = \d", f"workers = {workers}", node.config.read_text()))
    asyncio.run(upgraded(node))
    wait_until(lambda: not node.status()["upgrade"]["earlier"], "the old processes have ended")
    wait_until(lambda: tunnels(node) == TUNNELS, "all tunnels have moved")
    assert node.status()["kernel_relay"]["active"] == (program != REPOSITORY)
    assert any(map(holds_maps, serving_pids(node)))
    for pid in serving_pids(node) if program == REPOSITORY else ():
        assert re.search(r"CapPrm:\s0+\n", Path(f"/proc/{pid}/status").read_text())


def fail_to_upgrade(node: Node, taken_port: int) -> None:
    good, failures = node.config.read_text(), node.output().count("upgrade failed;")
    install(node, REPOSITORY)
    replace_in_file(node, (node.cluster_address, f"127.0.0.1:{taken_port}"))
    assert asyncio.run(order(node))[0] == 202
    wait_until(lambda: node.output().count("upgrade failed;") > failures, "the upgrade fails")
    wait_until(lambda: node_is_ready(node), "the node serves again")
    node.config.write_text(good)


def test_relayed_tunnels_outlast_upgrades_that_fail_succeed_or_go_back(tmp_path: Path) -> None:
    if os.getuid() != 0:
        pytest.skip("the kernel relay of 0.5.0 needs root")
    released = compiled(RELEASES["0.5.0"])
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        server.settimeout(PATIENCE_S)
        port = server.getsockname()[1]
        plan = Plan(
            tables=lambda node: TABLES.format(port=node.port, backend_port=port),
            secret=new_secret(),
            workers=0,
            own={"lb-1": 'kernel_relay = "auto"'},
        )
        mesh = Mesh(tmp_path, plan, size=1)
        (node,) = mesh.nodes
        node.cwd = tmp_path / "installed"
        node.cwd.mkdir()
        node.set_environment(PYTHONPATH=str(node.cwd))
        install(node, released)
        mesh.start()
        if not (relay := node.status()["kernel_relay"])["active"]:
            pytest.skip(f"0.5.0 has no kernel relay here: {relay['reason']}")
        stalled, busy, *idle = pairs = [connect(node, server, stack) for _ in range(TUNNELS)]
        carry(pairs, *[10] * 20)  # The relay takes a tunnel after eight messages.
        unread = fill(stalled[0])
        stalled[0].shutdown(socket.SHUT_WR)
        others = [*idle, *(pair[::-1] for pair in (stalled, *idle))]
        with talking([busy, busy[::-1]]):
            fail_to_upgrade(node, port)
            upgrade(node, REPOSITORY, workers=2)
            carry(others, BULK_BYTES, 10)
            fail_to_upgrade(node, port)
            for program, workers in ((REPOSITORY, 2), (released, 2), (REPOSITORY, 0)):
                upgrade(node, program, workers=workers)
                carry(others, BULK_BYTES, 10)
        expect(stalled[1], unread)
        assert stalled[1].recv(1) == b""
        for sender, receiver in (*others, busy, busy[::-1]):
            sender.shutdown(socket.SHUT_WR)
            assert receiver.recv(1) == b""
    wait_until(lambda: not any(map(holds_maps, serving_pids(node))), "the sockmap is closed")
    assert "node.kernel_relay: has no effect" in node.output()
    replace_in_file(node, ('"auto"', '"off"'))
    assert meshlb(node, "reload").returncode == 0
    assert "kernel relay can repeat bytes" in node.output()
    assert "Traceback" not in node.output()
