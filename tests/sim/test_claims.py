"""The agreement on pins under crashes, joins, leaves and false alarms, seed by seed."""

import pytest

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.backup import PreparedPins, RecentKeys
from meshlb.core.pins.pin import ClaimOutcome
from meshlb.model import SessionKey
from meshlb.wire.messages import Rank
from tests.fakes.claims import key_held_by
from tests.sim.claims_sim import ClaimsSim, Findings, run_seed
from tests.sim.mesh.mutations import MUTATIONS as NODE_MUTATIONS
from tests.sim.mutation import Mutation
from tests.sim.sick_claims import SickPlan, SickRun

SEEDS = 40
MUTANT_SEEDS = 250

MUTATIONS = {
    "backup-agrees-with-anybody": 13,
    "backup-knows-nothing": 29,
    "confirms-without-ack": 13,
    "keeps-to-itself-what-it-holds": 21,
    "does-not-repeat-what-a-crashed-node-told": 74,
}
"""By their names, a seed to try first: others may be far off."""

OWN_MUTATIONS = {
    "keeps-to-itself-what-it-holds": (PreparedPins, "release_all", lambda self: []),
    "does-not-repeat-what-a-crashed-node-told": (
        RecentKeys,
        "pop_departed",
        lambda self, owners: [],
    ),
}
"""Those that only this simulation notices: elsewhere tables are compared, and repaired."""


@pytest.mark.parametrize("first", range(0, SEEDS, 20))
def test_no_key_has_two_agreed_backends_and_no_agreed_pin_is_lost(first: int) -> None:
    for seed in range(first, first + 20):
        findings = run_seed(seed).findings
        assert not findings, f"replay with run_seed({seed}): {findings}"


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_in_fair_weather_every_key_gets_one_new_pin_and_nothing_is_provisional(nodes: int) -> None:
    sim = ClaimsSim(nodes, nodes=nodes, delay_s=0.002)
    sim.pass_time(1.5)
    keys = [SessionKey(number.to_bytes(16, "big")) for number in range(0, 1 << 125, 1 << 120)]
    for key in keys:
        for name in sim.nodes:
            sim.claim(name, key)
    sim.pass_time(1.5)
    assert not sim.finish()
    assert sim.outcomes[ClaimOutcome.NEW] == len(keys)
    assert sim.outcomes.get(ClaimOutcome.HIT, 0) == len(keys) * (nodes - 1)
    assert ClaimOutcome.PROVISIONAL not in sim.outcomes
    assert not any(node.machine.counters.hedged for node in sim.nodes.values())


def fails(seed: int) -> bool:
    return bool(SickRun(SickPlan(seed)).violation or run_seed(seed).findings)


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_simulator_notices_when(name: str) -> None:
    own = OWN_MUTATIONS.get(name)
    mutation = Mutation(name, lambda put: put(*own)) if own else NODE_MUTATIONS[name]
    with mutation.applied():
        seeds = (MUTATIONS[name], *range(MUTANT_SEEDS))
        assert any(map(fails, seeds)), "the mutant survived"


@pytest.mark.parametrize("seed", sorted(set(MUTATIONS.values())))
def test_seeds_that_show_a_mutation_find_nothing_without_it(seed: int) -> None:
    assert not fails(seed)


def test_the_seed_that_lost_a_move_with_its_backup_finds_nothing() -> None:
    assert not SickRun(SickPlan(11945)).violation


@pytest.mark.parametrize(("nodes", "is_deposed"), [(2, False), (3, False), (3, True)])
def test_a_move_survives_the_backup_that_has_served_by_it(nodes: int, is_deposed: bool) -> None:
    sim = ClaimsSim(0, nodes=nodes, delay_s=0.002)
    primary, backup, *others = names = sim.owners
    key = key_held_by(primary, backup, owners=names)
    sim.pass_time(1.5)
    sim.claim(backup, key)
    sim.pass_time(0.5)
    sim.claim(backup, key, move=True)
    sim.pass_time(0.0001)  # Only the claim gets through.
    sim.lag_s = {(backup, name): 5.0 for name in names}
    sim.pass_time(0.3)
    moved = sim.nodes[backup].store.get(key)
    assert (moved.epoch, moved.rank) == (1, Rank.QUORATE)
    if is_deposed:
        sim.nodes[primary].receive(ViewChanged((backup, *others), 1, quorate=True))
    sim.crash(backup)
    sim.pass_time(3.0)
    sim.change_view((primary, *others))
    sim.pass_time(4.0)
    assert not sim.finish()
    assert sim.nodes[primary].store.get(key).backend == moved.backend


def replace_both_holders() -> Findings:
    """Make two nodes owners, and ask them for keys whose pins are still on the way to them."""
    sim = ClaimsSim(0, nodes=4, delay_s=0.002)
    names = sim.owners
    for owners in (names[:2], names):
        sim.change_view(owners)
        sim.pass_time(1.5)
        sim.lag_s = {(old, new): 4.0 for old in names[:2] for new in names[2:]}
        for number in range(32):
            sim.claim(owners[-1], SessionKey(bytes([number]) * 16))
        sim.pass_time(0.1)
    sim.lag_s.clear()
    sim.pass_time(12.0)
    return sim.finish()


def test_only_the_barrier_keeps_two_new_holders_from_pinning_a_key_again() -> None:
    assert not replace_both_holders()
    with NODE_MUTATIONS["skips-the-barrier"].applied():
        assert replace_both_holders().conflicts
