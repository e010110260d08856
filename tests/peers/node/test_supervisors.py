"""Whoever watches over a node sees it go on through an upgrade, and has it leave in good order."""

import asyncio
import ctypes
import os
import re
import shlex
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from websockets.asyncio.client import ClientConnection, connect

from meshlb.node.supervision.stand_in import PR_SET_CHILD_SUBREAPER
from tests.peers.conftest import StartMesh, StartNode
from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.lasting import STAYING, LastingSite, clients_of, earlier
from tests.peers.harness.live import eventually
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.upgrades import is_there, node_is_ready, pid_of, upgraded

COME_BACK = 1012


class ServiceManager:
    """Whom orphans fall to, and who hears which process is the main one, as systemd does."""

    def __init__(self, folder: Path) -> None:
        self.place = str(folder / "notify")
        self.main: list[tuple[int, int]] = []
        """Each process that was named, and whose child it was then."""
        self.is_ready = False
        self._reading = threading.Lock()
        self._heard = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._heard.bind(self.place)
        self._thread = threading.Thread(target=self._listen, daemon=True)

    def __enter__(self) -> ServiceManager:
        if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1) != 0:
            pytest.skip("this kernel has no subreapers")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as last:
            last.sendto(b"END", self.place)
        self._thread.join()
        self._heard.close()

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Read nothing, while other services have filled the queue."""
        with self._reading, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
            other.settimeout(0.5)
            other.connect(self.place)
            other.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 22)
            with suppress(TimeoutError):
                while True:
                    other.send(b"WATCHDOG=1")
            yield

    def _listen(self) -> None:
        while (words := self._heard.recv(1_000).decode()) != "END":
            with self._reading:
                pass
            self.is_ready = self.is_ready or "READY=1" in words
            if named := re.search("MAINPID=(.*)", words):
                status = Path(f"/proc/{named[1]}/status").read_text()
                parent = re.search("PPid:\\s+(.*)", status)
                assert parent is not None
                self.main.append((int(named[1]), int(parent[1])))


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[ServiceManager]:
    with ServiceManager(tmp_path) as made:
        yield made


def watched_by(manager: ServiceManager, mesh: Mesh) -> Node:
    """The only node of `mesh`, started anew."""
    (node,) = mesh.nodes
    if node.is_running:
        assert node.terminate() == 0
    node.set_environment(NOTIFY_SOCKET=manager.place)
    mesh.start()
    wait_until(lambda: manager.is_ready, "it is ready")
    return node


def test_the_main_process_is_always_a_child_of_the_service_manager(
    start_mesh: StartMesh, manager: ServiceManager
) -> None:
    node = watched_by(manager, start_mesh(echo=1, size=1, workers=2))
    for _ in range(2):
        pid = asyncio.run(upgraded(node))
        wait_until(lambda pid=pid: pid in dict(manager.main[-1:]), "it is named")
    assert {parent for _, parent in manager.main} == {os.getpid()}
    assert node.wait() == 0, "nobody needs the first process any more"
    assert says_goodbye(node, manager.main[-1][0]) == COME_BACK


def test_an_earlier_process_is_never_the_main_one_however_long_it_stays(
    start_mesh: StartMesh, manager: ServiceManager, tmp_path: Path
) -> None:
    site = LastingSite(tmp_path / "site")
    node = watched_by(manager, start_mesh(tables=site.tables, size=1, workers=0))
    with clients_of(site, [("websocket1", node.port)]) as clients:
        second = asyncio.run(upgraded(node))
        wait_until(lambda: earlier(node) == {node.pid: 1}, "the first process stays")
        wait_until(lambda: manager.main, "the second process is named")
        third = asyncio.run(upgraded(node))
        wait_until(lambda: manager.main[-1][0] == third, "the third process is named")
        assert clients.end() == {}
    assert node.wait() == 0
    assert [pid for pid, _ in manager.main] == [second, third]
    assert {parent for _, parent in manager.main} == {os.getpid()}
    os.kill(third, signal.SIGTERM)
    assert os.waitpid(third, 0)[1] == 0


def test_the_old_process_stays_until_a_busy_service_manager_has_heard_of_the_new_one(
    start_mesh: StartMesh, manager: ServiceManager
) -> None:
    node = watched_by(manager, start_mesh(echo=1, size=1))
    with manager.busy():
        pid = asyncio.run(upgraded(node))
        wait_until(lambda: "has taken over this node" in node.output(), "the handover is complete")
        assert node.is_running, "its end would end the service"
    assert node.wait() == 0
    wait_until(lambda: manager.main, "the new process is named")
    assert manager.main == [(pid, os.getpid())]
    assert says_goodbye(node, pid) == COME_BACK


def test_who_has_started_a_node_stops_it_after_upgrades_as_before(start_node: StartNode) -> None:
    node = start_node(echo=1)
    for _ in range(2):
        before = pid_of(node)
        asyncio.run(upgraded(node))
    assert node.is_running
    wait_until(lambda: not is_there(before), "there is one process for all that have ended")
    assert says_goodbye(node, node.pid) == COME_BACK
    assert node.wait() == 0


@pytest.mark.parametrize("upgrades_before", [0, 1])
def test_a_stop_while_an_upgrade_pauses_ends_the_new_process(
    start_node: StartNode, upgrades_before: int
) -> None:
    node = start_node(echo=1, workers=1)
    for _ in range(upgrades_before):
        asyncio.run(upgraded(node))
    worker = node.status()["workers"][0]["pid"]
    assert node.ask("/v1/upgrade", method="POST", body={})[0] == 202
    os.kill(worker, signal.SIGSTOP)  # The pause waits for it.
    time.sleep(0.7)
    node.signal(signal.SIGTERM)
    time.sleep(0.3)
    with suppress(ProcessLookupError):
        os.kill(worker, signal.SIGCONT)
    assert node.wait() == 0


@pytest.mark.parametrize("workers", [0, 2])
def test_runit_keeps_a_node_with_earlier_processes_and_stops_all_of_them(
    start_node: StartNode, tmp_path: Path, workers: int
) -> None:
    require("runsv", "sv")
    site, service = LastingSite(tmp_path / "site"), tmp_path / "service"
    node = start_node(tables=site.tables, workers=workers)
    assert node.terminate() == 0
    service.mkdir()
    command = shlex.join([PYTHON, "-m", "meshlb", "run", str(node.config)])
    (service / "run").write_text(f"#!/bin/sh\ncd {shlex.quote(str(node.cwd))}\nexec {command}\n")
    (service / "run").chmod(0o755)
    runsv = Child("runsv", ["runsv", str(service)], tmp_path / "runsv.log")
    runsv.start()
    wait_until(lambda: node_is_ready(node), "runit has started the node")
    watched = (service / "supervise/pid").read_text()
    with clients_of(site, [(kind, node.port) for kind in STAYING]) as clients:
        for _ in range(2):
            pid = asyncio.run(upgraded(node))
            wait_until(lambda: 0 not in earlier(node), "the handover is complete")
            assert clients.faults() == {}
        assert (service / "supervise/pid").read_text() == watched
        pids = [pid, *earlier(node)]
        assert pids[1:]
        subprocess.run(["sv", "-w", "60", "shutdown", str(service)], check=True)
        wait_until(lambda: not any(map(is_there, pids)), "all processes of the node have ended")
    assert "Traceback" not in runsv.output()


def test_a_node_ends_with_the_process_that_is_watched(start_node: StartNode) -> None:
    node = start_node(echo=1)
    pid = asyncio.run(upgraded(node))
    wait_until(
        lambda: "connections handed over" in node.output(), "the first process has given all"
    )
    node.kill()
    wait_until(lambda: not is_there(pid), "whoever starts it anew finds its ports free")


def says_goodbye(node: Node, pid: int) -> int | None:
    """How a WebSocket ends when the process `pid` is told to stop."""

    async def scenario() -> int | None:
        client: ClientConnection
        async with connect(f"ws://127.0.0.1:{node.port}/chat?user=1") as client:
            assert (await client.recv()).startswith("s1 ")
            os.kill(pid, signal.SIGTERM)
            await client.wait_closed()
            await eventually(lambda: pid_of(node) is None, "the node has left")
            return client.close_code

    return asyncio.run(scenario())
