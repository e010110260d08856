"""Which orders are those of a command that has gone."""

from types import SimpleNamespace

import pytest

from meshlb.cluster.backends.overrides import WEIGHT, LocalTarget
from meshlb.model import BackendState
from meshlb.monitoring.facts.rollout_record import DRILL, LEASE_S, RolloutProgress, RolloutRecord
from meshlb.monitoring.rules.left_behind import ROLLOUT, LeftoverOverrides
from meshlb.store.files import NO_CLUSTER, overrides_file
from meshlb.views import iso_time
from tests.fakes.collaborators import Targets, bare_overrides
from tests.fakes.evidence import evidence_from

HELD = {"s1": [iso_time(1)]}


@pytest.mark.parametrize(
    ("progress", "ordered_at", "counts"),
    [
        pytest.param(RolloutProgress(held=HELD), 1, [1, 1], id="ended"),
        pytest.param(RolloutProgress(held=HELD, process="p"), 1, [0, 1], id="killed"),
        pytest.param(RolloutProgress(held=HELD), 9, [0, 0], id="an operator's order"),
        pytest.param(RolloutProgress(plan="a", weights={"old": 1}), 1, [1, 1], id="canary"),
        pytest.param(RolloutProgress(plan="a", weights={"old": 1}), 9, [0, 0], id="new weights"),
        pytest.param(RolloutProgress(weights={"old": 1}), 1, [0, 0], id="finished canary"),
        pytest.param(RolloutProgress(held=["s1"]), 1, [0, 0], id="malformed"),
        pytest.param(RolloutProgress(held={"s1": [[]]}), 1, [0, 0], id="malformed order"),
    ],
)
def test_what_a_command_has_left_is_a_finding(progress, ordered_at, counts) -> None:
    value = ROLLOUT.pack(RolloutRecord("owner", progress.pack()))
    order = SimpleNamespace(state=BackendState.MAINTENANCE, stamp_ms=1000 * ordered_at)
    record = SimpleNamespace(scope="app", stamp_ms=2000, value=value)
    overrides = SimpleNamespace(
        settings=lambda _: [record], latest=lambda *_: order, possibly_misapplied=list
    )
    rule = LeftoverOverrides(overrides, lambda: {"app": SimpleNamespace(backends=["s1"])})
    pools = [{"name": "app", "weight": 5}]
    splits = [{"routes": ["/"], "override": {"at": iso_time(ordered_at)}, "pools": pools}]
    looks = (evidence_from({"uptime_s": now, "splits": splits}, []) for now in (0, LEASE_S))
    assert [len([*rule.findings(each)]) for each in looks] == counts


def test_an_order_for_what_may_be_another_machine_is_a_finding_unless_a_rollout_holds_it() -> None:
    known = bare_overrides("a", overrides_file(None, NO_CLUSTER))
    known.targets.bind(Targets(lambda _: LocalTarget("10.0.0.1:80")))
    known.make("app", ["s1"], BackendState.DRAINING, wall_ms=1)
    known.make_setting(WEIGHT, "app", "s1", 0, wall_ms=1)
    known.targets.bind(Targets(lambda _: LocalTarget("10.0.0.2:80")))
    known.review(10)
    rule, evidence = LeftoverOverrides(known, dict), evidence_from({"uptime_s": 0}, [])
    assert len({each.id for each in rule.findings(evidence)}) == 2
    record = RolloutRecord("owner", RolloutProgress(held=HELD, process="p").pack())
    known.make_setting(ROLLOUT, "app", "", record, wall_ms=1)
    assert [*rule.findings(evidence)] == []


def test_a_drill_is_not_blamed_for_what_an_earlier_rollout_has_left() -> None:
    progress = RolloutProgress(held=HELD | {"s2": [iso_time(1), DRILL]})
    value = ROLLOUT.pack(RolloutRecord(DRILL + "1", progress.pack()))
    order = SimpleNamespace(state=BackendState.MAINTENANCE, stamp_ms=1000)
    record = SimpleNamespace(scope="app", stamp_ms=2000, value=value)
    overrides = SimpleNamespace(
        settings=lambda _: [record], latest=lambda *_: order, possibly_misapplied=list
    )
    rule = LeftoverOverrides(overrides, lambda: {"app": SimpleNamespace(backends=["s1", "s2"])})
    found = rule.findings(evidence_from({"uptime_s": 0}, []))
    assert [each.wording.figures["tool"] for each in found] == ["rollout", "drill"]
