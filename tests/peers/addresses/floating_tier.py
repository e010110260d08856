"""Three nodes with floating addresses, each on its own host, and a client."""

import contextlib
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from meshlb.net.addresses.interfaces import Interfaces
from tests.fakes.servers import Quiet
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Host, Network

ADDRESSES = ("10.77.0.101", "10.77.0.102", "10.77.0.103")

LONG_S = 6.0
"""Longer than newcomers wait."""

CONFIG = """
node = {{ name = "{name}", data_dir = "{folder}/data", shutdown_timeout = "60s" }}
admin = {{ bind = "unix:{folder}/admin" }}
[cluster]
name = "t"
bind = "{address}:7946"
join = {join}
secrets = ["{secret}"]
addresses = {addresses}
{in_cluster}
[[listener]]
name = "web"
bind = "0.0.0.0:80"
routes = [{{ path = "/", redirect = "https://shop.example" }}, {{ path = "/shop", pool = "shop" }}]
[[listener]]
name = "there"
bind = "10.77.0.101:81"
routes = [{{ path = "/", redirect = "https://shop.example" }}]
[[listener]]
name = "raw"
bind = "0.0.0.0:82"
protocol = "tcp"
pool = "shop"
[[pool.shop.backend]]
name = "s1"
address = "{shop}:80"
{more}
"""


class NodeHost:
    """A host with a node."""

    def __init__(self, host: Host, folder: Path, python: str) -> None:
        folder.mkdir()
        self.host, self.folder, self._python = host, folder, python
        self._lock = threading.Lock()
        with host.entered():
            self._interfaces = Interfaces()
            self._interfaces.addresses()  # Its socket stays in this namespace.

    def start(self, *, in_cluster: str = "", **facts: object) -> None:
        text = CONFIG.format(
            in_cluster=in_cluster,
            name=self.folder.name,
            folder=self.folder,
            address=self.host.address,
            **facts,
        )
        (self.folder / "node.toml").write_text(text)
        argv = [self._python, "-m", "meshlb", "run", str(self.folder / "node.toml")]
        self.node = Child(self.folder.name, argv, self.folder / "log", place=self.host)
        self.node.start()

    def command(self, *words: str) -> bool:
        """Tell the node something; whether it has done that."""
        return command(*words, "--admin", f"unix:{self.folder}/admin").returncode == 0

    def close(self) -> None:
        self.node.kill()
        self._interfaces.close()

    def has(self) -> set[str]:
        """The floating addresses that the kernel has."""
        with self._lock:
            found = {str(each.address.ip) for each in self._interfaces.addresses()}
        return found.intersection(ADDRESSES)


class Shop(Quiet, BaseHTTPRequestHandler):
    """A backend that takes a moment for each answer."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        time.sleep(0.02)
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"o")
        self.wfile.flush()
        if self.path == "/shop/long":
            time.sleep(LONG_S)
        if self.path == "/shop/export":
            self.server.export_ends.wait(60.0)
        self.wfile.write(b"k")
        if self.path == "/held":
            with contextlib.suppress(OSError):
                self.rfile.read()
            self.server.held_has_ended.set()


class FloatingTier:
    """Three nodes, a client, and somebody who looks at all kernels all the time."""

    def __init__(
        self, network: Network, folder: Path, *, size: int = 3, python: str = PYTHON
    ) -> None:
        self.network = network
        hosts = [network.host() for _ in range(size)]
        self.client = network.host()
        self.machines = [
            NodeHost(host, folder / f"lb-{n}", python) for n, host in enumerate(hosts, 1)
        ]
        self.facts = {
            "join": [f"{host.address}:7946" for host in hosts],
            "secret": new_secret(),
            "addresses": [f"{address}/24" for address in ADDRESSES],
        }
        self.facts["shop"], self.facts["more"] = self.client.address, ""
        self.doubles: list[str] = []
        self.held_has_ended = threading.Event()
        """Set when the backend loses a connection that has asked for /held."""
        self.export_ends = threading.Event()
        """Lets the backend finish its response to /shop/export."""
        self._ends = threading.Event()
        self._watcher = threading.Thread(target=self._watch)

    def __enter__(self) -> FloatingTier:
        with self.client.entered():
            self._shop = ThreadingHTTPServer((self.client.address, 80), Shop)
        self._shop.held_has_ended = self.held_has_ended
        self._shop.export_ends = self.export_ends
        threading.Thread(target=self._shop.serve_forever).start()
        for machine in self.machines:
            machine.start(**self.facts)
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._watcher.join()
        for machine in self.machines:
            machine.close()
        self._shop.shutdown()
        self._shop.server_close()

    def _watch(self) -> None:
        while not self._ends.wait(0.01):
            # An address may move while one machine after the other is looked at.
            before = [machine.has() for machine in self.machines]
            after = [machine.has() for machine in self.machines]
            for address in ADDRESSES:
                steady = [
                    a and b
                    for a, b in zip(
                        [address in each for each in before],
                        [address in each for each in after],
                        strict=True,
                    )
                ]
                if sum(steady) > 1:
                    self.doubles.append(address)

    def places(self) -> dict[str, str]:
        """Which node has each address."""
        return {a: m.folder.name for m in self.machines for a in m.has()}

    def answers(self, address: str, *, port: int = 80, within_s: float = 0.5) -> bool:
        """Whether somebody answers a client there."""
        with (
            self.client.entered(),
            contextlib.suppress(OSError),
            socket.create_connection((address, port), timeout=within_s) as sock,
        ):
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            return sock.recv(12) == b"HTTP/1.1 308"
        return False

    def wait_all_answer(self, what: str) -> None:
        def do_answer() -> bool:
            running = [machine.node.is_running for machine in self.machines]
            assert any(running), "no node runs"
            return all(self.answers(address) for address in ADDRESSES)

        wait_until(do_answer, what)
