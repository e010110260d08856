"""The manual's examples for sessions, Socket.IO and BullMQ, while a machine is lost or cut off.

Each runs twice: `mesh.internal` is a floating address, or a fixed list whose first address fails.
Nothing reports a loss of power, not even ARP.
"""

import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from tests.peers.harness import shops, socketio
from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.names import Hosts
from tests.peers.harness.network import Host, Network
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import code

FLOATING = "10.77.0.100"
LISTENER = """
[[listener]]
name = "web"
bind = "0.0.0.0:80"
routes = [{ path = "/", redirect = "https://shop.example" }]
"""
NEED_SYSCTL = ("PHP", "Starlette and FastAPI", "Socket.IO on Python")
"""The examples for which the manual has kernel settings, if the name is a fixed list."""


class Example:
    """An application that is made from a section of the manual, and one user of it."""

    def __init__(self, section: str, server: Backend) -> None:
        self.section, self.server = section, server
        self._cookie = ""

    def works(self) -> bool:
        assert self.server.is_running, f"{self.server.name} ended: {self.server.output()[-2000:]}"
        try:
            with self.server.place.entered():
                return self._use()
        except OSError, HTTPException, WebSocketException, ValueError:
            return False

    def _use(self) -> bool:
        return self._get("/") == {}

    def _get(self, path: str) -> dict[str, object]:
        # Users of Express keep coming, so a time-out for idle connections would never expire.
        timeout_s = 2 if self.section == "Express" else 30
        with closing(HTTPConnection("127.0.0.1", self.server.port, timeout_s)) as connection:
            connection.request("GET", path, headers={"Cookie": self._cookie})
            response = connection.getresponse()
            answer = dict(json.load(response))
            self._cookie = self._cookie or response.getheader("Set-Cookie", "").partition(";")[0]
            return answer


class Shop(Example):
    """It works if its user is still logged in, and can change the session."""

    _is_logged_in = False

    def _use(self) -> bool:
        if not self._is_logged_in:
            self._cookie = ""
            self._get("/login/ann")
        is_known = self._get("/put/tea")["user"] == "ann"
        self._is_logged_in |= is_known
        return is_known


class Ticker(Example):
    """It works if a client of the server that only subscribes gets a new message of the other."""

    def _use(self) -> bool:
        began_at = time.time()
        url = f"ws://127.0.0.1:{self.server.port}/socket.io/?EIO=4&transport=websocket"
        with connect(url, proxy=None, max_queue=None) as client:
            client.recv(30)
            client.send("40")  # Join the main namespace; an event begins with 42.
            own = f'42["time-{self.server.port}"'  # Other examples use the same channel.
            while time.time() < began_at + 30:
                packet = str(client.recv(30))
                if packet.startswith(own) and json.loads(packet[2:])[1] > began_at:
                    return True
        return False


PROGRAMS = (
    (Ticker, "common-jobs.md", "Socket.IO on several servers", "ticker.mjs", "export { io };"),
    (Ticker, "pubsub.md", "Missed messages", "ticker.mjs", "export { io };"),
    (Ticker, "pubsub.md", "Socket.IO on Python", "ticker.py", ""),
    (Example, "sessions.md", "BullMQ", "mailer.mjs", "export { queue };"),
)


def examples(way: str, root: Path) -> Iterator[Example]:
    """Yield all examples, not started yet."""
    for section in shops.KINDS:
        yield Shop(section, shops.shop(section, f"{section}, {way}", root, {}))
    for kind, page, section, program, export in PROGRAMS:
        folder, port = root / f"{section}, {way}", free_port()
        folder.mkdir()
        (folder / "node_modules").symlink_to(socketio.FOLDER / "node_modules")
        main = Path(shutil.copy(shops.SHOPS / program, folder))
        language, runner = ("python", PYTHON) if main.suffix == ".py" else ("js", tool("node"))
        recipe = code(section, language, shops.PAGE.with_name(page))
        recipe = recipe.replace('"mail"', f'"{way}"')  # Or each worker takes the other's jobs.
        main.with_stem("recipe").write_text(recipe + export)
        yield kind(section, Backend(folder.name, [runner, str(main), str(port)], folder, port))


def start_cluster(hosts: list[Host], folder: Path) -> Mesh:
    tables = shops.PAGE.read_text().partition("```toml\n")[2].partition("```")[0] + LISTENER
    plan = Plan(secret=new_secret(), addresses=[f"{FLOATING}/24"], tables=lambda _: tables)
    mesh = Mesh(folder, plan, places=hosts)
    for node in mesh.nodes:
        (node.folder / "redis-password").touch(mode=0o600)
        (node.folder / "redis-password").write_text("PASSWORD")
    mesh.start_voting()
    return mesh


def holder_of(mesh: Mesh) -> Node:
    """Return the node that has the floating address, once one has it."""
    found = []

    def is_held() -> bool:
        for node in mesh.nodes:
            with node.place.entered():
                if f" {FLOATING}/" in subprocess.check_output([tool("ip"), "address"], text=True):
                    found.append(node)
        return bool(found)

    wait_until(is_held, "a node has the floating address")
    return found[0]


def wait_until_all_work(running: list[Example], when: str) -> None:
    def wait(each: Example) -> None:
        took_s = wait_until(each.works, f"{each.server.name} works {when}")
        print(f"{each.server.name}: works {took_s:.1f} s {when}")

    with ThreadPoolExecutor(len(running)) as threads:
        list(threads.map(wait, running))


def start_examples(network: Network, mesh: Mesh, lost: Node, folder: Path) -> list[Example]:
    """Start all examples in both ways, so that they connect to `lost`, and wait until they work."""
    require("sysctl")
    floating, listed = ([*examples(way, folder)] for way in ("floating", "listed"))
    # The resolver prefers addresses with a longer common prefix; to .4 and .5, all are equal.
    *_, plain, tuned = (network.host() for _ in range(5 - len(mesh.nodes)))
    with tuned.entered():
        program, *words = code("When a machine loses power", "sh", shops.PAGE).split()
        subprocess.run([tool(program), *words], check=True)
    own = [node.place.address for node in sorted(mesh.nodes, key=lambda it: it is not lost)]
    for group, addresses in ((floating, [FLOATING]), (listed, own)):
        names = Hosts(folder, "mesh.internal", addresses)
        for each in group:
            is_tuned = group is listed and each.section in NEED_SYSCTL
            each.server.place = tuned if is_tuned else plain
            names.show(each.server)
            each.server.start()
    wait_until_all_work(floating + listed, "after the start")
    clients = {node: node.metric("meshlb_pubsub_clients") for node in mesh.nodes}
    assert clients.pop(lost) > 3 * sum(clients.values()), "too few clients would be affected"
    return floating + listed


def test_the_examples_of_the_manual_survive_a_machine_that_loses_power(tmp_path: Path) -> None:
    with Network() as network:
        mesh = start_cluster([network.host() for _ in range(3)], tmp_path)
        lost = holder_of(mesh)
        running = start_examples(network, mesh, lost, tmp_path)
        network.unplug(lost.place)
        lost.kill()
        wait_until_all_work(running, "after the loss of power")


@pytest.mark.parametrize("size", [2, 3])
def test_the_examples_of_the_manual_leave_a_node_that_is_cut_off(tmp_path: Path, size: int) -> None:
    with Network() as network:
        mesh = start_cluster([network.host() for _ in range(size)], tmp_path)
        first = mesh.nodes[0]
        if size == 2 and holder_of(mesh) is first:  # It has the casting vote, and would go on.
            first.terminate()
            wait_until(lambda: holder_of(mesh) is not first, "the address moves")
            mesh.start_again([first])
            wait_until(
                lambda: first.status()["values"]["casting_voter"] == first.name,
                "the first voter has its vote back",
            )
        lost = holder_of(mesh)
        running = start_examples(network, mesh, lost, tmp_path)
        network.cut([lost.place], [node.place for node in mesh.nodes if node is not lost])
        wait_until(lambda: not lost.status()["quorate"], "the node is in a minority")
        wait_until_all_work(running, "after the cut")
        wait_until(lambda: lost.metric("meshlb_pubsub_clients") == 0, "all clients have left")
