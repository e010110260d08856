"""The ways in which each command can fail, with the exit code that it must have."""

import json
import os
import resource
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from meshlb.config import load
from tests.fakes.servers import in_thread
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.mesh import Node, new_secret
from tests.peers.harness.ports import free_port

CONFIG = """
node = {{ name = "lb-1", own_file = "own.toml", data_dir = "../data" }}
cluster = {{ name = "shop", secrets_file = "secret" }}
[admin]
token_file = "token"
[webhook]
url = "http://127.0.0.1:{closed}/"
[redis]
bind = "127.0.0.1:{redis}"
password_file = "password"
tls.issuer_file = "issuer.pem"
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
routes = [{{ path = "/split", split = {{ app = 1, next = 1 }} }}]
pool = "app"
[pool.app]
balance = "round-robin"
sticky = [{{ by = "header", name = "X-Session" }}]
backend = [{{ name = "s1", address = "{s1}" }}, {{ name = "s2", address = "{s2}" }}]
[pool.next]
sticky = [{{ by = "header", name = "X-Session" }}]
backend = [{{ name = "n1", address = "{s1}" }}]
"""

READS_ONLY = {
    *("invite", "options", "check", "status", "members", "pools", "pins", "explain", "heals"),
    "history",
    *("events", "top", "keys list", "doctor", "help", "version"),
    *("demo", "proxy"),  # These leave nothing behind.
}
BACKUP = "backup {top}/saved --key-file {top}/key @"
WHOLE = BACKUP + " --folder {etc}"
RESTORE = "restore {top}/saved --key-file {top}/key"
ORDERS = (
    *("drain s1", "maintenance s1", "ready s1", "weight s1 2", "split app=1 next=2"),
    *("unpin --pool app alice", "mute disk", "unmute disk", "reload"),
    *("block 192.0.2.9", "unblock 192.0.2.9"),
)


class InstalledNode:
    """A node with its files in `top/etc`."""

    def __init__(self, top: Path, s1: str, s2: str) -> None:
        self.top, self.etc = top, top / "etc"
        self.node = node = Node("lb-1", self.etc)
        self.admin_port, self.secret, self.second = node.admin_port, new_secret(), new_secret()
        self.etc.mkdir()
        text = CONFIG.format(node=node, redis=free_port(), closed=free_port(), s1=s1, s2=s2)
        node.config.write_text(text)
        (self.etc / "own.toml").write_text(
            f'cluster.bind = "{node.cluster_address}"\nadmin.bind = "127.0.0.1:{node.admin_port}"\n'
        )
        for name in ("secret", "token", "password"):
            (self.etc / name).write_text(new_secret())
        self.run("make-ca --folder {etc}")
        load(node.config)
        node.start_and_wait()
        wait_until(lambda: not self.run("push {etc}/node.toml --dry-run @").returncode, "it votes")

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a command line, in which `@` stands for the options that lead to the node."""
        line = line.replace("@", "--admin 127.0.0.1:{admin_port} --token-file {etc}/token")
        return command(*shlex.split(line.format(**vars(self))))

    def files(self) -> dict[Path, tuple[object, ...]]:
        """Return the mode, the group and the content of each file that commands could change."""
        found = (it for it in (*self.top.iterdir(), *self.etc.iterdir()) if it.name != "log")
        return {
            it: (it.stat().st_mode, it.stat().st_gid, it.is_file() and it.read_bytes())
            for it in found
        }


@contextmanager
def missing(name: str, site: InstalledNode) -> Iterator[None]:
    aside = (site.etc / name).rename(site.top / name)
    yield
    aside.rename(site.etc / name)


@contextmanager
def edited(name: str, old: str, new: str, site: InstalledNode) -> Iterator[None]:
    before = (path := site.etc / name).read_text()
    path.write_text(before.replace(old, new, 1))
    yield
    path.write_text(before)


@contextmanager
def pipe(site: InstalledNode) -> Iterator[None]:
    """Make `top/pipe`, with a reader, so that a command which writes to it does not hang."""
    os.mkfifo(path := site.top / "pipe")
    with open(path, "rb+", buffering=0):
        yield
    path.unlink()


@contextmanager
def full_disk(site: InstalledNode, room_bytes: int = 0) -> Iterator[None]:
    before = resource.prlimit(site.node.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(site.node.pid, resource.RLIMIT_FSIZE, (room_bytes, before[1]))
    yield
    resource.prlimit(site.node.pid, resource.RLIMIT_FSIZE, before)


@contextmanager
def reporting(site: InstalledNode, **fields: object) -> Iterator[None]:
    """Add the fault of another member to the node's answers; a real one would heal at some time."""

    class Relay(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            node = HTTPConnection("127.0.0.1", site.node.admin_port)
            node.request(self.command, self.path, body, dict(self.headers))
            answer = json.load(response := node.getresponse())
            node.close()
            if self.command != "GET":
                answer |= {name: fields[name] for name in fields.keys() & answer.keys()}
            self.send_response_only(response.status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        do_GET = do_PUT = do_POST = do_DELETE = forward  # noqa: N815 - the names of http.server

    with in_thread(ThreadingHTTPServer(("127.0.0.1", 0), Relay)) as relay:
        site.admin_port = relay.server_port
        yield
        site.admin_port = site.node.admin_port


class Row(NamedTuple):
    line: str
    code: int
    said: str
    fault: Callable[[InstalledNode], AbstractContextManager[Any]] = nullcontext
    keeps_files: bool = False


TYPO = partial(edited, "node.toml", "[pool.app]", "[pool.app]\nconect_timeout = 1")
UNAPPLIED = partial(edited, "node.toml", "[pool.app]", '[pool.app]\nconnect_timeout = "4s"')
BEHIND = partial(reporting, behind=["lb-2"])
SILENT = partial(reporting, waiting_for=["lb-2"])

FAILURES = [
    Row("run {etc}/node.toml", 1, "in use"),
    Row(
        "init --folder {top}/a/b --address 192.0.2.1 --backend 127.0.0.1:1 --listen 7900",
        2,
        "bound",
        keeps_files=True,
    ),
    Row("join --renumber --folder {etc} 127.0.0.1=192.0.2.1", 1, "Nothing was", keeps_files=True),
    Row("keygen --output {top}/absent/key", 2, "nothing was written", keeps_files=True),
    Row("make-ca --folder {top}", 1, "another CA", keeps_files=True),
    Row("import {top}/haproxy.cfg --force --output {top}/pipe", 2, "next to it", pipe, True),
    Row("report {etc}/node.toml --output {top}/absent/report @", 2, "No such file"),
    Row("webhook test @", 1, "refused"),
    Row("forget lb-9 @", 1, "lb-9"),
    Row("leave --forget @", 1, "no other node"),
    Row("rebalance @", 1, "at least two nodes"),
    Row("reload @", 2, "conect_timeout", TYPO, True),
    Row("upgrade @", 2, "conect_timeout", TYPO, True),
    Row("push {etc}/node.toml @", 2, "conect_timeout", TYPO, True),
    Row("push {etc}/node.toml --dry-run @", 2, "conect_timeout", TYPO, True),
    Row("upgrade --all @", 2, "conect_timeout", TYPO, True),
    *(
        Row(WHOLE, 0, "without the later edits", edit)
        for edit in (
            TYPO,
            UNAPPLIED,
            partial(edited, "own.toml", "", 'node.zone = "a"\n'),
            partial(edited, "password", "", "x"),
        )
    ),
    Row(WHOLE, 1, "no backup was made", partial(missing, "password"), True),
    Row(BACKUP, 1, "would lack the configuration", keeps_files=True),
    Row("backup {top}/next --key-file {top}/lost @", 2, "name the key", keeps_files=True),
    Row(RESTORE + " --init --folder {top}/new --address 192.0.2.1", 4, "once the node runs"),
    *(Row(f"{order} @", 4, "not in force everywhere", BEHIND) for order in ORDERS),
    Row(
        "drill --url http://127.0.0.1:{node.port} --header X-Session --pool app"
        " --sessions 2 --seconds 1 --fault false @",
        1,
        "fault",
    ),
    Row(
        "rollout s2 --pool app --deploy false --drain 0s --move 0s --observe 1s @",
        1,
        "deploy command",
    ),
    Row("keys install {secret} @", 1, "not acknowledged", SILENT),
    Row("keys remove {secret} --force @", 1, "not acknowledged", SILENT),
    Row("keys rotate secret {second} @", 1, "not acknowledged", SILENT),
    Row("keys use {second} @", 1, "not acknowledged", SILENT),
    Row("keys rotate --stolen --folder {etc} @", 2, "conect_timeout", TYPO),
    *(
        Row(f"keys rotate {name} @", 1, "not in force", partial(reporting, failed={"lb-2": "full"}))
        for name in ("token", "redis-password", "ca")
    ),
    Row(WHOLE, 0, "files:"),  # Rotated files are in force without a reload.
    Row("push {etc}/long.toml @", 4, "did not save", partial(full_disk, room_bytes=900_000)),
]
"""One node gets these in this order."""

EXCEPTIONS = {
    "A dead or silent node": Row("ready s1 @", 0, "not acknowledged yet by lb-2", SILENT),
    "A node with a full disk": Row("drain s1 @", 0, "draining", full_disk),
    "A witness": None,
    "A member that is away": None,
    "The other machines still need the code": None,
    "Without systemd": Row(
        "init --folder {top}/a --address 192.0.2.1 --backend 127.0.0.1:1", 0, "start the node"
    ),
    "It names [the files": Row(BACKUP.replace("saved", "sessions"), 0, "lacks the configuration"),
    "It warns of entries": None,
    "It lists what it could not": Row("import {top}/haproxy.cfg", 0, "not carried over"),
    "The archive has the error": Row(
        "report {etc}/node.toml --output {top}/report --admin 127.0.0.1:{admin_port}", 0, "written"
    ),
}
"""The rows of "When 0 leaves something to do" in docs/commands.md; None if it is not run here."""
