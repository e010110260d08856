"""The longest wait of clients in an upgrade, while backends and other clients try to prolong it.

    --nodes N --rounds N    the size of the cluster; how often one node is upgraded

One backend hangs: its probes take 10 s, and its queue is full of requests with and without TLS. A
client drips its TLS handshake, and a Redis client is amid a command. Meanwhile three clients ask a
healthy pool a hundred times a second: on new connections, on one that is kept, and with TLS.
"""

import asyncio
import http.client
import socket
import ssl
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Event

from tests.bench import curves
from tests.bench.frame import origins
from tests.fakes.certificates import Authority
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded

QUEUED = 50
"""The requests that wait for the hung backend, of each kind."""

PAUSE_S = 0.01

TABLES = """
[[listener]]
name = "plain"
bind = "127.0.0.1:{plain}"
routes = [{{ path = "/hung", pool = "hung" }}]
pool = "app"
[[listener]]
name = "secure"
bind = "127.0.0.1:{secure}"
tls = {{ cert = "{files.cert}", key = "{files.key}" }}
routes = [{{ path = "/hung", pool = "hung" }}]
pool = "app"
[pool.app]
sticky = [{{ by = "header", name = "X-Session" }}]
backend = [{{ name = "s1", address = "127.0.0.1:{app}" }}]
[pool.hung]
max_connections = 2
queue_timeout = "10m"
response_timeout = "10m"
backend = [{{ name = "h1", address = "127.0.0.1:{hung}" }}]
[pool.probed]
health = {{ path = "/", timeout = "10s", interval = "1s" }}
backend = [{{ name = "p1", address = "127.0.0.1:{hung}" }}]
"""


def longest_wait(
    connect: Callable[[], http.client.HTTPConnection], keeps: bool, over: Event
) -> float:
    """Ask until `over`; every request has to succeed."""
    longest_s, connection = 0.0, connect()
    while not over.wait(PAUSE_S):
        began_at = time.monotonic()
        connection.request("GET", "/", headers={"X-Session": "one"})
        response = connection.getresponse()
        response.read()
        assert response.status == 200, response.status
        longest_s = max(longest_s, time.monotonic() - began_at)
        if not keeps:
            connection.close()
    connection.close()
    return longest_s


@contextmanager
def obstacles(node: Node, secure: int, redis: int, context: ssl.SSLContext) -> Iterator[None]:
    with ExitStack() as stack:

        def connect(port: int) -> socket.socket:
            return stack.enter_context(socket.create_connection(("127.0.0.1", port)))

        for _ in range(QUEUED):
            wrapped = context.wrap_socket(connect(secure), server_hostname="localhost")
            for sock in (connect(node.port), stack.enter_context(wrapped)):
                sock.sendall(b"GET /hung HTTP/1.1\r\nHost: localhost\r\n\r\n")
        connect(secure).sendall(b"\x16\x03\x01")
        connect(redis).sendall(b"*2\r\n$3\r\nGET\r\n$5\r\nha")
        yield


def measure(node: Node, secure: int, redis: int, context: ssl.SSLContext) -> list[float]:
    plain = partial(http.client.HTTPConnection, "127.0.0.1", node.port)
    by_tls = partial(http.client.HTTPSConnection, "localhost", secure, context=context)
    over = Event()
    with obstacles(node, secure, redis, context), ThreadPoolExecutor(3) as threads:
        kinds = (plain, False), (plain, True), (by_tls, True)
        waits = [threads.submit(longest_wait, *kind, over) for kind in kinds]
        try:
            asyncio.run(upgraded(node))
            time.sleep(3)
        finally:
            over.set()
        return [each.result() for each in waits]


def bench(root: Path, nodes: int = 3, rounds: int = 5) -> None:
    curves.announce()
    authority, (app,) = Authority(root), origins(root, 1, core=None)
    files, context = authority.sign("localhost"), ssl.create_default_context(cafile=authority.ca)
    print("longest wait in ms, the median and the maximum of the rounds")
    for workers in (0, 2):
        with socket.create_server(("127.0.0.1", 0), backlog=4096) as hung:
            places = {"files": files, "app": app.port, "hung": hung.getsockname()[1]}
            secure, redis = {f"lb-{n}": free_port() for n in range(1, nodes + 1)}, free_port()

            def tables(node: Node, places: dict = places, secure: dict = secure) -> str:
                return TABLES.format(plain=node.port, secure=secure[node.name], **places)

            plan = Plan(tables=tables, secret=new_secret(), workers=workers, redis_port=redis)
            mesh = Mesh(root / f"workers-{workers}", plan, size=nodes)
            mesh.start()
            node = mesh.nodes[0]
            rows = [measure(node, secure[node.name], redis, context) for _ in range(rounds)]
            for each in mesh.nodes:
                each.terminate()
        for kind, waits in zip(("new", "kept", "TLS"), zip(*rows, strict=True), strict=True):
            median_ms, max_ms = statistics.median(waits) * 1000, max(waits) * 1000
            print(f"{workers} workers  {kind:5} {median_ms:6.0f} {max_ms:6.0f}", flush=True)
