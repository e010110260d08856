"""What is asked of OpenSSL itself; sharing between contexts is tried in `test_to_clients`."""

import ssl
from unittest.mock import Mock

import pytest

from meshlb.core.protocols.tls.names_and_tickets import PERIODS_BEHIND, TICKET_PERIOD_S, TicketKeys
from meshlb.logs.bugs import bugs
from meshlb.net.tls import openssl
from meshlb.net.tls.resumption_trial import connect
from meshlb.proxy.fast_path.loading import tls_callbacks
from tests.fakes.certificates import Authority, Files, unverified

VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    return Authority(tmp_path_factory.mktemp("openssl")).sign("a.example")


@pytest.fixture(params=["in Python", "compiled"])
def compiled(request: pytest.FixtureRequest) -> openssl.NativeTlsCallbacks | None:
    if request.param == "in Python":
        return None
    return tls_callbacks() or pytest.skip("the native part was not compiled")


class Clock:
    now_s = 1_000_000.0

    def __call__(self) -> float:
        return self.now_s


class Node:
    """A server that seals tickets as told."""

    def __init__(
        self,
        files: Files,
        compiled: openssl.NativeTlsCallbacks | None,
        *secrets: bytes,
        clock: Clock | None = None,
    ) -> None:
        self.keys = TicketKeys(secrets, purpose=b"web")
        self.context = files.server_context()
        self.kept = openssl.find().share_tickets(
            self.context, self.keys, clock or Clock(), compiled
        )


def client(version: ssl.TLSVersion) -> ssl.SSLContext:
    context = unverified()
    context.maximum_version = version
    return context


@pytest.mark.parametrize("version", VERSIONS)
def test_a_session_outlives_the_rotation_of_secrets_until_its_own_is_removed(
    files: Files, compiled: openssl.NativeTlsCallbacks | None, version: ssl.TLSVersion
) -> None:
    node = Node(files, compiled, b"a" * 32)
    own = client(version)
    session = connect(own, node.context).session
    node.keys.replace_secrets((b"b" * 32, b"a" * 32))
    resumed = connect(own, node.context, session)
    assert resumed.session_reused
    node.keys.replace_secrets((b"b" * 32,))
    assert not connect(own, node.context, session).session_reused
    assert connect(own, node.context, resumed.session).session_reused, "its ticket is a new one"


@pytest.mark.parametrize("version", VERSIONS)
def test_a_session_outlives_the_key_that_sealed_it_but_not_for_ever(
    files: Files, compiled: openssl.NativeTlsCallbacks | None, version: ssl.TLSVersion
) -> None:
    clock = Clock()
    node = Node(files, compiled, b"a" * 32, clock=clock)
    own = client(version)
    session = connect(own, node.context).session
    clock.now_s += TICKET_PERIOD_S
    assert connect(own, node.context, session).session_reused
    clock.now_s += PERIODS_BEHIND * TICKET_PERIOD_S
    assert not connect(own, node.context, session).session_reused


def test_a_ticket_that_was_changed_opens_nothing(
    files: Files, compiled: openssl.NativeTlsCallbacks | None
) -> None:
    here, there = Node(files, compiled, b"a" * 32), Node(files, compiled, b"a" * 32)
    key = here.keys.encryption_key(Clock.now_s)
    own = client(ssl.TLSVersion.TLSv1_2)
    session = connect(own, here.context).session
    # The other node holds the key under its name, and another one beside it.
    there.keys._rotate(Clock.now_s)
    there.keys._keys[key.name] = type(key)(key.name, key.cipher, b"?" * 32)
    assert not connect(own, there.context, session).session_reused


@pytest.mark.plants_bug
def test_a_clock_that_fails_costs_a_full_handshake_and_nothing_else(
    files: Files, compiled: openssl.NativeTlsCallbacks | None
) -> None:
    def broken() -> float:
        raise RuntimeError("no clock")

    context = files.server_context()
    kept = openssl.find().share_tickets(context, TicketKeys((b"a",), purpose=b""), broken, compiled)
    for version in VERSIONS:
        own = client(version)
        session = connect(own, context).session
        assert not connect(own, context, session).session_reused
    assert kept


@pytest.mark.parametrize("version", VERSIONS)
def test_a_ticket_of_one_kind_of_callback_opens_with_the_other(
    files: Files, compiled: openssl.NativeTlsCallbacks | None, version: ssl.TLSVersion
) -> None:
    here = Node(files, compiled, b"a" * 32)
    there = Node(files, None if compiled else tls_callbacks(), b"a" * 32)
    own = client(version)
    assert connect(own, there.context, connect(own, here.context).session).session_reused


@pytest.mark.parametrize(
    ("offer", "chosen"),
    [(["http/1.1", "h2"], "h2"), (["h", "h2c", "http/1.1"], "http/1.1"), (["h3"], None)],
)
def test_the_server_chooses_among_the_offered_protocols_or_refuses(
    files: Files, compiled: openssl.NativeTlsCallbacks | None, offer: list[str], chosen: str | None
) -> None:
    node, own = Node(files, compiled, b"a"), client(ssl.TLSVersion.TLSv1_3)
    kept = openssl.find().require_alpn(node.context, (b"h2", b"http/1.1"), compiled)
    own.set_alpn_protocols(offer)
    if chosen is None:
        with pytest.raises(ssl.SSLError, match=r"(?i)no.application.protocol"):
            connect(own, node.context)
    else:
        assert connect(own, node.context).selected_alpn_protocol() == chosen
    assert kept


def test_a_python_that_is_laid_out_otherwise_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(openssl, "_pointer_at", lambda holder, index: 0)
    with pytest.raises(openssl.UnavailableError, match="laid out"):
        openssl.find()


def test_an_older_openssl_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssl, "OPENSSL_VERSION_INFO", (1, 1, 1, 23, 15))
    with pytest.raises(openssl.UnavailableError):
        openssl.find()


@pytest.mark.plants_bug
def test_a_bug_in_reading_a_client_hello_refuses_the_handshake(files: Files) -> None:
    context, before = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), bugs.total
    context.load_cert_chain(files.cert, files.key)
    kept = openssl.find().watch_client_hellos(context, Mock(side_effect=KeyError))
    with pytest.raises(ssl.SSLError):
        connect(client(VERSIONS[0]), context)
    assert kept
    assert bugs.total == before + 1
