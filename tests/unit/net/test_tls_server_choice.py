"""Which of its certificates a listener presents, and what it tells clients about theirs."""

import contextlib
import ssl
import time
from collections.abc import Callable
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from OpenSSL import SSL

from meshlb.config.certificates.loading import common_names
from meshlb.config.schema import AcmeSettings, TlsSettings
from meshlb.net.sockets.tcp import connected_pair
from meshlb.net.tls.client_checks import AUTHORITY_NAMES_BYTES_MAX
from meshlb.net.tls.to_clients import ServerTls
from tests.fakes.certificates import BOTH_ROLES, DAY, Authority, unverified

RSA_KEY = rsa.generate_private_key(65_537, 2_048)
WWW, WILDCARD = "www.shop.example", "*.shop.example"

CERTIFICATES: dict[str, dict[str, Any]] = {
    "other": {"names": ("other.example",)},
    "ecdsa": {"names": (WWW,)},
    "p384": {"names": (WWW,), "private_key": ec.generate_private_key(ec.SECP384R1())},
    "rsa": {"names": (WWW,), "private_key": RSA_KEY},
    "rsa-with-more-names": {"names": (WWW, "shop.example"), "private_key": RSA_KEY},
    "wildcard": {"names": (WILDCARD,)},
    "rsa-wildcard": {"names": (WILDCARD,), "private_key": RSA_KEY},
    "expired": {"names": (WWW,), "begins": -3 * DAY, "ends": -DAY},
    "future": {"names": (WWW,), "begins": 5 * DAY, "ends": 90 * DAY},
    "for-clients": {"names": (WWW,), "roles": BOTH_ROLES[1:]},
    WWW: {"names": ()},
}


def listener(
    authority: Authority, listed: str, clock: Callable[[], float] = time.time, **options: Any
) -> ServerTls:
    signed = [authority.sign(name, **CERTIFICATES[name]) for name in listed.split()]
    pairs = [{"cert": str(each.cert), "key": str(each.key)} for each in signed]
    settings = TlsSettings(certificates=pairs, **options)
    return ServerTls(
        settings, listener="web", protocols=(), secrets=(b"s" * 32,), now=float, wall_clock=clock
    )


def client(kind: str) -> ssl.SSLContext:
    """Return a modern client, or one of TLS 1.2 that has only RSA, ECDSA or the curve P-256."""
    context = unverified()
    if kind != "modern":
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    if kind == "P-256":
        context.set_ecdh_curve("prime256v1")
    elif kind != "modern":
        context.set_ciphers(f"ECDHE-{kind}-AES128-GCM-SHA256")
    return context


def presented(server: ServerTls, kind: str = "modern", name: str | None = WWW) -> str:
    near, far = connected_pair()
    with (
        client(kind).wrap_socket(near, server_hostname=name, do_handshake_on_connect=False) as tls,
        server.wrap(far) as channel,
    ):
        for side in 4 * (tls, channel):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return common_names(x509.load_der_x509_certificate(tls.getpeercert(True) or b""))[0]


@pytest.mark.parametrize(
    ("listed", "kind", "expected"),
    [
        ("rsa ecdsa", "modern", "ecdsa"),
        ("rsa ecdsa", "ECDSA", "ecdsa"),
        ("ecdsa rsa", "RSA", "rsa"),
        ("other ecdsa rsa-with-more-names", "RSA", "rsa-with-more-names"),
        ("other rsa-with-more-names ecdsa", "ECDSA", "ecdsa"),
        ("p384 rsa", "P-256", "rsa"),
        ("ecdsa rsa-wildcard", "RSA", "rsa-wildcard"),
        ("rsa wildcard", "ECDSA", "wildcard"),
        ("wildcard rsa", "modern", "rsa"),
        ("expired ecdsa", "modern", "ecdsa"),
        ("ecdsa expired", "modern", "ecdsa"),
        ("expired rsa", "modern", "rsa"),
        ("expired wildcard", "modern", "wildcard"),
        ("other expired", "modern", "expired"),
        ("future ecdsa", "modern", "ecdsa"),
        ("for-clients wildcard", "modern", "wildcard"),
        (f"other {WWW}", "modern", WWW),
        (f"{WWW} wildcard", "modern", "wildcard"),
    ],
)
def test_a_client_gets_a_certificate_that_it_can_use(
    authority: Authority, listed: str, kind: str, expected: str
) -> None:
    assert presented(listener(authority, listed), kind) == expected


@pytest.mark.parametrize("name", [None, "unknown.example"])
def test_the_default_certificate_is_chosen_in_the_same_way(
    authority: Authority, name: str | None
) -> None:
    server = listener(authority, "expired other ecdsa rsa")
    assert (presented(server, "modern", name), presented(server, "RSA", name)) == ("ecdsa", "rsa")


def test_the_next_certificate_takes_over_without_a_reload(authority: Authority) -> None:
    now = time.time()
    server = listener(authority, "ecdsa future", lambda: now)
    assert presented(server) == "ecdsa"
    now += 10 * DAY.total_seconds()
    assert presented(server) == "future"


def test_a_certificate_whose_intermediate_has_expired_is_passed_over(authority: Authority) -> None:
    middle = Authority(authority.directory, "middle", issuer=authority, ends=-DAY / 2)
    first = middle.sign("first", names=(WWW,))
    first.cert.write_bytes(first.cert.read_bytes() + middle.ca.read_bytes())
    server = listener(authority, "ecdsa", cert=str(first.cert), key=str(first.key))
    assert presented(server) == "ecdsa"


def test_a_wildcard_serves_a_name_until_its_certificate_is_issued(authority: Authority) -> None:
    server = listener(authority, "wildcard", acme=AcmeSettings(names=[WWW]))
    assert presented(server) == "wildcard"


def named_authorities(server: ServerTls, name: str, version: int) -> list[str]:
    context = SSL.Context(SSL.TLS_CLIENT_METHOD)
    context.set_max_proto_version(version)
    near, far = connected_pair()
    with near, server.wrap(far) as channel:
        tls = SSL.Connection(context, near)
        tls.set_tlsext_host_name(name.encode())
        tls.set_connect_state()
        for side in (tls, channel, tls):
            with contextlib.suppress(ssl.SSLWantReadError, SSL.WantReadError):
                side.do_handshake()
        return [each.CN for each in tls.get_client_ca_list()]


@pytest.mark.parametrize("version", [SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION])
@pytest.mark.parametrize("name", ["other.example", WWW])
def test_the_certificate_request_lists_the_accepted_cas(
    authority: Authority, name: str, version: int
) -> None:
    server = listener(authority, "other ecdsa", client_ca=str(authority.ca))
    assert named_authorities(server, name, version) == ["authority"]


def test_the_certificate_request_lists_no_cas_if_there_are_too_many(authority: Authority) -> None:
    count = AUTHORITY_NAMES_BYTES_MAX // 64
    many = [Authority(authority.directory, f"{number:064}").ca for number in range(count)]
    authority.ca.write_bytes(b"".join(path.read_bytes() for path in many))
    server = listener(authority, "ecdsa", client_ca=str(authority.ca))
    assert named_authorities(server, WWW, SSL.TLS1_3_VERSION) == []
