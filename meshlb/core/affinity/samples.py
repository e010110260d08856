"""Reduces a request and its response to the facts that show whether sessions stick.

A sample has only hashes of values and addresses, and no text that a client has chosen. It never
leaves the node. `rule_check` uses samples to warn of a sticky rule that does not work, as when a
`Secure` cookie is set over plain HTTP.
"""

import enum
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.protocols.http.forwarded import ClientFacts, parse_address
from meshlb.core.protocols.http.request import (
    SUFFIX_SEPARATOR,
    RequestHead,
    find_cookie,
    plain_name,
)
from meshlb.core.protocols.http.set_cookie import SetCookie
from meshlb.model import KeySource, StickyBy

SENT_COOKIES_MAX: Final = 64
GIVEN_COOKIES_MAX: Final = 4
COOKIE_NAME_BYTES_MAX: Final = 64
"""The size of a sample; further cookies are ignored, and longer names are cut."""

ID_BYTES_MIN: Final = 8
"""A cookie with a shorter value is taken for a setting, and not for the id of a session."""

ID_BYTES_MAX: Final = 100
"""A longer value is taken to be encrypted or signed, so that it may differ in each response."""

_REDIRECTS: Final = (302, 303, 307)
_REFUSALS: Final = (401, 403, 419)  # Laravel answers 419 to a form whose session is lost.
_names_session = re.compile(rb"(?i)sess|sid$").search
_names_form_token = re.compile(rb"(?i)[cx]srf|forgery|verification|nonce|correlation").search
_names_crawler = re.compile(rb"(?i)bot|crawl|spider|compatible;|http").search


class RuleFlaw(enum.StrEnum):
    """The reasons why the sticky rules of a pool do not work."""

    WRONG_NAME = "wrong_name"
    KEY_MISSING = "key_missing"
    KEY_CHANGES = "key_changes"
    EXPIRES_EARLY = "expires_early"
    SHARED_ADDRESS = "shared_address"
    NOT_RETURNED = "not_returned"
    CROSS_SITE = "cross_site"
    NEEDS_TLS = "needs_tls"
    NEEDS_SECURE = "needs_secure"
    WRONG_DOMAIN = "wrong_domain"
    WRONG_PATH = "wrong_path"
    UNKNOWN_SERVER = "unknown_server"


class SessionCookie(NamedTuple):
    """A cookie that a backend sets, and that may hold the id of a session."""

    name: str
    value: int
    is_likely: bool
    """Whether its name suggests a session; otherwise only `HttpOnly` does."""
    replaces: bool
    """Whether the request had another value."""
    is_sealed: bool
    """Whether it is too long for a plain id."""


class KeyCookie(NamedTuple):
    """A cookie that a response sets for a `cookie` or `app-cookie` rule."""

    name: str
    value: int
    attributes: int
    """A hash of Domain, Path, SameSite and Secure; 0 if this request cannot show a flaw in them."""
    flaw: RuleFlaw | None
    """The reason why a browser would not send it with the same request."""


class SessionSample(NamedTuple):
    """One exchange. Each integer is a hash, or 0 if there is nothing to hash."""

    at: float
    pool: str
    backend: str
    is_known: bool
    by: KeySource | None
    key: int
    """The hash of the key that the request brought; a newly minted key does not count."""
    address: int
    may_be_proxy: bool
    """Whether the address is in a private network, and no trusted proxy has stated it."""
    relayed_for: int
    """The hash of X-Forwarded-For or Forwarded, if an untrusted private proxy sent it."""
    is_browser: bool
    follows_page: bool
    is_cross_site: bool
    asks_for_login: bool
    sent: tuple[int, ...]
    given: tuple[SessionCookie, ...]
    key_cookie: KeyCookie | None
    stray_cookie: str = ""
    """The name of the old proxy's cookie, if its value stands for no backend."""


class SampledExchange(NamedTuple):
    """What a sample is made from; `cookies` are those of the response as the client gets it."""

    request: RequestHead
    host: bytes
    client: ClientFacts
    status: int
    cookies: Sequence[SetCookie]
    rules: Sequence[KeyRule]

    def sample(
        self,
        at: float,
        pool: str,
        backend: str,
        *,
        is_known: bool,
        by: KeySource | None,
        key: bytes,
    ) -> SessionSample:
        """Return the sample of an exchange that has been routed like this."""
        request = self.request
        agent = request.field(b"user-agent") or b""
        site = request.field(b"sec-fetch-site")
        pairs = b";".join(request.cookies).split(b";", SENT_COOKIES_MAX)
        sent = [*request.lb_cookies, *(pair.partition(b"=")[2].strip() for pair in pairs)]
        stated = request.field(b"x-forwarded-for") or request.field(b"forwarded") or b""
        address = parse_address(self.client.address)
        is_relayed = self.client.is_relayed
        is_private = address is None or not address.is_global
        hides_clients = by is KeySource.SOURCE_IP and address and is_private and not is_relayed
        # A form that succeeds is answered with a redirect too.
        is_sent_away = self.status in _REDIRECTS and request.method == b"GET"
        return SessionSample(
            at=at,
            pool=pool,
            backend=backend,
            is_known=is_known,
            by=by,
            key=crc32(key),
            address=crc32(self.client.address),
            may_be_proxy=is_private and not (stated and is_relayed),
            relayed_for=crc32(stated) if hides_clients else 0,
            is_browser=agent.startswith(b"Mozilla/") and not _names_crawler(agent),
            follows_page=site not in (None, b"none") or bool(request.field(b"referer")),
            is_cross_site=site == b"cross-site",
            asks_for_login=is_sent_away or self.status in _REFUSALS,
            sent=tuple(map(crc32, sent[:SENT_COOKIES_MAX])),
            given=tuple(self._session_cookies())[:GIVEN_COOKIES_MAX],
            key_cookie=min(self._key_cookies(), key=lambda it: bool(it.flaw), default=None),
        )

    def _session_cookies(self) -> Iterable[SessionCookie]:
        for cookie in self.cookies:
            name = cookie.name
            value = cookie.value
            if len(value) < ID_BYTES_MIN or _names_form_token(name) or self._is_own(name):
                continue
            names = (rule.token.lower() for rule in self.rules)
            is_likely = bool(_names_session(name)) or name.lower() in names
            if is_likely or cookie.is_http_only:
                replaces = find_cookie(self.request.cookies, name) not in (None, value)
                is_sealed = len(value) > ID_BYTES_MAX
                yield SessionCookie(_text(name), crc32(value), is_likely, replaces, is_sealed)

    def _is_own(self, name: bytes) -> bool:
        plain = plain_name(name).partition(SUFFIX_SEPARATOR)[0]
        return any(r.by is StickyBy.COOKIE and plain_name(r.token) == plain for r in self.rules)

    def _key_cookies(self) -> Iterable[KeyCookie]:
        for it in self.cookies:
            names = (rule.token for rule in self.rules if rule.by is StickyBy.APP_COOKIE)
            if it.value and (it.name in names or self._is_own(it.name)):
                attributes = b"%b;%b;%b;%d" % (it.domain, it.path, it.same_site, it.is_secure)
                if self._can_judge(it):
                    yield KeyCookie(
                        _text(it.name), crc32(it.value), crc32(attributes), self._flaw(it)
                    )
                else:
                    yield KeyCookie(_text(it.name), crc32(it.value), 0, None)

    def _can_judge(self, cookie: SetCookie) -> bool:
        """Return whether the request shows the URL with which users come to the site."""
        if self.request.forwarded and not self.client.is_relayed:
            return False
        if self._flaw(cookie) is RuleFlaw.NEEDS_TLS and self._may_have_used_tls():
            return False
        is_by_address = cookie.domain and parse_address(self.host.strip(b"[]")) is not None
        return self.status != 404 and not is_by_address  # Scanners do both.

    def _may_have_used_tls(self) -> bool:
        """Return whether a proxy in front may have terminated TLS without saying so."""
        field = self.request.field
        if field(b"sec-fetch-site"):  # Browsers send it only where they accept Secure cookies.
            return True
        scheme, _, page = (field(b"origin") or field(b"referer") or b"").partition(b"://")
        if (page + b"/").startswith((self.host + b"/", self.host + b":")):
            return scheme == b"https"
        if field(b"x-forwarded-proto") or b"proto=" in (field(b"forwarded") or b""):
            return False
        return self.client.is_relayed or bool(field(b"via") or field(b"x-real-ip"))

    def _flaw(self, cookie: SetCookie) -> RuleFlaw | None:
        if cookie.same_site == b"none" and not cookie.is_secure:
            return RuleFlaw.NEEDS_SECURE
        if cookie.domain and not (b"." + self.host).endswith(b"." + cookie.domain):
            return RuleFlaw.WRONG_DOMAIN
        path = self.request.target.partition(b"?")[0] + b"/"
        if not path.startswith(cookie.path.rstrip(b"/") + b"/"):
            return RuleFlaw.WRONG_PATH
        return RuleFlaw.NEEDS_TLS if cookie.is_secure and not self.client.secure else None


def _text(name: bytes) -> str:
    return name[:COOKIE_NAME_BYTES_MAX].decode("ascii", "replace")
