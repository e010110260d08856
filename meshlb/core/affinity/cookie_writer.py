"""Seals the load-balancer cookie for a decision, and writes the lines that set it.

`BackendChooser` decides when a client needs a cookie, and calls `mint` or `reseal`, which put its
value into the `Decision`. When the response arrives, `lines` returns the Set-Cookie fields.
The format and the attributes of the cookie are the subject of `cookie`.
"""

import struct
from collections.abc import Callable
from copy import copy
from typing import Final, Generic, TypeVar

from meshlb.core.affinity.cookie import CookieSealer, LbCookie, around_value, set_cookie_lines
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.old_proxy import OldCookie
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.upstream.balancing import Routable
from meshlb.model import SESSION_KEY_BYTES, PoolName

FRESH_S: Final = 30.0
"""The age below which `refreshed` does not seal a cookie again."""

_KEY_AND_NONCE: Final = struct.Struct(f"{SESSION_KEY_BYTES}s{CookieSealer.NONCE_BYTES}s")

B = TypeVar("B", bound=Routable)


class CookieWriter(Generic[B]):
    """Makes the load-balancer cookies of one pool."""

    def __init__(
        self,
        pool: PoolName,
        *,
        sealer: CookieSealer | None,
        draw: Callable[[int], bytes],
        meets_tls: bool,
        old_cookie: OldCookie | None,
        keyless_rule: KeyRule | None,
    ) -> None:
        """Create a writer; `BackendChooser` describes most arguments.

        Args:
            pool: the pool in whose name cookies are set.
            old_cookie: the old proxy's cookie, which may have to be set together with ours.
            keyless_rule: the `cookie` rule, if it makes the key of a request that has none.
        """
        self._pool = pool
        self._sealer = sealer
        self._draw = draw
        self._meets_tls = meets_tls
        self._old_cookie = old_cookie
        self._keyless_rule = keyless_rule
        self._around_first_cookie = [
            around_value(keyless_rule, pool, secure, False, meets_tls)
            for secure in (False, True)
            if keyless_rule is not None
        ]
        """The text around the value of a first cookie, indexed by whether the client uses TLS."""

    def mint(self, rule: KeyRule, backend: B, now: float) -> Decision[B]:
        """Begin a session at `backend`, with a new key that only its cookie knows of."""
        assert self._sealer is not None
        # Draw now: bytes drawn in advance would be reused after a VM snapshot is restored.
        key, nonce = _KEY_AND_NONCE.unpack(self._draw(_KEY_AND_NONCE.size))
        cookie = self._sealer.seal_first(key, backend.name, now, nonce)
        # This runs for each first visit, and keywords would cost time. The arguments after `key`
        # are `pin`, `proposal`, `minted`, `cookie` and `minted_at`.
        return Decision(backend, rule, key, None, None, True, cookie, now)

    def reseal(self, decision: Decision[B], now: float) -> None:
        """Give `decision` a cookie that names its pin, if it has one."""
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
            self._draw(CookieSealer.NONCE_BYTES),
        )

    def refreshed(self, decision: Decision[B], now: float) -> Decision[B]:
        """Return `decision` with a fresh cookie if the client's is older than `FRESH_S`.

        The client may be about to log in at another site. Chromium sends cookies without SameSite
        with a form from another site only for two minutes after they were set (RFC 6265bis
        5.6.7.2), and those of the application are being set now.
        """
        sent_cookie = decision.client_cookie
        rule = decision.rule
        if (
            sent_cookie is not None
            and rule is not None
            and rule.cookie.same_site is None
            and decision.cookie is None
            and now > sent_cookie.refreshed_at + FRESH_S
        ):
            decision = copy(decision)
            self.reseal(decision, now)
        return decision

    def lines(
        self,
        decision: Decision[B],
        request: RequestHead,
        *,
        secure: bool,
        beside_others: bool = False,
    ) -> bytes:
        """Return the lines that set the cookie of `decision`, which are often none.

        Args:
            request: the request whose response sets the cookie.
            beside_others: whether another pool may set a cookie with the same response.
        """
        sealer = self._sealer
        if decision.cookie is None or decision.rule is None or sealer is None:
            return b""
        if decision.rule is self._keyless_rule and not (beside_others or request.lb_cookies):
            return self.first_visit_lines(decision, secure)
        return self._old_cookie_line(decision) + set_cookie_lines(
            decision.rule,
            decision.cookie,
            pool=self._pool,
            secure=secure,
            is_taken=beside_others or _is_name_taken(decision.rule, decision, request, sealer),
            meets_tls=self._meets_tls,
        )

    def first_visit_lines(self, decision: Decision[B], secure: bool) -> bytes:
        """Return the same as `lines`, for a client that sent no load-balancer cookie."""
        assert decision.cookie is not None
        lines = decision.cookie.join(self._around_first_cookie[secure])
        return lines if self._old_cookie is None else self._old_cookie_line(decision) + lines

    def _old_cookie_line(self, decision: Decision[B]) -> bytes:
        if self._old_cookie is None or decision.backend is None:
            return b""
        pin = decision.pin  # The pin comes first, since the backend may be only a stand-in.
        return self._old_cookie.line_for(decision.backend.name if pin is None else pin.backend)


def _is_name_taken(
    rule: KeyRule, decision: Decision[B], request: RequestHead, sealer: CookieSealer
) -> bool:
    """Return whether a cookie with the rule's plain name might overwrite somebody else's."""
    if not request.lb_cookies:
        return False
    if not rule.cookie.shares_name:
        return sealer.is_of_another_pool(request.lb_cookies[0])
    if (value := find_cookie(request.cookies, rule.token)) is None:
        return decision.client_cookie is not None
    if (sent := sealer.open(value)) is None or sent.is_of_related_pool:
        return True
    # A cookie is often renewed at a login, when the application may be setting this name.
    pin = decision.pin
    return sent.key == decision.key and pin is not None and sent.backend == pin.backend
