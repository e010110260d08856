"""Periodically finds tunnels that lead to another backend than their session is pinned to.

Suppose a WebSocket is open to web1, and its session's pin moves to web2. If the sticky rule has the
option `shared`, the session is a room that many clients share, and the `RoomRegister` already has
the tunnel. Otherwise this scan adds the tunnel to the register, so that the node counts it.
Sessions by meshlb's own cookie are skipped, as clients do not share that cookie.

When a reload sets `shared` on a rule, the scan adds all tunnels that were opened under the former
rule.
"""

from collections.abc import Callable
from typing import Final

import trio

from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.clock.ticks import next_tick
from meshlb.model import SessionKey, StickyBy
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.surplus_closing import EXAMINED_MAX
from meshlb.tunnel.tunnel import TunnelParams

PAUSE_S_MIN: Final = 10.0
TUNNELS_PER_S: Final = 100
"""The pause between scans grows with the number of tunnels, to use about 0.05 % of a core."""


class RoomCensus:
    """Scans the tunnels of one process periodically."""

    def __init__(self, tunnels: Tunnels, table: StickTable, table_now: Callable[[], float]) -> None:
        self._tunnels = tunnels
        self._table = table
        self._table_now = table_now
        self._is_due = trio.Event()

    def expedite(self) -> None:
        """Begin the next scan at once."""
        self._is_due.set()

    async def run(self) -> None:
        """Scan until cancelled."""
        while True:
            pause_s = max(PAUSE_S_MIN, len(self._tunnels) / TUNNELS_PER_S)
            with trio.move_on_at(next_tick(trio.current_time() + pause_s)):
                await self._is_due.wait()
            self._is_due = trio.Event()
            await self._scan_native_tunnels()
            await self._scan_python_tunnels()

    async def _scan_native_tunnels(self) -> None:
        """Scan the tunnels of the C code, which are grouped into plans by backend and settings."""
        native = self._tunnels.native
        for plan in [candidate for candidate in native.plans if not candidate.is_shared]:
            # A reload may have set `shared` since the plan was made.
            plan.is_shared = self._is_shared(plan.params)
            if plan.is_shared or self._may_have_shared_key(plan.params):
                for number, tunnel in enumerate(list(plan.tunnels)):
                    if number % EXAMINED_MAX == 0:
                        await trio.lowlevel.checkpoint()
                    if plan.is_shared or self._may_be_off_pin(native.key_of(tunnel), plan.params):
                        plan.join_room(tunnel)

    async def _scan_python_tunnels(self) -> None:
        for number, tunnel in enumerate(self._tunnels.outside_rooms()):
            if number % EXAMINED_MAX == 0:
                await trio.lowlevel.checkpoint()
            params = tunnel.params
            is_off_pin = self._may_have_shared_key(params) and self._may_be_off_pin(
                tunnel.key, params
            )
            if not tunnel.closed and (is_off_pin or self._is_shared(params)):
                self._tunnels.join_room(tunnel)

    def _is_shared(self, params: TunnelParams) -> bool:
        return self._tunnels.rooms.is_shared(params.backend.pool, params.rule_label)

    def _may_have_shared_key(self, params: TunnelParams) -> bool:
        """Return whether the tunnel's sticky rule still exists, and is not meshlb's own cookie."""
        rule = self._tunnels.rooms.find_rule(params.backend.pool, params.rule_label)
        return rule is not None and rule.by is not StickyBy.COOKIE

    def _may_be_off_pin(self, key: SessionKey | None, params: TunnelParams) -> bool:
        """Return whether the pin of `key` may name another backend than the tunnel leads to."""
        if key is None:
            return False
        # A process that an upgrade has replaced sees no pins, and a worker does not see all. So a
        # tunnel without a visible pin is reported too, and the main process decides.
        pin = self._table.look_up(key, self._table_now())
        return pin is None or pin.backend != params.backend.name
