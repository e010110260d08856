"""The findings about sick members."""

from dataclasses import asdict
from typing import Any

import pytest

from meshlb.core.fitness.checks import ALL_DUTIES, MEMBER_DUTIES, Check, Diagnosis, Duty
from meshlb.core.membership.ties import Tie
from meshlb.model import NodeName
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, Finding
from meshlb.monitoring.findings.incidents import Incidents
from meshlb.monitoring.findings.merging import merged
from meshlb.monitoring.rules.all_rules import evaluate_rules
from meshlb.monitoring.rules.evidence import BackendSnapshot
from meshlb.monitoring.rules.unserved import NO_BACKEND_UP
from tests.fakes.evidence import evidence_from
from tests.fakes.node import FakeNode

ONE, TWO, THREE = NAMES = [NodeName(f"lb-{number}") for number in (1, 2, 3)]
MEMBERS = [{"name": name, "state": "alive", "for_s": 60} for name in NAMES]
SLOW = Diagnosis((TWO,), Check.LINE_SLOW, amount=900, given_up=MEMBER_DUTIES)


def at(node: str, *diagnoses: Diagnosis, status: Any = (), **more: Any) -> list[Finding]:
    own = asdict(FakeNode().status()) | {"node": node} | dict(status)
    return evaluate_rules(
        evidence_from(own, now=99, diagnoses=diagnoses, **{"members": MEMBERS} | more)
    )


def verdict(*diagnoses: Diagnosis, **at_two: Any) -> list[Finding]:
    """Return the findings that begin, as a healthy node shows them."""
    found = {name: at(name, *diagnoses, **(at_two if name == TWO else {})) for name in NAMES}
    return merged(
        {name: [it for it in own if it.after_s != ONLY_IF_OPEN] for name, own in found.items()}, ONE
    )


@pytest.mark.parametrize("check", Check)
def test_each_check_gives_one_finding_that_names_the_machine(check: Check) -> None:
    (finding,) = verdict(Diagnosis((TWO,), check, "app", 77, "{why}", ALL_DUTIES))
    assert finding.about == {"member": TWO}
    assert TWO in finding.text
    assert "77" not in finding.text
    assert "{why}; the others agree" in finding.detail


def test_the_symptoms_of_one_line_are_one_finding_with_its_effect_and_remedy() -> None:
    (finding,) = verdict(Diagnosis((TWO,), Check.LINE_LOSS, given_up=Duty.ADDRESS), SLOW)
    assert finding.sentence == (
        "Answers are slow between lb-2 and the other members: a round trip takes 900 ms; the others"
        " agree on new sessions without it and hold the floating addresses; check cables, switch"
        " ports and the load on the network"
    )


def test_the_bad_line_of_a_pair_names_both_ends() -> None:
    (finding,) = verdict(Diagnosis((ONE, TWO), Check.LINE_SLOW, amount=900))
    assert finding.text == "Answers are slow between lb-1 and lb-2"
    assert "both keep their duties" in finding.detail


def test_two_nodes_that_miss_each_other_on_the_clients_network_are_one_finding() -> None:
    (finding,) = verdict(*(Diagnosis((name,), Check.CLIENT_NETWORK) for name in (ONE, TWO)))
    assert finding.text == "The clients' network fails between lb-1 and lb-2"


def test_a_lost_backend_is_the_cause_of_the_finding_of_that_backend_only() -> None:
    pools = {"app": [BackendSnapshot(name, is_healthy=False) for name in ("s1", "s10")]}
    lost = Diagnosis((TWO,), Check.BACKEND, "app/s10 at 10.0.0.1:80", given_up=Duty.DNS)
    found = verdict(lost, pools=pools, status={"backends_down": {"app": ["s1", "s10"]}})
    assert [(it.about["backend"], len(it.causes)) for it in found] == [("s1", 0), ("s10", 1)]


def test_a_full_disk_is_the_cause_of_its_usual_finding() -> None:
    full = {"ready": False, "store": {"written": False, "reason": "no space", "waiting": 1}}
    (finding,) = verdict(Diagnosis((TWO,), Check.DISK_FAILED, given_up=Duty.REDIS), status=full)
    assert finding.kind == "disk"
    assert "lb-2 accepts no writes: the others serve its Redis clients" in finding.causes[0]


def test_a_node_that_runs_late_at_a_limit_on_flows_names_it_to_all_members() -> None:
    def sick_finding(*, is_recent: bool = True, **about: str) -> Finding:
        limit = {"limit": "max_connections", "where": "listener logs", "most": 100}
        limits = [limit | {"beyond": "raise it", "about": about, "is_recent": is_recent}]
        found = verdict(Diagnosis((TWO,), Check.CPU, amount=90), status={"limits": limits})
        return next(each for each in found if each.kind == "sick")

    of_flows = sick_finding(listener="logs", protocol="udp")
    of_connections = sick_finding(listener="logs")
    assert of_flows.text == "Member lb-2 runs late at a limit on UDP flows"
    assert "the limit is 100 max_connections of listener logs: raise it" in of_flows.detail
    assert of_connections.text == "Member lb-2 gets too little CPU time"
    assert of_flows.id == of_connections.id
    long_after = sick_finding(is_recent=False, listener="logs", protocol="udp")
    assert long_after.text == of_connections.text


def test_a_lost_pool_is_the_cause_of_the_finding_of_that_pool_only() -> None:
    down = [NO_BACKEND_UP(pool=pool, effect="get 503", why="") for pool in ("app", "other")]
    app, other = verdict(Diagnosis((TWO,), Check.POOL, "app", given_up=Duty.DNS), unserved=down)
    assert app.causes[0].startswith("Member lb-2 reaches no backend of pool app")
    assert not other.causes


@pytest.mark.parametrize("check", [Check.CPU, Check.DISK_SLOW, Check.POOL])
def test_no_machine_is_blamed_for_a_trouble_that_all_have(check: Check) -> None:
    assert verdict(*(Diagnosis((name,), check) for name in NAMES)) == []


@pytest.mark.parametrize(
    ("common", "own", "text"),
    [
        (Check.CLIENT_NETWORK_POOR, Check.GATEWAY, "has no working gateway for b"),
        (Check.POOL, Check.PARENT, "does not reach parent proxy b"),
        (Check.LINE_SLOW, Check.NO_DATAGRAMS, "UDP does not pass"),
    ],
)
def test_a_trouble_that_all_have_does_not_hide_the_fault_of_one(
    common: Check, own: Check, text: str
) -> None:
    everywhere = [Diagnosis((name,), common, "a") for name in NAMES]
    (finding,) = verdict(*everywhere, Diagnosis((TWO,), own, "b"))
    assert finding.about == {"member": TWO}
    assert text in finding.text


def test_a_member_that_does_not_answer_is_not_reported_as_sick_too() -> None:
    members = [MEMBERS[0], MEMBERS[1] | {"state": "suspect"}]
    found = Incidents({}).update(at(ONE, SLOW, members=members), now=99, uptime_s=99)
    assert [each.kind for each in found] == ["members_missing"]


def test_a_recovery_continues_an_incident_but_begins_none() -> None:
    incidents, over = Incidents({}), SLOW._replace(is_over=True)
    assert incidents.update(at(ONE, over), now=99, uptime_s=99) == []
    (sick,) = incidents.update(at(ONE, SLOW), now=99, uptime_s=99)
    (waiting,) = incidents.update(at(ONE, over), now=99, uptime_s=99)
    assert waiting.id == sick.id
    assert "has recovered" in waiting.text


@pytest.mark.parametrize(
    ("zones", "loser"), [(("east", "west", "third"), "west (lb-2)"), (("", "", ""), "lb-2")]
)
def test_a_tie_names_the_link_and_the_losers(zones: tuple[str, ...], loser: str) -> None:
    members = [each | {"zone": zone} for each, zone in zip(MEMBERS, zones, strict=True)]
    tie = Tie(frozenset({ONE}), frozenset({TWO}))
    (finding,) = at(ONE, members=members, tie=tie)
    assert f" and {loser} is cut: the two sides cannot agree on new sessions;" in finding.sentence
    (finding,) = at(ONE, members=members, tie=tie, is_tie_broken=True)
    assert f" and {loser} is cut: the majority goes on without {loser};" in finding.sentence
