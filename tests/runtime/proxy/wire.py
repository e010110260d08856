"""The two ends that a test plays itself: clients and backends of raw bytes, said and heard."""

import contextlib
import ctypes
import fcntl
import re
import select
import socket
import struct
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest
import trio

from tests.descriptors import readable
from tests.runtime.proxy.messages import ok
from tests.runtime.proxy.patience import PATIENCE_S

RESET_ON_CLOSE = struct.pack("ii", 1, 0)
SILENCE_S = 0.05
DELIVERY_S_MAX = 60.0
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
"""A socket filter of one instruction: return 0."""


@dataclass
class Message:
    """A request or a response as it was heard; `raw` has every byte of it."""

    line: bytes
    fields: list[tuple[bytes, bytes]]
    body: bytes = b""
    raw: bytes = b""
    trailers: list[bytes] = field(default_factory=list)

    @property
    def status(self) -> int:
        return int(self.line.split()[1])

    def all(self, name: str) -> list[bytes]:
        return [value for key, value in self.fields if key == name.lower().encode()]

    def expect(self, name: str, count: int) -> list[bytes]:
        """The values of the `count` fields of that name; the test fails if there are others."""
        found = self.all(name)
        shown = self.raw.partition(b"\r\n\r\n")[0].decode("latin-1")
        assert len(found) == count, f"expected {count} field(s) {name!r}, got {found} in\n{shown}"
        return found

    def __getitem__(self, name: str) -> bytes:
        return self.expect(name, 1)[0]

    def __contains__(self, name: str) -> bool:
        return bool(self.all(name))

    @property
    def cookie(self) -> bytes:
        """The `name=value` of the one Set-Cookie."""
        return self["set-cookie"].partition(b";")[0]


class Wire:
    """One end of a TCP connection."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._heard = bytearray()

    async def say(self, *pieces: bytes) -> None:
        """Each piece on its own."""
        for piece in pieces:
            await self.stream.send_all(piece)

    async def pass_to(self, other: Wire, message: bytes) -> None:
        """Send `message`, and expect it to arrive unchanged at `other`."""
        await self.say(message)
        await other.hear(message)

    async def ask(self, backend: Wire, request: bytes) -> None:
        """Send `request`, and wait until `backend` has read it."""
        await self.say(request)
        await backend.message()

    async def response_to(self, request: bytes) -> Message:
        """Send `request`, or the rest of it, from this end, and return the response."""
        await self.say(request)
        return await self.message()

    async def answer(self, client: Wire, body: bytes = b"", *fields: bytes) -> Message:
        """A response of the backend at this end, which the client gets whole."""
        await self.say(ok(body, *fields))
        heard = await client.message()
        assert (heard.status, heard.body) == (200, body)
        return heard

    async def accept_upgrade(self, client: Wire, response: bytes) -> None:
        """Send a 101 `response` from the backend at this end, and wait until `client` has it."""
        await self.say(response)
        await client.head()

    async def say_in_vain(self, message: bytes) -> None:
        """Until either end is closed."""
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self.stream.send_all(message)

    async def dribble(self, message: bytes, *, size: int = 1) -> None:
        """In pieces of `size` bytes, each with a chance to be read alone."""
        for start in range(0, len(message), size):
            await self.stream.send_all(message[start : start + size])
            await trio.lowlevel.checkpoint()

    def has_news(self) -> bool:
        """Whether something can be heard without waiting."""
        return bool(readable([self.stream.socket], 0))

    async def goes_on(self) -> bool:
        """Wait for more bytes, which are kept; return False if the FIN comes instead."""
        self._heard += b"" if self._heard else await self.stream.receive_some()
        return bool(self._heard)

    async def until(self, mark: bytes) -> bytes:
        while mark not in self._heard:
            await self._more()
        return self._take(self._heard.index(mark) + len(mark))

    async def exactly(self, size: int) -> bytes:
        while len(self._heard) < size:
            await self._more()
        return self._take(size)

    async def hear(self, expected: bytes) -> None:
        heard = await self.exactly(len(expected))
        assert heard == expected

    async def some(self, size: int) -> bytes:
        """What is there, up to `size`."""
        return self._take() or await self.stream.receive_some(size)

    async def rest(self) -> bytes:
        """Return all that comes up to the FIN."""
        with trio.move_on_after(PATIENCE_S) as patience:
            while piece := await self.stream.receive_some():
                self._heard += piece
                patience.relative_deadline = PATIENCE_S
            return self._take()
        raise AssertionError(f"expected a close, but it stays open after {self._take()[-200:]!r}")

    async def ended(self) -> None:
        """Expect the FIN of the other end, and nothing before it."""
        assert await self.rest() == b""

    async def broken(self) -> bytes:
        """Expect a reset from the other end; return what came before it."""
        try:
            heard = await self.rest()
        except trio.BrokenResourceError:
            return self._take()
        raise AssertionError(f"expected a reset, got a clean end after {heard!r}")

    async def remains(self) -> bytes:
        """Return all that comes before the other end closes, by a FIN or a reset."""
        try:
            return await self.rest()
        except trio.BrokenResourceError:
            return self._take()

    async def gone(self) -> None:
        """Expect the other end to close, by a FIN or a reset, whatever it sends before."""
        await self.remains()

    async def silent(self, seconds: float = SILENCE_S) -> None:
        """Nothing comes, and nothing ends."""
        with trio.move_on_after(seconds):
            await self._more()
        assert not self._heard

    async def head(self) -> Message:
        raw = await self.until(b"\r\n\r\n")
        line, *lines = raw[:-4].split(b"\r\n")
        fields = []
        for each in lines:
            name, _, value = each.partition(b":")
            fields.append((name.lower(), value.strip()))
        return Message(line, fields, raw=raw)

    async def message(self, *, bodiless: bool = False) -> Message:
        """A request or response with its body; one without a stated end goes to the FIN."""
        message = await self.head()
        is_response = message.line.startswith(b"HTTP/")
        if bodiless or (is_response and (message.status < 200 or message.status in (204, 304))):
            return message
        if "transfer-encoding" in message:
            await self._chunks(message)
        elif "content-length" in message:
            message.body = await self.exactly(int(message["content-length"]))
            message.raw += message.body
        elif is_response:
            message.body = await self.rest()
            message.raw += message.body
        return message

    async def _chunks(self, message: Message) -> None:
        while True:
            line = await self.until(b"\r\n")
            message.raw += line
            size = int(line.partition(b";")[0], 16)
            if not size:
                break
            chunk = await self.exactly(size + 2)
            message.raw += chunk
            message.body += chunk[:-2]
        while (line := await self.until(b"\r\n")) != b"\r\n":
            message.raw += line
            message.trailers.append(line[:-2])
        message.raw += line

    async def fin(self) -> None:
        await self.stream.send_eof()

    async def close(self) -> None:
        await self.stream.aclose()

    def say_now(self, message: bytes) -> None:
        """Without giving the proxy a turn."""
        assert self.stream.socket._sock.send(message) == len(message)

    def deliver_now(self, message: bytes) -> None:
        """Like `say_now` for a long message; return once the proxy's kernel has all of it."""
        sock, deadline = self.stream.socket._sock, time.monotonic() + DELIVERY_S_MAX
        while message or any(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4))):
            assert time.monotonic() < deadline, "the proxy's kernel has no room for the message"
            with contextlib.suppress(BlockingIOError):
                message = message[sock.send(message) :]
            time.sleep(0.001)

    def close_now(self) -> None:
        """Close without giving the proxy a turn."""
        self.stream.socket.close()

    def reset(self) -> None:
        """Close with a RST."""
        reset(self.stream.socket)

    def _take(self, size: int | None = None) -> bytes:
        """The first `size` bytes of what has been heard, or all."""
        taken = bytes(self._heard[:size])
        del self._heard[:size]
        return taken

    async def _more(self) -> None:
        piece = await self.stream.receive_some()
        if not piece:
            raise AssertionError(f"ended early, after {bytes(self._heard[-200:])!r}")
        self._heard += piece


def reset(sock: trio.socket.SocketType) -> None:
    """Close `sock` with a RST."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    sock.close()


def _keep_port(listening: socket.socket) -> None:
    """Leave a connection in TIME_WAIT, so that the kernel gives the port to nobody for a minute.

    Otherwise a backend that refuses connections might suddenly be that of a parallel test.
    """
    with socket.create_connection(listening.getsockname()):
        listening.accept()[0].close()


class Origin:
    """A backend that a test plays by hand: `accept` gives the connections, in their order."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.host = host
        self.port = port
        self.wires: list[Wire] = []
        self.open()

    def open(self) -> None:
        """Listen, again on the same port."""
        listening = socket.create_server((self.host, self.port))
        if not self.port:
            _keep_port(listening)
        listening.setblocking(False)
        self.port = listening.getsockname()[1]
        self._listening = trio.socket.from_stdlib_socket(listening)

    def receive_at_most(self, size: int) -> None:
        """The kernel takes no more than about `size` bytes for connections from now on."""
        self._listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)

    async def accept(self, *, talks: bool = True) -> Wire:
        """The next connection; of those that `talk` first, which leaves out health probes."""
        while True:
            listening = self._listening
            try:
                sock, _ = await listening.accept()
                if listening.fileno() >= 0:
                    self.wires.append(wire := Wire(trio.SocketStream(sock)))
                    if not talks or await sock.recv(1, socket.MSG_PEEK):
                        return wire
                sock.close()
            except OSError:
                if listening.fileno() < 0:  # trio gives EBADF to a task that was already awake.
                    raise trio.ClosedResourceError from None
                raise

    async def nobody(self, seconds: float = SILENCE_S) -> None:
        """No further connection comes."""
        with trio.move_on_after(seconds):
            await self.accept()
            raise AssertionError("somebody connected")

    async def skip_probes(self) -> None:
        """Take probes that are over out of the queue."""
        with trio.move_on_after(0.02):
            while True:
                sock, _ = await self._listening.accept()
                sock.close()

    def close(self) -> None:
        """Refuse connections from now on, and close those that are open."""
        self._listening.close()
        for wire in self.wires:
            wire.stream.socket.close()


class Recorder:
    """A backend that is as lenient as can be: whatever looks like a request line is a request.

    It answers each of them with 200 and the request line as the body.
    """

    _requests = re.compile(rb"([A-Za-z]+ [^\r\n]+ HTTP/1\.[01])\r?\n").findall

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self.heard: list[bytearray] = []

    @property
    def requests(self) -> list[bytes]:
        return [line for each in self.heard for line in self._requests(bytes(each))]

    @property
    def connections(self) -> int:
        """On which something was said."""
        return sum(map(bool, self.heard))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            # OSError: the origin is closed between the news of a connection and its `accept`.
            with contextlib.suppress(trio.ClosedResourceError, OSError):
                while True:
                    nursery.start_soon(self._serve, await self._origin.accept(talks=False))

    async def _serve(self, wire: Wire) -> None:
        heard = bytearray()
        self.heard.append(heard)
        answered = 0
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while piece := await wire.stream.receive_some():
                heard += piece
                if b"\r\n\r\n" not in heard:
                    continue
                requests = self._requests(bytes(heard))
                for line in requests[answered:]:
                    await wire.say(
                        b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(line), line)
                    )
                answered = len(requests)
        await wire.close()


@contextmanager
def losing_packets(sock: socket.socket) -> Iterator[None]:
    """Drop all packets that arrive at `sock`."""
    program = struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
    except PermissionError:
        pytest.skip("this kernel allows filters at TCP sockets only with CAP_NET_ADMIN")
    yield
    sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def becomes_readable(sock: socket.socket) -> bool:
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(PATIENCE_S * 1_000))
