"""Reduces a request and its response to the facts that show whether sessions stick.

The module `rule_check` uses such samples to warn of a sticky rule that does not work, as when a
`Secure` cookie is set over plain HTTP. A sample has only hashes of values and addresses, and no
text that a client has chosen. It never leaves the node.
"""

import enum
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.protocols.http.forwarded import ClientFacts, parse_address
from meshlb.core.protocols.http.request import (
    SUFFIX_SEPARATOR,
    RequestHead,
    find_cookie,
    without_secure_prefix,
)
from meshlb.core.protocols.http.set_cookie import SetCookie
from meshlb.model import KeySource, StickyBy

REQUEST_COOKIES_MAX: Final = 64
RESPONSE_COOKIES_MAX: Final = 4
COOKIE_NAME_BYTES_MAX: Final = 64
"""The limits on the size of a sample; further cookies are ignored, and longer names are cut."""

ID_BYTES_MIN: Final = 8
"""A cookie with a shorter value is taken for a setting, and not for the id of a session."""

ID_BYTES_MAX: Final = 100
"""A longer value is taken to be encrypted or signed, so that it may differ in each response."""

_REDIRECTS: Final = (302, 303, 307)
_REFUSALS: Final = (401, 403, 419)  # Laravel answers 419 to a form whose session is lost.
_looks_like_session = re.compile(rb"(?i)sess|sid$").search
_looks_like_form_token = re.compile(rb"(?i)[cx]srf|forgery|verification|nonce|correlation").search
_looks_like_crawler = re.compile(rb"(?i)bot|crawl|spider|compatible;|http").search


class RuleFlaw(enum.StrEnum):
    """The reasons why the sticky rules of a pool do not work."""

    WRONG_NAME = "wrong_name"
    """The application sets another session cookie than the `app-cookie` rules name."""
    TAKEN_NAME = "taken_name"
    """A `cookie` rule has the name of an application's cookie, which backends thus never get."""
    KEY_MISSING = "key_missing"
    KEY_CHANGES = "key_changes"
    EXPIRES_EARLY = "expires_early"
    """A stick-table entry has expired while the application's session went on."""
    SHARED_ADDRESS = "shared_address"
    """An untrusted proxy hides many clients behind its address."""
    NOT_RETURNED = "not_returned"
    CROSS_SITE = "cross_site"
    NEEDS_TLS = "needs_tls"
    """A `Secure` cookie is set over plain HTTP."""
    NEEDS_SECURE = "needs_secure"
    """A cookie has `SameSite=None` without `Secure`."""
    WRONG_DOMAIN = "wrong_domain"
    WRONG_PATH = "wrong_path"
    UNKNOWN_SERVER = "unknown_server"
    """The cookie of the proxy that meshlb replaces names no backend."""


class SessionCookie(NamedTuple):
    """A cookie that a backend sets, and that may hold the id of an application's session."""

    name: str
    value: int
    """The hash of the value."""
    is_likely: bool
    """Whether its name suggests a session; otherwise only `HttpOnly` does."""
    replaces: bool
    """Whether the request had another value for this cookie."""
    is_sealed: bool
    """Whether it is too long for a plain id, and so is taken to be encrypted or signed."""


class KeyCookie(NamedTuple):
    """A cookie that a response sets for a `cookie` or `app-cookie` rule."""

    name: str
    value: int
    """The hash of the value."""
    attributes: int
    """A hash of Domain, Path, SameSite and Secure; 0 if this request cannot show a flaw in them."""
    flaw: RuleFlaw | None
    """The reason why a browser would not send it back with the same request; None if it would, or
    if this request cannot show that.
    """


class SessionSample(NamedTuple):
    """One request and its response. Each integer is a hash, or 0 if there is nothing to hash."""

    at: float
    pool: str
    backend: str
    is_known: bool
    """Whether the request belonged to a session that already had a backend."""
    by: KeySource | None
    """The source of the session key; None if no rule applied."""
    key: int
    """The hash of the key that the request brought; the key of a new cookie does not count."""
    address: int
    may_be_proxy: bool
    """Whether the address is in a private network, and no trusted proxy has stated it."""
    relayed_for: int
    """The hash of X-Forwarded-For or Forwarded, if an untrusted private proxy sent it."""
    is_browser: bool
    follows_page: bool
    """Whether the request comes from a page, by its Sec-Fetch-Site or Referer."""
    is_cross_site: bool
    asks_for_login: bool
    """Whether the response redirects a GET or refuses the request, as it may for a lost session."""
    sent: tuple[int, ...]
    """The hashes of the values of the request's cookies."""
    given: tuple[SessionCookie, ...]
    """The cookies in the response that may hold an application's session."""
    key_cookie: KeyCookie | None
    """The cookie that the response sets for a sticky rule; of several, preferably one without a
    flaw.
    """
    stray_cookie: str = ""
    """The name of the cookie of the proxy that meshlb replaces, if its value names no backend."""
    taken_cookie: str = ""
    """The name of the load-balancer cookie, if the backend has set its own under that name."""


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
        """Return the sample of this exchange; the arguments say how it has been routed."""
        request = self.request
        user_agent = request.field(b"user-agent") or b""
        fetch_site = request.field(b"sec-fetch-site")
        cookie_pairs = b";".join(request.cookies).split(b";", REQUEST_COOKIES_MAX)
        sent_values = [
            *request.lb_cookies,
            *(pair.partition(b"=")[2].strip() for pair in cookie_pairs),
        ]

        forwarded_for = request.field(b"x-forwarded-for") or request.field(b"forwarded") or b""
        address = parse_address(self.client.address)
        is_via_trusted_proxy = self.client.is_via_trusted_proxy
        is_private = address is None or not address.is_global
        # If this address is an untrusted proxy, `source-ip` gives all its clients one key.
        hides_clients = (
            by is KeySource.SOURCE_IP and address and is_private and not is_via_trusted_proxy
        )

        # Only a redirected GET hints at a login: a form that succeeds is redirected too.
        is_redirected_get = self.status in _REDIRECTS and request.method == b"GET"
        return SessionSample(
            at=at,
            pool=pool,
            backend=backend,
            is_known=is_known,
            by=by,
            key=crc32(key),
            address=crc32(self.client.address),
            may_be_proxy=is_private and not (forwarded_for and is_via_trusted_proxy),
            relayed_for=crc32(forwarded_for) if hides_clients else 0,
            is_browser=user_agent.startswith(b"Mozilla/") and not _looks_like_crawler(user_agent),
            follows_page=fetch_site not in (None, b"none") or bool(request.field(b"referer")),
            is_cross_site=fetch_site == b"cross-site",
            asks_for_login=is_redirected_get or self.status in _REFUSALS,
            sent=tuple(map(crc32, sent_values[:REQUEST_COOKIES_MAX])),
            given=tuple(self._session_cookies())[:RESPONSE_COOKIES_MAX],
            key_cookie=min(self._key_cookies(), key=lambda cookie: bool(cookie.flaw), default=None),
        )

    def _session_cookies(self) -> Iterable[SessionCookie]:
        """Yield the response's cookies that may hold an application's session."""
        for cookie in self.cookies:
            name = cookie.name
            value = cookie.value
            if (
                len(value) < ID_BYTES_MIN
                or _looks_like_form_token(name)
                or self._is_lb_cookie(name)
            ):
                continue
            rule_names = (rule.token.lower() for rule in self.rules)
            is_likely = bool(_looks_like_session(name)) or name.lower() in rule_names
            if is_likely or cookie.is_http_only:
                replaces = find_cookie(self.request.cookies, name) not in (None, value)
                is_sealed = len(value) > ID_BYTES_MAX
                yield SessionCookie(
                    _printable_name(name), crc32(value), is_likely, replaces, is_sealed
                )

    def _is_lb_cookie(self, name: bytes) -> bool:
        """Return whether `name` is that of the load-balancer cookie, with any prefix or suffix."""
        plain = without_secure_prefix(name).partition(SUFFIX_SEPARATOR)[0]
        return any(
            r.by is StickyBy.COOKIE and without_secure_prefix(r.token) == plain for r in self.rules
        )

    def _key_cookies(self) -> Iterable[KeyCookie]:
        """Yield the response's cookies that carry the key of a sticky rule."""
        for cookie in self.cookies:
            rule_names = (rule.token for rule in self.rules if rule.by is StickyBy.APP_COOKIE)
            if cookie.value and (cookie.name in rule_names or self._is_lb_cookie(cookie.name)):
                attributes = b"%b;%b;%b;%d" % (
                    cookie.domain,
                    cookie.path,
                    cookie.same_site,
                    cookie.is_secure,
                )
                if self._can_judge(cookie):
                    yield KeyCookie(
                        _printable_name(cookie.name),
                        crc32(cookie.value),
                        crc32(attributes),
                        self._find_flaw(cookie),
                    )
                else:
                    yield KeyCookie(_printable_name(cookie.name), crc32(cookie.value), 0, None)

    def _can_judge(self, cookie: SetCookie) -> bool:
        """Return whether this request can reveal a flaw in the attributes of `cookie`.

        It can if it shows the URL with which users come to the site.
        """
        if self.request.forwarding_headers and not self.client.is_via_trusted_proxy:
            return False  # An untrusted proxy is in front, so users may see another URL.
        if self._find_flaw(cookie) is RuleFlaw.NEEDS_TLS and self._may_have_used_tls():
            return False
        is_by_address = cookie.domain and parse_address(self.host.strip(b"[]")) is not None
        # Scanners ask for missing pages, and come by IP address instead of the site's name.
        return self.status != 404 and not is_by_address

    def _may_have_used_tls(self) -> bool:
        """Return whether a proxy in front may have terminated TLS without saying so."""
        field = self.request.field
        if field(b"sec-fetch-site"):  # Browsers send it only where they accept Secure cookies.
            return True

        # A page of the same host shows the scheme that the browser uses.
        scheme, _, page = (field(b"origin") or field(b"referer") or b"").partition(b"://")
        if (page + b"/").startswith((self.host + b"/", self.host + b":")):
            return scheme == b"https"
        if field(b"x-forwarded-proto") or b"proto=" in (field(b"forwarded") or b""):
            return False  # The proxy does state the scheme.
        return self.client.is_via_trusted_proxy or bool(field(b"via"))

    def _find_flaw(self, cookie: SetCookie) -> RuleFlaw | None:
        """Return why a browser would not send `cookie` back with this request; None if it would."""
        if cookie.same_site == b"none" and not cookie.is_secure:
            return RuleFlaw.NEEDS_SECURE
        if cookie.domain and not (b"." + self.host).endswith(b"." + cookie.domain):
            return RuleFlaw.WRONG_DOMAIN
        path = self.request.target.partition(b"?")[0] + b"/"
        if not path.startswith(cookie.path.rstrip(b"/") + b"/"):
            return RuleFlaw.WRONG_PATH
        return RuleFlaw.NEEDS_TLS if cookie.is_secure and not self.client.secure else None


def _printable_name(name: bytes) -> str:
    return name[:COOKIE_NAME_BYTES_MAX].decode("ascii", "replace")
