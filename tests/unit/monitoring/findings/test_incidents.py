"""An incident keeps its id and its mute while it changes, and ends only when all is well."""

import hashlib
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from meshlb.cluster.backends.mute_overrides import Mute
from meshlb.config.certificates.dates import EXPIRY_WARNING_PERIOD, Lifetime
from meshlb.config.certificates.trust import Expiry
from meshlb.model import MemberState
from meshlb.monitoring.findings.finding import ERROR, Finding, Wording, id_of
from meshlb.monitoring.findings.finding_reports import STALE_S
from meshlb.monitoring.findings.incidents import Incidents
from meshlb.monitoring.findings.legacy_ids import legacy_ids
from meshlb.monitoring.findings.merging import merged
from meshlb.monitoring.findings.mutes import with_mutes
from meshlb.monitoring.messages.webhook_messages import start_notice
from meshlb.monitoring.rules import unserved
from meshlb.monitoring.rules.all_rules import evaluate_rules
from meshlb.monitoring.rules.evidence import BackendSnapshot
from tests.fakes.evidence import evidence_from
from tests.fakes.node import FakeNode
from tests.unit.monitoring.findings.echoed_verdict import FULL, Echo, verdict_with

HEALTHY_STATUS = asdict(FakeNode().status()) | {"voters": ()}
TODAY, DAY = datetime(2026, 1, 1, tzinfo=UTC), timedelta(days=1)
Facts = dict[str, Any]


class WatchedNode:
    def __init__(self, incidents: Incidents | None = None) -> None:
        self.incidents, self.uptime_s = incidents or Incidents({}), 0

    def has(self, facts: Facts, silent: str = "") -> list[Finding]:
        """Return the open incidents after the facts have lasted for a while."""
        given = {"members": (), "now": TODAY.timestamp(), **facts}
        found = evaluate_rules(
            evidence_from(**given | {"status": HEALTHY_STATUS | facts.get("status", {})})
        )
        for _ in range(2):
            self.uptime_s = at = self.uptime_s + 20
            result = self.incidents.update(found, now=at, uptime_s=at, silent=[silent])
        return result


def pool(states: str) -> Facts:
    backends = [
        BackendSnapshot(
            f"s{number}",
            state in ("up", "backup"),
            is_in_service=state != "out",
            is_starting=state == "new",
            is_standby=state == "standby",
            backup_tier=int(state == "backup"),
        )
        for number, state in enumerate(states.split(), 1)
    ]
    served = {"app": ()} if any(each.is_healthy for each in backends) else {}
    return {"pools": {"app": backends}, "status": {"backends_down": served}}


def member(state: str) -> Facts:
    return {"members": [{"name": "b", "state": state, "for_s": 9}]}


def clocks(*ahead_s: int) -> Facts:
    alive = {"state": "alive", "for_s": 9}
    return {
        "members": [{"name": f"n{n}", "clock_ahead_s": s, **alive} for n, s in enumerate(ahead_s)]
    }


def certificate(days: int) -> Facts:
    return {"certificates": [Lifetime(Path("a.pem"), TODAY - 99 * DAY, TODAY + days * DAY)]}


def token(days: int) -> Facts:
    return {
        "trust_warnings": [
            Expiry(Path("t"), "token", TODAY, EXPIRY_WARNING_PERIOD, "").warning(TODAY - days * DAY)
        ]
    }


def closed(finding_type: Any) -> Facts:
    return {"unserved": [finding_type(pool="app", effect="get 503", why="", taken=1, waiting=1)]}


def unmet(addresses: str, **status: object) -> Facts:
    return {"status": {"unmet": list(addresses), **status}}


@pytest.mark.parametrize(
    "stages",
    [
        [pool("dead up up"), pool("dead dead up"), pool("dead dead dead"), pool("dead dead up")],
        [pool("dead up"), pool("out up"), pool("new up"), pool("dead up")],
        [pool("dead backup backup"), pool("dead dead backup"), pool("dead dead dead")],
        [pool("up dead"), pool("standby dead")],
        [member("suspect"), member("dead"), {"status": {"voters": ["b"]}}],
        [certificate(1), certificate(-1)],
        [token(1), token(-1)],
        [clocks(60, 0, 0), clocks(60, 0)],
        [unmet("a"), unmet("ab"), unmet("ab", quorate=False)],
        [
            *map(
                closed,
                (
                    unserved.POOL_FULL,
                    unserved.ALL_WEIGHTS_ZERO,
                    unserved.NO_BACKEND_UP,
                    unserved.POOL_EMPTY,
                ),
            )
        ],
    ],
)
def test_no_incident_ends_before_its_subject_is_well(stages: list[Facts]) -> None:
    """Each stage is another fault of one subject. Open incidents keep their id and start time."""
    node, open_before = WatchedNode(), set()
    for facts in stages:
        open_now = {(it.id, it.reworded(it.text, it.detail).since) for it in node.has(facts)}
        assert open_now
        assert open_before <= open_now
        open_before = open_now
    assert node.has({}) == []


def test_an_incident_goes_on_after_an_upgrade_and_after_a_restart() -> None:
    since: dict[str, str] = {}
    ids = {each.id for each in WatchedNode(Incidents(since)).has(pool("dead up"))}
    for incidents in (Incidents(since), Incidents({}, ids)):
        assert {each.id for each in WatchedNode(incidents).has(pool("dead dead"))} == ids


def test_a_finding_is_dated_from_its_earliest_known_time_until_it_ends() -> None:
    (finding,) = WatchedNode().has(member("dead"))
    node = WatchedNode(Incidents({finding.id: "2020"}))
    assert node.has(member("dead"))[0].since == "2020"
    node.has({})
    assert node.has(member("dead"))[0].since == "2025-12-31T23:59:51.000+00:00"


def test_a_wrong_clock_is_not_repaired_by_the_death_of_its_member() -> None:
    node = WatchedNode()
    assert node.has(clocks(0, 0, 60)) == node.has(clocks(0, 0), silent="n2") != []


@pytest.mark.parametrize(
    ("facts", "severities"),
    [
        (pool("out up"), []),
        (pool("new up"), ["warning"]),
        (pool("up standby"), []),
        (pool("up standby dead"), ["error"]),
        (pool("up dead"), ["error", "warning"]),
        (unmet("a", quorate=False, in_sync=False, uptime_s=2), ["warning"]),
        (unmet("a", quorate=False, in_sync=False, uptime_s=99), ["error"]),
    ],
)
def test_routine_work_and_standbys_are_no_errors(facts: Facts, severities: list[str]) -> None:
    assert [each.severity for each in WatchedNode().has(facts)] == severities


@pytest.mark.parametrize(
    ("facts", "text", "is_kept", "worse"),
    [
        (pool("dead up up"), "Backend s1 of pool app is down", True, pool("dead dead up up")),
        (
            pool("dead dead up up"),
            "Backends s1, s2 of pool app are down",
            False,
            pool("dead dead dead up up"),
        ),
        (member("suspect"), "Member b does not answer", False, member("dead")),
        (member("dead"), "Member b is dead", True, None),
        (certificate(1), "The certificate a.pem expires soon", True, certificate(-1)),
        (certificate(-1), "The certificate a.pem is not valid", False, None),
        (token(1), "The token expires soon, at 2026-01-01 00:00 UTC", True, token(-1)),
        (token(-1), "The token expired at 2026-01-01 00:00 UTC", False, None),
        (unmet("ab"), "No node answers at a, b", False, unmet("abc")),
        (closed(unserved.POOL_FULL), "Pool app is full", True, closed(unserved.NO_BACKEND_UP)),
        (
            closed(unserved.NO_BACKEND_UP),
            "No backend of pool app is up, so clients get 503",
            True,
            None,
        ),
        (closed(unserved.POOL_EMPTY), "Pool app has no backend, so clients get 503", False, None),
    ],
)
def test_a_mute_of_release_0_4_holds_until_things_get_worse(
    facts: Facts, text: str, is_kept: bool, worse: Facts | None
) -> None:
    node = WatchedNode()
    first, *_ = found = node.has(facts)
    target = f"{first.kind}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    assert (first.id == target, legacy_ids(found)[first.id]) == (is_kept, target)
    mutes = [Mute(target, 0, 9, covers_errors=first.severity == ERROR)]
    assert all(each.is_muted for each in with_mutes(found, mutes))
    assert all(it.is_muted for it in with_mutes(merged({"a": found, "b": found}, "a"), mutes))
    assert worse is None or not all(it.is_muted for it in with_mutes(node.has(worse), mutes))


@pytest.mark.parametrize("fate", [MemberState.ALIVE, MemberState.LEFT])
async def test_a_full_disk_outlasts_its_node_until_that_is_back_or_forgotten(
    fate: MemberState, autojump_clock: object
) -> None:
    verdict, other = (
        verdict_with(echo := Echo()),
        SimpleNamespace(name="b", address="10.0.0.2:7946", state=MemberState.DEAD),
    )
    vars(verdict._mesh).update(members=lambda: [other], membership=SimpleNamespace(voters=()))
    echo.reports.send([FULL, Finding(ERROR, "backends_down", Wording("Others can judge this"))])
    assert len(verdict.current()) == 2
    echo.closed("b")
    await trio.sleep(10 * STALE_S)
    assert [each.id for each in verdict.current()] == [FULL.id]
    other.state = fate
    assert verdict.current() == []


@pytest.mark.parametrize(
    ("facts", "older", "muted", "left"),
    [
        (
            pool("dead up up"),
            "Backends s1, s2 of pool app are down",
            "Backend s1 of pool app is down",
            1,
        ),
        (unmet("ab"), "No node answers at a, b", "No node answers at a, b", 0),
    ],
)
def test_a_mute_hides_no_more_and_no_less_next_to_a_node_of_release_0_4(
    facts: Facts, older: str, muted: str, left: int
) -> None:
    kind = (found := WatchedNode().has(facts))[0].kind
    found.append(Finding(ERROR, kind, Wording(older), about={"pool": "app"}, subject=older))
    marked = with_mutes(found, [Mute(id_of(kind, muted), 0, 9, covers_errors=True)])
    assert [each.text for each in marked if not each.is_muted] == [older] * left


@pytest.mark.parametrize(("state", "kind"), [("out", "share_missed"), ("dead", "backends_down")])
def test_a_pool_that_misses_its_share_has_one_finding(state: str, kind: str) -> None:
    pools = [{"name": "app", "weight": 10, "is_available": False}]
    splits = [{"name": "shop", "routes": ["/"], "pools": pools}]
    status = {"backends_down": {"app": ("s1",)}, "splits": splits}
    assert [each.kind for each in WatchedNode().has(pool(state) | {"status": status})] == [kind]


@pytest.mark.parametrize(
    "stages",
    [
        (closed(unserved.ALL_DRAINING), closed(unserved.NO_BACKEND_UP)),
        (closed(unserved.ALL_DRAINING), closed(unserved.POOL_EMPTY)),
        (closed(unserved.ALL_WEIGHTS_ZERO), closed(unserved.NO_BACKEND_UP)),
        (pool("dead up"), pool("dead dead backup")),
    ],
)
async def test_a_worse_stage_of_one_severity_at_another_node_is_news(stages: list[Facts]) -> None:
    mild, bad = (WatchedNode().has(each)[-1] for each in stages)
    verdict = verdict_with(echo := Echo())
    echo.reports.send([bad])
    (worse,) = merged({"a": [mild], "b": verdict.current()}, "a")
    mutes = [Mute(mild.id, 0, 9, covers_errors=True, backends=mild.extent)]
    assert [it.is_muted for it in with_mutes([mild, worse], mutes)] == [True, False]
    assert start_notice(worse).course.extent > start_notice(mild).course.extent
