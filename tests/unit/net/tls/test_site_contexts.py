"""Which certificate the clients of a site get, and when it is read."""

import ssl
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa

from meshlb.config.certificates.loading import served_names
from meshlb.config.schema import TlsSettings
from meshlb.config.schema.sites import Site, Sites
from meshlb.net.sockets.tcp import connected_pair
from meshlb.net.tls.to_clients import ServerTls
from tests.fakes.certificates import DAY, Authority, unverified


class Secrets:
    def __init__(self, folder: Path) -> None:
        self.folder, self.authority = folder, Authority(folder)

    def file(self, name: str, begins: timedelta = -DAY, ends: timedelta = 9 * DAY) -> Path:
        files = self.authority.sign(name, begins=begins, ends=ends)
        path = self.folder / f"{name}.both"
        path.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
        return path


@pytest.fixture
def secrets(tmp_path: Path) -> Secrets:
    return Secrets(tmp_path)


def tls_of(sites: Sites, **own: str) -> ServerTls:
    return ServerTls(
        TlsSettings(**own), listener="web", protocols=(), secrets=(b"s",), now=float, sites=sites
    )


def shown(tls: ServerTls, name: str | None, ciphers: str = "") -> str:
    """Return the first name in the certificate that a client of `name` gets."""
    context = unverified()
    if ciphers:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(ciphers)
    near, far = connected_pair()
    near.setblocking(False)
    far.setblocking(False)
    server = tls.wrap(far)
    with context.wrap_socket(near, server_hostname=name, do_handshake_on_connect=False) as client:
        while True:
            try:
                client.do_handshake()
                break
            except ssl.SSLWantReadError:
                server.shake_hands()
        server.close()
        certificate = x509.load_der_x509_certificate(client.getpeercert(binary_form=True))
    return next(iter(served_names(certificate)), "")


def test_a_host_gets_the_secret_that_is_valid_for_it_or_else_the_one_that_names_it(
    secrets: Secrets,
) -> None:
    both = secrets.file("one.test"), secrets.file("two.test")
    hosts = {"two.test": Site((), (), both, 1), "named.test": Site((), (), both, 1)}
    hosts |= {"unnamed.test": Site((), (), both, 0), "x.a.test": Site()}
    hosts["*.a.test"] = Site((), (), (secrets.file("*.a.test"),), 1)
    tls = tls_of(Sites(hosts, default_certificate=secrets.file("default.test")))
    names = ("TWO.test", "named.test", "unnamed.test", "x.a.test", "one.test", None)
    assert [shown(tls, name) for name in names] == [
        *("two.test", "one.test", "default.test", "*.a.test", "default.test", "default.test")
    ]


def test_a_file_is_read_for_its_first_client_and_a_broken_one_gives_the_default(
    secrets: Secrets,
) -> None:
    late, broken = secrets.folder / "late", secrets.folder / "broken"
    hosts = {"a.test": Site((), (), (late,), 1), "b.test": Site((), (), (broken,), 1)}
    tls = tls_of(Sites(hosts, default_certificate=secrets.file("default.test")))
    secrets.file("a.test").rename(late)
    broken.write_text("no certificate")
    assert (shown(tls, "a.test"), shown(tls, "b.test")) == ("a.test", "default.test")
    late.unlink()
    tls.use_sites(
        Sites({**hosts, "b.test": Site((), (), (secrets.file("b.test"),), 1)}), ["b.test"]
    )
    assert (shown(tls, "a.test"), shown(tls, "b.test")) == ("a.test", "b.test")


def test_the_certificate_of_the_file_comes_before_those_of_secrets(secrets: Secrets) -> None:
    own, other = str(secrets.file("a.test")), secrets.file("other.test")
    sites = Sites({"a.test": Site((), (), (other,), 1)}, default_certificate=other)
    tls = tls_of(sites, cert=own, key=own)
    assert (shown(tls, "a.test"), shown(tls, "unknown.test")) == ("a.test", "a.test")


@pytest.mark.parametrize("dates", [(-9 * DAY, -DAY), (DAY, 9 * DAY)])
def test_a_secret_that_is_out_of_date_is_used_only_if_no_other_fits(
    secrets: Secrets, dates: tuple[timedelta, timedelta]
) -> None:
    outdated = secrets.file("*.a.test", *dates)
    both = outdated, secrets.file("new.a.test")
    sites = Sites({"*.a.test": Site((), (), both, 2)}, default_certificate=secrets.file("b.test"))
    tls = tls_of(sites)
    assert (shown(tls, "new.a.test"), shown(tls, "old.a.test")) == ("new.a.test", "*.a.test")


@pytest.mark.parametrize("is_added_later", [False, True])
def test_a_client_gets_the_first_secret_whose_type_of_key_it_supports(
    secrets: Secrets, *, is_added_later: bool
) -> None:
    files = secrets.authority.sign("*.a.test", private_key=rsa.generate_private_key(65537, 2048))
    with_rsa = secrets.folder / "rsa"
    with_rsa.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    sites = Sites({"x.a.test": Site((), (), (secrets.file("x.a.test"), with_rsa), 2)})
    tls = tls_of(Sites() if is_added_later else sites)
    if is_added_later:
        tls.use_sites(sites, ["x.a.test"])
    offers = ("aRSA", "aECDSA", "aRSA:aECDSA")
    assert [shown(tls, "x.a.test", each) for each in offers] == ["*.a.test", "x.a.test", "x.a.test"]
