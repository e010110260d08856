"""Defines the properties of an exchange that the C fast path can read, and templates of them.

Such a property, like the client's address or a header field, is called a fact. A `Template` joins
literal text and facts, and the C code fills it in for each request:
`template(b"https://", Piece(Fact.HOST))` may yield `https://shop.example`. Cache keys, header
values, rewritten targets and access-log lines are all templates.

Add a new fact here and in `read_fact` of `native/plan/facts.c`.
"""

import re
from binascii import hexlify
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key, key_in_target
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.model import StickyBy


class Fact(IntEnum):
    """The value that a `Piece` of a template stands for.

    "The argument" and "the given …" refer to `Piece.argument`. A fact may be absent, like a header
    field that the request does not have.
    """

    TEXT = 0
    """Literal text, which is the argument itself."""

    # Facts about the client; see `forwarded.ClientFacts`.
    ADDRESS = auto()
    SCHEME = auto()
    """Present if the client uses TLS."""
    USER = auto()
    """The name of the logged-in user."""
    CERTIFICATE = auto()
    """The `ClientIdentity` field with the given index; absent without a client certificate."""
    SERVER_NAME = auto()
    """The host name that the client has sent by SNI; see `TlsClient.server_name`."""

    # Facts about the request.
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
    FORWARDING_FIELDS = auto()
    """The names and values of the fields that only a trusted proxy may send."""
    COOKIE = auto()
    """The values of all cookies with the given name."""
    LB_COOKIES = auto()
    """The values of all load-balancer cookies."""
    PARAMETER = auto()
    """All `name=value` pairs of the query with the given name."""
    ESCAPED_PARAMETERS = auto()
    """All `name=value` pairs of the query whose name has an escape, and so may be any name."""
    PATH_PARAMETER = auto()
    """The first value that follows the given text, such as `;jsessionid=`, in the path."""
    PATH = auto()
    """The target without its query, as the client has spelt it."""
    RULE_KEY = auto()
    """The session key that a sticky rule extracts, hex-encoded because it may have line breaks.

    The argument is a tuple: the `Piece` that the rule reads, a function that turns the value of
    that piece into the hex-encoded key, and the rule.
    """
    PATH_BELOW = auto()
    """The normalised path without a prefix of the given length; it still begins with a slash."""
    STAR = auto()
    """The part of the normalised path that a wildcard `*` or a regex group has captured.

    The argument is a pair: the wildcard pattern or `Expression`, and the index of the capture.
    """
    PLACE = auto()
    """Present if the normalised path matches a route's path, given as a `PathTable`."""
    SOAP_ELEMENTS = auto()
    """The texts of the given elements of the SOAP Header, joined by `pack_elements`.

    They may contain line breaks, which separate the facts of a cache key. A key therefore has this
    fact only once.
    """

    # Facts that are known when the exchange has ended, for the access log.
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
    """The milliseconds that belong to `SECOND`, as three digits."""
    PIN_MS = auto()
    """The wait for the cluster to agree on the session's backend."""
    QUEUE_MS = auto()
    """The wait in a backend's queue."""
    CONNECT_MS = auto()
    """The wait for a connection to the backend."""
    PIN = auto()
    """A label for how the stick table was used; absent if this node has responded itself.

    The argument has a label for each way (`Count`) in which a request can get its backend, such as
    `PINS_HIT` for a known session.
    """


class Escape(IntEnum):
    """How the value of a fact is encoded when a template is filled in."""

    NONE = 0
    KEY = auto()
    """For cache keys: the value and a CR if the fact is present, and then always an LF.

    Values other than `Fact.SOAP_ELEMENTS` contain neither character, so the key is unambiguous.
    """
    JSON = auto()
    """The fact is written as a JSON string, in which each byte is a character."""
    COMBINED = auto()
    """The fact is escaped for the combined log format, as by `access_line.escaped`."""


class Piece(NamedTuple):
    """Literal text or one fact, as part of a template. The C code reads the fields in order."""

    fact: Fact
    argument: Any = None
    escape: Escape | Callable[[bytes], bytes] = Escape.NONE
    """The encoding of the value, or a function that encodes it."""
    default: bytes = b""
    """The text that is written in place of a value that is empty or absent."""


Template = tuple[Piece, ...]

IDENTITY: Final = "identity"
SERVER_NAME: Final = "server_name"
"""The names of the attributes of a `TlsClient` that the C code reads."""

CERTIFICATE_FINGERPRINT: Final = Piece(
    Fact.CERTIFICATE, ClientIdentity._fields.index("fingerprint")
)
"""The fingerprint, which represents a client's whole certificate in cache keys."""

CERTIFICATE_VERIFIED: Final = Piece(Fact.CERTIFICATE, ClientIdentity._fields.index("verify"))
"""The result of verifying the client's certificate; absent if it has presented none."""


def template(*parts: Piece | bytes) -> Template:
    """Return the template that consists of `parts`; adjacent literal texts are merged."""
    pieces: list[Piece] = []
    for part in parts:
        if isinstance(part, Piece):
            pieces.append(part)
        elif pieces and pieces[-1].fact is Fact.TEXT:
            pieces[-1] = Piece(Fact.TEXT, pieces[-1].argument + part)
        elif part:
            pieces.append(Piece(Fact.TEXT, part))
    return tuple(pieces)


def cache_key_template(name: bytes, facts: Sequence[Piece]) -> Template:
    """Return a template for cache keys, which consist of `name` and the values of `facts`.

    `name` keeps the keys of different kinds of decision apart.
    """
    return template(name + b"\n", *(piece._replace(escape=Escape.KEY) for piece in facts))


# The facts that identify a request's session. Requests that Python serves use the session cache
# too, so Python has its own readers for these facts.

_is_plain_name = re.compile(rb"[\w.~-]+").fullmatch


def fact_of_rule(rule: KeyRule) -> Piece | None:
    """Return a fact that determines the session key that the sticky `rule` extracts.

    Return None if the key is not in the request's head: it is in the body, or only TCP clients have
    one.
    """
    # The carrier is the part of the request that has the key; `rule.token` is the name to look for
    # there.
    carrier = KeyCarrier.FIELD if rule.cookie.is_in_header else rule.kind.carrier
    carrier_fact = {
        KeyCarrier.LB_COOKIE: Piece(Fact.LB_COOKIES),
        KeyCarrier.COOKIE: Piece(Fact.COOKIE, rule.token),
        KeyCarrier.FIELD: Piece(Fact.FIELD, rule.token),
        KeyCarrier.TARGET: Piece(Fact.TARGET),
        KeyCarrier.ADDRESS: Piece(Fact.ADDRESS),
        KeyCarrier.CERTIFICATE: CERTIFICATE_FINGERPRINT,
        KeyCarrier.BODY: None,
        KeyCarrier.FIRST_BYTES: None,
    }[carrier]
    # These rules derive the key from the value, so the fact is the derived key.
    if rule.form.selects_part or rule.is_by_host:
        return Piece(Fact.RULE_KEY, (carrier_fact, partial(_hex_rule_key, rule), rule))
    return _narrow_target_fact(rule) or carrier_fact


def _narrow_target_fact(rule: KeyRule) -> Piece | None:
    """Return a fact for just the part of the target that `rule` reads; None if there is none.

    Such a fact gives more cache hits than the entire target.
    """
    if rule.by is StickyBy.URL_PATH:
        return Piece(Fact.PATH)
    if rule.by is StickyBy.QUERY and _is_plain_name(rule.token):
        return Piece(Fact.PARAMETER, rule.token)
    if rule.by is StickyBy.PATH and _is_plain_name(rule.token):
        return Piece(Fact.PATH_PARAMETER, b";%b=" % rule.token)
    return None


def _hex_rule_key(rule: KeyRule, text: bytes) -> bytes:
    """Return the value of `Fact.RULE_KEY`; `text` is the target or the field that it reads."""
    if rule.kind.carrier is KeyCarrier.TARGET:
        return hexlify(key_in_target(rule, text))
    return hexlify(rule.form.key_in(text))


def pack_elements(names: Sequence[str], texts: Mapping[str, bytes]) -> bytes:
    """Join the `texts` of SOAP elements in the order of `names`, with NULs, which XML forbids."""
    return b"\0".join([texts.get(name, b"") for name in names]).rstrip(b"\0")


def unpack_elements(names: Sequence[str], packed: bytes) -> dict[str, bytes]:
    """Return the non-empty texts that `pack_elements` has joined, by element name."""
    return {name: text for name, text in zip(names, packed.split(b"\0"), strict=False) if text}


def _read_cookie(name: bytes, request: RequestHead, address: bytes) -> bytes | None:
    """Return the values of all cookies called `name`, joined by `;`; None if there are none."""
    pairs = [
        pair.partition(b"=") for field_value in request.cookies for pair in field_value.split(b";")
    ]
    values = [value.strip(b" \t") for key, _, value in pairs if key.strip(b" \t") == name]
    return b";".join(values) if values else None


def _read_parameter(name: bytes, request: RequestHead, address: bytes) -> bytes | None:
    """Return all `name=value` pairs of the query with this `name`; None if there are none."""
    pairs = request.target.partition(b"?")[2].split(b"&")
    return b"&".join([pair for pair in pairs if pair.partition(b"=")[0] == name]) or None


def _read_path_parameter(marker: bytes, request: RequestHead, address: bytes) -> bytes | None:
    """Return the first non-empty value that follows `marker`, such as `;sid=`, in the path."""
    tails = request.target.partition(b"?")[0].split(marker)[1:]
    values = (tail.partition(b";")[0].partition(b"/")[0] for tail in tails)
    return next(filter(None, values), None)


FACT_READERS: Final[Mapping[Fact, Callable[[Any, RequestHead, bytes], bytes | None]]] = {
    Fact.ADDRESS: lambda _, request, address: address,
    Fact.CERTIFICATE: lambda index, request, address: identity_of(address)[index] or None,
    Fact.TARGET: lambda _, request, address: request.target,
    Fact.PATH: lambda _, request, address: request.target.partition(b"?")[0],
    # `argument[2]` is the sticky rule.
    Fact.RULE_KEY: lambda argument, request, address: (
        hexlify(extract_key(argument[2], request, address) or b"") or None
    ),
    Fact.FIELD: lambda name, request, address: request.field(name),
    Fact.COOKIE: _read_cookie,
    Fact.LB_COOKIES: lambda _, request, address: b";".join(request.lb_cookies) or None,
    Fact.PARAMETER: _read_parameter,
    Fact.PATH_PARAMETER: _read_path_parameter,
    Fact.SOAP_ELEMENTS: lambda names, request, _: (
        pack_elements(names, request.soap_elements) or None
    ),
}
"""The functions by which Python reads the facts that identify a session.

Each takes `(Piece.argument, request, client address)`, and returns None if the fact is absent. For
a TLS client, the address is a `TlsClient`, which also carries the certificate.
"""
