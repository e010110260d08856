"""A site with a floating address, and a node with a small disk on each machine."""

from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.fakes.name_server import NameServer
from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.disk import SmallDisk
from tests.peers.harness.mesh import HEADER, WORKERS, Mesh, Node, Plan, new_secret
from tests.peers.site.crowd import StreamCrowd
from tests.peers.site.machines import BACKEND_HOSTS, SWITCH, Cable, MachineNetwork

SHAPES = {"three": (3, ""), "pair": (2, ""), "witness": (3, "lb-3")}
"""The number of nodes, and the name of the witness."""


FLOATING = Cable.CLIENTS.address(100)
UNUSED_FLOATING = Cable.CLIENTS.address(101)
BACKENDS_AT, BACKENDS_MOVED_TO = BACKEND_HOSTS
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
routes = [{{ path = "/streams/", pool = "chat" }}, {routes}]

[pool.chat]
backend = [{{ name = "chat", address = "{chat}" }}]

[pool.app]
balance = "round-robin"
sticky = [{sticky}]
health = {{ path = "/" {health}}}
{backends}
"""
TOOL = f'\n[pool.tool]\nbackend = [{{ name = "tool", address = "127.0.0.1:{TOOL_PORT}" }}]'


@dataclass(frozen=True, slots=True)
class Setup:
    """What a row needs of its site."""

    disk: str = "tmpfs"
    uses_dns: bool = False
    is_routed: bool = False
    """Whether the clients are behind the gateway."""
    has_tool: bool = False
    rests_backends: bool = False
    mode: str = ""
    workers: int = WORKERS
    tables: str = ""
    """More listeners and pools."""
    routes: str = ""
    """More routes of the web listener."""
    addresses: tuple[str, ...] = (FLOATING,)
    forgotten_port: int | None = None
    """A port that the second node's firewall closes from the start; only for a `ReleaseSite`."""


class SickSite(MachineNetwork):
    """A running cluster, which ends with `stack`.

    Attributes:
        sick: the node that has the floating address at first, and gets the fault.
        healthy: the other nodes that serve clients.
    """

    def __init__(
        self, shape: str, folder: Path, stack: ExitStack, setup: Setup, *, on_sickness: str
    ) -> None:
        backends.require("nginx")
        super().__init__(stack)
        if self.no_cables:
            pytest.skip(self.no_cables)
        self.folder = folder
        size, witness = SHAPES[shape]
        self._start_backends()
        self.crowd = StreamCrowd(self)
        self.crowd.start(self.crowd.backends.listen(("0.0.0.0", CHAT_PORT))).result()
        tables = self._tables(setup)
        plan = Plan(
            tables=lambda _: tables + setup.tables,
            secret=new_secret(),
            addresses=[f"{address}/24" for address in setup.addresses],
            witness=witness,
            mode=setup.mode,
            workers=setup.workers,
            in_cluster=f'on_sickness = "{on_sickness}"',
        )
        machines = [
            self.add_machine(is_witness=witness == f"lb-{number}") for number in range(1, size + 1)
        ]
        mesh = Mesh(folder, plan, places=machines)
        self.nodes = mesh.nodes
        self.disks = {node: self._mount(node, setup.disk) for node in self.nodes}
        if setup.is_routed:
            self.switch.ip(
                f"address add {FAR_CLIENT} dev lo",
                f"route replace {Cable.CLIENTS.address(0)}/24 dev {Cable.CLIENTS} src {FAR_CLIENT}",
            )
        self._start_nodes(mesh)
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

    def publish_backends(self, address: str) -> None:
        targets = [(f"{name}.app.test", address, port) for name, port in BACKEND_PORTS.items()]
        self.name_server.lead(SERVICE, targets)

    def _start_nodes(self, mesh: Mesh) -> None:
        mesh.start_voting()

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
        self.backends, server = [], backends.NAMED_SERVER
        for name, port in BACKEND_PORTS.items():
            http = server.format(folder=self.folder, host="*", port=port, name=name)
            self.backends.append(backends.nginx_with(http, name, self.folder, port, self.switch))
            self.stack.callback(self.backends[-1].kill)
        backends.start(self.backends)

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
            routes=setup.routes,
            sticky=HEADER,
            backends=pool + TOOL * setup.has_tool,
            chat=f"{Cable.BACKENDS.address(SWITCH)}:{CHAT_PORT}",
            health=", failures = 2 " * setup.rests_backends,
            **ports,
        )
