"""The columns of the table: a client for each protocol, which asks its backend for its name.

A client that is refused or disconnected raises `OSError`.
"""

import socket
from contextlib import suppress
from http.client import HTTPResponse
from typing import Self

from websockets.client import ClientProtocol
from websockets.uri import parse_uri

from tests.fakes.certificates import unverified
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.http import Door
from tests.peers.protocols.origin import READ_BYTES, shut_down

QUESTION = b"who?"
SERVER_NAME = "app.test"


class Client:
    """One connection or flow from `address`.

    Attributes:
        title: the heading of the column.
        protocol: the listener's option of that name.
    """

    title: str
    protocol: str
    socket_type = socket.SOCK_STREAM

    def __init__(self, address: str, door: Door, destination: str) -> None:
        """Connect to `door`; only a forward proxy is told the `destination`."""
        self.address, self.door, self.destination = address, door, destination
        self.sock = socket.socket(type=self.socket_type)
        try:
            self.sock.settimeout(PATIENCE_S)
            self.sock.bind((address, 0))
            self.sock.connect(door)
            self._shake_hands()
        except OSError:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def ask(self) -> str:
        self.send()
        return self.receive()

    def send(self) -> None:
        self.sock.sendall(QUESTION)

    def receive(self) -> str:
        return self._read().decode()

    def wait_closed(self) -> None:
        with suppress(ConnectionError):
            raise AssertionError(f"expected the end of the connection, got {self.receive()!r}")
        self.close()

    def close(self) -> None:
        shut_down(self.sock)
        self.sock.close()

    def _shake_hands(self) -> None:
        """Do what the protocol needs before the first question."""

    def _read(self) -> bytes:
        if received := self.sock.recv(READ_BYTES):
            return received
        raise ConnectionError("the node has closed the connection")


class Http(Client):
    title, protocol = "HTTP", "http"

    def send(self) -> None:
        self.sock.sendall(f"GET / HTTP/1.1\r\nHost: {SERVER_NAME}\r\n\r\n".encode())

    def receive(self) -> str:
        with HTTPResponse(self.sock) as response:
            response.begin()
            if response.status != 200:
                raise ConnectionError(f"status {response.status}")
            return response.read().decode()


class WebSocket(Client):
    title, protocol = "WebSocket", "http"

    def _shake_hands(self) -> None:
        self.frames = ClientProtocol(parse_uri(f"ws://{SERVER_NAME}/"))
        self.frames.send_request(self.frames.connect())
        self._flush()
        while not (self.frames.events_received() or self.frames.handshake_exc):
            self.frames.receive_data(self._read())
        if self.frames.handshake_exc:
            raise ConnectionError(self.frames.handshake_exc)

    def send(self) -> None:
        self.frames.send_text(QUESTION)
        self._flush()

    def receive(self) -> str:
        while not (frames := self.frames.events_received()):
            self.frames.receive_data(self._read())
        if self.frames.close_rcvd:
            self._flush()
            raise ConnectionError(self.frames.close_rcvd)
        return bytes(frames[0].data).decode()

    def _flush(self) -> None:
        self.sock.sendall(b"".join(self.frames.data_to_send()))


class Tcp(Client):
    title, protocol = "TCP", "tcp"


class Passthrough(Client):
    title, protocol = "TLS passthrough", "tcp"

    def _shake_hands(self) -> None:
        context = unverified()
        self.sock.getpeername()  # `wrap_socket` would leave a reset connection unclosed.
        self.sock = context.wrap_socket(self.sock, server_hostname=SERVER_NAME)


class Udp(Client):
    title, protocol, socket_type = "UDP", "udp", socket.SOCK_DGRAM


class Forward(Client):
    title, protocol = "forward proxy", "forward"

    def _shake_hands(self) -> None:
        head = f"CONNECT {self.destination} HTTP/1.1\r\nHost: {self.destination}\r\n\r\n"
        self.sock.sendall(head.encode())
        if not (response := self._read()).startswith(b"HTTP/1.1 200"):
            raise ConnectionError(response)


class Redis(Client):
    """A client that writes a value. It has no backend, so its answer is `OK`."""

    title, protocol = "Redis port", ""

    def send(self, value: bytes = QUESTION) -> None:
        words = (b"SET", self.address.encode(), value)
        self.sock.sendall(b"*3\r\n" + b"".join(b"$%d\r\n%b\r\n" % (len(it), it) for it in words))

    def receive(self) -> str:
        if (reply := self._read()) != b"+OK\r\n":
            raise ConnectionError(reply)
        return "OK"


COLUMNS = (Http, WebSocket, Tcp, Passthrough, Udp, Forward, Redis)
