"""Session keys: how a rule of the configuration finds the key of a request.

For example, a `query` rule named `sid` finds the raw value `abc` in `/cart?sid=abc`. Values are
also read from the response that issues them. The elements of a SOAP Header have been read before
(see `core.protocols.http.soap`) and are only looked up here. The raw value never leaves the node:
only its hash, `hash_key`, is stored and sent. The load-balancer cookie carries a key of its own and
is read in `cookie`, but it has a `KeyRule` as well.

Spec: protocol/spec/pins.md.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field
from functools import lru_cache
from typing import Final
from urllib.parse import unquote_to_bytes

from meshlb.core.affinity.key_form import KeyForm, NameForm, decode_parameter, decode_path
from meshlb.core.pins.pin import touch_interval_s
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.protocols.http.set_cookie import SetCookie, kept_cookies, parse_cookie_date
from meshlb.core.protocols.tls.client_identity import identity_of
from meshlb.model import SESSION_KEY_BYTES, KeySource, PoolName, SessionKey, StickyBy
from meshlb.records import dataclass

HASH_PURPOSE = b"meshlb-key"
"""Separates this use of the cluster's secret from all others (BLAKE2b's `person`)."""

HASHES_BEGUN_MAX = 256
"""The size of the LRU cache of hash states that have been fed a rule, but no value yet."""

COOKIE_REFRESH_FRACTION: Final = 0.25
"""The fraction of its ttl after which a load-balancer cookie is resealed, to record its use."""

CERTIFICATE_NAME: Final = "(certificate)"
"""The name in a rule by the client's certificate; no header field can have it.

Its `by` is `header`, because every release refuses pins with a source that it does not know.
"""

RECORDED_AS: Final = {
    StickyBy.CERTIFICATE: (KeySource.HEADER, CERTIFICATE_NAME),
    StickyBy.URL_PATH: (KeySource.PATH, ""),
}
"""The source and name of rules whose `by` is not a `KeySource`. No other rule can have these."""

NO_IDS: Final[Mapping[str, bytes]] = {}
"""The session ids, by name, of a message that has none in its body or `Location`."""

_set_cookie_fields = re.compile(rb"(?:^|\n)(?i:set-cookie):([^\r\n]*+)").findall
_date_field = re.compile(rb"(?:^|\n)(?i:date):([^\r\n]*+)").search


@dataclass(frozen=True, slots=True)
class NameSyntax:
    """The syntax of the names that rules may look for."""

    expected: str = ""
    allow: Callable[[str], object] = bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceRules:
    """One way to recognise a client, shared by all rules with the same `by`.

    Attributes:
        find: returns the raw key in a request; see `extract`.
        parameter: a pattern that finds the key in a target, from its start, in linear time.
        given: returns the keys that a response hands out, see `extract_given`; None if it has none.
        names: the syntax of the rule's name; None if it has no name.
        needs_name: whether the name has no default.
        has_case: whether names are case-sensitive.
        decode: removes the percent-encoding of a shared key; None if it has none.
    """

    find: Callable[["KeyRule", RequestHead], bytes | None] = lambda *_: None
    parameter: bytes = b"%b"
    given: Callable[["KeyRule", Iterable[SetCookie], Mapping[str, bytes]], list[bytes]] | None = (
        None
    )
    names: NameSyntax | None = NameSyntax()
    needs_name: bool = True
    has_case: bool = True
    decode: Callable[[bytes], bytes] | None = None


@dataclass(frozen=True, slots=True)
class KeyRule:
    """One way to recognise a client; a `sticky` table of the configuration."""

    by: KeySource
    name: str
    """The name of the cookie, header, parameter or SOAP Header element; empty if it has none."""
    ttl_s: float
    """The idle lifetime of a pin."""
    max_age_s: float | None = None
    """The maximum age of a pin, however much it is used; None for no limit."""
    persistent: bool = False
    """Whether browsers keep the load-balancer cookie when they are closed."""
    same_site: str | None = None
    """The requests from other sites with which browsers send the cookie: `lax`, `strict` or `none`;
    None lets browsers decide."""
    partitioned: bool = False
    """Whether browsers keep a separate load-balancer cookie for each site that embeds this one."""
    domain: str | None = None
    """The Domain attribute of the load-balancer cookie; None for only the requested host."""
    path: str = "/"
    """The path below which browsers send a load-balancer cookie."""
    secure: bool = False
    """Whether a load-balancer cookie is `Secure` even if the request has come without TLS."""
    shares_name: bool = False
    """Whether applications and other pools may set cookies of the same name at any time."""
    begins_sessions: bool = True
    """Whether a client without a load-balancer cookie gets one."""
    related: tuple[tuple[PoolName, str], ...] = ()
    """Pools with the same backends, each with the `name` of its rule. A client without a session in
    this pool follows the one that it has there. New keys are balanced as in the first of them."""
    is_in_header: bool = False
    """Whether the value of the load-balancer cookie travels in the header field `name` instead."""
    outlives_pin: bool = False
    """Whether a load-balancer cookie restores its pin however long it was idle."""
    old_key_length: int | None = None
    """The length to which another proxy's stick table has cut these keys."""
    is_shared: bool = False
    """Whether many clients have the same key, and must all be at the backend of its pin."""
    regex: str | None = None
    """The expression that finds the key within the text that the rule reads."""
    ignores_case: bool = False
    """Whether keys that differ only in letter case are the same."""
    prefixes: tuple[int, int] | None = None
    """The leading bits of an IPv4 and of an IPv6 address that are the key; None for all."""
    form: KeyForm = field(init=False, repr=False, compare=False)
    shared_before: int = 0
    """How many rules with shared keys come before this one, and so may match requests first."""
    merged: NameForm | None = None
    """The form that the pool's shared rules have in common, if it is not this rule's own."""
    token: bytes = field(init=False, repr=False, compare=False)
    """`name` as the bytes to look for, in lower case for a header."""
    quiet_s: float = field(init=False, repr=False, compare=False)
    """The remaining lifetime above which a pin need not be touched."""
    label: str = field(init=False, repr=False, compare=False)
    """The options that determine the key, as text. Connections find their rule by it, also after an
    upgrade, so a release that changed its form would make all clients of rooms reconnect."""
    reseal_s: float = field(init=False, repr=False, compare=False)
    """The time after which a load-balancer cookie is sealed again."""
    is_by_certificate: bool = field(init=False, repr=False, compare=False)
    is_by_url_path: bool = field(init=False, repr=False, compare=False)
    is_by_host: bool = field(init=False, repr=False, compare=False)
    """Whether the host in a target in absolute form counts as the Host field. It does not for a
    rule that takes the field verbatim, so that its existing pins stay valid."""
    source: SourceRules = field(init=False, repr=False, compare=False)
    pattern: re.Pattern[bytes] = field(init=False, repr=False, compare=False)
    """The compiled `SourceRules.parameter` for this name."""

    def __post_init__(self) -> None:
        stated = next((by for by, it in RECORDED_AS.items() if it == (self.by, self.name)), None)
        source = SOURCES[stated or self.by]
        object.__setattr__(self, "is_by_certificate", stated is StickyBy.CERTIFICATE)
        object.__setattr__(self, "is_by_url_path", stated is StickyBy.URL_PATH)
        decode = source.decode if self.is_shared else None
        form = KeyForm(decode, self.regex, ignores_case=self.ignores_case)
        object.__setattr__(self, "form", form)
        reads_host = (self.by, self.name.lower()) == (KeySource.HEADER, "host")
        object.__setattr__(self, "is_by_host", reads_host and not form.is_verbatim)
        has_case = source.has_case and not self.is_in_header
        token = (self.name if has_case else self.name.lower()).encode()
        object.__setattr__(self, "token", token)
        object.__setattr__(self, "quiet_s", self.ttl_s - touch_interval_s(self.ttl_s))
        label = f"{self.by} {token.decode()} {self.is_shared:d}{self.ignores_case:d}"
        label += "" if self.prefixes is None else f"{self.prefixes}"
        label += "" if self.merged is None else "[{} {} {:d}{:d}]".format(*self.merged)
        object.__setattr__(self, "label", f"{label}{self.shared_before} {self.regex or ''}")
        object.__setattr__(self, "reseal_s", self.ttl_s * COOKIE_REFRESH_FRACTION)
        object.__setattr__(self, "source", source)
        object.__setattr__(self, "pattern", re.compile(source.parameter % re.escape(token)))

    @property
    def identifies_client(self) -> bool:
        """Whether a key stands for one client, and not for a room or a page."""
        return not (self.is_shared or self.is_by_url_path)

    @property
    def names_rooms(self) -> bool:
        """Whether a key is shared, and is a name instead of an address or a certificate."""
        return self.is_shared and self.by is not KeySource.SOURCE_IP and not self.is_by_certificate


def extract(rule: KeyRule, request: RequestHead | None, client: bytes) -> bytes | None:
    """Return the raw session key that `rule` finds, in the form in which it is hashed.

    Args:
        request: the head; None for a plain TCP connection, which has only its `client`.

    Returns:
        The value; None if it is missing or empty.
    """
    if rule.by is KeySource.SOURCE_IP:
        return (client if rule.prefixes is None else _network_of(client, rule.prefixes)) or None
    if rule.is_by_certificate:
        return identity_of(client).fingerprint or None
    if request is None or not (text := rule.source.find(rule, request)):
        return None
    return text if rule.form.is_verbatim else rule.form.key_in(text) or None


def _network_of(client: bytes, prefixes: tuple[int, int]) -> bytes:
    """Return the network of an address, as in `192.0.2.0/24`; a whole address keeps its form."""
    if (address := parse_address(client)) is None:
        return client
    length = prefixes[address.version == 6]
    if not (host_bits := address.max_prefixlen - length):
        return client
    return f"{type(address)(int(address) >> host_bits << host_bits)}/{length}".encode()


def cookies_given(lines: bytes, now: float) -> list[SetCookie]:
    """Return the cookies that a response leaves in a browser.

    Args:
        lines: the field lines of the response, each with its CRLF.
        now: the time in Unix seconds, used if the response has no Date field.
    """
    if b"\nset-cookie:" not in b"\n" + lines.lower():
        return []  # by far the most frequent case; the expression takes ten times as long
    fields = _set_cookie_fields(lines)
    # Only Expires is compared with the date, which takes longer to read than a cookie.
    date = _date_field(lines) if b"expires" in b"".join(fields).lower() else None
    made_at = parse_cookie_date(date[1]) if date is not None else None
    return kept_cookies(fields, now=now if made_at is None else made_at)


def extract_given(
    rule: KeyRule, cookies: Iterable[SetCookie], new_ids: Mapping[str, bytes] = NO_IDS
) -> list[bytes]:
    """Return the raw session keys that a response issues for `rule`, as the client will send them.

    An application that starts a session announces it by Set-Cookie. For clients without cookies, it
    puts the same value into the links of its page, as a query or path parameter of the same name,
    apart from letter case and quotes (`JSESSIONID` and `;jsessionid=`). A SOAP service puts the
    value that the client is to send in the Header of its next request into the Header of its
    response.

    Args:
        new_ids: the texts of the SOAP Header elements that rules ask for, by name.

    Returns:
        The values. There may be several cookies with one name, for different paths: which of them
        comes first in a request depends on the page.
    """
    given = rule.source.given
    values = [] if given is None else given(rule, cookies, new_ids)
    return [value for value in dict.fromkeys(values) if value]


def _in_target(rule: KeyRule, request: RequestHead) -> bytes | None:
    found = rule.pattern.match(request.target)
    return found[1] if found else None


def _in_links(rule: KeyRule, cookies: Iterable[SetCookie], _: Mapping[str, bytes]) -> list[bytes]:
    name = rule.token.lower()
    return [cookie.value.strip(b'"') for cookie in cookies if cookie.name.lower() == name]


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

SOURCES: Final[Mapping[str, SourceRules]] = {
    KeySource.COOKIE: SourceRules(names=_TOKEN, needs_name=False),
    KeySource.APP_COOKIE: SourceRules(
        find=lambda rule, request: find_cookie(request.cookies, rule.token),
        given=lambda rule, cookies, _: [c.value for c in cookies if c.name == rule.token],
        names=_TOKEN,
        decode=unquote_to_bytes,
    ),
    KeySource.SOURCE_IP: SourceRules(names=None, needs_name=False),
    StickyBy.CERTIFICATE: SourceRules(names=None, needs_name=False),
    KeySource.HEADER: SourceRules(
        find=lambda rule, request: request.host if rule.is_by_host else request.field(rule.token),
        given=lambda rule, _, new_ids: [new_ids.get(rule.name, b"")],
        names=_TOKEN,
        has_case=False,
        decode=unquote_to_bytes,
    ),
    KeySource.QUERY: SourceRules(
        find=_in_target,
        parameter=rb"[^?]*+\?(?:[^&]*+&)*?%b=([^&]+)",
        given=_in_links,
        decode=decode_parameter,
    ),
    KeySource.PATH: SourceRules(
        find=_in_target, parameter=rb"[^?]*?;%b=([^;/?]+)", given=_in_links, decode=unquote_to_bytes
    ),
    StickyBy.URL_PATH: SourceRules(
        find=_in_target, parameter=rb"%b([^?]+)", names=None, needs_name=False, decode=decode_path
    ),
    KeySource.SOAP: SourceRules(
        find=lambda rule, request: request.soap_elements.get(rule.name),
        given=lambda rule, _, new_ids: [new_ids.get(rule.name, b"")],
        names=_ELEMENT,
    ),
}
"""Everything that depends on the `by` of a rule."""


def hash_key(secret: bytes, pool: PoolName, by: KeySource, name: str, value: bytes) -> SessionKey:
    """Return the session key of a raw value: a keyed BLAKE2b hash that nobody can reverse or guess.

    Pool, source and name are hashed as well, so pools and rules share no keys; but see
    `room_names`.

    Args:
        secret: at most 64 bytes; the same on all nodes.
        pool: the pool of the request.
        by: the source of the value.
        name: the name of the cookie, header or parameter that holds the value.
    """
    digest = _begun(secret, pool, by, name).copy()
    digest.update(value)
    return SessionKey(digest.digest())


def hash_target(target: bytes, part: str) -> bytes:
    """Return the key for a pool's `hash_by`. It is never stored or sent, so it needs no secret."""
    value = target.partition(b"?")[0] if part == "path" else target
    return hashlib.blake2b(value, digest_size=SESSION_KEY_BYTES).digest()


@lru_cache(HASHES_BEGUN_MAX)
def _begun(secret: bytes, pool: PoolName, by: KeySource, name: str) -> "hashlib.blake2b":
    """Return the hash state before the value is added; a copy costs a third of a new hash."""
    digest = hashlib.blake2b(digest_size=SESSION_KEY_BYTES, key=secret, person=HASH_PURPOSE)
    if not SOURCES[by].has_case:
        name = name.lower()
    for part in (pool.encode(), by.encode(), name.encode()):
        digest.update(len(part).to_bytes(2) + part)
    return digest
