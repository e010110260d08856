"""Session keys: how a sticky rule of the configuration finds the key of a request.

For example, a `query` rule named `sid` finds the raw value `abc` in `/cart?sid=abc`. The raw value
never leaves the node: only its hash (`hash_key`) is stored and sent, in the pin. Values are also
read from the response that issues them.

The elements of a SOAP Header have been read before (see `core.protocols.http.soap`) and are only
looked up here. The load-balancer cookie carries a key of its own and is read in the module
`cookie`, but it has a `KeyRule` as well. `key_kinds` describes each kind of rule.

Spec: protocol/spec/pins.md.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import field
from functools import lru_cache
from typing import Final

from meshlb.core.affinity.keys.key_form import KeyForm, NameForm
from meshlb.core.affinity.keys.key_kinds import KINDS, KeyCarrier, KeyKind
from meshlb.core.pins.pin import touch_gain_s, touch_interval_s
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.set_cookie import (
    SetCookie,
    kept_cookies,
    parse_cookie_date,
    read_set_cookie,
)
from meshlb.model import SESSION_KEY_BYTES, KeySource, PoolName, SessionKey, StickyBy
from meshlb.records import dataclass

HASH_PURPOSE = b"meshlb-key"
"""Separates this use of the cluster's secret from all others (BLAKE2b's `person`)."""

HASH_PREFIXES_MAX = 256
"""The size of the LRU cache of hash states that have been fed a rule, but no value yet."""

COOKIE_REFRESH_FRACTION: Final = 0.25
"""The fraction of its ttl after which a load-balancer cookie is set again, to record its use."""

NO_IDS: Final[Mapping[str, bytes]] = {}
"""The session ids, by name, of a message that has none in its body or `Location`."""

_set_cookie_fields = re.compile(rb"(?:^|\n)(?i:set-cookie):([^\r\n]*+)").findall
_date_field = re.compile(rb"(?:^|\n)(?i:date):([^\r\n]*+)").search


@dataclass(frozen=True, slots=True)
class CookieOptions:
    """The attributes of a load-balancer cookie, and how its rule treats it."""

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
    """Whether a client without a load-balancer cookie gets one; if not, cookies are only followed.
    """
    is_in_header: bool = False
    """Whether the value travels in a header field with the rule's name, instead of a cookie."""
    outlives_pin: bool = False
    """Whether a load-balancer cookie restores its pin however long its session has been idle."""
    readers_ttl_s: float = 0.0
    """The longest ttl of the rules that may read a persistent cookie. Each renews the cookie only
    after a part of its own ttl, so the client has to keep it for that long.
    """


_DEFAULT_COOKIE: Final = CookieOptions()


@dataclass(frozen=True, slots=True)
class KeyRule:
    """One way to recognise a client; a `sticky` table of the configuration."""

    by: StickyBy
    name: str
    """The name of the cookie, header, parameter or SOAP Header element; empty if it has none."""
    ttl_s: float
    """The idle lifetime of a pin."""
    max_age_s: float | None = None
    """The maximum age of a pin, however much it is used; None for no limit."""
    cookie: CookieOptions = _DEFAULT_COOKIE
    related_pools: tuple[tuple[PoolName, str], ...] = ()
    """The pools that have the same backends and share sessions, each with the `name` of its rule. A
    client without a session in this pool follows the one that it has there. New keys are balanced
    as in the first of these pools.
    """
    old_key_length: int | None = None
    """The length to which the stick table of the proxy that meshlb replaces has truncated these
    keys; None if it has not.
    """
    is_shared: bool = False
    """Whether many clients have the same key (a room), and must all be at the backend of its pin.
    """
    fails_over: bool = True
    """Whether a pin moves when its backend fails; if not, see `lockout`."""
    regex: str | None = None
    """The expression that finds the key within the text that the rule reads."""
    ignores_case: bool = False
    """Whether keys that differ only in letter case are the same."""
    learn: str = ""
    """The dotted path of the id in a response's JSON. If it is set, only ids that a backend has
    issued count as keys.
    """
    prefixes: tuple[int, int] | None = None
    """How many leading bits of an IPv4 and of an IPv6 address are the key; None for all bits."""
    jwt_claim: str = ""
    """The claim that is the key, if the text that the rule reads is a JSON Web Token."""
    form: KeyForm = field(init=False, repr=False, compare=False)
    """The steps that turn the text which the rule has found into its key."""
    shared_rules_before: int = 0
    """How many rules with shared keys come before this one, and so may match requests first."""
    merged_form: NameForm | None = None
    """The form in which all shared rules of the pool hash their keys, so that a room has one key;
    None if this rule hashes in its own form. See `room_names`.
    """
    token: bytes = field(init=False, repr=False, compare=False)
    """`name` as the bytes to look for, in lower case for a header."""
    quiet_s: float = field(init=False, repr=False, compare=False)
    """The remaining lifetime above which a use of a pin need not postpone its expiry."""
    grace_s: float = field(init=False, repr=False, compare=False)
    """For how long a claim still renews a pin that has expired."""
    label: str = field(init=False, repr=False, compare=False)
    """The options that determine the key, as text. Connections find their rule by it, also after a
    hot upgrade. So a release that changed its format would make all clients of rooms reconnect.
    """
    reseal_s: float = field(init=False, repr=False, compare=False)
    """The age at which a load-balancer cookie is encrypted and set again, with a new date."""
    is_by_host: bool = field(init=False, repr=False, compare=False)
    """Whether the rule reads the Host field, and takes the host of an absolute-form target for it.
    A rule that uses the field verbatim does not, so that its existing pins stay valid.
    """
    kind: KeyKind = field(init=False, repr=False, compare=False)
    """How keys are found and treated, which is the same for all rules with this `by`."""
    pattern: re.Pattern[bytes] = field(init=False, repr=False, compare=False)
    """The compiled `KeyKind.target_regex` for this name."""

    def __post_init__(self) -> None:
        assert isinstance(self.by, StickyBy)
        kind = KINDS[self.by]

        # A learned id is issued in plain text, but clients percent-encode it in a URL.
        is_escaped_by_clients = self.learn and kind.carrier is KeyCarrier.TARGET
        decode = kind.decode if self.is_shared or is_escaped_by_clients else None
        form = KeyForm(decode, self.regex, ignores_case=self.ignores_case, jwt_claim=self.jwt_claim)
        object.__setattr__(self, "form", form)
        reads_host = (self.by, self.name.lower()) == (StickyBy.HEADER, "host")
        object.__setattr__(self, "is_by_host", reads_host and not form.is_verbatim)

        is_case_sensitive = kind.is_case_sensitive and not self.cookie.is_in_header
        token = (self.name if is_case_sensitive else self.name.lower()).encode()
        object.__setattr__(self, "token", token)
        object.__setattr__(self, "quiet_s", self.ttl_s - touch_gain_s(self.ttl_s))
        object.__setattr__(self, "grace_s", touch_interval_s(self.ttl_s))

        label = f"{kind.recorded_as} {token.decode()} {self.is_shared:d}{self.ignores_case:d}"
        label += "" if self.prefixes is None else f"{self.prefixes}"
        label += f"<{self.jwt_claim}>" if self.jwt_claim else ""
        label += "" if self.merged_form is None else "[{} {} {:d}{:d}]".format(*self.merged_form)
        object.__setattr__(self, "label", f"{label}{self.shared_rules_before} {self.regex or ''}")

        object.__setattr__(self, "reseal_s", self.ttl_s * COOKIE_REFRESH_FRACTION)
        object.__setattr__(self, "kind", kind)
        pattern = re.compile(kind.target_regex.replace(b"%b", re.escape(token)))
        object.__setattr__(self, "pattern", pattern)

    @property
    def identifies_client(self) -> bool:
        """Whether a key stands for one client, and not for a room, a job or a page."""
        return not (self.is_shared or self.learn or self.kind.identifies_resource)

    @property
    def is_own_to_client(self) -> bool:
        """Whether a key identifies a client, and other clients cannot simply claim to have it.

        A token's signature is not checked, and its claims, such as a user's id, are no secret.
        """
        return self.identifies_client and not self.jwt_claim

    @property
    def key_description(self) -> str:
        """What the rule uses as the session key, in words; such as the name of a cookie."""
        return self.kind.described_as or self.name

    @property
    def names_rooms(self) -> bool:
        """Whether a key is shared, and is a room's name instead of an address or a certificate."""
        return self.is_shared and self.kind.is_text


def extract_key(rule: KeyRule, request: RequestHead | None, client: bytes) -> bytes | None:
    """Return the raw session key that `rule` finds, in the form in which it is hashed.

    Args:
        request: the head; None for a plain TCP connection, which has only its `client`.
        client: the client's IP address, as text; a `TlsClient` also carries its certificate, and a
            `KeyedClient` the key from its first bytes.

    Returns:
        The value; None if it is missing or empty.
    """
    kind = rule.kind
    if kind.find_in_client is not None:
        return kind.find_in_client(rule, client) or None
    if request is None or not (text := kind.find(rule, request)):
        return None
    return text if rule.form.is_verbatim else rule.form.key_in(text) or None


def key_in_target(rule: KeyRule, target: bytes) -> bytes:
    """Return the raw key that `rule` finds in a request's `target`; empty if it finds none."""
    found = rule.pattern.match(target)
    return rule.form.key_in(found[1]) if found else b""


def all_cookies_set(lines: bytes) -> list[SetCookie]:
    """Return each cookie that a response's `lines` set, also one that a later line replaces."""
    cookies = (read_set_cookie(field, now=None) for field in _set_cookie_fields(lines))
    return [cookie for cookie in cookies if cookie is not None and not cookie.is_deletion]


def issued_cookies(lines: bytes, now: float) -> list[SetCookie]:
    """Return the cookies that a response leaves in a browser.

    Args:
        lines: the field lines of the response, each with its CRLF.
        now: the time in Unix seconds, used if the response has no Date field.
    """
    if b"\nset-cookie:" not in b"\n" + lines.lower():
        return []  # By far the most frequent case; the regex would take ten times as long.
    fields = _set_cookie_fields(lines)
    # Date is needed only to judge an Expires attribute, and takes longer to parse than a cookie.
    date = _date_field(lines) if b"expires" in b"".join(fields).lower() else None
    response_time = parse_cookie_date(date[1]) if date is not None else None
    return kept_cookies(fields, now=now if response_time is None else response_time)


def extract_issued(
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
    find_issued = rule.kind.find_issued
    values = [] if find_issued is None else find_issued(rule, cookies, new_ids)
    return [value for value in dict.fromkeys(values) if value]


def hash_key(secret: bytes, pool: PoolName, by: KeySource, name: str, value: bytes) -> SessionKey:
    """Return the session key of a raw value: a keyed BLAKE2b hash that nobody can reverse or guess.

    Pool, source and name are hashed as well, so a value has different keys if any of them differs.
    To share keys, pools or rules pass the same ones; see `KeyHasher.hash` and `room_names`.

    Args:
        secret: at most 64 bytes; the same on all nodes.
        pool: the pool of the request.
        by: the source of the value.
        name: the name of the cookie, header or parameter that holds the value.
    """
    digest = _hash_prefix(secret, pool, by, name).copy()
    digest.update(value)
    return SessionKey(digest.digest())


def hash_target(target: bytes, part: str) -> bytes:
    """Return the balancer's key for a pool with `hash_by`: a hash of that `part` of the target.

    It is never stored or sent, so it needs no secret.
    """
    value = target.partition(b"?")[0] if part == "path" else target
    return hashlib.blake2b(value, digest_size=SESSION_KEY_BYTES).digest()


@lru_cache(HASH_PREFIXES_MAX)
def _hash_prefix(secret: bytes, pool: PoolName, by: KeySource, name: str) -> hashlib.blake2b:
    """Return the hash state before the value is added; a copy costs a third of a new hash."""
    digest = hashlib.blake2b(digest_size=SESSION_KEY_BYTES, key=secret, person=HASH_PURPOSE)
    if not KINDS[by].is_case_sensitive:
        name = name.lower()
    for part in (pool.encode(), by.encode(), name.encode()):
        digest.update(len(part).to_bytes(2) + part)
    return digest
