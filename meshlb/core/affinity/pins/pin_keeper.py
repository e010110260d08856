"""Stores the pins that need no agreement, and keeps pins from expiring while they are in use.

A key that this node has minted (generated) for a load-balancer cookie normally gets its pin only
when the cookie comes back (decision 52 in docs/adr); `restore_from_cookie` does that.
`store_minted` stores the pin earlier, for a session that cannot rely on its cookie.

Spec: protocol/spec/pins.md.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from meshlb.core.affinity.cookies.cookie import LbCookie
from meshlb.core.affinity.decision import Decision, propose_pin
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.address_pins import renew_address
from meshlb.core.affinity.pins.lockout import locks_out
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.sessions import FoundSession, has_expired
from meshlb.core.pins.pin import Pin, endpoint_key, touch_gain_s
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName, PoolName, SessionKey

WITHOUT_PIN_S_MAX: Final = 5.0
"""How long a session's first request may run before `renew` stores its pin. Most requests end
earlier, and store no pin even if a timer calls `renew` while they run."""

RESTORED_TTL_S_MIN: Final = 1.0
"""The shortest lifetime of a restored pin, which has to be live for the request at hand."""


class PinKeeper[B: Routable]:
    """Creates the pins of one pool in the stick table, and postpones their expiry."""

    def __init__(
        self, pool: PoolName, table: StickTable, backends: Mapping[BackendName, B]
    ) -> None:
        self._pool = pool
        self._backends = backends
        self._table = table
        self._ttl_s_by_label: dict[str, float] = {}

    def use_rules(self, rules: Iterable[KeyRule]) -> None:
        """Note the lifetimes of the pool's rules; of two with one label, the later one applies."""
        self._ttl_s_by_label = {rule.label: rule.ttl_s for rule in rules}

    def ttl_in_force_s(self, rule_label: str, ttl_s: float) -> float:
        """Return the ttl for a connection that has begun with `ttl_s`, perhaps before a reload.

        Only a longer ttl applies to it, since its renewals are too far apart for a shorter one.
        """
        return max(ttl_s, self._ttl_s_by_label.get(rule_label, ttl_s))

    def store_minted(self, decision: Decision[B]) -> None:
        """Store the pin of a newly minted key now, unless the key already has one.

        Nothing is stored in strict mode, where the cluster has to agree on each new pin.
        """
        rule = decision.rule
        key = decision.key
        backend = decision.backend
        if decision.pin is not None or decision.cookie is None or self._table.is_strict:
            return
        if rule is not None and key is not None and backend is not None:
            decision.pin = self._table.create_unclaimed(
                propose_pin(self._pool, rule, key, backend.name)
            )

    def restore_from_cookie(self, rule: KeyRule, cookie: LbCookie, now: float) -> Pin | None:
        """Store and return the pin that `cookie` describes; None if it has expired or was unpinned.

        The pin is stored even if its backend cannot be used. It then moves like any other pin, and
        gets a higher epoch (version number). So it cannot conflict with the pin that a node which
        still reaches the backend restores from the same cookie.
        """
        if has_expired(rule, cookie, now):
            return None
        proposal = propose_pin(self._pool, rule, cookie.key, cookie.backend)
        if not rule.fails_over and locks_out(rule, self._backends, cookie.backend):
            # An attempt of a locked-out client is not a use, so the pin ends with the cookie.
            cookie_left_s = cookie.refreshed_at + rule.ttl_s + rule.reseal_s - now
            proposal = replace(proposal, ttl_s=max(cookie_left_s, RESTORED_TTL_S_MIN))
        pin = self._table.create_unclaimed(proposal, epoch=cookie.epoch)
        return pin if pin.is_live(now) else None

    def restore_outranked(self, outranked: FoundSession, now: float) -> bool:
        """Restore the missing pin of the cookie in `outranked`; return whether that was done.

        `outranked` is a request's second session, which has lost against a backend's session id.
        Once the cookie has a pin, it may decide after all, and that decision can be cached.
        """
        if outranked.pin is not None or outranked.cookie is None:
            return False
        return self.restore_from_cookie(outranked.rule, outranked.cookie, now) is not None

    def renew(self, decision: Decision[B], now: float) -> None:
        """Keep the pins of `decision` alive, because its exchange or tunnel is still under way."""
        rule = decision.rule
        session_key = decision.key
        if rule is not None and session_key is not None:
            # A long first request may not bring its cookie back soon, so its pin is stored now.
            if decision.minted and now >= decision.minted_at + min(
                WITHOUT_PIN_S_MAX, rule.reseal_s
            ):
                self.store_minted(decision)
            if decision.pin is not None:
                self._renew_key(rule, session_key, now)
            else:  # Another request may have given the key a pin.
                self.keep_alive(rule, session_key, now)
        for rule, session_key in decision.other_keys:
            self._renew_key(rule, session_key, now)

    def _renew_key(self, rule: KeyRule, session_key: SessionKey, now: float) -> None:
        renew_pins(self._table, session_key, self.ttl_in_force_s(rule.label, rule.ttl_s), now)

    def keep_alive(self, rule: KeyRule, session_key: SessionKey, now: float) -> None:
        """Postpone the expiry of a key's pin, if it has one and that has not been done recently.

        If the backend has several addresses, a second pin names the session's address; that one is
        kept alive too.
        """
        for key in (session_key, endpoint_key(session_key)):
            pin = self._table.look_up(key, now)
            # `quiet_s` is the remaining lifetime above which a pin needs no renewal.
            if pin is not None and pin.expires_at < now + rule.quiet_s:
                self._table.touch(key, pin, rule.ttl_s)


def renew_pins(table: StickTable, session_key: SessionKey, ttl_s: float, now: float) -> None:
    """Record a use of all pins of a session that has an open connection."""
    # A session has a second pin if its backend has several addresses.
    for key in (session_key, endpoint_key(session_key)):
        pin = table.look_up(key, now)
        if pin is None:
            if key is session_key:  # The pin may exist anyway: not every process can read all pins.
                table.touch_unseen(key, ttl_s)
        elif pin.expires_at <= now + ttl_s - touch_gain_s(ttl_s):
            table.touch(key, pin, ttl_s)
            # The pin of a forward proxy's client has further pins, which spell an IP address.
            renew_address(table, key, pin, now)
