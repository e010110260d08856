"""The clients and the backends of the bench `https`: two C programs, and what they are to send.

`deployed` and `options` use the same clients.

wrk and h2load would not do: neither resumes TLS sessions or opens WebSockets, h2load has one cookie
for all connections, and with nginx as the backend they need more CPU than the proxy, which then
sleeps between requests and looks more expensive than it is.
"""

import os
import re
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import hpack
from hpack.hpack import encode_integer
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.table import HeaderTable

from tests.bench.echo import FROM_BACKEND, FROM_CLIENT
from tests.bench.frame import LOAD_CORE
from tests.bench.load import pinned
from tests.fakes.certificates import unverified
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.ports import free_port

HOST = "app.test"
PAGE_BYTES = 100
FILE_BYTES = 1 << 20
UPLOAD_BYTES = 100_000

COOKIES_PER_CONNECTION = 16
"""By HTTP/1.1 so many clients take turns on a connection; by HTTP/2 each has its own."""

VISITORS_MIN, VISITORS_MAX = 8, 64
"""Cookies are collected on so many connections at a time: more if there are many sessions."""

ANY_SIZE = -1
"""Stands for the size of an answer that is not checked; only by HTTP/2."""

HTTP2_CYCLE = 64
"""After so many requests a client adds all its fields to HPACK's table again."""

REQUESTS_PER_REFERER = 8

PAGE_NUMBER = "0" * 8
"""Where the client writes another number for each request."""

_HUFFMAN_CODES = [
    f"{code:0{bits}b}" for code, bits in zip(REQUEST_CODES, REQUEST_CODES_LENGTH, strict=True)
]
_STATIC_NAMES = {name.decode(): n for n, (name, _) in enumerate(HeaderTable.STATIC_TABLE, 1)}

_session_cookie = re.compile(r"(?im)^set-cookie: ((?:LB|JSESSIONID)=[^;\r]+)").search
_content_length = re.compile(rb"(?i)\ncontent-length: (\d+)").search

Fields = tuple[tuple[str, str], ...]

BROWSER: Fields = (
    ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"),
    ("Accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"),
    ("Accept-Language", "en-GB,en;q=0.7,de;q=0.3"),
    ("Accept-Encoding", "gzip, deflate, br, zstd"),
    ("Upgrade-Insecure-Requests", "1"),
    ("Sec-Fetch-Dest", "document"),
    ("Sec-Fetch-Mode", "navigate"),
    ("Sec-Fetch-Site", "same-origin"),
    ("Priority", "u=0, i"),
)


@dataclass(frozen=True, slots=True)
class Request:
    """A kind of request, and the size of its answer."""

    method: str
    paths: tuple[str, ...]
    """They take turns. `{page}` is another number each time; see also `Session.fill`."""
    fields: Fields = BROWSER
    body: bytes = b""
    answer_bytes: int = PAGE_BYTES
    own_fields: Fields = ()
    """Fields in which clients differ."""
    cookies: str = ""
    """Cookies in addition to the one that the client is given."""

    def path(self, number: int) -> str:
        return self.paths[number % len(self.paths)]


class Session(NamedTuple):
    """One client, and the cookie that it was given."""

    number: int
    cookie: str

    def fill(self, text: str) -> str:
        """Replace `{session}` and `{address}` with an id and an address that no other one has."""
        if "{address}" in text:
            text = text.replace("{address}", socket.inet_ntoa((10 << 24 | self.number).to_bytes(4)))
        return text.replace("{session}", f"{(self.number + 1) * 0x9E3779B97F4A7C15 % 2**64:016x}")


PAGE = Request("GET", ("/products/{page}",))
FILE = Request("GET", ("/download/f{page}",), answer_bytes=FILE_BYTES)
UPLOAD = Request(
    "POST", PAGE.paths, (*BROWSER, ("Content-Length", str(UPLOAD_BYTES))), bytes(UPLOAD_BYTES)
)
CALL = Request(
    "POST",
    ("/shop.Catalog/Get",),
    (("content-type", "application/grpc"), ("te", "trailers"), ("user-agent", "grpc-go/1.64.0")),
    struct.pack("!BI", 0, PAGE_BYTES) + bytes(PAGE_BYTES),
)
MESSAGE = Request(
    "GET",
    ("/messages/to{page}",),
    (*BROWSER[:4], ("Origin", f"https://{HOST}"), ("Sec-WebSocket-Version", "13")),
    FROM_CLIENT,
    len(FROM_BACKEND),
)


@dataclass(frozen=True, slots=True)
class Load:
    """What clients do, and how many of them."""

    request: Request = PAGE
    connections: int = 64
    streams: int = 1
    """Requests in flight on each connection."""
    tls: bool = True
    http2: bool = False
    closes: bool = False
    """Whether each request has a connection of its own."""
    resumes: bool = False
    keeps_cookies: bool = True
    sessions: int = 0
    """How many clients take turns on the connections, if that is more than usual."""
    login: str = ""
    """The path at which the backend gives a client its cookie; empty: the proxy does."""
    addresses: int = 0
    """From how many addresses new connections come in turn; 0: all from 127.0.0.1."""
    is_proxied: bool = False
    """Whether connections begin with a header of the PROXY protocol."""
    is_refused: bool = False
    """Whether every status is another one than 200; only by HTTP/2."""
    is_certified: bool = False
    """Whether clients present `client.pem` of the bench's folder."""


@dataclass(frozen=True, slots=True)
class Run:
    """What the clients have seen in one run; every request has succeeded."""

    requests: int
    took_s: float
    median_us: float
    algorithms: str
    """The key exchange and the cipher of TLS."""


def build(root: Path, programs: Sequence[str] = ("https_client", "https_origin")) -> None:
    """Compile programs of this folder into `root`."""
    for name in programs:
        source = Path(__file__).with_name(f"{name}.c")
        argv = ["cc", "-O1", "-Wall", "-o", str(root / name), str(source), "-lssl", "-lcrypto"]
        try:
            subprocess.run(argv, check=True)
        except (FileNotFoundError, subprocess.CalledProcessError) as error:
            raise SystemExit(f"cannot compile {source.name}; install gcc and libssl-dev") from error


def start_origins(root: Path, count: int = 2) -> list[Backend]:
    """Start the backends that `build` has put into `root`."""
    started = []
    for number in range(1, count + 1):
        folder, port = root / f"s{number}", free_port()
        folder.mkdir()
        argv = [str(word) for word in (root / "https_origin", port, PAGE_BYTES, FILE_BYTES)]
        started.append(Backend(folder.name, argv, folder, port))
        started[-1].pin(LOAD_CORE)
    backends.start(started)
    return started


class Clients:
    """The clients of one proxy. They keep their connections and TLS sessions between runs."""

    def __init__(self, proxy: Backend, process: subprocess.Popen[str]) -> None:
        self._proxy = proxy
        self._process = process

    def run(self, seconds: float) -> Run:
        """Send requests for so long, and wait for the last answer; end the bench if one fails."""
        process = self._process
        assert process.stdin
        assert process.stdout
        assert process.stderr
        os.write(process.stdin.fileno(), f"{seconds}\n".encode())
        report = process.stdout.readline().split()
        if not report:
            complaint, log = process.stderr.read().strip(), self._proxy.output().splitlines()[-3:]
            raise SystemExit("\n".join([f"{self._proxy.name} failed a request: {complaint}", *log]))
        return Run(int(report[0]), float(report[1]), float(report[2]), " ".join(report[3:]))

    def warm_up(self, load: Load, seconds: float) -> None:
        """Send requests for at least so long, until each session has had its turn."""
        # Some connections are ahead of others.
        left = 1.2 * load.sessions - self.run(seconds).requests
        while left > 0:
            left -= self.run(seconds).requests


@contextmanager
def clients_of(proxy: Backend, load: Load, root: Path) -> Iterator[Clients]:
    """Start the client that `build` has put into `root`; it connects in its first run."""
    script = proxy.folder / "script"
    script.write_bytes(_script(proxy, load))
    words = {
        "tls": load.tls,
        "h2": load.http2,
        "close": load.closes,
        "resume": load.resumes,
        "websocket": load.request is MESSAGE,
        "grpc": load.request is CALL,
        "proxied": load.is_proxied,
        "refused": load.is_refused,
        "certified": load.is_certified,
    }
    numbers = load.streams, load.request.answer_bytes, load.addresses
    given = root / "https_client", proxy.port, script, *numbers
    argv = pinned(LOAD_CORE, [*map(str, given), *(word for word in words if words[word])])
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, stdin=pipe, stdout=pipe, stderr=pipe, text=True, cwd=root
    ) as process:
        try:
            yield Clients(proxy, process)
        finally:
            process.kill()


def _script(proxy: Backend, load: Load) -> bytes:
    """Return what each connection sends, in the form that `https_client.c` describes."""
    each = 1 if load.http2 or load.request is MESSAGE else COOKIES_PER_CONNECTION
    count = max(load.sessions, each * load.connections)
    cookies = known_cookies(proxy, load, count) if load.keeps_cookies else [""] * count
    sessions = [*map(Session, range(count), cookies)]
    body = load.request.body
    parts = [struct.pack("!I", len(body)), body, struct.pack("!I", load.connections)]
    for first in range(load.connections):
        own = sessions[first :: load.connections]
        if load.http2:
            heads = _header_blocks(load.request, own)
        else:
            heads = [_head(load.request, session, closes=load.closes) for session in own]
        parts.append(struct.pack("!I", len(heads)))
        parts += [struct.pack("!II", offset, len(head)) + head for offset, head in heads]
    return b"".join(parts)


def known_cookies(proxy: Backend, load: Load, count: int) -> list[str]:
    """Return the cookies of so many clients, each of which has come back once."""
    login = replace(load.request, paths=(load.login,)) if load.login else load.request
    if load.request in (MESSAGE, FILE, UPLOAD):
        login = PAGE
    at_once = min(count, VISITORS_MAX if load.sessions else VISITORS_MIN)
    cookies: list[str] = []
    with ExitStack() as stack:
        visitors = [stack.enter_context(_connect(proxy, load)) for _ in range(at_once)]

        def visit(given: Sequence[str]) -> list[str]:
            for number, (visitor, cookie) in enumerate(zip(visitors, given, strict=False)):
                visitor.sendall(
                    _head(login, Session(len(cookies) + number, cookie))[1] + login.body
                )
            heads = [_read_response(visitor) for visitor in visitors[: len(given)]]
            if failed := [head for head in heads if not head.startswith("HTTP/1.1 200")]:
                raise SystemExit(f"expected status 200 from {proxy.name}, got {failed[0]!r}")
            found = map(_session_cookie, heads)
            return [new[1] if new else old for new, old in zip(found, given, strict=True)]

        while len(cookies) < count:
            batch = visit([""] * min(at_once, count - len(cookies)))
            cookies += batch if load.login else visit(batch)
            if len(set(batch)) < len(batch):  # The proxy keeps nothing for a client.
                cookies = [*islice(cycle(cookies), count)]
    # nginx sets no cookie; there the client brings the one of its application.
    return [cookie or f"LB={number}" for number, cookie in enumerate(cookies)]


def response_head(proxy: Backend, load: Load, *fields: tuple[str, str]) -> str:
    """Send one request of the load by HTTP/1.1, with further fields, and return the head."""
    request = replace(load.request, fields=(*load.request.fields, *fields))
    with _connect(proxy, load) as client:
        client.sendall(_head(request, Session(0, ""))[1] + request.body)
        return _read_response(client)


def _connect(proxy: Backend, load: Load) -> socket.socket:
    raw = socket.create_connection(("127.0.0.1", proxy.port), timeout=PATIENCE_S)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if load.is_proxied:
        raw.sendall(b"PROXY TCP4 192.0.2.1 192.0.2.255 40000 443\r\n")
    if not load.tls:
        return raw
    context = unverified()
    context.set_ecdh_curve("prime256v1")  # This is not measured, and a system may prefer P-384.
    return context.wrap_socket(raw)


def _read_response(client: socket.socket) -> str:
    """Read a whole response, and return its head."""
    received = b""
    while piece := client.recv(1 << 16):
        received += piece
        head, is_whole, body = received.partition(b"\r\n\r\n")
        length = _content_length(head)
        if is_whole and (len(body) >= int(length[1]) if length else body.endswith(b"0\r\n\r\n")):
            break
    return received.partition(b"\r\n\r\n")[0].decode()


def _shared_fields(request: Request, page: int) -> Fields:
    has_referer = request is not MESSAGE and request is not CALL
    return (*request.fields, *[("Referer", f"https://{HOST}/catalog/{page}")] * has_referer)


def _own_fields(request: Request, session: Session) -> Fields:
    """Return the fields in which clients differ."""
    cookie = "; ".join(filter(None, (session.fill(request.cookies), session.cookie)))
    own = [(name, session.fill(value)) for name, value in request.own_fields]
    return (*own, *[("Cookie", cookie)] * bool(cookie))


def _head(request: Request, session: Session, *, closes: bool = False) -> tuple[int, bytes]:
    """Return the offset of the page number, and a head of HTTP/1.1."""
    own: Sequence[tuple[str, str]] = [("Connection", "close" if closes else "keep-alive")]
    if request is MESSAGE:
        key = ("Sec-WebSocket-Key", "AAECAwQFBgcICQoLDA0ODw==")
        own = [("Connection", "Upgrade"), ("Upgrade", "websocket"), key]
    shared = _shared_fields(request, session.number)
    fields = ("Host", HOST), *own, *shared, *_own_fields(request, session)
    before, _, after = session.fill(request.path(session.number)).partition("{page}")
    start = f"{request.method} {before}"
    lines = [f"{start}{PAGE_NUMBER}{after} HTTP/1.1", *map(": ".join, fields)]
    return len(start), "\r\n".join([*lines, "", ""]).encode()


def _header_blocks(request: Request, sessions: Sequence[Session]) -> list[tuple[int, bytes]]:
    """Return one cycle of header blocks, each after the offset of its page number.

    As browsers do, a client adds all fields but the path to the dynamic table. Where several take
    turns on a connection, as behind another proxy, their own fields stay out of it too.
    """
    is_alone = len(sessions) == 1
    indexed = _indexed_parts(request, sessions[0] if is_alone else None)
    if request is CALL:  # Calls all have the same path, so there is no page number.
        return [(0, start + rest) for start, rest in indexed]
    blocks = []
    for count in range(HTTP2_CYCLE if is_alone else len(sessions)):
        session, (start, rest) = sessions[count % len(sessions)], indexed[count % HTTP2_CYCLE]
        before, _, after = session.fill(request.path(count)).partition("{page}")
        while len(_huffman_bits(before)) % 8:  # The page number has to begin a byte.
            before += "0"
        path = _literal(":path", before + PAGE_NUMBER + after)
        offset = len(start) + len(path) - len(_huffman(PAGE_NUMBER + after))
        own = () if is_alone else _own_fields(request, session)
        rest += b"".join(_literal(name.lower(), value) for name, value in own)
        blocks.append((offset, start + path + rest))
    return blocks


@cache
def _indexed_parts(request: Request, session: Session | None) -> list[tuple[bytes, bytes]]:
    """Return for each block of a cycle what comes before the path, and what comes after it.

    The cycle can begin again at any point, because it refers only to entries that it has added.
    """
    pseudo = [(":method", request.method), (":authority", HOST), (":scheme", "https")]
    if request is MESSAGE:
        pseudo[:1] = [(":method", "CONNECT"), (":protocol", "websocket")]
    if request is CALL:
        pseudo.append((":path", request.path(0)))
    encoder, parts = hpack.Encoder(), []
    for page in range(HTTP2_CYCLE // REQUESTS_PER_REFERER):
        fields = _shared_fields(request, page) + (_own_fields(request, session) if session else ())
        lower = [(name.lower(), value) for name, value in fields]
        first, later = ((encoder.encode(pseudo), encoder.encode(lower)) for _ in range(2))
        parts += [first, *[later] * (REQUESTS_PER_REFERER - 1)]
    return parts


def _literal(name: str, value: str) -> bytes:
    """Return a field that does not enter the dynamic table (RFC 7541 6.2.2)."""
    index = _STATIC_NAMES.get(name, 0)
    return bytes(encode_integer(index, 4)) + (b"" if index else _string(name)) + _string(value)


def _string(text: str) -> bytes:
    packed = _huffman(text)
    size = encode_integer(len(packed), 7)
    size[0] |= 0x80
    return bytes(size) + packed


def _huffman(text: str) -> bytes:
    """Return the Huffman code of `text`; hpack's own is too slow for 100,000 cookies."""
    bits = _huffman_bits(text)
    bits += "1" * (-len(bits) % 8)
    return int(bits, 2).to_bytes(len(bits) // 8)


def _huffman_bits(text: str) -> str:
    return text.translate(_HUFFMAN_CODES)
