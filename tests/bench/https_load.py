"""The clients and the backends of the bench `https`: two C programs, and what they are to send.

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
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

import hpack
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

from tests.bench.crowds import trusting
from tests.bench.echo import FROM_BACKEND, FROM_CLIENT
from tests.bench.frame import LOAD_CORE
from tests.bench.load import pinned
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

PIPELINED = 16
"""Cookies are collected so many at a time, which is faster on a busy machine."""

HTTP2_CYCLE = 64
"""After so many requests a client adds all its fields to HPACK's table again."""

REQUESTS_PER_REFERER = 8

PAGE_NUMBER = "0" * 8
"""Where the client writes another number for each request."""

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
    folder: str
    """The start of the path. Its Huffman code fills whole bytes, so the page number starts one."""
    fields: Fields = BROWSER
    body: bytes = b""
    answer_bytes: int = PAGE_BYTES


PAGE = Request("GET", "/products/")
FILE = Request("GET", "/download/f", answer_bytes=FILE_BYTES)
UPLOAD = Request(
    "POST", "/products/", (*BROWSER, ("Content-Length", str(UPLOAD_BYTES))), bytes(UPLOAD_BYTES)
)
CALL = Request(
    "POST",
    "/shop.Catalog/Get",
    (("content-type", "application/grpc"), ("te", "trailers"), ("user-agent", "grpc-go/1.64.0")),
    struct.pack("!BI", 0, PAGE_BYTES) + bytes(PAGE_BYTES),
)
MESSAGE = Request(
    "GET",
    "/messages/to",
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


@dataclass(frozen=True, slots=True)
class Run:
    """What the clients have seen in one run; every request has succeeded."""

    requests: int
    took_s: float
    median_us: float
    algorithms: str
    """The key exchange and the cipher of TLS."""


def build(root: Path) -> None:
    """Compile the client and the backend into `root`."""
    for name in ("https_client", "https_origin"):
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

    def __init__(self, proxy: Backend, process: "subprocess.Popen[str]") -> None:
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
    }
    given = root / "https_client", proxy.port, script, load.streams, load.request.answer_bytes
    argv = pinned(LOAD_CORE, [*map(str, given), *(word for word in words if words[word])])
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield Clients(proxy, process)
        finally:
            process.kill()


def _script(proxy: Backend, load: Load) -> bytes:
    """Return what each connection sends, in the form that `https_client.c` describes."""
    each = 1 if load.http2 or load.request is MESSAGE else COOKIES_PER_CONNECTION
    count = each * load.connections
    cookies = known_cookies(proxy, count, tls=load.tls) if load.keeps_cookies else [""] * count
    body = load.request.body
    parts = [struct.pack("!I", len(body)), body, struct.pack("!I", load.connections)]
    for first in range(0, count, each):
        if load.http2:
            heads = _header_blocks(load, cookies[first])
        else:
            heads = [_head(load, n, cookies[n]) for n in range(first, first + each)]
        parts.append(struct.pack("!I", len(heads)))
        parts += [struct.pack("!II", offset, len(head)) + head for offset, head in heads]
    return b"".join(parts)


def known_cookies(proxy: Backend, count: int, *, tls: bool) -> list[str]:
    """Return the Cookie fields of so many clients, each of which has come back once."""
    raw = socket.create_connection(("127.0.0.1", proxy.port), timeout=PATIENCE_S)
    with trusting().wrap_socket(raw) if tls else raw as client, client.makefile("rb") as answers:

        def next_cookie() -> str:
            head = b"".join(takewhile(lambda line: line != b"\r\n", answers)).decode()
            if not head.startswith("HTTP/1.1 200"):
                raise SystemExit(f"expected status 200 from {proxy.name}, got {head!r}")
            answers.read(PAGE_BYTES)
            cookie = re.search(r"(?im)^set-cookie: ([^;\r]+)", head)
            return cookie[1] if cookie else ""

        def visit(cookies: Sequence[str]) -> Iterator[str]:
            for first in range(0, count, PIPELINED):
                batch = cookies[first : first + PIPELINED]
                client.sendall(b"".join(_head(Load(), 0, cookie)[1] for cookie in batch))
                yield from (next_cookie() or cookie for cookie in batch)

        # nginx sets no cookie; there the client brings the one of its application.
        return [*visit([cookie or f"LB={n}" for n, cookie in enumerate(visit([""] * count))])]


def _fields(request: Request, page: int, cookie: str) -> Fields:
    referer = [("Referer", f"https://{HOST}/catalog/{page}")] * (request is not MESSAGE)
    return (*request.fields, *referer, *[("Cookie", cookie)] * bool(cookie))


def _head(load: Load, page: int, cookie: str) -> tuple[int, bytes]:
    """Return the offset of the page number, and a head of HTTP/1.1."""
    request = load.request
    own: Sequence[tuple[str, str]] = [("Connection", "close" if load.closes else "keep-alive")]
    if request is MESSAGE:
        key = ("Sec-WebSocket-Key", "AAECAwQFBgcICQoLDA0ODw==")
        own = [("Connection", "Upgrade"), ("Upgrade", "websocket"), key]
    fields = ("Host", HOST), *own, *_fields(request, page, cookie)
    start = f"{request.method} {request.folder}"
    lines = [f"{start}{PAGE_NUMBER} HTTP/1.1", *(f"{name}: {value}" for name, value in fields)]
    return len(start), "\r\n".join([*lines, "", ""]).encode()


def _header_blocks(load: Load, cookie: str) -> list[tuple[int, bytes]]:
    """Return one cycle of header blocks, each after the offset of its page number.

    As browsers do, the client adds all fields but the path to the dynamic table. The cycle can be
    repeated, because it refers only to entries that it has added itself.
    """
    request, encoder = load.request, hpack.Encoder()
    huffman = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
    folder, number = (huffman.encode(text.encode()) for text in (request.folder, PAGE_NUMBER))
    assert huffman.encode(f"{request.folder}{PAGE_NUMBER}".encode()) == folder + number, request
    path = bytes((0x04, 0x80 | len(folder + number))) + folder
    method = [(":method", request.method)]
    if request is MESSAGE:
        method = [(":method", "CONNECT"), (":protocol", "websocket")]
    if request is CALL:  # Calls all have the same path, so there is no page number.
        start_fields = [*method, (":scheme", "https"), (":path", request.folder)]
        call = [*start_fields, (":authority", HOST), *request.fields]
        return [(0, encoder.encode(call)) for _ in range(HTTP2_CYCLE)]
    blocks = []
    for count in range(HTTP2_CYCLE):
        start = encoder.encode([*method, (":authority", HOST), (":scheme", "https")]) + path
        fields = _fields(request, count // REQUESTS_PER_REFERER, cookie)
        rest = encoder.encode([(name.lower(), value) for name, value in fields])
        blocks.append((len(start), start + number + rest))
    return blocks
