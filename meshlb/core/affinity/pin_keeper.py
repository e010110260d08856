"""Stores the pins that need no claim, and keeps pins from expiring while they are in use.

A minted key normally gets its pin only when its cookie comes back (decision 52); `restore` does
that. `record` stores it earlier, for a session that cannot rely on its cookie.

Spec: protocol/spec/pins.md.
"""

from typing import Final, Generic, TypeVar

from meshlb.core.affinity.address_pins import renew_address
from meshlb.core.affinity.cookie import LbCookie
from meshlb.core.affinity.decision import Decision, propose_pin
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.affinity.sessions import FoundSession, is_over
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import Pin, endpoint_key
from meshlb.core.upstream.balancing import Routable
from meshlb.model import PoolName, SessionKey

UNRECORDED_S_MAX: Final = 5.0
"""How long a session's first request may run before `renew` stores its pin. Most requests end
earlier, and store no pin even if a timer calls `renew` while they run."""

B = TypeVar("B", bound=Routable)


class PinKeeper(Generic[B]):
    """Creates and touches the pins of one pool in the stick table."""

    def __init__(self, pool: PoolName, table: StickTable) -> None:
        self._pool = pool
        self._table = table

    def record(self, decision: Decision[B]) -> None:
        """Store the pin of a minted key now, unless it has one or the table is in strict mode."""
        rule = decision.rule
        key = decision.key
        backend = decision.backend
        if decision.pin is not None or decision.cookie is None or self._table.is_strict:
            return
        if rule is not None and key is not None and backend is not None:
            decision.pin = self._table.create_unclaimed(
                propose_pin(self._pool, rule, key, backend.name)
            )

    def restore(self, rule: KeyRule, cookie: LbCookie, now: float) -> Pin | None:
        """Store the pin that the cookie describes; return None if it has expired or was unpinned.

        The pin is stored even if its backend cannot be used. It then moves like any other, to a
        later epoch, so it cannot conflict with that of a node which still reaches the backend.
        """
        if is_over(rule, cookie, now):
            return None
        pin = self._table.create_unclaimed(
            propose_pin(self._pool, rule, cookie.key, cookie.backend), epoch=cookie.epoch
        )
        return pin if pin.is_live(now) else None

    def restore_outranked(self, other: FoundSession, now: float) -> bool:
        """Store the missing pin of a cookie that an id has outranked; return whether it was.

        Once it has a pin, the cookie may decide after all, and that decision can be cached.
        """
        if other.pin is not None or other.cookie is None:
            return False
        return self.restore(other.rule, other.cookie, now) is not None

    def renew(self, decision: Decision[B], now: float) -> None:
        """Keep the pins of `decision` alive, because its exchange or tunnel is still under way."""
        rule = decision.rule
        session_key = decision.key
        if rule is not None and session_key is not None:
            if decision.minted and now >= decision.minted_at + min(UNRECORDED_S_MAX, rule.reseal_s):
                self.record(decision)
            if decision.pin is not None and self._table.look_up(session_key, now) is None:
                self._table.touch_unseen(session_key, rule.ttl_s)
            self.keep_alive(rule, session_key, now)
        for rule, session_key in decision.other_keys:
            self.keep_alive(rule, session_key, now)

    def keep_alive(self, rule: KeyRule, session_key: SessionKey, now: float) -> None:
        """Touch the pin of a key, and that of its endpoint, if they are due for it."""
        for key in (session_key, endpoint_key(session_key)):
            pin = self._table.look_up(key, now)
            if pin is not None and pin.expires_at < now + rule.quiet_s:
                self._table.touch(key, pin, rule.ttl_s)
                renew_address(self._table, key, pin, now)
