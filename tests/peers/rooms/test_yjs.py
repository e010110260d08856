"""The servers and clients of y-websocket at three nodes, with the recipe of `docs/rooms.md`."""

import asyncio
import json
import signal
import urllib.request
from collections.abc import Sequence
from pathlib import Path

import pytest

from meshlb.config import parse
from tests.fakes.certificates import Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends, socketio
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import ROOMS_PAGE, Recipe, code
from tests.peers.harness.upgrades import upgraded

DOCUMENTS = 30
SERVER = socketio.FOLDER / "node_modules" / "@y" / "websocket-server" / "src" / "server.js"


class Editors(Backend):
    """Drives `editors.mjs`."""

    def __init__(self, folder: Path, nodes: Sequence[int], authority: Authority) -> None:
        port = free_port()
        argv = ["node", socketio.FOLDER / "editors.mjs", port, DOCUMENTS, *nodes]
        super().__init__("editors", [*map(str, argv)], folder, port)
        self.set_environment(NODE_EXTRA_CA_CERTS=str(authority.ca))

    def ask(self, verb: str = "") -> dict[str, int]:
        url = f"http://127.0.0.1:{self.port}/{verb}"
        with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:
            return dict(json.load(response))

    def join_and_edit(self) -> None:
        self.ask("join")
        self.ask("edit")

    def expect_all_edits(self, after: str) -> None:
        """Edit once more when all are connected: a client that moves carries the earlier edits."""
        wait_until(lambda: not self.ask()["offline"], lambda: f"after {after}: {self.ask()}")
        self.ask("edit")
        wait_until(lambda: not self.ask()["split"], lambda: f"after {after}: {self.ask()}")


def server(folder: Path) -> Backend:
    folder.mkdir()
    made = Backend(folder.name, ["node", str(SERVER)], folder, free_port())
    made.set_environment(HOST="127.0.0.1", PORT=str(made.port))
    return made


def wait_for_state(mesh: Mesh, backend: Backend, state: str) -> None:
    wait_until(
        lambda: all(node.backend_states()[backend.name] == state for node in mesh.nodes),
        f"{backend.name} is {state}",
    )


def test_every_edit_reaches_everybody_through_a_stall_a_deployment_an_upgrade_and_a_kill(
    tmp_path: Path, start_mesh: StartMesh
) -> None:
    socketio.install()
    servers = [server(tmp_path / f"s{number}") for number in (1, 2, 3)]
    backends.start(servers)
    files = (authority := Authority(tmp_path)).sign("rooms.test")
    places = {f"10.0.1.{n}:1234": f"127.0.0.1:{each.port}" for n, each in enumerate(servers, 1)}
    places |= {"/etc/meshlb/site.pem": str(files.cert), "/etc/meshlb/site.key": str(files.key)}
    places['path = "/"'] = 'path = "/", interval = "1s", timeout = "3s", fall = 2'
    recipe = Recipe("Yjs", places, ROOMS_PAGE)
    mesh = start_mesh(tables=recipe.tables)
    first, second, third = mesh.nodes
    backends.start([editors := Editors(tmp_path, recipe.ports(mesh, 443), authority)])
    editors.ask("join")
    editors.join_and_edit()
    editors.expect_all_edits("the start")

    servers[0].signal(signal.SIGSTOP)
    wait_for_state(mesh, servers[0], "down")
    editors.join_and_edit()
    wait_until(lambda: not editors.ask()["offline"], "the stalled server's documents have moved")
    servers[0].signal(signal.SIGCONT)
    wait_for_state(mesh, servers[0], "up")
    editors.expect_all_edits("a stall")

    editors.ask("edit")
    done = meshlb(first, "drain", "s2", "--timeout", "1s", "--move", "2s", "--finish", "2m")
    assert done.returncode == 0, done.stdout + done.stderr
    editors.expect_all_edits("a drain")
    servers[1].kill()
    backends.start(servers[1:2])
    assert meshlb(first, "ready", "s2").returncode == 0
    wait_for_state(mesh, servers[1], "up")
    editors.join_and_edit()
    editors.expect_all_edits("a deployment")

    editors.ask("edit")
    asyncio.run(upgraded(second))
    editors.join_and_edit()
    editors.expect_all_edits("an upgrade")

    third.kill()
    editors.ask("edit")
    editors.expect_all_edits("the loss of a node")


@pytest.mark.parametrize("section", ["Collabora Online", "Jitsi Meet"])
def test_the_other_recipes_are_valid(section: str) -> None:
    listener = '[[listener]]\nname = "web"\nbind = "0.0.0.0:80"\npool = "rooms"\n'
    settings = parse(listener + code(section, "toml", ROOMS_PAGE), directory=Path())
    assert settings.pools["rooms"].sticky[0].shared
