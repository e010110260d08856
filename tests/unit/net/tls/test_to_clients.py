import contextlib
import ssl
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from meshlb.config.certificates.loading import served_names, server_names
from meshlb.config.schema import AcmeSettings, TlsSettings
from meshlb.config.schema.tls import TlsHostSettings
from meshlb.core.configuration.acme_schedule import (
    CertificatePair,
    ChallengeResponse,
    IssuedCertificates,
)
from meshlb.errors import ConfigError
from meshlb.net.sockets.tcp import connected_pair
from meshlb.net.tls import to_clients as tls_server
from meshlb.net.tls.made_certificates import self_signed
from meshlb.net.tls.resumption_trial import connect
from meshlb.net.tls.to_clients import ServerTls
from tests.fakes.certificates import DAY, Authority, Files, unverified

SECRET = b"s" * 32


def settings(files: Files, **options: Any) -> TlsSettings:
    shown = {
        name: str(value) if isinstance(value, Path) else value for name, value in options.items()
    }
    return TlsSettings(cert=str(files.cert), key=str(files.key), **shown)


def tls_of(given: TlsSettings, *, listener: str = "web", secret: bytes = SECRET) -> ServerTls:
    return ServerTls(
        given,
        listener=listener,
        protocols=("http/1.1", "http/1.0"),
        secrets=(secret,),
        now=lambda: 1_000_000.0,
    )


def client(authority: Authority, version: ssl.TLSVersion | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authority.ca)
    context.check_hostname = False
    if version is not None:
        context.maximum_version = version
    return context


def resumed(own: ssl.SSLContext, begin: ServerTls, resume: ServerTls) -> bool | None:
    session = connect(own, begin._default_context).session
    return connect(own, resume._default_context, session).session_reused


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_nodes_of_one_secret_resume_each_others_sessions_at_the_same_listener(
    authority: Authority, version: ssl.TLSVersion
) -> None:
    given = settings(authority.sign("a.example"))
    own = client(authority, version)
    assert resumed(own, tls_of(given), tls_of(given))
    assert not resumed(own, tls_of(given), tls_of(given, listener="other"))
    assert not resumed(own, tls_of(given), tls_of(given, secret=b"t" * 32))


def test_secrets_may_change(authority: Authority) -> None:
    given = settings(authority.sign("a.example"))
    here, there = tls_of(given), tls_of(given)
    own = client(authority)
    session = connect(own, here._default_context).session
    there.use_secrets((b"t" * 32, SECRET))
    assert connect(own, there._default_context, session).session_reused
    there.use_secrets((b"t" * 32,))
    assert not connect(own, there._default_context, session).session_reused


def test_a_session_without_a_client_certificate_cannot_resume_where_one_is_required(
    authority: Authority,
) -> None:
    files = authority.sign("a.example")
    lax, strict = tls_of(settings(files)), tls_of(settings(files, client_ca=authority.ca))
    own = client(authority, ssl.TLSVersion.TLSv1_2)
    session = connect(own, lax._default_context).session
    with pytest.raises(ssl.SSLError):
        connect(own, strict._default_context, session)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_resumption_may_be_turned_off(authority: Authority, version: ssl.TLSVersion) -> None:
    off = tls_of(settings(authority.sign("a.example"), resumption=False))
    session = connect(client(authority, version), off._default_context).session
    assert session is None or not session.has_ticket


def test_where_sharing_does_not_work_sessions_stay_with_their_node(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_server, "can_resume_across", lambda *contexts: False)
    given = settings(authority.sign("a.example"))
    here, there, own = tls_of(given), tls_of(given), client(authority)
    assert resumed(own, here, here)
    assert not resumed(own, here, there)


def test_where_openssl_is_not_at_hand_sessions_stay_with_their_node(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_server, "direct_openssl", lambda: None)
    given = settings(authority.sign("a.example"))
    here, own = tls_of(given), client(authority)
    assert resumed(own, here, here)


def test_a_file_that_cannot_be_used_is_named(authority: Authority) -> None:
    files, other = authority.sign("a.example"), authority.sign("b.example")
    for broken in (
        Files(files.cert, other.key),
        Files(authority.directory / "nowhere", files.key),
        authority.sign("locked", passphrase=b"secret"),
    ):
        with pytest.raises(
            ConfigError, match=r"^listener web: tls: .*/(b\.example\.key|nowhere|locked\.key): "
        ):
            tls_of(settings(broken))


def acme_tls(issued: IssuedCertificates, names: tuple[str, ...] = ("a.example",)) -> ServerTls:
    acme = AcmeSettings.model_construct(names=names, directory="https://ca")
    return ServerTls(
        TlsSettings.model_construct(acme=acme),
        listener="web",
        protocols=("http/1.1",),
        secrets=(SECRET,),
        now=lambda: 1_000_000.0,
        issued=issued,
    )


def shown_to(
    server: ServerTls, protocol: str = "http/1.1", name: str | None = "a.example"
) -> tuple[x509.Certificate, str | None]:
    """What a client of `name` sees, and what both speak."""
    own = unverified()
    own.set_alpn_protocols([protocol])
    near, far = connected_pair()
    with (
        own.wrap_socket(near, server_hostname=name, do_handshake_on_connect=False) as tls,
        server.wrap(far) as channel,
    ):
        for side in 4 * (tls, channel):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        assert server.is_acme_challenge(channel) == (protocol == "acme-tls/1")
        seen = tls.getpeercert(binary_form=True)
        assert seen is not None
        return x509.load_der_x509_certificate(seen), tls.selected_alpn_protocol()


def test_before_there_is_a_certificate_one_is_shown_that_signs_itself() -> None:
    certificate, protocol = shown_to(acme_tls(IssuedCertificates()), "http/1.1")
    assert server_names(certificate) == ["a.example"]
    assert certificate.issuer == certificate.subject
    assert protocol == "http/1.1"


def test_only_acme_tls_clients_get_the_challenge_certificate() -> None:
    server = acme_tls(
        IssuedCertificates(answers={"a.example": [ChallengeResponse("print", b"d" * 32)]})
    )
    proof, protocol = shown_to(server, "acme-tls/1")
    identifier = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
    assert proof.extensions.get_extension_for_oid(identifier)
    assert protocol == "acme-tls/1"
    usual, protocol = shown_to(server, "http/1.1")
    assert identifier not in {extension.oid for extension in usual.extensions}
    assert protocol == "http/1.1"


def test_a_client_without_sni_gets_the_certificate_for_ip_addresses() -> None:
    def server(*names: str) -> ServerTls:
        ident = AcmeSettings.model_construct(names=names, directory="https://ca").ident
        return acme_tls(
            IssuedCertificates(pairs={ident: [self_signed([name]) for name in names]}), names
        )

    both = server("a.example", "203.0.113.7", "127.0.0.1")
    assert served_names(shown_to(both, name=None)[0]) == ["127.0.0.1"]
    assert served_names(shown_to(both)[0]) == ["a.example"]
    translated = server("a.example", "203.0.113.7")
    assert served_names(shown_to(translated, name=None)[0]) == ["203.0.113.7"]


def test_an_authority_that_asks_for_an_ip_address_by_tls_names_it_in_reverse() -> None:
    server = acme_tls(
        IssuedCertificates(answers={"2001:db8::1": [ChallengeResponse("p", b"d" * 32)]}),
        ("2001:db8::1",),
    )
    reverse = ip_address("2001:db8::1").reverse_pointer
    assert served_names(shown_to(server, "acme-tls/1", reverse)[0]) == ["2001:db8::1"]


def test_names_that_lack_a_certificate_are_shown_one_that_signs_itself_and_no_other_site() -> None:
    names = ("a.example", "b.example")
    ident = AcmeSettings.model_construct(names=names, directory="https://ca").ident
    server = acme_tls(IssuedCertificates(pairs={ident: [self_signed(["b.example"])]}), names)
    assert served_names(shown_to(server)[0]) == ["a.example"]


def test_the_newer_of_two_issued_certificates_for_a_name_is_served(
    authority: Authority,
) -> None:
    names = ("a.example", "b.example")
    ident = AcmeSettings.model_construct(names=names, directory="https://ca").ident
    old = authority.sign("old", names=names)
    young = authority.sign("a.example", ends=90 * DAY)
    pairs = [
        CertificatePair(each.cert.read_bytes(), each.key.read_bytes()) for each in (old, young)
    ]
    server = acme_tls(IssuedCertificates(pairs={ident: pairs}), names)
    assert served_names(shown_to(server)[0]) == ["a.example"]
    assert {*served_names(shown_to(server, name="b.example")[0])} == {*names}


def test_an_issued_certificate_with_names_displaces_no_older_one(authority: Authority) -> None:
    names = ("a.example", "b.example")
    ident = AcmeSettings.model_construct(names=names, directory="https://ca").ident
    old = authority.sign("a.example")
    young = authority.sign("young", names=names, ends=90 * DAY)
    pairs = [
        CertificatePair(old.cert.read_bytes(), old.key.read_bytes()),
        CertificatePair(young.cert.read_bytes(), young.key.read_bytes(), ("b.example",)),
    ]
    server = acme_tls(IssuedCertificates(pairs={ident: pairs}), names)
    assert served_names(shown_to(server)[0]) == ["a.example"]
    assert {*served_names(shown_to(server, name="b.example")[0])} == {*names}


def test_a_certificate_with_names_is_shown_only_for_these_also_after_a_reload(
    authority: Authority,
) -> None:
    def server(before: ServerTls | None, **files: Files) -> ServerTls:
        pairs = [
            {"cert": str(each.cert), "key": str(each.key), "names": [f"{name}.example"]}
            for name, each in files.items()
        ]
        given = TlsSettings(certificates=pairs)
        return ServerTls(
            given, listener="web", protocols=(), secrets=(SECRET,), now=float, previous=before
        )

    def shown(to: ServerTls, name: str) -> list[str]:
        return served_names(shown_to(to, name=name)[0])

    a, b = authority.sign("a", names=("other.example",)), authority.sign("b.example")
    first = server(None, a=a, b=b)
    assert shown(first, "a.example") == ["other.example"]
    assert shown(first, "other.example") == ["meshlb.invalid"]
    authority.sign("a", names=("renewed.example",))  # In the same files.
    second = server(first, a=a, b=b)
    assert shown(second, "a.example") == ["renewed.example"]
    assert shown(second, "b.example") == ["b.example"]
    assert second._candidates_by_name.find("b.example") == first._candidates_by_name.find(
        "b.example"
    )  # Its context.


def test_a_listener_has_only_modern_versions_and_ciphers(authority: Authority) -> None:
    context = tls_of(settings(authority.sign("a.example")))._default_context
    assert context.minimum_version is ssl.TLSVersion.TLSv1_2
    assert context.options & ssl.OP_NO_COMPRESSION
    assert context.options & ssl.OP_NO_RENEGOTIATION
    kinds = {(each["kea"], each["aead"]) for each in context.get_ciphers()}
    assert kinds == {("kx-any", True), ("kx-ecdhe", True)}


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_the_session_of_an_acme_challenge_does_not_replace_a_client_certificate(
    authority: Authority, version: ssl.TLSVersion
) -> None:
    acme = AcmeSettings.model_construct(names=("a.example",), directory="https://ca")
    host = TlsHostSettings.model_construct(names=("a.example",), client_ca=authority.ca)
    server = ServerTls(
        TlsSettings.model_construct(acme=acme, hosts=(host,)),
        listener="web",
        protocols=("http/1.1",),
        secrets=(SECRET,),
        now=lambda: 1_000_000.0,
        issued=IssuedCertificates(answers={"a.example": [ChallengeResponse("print", b"d" * 32)]}),
    )
    own = unverified()
    own.maximum_version = version

    def visit(protocol: str, session: ssl.SSLSession | None) -> ssl.SSLSession | None:
        own.set_alpn_protocols([protocol])
        near, far = connected_pair()
        with (
            own.wrap_socket(
                near, server_hostname="a.example", session=session, do_handshake_on_connect=False
            ) as tls,
            server.wrap(far) as channel,
        ):
            for step in (*(tls.do_handshake, channel.do_handshake) * 4, tls.recv):
                with contextlib.suppress(ssl.SSLWantReadError):
                    step()
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.unwrap()
            return tls.session

    session = visit("acme-tls/1", None)
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        visit("http/1.1", session)
