"""The scan of all pools for the status."""

from types import SimpleNamespace

from meshlb.model import BackendState
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.node.sensors.pools import BATCH_MAX, pool_batches

UP, DOWN = BackendState.UP, BackendState.DOWN


def pool(name: str, *states: BackendState) -> SimpleNamespace:
    backends = {
        f"b{n}": SimpleNamespace(state=state, is_standby=False) for n, state in enumerate(states)
    }
    return SimpleNamespace(name=name, backends=backends)


def test_a_scan_in_portions_counts_all_and_forgets_a_pool_that_was_removed_meanwhile() -> None:
    large = pool("large", DOWN, *[UP] * BATCH_MAX)
    others = pool("mixed", UP, DOWN), pool("dead", DOWN), pool("covered", DOWN)
    pools, states, sizes = {each.name: each for each in (large, *others)}, PoolStates(), []
    for portion in pool_batches(pools.values()):
        states.add(portion, {"covered"})
        sizes.append(len(portion))
        pools.pop("large", None)
    states.keep_only(pools)
    assert (sizes, states.backends) == ([1, 3], {UP: BATCH_MAX + 1, DOWN: 4})
    assert states.degraded_pools == ["mixed", "dead", "covered"]
    assert states.down == {"mixed": ("b1",), "covered": ("b0",)}
