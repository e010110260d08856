"""A list or a CA causes an error exactly if a handshake shows that it locks clients out."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config import advice, parse
from meshlb.config.certificates.dates import utc_now
from meshlb.config.certificates.trust_reading import read_ca_facts
from meshlb.node.config.warnings import CertificateDates
from tests.fakes.certificates import DAY, Authority
from tests.unit.net.tls.devices import Device, listener

DELTA = x509.DeltaCRLIndicator(1)


def scope(*, users=False, cas=False, reasons=None, indirect=False) -> x509.ExtensionType:
    return x509.IssuingDistributionPoint(None, None, users, cas, reasons, indirect, False)


def other(ca: Authority, name: str) -> Authority:
    (ca.directory / "other").mkdir()
    return Authority(ca.directory / "other", name)


@pytest.mark.parametrize(
    ("lists", "said"),
    [
        (lambda ca: ca.revoking(), ""),
        (lambda ca: ca.revoking(begins=-3 * DAY, ends=-DAY) + ca.revoking(), ""),
        (lambda ca: ca.revoking() + ca.revoking(critical=DELTA), ""),
        (lambda ca: ca.revoking(critical=scope(users=True)), ""),
        (lambda ca: ca.revoking(begins=-6 * DAY), "expires soon"),
        (lambda ca: ca.revoking(ends=-DAY / 2), "expired at"),
        (lambda ca: ca.revoking(begins=DAY / 2), "is not valid before"),
        (lambda ca: other(ca, "other").revoking(), "CN=ca has no complete"),
        (lambda ca: other(ca, "ca").revoking(), "signature"),
        (lambda ca: ca.revoking(critical=DELTA), "CN=ca has no complete"),
        (lambda ca: ca.revoking(critical=scope(indirect=True)), "indirect"),
        (lambda ca: ca.revoking(critical=scope(cas=True)), "only for CAs"),
        (
            lambda ca: ca.revoking(
                critical=scope(reasons=frozenset([x509.ReasonFlags.superseded]))
            ),
            "some reasons",
        ),
        (lambda ca: ca.revoking(critical=x509.CRLNumber(1)), "critical extension 2.5.29.20"),
    ],
)
def test_check_and_status_know_a_list_that_refuses_valid_clients(tmp_path, lists, said):
    ca = Authority(tmp_path, "ca")
    own = ca.sign("ann", ends=90 * DAY)
    is_refused = Device(own).visit(listener(ca, lists=lists(ca))) != "full"
    demands = 'client_ca = "trusted", client_crl = "lists"'
    for options in (demands, f'hosts = [{{ names = ["a.test"], {demands} }}]'):
        settings = parse(
            '[node]\nname = "a"\n'
            '[[listener]]\nname = "web"\nbind = "127.0.0.1:8443"\npool = "app"\n'
            f'tls = {{ cert = "ann.pem", key = "ann.key", {options} }}\n'
            '[pool.app]\nbackend = [{ name = "s", address = "127.0.0.1:8080" }]',
            directory=tmp_path,
        )
        lines = "\n".join(advice.certificate_expiry_warnings(settings, utc_now()))
        assert said in lines if said else not lines
        found = CertificateDates(settings).trust_warnings_at(utc_now())
        assert any(each.is_error for each in found) == is_refused
    later = CertificateDates(settings).trust_warnings_at(ca.certificate.not_valid_after_utc - DAY)
    assert "certificate of the CA CN=ca expires soon" in later[0].what


def test_no_damaged_list_breaks_the_check(tmp_path):
    ca, path = Authority(tmp_path), tmp_path / "lists"
    der = x509.load_pem_x509_crl(ca.revoking(critical=scope(users=True))).public_bytes(Encoding.DER)
    for at in range(len(der)):
        path.write_bytes(der[:at] + bytes([der[at] ^ 1]) + der[at + 1 :])
        assert all(fact.path in (ca.ca, path) for fact in read_ca_facts(ca.ca, path))


def test_a_successor_with_the_same_name_does_not_renew_a_ca_unless_it_has_its_key(tmp_path):
    old, bundle = Authority(tmp_path, "ca"), tmp_path / "bundle"
    (tmp_path / "renewed").mkdir()
    renewed = Authority(tmp_path / "renewed", "ca", key=old.key)
    for successor, period_counts in ((other(old, "ca"), [1, 1]), (renewed, [2])):
        bundle.write_bytes(old.ca.read_bytes() + successor.ca.read_bytes())
        assert [len(fact.periods) for fact in read_ca_facts(bundle, None)] == period_counts
