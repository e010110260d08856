"""Warns an operator of effects of a change that they may not expect, as one node sees them.

For example, `meshlb drain web1` may leave a pool without a backend, and `meshlb ready web1` brings
no new sessions while web1 has weight 0. A `change` here is the response of the route that made
it, such as `{"pool": "app", "backend": "web1", "state": "up"}`.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshlb.cluster.backends.overrides import Overrides
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.affinity.split import Split, SplitOverride
from meshlb.model import BackendId, BackendState, PoolName
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

EVERYTHING = "*"
"""The scope of a change that may affect any pool."""


def without_backend(plane: DataPlane, scope: str) -> Iterator[str]:
    """Yield a sentence for each pool or split in `scope` that cannot serve new clients."""
    needed = set[PoolName]().union(
        *(listener.unsplit_pools for listener in plane.settings.listeners),
        *(site.unsplit_pools for site in plane.settings.sites.hosts.values()),
    )
    for name, pool in plane.pools.items():
        if (
            scope in (EVERYTHING, name)
            and name in needed
            and not pool.chooser.balancer.accepts_sessions
        ):
            yield f"new clients of pool {name} get no backend: {_why_closed(pool)}"
    for split in plane.route_splits.values():
        if scope in (EVERYTHING, split.name, *split.weights):
            yield from _closed_pools(split, is_changed=scope == split.name)


def _closed_pools(split: Split[Pool], *, is_changed: bool) -> Iterator[str]:
    able = [pool for pool in split.pools if pool.chooser.balancer.accepts_sessions]
    weights = " ".join(f"{pool.name}={100 * (pool in able[:1])}" for pool in split.pools)
    for pool in split.pools:
        if pool in able or not split.weights[pool.name]:
            continue
        if split.is_fixed or not split.open_pools():
            yield (
                f"new clients of split {split.name} get 503 from pool {pool.name}:"
                f" {_why_closed(pool)}" + (f", or run `meshlb split {weights}`" if able else "")
            )
        elif is_changed:
            yield f"pool {pool.name} has a weight, but gets no clients: {_why_closed(pool)}"


def _why_closed(pool: Pool) -> str:
    """Explain why a pool takes no new sessions, naming the cause that is quickest to fix."""
    backends = [each for each in pool.backends.values() if each.is_sticky]
    if not backends:
        return "it has no backend that takes sessions; add one"
    backend = max(backends, key=lambda each: each.healthy)
    if backend.healthy and (obstacle := _obstacle(pool, backend)):
        return obstacle
    return f"its backends are down ({backend.name}: {backend.reason}); start or repair them"


def _obstacle(pool: Pool, backend: Backend) -> str:
    """Return the setting that keeps new sessions from `backend`, and how to undo it."""
    name = f"{pool.name}/{backend.name}"
    if backend.admin_state is not BackendState.UP:
        return f"{backend.name} is set to {backend.admin_state}; run `meshlb ready {name}`"
    if backend.asks_for_drain and backend.healthy:
        return f"{backend.name} asks for a drain by its health check; let it respond as usual"
    if not backend.weight:
        wanted = "--reset" if backend.configured_weight else "1"
        return f"{backend.name} has weight 0; run `meshlb weight {name} {wanted}`"
    return ""


def _backends_in(plane: DataPlane, change: Mapping[str, Any]) -> Iterable[tuple[Pool, Backend]]:
    pool = plane.pools.get(change.get("pool", ""))
    if pool is None:
        return ()
    return [(pool, b) for name, b in pool.backends.items() if change.get("backend", name) == name]


def hidden_effects(plane: DataPlane, change: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings if a backend that was just enabled or weighted still gets no new sessions."""
    if change.get("state") != BackendState.UP and not change.get("weight"):
        return
    for pool, backend in _backends_in(plane, change):
        if obstacle := _obstacle(pool, backend):
            yield f"{backend.name} of pool {pool.name} still gets no new sessions: {obstacle}"
    for split in plane.route_splits.values():
        if split.name in plane.splits.overrides and split.weights.get(change.get("pool", "")) == 0:
            yield (
                f"pool {change['pool']} gets no new sessions from split {split.name}, until"
                " `meshlb split` gives it a weight again"
            )


def overruled(plane: DataPlane, known: Overrides, change: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each state or weight for which a later override has beaten `change`."""
    advice = "another override has a later time; repeat this command to replace it"
    for pool, backend in _backends_in(plane, change):
        name = f"{backend.name} of pool {pool.name}"
        latest = known.latest(pool.name, backend.name)
        if latest is not None and change.get("state", latest.state) != latest.state:
            yield f"{name} is set to {latest.state} by node {latest.by}: {advice}"
        if change.get("weight", backend.weight) != backend.weight:
            yield f"{name} has weight {backend.weight}: {advice}"


class OverridesInForce:
    """A snapshot of the overrides before a change, to find those that the change ends."""

    def __init__(self, plane: DataPlane) -> None:
        self._plane = plane
        self._backends: dict[BackendId, tuple[Backend, BackendState]] = {
            (pool.name, name): (backend, backend.admin_state)
            for pool in plane.pools.values()
            for name, backend in pool.backends.items()
            if backend.admin_state is not BackendState.UP or backend.weight_override is not None
        }
        overrides = plane.splits.overrides.items()
        self._splits = {name: each for name, each in overrides if name in plane.settings.splits}
        self._configured = [(each.name, each.configured) for each in plane.route_splits.values()]

    def extended_splits(self) -> Iterator[tuple[str, str, SplitOverride]]:
        """Yield the old name, new name and weights of splits that only gained pools of weight 0."""
        splits = self._plane.settings.splits
        for name in splits.keys() - dict(self._configured):
            routes = [r.configured for r in self._plane.route_splits.values() if r.name == name]
            zeros = {pool: 0 for weights in routes for pool in weights}
            extended = [(old, {**zeros, **weights}) for old, weights in self._configured]
            origins = {old for old, weights in extended if weights in routes}
            if len(origins) != 1 or (old := origins.pop()) in splits or old not in self._splits:
                continue
            # An override applies to all routes with these pools, so none may have other weights.
            if all((old, weights) in extended for weights in routes):
                before = self._splits[old]
                yield old, name, before._replace(weights=zeros | before.weights)

    def mark_carried_over(self, split: str) -> None:
        """Note that the override of `split` was carried over, so that `ended` does not warn."""
        self._splits.pop(split, None)

    def ended(self) -> Iterator[str]:
        """Yield a warning for each override that the change has ended as a side effect."""
        yield from self._ended_for_backends()
        for name, before in self._splits.items():
            now = self._plane.splits.overrides.get(name)
            weights = before.weights.items()
            if name not in self._plane.settings.splits:
                yield (
                    f"the weights {PoolWeights(weights)} from `meshlb split` no longer apply, as no"
                    " route has exactly these pools now; the file decides until you set others"
                )
            elif before.moves_sessions and now and not now.moves_sessions:
                emptied = [pool for pool, weight in weights if not weight]
                if not all(now.weights[pool] for pool in emptied):
                    yield f"this ends the --move of split {name}; add --move to continue it"

    def _ended_for_backends(self) -> Iterator[str]:
        pools = self._plane.pools
        orphans = {}
        for (pool, name), (before, state) in self._backends.items():
            now = pools[pool].backends.get(name) if pool in pools else None
            if now is None:
                what = f"weight {before.weight}" if state is BackendState.UP else state
                orphans[before.address] = f"the override of {pool}/{name} ({what})"
            elif (state, now.admin_state) == (BackendState.MAINTENANCE, BackendState.DRAINING):
                yield (
                    f"this ends the maintenance of {name}, so its sessions reach it again;"
                    f" `meshlb maintenance {pool}/{name}` undoes that"
                )
        for each in pools.values() if orphans else ():
            for name, backend in each.backends.items():
                if backend.address in orphans and (each.name, name) not in self._backends:
                    yield (
                        f"{orphans[backend.address]} does not apply to {each.name}/{name}, which"
                        " has the same address; set it again for that name"
                    )
