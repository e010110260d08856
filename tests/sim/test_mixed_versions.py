"""Nodes of this program and of the last release keep the invariants, in both restart orders."""

import pytest

from meshlb.wire.versions import ALL_FEATURES, OUR_VERSIONS, Feature, Versions
from tests.sim.mesh.plan import draw_plan
from tests.sim.mesh.trial import Trial, run_plan
from tests.sim.mesh.variants import LAST_RELEASE, Direction, rolling_plan

SEEDS = 4
SEEDS_PER_TEST = 2


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_a_mesh_that_is_restarted_into_another_release_keeps_every_invariant(
    first: int, direction: Direction
) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = run_plan(rolling_plan(draw_plan(seed), direction))
        assert not result.violation, f"seed {seed} {direction}: {result.violation}"


@pytest.mark.parametrize(("direction", "at_last"), [("up", OUR_VERSIONS), ("down", LAST_RELEASE)])
def test_hosts_go_over_and_links_between_releases_have_the_features_of_both(
    direction: Direction, at_last: Versions
) -> None:
    trial = Trial(rolling_plan(draw_plan(1), direction))
    spoken: set[Feature] = set()
    check = trial.judge.check

    def check_links() -> None:
        check()
        for process in trial.mesh.processes():
            spoken.update(link.dialect.features for link in process.links.all())

    trial.judge.check = check_links  # type: ignore[method-assign]  # checks more
    assert not trial.run().violation
    assert spoken == {ALL_FEATURES, LAST_RELEASE.features}
    assert [process.versions for process in trial.mesh.processes()].count(at_last) >= 1
