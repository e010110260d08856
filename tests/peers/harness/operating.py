"""Steps that an operator takes at real nodes, and what the nodes report."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Node


def refused_start(node: Node) -> str:
    """Start a node that must end with status 1 and one line; returns that line."""
    before = len(node.output())
    node.start()
    assert node.wait() == 1
    said = node.output()[before:].strip()
    assert len(said.splitlines()) == 1, said
    assert "Traceback" not in said
    return said


def recent_events(node: Node, match: str = "") -> list[dict[str, Any]]:
    return list(node.ask(f"/v1/events?match={match}")[1]["events"])


def workers(node: Node) -> list[dict[str, Any]]:
    return list(node.status()["workers"])


def secret_states(node: Node) -> dict[str, dict[str, str]]:
    """Return the state of each cluster secret at each member, as this node knows it."""
    keys: list[dict[str, Any]] = node.ask("/v1/keys")[1]["keys"]
    return {key["id"]: key["members"] for key in keys}


def switch_secret(mesh: Mesh, secret: str) -> tuple[str, str]:
    """Install `secret` at one node and switch to it at another; return the old and the new id."""
    one, two = mesh.nodes[:2]
    (old,) = secret_states(one)
    installed = meshlb(one, "keys", "install", "-", given=secret)
    assert installed.returncode == 0, installed.stderr
    (new,) = set(secret_states(two)) - {old}
    assert all(f"{node.name} holds {new}" in installed.stdout for node in mesh.nodes)
    early = meshlb(two, "keys", "remove", old)
    assert early.returncode == 1
    assert f"still encrypts with the secret {old}" in early.stderr
    assert meshlb(two, "keys", "use", new).returncode == 0
    return old, new


def rename_onto(path: Path, content: bytes) -> None:
    path.with_name("next").write_bytes(content)
    path.with_name("next").rename(path)


async def at_backend(node: Node) -> None:
    """Wait until a request is under way at the backend."""

    def is_there() -> bool:
        (pool,) = node.ask("/v1/pools")[1]["pools"]
        return any(backend["connections"] for backend in pool["backends"])

    await asyncio.to_thread(wait_until, is_there, "the request is at the backend")


def redis_clients(node: Node) -> int:
    return int(node.metric("meshlb_pubsub_clients"))


def start_behind(mesh: Mesh, servers: Sequence[Backend]) -> None:
    """Start servers that need running nodes, and wait until every node uses them."""
    backends.start(servers)
    for node in mesh.nodes:
        wait_until(lambda node=node: set(node.backend_states().values()) == {"up"}, "all are up")
