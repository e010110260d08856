"""Spreads the sessions of a pool over its backends again, for `meshlb rebalance --pool`.

The command first gets a plan, which says how many sessions each backend has to gain or lose. It
then asks for one step after the other. Each step continues in the stick table where the last one
has ended, and returns what is left of the plan. No node remembers the progress, or continues
without the command.

Some sessions cannot move freely. One whose id a backend has issued stays there, as no other backend
knows it. In a pool that balances by hash, a session may only move to the backend of its hash.
"""

import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Final

import trio

from meshlb.admin.commands.pin_moves import (
    PINS_PER_TIME_SLICE_MAX,
    ROOM_WRITES_POLL_S,
    ROOM_WRITES_S_MAX,
    move_pins,
    move_targets,
)
from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.load.pool_rebalancing import IssuedIds, session_changes_for, take_move
from meshlb.core.pins.pin import Choice, Pin, Proposal
from meshlb.errors import AdminError
from meshlb.logs.recent_moves import REBALANCED, recent_moves
from meshlb.model import BackendName, SessionKey, position_of
from meshlb.node.backends.backend_usage import BackendUsage
from meshlb.store import LmdbPins
from meshlb.upstream.pool import Pool
from meshlb.views import PoolBalanceView, PoolStepView

PINS_PER_PAGE: Final = PINS_PER_TIME_SLICE_MAX // 8
"""How many records are read before other tasks may run. These are fewer than for a drain, because
each may have to be hashed.
"""


class PoolRebalance:
    """Plans and makes the moves; it raises `AdminError` to refuse a request."""

    def __init__(self, mesh: Mesh, table: StickTable, store: LmdbPins, usage: BackendUsage) -> None:
        self._table = table
        self._mesh = mesh
        self._store = store
        self._usage = usage
        """Asks all nodes about their use of a backend, and announces moves to them."""

    async def plan(self, pool: Pool, rate: int) -> PoolBalanceView:
        """Count the sessions of each backend, and work out how many have to move.

        `rate` is the configured number of moves per second, which is only passed on to the command.
        """
        weights = _target_weights(pool)
        issued_ids = _issued_ids_of(pool)
        backend_by_hash = _hash_chooser_of(pool)

        # Count the movable sessions by their backend, and also by the backend of their hash.
        sessions = Counter[BackendName]()
        sessions_by_hash = Counter[tuple[BackendName, BackendName | None]]()
        issued_count = 0
        async with aclosing(self._live_pins(pool, None)) as pins:
            async for key, pin in pins:
                # Count only the pins whose id no backend can have issued.
                if not issued_ids.may_include(pin, self._mesh.clock.now()):
                    sessions[pin.backend] += 1
                    sessions_by_hash[pin.backend, backend_by_hash(key)] += 1
                else:
                    issued_count += 1

        # The hashes may not allow all wanted moves. So simulate them, and see which are left over.
        wanted = session_changes_for(sessions, weights)
        left_over = dict(wanted)
        for (source, by_hash), count in sessions_by_hash.items():
            for number in range(count):
                if take_move(left_over, source, by_hash) is None:
                    break
                if number % PINS_PER_TIME_SLICE_MAX == 0:
                    await trio.lowlevel.checkpoint()
        return PoolBalanceView(
            pool=pool.name,
            sessions={name: sessions[name] for name in weights},
            changes={name: wanted[name] - left_over[name] for name in weights},
            issued=issued_count,
            hashes=pool.chooser.balances_by_hash,
            rate=rate,
        )

    async def step(
        self, pool: Pool, changes: Mapping[str, int], after: SessionKey | None, limit: int
    ) -> PoolStepView:
        """Move at most `limit` sessions, whose keys follow `after` in the stick table.

        `changes` says how many sessions each backend still has to gain (+) or lose (-).
        """
        remaining = {BackendName(name): change for name, change in changes.items()}
        weights = _target_weights(pool)
        # The pool may have changed since the plan was made.
        for name, change in remaining.items():
            if (change and name not in weights) or (change > 0 and not weights[name]):
                message = f"{name} no longer takes new sessions; repeat the rebalance"
                raise AdminError(409, "no_backend", message)

        # Choose the sessions and their new backends; `take_move` deducts each from `remaining`.
        issued_ids = _issued_ids_of(pool)
        backend_by_hash = _hash_chooser_of(pool)
        leaving: dict[BackendName, dict[SessionKey, Pin]] = {}
        targets: dict[SessionKey, BackendName] = {}
        async with aclosing(self._live_pins(pool, after)) as pins:
            async for key, pin in pins:
                if len(targets) == limit or not any(remaining.values()):
                    break
                if issued_ids.may_include(pin, self._mesh.clock.now()):
                    continue
                if target := take_move(remaining, pin.backend, backend_by_hash(key)):
                    leaving.setdefault(pin.backend, {})[key] = pin
                    targets[key] = target

        deadline = trio.current_time() + min(ROOM_WRITES_S_MAX, pool.finish_time_s)
        moved = 0
        for source, source_pins in leaving.items():
            await self._announce(pool, source, list(source_pins))
            moved += await self._move_from(pool, source, source_pins, targets, deadline)

        # A scan that has found fewer than `limit` sessions has reached the end of the table.
        is_done = len(targets) < limit or not any(remaining.values())
        return PoolStepView(
            moved=moved,
            changes={str(name): change for name, change in remaining.items()},
            after="" if is_done else max(targets).hex(),
        )

    async def _announce(self, pool: Pool, source: BackendName, keys: list[SessionKey]) -> None:
        """Tell all nodes to close the connections of `keys` once their pins have left `source`.

        Raises:
            AdminError: not all nodes have confirmed that.
        """
        if not self._mesh.is_quorate:
            raise AdminError(409, "no_majority", "a minority of the cluster cannot move sessions")

        # Unreachable nodes may still have clients, behind a partition.
        unconfirmed = list(unreachable_nodes(self._mesh))
        if not unconfirmed:
            unconfirmed = await self._usage.moved_sessions.announce((pool.name, source), keys)
        if unconfirmed:
            message = (
                f"expected all nodes to move their clients, but {', '.join(unconfirmed)} did not"
                " answer; start or upgrade it, or run `meshlb forget` if it will not return"
            )
            raise AdminError(409, "unconfirmed", message)

    async def _move_from(
        self,
        pool: Pool,
        source: BackendName,
        pins: dict[SessionKey, Pin],
        targets: Mapping[SessionKey, BackendName],
        deadline: float,
    ) -> int:
        """Move `pins` to their `targets`, and return how many have moved.

        A room with a write request in progress is skipped and tried again, until `deadline`.
        """

        def redirect(pin: Proposal) -> Proposal:
            # The marker says that the target is fixed, and that this move is not a failover.
            return replace(pin, backend=targets[pin.key], choice=Choice.FIXED_UNLESS_UNPINNED)

        def count_move(old_pin: Pin) -> None:
            # The stick table reports only failovers.
            recent_moves.add(old_pin.pool, old_pin.backend, REBALANCED, time.time())

        has_rooms = any(
            sharing_pool.has_rooms for sharing_pool in pool.pools_sharing_backend(source)
        )
        moved = 0
        while pins:
            writing: set[int] = set()  # The key-space positions of rooms with writes in progress.
            if has_rooms and trio.current_time() < deadline:
                uses = (await self._usage.survey.ask((pool.name, source))).answers.values()
                writing = {position for use in uses for position in use.writing}
            ready = [(key, pins.pop(key)) for key in list(pins) if position_of(key) not in writing]
            with self._mesh.pins.history.moves.by_operator(
                [key for key, _ in ready], "an operator rebalanced the pool"
            ):
                moved += await move_pins(self._mesh, self._table, ready, redirect, count_move)
            if pins:
                await trio.sleep(ROOM_WRITES_POLL_S)
        return moved

    async def _live_pins(
        self, pool: Pool, after: SessionKey | None
    ) -> AsyncGenerator[tuple[SessionKey, Pin]]:
        """Yield the live pins to the backends of `pool`, whose keys follow `after`, in their order.

        This includes the pins of its partners, the pools with which it shares its sessions.
        """
        pool_names = {sharing_pool.name for sharing_pool in (pool, *pool.partners)}
        pool_filter = None if pool.partners else pool.name  # The store can filter by one pool only.
        while True:
            page, after = self._store.search(pool_filter, None, after, PINS_PER_PAGE)
            now = self._mesh.clock.now()
            for key, pin in page:
                if pin.pool in pool_names and pin.backend in pool.backends and pin.is_live(now):
                    yield key, pin
            if after is None:
                return
            await trio.lowlevel.checkpoint()


def _target_weights(pool: Pool) -> dict[BackendName, int]:
    """Return the weights of the backends that take part in a rebalance.

    A backup backend that is not needed now gets weight 0, so that it loses its sessions.

    Raises:
        AdminError: the pool cannot be rebalanced now.
    """
    if not pool.rules:
        message = f"pool {pool.name} has no `sticky` rule, and so no sessions to move"
        raise AdminError(409, "no_rule", message)
    # `old_proxy` is for a migration from another proxy.
    if pool.settings.old_proxy is not None:
        message = f"the old proxy would lose the moved sessions; remove pool.{pool.name}.old_proxy"
        raise AdminError(409, "old_proxy", message)
    if not (targets := move_targets(pool)):
        raise AdminError(409, "no_backend", f"no backend of pool {pool.name} takes new sessions")
    if in_slow_start := [target.name for target in targets if target.warmth < 1]:
        message = (
            f"the `slow_start` of {', '.join(in_slow_start)} is not over; repeat this afterwards"
        )
        raise AdminError(409, "slow_start", message)

    active_tier = targets[0].precedence[0]  # The backup tier; 0 for ordinary backends.
    backups = {
        backend.name: 0
        for backend in pool.backends.values()
        if backend.accepts_new and backend.precedence[0] > active_tier
    }
    return {target.name: target.weight for target in targets} | backups


def _issued_ids_of(pool: Pool) -> IssuedIds:
    """Return a recogniser for the pins of session ids that the pool's backends have issued."""
    return IssuedIds(
        [sharing_pool.rules for sharing_pool in (pool, *pool.partners)],
        balances_by_hash=pool.chooser.balances_by_hash,
    )


def _hash_chooser_of(pool: Pool) -> Callable[[SessionKey], BackendName | None]:
    """Return a function that gives the backend of a key's hash.

    That function ignores this node's zone and the backends' load. It returns None for every key if
    the pool does not balance by hash.
    """
    if not pool.chooser.balances_by_hash:
        return lambda key: None
    policy = pool.chooser.balancer.copy_of_hash_policy()
    targets = move_targets(pool)
    return lambda key: (policy.choose(targets, key) or targets[0]).name
