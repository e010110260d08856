"""Reloads of a node under traffic: nobody is lost, no request fails, and each change counts."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.peers.conftest import StartBackends, StartMesh, StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.live import eventually, live, more
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.operating import at_backend
from tests.peers.harness.ports import free_port

RELOADS = 12


def reloads(node: Node) -> int:
    return node.output().count("configuration reloaded")


async def reload_by_signal(node: Node) -> None:
    before = reloads(node)
    node.signal(signal.SIGHUP)
    await eventually(lambda: reloads(node) > before, "the reload is in the log")


def test_reloads_under_traffic_lose_no_socket_and_fail_no_request(
    start_backends: StartBackends, start_node: StartNode
) -> None:
    backends = start_backends("mirror", 3)
    node = start_node(backends=backends, balance="round-robin")
    third = node.config.read_text()[node.config.read_text().rindex("[[pool.app.backend]]") :]
    second_door = free_port()

    async def scenario() -> None:
        async with live(node.door) as going:
            for number in range(RELOADS):
                replace_in_file(
                    node, (f' idle = "{3600 + number}s"', f' idle = "{3601 + number}s"')
                )
                await reload_by_signal(node)
                assert number + 1 == reloads(node)
            await more(going, ["s1", "s2", "s3"])
            # A backend goes, and its tunnels stay; it comes back and serves anew.
            going.removed.add("s3")
            replace_in_file(node, (third, ""))
            await reload_by_signal(node)
            before = going.answered["s3"]
            await more(going, ["s1", "s2"])
            assert going.answered["s3"] <= before + 16
            node.config.write_text(node.config.read_text() + third)
            await reload_by_signal(node)
            async with asyncio.timeout(30):
                while (await fetch(node.door)).backend != "s3":
                    pass
            # A faulty file changes nothing, and says so.
            good = node.config.read_text()
            replace_in_file(node, ('pool = "app"', 'pool = "gone"'), ("max_head", "max_heads"))
            refused = await asyncio.to_thread(meshlb, node, "reload")
            assert refused.returncode == 2
            assert "listener[0].pool" in refused.stderr
            assert "max_heads: unknown key" in refused.stderr
            assert len(node.status()["config"]["faults"]) == 2
            # The listener moves, and its clients stay.
            node.config.write_text(good)
            replace_in_file(node, (f":{node.port}", f":{second_door}"))
            told = await asyncio.to_thread(meshlb, node, "reload")
            assert told.stdout.startswith("listener.web.bind: "), told
            with pytest.raises(OSError, match=r"refused|Connect call failed"):
                await fetch(node.door)
            assert (await fetch(second_door)).status == 200
            going.door = second_door
            await more(going, ["s1", "s2"])
            assert going.closed_idle == 0
            assert node.metric("meshlb_connections", kind="tunnels") == len(going.tunnels)

    asyncio.run(scenario())
    assert node.status()["config"]["faults"] == []


HANGS_UP_EARLY = """
import os, signal, sys
os.kill(os.getpid(), signal.SIGHUP)
del sys.path[sys.path.index(os.path.dirname(__file__))], sys.modules["click"]
import click
"""
"""In the place of the first library that a command imports: the signal comes that early."""


def test_signals_during_start_and_during_drain_are_right(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh = start_mesh(plain=1, size=1, shutdown_timeout="10m")
    (node,) = mesh.nodes
    node.terminate()
    (tmp_path / "early").mkdir()
    (tmp_path / "early" / "click.py").write_text(HANGS_UP_EARLY)
    node.set_environment(PYTHONPATH=f"{tmp_path / 'early'}:{os.environ.get('PYTHONPATH', '')}")
    node.start()
    mesh.wait_ready()
    wait_until(lambda: reloads(node) == 1, "the signal of the start was obeyed")

    async def scenario() -> None:
        answer = asyncio.create_task(fetch(node.door, "/slow?ms=3000"))
        await at_backend(node)
        node.signal(signal.SIGTERM)
        await eventually(lambda: "is shutting down:" in node.output(), "the node leaves")
        node.signal(signal.SIGHUP)
        assert (await answer).status == 200

    asyncio.run(scenario())
    assert node.wait() == 0
    assert reloads(node) == 1
