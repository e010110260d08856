"""Splits: which version of an application gets a request, if each version is a pool.

Suppose a route sends 90 % of new sessions to `stable` and 10 % to `canary`. The split picks the
pool, and that pool's chooser the backend. A session belongs to the pool that has its pin or has
sealed its cookie. So it needs no record of its own, and stays where it is when a route begins or
ends to split. Only a new session is drawn by weight.

Pools share no keys, so their claims cannot keep two nodes from choosing two versions. A *version
pin* does that. It names a pool in place of a backend, and is claimed before the session's pin:

- for a new key, under a key of the split. It lasts until all nodes have the session's own pin.
- for a session that leaves its version, in place of its pin in the old pool. So that pool cannot
  take the session back, and all nodes drop their cached decisions for it.

Like the chooser, a split never waits. A pool is *open* if new sessions can begin in it.

`choose` returns a pool, and perhaps a proposal. The caller *claims* that (has the cluster agree on
it), and passes the resulting pin to `agreed`. For *rooms* and issued ids, see `sessions`.

Decision: docs/adr/0061-a-session-belongs-to-the-pool-that-has-its-pin.md.
"""

import math
from bisect import bisect
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from meshlb.core.affinity.backend_chooser import UNKNOWN_ID_TTL_S, BackendChooser
from meshlb.core.affinity.decision import pinned_at
from meshlb.core.affinity.sessions import FoundSession, is_over
from meshlb.core.affinity.table import StickTable
from meshlb.core.affinity.version_pins import first_version_pin, pool_named_by, version_name
from meshlb.core.pins.pin import NO_BACKEND, Pin, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.upstream.balancing import FindOffset, no_offset, score
from meshlb.model import BACKUP_WEIGHT, BackendName, KeySource, PoolName, SessionKey

_GOLDEN_RATIO: Final = (math.sqrt(5) - 1) / 2
"""Draw n uses the fractional part of n times this. Consecutive draws spread evenly over 0 to 1, so
shares are exact to a few sessions as soon as weights change, and the only state is a counter."""


class Version(Protocol):
    """A pool as a split sees it."""

    @property
    def name(self) -> PoolName: ...

    @property
    def chooser(self) -> BackendChooser[Any]: ...


V = TypeVar("V", bound=Version)


class PoolSession(NamedTuple):
    """The session that one pool has found for a request, and where it is."""

    found: FoundSession
    began_at: float
    backend: BackendName = NO_BACKEND
    """The backend in its pin or cookie; empty if the session has not begun, or has expired."""
    epoch: int = 0
    pinned_at: float = 0.0
    overdue_s: float = 0.0
    """How long ago it would have ended, if its cookie did not outlive its pin."""


class SplitOverride(NamedTuple):
    """The weights that an operator has set in place of those in the configuration."""

    weights: dict[PoolName, int]
    moves_sessions: bool = False
    """Whether the pools with weight 0 lose their sessions, too."""


class Splits:
    """The state of all splits of a process, by their names; it outlasts reloads.

    Attributes:
        draw_counts: the number of the next draw.
    """

    def __init__(self, table: StickTable, find_offset: FindOffset = no_offset) -> None:
        """Start without overrides; for `find_offset`, see `balancing.RoundRobin`."""
        self.table = table
        self.overrides: Mapping[str, SplitOverride] = {}
        self.draw_counts: dict[str, int] = {}
        self._find_offset = find_offset

    def count_draws(self, name: str, count: int) -> range:
        """Return the numbers of the next draws of a split."""
        first = self.draw_counts[name] if name in self.draw_counts else self._find_offset()
        self.draw_counts[name] = first + count
        return range(first, first + count)

    def keep_only(self, names: Collection[str]) -> None:
        """Drop the draw counters of the splits that are not in `names`."""
        self.draw_counts = {name: draw for name, draw in self.draw_counts.items() if name in names}


class Split(Generic[V]):
    """The pools of one route, with their weights. All of them have the same sticky rules.

    Attributes:
        name: the same for all routes with these pools.
        configured: the weights in the configuration, which may include `BACKUP_WEIGHT`.
        is_fixed: a pool that is not open keeps its share of the requests without a session.
    """

    __slots__ = ("_by_name", "_shared", "_weights", "configured", "is_fixed", "name", "pools")

    def __init__(
        self,
        name: str,
        weights: Mapping[PoolName, int],
        pools: Mapping[PoolName, V],
        shared: Splits,
        *,
        is_fixed: bool = False,
    ) -> None:
        self.name = name
        self.configured = weights
        self.is_fixed = is_fixed
        self._weights = {pool: max(0, weight) for pool, weight in weights.items()}
        self.pools = tuple(pools[pool] for pool in weights)
        self._by_name = {pool.name: pool for pool in self.pools}
        self._shared = shared

    # Weights

    @property
    def weights(self) -> Mapping[PoolName, int]:
        """The weights in force."""
        override = self._shared.overrides.get(self.name)
        return self._weights if override is None else override.weights

    def loses_sessions(self, pool: V) -> bool:
        """Return whether an operator's override moves the sessions out of `pool`."""
        override = self._shared.overrides.get(self.name)
        return override is not None and override.moves_sessions and not override.weights[pool.name]

    def open_pools(self, failed: Collection[V] = ()) -> dict[V, int]:
        """Return the pools in which new sessions can begin now, with their weights."""
        weights = self.weights
        able = [
            pool
            for pool in self.pools
            if pool.chooser.balancer.accepts_sessions and pool not in failed
        ]
        return {pool: weights[pool.name] for pool in able if weights[pool.name]} or {
            pool: 1
            for pool in able
            if self.configured[pool.name] == BACKUP_WEIGHT and not self.loses_sessions(pool)
        }

    @property
    def shares(self) -> dict[PoolName, float]:
        """The part of the new sessions that each pool gets now; all 0 if none is open."""
        weights = self._all_pools() if self.is_fixed else self.open_pools()
        total = sum(weights.values()) or 1
        return {pool.name: weights.get(pool, 0) / total for pool in self.pools}

    def _all_pools(self) -> dict[V, int]:
        return {pool: self.weights[pool.name] for pool in self.pools}

    def draw(self, count: int, failed: Collection[V] = (), *, moves: bool = False) -> list[V]:
        """Draw pools for the next `count` sessions; `moves` marks an existing session.

        If no pool is open, all with a weight take turns: each has its own way to refuse clients.
        """
        self.take_back_picks()
        avoids_closed = not self.is_fixed or moves or failed
        weights = (self.open_pools(failed) if avoids_closed else None) or self._all_pools()
        pools = list(weights)
        bounds = list(accumulate(weights.values()))
        total = bounds[-1]
        draws = self._shared.count_draws(self.name, count)
        return [pools[bisect(bounds, draw * _GOLDEN_RATIO % 1 * total)] for draw in draws]

    def put_back(self, count: int) -> None:
        """Undo the latest `count` draws, which nobody has used."""
        self._shared.count_draws(self.name, -count)

    def take_back_picks(self) -> None:
        """Get back the draws that were made ahead of time; see `Balancer.undo_picks`."""
        for pool in self.pools:
            pool.chooser.balancer.take_back_picks()

    # Requests

    def inquiry(
        self, request: RequestHead, now: float, asked: Collection[SessionKey] = ()
    ) -> Proposal | None:
        """Return a claim to await before `choose`; see `BackendChooser.inquiry`."""
        first = self.pools[0]
        look_up = self._shared.table.look_up
        sessions = first.chooser.sessions
        ids = sessions.ids_to_ask_about(request)
        if sessions.learning_rules:
            ids = [(each.rule, each.value) for each in sessions.unknown_ids(request, now)] + ids
        for rule, value in ids:
            key = first.chooser.hasher.hash_in(self.name, rule, value)
            keys = (key, *(pool.chooser.hasher.hash(rule, value) for pool in self.pools))
            if key not in asked and all(look_up(each, now) is None for each in keys):
                name = version_name(first.name)
                return Proposal(key, first.name, name, KeySource.COOKIE, UNKNOWN_ID_TTL_S, None)
        return None

    def follow(self, request: RequestHead | None, client: bytes, now: float) -> V | None:
        """Return the pool of a session that stays where it is; None: `choose` has to decide."""
        sessions = self._sessions(request, client, now)
        issuer = self._issuer(sessions, request, now, ())
        if issuer is not None:
            return issuer
        begun = _begun(sessions)
        return begun[0][1] if begun and self._keeps(*begun[0], ()) else None

    def choose(
        self,
        request: RequestHead | None,
        client: bytes,
        now: float,
        *,
        near: V | None = None,
        failed: Collection[V] = (),
    ) -> tuple[V, Proposal | None]:
        """Return the pool for `request`, and the claim that has to confirm it; see `agreed`.

        No state changes until all stick-table look-ups are done.

        Args:
            request: None for a client without HTTP.
            near: a pool that knows the client, and is used if the choice is free.
            failed: the pools whose backends this request could not reach.
        """
        sessions = self._sessions(request, client, now)
        issuer = self._issuer(sessions, request, now, failed)
        if issuer is not None:
            return issuer, None
        if begun := _begun(sessions):
            (session, pool), *others = begun
            if self._keeps(session, pool, failed) or not self.open_pools(failed):
                return pool, None
            kept = (other for known, other in others if self._keeps(known, other, failed))
            return self._move(session, pool, failed, next(kept, None))
        # Only version pins remain: the session has left these pools. Follow its latest move.
        if left := [each for each in sessions if each[0].backend]:
            session, pool = max(left, key=lambda each: each[0].pinned_at)
            if (target := self._named_by(session.backend, failed)) is not None:
                return target, _confirmation(session, pool)
            return self._move(session, pool, failed)
        if near is not None and (near in failed or self.loses_sessions(near)):
            near = None
        if not sessions:
            return near or self.draw(1, failed)[0], None
        return self._begin(sessions, now, near, failed)

    def agreed(self, pin: Pin, proposed: V, failed: Collection[V] = ()) -> V:
        """Return the pool for a request whose claim has ended with `pin`.

        If `pin` is not a version pin, another node has found the session a backend in its own pool.
        """
        name = pin.backend if pool_named_by(pin.backend) else version_name(pin.pool)
        return self._named_by(name, failed) or proposed

    def _sessions(
        self, request: RequestHead | None, client: bytes, now: float
    ) -> list[tuple[PoolSession, V]]:
        """Return what each pool knows of the client, beginning with the session to follow."""
        found = [
            (_located(session, pool.chooser, request, now), pool)
            for pool in self.pools
            if (session := pool.chooser.sessions.by_rules(request, client, now)) is not None
        ]
        return sorted(found, key=_precedence) if len(found) > 1 else found

    def _issuer(
        self,
        sessions: Sequence[tuple[PoolSession, V]],
        request: RequestHead | None,
        now: float,
        failed: Collection[V],
    ) -> V | None:
        """Return the pool that has issued a session id in `request`, if it can still be used."""
        if request is None:
            return None
        first = self.pools[0].chooser
        ids = first.sessions.ids_in(request) if _yield_to_ids(sessions) else []
        if first.sessions.learning_rules:  # The pin of such an id may arrive after its version pin.
            passed = first.rules_asked[: sessions[0][0].found.place if sessions else None]
            unknown = first.sessions.unknown_ids(request, now)
            ids = [(each.rule, each.value) for each in unknown if each.rule in passed] + ids
        for rule, value in ids:
            for pool in self.pools:
                if pool.chooser.sessions.issued(rule, value, now) is not None:
                    return None if pool in failed or self.loses_sessions(pool) else pool
            pin = self._shared.table.look_up(first.hasher.hash_in(self.name, rule, value), now)
            if pin is not None and pin.by is rule.kind.recorded_as:
                return self._named_by(pin.backend, failed)
        return None

    def _keeps(self, session: PoolSession, pool: V, failed: Collection[V]) -> bool:
        if pool in failed or self.loses_sessions(pool):
            return False
        return pool.chooser.can_keep(session.backend, session.pinned_at)

    def _named_by(self, name: BackendName, failed: Collection[V]) -> V | None:
        """Return the pool that a version pin names, if a session can begin there."""
        pool = self._by_name.get(pool_named_by(name))
        return pool if pool is not None and self._can_begin(pool, failed) else None

    def _can_begin(self, pool: V, failed: Collection[V]) -> bool:
        return (
            pool not in failed
            and not self.loses_sessions(pool)
            and pool.chooser.balancer.accepts_sessions
        )

    def _begin(
        self,
        sessions: Sequence[tuple[PoolSession, V]],
        now: float,
        near: V | None,
        failed: Collection[V],
    ) -> tuple[V, Proposal | None]:
        """Choose for a key that has no pin in any pool."""
        session = sessions[0][0].found
        key = self.pools[0].chooser.hasher.hash_in(self.name, session.rule, session.value)
        pin = self._shared.table.look_up(key, now)
        if pin is not None and (pool := self._named_by(pin.backend, failed)) is not None:
            return pool, None
        pool = near or self.draw(1, failed)[0]
        if not pool.chooser.balancer.accepts_sessions:
            return pool, None
        keys = tuple(each.found.key for each, its in sessions if self._can_begin(its, failed))
        by_hash = NO_BACKEND if near else self._by_hash(key, failed)
        return pool, first_version_pin(
            key, pool.name, session.rule, in_place_of=pin, session_keys=keys, by_hash=by_hash
        )

    def _by_hash(self, key: bytes, failed: Collection[V]) -> BackendName:
        """Return the version that every node would choose for `key`; empty if no pool is open."""
        weights = self.open_pools(failed).items()
        scores = [(score(key, pool.name, weight), pool.name) for pool, weight in weights]
        return version_name(max(scores)[1]) if scores else NO_BACKEND

    def _move(
        self, session: PoolSession, pool: V, failed: Collection[V], target: V | None = None
    ) -> tuple[V, Proposal]:
        """Move a session out of `pool`: propose a version pin that outlasts its cookie there."""
        by_hash = NO_BACKEND if target else self._by_hash(session.found.key, failed)
        target = target or self.draw(1, failed, moves=True)[0]
        rule = session.found.rule
        key = session.found.key
        name = version_name(target.name)
        ttl_s = rule.ttl_s + rule.reseal_s
        return target, Proposal(
            key,
            pool.name,
            name,
            rule.kind.recorded_as,
            ttl_s,
            None,
            session.backend,
            session.epoch,
            by_hash=by_hash,
            is_shared=rule.is_shared and not self.loses_sessions(pool),  # Nobody may veto these.
        )


def _located(
    found: FoundSession, chooser: BackendChooser[Any], request: RequestHead | None, now: float
) -> PoolSession:
    """Return where the session is, by its pin or else by its cookie."""
    pin = chooser.sessions.renewable_pin(found, now)
    cookie = found.cookie
    if cookie is None or request is None:
        began_at = now if pin is None else pinned_at(pin, None)
    else:  # Cookies have whole seconds, and clients send the older one first (RFC 6265, 5.4).
        began_at = cookie.made_at + found.position / (len(request.lb_cookies) or 1)
    if pin is not None:
        return PoolSession(found, began_at, pin.backend, pin.epoch, pinned_at(pin, cookie))
    if cookie is None or is_over(found.rule, cookie, now):
        return PoolSession(found, began_at)
    sealed_at = cookie.refreshed_at
    overdue_s = max(0.0, now - sealed_at - found.rule.ttl_s - found.rule.reseal_s)
    return PoolSession(found, began_at, cookie.backend, cookie.epoch, sealed_at, overdue_s)


def _yield_to_ids(sessions: Sequence[tuple[PoolSession, V]]) -> bool:
    return not sessions or sessions[0][0].found.yields_to_ids


def _confirmation(session: PoolSession, pool: Version) -> Proposal | None:
    """Return the claim by which a room that has left `pool` waits for its old server to save."""
    rule = session.found.rule
    key = session.found.key
    if not rule.is_shared:
        return None
    return Proposal(
        key, pool.name, session.backend, rule.kind.recorded_as, rule.ttl_s, None, is_shared=True
    )


def _precedence(found: tuple[PoolSession, Version]) -> tuple[object, ...]:
    """Return the sort key that decides which session to follow, if a client has several.

    Sessions in pools that other routes also lead to come last. Of the rest the newest is in use:
    the client has left the others while the route did not lead to their pools.
    """
    session = found[0]
    is_shared = found[1].chooser.has_other_routes
    rank = session.found.place, 0 if session.found.cookie else session.found.position
    return rank, session.overdue_s, is_shared, session.began_at if is_shared else -session.began_at


def _begun(sessions: Sequence[tuple[PoolSession, V]]) -> list[tuple[PoolSession, V]]:
    """Return the sessions that are at a backend."""
    return [each for each in sessions if each[0].backend and not pool_named_by(each[0].backend)]
