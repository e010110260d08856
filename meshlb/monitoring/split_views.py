"""Describes a node's traffic splits for the admin API, and finds the pools that have a fallback.

A split divides the new sessions of a route among pools by weight, such as 90 to stable and 10 to
canary. An operator can override the configured weights at run time.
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

    pins = Counter[PoolName]()  # The number of pins of each pool.
    for (pool, backend), count in store.counts().items() if splits else ():
        # A session pinned to an endpoint (one address of a backend) has a pin to the backend too.
        pins[pool] += 0 if is_endpoint(backend) else count

    def view(weights: PoolWeights, pools: Iterable[SplitPoolView]) -> SplitView:
        name = weights.name
        override = None
        # The replicated record says who has set the override, and when. A split's record has only
        # one name, so the second one, which would be a backend's, is empty.
        if name in overrides and (record := mesh.overrides.setting(SPLIT, name, "")):
            override = SplitOverrideView(by=record.by, at=iso_time(record.stamp_ms / 1000))
        route_labels = tuple(routes.get(weights, ()))
        return SplitView(name=name, routes=route_labels, override=override, pools=tuple(pools))

    views = {
        weights: view(weights, _split_pool_views(split, pins)) for weights, split in splits.items()
    }
    # Add the overrides of splits that no route has any more.
    for name in sorted(overrides.keys() - {split.name for split in splits.values()}):
        weights = PoolWeights(overrides[name].weights.items())
        views[weights] = view(weights, _orphaned_override_pools(overrides[name]))
    return views


def _routes_of_splits(settings: Settings) -> dict[PoolWeights, dict[str, None]]:
    """Return, for each split, labels of the routes that use it, such as "web: example.com/app"."""
    routes: dict[PoolWeights, dict[str, None]] = {}  # The inner dicts serve as ordered sets.
    # Sites are the hosts that Kubernetes objects define. Most are simple and have no splits, so
    # only the others are searched.
    non_simple_sites = Sites(settings.sites.non_simple)
    for listener in settings.listeners:
        if listener.split is not None:
            routes.setdefault(listener.split, {})[listener.name] = None
        for sni in listener.sni:
            if sni.split is not None:
                routes.setdefault(sni.split, {})[f"{listener.name}: {', '.join(sni.names)}"] = None
        for route in all_routes(listener, non_simple_sites):
            if route.split is not None:
                host_path = (route.host or "") + (route.path or "")
                label = f"{listener.name}: {host_path}" if host_path else listener.name
                # Further conditions (`also`) tell routes with the same host and path apart, such as
                # a canary's route for testers.
                label += " (with a condition)" if route.also else ""
                routes.setdefault(route.split, {})[label] = None
    return routes


def _split_pool_views(split: Split[Pool], pins: Mapping[PoolName, int]) -> Iterable[SplitPoolView]:
    shares = split.shares
    for pool in split.pools:
        yield SplitPoolView(
            name=pool.name,
            weight=split.weights[pool.name],
            # The configured weight of a backup pool is stored as a negative number; show it as 0.
            configured_weight=max(0, split.configured_weights[pool.name]),
            share=shares[pool.name],
            is_available=pool.chooser.balancer.accepts_sessions,
            is_backup=split.configured_weights[pool.name] < 0,
            moves_sessions=split.loses_sessions(pool),
            pins=pins.get(pool.name, 0),
        )


def _orphaned_override_pools(override: SplitOverride) -> Iterable[SplitPoolView]:
    """Yield the pools of an override whose split no route has any more."""
    for name, weight in override.weights.items():
        # If the override moves sessions, it moves those of the pools with weight 0.
        moves_sessions = override.moves_sessions and not weight
        yield SplitPoolView(name=name, weight=weight, moves_sessions=moves_sessions)


def find_pools_with_fallback(plane: DataPlane) -> set[PoolName]:
    """Return the unavailable pools whose routes can all use another pool of their split."""
    splits = plane.route_splits.values()
    pools = (pool for split in splits for pool in split.pools)
    unavailable = {pool.name for pool in pools if not pool.chooser.balancer.accepts_sessions}
    if not unavailable:
        return unavailable

    # A pool has no fallback if no pool of its split can take new sessions,
    without_fallback = {
        pool.name for split in splits if not split.available_pools() for pool in split.pools
    }
    # or if it has a share of a fixed split, which does not pass that share on to other pools,
    without_fallback.update(
        name
        for split in splits
        if split.has_fixed_shares
        for name, weight in split.weights.items()
        if weight
    )
    # or if a listener or an Ingress host (site) also uses it outside any split.
    without_fallback.update(*(listener.unsplit_pools for listener in plane.settings.listeners))
    without_fallback.update(*(site.unsplit_pools for site in plane.settings.sites.hosts.values()))
    return unavailable - without_fallback
