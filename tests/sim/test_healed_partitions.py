"""What a node says of a healed partition is where pins were before it, and where they are after."""

import pytest

from meshlb.model import BackendName, SessionKey
from tests.sim.mesh.plan import Fault, Plan, Step
from tests.sim.mesh.scenes import HOSTS
from tests.sim.mesh.trial import Trial

CUT_AT_S, HEAL_AT_S = 4.0, 20.0
KEYS = range(60)


def cut_with_a_slow_majority(seed: int) -> Plan:
    """A backend dies during a cut, while the two of the majority hear each other late.

    So one of them has served some clients without agreement, and its log still says where.
    """
    *majority, alone = HOSTS
    ways = tuple((one, alone) for one in majority) + tuple((alone, one) for one in majority)
    return Plan(
        seed=seed,
        hosts=HOSTS,
        lasts_s=28.0,  # The trial's closing requests make pins, so the healing must be over.
        replay="cut_with_a_slow_majority",
        profile="local",
        ttl_s=1_200.0,
        is_coded=False,
        log_entries_max=65_536,
        is_single=False,
        faults=(
            Fault(CUT_AT_S, "cut", HEAL_AT_S - CUT_AT_S, ways=ways),
            Fault(9.0, "backend", 30.0, backend="s1"),
            Fault(10.4, "slow", 5.0, ways=((HOSTS[0], HOSTS[1]),), delay_s=1.2),
        ),
        steps=(
            *(Step(1.5 + 0.01 * key, "request", HOSTS[key % 3], key) for key in KEYS),
            *(Step(10.6 + 0.02 * key, "request", HOSTS[key % 2], key) for key in KEYS),
            *(Step(17.0 + 0.02 * key, "request", HOSTS[key % 2], key) for key in KEYS),
        ),
    )


@pytest.mark.parametrize("seed", range(3))
def test_a_healed_partition_tells_where_pins_were_before_it_and_not_in_between(seed: int) -> None:
    trial = Trial(cut_with_a_slow_majority(seed))
    hosts = trial.mesh.hosts
    before: dict[SessionKey, BackendName] = {}

    def look() -> None:
        process = hosts[HOSTS[2]].running
        assert process is not None
        before.update((key, pin.backend) for key, pin in process.store.items())

    trial.world.at(HEAL_AT_S - 0.01, look)
    assert not trial.run().violation
    process = hosts[HOSTS[2]].running
    assert process is not None
    (partition,) = process.pins.healed_partitions.all()
    told = {move.key: (move.moved_from, move.moved_to) for move in partition.moves}
    after = process.store
    assert told == {
        key: (backend, after[key].backend)
        for key, backend in before.items()
        if after[key].backend != backend
    }
    assert partition.moved_count == len(told) > 0
