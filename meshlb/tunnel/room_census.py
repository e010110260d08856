"""Looks now and then for tunnels that are apart from their pins, under rules without `shared`.

It enters them into the `RoomRegister`, so that the node counts them. When a reload sets `shared`,
it enters all tunnels of that rule. It leaves out meshlb's own cookie, which no two clients share.
"""

from collections.abc import Callable
from typing import Final

import trio

from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.affinity.table import StickTable
from meshlb.core.clock.ticks import next_tick
from meshlb.model import KeySource, SessionKey
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.surplus_closing import LOOKS_MAX
from meshlb.tunnel.tunnel import TunnelTerms

PAUSE_S_MIN: Final = 10.0
TUNNELS_PER_S: Final = 100
"""The pause between two rounds grows with the tunnels, so they take about 0.05 % of a core."""


class RoomCensus:
    """The rounds of one process."""

    def __init__(self, tunnels: Tunnels, table: StickTable, table_now: Callable[[], float]) -> None:
        self._tunnels, self._table, self._table_now = tunnels, table, table_now
        self._is_due = trio.Event()

    def hasten(self) -> None:
        """Begin the next round at once."""
        self._is_due.set()

    async def run(self) -> None:
        """Make rounds until cancelled."""
        while True:
            pause_s = max(PAUSE_S_MIN, len(self._tunnels) / TUNNELS_PER_S)
            with trio.move_on_at(next_tick(trio.current_time() + pause_s)):
                await self._is_due.wait()
            self._is_due = trio.Event()
            await self._look_at_owned()
            await self._look_at_others()

    async def _look_at_owned(self) -> None:
        owned = self._tunnels.owned
        for plan in [each for each in owned.plans if not each.is_shared]:
            if (rule := self._rule_of(plan.terms)) is not None:
                plan.is_shared = rule.is_shared
                for number, client in enumerate(list(plan.tunnels)):
                    if number % LOOKS_MAX == 0:
                        await trio.lowlevel.checkpoint()
                    if self._is_wanted(owned.key_of(client), plan.terms, rule):
                        plan.join_room(client)

    async def _look_at_others(self) -> None:
        for number, tunnel in enumerate(self._tunnels.outside_rooms()):
            if number % LOOKS_MAX == 0:
                await trio.lowlevel.checkpoint()
            rule = None if tunnel.closed else self._rule_of(tunnel.terms)
            if rule is not None and self._is_wanted(tunnel.key, tunnel.terms, rule):
                self._tunnels.join_room(tunnel)

    def _rule_of(self, terms: TunnelTerms) -> KeyRule | None:
        rule = self._tunnels.rooms.find_rule(terms.backend.pool, terms.rule)
        return None if rule is None or rule.by is KeySource.COOKIE or not terms.ttl_s else rule

    def _is_wanted(self, key: SessionKey | None, terms: TunnelTerms, rule: KeyRule) -> bool:
        if key is None or rule.is_shared:
            return key is not None
        # An earlier process sees no pins, and a worker not all. The main process then decides.
        pin = self._table.look_up(key, self._table_now())
        return pin is None or pin.backend != terms.backend.name
