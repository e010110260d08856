import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric import rsa

from meshlb.cli.run import check
from meshlb.config import load, parse
from meshlb.config.certificates.dates import cluster_certificate_faults, utc_now
from meshlb.config.certificates.loading import (
    CHAIN_LENGTH_MAX,
    CRL_FILE_BYTES_MAX,
    PEM_BYTES_MAX,
    Authorities,
    leads_to,
    load_certificate,
    read_crls,
    read_revocation_lists,
)
from meshlb.errors import ConfigError
from meshlb.net.tls.resumption_trial import connect
from tests.fakes.certificates import BOTH_ROLES, DAY, Authority, Files
from tests.memory import sparse_file
from tests.unit.config.samples import faults_of, tls_cluster_file


def faults(authority: Authority, files: Files, /, **options: Any) -> list[str]:
    return faults_of(tls_cluster_file(files, authority.ca, **options), authority.directory)


def test_files_that_fit_are_good(authority: Authority) -> None:
    files = authority.sign("lb-1", roles=BOTH_ROLES)
    settings = parse(tls_cluster_file(files, authority.ca), directory=authority.directory)
    assert settings.cluster is not None
    assert settings.cluster.tls is not None
    assert settings.cluster.tls.cert == files.cert
    assert settings.cluster.tls.verify_names


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("cert", "expected a certificate, but "),
        ("key", "expected a private key, but "),
        ("ca", "expected a certificate, but "),
    ],
)
@pytest.mark.parametrize("content", [b"", b"nothing of the kind", b"\xff" * 100])
def test_a_file_of_something_else_is_named(
    authority: Authority, option: str, expected: str, content: bytes
) -> None:
    (authority.directory / "other.pem").write_bytes(content)
    (fault,) = faults(authority, authority.sign("lb-1"), **{option: "other.pem"})
    assert fault.startswith(
        f"cluster.tls.{option}: {authority.directory / 'other.pem'}: {expected}"
    )


def test_a_huge_file_is_not_read(authority: Authority) -> None:
    (authority.directory / "huge.pem").write_bytes(b"x" * (PEM_BYTES_MAX + 1))
    (fault,) = faults(authority, authority.sign("lb-1"), cert="huge.pem")
    assert fault.endswith("larger than 1 MiB")


def test_all_faults_are_reported_together_without_key_material(authority: Authority) -> None:
    files = authority.sign("lb-1")
    found = faults(authority, files, cert="nowhere.pem", ca="nowhere.pem", key=files.cert.name)
    assert [fault.partition(":")[0] for fault in found] == [
        "cluster.tls.ca",
        "cluster.tls.cert",
        "cluster.tls.key",
    ]
    assert "PRIVATE" not in "".join(found)


def test_a_key_of_another_certificate_is_a_fault(authority: Authority) -> None:
    other = authority.sign("other").key.name
    (fault,) = faults(authority, authority.sign("lb-1"), key=other)
    assert fault == ('cluster.tls.key = "other.key": is not the key of the certificate in lb-1.pem')


def test_a_key_with_a_passphrase_is_a_fault(authority: Authority) -> None:
    files = authority.sign("lb-1", passphrase=b"sesame")
    (fault,) = faults(authority, files)
    assert "expected a key without a passphrase, but it has one" in fault


def test_a_certificate_of_another_authority_is_a_fault(
    tmp_path: Path, authority: Authority
) -> None:
    files = Authority(tmp_path, "stranger").sign("lb-1")
    (fault,) = faults(authority, files)
    assert fault == (
        'cluster.tls.cert = "lb-1.pem": was not issued by any CA in authority.pem, but by'
        " CN=stranger; if that is an intermediate CA, append its certificate to lb-1.pem"
    )


def test_a_certificate_is_no_authority(authority: Authority) -> None:
    files = authority.sign("lb-1")
    (fault,) = faults(authority, files, ca="lb-1.pem")
    assert fault.endswith("CN=lb-1 is not a CA certificate (no CA:TRUE)")


@pytest.mark.parametrize(("names", "there"), [((), "none"), (("lb-2", "lb-3"), "lb-2, lb-3")])
def test_a_certificate_must_name_its_node_unless_names_are_left_unchecked(
    authority: Authority, names: tuple[str, ...], there: str
) -> None:
    files = authority.sign("lb-1", names=names)
    (fault,) = faults(authority, files)
    assert fault == (
        'cluster.tls.cert = "lb-1.pem": does not name this node: expected the DNS name lb-1 among'
        f" its alternative names, but found {there}; reissue it, or set `verify_names = false`"
    )
    unchecked = tls_cluster_file(files, authority.ca, verify_names="false")
    assert parse(unchecked, directory=authority.directory)


@pytest.mark.parametrize(("role", "lacking"), [(0, "clientAuth"), (1, "serverAuth")])
def test_a_certificate_for_one_role_alone_is_a_fault(
    authority: Authority, role: int, lacking: str
) -> None:
    (fault,) = faults(authority, authority.sign("lb-1", roles=(BOTH_ROLES[role],)))
    assert fault.endswith(
        f"lacks the extended key usage {lacking}; members need both serverAuth and clientAuth"
    )


@pytest.mark.parametrize(
    ("begins", "ends", "why"),
    [(-3 * DAY, -DAY, "expired at"), (DAY, 3 * DAY, "is not valid before")],
)
def test_a_certificate_outside_its_validity_fails_check_but_still_loads(
    authority: Authority, begins: timedelta, ends: timedelta, why: str
) -> None:
    files = authority.sign("lb-1", begins=begins, ends=ends)
    config = authority.directory / "meshlb.toml"
    config.write_text(tls_cluster_file(files, authority.ca), encoding="utf-8")
    assert load(config).cluster is not None
    result = CliRunner().invoke(check, [str(config)])
    assert result.exit_code == 2
    assert f"cluster.tls.cert: {files.cert}: {why}" in result.output


def test_check_warns_of_a_certificate_that_expires_soon(authority: Authority) -> None:
    config = authority.directory / "meshlb.toml"
    for ends, warnings in ((9 * DAY, 1), (90 * DAY, 0)):
        files = authority.sign("lb-1", ends=ends)
        config.write_text(tls_cluster_file(files, authority.ca), encoding="utf-8")
        result = CliRunner().invoke(check, [str(config)])
        assert result.exit_code == 0
        assert result.output.count(f"meshlb: warning: {files.cert}: expires soon, at ") == warnings


def test_a_valid_or_missing_certificate_is_not_reported_as_out_of_date(
    authority: Authority,
) -> None:
    later = authority.sign("later", ends=90 * DAY)
    assert list(cluster_certificate_faults(later.cert, utc_now())) == []
    assert list(cluster_certificate_faults(Path("/nowhere"), utc_now())) == []


@pytest.mark.parametrize(
    "table",
    [
        '[[listener]]\nname = "web"\nbind = "127.0.0.1:443"\npool = "app"\ntls = {{ {} }}',
        "[pool.app]\ntls = {{ {} }}",
    ],
)
def test_a_key_that_openssl_refuses_is_a_fault(authority: Authority, table: str) -> None:
    weak = authority.sign("weak", private_key=rsa.generate_private_key(65_537, 1_024))
    backend = '\n[[pool.app.backend]]\nname = "s1"\naddress = "127.0.0.1:1"'
    config = table.format('cert = "weak.pem", key = "weak.key"') + backend
    with pytest.raises(
        ConfigError, match=f"tls.cert: {weak.cert}: expected a key of at least 2048"
    ):
        parse(config, directory=authority.directory)


def test_the_authorities_of_kubernetes_are_checked(tmp_path: Path) -> None:
    (tmp_path / "ca.crt").write_text("nothing of the kind")
    with pytest.raises(ConfigError, match=r"kubernetes\.ca_file: .*expected a certificate"):
        parse('[kubernetes]\nca_file = "ca.crt"', directory=tmp_path)


def test_a_file_with_only_an_intermediate_ca_admits_its_certificates_and_no_others(
    authority: Authority,
) -> None:
    middle = Authority(authority.directory, "middle", issuer=authority)

    def shake_hands(files: Files) -> None:
        server, client = (
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
        )
        Authorities(middle.ca).load(client)
        client.check_hostname = False
        load_certificate(server, files.cert, files.key)
        connect(client, server)

    shake_hands(middle.sign("ours"))
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(authority.sign("other"))


def test_a_huge_revocation_list_is_not_read(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="larger than"):
        read_revocation_lists(sparse_file(tmp_path / "crl.pem", CRL_FILE_BYTES_MAX + 1))


def test_a_chain_is_followed_only_up_to_its_limit(authority: Authority) -> None:
    chain, issuer = [], authority
    for number in range(CHAIN_LENGTH_MAX + 1):
        issuer = Authority(authority.directory, f"ca-{number}", issuer=issuer)
        chain.insert(0, issuer.certificate)
    assert leads_to(chain[1:], [authority.certificate])
    assert not leads_to(chain, [authority.certificate])


def test_a_huge_revocation_list_is_not_parsed(tmp_path: Path) -> None:
    with (tmp_path / "crl.pem").open("wb") as file:
        file.truncate(CRL_FILE_BYTES_MAX + 1)
    with pytest.raises(ValueError, match="larger than"):
        read_crls(tmp_path / "crl.pem")
