"""The evidence that a running node adds to its status."""

from datetime import timedelta
from pathlib import Path
from unittest.mock import MagicMock

from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.trust import TrustWarning
from meshlb.core.membership.ties import NO_TIE
from meshlb.monitoring.findings.health import Health
from tests.fakes.node import FakeNode


async def test_findings_include_certificate_files_that_have_expired_or_soon_will() -> None:
    now, day, fake = utc_now(), timedelta(days=1), FakeNode()
    lifetimes = [Lifetime(Path(f"{n}.pem"), now - 99 * day, now + n * day) for n in (90, 3, -1)]
    lists = TrustWarning(Path("ca.crl"), "revocation list expired", "renew it", is_error=True)
    sources = MagicMock()
    sources.member.voting = sources.member.mesh.keys = sources.serving.plane.tracers.failure = None
    sources.member.mesh.membership.ownership.other_side = frozenset()
    sources.member.mesh.membership.ties.tie = NO_TIE
    sources.serving.plane.are_rooms_fenced = False
    sources.member.reloader.certificate_dates = MagicMock(
        lifetimes=lifetimes,
        trust_warnings_at=lambda now: [lists, lists._replace(path=Path("b.crl"))],
    )
    found = Health(sources, MagicMock(outages=tuple), {}).findings(fake.status(), fake.members())
    assert [(each.severity, each.text) for each in found] == [
        ("error", "Member lb-3 is dead"),
        ("error", "The certificate -1.pem is not valid"),
        ("error", "The revocation list expired"),
        ("warning", "The certificate 3.pem expires soon"),
    ]
    assert "ca.crl" in found[2].sentence
    assert "b.crl" in found[2].sentence
    assert found[-1].sentence.count("expires soon") == 1
