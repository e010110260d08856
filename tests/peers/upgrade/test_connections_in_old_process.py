"""Connections that cannot move stay in the earlier process, and the node looks after them."""

import asyncio
import os
import signal
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

from tests.fakes.certificates import Authority, Files
from tests.fakes.threaded_tls import threaded_client_context
from tests.peers.conftest import StartNode
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.lasting import STAYING, GrpcChat, LastingSite, clients_of, earlier
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.upgrades import is_there, node_is_ready, order, tunnels, upgrade, upgraded

COME_BACK = 1012

with_and_without_workers = pytest.mark.parametrize("workers", [0, 2])


@pytest.fixture
def site(tmp_path: Path) -> LastingSite:
    return LastingSite(tmp_path / "site")


def left(node: Node) -> int:
    return sum(earlier(node).values())


@contextmanager
def chat(
    site: LastingSite, node: Node, *, source: str = "127.0.0.1", certificate: Files | None = None
) -> Iterator[ClientConnection]:
    context = threaded_client_context(site.ca)
    if certificate is not None:
        context.load_cert_chain(certificate.cert, certificate.key)
    sock = socket.create_connection(node.door, source_address=(source, 0))
    with connect(
        f"wss://localhost:{node.port}/chat",
        sock=sock,
        ssl=context,
        open_timeout=PATIENCE_S,
        ping_interval=None,
    ) as client:
        assert echoes(client)
        yield client


def echoes(client: ClientConnection) -> bool:
    try:
        client.send("more")
        return client.recv(PATIENCE_S) == "more"
    except ConnectionClosed:
        return False


def close_code(client: ClientConnection) -> int | None:
    with pytest.raises(ConnectionClosed) as closed:
        client.recv(PATIENCE_S)
    return closed.value.rcvd and closed.value.rcvd.code


@with_and_without_workers
def test_no_encrypted_connection_is_cut_by_upgrades_that_fail_or_succeed(
    start_node: StartNode, tmp_path: Path, workers: int
) -> None:
    pytest.importorskip("grpc", reason="grpcio is not installed", exc_type=ImportError)
    site = LastingSite(tmp_path / "site", has_grpc=True)
    node = start_node(tables=site.tables, workers=workers)
    kinds = [(kind, node.port) for kind in (*STAYING, "requests1", "requests2")]
    with (
        clients_of(site, [*kinds, ("passed", site.passed[node.name])]) as clients,
        closing(GrpcChat(site, node.port)) as call,
    ):
        assert call.goes_on()
        upgrade(node)
        assert clients.faults() == {}
        good = node.config.read_text()
        replace_in_file(node, (node.cluster_address, f"127.0.0.1:{site.backend.port}"))
        assert asyncio.run(order(node))[0] == 202
        wait_until(lambda: "upgrade failed" in node.output(), "the second upgrade fails")
        wait_until(lambda: node_is_ready(node), "the node serves again")
        node.config.write_text(good)
        upgrade(node)
        assert clients.faults() == {}
        assert call.goes_on()
        assert call.channel.unary_unary("/test.Rpc/Echo")(b"new", timeout=PATIENCE_S) == b"new"
        assert call.goes_on()
        wait_until(lambda: left(node) > len(STAYING), "all that cannot move are counted")
        pids = earlier(node)
        assert clients.end() == {}
    wait_until(lambda: earlier(node) == {}, "no earlier process is left")
    assert all(_ends(pid) for pid in pids if pid != node.pid)
    assert "Traceback" not in node.output()
    assert node.terminate() == 0


def _ends(pid: int) -> bool:
    wait_until(lambda: not is_there(pid), f"process {pid} ends")
    return True


@with_and_without_workers
def test_pins_counts_and_a_stop_of_the_node_cover_earlier_processes(
    start_node: StartNode, site: LastingSite, workers: int
) -> None:
    node = start_node(tables=partial(site.tables, ttl="20s"), workers=workers)
    kinds = ("websocket1", "websocket2", "events1", "events2", "login")
    at_backend: Callable[[], float] = partial(node.metric, "meshlb_backend_connections", pool="app")
    with (
        clients_of(site, [(kind, node.port) for kind in kinds]) as clients,
        chat(site, node) as own,
    ):
        pins = node.pins()
        assert len(pins) == len(kinds)
        upgrade(node)
        assert "connections left since" in meshlb(node, "status").stdout
        wait_until(lambda: at_backend() == 5, "tunnels and responses count at their backend")
        assert tunnels(node) == 3
        relayed = node.metric("meshlb_relayed_bytes_total")
        with clients_of(site, [("requests1", node.port)]):
            wait_until(lambda: len(node.pins()) > len(pins), "another session begins")
        wait_until(lambda: node.pins().keys() <= pins.keys(), "its pin expires, as it is idle")
        assert node.pins() == pins
        wait_until(lambda: node.metric("meshlb_relayed_bytes_total") > relayed, "bytes count")
        assert clients.end() == {}
        wait_until(lambda: at_backend() == 1, "the backend sees them leave")
        (pid,) = earlier(node)
        node.signal(signal.SIGTERM)
        assert close_code(own) == COME_BACK
    assert node.wait() == 0
    _ends(pid)


@with_and_without_workers
def test_connections_of_earlier_processes_count_towards_the_limit_of_a_listener(
    start_node: StartNode, site: LastingSite, workers: int
) -> None:
    node = start_node(tables=site.tables, workers=workers)
    with chat(site, node) as first, chat(site, node), ThreadPoolExecutor() as threads:
        replace_in_file(node, ("http2 = true", "max_connections = 2"))
        upgrade(node)
        third = threads.submit((another := ExitStack()).enter_context, chat(site, node))
        wait_until(lambda: "the connection limit is reached" in node.output(), "it has to wait")
        assert not third.done()
        first.close()
        third.result()
        another.close()


@with_and_without_workers
def test_a_changed_guard_reaches_the_clients_of_earlier_processes(
    start_node: StartNode, site: LastingSite, workers: int
) -> None:
    node = start_node(tables=site.tables, workers=workers)
    with ExitStack() as stack:
        one, two, three = (
            stack.enter_context(chat(site, node, source=f"127.0.0.{n}")) for n in (1, 2, 3)
        )
        replace_in_file(node, ("http2 = true", 'routes = [{ from = ["127.0.0.2"], refuse = 403 }]'))
        upgrade(node)
        assert close_code(two) is None
        assert echoes(three)
        upgrade(node)
        replace_in_file(node, ('["127.0.0.2"]', '["127.0.0.3"]'))
        assert meshlb(node, "reload").returncode == 0
        assert close_code(three) is None
        assert echoes(one)


@with_and_without_workers
def test_a_block_reaches_the_clients_of_earlier_processes(
    start_node: StartNode, site: LastingSite, workers: int
) -> None:
    node = start_node(tables=site.tables, workers=workers)
    with chat(site, node) as other, chat(site, node, source="127.0.0.2") as blocked:
        upgrade(node)
        assert left(node) == 2
        assert meshlb(node, "block", "127.0.0.2").returncode == 0
        assert close_code(blocked) is None
        assert echoes(other)


@with_and_without_workers
def test_clients_with_certificates_outlast_an_upgrade_until_a_list_or_a_route_refuses_them(
    start_node: StartNode, site: LastingSite, tmp_path: Path, workers: int
) -> None:
    authority, revoked = Authority(tmp_path, "clients"), tmp_path / "revoked.pem"
    certificates = [authority.sign(name) for name in ("ann", "bob", "eve")]
    revoked.write_bytes(authority.revoking())
    demands = f"""routes = [
    {{ path = "/chat", certificate = {{ common_name = "nobody" }}, refuse = 403 }},
    {{ path = "/chat", require_certificate = true, pool = "app" }},
]
tls = {{ client_ca = "{authority.ca}", client_crl = "{revoked}","""
    node = start_node(
        tables=lambda node: site.tables(node).replace("tls = {", demands), workers=workers
    )
    with ExitStack() as stack:
        ann, bob, eve = (
            stack.enter_context(chat(site, node, certificate=each)) for each in certificates
        )
        revoked.write_bytes(authority.revoking(certificates[2]))
        upgrade(node)
        assert close_code(eve) is None
        assert echoes(bob)
        replace_in_file(node, ('"nobody"', '"bob"'))
        assert meshlb(node, "reload").returncode == 0
        assert close_code(bob) is None
        assert echoes(ann)
        revoked.write_bytes(authority.revoking(ends=timedelta(seconds=4)))
        assert meshlb(node, "reload").returncode == 0
        assert close_code(ann) is None, "the list has expired"


@pytest.mark.parametrize("change", ["route", "maintenance"])
def test_a_login_ends_once_its_requests_would_be_treated_differently(
    start_node: StartNode, site: LastingSite, change: str
) -> None:
    node = start_node(tables=site.tables)
    trust = ssl.create_default_context(cafile=site.ca)
    with closing(HTTPSConnection("localhost", node.port, context=trust)) as client:
        for fields in ({"Authorization": "NTLM TlRMTVNTUAADAAAA"}, {}):
            client.request("GET", "/private", headers=fields)
            response = client.getresponse()
            assert (response.status, response.read()) == (200, b"private")
            if fields:
                upgrade(node)
        assert left(node) == 1
        if change == "route":
            closed = '[[listener.routes]]\npath = "/private"\nrefuse = 403\n'
            replace_in_file(
                node, ('[[listener]]\nname = "passed"', f'{closed}[[listener]]\nname = "passed"')
            )
            done = meshlb(node, "reload")
        else:
            done = meshlb(node, "maintenance", "s1", "--pool", "app")
        assert done.returncode == 0, done.stderr
        client.sock.settimeout(PATIENCE_S)
        assert client.sock.recv(1) == b""


def test_a_long_response_without_tls_stays_too(start_node: StartNode, site: LastingSite) -> None:
    node = start_node(backends=[site.backend], shutdown_timeout="1s")
    with socket.create_connection(node.door, PATIENCE_S) as client, client.makefile("rb") as body:
        client.sendall(b"GET /events HTTP/1.1\r\nHost: shop\r\n\r\n")
        assert body.readline() == b"HTTP/1.1 200 OK\r\n"
        upgrade(node)
        assert left(node) == 1
        assert asyncio.run(fetch(node.door)).status == 200


def test_operators_wait_for_earlier_processes_or_limit_their_time(
    start_node: StartNode, site: LastingSite
) -> None:
    node = start_node(tables=site.tables)
    with chat(site, node) as client, ThreadPoolExecutor() as threads:
        waiting = threads.submit(meshlb, node, "upgrade", "--wait")
        wait_until(lambda: "keeps the connections" in node.output(), "the first process stays")
        wait_until(lambda: earlier(node) == {node.pid: 1}, "the node knows it")
        assert not waiting.done()
        replace_in_file(node, ("[node]", '[node]\nlinger_timeout = "1s"'))
        assert meshlb(node, "reload").returncode == 0
        assert close_code(client) == COME_BACK
        assert waiting.result().returncode == 0
    assert earlier(node) == {}
    assert node.terminate() == 0


@contextmanager
def hanging(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def test_hung_earlier_processes_are_killed_except_the_one_that_the_supervisor_watches(
    start_node: StartNode, site: LastingSite
) -> None:
    node = start_node(tables=site.tables, shutdown_timeout="1s")
    with ExitStack() as stack:
        stack.enter_context(chat(site, node))
        second = upgrade(node)
        client = stack.enter_context(chat(site, node))
        upgrade(node)
        for pid in (node.pid, second):
            stack.enter_context(hanging(pid))
        replace_in_file(node, ("[node]", '[node]\nlinger_timeout = "1s"'))
        asyncio.run(upgraded(node))
        assert close_code(client) is None
        wait_until(lambda: earlier(node) == {}, "the node no longer waits for them")
        assert "hangs and cannot be killed" in node.output()
        with chat(site, node):
            assert is_there(node.pid)
    assert node.terminate() == 0


def test_a_node_that_stops_leaves_no_hung_earlier_worker(
    start_node: StartNode, site: LastingSite
) -> None:
    node = start_node(tables=site.tables, workers=1, shutdown_timeout="1s")
    with chat(site, node) as client:
        upgrade(node)
        (pid,) = earlier(node)
        with hanging(pid):
            assert node.terminate() == 0
            assert close_code(client) is None


def test_ten_upgrades_leave_only_processes_with_connections_and_a_crash_ends_them(
    start_node: StartNode, site: LastingSite
) -> None:
    node = start_node(tables=site.tables)
    pids, chats = [node.pid], {}
    with ExitStack() as stack:
        for number in range(10):
            if number in (0, 4, 9):
                chats[pids[-1]] = stack.enter_context(chat(site, node))
            pids.append(upgrade(node))
        assert earlier(node) == dict.fromkeys(chats, 1)
        assert all(_ends(pid) for pid in pids[:-1] if pid not in chats)
        assert all(map(echoes, chats.values()))
        os.kill(pids[-1], signal.SIGKILL)
        assert [close_code(each) for each in chats.values()] == [COME_BACK] * 3
    assert node.wait() == 128 + signal.SIGKILL, "the supervisor sees how the node has ended"
    assert all(map(_ends, pids))
