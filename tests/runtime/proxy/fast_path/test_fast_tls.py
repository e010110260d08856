"""The records of a client's TLS connection, as the fast path reads and writes them.

The client is Python's `ssl` in memory, so that a test decides which bytes arrive together.
"""

import errno
import random
import socket
import ssl
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ctypes import CDLL, CFUNCTYPE, addressof, c_int, c_ulong, c_void_p, create_string_buffer

import pytest

from meshlb.native import is_compiled
from meshlb.net.sockets.tcp import RESET_ON_CLOSE, connected_pair, is_silent
from meshlb.net.stream import READ_BYTES
from meshlb.net.tls.channel import RECORD_BYTES, TlsChannel, direct_openssl
from meshlb.proxy.fast_path.loading import enable_fast_path_for_tls
from tests.runtime.proxy.tls import NAME, TlsSite
from tests.runtime.proxy.wire import becomes_readable

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


class Connection:
    """A channel whose handshake is done, and its client."""

    def __init__(self, site: TlsSite, version: ssl.TLSVersion) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(site.files.cert, site.files.key)
        near, self.sock = connected_pair()
        self.channel = TlsChannel(context, near, server_side=True)
        self.arrived, self.written = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._buffer = memoryview(bytearray(1 << 20))  # The sanitizers make large blocks expensive.
        trust = site.trust(version=version)
        self.client = trust.wrap_bio(self.arrived, self.written, server_hostname=NAME)
        ends = [self.client, self.channel]
        while ends:
            for end in list(ends):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
                    ends.remove(end)
                self.flush()
                self.fetch()

    def flush(self) -> None:
        self.sock.sendall(self.written.read())

    def fetch(self) -> None:
        with suppress(BlockingIOError):
            self.arrived.write(self._buffer[: self.sock.recv_into(self._buffer)])

    def client_reads(self) -> bytes:
        self.fetch()
        pieces = []
        with suppress(ssl.SSLWantReadError):
            while piece := self.client.read(RECORD_BYTES):
                pieces.append(piece)
        return b"".join(pieces)

    def recv(self, size_bytes: int = READ_BYTES) -> bytes:
        """Read once the kernel reports the socket, as the reactor does."""
        assert becomes_readable(self.channel), "expected the socket to be readable"
        return self.channel.recv(size_bytes)


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def plain(tmp_path, request) -> Iterator[Connection]:
    """A connection whose records Python reads."""
    made = Connection(TlsSite(tmp_path), request.param)
    with made.channel, made.sock:
        yield made


@pytest.fixture
def connection(plain: Connection) -> Connection:
    enable_fast_path_for_tls(plain.channel)
    assert plain.channel.records is not None
    return plain


def test_one_read_has_all_records_that_have_arrived(connection: Connection):
    for piece in (b"a", b"b", b"c"):
        connection.client.write(piece)
    connection.flush()
    assert connection.recv() == b"abc"
    assert is_silent(connection.channel.fileno())


@pytest.mark.parametrize("is_fast", [False, True])
def test_a_short_read_hides_nothing_from_the_kernel(plain: Connection, is_fast):
    if is_fast:
        enable_fast_path_for_tls(plain.channel)
    body, received = random.Random(1).randbytes(3 * RECORD_BYTES), b""
    plain.client.write(body)
    plain.flush()
    while len(received) < len(body):
        with suppress(BlockingIOError):
            received += plain.recv(4_096)
    assert received == body


def test_a_record_may_arrive_byte_by_byte(connection: Connection):
    connection.client.write(b"hello")
    *first, last = connection.written.read()
    for byte in first:
        connection.sock.send(bytes([byte]))
        with pytest.raises(BlockingIOError):
            connection.recv()
    connection.sock.send(bytes([last]))
    assert connection.recv() == b"hello"


def test_close_notify_behind_data_is_reported_without_a_fin(connection: Connection):
    connection.client.write(b"last")
    with suppress(ssl.SSLWantReadError):
        connection.client.unwrap()
    connection.flush()
    assert [connection.recv(), connection.recv()] == [b"last", b""]
    assert not connection.channel.was_cut


def test_an_end_without_close_notify_is_reported_as_a_cut(connection: Connection):
    connection.client.write(b"last")
    connection.flush()
    connection.sock.shutdown(socket.SHUT_WR)
    assert [connection.recv(), connection.recv()] == [b"last", b""]
    assert connection.channel.was_cut


def test_a_forged_record_breaks_the_connection_after_the_data_before_it(connection: Connection):
    connection.client.write(b"true")
    connection.client.write(b"forged")
    records = bytearray(connection.written.read())
    records[-1] ^= 1
    connection.sock.sendall(records)
    assert connection.recv() == b"true"
    # OpenSSL 3.5 ends its list of errors with the second, which Python's `ssl` reports too.
    with pytest.raises(ConnectionAbortedError, match=r"bad record mac|record layer failure"):
        connection.recv()
    with pytest.raises(ConnectionAbortedError):
        connection.channel.send(b"response")


@pytest.mark.parametrize("piece_bytes", [1, 1_000, 70_000, 3_000_000])
def test_a_slow_client_gets_every_byte_once(connection: Connection, piece_bytes):
    connection.channel.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    body = random.Random(2).randbytes(min(3_000_000, piece_bytes * 20_000))
    received, sent, stalls = bytearray(), 0, 0
    while sent < len(body):
        try:
            sent += connection.channel.send(memoryview(body)[sent : sent + piece_bytes])
        except BlockingIOError:
            stalls += 1
            received += connection.client_reads()
    while len(received) < len(body):  # All that was taken is in the kernel: no further call.
        assert becomes_readable(connection.sock), f"{len(received)} of {len(body)} bytes came"
        received += connection.client_reads()
    assert received == body
    assert stalls, "expected the client to hold the sender up"


def fail_system_calls(fd: int, number: int) -> None:
    """Make this thread's system calls on `fd` fail with the errno `number`; see seccomp(2)."""
    instructions = [
        (0x20, 0, 0, 16),  # Load the first argument.
        (0x15, 0, 1, fd),  # Skip the next instruction unless it equals `fd`.
        (0x06, 0, 0, 0x50000 | number),  # SECCOMP_RET_ERRNO
        (0x06, 0, 0, 0x7FFF0000),  # SECCOMP_RET_ALLOW
    ]
    code = create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), addressof(code))
    prctl, set_no_new_privs, set_seccomp, filter_mode = CDLL(None).prctl, 38, 22, 2
    prctl(set_no_new_privs, *map(c_ulong, (1, 0, 0, 0)))
    if prctl(set_seccomp, c_ulong(filter_mode), program):
        pytest.skip("the kernel allows no seccomp filter")


def send_without_memory(channel: TlsChannel, chunk: bytes, number: int = errno.ENOBUFS) -> int:
    """Send `chunk` while the kernel fails with `number`; a filter lasts as long as its thread."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(fail_system_calls, channel.fileno(), number).result()
        return thread.submit(channel.send, chunk).result()


@pytest.mark.parametrize("number", [errno.ENOBUFS, errno.ENOMEM])
def test_a_passing_lack_of_kernel_memory_loses_no_record(connection: Connection, number):
    unsent = b"response"
    with suppress(OSError):  # Callers in C leave the unsent bytes to Python, which tries again.
        unsent = unsent[send_without_memory(connection.channel, unsent, number) :]
    assert connection.channel.send(unsent) == len(unsent)
    assert becomes_readable(connection.sock)
    assert connection.client_reads() == b"response"


def test_a_lasting_lack_of_kernel_memory_is_reported(connection: Connection):
    with pytest.raises(OSError, match="No buffer space"):  # noqa: PT012 - either call may fail
        sent = send_without_memory(connection.channel, b"response")
        send_without_memory(connection.channel, b"response"[sent:])


def test_python_reports_a_lack_of_kernel_memory_as_such(plain: Connection):
    """Otherwise the stream would wait for a read to show the loss, which none does."""
    with pytest.raises(OSError, match="No buffer space"):
        send_without_memory(plain.channel, b"request")


def test_a_write_after_a_reset_is_not_taken_for_a_lack_of_memory(plain: Connection):
    plain.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    plain.sock.close()
    assert becomes_readable(plain.channel)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        plain.channel.send(b"request")


def test_the_end_is_announced(connection: Connection):
    connection.channel.send(b"last")
    connection.channel.shutdown(socket.SHUT_WR)
    connection.sock.setblocking(True)
    while piece := connection.sock.recv(1_000):
        connection.arrived.write(piece)
    assert [connection.client.read(), connection.client.read()] == [b"last", b""]


def ask_for_new_keys(connection: Connection) -> None:
    """Send a KeyUpdate that requests one in return; `ssl` has no method for it."""
    openssl = direct_openssl()
    update = CFUNCTYPE(c_int, c_void_p, c_int)(openssl.address_of("SSL_key_update"))
    assert update(openssl.connection_of(connection.client._sslobj), 1) == 1
    connection.client.do_handshake()
    connection.flush()


def fill(connection: Connection, body: bytes) -> int:
    """Send as much of `body` as the kernel takes, and return how much that is."""
    sent = 0
    with suppress(BlockingIOError):
        while sent < len(body):
            sent += connection.channel.send(memoryview(body)[sent:])
    return sent


@pytest.mark.parametrize("plain", [ssl.TLSVersion.TLSv1_3], indirect=True)
@pytest.mark.parametrize("is_fast", [False, True])
def test_a_slow_client_may_ask_for_new_keys_several_times(plain: Connection, is_fast):
    if is_fast:
        enable_fast_path_for_tls(plain.channel)
    plain.channel.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 100_000)
    body, received = random.Random(3).randbytes(2_000_000), bytearray()
    sent = fill(plain, body)
    assert sent < len(body), "expected the client to hold the sender up"
    for _ in range(3):
        ask_for_new_keys(plain)
        with pytest.raises(BlockingIOError):
            plain.recv()
    while len(received) < len(body):
        sent += fill(plain, body[sent:])
        assert becomes_readable(plain.sock), f"{len(received)} of {len(body)} bytes came"
        received += plain.client_reads()
    assert received == body


@pytest.mark.parametrize("plain", [ssl.TLSVersion.TLSv1_3], indirect=True)
def test_replies_to_a_client_that_only_asks_for_new_keys_do_not_pile_up(connection: Connection):
    connection.channel.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    fill(connection, bytes(2_000_000))

    def ask_on() -> None:
        for _ in range(20_000):
            ask_for_new_keys(connection)
            with suppress(BlockingIOError):
                connection.recv()

    with pytest.raises(ConnectionAbortedError):
        ask_on()
