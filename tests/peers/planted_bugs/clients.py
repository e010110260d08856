"""One client for each feature of a site, and intruders whom the node has to refuse."""

import base64
import itertools
import re
import signal
import socket
import ssl
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException

import dns.exception
import dns.message
import dns.query
import httpx
import redis

from tests.fakes.certificates import unverified
from tests.peers.planted_bugs.services import (
    HTTP_PORT,
    INTRUDER,
    MASKED_MESSAGE,
    MESSAGE,
    OTHER_PORT,
)
from tests.peers.planted_bugs.site import FLOATING, PASSWORD, TOKEN, BuggySite

TIMEOUT_S, PATIENT_TIMEOUT_S = 3.0, 60.0
"""How long a client waits at first, and when a slow machine must not pass for a failure."""

MISSES_MAX = 5
"""After this many rounds without the last change of the Ingress objects, another follows."""

REDIS_COMMANDS = (
    *("INCR,count", "SET,a{0},1,EX,2", "GET,a{0}", "HSET,h{0},f,1", "MSET,b{0},1,c{0},2"),
    *("EVAL,return 1,0", "PUBLISH,news,1", "SUBSCRIBE,news"),
)
FAILURES = (
    OSError,
    HTTPException,
    httpx.HTTPError,
    redis.RedisError,
    dns.exception.DNSException,
    EOFError,
)
ADMIN = {"Authorization": f"Bearer {TOKEN}"}
ADMIN_PAGES = ("/metrics", "/v1/status", "/v1/findings", "/v1/pools", "/v1/members", "/readyz")
COSTLY = {"reload", "changed Ingress", "peer's Redis", *ADMIN_PAGES} - {"/readyz"}
"""The users that take most of the CPU time of a round. The others reach every port too."""

UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: chat.test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)

Client = Callable[[], bool]
"""Returns whether it was served."""


class Clients:
    """The clients of the first node, by name."""

    def __init__(self, site: BuggySite, stack: ExitStack) -> None:
        self._site, self._host = site, site.node.place.address
        self._numbers, self._reloads = itertools.count(), itertools.count()
        self._tls, self._http2_tls, self._known_tls = (unverified() for _ in range(3))
        self._known_tls.load_cert_chain(site.files.cert, site.files.key)
        self._threads = stack.enter_context(ThreadPoolExecutor(24))
        self._bystanders: list[socket.socket] = []
        self._open = stack.enter_context(ExitStack())
        self.users, self._intruders = self._list_users(), self._list_intruders()
        self.light_users = [name for name in self.users if name not in COSTLY]
        self.let_in: set[str] = set()
        self.closed_ports: set[int] = set()
        self._misses = 0
        self._timeout_s = TIMEOUT_S

    def _list_users(self) -> dict[str, Client]:
        get, peer = self._request, self._site.peers[0].place.address
        return {
            "HTTP": partial(get, 81, "/"),
            "session": partial(self._session, self._host, peer),
            "peer's session": partial(self._session, peer, self._host),
            "HTTP/2": partial(self._http2, "/"),
            "client certificate": partial(get, 444, "/", tls=self._known_tls),
            "ACME": partial(get, 445, "/", tls=self._tls),
            "WebSocket": self._websocket,
            "upload": partial(get, 80, "/buffered", body=bytes(200_000)),
            "file": partial(get, 80, "/files/page"),
            "TLS backend": partial(get, 80, "/secure"),
            "pods": partial(get, 80, "/pods"),
            "password": partial(get, 80, "/password", Authorization=_basic(PASSWORD)),
            "login": partial(get, 80, "/staff", Cookie="login=ann"),
            "Ingress": partial(get, 8080, "/staff", Cookie="login=ann"),
            "changed Ingress": self._changed_ingress,
            "TCP": partial(get, 1883, "/"),
            "UDP": self._datagram,
            "forward proxy": partial(self._forward, HTTP_PORT, "/"),
            "Redis": partial(self._redis, self._host),
            "peer's Redis": partial(self._redis, peer),
            "DNS": partial(self._dns, dns.query.udp),
            "DNS by TCP": partial(self._dns, dns.query.tcp),
            "floating addresses": lambda: all(get(81, "/", host=each) for each in FLOATING),
            **{page: partial(get, 7900, page, **ADMIN) for page in ADMIN_PAGES},
            "reload": self._reload,
        }

    def _list_intruders(self) -> dict[str, Client]:
        get, path = self._request, f"/{INTRUDER}"
        return {
            "other network": partial(get, 80, f"/lan{path}"),
            "wrong password": partial(get, 80, f"/password{path}", Authorization=_basic("no")),
            "no password, HTTP/2": partial(self._http2, f"/password{path}"),
            "no login": partial(get, 80, f"/staff{path}"),
            "no certificate": partial(get, 444, path, tls=self._tls),
            "other network, Ingress": partial(get, 8080, f"/lan{path}"),
            "no login, Ingress": partial(get, 8080, f"/staff{path}"),
            "forbidden destination": partial(self._forward, OTHER_PORT, path),
            "wrong token": partial(get, 7900, "/v1/pools", Authorization="Bearer wrong"),
            "wrong Redis password": self._redis_intruder,
        }

    def round(self, names: Iterable[str], *, is_patient: bool = False) -> list[str]:
        """Run these users and all intruders at once; return the users that were not served."""
        self._timeout_s = PATIENT_TIMEOUT_S if is_patient else TIMEOUT_S
        clients = {name: self.users[name] for name in names} | self._intruders
        served = dict(zip(clients, self._threads.map(_is_served, clients.values()), strict=True))
        self.let_in |= {name for name in self._intruders if served.pop(name)}
        while self._site.services.intruders:
            self.let_in.add(self._site.services.intruders.pop())
        return [name for name in served if not served[name]]

    def seat_bystanders(self) -> bool:
        """Open WebSockets that stay silent, in place of earlier ones; return whether they work."""

        def seat() -> bool:
            self._open.close()
            doors = [(80, None), (81, None), (443, self._tls), (8080, None)]
            self._bystanders = [self._open.enter_context(self._connect(*it)) for it in doors]
            return all(map(_upgrades, self._bystanders))

        return _is_served(seat)

    def count_cut_bystanders(self) -> int:
        for sock in self._bystanders:
            sock.settimeout(PATIENT_TIMEOUT_S)  # They have only one try.
        return sum(not _is_served(partial(_echoes, sock)) for sock in self._bystanders)

    def count_shown_bugs(self) -> float:
        """Return the node's metric of internal errors; 0 if it cannot be read."""
        with suppress(*FAILURES), closing(HTTPConnection(self._host)) as client:
            client.sock = self._connect(7900)
            client.request("GET", "/metrics", headers=ADMIN)
            page = client.getresponse().read()
            return sum(map(float, re.findall(rb"\nmeshlb_internal_errors_total.* (\S+)", page)))
        return 0

    def _connect(
        self, port: int, tls: ssl.SSLContext | None = None, host: str = ""
    ) -> socket.socket:
        try:
            sock = socket.create_connection((host or self._host, port), self._timeout_s)
        except ConnectionRefusedError:
            if host in ("", self._host):
                self.closed_ports.add(port)
            raise
        return tls.wrap_socket(sock, server_hostname="shop.test") if tls else sock

    def _request(
        self,
        port: int,
        path: str,
        *,
        body: bytes | None = None,
        tls: ssl.SSLContext | None = None,
        host: str = "",
        **fields: str,
    ) -> bool:
        with closing(HTTPConnection(self._host if port == 7900 else "shop.test")) as client:
            client.sock = self._connect(port, tls, host)
            client.request("GET" if body is None else "POST", path, body, fields)
            return _is_ok(client)

    def _session(self, *hosts: str) -> bool:
        key = {"X-Session": str(next(self._numbers))}
        return all(self._request(81, "/", host=host, **key) for host in hosts)

    def _http2(self, path: str) -> bool:
        with httpx.Client(http2=True, verify=self._http2_tls, trust_env=False) as client:
            return client.get(f"https://{self._host}{path}", timeout=self._timeout_s).is_success

    def _websocket(self) -> bool:
        with self._connect(80) as plain, self._connect(443, self._tls) as secure:
            return _upgrades(plain) and _upgrades(secure)

    def _forward(self, port: int, path: str) -> bool:
        with closing(HTTPConnection(self._host, 3128, self._timeout_s)) as client:
            client.set_tunnel(self._site.services.host, port)
            client.request("GET", path)
            return _is_ok(client)

    def _changed_ingress(self) -> bool:
        """Return whether the last change is in force, and if so make the next one."""
        services = self._site.services
        if is_served := self._request(8080, f"/{services.edition}", Host="news.test"):
            self._misses = 0
        else:
            self._misses += 1
        # An object that has failed need not be tried again until it changes.
        if self._misses % MISSES_MAX == 0:
            services.change_ingresses()
        return is_served

    def _reload(self) -> bool:
        self._site.edit_config()
        if next(self._reloads) % 6 == 2 and self._site.node.is_running:
            self._site.node.signal(signal.SIGHUP)
        json = {"Content-Type": "application/json"}
        return self._request(7900, "/v1/reload", body=b"", **ADMIN, **json)

    def _datagram(self) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.settimeout(self._timeout_s)
            sock.connect((self._host, 1812))
            sock.send(b"hello")
            return sock.recv(100) == b"hello"

    def _dns(self, ask: Callable[..., dns.message.Message]) -> bool:
        return bool(
            ask(dns.message.make_query("www.shop.test", "A"), self._host, self._timeout_s).answer
        )

    def _redis(self, host: str) -> bool:
        client = redis.Connection(host=host, password=PASSWORD, socket_timeout=self._timeout_s)
        try:
            for command in REDIS_COMMANDS:
                client.send_command(*command.format(host).split(","))
                client.read_response(push_request=True)
        finally:
            client.disconnect()
        return True

    def _redis_intruder(self) -> bool:
        with self._connect(6379) as sock, sock.makefile("rb") as replies:
            sock.sendall(b"*2\r\n$4\r\nAUTH\r\n$2\r\nno\r\n*2\r\n$3\r\nGET\r\n$1\r\na\r\n")
            return any(replies.readline()[:1] not in b"-" for _ in range(2))


def _is_served(client: Client) -> bool:
    try:
        return client()
    except FAILURES:
        return False


def _is_ok(client: HTTPConnection) -> bool:
    with client.getresponse() as response:
        response.read()
        return response.status == 200


def _upgrades(sock: socket.socket) -> bool:
    sock.sendall(UPGRADE)
    return sock.recv(4096).startswith(b"HTTP/1.1 101") and _echoes(sock)


def _echoes(sock: socket.socket) -> bool:
    sock.sendall(MASKED_MESSAGE)
    return sock.recv(100) == MESSAGE


def _basic(password: str) -> str:
    return "Basic " + base64.b64encode(f"ann:{password}".encode()).decode()
