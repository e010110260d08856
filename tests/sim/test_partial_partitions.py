"""The link between two sites fails, while both reach a third place."""

from dataclasses import replace

import pytest

from meshlb.core.membership.timings import WAN
from meshlb.wire.messages import Rank
from tests.sim.mesh.plan import draw_plan
from tests.sim.mesh.sites import CUT_AT, WITHOUT_TIES, partial_plan
from tests.sim.mesh.trial import Trial, run_plan


@pytest.mark.parametrize(
    ("course", "layout"),
    [("one site blind", (2, 2)), ("middle is away", (1, 1)), ("site is lost", (1, 1))],
)
def test_just_one_site_agrees_on_pins(course: str, layout: tuple[int, int]) -> None:
    plan = partial_plan(draw_plan(0), course=course, layout=layout)
    assert not run_plan(replace(plan, is_strict=True)).violation


def test_in_the_default_mode_both_sites_hash_and_keep_their_duties() -> None:
    plan = partial_plan(draw_plan(0), course="steady", layout=(2, 2))
    assert not run_plan(replace(plan, is_strict=False)).violation


def test_the_checks_fail_for_members_that_break_no_ties() -> None:
    plan = partial_plan(draw_plan(0), course="steady", layout=(1, 1))
    plan = replace(plan, is_strict=True, versions=WITHOUT_TIES)
    assert run_plan(plan).violation.startswith("invariant 18")


def test_strict_losers_agree_on_pins_no_longer_than_a_minority() -> None:
    plan = partial_plan(draw_plan(0), course="steady", layout=(2, 2))
    trial, visits = Trial(replace(plan, is_strict=True, profile="wan", steps=())), []

    def visit() -> None:
        visits.extend(map(trial.sites.visit, trial.mesh.keepers()))

    for after_s in (0.1, 6.0):  # The streams have closed by the second visit.
        trial.world.at(CUT_AT + WAN.suspicion_s + after_s, visit)
    assert not trial.run().violation
    assert {pin.rank for pins in visits for pin in pins} == {Rank.PROVISIONAL}
