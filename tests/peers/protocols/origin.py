"""A backend that answers every question with its name, in whatever protocol it is asked."""

import socket
import ssl
from contextlib import suppress
from threading import Event, Thread

from websockets.frames import Frame, Opcode
from websockets.server import ServerProtocol

from tests.peers.harness.ports import free_port

TLS_HANDSHAKE = b"\x16"
READ_BYTES = 65_536


class Origin:
    """A server for HTTP, WebSockets, TLS and plain bytes, and a parent proxy.

    Attributes:
        questions: how many it has got.
        may_answer: holds the answers back while it is cleared.
    """

    def __init__(self, name: str, tls: ssl.SSLContext, host: str = "127.0.0.1") -> None:
        self.name, self.host, self.port = name, host, free_port()
        self.questions, self.may_answer = 0, Event()
        self.may_answer.set()
        self._tls = tls
        self._connections: set[socket.socket] = set()
        self.start()

    def start(self) -> None:
        self._socket = self._bind()
        self._thread = Thread(target=self._listen, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Close the port and all connections, as the end of a process does."""
        self.may_answer.set()
        with self._socket:
            shut_down(self._socket)
            self._thread.join()
        for connection in list(self._connections):
            shut_down(connection)

    def _answer(self) -> bytes:
        self.questions += 1
        self.may_answer.wait()
        return self.name.encode()

    def _bind(self) -> socket.socket:
        return socket.create_server((self.host, self.port))

    def _listen(self) -> None:
        with suppress(OSError):
            for connection, _ in iter(self._socket.accept, None):
                self._connections.add(connection)
                Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError), connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if connection.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
                with self._tls.wrap_socket(connection.dup(), server_side=True) as secured:
                    self._answer_all(secured)
            else:
                self._answer_all(connection)
        self._connections.discard(connection)

    def _answer_all(self, connection: socket.socket) -> None:
        while question := connection.recv(READ_BYTES):
            if question.startswith(b"CONNECT"):
                connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            elif b"sec-websocket-key" in question.lower():
                self._answer_messages(connection, question)
                return
            elif b" HTTP/1.1\r\n" in question:
                head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(self.name)
                connection.sendall(head + self._answer())
            else:
                connection.sendall(self._answer())

    def _answer_messages(self, connection: socket.socket, received: bytes) -> None:
        protocol = ServerProtocol()
        while received:
            protocol.receive_data(received)
            for event in protocol.events_received():
                if not isinstance(event, Frame):
                    protocol.send_response(protocol.accept(event))
                elif event.opcode is Opcode.TEXT and not protocol.close_expected():
                    protocol.send_text(self._answer())
            connection.sendall(b"".join(protocol.data_to_send()))
            received = b"" if protocol.close_expected() else connection.recv(READ_BYTES)


class DatagramOrigin(Origin):
    """The same over UDP."""

    def _bind(self) -> socket.socket:
        sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.bind((self.host, self.port))
        return sock

    def _listen(self) -> None:
        with suppress(OSError):
            while sender := self._socket.recvfrom(READ_BYTES)[1]:
                self._socket.sendto(self._answer(), sender)


def shut_down(sock: socket.socket) -> None:
    """Wake up the threads that wait for `sock`, which `close` would not do."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
