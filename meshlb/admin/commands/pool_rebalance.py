"""Spreads the sessions of a pool over its backends again, for `meshlb rebalance --pool`.

The command gets a plan, which says how many sessions each backend has to gain or lose. It then asks
for one step after the other. Each step continues in the stick table where the last one has ended,
and returns what is left of the plan. No node remembers the progress, or continues without the
command.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Final

import structlog
import trio

from meshlb.admin.commands.pin_moves import (
    PINS_PER_TURN_MAX,
    WRITES_POLL_S,
    WRITES_S_MAX,
    heirs_in,
    move_pins,
)
from meshlb.cluster.mesh import Mesh
from meshlb.core.load.pool_rebalancing import changes_for, movable_sources, take_move
from meshlb.core.pins.pin import ANY_IF_UNPINNED, Pin, Proposal, proposal_from_pin
from meshlb.core.upstream.balancing import shares_of
from meshlb.errors import AdminError
from meshlb.model import BackendName, KeySource, SessionKey, position_of
from meshlb.node.backend_usage import BackendUsage
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool
from meshlb.views import PoolBalanceView, PoolStepView

PAGE_PINS: Final = PINS_PER_TURN_MAX // 8
"""The records in one turn. Each may have to be hashed, which costs more than a drain's search."""

log = structlog.get_logger()


class PoolRebalance:
    """Plans and makes the moves; a refusal is an `AdminError`."""

    def __init__(self, mesh: Mesh, store: LmdbPins, usage: BackendUsage) -> None:
        self._mesh = mesh
        self._store = store
        self._usage = usage

    async def plan(self, pool: Pool, rate: int) -> PoolBalanceView:
        """Count the sessions of each backend, and work out how many have to move."""
        weights = _weights_in(pool)
        sources = _movable_in(pool)
        sessions = Counter[BackendName]()
        hashed = Counter[tuple[BackendName, BackendName | None]]()
        issued = 0
        async with aclosing(self._pins(pool, None)) as pins:
            async for key, pin in pins:
                if pin.by in sources:
                    sessions[pin.backend] += 1
                    hashed[pin.backend, _by_hash(pool, key, pin)] += 1
                else:
                    issued += 1
        wanted = changes_for(sessions, weights)
        left = dict(wanted)  # Hashes may not allow all of it.
        for (source, by_hash), count in hashed.items():
            for number in range(count):
                if take_move(left, source, by_hash) is None:
                    break
                if number % PINS_PER_TURN_MAX == 0:
                    await trio.lowlevel.checkpoint()
        return PoolBalanceView(
            pool=pool.name,
            sessions={name: sessions[name] for name in weights},
            changes={name: wanted[name] - left[name] for name in weights},
            issued=issued,
            hashes=pool.chooser.hashes,
            rate=rate,
        )

    async def step(
        self, pool: Pool, changes: Mapping[str, int], after: SessionKey | None, limit: int
    ) -> PoolStepView:
        """Make at most `limit` of the moves in `changes`, with the sessions behind `after`."""
        left = {BackendName(name): change for name, change in changes.items()}
        weights = _weights_in(pool)
        for name, change in left.items():
            if (change and name not in weights) or (change > 0 and not weights[name]):
                message = f"{name} no longer takes new sessions; repeat the rebalance"
                raise AdminError(409, "no_backend", message)
        if after is None:
            log.info("rebalancing the sessions of a pool", pool=pool.name)
        sources = _movable_in(pool)
        leaving: dict[BackendName, dict[SessionKey, Pin]] = {}
        targets: dict[SessionKey, BackendName] = {}
        async with aclosing(self._pins(pool, after)) as pins:
            async for key, pin in pins:
                if len(targets) == limit or not any(left.values()):
                    break
                if pin.by not in sources:
                    continue
                if target := take_move(left, pin.backend, _by_hash(pool, key, pin)):
                    leaving.setdefault(pin.backend, {})[key] = pin
                    targets[key] = target
        deadline = trio.current_time() + min(WRITES_S_MAX, pool.finish_time_s)
        moved = 0
        for source, its_pins in leaving.items():
            await self._announce(pool, source, list(its_pins))
            moved += await self._move(pool, source, its_pins, targets, deadline)
        is_done = len(targets) < limit or not any(left.values())
        return PoolStepView(
            moved=moved,
            changes={str(name): change for name, change in left.items()},
            after="" if is_done else max(targets).hex(),
        )

    async def _announce(self, pool: Pool, source: BackendName, keys: list[SessionKey]) -> None:
        if not self._mesh.is_quorate:
            raise AdminError(409, "no_majority", "a minority of the cluster cannot move sessions")
        if silent := await self._usage.moved_sessions.announce((pool.name, source), keys):
            message = (
                f"expected all nodes to move their clients, but {', '.join(silent)} did not"
                " answer; repeat this when all nodes are running and upgraded"
            )
            raise AdminError(409, "unconfirmed", message)

    async def _move(
        self,
        pool: Pool,
        source: BackendName,
        pins: dict[SessionKey, Pin],
        targets: Mapping[SessionKey, BackendName],
        deadline: float,
    ) -> int:
        """Move `pins`, a room's after its running writes; return how many have moved."""

        def redirect(pin: Proposal) -> Proposal:
            return replace(pin, backend=targets[pin.key], by_hash=ANY_IF_UNPINNED)

        has_rooms = any(each.has_rooms for each in pool.sharing(source))
        moved = 0
        while pins:
            writing: set[int] = set()
            if has_rooms and trio.current_time() < deadline:
                uses = (await self._usage.survey.ask((pool.name, source))).answers.values()
                writing = {position for use in uses for position in use.writing}
            ready = [(key, pins.pop(key)) for key in list(pins) if position_of(key) not in writing]
            moved += await move_pins(self._mesh, ready, redirect)
            for key, pin in ready:
                self._mesh.pins.history.moving(key, pin.epoch, "an operator rebalanced the pool")
            if pins:
                await trio.sleep(WRITES_POLL_S)
        return moved

    async def _pins(
        self, pool: Pool, after: SessionKey | None
    ) -> AsyncGenerator[tuple[SessionKey, Pin], None]:
        """Yield the live pins to the backends of `pool` behind `after`, in the order of keys."""
        names = {each.name for each in (pool, *pool.partners)}
        searched = None if pool.partners else pool.name
        while True:
            page, after = self._store.search(searched, None, after, PAGE_PINS)
            now = self._mesh.clock.now()
            for key, pin in page:
                if pin.pool in names and pin.backend in pool.backends and pin.is_live(now):
                    yield key, pin
            if after is None:
                return
            await trio.lowlevel.checkpoint()


def _weights_in(pool: Pool) -> dict[BackendName, int]:
    """Return the backends that take part; a backup that is not needed has the weight 0."""
    if not pool.rules:
        message = f"pool {pool.name} has no `sticky` rule, and so no sessions to move"
        raise AdminError(409, "no_rule", message)
    if pool.settings.old_proxy is not None:
        message = f"the old proxy would lose the moved sessions; remove pool.{pool.name}.old_proxy"
        raise AdminError(409, "old_proxy", message)
    if not (heirs := heirs_in(pool)):
        raise AdminError(409, "no_backend", f"no backend of pool {pool.name} takes new sessions")
    level = heirs[0].precedence[0]
    backups = {b.name: 0 for b in pool.backends.values() if b.takes_new and b.precedence[0] > level}
    return {each.name: share for each, share in zip(heirs, shares_of(heirs), strict=True)} | backups


def _movable_in(pool: Pool) -> set[KeySource]:
    """Return the sources of pins that may move in `pool`, and in all that share its sessions."""
    pools = (pool, *pool.partners)
    return movable_sources([each.rules for each in pools], hashes=pool.chooser.hashes)


def _by_hash(pool: Pool, key: SessionKey, pin: Pin) -> BackendName | None:
    if not pool.chooser.hashes:
        return None
    return pool.chooser.choose_by_hash(proposal_from_pin(key, pin, now=0.0))
