"""Parses HTTP/1 request heads, and prepares the lines that are forwarded to the backend.

The grammar of field lines is in `fields`. This module interprets:

* the request line (RFC 9112 section 3). A target is always sent upstream in origin form.
  `match_origin_form_line` matches this form directly; any other line is rewritten, or is an error.
* the fields that control a proxy: Host, Connection and the other hop-by-hop fields, the framing,
  Expect, Upgrade, Max-Forwards, `Forwarded`, `X-Forwarded-*`, and `X-Real-IP` and the like.
* cookies (RFC 6265 section 5.4), among them the load balancer's own sticky cookie. Browsers send
  nearly anything as a value, so no cookie is refused.

Heads repeat, so they are cached. A client that polls sends the same head again and again. A client
that browses a site sends different request lines with the same fields, and the fields of many
clients differ only in their cookies. So heads, fields (`RequestFields`) and cookies
(`RequestCookies`) are cached separately, and most requests cost one regex and a few look-ups in
dicts.

`RequestParser.parse` is the entry point, and returns a `RequestHead`. A `block` is the header
block: the head from the LF of its request line on.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import copy
from typing import Final

from meshlb.bounded import MEMO_KEY_BYTES_MAX, Memo
from meshlb.core.protocols.http.connect_repair import repair_connect
from meshlb.core.protocols.http.fields import (
    CLIENT_ADDRESS_FIELDS,
    FIELDS_MAX,
    HEAD_BYTES_MAX,
    NON_HYPHEN_PUNCTUATION,
    PROXY_FIELDS,
    PUNCTUATION_CHAR,
    TOKEN_CHAR,
    FieldReader,
    FieldsByName,
    by_name,
    client_fault,
    field_value,
    hyphenated,
    is_field_value,
    list_items,
    with_plain_names,
    without_fields,
)
from meshlb.core.protocols.http.framing import (
    CHUNKED,
    CHUNKED_BODY,
    LENGTH,
    NO_BODY,
    NONE,
    Body,
    declared_length,
    is_chunked,
)
from meshlb.core.protocols.http.websocket import (
    HTTP10_UPGRADE_FAULT,
    opens_websocket,
    requested_upgrade,
)
from meshlb.errors import DownstreamError
from meshlb.records import dataclass

# The request line --------------------------------------------------------------------------


_TARGET_CHAR = rb'[!"$-~]'
"""Matches VCHAR except `#`, after which some programs read a fragment and others do not. RFC 3986
does not allow `"`, `<`, `{`, `|` and the like either, but clients do send them in queries, and no
program takes them for the end of the target."""

match_origin_form_line: Final = re.compile(
    rb"(?!CONNECT )(" + TOKEN_CHAR + rb"++) (/" + _TARGET_CHAR + rb"*+) HTTP/1\.([01])\r\n"
).match
"""Matches a request line in origin form at the start of a head: method, target, minor version.

CONNECT has no such form (RFC 9112 3.2.3).
"""

_match_any_request_line = re.compile(
    rb"(?>(?:\r\n)*)(" + TOKEN_CHAR + rb"++) ([!-~\x80-\xff]++) HTTP/([0-9])\.([0-9])\r\n"
).match

_non_ascii = re.compile(rb"[\x80-\xff]")
"""Matches non-ASCII octets, which a URL may contain only percent-encoded (RFC 3987 3.1). Some
clients send them unencoded.
"""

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
"""Fields that identify a user or a client certificate to the backend.

A proxy in front removes them from anonymous requests, but perhaps only in this spelling, so we drop
look-alikes such as `X-Forwarded-Client_Cert`. Other names with an underscore may be a site's own,
so they stay.
"""

LINE_START_BYTES: Final = 256
"""How many bytes at the start of a body `may_begin_request` examines."""

_match_request_line_start = re.compile(
    rb"\s*+(?:GET\s|OPTIONS\s++\*|%b{0,64}+\Z|"
    rb"%b++[^\S\r\n]++(?:/|\*[^\s,]|\w++://|\S{0,64}+[^\S\n]*+(?:HTTP/|[HTP]*+\Z)))"
    % (TOKEN_CHAR, TOKEN_CHAR),
    re.IGNORECASE,
).match
"""Matches text that a lenient server may parse as a request line, or as the beginning of one."""

_UNUSUAL_SPACES: Final = bytes.maketrans(b"\x1c\x1d\x1e\x1f\x85\xa0", b" " * 6)
"""Python's `http.server` also splits a request line at these bytes."""


def may_begin_request(body: bytes | bytearray, *, is_complete: bool) -> bool:
    """Return whether a lenient server may parse the start of `body` as a request line.

    A backend that expects no body would take such a body for the next request. If more of the body
    may follow (`is_complete` is false), a line that further bytes may complete counts too.
    """
    start = bytes(body[:LINE_START_BYTES]).translate(_UNUSUAL_SPACES)
    is_entire_body = is_complete and len(body) <= LINE_START_BYTES
    # The two added bytes end the line, so that the patterns for an unfinished line do not match.
    return _match_request_line_start(start + b"\n\0" if is_entire_body else start) is not None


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
    """Read a request line that `match_origin_form_line` did not match.

    Raises:
        DownstreamError: 400; 405 for CONNECT; 505 for another version of HTTP.
    """
    match = _match_any_request_line(head)
    if match is None:
        raise DownstreamError(400, "the request line is malformed")
    method, target, major, minor = match.groups()
    if major != b"1" or minor not in b"01":
        raise DownstreamError(505, "unsupported version: expected HTTP/1.0 or HTTP/1.1")
    if method == b"CONNECT":
        raise DownstreamError(405, "CONNECT is allowed only at a forward proxy")
    escaped = _non_ascii.sub(lambda octet: b"%%%02X" % ord(octet[0]), target)
    target, host = _to_origin_form(method, escaped)
    return RequestLine(match.end(), method, target, int(minor), host)


def _to_origin_form(method: bytes, target: bytes) -> tuple[bytes, bytes | None]:
    """Return the target in origin form or `*`, and its host if it was in absolute form."""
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
        # For OPTIONS, an empty path means the server as a whole (RFC 9112 3.2.4).
        return (b"*" if method == b"OPTIONS" else b"/"), host
    return (path if path.startswith(b"/") else b"/" + path), host


# Fields that control a proxy ---------------------------------------------------------------


_CLIENT_ADDRESS_NAMES: Final = tuple(name.lower() for name in CLIENT_ADDRESS_FIELDS)

INTERPRETED_FIELDS: Final = (
    *(name.replace(b"-", PUNCTUATION_CHAR) for name in _CLIENT_ADDRESS_NAMES),
    # These schemes authenticate the whole connection.
    rb"authorization(?=:[ \t]*+(?:credssp|kerberos|nego|ntlm))",
    rb"connection",
    rb"content%blength" % PUNCTUATION_CHAR,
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
    rb"transfer%bencoding" % PUNCTUATION_CHAR,
    rb"upgrade",
    rb"x%bforwarded%b%b++" % (PUNCTUATION_CHAR, PUNCTUATION_CHAR, TOKEN_CHAR),
)
"""Patterns for the fields that the parser interprets. Some also match spellings that an application
may mistake for the field, such as `Content_Length`; see `fields.hyphenated`.
"""

UNCHANGED_FIELDS: Final = (
    b"authorization",
    b"host",
    b"sec-websocket-key",
    b"sec-websocket-version",
)
"""The interpreted fields that are also forwarded unchanged. Cookie, Content-Length and
Transfer-Encoding are instead rewritten, and appended to the forwarded lines.
"""

FORWARDS_DIGITS_MAX = 9
"""The maximum number of digits in Max-Forwards; no request passes that many proxies."""

REPEATABLE_METHODS: Final = frozenset((b"GET", b"HEAD", b"OPTIONS", b"PUT", b"DELETE"))
"""The idempotent methods (RFC 9110 9.2.2)."""

_KNOWN_CONNECTION_OPTIONS = frozenset(
    (b"close", b"keep-alive", b"upgrade", b"te", b"http2-settings")
)
"""The Connection options whose fields, if they have any, are dropped in any case."""

_FRAMING = frozenset((b"content-length", b"transfer-encoding"))

_FRAMING_LOOKALIKES = frozenset(
    [name.replace(b"-", b"%c" % sign) for name in _FRAMING for sign in NON_HYPHEN_PUNCTUATION]
)
"""Spellings such as `content_length`, which an application may mistake for a framing field."""

_NEVER_HOP_BY_HOP = _FRAMING | {b"host", b"cookie", b"authorization"}
"""The fields that a client may not remove by naming them in Connection."""


@dataclass(slots=True)
class RequestControls:
    """The values of the fields that control a proxy, except for cookies.

    The class is not frozen, because that would double the time of a parse, but no code changes it.
    """

    host: bytes | None
    body: Body
    wants_close: bool
    """Whether Connection contains `close`."""
    wants_keep_alive: bool
    """Whether Connection contains `keep-alive`."""
    hop_by_hop_names: list[bytes]
    """The fields that Connection declares hop-by-hop, except for those that are always dropped."""
    expects_continue: bool
    """Whether Expect is `100-continue`, and there is a body that waits for it."""
    upgrade: bytes
    """The value of Upgrade to send to the backend; empty if there is none."""
    upgrade_fault: str
    """Why the client's Upgrade is not forwarded to the backend; empty if there is no fault."""
    opens_websocket: bool
    authenticates_connection: bool
    """Whether the request authenticates its whole connection, as NTLM and Negotiate do."""
    forwarding_headers: tuple[tuple[bytes, bytes], ...]
    """The fields that only a trusted proxy may send, as pairs of lower-case name and value."""
    max_forwards: bytes | None
    lines: bytes
    """The framing and TE lines to forward, in canonical form. They replace the client's own."""


def read_controls(fields: FieldsByName) -> RequestControls:
    """Interpret the fields that match `INTERPRETED_FIELDS`.

    Raises:
        DownstreamError: 400, 417 or 501.
    """
    connection_options = list_items(fields.get(b"connection", ()))
    hop_by_hop_names = [
        option for option in connection_options if option not in _KNOWN_CONNECTION_OPTIONS
    ]
    if not _NEVER_HOP_BY_HOP.isdisjoint(hop_by_hop_names):
        raise DownstreamError(400, "Connection names a field that is not hop-by-hop")
    if not _FRAMING_LOOKALIKES.isdisjoint(fields):
        raise DownstreamError(
            400, "a field that could be mistaken for Content-Length or Transfer-Encoding"
        )
    body = _read_body(fields)
    upgrade = b""
    upgrade_fault = ""
    if b"upgrade" in fields:
        upgrade, upgrade_fault = requested_upgrade(fields[b"upgrade"], options=connection_options)
    return RequestControls(
        host=_read_host(fields),
        body=body,
        wants_close=b"close" in connection_options,
        wants_keep_alive=b"keep-alive" in connection_options,
        hop_by_hop_names=hop_by_hop_names,
        expects_continue=_read_expect(fields) and body.kind is not NONE,
        upgrade=upgrade,
        upgrade_fault=upgrade_fault,
        opens_websocket=opens_websocket(
            upgrade=upgrade, versions=fields.get(b"sec-websocket-version", [])
        ),
        # `INTERPRETED_FIELDS` matches Authorization only for schemes such as NTLM.
        authenticates_connection=b"authorization" in fields,
        forwarding_headers=tuple(
            [
                (name, b", ".join(values))
                for name, values in fields.items()
                if name.startswith((b"x-forwarded-", b"forwarded", *_CLIENT_ADDRESS_NAMES))
                and not _is_lookalike(name, fields)
            ]
        ),
        max_forwards=_read_max_forwards(fields),
        lines=_rewritten_lines(fields, body),
    )


def _is_lookalike(name: bytes, fields: FieldsByName) -> bool:
    """Return whether an application may mistake a forwarding field for one that a proxy sets."""
    canonical_name = hyphenated(name)
    return name != canonical_name and (
        canonical_name in fields or canonical_name in _IDENTITY_FIELDS
    )


def _rewritten_lines(fields: FieldsByName, body: Body) -> bytes:
    """Return the framing and TE lines to forward, in canonical form."""
    lines = b""
    if body.kind is CHUNKED:
        lines = b"Transfer-Encoding: chunked\r\n"
    elif b"content-length" in fields:
        lines = b"Content-Length: %d\r\n" % body.length
    if b"te" in fields and b"trailers" in list_items(fields[b"te"]):
        # TE is hop-by-hop, so Connection has to name it (RFC 9110 10.1.4).
        lines += b"TE: trailers\r\nConnection: TE\r\n"
    return lines


def _read_body(fields: FieldsByName) -> Body:
    if is_chunked(fields):
        return CHUNKED_BODY
    length = declared_length(fields)
    return Body(LENGTH, length) if length else NO_BODY


def _read_host(fields: FieldsByName) -> bytes | None:
    values = fields.get(b"host")
    if values is None:
        return None
    if len(values) > 1 or is_host(values[0]) is None:
        raise DownstreamError(400, "Host is malformed or repeated")
    return values[0]


def _read_expect(fields: FieldsByName) -> bool:
    values = fields.get(b"expect")
    if values is None or not (expectations := list_items(values)):
        return False
    if expectations != [b"100-continue"]:
        raise DownstreamError(417, "Expect has a value other than 100-continue")
    return True


def _read_max_forwards(fields: FieldsByName) -> bytes | None:
    values = fields.get(b"max-forwards")
    if values is None:
        return None
    if len(values) > 1 or not values[0].isdigit() or len(values[0]) > FORWARDS_DIGITS_MAX:
        raise DownstreamError(400, "Max-Forwards is not a number")
    return values[0]


# Cookies -----------------------------------------------------------------------------------


SUFFIX_SEPARATOR: Final = b"+"
"""The separator in the name of a load-balancer cookie that has a suffix, as in `NAME+POOL`. The
cookie gets one if its usual name is already in use, for example.
"""

SHARED_MARK: Final = b"="
"""A marker at the end of a name in `RequestParser`'s argument `drop_cookies`, as in `route=`. It
says that the application may use that name too, so cookies of exactly that name are read but also
forwarded.
"""

_match_secure_prefix = re.compile(rb"(?i)__(?:host-http|http|host|secure)-").match


def without_secure_prefix(name: bytes) -> bytes:
    """Return `name` without a prefix such as `__Host-`, which browsers accept only over TLS."""
    match = _match_secure_prefix(name)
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
    """Return the values of the load-balancer cookies, and the Cookie field `values` without them.

    The values of cookies called `name` come first, then those of cookies whose name has a suffix
    (see `SUFFIX_SEPARATOR`). A field that contains no other cookie is left out. The other fields
    are unchanged, or have the canonical form `a=b; c=d` if a cookie was removed from them. `name`
    may end with `SHARED_MARK`.
    """
    exact_values: list[bytes] = []
    suffixed_values: list[bytes] = []
    remaining_fields: list[bytes] = []
    is_shared = name.endswith(SHARED_MARK)
    name = name.removesuffix(SHARED_MARK)
    unprefixed_name = without_secure_prefix(name) if name.startswith(b"__") else name

    for value in values:
        if unprefixed_name not in value:
            remaining_fields.append(value)
            continue
        may_have_suffix = SUFFIX_SEPARATOR in value
        other_pairs: list[bytes] = []
        for pair in value.split(b";"):
            key, _, content = pair.partition(b"=")
            key = key.strip(b" \t")
            if key == name:
                exact_values.append(content.strip(b" \t"))
                if is_shared:
                    other_pairs.append(pair.strip(b" \t"))
            elif may_have_suffix and key.startswith(
                (name + SUFFIX_SEPARATOR, unprefixed_name + SUFFIX_SEPARATOR)
            ):
                suffixed_values.append(content.strip(b" \t"))
            else:
                other_pairs.append(pair.strip(b" \t"))
        if other_pairs:
            remaining_fields.append(b"; ".join(other_pairs))

    lb_values = exact_values + suffixed_values if suffixed_values else exact_values
    return lb_values, remaining_fields


# Heads -------------------------------------------------------------------------------------


@dataclass(slots=True)
class RequestCookies:
    """The content of the Cookie fields of a request."""

    as_sent: bytes | None
    """The Cookie fields as the client sent them; several are joined by `, `."""
    forwarded_values: tuple[bytes, ...]
    """The Cookie fields as they are forwarded."""
    lines: bytes
    """The forwarded Cookie fields as header lines, each with its CRLF."""
    lb_cookies: list[bytes]
    """The values of the load balancer's own cookies."""


@dataclass(slots=True)
class RequestFields:
    """The parsed fields of a request. They are cached apart from the request line and cookies."""

    block: bytes
    """The header block. If it has a single Cookie field, that value is usually cut out."""
    lines: bytes
    """The lines that are forwarded, except for Expect, and for Host with HTTP/1.0, which are added
    later."""
    controls: RequestControls
    cookies: list[bytes]
    """The values of the Cookie fields in `block`."""
    looked_up: dict[bytes, bytes | None]
    """A cache for `RequestHead.field`."""


_NO_SOAP_ELEMENTS: Final[Mapping[str, bytes]] = {}
"""The `RequestHead.soap_elements` of a request whose body has not been searched."""


class RequestHead:
    """A parsed request head. It is cached and shares parts with others: treat it as immutable.

    Attributes:
        method: the case-sensitive method, as it was sent.
        target: the target in origin form, or `*`.
        minor: the version: 1 for HTTP/1.1, 0 for HTTP/1.0, 2 for HTTP/2.
        host: the host in Host, or in a target in absolute form; empty if an HTTP/1.0 client sent
            none.
        line: the request line to send upstream, with its CRLF; always HTTP/1.1.
        lines_to_forward: the end-to-end field lines to send upstream, each with its CRLF: Host and
            the other fields, unchanged and in their order, then the framing and the cookies. They
            do not include hop-by-hop fields, `Forwarded`, `X-Forwarded-*` and the load-balancer
            cookie.
        is_repeatable: whether the request may be sent again if a reused connection breaks, because
            it has no body and an idempotent method.
        keep_alive: whether the client would reuse the connection.
        expect_continue: whether the client waits for `100 Continue` before it sends the body.
        websocket: whether the request opens a WebSocket.
        upgrade: the protocols in the client's Upgrade that are offered to the backend; empty if
            there are none.
        upgrade_fault: why the client's Upgrade is not forwarded; empty if there is no such fault.
        upgrade_lines: the lines to send after `lines_to_forward` for an upgrade; else empty.
        authenticates_connection: whether the request authenticates its whole connection (NTLM,
            Negotiate).
        is_login_or_dropped_upgrade: whether `authenticates_connection` or `upgrade_fault` is set.
            Ordinary requests thus need one test for both rare cases.
        cookies: the values of the Cookie fields, as they are forwarded.
        lb_cookies: the values of the load-balancer cookies; the pools of one host may have one
            each.
        has_no_session_id: whether a search has shown that the request neither carries nor asks
            for a session id of a backend. The code that searches caches its result here.
        is_final_recipient: whether Max-Forwards forbids forwarding the request any further.
        forwarding_headers: the fields that only a trusted proxy may send, as pairs of
            lower-case name and value, with repeated fields combined. Trust them only if they come
            from a trusted proxy.
        soap_elements: the text of each SOAP Header element in which the configuration expects a
            session id, by the element's name.
    """

    __slots__ = (
        "_cookies",
        "_fields",
        "authenticates_connection",
        "body",
        "cookies",
        "expect_continue",
        "forwarding_headers",
        "has_no_session_id",
        "host",
        "is_final_recipient",
        "is_login_or_dropped_upgrade",
        "is_repeatable",
        "keep_alive",
        "lb_cookies",
        "line",
        "lines_to_forward",
        "method",
        "minor",
        "soap_elements",
        "target",
        "upgrade",
        "upgrade_fault",
        "upgrade_lines",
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
        self.lines_to_forward = fields.lines + cookies.lines
        self.body = controls.body
        self.is_repeatable = method in REPEATABLE_METHODS and controls.body.kind is NONE
        self.keep_alive = not controls.wants_close
        self.soap_elements = _NO_SOAP_ELEMENTS
        self.expect_continue = False
        self.is_final_recipient = self.has_no_session_id = False
        self.websocket = False
        self.upgrade = self.upgrade_lines = b""
        self.upgrade_fault = controls.upgrade_fault
        self.authenticates_connection = controls.authenticates_connection
        self.is_login_or_dropped_upgrade = (
            controls.authenticates_connection or controls.upgrade_fault != ""
        )
        self.cookies = cookies.forwarded_values
        self.lb_cookies = cookies.lb_cookies
        self.forwarding_headers = controls.forwarding_headers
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

    def cookies_as_sent(self) -> bytes:
        """Return the cookies of all Cookie fields as one list, with the load balancer's own."""
        values = self._fields.cookies
        return b"; ".join(values) if len(values) > 1 else self._cookies.as_sent or b""

    def as_sent(self) -> bytes:
        """Rebuild a head that parses to the same method, target, host and field values.

        This is slow, so ordinary requests avoid it.
        """
        target = self.target
        fields = self._fields
        cookies = self._cookies.as_sent
        if self.method != b"CONNECT" and self.host != (fields.controls.host or b""):
            # The host differs from the Host field, so it came from a target in absolute form.
            target = b"http://%b%b" % (self.host, b"" if target == b"*" else target)
        lines = fields.block[1:-2]  # without the leading LF and the empty line
        if cookies is not None and len(fields.cookies) == 1:
            # The cached block may lack the value of a single Cookie field.
            lines = without_fields(lines, (b"cookie",)) + b"Cookie: %b\r\n" % cookies
        return b"%b %b HTTP/1.%d\r\n%b\r\n" % (self.method, target, min(self.minor, 1), lines)


def without_expectation(request: RequestHead) -> RequestHead:
    """Return a copy of `request` that does not ask the backend for `100 Continue`."""
    request = copy(request)
    if request.expect_continue:
        request.expect_continue = False
        request.lines_to_forward = without_fields(request.lines_to_forward, (b"expect",))
    return request


class RequestParser:
    """Parses the request heads of one listener, and caches the results."""

    def __init__(
        self,
        *,
        head_bytes_max: int = HEAD_BYTES_MAX,
        drop_cookies: Collection[bytes] = (),
        drop_cookies_for_host: Callable[[bytes], Collection[bytes]] | None = None,
        default_host: bytes = b"",
        minor: int = 1,
        keeps_only_plain_names: bool = False,
    ) -> None:
        """Create a parser.

        Args:
            head_bytes_max: the largest head; a larger one gets 431.
            drop_cookies: the names of load-balancer cookies, which are not forwarded.
            drop_cookies_for_host: returns those names for a request's host. If it is given,
                `drop_cookies` is not used.
            default_host: the Host to send upstream for an HTTP/1.0 client that sent none.
            minor: the `RequestHead.minor` of HTTP/1.1 heads; 2 if they represent HTTP/2 requests.
            keeps_only_plain_names: whether to ignore fields such as `X_User`.
        """
        self.head_bytes_max = head_bytes_max
        self._reader = FieldReader(
            INTERPRETED_FIELDS,
            forwarded_names=UNCHANGED_FIELDS,
            fields_max=FIELDS_MAX,
            too_many_status=431,
            make_error=client_fault,
        )
        self._drop_cookies = tuple(drop_cookies)
        self._drop_cookies_for_host = drop_cookies_for_host
        self._default_host = default_host
        self._minor = minor
        self._keeps_only_plain_names = keeps_only_plain_names
        self._fields_cache: Memo[RequestFields] = Memo()
        self._cookies_cache: Memo[RequestCookies] = Memo()
        self._heads_cache: Memo[RequestHead] = Memo()

    def cached_head(self, piece: bytes) -> RequestHead | None:
        """Return the cached head whose bytes are exactly `piece`, or None. This is cheap."""
        return self._heads_cache.get(piece) if len(piece) <= MEMO_KEY_BYTES_MAX else None

    def parse(self, head: bytes) -> RequestHead:
        """Read a whole head, from the request line to the empty line at the end.

        Raises:
            DownstreamError: 400, 405, 417, 431, 501 or 505.
        """
        request = self._heads_cache.get(head)
        if request is None:
            request = self._parse(head)
            if not request.upgrade:  # most upgrades have a random key, so their heads differ
                self._heads_cache.keep(head, request)
        return request

    def _parse(self, head: bytes) -> RequestHead:
        if len(head) > self.head_bytes_max:
            raise DownstreamError(431, f"the head is longer than {self.head_bytes_max} bytes")
        match = match_origin_form_line(head)
        if match is None:
            return self._parse_unusual(head)
        method, target, minor = match.groups()
        end = match.end()
        # The header block begins with the LF of the request line.
        return self._build(method, target, minor == b"1", head[:end], head[end - 1 :])

    def _parse_unusual(self, head: bytes) -> RequestHead:
        """Parse a head with another form of target or with empty lines in front, or refuse it."""
        parsed_line = parse_unusual_line(head)
        line = b"%b %b HTTP/1.1\r\n" % (parsed_line.method, parsed_line.target)
        block = head[parsed_line.size_bytes - 1 :]
        request = self._build(
            parsed_line.method,
            parsed_line.target,
            parsed_line.minor == 1,
            line,
            block,
            parsed_line.host,
        )
        if parsed_line.host is not None:
            # The target takes precedence over the field (RFC 9112 3.2.2).
            request.host = parsed_line.host
            other_lines = without_fields(request.lines_to_forward, (b"host",))
            request.lines_to_forward = b"Host: %b\r\n%b" % (parsed_line.host, other_lines)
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
        """Build the head from its header `block`; `host` is the target's host, if it has one."""
        if method == b"TRACE":
            raise DownstreamError(
                405, "TRACE is refused: it would reveal what proxies add to a request"
            )
        fields, cookies = self._parse_block(block, host)
        request = RequestHead(method, target, line, fields, cookies)
        request.minor = self._minor
        controls = fields.controls
        if controls.max_forwards is not None:
            _apply_max_forwards(request, controls.max_forwards)

        if not is_http11:
            self._adapt_http10(request, controls)
            return request

        if controls.host is None:
            raise DownstreamError(400, "HTTP/1.1 without Host")
        if controls.expects_continue:
            request.expect_continue = True
            request.lines_to_forward += b"Expect: 100-continue\r\n"
        if controls.upgrade:
            request.websocket = controls.opens_websocket
            request.upgrade = controls.upgrade
            request.upgrade_lines = b"Connection: Upgrade\r\nUpgrade: %b\r\n" % controls.upgrade
        return request

    def _adapt_http10(self, request: RequestHead, controls: RequestControls) -> None:
        """Adapt the request to HTTP/1.0, which has fewer fields and forbids some others."""
        if controls.body.kind is CHUNKED:
            raise DownstreamError(400, "Transfer-Encoding is not allowed in HTTP/1.0")
        request.minor = 0
        request.line = b"%b %b HTTP/1.1\r\n" % (request.method, request.target)
        request.keep_alive = controls.wants_keep_alive and not controls.wants_close
        if controls.upgrade:
            request.upgrade_fault = HTTP10_UPGRADE_FAULT
            request.is_login_or_dropped_upgrade = True
        if controls.host is None:
            request.lines_to_forward = b"Host: %b\r\n%b" % (
                self._default_host,
                request.lines_to_forward,
            )

    def _parse_block(
        self, block: bytes, host: bytes | None
    ) -> tuple[RequestFields, RequestCookies]:
        """Parse the fields and the cookies; `host` is the target's host, if it has one."""
        cookie_offset = block.rfind(b"\nCookie: ")  # browsers send it last, or nearly so
        if cookie_offset < 0:
            # Proxies that speak HTTP/2 send the name in lower case.
            cookie_offset = block.rfind(b"\ncookie: ")
        if cookie_offset >= 0:
            # Cut out the cookie's value, so that different clients share one cached block.
            begin = cookie_offset + len(b"\nCookie: ")
            end = block.find(b"\r", cookie_offset)
            fields = self._fields_of(block[:begin] + block[end:])
            if len(fields.cookies) == 1:
                return fields, self._cookies_of(block[begin:end], host or fields.controls.host)

        # There is no Cookie field, several, or one in an unusual spelling.
        fields = self._fields_of(block)
        lb_names = self._drop_cookies
        if fields.cookies and self._drop_cookies_for_host is not None:
            lb_names = tuple(self._drop_cookies_for_host(host or fields.controls.host or b""))
        return fields, _read_cookies(fields.cookies, lb_names)

    def _fields_of(self, block: bytes) -> RequestFields:
        fields = self._fields_cache.get(block)
        if fields is None:
            kept = with_plain_names(block) if self._keeps_only_plain_names else block
            interpreted_lines, lines = self._reader.split(kept)
            values_by_name = by_name(interpreted_lines)
            controls = read_controls(values_by_name)
            if controls.hop_by_hop_names:
                lines = without_fields(lines, controls.hop_by_hop_names)
            lines += controls.lines
            fields = RequestFields(
                kept, lines, controls, values_by_name.get(b"cookie", []), looked_up={}
            )
            if not controls.upgrade:  # most upgrades have a random key, so their blocks differ
                self._fields_cache.keep(block, fields)
        return fields

    def _cookies_of(self, value: bytes, host: bytes | None) -> RequestCookies:
        """Return the parsed `value` of a request's only Cookie field; results are cached."""
        key = value
        lb_names = self._drop_cookies
        if self._drop_cookies_for_host is not None:
            lb_names = tuple(self._drop_cookies_for_host(host or b""))
            # The result depends on the host's cookie names, so they are part of the cache key.
            key = b"%b\r%b" % (b";".join(lb_names), value)
        cookies = self._cookies_cache.get(key)
        if cookies is None:
            # The value was cut out of the block, so `FieldReader` has not checked it.
            if not is_field_value(value):
                raise DownstreamError(400, "a field line is malformed")
            cookies = _read_cookies([value.strip(b" \t")], lb_names)
            self._cookies_cache.keep(key, cookies)
        return cookies


def _read_cookies(values: list[bytes], lb_names: Iterable[bytes]) -> RequestCookies:
    lb_cookies: list[bytes] = []
    remaining_values = values
    for name in lb_names:
        lb_values, remaining_values = split_lb_cookies(remaining_values, name)
        lb_cookies += lb_values
    return RequestCookies(
        as_sent=b", ".join(values) if values else None,
        forwarded_values=tuple(remaining_values),
        lines=b"".join([b"Cookie: %b\r\n" % value for value in remaining_values]),
        lb_cookies=lb_cookies,
    )


class ForwardRequestParser(RequestParser):
    """Parses the requests to a forward proxy: CONNECT, or a target that starts with `http://`.

    The `host` of the result is the destination. It includes the port for a CONNECT, and otherwise
    only if that is not 80. For a CONNECT, `target` equals `host`.
    """

    def _parse(self, head: bytes) -> RequestHead:
        match = _match_any_request_line(repair_connect(head))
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
        # Treat it as HTTP/1.0, because many clients leave Host out of a CONNECT. It needs no
        # request line, since it is not forwarded. `match.string` is the repaired head.
        request = self._build(match[1], target, False, b"", match.string[match.end() - 1 :])
        if request.body.kind is not NONE:
            raise DownstreamError(400, "CONNECT with a body")
        request.host = target
        return request


def _apply_max_forwards(request: RequestHead, max_forwards: bytes) -> None:
    """Apply Max-Forwards (RFC 9110 7.6.2) to OPTIONS; for other methods, just forward it."""
    if request.method == b"OPTIONS":
        request.is_final_recipient = int(max_forwards) == 0
        max_forwards = b"%d" % max(int(max_forwards) - 1, 0)
    request.lines_to_forward += b"Max-Forwards: %b\r\n" % max_forwards
