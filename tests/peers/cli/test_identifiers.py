"""Whatever identifier a command, a log or the dashboard shows, the other commands accept."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
access_log = "access.log"
pool = "app"
routes = [{{ path = "/cart", pool = "cart" }}]

[pool.app]
sticky = [{{ by = "url-path", regex = "^/doc/(.+)" }}, {{ by = "header", name = "X-User" }}]
backend = [{{ name = "s1", address = "127.0.0.1:{backend}" }}]

[pool.cart]
sticky = [{{ by = "header", name = "X-User" }}]
backend = [{{ name = "c1", address = "127.0.0.1:{other}" }}]
"""


async def visit(node: Node, path: str, user: str) -> None:
    async with await Connection.open(node.door) as connection:
        await connection.request(path, fields={"X-User": user})


def test_commands_accept_the_identifiers_that_are_shown(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    one, other = (backend.port for backend in start_backends("nginx", 2))
    plan = Plan(tables=lambda node: TABLES.format(port=node.port, backend=one, other=other))
    mesh = Mesh(tmp_path, replace(plan, secret=new_secret()), size=1)
    mesh.start()
    [node] = mesh.nodes
    log = node.folder / "access.log"
    for path, user in (("/cart", "ann"), ("/cart", "bob"), ("/", "bob")):
        asyncio.run(visit(node, path, user))
    wait_until(lambda: log.read_text().count("\n") == 3, "the access log has the requests")
    line = json.loads(log.read_text().splitlines()[0])

    def said(*words: str) -> str:
        done = meshlb(node, *words)
        return " ".join((done.stdout + done.stderr).split())

    short = line["key"][:16]  # The dashboard shows no more.
    for key in (["ann"], [line["key"]], [short], [short, "--pool", "app"]):
        assert "c1 (up) of pool cart" in said("explain", *key)
    assert "a pin in several: app, cart" in said("unpin", "bob")
    assert "search the access log" in said("explain", line["request_id"])
    assert "pool cart" in said("explain", "--url", line["host"] + line["target"])
    assert line["key"] in said("pins", "--backend", f"127.0.0.1:{other}")
    assert "c1 of pool cart: draining" in said("drain", f"{line['pool']}/{line['backend']}")
    assert "c1 of pool cart: up" in said("ready", f"127.0.0.1:{other}")
    assert "lb-1 is alive" in said("forget", node.cluster_address)
    assert said("unpin", short) == "unpinned"
    assert "no pin in any pool" in said("explain", "ann")
    asyncio.run(visit(node, "/doc/plan", "ann"))
    assert "recognised by url-path" in said("explain", "plan")
    assert "url-path" in said("pins")
    for words in (["explain", "plan"], ["pins"]):
        assert '"by": "path"' in said(*words, "--json"), "programs rely on it"
