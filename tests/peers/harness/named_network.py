"""Nodes and HTTP servers that find each other through a name server which the test controls."""

import contextlib
import errno
import http.client
import http.server
import itertools
import json
import os
import random
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.fakes.servers import Quiet
from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Namespace, skip_without_namespaces

NODE = """
node = {{ name = "lb-{number}", workers = {workers} }}
admin = {{ bind = "{address}:7900" }}
cluster = {{ name = "t", bind = "{address}:7946", join = {join}, secrets = ["{secret}"] }}
listener = [
    {{ name = "web", bind = "{address}:8080", pool = "app" }},
    {{ name = "raw", bind = "{address}:9090", pool = "raw", protocol = "tcp" }},
    {{ name = "log", bind = "{address}:514", pool = "log", protocol = "udp" }},
]
[pool.app]
sticky = [{{ by = "header", name = "X-S" }}, {{ by = "app-cookie", name = "SID" }}]
backend = [{{ name = "s1", address = "app.test:8000" }}]
health = {{ interval = "500ms", path = "/" }}
[pool.raw]
sticky = [{{ by = "source-ip" }}]
backend = [{{ name = "s1", address = "app.test:8000" }}]
[pool.log]
sticky = [{{ by = "source-ip" }}]
backend = [{{ name = "s1", address = "app.test:8001" }}]
health = {{ protocol = "udp" }}
"""
MACHINES = ["127.0.0.21", "127.0.0.22", "127.0.0.23"]


class AddressServer:
    """An HTTP server that says its address.

    `/login` begins a session of its own, and `/to/HOST:PORT` redirects there.
    """

    def __init__(self, network: NamedNetwork, ip: str) -> None:
        self.ip = ip
        self.is_dead = threading.Event()
        is_dead = self.is_dead

        class Answer(Quiet, http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                if is_dead.is_set():
                    self.close_connection = True
                    return
                _, is_away, place = self.path.partition("/to/")
                self.send_response(302 if is_away else 200)
                if is_away:
                    self.send_header("Location", f"http://{place}/")
                if self.path == "/login":
                    self.send_header("Set-Cookie", f"SID={next(network.sessions)}")
                self.send_header("Content-Length", str(len(ip)))
                self.end_headers()
                self.wfile.write(ip.encode())

        with network.entered():
            self.server = http.server.ThreadingHTTPServer((ip, 8000), Answer)
            self.datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self.datagrams.bind((ip, 8001))
        network.machines.append(self)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        threading.Thread(target=self._echo, daemon=True).start()

    def _echo(self) -> None:
        while True:
            try:
                asked, source = self.datagrams.recvfrom(100)
                if not asked and source is None:
                    return
                self.datagrams.sendto(self.ip.encode(), source)
            except OSError:
                return

    def stop(self) -> None:
        self.is_dead.set()
        self.server.shutdown()
        self.server.server_close()
        end(self.datagrams)


class NamedNetwork(Namespace):
    """Machines, nodes and a name server, on the loopback of a network of their own."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.ip("link set lo up")
        self.folder = folder
        self.places: list[str] = list(MACHINES)
        self.is_silent = False
        self.part: int | None = None
        """How many of the addresses an answer has, drawn at random; None: all."""
        self.sessions = itertools.count(1)
        self.nodes: list[str] = []
        self.machines: list[AddressServer] = []
        self.clients: list[http.client.HTTPConnection] = []
        (folder / "resolv.conf").write_text("nameserver 127.0.0.53\n")
        self._mounts = mounts_with(folder / "resolv.conf", "/etc/resolv.conf")
        with self.entered():
            self._questions = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self._questions.bind(("127.0.0.53", 53))
        threading.Thread(target=self._serve_names, daemon=True).start()

    def _serve_names(self) -> None:
        with contextlib.suppress(OSError):  # At the end of the test.
            self._answer()

    def _answer(self) -> None:
        """Give all addresses of every name, each time in another order."""
        for turn in itertools.count():
            question, source = self._questions.recvfrom(512)
            if not question:
                return
            end = question.index(b"\0", 12) + 5
            is_four = question[end - 4 : end - 2] == b"\0\1"
            found = self.places if is_four else []
            if found and self.part is not None:
                found = random.Random(turn).sample(found, self.part)
            turned = [found[(turn + n) % len(found)] for n in range(len(found))]
            record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4"
            records = b"".join(record + socket.inet_aton(ip) for ip in turned)
            counts = b"\0\1\0" + bytes([len(found)]) + b"\0\0\0\0"
            if not self.is_silent:
                head = question[:2] + b"\x81\x80" + counts
                self._questions.sendto(head + question[12:end] + records, source)

    def start(
        self, count: int, *, workers: Sequence[int] = (0, 0, 0), template: str = NODE
    ) -> list[Child]:
        """Nodes that join each other, once they serve."""
        self.nodes = [f"127.0.0.{number}" for number in range(11, 11 + count)]
        join = json.dumps([f"{address}:7946" for address in self.nodes])
        secret, started = new_secret(), []
        for number, address in enumerate(self.nodes):
            config = self.folder / f"{number}.toml"
            config.write_text(
                template.format(
                    number=number,
                    workers=workers[number],
                    address=address,
                    join=join,
                    secret=secret,
                )
            )
            argv = [PYTHON, "-m", "meshlb", "run", str(config)]
            node = Child(f"lb-{number}", argv, self.folder / f"{number}.log", place=self)
            node.mounts = f"/proc/{os.getpid()}/fd/{self._mounts}"
            node.start()
            started.append(node)
        for node in started:
            wait_until(partial(is_settled, node), f"{node.name} serves")
            assert node.is_running, node.output()
        return started

    def client(self, address: str, port: int = 8080) -> http.client.HTTPConnection:
        """A connection to a node, kept from request to request."""
        with self.entered():
            client = http.client.HTTPConnection(address, port, timeout=60)
            client.connect()
        self.clients.append(client)
        return client

    def close(self) -> None:
        """End what serves and asks here."""
        for client in self.clients:
            client.close()
        for machine in self.machines:
            machine.stop()
        end(self._questions)
        os.close(self._mounts)
        super().close()

    def ask(self, address: str, **fields: str) -> str:
        """Which machine answers a request through that node."""
        return asked(self.client(address), **fields)

    def told(self, address: str, path: str) -> Any:
        """What the admin API of a node answers."""
        client = self.client(address, 7900)
        client.request("GET", path)
        return json.loads(client.getresponse().read())

    def backend(self, address: str) -> dict[str, Any]:
        """The backend as a node sees it."""
        pools = self.told(address, "/v1/pools")
        pool = next(pool for pool in pools["pools"] if pool["name"] == "app")
        found: dict[str, Any] = pool["backends"][0]
        return found


@contextlib.contextmanager
def named_network(folder: Path) -> Iterator[NamedNetwork]:
    """Make a network that ends with the block, or skip the test if this machine cannot."""
    require("ip", "unshare")
    with skip_without_namespaces():
        network = NamedNetwork(folder)
    with contextlib.closing(network):
        yield network


def mounts_with(file: Path, at: str) -> int:
    """A mount namespace that has `file` at another place; it is there while it is open."""
    mount = 'mount --bind "$0" "$1" && echo mounted && read -r end'
    argv = ["unshare", "--mount", "sh", "-c", mount, str(file), at]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        if not holder.stdout.readline():
            raise OSError(errno.EPERM, "nothing can be mounted")
        return os.open(f"/proc/{holder.pid}/ns/mnt", os.O_RDONLY)


def end(sock: socket.socket) -> None:
    """Close it, also for a thread that waits there."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
    sock.close()


def is_settled(node: Child) -> bool:
    return not node.is_running or "node ready" in node.output()


def asked(client: http.client.HTTPConnection, **fields: str) -> str:
    headers = {name.replace("_", "-"): value for name, value in fields.items()}
    client.request("GET", "/", headers=headers)
    answer = client.getresponse()
    said = answer.read().decode()
    assert answer.status == 200, (answer.status, said)
    return said
