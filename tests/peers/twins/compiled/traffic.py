"""Draws the requests for a configuration, and the responses that backends give to them.

A request is repeated until the node has remembered its decision. Then one fact at a time changes,
so that a decision shows if it is remembered under too few facts.
"""

import base64
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from random import Random
from typing import Any, Literal

from tests.peers.twins.compiled.configurations import Document

Framing = Literal["length", "chunks", "close"]


@dataclass(frozen=True)
class Content:
    """The body of a request or a response, and how it is sent."""

    text: str = ""
    times: int = 1
    framing: Framing = "length"
    trailers: str = ""
    is_late: bool = False
    """Whether most of it is sent only after the other end has got the head."""
    is_cut: bool = False
    """Whether the sender disconnects in place of sending the late part."""

    @property
    def body(self) -> bytes:
        return self.text.encode() * self.times

    @property
    def framing_line(self) -> str:
        return {
            "length": f"Content-Length: {len(self.body)}",
            "chunks": "Transfer-Encoding: chunked",
            "close": "Connection: close",
        }[self.framing]


@dataclass(frozen=True)
class Reply:
    """A backend's response. Here and in requests, a text of header fields has one on each line."""

    status: str = "200 OK"
    lines: str = ""
    content: Content | None = Content("hello")
    interim: str = ""
    """The status of a response that precedes it."""


_SOAP = (
    '<e:Envelope xmlns:e="http://schemas.xmlsoap.org/soap/envelope/">'
    "<e:Header><sid xmlns='urn:app'>%s</sid></e:Header><e:Body/></e:Envelope>"
)
_HTML = "Content-Type: text/html"
_PAGE = Content("<p>text</p>", 300)

CONTENTS = {
    "": None,
    "empty": Content(),
    "short": Content("a=1"),
    "long": Content("0123456789", 300),
    "late": Content("0123456789", 100, is_late=True),
    "large": Content("0123456789", 20_000, is_late=True),
    "chunks": Content("0123456789", 30, "chunks"),
    "no chunks": Content(framing="chunks"),
    "late chunks": Content("0123456789", 100, "chunks", is_late=True),
    "trailers": Content("abc", 9, "chunks", "X-Sum: 1"),
    "late trailers": Content("abc", 90, "chunks", "grpc-status: 0\nX-Sum: 1", is_late=True),
    "soap a": Content(_SOAP % "a1"),
    "soap b": Content(_SOAP % "b2"),
    "soap in chunks": Content(_SOAP % "b2", framing="chunks"),
    "soap with a reference": Content(_SOAP % "a&#49;"),
    "late soap": Content(_SOAP % "a1", is_late=True),
}

REPLIES = {
    "": Reply(),
    **{name: Reply(content=content) for name, content in CONTENTS.items() if name},
    "until close": Reply(content=Content("abc", 9, "close")),
    "cut": Reply(content=Content("0123456789", 100, is_late=True, is_cut=True)),
    "cut chunks": Reply(content=Content("abc", 90, "chunks", is_late=True, is_cut=True)),
    "closing": Reply(lines="Connection: close"),
    "hop by hop": Reply(lines="Connection: X-Hop\nX-Hop: 1\nKeep-Alive: timeout=60"),
    "many fields": Reply(lines='Server: app\nDate: today\nETag: "a"\nVary: A\nVary: B\nx-e:'),
    "odd fields": Reply("200 ", "X-Odd:\t\xe9 \"\\ \nX_Request_ID: 1\nX-Request-ID: app's"),
    "long field": Reply(lines="X-Long: " + "x" * 20_000),
    "malformed": Reply(lines="Content-Length: 1, 2"),
    "cacheable": Reply(lines="Cache-Control: public, max-age=60"),
    "page": Reply(lines=f'{_HTML}\nETag: "a"\nAccept-Ranges: bytes', content=_PAGE),
    "page in chunks": Reply(lines=_HTML, content=replace(_PAGE, framing="chunks")),
    "page until close": Reply(lines=_HTML, content=replace(_PAGE, framing="close", is_late=True)),
    "large page": Reply(lines=f'ETag: W/"a"\n{_HTML}\nVary: *', content=CONTENTS["large"]),
    "short page": Reply(lines=_HTML),
    "final page": Reply(lines=f"{_HTML}\nCache-Control: no-transform", content=_PAGE),
    "encoded page": Reply(lines=f"{_HTML}\nContent-Encoding: br", content=_PAGE),
    "part": Reply("206 Partial", f"{_HTML}\nContent-Range: bytes 0-3299/9999", _PAGE),
    "events": Reply(lines="Content-Type: text/event-stream", content=CONTENTS["chunks"]),
    "grpc": Reply(lines="Content-Type: application/grpc", content=CONTENTS["late trailers"]),
    "login a": Reply(lines="Set-Cookie: sid=a1; Path=/\nSet-Cookie: b=2; Domain={backend}"),
    "login b": Reply(lines="set-cookie: sid=b2; Path=/x; HttpOnly"),
    "logout": Reply(lines="Set-Cookie: sid=; Max-Age=0"),
    "node's cookie": Reply(lines="Set-Cookie: MESHLB=app"),
    "key a": Reply(lines="X-Session: a1\nsid: a1"),
    "key b": Reply(lines="X-Session: b2\nMcp-Session-Id: b2"),
    "issued id": Reply(content=Content('0{"sid":"a1"}')),
    "same soap key": Reply(lines="Content-Type: text/xml", content=CONTENTS["soap a"]),
    "endpoint event": Reply(
        lines="Content-Type: text/event-stream",
        content=Content(": hi\n\nevent: endpoint\ndata: /m?sessionId=a1\n\n", framing="chunks"),
    ),
    "soap key": Reply(lines="Content-Type: text/xml", content=CONTENTS["soap b"]),
    "links": Reply("201 Created", "Content-Location: /a\nLink: </b>; rel=next\nRefresh: 1; url=/c"),
    "redirect": Reply("302 Found", "Location: /login;sid=b2?sid=b2", Content()),
    "redirect to site": Reply("301 Moved", "Location: http://shop.test/login"),
    "redirect to itself": Reply("307 Moved", "Location: http://{backend}:{port}/login"),
    "multistatus": Reply(
        "207 Multi-Status",
        "Content-Type: application/xml",
        Content('<multistatus xmlns="DAV:"><response><href>/a</href></response></multistatus>'),
    ),
    "hints": Reply(interim="103 Early Hints"),
    "continue": Reply(interim="100 Continue"),
    "204": Reply("204 No Content", content=None),
    "304": Reply("304 Not Modified", f'ETag: "a"\n{_HTML}\nContent-Length: 3300', None),
    "401": Reply("401 Unauthorized", "WWW-Authenticate: NTLM"),
    "404": Reply("404 Not Found", _HTML, _PAGE),
    "500": Reply("500 Internal Server Error"),
    "503": Reply("503 Service Unavailable", "Retry-After: 1", Content()),
    "no response": Reply(""),
}

SWITCHING = Reply(
    "101 Switching Protocols",
    "Connection: Upgrade\nUpgrade: websocket",
    Content("0123456789", 300, "close", is_late=True),
)
"""The reply to a request for an upgrade in place of a 200, whose fields it gets too."""

WEBSOCKET = "Connection: Upgrade\nUpgrade: websocket\nSec-WebSocket-Version: 13"
WEBSOCKET_CHANCE = 0.15
"""How often the usual request opens a WebSocket."""
ISSUED_CHANCE = 0.15
"""How often a backend issues a key for it."""

OPENINGS = {
    "preface": "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "PROXY header": "PROXY TCP4 10.1.2.3 10.0.0.1 1 2\r\n",
    "empty line": "\r\n",
}
"""Bytes that are not a request, and that may be valid at the start of a connection."""

USERS = {"ann": "secret", 'b "o\xe9': "other"}


def _basic(credentials: str) -> str:
    return "Authorization: Basic " + base64.b64encode(credentials.encode()).decode()


LOGINS = tuple(_basic(f"{name}:{password}") for name, password in USERS.items())


@dataclass(frozen=True)
class Request:
    """All facts of one exchange. Those up to `server_name` choose the client's connection."""

    address: str = "127.0.0.2"
    proxy_header: str = "v1 10.1.2.3"
    """The version and the client; it is sent only to a listener that requires it."""
    protocol: str = "HTTP/1.1"
    server_name: str = "shop.test"
    method: str = "GET"
    host: str = "shop.test"
    path: str = "/"
    parameter: str = ""
    query: str = ""
    session: str = "first"
    """Which of the node's cookies the client sends, or how it mangles them."""
    cookie: str = ""
    forwarded: str = ""
    key: str = ""
    login: str = ""
    condition: str = ""
    logged: str = ""
    encoding: str = ""
    other: str = ""
    content: str = ""
    reply: str = ""
    timing: str = ""
    """`held`: the backend answers after the next step. `abandoned`: the client leaves before the
    response. `pipelined`: an HTTP/1.1 client sends the request twice in one write."""
    connection: str = ""
    """A name for a separate connection, on which Python may never see a request."""
    before: str = ""
    """The name of the `OPENINGS` that a client of HTTP/1 sends in front of the request."""

    @property
    def is_repeatable(self) -> bool:
        """Whether a second request on the connection is sure to be read and answered."""
        return self.protocol == "HTTP/1.1" and not (self.content or self.other or self.reply)

    @property
    def lines(self) -> list[str]:
        named = (self.forwarded, self.key, self.login, self.condition, self.logged, self.encoding)
        return [line for each in (*named, self.other) for line in each.split("\n") if line]

    def __str__(self) -> str:
        changed = (each.name for each in fields(self) if getattr(self, each.name) != each.default)
        return ", ".join(f"{name}={getattr(self, name)!r:.80}" for name in changed) or "GET /"


@dataclass(frozen=True)
class Order:
    """The operator sets the state of the backend that has got the latest request."""

    state: str
    """A state of the admin API; or `UNPINNED`, which removes the usual pins of its pool."""

    def __str__(self) -> str:
        return f"the backend is set to {self.state}"


UNPINNED = "unpinned"
USUAL_KEYS = ("a1", "127.0.0.2", "10.1.2.3")


@dataclass(frozen=True)
class RawStep:
    """What a client without HTTP and its backend do; see `raw_cases`."""

    verb: str
    client: int
    size: int


Step = Request | Order | RawStep

# fmt: off
FACTS: Mapping[str, tuple[str, ...]] = {
    "address": ("127.0.0.2", "127.0.0.3", "127.0.0.9"),
    "proxy_header": (
        "v1 10.1.2.3", "v2 10.1.2.3", "v2-tls 10.1.2.3", "v1 203.0.113.9", "v2 127.0.0.2",
        "v2 2001:db8::1", "v1 2001:db8::2", "v2",
    ),
    "protocol": ("HTTP/1.1", "HTTP/1.1", "HTTP/1.0", "HTTP/2", "HTTP/2", "HTTP/2 small windows"),
    "server_name": ("shop.test", "api.shop.test", ""),
    "method": (
        "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "MOVE", "PROPFIND", "get", "CONNECT",
        "TRACE",
    ),
    "host": (
        "shop.test", "api.shop.test", "SHOP.test", "shop.test:8080", "shop.test.", "a.b.shop.test",
        "other.example", "[::1]:80", "shop test",
    ),
    "path": (
        "/", "/api", "/api/", "/api/v1/x", "/apiary", "/API/x", "/admin", "/admin/x.php",
        "/index.html", "/index", "/a%20b", "/api/a%20b", "/%61dmin", "/%61pi/x", "/api%2Fx",
        "/api/../admin", "/api/%2e%2e/admin", "/api/./v1", "/api/..", "/api/.x", "//admin",
        "/api//v1", "/api\\..\\admin", "/admin;x", "/x/..;/admin", "/caf%C3%A9", "/caf%c3%a9/x",
        "/caf\xc3\xa9", '/api/"q"', "/api/%", "/api/%00", "/a#b", "/socket.io/", "*",
        "http://api.shop.test/api/x", "/api/" + "x" * 1_100,
    ),
    "parameter": ("", ";sid=a1", ";sid=b2", ";SID=a1", ";sid=", ";x=1;sid=a1/y", ";X-Session=a1"),
    "query": (
        "", "?", "?sid=a1", "?sid=b2", "?x=1&sid=a1", "?sid=a%31", "?sid=b2&sid=a1", "?xsid=a1",
        "?%73id=a1", "?sid", "?lang=de", "?lang=en", "?l%61ng=d%65", "?X-Session=a1", "?a=/../%",
        '?q="\\\xff', "?EIO=4&transport=polling", "?EIO=4&transport=polling&sid=a1",
        "?sessionId=a1",
    ),
    "session": ("first", "second", "none", "none", "both", "garbled", "quoted", "own field"),
    "cookie": (
        "", "sid=a1", "sid=b2", "x=1; sid=a1", "sid=b2; sid=a1", 'sid="a1"', "sid=", "xsid=a1",
        "beta=yes", "beta=no", "x=1;beta=yes;", "X-Session=a1", "flag", "sid = a1",
    ),
    "forwarded": (
        "", "X-Forwarded-For: 10.1.2.3", "X-Forwarded-For: 203.0.113.9",
        "X-Forwarded-For: 203.0.113.9, 10.1.2.3", "X-Forwarded-For: 2001:DB8::1",
        "X-Forwarded-For: 10.1.2.3\nX-Forwarded-For: 203.0.113.9", "X-Forwarded-For: nobody",
        "X-Forwarded-For: 10.1.2.3:99", "X-Forwarded-For:", "X_Forwarded_For: 10.1.2.3",
        "X-Forwarded-Proto: https", "X-Forwarded-Proto: http", "x-forwarded-proto: HTTPS, http",
        "X-Forwarded-For: 10.1.2.3\nX-Forwarded-Proto: https", "X-Real-IP: 10.1.2.3",
        "X-Forwarded-Host: api.shop.test\nX-Forwarded-Port: 1\nX-Forwarded-Prefix: /p",
        "X-Real-IP: 203.0.113.9", "X_Real_IP: 10.1.2.3", "Client-IP: ::1\nX-Client-IP: 10.1.2.3",
        "Forwarded: for=10.1.2.3;proto=https", 'Forwarded: for="[2001:db8::1]:1"',
        "Forwarded: for=203.0.113.9\nX-Forwarded-For: 10.1.2.3", "X-Request-ID: from-the-proxy",
        'X-Request-ID: "a b\\', "X-Request-ID: a\nX-Request-ID: b", "X-Request-ID: " + "x" * 300,
        "X-Request-ID: a\tb\xe9", "X-Request-ID:",
    ),
    "key": (
        "", "X-Session: a1", "X-Session: b2", "x-session:  a1 ", "X-Session:", "X_Session: a1",
        "X-Session: b2\nX-Session: a1", "sid: a1", "sid: b2", "Mcp-Session-Id: b2",
        "X-Session: " + "k" * 600, "X-Session: Bearer e30.eyJzdWIiOiJhMSJ9.c2ln",
    ),
    "login": ("", *LOGINS, _basic("ann:wrong"), "\n".join(LOGINS), "Authorization: NTLM a"),
    "condition": (
        "", "X-Tier: gold", "x-tier: GOLD", "X-Tier: tin", "X-Tier: tin\nX-Tier: gold",
        "X_Tier: gold", "X-User: root\nRemote-User: root",
        "Origin: https://shop.test", "Origin: https://a.shop.test", "Origin: https://other.test",
    ),
    "logged": (
        "", "User-Agent: a robot", "User-Agent: curl\nReferer: http://shop.test/a", "User-Agent:",
        'User-Agent: "\\\t\xe9\xff\nReferer: \x80"', "User-Agent: a\nUser-Agent: bot",
        "Referer: a\nReferer: b", "User-Agent: \x7f", "User-Agent: " + '"' * 3_000,
    ),
    "encoding": (
        "", "Accept-Encoding: gzip", "Accept-Encoding: gzip, zstd", "Accept-Encoding: gzip;q=0",
        "Accept-Encoding: br\nAccept-Encoding: GZIP", "Accept-Encoding: *",
    ),
    "other": (
        "", "Connection: close", "Connection: keep-alive", "Connection: X-Tier, X-Session",
        f"traceparent: 00-{'1a' * 16}-{'2b' * 8}-02\ntracestate: a=1",
        f"TraceParent: 00-{'0' * 32}-{'2b' * 8}-01\ntracestate: a=1",
        "Accept: text/html", "TE: trailers", "Expect: 100-continue", "Range: bytes=0-1",
        "Content-Type: text/xml", "Content-Type: application/grpc\nTE: trailers",
        "Destination: http://shop.test/api/b\nIf: <http://shop.test/api/a> (<token>)",
        "Connection: Upgrade\nUpgrade: websocket", "Proxy: a\nProxy-Authorization: b", WEBSOCKET,
        "Keep-Alive: 1\nProxy-Connection: a", "Host: api.shop.test", "Content-Length: x",
        "\n".join(f"X-{number}: 1" for number in range(96)),
    ),
    "content": tuple(CONTENTS),
    "reply": tuple(REPLIES),
    "timing": ("held", "held", "abandoned", "pipelined"),
}
# fmt: on

LOOKED_AT_BY = {
    "address": "from|source-ip|client|limit|trusted",
    "proxy_header": "proxy_protocol",
    "protocol": "http2",
    "method": "method|strip_prefix",
    "host": "host",
    "path": "routes",
    "parameter": '"by": "path"',
    "query": "query",
    "session": '"by": "cookie"',
    "cookie": 'app-cookie|"cookie":',
    "forwarded": "trusted_proxies|client_header",
    "key": '"header"',
    "login": "users_file|auth",
    "condition": "X-Tier",
    "logged": "combined|bot",
    "encoding": "compress",
    "content": "soap|max_body|h2|buffer_",
    "reply": "",
    "timing": "h2|max_connections|least",
}
"""Words in a configuration that make a fact worth more changes."""

CHANGES = 6
"""How many facts of a usual request are changed, one after the other."""

ORDER_CHANCE = 0.06


def draw_steps(number: int, before: Document, after: Document) -> tuple[list[Step], list[Step]]:
    """Return the steps before and after a reload; the second usual request spans it."""
    chance = Random(number)
    first, second = (_usual(chance, before, after) for _ in range(2))
    held = [replace(second, timing="held")] if chance.random() < 0.3 else []
    return (
        [*_series(chance, before, first), *_series(chance, before, second), *held],
        [*_series(chance, after, second), first, *_late_openings(after, first)],
    )


def _late_openings(document: Document, usual: Request) -> Iterator[Step]:
    """Yield each opening after one request on a new connection, which C can carry alone."""
    if document["listener"][0].get("protocol", "http") == "http":
        for name in OPENINGS:
            known = replace(usual, protocol="HTTP/1.1", other="", connection=name)
            yield from (known, replace(known, before=name))


def _usual(chance: Random, before: Document, after: Document) -> Request:
    usual = replace(Request(), **dict(_usual_facts(chance, before)))
    is_unfit = _depends_on_timing(usual, json.dumps([before, after]))
    return replace(usual, other=Request().other) if is_unfit else usual


def _series(chance: Random, document: Document, usual: Request) -> Iterator[Step]:
    text = json.dumps(document)
    weights = {fact: 4 if re.search(LOOKED_AT_BY.get(fact, "$^"), text) else 1 for fact in FACTS}
    weights["reply"] *= 2  # There are many replies.
    yield from [usual] * 3
    if chance.random() < ISSUED_CHANCE:
        yield from _with_issued_key(chance, usual)
    for fact in chance.choices(list(weights), list(weights.values()), k=CHANGES):
        changed = replace(usual, **{fact: chance.choice(FACTS[fact])})
        if fact == "content" and changed.method == "GET":
            changed = replace(changed, method="POST")
        if _depends_on_timing(changed, text):
            continue
        yield from chance.choice(([changed], [changed] * 2, [changed, usual]))
        if chance.random() < (0.3 if changed.timing == "held" else ORDER_CHANCE):
            yield from chance.choice(_incidents(usual))


def _with_issued_key(chance: Random, usual: Request) -> Iterator[Step]:
    """Yield a response that issues a key, and requests that have it next to various cookies."""
    first, later = chance.choice(
        (
            ({"query": "?EIO=4", "reply": "issued id"}, {"query": "?EIO=4&sid=a1"}),
            ({"reply": "key b"}, {"key": "Mcp-Session-Id: b2", "reply": "key b"}),
            ({"reply": "endpoint event"}, {"query": "?sessionId=a1"}),
            ({"reply": "soap key"}, {"reply": "same soap key"}),
        )
    )
    yield replace(usual, **first)
    for session in chance.sample(("first", "second", "none"), 2):
        yield from [request := replace(usual, session=session, **later)] * 2
    yield from chance.choice(_incidents(request))


def _depends_on_timing(request: Request, configuration: str) -> bool:
    if request.reply == "no response":
        # A timer closes such idle connections, and only a reused one gives a second attempt.
        return '"proxy_protocol": "v' in configuration
    # The next request would wait for the end of the tunnel.
    return "Upgrade" in request.other and bool(re.search(r'"max_connections": 1\b', configuration))


def _incidents(usual: Request) -> list[list[Step]]:
    """Return ways in which the decision for a usual request becomes wrong."""
    others = [usual, usual, replace(usual, session="none")]
    by_python = replace(usual, protocol="HTTP/1.0", other="Connection: keep-alive")
    return [
        [Order("draining"), *others, Order("up"), usual],
        [Order("maintenance"), *others, Order("up"), usual],
        [Order("maintenance"), by_python, Order("up"), usual],
        [Order(UNPINNED), usual, usual],
        [*[replace(usual, reply="500")] * 2, *others],  # With `failures`, the backend goes down.
    ]


def _usual_facts(chance: Random, document: Document) -> Iterator[tuple[str, str]]:
    """Yield the facts of a request that a route takes, with a key for its pool."""
    (listener,) = document["listener"]
    route = chance.choice(listener.get("routes", [{}]))
    pool = document["pool"].get(route.get("pool") or listener.get("pool"), {})
    yield "protocol", chance.choice(FACTS["protocol"])
    for fact in ("forwarded", "logged", "encoding", "session"):
        yield fact, chance.choice(FACTS[fact][:3])
    if chance.random() < WEBSOCKET_CHANCE:
        yield "other", WEBSOCKET
    if listener.get("compress") or route.get("compress"):
        yield "reply", chance.choice(("", "page", "page in chunks", "large page"))
    for rule in pool.get("sticky", ()):
        if chance.random() < 0.7:
            yield from _key_for(rule)
    yield "host", re.sub(r"\*+", "api", route.get("host", "shop.test"))
    yield "path", "/" + route.get("path", "/api/x").replace("*", "x").lstrip("/")
    yield "method", route.get("method", ["GET"])[0]
    for option, fact, form in (
        ("header", "condition", "{}: {}"),
        ("cookie", "cookie", "{}={}"),
        ("query", "query", "?{}={}"),
    ):
        for name, value in route.get(option, {}).items():
            yield fact, form.format(name, value.replace("*", "1"))
    if "cors" in route and chance.random() < 0.5:
        origin = route["cors"]["origins"][0].replace("*", "a")
        yield "method", "OPTIONS"
        yield "other", f"Origin: {origin}\nAccess-Control-Request-Method: PUT"
    if route.keys() & {"users_file", "auth"}:
        yield "login", chance.choice(LOGINS)


def _key_for(rule: Mapping[str, Any]) -> list[tuple[str, str]]:
    name = rule.get("name")
    return {
        "app-cookie": [("cookie", f"{name}=a1")],
        "header": [("key", f"{name}: a1")],
        "query": [("query", f"?{name}=a1")],
        "path": [("parameter", f";{name}=a1")],
        "soap": [("method", "POST"), ("content", "soap a"), ("other", "Content-Type: text/xml")],
    }.get(rule["by"], [])
