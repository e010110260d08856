"""Nodes that go on in another process."""

import asyncio
import re
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.lasting import earlier
from tests.peers.harness.live import Live, eventually
from tests.peers.harness.mesh import START_PATIENCE_S, Node


def is_there(pid: int) -> bool:
    """Whether the process runs; one that nobody waits for stays as a zombie."""
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def next_pid(node: Child) -> int | None:
    """The process that goes on after an upgrade, as the node says it."""
    # The second text is that of earlier releases, from which tests upgrade.
    event = "a new process has taken over this node|the node goes on in another process"
    said = re.findall(rf'"(?:{event})", "pid": (\d+)', node.output())
    return int(said[-1]) if said else None


def pid_of(node: Node) -> int | None:
    """Of the process that is the node now; None: between two."""
    try:
        return int(node.status()["pid"])
    except OSError, HTTPException:
        return None


async def order(node: Node) -> tuple[int, dict[str, Any]]:
    """It answers once the new program has started, which takes long on a busy machine."""
    ask = partial(node.ask, "/v1/upgrade", method="POST", timeout_s=START_PATIENCE_S)
    return await asyncio.to_thread(ask)


async def upgraded(node: Node) -> int:
    """Have another process take the node over; its pid."""
    status, answer = await order(node)
    assert status == 202, answer
    await eventually(lambda: pid_of(node) == answer["pid"], "the new process answers")
    await eventually(lambda: node_is_ready(node), "the new process serves")
    return int(answer["pid"])


def node_is_ready(node: Node) -> bool:
    """As `Node.is_ready`, whichever process is the node now."""
    try:
        return node.ask("/readyz")[0] == 200
    except OSError, HTTPException:
        return False


def tunnels(node: Node) -> int:
    return int(node.metric("meshlb_connections", kind="tunnels"))


async def all_moved(node: Node, going: Live) -> None:
    await eventually(lambda: tunnels(node) == len(going.tunnels), "all tunnels have moved")


def upgrade(node: Node) -> int:
    """Upgrade, and wait until the new process knows all earlier ones; return its pid."""
    pid = asyncio.run(upgraded(node))
    wait_until(lambda: 0 not in earlier(node), "the handover is complete")
    return pid
