"""A member that lives through a long cut brings back nothing that was deleted meanwhile.

Deleted: by an operator, on the other side, while clients of this side went on using it. The cut
lasts for longer than a tombstone is kept when nobody is away, which is shorter here than it is.
"""

from dataclasses import replace
from itertools import product

import pytest

from meshlb.cluster.pins import absence
from meshlb.core.pins import pin
from meshlb.model import NodeName, SessionKey
from meshlb.store.pins import expiry
from meshlb.wire.versions import OUR_VERSIONS, Versions
from tests.sim.mesh.plan import Fault, Step, draw_plan
from tests.sim.mesh.process import Process
from tests.sim.mesh.trial import Trial

GRACE_S = 120.0
FADES_S = 30.0
TTL_S = 90.0
USED_EVERY_S = 20.0
CUT_AT_S = 10.0
CUT_S = TTL_S + GRACE_S + 45.0
MENDED_S = 30.0
"""Short enough for a pin that came back to be there still."""
KEYS = 6
SEED = 1

Sides = tuple[tuple[NodeName, ...], tuple[NodeName, ...]]


@pytest.fixture(autouse=True)
def _brief_tombstones(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (pin, absence):
        monkeypatch.setattr(module, "TOMBSTONE_GRACE_S", GRACE_S)
    for module in (pin, expiry):
        monkeypatch.setattr(module, "TOMBSTONE_EXTEND_BELOW_S", FADES_S)


def names(*numbers: int) -> tuple[NodeName, ...]:
    return tuple(NodeName(f"n{number}") for number in numbers)


def trial_of(sides: Sides, versions: Versions = OUR_VERSIONS) -> Trial:
    plan = draw_plan(SEED, nodes=sum(map(len, sides)), steps=60)
    plan = replace(plan, ttl_s=TTL_S, is_single=False, is_coded=False, faults=(), steps=())
    trial = Trial(replace(plan, versions=versions))
    trial.world.steps_max = 500_000
    trial.mesh.start_all()
    return trial


def play(trial: Trial, sides: Sides) -> None:
    """Pin keys, cut, delete each on one side, and use it all the time on the other."""
    one, other = sides
    for number in range(KEYS):
        trial.plan_step(Step(5.0, "request", one[0], number))
    ways = tuple(product(one, other)) + tuple(product(other, one))
    trial.plan_fault(Fault(CUT_AT_S, "cut", CUT_S, ways=ways))
    for number in range(KEYS):
        deleter, user = (one, other) if number % 2 else (other, one)
        trial.plan_step(Step(CUT_AT_S + 30.0, "unpin", deleter[0], number))
        at = CUT_AT_S
        while at < CUT_AT_S + CUT_S:
            trial.plan_step(Step(at, "request", user[-1], number))
            at += USED_EVERY_S


def live_keys(process: Process) -> set[SessionKey]:
    now = process.table_now()
    return {key for key, pin in process.store.items() if pin.is_live(now)}


@pytest.mark.parametrize(
    "sides",
    [(names(0, 1), names(2)), (names(0, 1), names(2, 3))],
    ids=["two-and-one", "two-and-two"],
)
def test_what_one_side_has_deleted_stays_deleted_though_the_other_side_used_it(
    sides: Sides,
) -> None:
    trial = trial_of(sides)
    play(trial, sides)
    trial.world.run(CUT_AT_S + CUT_S - 1.0)
    users = [side[-1] for side in sides]
    in_use = [live_keys(trial.mesh.hosts[name].process) for name in users]  # type: ignore[arg-type]  # runs
    assert [len(keys) for keys in in_use] == [KEYS // 2] * 2
    trial.world.run(CUT_AT_S + CUT_S + MENDED_S)
    for process in trial.mesh.processes():
        assert len(process.membership.ownership.owners) == sum(map(len, sides))
        assert live_keys(process) == set()


@pytest.mark.parametrize("dies", [True, False], ids=["dies", "lives"])
def test_uses_behind_a_cut_reach_the_other_side_even_if_their_node_dies(*, dies: bool) -> None:
    sides = one, other = names(0, 1), names(2, 3)
    trial = trial_of(sides)
    ways = tuple(product(one, other)) + tuple(product(other, one))
    trial.plan_fault(Fault(CUT_AT_S, "cut", 40.0, ways=ways))
    for number in range(KEYS):
        trial.plan_step(Step(5.0, "request", one[0], number))
        # Far apart, because peers repeat the last entries of a dead member's log.
        trial.plan_step(Step(30.0 + 2.0 * number, "request", one[0], number))
    if dies:
        trial.plan_fault(Fault(45.0, "crash", CUT_S, host=one[0]))
    trial.world.run(CUT_AT_S)
    pulls_before = {each.name: each.counters.pulls_started for each in trial.mesh.processes()}
    trial.world.run(CUT_AT_S + TTL_S + 5.0)
    assert {len(live_keys(process)) for process in trial.mesh.processes()} == {KEYS}
    for process in trial.mesh.processes():
        has_pulled = process.counters.pulls_started > pulls_before[process.name]
        if not dies or process.name == one[1]:  # The other side may pull from that neighbour.
            assert has_pulled == dies


@pytest.mark.parametrize("is_cut", [True, False], ids=["cut", "whole"])
def test_uses_reach_a_member_that_lacks_only_the_link_to_their_node(*, is_cut: bool) -> None:
    user, _, other = everybody = names(0, 1, 2)
    trial = trial_of((everybody, ()))
    if is_cut:
        trial.plan_fault(Fault(CUT_AT_S, "cut", CUT_S, ways=((user, other), (other, user))))
    for number, use in product(range(KEYS), range(8)):
        trial.plan_step(Step(5.0 + use * USED_EVERY_S, "request", user, number))
    trial.world.run(CUT_AT_S)
    pulls_before = {each.name: each.counters.pulls_started for each in trial.mesh.processes()}
    trial.world.run(CUT_AT_S + TTL_S + 60.0)
    for process in trial.mesh.processes():
        assert len(live_keys(process)) == KEYS
        has_pulled = process.counters.pulls_started > pulls_before[process.name]
        assert has_pulled == (is_cut and process.name == other)
