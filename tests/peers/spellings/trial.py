"""Sends spellings of closed pages through a compiled and a plain node to real servers."""

import random
import socket
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPResponse
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import tomlkit

from tests.fakes.certificates import Authority, unverified
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.spellings.generator import CLOSED_PAGES, spellings
from tests.peers.spellings.restrictions import CLOSED_PATHS, RESTRICTIONS
from tests.peers.spellings.servers import CLOSED, start_servers

LISTENERS = {restriction.listener for restriction in RESTRICTIONS.values()}
NODES = {"compiled": "1", "plain": "0"}
"""The value of `MESHLB_NATIVE` for each node."""

LEAKS_SHOWN = 40


class Response(NamedTuple):
    status: int
    body: bytes
    target_at_nginx: str | None
    is_closed_page: bool


class Client:
    """Sends targets exactly as they are given, and keeps its connection for as long as it can."""

    def __init__(self, port: int, *, tls: bool = False) -> None:
        self._port = port
        self._tls = unverified() if tls else None
        self._sock: socket.socket | None = None

    def get(self, host: str, target: str, method: str = "GET") -> Response:
        if self._sock is not None:
            with suppress(ConnectionError, HTTPException):  # The server may have closed it.
                return self._exchange(self._sock, host, target, method)
            self.close()
        self._sock = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
        if self._tls is not None:
            self._sock = self._tls.wrap_socket(self._sock)
        return self._exchange(self._sock, host, target, method)

    def _exchange(self, sock: socket.socket, host: str, target: str, method: str) -> Response:
        sock.sendall(f"{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        with HTTPResponse(sock, method=method) as response:
            response.begin()
            body = response.read()
            # The closed pages differ from all others in their size, which a HEAD reveals.
            has_size = response.getheader("Content-Length") == str(len(CLOSED))
            is_closed = body == CLOSED.encode() or (response.status == 200 and has_size)
            result = Response(response.status, body, response.getheader("X-Target"), is_closed)
        if response.will_close:
            self.close()
        return result

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None


@dataclass
class Result:
    """`leaks` has each way to a closed page; `without_node` counts them at each server alone."""

    requests: int = 0
    leaks: list[str] = field(default_factory=list)
    leaking_spellings: set[str] = field(default_factory=set)
    without_node: Counter[str] = field(default_factory=Counter)


class Trial:
    """The servers, and both nodes with a host for each restriction and server."""

    def __init__(self, root: Path) -> None:
        self._root = root
        servers = start_servers(root)
        self._ports = {name: server.port for name, server in servers.items()}
        self.servers = [*servers, "files"]
        self._direct = {name: Client(port) for name, port in self._ports.items()}
        self._clients: dict[tuple[str, str], Client] = {}
        for name, native in NODES.items():
            tables = self._tables(name)
            plan = Plan(tables=lambda _, text=tables: text, secret=new_secret())
            mesh = Mesh(root / name, plan, size=1)
            (mesh.nodes[0].folder / "users").write_text("staff:!\n")
            mesh.nodes[0].set_environment(MESHLB_NATIVE=native)
            mesh.start()
            assert self.get(name, "limit", "nginx", f"/{CLOSED_PAGES[0]}").is_closed_page

    def _tables(self, node: str) -> str:
        authority = Authority(self._root, node)
        files = authority.sign(f"{node}.test")
        listeners: dict[str, dict[str, Any]] = {}
        for name in LISTENERS:
            port = free_port()
            self._clients[node, name] = Client(port, tls=name == "tls")
            listeners[name] = {"name": name, "bind": f"127.0.0.1:{port}", "routes": []}
        listeners["ordered"]["first_route_wins"] = True
        listeners["tls"]["tls"] = {
            "cert": str(files.cert),
            "key": str(files.key),
            "client_ca": str(authority.ca),
            "client_verify": "optional",
        }

        actions = {server: {"pool": server} for server in self._ports}
        actions["files"] = {"files": str(self._root / "files")}
        # The routes without a host close the pages, and lead to each server.
        listeners["all-hosts"]["routes"] += [
            *(path | {"refuse": 403} for path in CLOSED_PATHS),
            *(action | {"query": {"server": server}} for server, action in actions.items()),
        ]
        for name, restriction in RESTRICTIONS.items():
            for server, action in actions.items():
                listeners[restriction.listener]["routes"] += [
                    route | {"host": f"{name}.{server}"} for route in restriction.routes(action)
                ]
        pools = {
            name: {"backend": [{"name": "s1", "address": f"127.0.0.1:{port}"}]}
            for name, port in (self._ports | {"login": self._ports["werkzeug"]}).items()
        }
        return tomlkit.dumps({"listener": list(listeners.values()), "pool": pools})

    def get(
        self, node: str, restriction: str, server: str, path: str, method: str = "GET"
    ) -> Response:
        _, listener, prefix = RESTRICTIONS[restriction]
        return self._clients[node, listener].get(f"{restriction}.{server}", prefix + path, method)

    def run(self, *, seed: int, count: int, shows_progress: bool = False) -> Result:
        """Send each spelling to all servers, behind a drawn node and restriction."""
        rng = random.Random(seed)
        result = Result()
        for number, path in enumerate(islice(spellings(seed), count)):
            if shows_progress and number % 10_000 == 0:
                print(f"{number:,} spellings, {len(result.leaks):,} leaks", flush=True)
            node = rng.choice(list(NODES))
            restriction = rng.choice(list(RESTRICTIONS))
            method = rng.choice(("GET", "GET", "HEAD"))
            for server in rng.sample(self.servers, len(self.servers)):
                response = self.get(node, restriction, server, path, method)
                result.requests += 1
                if response.is_closed_page:
                    result.leaks.append(f"{node} node, {restriction}, {server}: {method} {path}")
                    result.leaking_spellings.add(path)
                    if shows_progress and len(result.leaks) <= LEAKS_SHOWN:
                        print(result.leaks[-1], flush=True)
                # The node refuses this path at the other hosts too, as their routes are the same.
                if response.status in (401, 403) and server not in ("apache", "express", "files"):
                    break

            # The control: the spellings do reach closed pages where nothing closes them.
            server = list(self._direct)[number % len(self._direct)]
            is_reached = self._direct[server].get("localhost", path, method).is_closed_page
            result.without_node[server] += is_reached
        return result

    def close(self) -> None:
        for client in (*self._clients.values(), *self._direct.values()):
            client.close()
