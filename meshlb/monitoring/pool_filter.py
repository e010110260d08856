"""Filters and ranks pools for the admin API, which lists only a few out of perhaps thousands."""

from collections.abc import Collection, Iterable

from meshlb.model import BackendState
from meshlb.upstream.pool import Pool


def matching_pools(pools: Iterable[Pool], match: str, failing: Collection[str] = ()) -> list[Pool]:
    """Return the pools whose name, or a backend's name, address or state, contains `match`.

    The search word "failing" also matches the pools in `failing`, whose clients currently fail.
    """
    return [
        pool
        for pool in pools
        if match in pool.name.lower()
        or (match == "failing" and pool.name in failing)
        or any(
            match in f"{backend.name}\n{backend.address}\n{backend.state.value}".lower()
            for backend in pool.backends.values()
        )
    ]


def first_pools(pools: list[Pool], limit: int | None, failing: Collection[str] = ()) -> list[Pool]:
    """Return all `pools` in their order or, if there are more than `limit`, the worst ones.

    The pools in `failing`, whose clients currently fail, count as the worst.
    """
    if limit is None or len(pools) <= limit:
        return pools
    worst_first = sorted(pools, key=lambda pool: (pool.name not in failing, _health_sort_key(pool)))
    return worst_first[:limit]


def _health_sort_key(pool: Pool) -> tuple[bool, bool, bool]:
    """Return a sort key that puts less healthy pools first.

    Pools with no backend up come first, then those with a backend down, then those whose backends
    are in mixed states, as during a deployment.
    """
    states = {backend.state for backend in pool.backends.values()}
    return BackendState.UP in states, BackendState.DOWN not in states, len(states) == 1
