"""Describes the splits of a node's routes for operators, and finds pools that have a substitute.

A *split* divides the new sessions of a route among pools by weight, such as 90 to stable and 10 to
canary. An *override* has the weights that an operator has set at run time instead.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from meshlb.cluster.backends.split_overrides import SPLIT
from meshlb.cluster.mesh import Mesh
from meshlb.config.schema import Settings
from meshlb.config.schema.sites import Sites
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.affinity.split import Split, SplitOverride
from meshlb.model import PoolName
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.routing.routes_from_settings import all_routes
from meshlb.store import LmdbPins
from meshlb.upstream.backend import is_endpoint
from meshlb.upstream.pool import Pool
from meshlb.views import SplitOverrideView, SplitPoolView, SplitView, iso_time


def split_views(mesh: Mesh, store: LmdbPins, plane: DataPlane) -> dict[PoolWeights, SplitView]:
    """Return all splits by their configured weights, then the overrides whose routes are gone."""
    splits = plane.route_splits
    overrides = plane.splits.overrides
    routes = _routes_of_splits(plane.settings) if splits else {}
    pins = Counter[PoolName]()
    for (pool, backend), count in store.counts().items() if splits else ():
        # A session pinned to an endpoint (one address of a backend) has a pin to the backend too.
        pins[pool] += 0 if is_endpoint(backend) else count

    def view(weights: PoolWeights, pools: Iterable[SplitPoolView]) -> SplitView:
        name = weights.name
        override = None
        if name in overrides and (made := mesh.overrides.setting(SPLIT, name, "")):
            override = SplitOverrideView(by=made.by, at=iso_time(made.stamp_ms / 1000))
        places = tuple(routes.get(weights, ()))
        return SplitView(name=name, routes=places, override=override, pools=tuple(pools))

    views = {weights: view(weights, _pools(split, pins)) for weights, split in splits.items()}
    for name in sorted(overrides.keys() - {split.name for split in splits.values()}):
        weights = PoolWeights(overrides[name].weights.items())
        views[weights] = view(weights, _unused_pools(overrides[name]))
    return views


def _routes_of_splits(settings: Settings) -> dict[PoolWeights, dict[str, None]]:
    """Return the listeners, hosts and paths of the routes with each split."""
    routes: dict[PoolWeights, dict[str, None]] = {}
    # Most sites are simple and have no splits, so only the others (`special`) are searched.
    with_splits = Sites(settings.sites.special)
    for listener in settings.listeners:
        if listener.split is not None:
            routes.setdefault(listener.split, {})[listener.name] = None
        for sni in listener.sni:
            if sni.split is not None:
                routes.setdefault(sni.split, {})[f"{listener.name}: {', '.join(sni.names)}"] = None
        for route in all_routes(listener, with_splits):
            if route.split is not None:
                place = (route.host or "") + (route.path or "")
                shown = f"{listener.name}: {place}" if place else listener.name
                # Further conditions (`also`) tell routes with the same host and path apart, such as
                # a canary's route for testers.
                shown += " (with a condition)" if route.also else ""
                routes.setdefault(route.split, {})[shown] = None
    return routes


def _pools(split: Split[Pool], pins: Mapping[PoolName, int]) -> Iterable[SplitPoolView]:
    shares = split.shares
    for pool in split.pools:
        yield SplitPoolView(
            name=pool.name,
            weight=split.weights[pool.name],
            configured_weight=max(0, split.configured[pool.name]),
            share=shares[pool.name],
            is_available=pool.chooser.balancer.accepts_sessions,
            moves_sessions=split.loses_sessions(pool),
            pins=pins.get(pool.name, 0),
        )


def _unused_pools(override: SplitOverride) -> Iterable[SplitPoolView]:
    for name, weight in override.weights.items():
        moves = override.moves_sessions and not weight
        yield SplitPoolView(name=name, weight=weight, moves_sessions=moves)


def covered_pools(plane: DataPlane) -> set[PoolName]:
    """Return the unavailable pools whose routes can all use another pool of their split."""
    splits = plane.route_splits.values()
    pools = (pool for split in splits for pool in split.pools)
    unavailable = {pool.name for pool in pools if not pool.chooser.balancer.accepts_sessions}
    if not unavailable:
        return unavailable
    # A pool has no substitute if no pool of its split can take new sessions,
    needed = {pool.name for split in splits if not split.open_pools() for pool in split.pools}
    # or if it has a share of a fixed split, which does not pass that share on to other pools,
    needed.update(name for s in splits if s.is_fixed for name, share in s.weights.items() if share)
    # or if a listener or a site also uses it outside any split.
    needed.update(*(listener.unsplit_pools for listener in plane.settings.listeners))
    needed.update(*(site.unsplit_pools for site in plane.settings.sites.hosts.values()))
    return unavailable - needed
