import pytest

from meshlb.core.upstream.slow_start import Observation, warmth_at

NOW, LONG_AGO = 1_000.0, 0.0


def started(ago_s: float) -> Observation:
    return Observation(NOW - ago_s, NOW - ago_s)


SITUATIONS = {
    "just started": ([started(0)], 0.01),
    "half way": ([started(50)], 0.5),
    "over": ([started(500)], 1.0),
    "all nodes have just started": ([Observation(None, NOW), Observation(None, NOW - 1)], 1.0),
    "one node starts meanwhile": ([started(50), Observation(None, NOW)], 0.5),
    "nodes notice it one after another": ([started(10), started(8)], 0.1),
    "one node was cut off from it": ([started(1), Observation(None, LONG_AGO)], 1.0),
    "one node is reloaded late": ([started(1), started(500)], 1.0),
    "one node saw only failed probes": ([started(8), Observation(LONG_AGO, NOW - 10)], 0.1),
    "a probe fails when it is warm": ([Observation(LONG_AGO, NOW)], 1.0),
    "a probe fails meanwhile": ([Observation(NOW - 50, NOW)], 0.5),
}


@pytest.mark.parametrize(("seen", "warmth"), SITUATIONS.values(), ids=list(SITUATIONS))
def test_the_warmth_follows_from_the_observations_of_all_nodes(
    seen: list[Observation], warmth: float
) -> None:
    assert warmth_at(NOW, seen, duration_s=100) == warmth
    later = [Observation.from_ages(*each.ages(NOW), now=NOW + 7) for each in reversed(seen)]
    assert warmth_at(NOW + 7, later, duration_s=100) == warmth, "another clock changes nothing"
