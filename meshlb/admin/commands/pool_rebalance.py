"""Spreads the sessions of a pool over its backends again, for `meshlb rebalance --pool`.

The command gets a plan, which says how many sessions each backend has to gain or lose. It then asks
for one step after the other. Each step continues in the stick table where the last one has ended,
and returns what is left of the plan. No node remembers the progress, or continues without the
command.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Final

import trio

from meshlb.admin.commands.pin_moves import (
    PINS_PER_TURN_MAX,
    WRITES_POLL_S,
    WRITES_S_MAX,
    move_pins,
    targets_in,
)
from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.core.load.pool_rebalancing import IssuedIds, changes_for, take_move
from meshlb.core.pins.pin import ANY_IF_UNPINNED, Pin, Proposal
from meshlb.errors import AdminError
from meshlb.model import BackendName, SessionKey, position_of
from meshlb.node.backend_usage import BackendUsage
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool
from meshlb.views import PoolBalanceView, PoolStepView

PAGE_PINS: Final = PINS_PER_TURN_MAX // 8
"""The records in one turn. Each may have to be hashed, which costs more than a drain's search."""


class PoolRebalance:
    """Plans and makes the moves; a refusal is an `AdminError`."""

    def __init__(self, mesh: Mesh, store: LmdbPins, usage: BackendUsage) -> None:
        self._mesh = mesh
        self._store = store
        self._usage = usage

    async def plan(self, pool: Pool, rate: int) -> PoolBalanceView:
        """Count the sessions of each backend, and work out how many have to move."""
        weights = _weights_in(pool)
        ids = _issued_in(pool)
        hash_of = _hash_of(pool)
        sessions = Counter[BackendName]()
        hashed = Counter[tuple[BackendName, BackendName | None]]()
        issued = 0
        async with aclosing(self._pins(pool, None)) as pins:
            async for key, pin in pins:
                if not ids.may_include(pin, self._mesh.clock.now()):
                    sessions[pin.backend] += 1
                    hashed[pin.backend, hash_of(key)] += 1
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
        ids = _issued_in(pool)
        hash_of = _hash_of(pool)
        leaving: dict[BackendName, dict[SessionKey, Pin]] = {}
        targets: dict[SessionKey, BackendName] = {}
        async with aclosing(self._pins(pool, after)) as pins:
            async for key, pin in pins:
                if len(targets) == limit or not any(left.values()):
                    break
                if ids.may_include(pin, self._mesh.clock.now()):
                    continue
                if target := take_move(left, pin.backend, hash_of(key)):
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
        silent = list(unreachable_nodes(self._mesh))  # These may have clients behind a partition.
        if silent := silent or await self._usage.moved_sessions.announce((pool.name, source), keys):
            message = (
                f"expected all nodes to move their clients, but {', '.join(silent)} did not"
                " answer; start or upgrade it, or run `meshlb forget` if it will not return"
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
    if not (targets := targets_in(pool)):
        raise AdminError(409, "no_backend", f"no backend of pool {pool.name} takes new sessions")
    if cold := [each.name for each in targets if each.warmth < 1]:
        message = f"the `slow_start` of {', '.join(cold)} is not over; repeat this afterwards"
        raise AdminError(409, "slow_start", message)
    level = targets[0].precedence[0]
    backups = {
        b.name: 0 for b in pool.backends.values() if b.accepts_new and b.precedence[0] > level
    }
    return {each.name: each.weight for each in targets} | backups


def _issued_in(pool: Pool) -> IssuedIds:
    return IssuedIds([each.rules for each in (pool, *pool.partners)], hashes=pool.chooser.hashes)


def _hash_of(pool: Pool) -> Callable[[SessionKey], BackendName | None]:
    """Return a function for the backend of a key's hash, whatever this node's zone and load are."""
    if not pool.chooser.hashes:
        return lambda key: None
    policy = pool.chooser.balancer.copy_of_policy()
    targets = targets_in(pool)
    return lambda key: (policy.choose(targets, key) or targets[0]).name
