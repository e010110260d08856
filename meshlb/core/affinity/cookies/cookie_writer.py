"""Encrypts the load-balancer cookie for a routing decision, and writes the lines that set it.

`BackendChooser` decides when a client needs a cookie. It calls `mint` for a new session, or
`reseal` for an existing one, which put the cookie's value into the `Decision`. When the response
arrives, `lines` returns the Set-Cookie fields. The module `cookie` describes the cookie's format,
names and attributes.
"""

import struct
from collections.abc import Callable
from copy import copy
from typing import Final

from meshlb.core.affinity.cookies.cookie import (
    CookieSealer,
    LbCookie,
    set_cookie_lines,
    set_cookie_template,
)
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.migration.old_proxy import OldCookie
from meshlb.core.affinity.sessions import COOKIES_TRIED_MAX
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.protocols.http.set_cookie import SetCookie
from meshlb.core.upstream.balancing import Routable
from meshlb.model import SESSION_KEY_BYTES, PoolName, StickyBy

COOKIE_FRESH_S: Final = 30.0
"""The age below which `refresh_for_login` does not seal a cookie again."""

_KEY_AND_NONCE: Final = struct.Struct(f"{SESSION_KEY_BYTES}s{CookieSealer.NONCE_BYTES}s")


class CookieWriter[B: Routable]:
    """Makes the load-balancer cookies of one pool."""

    def __init__(
        self,
        pool: PoolName,
        *,
        sealer: CookieSealer | None,
        random_bytes: Callable[[int], bytes],
        clients_may_use_tls: bool,
        old_cookie: OldCookie | None,
        keyless_rule: KeyRule | None,
    ) -> None:
        """Create a writer.

        Args:
            pool: the pool in whose name cookies are set.
            sealer: encrypts the cookies; None if the pool has no `cookie` rule.
            random_bytes: returns the given number of random bytes.
            clients_may_use_tls: whether clients may use TLS, even if only to another pool of the
                host.
            old_cookie: the cookie of the proxy that meshlb replaces, which may have to be set
                together with ours.
            keyless_rule: the `cookie` rule, if it makes the key of a request that has none.
        """
        self._pool = pool
        self._sealer = sealer
        self._random_bytes = random_bytes
        self._clients_may_use_tls = clients_may_use_tls
        self._old_cookie = old_cookie
        self._keyless_rule = keyless_rule
        self._first_cookie_templates = [
            # The False says that no other pool has taken the cookie's name.
            set_cookie_template(keyless_rule, pool, secure, False, clients_may_use_tls)
            for secure in (False, True)
            if keyless_rule is not None
        ]
        """The pieces of the Set-Cookie lines around the value of a client's first cookie, indexed
        by whether the client uses TLS.
        """

    def mint(self, rule: KeyRule, backend: B, now: float) -> Decision[B]:
        """Begin a session at `backend`, with a new random key that is stored only in its cookie."""
        assert self._sealer is not None
        # Get the random bytes only now: a stock of them would be reused after a VM snapshot is
        # restored.
        key, nonce = _KEY_AND_NONCE.unpack(self._random_bytes(_KEY_AND_NONCE.size))
        cookie = self._sealer.seal_new_session(key, backend.name, now, nonce)
        # This runs for each first visit, and keywords would cost time. The arguments after `key`
        # are `pin`, `proposal`, `minted`, `cookie` and `minted_at`.
        return Decision(backend, rule, key, None, None, True, cookie, now)

    def reseal(self, decision: Decision[B], now: float) -> None:
        """Give `decision` a new cookie that describes its pin, if any."""
        if self._sealer is None or decision.pin is None or decision.key is None:
            return
        sent_cookie = decision.client_cookie
        decision.cookie = self._sealer.seal(
            LbCookie(
                key=decision.key,
                backend=decision.pin.backend,
                epoch=decision.pin.epoch,
                made_at=now if sent_cookie is None else sent_cookie.made_at,
                refreshed_at=now,
            ),
            self._random_bytes(CookieSealer.NONCE_BYTES),
        )

    def refresh_for_login(self, decision: Decision[B], now: float) -> Decision[B]:
        """Return `decision` with a fresh cookie if the client's is older than `COOKIE_FRESH_S`.

        The client may be about to log in at another site, which will send it back with a form.
        Chromium sends cookies without SameSite with such a form only for two minutes after they
        were set (RFC 6265bis 5.6.7.2). The application's cookies are being set now, so ours has to
        be as new.
        """
        sent_cookie = decision.client_cookie
        rule = decision.rule
        if (
            sent_cookie is not None
            and rule is not None
            and rule.cookie.same_site is None
            and decision.cookie is None
            and now > sent_cookie.refreshed_at + COOKIE_FRESH_S
        ):
            decision = copy(decision)  # The original may be cached for other requests.
            self.reseal(decision, now)
        return decision

    def lines(
        self,
        decision: Decision[B],
        request: RequestHead,
        *,
        secure: bool,
        with_other_pools: bool = False,
    ) -> bytes:
        """Return the Set-Cookie lines for `decision`; they are empty if it has no cookie to set.

        Args:
            request: the request whose response sets the cookie.
            secure: whether the client connected by TLS.
            with_other_pools: whether another pool may set a cookie with the same response.
        """
        sealer = self._sealer
        if decision.cookie is None or decision.rule is None or sealer is None:
            return b""
        # A client without any load-balancer cookie has none that ours could overwrite.
        if decision.rule is self._keyless_rule and not (with_other_pools or request.lb_cookies):
            return self.first_visit_lines(decision, secure)
        return self._old_cookie_line(decision) + set_cookie_lines(
            decision.rule,
            decision.cookie,
            pool=self._pool,
            secure=secure,
            is_name_taken=with_other_pools
            or _is_name_taken(decision.rule, decision, request, sealer),
            clients_may_use_tls=self._clients_may_use_tls,
        )

    def first_visit_lines(self, decision: Decision[B], secure: bool) -> bytes:
        """Return the same as `lines`, for a client that sent no load-balancer cookie."""
        assert decision.cookie is not None
        lines = decision.cookie.join(self._first_cookie_templates[secure])
        return lines if self._old_cookie is None else self._old_cookie_line(decision) + lines

    def is_overwritten_by(self, rule: KeyRule, cookie: SetCookie) -> bool:
        """Return whether a response's `cookie` is an application's, under the name of `rule`."""
        sealer = self._sealer
        # With `shares_name`, backends get their own cookie of that name, so it does no harm.
        if sealer is None or rule.by is not StickyBy.COOKIE or rule.cookie.shares_name:
            return False
        if cookie.name != rule.token or not cookie.value:
            return False
        return sealer.open(cookie.value) is None and not sealer.is_of_another_pool(cookie.value)

    def _old_cookie_line(self, decision: Decision[B]) -> bytes:
        """Return the Set-Cookie line for the old proxy's cookie; empty if this node sets none."""
        if self._old_cookie is None or decision.backend is None:
            return b""
        pin = decision.pin  # Prefer the pinned backend, as the chosen one may be only a stand-in.
        return self._old_cookie.line_for(decision.backend.name if pin is None else pin.backend)


def may_have_withheld_cookie[B: Routable](decision: Decision[B], request: RequestHead) -> bool:
    """Return whether a browser may have our cookie, although `request` came without it.

    Browsers leave the cookie out when a page of another site posts a form, as a bank or a SAML
    login does. They still store the cookies of the response, so a new one would replace it. They
    store none from a script's request that they sent without cookies, so only forms matter.
    """
    if request.method != b"POST" or decision.client_cookie is not None:
        return False
    if decision.rule is None or decision.rule.cookie.same_site == "none":
        return False
    if (site := request.field(b"sec-fetch-site")) is not None:
        return site == b"cross-site" and request.field(b"sec-fetch-mode") == b"navigate"
    # Without TLS, browsers send no Sec-Fetch fields. Only a navigation has this field.
    if request.field(b"upgrade-insecure-requests") is None:
        return False
    origin = request.field(b"origin")
    return origin is not None and origin.partition(b"://")[2] != request.host


def _is_name_taken[B: Routable](
    rule: KeyRule, decision: Decision[B], request: RequestHead, sealer: CookieSealer
) -> bool:
    """Return whether a cookie with the rule's name, without a suffix, might overwrite another."""
    if not request.lb_cookies:
        return False
    if not rule.cookie.shares_name:
        # Skip values that this cluster has not sealed, such as a stale cookie of another name.
        for lb_value in request.lb_cookies[:COOKIES_TRIED_MAX]:
            if sealer.is_of_another_pool(lb_value):
                return True
            if sealer.open(lb_value) is not None:
                break
        return False

    # Applications and other pools may use the name too, so see what the client has under it.
    if (value := find_cookie(request.cookies, rule.token)) is None:
        return decision.client_cookie is not None  # The session uses only the name with a suffix.
    if (sent_cookie := sealer.open(value)) is None or sent_cookie.is_of_related_pool:
        return True
    # The name has our cookie. Leave it alone if the cookie is merely renewed: that often happens
    # at a login, when the application may be setting this name.
    pin = decision.pin
    return (
        sent_cookie.key == decision.key and pin is not None and sent_cookie.backend == pin.backend
    )
