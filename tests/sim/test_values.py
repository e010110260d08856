"""Members agree on values under faults, and a broken agreement is noticed."""

from dataclasses import replace

import pytest

from tests.sim.values.history import fault_in
from tests.sim.values.mutations import MUTATIONS
from tests.sim.values.plan import draw_plan
from tests.sim.values.restores import draw_restore_plan, run_restore_plan
from tests.sim.values.scenes import SCENES, fault_in_scene
from tests.sim.values.trial import run_plan

SEEDS = 60
SEEDS_PER_TEST = 20

RESTORES = "a few trials with restored disks"

CAUGHT_BY: dict[str, int | str] = {
    "a-new-list-ends-all-leases": "other-voters-count-and-the-writer-does-not-hear-of-it",
    "a-start-ends-all-leases": "a-voter-starts-again-and-hears-the-next-writer-first",
    "accepts-whatever-comes": 0,
    "agrees-with-whoever-asks": 5,
    "answers-before-the-disk-has-it": "all-machines-lose-power-as-a-client-is-answered",
    "does-changes-again": 5,
    "does-not-hear-that-a-lease-ends": "a-voter-hears-both-writers",
    "empty-disks-vote": "a-member-without-its-disk-stands-in-for-one-that-has-the-value",
    "expired-values-live-on": 10,
    "forgets-deletions-at-once": "a-change-is-deleted-and-forgotten-before-its-answers-come",
    "forgets-deletions-that-others-lack": "a-voter-has-missed-a-deletion",
    "forgets-deletions-that-tell-of-its-own-changes": (
        "a-member-stands-still-while-its-change-is-deleted"
    ),
    "half-is-a-majority": 3,
    "leases-never-run-out": "the-writer-is-cut-off-from-all",
    "leases-outlast-own-proposals": "a-write-of-the-holder-is-accepted-after-its-time-out",
    "leases-outlast-promises": "a-writer-has-promised-the-next-one-and-hears-no-more",
    "leases-outlast-their-stream": "a-stream-breaks-with-the-end-of-a-lease",
    "lists-follow-before-records-are-copied": "members-join-that-are-slow-to-copy",
    "never-commits": 19,
    "promises-and-forgets-it": 45,
    "reads-what-is-not-agreed-on": "a-change-has-reached-two-of-five-when-it-is-read",
    "relies-on-answers-from-before-the-first-lease": "a-first-lease-comes-while-a-write-is-flushed",
    "relies-on-answers-that-were-taken-back": "a-lease-ends-before-enough-voters-have-answered",
    "relies-on-voters-that-have-leased-nothing": "leases-begin-after-another-member-has-written",
    "restored-disks-vote": RESTORES,
    "strays-keep-their-records": "a-value-is-deleted-and-forgotten-while-a-member-has-no-vote",
    "tells-before-the-flush": "all-machines-lose-power-as-a-client-is-answered",
    "writes-on-without-asking-anybody": 0,
    "writes-without-waiting-for-leases": "the-writer-is-cut-off-from-all",
}
"""A seed, or a scene, that shows each mutation."""

FOUND = (2004633, 3003896, 7005769, 7016290, 8005475)
"""Seeds that have shown faults: a clock that went back, a vote lost behind a cut, a next list that
one voter had accepted, the only voter replaced by nobody, and a write that was broken off and
copied while its writer read the value before it."""

OTHER_SEEDS = range(40)
"""Tried after that one: which seed shows a mutation changes with the core."""


def fault(seed: int | str) -> str | None:
    if seed == RESTORES:
        results = (run_restore_plan(draw_restore_plan(each)) for each in range(6))
        return next((result.violation for result in results if result.violation), None)
    if isinstance(seed, str):
        return fault_in_scene(seed)
    return run_plan(draw_plan(seed)).violation


def shows(name: str, seed: int | str) -> bool:
    with MUTATIONS[name].applied():
        broken = fault(seed)
    return bool(broken) and not fault(seed)


@pytest.mark.parametrize("seed", FOUND)
def test_what_was_mended_stays_so(seed: int) -> None:
    assert run_plan(draw_plan(seed)).violation is None


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_what_clients_see_of_a_value_is_what_one_copy_would_show(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = run_plan(draw_plan(seed))
        assert not result.violation, f"replay with {result.plan.replay}: {result.violation}"


def test_what_minorities_change_is_the_same_everywhere_in_the_end() -> None:
    for seed in range(20):
        result = run_plan(draw_plan(seed), "available")
        assert not result.violation, f"seed {seed}: {result.violation}"


@pytest.mark.parametrize("name", SCENES)
def test_a_value_stays_right_in_a_scene(name: str) -> None:
    assert not fault_in_scene(name)


def test_every_mutation_is_to_be_caught() -> None:
    assert CAUGHT_BY.keys() == MUTATIONS.keys()


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_agreement_is_noticed(name: str) -> None:
    seeds = (CAUGHT_BY[name], *OTHER_SEEDS)
    assert any(shows(name, seed) for seed in seeds), f"{name} survived"


@pytest.mark.parametrize("seed", range(10))
def test_reads_are_current_in_the_default_mode_too(seed: int) -> None:
    done = run_plan(replace(draw_plan(seed), faults=(), late=()), "available").operations
    for key in {each.key for each in done}:
        assert not fault_in([each for each in done if each.key == key])
