"""Whole nodes under faults keep every invariant, and a broken core is noticed."""

import re
from functools import cache

import pytest

from tests.sim.mesh.mutations import MUTATIONS
from tests.sim.mesh.plan import Plan, draw_plan
from tests.sim.mesh.scenes import SCENES
from tests.sim.mesh.trial import Result, run_plan
from tests.sim.mesh.variants import witnessed_plan

SEEDS = 10
SEEDS_PER_TEST = 2
"""Few, as a change of the core shows soon: `make sim` goes on with as many as there is time for."""

CAUGHT_BY: dict[str, int | str] = {
    "acknowledges-before-commit": 0,
    "asks-and-does-not-wake": 0,
    "backup-agrees-with-anybody": "the-primary-has-not-heard-of-a-tombstone",
    "backup-knows-nothing": "the-primary-has-not-heard-of-a-tombstone",
    "believes-in-others-when-alone": 37,
    "confirms-without-ack": "the-primary-has-not-heard-of-a-tombstone",
    "expired-pins-live-on": 77,
    "fallback-counts-as-agreed": 0,
    "forgets-in-a-restart-what-is-provisional": "provisional-pins-in-a-copied-table",
    "forgets-tombstones": 17,
    "gives-up-contacting": 0,
    "knows-the-dead-that-return": "a-primary-dies-behind-a-cut",
    "later-stamps-win": "names-that-are-late",
    "loses-held-pins": "only-the-backup-has-it",
    "markers-before-tables-have-met": "both-sides-restart-behind-a-cut",
    "minority-takes-itself-for-a-majority": 3,
    "mistakes-another-boots-position": 0,
    "moves-keep-the-epoch": 36,
    "never-commits": 0,
    "never-refutes": 0,
    "others-raise-incarnations": 0,
    "provisional-beats-agreed": 0,
    "provisional-pins-stay": "provisional-pins-on-all-disks",
    "skips-the-barrier": 1,
    "starts-as-a-cluster-of-its-own": "names-that-are-late",
    "suspects-for-ever": 15,
    "takes-deltas-with-gaps": 6,
    "takes-replayed-datagrams": 0,
    "trusts-recordings-of-the-present-start": 34,
    "unlinked-peers-miss-what-is-told": 0,
    "whoever-comes-last-wins": 0,
}
"""A seed, or a plan made by hand, that shows each mutation."""

OTHER_SEEDS = (*SCENES, *range(40))
"""Tried after that one: which seed shows a mutation changes with the core."""

STALE_MUTATION = re.compile(r"^(AttributeError|TypeError|NameError)\b", re.MULTILINE)
"""In a traceback, the sign that a mutation no longer fits the source: none is meant to raise it."""


def plan_of(seed: int | str) -> Plan:
    return SCENES[seed] if isinstance(seed, str) else draw_plan(seed)


def run(seed: int | str) -> Result:
    return run_plan(plan_of(seed))


@cache
def violation(seed: int | str) -> str:
    """Of the core as it is: several tests ask for the same seeds, and one gives one trace."""
    return run(seed).violation


def shows(name: str, seed: int | str) -> bool:
    with MUTATIONS[name].applied():
        broken = run(seed)
    if STALE_MUTATION.search(broken.violation or ""):
        return False
    return bool(broken.violation) and not violation(seed)


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_nodes_under_faults_keep_every_invariant(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        assert not violation(seed), f"replay with {plan_of(seed).replay}: {violation(seed)}"


def test_nodes_with_a_witness_keep_every_invariant() -> None:
    for seed in range(SEEDS_PER_TEST):
        plan = witnessed_plan(plan_of(seed))
        violation = run_plan(plan).violation
        assert not violation, f"replay with {plan.replay}: {violation}"


@pytest.mark.parametrize("name", SCENES)
def test_nodes_keep_every_invariant_in_a_scene(name: str) -> None:
    assert not violation(name)


def test_every_mutation_is_to_be_caught() -> None:
    assert CAUGHT_BY.keys() == MUTATIONS.keys()


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_core_is_noticed(name: str) -> None:
    seeds = (CAUGHT_BY[name], *OTHER_SEEDS)
    assert any(shows(name, seed) for seed in seeds), f"{name} survived"


@pytest.mark.parametrize("seed", sorted({s for s in CAUGHT_BY.values() if isinstance(s, int)}))
def test_seeds_that_show_a_mutation_find_nothing_without_it(seed: int) -> None:
    assert not violation(seed)
