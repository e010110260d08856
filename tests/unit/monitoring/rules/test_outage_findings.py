"""How outages are worded, and which causes they get."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from meshlb.config.certificates.dates import Lifetime
from meshlb.config.changes import Difference
from meshlb.core.monitoring.outages import Outage, TrafficScope
from meshlb.monitoring.findings.finding import ERROR, Finding, Wording
from meshlb.monitoring.rules.backends import BACKEND_DOWN, with_grace_period
from meshlb.monitoring.rules.blame import classify_clients, is_failure
from meshlb.monitoring.rules.certificates import certificate_findings
from meshlb.monitoring.rules.evidence import RecentChange
from meshlb.monitoring.rules.outages import OUTAGES_MAX, RECENT_CHANGE_S, outage_findings
from meshlb.monitoring.rules.symptoms import client_findings
from meshlb.monitoring.rules.unserved import NO_BACKEND_UP, POOL_FULL, unserved_node_findings
from meshlb.views import iso_time
from tests.fakes.evidence import evidence_from

POOL = TrafficScope(pool="app")
OUTAGE = Outage(
    POOL, (POOL,), (TrafficScope("n1", "web", "/", "app", "s1"),), ("rate_limit",), 9, 1, 900, 910
)


def test_the_text_names_the_scope_and_the_id_stays() -> None:
    scopes = {
        "pool app": (POOL,),
        "backends a, b of pool app": (POOL._replace(backend="a"), POOL._replace(backend="b")),
        "pool app at route /pay of listener web": (TrafficScope("", "web", "/pay", "app"),),
        "pool app at node n1": (POOL._replace(node="n1"),),
    }
    outages = [OUTAGE._replace(scopes=each) for each in scopes.values()]
    found = list(outage_findings(evidence_from({}, (), outages=outages * OUTAGES_MAX), ()))
    assert [each.text for each in found[:4]] == [f"Clients of {n} get errors" for n in scopes]
    assert (len(found), len({each.id for each in found})) == (OUTAGES_MAX, 1)


def test_requests_without_a_route_are_a_finding_only_in_an_outage() -> None:
    (unrouted,) = unserved_node_findings(
        is_strict=False, minority="", addresses={}, unrouted={"web": 9}
    )
    evidence = evidence_from({"ready": True}, (), unserved=[unrouted], outages=[OUTAGE])
    assert not list(client_findings(evidence))
    evidence = evidence._replace(outages=[OUTAGE._replace(service=TrafficScope(listener="web"))])
    assert [each.kind for each in client_findings(evidence)] == ["not_served"]


def test_only_a_certificate_in_use_is_a_cause() -> None:
    outages = [OUTAGE._replace(reasons=("own_cert_expired",))]
    ends = datetime.fromtimestamp(0, UTC)
    files = [Lifetime(Path(file), ends, ends) for file in ("/a/site.pem", "/site.pem")]
    evidence = evidence_from({}, (), now=9, certificates=files, tls_files=lambda _: ["/site.pem"])
    (found,) = outage_findings(
        evidence._replace(outages=outages), list(certificate_findings(evidence))
    )
    assert found.causes == (
        "The certificate /site.pem is not valid: expired at 1970-01-01 00:00 UTC",
    )


def test_only_related_findings_and_changes_are_causes() -> None:
    def change(at: float, text: str, **fields: object) -> RecentChange:
        return RecentChange(iso_time(at), text, **fields)

    def causes(*changes: RecentChange) -> tuple[str, ...]:
        known = [{"name": f"{it}+new", "pools": [{"name": it}]} for it in ("app", "app-2")]
        evidence = evidence_from({"splits": known}, (), outages=[OUTAGE], changes=changes)
        return next(outage_findings(evidence, others)).causes

    others = [
        Finding(ERROR, "backends_down", Wording("Ours", "refused"), about={"pool": "app"}),
        Finding(ERROR, "backends_down", Wording("Theirs"), about={"pool": "other"}),
        Finding(ERROR, "certificates", Wording("Expired")),
        Finding(ERROR, "limits_reached", Wording("4 max_connections of listener web-2")),
    ]
    unrelated = change(895, "drain", pool="other"), change(905, "repair")
    assert causes(change(899 - RECENT_CHANGE_S, "old"), *unrelated) == ("Ours: refused",)
    assert causes(change(890, "push"), *unrelated) == ("Ours: refused", "Shortly before: push")
    splits = change(890, "ours", split="app+new"), change(891, "app-2", split="app-2+new")
    assert causes(*splits)[1:] == ("Shortly before: ours",)
    ours, theirs = (str(Difference(("pool", name, "tls"), "added")) for name in ("app", "app-2"))
    reloads = change(890, "", differences=[theirs, ours]), change(891, "", differences=[theirs])
    assert causes(*reloads)[1:] == (f"Shortly before: A reload changed {ours}",)


@pytest.mark.parametrize(
    ("fields", "is_blamed"),
    [
        ({"pool": "app", "backends": ["s1"]}, True),
        ({"pool": "app", "backends": ["s2"]}, False),
        ({"pool": "app"}, True),
        ({"differences": ["pool.app.backend.s1.address: a:1 → a:2"]}, True),
        ({"differences": ['pool.app.backend."s1.example": added']}, False),
        ({"differences": ["pool.app.backend.s10.weight: 1 → 5"]}, False),
        ({"differences": ["pool.app.response_timeout: 1m → 1s"]}, True),
        ({"certificates": ["site.pem"]}, False),
        pytest.param({}, False, id="an upgrade"),
    ],
    ids=str,
)
def test_one_failing_backend_is_not_blamed_on_a_change_elsewhere(fields, is_blamed) -> None:
    outage = OUTAGE._replace(scopes=(POOL._replace(backend="s1"),), reasons=("status_500",))
    change = RecentChange(iso_time(890), "a change", **fields)
    (found,) = outage_findings(evidence_from({}, (), outages=[outage], changes=[change]), ())
    assert bool(found.causes) == is_blamed


def test_a_renewal_is_blamed_only_if_the_failing_service_uses_the_file() -> None:
    def is_blamed(file: str) -> bool:
        evidence = evidence_from(
            {},
            (),
            outages=[OUTAGE._replace(reasons=("backend_cert",))],
            changes=[RecentChange(iso_time(890), "a renewal", certificates=[file])],
            tls_files=lambda _: [Path("/backend-ca.pem")],
        )
        return bool(next(outage_findings(evidence, ())).causes)

    assert (is_blamed("/backend-ca.pem"), is_blamed("/site.pem")) == (True, False)


def test_only_faults_of_the_service_are_failures() -> None:
    outcomes = ("served", "status_500", "status_404", "client_left", "of_a_later_release")
    assert list(filter(is_failure, outcomes)) == ["status_500"]
    assert [each for each in outcomes if classify_clients(POOL, each, 1).refused] == ["status_404"]


@pytest.mark.parametrize("finding_type", [BACKEND_DOWN, NO_BACKEND_UP, POOL_FULL])
@pytest.mark.parametrize(
    ("for_s", "uptime_s", "outages", "severity"),
    [
        pytest.param(25, 900, [], "warning", id="a restart"),
        pytest.param(50, 900, [], "error", id="it lasts"),
        pytest.param(8, 900, [OUTAGE], "error", id="clients fail"),
        pytest.param(8, 9, [], "error", id="since the node's start"),
        pytest.param(-500, 900, [], "error", id="the clock was set back"),
    ],
)
def test_a_pools_trouble_is_an_error_once_it_lasts_or_hurts(
    finding_type, for_s, uptime_s, outages, severity
) -> None:
    finding = finding_type(
        pool="app", backend="s1", effect="get 503", since=iso_time(1_000 - for_s)
    )
    evidence = evidence_from({"uptime_s": uptime_s}, (), now=1_000, outages=outages)
    assert [(it.id, it.severity) for it in with_grace_period([finding], evidence)] == [
        (finding.id, severity)
    ]
