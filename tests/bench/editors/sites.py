"""Three nodes with an application's recipe, between its servers and its editors."""

import json
import re
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.bench.editors.servers import API_KEY, FOLDER
from tests.bench.frame import mesh_of_three
from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import ROOMS_PAGE, Tables, code, put


class EditorSite:
    def __init__(self, folder: Path, application: str, servers: Sequence[Backend]) -> None:
        self.folder, self.application, self.servers = folder, application, servers
        self.stale_exports = 0

    def start(self, rooms: int, workers: int, changes: Mapping[str, str]) -> None:
        backends.start(self.servers)
        files = (authority := Authority(self.folder)).sign("localhost")
        listener = code("Yjs", "toml", ROOMS_PAGE).partition("[pool.")[0]
        pool = re.sub(
            r"10\.0\.1\.(\d):\d+",
            lambda address: f"127.0.0.1:{self.servers[int(address[1]) - 1].port}",
            code(self.application, "toml", ROOMS_PAGE),
        )
        places = {"/etc/meshlb/site.pem": files.cert, "/etc/meshlb/site.key": files.key}
        recipe = Tables(put(listener + pool, {**places, **changes}))
        mesh = mesh_of_three(self.folder, tables=recipe.tables, workers=workers)
        self.nodes, port = mesh.nodes, free_port()
        arguments = [self.application.lower(), port, rooms, *recipe.ports(mesh, 443)]
        argv = ["node", str(FOLDER / "editors.mjs"), *map(str, arguments)]
        self._editors = Backend("editors", argv, self.folder, port)
        self._editors.set_environment(NODE_EXTRA_CA_CERTS=str(authority.ca), API_KEY=API_KEY)
        self._editors.set_environment(NODE_ENV="production")
        backends.start([self._editors])

    def editors(self, command: str) -> Any:
        """Run a command of `editors.mjs`."""
        url = f"http://127.0.0.1:{self._editors.port}/{command}"
        with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:
            return json.load(response)

    def join(self) -> None:
        """Add an editor to each room, and let everybody edit for a while."""
        self.editors("join")
        self.editors("settle")
        time.sleep(2)
        self.editors("settle")

    def leave(self) -> None:
        """Close all rooms, and let the servers save."""
        self.editors("leave")
        time.sleep(3)

    def order(self, *words: str, node: int = 0) -> None:
        done = meshlb(self.nodes[node], *words, patience_s=3 * PATIENCE_S)
        assert done.returncode == 0, done.stdout + done.stderr

    def wait_in_service(self) -> None:
        wait_until(
            lambda: all({*node.backend_states().values()} == {"up"} for node in self.nodes),
            "all backends are up",
        )

    @contextmanager
    def reloaded(self, pattern: str, replacement: str) -> Iterator[None]:
        """Change the file of each node for the time of the block."""
        texts = [node.config.read_text() for node in self.nodes]
        assert re.search(pattern, texts[0]), f"the recipe lacks {pattern}"
        self._reload([re.sub(pattern, replacement, text) for text in texts])
        yield
        self._reload(texts)

    def _reload(self, texts: Sequence[str]) -> None:
        for node, text in zip(self.nodes, texts, strict=True):
            node.config.write_text(text)
            status, answer = node.ask("/v1/reload", method="POST")
            assert status < 300, answer


def restart(server: Backend) -> None:
    server.terminate()
    backends.start([server])
