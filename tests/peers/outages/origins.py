"""Servers behind the nodes, whose behaviour can be changed while they run."""

import socket
import ssl
import struct
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event, Thread

import grpc
from websockets.server import ServerProtocol

from tests.fakes.certificates import Files
from tests.peers.harness.ports import free_port

Behaviour = Callable[[socket.socket, bytes], None]
"""What a server does with a connection, given its first bytes."""


def status(code: int, fields: str = "") -> Behaviour:
    head = f"HTTP/1.1 {code} X\r\n{fields}Content-Length: 2\r\nConnection: close\r\n\r\n"
    return sends(head.encode() + b"ok")


def sends(reply: bytes) -> Behaviour:
    return lambda connection, _: connection.sendall(reply)


def serves(connection: socket.socket, request: bytes) -> None:
    """Act as a web server, a WebSocket server, a parent proxy or an echo, as asked."""
    if request.startswith(b"CONNECT"):
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        serves(connection, connection.recv(65_536))
    elif b"websocket" in request:
        upgrades(connection, request)
        connection.sendall(b"\x81\x02ok")
        while connection.recv(65_536).startswith(b"\x81"):
            connection.sendall(b"\x81\x02ok")
        connection.sendall(b"\x88\x02\x03\xe8")
    elif b" HTTP/1." in request:
        while request.startswith(b"POST") and not request.endswith(b"END"):
            request += connection.recv(65_536) or b"END"
        status(200)(connection, request)
    else:
        connection.sendall(request)


def upgrades(connection: socket.socket, request: bytes) -> None:
    protocol = ServerProtocol()
    protocol.receive_data(request)
    connection.sendall(protocol.accept(*protocol.events_received()).serialize())


def fails_at_first_message(connection: socket.socket, request: bytes) -> None:
    upgrades(connection, request)
    connection.recv(65_536)
    connection.sendall(b"\x88\x02\x03\xf3")


def hangs(connection: socket.socket, _: bytes) -> None:
    while connection.recv(65_536):
        pass


def stalls(connection: socket.socket, request: bytes) -> None:
    cuts_body(connection, request)
    hangs(connection, request)


def resets(connection: socket.socket, _: bytes) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


closes = sends(b"")
cuts_body = sends(b"HTTP/1.1 200 OK\r\nContent-Length: 9000\r\n\r\nok")


class Origin:
    """A TCP server. Its health path is fine for as long as it runs."""

    def __init__(self) -> None:
        self.port = free_port()
        self.behaviour: Behaviour = serves
        self.has_lost_logins = False
        self.tls: ssl.SSLContext | None = None
        self._start()

    def _start(self) -> None:
        self._socket = socket.create_server(("127.0.0.1", self.port))
        Thread(target=self._accept, daemon=True).start()

    def present(self, files: Files) -> ssl.SSLContext:
        """Speak TLS with this certificate from now on."""
        self.tls = files.server_context()
        return self.tls

    def stop(self) -> None:
        with suppress(OSError), self._socket:
            self._socket.shutdown(socket.SHUT_RDWR)

    def keep_crashing(self, is_over: Event) -> None:
        """Stop again and again, each time for less long than the nodes let clients wait."""
        while not is_over.wait(2):
            self.stop()
            self.has_lost_logins = True
            time.sleep(1.5)
            self._start()
        self.stop()

    def drop_packets(self) -> None:
        """Look like a firewall: the kernel drops each SYN once the backlog is full."""
        self.stop()
        self._socket = socket.create_server(("127.0.0.1", self.port), backlog=0)
        with suppress(TimeoutError):  # This fills the backlog, unless a client has been quicker.
            socket.create_connection(("127.0.0.1", self.port), timeout=1).close()

    def _accept(self) -> None:
        with suppress(OSError):
            for connection, _ in iter(self._socket.accept, None):
                Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, plain: socket.socket) -> None:
        with (
            suppress(OSError),
            self.tls.wrap_socket(plain, server_side=True) if self.tls else plain as connection,
        ):
            if request := connection.recv(65_536):
                is_probe = request.startswith(b"GET /health")
                (serves if is_probe else self.behaviour)(connection, request)


class DatagramOrigin(Origin):
    """An echo over UDP; with any other behaviour it is silent."""

    def _start(self) -> None:
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", self.port))
        Thread(target=self._echo, daemon=True).start()

    def _echo(self) -> None:
        with suppress(OSError):
            while (received := self._socket.recvfrom(2_048))[1]:
                if self.behaviour is serves:
                    self._socket.sendto(*received)


class RpcOrigin(Origin):
    """An echo over gRPC; with any other behaviour it answers UNAVAILABLE, under HTTP's 200."""

    def _start(self) -> None:
        methods = {"Say": grpc.unary_unary_rpc_method_handler(self._say)}
        handler = grpc.method_handlers_generic_handler("Echo", methods)
        self._server = grpc.server(ThreadPoolExecutor(2), [handler])
        self._server.add_insecure_port(f"127.0.0.1:{self.port}")
        self._server.start()

    def _say(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        if self.behaviour is not serves:
            context.abort(grpc.StatusCode.UNAVAILABLE, "no database")
        return request

    def stop(self) -> None:
        self._server.stop(None).wait()
