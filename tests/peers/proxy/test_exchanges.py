"""Not one byte is lost: exchanges of all sizes and endings, over TCP and WebSocket, with TLS too.

MESHLB_EXCHANGES makes it more of them, MESHLB_SEED others:

    MESHLB_EXCHANGES=100000 make test \\
        PYTEST_ARGS='-s -o faulthandler_timeout=0 tests/peers/proxy/test_exchanges.py'
"""

import asyncio
import os
import ssl
import threading
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness.exchanges import Exchanges, Way
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded

COUNT = int(os.environ.get("MESHLB_EXCHANGES", "200"))
SEED = int(os.environ.get("MESHLB_SEED", "1"))
AT_A_TIME = 24
UPGRADES = 2

LISTENER = """
[[listener]]
name = "{name}"
bind = "127.0.0.1:{port}"
protocol = "{protocol}"
pool = "{pool}"
{tls}
"""
POOL = """
[pool.{name}]
connect_timeout = "1m"
health = {{ interval = "10m", timeout = "1m" }}
balance = "round-robin"
sticky = [{{ by = "source-ip" }}]
{tls}
backend = [{{ name = "s1", address = "127.0.0.1:{port}" }}]
"""


class ExchangeSite:
    """A node, and backends behind it that know what they have to hear."""

    def __init__(self, folder: Path) -> None:
        self.exchanges = Exchanges()
        self._authority = Authority(folder)
        self._files = self._authority.sign("a.example")
        serving = self._files.server_context()
        trusting = ssl.create_default_context(cafile=self._authority.ca)
        self._pools = {
            f"{protocol}{kind}": self.exchanges.backend(is_websocket=protocol == "http", tls=tls)
            for protocol in ("tcp", "http")
            for kind, tls in (("", None), ("-by-tls", serving))
        }
        self.ways = {
            name: Way(name, free_port(), protocol == "http", tls)
            for protocol in ("tcp", "http")
            for kind in ("", "-by-tls")
            for name, tls in ((protocol + kind, None), (f"{protocol}s{kind}", trusting))
        }
        self.plain_ways = [self.ways["tcp"], self.ways["http"]]

    def tables(self, _: Node) -> str:
        """The listeners and pools of its node."""
        by_tls = f'tls = {{ ca = "{self._authority.ca}", server_name = "a.example" }}'
        tls = f'tls = {{ cert = "{self._files.cert}", key = "{self._files.key}" }}'
        pools = [
            POOL.format(name=name, port=port, tls=by_tls if name.endswith("-by-tls") else "")
            for name, port in self._pools.items()
        ]
        listeners = [
            LISTENER.format(
                name=way.name,
                port=way.port,
                protocol="http" if way.is_websocket else "tcp",
                pool=way.name.replace("https", "http").replace("tcps", "tcp"),
                tls=tls if way.tls else "",
            )
            for way in self.ways.values()
        ]
        return "".join(pools + listeners)

    def judge(self) -> None:
        """Say what was done, and that it was right."""
        done, faults = self.exchanges.done, self.exchanges.faults
        for (name, client, backend), count in sorted(done.items(), key=str):
            print(f"{count:7} {name}: client {client.name}, backend {backend.name}")
        print(f"{done.total():7} exchanges, {len(faults)} faults")
        assert faults == [], "\n".join(faults)
        assert done.total() == COUNT


NUMBERS = range(SEED * 1_000_000, SEED * 1_000_000 + COUNT)

pytestmark = pytest.mark.parametrize("workers", [0, 2])


def test_what_is_said_arrives_whole_however_an_exchange_ends(
    workers: int, start_mesh: StartMesh, tmp_path: Path
) -> None:
    site = ExchangeSite(tmp_path)
    start_mesh(size=1, tables=site.tables, workers=workers)
    # What is encrypted costs much more.
    ways = [*site.ways.values(), *site.plain_ways * 8]
    site.exchanges.run(ways, NUMBERS, at_a_time=AT_A_TIME)
    site.judge()


def test_what_is_said_arrives_whole_while_the_node_changes_its_process(
    workers: int, start_mesh: StartMesh, tmp_path: Path
) -> None:
    site = ExchangeSite(tmp_path)
    mesh: Mesh = start_mesh(size=1, tables=site.tables, workers=workers)
    clients = threading.Thread(
        target=site.exchanges.run, args=(site.plain_ways, NUMBERS), kwargs={"at_a_time": AT_A_TIME}
    )
    clients.start()
    for _ in range(UPGRADES):
        asyncio.run(upgraded(mesh.nodes[0]))
    clients.join()
    site.judge()
