"""Backends that a name server names, while its answers change under traffic.

`MESHLB_DNS_CHANGES=300 MESHLB_LIVE_SOCKETS=100 MESHLB_LIVE_REQUESTS=250` has 300 changes under 500
requests a second and 200 WebSockets, half of them through each node.
"""

import asyncio
import os
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import dns.rcode
import pytest

from tests.fakes.name_server import NameServer
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.live import eventually, live
from tests.peers.harness.mesh import HEADER, Mesh, Node
from tests.peers.harness.place import Place
from tests.peers.harness.ports import free_port

CHANGES = int(os.environ.get("MESHLB_DNS_CHANGES", "6"))
SERVICE = "_http._tcp.app.test"
STAYING = ["app-0", "app-1", "app-2"]
CHANGING = ["app-3", "app-4", "app-5"]


class PodPlace(Place):
    """An address of its own, as each pod has."""

    def __init__(self, number: int) -> None:
        self.address = f"127.0.1.{number + 1}"


class Deployment:
    """Pods, and a name server for each node: caches do not all hear of a change at once."""

    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        self.pods = {name: self._pod(name, folder) for name in STAYING + CHANGING}
        backends.start(list(self.pods.values()))
        self.servers: dict[str, NameServer] = {}

    def _pod(self, name: str, root: Path) -> Backend:
        place, folder = PodPlace(int(name[-1])), root / name
        folder.mkdir(parents=True)
        argv = [PYTHON, "-m", "tests.peers.backends.mirror", "--name", name]
        argv += ["--host", place.address, "--port", str(self.port)]
        return Backend(name, argv, folder, self.port, place=place)

    def tables(self, workers: int = 0) -> Callable[[Node], str]:
        """The listener and the pool of a node, which asks its own name server."""

        def write(node: Node) -> str:
            server = self.servers[node.name] = NameServer()
            self.name(server, STAYING)
            return f"""
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
pool = "app"
timeouts = {{ head = "10m", idle = "3600s", tunnel_idle = "10m" }}

[pool.app]
balance = "round-robin"
sticky = [{HEADER}]
discover = "srv:{SERVICE}"
resolvers = ["127.0.0.1:{server.port}"]
health = {{ interval = "500ms", timeout = "3s", rise = 1, fall = 2 }}
"""

        return write

    def name(self, server: NameServer, pods: Sequence[str]) -> None:
        """Have SRV records of these; every pod that runs has an address."""
        every = [(f"{name}.app.test", pod.place.address, self.port) for name, pod in self.all]
        server.lead(SERVICE, every)
        server.lead(SERVICE, [each for each in every if each[0].partition(".")[0] in pods])

    @property
    def all(self) -> list[tuple[str, Backend]]:
        return [(name, pod) for name, pod in self.pods.items() if pod.is_running]

    def close(self) -> None:
        for server in self.servers.values():
            server.close()


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path / "pods")
    yield deployment
    deployment.close()


def taking(node: Node) -> list[str]:
    """The backends that take new sessions of this node."""
    return sorted(name for name, state in node.backend_states().items() if state == "up")


def start(start_mesh: StartMesh, deployment: Deployment, *, workers: int = 0) -> Mesh:
    mesh = start_mesh(size=2, workers=workers, tables=deployment.tables())
    for node in mesh.nodes:
        wait_until(lambda node=node: taking(node) == STAYING, f"{node.name} has the pods")
    return mesh


async def ask(node: Node, session: str) -> str:
    answer = await fetch(node.door, fields={"X-Session": session})
    assert answer.status == 200, answer
    return answer.backend


def test_nobody_moves_and_nothing_fails_while_pods_come_and_go(
    start_mesh: StartMesh, deployment: Deployment
) -> None:
    mesh = start(start_mesh, deployment, workers=2)
    draw = random.Random(CHANGES)

    async def change(pods: list[str]) -> None:
        """One node after the other hears of it; some answers fail meanwhile."""
        for node in draw.sample(mesh.nodes, len(mesh.nodes)):
            server = deployment.servers[node.name]
            server.rcode = draw.choice([dns.rcode.NOERROR, dns.rcode.SERVFAIL])
            deployment.name(server, [] if draw.random() < 0.2 else pods)
            await asyncio.sleep(draw.random())
            server.rcode = dns.rcode.NOERROR
            deployment.name(server, pods)
        for node in mesh.nodes:
            await eventually(lambda node=node: taking(node) == sorted(pods), f"{pods} are known")

    async def visit(enough: asyncio.Event, homes: dict[str, str]) -> None:
        """Sessions begin all the time, and each meets its pod through either node ever after."""
        while not enough.is_set():
            new = f"visitor-{len(homes)}"
            for session in (new, draw.choice(list(homes) or [new])):
                for node in draw.sample(mesh.nodes, len(mesh.nodes)):
                    pod = await ask(node, session)
                    assert pod == homes.setdefault(session, pod), f"{session} has moved"
            await asyncio.sleep(0.02)

    async def scenario() -> None:
        first, second = mesh.nodes
        enough, homes = asyncio.Event(), dict[str, str]()
        async with (
            live(first.door) as one,
            live(second.door) as other,
            asyncio.TaskGroup() as group,
        ):
            visits = [group.create_task(visit(enough, homes))]
            await change(STAYING + CHANGING)
            await eventually(
                lambda: len(set(homes.values())) == len(deployment.pods), "all have some"
            )
            for _ in range(CHANGES - 1):
                await change(STAYING + [name for name in CHANGING if draw.random() < 0.5])
            enough.set()
            await asyncio.wait(visits)
        assert one.homes == other.homes
        print(f"{CHANGES} changes, {len(homes)} new sessions, {one.answered + other.answered}")

    asyncio.run(scenario())


def test_a_session_at_a_pod_that_one_node_has_not_heard_of_stays_there(
    start_mesh: StartMesh, deployment: Deployment
) -> None:
    mesh = start(start_mesh, deployment, workers=2)
    early, late = mesh.nodes
    deployment.name(deployment.servers[early.name], [*STAYING, "app-3"])
    wait_until(lambda: "app-3" in taking(early), "one node knows it")

    async def scenario() -> None:
        homes = {f"s-{n}": await ask(early, f"s-{n}") for n in range(16)}
        assert "app-3" in homes.values()
        for _ in range(3):
            assert {session: await ask(late, session) for session in homes} == homes
        assert {session: await ask(early, session) for session in homes} == homes
        assert "app-3" not in taking(late), "it takes no new sessions there"

    asyncio.run(scenario())


def test_the_sessions_of_a_pod_that_ends_move_and_those_of_others_stay(
    start_mesh: StartMesh, deployment: Deployment
) -> None:
    mesh = start(start_mesh, deployment)

    async def scenario() -> None:
        homes = {f"s-{n}": await ask(mesh.nodes[n % 2], f"s-{n}") for n in range(12)}
        assert set(homes.values()) == set(STAYING)
        # Kubernetes takes a pod out of the answer first, and the pod serves on for a while.
        for server in deployment.servers.values():
            deployment.name(server, STAYING[:2])
        for node in mesh.nodes:
            wait_until(lambda node=node: taking(node) == STAYING[:2], "it leaves")
            assert {session: await ask(node, session) for session in homes} == homes
        deployment.pods["app-2"].kill()
        for node in mesh.nodes:
            after = {session: await ask(node, session) for session in homes}
            assert "app-2" not in after.values()
            assert all(after[s] == home for s, home in homes.items() if home != "app-2")

    asyncio.run(scenario())


def test_a_name_server_that_fails_is_said_and_changes_nothing(
    start_mesh: StartMesh, deployment: Deployment
) -> None:
    mesh = start(start_mesh, deployment)
    node, server = mesh.nodes[0], deployment.servers[mesh.nodes[0].name]
    assert f"3 backends from srv:{SERVICE}" in meshlb(node, "status").stdout
    server.rcode = dns.rcode.SERVFAIL
    wait_until(lambda: "SERVFAIL" in meshlb(node, "status").stdout, "the status has it")
    assert "backends failed; keeping the known ones" in node.output()
    assert taking(node) == STAYING
    assert "SERVFAIL" in meshlb(node, "pools").stdout

    # A reload keeps them too, and knows nothing else of them.
    reloaded = meshlb(node, "reload")
    assert reloaded.returncode == 0, reloaded.stderr
    assert taking(node) == STAYING
