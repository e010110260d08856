"""A sample of the histories that `make push-histories` plays."""

import pytest

from tests.sim.push_histories import play


@pytest.mark.parametrize("seed", range(8))
def test_nodes_converge_or_the_status_says_that_they_differ(seed: int) -> None:
    steps, broken = play(seed)
    assert not broken, "\n".join(steps)
