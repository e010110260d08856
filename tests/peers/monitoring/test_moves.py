"""`meshlb events` says how many sessions have left a backend and why, at real nodes."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshlb.monitoring.history_files import HistoryFile
from tests.peers.conftest import StartMesh
from tests.peers.harness import versions
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.upgrades import upgraded

ROOM = '{ by = "query", name = "room", shared = true }'
Client = tuple[str, dict[str, str]]
"""The target and the fields of a client's requests."""


def visit(nodes: Sequence[Node], clients: Sequence[Client]) -> Counter[str]:
    """Send each client to all nodes at once, and count the clients by their backend."""

    async def backends() -> list[str]:
        answers = [
            await asyncio.gather(*(fetch(node.door, *client) for node in nodes))
            for client in clients
        ]
        return [first.backend for first, *_ in answers]

    return Counter(asyncio.run(backends()))


def with_cookies(node: Node, count: int, target: str = "/") -> tuple[list[Client], Counter[str]]:
    """Return clients that have a cookie but no pin yet, and their number by backend."""
    answers = [asyncio.run(fetch(node.door, target)) for _ in range(count)]
    cookies = (str(answer.field("set-cookie")).partition(";")[0] for answer in answers)
    clients = [(target, {"Cookie": cookie}) for cookie in cookies]
    return clients, Counter(answer.backend for answer in answers)


def moves(node: Node) -> Counter[tuple[str, str]]:
    """Return the cluster's moves by backend and reason."""
    said = meshlb(node, "events", "sessions moved", "--since", "1h", "--json")
    assert said.returncode == 0, said.stderr
    sums = Counter[tuple[str, str]]()
    for event in json.loads(said.stdout)["events"]:
        fields = event["fields"]
        sums[fields["backend"], fields["reason"]] += fields["sessions"]
    return sums


def wait_for_state(nodes: Sequence[Node], backend: str, state: str) -> None:
    for node in nodes:
        wait_until(lambda node=node: node.backend_states()[backend] == state, f"it is {state}")


@pytest.mark.parametrize("workers", [0, 2])
def test_one_command_says_why_users_were_logged_out_after_all_nodes_have_restarted(
    start_mesh: StartMesh, workers: int
) -> None:
    mesh = start_mesh(nginx=2, workers=workers, sticky=(ROOM, HEADER, COOKIE))
    killed, stopped, replaced = mesh.nodes
    clients = [("/", {"X-Session": f"user-{number}"}) for number in range(200)]
    clients += [(f"/?room=room-{number}", {}) for number in range(20)]
    browsers, by_backend = with_cookies(killed, 100)
    lost = visit(mesh.nodes, clients)["s1"] + by_backend["s1"]
    clients += browsers
    mesh.plan.backends[0].kill()
    wait_for_state(mesh.nodes, "s1", "down")
    wait_until(lambda: visit(mesh.nodes, clients) == {"s2": len(clients)}, "all have moved")
    assert moves(killed) == {("s1", "down"): lost}

    asyncio.run(upgraded(replaced))
    saved = killed.folder / "state" / "moves"
    wait_until(lambda: is_saved(killed, saved), "it is saved")
    killed.kill()
    stopped.terminate()
    said = meshlb(replaced, "events", "--since", "1h")
    assert said.returncode == 4
    assert all(f"events of {node.name} are missing" in said.stderr for node in (killed, stopped))

    mesh.start_again([killed, stopped])
    said = meshlb(stopped, "events", "--since", "1h", "--until", "now")
    assert f"{lost} sessions left s1, which was down (pool app" in said.stdout
    assert (said.returncode, "user-1" in said.stdout) == (0, False)


def is_saved(node: Node, file: Path) -> bool:
    events = node.ask("/v1/events?subject=session")[1]["events"]
    saved_count = sum(row[-1] for row in HistoryFile(file).load()[1:])
    return saved_count == sum(event["fields"]["sessions"] for event in events)


def test_the_moves_of_operators_have_their_reasons_and_a_witness_answers(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=4, sticky=(HEADER,), witness="lb-3")
    nodes = first, second = mesh.nodes[:2]
    clients = [("/", {"X-Session": f"user-{number}"}) for number in range(80)]
    expected = {("s1", "draining"): visit(nodes, clients)["s1"]}
    said = meshlb(first, "drain", "s1", "--timeout", "1s", "--move", "1s")
    assert said.returncode == 0, said.stderr

    expected["s2", "maintenance"] = visit(nodes, clients)["s2"]
    assert meshlb(first, "maintenance", "s2").returncode == 0
    expected["s3", "removed"] = visit(nodes, clients)["s3"]
    s3 = mesh.plan.backends[2]
    for node in nodes:
        table = f'[[pool.app.backend]]\nname = "s3"\naddress = "127.0.0.1:{s3.port}"\n'
        replace_in_file(node, (table, ""))
        assert meshlb(node, "reload").returncode == 0
    wait_until(lambda: visit(nodes, clients) == {"s4": 80}, "all are at the last backend")

    assert meshlb(first, "ready", "s1").returncode == 0
    said = meshlb(second, "rebalance", "--pool", "app")
    assert said.returncode == 0, said.stderr
    expected["s4", "rebalanced"] = visit(nodes, clients)["s1"]
    assert moves(first) == moves(mesh.nodes[2]) == expected
    assert first.ask("/v1/events?scope=cluster")[1]["nodes"] == ["lb-1", "lb-2", "lb-3"]


def test_sessions_that_an_operator_moves_out_of_a_split_are_counted(tmp_path: Path) -> None:
    servers = versions.start_versions(tmp_path)

    def tables(node: Node) -> str:
        text = versions.tables(node, servers)
        return text.replace('pool = "cookie-old"', versions.split_of("cookie", 0))

    mesh = Mesh(tmp_path, Plan(tables=tables, secret=new_secret()), size=2)
    mesh.start()
    first = mesh.nodes[0]
    clients, by_backend = with_cookies(first, 20, "/cookie")
    visit(mesh.nodes, clients[:10])  # The others have no pins.
    said = meshlb(first, "split", "cookie-old=0", "cookie-new=100", "--move")
    assert said.returncode == 0, said.stderr
    assert visit(mesh.nodes, clients).keys() == {"new-1", "new-2"}
    assert moves(first) == {(backend, "split"): count for backend, count in by_backend.items()}


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_clients_without_http_are_counted(start_mesh: StartMesh, protocol: str) -> None:
    def tables(node: Node) -> str:
        listener = f'name = "raw"\nbind = "127.0.0.1:{node.port}"\nprotocol = "{protocol}"'
        return f"""[[listener]]\n{listener}\npool = "app"
[pool.app]
sticky = [{{ by = "source-ip" }}]
health = {{ protocol = "tcp", interval = "60s" }}
backend = [{{ name = "s1", address = "{address}" }}, {{ name = "s2", address = "{address}" }}]"""

    def send_from_each_address(node: Node) -> None:
        for number in range(1, 21):
            client = stack.enter_context(socket.socket(type=kind))
            client.bind((f"127.0.1.{number}", 0))
            client.connect(node.door)
            client.send(b"hello")

    def backends_of_pins(node: Node) -> Counter[str]:
        return Counter(backend for backend, *_ in node.pins().values())

    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
        stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(server.getsockname())
        address = "{}:{}".format(*server.getsockname())
        first, second = start_mesh(size=2, tables=tables).nodes
        send_from_each_address(first)
        wait_until(lambda: backends_of_pins(second).total() == 20, "all clients have pins")
        lost = backends_of_pins(second)["s1"]
        assert meshlb(first, "maintenance", "s1").returncode == 0
        for node in (first, second):
            send_from_each_address(node)
        wait_until(lambda: backends_of_pins(first) == {"s2": 20}, "all have moved")
        assert moves(second) == {("s1", "maintenance"): lost}
