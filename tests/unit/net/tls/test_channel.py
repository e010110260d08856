"""A channel between real sockets, and Python's own client at the other end."""

import socket
import ssl
from collections.abc import Iterator

import pytest

from meshlb.net.sockets.tcp import RESET_ON_CLOSE, connected_pair, unacked_bytes
from meshlb.net.tls import channel as tls_channel
from meshlb.net.tls.channel import (
    RECORD_BYTES,
    TlsChannel,
    describe_handshake_error,
    direct_openssl,
    is_connection_loss,
)
from tests.fakes.certificates import Authority

Pair = tuple[ssl.SSLSocket, TlsChannel]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("channel"))


@pytest.fixture
def pair(authority: Authority) -> Iterator[Pair]:
    """A client and a channel that have shaken hands; neither waits for anything."""
    files = authority.sign("a.example")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    server.load_cert_chain(files.cert, files.key)
    client, channel = shaken(*socket.socketpair(), server, authority)
    yield client, channel
    client.close()
    channel.close()


def shaken(near: socket.socket, far: socket.socket, server: ssl.SSLContext, by: Authority) -> Pair:
    """Both ends after their handshake."""
    for sock in (near, far):
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
    client = trusting(by).wrap_socket(
        near,
        server_hostname="a.example",
        do_handshake_on_connect=False,
        suppress_ragged_eofs=False,
    )
    channel = TlsChannel(server, far, server_side=True)
    done: set[socket.socket] = set()
    while len(done) < 2:
        for end in (client, channel):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            done.add(end)
    return client, channel


def trusting(authority: Authority) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authority.ca)
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    return context


def test_nothing_to_read_is_said_as_a_socket_says_it(pair: Pair) -> None:
    _, channel = pair
    with pytest.raises(BlockingIOError):
        channel.recv(100)


def test_each_read_gives_a_record_and_holds_nothing_back(pair: Pair) -> None:
    client, channel = pair
    client.send(b"one")
    client.send(b"two")
    assert channel.recv(65_536) == b"one"
    assert channel.tls.pending() == 0
    assert channel.recv(65_536) == b"two"
    client.send(bytes(RECORD_BYTES))
    assert len(channel.recv(65_536)) == RECORD_BYTES
    assert channel.tls.pending() == 0


def test_half_a_record_is_nothing_yet(pair: Pair) -> None:
    client, channel = pair
    client.send(b"whole")
    record = socket.socket.recv(channel, 65_536)
    with_nothing = (record[:3], record[3:10], record[10:-1])
    for piece in with_nothing:
        socket.socket.send(client, piece)
        with pytest.raises(BlockingIOError):
            channel.recv(100)
    socket.socket.send(client, record[-1:])
    assert channel.recv(100) == b"whole"


def test_more_than_the_kernel_takes_is_sent_by_and_by_and_arrives_in_order(pair: Pair) -> None:
    client, channel = pair
    said = bytes(range(256)) * 8_000
    backlog = bytearray(said)
    heard = b""
    blocked = 0
    while len(heard) < len(said):
        try:
            while backlog:
                del backlog[: channel.send(backlog)]
        except BlockingIOError:
            blocked += 1
        try:
            while True:
                heard += client.recv(65_536)
        except ssl.SSLWantReadError:
            pass
    assert blocked
    assert heard == said


def test_bytes_appended_to_a_blocked_write_follow_it(pair: Pair) -> None:
    client, channel = pair
    backlog = bytearray(b"a" * 100)
    while True:
        try:
            channel.send(bytes(backlog))
        except BlockingIOError:
            break
    backlog += b"b" * 100_000
    heard = b""
    while not heard.endswith(b"b" * 100):
        try:
            while True:
                heard += client.recv(65_536)
        except ssl.SSLWantReadError:
            pass
        try:
            while backlog:
                del backlog[: channel.send(backlog)]
        except BlockingIOError:
            pass
    assert heard.endswith(b"a" * 100 + b"b" * 100_000)


def test_an_empty_write_sends_nothing(pair: Pair) -> None:
    client, channel = pair
    assert channel.send(b"") == 0
    with pytest.raises(ssl.SSLWantReadError):
        client.recv(1)


def test_a_clean_close_is_distinguished_from_truncation(pair: Pair) -> None:
    client, channel = pair
    client.send(b"last")
    with pytest.raises(ssl.SSLWantReadError):
        client.unwrap()
    assert channel.recv(100) == b"last"
    assert channel.recv(100) == b""
    assert channel.recv(100) == b""
    assert not channel.was_cut


def test_an_end_that_was_not_stated_is_a_cut(pair: Pair) -> None:
    client, channel = pair
    with pytest.raises(ssl.SSLWantReadError):
        client.recv(100)  # There are tickets: whoever closes without reading them resets.
    client.close()
    for _ in range(2):
        assert channel.recv(100) == b""
    assert channel.was_cut


def test_a_reset_is_an_error_and_no_end(authority: Authority) -> None:
    server = authority.sign("a.example").server_context()
    client, channel = shaken(*connected_pair(), server, authority)
    client.send(b"last")
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    client.close()
    assert channel.recv(100) == b"last"
    with pytest.raises(ConnectionResetError):
        channel.recv(100)
    assert not channel.was_cut
    channel.close()


def test_the_end_waits_until_the_kernel_has_room_for_it(pair: Pair) -> None:
    client, channel = pair
    while unacked_bytes(channel) < channel.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF):
        channel.tls.write(b"x")  # `send` would leave some room.
    with pytest.raises(BlockingIOError):
        channel.shutdown(socket.SHUT_WR)
    while unacked_bytes(channel):
        client.recv(RECORD_BYTES)
    channel.shutdown(socket.SHUT_WR)
    assert client.recv(100) == b""


def test_closing_says_goodbye(pair: Pair) -> None:
    client, channel = pair
    channel.send(b"last")
    channel.close()
    assert client.recv(100) == b"last"
    assert client.recv(100) == b""


def test_a_reset_says_no_goodbye(pair: Pair) -> None:
    client, channel = pair
    channel.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    channel.close()
    with pytest.raises(OSError, match=r"EOF|Broken pipe"):
        client.recv(100)


def test_after_its_own_end_it_still_reads(pair: Pair) -> None:
    client, channel = pair
    client.send(b"crossing")
    channel.shutdown(socket.SHUT_WR)
    assert channel.recv(100) == b"crossing"
    assert client.recv(100) == b""
    client.send(b"later")
    assert channel.recv(100) == b"later"


def test_close_notify_is_sent_even_without_direct_openssl_access(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_channel, "direct_openssl", lambda: None)
    client, channel = pair
    channel.shutdown(socket.SHUT_WR)
    assert client.recv(100) == b""
    client.close()
    assert channel.recv(100) == b""


def test_a_forged_record_breaks_the_connection(pair: Pair) -> None:
    client, channel = pair
    socket.socket.send(client, b"\x17\x03\x03\x00\x20" + bytes(32))
    with pytest.raises(OSError, match=r"(?i)decryption|record"):
        channel.recv(100)


def test_a_handshake_failure_is_described_in_words() -> None:
    refused = ssl.SSLError(1, "[SSL: NO_SHARED_CIPHER] no shared cipher")
    refused.reason = "NO_SHARED_CIPHER"
    assert describe_handshake_error(refused) == "no shared cipher"
    assert describe_handshake_error(ConnectionResetError()) == "the peer closed the connection"
    assert is_connection_loss(ssl.SSLEOFError())
    assert not is_connection_loss(refused)


def test_openssl_is_looked_for_once() -> None:
    assert direct_openssl() is direct_openssl()
    assert direct_openssl() is not None


def test_using_a_closed_channel_raises_connection_aborted(pair: Pair) -> None:
    _, channel = pair
    channel.close()
    for go_on in (channel.do_handshake, channel.recv, lambda: channel.send(b"more")):
        with pytest.raises(ConnectionAbortedError, match="closed"):
            go_on()
