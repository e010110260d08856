"""Pools with `sessions_of` keep a client at one machine: by HTTP, TCP and UDP, at real nodes."""

import random
import socket
import socketserver
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.fakes.servers import in_thread
from tests.peers.beside.sticky import Farm, compare
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import require
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.views import total, wait_equal

SHARES = 'sessions_of = "app"'
BY_ADDRESS = '{ by = "source-ip" }'
BY_COOKIE = '{ by = "cookie" }'


@pytest.fixture
def udp_ports() -> Iterator[list[int]]:
    """Return the ports of three servers that answer with their names."""
    with ExitStack() as stack:
        ports = []
        for name in (b"s1", b"s2", b"s3"):
            server = socketserver.UDPServer(
                ("127.0.0.1", 0), lambda got, to, _, name=name: got[1].sendto(name, to)
            )
            stack.enter_context(in_thread(server))
            ports.append(server.server_address[1])
        yield ports


class RelatedPools:
    """Two nodes, with a listener for each pool. `app` and `ws` have separate server processes."""

    def __init__(self, start_mesh: StartMesh, start: StartBackends, udp_ports: list[int]) -> None:
        self._start_mesh, self.servers = start_mesh, start("nginx", 6)
        tcp = [each.port for each in self.servers]
        self._backends = {"app": tcp[:3], "ws": tcp[3:], "tcp": tcp[:3], "udp": udp_ports}
        self.ports: dict[tuple[str, str], int] = {}
        self.jars: dict[int, dict[str, str]] = {user: {} for user in range(2, 20)}

    def start(self, rule: str, workers: int, shares: str = SHARES) -> list[Node]:
        self.pools = ["app", "ws"] if rule == BY_COOKIE else [*self._backends]

        def table(node: Node, pool: str) -> str:
            port = self.ports[node.name, pool] = free_port()
            rows = (
                f'{{ name = "s{number}", address = "127.0.0.1:{each}" }}'
                for number, each in enumerate(self._backends[pool], 1)
            )
            return f"""
[[listener]]
name = "{pool}"
bind = "127.0.0.1:{port}"
protocol = "{pool if pool in ("tcp", "udp") else "http"}"
pool = "{pool}"
[pool.{pool}]
{shares * (pool != "app")}
balance = "round-robin"
sticky = [{rule if pool in ("app", "ws") else BY_ADDRESS}]
health = {{ protocol = "{"udp" if pool == "udp" else "tcp"}", interval = "300ms", timeout = "9s" }}
backend = [{", ".join(rows)}]
"""

        self.nodes = self._start_mesh(
            size=2, workers=workers, tables=lambda n: "".join(table(n, p) for p in self.pools)
        ).nodes
        return self.nodes

    def ask(self, user: int, pool: str, node: Node) -> str:
        port, source, jar = self.ports[node.name, pool], (f"127.0.0.{user}", 0), self.jars[user]
        if pool == "udp":
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind((source[0], free_port()))  # A port that was used may have a flow.
                client.settimeout(60)
                client.sendto(b"?", ("127.0.0.1", port))
                return client.recv(9).decode()
        with closing(HTTPConnection("127.0.0.1", port, 60, source)) as connection:
            cookies = "; ".join(map("=".join, jar.copy().items()))
            connection.request("GET", "/", headers={"Cookie": cookies})
            response = connection.getresponse()
            for line in response.headers.get_all("Set-Cookie", ()):
                jar.update([line.partition(";")[0].partition("=")[::2]])
            return f"s{(int(response.read()[1:]) - 1) % 3 + 1}"

    def machines(self) -> dict[int, str]:
        """Let each user ask all pools at all nodes at once, and return the one machine of each."""
        found = {}
        with ThreadPoolExecutor(8) as threads:
            for user in self.jars:
                visits = [(user, pool, node) for pool in self.pools for node in self.nodes]
                random.Random(user).shuffle(visits)
                answers = set(threads.map(lambda visit: self.ask(*visit), visits))
                assert len(answers) == 1, f"user {user} got {answers}"
                found[user] = answers.pop()
        return found

    def shown(self, field: str) -> list[object]:
        """Return a field of the backend s1 in each pool."""
        return [each["backends"][0][field] for each in self.nodes[1].ask("/v1/pools")[1]["pools"]]


@pytest.fixture
def site(
    start_mesh: StartMesh, start_backends: StartBackends, udp_ports: list[int]
) -> RelatedPools:
    return RelatedPools(start_mesh, start_backends, udp_ports)


def succeed(node: Node, *words: str) -> None:
    done = meshlb(node, *words)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("rule", "workers"), [(BY_COOKIE, 0), (f"{BY_COOKIE}, {BY_ADDRESS}", 2)], ids=["cookie", "ip"]
)
def test_a_session_begins_moves_and_ends_for_all_pools(
    site: RelatedPools, rule: str, workers: int
) -> None:
    one, two = nodes = site.start(rule, workers)
    for user in site.jars if rule == BY_COOKIE else ():
        site.ask(user, site.pools[user % 2], one)
    first = site.machines()
    assert site.machines() == first
    wait_equal(nodes)
    assert (len(one.pins()), total(nodes, "conflict")) == (len(first), 0)
    assert set(site.shown("pins")) == {[*first.values()].count("s1")} != {0}

    succeed(one, "drain", "s1", "--pool", "ws")
    assert set(site.shown("state")) == {"draining"}
    assert site.machines() == first
    left = two.ask("/v1/pools/app/backends/s1/remainder")[1]
    assert left["pins"] == site.shown("pins")[0]
    assert left["tunnels"] + left["in_flight"] >= left["pins"] * ("udp" in site.pools), left
    succeed(two, "drain", "s1", "--pool", "app", "--timeout", "0s", "--move", "1s")
    wait_equal(nodes)
    assert set(site.shown("pins")) == {0}
    moved = site.machines()
    assert all((moved[user] == at) == (at != "s1") for user, at in first.items())

    site.servers[4].kill()  # The machine s2 fails only in `ws`.
    assert {site.ask(user, "ws", one) for user in first} == {"s3"}
    wait_equal(nodes)
    assert set(site.machines().values()) == {"s3"}

    succeed(one, "ready", "s1", "--pool", "app")
    assert set(site.shown("state")) == {"up"}
    for name in ("s2", "s3"):
        succeed(one, "weight", name, "0", "--pool", "ws")
    status, _ = one.ask(f"/v1/pins?pool=ws&key={site.jars[2]['MESHLB']}", method="DELETE")
    assert status == 200
    assert site.machines() == dict.fromkeys(first, "s3") | {2: "s1"}


@pytest.mark.parametrize("rule", [BY_COOKIE, BY_ADDRESS], ids=["cookie", "ip"])
def test_sessions_of_each_pool_stay_when_the_pools_begin_to_share(
    site: RelatedPools, rule: str
) -> None:
    nodes = site.start(rule, 0, shares="# apart")
    pools = random.Random(1).choices(site.pools, k=len(site.jars))
    before = {u: site.ask(u, pool, nodes[0]) for u, pool in zip(site.jars, pools, strict=True)}
    wait_equal(nodes)
    for node in nodes:
        node.config.write_text(node.config.read_text().replace("# apart", SHARES))
        succeed(node, "reload")
    assert site.machines() == before


def test_an_import_sticks_like_haproxy_and_the_trial_notices_if_not(tmp_path: Path) -> None:
    require("haproxy", "nginx")
    file, farm = tmp_path / "old.cfg", Farm(tmp_path)
    file.write_text(
        "backend clients\n stick-table type ip size 1k\n"
        + "".join(
            f"listen p{port}\n bind :{port}\n stick on src table clients\n"
            + "".join(f" server s{n} 10.0.0.{n}:{port}\n" for n in (1, 2, 3))
            for port in (80, 443)
        )
    )
    assert compare(file, farm).startswith("alike")
    assert compare(file, farm, lambda new: new.replace("sessions_of", "#")).startswith("in silence")
