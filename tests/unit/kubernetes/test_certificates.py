"""The Secrets of Ingress objects: which are tried for a host, and what is said of broken ones."""

from pathlib import Path

import pytest

from meshlb.kubernetes.certificates import CANDIDATES_MAX
from meshlb.kubernetes.secret_files import CERTIFICATE_BYTES_MAX
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.test_ingresses import Cluster, named


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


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
    translator.remove_leftovers()
    cluster.certificate("cert", "a.test")
    (cluster.folder / "secrets/notes.txt").touch()
    translator.changed.secrets.add(named("cert"))
    translator.translate()
    translator.check_certificates(1)
    translator.remove_leftovers()
    (file,) = translator.routes.sites.hosts["a.test"].certificates
    assert {path.name for path in file.parent.iterdir()} == {file.name, "notes.txt"}
    assert (translator.findings.notes, list(translator.checks.lifetimes)) == ({}, [file])


def test_a_huge_chain_is_not_read(cluster: Cluster) -> None:
    cluster.secret("cert", {"tls.crt": bytes(CERTIFICATE_BYTES_MAX), "tls.key": b"a key"})
    cluster.ingress("a", "a.test/", tls=[{"secretName": "cert"}])
    assert cluster.settings().sites.hosts["a.test"].certificates == ()
    assert "expected at most 64 KiB in the Secret shop/cert" in cluster.notes["shop/a"]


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
    cluster.translator.remove_leftovers()
    assert (file.exists(), cluster.translator.default_fault) == (True, "")
    assert cluster.translator.secrets == {named("meshlb/default")}
