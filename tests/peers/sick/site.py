"""Machines with a cable each for clients, the cluster and backends, and a node on each."""

import logging
import os
import threading
from contextlib import ExitStack, closing
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

import pytest
from websockets.sync.server import ServerConnection, serve

from tests.fakes.name_server import NameServer
from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.disk import SmallDisk
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Namespace

SHAPES = {"three": (3, ""), "pair": (2, ""), "witness": (3, "lb-3")}
"""The number of nodes, and the name of the witness."""


class Cable(IntEnum):
    CLIENTS = 1
    CLUSTER = 2
    BACKENDS = 3

    def __str__(self) -> str:
        return self.name.lower()

    def address(self, number: int) -> str:
        return f"10.78.{self.value}.{number}"


SWITCH = 254
"""The host number of clients, the gateway and the name server."""
FLOATING = Cable.CLIENTS.address(100)
BACKENDS_AT, BACKENDS_MOVED_TO = Cable.BACKENDS.address(200), Cable.BACKENDS.address(201)
BACKEND_PORTS = {"s1": 9001, "s2": 9002}
CHAT_PORT, TOOL_PORT = 9003, 9004
FAR_CLIENT = "10.78.9.1"
SERVICE = "_http._tcp.app.test"
WEB_PORT, REDIS_PORT, PASSWORD = 80, 6379, "a-password-for-this-test"
LARGE = bytes(range(256)) * 128

TABLES = """
[redis]
bind = "0.0.0.0:{redis_port}"
password_file = "{password}"

[[listener]]
name = "web"
bind = "0.0.0.0:{web_port}"
pool = "app"
routes = [{{ path = "/chat/", pool = "chat" }}]

[pool.chat]
backend = [{{ name = "chat", address = "{chat}" }}]

[pool.app]
sticky = [{sticky}]
health = {{ path = "/" {health}}}
{backends}
"""
TOOL = f'\n[pool.tool]\nbackend = [{{ name = "tool", address = "127.0.0.1:{TOOL_PORT}" }}]'
FILM = "location /film {{ alias {folder}/files/film; limit_rate 2k; }} location / "


@dataclass(frozen=True, slots=True)
class Setup:
    """What a row needs of its site."""

    disk: str = "tmpfs"
    uses_dns: bool = False
    is_routed: bool = False
    """Whether the clients are behind the gateway."""
    has_tool: bool = False
    rests_backends: bool = False


class Site:
    """A running cluster, which ends with `stack`. Clients and backends are at the `switch`.

    Attributes:
        sick: the node that has the floating address at first, and gets the fault.
        healthy: the other nodes that serve clients.
    """

    def __init__(
        self, shape: str, folder: Path, stack: ExitStack, setup: Setup, *, on_sickness: str
    ) -> None:
        backends.require("ip", "nginx")
        self.folder, self.stack = folder, stack
        size, witness = SHAPES[shape]
        self.switch = self._make_switch()
        self._start_backends()
        self._start_chat()
        tables = self._tables(setup)
        plan = Plan(
            tables=lambda _: tables,
            secret=new_secret(),
            addresses=[f"{FLOATING}/24"],
            witness=witness,
            in_cluster=f'on_sickness = "{on_sickness}"',
        )
        machines = [
            self._plug_in(number, is_witness=witness == f"lb-{number}")
            for number in range(1, size + 1)
        ]
        mesh = Mesh(folder, plan, places=machines)
        self.nodes = mesh.nodes
        self.disks = {node: self._mount(node, setup.disk) for node in self.nodes}
        if setup.is_routed:
            self.switch.ip(
                f"address add {FAR_CLIENT} dev lo",
                f"route replace {Cable.CLIENTS.address(0)}/24 dev {Cable.CLIENTS} src {FAR_CLIENT}",
            )
        mesh.start()
        mesh.wait_for_votes()
        serving = [node for node in self.nodes if node.name != witness]
        holder = None

        def is_held() -> bool:
            nonlocal holder
            return bool(holder := self.holder(serving[0]))

        wait_until(is_held, "a node has the floating address")
        (self.sick,) = (node for node in serving if node.name == holder)
        self.healthy = [node for node in serving if node is not self.sick]

    def holder(self, asked: Node) -> str | None:
        return asked.status()["addresses"][FLOATING]["holder"]

    def address(self, node: Node, cable: Cable) -> str:
        return cable.address(self.nodes.index(node) + 1)

    def port(self, cable: Cable) -> str:
        """Return the switch's end of a cable of the sick machine."""
        return f"{cable}{self.nodes.index(self.sick) + 1}"

    def publish_backends(self, address: str) -> None:
        targets = [(f"{name}.app.test", address, port) for name, port in BACKEND_PORTS.items()]
        self.name_server.lead(SERVICE, targets)

    def _namespace(self) -> Namespace:
        try:
            return self.stack.enter_context(closing(Namespace()))
        except OSError as error:
            pytest.skip(f"network namespaces cannot be made here: {error.strerror}")

    def _make_switch(self) -> Namespace:
        switch, commands = self._namespace(), ["link set lo up"]
        for cable in Cable:
            commands += [
                f"link add {cable} up address 02:00:00:00:0{cable.value}:fe type bridge",
                f"address add {cable.address(SWITCH)}/24 dev {cable}",
            ]
        for address in (BACKENDS_AT, BACKENDS_MOVED_TO):
            commands.append(f"address add {address}/24 dev {Cable.BACKENDS}")
        switch.ip(*commands)
        return switch

    def _plug_in(self, number: int, *, is_witness: bool) -> Namespace:
        machine, outside, inside = self._namespace(), [], ["link set lo up"]
        machine.address = Cable.CLUSTER.address(number)
        path = f"/proc/{os.getpid()}/fd/{machine.descriptor}"
        for cable in [Cable.CLUSTER] if is_witness else Cable:
            card = f"eth{cable.value}"
            outside += [
                f"link add {cable}{number} type veth peer name {card} netns {path}",
                f"link set {cable}{number} master {cable} up",
            ]
            inside += [f"address add {cable.address(number)}/24 dev {card}", f"link set {card} up"]
        if not is_witness:
            inside.append(f"route add default via {Cable.CLIENTS.address(SWITCH)}")
        self.switch.ip(*outside)
        machine.ip(*inside)
        return machine

    def _mount(self, node: Node, kind: str) -> SmallDisk:
        disk = SmallDisk(node.folder / "state", size="256M", kind=kind)
        self.stack.callback(disk.close)
        self.stack.callback((node.folder / "state.image").unlink, missing_ok=True)
        self.stack.callback(node.kill)
        disk.use(node)
        return disk

    def _start_backends(self) -> None:
        (self.folder / "files").mkdir(parents=True)
        (self.folder / "files" / "large").write_bytes(LARGE)
        with (self.folder / "files" / "film").open("wb") as film:
            film.truncate(1 << 26)
        self.backends, server = [], backends.NAMED_SERVER.replace("location / ", FILM)
        for name, port in BACKEND_PORTS.items():
            http = server.format(folder=self.folder, host="*", port=port, name=name)
            self.backends.append(backends.nginx_with(http, name, self.folder, port, self.switch))
            self.stack.callback(self.backends[-1].kill)
        backends.start(self.backends)

    def _start_chat(self) -> None:
        def echo(websocket: ServerConnection) -> None:
            for message in websocket:
                websocket.send(message)

        (quiet := logging.getLogger(__name__)).disabled = True  # Probes only connect.
        with self.switch.entered():
            server = serve(
                echo, "0.0.0.0", CHAT_PORT, ping_interval=None, close_timeout=0, logger=quiet
            )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.stack.callback(server.shutdown)

    def _tables(self, setup: Setup) -> str:
        (password := self.folder / "password").touch(mode=0o600)
        password.write_text(PASSWORD)
        pool = "".join(
            f'[[pool.app.backend]]\nname = "{name}"\naddress = "{BACKENDS_AT}:{port}"\n'
            for name, port in BACKEND_PORTS.items()
        )
        if setup.uses_dns:
            host = Cable.BACKENDS.address(SWITCH)
            with self.switch.entered():
                self.name_server = self.stack.enter_context(closing(NameServer(host)))
            self.publish_backends(BACKENDS_AT)
            pool = f'discover = "srv:{SERVICE}"\nresolvers = ["{host}:{self.name_server.port}"]'
        ports = {"redis_port": REDIS_PORT, "web_port": WEB_PORT}
        return TABLES.format(
            password=password,
            sticky=HEADER,
            backends=pool + TOOL * setup.has_tool,
            chat=f"{Cable.BACKENDS.address(SWITCH)}:{CHAT_PORT}",
            health=", failures = 2 " * setup.rests_backends,
            **ports,
        )
