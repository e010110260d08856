"""The link between two sites fails, while both reach a third place."""

from dataclasses import replace

import pytest

from tests.sim.mesh.plan import draw_plan
from tests.sim.mesh.sites import RELEASE_0_6, partial_plan
from tests.sim.mesh.trial import run_plan


@pytest.mark.parametrize(
    ("course", "layout"),
    [("one site blind", (2, 2)), ("middle is away", (1, 1)), ("site is lost", (1, 1))],
)
def test_just_one_site_agrees_on_pins(course: str, layout: tuple[int, int]) -> None:
    assert not run_plan(partial_plan(draw_plan(0), course=course, layout=layout)).violation


def test_the_checks_fail_for_a_release_that_breaks_no_ties() -> None:
    plan = partial_plan(draw_plan(0), course="steady", layout=(1, 1))
    assert run_plan(replace(plan, versions=RELEASE_0_6)).violation.startswith("invariant 18")
