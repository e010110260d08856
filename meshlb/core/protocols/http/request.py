"""Request heads: what a client asks for, and the lines that are sent upstream for it.

Owns the request line, the fields that direct a proxy, the Cookie field with the load-balancer
cookie in it, and the head that is forwarded. The grammar of field lines is in `fields`.

* *Request line* (RFC 9112 section 3): a target is always sent upstream in origin form.
  `origin_line` matches this form directly; any other line is rewritten, or is an error.
* *Controls*: Host, Connection and the other hop-by-hop fields, the framing, Expect, Upgrade,
  Max-Forwards, and what other proxies claim.
* *Cookies* (RFC 6265 section 5.4): browsers send nearly anything as a value, so no cookie is
  refused.

Heads repeat, and are remembered. A client that polls sends the same head again and again. A client
that browses a site sends different request lines with the same fields, and the fields of many
clients differ only in their cookies. So heads, fields (`RequestFields`) and cookies
(`RequestCookies`) are remembered separately, and most requests cost one regex and a few look-ups in
dicts.

`RequestParser.parse` is the entry point, and returns a `RequestHead`. A *block* is the head after
its request line (see `fields`).
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import copy
from typing import Final

from meshlb.bounded import MEMO_KEY_BYTES_MAX, Memo
from meshlb.core.protocols.http.connect_repair import mended_connect
from meshlb.core.protocols.http.fields import (
    FIELDS_MAX,
    HEAD_BYTES_MAX,
    OTHER_SIGNS,
    PROXY_FIELDS,
    SIGN,
    TOKEN_CHAR,
    FieldReader,
    Found,
    by_name,
    client_fault,
    field_value,
    hyphenated,
    is_field_value,
    list_items,
    without_fields,
)
from meshlb.core.protocols.http.framing import (
    CHUNKED,
    CHUNKED_BODY,
    LENGTH,
    NO_BODY,
    NONE,
    Body,
    is_chunked,
    stated_length,
)
from meshlb.core.protocols.http.websocket import NOT_BY_HTTP10, opens_websocket, requested_upgrade
from meshlb.errors import DownstreamError
from meshlb.records import dataclass

# The request line --------------------------------------------------------------------------


_TARGET_CHAR = rb'[!"$-~]'
"""Matches VCHAR except `#`, after which some programs read a fragment and others do not. RFC 3986
does not allow `"`, `<`, `{`, `|` and the like either, but clients do send them in queries, and no
program takes them for the end of the target."""

origin_line: Final = re.compile(
    rb"(?!CONNECT )(" + TOKEN_CHAR + rb"++) (/" + _TARGET_CHAR + rb"*+) HTTP/1\.([01])\r\n"
).match
"""Matches a request line in origin form at the start of a head: method, target, minor version.

CONNECT has no such form (RFC 9112 3.2.3).
"""

_any_line = re.compile(
    rb"(?>(?:\r\n)*)(" + TOKEN_CHAR + rb"++) ([!-~\x80-\xff]++) HTTP/([0-9])\.([0-9])\r\n"
).match

_beyond_ascii = re.compile(rb"[\x80-\xff]")
"""Matches octets that a URL must contain only in escaped form (RFC 3987 3.1). Some clients leave
the escaping to others."""

_absolute_form = re.compile(
    rb"(?i:https?|wss?)://([^/?]++)((?:[/?]" + _TARGET_CHAR + rb"*+)?)"
).fullmatch

is_host: Final = re.compile(
    rb"(?:(?>(?:[A-Za-z0-9._~!$&'()*+;=-]|%[0-9A-Fa-f]{2})+)|\[[0-9A-Fa-f:.]{2,45}\])"
    rb"(?>(?::[0-9]{0,5})?)"
).fullmatch
"""Matches `uri-host [ ":" port ]` (RFC 3986 3.2), the form of Host. A comma is not accepted,
although a reg-name may contain one, because it would look like a list of two hosts."""


_IDENTITY_FIELDS: Final = frozenset(
    {
        b"x-forwarded-access-token",
        b"x-forwarded-client-cert",
        b"x-forwarded-preferred-username",
        b"x-forwarded-tls-client-cert",
        b"x-forwarded-tls-client-cert-info",
    }
)
"""Fields that a proxy in front removes for anonymous clients, but perhaps only in this spelling.
Other names with an underscore may be a site's own, so they stay."""

LINE_START_BYTES: Final = 256
"""How much of a body shows whether it begins like a request line."""

_line_start = re.compile(
    rb"\s*+(?:GET\s|OPTIONS\s++\*|%b{0,64}+\Z|"
    rb"%b++[^\S\r\n]++(?:/|\*[^\s,]|\w++://|\S{0,64}+[^\S\n]*+(?:HTTP/|[HTP]*+\Z)))"
    % (TOKEN_CHAR, TOKEN_CHAR),
    re.IGNORECASE,
).match

_ODD_SPACES: Final = bytes.maketrans(b"\x1c\x1d\x1e\x1f\x85\xa0", b" " * 6)
"""Python's `http.server` also splits a request line at these bytes."""


def may_begin_request(body: bytes | bytearray, *, is_whole: bool) -> bool:
    """Return whether a lenient server may read a request line at the start of `body`.

    Unless the body `is_whole`, that includes a line which further bytes may complete.
    """
    start = bytes(body[:LINE_START_BYTES]).translate(_ODD_SPACES)
    has_end = is_whole and len(body) <= LINE_START_BYTES
    return _line_start(start + b"\n\0" if has_end else start) is not None


@dataclass(frozen=True, slots=True)
class RequestLine:
    """A rewritten request line that was not in origin form.

    Attributes:
        size_bytes: the size of the line in the head, including empty lines in front and its CRLF.
        target: the target in origin form, or `*`.
        host: the host of a target in absolute form; None if Host decides.
    """

    size_bytes: int
    method: bytes
    target: bytes
    minor: int
    host: bytes | None


def parse_unusual_line(head: bytes) -> RequestLine:
    """Read a request line that `origin_line` did not match.

    Raises:
        DownstreamError: 400; 405 for CONNECT; 505 for another version of HTTP.
    """
    match = _any_line(head)
    if match is None:
        raise DownstreamError(400, "the request line is malformed")
    method, target, major, minor = match.groups()
    if major != b"1" or minor not in b"01":
        raise DownstreamError(505, "unsupported version: expected HTTP/1.0 or HTTP/1.1")
    if method == b"CONNECT":
        raise DownstreamError(405, "CONNECT is allowed only at a forward proxy")
    escaped = _beyond_ascii.sub(lambda octet: b"%%%02X" % ord(octet[0]), target)
    target, host = _to_origin_form(method, escaped)
    return RequestLine(match.end(), method, target, int(minor), host)


def _to_origin_form(method: bytes, target: bytes) -> tuple[bytes, bytes | None]:
    if target == b"*" and method == b"OPTIONS":
        return target, None
    if re.fullmatch(rb"/" + _TARGET_CHAR + rb"*+", target):
        return target, None
    match = _absolute_form(target)
    if match is None:
        raise DownstreamError(400, "the request target is malformed")
    host, path = match.groups()
    if is_host(host) is None:
        raise DownstreamError(400, "the host in the request target is malformed")
    if not path:
        return (b"*" if method == b"OPTIONS" else b"/"), host
    return (path if path.startswith(b"/") else b"/" + path), host


# Fields that direct a proxy ----------------------------------------------------------------


NOTED: Final = (
    rb"authorization(?=:[ \t]*+(?:credssp|kerberos|nego|ntlm))",  # they log in a connection
    rb"connection",
    rb"content%blength" % SIGN,
    rb"cookie",
    rb"expect",
    rb"forwarded",
    rb"host",
    rb"http2-settings",
    rb"keep-alive",
    rb"max-forwards",
    PROXY_FIELDS,
    rb"proxy",  # a CGI program would get it as HTTP_PROXY
    rb"sec-websocket-key",
    rb"sec-websocket-version",
    rb"te",
    rb"transfer%bencoding" % SIGN,
    rb"upgrade",
    rb"x%bforwarded%b%b++" % (SIGN, SIGN, TOKEN_CHAR),
)
"""The fields that a parser reads, in each form that an application may take for one of them; see
`fields.hyphenated`."""

PASSED: Final = (b"authorization", b"host", b"sec-websocket-key", b"sec-websocket-version")
"""The noted fields that are forwarded unchanged. Cookie, Content-Length and Transfer-Encoding are
rewritten after them."""

FORWARDS_DIGITS_MAX = 9
"""The maximum number of digits in Max-Forwards; no request passes that many proxies."""

REPEATABLE_METHODS: Final = frozenset((b"GET", b"HEAD", b"OPTIONS", b"PUT", b"DELETE"))
"""The idempotent methods (RFC 9110 9.2.2)."""

_KNOWN_OPTIONS = frozenset((b"close", b"keep-alive", b"upgrade", b"te", b"http2-settings"))
"""The Connection options whose fields, if they have any, are dropped in any case."""

_FRAMING = frozenset((b"content-length", b"transfer-encoding"))

_DISGUISED_FRAMING = frozenset(
    [name.replace(b"-", b"%c" % sign) for name in _FRAMING for sign in OTHER_SIGNS]
)

_NEVER_NOMINATED = _FRAMING | {b"host", b"cookie", b"authorization"}
"""The fields that a client may not remove by naming them in Connection."""


@dataclass(slots=True)
class RequestControls:
    """The values of the fields that direct a proxy, except for cookies.

    It is not frozen, because that would double the time of a parse, but no code changes it.
    """

    host: bytes | None
    body: Body
    closes: bool
    """Whether Connection contains `close`."""
    keeps: bool
    """Whether Connection contains `keep-alive`."""
    nominated: list[bytes]
    """The fields that Connection names, except for those that are dropped in any case."""
    expects: bool
    """Whether Expect is `100-continue`, and there is a body that waits for it."""
    upgrade: bytes
    """The protocols to ask the backend for."""
    upgrade_fault: str
    """Why the client's Upgrade is not forwarded to the backend; empty if there is no fault."""
    opens_websocket: bool
    logs_in: bool
    """Whether the request authenticates its whole connection, as NTLM and Negotiate do."""
    forwarded: tuple[tuple[bytes, bytes], ...]
    max_forwards: bytes | None
    lines: bytes
    """The fields that were removed from the head but are still forwarded, each in canonical
    form."""


def read_controls(found: Found) -> RequestControls:
    """Read the fields in `NOTED`.

    Raises:
        DownstreamError: 400, 417 or 501.
    """
    options = list_items(found.get(b"connection", ()))
    nominated = [option for option in options if option not in _KNOWN_OPTIONS]
    if not _NEVER_NOMINATED.isdisjoint(nominated):
        raise DownstreamError(400, "Connection names a field that is not hop-by-hop")
    if not _DISGUISED_FRAMING.isdisjoint(found):
        raise DownstreamError(
            400, "a field that could be mistaken for Content-Length or Transfer-Encoding"
        )
    body = _read_body(found)
    upgrade, upgrade_fault = b"", ""
    if b"upgrade" in found:
        upgrade, upgrade_fault = requested_upgrade(found[b"upgrade"], options=options)
    return RequestControls(
        host=_read_host(found),
        body=body,
        closes=b"close" in options,
        keeps=b"keep-alive" in options,
        nominated=nominated,
        expects=_read_expect(found) and body.kind is not NONE,
        upgrade=upgrade,
        upgrade_fault=upgrade_fault,
        opens_websocket=opens_websocket(
            upgrade=upgrade, versions=found.get(b"sec-websocket-version", [])
        ),
        logs_in=b"authorization" in found,
        forwarded=tuple(
            [
                (name, b", ".join(values))
                for name, values in found.items()
                if name.startswith((b"x-forwarded-", b"forwarded"))
                and not _is_disguised(name, found)
            ]
        ),
        max_forwards=_read_max_forwards(found),
        lines=_rewritten_lines(found, body),
    )


def _is_disguised(name: bytes, found: Found) -> bool:
    """Return whether an application may mistake a forwarding field for one that a proxy sets."""
    usual = hyphenated(name)
    return name != usual and (usual in found or usual in _IDENTITY_FIELDS)


def _rewritten_lines(found: Found, body: Body) -> bytes:
    lines = b""
    if body.kind is CHUNKED:
        lines = b"Transfer-Encoding: chunked\r\n"
    elif b"content-length" in found:
        lines = b"Content-Length: %d\r\n" % body.length
    if b"te" in found and b"trailers" in list_items(found[b"te"]):
        lines += b"TE: trailers\r\nConnection: TE\r\n"
    return lines


def _read_body(found: Found) -> Body:
    if is_chunked(found):
        return CHUNKED_BODY
    length = stated_length(found)
    return Body(LENGTH, length) if length else NO_BODY


def _read_host(found: Found) -> bytes | None:
    values = found.get(b"host")
    if values is None:
        return None
    if len(values) > 1 or is_host(values[0]) is None:
        raise DownstreamError(400, "Host is malformed or repeated")
    return values[0]


def _read_expect(found: Found) -> bool:
    values = found.get(b"expect")
    if values is None:
        return False
    if list_items(values) != [b"100-continue"]:
        raise DownstreamError(417, "Expect has a value other than 100-continue")
    return True


def _read_max_forwards(found: Found) -> bytes | None:
    values = found.get(b"max-forwards")
    if values is None:
        return None
    if len(values) > 1 or not values[0].isdigit() or len(values[0]) > FORWARDS_DIGITS_MAX:
        raise DownstreamError(400, "Max-Forwards is not a number")
    return values[0]


# Cookies -----------------------------------------------------------------------------------


SUFFIX_SEPARATOR: Final = b"+"
"""The separator between the name of a load-balancer cookie and its suffix, which it has if the name
was taken."""

SHARED_MARK: Final = b"="
"""Ends a name in `drop_cookies`, as in `route=`, if the application may use that name too. Cookies
of exactly that name are read and also forwarded."""

_prefix = re.compile(rb"(?i)__(?:host-http|http|host|secure)-").match


def plain_name(name: bytes) -> bytes:
    """Return `name` without a prefix that browsers accept only in cookies set over TLS."""
    match = _prefix(name)
    return name if match is None else name[match.end() :]


def find_cookie(values: Iterable[bytes], name: bytes) -> bytes | None:
    """Return the first value of the cookie called `name` (case-sensitive) in Cookie field `values`.

    Empty values are skipped, because some applications delete a cookie by setting an empty one.
    """
    for value in values:
        if name in value:
            for pair in value.split(b";"):
                key, _, content = pair.partition(b"=")
                if key.strip(b" \t") == name and (found := content.strip(b" \t")):
                    return found
    return None


def find_further_cookies(values: Iterable[bytes], name: bytes) -> list[bytes]:
    """Return the values of all cookies called `name` except the first one.

    A browser has several cookies with one name if they were set for several paths or domains.
    """
    pairs = [pair.partition(b"=") for value in values for pair in value.split(b";")]
    return [content.strip(b" \t") for key, _, content in pairs if key.strip(b" \t") == name][1:]


def split_lb_cookies(values: list[bytes], name: bytes) -> tuple[list[bytes], list[bytes]]:
    """Return the values of the load-balancer cookies, and the Cookie fields without them.

    Cookies called `name` come first, then those with a suffix. A field that contains no other
    cookie is left out. The other fields are unchanged, or have the canonical form `a=b; c=d` if a
    cookie was removed from them. `name` may end with `SHARED_MARK`.
    """
    named: list[bytes] = []
    suffixed: list[bytes] = []
    left: list[bytes] = []
    is_shared = name.endswith(SHARED_MARK)
    name = name.removesuffix(SHARED_MARK)
    plain = plain_name(name) if name.startswith(b"__") else name
    for value in values:
        if plain not in value:
            left.append(value)
            continue
        may_have_suffix = SUFFIX_SEPARATOR in value
        pairs: list[bytes] = []
        for pair in value.split(b";"):
            key, _, content = pair.partition(b"=")
            key = key.strip(b" \t")
            if key == name:
                named.append(content.strip(b" \t"))
                if is_shared:
                    pairs.append(pair.strip(b" \t"))
            elif may_have_suffix and key.startswith(
                (name + SUFFIX_SEPARATOR, plain + SUFFIX_SEPARATOR)
            ):
                suffixed.append(content.strip(b" \t"))
            else:
                pairs.append(pair.strip(b" \t"))
        if pairs:
            left.append(b"; ".join(pairs))
    return named + suffixed if suffixed else named, left


# Heads -------------------------------------------------------------------------------------


@dataclass(slots=True)
class RequestCookies:
    """The content of the Cookie fields of a request."""

    as_sent: bytes | None
    """The Cookie fields as the client sent them; several are joined by `, `."""
    passed: tuple[bytes, ...]
    """The Cookie fields as they are forwarded."""
    lines: bytes
    lb_cookies: list[bytes]


@dataclass(slots=True)
class RequestFields:
    """The content of all fields except Cookie, independent of the request line."""

    block: bytes
    lines: bytes
    """The lines that are forwarded, except for Expect, and for Host with HTTP/1.0, which are added
    later."""
    controls: RequestControls
    cookies: list[bytes]
    """The values of the Cookie fields in `block`."""
    looked_up: dict[bytes, bytes | None]
    """The values that `RequestHead.field` has returned."""


_NO_ELEMENTS: Final[Mapping[str, bytes]] = {}


class RequestHead:
    """A request head as the proxy needs it. It shares remembered parts: treat it as immutable.

    Attributes:
        method: the case-sensitive method, as it was sent.
        target: the target in origin form, or `*`.
        minor: 1 for HTTP/1.1, 0 for HTTP/1.0, 2 for HTTP/2.
        host: the host in Host, or in a target in absolute form; empty if an HTTP/1.0 client sent
            none.
        line: the request line to send upstream, with its CRLF; always HTTP/1.1.
        forward: the end-to-end field lines to send upstream, each with its CRLF: Host and the other
            fields, unchanged and in their order, then the framing and the cookies. They do not
            include hop-by-hop fields, `Forwarded`, `X-Forwarded-*` and the load-balancer cookie.
        is_repeatable: whether it may be sent again if a reused connection breaks, because it has no
            body and an idempotent method.
        keep_alive: whether the client would reuse the connection.
        expect_continue: whether the client waits for `100 Continue` before it sends the body.
        upgrade: the protocols to which the client asks to switch, and a backend may agree; else
            empty.
        upgrade_fault: the reason why the backend is not asked for the protocols that the client
            requested.
        upgrade_forward: the lines to send after `forward` for an upgrade; else empty.
        logs_in: whether it logs in the connection on which it is sent (NTLM, Negotiate).
        is_login_or_dropped_upgrade: whether it has an `upgrade_fault` or `logs_in`.
        cookies: the values of the Cookie fields, as they are forwarded.
        lb_cookies: the values of the load-balancer cookies; the pools of one host may have one
            each.
        is_without_id: whether it is known to neither carry nor ask for a backend's session id.
        is_final_recipient: whether it must not be forwarded any further (Max-Forwards).
        forwarded: the client's `Forwarded` and `X-Forwarded-*` fields, as pairs of lower-case name
            and value, with repeated fields combined. Trust them only if they come from a trusted
            proxy.
        soap_elements: the texts of the elements in its SOAP Header that rules ask for, by name.
    """

    __slots__ = (
        "_cookies",
        "_fields",
        "body",
        "cookies",
        "expect_continue",
        "forward",
        "forwarded",
        "host",
        "is_final_recipient",
        "is_login_or_dropped_upgrade",
        "is_repeatable",
        "is_without_id",
        "keep_alive",
        "lb_cookies",
        "line",
        "logs_in",
        "method",
        "minor",
        "soap_elements",
        "target",
        "upgrade",
        "upgrade_fault",
        "upgrade_forward",
        "websocket",
    )

    def __init__(
        self,
        method: bytes,
        target: bytes,
        line: bytes,
        fields: RequestFields,
        cookies: RequestCookies,
    ) -> None:
        """Describe an HTTP/1.1 request; `RequestParser` adapts it for HTTP/1.0."""
        self.method = method
        self.target = target
        self.minor = 1
        self.line = line
        controls = fields.controls
        self.host = controls.host or b""
        self.forward = fields.lines + cookies.lines
        self.body = controls.body
        self.is_repeatable = method in REPEATABLE_METHODS and controls.body.kind is NONE
        self.keep_alive = not controls.closes
        self.soap_elements = _NO_ELEMENTS
        self.expect_continue = False
        self.is_final_recipient = self.is_without_id = False
        self.websocket = False
        self.upgrade = self.upgrade_forward = b""
        self.upgrade_fault = controls.upgrade_fault
        self.logs_in = controls.logs_in
        self.is_login_or_dropped_upgrade = controls.logs_in or controls.upgrade_fault != ""
        self.cookies = cookies.passed
        self.lb_cookies = cookies.lb_cookies
        self.forwarded = controls.forwarded
        self._fields = fields
        self._cookies = cookies

    def field(self, name: bytes) -> bytes | None:
        """Return the value of the field with the lower-case `name`, or None if there is none.

        It finds any field of the request as it was sent, hop-by-hop or not. Several values are
        joined by `, `.
        """
        if name == b"cookie":
            return self._cookies.as_sent
        looked_up = self._fields.looked_up
        if name in looked_up:
            return looked_up[name]
        value = field_value(self._fields.block, name)
        if len(looked_up) < FIELDS_MAX:
            looked_up[name] = value
        return value

    def as_sent(self) -> bytes:
        """Return a head that parses to the same method, target, host and `field`s. Slow path."""
        target = self.target
        fields = self._fields
        cookies = self._cookies.as_sent
        if self.method != b"CONNECT" and self.host != (fields.controls.host or b""):
            target = b"http://%b%b" % (self.host, b"" if target == b"*" else target)
        lines = fields.block[1:-2]
        if cookies is not None:
            lines = without_fields(lines, (b"cookie",)) + b"Cookie: %b\r\n" % cookies
        return b"%b %b HTTP/1.%d\r\n%b\r\n" % (self.method, target, min(self.minor, 1), lines)


def without_expectation(request: RequestHead) -> RequestHead:
    """Return a copy of `request` that does not ask the backend for `100 Continue`."""
    request = copy(request)
    if request.expect_continue:
        request.expect_continue = False
        request.forward = without_fields(request.forward, (b"expect",))
    return request


class RequestParser:
    """Parses the request heads of one listener, and remembers the field blocks that it has seen."""

    def __init__(
        self,
        *,
        head_bytes_max: int = HEAD_BYTES_MAX,
        drop_cookies: Collection[bytes] = (),
        drop_cookies_at: Callable[[bytes], Collection[bytes]] | None = None,
        default_host: bytes = b"",
        minor: int = 1,
    ) -> None:
        """Create a parser.

        Args:
            head_bytes_max: the largest head; a larger one gets 431.
            drop_cookies: the names of load-balancer cookies, which are not forwarded.
            drop_cookies_at: returns them for a request's `host`, in place of `drop_cookies`.
            default_host: the Host to send upstream for an HTTP/1.0 client that sent none.
            minor: the `RequestHead.minor` of HTTP/1.1 heads; 2 if they represent HTTP/2 requests.
        """
        self.head_bytes_max = head_bytes_max
        self._reader = FieldReader(
            NOTED, passed=PASSED, fields_max=FIELDS_MAX, too_many=431, fault=client_fault
        )
        self._drop_cookies = tuple(drop_cookies)
        self._drop_cookies_at = drop_cookies_at
        self._default_host = default_host
        self._minor = minor
        self._fields: Memo[RequestFields] = Memo()
        self._cookies: Memo[RequestCookies] = Memo()
        self._heads: Memo[RequestHead] = Memo()

    def remembered(self, piece: bytes) -> RequestHead | None:
        """Return the head that was parsed from `piece` before, or None. This is cheap."""
        return self._heads.get(piece) if len(piece) <= MEMO_KEY_BYTES_MAX else None

    def parse(self, head: bytes) -> RequestHead:
        """Read a whole head, from the request line to the empty line at the end.

        Raises:
            DownstreamError: 400, 405, 417, 431, 501 or 505.
        """
        request = self._heads.get(head)
        if request is None:
            request = self._parse(head)
            if not request.upgrade:  # most upgrades have a random key, so their heads differ
                self._heads.keep(head, request)
        return request

    def _parse(self, head: bytes) -> RequestHead:
        if len(head) > self.head_bytes_max:
            raise DownstreamError(431, f"the head is longer than {self.head_bytes_max} bytes")
        match = origin_line(head)
        if match is None:
            return self._parse_unusual(head)
        method, target, minor = match.groups()
        end = match.end()
        return self._build(method, target, minor == b"1", head[:end], head[end - 1 :])

    def _parse_unusual(self, head: bytes) -> RequestHead:
        """Parse a head with another form of target or with empty lines in front, or refuse it."""
        start = parse_unusual_line(head)
        line = b"%b %b HTTP/1.1\r\n" % (start.method, start.target)
        block = head[start.size_bytes - 1 :]
        request = self._build(start.method, start.target, start.minor == 1, line, block, start.host)
        if start.host is not None:
            # The target takes precedence over the field (RFC 9112 3.2.2).
            request.host = start.host
            others = without_fields(request.forward, (b"host",))
            request.forward = b"Host: %b\r\n%b" % (start.host, others)
        return request

    def _build(
        self,
        method: bytes,
        target: bytes,
        is_http11: bool,
        line: bytes,
        block: bytes,
        host: bytes | None = None,
    ) -> RequestHead:
        if method == b"TRACE":
            raise DownstreamError(
                405, "TRACE is refused: it would reveal what proxies add to a request"
            )
        fields, cookies = self._read(block, host)
        request = RequestHead(method, target, line, fields, cookies)
        request.minor = self._minor
        controls = fields.controls
        if controls.max_forwards is not None:
            _count_forwards(request, controls.max_forwards)
        if not is_http11:
            self._adapt_http10(request, controls)
            return request
        if controls.host is None:
            raise DownstreamError(400, "HTTP/1.1 without Host")
        if controls.expects:
            request.expect_continue = True
            request.forward += b"Expect: 100-continue\r\n"
        if controls.upgrade:
            request.websocket = controls.opens_websocket
            request.upgrade = controls.upgrade
            request.upgrade_forward = b"Connection: Upgrade\r\nUpgrade: %b\r\n" % controls.upgrade
        return request

    def _adapt_http10(self, request: RequestHead, controls: RequestControls) -> None:
        """Adapt the request to HTTP/1.0, which has fewer fields and forbids some others."""
        if controls.body.kind is CHUNKED:
            raise DownstreamError(400, "Transfer-Encoding is not allowed in HTTP/1.0")
        request.minor = 0
        request.line = b"%b %b HTTP/1.1\r\n" % (request.method, request.target)
        request.keep_alive = controls.keeps and not controls.closes
        if controls.upgrade:
            request.upgrade_fault = NOT_BY_HTTP10
            request.is_login_or_dropped_upgrade = True
        if controls.host is None:
            request.forward = b"Host: %b\r\n%b" % (self._default_host, request.forward)

    def _read(self, block: bytes, host: bytes | None) -> tuple[RequestFields, RequestCookies]:
        """Read the fields; `host` is that of the target, if it has one."""
        at = block.rfind(b"\nCookie: ")  # browsers send it last, or nearly so
        if at < 0:
            at = block.rfind(b"\ncookie: ")  # the form in which proxies that speak HTTP/2 send it
        if at >= 0:
            # Cut out the cookie's value, so that different clients share one cached block.
            begin = at + len(b"\nCookie: ")
            end = block.find(b"\r", at)
            fields = self._fields_of(block[:begin] + block[end:])
            if len(fields.cookies) == 1:
                return fields, self._cookies_of(block[begin:end], host or fields.controls.host)
        fields = self._fields_of(block)
        names = self._drop_cookies
        if fields.cookies and self._drop_cookies_at is not None:
            names = tuple(self._drop_cookies_at(host or fields.controls.host or b""))
        return fields, _read_cookies(fields.cookies, names)

    def _fields_of(self, block: bytes) -> RequestFields:
        fields = self._fields.get(block)
        if fields is None:
            noted, lines = self._reader.split(block)
            found = by_name(noted)
            controls = read_controls(found)
            if controls.nominated:
                lines = without_fields(lines, controls.nominated)
            lines += controls.lines
            fields = RequestFields(block, lines, controls, found.get(b"cookie", []), looked_up={})
            if not controls.upgrade:  # most upgrades have a random key, so their blocks differ
                self._fields.keep(block, fields)
        return fields

    def _cookies_of(self, value: bytes, host: bytes | None) -> RequestCookies:
        key = value
        names = self._drop_cookies
        if self._drop_cookies_at is not None:
            names = tuple(self._drop_cookies_at(host or b""))
            key = b"%b\r%b" % (b";".join(names), value)
        cookies = self._cookies.get(key)
        if cookies is None:
            if not is_field_value(value):
                raise DownstreamError(400, "a field line is malformed")
            cookies = _read_cookies([value.strip(b" \t")], names)
            self._cookies.keep(key, cookies)
        return cookies


def _read_cookies(values: list[bytes], lb_names: Iterable[bytes]) -> RequestCookies:
    lb_cookies: list[bytes] = []
    passed = values
    for name in lb_names:
        taken, passed = split_lb_cookies(passed, name)
        lb_cookies += taken
    return RequestCookies(
        as_sent=b", ".join(values) if values else None,
        passed=tuple(passed),
        lines=b"".join([b"Cookie: %b\r\n" % value for value in passed]),
        lb_cookies=lb_cookies,
    )


class ForwardRequestParser(RequestParser):
    """Parses the requests to a forward proxy: CONNECT, or a target that starts with `http://`.

    `host` is the destination. It includes the port for a CONNECT, and otherwise only if that is not
    80. For a CONNECT, `target` is the same.
    """

    def _parse(self, head: bytes) -> RequestHead:
        match = _any_line(mended_connect(head))
        if match is not None:
            if match[1] == b"CONNECT":
                return self._parse_connect(head, match)
            if not match[2][:7].lower().startswith((b"http://", b"ws://")):
                raise DownstreamError(
                    400, "a forward proxy accepts only CONNECT and `http://` targets"
                )
        return super()._parse(head)

    def _parse_connect(self, head: bytes, match: re.Match[bytes]) -> RequestHead:
        """Parse a CONNECT, which has `host:port` as its target and no body (RFC 9110 9.3.6)."""
        if len(head) > self.head_bytes_max:
            raise DownstreamError(431, f"the head is longer than {self.head_bytes_max} bytes")
        if match[3] != b"1" or match[4] not in b"01":
            raise DownstreamError(505, "unsupported version: expected HTTP/1.0 or HTTP/1.1")
        target = match[2]
        if is_host(target) is None:
            raise DownstreamError(400, "the target of CONNECT is malformed")
        # Treat it as HTTP/1.0, because many clients leave Host out of a CONNECT.
        request = self._build(match[1], target, False, b"", match.string[match.end() - 1 :])
        if request.body.kind is not NONE:
            raise DownstreamError(400, "CONNECT with a body")
        request.host = target
        return request


def _count_forwards(request: RequestHead, stated: bytes) -> None:
    """Apply Max-Forwards (RFC 9110 7.6.2) to OPTIONS; for other methods, just forward it."""
    if request.method == b"OPTIONS":
        request.is_final_recipient = int(stated) == 0
        stated = b"%d" % max(int(stated) - 1, 0)
    request.forward += b"Max-Forwards: %b\r\n" % stated
