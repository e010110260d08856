"""Which replaced files a node uses without a reload."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from meshlb.config import parse
from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.replacements import Replacements
from meshlb.config.kept_files import with_contents, with_snapshots_if_needed
from tests.fakes.certificates import DAY, Authority

CONFIG = """
node = { name = "lb", watch_certificates = true }
[cluster]
name = "shop"
bind = "127.0.0.1:7946"
secrets = ["q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="]
tls = { cert = "lb.pem", key = "lb.key", ca = "one.pem" }
[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{ redirect = "https://example.com/" }]
tls = { cert = "cert", key = "key", client_ca = "cas", client_crl = "crl" }
"""
Contents = dict[str, bytes]


class CertificateFolder:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.one, self.two = Authority(folder, "one"), Authority(folder, "two")
        self.middle = Authority(folder, "middle", issuer=self.one)
        self.first = self.one.ca.read_bytes()
        self.files = self.pair() | self.lists() | {"cas": self.first + self.two.ca.read_bytes()}
        for name, content in self.files.items():
            (folder / name).write_bytes(content)
        self.one.sign("lb")
        self.settings = with_snapshots_if_needed(parse(CONFIG, directory=folder))

    def pair(self, *, has_chain: bool = True, **options: Any) -> Contents:
        files = self.middle.sign("www.shop.example", **options)
        chain = files.cert.read_bytes() + self.middle.ca.read_bytes() * has_chain
        return {"cert": chain, "key": files.key.read_bytes()}

    def member(self, authority: Authority, *names: str) -> Contents:
        files = authority.sign("lb", names=names)
        return {"lb.pem": files.cert.read_bytes(), "lb.key": files.key.read_bytes()}

    def lists(self, signer: Authority | None = None, **options: Any) -> Contents:
        return {"crl": self.one.revoking() + (signer or self.two).revoking(**options)}

    def faults(self, contents: Contents, *, is_renamed: bool) -> str:
        files = {self.folder / name: each for name, each in contents.items()}
        judged = Replacements(files, renamed=files if is_renamed else (), now=utc_now())
        judged.judge(self.settings)
        assert files.keys() == (judged.refused or judged.accepted).keys()
        return " ".join(judged.refused.values())


@pytest.mark.parametrize(
    ("make", "fault"),
    [
        (lambda s: s.pair(), ""),
        (lambda s: s.pair(names=("*.shop.example",)), ""),
        (lambda s: s.lists(ends=2 * DAY), ""),
        (lambda s: {"cas": s.first, "crl": s.one.revoking()}, ""),
        (lambda s: s.member(s.one, "lb"), ""),
        (lambda s: s.member(s.two, "lb") | {"one.pem": s.files["cas"]}, ""),
        (lambda s: {"key": s.pair()["key"]}, "is not the key"),
        (lambda s: {"cert": s.pair()["cert"]}, "is not the key"),
        (lambda s: s.pair(ends=-DAY / 2), "expired"),
        (lambda s: s.pair(begins=DAY), "not valid before"),
        (lambda s: s.pair(has_chain=False), "lacks an intermediate"),
        (lambda s: s.pair(names=("other.example",)), "none of the names"),
        (lambda s: s.pair(roles=(ExtendedKeyUsageOID.CLIENT_AUTH,)), "serverAuth"),
        (lambda s: {"cas": s.first + b"-----BEGIN CERT"}, "cut short"),
        (lambda s: {"cas": s.pair(has_chain=False)["cert"]}, "no CA certificate"),
        (lambda s: {"cas": Authority(s.folder, "new").ca.read_bytes()}, "list of the CA CN=new"),
        (lambda s: {"crl": s.one.revoking()}, "list of the CA CN=two"),
        (lambda s: s.lists(ends=-DAY / 2), "list of the CA CN=two"),
        (lambda s: s.lists(begins=DAY / 2), "list of the CA CN=two"),
        (lambda s: s.lists(Authority(s.folder, "two")), "list of the CA CN=two"),
        (lambda s: s.lists(begins=-2 * DAY), "older than"),
        (lambda s: s.member(s.one, "other"), "none of the names"),
        (lambda s: s.member(s.two, "lb"), 'lb.pem": was not issued by any CA'),
        (lambda s: {"one.pem": s.two.ca.read_bytes()}, "was not issued by any CA"),
    ],
)
def test_a_file_is_refused_only_if_it_would_do_harm(
    tmp_path: Path, make: Callable[[CertificateFolder], Contents], fault: str
) -> None:
    site = CertificateFolder(tmp_path)
    found = site.faults(make(site), is_renamed=True)
    assert fault in found if fault else not found


@pytest.mark.parametrize("name", ["cert", "key", "cas", "crl"])
def test_a_file_that_is_written_in_place_is_refused_until_it_is_whole(
    tmp_path: Path, name: str
) -> None:
    site = CertificateFolder(tmp_path)
    content = site.files[name]
    for size in range(content.rindex(b"-----END")):
        if size % 50 == 0 or b"-" in content[size - 3 : size + 3]:
            assert site.faults({name: content[:size]}, is_renamed=False), size
    assert not site.faults({name: content.strip()}, is_renamed=False)


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (lambda s: s.lists(), lambda s: {"cas": Authority(s.folder, "new").ca.read_bytes()}),
        (lambda s: {"cas": s.first}, lambda s: {"crl": b""}),
        (lambda s: s.member(s.one, "lb"), lambda s: {"one.pem": s.two.ca.read_bytes()}),
        (lambda s: {"one.pem": s.files["cas"]}, lambda s: s.member(Authority(s.folder), "lb")),
    ],
)
def test_a_bad_file_does_not_hold_back_a_good_one(
    tmp_path: Path,
    good: Callable[[CertificateFolder], Contents],
    bad: Callable[[CertificateFolder], Contents],
) -> None:
    site = CertificateFolder(tmp_path)
    usable, unusable = good(site), bad(site)
    files = {tmp_path / name: each for name, each in (usable | unusable).items()}
    judged = Replacements(files, renamed=files, now=utc_now())
    judged.judge(site.settings)
    assert {path.name for path in judged.accepted} == usable.keys()
    assert {path.name for path in judged.refused} == unusable.keys()


def test_a_ca_may_be_renewed_in_place_with_its_key(tmp_path: Path) -> None:
    site = CertificateFolder(tmp_path)
    renewed = Authority(tmp_path, "two", key=site.two.key).ca.read_bytes()
    assert not site.faults({"cas": site.first + renewed}, is_renamed=False)


@pytest.mark.parametrize(
    "bad",
    [
        lambda s: b"",
        lambda s: s.two.revoking()[:100],
        lambda s: s.two.revoking(s.two.sign("x"), ends=-DAY / 2),
        lambda s: s.two.revoking(s.two.sign("x"), begins=DAY / 2),
        lambda s: s.two.revoking(s.two.sign("x"), begins=-2 * DAY),
        lambda s: Authority(s.folder, "two").revoking(s.two.sign("x")),
    ],
)
def test_a_bad_list_does_not_hold_back_the_revocations_of_another_ca(
    tmp_path: Path, bad: Callable[[CertificateFolder], bytes]
) -> None:
    site, crl = CertificateFolder(tmp_path), tmp_path / "crl"
    good = site.one.revoking(site.one.sign("thief"))
    kept = site.files["crl"].partition(b"-----END X509 CRL-----\n")[2]
    for expected in ({crl: kept + good}, {}):  # A retry finds nothing new.
        judged = Replacements({crl: bad(site) + good}, renamed=[crl], now=utc_now())
        judged.judge(site.settings)
        assert (judged.accepted, [*judged.refused]) == (expected, [crl])
        site.settings = with_contents(site.settings, judged.accepted)


def test_a_missing_list_does_not_hold_back_the_renewal_of_another_list(tmp_path: Path) -> None:
    site, crl = CertificateFolder(tmp_path), tmp_path / "crl"
    renewed = site.one.revoking(begins=-DAY / 2, ends=30 * DAY)
    kept = site.files["crl"].partition(b"-----END X509 CRL-----\n")[2]
    for expected in ({crl: kept + renewed}, {}):  # A retry finds nothing new.
        judged = Replacements({crl: renewed}, renamed=[crl], now=utc_now())
        judged.judge(site.settings)
        assert (judged.accepted, [*judged.refused]) == (expected, [crl])
        site.settings = with_contents(site.settings, judged.accepted)


def test_a_new_list_does_not_hide_an_older_list_of_another_scope(tmp_path: Path) -> None:
    site = CertificateFolder(tmp_path)
    now = utc_now()

    def lists(*ages_days: int) -> bytes:
        content = b""
        for part, age_days in enumerate(ages_days):
            url = x509.UniformResourceIdentifier(f"http://ca.example/{part}.crl")
            scope = x509.IssuingDistributionPoint([url], None, False, False, None, False, False)
            content += (
                x509.CertificateRevocationListBuilder()
                .issuer_name(x509.load_pem_x509_certificate(site.first).subject)
                .last_update(now - age_days * DAY)
                .next_update(now + DAY)
                .add_extension(scope, critical=True)
                .sign(site.one.key, hashes.SHA256())
                .public_bytes(Encoding.PEM)
            )
        return content

    site.settings = with_contents(site.settings, {tmp_path / "crl": lists(1, 3)})
    assert not site.faults({"crl": lists(1, 2)}, is_renamed=True)
    assert "older than" in site.faults({"crl": lists(1, 4)}, is_renamed=True)


def test_a_renewal_from_another_intermediate_needs_that_intermediate(tmp_path: Path) -> None:
    site = CertificateFolder(tmp_path)
    sibling = Authority(tmp_path, "sibling", issuer=site.one)

    def faults(issuer: Authority, *chain: Authority, url: str = "http://ca.example/") -> str:
        files = issuer.sign("www.shop.example", issuer_url=url)
        cert = files.cert.read_bytes() + b"".join(each.ca.read_bytes() for each in chain)
        return site.faults({"cert": cert, "key": files.key.read_bytes()}, is_renamed=True)

    assert "lacks an intermediate" in faults(sibling)
    assert "lacks an intermediate" in faults(sibling, site.middle)
    assert not faults(sibling, sibling)
    # A root may sign directly.
    assert not faults(site.one)
    assert not faults(site.two, site.two)
    assert not faults(site.two, url="")
