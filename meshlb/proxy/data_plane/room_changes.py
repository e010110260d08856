"""Finds the rooms that a reload moves without changing their pins, and closes their `RoomGate`.

A reload can give a backend another address, change the keys of rooms, or send a route to another
pool. Only the settings are compared, because a node without connections of a room must wait too.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

from meshlb.config.schema import ListenerSettings, RouteSettings, Settings
from meshlb.config.schema.tls import SniSettings
from meshlb.model import PoolName
from meshlb.proxy.data_plane.reload_preparation import PreparedChange
from meshlb.upstream.pool import Pool, pools_among

_Ways: TypeAlias = Sequence[ListenerSettings | SniSettings | RouteSettings]
"""The tables of one listener or site that may have a `pool` or a `split`."""


def close_gates(
    old: Settings, before: Mapping[PoolName, Pool], change: PreparedChange, now: float
) -> bool:
    """Make the rooms wait that `change` may move; return whether a route of rooms has changed."""
    for pool in pools_among(change.pools, change.among):
        if pool.has_rooms and (former := before.get(pool.name, pool)) is not pool:
            _compare_pools(former, pool, now)
    is_rerouted = False
    for old_ways, new_ways in _changed_ways(old, change):
        were = _to_rooms(old_ways, before)
        are = _to_rooms(new_ways, change.pools)
        if were and were != are:
            is_rerouted = True
            sources = {name for _, names in were for name in names}
            # The rooms of a removed route may go to any other one.
            for _, names in [each for each in are if each not in were] or are:
                for name in names:
                    if sources != {name}:
                        change.pools[name].chooser.gate.close(now)
    return is_rerouted


def _compare_pools(former: Pool, pool: Pool, now: float) -> None:
    gate = pool.chooser.gate
    gate.inherit(former.chooser.gate, now)
    if {rule.label for rule in former.rules} - {rule.label for rule in pool.rules}:
        gate.close(now)
    for name, backend in former.backends.items():
        if pool.backends.get(name, backend).address != backend.address:
            gate.close(now, name, backend.address)


def _changed_ways(old: Settings, change: PreparedChange) -> Iterator[tuple[_Ways, _Ways]]:
    new = change.settings
    listeners = {each.name: each for each in old.listeners}
    for each in new.listeners:
        if (was := listeners.get(each.name, each)) is not each:
            yield (*was.sni, *was.routes, was), (*each.sni, *each.routes, each)
    for host in new.sites.hosts if change.only is None else change.only.hosts:
        former = old.sites.hosts.get(host)
        site = new.sites.hosts.get(host)
        if former is not None and site is not None and former is not site:
            yield (*former.plain, *former.secure), (*site.plain, *site.secure)


def _to_rooms(ways: _Ways, pools: Mapping[PoolName, Pool]) -> list[tuple[object, set[PoolName]]]:
    """Return the options, without weights, and the pools of each way that leads to rooms."""
    found: list[tuple[object, set[PoolName]]] = []
    for way in ways:
        named = (way.pool,) if way.split is None else way.split.pools
        if names := {name for name in named if name and name in pools and pools[name].has_rooms}:
            is_default = isinstance(way, ListenerSettings)
            found.append((None if is_default else way.model_copy(update={"split": None}), names))
    return found
