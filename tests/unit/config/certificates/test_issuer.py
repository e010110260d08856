from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from meshlb.config.certificates.issuer import Issuer, new_authority


@pytest.mark.parametrize("year", [1970, 2026, 2200])
def test_a_strict_client_accepts_the_certificate_whatever_its_clock(
    tmp_path: Path, year: int
) -> None:
    authority, name = new_authority(), x509.DNSName("lb.example")
    (tmp_path / "issuer.pem").write_bytes(authority.chain + authority.key)
    issued = Issuer(tmp_path / "issuer.pem").issue(x509.SubjectAlternativeName([name]))
    trusted = Store(x509.load_pem_x509_certificates(authority.chain))
    policy = PolicyBuilder().store(trusted).time(datetime(year, 1, 1, tzinfo=UTC))
    assert policy.build_server_verifier(name).verify(
        x509.load_pem_x509_certificate(issued.chain), []
    )
