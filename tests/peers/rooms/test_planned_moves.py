"""A document that moves is saved by its old server before the new one loads it, at real nodes."""

import asyncio
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.fakes.certificates import Authority
from tests.fakes.servers import in_thread
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.upgrades import upgraded

RULE = '{ by = "url-path", shared = true, save_time = "2s" }'
SAVE_S = 0.7


class Documents(BaseHTTPRequestHandler):
    """Adds a line for each editor, and saves some time after the editor has left."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        site, self.close_connection = self.server.site, True
        if "Upgrade" not in self.headers:
            self.export()
            return
        lines = site.saved.get(self.path, 0) + 1
        self.wfile.write(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: edit\r\n\r\n")
        self.wfile.write(b"%d %d\n" % (self.server.server_port, lines))
        with suppress(OSError):
            self.rfile.read()
        threading.Timer(SAVE_S, site.saved.__setitem__, (self.path, lines)).start()

    def export(self):
        """Send the number of saved lines, but stay silent at the server that was asked first."""
        site = self.server.site
        site.exporters.append(self.server.server_port)
        if self.server.server_port == site.exporters[0]:
            with suppress(OSError):
                self.rfile.read()
        else:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n%d" % site.saved.get(self.path, 0))

    def do_PUT(self):
        self.server.site.may_answer.wait(PATIENCE_S)
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


class Editor:
    def __init__(self, sock: socket.socket, path: str) -> None:
        self.sock = sock
        fields = "Host: localhost\r\nConnection: upgrade\r\nUpgrade: edit"
        sock.sendall(f"GET {path} HTTP/1.1\r\n{fields}\r\n\r\n".encode())
        with sock.makefile("rb") as received:
            assert b" 101 " in received.readline()
            list(iter(received.readline, b"\r\n"))
            self.port, self.lines = map(int, received.readline().split())

    def is_closed(self) -> bool:
        with suppress(ConnectionError):
            return not self.sock.recv(1)
        return True


class DocumentSite(ExitStack):
    """Four servers with a common store: two in pool blue, one in pool green, and a spare."""

    def __init__(self) -> None:
        super().__init__()
        self.saved, self.may_answer = {}, threading.Event()
        self.exporters = []
        self.servers = [ThreadingHTTPServer(("127.0.0.1", 0), Documents) for _ in range(4)]
        self.ports = [each.server_port for each in self.servers]
        for server in self.servers:
            self.enter_context(in_thread(server)).site = self

    def tables(self, node: Node, listener: str = 'pool = "blue"') -> str:
        listed = [f'{{ name = "s{port}", address = "127.0.0.1:{port}" }}' for port in self.ports]
        common = f'sticky = [{RULE}]\nmax_connections = 50\nqueue_timeout = "0s"'
        common += '\nbalance = "round-robin"'
        common += '\nresponse_timeout = "10m"'  # An export waits through a slow machine's upgrade.
        return (
            f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\n{listener}\n'
            f"[pool.blue]\n{common}\nbackend = [{listed[0]}, {listed[1]}]\n"
            f"[pool.green]\n{common}\nbackend = [{listed[2]}]\n"
        )

    def open(self, node: Node, path: str = "/doc", trust: ssl.SSLContext | None = None) -> Editor:
        sock = socket.create_connection(node.door, PATIENCE_S)
        sock = trust.wrap_socket(sock, server_hostname="localhost") if trust else sock
        return Editor(self.enter_context(sock), path)

    def begin_export(self, node: Node) -> HTTPConnection:
        client, before = HTTPConnection(*node.door, timeout=PATIENCE_S), len(self.exporters)
        self.callback(client.close)
        client.request("GET", "/doc")
        wait_until(lambda: len(self.exporters) > before, "a server has the request")
        return client


@pytest.fixture
def site():
    with DocumentSite() as site:
        yield site


def order(node: Node, *words: str) -> None:
    done = meshlb(node, *words)
    assert done.returncode == 0, done.stderr


def test_every_node_waits_for_the_save_after_maintenance_and_a_move_in_a_split(start_mesh, site):
    split = "routes = [{ split = { blue = 1, green = 0 } }]"
    one, two = start_mesh(size=2, workers=2, tables=lambda node: site.tables(node, split)).nodes
    first = site.open(one)
    order(one, "maintenance", f"s{first.port}")
    with ThreadPoolExecutor() as threads:
        mover = threads.submit(site.open, two)
        assert first.is_closed()
        joiner = threads.submit(site.open, one)
        remainder = f"/v1/pools/blue/backends/s{first.port}/remainder"
        wait_until(lambda: one.ask(remainder)[1]["empty"], "the old server may be stopped")
        assert site.saved
        editors = joiner.result(), mover.result()
        assert [each.lines for each in editors] == [2, 2]

        order(one, "split", "blue=0", "green=1", "--move")
        began_at = time.monotonic()
        mover = threads.submit(site.open, two)
        assert all(each.is_closed() for each in editors)
        editors = site.open(one), mover.result()
        assert {(each.port, each.lines) for each in editors} == {(site.ports[2], 3)}
    without_wait_s, timed = time.monotonic() - began_at - 2, "meshlb_http_first_byte_seconds"
    wait_until(lambda: two.metric(f"{timed}_count", pool="green"), "the response is counted")
    assert two.metric(f"{timed}_sum", pool="green") < without_wait_s


def test_a_reload_takes_a_room_to_another_pool_and_address_after_its_save(
    tmp_path, start_node, site
):
    authority = Authority(tmp_path)
    files, trust = authority.sign("localhost"), ssl.create_default_context(cafile=authority.ca)
    listener = f'pool = "blue"\ntls = {{ cert = "{files.cert}", key = "{files.key}" }}\n'
    listener += 'routes = [{ path = "/stays", split = { blue = 1, green = 0 } }]'
    node = start_node(workers=0, tables=lambda node: site.tables(node, listener))
    in_earlier_process = site.open(node, trust=trust)
    asyncio.run(upgraded(node))
    editor, bystander = site.open(node, trust=trust), site.open(node, "/stays", trust)
    replace_in_file(node, ("blue = 1, green = 0", "blue = 0, green = 1"))
    changes = ('pool = "blue"', 'pool = "green"'), (f':{site.ports[2]}"', f':{site.ports[3]}"')
    for number, change in enumerate(changes, 2):
        replace_in_file(node, change)
        with ThreadPoolExecutor() as threads:
            threads.submit(order, node, "reload")
            assert editor.is_closed()
            editor = site.open(node, trust=trust)
        assert (editor.port, editor.lines) == (site.ports[number], number)
    assert in_earlier_process.is_closed()
    assert (bystander.lines, "/stays" in site.saved) == (1, False)


def test_a_drain_lets_a_write_finish_and_ends_after_the_save(start_mesh, site):
    one, two = start_mesh(size=2, workers=0, tables=site.tables).nodes
    writer = site.open(one)
    others = (site.open(one, f"/{number}") for number in range(40))
    other = next(each for each in others if each.port == writer.port)
    upload = HTTPConnection(*two.door, timeout=PATIENCE_S)
    site.callback(upload.close)
    upload.request("PUT", "/doc")

    def connections() -> dict[str, dict[str, int]]:
        return one.ask("/v1/explain?pool=blue&key=/doc")[1]["room"]["connections"]

    wait_until(lambda: connections()["lb-2"], "the write is known")
    with ThreadPoolExecutor() as threads:
        words = "drain", f"s{writer.port}", "--timeout", "0s", "--move", "0s"
        drain = threads.submit(order, one, *words)
        assert other.is_closed()
        wait_until(lambda: site.saved, "the other room is saved")
        assert connections()["lb-1"] == {f"s{writer.port}": 1}
        site.may_answer.set()
        assert upload.getresponse().status == 204
        drain.result()
    assert site.saved["/doc"] == 1


def test_exports_from_before_and_after_an_upgrade_start_over_after_the_save(start_node, site):
    node = start_node(workers=1, tables=site.tables)
    editor, earlier = site.open(node), site.begin_export(node)
    asyncio.run(upgraded(node))
    later = site.begin_export(node)
    order(node, "drain", f"s{editor.port}", "--timeout", "0s", "--move", "0s")
    assert [each.getresponse().read() for each in (earlier, later)] == [b"1", b"1"]
    assert len(site.exporters) == 4
