"""Machines for `meshlb init` and `meshlb join`, and requests to their admin API."""

import json
import re
import subprocess
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.network import Host
from tests.peers.harness.pythons import python_of

INIT = ("init", "--listen", "8080", "--backend", "127.0.0.1:9001")
STATUS_PAGE = """
[[listener]]
name = "status"
bind = "0.0.0.0:8404"
routes = [{ status_page = true, from = ["10.0.0.0/8"] }]
"""


class EmptyMachine:
    """A machine on which meshlb is installed, but has no configuration yet."""

    def __init__(self, host: Host, folder: Path) -> None:
        self.host, self.folder = host, folder / "meshlb"
        argv = [PYTHON, "-m", "meshlb", "run", str(self.folder / "node.toml")]
        folder.mkdir()
        self.node = Child(folder.name, argv, folder / "log", place=host)

    def meshlb(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command of meshlb there."""
        return command(*words, place=self.host)

    def set_up(self, *words: str) -> str:
        """Run `meshlb init` or `meshlb join` and start the node; return the command's output."""
        done = self.meshlb(*words, "--folder", str(self.folder), "--address", self.host.address)
        return self._start_after(done)

    def set_up_as_0_10_0(self, *words: str) -> str:
        """Do as `set_up` with the `meshlb init` of 0.10.0, whose admin API has no TLS."""
        where = ("--folder", str(self.folder), "--address", self.host.address)
        released = with_bytecode(RELEASES["0.10.0"])
        with self.host.entered():
            done = subprocess.run(
                [python_of(released), "-m", "meshlb", *words, *where],
                cwd=released,
                capture_output=True,
                text=True,
            )
        return self._start_after(done)

    def _start_after(self, done: subprocess.CompletedProcess[str]) -> str:
        assert done.returncode == 0, done.stderr
        self.name_node()
        self.node.start()
        wait_until(self.status, f"{self.node.name} can be asked")
        return done.stdout

    def name_node(self) -> None:
        """Give the node its own name, because all machines of a test have one host name."""
        own = self.folder / "own.toml"
        if not own.exists():  # A witness has only one file.
            own = self.folder / "node.toml"
        before, _, after = own.read_text().partition("[node]\n")
        named = re.sub(r'name = ".*"\n', "", after.partition("\n[")[0])
        rest = after.partition("\n[")[1] + after.partition("\n[")[2]
        own.write_text(f'{before}\n[node]\nname = "{self.node.name}"\n{named}{rest}')

    def members(self) -> int:
        """Return the number of members that this node sees alive."""
        members = self.ask_json("members").get("members", ())
        return sum(each["state"] == "alive" for each in members)

    def status(self) -> dict[str, Any]:
        """Return the node's status, which is empty while the node does not answer."""
        return self.ask_json("status")

    def ask_json(self, what: str) -> dict[str, Any]:
        """Return the output of `meshlb WHAT --json`. A witness answers only locally."""
        token = self.folder / "token"
        where = ("--admin", f"http://{self.host.address}:7900", "--token-file", str(token))
        done = self.meshlb(what, *(where if token.exists() else ()), "--json")
        return dict(json.loads(done.stdout)) if done.returncode == 0 else {}


def token_in(printed: str) -> str:
    """Return the token for `meshlb join` in the output of `meshlb init`."""
    return max(printed.split(), key=len)


def flags(node: EmptyMachine, scheme: str = "https") -> tuple[str, ...]:
    return (
        f"--admin={scheme}://{node.host.address}:7900",
        f"--token-file={node.folder / 'token'}",
        f"--admin-ca={node.folder / 'ca.pem'}",
    )


def run(machine: EmptyMachine, *words: str) -> str:
    done = machine.meshlb(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def get(host: Host, connection: HTTPConnection, path: str, token: str = "") -> tuple[int, bytes]:
    with host.entered():
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
    response = connection.getresponse()
    return response.status, response.read()
