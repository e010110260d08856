"""`meshlb rebalance --kind`, for connections that cannot be asked to reconnect."""

import asyncio
import ssl
from collections import Counter
from contextlib import closing, nullcontext, suppress
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.cli.crowd import rebalance
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade

KINDS = {"tcp": "TCP tunnels", "forward": "CONNECT tunnels", "redis": "Redis connections"}
CLIENTS = 12


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while line := await reader.readline():
            writer.write(line)


class Installation:
    """The ports of two nodes, and clients that go on to the second when the first closes.

    Attributes:
        at: the connected clients, by kind and node.
    """

    def __init__(self, folder: Path) -> None:
        self.ports = {name: free_port() for name in (*KINDS, "echo")}
        self.at: Counter[tuple[str, str]] = Counter()
        authority = Authority(folder)
        self._files = authority.sign("localhost")
        self._trust = ssl.create_default_context(cafile=authority.ca)

    def tables(self, node: Node) -> str:
        """Return the listeners. With TLS, tunnels stay in an earlier process; the others move."""
        return f"""
            [[listener]]
            name = "broker"
            bind = "{node.redis_host}:{self.ports["tcp"]}"
            protocol = "tcp"
            pool = "app"
            tls = {{ cert = "{self._files.cert}", key = "{self._files.key}" }}
            [[listener]]
            name = "out"
            bind = "{node.redis_host}:{self.ports["forward"]}"
            protocol = "forward"
            allow = ["127.0.0.1:{self.ports["echo"]}"]
            [[pool.app.backend]]
            name = "s1"
            address = "127.0.0.1:{self.ports["echo"]}"
        """

    async def visit(self, kind: str, nodes: list[Node], last: bytes = b"PING") -> None:
        tls = {"ssl": self._trust, "server_hostname": "localhost"} if kind == "tcp" else {}
        for node in nodes:
            reader, writer = await asyncio.open_connection(node.redis_host, self.ports[kind], **tls)
            with closing(writer):
                if kind == "forward":
                    writer.write(b"CONNECT 127.0.0.1:%d HTTP/1.0\r\n\r\n" % self.ports["echo"])
                    await reader.readuntil(b"\r\n\r\n")
                for line in (*[b"PING"] * 6, last):  # So it gets into the kernel, where it can.
                    writer.write(line + b"\r\n")
                    assert await reader.readline()
                self.at[kind, node.name] += 1
                with nullcontext() if kind == "redis" else pytest.raises(ConnectionResetError):
                    await reader.read()
                self.at[kind, node.name] -= 1

    async def wait_for(self, clients: int) -> None:
        await asyncio.to_thread(wait_until, lambda: self.at.total() == clients, "all have come")


def test_each_kind_is_named_and_spread_only_on_request(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    site = Installation(tmp_path)

    async def story() -> None:
        plan = {"tables": site.tables, "redis_port": site.ports["redis"], "workers": 2}
        nodes = full, empty = (await asyncio.to_thread(start_mesh, size=2, **plan)).nodes
        # These are the oldest, but would lose something with their connections.
        words = b"SUBSCRIBE news", b"MULTI", b"WATCH key", b"PING\r\nBLPOP jobs 0"
        staying = [asyncio.create_task(site.visit("redis", [full], last)) for last in words]
        await site.wait_for(len(staying))
        kinds = (["redis"] * CLIENTS + ["tcp", "forward"] * CLIENTS)[len(staying) :]
        others = [asyncio.create_task(site.visit(kind, nodes)) for kind in kinds]
        await site.wait_for(3 * CLIENTS)
        await asyncio.to_thread(upgrade, full)
        await asyncio.to_thread(wait_until, lambda: has_counted(empty), "all are counted")
        code, said = await rebalance(empty)
        assert (code, "counting only WebSockets" in said) == (0, True), said
        for kind, noun in KINDS.items():
            assert f"{noun} are uneven and stay (lb-1 12, lb-2 0); `--kind {kind}`" in said
            assert site.at[kind, full.name] == CLIENTS
            code, result = await rebalance(empty, "--kind", kind)
            assert (code, f"after 6 {noun} were closed" in result) == (0, True), result
            await site.wait_for(3 * CLIENTS)
            assert site.at[kind, full.name] == 6
            assert full.metric("meshlb_connections_rebalanced_total", kind=kind) == 6
        assert not any(task.done() for task in staying + others)
        for kind in ("udp", None, ["tcp"]):
            assert full.ask("/v1/rebalance", method="POST", body={"kind": kind})[0] == 400

    async def with_backend() -> None:
        with closing(await asyncio.start_server(echo, "127.0.0.1", site.ports["echo"])):
            await story()

    asyncio.run(with_backend())


def has_counted(node: Node) -> bool:
    _, plan = node.ask("/v1/rebalance", method="POST", body={"dry_run": True})
    return plan.get("others") == {kind: {"lb-1": CLIENTS, "lb-2": 0} for kind in KINDS}
