"""Who passes a listener's handshake, and for how long a session is resumed."""

import ssl
import time
from datetime import timedelta
from functools import partial
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509

from meshlb.config.certificates.loading import Authorities
from meshlb.core.protocols.tls.client_identity import read_identity
from meshlb.net.tls.channel import TlsChannel, direct_openssl
from meshlb.net.tls.to_clients import ServerTls
from tests.fakes.certificates import DAY, NOT_YET_VALID, Authority
from tests.unit.net.tls.devices import VERSIONS, Device, listener

pytestmark = pytest.mark.skipif(direct_openssl() is None, reason="OpenSSL 3 is not installed")


def _with_sessions(folder: Path, brief: str, lasts: timedelta) -> list[tuple[Device, ServerTls]]:
    """Return devices that have made a handshake, each with the listener of another node."""
    folder.mkdir(exist_ok=True)
    ends = dict.fromkeys(("root", "issuer", "own", "list", "upper list"), DAY) | {brief: lasts}
    root = Authority(folder, ends=ends["root"])
    issuer = Authority(folder, "issuer", issuer=root, ends=ends["issuer"])
    own = issuer.sign("ann", ends=ends["own"])
    lists = root.revoking(ends=ends["upper list"]) + issuer.revoking(ends=ends["list"])
    found = []
    for version, by_host in product(VERSIONS, (False, True)):
        device = Device(own, issuer, version=version)
        device.visit(listener(root, lists=lists, by_host=by_host))
        found.append((device, listener(root, lists=lists, by_host=by_host)))
    return found


def test_no_node_resumes_a_session_once_a_certificate_or_a_list_has_expired(tmp_path):
    expected = {
        **dict.fromkeys(("root", "issuer", "own"), "certificate has expired"),
        **dict.fromkeys(("list", "upper list"), "CRL has expired"),
        "nothing": "resumed",
    }
    devices, lasts = {}, timedelta(seconds=2)
    for brief in expected:
        while True:  # A slow machine needs longer lifetimes.
            devices[brief] = _with_sessions(tmp_path / brief, brief, lasts)
            if all(device.visit(tls) == "resumed" for device, tls in devices[brief]):
                break
            lasts *= 2
            assert lasts < timedelta(minutes=2), "valid certificates do not resume"
    time.sleep(lasts.total_seconds() + 1)
    for brief, result in expected.items():
        assert {device.visit(tls) for device, tls in devices[brief]} == {result}, brief


def test_a_client_proves_again_after_a_day_that_it_has_its_key(tmp_path, monkeypatch):
    root, now = Authority(tmp_path), time.time()
    device, tls, found = Device(root.sign("ann")), listener(root), []
    for hours in (0, 12, 23, 25, 26):
        monkeypatch.setattr(time, "time", lambda hours=hours: now + hours * 3_600)
        found.append(device.visit(tls))
    assert found == ["full", "resumed", "resumed", "full", "resumed"]


def test_no_session_is_resumed_by_its_id(tmp_path):
    root = Authority(tmp_path)
    device, tls = Device(root.sign("ann"), version=VERSIONS[0]), listener(root, resumption=False)
    assert [device.visit(tls), device.visit(tls)] == ["full", "full"]


@pytest.mark.parametrize("by_host", [False, True])
@pytest.mark.parametrize("trusted", ["root", "devices", "devices good lost", "good lost"])
def test_clients_of_a_revoked_ca_are_refused_whichever_cas_are_trusted(tmp_path, trusted, by_host):
    root = Authority(tmp_path, "root")
    devices = Authority(tmp_path, "devices", issuer=root)
    good, lost = (Authority(tmp_path, name, issuer=devices) for name in ("good", "lost"))
    cas = [each for each in (root, devices, good, lost) if each.ca.stem in trusted]

    def visits(upper_lists: bytes) -> list[str]:
        tls = listener(*cas, lists=upper_lists + good.revoking() + lost.revoking(), by_host=by_host)
        return [Device(each.sign("ann"), each, devices).visit(tls) for each in (good, lost)]

    assert visits(root.revoking() + devices.revoking(lost)) == ["full", "certificate revoked"]
    if trusted != "good lost":
        assert visits(root.revoking(devices) + devices.revoking()) == ["certificate revoked"] * 2
    assert set(visits(b"")) == {"full" if "good" in trusted else "unable to get certificate CRL"}


def test_a_delta_list_adds_to_the_complete_list_and_does_not_replace_it(tmp_path):
    root = Authority(tmp_path)
    ann, bob, eve = map(root.sign, ("ann", "bob", "eve"))
    delta = root.revoking(bob, begins=-DAY / 2, critical=x509.DeltaCRLIndicator(1))
    tls = listener(root, lists=root.revoking(ann) + delta)
    found = [Device(each).visit(tls) for each in (ann, bob, eve)]
    assert found == ["certificate revoked", "certificate revoked", "full"]
    assert Device(ann).visit(listener(root, lists=delta)) == "unable to get certificate CRL"
    expired = root.revoking(ends=-DAY / 2)
    assert Device(ann).visit(listener(root, lists=expired + delta)) == "CRL has expired"


def test_only_a_hold_is_lifted_and_only_by_a_later_list_that_covers_it(tmp_path):
    namesake, root = Authority(tmp_path), Authority(tmp_path)
    ann, delta = root.sign("ann"), x509.DeltaCRLIndicator(1)
    of_cas = x509.IssuingDistributionPoint(None, None, False, True, None, False, False)
    held = root.revoking(ann, begins=-2 * DAY, reason=x509.ReasonFlags.certificate_hold)
    removed = root.revoking(ann, critical=delta, reason=x509.ReasonFlags.remove_from_crl)
    assert Device(ann).visit(listener(root, lists=held + root.revoking())) == "full"
    # Some versions of OpenSSL look only at this list. Others pass over delta lists, and so they
    # stop at the namesake's list, and do not see that a delta list lifts the hold.
    newest = root.revoking(critical=delta, begins=-DAY / 2)
    refusal = Device(ann).visit(listener(root, lists=held + namesake.revoking() + newest))
    assert (refusal, Device(ann).visit(listener(root, lists=held + removed))) in (
        ("certificate revoked", "full"),
        ("CRL signature failure", "certificate revoked"),
    )
    for other in (
        root.revoking(begins=-3 * DAY),
        root.revoking(begins=DAY / 2),
        root.revoking(critical=of_cas),
        root.revoking(ann, begins=-2 * DAY) + root.revoking(),
    ):
        tls = listener(root, lists=held + other + newest)
        assert Device(ann).visit(tls) == "certificate revoked"


def test_the_list_of_another_ca_with_the_same_name_revokes_nobody(tmp_path):
    namesake, root = Authority(tmp_path), Authority(tmp_path)
    ann = root.sign("ann")
    lists = namesake.revoking(ann, root, begins=-2 * DAY) + root.revoking()
    assert Device(ann).visit(listener(root, lists=lists)) == "full"


NAME, HOST = b"\x0c\x08kiosk_77", b"\x82\x08k77.test"
CONSTRAINTS = b"\x55\x1d\x13\x01\x01\xff"


@pytest.mark.parametrize(
    ("old", "new", "texts"),
    [
        (NAME, b"\x13\x08kiosk_77", b"CN=kiosk_77 DNS:k77.test"),
        (NAME, b"\x12\x08kiosk_77", b"CN=kiosk_77 DNS:k77.test"),
        (NAME, b"\x14\x08ki\xf6sk_77", rb"CN=ki\C3\B6sk_77 DNS:k77.test"),
        (NAME, b"\x1e\x08" + "kios".encode("utf-16-be"), b"CN=kios DNS:k77.test"),
        (NAME, b"\x1c\x08" + "ki".encode("utf-32-be"), b"CN=ki DNS:k77.test"),
        (NAME, b"\x0c\x81\x07kiosk\x007", rb"CN=kiosk\007 DNS:k77.test"),
        (b"\x03" + NAME, b"\x06" + NAME, b"C=kiosk_77 DNS:k77.test"),
        (b"\x03" + NAME, b"\x10\x30\x08\x0c\x06Street", b"2.5.4.16=#0c06537472656574 DNS:k77.test"),
        (NAME, b"\x30\x08\x0c\x06kiosk7", None),
        (HOST, b"\x82\x08k\xf67.test", b"CN=kiosk_77 DNS:k%C3%B67.test"),
        (HOST, b"\x87\x03abc\x82\x03k77", b"CN=kiosk_77 IP:abc,DNS:k77"),
        (HOST, b"\xa3\x02\x30\x00\x87\x04\x0a\0\0\1", b"CN=kiosk_77 IP:10.0.0.1"),
        (CONSTRAINTS, CONSTRAINTS[:-1] + b"\0", b"CN=kiosk_77 DNS:k77.test"),
        (b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x03", b"CN=kiosk_77 DNS:k77.test"),
        (NAME, b"\x2c\x08\x0c\x06kiosk7", None),
        (NAME, b"\x03\x08\x00kiosk_7", None),
        (HOST, b"\xa2\x08\x16\x06k.test", None),
        (b"\x30\x0a" + HOST, b"\x30\x80\x82\x06k.test\0\0", None),
    ],
)
def test_an_odd_certificate_has_all_its_names_or_is_refused(tmp_path, old, new, texts):
    root = Authority(tmp_path)
    files = root.sign("kiosk_77", names=("k77.test",))
    identity = read_identity(root.alter(files, old, new))
    is_admitted = Device(files).visit(listener(root)) == "full"
    assert (b"%b %b" % (identity.subject, identity.names) if is_admitted else None) == texts


def test_without_calls_to_openssl_a_client_is_refused_after_its_handshake(tmp_path, monkeypatch):
    devices = Authority(tmp_path, "devices", issuer=Authority(tmp_path))
    factory = Authority(tmp_path, "factory", issuer=devices)
    own, odd = devices.sign("ann"), devices.sign("kiosk_77", names=())
    devices.alter(odd, NAME, b"\x2c\x08\x0c\x06kiosk7")
    (tmp_path / "lists").write_bytes(devices.revoking(factory) + factory.revoking())
    context = own.server_context()
    Authorities(devices.ca, revoked=tmp_path / "lists").load(context)
    context.verify_mode = ssl.CERT_REQUIRED
    plain: Any = SimpleNamespace(wrap=partial(TlsChannel, context, server_side=True))

    def refusal(device: Device) -> str:
        device.visit(plain)
        return device.late_refusal

    ann, later = Device(own), time.time() + 30 * DAY.total_seconds()
    assert refusal(ann) == refusal(ann) == ""
    assert "cannot be read" in refusal(Device(odd))
    for version in VERSIONS:
        bob = Device(factory.sign("bob"), factory, version=version)
        for handshake in ("full", "resumed"):
            assert bob.visit(plain) == handshake
            assert "revoked CAs" in bob.late_refusal
    monkeypatch.setattr(time, "time", lambda: later)
    assert "expired" in refusal(ann)


def test_a_certificate_that_is_not_yet_valid_fails_the_handshake(tmp_path):
    root = Authority(tmp_path)
    reason = Device(root.sign("ann", begins=DAY)).visit(listener(root))
    assert reason == NOT_YET_VALID


def test_a_trusted_ca_needs_no_complete_list_about_itself_but_must_not_have_expired(tmp_path):
    root = Authority(tmp_path)
    delta = root.revoking(critical=x509.DeltaCRLIndicator(1))
    for ends, result in ((DAY, "full"), (-DAY / 2, "certificate has expired")):
        issuer = Authority(tmp_path, "issuer", issuer=root, ends=ends)
        tls = listener(issuer, lists=delta + issuer.revoking())
        assert Device(issuer.sign("ann")).visit(tls) == result


def test_an_intermediate_ca_needs_a_list_of_its_issuer(tmp_path):
    root = Authority(tmp_path)
    upper = Authority(tmp_path, "upper", issuer=root)
    lower = Authority(tmp_path, "lower", issuer=upper)
    tls = listener(upper, lists=lower.revoking())
    assert Device(lower.sign("ann"), lower).visit(tls) == "unable to get certificate CRL"
