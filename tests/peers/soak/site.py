"""Three nodes with one pushed file, a listener for each protocol, and their backends."""

import os
import shutil
import signal
import ssl
from contextlib import ExitStack, suppress
from functools import partial
from http.client import HTTPException
from itertools import count
from pathlib import Path
from typing import Any

from tests.fakes.certificates import DAY, Authority, Files
from tests.peers.harness.backends import tool
from tests.peers.harness.child import Child, end_successors, wait_until
from tests.peers.harness.http import Door
from tests.peers.harness.mesh import Node, alive, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.pythons import python_of
from tests.peers.harness.upgrades import is_there, node_is_ready
from tests.peers.protocols.cell import lines
from tests.peers.protocols.clients import SERVER_NAME
from tests.peers.protocols.origin import DatagramOrigin, Origin
from tests.peers.site.machines import SWITCH, Cable, MachineNetwork
from tests.peers.site.stream_clients import PASSWORD, StreamTarget
from tests.peers.soak.stream_service import SUFFIXES, StreamService

WORKERS = {"lb-1": 2, "lb-2": 0, "lb-3": 1}
BACKENDS = 3
CONTROL = "HAProxy"

TTL_S = 60
"""The lifetime of unused pins and of visitors' values, so that many end within a short run."""

STICKY = {
    "web": [{"by": "header", "name": "X-Session"}, {"by": "cookie"}],
    "tunnels": [{"by": "source-ip"}],
    "flows": [{"by": "source-ip"}],
}
"""The pools and their rules."""

NO_ANSWER = (OSError, HTTPException)


class SoakSite(MachineNetwork):
    """The cluster.

    Attributes:
        steady: the node that is never killed or upgraded. Only its Redis port has TLS.
        control: HAProxy on a machine of its own, if it is installed.
        absent: the node that users avoid, as a load balancer in front would make them.
        backends: the servers for TCP and UDP of each name in the file, the oldest first.
        edition: a number in the files, which changes each pool and listener without any effect.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        """Build the site, and move this thread to its switch until `stack` ends."""
        super().__init__(stack)
        stack.enter_context(self.switch.entered())
        if not self.no_cables:
            self.switch.ip("route add local 10.1.0.0/16 dev lo")  # Each user has an address.
        self.folder = folder
        self.nodes = [Node(name, folder / name, place=self.add_machine()) for name in WORKERS]
        self.steady = self.nodes[0]
        self.absent: Node | None = None
        self.edition = 0
        self._authority = Authority(folder)
        self.certificate = self.new_certificate()
        self.service = StreamService(self, self.certificate)
        self.destination = f"localhost:{free_port()}"  # Parents answer in its place.
        self._ports = {name: free_port() for name in [*self._listeners(), "redis"]}
        self._secret = new_secret()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(self.certificate.cert, self.certificate.key)
        self._numbers = count(1)
        self.backends: dict[str, tuple[Origin, Origin]] = {}
        for _ in range(BACKENDS):
            self.add_backend()
        self.control = self._start_control() if shutil.which(tool("haproxy")) else None

    def _start_control(self) -> Child:
        file, machine = self.folder / "haproxy.cfg", self.add_machine()
        self.service.write_haproxy_file(file, self.address(machine, Cable.CLIENTS), self._ports)
        argv = [tool("haproxy"), "-db", "-f", str(file)]
        control = Child(CONTROL, argv, file.with_suffix(".log"), place=machine)
        control.start()
        self.stack.callback(control.kill)
        return control

    def new_certificate(self) -> Files:
        files = self._authority.sign(SERVER_NAME, ends=90 * DAY)
        files.key.chmod(0o600)
        return files

    def add_backend(self) -> str:
        name = f"s{next(self._numbers)}"
        host = self.local(Cable.BACKENDS.address(SWITCH))
        self.backends[name] = Origin(name, self._tls, host), DatagramOrigin(name, self._tls, host)
        return name

    def door(self, proxy: Child, listener: str) -> Door:
        return self.address(proxy.place, Cable.CLIENTS), self._ports[listener]

    def target(self, proxy: Child, *, has_tls: bool) -> StreamTarget:
        suffix = SUFFIXES[has_tls]
        doors = {name: self.door(proxy, f"streams-{name}{suffix}") for name in ("http", "tcp")}
        doors |= {
            "forward": self.door(proxy, "streams-forward"),
            "redis": self.door(proxy, "redis"),
        }
        doors["destination"] = self.service.destination(suffix)
        return StreamTarget(doors, self._authority.ca.read_bytes())

    @property
    def _tls_options(self) -> dict[str, str]:
        return {"cert": str(self.certificate.cert), "key": str(self.certificate.key)}

    @property
    def _pool_options(self) -> dict[str, str]:
        return {"balance": "round-robin", "connect_timeout": f"{60_000 - self.edition % 10_000}ms"}

    def _listeners(self) -> dict[str, dict[str, Any]]:
        tls = self._tls_options
        tunnels = {"pool": "tunnels"}
        by_name = {"names": [SERVER_NAME], **tunnels}
        return {
            "http": {"routes": [{"pool": "web", "limit": {"requests": 10_000, "per": "1m"}}]},
            "https": {"pool": "web", "http2": True, "tls": tls},
            "websocket": tunnels,
            "tcp": {"protocol": "tcp", **tunnels},
            "tls": {"protocol": "tcp", "tls": tls, **tunnels},
            "passthrough": {"protocol": "tcp", "sni": [by_name], **tunnels},
            "udp": {"protocol": "udp", "pool": "flows", "timeouts": {"idle": "30s"}},
            "forward": {"protocol": "forward", "allow": [self.destination], "parents": [tunnels]},
            **self.service.listeners(tls),
        }

    def _pool(self, name: str) -> dict[str, Any]:
        is_udp = name == "flows"
        probe = {"protocol": "udp", "step": [{"send": "?", "expect": "s"}]} if is_udp else {}
        return {
            **self._pool_options,
            "sticky": [rule | {"ttl": f"{TTL_S}s"} for rule in STICKY[name]],
            "health": {"interval": "5s", "timeout": "1m", "rise": 1, **probe},
            "backend": [
                {"name": backend, "address": f"{origins[0].host}:{origins[is_udp].port}"}
                for backend, origins in self.backends.items()
            ],
        }

    def common_file(self) -> str:
        join = [node.cluster_address for node in self.nodes]
        # With `wan`, a busy machine seldom makes a minority, in which less is promised.
        cluster = {"name": "soak", "join": join, "secrets": [self._secret], "profile": "wan"}
        text = f'[node]\nown_file = "own.toml"\n[cluster]\n{lines(cluster)}'
        for name, options in self._listeners().items():
            usual = {"name": name, "timeouts": {"head": "10m", "idle": "1h"}}
            text += f"[[listener]]\n{lines(usual | options)}"
        pools = {name: self._pool(name) for name in STICKY} | self.service.pools(self._pool_options)
        return text + "".join(f"[pool.{name}]\n{lines(pool)}" for name, pool in pools.items())

    def write_own_file(self, node: Node) -> None:
        def bind(listener: str) -> dict[str, str]:
            return {"bind": "{}:{}".format(*self.door(node, listener))}

        log = {"access_log": str(node.folder / "access.log")}
        (password := node.folder / "password").touch(mode=0o600)
        password.write_text(PASSWORD)
        redis = {"password_file": str(password), **bind("redis")}
        own = {
            "node": {"name": node.name, "data_dir": "state", "workers": WORKERS[node.name]},
            "cluster": {"bind": node.cluster_address},
            "admin": {"bind": f"127.0.0.1:{node.admin_port}"},
            "redis": redis | ({"tls": self._tls_options} if node is self.steady else {}),
            "listener": [
                {"name": name, "max_connections": 500 + self.edition % 100, **bind(name), **log}
                for name in self._listeners()
            ],
        }
        (node.folder / "own.toml").write_text(lines(own))

    def start(self) -> None:
        for node in self.nodes:
            node.folder.mkdir()
            node.config.touch(mode=0o600)
            node.config.write_text(self.common_file())
            self.write_own_file(node)
            node.start()
            self.stack.callback(kill, node)
        wait_until(lambda: all(node.is_ready for node in self.nodes), "all nodes are ready")
        self.wait_until_whole()

    def wait_until_whole(self) -> None:
        """Wait until the last fault is over, because less is promised of two at once."""
        for node in self.nodes:
            wait_until(partial(_is_whole, node), f"{node.name} serves, and votes with all others")


def _is_whole(node: Node) -> bool:
    with suppress(*NO_ANSWER):
        if node_is_ready(node) and (status := node.status())["quorate"]:
            return (
                status["values"]["in_sync"]
                and set(status["values"]["voters"]) == alive(node) == set(WORKERS)
                and not status["upgrade"]["taking_over"]
                and all(worker["accepting"] for worker in status["workers"])
            )
    return False


def processes(status: dict[str, Any]) -> list[int]:
    """Return the pids of a node's main process, its workers and its earlier processes."""
    found = [status, *status["workers"], *status["upgrade"]["earlier"]]
    return [each["pid"] for each in found if each["pid"]]


def kill(node: Node) -> None:
    pids = []
    with suppress(*NO_ANSWER, AssertionError):
        pids = processes(node.status())
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    node.kill()
    # Somebody may be reading the node's log, so only Python is ended.
    end_successors(node.folder, program=python_of(node.cwd))
    wait_until(lambda: not any(map(is_there, pids)), f"the processes of {node.name} have ended")
