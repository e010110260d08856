"""What needs no backend; the rest is in `runtime/proxy/upstream/test_backend_tls.py`."""

import socket
import ssl
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from meshlb.config.schema import PoolTlsSettings
from meshlb.errors import ConfigError, UpstreamError
from meshlb.model import Address
from meshlb.net.sockets import connecting
from meshlb.net.tls import to_backends, to_clients
from meshlb.net.tls.client_chains import RESUMPTION_S_MAX
from meshlb.net.tls.to_backends import UpstreamTls, connect
from tests.fakes.certificates import DAY, Authority
from tests.memory import malloc_bytes
from tests.tasks import running_tasks


def test_a_backend_is_known_by_its_host_or_by_the_name_that_the_pool_says() -> None:
    address = Address("10.0.0.7", 443)
    assert UpstreamTls(PoolTlsSettings(), pool="app").server_name_for(address) == "10.0.0.7"
    named = PoolTlsSettings(server_name="app.example")
    assert UpstreamTls(named, pool="app").server_name_for(address) == "app.example"


def test_certificates_and_names_are_checked_unless_told_otherwise() -> None:
    checked = UpstreamTls(PoolTlsSettings(), pool="app").context
    assert checked.check_hostname
    assert checked.verify_mode is ssl.CERT_REQUIRED
    assert checked.minimum_version is ssl.TLSVersion.TLSv1_2
    assert not checked.options & ssl.OP_IGNORE_UNEXPECTED_EOF, "a response may be cut off"
    unchecked = UpstreamTls(PoolTlsSettings(verify=False, min_version="1.3"), pool="app")
    assert unchecked.context.verify_mode is ssl.CERT_NONE
    assert unchecked.context.minimum_version is ssl.TLSVersion.TLSv1_3


def test_a_file_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    one, other = authority.sign("one"), authority.sign("other")
    for broken in (
        PoolTlsSettings(ca=str(tmp_path / "nowhere")),
        PoolTlsSettings(cert=str(one.cert), key=str(other.key)),
    ):
        with pytest.raises(ConfigError, match=r"^pool app: tls: .*/(nowhere|other\.key): "):
            UpstreamTls(broken, pool="app")


async def test_a_backend_that_does_not_speak_tls_gives_502() -> None:
    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async with running_tasks() as nursery:
        serve = await nursery.start(trio.serve_tcp, answer, 0)
        port = serve[0].socket.getsockname()[1]
        tls = UpstreamTls(PoolTlsSettings(), pool="app")
        with pytest.raises(UpstreamError, match=r"TLS handshake failed: \w+") as caught:
            await connect(Address("127.0.0.1", port), tls, timeout_s=5)
        assert caught.value.status == 502


async def resumed_at(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, *ages_s: float
) -> list[bool]:
    """Connect to a backend at each of these times from now; return which connections resumed."""
    now, context = time.time(), authority.sign("a.test").server_context()
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # Its ticket is part of the handshake.
    tls = UpstreamTls(PoolTlsSettings(ca=str(authority.ca), server_name="a.test"), pool="app")

    async def wait(stream: trio.abc.Stream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()

    async with running_tasks() as nursery:
        serve = partial(trio.serve_ssl_over_tcp, wait, 0, context, host="127.0.0.1")
        (listener,) = await nursery.start(serve)
        address, resumed = Address(*listener.transport_listener.socket.getsockname()), []
        with ExitStack() as channels:
            for age_s in ages_s:
                monkeypatch.setattr(time, "time", lambda age_s=age_s: now + age_s)
                channel = await tls.connect(address, timeout_s=600, first=b"")
                resumed.append(channels.enter_context(channel).tls.session_reused)
    return resumed


async def test_a_session_is_not_resumed_after_a_certificate_has_expired(tmp_path, monkeypatch):
    ages_s = (hours * 3_600 for hours in (0, 1, 11, 13))
    resumed = await resumed_at(Authority(tmp_path, ends=DAY / 2), monkeypatch, *ages_s)
    assert resumed == [False, True, True, False]


async def test_a_backend_shows_its_certificate_again_after_a_day(tmp_path, monkeypatch):
    ages_s = 0, RESUMPTION_S_MAX - 1, RESUMPTION_S_MAX + 1
    resumed = await resumed_at(Authority(tmp_path), monkeypatch, *ages_s)
    assert resumed == [False, True, False]


@pytest.mark.parametrize("has_tickets", [True, False])
async def test_overlapping_connections_leave_no_memory_behind(tmp_path, nursery, has_tickets):
    context = Authority(tmp_path).sign("a.test").server_context()
    context.num_tickets = int(has_tickets)
    tls = UpstreamTls(PoolTlsSettings(verify=False), pool="app")

    async def greet(stream: trio.abc.Stream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"!")
            await stream.receive_some()

    serve = partial(trio.serve_ssl_over_tcp, greet, 0, context, host="127.0.0.1")
    (listener,) = await nursery.start(serve)
    address, sizes = Address(*listener.transport_listener.socket.getsockname()), []
    channel = await tls.connect(address, timeout_s=600, first=b"")
    for count in (20, 150):
        for _ in range(count):
            with channel:
                greeting = b""
                while not greeting:
                    await trio.lowlevel.wait_readable(channel)
                    with suppress(BlockingIOError):
                        greeting = channel.recv()
                channel = await tls.connect(address, timeout_s=600, first=b"")
            assert channel.tls.session_reused == has_tickets
        sizes.append(malloc_bytes())
    channel.close()
    assert (sizes[1] - sizes[0]) / count < 2_000


async def test_a_connect_and_a_handshake_outlast_a_pause(autojump_clock, monkeypatch) -> None:
    async def stand_still(*_: object) -> None:
        autojump_clock.jump(20.0)
        await trio.sleep(0.1)

    async def reach(address: Address, _: object) -> socket.socket:
        await stand_still()
        sock = socket.create_connection((address.host, address.port))
        sock.setblocking(False)
        return sock

    monkeypatch.setattr(connecting, "_connect", reach)
    monkeypatch.setattr(to_backends, "_shake_hands", stand_still)
    with socket.create_server(("127.0.0.1", 0)) as server:
        tls = UpstreamTls(PoolTlsSettings(verify=False), pool="app")
        (await connect(Address(*server.getsockname()), tls, timeout_s=5.0)).close()


def test_pools_share_a_context_only_while_their_files_have_the_same_content(tmp_path):
    authority = Authority(tmp_path)

    def context_with(files):
        settings = PoolTlsSettings(ca=str(authority.ca), cert=str(files.cert), key=str(files.key))
        return UpstreamTls(settings, pool="app").context

    own = authority.sign("own")
    first = context_with(own)
    assert context_with(own) is first
    assert context_with(authority.sign("other")) is not first
    assert context_with(authority.sign("own")) is not first  # It is renewed in place.


def test_contexts_are_made_by_a_python_with_openssl_1_1_1(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(ssl, "OP_IGNORE_UNEXPECTED_EOF")
    for_backends = to_backends._new_context(PoolTlsSettings(), is_http2=False)
    for context in (for_backends, to_clients._empty_context()):
        assert context.options & ssl.OP_NO_RENEGOTIATION
