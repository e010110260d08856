"""Clients of an ingress controller: single requests, sessions of each kind, and WebSockets."""

import http.client
import itertools
import socket
import ssl
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from tests.peers.harness.http import REPLY_TIMEOUT_S, Response
from tests.peers.harness.live import HANDSHAKE
from tests.peers.harness.place import Place
from tests.peers.harness.workloads import App, host_of, site

STICKINESS = {
    "cookie": {"affinity": "cookie", "affinity-mode": "persistent", "session-cookie-name": "route"},
    "address": {"upstream-hash-by": "$remote_addr"},
    "header": {"upstream-hash-by": "$http_x_user"},
    "jsessionid": {"upstream-hash-by": "$cookie_JSESSIONID"},
}
"""The annotations for each kind of session."""


@dataclass(frozen=True, slots=True)
class Entrance:
    """Where clients reach one instance of a controller."""

    place: Place
    http_port: int
    https_port: int
    address: str = "127.0.0.1"

    def connect(
        self, host: str, *, tls: ssl.SSLContext | None = None, source: str | None = None
    ) -> socket.socket:
        """Open a connection, if need be from the address `source`."""
        port = self.https_port if tls else self.http_port
        with self.place.entered():
            plain = socket.create_connection(
                (self.address, port), REPLY_TIMEOUT_S, (source, 0) if source else None
            )
        return tls.wrap_socket(plain, server_hostname=host) if tls else plain

    def get(
        self,
        host: str,
        target: str = "/",
        fields: Mapping[str, str] | None = None,
        *,
        method: str = "GET",
        tls: ssl.SSLContext | None = None,
        source: str | None = None,
    ) -> Response:
        """Send one request over a connection of its own; the response has to be HTTP/1.1."""
        with closing(http.client.HTTPConnection(host)) as connection:
            connection.sock = self.connect(host, tls=tls, source=source)
            connection.request(method, target, headers={"Host": host, **(fields or {})})
            with connection.getresponse() as response:
                assert response.version == 11, f"expected HTTP/1.1, got {response.version}"
                received = tuple((name.lower(), value) for name, value in response.getheaders())
                return Response(response.status, received, response.read())

    def status(self, host: str, target: str = "/", *, tls: ssl.SSLContext | None = None) -> int:
        """Return the status of a response; 0 if there is no connection or a wrong certificate."""
        try:
            return self.get(host, target, tls=tls).status
        except ConnectionRefusedError, ssl.SSLError:
            return 0


def create_sticky_sites(app: App) -> list[str]:
    """Create an Ingress for each kind of session; return their hosts."""
    names = {kind: f"{app.namespace}/{kind}" for kind in STICKINESS}
    app.cluster.create(*(site(names[kind], app.name, STICKINESS[kind]) for kind in names))
    return [host_of(name) for name in names.values()]


@dataclass(slots=True)
class Visitor:
    """A client with a session; `number` makes its address and its user's name."""

    kind: str
    host: str
    number: int
    pod: str = ""
    cookies: dict[str, str] = field(default_factory=dict)

    def visit(self, entrance: Entrance, target: str = "/") -> str:
        """Send a request; return the pod that answered, or else what went wrong."""
        fields = {"X-User": f"user-{self.number}"} if self.kind == "header" else {}
        if self.cookies:
            fields["Cookie"] = "; ".join(map("=".join, self.cookies.items()))
        source = f"127.1.{self.number // 250}.{self.number % 250 + 1}"
        try:
            response = entrance.get(
                self.host, target, fields, source=source if self.kind == "address" else None
            )
        except (OSError, http.client.HTTPException) as error:
            return f"failure: {error!r}"
        for name, value in response.fields:
            if name == "set-cookie":
                cookie, _, content = value.partition(";")[0].partition("=")
                self.cookies[cookie] = content
        return response.field("x-backend") or f"failure: status {response.status}"


class Visitors:
    """Sessions at the sites of `create_sticky_sites`; each visit goes to the next entrance."""

    _numbers = itertools.count()

    def __init__(self, app: App, entrances: Sequence[Entrance], count: int) -> None:
        """Begin `count` sessions of each kind."""
        self._app = app
        self._rounds = itertools.count()
        self.sessions = [
            self._begin(kind, entrances[number % len(entrances)])
            for kind in STICKINESS
            for number in range(count)
        ]
        self.lost: dict[int, tuple[str, str]] = {}
        """The kind and the story of each session that missed its pod while that still served."""
        self.failures: list[str] = []
        """What went wrong with each later request that no pod answered."""

    def _begin(self, kind: str, entrance: Entrance) -> Visitor:
        visitor = Visitor(kind, host_of(f"{self._app.namespace}/{kind}"), next(self._numbers))
        if kind == "jsessionid":
            # A proxy that hashes the cookie can only be held to the first request that has it.
            visitor.visit(entrance, "/login")
        visitor.pod = visitor.visit(entrance)
        return visitor

    def pods(self) -> set[str]:
        return {visitor.pod for visitor in self.sessions}

    def come_back(self, entrances: Sequence[Entrance]) -> None:
        """Let each session send one request, and note those that are lost."""
        for turn, visitor in enumerate(self.sessions, next(self._rounds)):
            pod = visitor.visit(entrances[turn % len(entrances)])
            if pod != visitor.pod and self._app.serves(visitor.pod):
                story = f"expected {visitor.pod}, got {pod}"
                self.lost.setdefault(visitor.number, (visitor.kind, story))
            if pod.startswith("failure"):
                self.failures.append(pod)
            else:
                visitor.pod = pod

    def come_back_everywhere(self, entrances: Sequence[Entrance]) -> None:
        """Let each session send one request to each entrance."""
        for _ in entrances:
            self.come_back(entrances)


class WebSocket:
    """An upgraded connection to a pod, which returns every byte."""

    def __init__(self, entrance: Entrance, host: str, tls: ssl.SSLContext | None = None) -> None:
        self._socket = entrance.connect(host, tls=tls)
        lines = [f"{name}: {value}" for name, value in {"Host": host, **HANDSHAKE}.items()]
        self._socket.sendall("\r\n".join(["GET / HTTP/1.1", *lines, "", ""]).encode())
        with self._socket.makefile("rb") as stream:
            head = list(itertools.takewhile(bytes.strip, stream))
        assert b" 101 " in b"".join(head[:1]), f"expected an upgrade, got {head}"

    def is_open(self) -> bool:
        """Return whether a byte still gets to the pod and back."""
        try:
            self._socket.sendall(b"?")
            return self._socket.recv(1) == b"?"
        except OSError:
            return False

    def close(self) -> None:
        self._socket.close()
