"""Finds the rooms that a reload may move to another backend, and holds back their requests.

All clients of a room must be at one backend. A reload can move the room without changing its pin:
it can give a backend another address, change how the keys of rooms are made, or send a route to
another pool. The pool's `RoomGate` is then closed, which makes the room's requests wait for a
moment while the nodes apply the change.

Only the settings are compared, because a node without connections of the room must wait too.
"""

from collections.abc import Iterator, Mapping, Sequence

from meshlb.config.schema import ListenerSettings, RouteSettings, Settings
from meshlb.config.schema.tls import SniSettings
from meshlb.model import PoolName
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.upstream.pool import Pool, select_changed_pools

type _RoutingRules = Sequence[ListenerSettings | SniSettings | RouteSettings]
"""The routing rules of one listener or Kubernetes site: all that may name a `pool` or `split`."""


def close_room_gates(
    old_settings: Settings, old_pools: Mapping[PoolName, Pool], change: PreparedChange, now: float
) -> bool:
    """Close the gates of the pools whose rooms `change` may move.

    Return whether a routing rule that leads to rooms has changed. The first two arguments are the
    settings and the pools that `change` replaces.
    """
    for pool in select_changed_pools(change.pools, change.changed_pool_names):
        if pool.has_rooms:
            old_pool = old_pools.get(pool.name, pool)
            if old_pool is not pool:
                _close_gate_if_changed(old_pool, pool, now)

    is_rerouted = False
    for old_rules, new_rules in _changed_routing_rules(old_settings, change):
        old_room_routes = _rules_to_room_pools(old_rules, old_pools)
        new_room_routes = _rules_to_room_pools(new_rules, change.pools)
        if old_room_routes and old_room_routes != new_room_routes:
            is_rerouted = True
            old_pool_names = {name for _, pool_names in old_room_routes for name in pool_names}
            added = [route for route in new_room_routes if route not in old_room_routes]
            # If routes were only removed, their rooms may go to any remaining one.
            for _, pool_names in added or new_room_routes:
                for name in pool_names:
                    if old_pool_names != {name}:  # Otherwise the rooms stay in the same pool.
                        change.pools[name].chooser.room_gate.close(now)
    return is_rerouted


def _close_gate_if_changed(old_pool: Pool, pool: Pool, now: float) -> None:
    gate = pool.chooser.room_gate
    gate.inherit(old_pool.chooser.room_gate, now)  # Waits that have begun go on in the new pool.
    removed_rules = {rule.label for rule in old_pool.rules} - {rule.label for rule in pool.rules}
    if removed_rules:  # The rooms of such a sticky rule get other session keys.
        gate.close(now)
    for name, old_backend in old_pool.backends.items():
        if pool.backends.get(name, old_backend).address != old_backend.address:
            # Only the rooms at this backend have to wait.
            gate.close(now, name, old_backend.address)


def _changed_routing_rules(
    old_settings: Settings, change: PreparedChange
) -> Iterator[tuple[_RoutingRules, _RoutingRules]]:
    """Yield the old and the new routing rules of each listener and site that may have changed."""
    new_settings = change.settings
    old_listeners = {listener.name: listener for listener in old_settings.listeners}
    for listener in new_settings.listeners:
        old_listener = old_listeners.get(listener.name, listener)
        if old_listener is not listener:
            # The listener itself is the last rule, since it names the default pool.
            old_rules: _RoutingRules = (*old_listener.sni, *old_listener.routes, old_listener)
            yield old_rules, (*listener.sni, *listener.routes, listener)

    for host in (
        new_settings.sites.hosts if change.sites_change is None else change.sites_change.hosts
    ):
        old_site = old_settings.sites.hosts.get(host)
        site = new_settings.sites.hosts.get(host)
        if old_site is not None and site is not None and old_site is not site:
            # These are a site's routes for clients without TLS, and for those with it.
            yield (*old_site.plain, *old_site.secure), (*site.plain, *site.secure)


def _rules_to_room_pools(
    rules: _RoutingRules, pools: Mapping[PoolName, Pool]
) -> list[tuple[object, set[PoolName]]]:
    """Return (options, pool names) for each routing rule that leads to pools with rooms.

    The options are only compared. They leave out the weights of a split, and are None for a
    listener's default pool.
    """
    found: list[tuple[object, set[PoolName]]] = []
    for rule in rules:
        pool_names = (rule.pool,) if rule.split is None else rule.split.pools
        room_pools = {
            name for name in pool_names if name and name in pools and pools[name].has_rooms
        }
        if room_pools:
            is_default = isinstance(rule, ListenerSettings)
            options = None if is_default else rule.model_copy(update={"split": None})
            found.append((options, room_pools))
    return found
