"""A server's TLS handshake ends the same way whether C or Python's `ssl` drives it."""

import select
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from meshlb.native import is_compiled
from meshlb.net.sockets.tcp import connected_pair, is_silent
from meshlb.net.tls.channel import TlsChannel, describe_handshake_error
from meshlb.proxy.fast_path.loading import enable_fast_path_for_tls
from tests.runtime.proxy.tls import NAME, TlsSite
from tests.runtime.proxy.wire import becomes_readable

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])


class Meeting:
    """A server's channel, and a client in memory, so that a test decides what arrives together."""

    def __init__(self, folder: Path, *, is_fast: bool) -> None:
        self.site, self.is_fast = TlsSite(folder), is_fast
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(self.site.files.cert, self.site.files.key)
        self.context.num_tickets = 1
        self.near, self.sock = connected_pair()
        self.arrived, self.written = ssl.MemoryBIO(), ssl.MemoryBIO()

    def begin(self, trust: ssl.SSLContext) -> None:
        self.channel = TlsChannel(self.context, self.near, server_side=True)
        if self.is_fast:
            enable_fast_path_for_tls(self.channel)
        self.client = trust.wrap_bio(self.arrived, self.written, server_hostname=NAME)

    def client_step(self) -> bool:
        """Let the client take what has come; return whether its handshake is done."""
        with suppress(BlockingIOError):
            self.arrived.write(self.sock.recv(1 << 20))
        with suppress(ssl.SSLWantReadError):
            self.client.do_handshake()
            return True
        return False

    def server_step(self, piece: bytes | None = None) -> int:
        """Send `piece`, or all that the client has written, and let the server take it."""
        self.sock.sendall(self.written.read() if piece is None else piece)
        assert becomes_readable(self.channel)
        return self.channel.shake_hands()

    def run(self) -> None:
        awaited = select.EPOLLIN
        while awaited:
            if awaited == select.EPOLLOUT:
                time.sleep(0.005)  # The kernel may wait for an acknowledgement.
            self.client_step()
            awaited = self.server_step() if self.written.pending else self.channel.shake_hands()


@pytest.fixture(params=["plain", "compiled"])
def meeting(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Meeting]:
    if request.param == "compiled" and not is_compiled():
        pytest.skip("the native part was not compiled")
    made = Meeting(tmp_path, is_fast=request.param == "compiled")
    yield made
    made.channel.close()
    made.sock.close()


@VERSIONS
def test_a_handshake_may_arrive_byte_by_byte(meeting: Meeting, version):
    meeting.begin(meeting.site.trust(version=version))
    meeting.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    awaited = []
    while 0 not in awaited:
        meeting.client_step()
        awaited += [meeting.server_step(bytes([byte])) for byte in meeting.written.read()]
    assert set(awaited[:-1]) == {select.EPOLLIN}


def test_a_request_behind_the_last_message_stays_visible_and_gets_a_ticket(meeting: Meeting):
    meeting.begin(meeting.site.trust(version=ssl.TLSVersion.TLSv1_3))
    meeting.client_step()
    meeting.server_step()
    assert becomes_readable(meeting.sock)
    assert meeting.client_step()
    meeting.client.write(b"request")
    assert meeting.server_step() == 0
    assert not is_silent(meeting.channel.fileno()), "expected epoll to report the request"
    assert meeting.channel.recv() == b"request"
    meeting.channel.send(b"response")
    received = b""
    while not received:
        assert becomes_readable(meeting.sock)
        meeting.client_step()
        with suppress(ssl.SSLWantReadError):
            received = meeting.client.read()
    assert received == b"response"
    assert meeting.client.session.has_ticket


@VERSIONS
def test_a_client_without_a_request_gets_the_end_of_the_handshake(meeting: Meeting, version):
    meeting.begin(meeting.site.trust(version=version))
    meeting.run()
    assert becomes_readable(meeting.sock)
    assert meeting.client_step()
    with suppress(ssl.SSLWantReadError):
        meeting.client.read()
    assert meeting.client.session.has_ticket


@VERSIONS
def test_a_long_chain_waits_for_a_slow_client(meeting: Meeting, tmp_path, version):
    files, chain = meeting.site.files, tmp_path / "chain.pem"
    chain.write_bytes(files.cert.read_bytes() * 150)
    meeting.context.load_cert_chain(chain, files.key)
    meeting.near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    meeting.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    meeting.begin(meeting.site.trust(version=version))
    meeting.client_step()
    assert meeting.server_step() == select.EPOLLOUT
    # With the smallest buffer the kernel takes seconds to deliver the rest.
    meeting.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    meeting.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, 65_536)
    meeting.run()


@VERSIONS
def test_a_refusal_has_its_reason_and_reaches_the_client(meeting: Meeting, version):
    meeting.context.verify_mode = ssl.CERT_REQUIRED
    meeting.begin(meeting.site.trust(version=version))
    with pytest.raises(ssl.SSLError) as refusal:
        meeting.run()
    assert describe_handshake_error(refusal.value) == "peer did not return a certificate"
    assert becomes_readable(meeting.sock)
    meeting.arrived.write(meeting.sock.recv(1 << 20))
    with pytest.raises(ssl.SSLError, match="alert"):
        meeting.client.read()


def test_a_client_that_leaves_has_not_been_refused(meeting: Meeting):
    meeting.begin(meeting.site.trust())
    meeting.client_step()
    meeting.server_step()
    meeting.sock.shutdown(socket.SHUT_WR)
    assert becomes_readable(meeting.channel)
    with pytest.raises((ssl.SSLError, ConnectionError)) as end:
        meeting.channel.shake_hands()
    assert describe_handshake_error(end.value) == "the peer closed the connection"
