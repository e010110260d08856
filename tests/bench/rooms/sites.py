"""Three nodes of each proxy in front of the servers of rooms, and what operators do with them."""

import asyncio
import json
import os
import random
import signal
import tomllib
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from itertools import product
from pathlib import Path
from typing import ClassVar

from tests.bench.rooms.clients import PORTS, Client, Rooms, RoomServer
from tests.bench.rooms.documents import Store
from tests.bench.usage import family
from tests.peers.harness.backends import NGINX_CONFIG, tool
from tests.peers.harness.child import Child, end_successors
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Host, Network
from tests.peers.harness.recipes import ROOMS_PAGE, code

THREE = ("s1", "s2", "s3")
FOUR = (*THREE, "s4")
CONNECTIONS = 24
"""How many connections a backend of the pool `small` takes from all nodes together."""

SHORT_TTL_S = 4
INTERVALS = {**dict.fromkeys(PORTS, "30s"), "app": "1s"}


class RoomSite(ABC):
    """The nodes of one proxy. `ORDERS` has its words for what an operator can do with s1."""

    ORDERS: ClassVar[Mapping[str, str]]
    RELOAD: ClassVar[signal.Signals]
    nodes: Sequence[Child]

    def __init__(self, folder: Path, network: Network) -> None:
        self.folder, self.network = folder, network
        self.alive = [network.host() for _ in range(3)]
        self.store: Store = {}
        self.backends = {name: RoomServer(name, network.host(), self.store) for name in FOUR}
        self.listed: Sequence[str] = THREE
        self.spreads: dict[str, str] = {}

    @abstractmethod
    def write_files(self) -> None:
        """Write the configuration of each node, with the `listed` backends."""

    @abstractmethod
    async def order(self, verb: str, room: str = "") -> None:
        """Carry out one of the `ORDERS` for all nodes."""

    def rooms(self, pool: str = "app", word: str = "room") -> Rooms:
        return Rooms(self.alive, self.store, pool, word)

    async def start(self) -> None:
        for backend in self.backends.values():
            await backend.listen()
        self.write_files()
        for node in self.nodes:
            node.start()
        await self.wait_ready()
        await asyncio.sleep(2)

    async def wait_ready(self) -> None:
        await asyncio.sleep(2)

    async def wait_in_service(self) -> None:
        """Wait until each node gives new rooms to each backend."""
        missing = set(product(self.alive, self.listed))
        clients: list[tuple[Host, Client]] = []
        async with asyncio.timeout(30):
            while missing:
                for node in [*dict(missing)] * 4:
                    target = f"/ws?room={random.random()}"
                    clients.append((node, Client(self.alive, node, "app", target)))
                tries = (each.has_tried.wait() for _, each in clients)
                await asyncio.gather(asyncio.sleep(0.2), *tries)
                missing -= {(node, each.backend) for node, each in clients}
        for _, each in clients:
            each.task.cancel()

    async def serve(self, names: Sequence[str]) -> None:
        self.listed = names
        await self.reload()
        await self.wait_in_service()

    async def reload(self) -> None:
        self.write_files()
        for node in self.nodes:
            node.signal(self.RELOAD)
            await asyncio.sleep(0.5)
        await asyncio.sleep(1)

    async def upgrade(self) -> None:
        await self.reload()

    def kill_last_node(self) -> None:
        self.alive.pop()
        node = self.nodes[len(self.alive)]
        for pid in family(node.pid) if node.is_running else ():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        while self.alive:
            self.kill_last_node()
        end_successors(self.folder)


class Meshlb(RoomSite):
    ORDERS: ClassVar = {
        "drain": "drain",
        "move": "drain --timeout 1s --move 2s --finish 5s",
        "maintenance": "maintenance",
        "ready": "ready",
        "unpin": "/v1/pins?pool=app&key={}",
    }
    nodes: Sequence[Node]

    def __init__(self, folder: Path, network: Network, *, workers: int, is_shared: bool) -> None:
        super().__init__(folder, network)
        self._is_shared = is_shared
        plan = Plan(
            secret=new_secret(),
            workers=workers,
            tables=lambda _: "".join(map(self._tables, PORTS)),
        )
        self._mesh = Mesh(folder, plan, places=self.alive)
        self.nodes = self._mesh.nodes

    def _tables(self, pool: str) -> str:
        section = "Yjs" if pool == "paths" else "Jitsi Meet"
        (recipe,) = tomllib.loads(code(section, "toml", ROOMS_PAGE))["pool"].values()
        (rule,) = recipe["sticky"]
        rule["shared"] &= self._is_shared
        if pool == "short":
            rule["ttl"] = f"{SHORT_TTL_S}s"
        limit = f'max_connections = {CONNECTIONS}\nqueue_timeout = "1s"' * (pool == "small")
        backends = (
            f'{{ name = "{s}", address = "{self.backends[s].address}" }}' for s in self.listed
        )
        return f"""
[[listener]]
name = "{pool}"
bind = "0.0.0.0:{PORTS[pool]}"
pool = "{pool}"

[pool.{pool}]
balance = "{recipe["balance"]}"
sticky = [{{ {", ".join(f"{key} = {json.dumps(value)}" for key, value in rule.items())} }}]
backend = [{", ".join(backends)}]
health = {{ path = "/health", interval = "{INTERVALS[pool]}", timeout = "2s" }}
connect_timeout = "1s"
{limit}
"""

    def write_files(self) -> None:
        for node in self.nodes:
            node.write_config(self._mesh.plan, self.nodes)

    async def wait_ready(self) -> None:
        await asyncio.to_thread(self._mesh.wait_ready)

    async def reload(self) -> None:
        self.write_files()
        for node in self.nodes:
            await self._ask(node, "POST", "/v1/reload")

    async def upgrade(self) -> None:
        for node in self.nodes[:2]:  # The third keeps its process, to be killed later.
            done = await asyncio.to_thread(meshlb, node, "upgrade")
            assert done.returncode == 0, done.stdout + done.stderr

    async def order(self, verb: str, room: str = "") -> None:
        node, text = self.nodes[1], self.ORDERS[verb].format(room)
        if verb == "unpin":
            await self._ask(node, "DELETE", text)
            return
        done = await asyncio.to_thread(meshlb, node, *text.split(), "s1", "--pool", "app")
        assert done.returncode in ((0, 3) if verb == "move" else (0,)), done.stdout + done.stderr

    async def _ask(self, node: Node, method: str, path: str) -> None:
        status, answer = await asyncio.to_thread(node.ask, path, method=method)
        assert status < 300, answer


class Haproxy(RoomSite):
    ORDERS: ClassVar = {
        "drain": "set server app/s1 state drain",
        "move": "set server app/s1 state maint;shutdown sessions server app/s1",
        "maintenance": "set server app/s1 state maint",
        "ready": "set server app/s1 state ready",
        "unpin": "clear table app key {}",
    }
    RELOAD = signal.SIGUSR2
    KEY, BALANCE, SERVER = "url_param(room)", "leastconn", ""

    def __init__(self, folder: Path, network: Network) -> None:
        super().__init__(folder, network)
        self.nodes = [
            Child(
                name := f"lb-{host.number}",
                [tool("haproxy"), "-W", "-L", name, "-f", f"{folder / name}.cfg"],
                folder / f"{name}.log",
                place=host,
            )
            for host in self.alive
        ]

    def write_files(self) -> None:
        peers = "".join(f" peer {node.name} {node.place.address}:7000\n" for node in self.nodes)
        for node in self.nodes:
            (self.folder / f"{node.name}.cfg").write_text(f"""
global
 nbthread 1
 maxconn 400
 stats socket {self.folder / node.name}.admin level admin
defaults
 mode http
 option redispatch
 option httpchk GET /health
 timeout connect 1s
 timeout check 2s
 timeout queue 1s
 timeout client 1h
 timeout server 1h
peers all
{peers}{"".join(map(self._section, PORTS))}""")

    def _section(self, pool: str) -> str:
        key = "path" if pool == "paths" else self.KEY
        limit = f"maxconn {CONNECTIONS // 3}" * (pool == "small")
        servers = "".join(
            f" server {s} {self.backends[s].address} id {s[1]}\n" for s in self.listed
        )
        ttl_s = SHORT_TTL_S if pool == "short" else 1_200
        return f"""
listen {pool}
 bind :{PORTS[pool]}
 balance {self.BALANCE.format(key)}
 stick-table type string len 100 size 10k peers all expire {ttl_s}s
 stick on {key}
 default-server check inter {INTERVALS[pool]} {self.SERVER} {limit}
{servers}"""

    async def wait_ready(self) -> None:
        await asyncio.sleep(11)  # Until then, a reload would not hand over the tables.

    async def order(self, verb: str, room: str = "") -> None:
        for line, node in product(self.ORDERS[verb].format(room).split(";"), self.nodes):
            reader, writer = await asyncio.open_unix_connection(f"{self.folder / node.name}.admin")
            with closing(writer):
                writer.write(f"{line}\n".encode())
                answer = await reader.read()
            assert not answer.strip(), answer


class BestHaproxy(Haproxy):
    KEY = "url_param(room),url_dec,lower"
    BALANCE = "hash {}\n hash-type consistent"
    SERVER = "weight 100 on-marked-down shutdown-sessions"


class Nginx(RoomSite):
    ORDERS: ClassVar = {"maintenance": "down", "ready": ""}
    RELOAD = signal.SIGHUP

    def __init__(self, folder: Path, network: Network) -> None:
        super().__init__(folder, network)
        self._state = ""
        self.nodes = [
            Child(
                name := f"lb-{host.number}",
                [tool("nginx"), "-e", "stderr", "-c", f"{folder / name}/nginx.conf"],
                folder / f"{name}.log",
                place=host,
            )
            for host in self.alive
        ]

    def write_files(self) -> None:
        http = f"""
            proxy_http_version 1.1; proxy_connect_timeout 1s; proxy_read_timeout 1h;
            proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
            {"".join(map(self._blocks, PORTS))}"""
        for node in self.nodes:
            (folder := self.folder / node.name).mkdir(exist_ok=True)
            text = NGINX_CONFIG.format(folder=folder, http=http)
            (folder / "nginx.conf").write_text(text.replace("master_process off;", ""))

    def _blocks(self, pool: str) -> str:
        key = "$uri" if pool == "paths" else "$arg_room"
        flags = "fail_timeout=2s" + f" max_conns={CONNECTIONS // 3}" * (pool == "small")
        servers = "".join(
            f"server {self.backends[name].address} {flags} {self._state * (name == 's1')};"
            for name in self.listed
        )
        return f"""
            server {{ listen {PORTS[pool]}; location / {{ proxy_pass http://{pool}; }} }}
            upstream {pool} {{ hash {key} consistent; {servers} }}"""

    async def order(self, verb: str, room: str = "") -> None:
        self._state = self.ORDERS[verb]
        await self.reload()
