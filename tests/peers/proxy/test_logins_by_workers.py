"""Every worker of a node lets in the same people, and learns of changes with the others."""

import asyncio
import base64
import json
import os
import shutil
import signal
from pathlib import Path

import bcrypt

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, python_backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.operating import workers
from tests.peers.harness.recipes import Tables

CLIENTS = 12
"""Connections for each question: as good as surely, some to each worker."""

TABLES = """
[[listener]]
name = "web"
bind = "0.0.0.0:80"
access_log = "{log}"
routes = [
    {{ path = "/request", pool = "app" }},
    {{ path = "/users", pool = "app", users_file = "{users}" }},
    {{ pool = "app", auth = {{ pool = "login", path = "/oauth2/auth" }} }},
]

[pool.app]
backend = [{{ name = "app", address = "127.0.0.1:{app}" }}]

[pool.login]
backend = [{{ name = "login", address = "127.0.0.1:{login}" }}]
health = {{ interval = "100ms" }}
"""


def hashes(**passwords: str) -> str:
    """A file of users with these passwords."""
    salt = bcrypt.gensalt(4)
    lines = [
        f"{name}:{bcrypt.hashpw(p.encode(), salt).decode()}\n" for name, p in passwords.items()
    ]
    return "".join(lines)


def basic(credentials: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}"}


class Asked:
    """A node with two workers, asked by many connections at a time."""

    def __init__(self, node: Node, port: int) -> None:
        self.node = node
        self.port = port

    def statuses(self, path: str, fields: dict[str, str]) -> set[int]:
        """What clients get, each on a connection of its own."""

        async def ask() -> set[int]:
            answers = [fetch(self.port, path, fields) for _ in range(CLIENTS)]
            return {answer.status for answer in await asyncio.gather(*answers)}

        return asyncio.run(ask())

    def users_named_at_open_route(self) -> set[str]:
        """Return the names that the application gets in the `Remote-User` of strangers."""

        async def ask() -> set[str]:
            answers = [fetch(self.port, "/request", {"Remote-User": "eve"}) for _ in range(CLIENTS)]
            heard = [json.loads(answer.body)["fields"] for answer in await asyncio.gather(*answers)]
            return {value for fields in heard for name, value in fields if "remote" in name.lower()}

        return asyncio.run(ask())

    def knows(self, credentials: str) -> bool:
        """Whether a name and a password are right, for all workers alike."""
        (status,) = self.statuses("/users", basic(credentials))
        return status == 200

    def replace_workers(self) -> None:
        """Kill each worker, and wait until others serve in their place."""
        for pid in [worker["pid"] for worker in workers(self.node)]:
            os.kill(pid, signal.SIGKILL)
            wait_until(lambda gone=pid: is_replaced(self.node, gone), "another worker serves")


def is_replaced(node: Node, gone: int) -> bool:
    return all(each["pid"] not in (None, gone) and each["accepting"] for each in workers(node))


def test_all_workers_let_in_the_same_people(start_mesh: StartMesh, tmp_path: Path) -> None:
    """One node for many questions: starting it takes longer than all of them."""
    users = tmp_path / "users"
    users.write_text(hashes(ali="first", bo="bo"))
    log = tmp_path / "log/access.log"
    log.parent.mkdir()
    app, login = (
        python_backend("plain", "app", tmp_path),
        python_backend("login", "login", tmp_path),
    )
    backends.start([app, login])
    tables = Tables(TABLES.format(users=users, log=log, app=app.port, login=login.port))
    mesh = start_mesh(tables=tables.tables, size=1, workers=2)
    asked = Asked(mesh.nodes[0], *tables.ports(mesh, 80))
    assert [asked.knows(each) for each in ("ali:first", "ali:other", "bo:bo")] == [
        True,
        False,
        True,
    ]

    assert asked.users_named_at_open_route() == set()

    users.write_text(hashes(ali="second"))
    assert asked.knows("ali:first")
    asked.node.signal(signal.SIGHUP)
    wait_until(lambda: 200 not in asked.statuses("/users", basic("ali:first")), "a reload")
    assert [asked.knows(each) for each in ("ali:second", "bo:bo")] == [True, False]

    users.unlink()
    shutil.rmtree(log.parent)
    asked.replace_workers()
    assert [asked.knows(each) for each in ("ali:second", "bo:bo")] == [True, False]

    check_a_login_service(asked, login)


def check_a_login_service(asked: Asked, login: Backend) -> None:
    known = {"Cookie": "login=ali"}
    assert (asked.statuses("/", known), asked.statuses("/", {})) == ({200}, {401})
    login.kill()
    assert (asked.statuses("/", known), asked.statuses("/", {})) == ({503}, {503})
    login.start()
    wait_until(lambda: asked.statuses("/", known) == {200}, "the login service is back")
    # Each worker hears of it for itself.
    wait_until(lambda: asked.statuses("/", {}) == {401}, "it is back for all workers")
