"""The kinds of session keys: one row of `KINDS` for each value of a sticky rule's option `by`.

The row of `query`, for example, says how to find `?sid=abc` in a request's target, that a rule
needs a `name` and may have a `regex`, and that a response issues such a key by
`Set-Cookie: sid=abc`. The validation of the configuration, the ordering of rules, the decision
cache and the warnings of `meshlb status` all consult the row.

Other modules test for a particular kind only for a mechanism that no other kind has, such as
encrypting the load-balancer cookie or reading a SOAP body. So a new kind needs no change in them.

Spec: protocol/spec/sealing.md.
"""

import enum
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol
from urllib.parse import unquote_to_bytes

from meshlb.core.affinity.keys.key_form import KeyForm, decode_parameter, decode_path
from meshlb.core.protocols.first_bytes import (
    KeyReader,
    key_of,
    read_mqtt_client_id,
    read_rdp_user,
    without_key,
)
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.protocols.http.set_cookie import SetCookie
from meshlb.core.protocols.tls.client_identity import identity_of
from meshlb.model import KeySource, StickyBy
from meshlb.records import dataclass


class KeyCarrier(enum.Enum):
    """The part of a request, or of its connection, that determines a key."""

    LB_COOKIE = enum.auto()
    COOKIE = enum.auto()
    FIELD = enum.auto()
    TARGET = enum.auto()
    BODY = enum.auto()
    ADDRESS = enum.auto()
    CERTIFICATE = enum.auto()
    FIRST_BYTES = enum.auto()


class KeyOptions(Protocol):
    """The attributes of a `KeyRule` that the functions of its kind read; see that class."""

    @property
    def name(self) -> str:
        """The name of the cookie, header, parameter or SOAP Header element."""

    @property
    def token(self) -> bytes:
        """`name` as the bytes to look for, in lower case for a header."""

    @property
    def pattern(self) -> re.Pattern[bytes]:
        """The compiled `KeyKind.target_regex` for this name."""

    @property
    def prefixes(self) -> tuple[int, int] | None:
        """How many leading bits of an IPv4 and of an IPv6 address are the key; None for all."""

    @property
    def is_by_host(self) -> bool:
        """Whether the key is the request's host, which an absolute-form target may give."""

    @property
    def form(self) -> KeyForm:
        """The steps that turn the text which the rule has found into its key."""


_FindIssued = Callable[[KeyOptions, Iterable[SetCookie], Mapping[str, bytes]], list[bytes]]
"""Takes a rule, a response's cookies, and the ids in its body by name; returns the issued keys."""


@dataclass(frozen=True, slots=True)
class NameSyntax:
    """The syntax of the names that rules may look for."""

    expected: str = ""
    """The description of a valid name, for error messages."""
    is_valid: Callable[[str], object] = bool
    """Returns a true value for a valid name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyKind:
    """One way to recognise a client, shared by all rules with the same `by`."""

    carrier: KeyCarrier
    recorded_as: KeySource
    """The source of the key in hashes, labels and pins. Every release refuses entries with a source
    that it does not know. So a newer kind borrows an existing source, and keeps its keys apart by a
    `default_name` that no other rule can have.
    """

    # The configuration
    name_syntax: NameSyntax | None = NameSyntax()
    """The syntax of the rule's `name`; None if rules of this kind have no such option."""
    default_name: str | None = None
    """The name of a rule whose configuration gives none; None if a name is required."""
    is_case_sensitive: bool = True
    """Whether names are case-sensitive."""
    options: tuple[str, ...] = ()
    """The options that this kind allows in addition to those that all kinds have."""
    described_as: str = ""
    """The words for the key in messages, if its rule has no name."""

    # Reading keys
    find: Callable[[KeyOptions, RequestHead], bytes | None] = lambda *_: None
    """Returns the raw key in a request."""
    find_in_client: Callable[[KeyOptions, bytes], bytes] | None = None
    """Returns the key from the client's connection instead, so that the kind works without HTTP."""
    read_first_bytes: KeyReader | None = None
    """Finds the key in what a TCP client sends first; None if the key is elsewhere."""
    target_regex: bytes = b"%b"
    """A regex that finds the key in a target, from its start, in linear time. `%b` stands for the
    rule's name.
    """
    find_issued: _FindIssued | None = None
    """Returns the keys that a response issues (see `extract_issued`); None if responses issue none.
    """
    decode: Callable[[bytes], bytes] | None = None
    """Removes the percent-encoding from a key that is shared, or is a learned id in a URL; None if
    keys are not encoded.
    """

    # Traits
    is_personal: bool = False
    """Whether each user has a key of their own, so that many clients cannot share one."""
    identifies_resource: bool = False
    """Whether a key says what is requested, and not who requests it. Every request then has a key.
    """
    is_issued: bool = False
    """Whether the key is usually a session id that only the server which issued it knows."""
    is_echoed: bool = False
    """Whether many servers repeat the key in every response."""
    yields_to_ids: bool = False
    """Whether a session id that a backend has issued outranks the key."""

    @property
    def is_always_found(self) -> bool:
        """Whether every client has a key, with or without HTTP, so later rules are not reached."""
        return self.carrier is KeyCarrier.ADDRESS

    @property
    def is_text(self) -> bool:
        """Whether the key is a text that a client or an application has chosen."""
        if self.carrier is KeyCarrier.FIRST_BYTES:
            return True
        return self.find_in_client is None and self.carrier is not KeyCarrier.LB_COOKIE


def _address_of(rule: KeyOptions, client: bytes) -> bytes:
    return client if rule.prefixes is None else _network_of(client, rule.prefixes)


def _network_of(client: bytes, prefixes: tuple[int, int]) -> bytes:
    """Return the network of an address, as in `192.0.2.0/24`; with a full prefix, just `client`."""
    if (address := parse_address(client)) is None:
        return client
    prefix_length = prefixes[1] if address.version == 6 else prefixes[0]
    if not (host_bits := address.max_prefixlen - prefix_length):
        return client
    return f"{type(address)(int(address) >> host_bits << host_bits)}/{prefix_length}".encode()


def _find_in_target(rule: KeyOptions, request: RequestHead) -> bytes | None:
    found = rule.pattern.match(request.target)
    return found[1] if found else None


def _issued_for_links(
    rule: KeyOptions, cookies: Iterable[SetCookie], _: Mapping[str, bytes]
) -> list[bytes]:
    """Return the keys that a response issues for a query or path parameter.

    An application that puts its session id into links also sets it as a cookie of the same name,
    apart from letter case and quotes. So the id is read from that cookie.
    """
    name = rule.token.lower()
    return [cookie.value.strip(b'"') for cookie in cookies if cookie.name.lower() == name]


def _kind_in_first_bytes(reader: KeyReader, *, name: str, described_as: str) -> KeyKind:
    """Return the kind whose keys `reader` finds; `name` keeps them apart from all other keys."""
    return KeyKind(
        carrier=KeyCarrier.FIRST_BYTES,
        recorded_as=KeySource.HEADER,
        name_syntax=None,
        default_name=name,
        described_as=described_as,
        read_first_bytes=reader,
        find_in_client=lambda rule, client: rule.form.key_in(key_of(client, reader)),
        is_personal=True,
    )


_TOKEN: Final = NameSyntax(
    "a token of letters, digits and !#$%&'*+-.^_`|~", frozenset('()<>@,;:\\"/[]?={}').isdisjoint
)
"""The syntax of cookie and header field names (RFC 9110, 5.6.2)."""

_ELEMENT: Final = NameSyntax(
    "a header element as {namespace}local",
    re.compile(r"\{[^{}]+\}[A-Za-z_][\w.-]*", re.ASCII).fullmatch,
)
"""The syntax of XML element names in Clark's notation. SOAP has no header elements without a
namespace."""

KINDS: Final[Mapping[str, KeyKind]] = {
    StickyBy.COOKIE: KeyKind(
        carrier=KeyCarrier.LB_COOKIE,
        recorded_as=KeySource.COOKIE,
        name_syntax=_TOKEN,
        default_name="MESHLB",
        options=("persistent", "same_site", "secure", "partitioned", "domain", "path"),
        yields_to_ids=True,
    ),
    StickyBy.APP_COOKIE: KeyKind(
        carrier=KeyCarrier.COOKIE,
        recorded_as=KeySource.APP_COOKIE,
        name_syntax=_TOKEN,
        find=lambda rule, request: find_cookie(request.cookies, rule.token),
        find_issued=lambda rule, cookies, _: [c.value for c in cookies if c.name == rule.token],
        decode=unquote_to_bytes,
        is_personal=True,
        is_issued=True,
        yields_to_ids=True,
    ),
    StickyBy.SOURCE_IP: KeyKind(
        carrier=KeyCarrier.ADDRESS,
        recorded_as=KeySource.SOURCE_IP,
        name_syntax=None,
        default_name="",
        options=("ipv4_prefix", "ipv6_prefix"),
        described_as="the client's address",
        find_in_client=_address_of,
        is_personal=True,
    ),
    StickyBy.CERTIFICATE: KeyKind(
        carrier=KeyCarrier.CERTIFICATE,
        recorded_as=KeySource.HEADER,
        name_syntax=None,
        default_name="(certificate)",
        described_as="the client's certificate",
        find_in_client=lambda _, client: identity_of(without_key(client)).fingerprint,
        is_personal=True,
    ),
    StickyBy.URL_PATH: KeyKind(
        carrier=KeyCarrier.TARGET,
        recorded_as=KeySource.PATH,
        name_syntax=None,
        default_name="",
        options=("regex", "learn"),
        described_as="the path",
        find=_find_in_target,
        target_regex=rb"([^?]+)",
        decode=decode_path,
        identifies_resource=True,
    ),
    StickyBy.HEADER: KeyKind(
        carrier=KeyCarrier.FIELD,
        recorded_as=KeySource.HEADER,
        name_syntax=_TOKEN,
        is_case_sensitive=False,
        options=("regex", "learn", "jwt_claim"),
        find=lambda rule, request: request.host if rule.is_by_host else request.field(rule.token),
        find_issued=lambda rule, _, new_ids: [new_ids.get(rule.name, b"")],
        decode=unquote_to_bytes,
        is_echoed=True,
    ),
    StickyBy.QUERY: KeyKind(
        carrier=KeyCarrier.TARGET,
        recorded_as=KeySource.QUERY,
        options=("regex", "learn", "jwt_claim"),
        find=_find_in_target,
        target_regex=rb"[^?]*+\?(?:[^&]*+&)*?%b=([^&]+)",
        find_issued=_issued_for_links,
        decode=decode_parameter,
    ),
    StickyBy.PATH: KeyKind(
        carrier=KeyCarrier.TARGET,
        recorded_as=KeySource.PATH,
        find=_find_in_target,
        target_regex=rb"[^?]*?;%b=([^;/?]+)",
        find_issued=_issued_for_links,
        decode=unquote_to_bytes,
        is_issued=True,
    ),
    StickyBy.SOAP: KeyKind(
        carrier=KeyCarrier.BODY,
        recorded_as=KeySource.SOAP,
        name_syntax=_ELEMENT,
        find=lambda rule, request: request.soap_elements.get(rule.name),
        find_issued=lambda rule, _, new_ids: [new_ids.get(rule.name, b"")],
        is_issued=True,
        is_echoed=True,
    ),
    StickyBy.MQTT: _kind_in_first_bytes(
        read_mqtt_client_id, name="(mqtt)", described_as="the MQTT client id"
    ),
    StickyBy.RDP: _kind_in_first_bytes(
        read_rdp_user, name="(rdp)", described_as="the RDP user name"
    ),
}


def kinds_with(option: str) -> list[str]:
    """Return the `by` of the kinds that allow `option`; empty if it does not depend on the kind."""
    return [by for by, kind in KINDS.items() if option in kind.options]
