"""One listener with its pools, files, servers and clients."""

import base64
import hashlib
import http.client
import socket
import ssl
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from string import Template
from threading import Event

import grpc
import redis
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from tests.fakes.certificates import DAY, Authority
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.ports import free_port
from tests.peers.outages.origins import Origin

GIVES_UP_S = 4.0
"""How long clients wait: less than the node's own timeouts, as most real clients do."""

CLIENT_ERRORS = (
    OSError,
    http.client.HTTPException,
    WebSocketException,
    grpc.RpcError,
    redis.RedisError,
)
YEAR = 365 * DAY
LOGIN = "Basic " + base64.b64encode(b"agent:right").decode()


def _ask(connection: http.client.HTTPConnection, path: str, body: bytes | None = None) -> bool:
    with closing(connection):
        fields = {"Authorization": LOGIN, "X-Session": uuid.uuid4().hex}
        connection.request("POST" if body else "GET", path, body, fields)
        response = connection.getresponse()
        return (response.status, response.read()) == (200, b"ok")


def web(service: Service, host: str, path: str = "/", body: bytes | None = None) -> bool:
    return _ask(http.client.HTTPConnection(host, service.port, GIVES_UP_S), path, body)


def mover(service: Service, host: str) -> bool:
    """Come from an old proxy, with a login that only the first backend knows."""
    with closing(http.client.HTTPConnection(host, service.port, GIVES_UP_S)) as connection:
        connection.request("GET", "/", headers={"Cookie": f"SRV=web1; ID={uuid.uuid4().hex}"})
        return connection.getresponse().status == 200


def patient(service: Service, host: str) -> bool:
    return _ask(http.client.HTTPConnection(host, service.port, 40), "/")


def logged_in(service: Service, host: str) -> bool:
    was_logged_out, service.origin.has_lost_logins = service.origin.has_lost_logins, False
    return web(service, host) and not was_logged_out


def upload(service: Service, host: str) -> bool:
    return web(service, host, body=b"x" * 20_000 + b"END")


def shopper(service: Service, host: str) -> bool:
    """Load many pages, then pay."""
    return all(web(service, host, path) for path in [*["/"] * 25, "/pay"])


def https(service: Service, host: str) -> bool:
    context = ssl.create_default_context(cafile=service.authority.ca)
    context.load_cert_chain(service.folder / "agent.pem", service.folder / "agent.key")
    context.maximum_version = service.outage.client_tls
    connection = http.client.HTTPConnection("site")
    with socket.create_connection((host, service.port), GIVES_UP_S) as plain:
        connection.sock = context.wrap_socket(plain, server_hostname="site")
    return _ask(connection, "/")


def tunnel(service: Service, host: str) -> bool:
    connection = http.client.HTTPConnection(host, service.port, GIVES_UP_S)
    connection.set_tunnel("127.0.0.1", service.origin.port)
    return _ask(connection, "/")


def websocket(service: Service, host: str) -> bool:
    with connect(f"ws://{host}:{service.port}", open_timeout=GIVES_UP_S, proxy=None) as client:
        return client.recv(GIVES_UP_S) == "ok"


def chat(service: Service, host: str) -> bool:
    with connect(f"ws://{host}:{service.port}", open_timeout=GIVES_UP_S, proxy=None) as client:
        client.send("hi")
        return client.recv(GIVES_UP_S) == client.recv(GIVES_UP_S) == "ok"


def rpc(service: Service, host: str) -> bool:
    with grpc.insecure_channel(f"{host}:{service.port}", [("grpc.enable_http_proxy", 0)]) as link:
        return link.unary_unary("/Echo/Say")(b"ok", timeout=GIVES_UP_S) == b"ok"


def tcp(service: Service, host: str, kind: int = socket.SOCK_STREAM) -> bool:
    with socket.socket(type=kind) as client:
        client.settimeout(GIVES_UP_S)
        client.connect((host, service.port))
        client.send(b"ok")
        return client.recv(2) == b"ok"


def udp(service: Service, host: str) -> bool:
    return tcp(service, host, socket.SOCK_DGRAM)


def values(service: Service, host: str, size_bytes: int = 20_000) -> bool:
    (node,) = (each for each in service.mesh.nodes if each.redis_host == host)
    with service.mesh.redis(node, answer_s_max=GIVES_UP_S) as client:
        return bool(client.set(uuid.uuid4().hex, b"x" * size_bytes, ex=service.values_last_s))


@dataclass(frozen=True)
class Outage:
    """A service that works, and how it comes to fail its clients."""

    name: str
    """The name of its listener and pool, by which a finding is attributed to it."""
    fault: Callable[[Service], object]
    cause: str
    """A pattern for the words that tell an operator what is wrong."""
    client: Callable[[Service, str], bool] = web
    _: KW_ONLY
    listener: str = 'pool = "$name"'
    pool: str = ""
    origin: type[Origin] = Origin
    client_tls: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    pause_s: float = 1.0
    """The time between two clients, which take the nodes in turn."""
    clients_max: int = 16
    """How many clients may be waiting at a time."""
    cluster: str = "shared"
    """Faults of a whole node would affect the other services, so they get another cluster."""
    named_as: str = ""
    """A pattern for what findings call the service, if it has no listener."""
    never_served: bool = False
    """Whether its first client comes after the fault."""
    severity: str = "error"
    """The least severity that counts as a report."""


class Service:
    """What is set up for one outage. `second` is a canary, a login service or a parent proxy."""

    mesh: Mesh

    def __init__(self, outage: Outage, folder: Path) -> None:
        self.outage, self.folder, self.port = outage, folder / outage.name, free_port()
        self.origin, self.second = outage.origin(), Origin()
        self.listener, self.pool = outage.listener, outage.pool
        self.values_last_s, self.is_over = 5, Event()
        self.has_clients = not outage.never_served
        self.held: list[socket.socket] = []
        (self.folder / "www").mkdir(parents=True)
        (self.folder / "www" / "index.html").write_text("ok")
        self.authority = Authority(self.folder)
        self.agent = self.authority.sign("agent", ends=YEAR)
        self.authority.sign("site", ends=YEAR)
        (self.folder / "crl").write_bytes(self.authority.revoking(ends=YEAR))
        self.admit("agent")
        if "tls" in outage.pool:
            self.origin.present(self.authority.sign("origin", ends=YEAR))

    def admit(self, user: str) -> None:
        digest = base64.b64encode(hashlib.sha1(b"right").digest()).decode()
        (self.folder / "users").write_text(f"{user}:{{SHA}}{digest}\n")

    def tables(self, node: Node) -> str:
        """Return its part of a node's configuration."""
        text = '[[listener]]\nname = "$name"\nbind = "$host:$port"\n' + self.listener
        if '"$name"' in self.listener:
            text += '\n[pool.$name]\nbackend = [{ name = "s1", address = "$origin" }]\n' + self.pool
        if "$name-2" in self.listener:
            text += '\n[pool.$name-2]\nbackend = [{ name = "s2", address = "$second" }]'
        return Template(text + "\n").substitute(
            name=self.outage.name,
            host=node.redis_host,
            port=self.port,
            folder=self.folder,
            origin=f"127.0.0.1:{self.origin.port}",
            second=f"127.0.0.1:{self.second.port}",
        )

    def is_served_at(self, node: Node) -> bool:
        try:
            return self.outage.client(self, node.redis_host)
        except CLIENT_ERRORS:
            return False

    def close(self) -> None:
        self.is_over.set()
        self.origin.stop()
        self.second.stop()
        for connection in self.held:
            connection.close()
