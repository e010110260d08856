"""The evidence that a running node adds to its status."""

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import TrustWarning
from meshlb.monitoring.findings.health import Health
from tests.fakes.node import FakeNode


def test_findings_include_certificate_files_that_have_expired_or_soon_will() -> None:
    now, day, fake = utc_now(), timedelta(days=1), FakeNode()
    lifetimes = [Lifetime(Path(f"{n}.pem"), now - 99 * day, now + n * day) for n in (90, 3, -1)]
    lists = TrustWarning(Path("ca.crl"), "revocation list expired", "renew it", is_error=True)
    node = SimpleNamespace(
        voting=None,
        mesh=SimpleNamespace(keys=None, fitness=SimpleNamespace(diagnoses=list)),
        parts=SimpleNamespace(onsets={}, directory=SimpleNamespace(unusable=())),
        serving=SimpleNamespace(
            plane=SimpleNamespace(pools={}, tracers=SimpleNamespace(failure=""))
        ),
        certificate_watch=SimpleNamespace(warnings=[]),
        reloader=SimpleNamespace(
            settings=SimpleNamespace(listeners=()),
            credentials=SimpleNamespace(refused=()),
            dates=SimpleNamespace(lifetimes=lifetimes, of_trust=lambda now: [lists]),
        ),
    )
    watch = SimpleNamespace(outages=tuple, tls_files=lambda place: ())
    node.serving.plane.backend_watch = SimpleNamespace(prober=SimpleNamespace(unstable=tuple))
    found = Health(node, watch).findings(fake.status(), fake.members())
    assert [(each.severity, each.text) for each in found] == [
        ("error", "Member lb-3 is dead"),
        ("error", "The certificate -1.pem is not valid"),
        ("error", "The revocation list expired"),
        ("warning", "The certificate 3.pem expires soon"),
    ]
    assert found[-1].sentence.count("expires soon") == 1
