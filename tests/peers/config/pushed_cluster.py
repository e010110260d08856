"""Three nodes that share one file through `meshlb push`."""

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import START_PATIENCE_S, WORKERS, Mesh, Node, Plan, new_secret
from tests.peers.harness.place import Place


def own_part(node: Node) -> str:
    """What a node has to itself."""
    return f"""
[node]
name = "{node.name}"
data_dir = "{node.folder / "state"}"
[cluster]
bind = "{node.cluster_address}"
[admin]
bind = "127.0.0.1:{node.admin_port}"
[[listener]]
name = "web"
bind = "{node.place.address}:{node.port}"
"""


class PushedCluster:
    """Three nodes with one file, each with its own beside it."""

    def __init__(
        self, folder: Path, backends: Any, places: Sequence[Place] = (), old: Path | None = None
    ) -> None:
        """With `old` the last node runs the program there."""
        self.mesh = Mesh(folder, Plan(secret=new_secret()), places=places)
        self.nodes = self.mesh.nodes
        self.nodes[-1].cwd = old or self.nodes[-1].cwd
        self.backends = backends
        self.file = folder / "common.toml"
        for node in self.nodes:
            node.config.write_text(self.text("s1"))
            (node.folder / "own.toml").write_text(own_part(node))
        self.mesh.start()

    def text(self, *backends: str, more: str = "") -> str:
        """The common file, with these backends."""
        join = ", ".join(f'"{node.cluster_address}"' for node in self.nodes)
        listed = "\n".join(
            f'    {{ name = "{each.name}", address = "127.0.0.1:{each.port}" }},'
            for each in self.backends
            if each.name in backends
        )
        return f"""
[node]
own_file = "own.toml"
shutdown_timeout = "5s"
workers = {WORKERS}
[cluster]
name = "test"
join = [{join}]
secrets = ["{self.mesh.plan.secret}"]
[[listener]]
name = "web"
pool = "app"
{more}
[pool.app]
sticky = [{{ by = "cookie" }}]
health = {{ interval = "1s", rise = 1 }}
backend = [
{listed}
]
"""

    def push(
        self, text: str, *options: str, at: int = 0, encoding: str = "utf-8"
    ) -> subprocess.CompletedProcess[str]:
        """Push a text at a node, as an operator does."""
        file = self.file.with_suffix(f".{at}")
        file.write_bytes(text.encode(encoding))
        patience_s = 3 * START_PATIENCE_S
        return meshlb(self.nodes[at], "push", str(file), *options, patience_s=patience_s)

    def all_have_backends(self, *backends: str) -> bool:
        """Whether every node that runs has exactly these backends, in its memory and its file."""
        running = [node for node in self.nodes if node.is_running]
        return all(sorted(node.backend_states()) == [*backends] for node in running) and all(
            node.config.read_bytes() == running[0].config.read_bytes() for node in running
        )

    def refused(self, text: str, *options: str, at: int = 0, code: int = 2) -> str:
        """Return the errors of a push that changes nothing, without the progress of a slow one."""
        before = [node.config.read_bytes() for node in self.nodes]
        pushed = self.push(text, *options, at=at)
        assert pushed.returncode == code, pushed
        assert [node.config.read_bytes() for node in self.nodes] == before
        return re.sub(r"(?m)^waiting for [-\w, ]+\n", "", pushed.stderr)
