"""Splits: which version of an application gets a request, if each version is a pool.

Suppose a route sends 90 % of new sessions to `stable` and 10 % to `canary`. The split picks the
pool, and that pool's `BackendChooser` picks the backend. A session belongs to the pool that has its
pin or has made its load-balancer cookie. So the split needs no record of its own, and a session
stays where it is when a route starts or stops splitting. Only a new session is drawn by weight.

Each pool has its own session keys, so agreeing on their pins cannot keep two nodes from choosing
two different pools. That is done by a version pin, which names a pool in place of a backend. The
cluster agrees on it before the session's own pin:

- For a new key, it is stored under a key of the split, and lasts until all nodes have the session's
  own pin.
- For a session that leaves its pool, it replaces the session's pin in that pool. So the old pool
  cannot take the session back, and all nodes drop their cached decisions for it.

Like the chooser, a split never waits. `choose` returns a pool, and perhaps a proposal for a version
pin. The caller claims that proposal (has the cluster agree on it), and passes the resulting pin to
`pool_after_claim`.

A session id that a backend has issued, such as a Socket.IO `sid`, may outrank the client's cookies,
because only that backend knows it.

Decision: docs/adr/0061-a-session-belongs-to-the-pool-that-has-its-pin.md.
"""

import math
from bisect import bisect
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple, Protocol

from meshlb.core.affinity.backend_chooser import UNKNOWN_ID_TTL_S, BackendChooser
from meshlb.core.affinity.decision import pinned_at
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.pins.version_pins import first_version_pin, pool_named_by, version_name
from meshlb.core.affinity.sessions import FoundSession, has_expired
from meshlb.core.pins.pin import NO_BACKEND, Choice, Pin, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.upstream.balancing import FindOffset, no_offset, score
from meshlb.model import BACKUP_WEIGHT, BackendName, KeySource, PoolName, SessionKey

_GOLDEN_RATIO: Final = (math.sqrt(5) - 1) / 2
"""Draw number n uses the fractional part of n times this. Consecutive draws spread evenly over 0 to
1, so shares are exact to a few sessions as soon as weights change, and the only state is a counter.
"""


class SplitPool(Protocol):
    """A pool as a split sees it."""

    @property
    def name(self) -> PoolName: ...

    @property
    def chooser(self) -> BackendChooser[Any]: ...


class PoolSession(NamedTuple):
    """The session that one pool has found for a request, and the backend at which it is."""

    found: FoundSession
    began_at: float
    """When the session started, which decides between several sessions of one client."""
    backend: BackendName = NO_BACKEND
    """The backend in its pin or cookie; empty if the session has not begun, or has expired. For a
    session that has left the pool, this is the `@pool:NAME` of a version pin.
    """
    epoch: int = 0
    """The epoch in that pin or cookie: how often the key has been pinned again."""
    pinned_at: float = 0.0
    """Since when the session has been at `backend`."""
    overdue_s: float = 0.0
    """How long ago the session would have expired, if its cookie did not outlive its pin."""


class SplitOverride(NamedTuple):
    """The weights that an operator has set in place of those in the configuration."""

    weights: dict[PoolName, int]
    moves_sessions: bool = False
    """Whether the pools with weight 0 lose their sessions, too."""


class SplitRegistry:
    """The state of all splits of a process, by their names; it outlasts reloads.

    Attributes:
        overrides: the weights that operators have set.
        draw_counts: the number of each split's next draw.
    """

    def __init__(self, table: StickTable, find_offset: FindOffset = no_offset) -> None:
        """Start without overrides.

        Args:
            find_offset: returns the number of a split's first draw in this process, so that not all
                nodes start with the same pool; see `balancing.RoundRobin`.
        """
        self.table = table
        self.overrides: Mapping[str, SplitOverride] = {}
        self.draw_counts: dict[str, int] = {}
        self._find_offset = find_offset

    def count_draws(self, name: str, count: int) -> range:
        """Advance a split's counter by `count`, and return the numbers of those draws."""
        first = self.draw_counts[name] if name in self.draw_counts else self._find_offset()
        self.draw_counts[name] = first + count
        return range(first, first + count)

    def keep_only(self, names: Collection[str]) -> None:
        """Drop the draw counters of the splits that are not in `names`."""
        self.draw_counts = {name: draw for name, draw in self.draw_counts.items() if name in names}


class Split[V: SplitPool]:
    """The pools of one route, with their weights. All of them have the same sticky rules.

    Attributes:
        name: identifies the split; it is the same for all routes with these pools.
        configured_weights: the weights in the configuration. `BACKUP_WEIGHT` marks a pool that gets
            new sessions only if no other one can.
        has_fixed_shares: whether a pool in which no session can begin still gets its share of the
            requests without a session.
    """

    __slots__ = (
        "_by_name",
        "_process_state",
        "_weights",
        "configured_weights",
        "has_fixed_shares",
        "name",
        "pools",
    )

    def __init__(
        self,
        name: str,
        weights: Mapping[PoolName, int],
        pools: Mapping[PoolName, V],
        process_state: SplitRegistry,
        *,
        is_fixed: bool = False,
    ) -> None:
        self.name = name
        self.configured_weights = weights
        self.has_fixed_shares = is_fixed
        # `BACKUP_WEIGHT` is negative, and counts as 0 here.
        self._weights = {pool: max(0, weight) for pool, weight in weights.items()}
        self.pools = tuple(pools[pool] for pool in weights)
        self._by_name = {pool.name: pool for pool in self.pools}
        self._process_state = process_state

    # Weights

    @property
    def weights(self) -> Mapping[PoolName, int]:
        """The weights in force."""
        override = self._process_state.overrides.get(self.name)
        return self._weights if override is None else override.weights

    def loses_sessions(self, pool: V) -> bool:
        """Return whether an operator's override moves the sessions out of `pool`."""
        override = self._process_state.overrides.get(self.name)
        return override is not None and override.moves_sessions and not override.weights[pool.name]

    def available_pools(self, failed: Collection[V] = ()) -> dict[V, int]:
        """Return the pools in which new sessions can begin now, with their weights.

        If no pool with a weight is available, the backup pools are returned, with equal weights.
        """
        weights = self.weights
        accepting = [
            pool
            for pool in self.pools
            if pool.chooser.balancer.accepts_sessions and pool not in failed
        ]
        return {pool: weights[pool.name] for pool in accepting if weights[pool.name]} or {
            pool: 1
            for pool in accepting
            if self.configured_weights[pool.name] == BACKUP_WEIGHT and not self.loses_sessions(pool)
        }

    @property
    def shares(self) -> dict[PoolName, float]:
        """The fraction of the new sessions that each pool gets now; all 0 if none can get any."""
        weights = self._all_weights() if self.has_fixed_shares else self.available_pools()
        total = sum(weights.values()) or 1
        return {pool.name: weights.get(pool, 0) / total for pool in self.pools}

    def _all_weights(self) -> dict[V, int]:
        return {pool: self.weights[pool.name] for pool in self.pools}

    def draw(self, count: int, failed: Collection[V] = (), *, is_move: bool = False) -> list[V]:
        """Draw pools by weight for the next `count` sessions.

        If no pool accepts new sessions, all pools with a weight take turns, because each has its
        own way to refuse clients.

        Args:
            failed: the pools that could not serve this request.
            is_move: whether the draw is for an existing session that has to leave its pool.
        """
        self.undo_advance_picks()
        skips_unavailable = not self.has_fixed_shares or is_move or failed
        weights = (
            self.available_pools(failed) if skips_unavailable else None
        ) or self._all_weights()

        pools = list(weights)
        weight_bounds = list(accumulate(weights.values()))
        total = weight_bounds[-1]
        draws = self._process_state.count_draws(self.name, count)
        # Each draw gives a point between 0 and `total`, which falls into the range of one pool.
        return [pools[bisect(weight_bounds, draw * _GOLDEN_RATIO % 1 * total)] for draw in draws]

    def put_back(self, count: int) -> None:
        """Undo the latest `count` draws, which nobody has used."""
        self._process_state.count_draws(self.name, -count)

    def undo_advance_picks(self) -> None:
        """Undo the unused draws that were made in advance for the C fast path."""
        for pool in self.pools:
            pool.chooser.balancer.undo_advance_picks()

    # Requests

    def inquiry(
        self, request: RequestHead, now: float, already_asked: Collection[SessionKey] = ()
    ) -> Proposal | None:
        """Return a claim to await before `choose`, if a session id in `request` has no pin here.

        Another node may have pinned the id in any of the pools, and the claim fetches that pin; see
        `BackendChooser.inquiry`. The keys in `already_asked` were already claimed, and are skipped.
        """
        first_pool = self.pools[0]  # All pools have the same rules, so any of them finds the ids.
        look_up = self._process_state.table.look_up
        finder = first_pool.chooser.sessions
        ids = finder.ids_to_ask_about(request)
        if finder.learning_rules:
            ids = [(found.rule, found.value) for found in finder.unknown_ids(request, now)] + ids
        for rule, value in ids:
            key = first_pool.chooser.hasher.hash_for_split(self.name, rule, value)
            if key in already_asked or look_up(key, now) is not None:
                continue
            if not any(pool.chooser.sessions.pin_of(rule, value, now) for pool in self.pools):
                # If the id turns out to be a new key, its session begins in the pool that the claim
                # names. So the weights decide, but by hash: a mere question must not use up a draw.
                name = self._choose_by_hash(key, ()) or version_name(
                    max(self.weights, key=self.weights.__getitem__)
                )
                # `KeySource.COOKIE` keeps the resulting pin from counting as that of an id which a
                # backend has issued.
                return Proposal(
                    key,
                    pool_named_by(name),
                    name,
                    KeySource.COOKIE,
                    UNKNOWN_ID_TTL_S,
                    None,  # No `max_age_s`.
                    session_keys=tuple(
                        pool.chooser.hasher.hash(rule, value) for pool in self.pools
                    ),
                )
        return None

    def pool_if_pinned(self, request: RequestHead | None, client: bytes, now: float) -> V | None:
        """Return the pool of a session that stays where it is; None if `choose` has to decide."""
        sessions = self._find_sessions(request, client, now)
        issuing_pool = self._issuing_pool(sessions, request, now, ())
        if issuing_pool is not None:
            return issuing_pool

        # These are (session, pool) pairs, beginning with the session to follow.
        active = _active_sessions(sessions)
        return active[0][1] if active and self._can_stay(*active[0], (), now) else None

    def choose(
        self,
        request: RequestHead | None,
        client: bytes,
        now: float,
        *,
        favoured: V | None = None,
        failed: Collection[V] = (),
    ) -> tuple[V, Proposal | None]:
        """Return the pool for `request`, and a proposal that has to be claimed first, if any.

        Pass the result of that claim to `pool_after_claim`. No draw is made until all stick-table
        look-ups are done.

        Args:
            request: None for a client without HTTP.
            favoured: a pool that already knows the client, and is used if any pool will do.
            failed: the pools whose backends this request could not reach.
        """
        sessions = self._find_sessions(request, client, now)
        issuing_pool = self._issuing_pool(sessions, request, now, failed)
        if issuing_pool is not None:
            return issuing_pool, None

        # A session stays in its pool if it can, or if it has nowhere to go. Otherwise it moves,
        # preferably to a pool in which the client has another session.
        if active := _active_sessions(sessions):
            (session, pool), *others = active
            if self._can_stay(session, pool, failed, now) or not self.available_pools(failed):
                return pool, None
            usable_pools = (
                other_pool
                for other_session, other_pool in others
                if self._can_stay(other_session, other_pool, failed, now)
            )
            return self._move(session, pool, failed, next(usable_pools, None))

        # Only version pins remain: the session has left these pools. Follow its latest move.
        if moved := [pair for pair in sessions if pair[0].backend]:
            session, pool = max(moved, key=lambda pair: pair[0].pinned_at)
            if (target := self._usable_pool_named(session.backend, failed)) is not None:
                return target, _room_wait_claim(session, pool)
            return self._move(session, pool, failed)

        # The client has no session yet.
        if sessions and sessions[0][0].found.rule.jwt_claim:
            favoured = _pool_of_cookie(sessions, request, now) or favoured
        if favoured is not None and (favoured in failed or self.loses_sessions(favoured)):
            favoured = None
        if not sessions:  # It has no key either, so there is nothing to agree on.
            return favoured or self.draw(1, failed)[0], None
        return self._place_new_key(sessions, now, favoured, failed)

    def pool_after_claim(self, pin: Pin, proposed: V, failed: Collection[V] = ()) -> V:
        """Return the pool for a request whose claim has ended with `pin`.

        If `pin` is not a version pin, another node has found the session a backend in its own pool.
        If the pool of `pin` cannot be used, the result is the `proposed` one.
        """
        name = pin.backend if pool_named_by(pin.backend) else version_name(pin.pool)
        return self._usable_pool_named(name, failed) or proposed

    def _find_sessions(
        self, request: RequestHead | None, client: bytes, now: float
    ) -> list[tuple[PoolSession, V]]:
        """Return each pool's session for the client, with that pool; the one to follow is first."""
        found = [
            (_locate_session(session, pool.chooser, request, now), pool)
            for pool in self.pools
            if (session := pool.chooser.sessions.find_by_rules(request, client, now)) is not None
        ]
        return sorted(found, key=_session_sort_key) if len(found) > 1 else found

    def _issuing_pool(
        self,
        sessions: Sequence[tuple[PoolSession, V]],
        request: RequestHead | None,
        now: float,
        failed: Collection[V],
    ) -> V | None:
        """Return the pool whose backend has issued a session id in `request`, if it is usable."""
        if request is None:
            return None

        chooser = self.pools[0].chooser  # All pools have the same rules.
        ids = chooser.sessions.ids_in(request) if _may_yield_to_ids(sessions) else []
        if chooser.sessions.learning_rules:
            # A rule with `learn` ignores an id without a pin, but that pin may arrive after the
            # id's version pin. So also try the ignored ids of rules before the one that matched.
            earlier_rules = chooser.routing_rules[
                : sessions[0][0].found.rule_index if sessions else None
            ]
            unknown = chooser.sessions.unknown_ids(request, now)
            ids = [
                (found.rule, found.value) for found in unknown if found.rule in earlier_rules
            ] + ids

        for rule, value in ids:
            has_moved = False
            for pool in self.pools:
                # A pin in its grace period counts too: the pool's own `inquiry` renews it.
                pin = pool.chooser.sessions.pin_of(rule, value, now)
                if pin is not None and pool_named_by(pin.backend):
                    has_moved = True
                elif pin is not None and pin.by is rule.kind.recorded_as:
                    return None if pool in failed or self.loses_sessions(pool) else pool
            if has_moved:
                continue  # The split's version pin may still name the pool that the id has left.
            pin = self._process_state.table.look_up(
                chooser.hasher.hash_for_split(self.name, rule, value), now
            )
            # A version pin with another source is from `inquiry`, and not from a response.
            if pin is not None and pin.by is rule.kind.recorded_as:
                return self._usable_pool_named(pin.backend, failed)
        return None

    def _can_stay(self, session: PoolSession, pool: V, failed: Collection[V], now: float) -> bool:
        """Return whether `session` can stay in `pool`."""
        if pool in failed or self.loses_sessions(pool):
            return False
        chooser = pool.chooser
        if chooser.balancer.accepts_sessions:
            return True
        found = session.found
        if not (
            chooser.can_serve_session(session.backend, session.pinned_at)
            or chooser.keeps_pin_at(
                found.cookie_rule or found.rule, session.backend, session.pinned_at
            )
        ):
            return False
        # Only its backend keeps the session here, and `meshlb unpin` may have ended that. The
        # cookie still names the backend then, but its pin cannot be restored.
        cookie = found.cookie
        if found.pin is not None or cookie is None or has_expired(found.rule, cookie, now):
            return True
        return chooser.pins.restore_from_cookie(found.rule, cookie, now) is not None

    def _usable_pool_named(self, name: BackendName, failed: Collection[V]) -> V | None:
        """Return the pool that a version pin names, if a session can begin there."""
        pool = self._by_name.get(pool_named_by(name))
        return pool if pool is not None and self._can_begin(pool, failed) else None

    def _can_begin(self, pool: V, failed: Collection[V]) -> bool:
        return (
            pool not in failed
            and not self.loses_sessions(pool)
            and pool.chooser.balancer.accepts_sessions
        )

    def _place_new_key(
        self,
        sessions: Sequence[tuple[PoolSession, V]],
        now: float,
        favoured: V | None,
        failed: Collection[V],
    ) -> tuple[V, Proposal | None]:
        """Choose the pool for a key that has no pin in any pool, and propose its version pin."""
        session = sessions[0][0].found
        key = self.pools[0].chooser.hasher.hash_for_split(self.name, session.rule, session.value)
        pin = self._process_state.table.look_up(key, now)
        if pin is not None and (pool := self._usable_pool_named(pin.backend, failed)) is not None:
            return pool, None

        # A node that may have to decide alone uses `by_hash`, so that isolated nodes choose alike.
        by_hash = NO_BACKEND if favoured else self._choose_by_hash(key, failed)
        if session.rule.is_shared and all(p.chooser.balancer.hashes_keys for p in self.pools):
            # A document that is opened again has to find its pool, as well as its backend there.
            favoured = favoured or self._usable_pool_named(by_hash, failed)
        pool = favoured or self.draw(1, failed)[0]
        if not pool.chooser.balancer.accepts_sessions:
            return pool, None  # No session will begin there, so there is nothing to pin.
        keys = tuple(
            pool_session.found.key
            for pool_session, its_pool in sessions
            if self._can_begin(its_pool, failed)
        )
        return pool, first_version_pin(
            key, pool.name, session.rule, in_place_of=pin, session_keys=keys, by_hash=by_hash
        )

    def _choose_by_hash(self, key: bytes, failed: Collection[V]) -> BackendName:
        """Return the `@pool:NAME` that every node would choose for `key`, by rendezvous hashing.

        The result is empty if no pool accepts new sessions.
        """
        weights = self.available_pools(failed).items()
        scores = [(score(key, pool.name, weight), pool.name) for pool, weight in weights]
        return version_name(max(scores)[1]) if scores else NO_BACKEND

    def _move(
        self, session: PoolSession, pool: V, failed: Collection[V], target: V | None = None
    ) -> tuple[V, Proposal]:
        """Move a session out of `pool`, to `target` or else to a pool that is drawn by weight.

        Return the new pool, and the proposal of a version pin that replaces the session's pin in
        `pool`. It outlasts the session's cookie for that pool.
        """
        by_hash = NO_BACKEND if target else self._choose_by_hash(session.found.key, failed)
        target = target or self.draw(1, failed, is_move=True)[0]
        rule = session.found.rule
        key = session.found.key
        name = version_name(target.name)
        # A cookie is valid for the ttl plus `reseal_s`, the interval at which it is renewed.
        ttl_s = rule.ttl_s + rule.reseal_s
        return target, Proposal(
            key,
            pool.name,
            name,
            rule.kind.recorded_as,
            ttl_s,
            None,  # No `max_age_s`.
            session.backend,
            session.epoch,
            by_hash=by_hash,
            choice=Choice.ANY if by_hash else Choice.FIXED,
            # The move of a room may be refused, but not if an operator has ordered it.
            is_shared=rule.is_shared and not self.loses_sessions(pool),
        )


def _locate_session(
    found: FoundSession, chooser: BackendChooser[Any], request: RequestHead | None, now: float
) -> PoolSession:
    """Return where the session is, by its pin or else by its cookie."""
    pin = chooser.sessions.renewable_pin(found, now)
    cookie = found.cookie
    if cookie is None or request is None:
        began_at = now if pin is None else pinned_at(pin, None)
    else:
        # Cookies have whole seconds. Their order breaks ties, because clients send the older one
        # first (RFC 6265, 5.4).
        began_at = cookie.made_at + found.cookie_index / (len(request.lb_cookies) or 1)

    if pin is not None:
        return PoolSession(found, began_at, pin.backend, pin.epoch, pinned_at(pin, cookie))
    if cookie is None or has_expired(found.rule, cookie, now):
        return PoolSession(found, began_at)
    sealed_at = cookie.refreshed_at
    overdue_s = max(0.0, now - sealed_at - found.rule.ttl_s - found.rule.reseal_s)
    return PoolSession(found, began_at, cookie.backend, cookie.epoch, sealed_at, overdue_s)


def _pool_of_cookie[V: SplitPool](
    claims: Sequence[tuple[PoolSession, V]], request: RequestHead | None, now: float
) -> V | None:
    """Return the pool in which the cookie that comes with a token's claim has its session.

    If both rules have `failover = false`, that pool may be down, and then refuses the client.
    """
    sessions = [
        (_locate_session(by_cookie, pool.chooser, request, now), pool)
        for claim, pool in claims
        if (by_cookie := pool.chooser.sessions.cookie_behind_claim(claim.found, request, now))
    ]
    active = _active_sessions(sorted(sessions, key=_session_sort_key))
    claim_fails_over = claims[0][0].found.rule.fails_over
    for session, pool in active:
        chooser = pool.chooser
        if chooser.can_serve_session(session.backend, session.pinned_at):
            return pool
        if not claim_fails_over and chooser.keeps_pin_at(
            session.found.rule, session.backend, session.pinned_at
        ):
            return pool
    return None


def _may_yield_to_ids[V: SplitPool](sessions: Sequence[tuple[PoolSession, V]]) -> bool:
    """Return whether a session id that a backend has issued may outrank the client's sessions."""
    return not sessions or sessions[0][0].found.yields_to_ids


def _room_wait_claim(session: PoolSession, pool: SplitPool) -> Proposal | None:
    """Return the claim by which a room that has left `pool` waits for its old server to save.

    Return None for a session that is not a room.
    """
    rule = session.found.rule
    key = session.found.key
    if not rule.is_shared:
        return None
    return Proposal(
        key, pool.name, session.backend, rule.kind.recorded_as, rule.ttl_s, None, is_shared=True
    )


def _session_sort_key(session_and_pool: tuple[PoolSession, SplitPool]) -> tuple[object, ...]:
    """Return the sort key that decides which session to follow, if a client has several.

    The order of the rules counts first, and then how long a session is overdue. After that,
    sessions in pools that other routes also lead to come last, the oldest first. Of the rest the
    newest is in use: the client has left the others while the route did not lead to their pools.
    """
    session = session_and_pool[0]
    has_other_routes = session_and_pool[1].chooser.has_other_routes
    rule_order = session.found.rule_index, 0 if session.found.cookie else session.found.cookie_index
    age_order = session.began_at if has_other_routes else -session.began_at
    return rule_order, session.overdue_s, has_other_routes, age_order


def _active_sessions[V: SplitPool](
    sessions: Sequence[tuple[PoolSession, V]],
) -> list[tuple[PoolSession, V]]:
    """Return the sessions that are at a backend, and so are not new, expired or moved away."""
    return [pair for pair in sessions if pair[0].backend and not pool_named_by(pair[0].backend)]
