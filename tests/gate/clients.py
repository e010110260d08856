"""The clients of the gate. Where they would block, they let the nodes run instead."""

import re
import select
import socket
import ssl
from collections.abc import Callable

import h2.config
import h2.connection
import h2.events

from tests.bench.echo import FROM_BACKEND, FROM_CLIENT
from tests.bench.https_load import BROWSER, HOST, MESSAGE, Fields
from tests.fakes.certificates import unverified
from tests.gate.lockstep import Lockstep

STEP_S = 0.001
STEPS_MAX = 5_000
"""A client waits for so many steps of the virtual clock, in case its response needs a timer."""

READ_BYTES = 65_536

UPGRADE: Fields = (
    *MESSAGE.fields,
    ("Connection", "Upgrade"),
    ("Upgrade", "websocket"),
    ("Sec-WebSocket-Key", "AAAAAAAAAAAAAAAAAAAAAA=="),
)


class Connection:
    """A connection to a process that runs in lockstep."""

    def __init__(self, lockstep: Lockstep, port: int) -> None:
        self._lockstep = lockstep
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)

    def start_tls(self, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> None:
        self.socket = context.wrap_socket(
            self.socket, server_hostname=HOST, session=session, do_handshake_on_connect=False
        )
        self._complete(self.socket.do_handshake)

    def exchange(self, request: bytes) -> bytes:
        """Send `request`, and return the next bytes that arrive."""
        self.socket.sendall(request)
        response = self._complete(lambda: self.socket.recv(READ_BYTES))
        assert response, "the node has closed the connection"
        return response

    def get(self, path: str, fields: Fields = (), host: str = HOST) -> str:
        """Send a request by HTTP/1.1, and return the start of the response."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in (("Host", host), *fields))
        return self.exchange(f"GET {path} HTTP/1.1\r\n{lines}\r\n".encode()).decode()

    def close(self) -> None:
        self.socket.close()
        self._lockstep.run()

    def _complete[T](self, call: Callable[[], T]) -> T:
        for _ in range(STEPS_MAX):
            try:
                return call()
            except BlockingIOError, ssl.SSLWantReadError:
                self._lockstep.run()
                if not select.select([self.socket], [], [], STEP_S)[0]:
                    self._lockstep.run(STEP_S)
        raise AssertionError(f"no response within {STEPS_MAX * STEP_S:.0f} virtual seconds")


def _context(protocol: str) -> ssl.SSLContext:
    context = unverified()
    context.set_ecdh_curve("prime256v1")  # P-384 would hide all other work.
    context.set_alpn_protocols([protocol])
    return context


class Browser:
    """Asks for another page each time, by HTTP/2 over TLS."""

    def __init__(self, lockstep: Lockstep, port: int) -> None:
        self._connection = Connection(lockstep, port)
        self._connection.start_tls(_context("h2"))
        config = h2.config.H2Configuration(
            validate_outbound_headers=False, validate_inbound_headers=False
        )
        self._http2 = h2.connection.H2Connection(config)
        self._http2.initiate_connection()
        self._http2.increment_flow_control_window(1 << 30)
        self._cookie: Fields = ()

    def request(self, path: str = "/catalogue", fields: Fields = ()) -> None:
        stream = self._http2.get_next_available_stream_id()
        target = f"{path}/{stream:08}"
        head = {":method": "GET", ":scheme": "https", ":authority": HOST, ":path": target}
        all_fields = [*head.items(), *BROWSER, *self._cookie, *fields]
        self._http2.send_headers(stream, all_fields, end_stream=True)
        while True:
            received = self._connection.exchange(self._http2.data_to_send())
            for event in self._http2.receive_data(received):
                if isinstance(event, h2.events.ResponseReceived):
                    response = dict(event.headers)
                    assert response[b":status"] == b"200", f"expected a page, got {response}"
                    if cookie := response.get(b"set-cookie"):
                        self._cookie = (("cookie", cookie.decode().partition(";")[0]),)
                if isinstance(event, h2.events.StreamEnded):
                    return

    def close(self) -> None:
        self._connection.close()


class WebSocket:
    """A WebSocket over TLS, whose client keeps its cookie and its TLS session."""

    def __init__(self, lockstep: Lockstep, port: int) -> None:
        self._lockstep, self._port = lockstep, port
        self._context = _context("http/1.1")
        self._cookie: Fields = ()
        self._connect(None)

    def _connect(self, session: ssl.SSLSession | None) -> None:
        self._connection = Connection(self._lockstep, self._port)
        self._connection.start_tls(self._context, session)
        response = self._connection.get("/messages/", (*UPGRADE, *self._cookie))
        assert response.startswith("HTTP/1.1 101"), f"expected a WebSocket, got {response}"
        if cookie := re.search(r"(?im)^set-cookie: ([^;\r]+)", response):
            self._cookie = (("Cookie", cookie[1]),)

    def reconnect(self) -> None:
        session = self._connection.socket.session
        self.close()
        self._connect(session)
        assert self._connection.socket.session_reused, "the TLS session was not resumed"

    def echo(self) -> None:
        echoed = self._connection.exchange(FROM_CLIENT)
        assert echoed == FROM_BACKEND, f"expected an echo, got {echoed!r}"

    def close(self) -> None:
        self._connection.close()
