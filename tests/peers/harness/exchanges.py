"""Exchanges of which every byte is known: who says how much, how fast it is read, and who ends how.

All of it follows from a number that the client tells its backend first, so each side knows what it
has to hear. Nothing but a reset may keep a byte from arriving, and a reset has to look like one.
"""

import contextlib
import enum
import itertools
import random
import select
import socket
import ssl
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from meshlb.net.sockets.tcp import RESET_ON_CLOSE
from meshlb.net.tls.channel import TlsChannel

STALL_S_MAX = 180.0
"""After so long without a byte or an end an exchange has failed."""

MESSAGE_SIZES = (1, 10, 125, 1_500, 9_000, 30_000)
BULK_SIZES = (0, 1, 3_000, 40_000, 250_000, 1_000_000, 3_000_000)
BULK_WEIGHTS = (6, 4, 10, 8, 6, 3, 1)
SLOW_READ_BYTES = 16_384
HEARD_BY_SLOW_BYTES_MAX = 1_000_000
READ_BYTES = 1 << 18

CONTENT = random.Random(1).randbytes(4 << 20)
_NUMBER = struct.Struct("!Q")


class Ending(enum.Enum):
    """What a side does once it has said all."""

    WAITS = "waits for the end, then closes"
    CLOSES = "has heard all, and closes right behind its last byte"
    HALF_CLOSES = "ends its half, and goes on reading"
    RESETS = "resets the connection in the middle"


ENDINGS = (
    (Ending.CLOSES, Ending.WAITS),
    (Ending.WAITS, Ending.CLOSES),
    (Ending.WAITS, Ending.CLOSES),
    (Ending.HALF_CLOSES, Ending.WAITS),
    (Ending.WAITS, Ending.HALF_CLOSES),
    (Ending.HALF_CLOSES, Ending.HALF_CLOSES),
    (Ending.RESETS, Ending.WAITS),
    (Ending.WAITS, Ending.RESETS),
)
"""Of the client and of its backend."""


@dataclass(frozen=True, slots=True)
class Part:
    """What one side says and does."""

    messages: list[bytes]
    """Each is answered by one of the other side."""
    bulk: bytes
    """Said behind the messages, whatever the other side says meanwhile."""
    ending: Ending
    reads_slowly: bool


def parts(number: int, *, is_websocket: bool, is_encrypted: bool) -> tuple[Part, Part]:
    """The parts of the client and of the backend."""
    draw = random.Random(number)
    # Over TLS 1.3 the server speaks first, with tickets: who closes unheard resets.
    rounds = draw.choice((1 if is_encrypted else 0, 1, 4, 6, 12))
    endings = draw.choice(ENDINGS)

    def part(ending: Ending, other: Ending, mask: bool) -> Part:
        reads_slowly = draw.random() < 0.15
        sizes = [draw.choice(MESSAGE_SIZES) for _ in range(rounds)]
        (bulk_max,) = draw.choices(BULK_SIZES, BULK_WEIGHTS)
        bulk = [draw.randint(bulk_max // 2, bulk_max)]
        if Ending.RESETS in (ending, other):
            bulk = [max(2, *bulk)]
        said = [_piece(draw, size) for size in [*sizes, *bulk]]
        if is_websocket:
            said = [framed(piece, mask=mask) for piece in said]
            if ending is Ending.CLOSES:
                said[-1] += framed(b"\x03\xe8", mask=mask, opcode=8)
        return Part(said[:-1], said[-1], ending, reads_slowly)

    client, backend = endings
    return part(client, backend, True), part(backend, client, False)


def _piece(draw: random.Random, size: int) -> bytes:
    at = draw.randrange(len(CONTENT) - size)
    return CONTENT[at : at + size]


def framed(payload: bytes, *, mask: bool, opcode: int = 2) -> bytes:
    """A WebSocket frame; masked by zeros, which changes nothing."""
    flag = 0x80 if mask else 0
    if len(payload) < 126:
        head = struct.pack("!BB", 0x80 | opcode, flag | len(payload))
    elif len(payload) < 65_536:
        head = struct.pack("!BBH", 0x80 | opcode, flag | 126, len(payload))
    else:
        head = struct.pack("!BBQ", 0x80 | opcode, flag | 127, len(payload))
    return head + (bytes(4) if mask else b"") + payload


class ExchangeError(Exception):
    """Something has not come as it was said."""


class Side:
    """One side of an exchange, over a socket that does not block."""

    def __init__(self, sock: socket.socket, heard: bytes = b"") -> None:
        self._sock = sock
        self._heard = bytearray(heard)
        self._poll = select.poll()
        self._poll.register(sock, 0)

    def say(self, piece: bytes) -> None:
        """All of `piece`."""
        left = memoryview(piece)
        while left:
            try:
                left = left[self._sock.send(left) :]
            except BlockingIOError:
                self._wait(select.POLLOUT)

    def hear(self, size: int) -> bytes:
        """The next `size` bytes."""
        while len(self._heard) < size:
            if not self._read(READ_BYTES):
                raise ExchangeError(f"an end after {len(self._heard)} of {size} bytes of a message")
        piece = bytes(self._heard[:size])
        del self._heard[:size]
        return piece

    def hear_head(self) -> bytes:
        """All up to an empty line."""
        while (end := self._heard.find(b"\r\n\r\n")) < 0:
            if not self._read(READ_BYTES):
                raise ExchangeError(f"an end within a head: {bytes(self._heard)!r}")
        return self.hear(end + 4)

    def _read(self, size: int) -> bool:
        """More, after a while; False at the end."""
        while True:
            try:
                piece = self._sock.recv(size)
            except BlockingIOError:
                self._wait(select.POLLIN)
                continue
            self._heard += piece
            return bool(piece)

    def _wait(self, interest: int) -> None:
        self._poll.modify(self._sock, interest)
        if not self._poll.poll(STALL_S_MAX * 1_000):
            raise ExchangeError(f"nothing for {STALL_S_MAX} s after {len(self._heard)} bytes")

    def play(self, part: Part, other: Part, *, begins: bool) -> None:
        """Carry out `part`, and see that `other` is heard as it is said.

        Raises:
            ExchangeError: it is not.
        """
        is_talking = False
        try:
            for mine, theirs in zip(part.messages, other.messages, strict=True):
                if begins:
                    self.say(mine)
                if self.hear(len(theirs)) != theirs:
                    raise ExchangeError("a message has changed on its way")
                if not begins:
                    self.say(mine)
            is_talking = True
            self._talk(part, other)
        except OSError as error:
            if other.ending is not Ending.RESETS:
                raise ExchangeError(
                    f"{error!r} after {len(self._heard)} of {len(other.bulk)}"
                ) from error
        if is_talking and not other.bulk.startswith(self._heard):
            raise ExchangeError(f"other bytes than were said, among {len(self._heard)}")

    def _talk(self, part: Part, other: Part) -> None:
        """Both say their bulk at once; returns after the end."""
        left = memoryview(part.bulk)
        if part.ending is Ending.RESETS:
            left = left[: len(left) // 2]
        has_ended = False
        while True:
            is_all_heard = len(self._heard) >= len(other.bulk)
            may_say = len(left) > 1 or is_all_heard or part.ending is not Ending.CLOSES
            if left and may_say:
                with contextlib.suppress(BlockingIOError):
                    left = left[self._sock.send(left if is_all_heard else left[:-1] or left) :]
            if not left:
                if part.ending is Ending.RESETS:
                    self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
                    return
                if part.ending is Ending.CLOSES and is_all_heard:
                    return
                if part.ending is Ending.HALF_CLOSES and not has_ended:
                    has_ended = True
                    self._sock.shutdown(socket.SHUT_WR)
            self._wait(select.POLLIN | (select.POLLOUT if left and may_say else 0))
            try:
                piece = self._sock.recv(SLOW_READ_BYTES if part.reads_slowly else READ_BYTES)
            except BlockingIOError:
                continue
            if not piece:
                break
            self._heard += piece
            if part.reads_slowly and len(self._heard) < HEARD_BY_SLOW_BYTES_MAX:
                time.sleep(0.0005)
        was_cut = isinstance(self._sock, TlsChannel) and self._sock.was_cut
        if other.ending is Ending.RESETS:
            if was_cut:
                return
            raise ExchangeError(
                f"a clean end after {len(self._heard)} bytes, where there was a reset"
            )
        if len(self._heard) != len(other.bulk):
            raise ExchangeError(f"a clean end after {len(self._heard)} of {len(other.bulk)} bytes")
        if was_cut:
            raise ExchangeError("the end of TLS was not stated")
        self.say(bytes(left))


@dataclass(frozen=True, slots=True)
class Way:
    """How clients come to a backend."""

    name: str
    port: int
    is_websocket: bool = False
    tls: ssl.SSLContext | None = None


OPENING = (
    b"GET /%d HTTP/1.1\r\nHost: a.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
ACCEPTING = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
)


def secured(sock: socket.socket, tls: ssl.SSLContext, *, is_server: bool) -> socket.socket:
    """`sock` after a handshake; it does not block."""
    name = None if is_server else "a.example"
    channel = TlsChannel(tls, sock, server_side=is_server, server_name=name)
    try:
        _shake_hands(channel)
    except BaseException:
        channel.close()  # It has taken the descriptor over from `sock`.
        raise
    return channel


def _shake_hands(channel: TlsChannel) -> None:
    poll = select.poll()
    while True:
        try:
            channel.do_handshake()
        except ssl.SSLWantReadError:
            poll.register(channel, select.POLLIN)
        except ssl.SSLWantWriteError:
            poll.register(channel, select.POLLOUT)
        else:
            return
        if not poll.poll(STALL_S_MAX * 1_000):
            raise ExchangeError("no handshake")


@dataclass(slots=True)
class Exchanges:
    """Backends that know their part, the clients, and what went wrong."""

    faults: list[str] = field(default_factory=list)
    done: Counter[tuple[str, Ending, Ending]] = field(default_factory=Counter)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _unheard: set[int] = field(default_factory=set)
    """Exchanges that a backend has yet to judge; of a reset it may never hear."""

    def backend(self, *, is_websocket: bool, tls: ssl.SSLContext | None = None) -> int:
        """Serve from now on; the port."""
        server = socket.create_server(("127.0.0.1", 0), backlog=1_024)

        def accept() -> None:
            while True:
                sock, _ = server.accept()
                threading.Thread(
                    target=self._serve, args=(sock, is_websocket, tls), daemon=True
                ).start()

        threading.Thread(target=accept, daemon=True).start()
        port: int = server.getsockname()[1]
        return port

    def _serve(self, sock: socket.socket, is_websocket: bool, tls: ssl.SSLContext | None) -> None:
        try:
            sock.setblocking(False)
            try:
                if tls is not None:
                    sock = secured(sock, tls, is_server=True)
                side = Side(sock)
                if is_websocket:
                    head = side.hear_head()
                    if not head.startswith(b"GET /"):
                        raise ExchangeError(f"not a request: {head!r}")
                    number = int(head[5 : head.index(b" ", 5)])
                else:
                    (number,) = _NUMBER.unpack(side.hear(_NUMBER.size))
            except ExchangeError, OSError, ValueError:
                return  # A probe that looks whether somebody is there, or a client that has reset.
            is_encrypted = bool(number & 1)
            client, backend = parts(number, is_websocket=is_websocket, is_encrypted=is_encrypted)
            if is_websocket:
                side.say(ACCEPTING)
            side.play(backend, client, begins=False)
            self._unheard.discard(number)
        except (ExchangeError, OSError) as fault:
            self._note(f"backend of {number}, {backend.ending.name}: {fault!r}")
        finally:
            sock.close()

    def _note(self, fault: str) -> None:
        with self._lock:
            self.faults.append(fault)

    def use(self, way: Way, number: int) -> None:
        """One exchange; odd numbers are for encrypted ways."""
        client, backend = parts(
            number, is_websocket=way.is_websocket, is_encrypted=bool(number & 1)
        )
        if Ending.RESETS not in (client.ending, backend.ending):
            self._unheard.add(number)
        sock = socket.socket()
        try:
            if client.reads_slowly:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SLOW_READ_BYTES)
            sock.connect(("127.0.0.1", way.port))
            sock.setblocking(False)
            if way.tls is not None:
                sock = secured(sock, way.tls, is_server=False)
            side = Side(sock)
            if way.is_websocket:
                side.say(OPENING % number)
                head = side.hear_head()
                if not head.startswith(b"HTTP/1.1 101 "):
                    if backend.ending is Ending.RESETS:
                        return  # It was faster than its own answer.
                    raise ExchangeError(f"no upgrade, but {head!r}")
            else:
                side.say(_NUMBER.pack(number))
            side.play(client, backend, begins=True)
        except (ExchangeError, OSError) as fault:
            words = f"{client.ending.name}, {backend.ending.name}"
            self._note(f"{way.name} {number}, {words}, slow: {client.reads_slowly}: {fault!r}")
        finally:
            sock.close()
            with self._lock:
                self.done[way.name, client.ending, backend.ending] += 1

    def run(self, ways: Iterable[Way], numbers: range, *, at_a_time: int) -> None:
        """An exchange for each number, by one way after the other; ends early after a fault."""
        ways = list(ways)
        left = iter(zip(itertools.cycle(ways), numbers, strict=False))

        def client() -> None:
            while not self.faults:
                with self._lock:
                    following = next(left, None)
                if following is None:
                    return
                way, number = following
                self.use(way, 2 * number + (way.tls is not None))

        together(client, at_a_time)
        give_up_at = time.monotonic() + STALL_S_MAX
        while self._unheard and not self.faults:
            if time.monotonic() > give_up_at:
                self._note(f"no backend has heard all of {sorted(self._unheard)[:10]}")
            time.sleep(0.01)


def together(call: Callable[[], None], count: int) -> None:
    """`count` calls at a time, each in a thread."""
    threads = [threading.Thread(target=call) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
