"""Whatever a node loads is reported before it expires, and no new file can be forgotten."""

import base64
import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import meshlb
from meshlb.config import parse, paths
from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.issuer import new_authority
from meshlb.config.certificates.register import CONTENT_BY_OPTION
from meshlb.config.certificates.tokens import tokens_in
from meshlb.config.certificates.trust_reading import WATCHED_CAS_MAX
from meshlb.config.schema import Settings, Table
from meshlb.node.config.warnings import CertificateDates
from tests.fakes.certificates import DAY, Authority

NODE = """
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
tracing = {}
[pool.app]
backend = [{ name = "s1", address = "127.0.0.1:9" }]
"""
KUBERNETES = '[kubernetes]\napi = "https://127.0.0.1:9"\ntoken_file = "token"\n'

LOADERS = {
    "kubernetes/api.py": "`ca_file`, or the service account",
    "kubernetes/certificates.py": "DynamicCertificateDates",
    "kubernetes/secret_files.py": "DynamicCertificateDates",
    "net/requests_trust.py": "`ca_file`",
    "net/tls/between_nodes.py": "`cert` and `ca`",
    "net/tls/client_checks.py": "`client_ca`",
    "net/tls/to_backends.py": "`cert` and `ca`",
    "net/tls/to_clients.py": "`cert`, and DynamicCertificateDates",
    "net/webhook_client.py": "`ca_file`",
}
"""The modules of a node that load certificates, and how the register learns of these."""


def file_options(table: type[Table], seen: set[type]) -> Iterator[str]:
    seen.add(table)
    for name, field in table.model_fields.items():
        kind = paths.option(field)
        if isinstance(kind, type) and issubclass(kind, Table):
            yield from () if kind in seen else file_options(kind, seen)
        elif re.search(r"\bPath\b", str(field.annotation)):
            yield name


def test_the_register_knows_every_option_that_names_a_file() -> None:
    assert set(file_options(Settings, set())) == set(CONTENT_BY_OPTION), (
        "say in `CONTENTS` of meshlb/config/certificates/register.py what each file holds"
    )


def test_no_other_module_loads_certificates() -> None:
    root = Path(meshlb.__file__).parent
    loads = re.compile(
        r"(Authorities|trusting|load_certificate|read_site_certificate|load_cert_chain"
        r"|load_verify_locations)\(|cafile="
    )
    found = {str(p.relative_to(root)) for p in root.rglob("*.py") if loads.search(p.read_text())}
    assert {p for p in found if not p.startswith(("cli/", "config/certificates/"))} == set(LOADERS)


def jwt(**claims: object) -> str:
    return f"eyJ9.{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip('=')}.c2ln"


def dates(folder: Path, more: str, before: CertificateDates | None = None) -> CertificateDates:
    (folder / "token").write_text("a-token-without-a-date")
    return CertificateDates(parse(NODE + more, directory=folder), previous_dates=before)


@pytest.mark.parametrize("table", ["[pool.app.tls]\nca", KUBERNETES + "ca_file"])
def test_a_ca_is_reported_until_a_reload_removes_it(tmp_path: Path, table: str) -> None:
    ca = Authority(tmp_path, ends=DAY).ca
    known = dates(tmp_path, f'{table} = "{ca}"')
    assert [each.path for each in known.trust_warnings_at(utc_now())] == [ca]
    assert dates(tmp_path, "", known).trust_warnings_at(utc_now()) == []


def test_a_bundle_of_public_cas_is_not_reported(tmp_path: Path) -> None:
    many = [Authority(tmp_path, f"ca-{n}", ends=DAY).ca for n in range(WATCHED_CAS_MAX + 1)]
    (tmp_path / "all.pem").write_bytes(b"".join(each.read_bytes() for each in many))
    assert dates(tmp_path, 'tls.ca = "all.pem"').trust_warnings_at(utc_now()) == []


def test_tracing_reports_its_chain_and_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer = Authority(tmp_path, ends=DAY)
    cert = issuer.sign("lb-1", ends=90 * DAY).cert
    cert.write_bytes(cert.read_bytes() + issuer.ca.read_bytes())
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", str(cert))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", f"authorization=Bearer%20{jwt(exp=1)}")
    found = [str(each.path) for each in dates(tmp_path, "").trust_warnings_at(utc_now())]
    assert found == [str(cert), "OTEL_EXPORTER_OTLP_HEADERS"]


@pytest.mark.parametrize(
    ("age_h", "left_h", "errors"),
    [(900, 900, []), (900, 24, [False]), (900, -1, [True]), (0.8, 0.2, []), (1, 0.05, [False])],
)
def test_a_token_is_judged_as_its_file_has_it_now(
    tmp_path: Path, age_h: float, left_h: float, errors: list[bool]
) -> None:
    known, now = dates(tmp_path, KUBERNETES), time.time()
    (tmp_path / "token").write_text(jwt(iat=now - age_h * 3_600, exp=now + left_h * 3_600))
    known.read_tokens()
    assert [each.is_error for each in known.trust_warnings_at(utc_now())] == errors


CLAIMS = st.none() | st.floats() | st.integers() | st.text(max_size=3)


@given(CLAIMS, CLAIMS, st.text("ey.J=9-"))
def test_no_token_raises_an_exception(exp: object, iat: object, text: str) -> None:
    for each in tokens_in(jwt(exp=exp, iat=iat) + text, Path("token")):
        each.warning(utc_now())


def test_a_certificate_that_reloads_renew_is_reported_only_when_overdue(tmp_path: Path) -> None:
    authority, known, warned = Authority(tmp_path), None, []
    for days in (2, 5, 5):
        files = authority.sign("lb-1", ends=days * DAY)
        known = dates(tmp_path, f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}', known)
        warned.append([bool(known.lifetimes[0].warning(utc_now() + n * DAY)) for n in (0, 4)])
    assert warned == [[True, True], [False, True], [False, True]]


def test_the_token_of_the_webhook_is_reported(tmp_path: Path) -> None:
    (tmp_path / "bearer").write_text(f"Bearer {jwt(exp=1)}")
    known = dates(tmp_path, '[webhook]\nurl = "https://127.0.0.1/"\nauthorization_file = "bearer"')
    assert [each.path.name for each in known.trust_warnings_at(utc_now())] == ["bearer"]


def test_the_ca_in_issuer_file_needs_no_revocation_list(tmp_path: Path) -> None:
    issuer = new_authority()
    (tmp_path / "issuer.pem").write_bytes(issuer.chain + issuer.key)
    clients = Authority(tmp_path)
    (tmp_path / "crl").write_bytes(clients.revoking())
    tls = f'[admin.tls]\nissuer_file = "issuer.pem"\nclient_ca = "{clients.ca}"\nclient_crl = "crl"'
    assert dates(tmp_path, tls).trust_warnings_at(utc_now()) == []
