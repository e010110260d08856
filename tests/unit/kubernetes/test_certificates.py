"""The Secrets of Ingress objects: which are tried for a host, and what is said of broken ones."""

import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.loading import read_site_certificate
from meshlb.config.certificates.trust import trust_warnings
from meshlb.kubernetes.certificates import CANDIDATES_MAX, IngressCertificates, candidate_files
from meshlb.kubernetes.secret_files import CERTIFICATE_BYTES_MAX
from tests.fakes.certificates import DAY, Authority
from tests.unit.kubernetes.cluster import Cluster, named


def test_a_broken_secret_gets_a_note_after_its_routes_and_a_renewed_one_replaces_its_file(
    cluster: Cluster,
) -> None:
    one, two = (Authority(cluster.folder).sign(name) for name in ("one", "two"))
    cluster.secret("cert", {"tls.crt": one.cert.read_bytes(), "tls.key": two.key.read_bytes()})
    cluster.ingress("a", "a.test/", tls=[{"secretName": "cert"}])
    translator = cluster.translator
    translator.changed.ingresses.add(named("a"))
    translator.translate()
    assert (list(translator.routes.sites.hosts), translator.findings.notes) == (["a.test"], {})
    translator.check_certificates(1)
    (note,) = translator.findings.notes[named("a")]
    assert "expected a certificate and its key in the Secret shop/cert" in note
    translator.remove_unused_files()
    cluster.certificate("cert", "a.test")
    (cluster.folder / "secrets/notes.txt").touch()
    translator.changed.secrets.add(named("cert"))
    translator.translate()
    translator.check_certificates(1)
    translator.remove_unused_files()
    (file,) = translator.routes.sites.hosts["a.test"].certificates
    assert {path.name for path in file.parent.iterdir()} == {file.name, "notes.txt"}
    assert (translator.findings.notes, list(translator.certificate_checks.lifetimes)) == (
        {},
        [file],
    )


def test_a_huge_chain_is_not_read(cluster: Cluster) -> None:
    cluster.secret("cert", {"tls.crt": bytes(CERTIFICATE_BYTES_MAX), "tls.key": b"a key"})
    cluster.ingress("a", "a.test/", tls=[{"secretName": "cert"}])
    assert cluster.settings().sites.hosts["a.test"].certificates == ()
    assert "expected at most 64 KiB in the Secret shop/cert" in cluster.notes["shop/a"]


def rsa_key(bits: int) -> rsa.RSAPrivateKey:
    """Return a key whose factors are not prime, as finding such large primes takes many seconds."""
    p, q, e = 2 ** (bits - 4_096) - 5, 2**4_096 - 3, 65_537
    d = pow(e, -1, (p - 1) * (q - 1))
    public = rsa.RSAPublicNumbers(e, p * q)
    numbers = rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public)
    return numbers.private_key(unsafe_skip_rsa_key_validation=True)


@pytest.mark.parametrize(("bits", "is_used"), [(8_192, True), (8_193, False)])
def test_a_key_of_more_than_8192_bits_is_not_used(
    cluster: Cluster, bits: int, is_used: bool
) -> None:
    files = Authority(cluster.folder).sign("a.test", private_key=rsa_key(bits))
    cluster.secret("cert", {"tls.crt": files.cert.read_bytes(), "tls.key": files.key.read_bytes()})
    cluster.ingress("a", "a.test/", tls=[{"secretName": "cert"}])
    (file,) = cluster.settings().sites.hosts["a.test"].certificates
    cluster.translator.check_certificates(1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if is_used:
        assert cluster.translator.findings.notes == {}
        assert read_site_certificate(file, context)[0].public_key().key_size == bits
    else:
        refusal = "expected a key of at most 8192 bits, but it has 8193"
        assert refusal in cluster.translator.findings.notes[named("a")][0]
        with pytest.raises(ValueError, match=refusal):
            read_site_certificate(file, context)


def test_the_secret_that_names_a_host_comes_first_among_a_limited_number(cluster: Cluster) -> None:
    numbers = range(2 * CANDIDATES_MAX)
    for number in numbers:
        cluster.secret(f"c{number}", {"tls.crt": b"%d" % number, "tls.key": b"a key"})
    tls = [{"hosts": [f"h{number}.test"], "secretName": f"c{number}"} for number in numbers]
    cluster.ingress("a", "h20.test/", tls=tls)
    site = cluster.settings().sites.hosts["h20.test"]
    assert site.certificates[0].name.startswith("shop_c20_")
    assert (len(site.certificates), site.named_certificates) == (CANDIDATES_MAX, 1)


def test_the_default_certificate_follows_its_secret(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, default=named("meshlb/default"))
    assert cluster.settings().sites.default_certificate is None
    assert cluster.translator.default_fault == "there is no Secret meshlb/default"
    cluster.certificate("meshlb/default", "any.test")
    cluster.translator.changed.secrets.add(named("meshlb/default"))
    file = cluster.settings().sites.default_certificate
    cluster.translator.remove_unused_files()
    assert (file.exists(), cluster.translator.default_fault) == (True, "")
    assert cluster.translator.secrets == {named("meshlb/default")}


def test_the_expired_list_of_a_secret_is_known_until_it_is_renewed(cluster: Cluster) -> None:
    authority, translator = Authority(cluster.folder), cluster.translator
    cluster.ingress("a", "a.test/", {"auth-tls-secret": "shop/ca"})
    translator.changed.ingresses.add(named("a"))
    for ends, errors in ((-DAY / 2, [True]), (DAY, [])):
        lists = authority.revoking(ends=ends)
        cluster.secret("ca", {"ca.crt": authority.ca.read_bytes(), "ca.crl": lists})
        translator.changed.secrets.add(named("ca"))
        translator.translate()
        (facts,) = translator.certificate_checks.trust.values()
        assert [each.is_error for each in trust_warnings(facts, utc_now())] == errors


def test_a_host_has_a_limited_number_of_certificates_however_many_objects_name_it() -> None:
    paths = [Path(str(number)) for number in range(CANDIDATES_MAX + 1)]
    objects = [IngressCertificates(files_by_host={"a.test": [path]}) for path in paths]
    assert candidate_files("a.test", objects) == (tuple(paths[:-1]), CANDIDATES_MAX)
    assert (
        list(IngressCertificates(files_by_host={"a.test": paths}).files_listed_for("a.test"))
        == paths[:-1]
    )
