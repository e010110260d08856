"""Defines *facts*, the request and response properties that the fast path reads, and templates.

A `Template` joins literal text and facts: `template(b"https://", Piece(Fact.HOST))` may yield
`https://shop.example`. Cache keys, header values, rewritten targets and access-log lines are all
templates. Add a new fact here and in `read_fact` of `native/plan/facts.c`.
"""

import re
from binascii import hexlify
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from meshlb.core.affinity.key_kinds import KeyCarrier
from meshlb.core.affinity.session_key import KeyRule, extract, key_in_target
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.model import StickyBy


class Fact(IntEnum):
    """What a piece of a template stands for. A fact may have an argument, and may be absent."""

    TEXT = 0
    """The argument itself."""

    # The client; see `forwarded.ClientFacts`.
    ADDRESS = auto()
    SCHEME = auto()
    """Present if the client uses TLS."""
    USER = auto()
    CERTIFICATE = auto()
    """The `ClientIdentity` field with the given index; absent without a client certificate."""
    SERVER_NAME = auto()
    """See `TlsClient.server_name`."""

    # The request.
    REQUEST_ID = auto()
    METHOD = auto()
    HOST = auto()
    """The host in lower case, without a port."""
    TARGET = auto()
    QUERY = auto()
    """The query with its `?`."""
    PROTOCOL = auto()
    """One of the argument's three texts, for HTTP/1.0, HTTP/1.1 and HTTP/2."""
    FIELD = auto()
    """The value of the header field with the given lower-case name."""
    FIELDS_FROM = auto()
    """The names and values of all fields whose names begin with the given lower-case prefix."""
    COOKIE = auto()
    """The values of all cookies with the given name."""
    LB_COOKIES = auto()
    """The values of all load-balancer cookies."""
    PARAMETER = auto()
    """All `name=value` pairs of the query with the given name."""
    ESCAPED_PARAMETERS = auto()
    """All pairs of the query whose names have an escape, and so may stand for any name."""
    PATH_PARAMETER = auto()
    """The first value behind a text such as `;jsessionid=` in the path."""
    PATH = auto()
    """The target without its query, as the client has spelt it."""
    RULE_KEY = auto()
    """The key that a sticky rule finds, in hexadecimal digits, as it may have line breaks. The
    argument is the `Piece` that the rule reads, a function that makes the digits, and the rule."""
    PATH_BELOW = auto()
    """The plain path without a prefix of the given length; it still begins with a slash."""
    STAR = auto()
    """The part of the plain path that a star or a group matches; the argument is a pattern or an
    `Expression`, and an index."""
    PLACE = auto()
    """Present if the given `Paths` match the normalised path."""
    SOAP_ELEMENTS = auto()
    """The texts of the elements with some names in the SOAP Header; see `pack_elements`. They may
    have line breaks, so a key has this fact only once."""

    # The end of the exchange.
    BACKEND = auto()
    SESSION_KEY = auto()
    """The hash of the session key, in hexadecimal digits."""
    STATUS = auto()
    SENT_BYTES = auto()
    FIRST_BYTE_MS = auto()
    TOTAL_MS = auto()
    SECOND = auto()
    """The Unix second in which the response began, formatted by the given function."""
    MILLISECOND = auto()
    """The three digits that follow that second."""
    PIN_MS = auto()
    QUEUE_MS = auto()
    CONNECT_MS = auto()
    PIN = auto()
    """The argument's text at the index of the session's `Count`; absent if this node answered."""


class Escape(IntEnum):
    """How the value of a fact is written."""

    NONE = 0
    KEY = auto()
    """The fact is followed by a CR if it is present, and then by an LF. No fact has either."""
    JSON = auto()
    """The fact is written as a JSON string, in which each byte is a character."""
    COMBINED = auto()
    """As `access_line.escaped` writes it."""


class Piece(NamedTuple):
    """A part of a template. The C code reads the fields in this order."""

    fact: Fact
    argument: Any = None
    escape: Escape | Callable[[bytes], bytes] = Escape.NONE
    default: bytes = b""
    """What is written in place of a value that is empty or absent."""


Template = tuple[Piece, ...]

IDENTITY: Final = "identity"
SERVER_NAME: Final = "server_name"
"""The attributes of a `TlsClient` that the C code reads."""

FINGERPRINT: Final = Piece(Fact.CERTIFICATE, ClientIdentity._fields.index("fingerprint"))
"""The fingerprint, which represents a client's whole certificate in cache keys."""

VERIFIED: Final = Piece(Fact.CERTIFICATE, ClientIdentity._fields.index("verify"))


def template(*parts: Piece | bytes) -> Template:
    """Return the template that consists of `parts`."""
    pieces: list[Piece] = []
    for part in parts:
        if isinstance(part, Piece):
            pieces.append(part)
        elif pieces and pieces[-1].fact is Fact.TEXT:
            pieces[-1] = Piece(Fact.TEXT, pieces[-1].argument + part)
        elif part:
            pieces.append(Piece(Fact.TEXT, part))
    return tuple(pieces)


def key_template(name: bytes, facts: Sequence[Piece]) -> Template:
    """Return the template for the keys of the decisions called `name`, which depend on `facts`."""
    return template(name + b"\n", *(piece._replace(escape=Escape.KEY) for piece in facts))


# The facts that decide on a session. Plain Python remembers sessions too, so it reads these itself.

_is_plain_name = re.compile(rb"[\w.~-]+").fullmatch


def fact_of_rule(rule: KeyRule) -> Piece | None:
    """Return a fact that determines the key that `rule` finds; None if the head does not."""
    carrier = KeyCarrier.FIELD if rule.cookie.is_in_header else rule.kind.carrier
    whole = {
        KeyCarrier.LB_COOKIE: Piece(Fact.LB_COOKIES),
        KeyCarrier.COOKIE: Piece(Fact.COOKIE, rule.token),
        KeyCarrier.FIELD: Piece(Fact.FIELD, rule.token),
        KeyCarrier.TARGET: Piece(Fact.TARGET),
        KeyCarrier.ADDRESS: Piece(Fact.ADDRESS),
        KeyCarrier.CERTIFICATE: FINGERPRINT,
        KeyCarrier.BODY: None,
    }[carrier]
    if rule.regex is not None or rule.is_by_host:
        return Piece(Fact.RULE_KEY, (whole, partial(_rule_key, rule), rule))
    return _part_of_target(rule) or whole


def _part_of_target(rule: KeyRule) -> Piece | None:
    """Return a narrower fact than the whole target, if any, so that the cache hits more often."""
    if rule.by is StickyBy.URL_PATH:
        return Piece(Fact.PATH)
    if rule.by is StickyBy.QUERY and _is_plain_name(rule.token):
        return Piece(Fact.PARAMETER, rule.token)
    if rule.by is StickyBy.PATH and _is_plain_name(rule.token):
        return Piece(Fact.PATH_PARAMETER, b";%b=" % rule.token)
    return None


def _rule_key(rule: KeyRule, text: bytes) -> bytes:
    """Return `Fact.RULE_KEY` for the value of a field, or for a target."""
    if rule.kind.carrier is KeyCarrier.TARGET:
        return hexlify(key_in_target(rule, text))
    return hexlify(rule.form.key_in(text))


def pack_elements(names: Sequence[str], texts: Mapping[str, bytes]) -> bytes:
    """Return the `texts` in the order of `names`. Zero bytes, which XML lacks, separate them."""
    return b"\0".join([texts.get(name, b"") for name in names]).rstrip(b"\0")


def unpack_elements(names: Sequence[str], packed: bytes) -> dict[str, bytes]:
    """Return the texts that `pack_elements` has packed."""
    return {name: text for name, text in zip(names, packed.split(b"\0"), strict=False) if text}


def _cookie(name: bytes, request: RequestHead, address: bytes) -> bytes | None:
    pairs = [pair.partition(b"=") for each in request.cookies for pair in each.split(b";")]
    values = [value.strip(b" \t") for key, _, value in pairs if key.strip(b" \t") == name]
    return b";".join(values) if values else None


def _parameter(name: bytes, request: RequestHead, address: bytes) -> bytes | None:
    pairs = request.target.partition(b"?")[2].split(b"&")
    return b"&".join([pair for pair in pairs if pair.partition(b"=")[0] == name]) or None


def _path_parameter(start: bytes, request: RequestHead, address: bytes) -> bytes | None:
    after_start = request.target.partition(b"?")[0].split(start)[1:]
    return next(
        filter(None, (each.partition(b";")[0].partition(b"/")[0] for each in after_start)), None
    )


READERS: Final[Mapping[Fact, Callable[[Any, RequestHead, bytes], bytes | None]]] = {
    Fact.ADDRESS: lambda _, request, address: address,
    Fact.CERTIFICATE: lambda at, request, address: identity_of(address)[at] or None,
    Fact.TARGET: lambda _, request, address: request.target,
    Fact.PATH: lambda _, request, address: request.target.partition(b"?")[0],
    Fact.RULE_KEY: lambda argument, request, address: (
        hexlify(extract(argument[2], request, address) or b"") or None
    ),
    Fact.FIELD: lambda name, request, address: request.field(name),
    Fact.COOKIE: _cookie,
    Fact.LB_COOKIES: lambda _, request, address: b";".join(request.lb_cookies) or None,
    Fact.PARAMETER: _parameter,
    Fact.PATH_PARAMETER: _path_parameter,
    Fact.SOAP_ELEMENTS: lambda names, request, _: (
        pack_elements(names, request.soap_elements) or None
    ),
}
"""Each fact's reader: `(argument, request, client address) -> value`, or None if absent."""
