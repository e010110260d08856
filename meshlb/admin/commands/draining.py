"""Reports what still uses a drained backend, and moves its sessions elsewhere.

`meshlb drain --move` moves sessions gradually. The first two bytes of a hashed session key are its
position in the key space, which the API scales to 0 to 1. The command asks for one range after the
other, such as 0 to 0.1 and then 0.1 to 0.2. The pins in that range get other backends, and all
nodes close the tunnels up to its end, so a session's pin and tunnels move together. No node
remembers the progress, or continues without the command.

A room moves only after its write requests have finished, or after a time limit. A tunnel is a
connection that is only relayed, such as a WebSocket.
"""

import math
import time
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from dataclasses import replace

import structlog
import trio

from meshlb.admin.commands.pin_moves import (
    PINS_PER_TIME_SLICE_MAX,
    ROOM_WRITES_POLL_S,
    ROOM_WRITES_S_MAX,
    Redirect,
    move_pins,
    move_targets,
)
from meshlb.cluster.backends.survey import BackendSurvey, BackendUse
from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.pins.version_pins import NEW_SESSION_TTL_S, version_name
from meshlb.core.affinity.split import Split
from meshlb.core.pins.pin import MS_PER_S, Pin, touch_interval_s
from meshlb.core.upstream.balancing import score, shares_of, weights_that_fit
from meshlb.errors import AdminError
from meshlb.model import (
    POSITIONS,
    BackendName,
    BackendState,
    KeySource,
    NodeName,
    SessionKey,
    StickyBy,
    StreamAction,
    position_of,
)
from meshlb.store import LmdbPins
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool
from meshlb.views import MovedView, NodeRemainderView, RemainderView

log = structlog.get_logger()


class DrainCommands:
    """Reports and moves the sessions of drained backends; a refusal is an `AdminError`."""

    def __init__(
        self,
        mesh: Mesh,
        table: StickTable,
        store: LmdbPins,
        survey: BackendSurvey,
        clock_ahead_s: Callable[[NodeName], float | None],
        saving_rooms_s: Callable[[BackendName], float],
    ) -> None:
        """Store the dependencies.

        Args:
            survey: asks all nodes about their use of a backend, and has them close its tunnels.
            clock_ahead_s: returns how far the clock of a member is ahead, or None if that is
                unknown.
            saving_rooms_s: returns for how long a backend may still save the rooms that have left
                it.
        """
        self._table = table
        self._clock_ahead_s = clock_ahead_s
        self._saving_rooms_s = saving_rooms_s
        self._mesh = mesh
        self._store = store
        self._survey = survey

    async def remaining_use(
        self, pool: Pool, backend: Backend, *, ignored: Collection[str] = ()
    ) -> RemainderView:
        """Ask all nodes what still uses `backend`; nodes in `ignored` need not answer."""
        replies = await self._survey.ask((pool.name, backend.name))
        uses = replies.answers.values()
        missing = {
            str(node): why for node, why in sorted(replies.missing.items()) if node not in ignored
        }
        pins = max((use.pins for use in uses), default=0)  # Each node has a copy of all pins.

        # Even without a live pin, clients may return: with a cookie that names the backend, or in
        # the grace period of an expired pin. The latter takes a scan, so it is checked last.
        serves_sessions = any(map(_serves_existing_sessions, uses))
        # Pools may share their sessions (the option `sessions_of`), so their cookies count too.
        sharing_pools = pool.pools_sharing_backend(backend.name) if serves_sessions else ()
        returning_s = max(
            (self._cookies_valid_s(sharing_pool, backend) for sharing_pool in sharing_pools),
            default=0.0,
        )
        if serves_sessions and not (pins or returning_s):
            returning_s = await self._grace_left_s(pool, backend)

        is_saving = pool.has_rooms and self._saving_rooms_s(backend.name)
        return RemainderView(
            pool=pool.name,
            backend=backend.name,
            order=self._override_state(pool, backend),
            empty=not (missing or returning_s or is_saving) and all(map(_is_unused, uses)),
            in_flight=sum(use.in_flight for use in uses),
            tunnels=sum(use.tunnels for use in uses),
            waiting=sum(use.waiting for use in uses),
            pins=pins,
            returning_s=returning_s,
            nodes=tuple(_node_view(name, use) for name, use in replies.answers.items()),
            missing=missing,
            older=(),
            unable_to_cut=(),
            is_locking_out=backend.is_pool_maintenance,
        )

    def _override_state(self, pool: Pool, backend: Backend) -> BackendState:
        """Return the state that an operator has set, ignoring drains that DNS changes cause.

        The API calls this state `order`.
        """
        override = self._mesh.overrides.latest(pool.name, backend.name)
        return BackendState.UP if override is None else override.state

    def _cookies_valid_s(self, pool: Pool, backend: Backend) -> float:
        """Return for how long the cookies from before the drain stay valid without a pin."""
        # The cookies of a proxy that meshlb replaces (`old_proxy`) name their backend too.
        rules = [
            rule
            for rule in pool.rules
            if rule.by is StickyBy.COOKIE or pool.chooser.old_proxy.cookie
        ]
        if not rules or not backend.is_sticky:
            return 0.0

        # A cookie gets a new date only every `reseal_s`, so it is accepted that much longer.
        valid_s = max(min(rule.ttl_s + rule.reseal_s, rule.max_age_s or math.inf) for rule in rules)
        override = self._mesh.overrides.latest(pool.name, backend.name)
        if override is None or override.state is BackendState.UP:
            return valid_s  # No drain has begun, so none of that time has passed.

        # The drain's timestamp is by the clock of the node that got the command. It is corrected
        # only if that clock is behind: one that is ahead may have jumped since then.
        behind_s = max(0.0, -(self._clock_ahead_s(override.by) or 0.0))
        return max(0.0, override.stamp_ms / MS_PER_S + behind_s + valid_s - time.time())

    async def _grace_left_s(self, pool: Pool, backend: Backend) -> float:
        """Return for how long clients may still come back whose pins have just expired."""
        rules = (
            rule
            for sharing_pool in pool.pools_sharing_backend(backend.name)
            for rule in sharing_pool.rules
        )
        grace_s = max(map(_grace_s, rules), default=0.0)
        until = -math.inf
        async with aclosing(self._pages_of_pins(pool, backend, range(POSITIONS))) as pages:
            async for page in pages:
                until = max(
                    [until, *(min(pin.expires_at + grace_s, pin.ends_at) for _, pin in page)]
                )
        return max(0.0, until - self._mesh.clock.now())

    async def move(
        self,
        pool: Pool,
        backend: Backend,
        splits: Iterable[Split[Pool]],
        *,
        start: float,
        end: float,
        onto: Mapping[str, int] | None = None,
        streams: StreamAction = StreamAction.END,
    ) -> MovedView:
        """Move the pins from `start` to `end` of the key space; close the tunnels up to `end`.

        Args:
            splits: the routes' weighted choices between pools. If no other backend of `pool` takes
                new sessions, the sessions move to the other pools of its splits.
            start, end: fractions of the key space, from 0 to 1.
            onto: maps the target backends to weights. It is ignored if none of them takes new
                sessions.
            streams: what happens to the HTTP requests up to `end`.
        """
        if (state := self._override_state(pool, backend)) is BackendState.UP:
            message = f"expected {backend.name} to be draining or in maintenance; drain it first"
            raise AdminError(409, "not_draining", message)

        redirect = _redirect_to_backends(pool, backend, onto or {}) or _redirect_to_split_pools(
            pool, splits
        )
        if redirect is None:
            message = f"no other backend takes the new sessions of pool {pool.name}"
            raise AdminError(409, "no_backend", message)

        if start == 0 and state is BackendState.DRAINING:
            log.info(
                "moving the sessions of a drained backend", pool=pool.name, backend=backend.name
            )
        positions = range(int(start * POSITIONS), int(end * POSITIONS))
        moved = await self._move_range(pool, backend, positions, redirect)
        for sharing_pool in pool.pools_sharing_backend(backend.name):
            self._survey.close_tunnels((sharing_pool.name, backend.name), positions.stop, streams)

        # After the last range the caller may stop the backend, so let it save its rooms first.
        if start < end == 1:
            await trio.sleep(self._saving_rooms_s(backend.name))
        return MovedView(pool=pool.name, backend=backend.name, moved=moved)

    async def _move_range(
        self, pool: Pool, backend: Backend, positions: range, redirect: Redirect
    ) -> int:
        """Move the pins at `positions`, and return how many have moved.

        A room with a write request in progress is skipped and tried again, until a deadline.
        """
        has_rooms = any(
            sharing_pool.has_rooms for sharing_pool in pool.pools_sharing_backend(backend.name)
        )
        moved = 0
        deadline = trio.current_time() + min(ROOM_WRITES_S_MAX, pool.finish_time_s)
        while True:
            writing: set[int] = set()  # The positions of the rooms with writes in progress.
            if has_rooms and positions and trio.current_time() < deadline:
                uses = (await self._survey.ask((pool.name, backend.name))).answers.values()
                writing = {
                    position for use in uses for position in use.writing if position in positions
                }

            async with aclosing(self._pages_of_pins(pool, backend, positions)) as pages:
                async for page in pages:
                    ready = [(key, pin) for key, pin in page if position_of(key) not in writing]
                    moved += await move_pins(self._mesh, self._table, ready, redirect)
            if not writing:
                return moved
            await trio.sleep(ROOM_WRITES_POLL_S)

    async def _pages_of_pins(
        self, pool: Pool, backend: Backend, positions: range
    ) -> AsyncGenerator[list[tuple[SessionKey, Pin]]]:
        """Yield the pins of a backend at these positions, also expired ones, a page at a time."""
        for sharing_pool in pool.pools_sharing_backend(backend.name):
            # A prefix of two bytes sorts just before all keys at that position.
            after = SessionKey(positions.start.to_bytes(2)) if positions else None
            while after is not None and position_of(after) in positions:
                page, after = self._store.search(
                    sharing_pool.name, backend.name, after, PINS_PER_TIME_SLICE_MAX
                )
                yield [(key, pin) for key, pin in page if position_of(key) in positions]
                await trio.lowlevel.checkpoint()


def _redirect_to_backends(pool: Pool, drained: Backend, onto: Mapping[str, int]) -> Redirect | None:
    """Return a move to the other backends of `pool`; None if none of them takes new sessions."""
    targets = move_targets(pool)

    # Use the caller's weights, if any apply. `warmth` reduces them during a slow start.
    onto_weights = {
        target.name: math.ceil(onto[target.name] * target.warmth)
        for target in targets
        if onto.get(target.name)
    }
    if onto_weights:
        # Salt the hash with the old backend: an earlier move has biased these keys' scores.
        return lambda pin: replace(
            pin, backend=_choose_by_hash(pin.key + pin.backend.encode(), onto_weights)
        )

    weights = {
        target.name: share for target, share in zip(targets, shares_of(targets), strict=True)
    }
    # A room's clients have to share one backend, so prefer backends with enough free connections.
    if pool.has_rooms and (max_connections := pool.settings.max_connections) is not None:
        free = {target.name: max_connections - target.load for target in targets}
        weights = weights_that_fit(weights, free, drained.load)
    return (
        (lambda pin: replace(pin, backend=_choose_by_hash(pin.key, weights))) if weights else None
    )


def _redirect_to_split_pools(pool: Pool, splits: Iterable[Split[Pool]]) -> Redirect | None:
    """Return a move to the pools that share a split with `pool`; None if none takes new sessions.

    The moved pins become version pins, which name a pool in place of a backend.
    """
    weights = {
        version_name(other.name): weight
        for split in splits
        if pool in split.pools
        for other, weight in split.available_pools([pool]).items()
    }
    if not weights:
        return None
    # Such a pin has to outlast the session's cookie. It is recorded as coming from a cookie, so
    # that it does not look like a session id that a backend of `pool` has issued.
    ttl_s = max((rule.ttl_s + rule.reseal_s for rule in pool.rules), default=NEW_SESSION_TTL_S)
    return lambda pin: replace(
        pin,
        backend=_choose_by_hash(pin.key, weights),
        by=KeySource.COOKIE,
        ttl_s=ttl_s,
        max_age_s=None,
    )


def _choose_by_hash(key: bytes, weights: Mapping[BackendName, int]) -> BackendName:
    """Choose a backend by a weighted hash of `key`.

    The pool's balancing policy is not used: least connections would pick one backend for all keys.
    """
    return max(weights, key=lambda name: score(key, name, weights[name]))


def _serves_existing_sessions(use: BackendUse) -> bool:
    """Return whether a node may still send the clients with a pin or a cookie to the backend."""
    return use.state not in ("", BackendState.MAINTENANCE)


def _is_unused(use: BackendUse) -> bool:
    """Return whether a node has drained the backend, and has no traffic or sessions left there."""
    has_sessions = use.pins > 0 and _serves_existing_sessions(use)
    return use.is_drained and not (use.in_flight or use.tunnels or use.waiting or has_sessions)


def _grace_s(rule: KeyRule) -> float:
    """Return for how long a client may still get its backend after its pin has expired.

    Not every use of a pin is recorded, and a load-balancer cookie restores its pin.
    """
    return touch_interval_s(rule.ttl_s) + (rule.reseal_s if rule.by is StickyBy.COOKIE else 0.0)


def _node_view(name: str, use: BackendUse) -> NodeRemainderView:
    return NodeRemainderView(
        name=name,
        state=use.state or None,
        drained=use.is_drained,
        in_flight=use.in_flight,
        tunnels=use.tunnels,
        waiting=use.waiting,
        pins=use.pins,
    )
