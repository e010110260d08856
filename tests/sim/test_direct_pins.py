"""Sessions that begin without a claim keep one backend, and a broken rule is noticed."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from meshlb.cluster.pins.direct import asking, direct_pins, mirror, unlogged_pins
from meshlb.core.pins.intents import Intents
from meshlb.model import NodeName
from meshlb.wire.messages import Rank
from tests.sim.mesh.plan import Fault, Plan, Step, draw_plan
from tests.sim.mesh.quiet_links import SimQuietLinks
from tests.sim.mesh.trial import Trial, run_plan
from tests.sim.mesh.variants import direct_plan, rolling_plan

A, B, C = map(NodeName, ("n0", "n1", "n2"))
FAULT_AT = 6.0


def flow(kind: str, hosts: Sequence[NodeName], *, until: float = 9.0) -> list[Step]:
    """Return twenty new keys a second, each of which reaches all of `hosts` at once."""
    times = (3.0 + number / 20 for number in range(round(20 * (until - 3.0))))
    return [Step(at, kind, host, key) for key, at in enumerate(times, 1_000) for host in hosts]


def scene(steps: list[Step], *faults: Fault, nodes: int = 3) -> Plan:
    plan = replace(draw_plan(0, nodes=nodes), lasts_s=12.0, profile="lan", ttl_s=1_200.0)
    return replace(plan, is_direct=True, is_single=False, faults=faults, steps=tuple(steps))


def reloads(*hosts: NodeName, apart_s: float) -> list[Fault]:
    return [
        Fault(FAULT_AT + place * apart_s, "reload", 0.0, host, backend="s1", count=9)
        for place, host in enumerate(hosts)
    ]


LOGINS = flow("login", [A], until=FAULT_AT)


def after_logins(kind: str, *, nodes: int, back_after_s: float, **more) -> Plan:
    """Return a scene in which A fails, and the last users then come back to all other nodes."""
    at = LOGINS[-1].at + 0.02
    returns = [
        Step(at + back_after_s, "return", NodeName(f"n{number}"), step.key)
        for step in LOGINS[-20:]
        for number in range(1, nodes)
    ]
    return scene(LOGINS + returns, Fault(at, kind, 9.0, A, **more), nodes=nodes)


LOST = {"is_power_lost": True, "is_disk_lost": True}

SCENES = {
    "logins": scene(flow("login", [A]), nodes=7),
    "killed": after_logins("crash", nodes=3, back_after_s=0.0),
    "power cut": after_logins("crash", nodes=3, back_after_s=0.0, **LOST),
    "power cut among many": after_logins("crash", nodes=9, back_after_s=5.5, **LOST),
    "hung among many": after_logins("pause", nodes=9, back_after_s=0.0),
    "all crash": scene(LOGINS, Fault(FAULT_AT, "blackout", 5.0)),
    "reloads": scene(flow("request", [A, B, C]), *reloads(A, B, C, apart_s=0.7)),
    "a key of another backend": scene(
        flow("request", [A]) + [replace(step, kind="favour") for step in flow("request", [B])[60:]]
    ),
}


@pytest.mark.parametrize("name", SCENES)
def test_sessions_without_a_claim_keep_their_backend(name: str) -> None:
    result = run_plan(SCENES[name])
    assert (result.violation, result.explained) == ("", [])
    assert result.direct_pins > 50


@pytest.mark.parametrize("seed", range(4))
def test_they_do_so_under_random_faults_and_upgrades(seed: int) -> None:
    plan = direct_plan(draw_plan(seed))
    plan = rolling_plan(plan, "up") if seed % 2 else plan
    assert not run_plan(plan).violation, f"replay with {plan.replay}"


@pytest.mark.parametrize(
    ("name", "owner", "attribute", "broken"),
    [
        ("logins", Intents, "issuers", lambda self, group: []),
        ("reloads", Intents, "is_disputed", lambda self, group: False),
        ("a key of another backend", Intents, "rivals", lambda self, group: []),
        ("killed", SimQuietLinks, "send", lambda self, frame: None),
        ("power cut among many", mirror.Mirror, "take_all", lambda self, peer: []),
        ("hung among many", asking, "VALUES_PER_FIELD_MAX", 0),
    ],
    ids=["nobody-asks", "no-dispute", "no-rivals", "no-copies", "copies-stay", "mirrors-unasked"],
)
def test_a_broken_rule_is_noticed(monkeypatch, name, owner, attribute, broken) -> None:
    monkeypatch.setattr(owner, attribute, broken)
    assert run_plan(SCENES[name]).violation.startswith("invariant 21")


def test_the_pins_of_a_node_that_is_cut_off_stay_provisional_and_soon_end() -> None:
    cut = Fault(FAULT_AT - 0.01, "cut", 5.0, ways=((A, B), (B, A), (A, C), (C, A)))
    trial = Trial(scene(flow("login", [A]), cut))
    ranks = {}

    def look() -> None:
        store = trial.mesh.hosts[A].process.store
        ranks.update({key: store.get(key).rank for key in trial.judge.direct.pins})

    made = []
    trial.world.at(FAULT_AT - 0.02, lambda: made.append(set(trial.judge.direct.pins)))
    trial.world.at(FAULT_AT + unlogged_pins.LOG_AFTER_S + 0.5, look)
    assert not trial.run().violation
    late = [rank for key, rank in ranks.items() if key not in made[0]]
    assert 0 < len(late) <= 20
    assert Rank.QUORATE not in late


def test_a_pin_costs_four_copies_in_a_cluster_of_any_size() -> None:
    owners = frozenset(NodeName(f"n{number:03}") for number in range(128))
    mirrors = [direct_pins.mirrors_of(name, owners) for name in sorted(owners)]
    assert all(len(set(each)) == 4 for each in mirrors)
    assert {sum(name in each for each in mirrors) for name in owners} == {4}
    assert direct_pins.mirrors_of(A, frozenset((A, B, C))) == [B, C]
    assert direct_pins.mirrors_of(A, frozenset((A,))) == []
