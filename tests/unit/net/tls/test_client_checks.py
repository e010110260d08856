"""Which connected clients satisfy a listener's demands."""

import re
import socket
import ssl
import time
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.net.tls import client_chains, ssl_internals
from meshlb.net.tls.client_checks import (
    AUTHORITY_NAMES_BYTES_MAX,
    ClientCertPolicy,
    client_cert_policy_for,
)
from meshlb.net.tls.verification import Verification
from tests.fakes.certificates import DAY, Authority, Files, unverified
from tests.unit.net.tls.devices import Device, listener


def test_a_list_in_der_revokes_clients_of_an_intermediate_that_is_trusted_alone(
    tmp_path: Path,
) -> None:
    issuer = Authority(tmp_path, "issuer", issuer=Authority(tmp_path))
    ann, bob, lists = issuer.sign("ann"), issuer.sign("bob"), tmp_path / "revoked.crl"
    lists.write_bytes(x509.load_pem_x509_crl(issuer.revoking(ann)).public_bytes(Encoding.DER))
    check = ClientCertPolicy(
        ClientCheckSettings.model_construct(client_ca=issuer.ca, client_crl=lists)
    )

    def accepts(files: Files) -> bool:
        return check.accepts(check.authorities, ssl.PEM_cert_to_DER_cert(files.cert.read_text()))

    assert (accepts(ann), accepts(bob), check.accepts(frozenset(), b"")) == (False, True, False)


def test_a_python_without_the_private_names_refuses_lists_that_it_could_miss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssl_internals, "missing_private_names", lambda: ("SSLObject._sslobj",))
    root, lists = Authority(tmp_path), tmp_path / "revoked.pem"
    issuer = Authority(tmp_path, "issuer", issuer=root)

    def policy(trusted: Authority, content: bytes) -> ClientCertPolicy:
        lists.write_bytes(content)
        settings = ClientCheckSettings.model_construct(client_ca=trusted.ca, client_crl=lists)
        return ClientCertPolicy(settings)

    assert policy(root, root.revoking()).authorities
    with pytest.raises(ValueError, match="only one list of each CA"):
        policy(root, root.revoking() + root.revoking(root.sign("ann")))
    with pytest.raises(ValueError, match="needs the root in `client_ca`"):
        policy(issuer, issuer.revoking())


def test_all_contexts_with_the_same_demands_share_one_copy_of_the_lists(tmp_path: Path) -> None:
    root, lists = Authority(tmp_path), tmp_path / "revoked.pem"
    lists.write_bytes(root.revoking())
    settings = ClientCheckSettings.model_construct(client_ca=root.ca, client_crl=lists)
    check = client_cert_policy_for(settings)
    one, other = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for _ in range(2))
    check.apply_to_context(one)
    client_cert_policy_for(settings).apply_to_context(other)
    lists.write_bytes(root.revoking(root.sign("ann")))
    assert client_cert_policy_for(settings) is not check
    one.load_verify_locations(lists)
    assert other.cert_store_stats()["crl"] == 2


def test_the_names_of_too_many_authorities_stay_out_of_the_handshake(tmp_path: Path) -> None:
    authorities = [Authority(tmp_path, f"{n:060}") for n in range(AUTHORITY_NAMES_BYTES_MAX // 70)]
    bundle, files = tmp_path / "bundle.pem", authorities[0].sign("a.test")
    bundle.write_bytes(b"".join(each.ca.read_bytes() for each in authorities))
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    server.load_cert_chain(files.cert, files.key)
    ClientCertPolicy(ClientCheckSettings.model_construct(client_ca=bundle)).apply_to_context(server)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    for end in client.wrap_bio(back, there, False, "a.test"), server.wrap_bio(there, back, True):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert 0 < back.pending < AUTHORITY_NAMES_BYTES_MAX


def check_of(*trusted: Authority, lists: bytes = b"", **options) -> ClientCertPolicy:
    if trusted:
        options["client_ca"] = trusted[0].directory / "trusted"
        options["client_ca"].write_bytes(b"".join(each.ca.read_bytes() for each in trusted))
    if lists:
        options["client_crl"] = trusted[0].directory / "lists"
        options["client_crl"].write_bytes(lists)
    return ClientCertPolicy(ClientCheckSettings.model_construct(**options))


def verified(check: ClientCertPolicy, *certificates: Path) -> Verification:
    chain = b"".join(ssl.PEM_cert_to_DER_cert(each.read_text()) for each in certificates)
    noted: list[Verification] = []
    is_accepted = check.accepts(check.authorities, chain, noted.append)
    (found,) = noted
    assert is_accepted == (found.error == 0)
    return found


def test_a_verification_that_fails_without_a_reason_admits_nobody(tmp_path, monkeypatch) -> None:
    root = Authority(tmp_path)
    ann = root.sign("ann").cert
    assert verified(check_of(root), ann).error == 0
    # X509_verify_cert returns a negative number after an internal error, such as a lack of memory.
    monkeypatch.setattr(client_chains._library().verifier, "_verify", lambda store_ctx: -1)
    assert verified(check_of(root), ann).error != 0


def test_each_demand_changes_the_digest_and_decides_on_clients_without_a_known_chain(tmp_path):
    root, other = Authority(tmp_path), Authority(tmp_path, "other")
    checks = {
        "none": check_of(),
        "same": check_of(root),
        "optional": check_of(root, client_verify="optional"),
        "more": check_of(root, other),
        "other": check_of(other),
        "lists": check_of(root, lists=root.revoking()),
        "depth 0": check_of(root, client_verify_depth=0),
        "depth 1": check_of(root, client_verify_depth=1),
    }

    def accepting(authorities: frozenset[bytes]) -> list[str]:
        return [name for name, check in checks.items() if check.accepts(authorities, b"")]

    assert len({check.digest for check in checks.values()}) == len(checks)
    assert accepting(frozenset()) == ["none", "optional"]
    assert accepting(checks["same"].authorities) == ["none", "same", "optional", "more"]


def test_a_context_gets_the_mode_and_checks_the_lists(tmp_path):
    root, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    check_of(root, lists=root.revoking()).apply_to_context(context)
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.verify_flags & ssl.VERIFY_CRL_CHECK_LEAF


@pytest.mark.parametrize(
    ("depth", "signed", "reason"),
    [
        (1, {}, ""),
        (0, {}, "certificate chain too long"),
        (1, {"begins": DAY}, ""),
        (1, {"ends": -DAY / 2}, "certificate has expired"),
        (1, {"roles": (x509.ExtendedKeyUsageOID.SERVER_AUTH,)}, r"\w+ certificate purpose"),
    ],
)
def test_a_connected_client_is_verified_again_but_may_be_ahead_of_the_clock(
    tmp_path, depth, signed, reason
):
    root = Authority(tmp_path)
    issuer = Authority(tmp_path, "issuer", issuer=root)
    check = check_of(root, client_verify_depth=depth)
    assert re.fullmatch(
        reason, verified(check, issuer.sign("ann", **signed).cert, issuer.ca).reason
    )


@pytest.mark.parametrize("first", ["root", "own", "list"])
def test_a_result_is_reused_until_the_first_certificate_or_list_expires(
    tmp_path, monkeypatch, first
):
    ends = dict.fromkeys(("root", "own", "list"), 2 * DAY) | {first: DAY}
    began = int(time.time())
    root = Authority(tmp_path, ends=ends["root"])
    own = root.sign("ann", ends=ends["own"]).cert
    check = check_of(root, lists=root.revoking(ends=ends["list"]))
    found = verified(check, own)
    assert began <= found.valid_until - DAY.total_seconds() <= time.time()
    assert verified(check, own) is found
    monkeypatch.setattr(time, "time", lambda: found.valid_until + 1)
    again = verified(check, own)
    assert again is not found
    assert again.valid_until == found.valid_until, "because OpenSSL's clock may lag by a second"


@pytest.mark.parametrize("by_host", [False, True])
def test_a_client_is_told_the_names_of_the_authorities(tmp_path, by_host):
    tls = listener(Authority(tmp_path), Authority(tmp_path, "of-devices"), by_host=by_host)
    context, hello = unverified(), ssl.MemoryBIO()
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # This version sends the names unencrypted.
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="a.test").do_handshake()
    near, far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with near, tls.wrap(far) as server:
        near.sendall(hello.read())
        with suppress(ssl.SSLWantReadError):
            server.shake_hands()
        assert b"of-devices" in near.recv(65_536)


def test_the_demands_of_a_host_replace_those_of_its_listener(tmp_path):
    root = Authority(tmp_path)
    issuer = Authority(tmp_path, "issuer", issuer=root)
    lists = tmp_path / "revoked"
    lists.write_bytes(root.revoking(issuer))
    tls = listener(root, by_host=True, client_ca=root.ca, client_crl=lists, client_verify_depth=0)
    assert Device(issuer.sign("ann"), issuer).visit(tls) == "full"
    tls = listener(root, by_host=True, lists=root.revoking(issuer) + issuer.revoking())
    assert Device(issuer.sign("ann"), issuer).visit(tls) == "certificate revoked"
