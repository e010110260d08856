"""Serialises the addresses and health of backends for the new process in a hot upgrade.

That process can then serve at once, without waiting for probes or name servers. The format is a
protocol between releases, so its keys do not change: it is a map whose unknown keys are ignored.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from meshlb.config.schema import BackendSettings
from meshlb.config.values.kinds import BackendSource
from meshlb.model import BackendName, PoolName
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.net.sockets.connecting import known_sockaddr
from meshlb.upstream.backend import Backend, DnsPresence, set_addresses
from meshlb.upstream.health.prober import Prober, ProbeState, ProbeTarget
from meshlb.upstream.pool import Pool


def pack_backends(pools: Iterable[Pool], prober: Prober) -> dict[str, Any]:
    """Return the discovered backends, the addresses of host names, and the results of probes.

    In each pool's map, `found` has the discovered backends, and `named` those with a host name.
    """
    return {
        "pools": {pool.name: _pack_pool(pool) for pool in pools},
        "probes": [[*target, state._asdict()] for target, state in prober.states().items()],
    }


def _pack_pool(pool: Pool) -> dict[str, Any]:
    """Return the backends that DNS has found for `pool`, and the addresses of its host names."""
    discovers_by_dns = isinstance(pool.settings.discover, BackendSource)
    return {
        "discover": str(pool.settings.discover) if discovers_by_dns else "",
        "found": [
            _pack_discovered(pool, settings)
            for settings in pool.discovered
            # The format needs an IP address, which a backend learned from other nodes may lack.
            if discovers_by_dns and known_sockaddr(settings.address) is not None
        ],
        "named": {
            backend.name: {
                "address": str(backend.address),
                "endpoints": [[endpoint.ip, endpoint.since_ms] for endpoint in backend.endpoints],
                "spreads": backend.has_many_endpoints,
                "reason": backend.reason,
            }
            for backend in pool.backends.values()
            if backend.has_host_name
        },
    }


def _pack_discovered(pool: Pool, settings: BackendSettings) -> dict[str, Any]:
    """Return the settings of one discovered backend, and whether it is still in DNS."""
    address = settings.address
    # After a reload to DNS, the pool may still have backends from elsewhere, such as pods.
    ip = address.ip if isinstance(address, ResolvedAddress) else address.host
    return {
        "name": settings.name,
        "address": [address.host, address.port, ip],
        "weight": settings.weight,
        "backup": settings.backup,
        "presence": pool.backends[BackendName(settings.name)].presence.name,
    }


def restore_backends(
    pools: Iterable[Pool], prober: Prober, packed: Mapping[str, Any]
) -> set[PoolName]:
    """Restore the result of `pack_backends`, as far as it fits the settings of `pools`.

    Returns:
        The names of the pools that can serve without any DNS look-up.
    """
    packed_pools = packed["pools"]
    resolved = {
        pool.name
        for pool in pools
        if pool.name in packed_pools and _restore_pool(pool, packed_pools[pool.name])
    }
    # The other release may have more or fewer fields in `ProbeState`.
    prober.continue_from(
        {
            ProbeTarget(*target): ProbeState(
                **{field: state[field] for field in ProbeState._fields if field in state}
            )
            for *target, state in packed["probes"]
        }
    )
    return resolved


def _restore_pool(pool: Pool, packed: Mapping[str, Any]) -> bool:
    """Give `pool` its discovered backends and addresses; return whether nothing is missing."""
    source = pool.settings.discover
    is_complete = source is None
    # The discovered backends are valid only if the pool still uses the same DNS name.
    if isinstance(source, BackendSource) and str(source) == packed["discover"]:
        _restore_discovered(pool, packed["found"])
        is_complete = True
    for backend in pool.backends.values():
        if backend.has_host_name:
            is_complete &= _restore_addresses(backend, packed["named"].get(backend.name))
    return is_complete


def _restore_discovered(pool: Pool, packed_backends: list[Mapping[str, Any]]) -> None:
    new_backends = pool.set_discovered(
        [
            BackendSettings.model_construct(
                name=packed["name"],
                address=ResolvedAddress(*packed["address"]),
                weight=packed["weight"],
                backup=packed["backup"],
            )
            for packed in packed_backends
        ]
    )
    presences = {packed["name"]: DnsPresence[packed["presence"]] for packed in packed_backends}
    for backend in new_backends:
        backend.set_presence(presences[backend.name])


def _restore_addresses(backend: Backend, packed: Mapping[str, Any] | None) -> bool:
    """Give `backend` the addresses of its host name; return False if it had another name."""
    if packed is None or packed["address"] != str(backend.address):
        return False
    backend.has_many_endpoints = packed["spreads"]
    backend.reason = packed["reason"]
    backend.set_healthy(False)  # Until the probes of its addresses are restored.
    set_addresses(backend, packed["endpoints"])
    return True
