"""Two versions of an application behind routes that split, and clients that keep sessions there."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import COOKIE, HEADER, Node
from tests.peers.harness.ports import free_port

RULES = {"cookie": COOKIE, "header": HEADER, "java": '{ by = "app-cookie", name = "JSESSIONID" }'}
"""The rule of each application, which is at `/NAME` in the pools `NAME-old` and `NAME-new`."""

SERVER = """
    map $uri$cookie_JSESSIONID $login {{ /java "JSESSIONID=$request_id; Path=/"; }}
    server {{
        listen 127.0.0.1:{port} backlog=4096;
        add_header X-Backend {name} always;
        add_header Set-Cookie $login;
        location / {{ return 200; }}
    }}
"""

PARALLEL = 8


def start_versions(root: Path) -> list[Backend]:
    """Start two backends of each version, which issue a JSESSIONID at /java."""
    started = []
    for name in ("old-1", "old-2", "new-1", "new-2"):
        port = free_port()
        started.append(backends.nginx_with(SERVER.format(name=name, port=port), name, root, port))
    backends.start(started)
    return started


def split_of(app: str, share: int) -> str:
    return f"split = {{ {app}-old = {100 - share}, {app}-new = {share} }}"


def tables(node: Node, servers: Sequence[Backend]) -> str:
    """Return a listener whose routes lead to the old version, and the pools of both."""
    text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\n'
    text += f'access_log = "{node.folder / "access.log"}"\n'
    for app in RULES:
        text += f'[[listener.routes]]\npath = "/{app}"\npool = "{app}-old"\n'
    for app, rule in RULES.items():
        for version in ("old", "new"):
            listed = ", ".join(
                f'{{ name = "{each.name}", address = "127.0.0.1:{each.port}" }}'
                for each in servers
                if each.name.startswith(version)
            )
            text += f"[pool.{app}-{version}]\nsticky = [{rule}]\nbackend = [{listed}]\n"
            text += 'balance = "round-robin"\n'
            text += 'health = { interval = "200ms", timeout = "30s", rise = 1, fall = 1 }\n'
    return text


@dataclass(eq=False)
class Session:
    """One client of an application, and the backends that have answered it."""

    app: str
    name: str
    cookies: dict[str, str] = field(default_factory=dict)
    backends: list[str] = field(default_factory=list)

    @property
    def version(self) -> str:
        """The version that has answered last."""
        return self.backends[-1].partition("-")[0]

    async def visit(self, connection: Connection) -> None:
        fields = {"X-Session": self.name} if self.app == "header" else {}
        if self.cookies:
            fields["Cookie"] = "; ".join(map("=".join, self.cookies.items()))
        response = await connection.request(f"/{self.app}", fields=fields)
        if response.cookie is not None:
            name, _, value = response.cookie.partition("=")
            self.cookies[name] = value
        self.backends.append(response.backend)


def new_sessions(name: str, count: int) -> list[Session]:
    """Return `count` sessions of each application."""
    return [Session(app, f"{name}-{number}") for number in range(count) for app in RULES]


def visit(nodes: Sequence[Node], sessions: Iterable[Session], *, times: int = 1) -> None:
    """Let each session send requests in a row, each to a random one of the running `nodes`."""
    left, chance = iter(sessions), Random()

    async def client() -> None:
        running = [node for node in nodes if node.is_running]
        connections = [await Connection.open(node.door) for node in running]
        try:
            for session in left:
                for _ in range(times):
                    await session.visit(chance.choice(connections))
        finally:
            for connection in connections:
                await connection.close()

    async def clients() -> None:
        await asyncio.gather(*(client() for _ in range(PARALLEL)))

    asyncio.run(clients())


def on_new_version(sessions: Iterable[Session]) -> dict[str, int]:
    """Return how many sessions of each application the new version has."""
    counts = Counter(session.app for session in sessions if session.version == "new")
    return {app: counts[app] for app in RULES}


def moved(sessions: Iterable[Session]) -> list[Session]:
    """Return the sessions that more than one backend has answered."""
    return [session for session in sessions if len(set(session.backends)) > 1]
