"""Selects the pools that a short list shows, out of perhaps thousands."""

from collections.abc import Collection, Iterable

from meshlb.model import BackendState
from meshlb.upstream.pool import Pool


def matching_pools(pools: Iterable[Pool], match: str, failing: Collection[str] = ()) -> list[Pool]:
    """Return the pools whose name, or a backend's name, address or state, contains `match`."""
    return [
        pool
        for pool in pools
        if match in pool.name.lower()
        or (match == "failing" and pool.name in failing)
        or any(
            match in f"{each.name}\n{each.address}\n{each.state.value}".lower()
            for each in pool.backends.values()
        )
    ]


def first_pools(pools: list[Pool], limit: int | None, failing: Collection[str] = ()) -> list[Pool]:
    """Return all `pools` in their order; if they exceed `limit`, that many, the worst first."""
    if limit is None or len(pools) <= limit:
        return pools
    return sorted(pools, key=lambda pool: (pool.name not in failing, _soundness(pool)))[:limit]


def _soundness(pool: Pool) -> tuple[bool, bool, bool]:
    states = {backend.state for backend in pool.backends.values()}
    return BackendState.UP in states, BackendState.DOWN not in states, len(states) == 1
