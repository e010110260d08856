"""Sockets at the edge: what is bound, where a connection goes, whose fault a failure is."""

import errno
import socket
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from meshlb.errors import ListenError, UpstreamError
from meshlb.model import Address
from meshlb.net.sockets import tcp as sockets
from meshlb.net.sockets.connecting import connect_tcp
from tests.descriptors import descriptors_left
from tests.fakes.privileges import as_nobody
from tests.peers.harness.child import wait_until

LOOPBACK = ["127.0.0.1", "::1"]


class Names(trio.abc.HostnameResolver):
    """A resolver that knows what it is told; it answers with addresses in the given order."""

    def __init__(self, *hosts: str) -> None:
        self._hosts = hosts

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002 - the interface's
        if not self._hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(sockets.family_of(each), type, proto, "", (each, port)) for each in self._hosts]

    async def getnameinfo(self, sockaddr, flags):
        raise AssertionError("nobody asks for names of addresses")


async def connected(host: str, port: int) -> tuple[socket.socket, ...]:
    return (await connect_tcp(Address(host, port), timeout_s=2),)


@pytest.mark.parametrize("host", LOOPBACK)
async def test_a_bound_address_refuses_connections_until_it_listens(host):
    with closing(sockets.bind_tcp(Address(host, 0))) as listening:
        port = listening.getsockname()[1]
        with pytest.raises(UpstreamError, match="refused") as caught:
            await connected(host, port)
        assert caught.value.status == 502
        listening.listen()
        (sock,) = await connected(host, port)
        with closing(sock):
            assert sock.getpeername()[:2] == (host, port)
            assert not sock.getblocking()
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            assert is_looked_after(sock)


def is_looked_after(sock: socket.socket) -> bool:
    """Whether the kernel will notice that the machine at the other end is gone."""
    return bool(
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == sockets.KEEPALIVE_IDLE_S
    )


@pytest.mark.parametrize("host", LOOPBACK)
def test_an_accepted_socket_is_non_blocking_with_nodelay_and_keepalive(host):
    with closing(sockets.bind_tcp(Address(host, 0))) as listening:
        sockets.no_delay(listening)
        sockets.keep_alive(listening)
        listening.listen()
        with closing(socket.create_connection(listening.getsockname()[:2])) as client:
            sock, peer = sockets.accept(listening)
            with closing(sock):
                assert peer == host
                assert (sock.family, sock.type) == (listening.family, socket.SOCK_STREAM)
                assert sock.getpeername() == client.getsockname()
                assert not sock.getblocking()
                assert not sock.get_inheritable()
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert is_looked_after(sock)
        with pytest.raises(BlockingIOError):
            sockets.accept(listening)


@pytest.mark.parametrize("bind", [sockets.bind_tcp, sockets.bind_udp])
def test_an_address_in_use_is_named_in_the_error(bind):
    with closing(bind(Address("127.0.0.1", 0))) as first:
        if first.type == socket.SOCK_STREAM:
            first.listen()
        port = first.getsockname()[1]
        with pytest.raises(ListenError, match=rf"127\.0\.0\.1:{port}: the address is in use"):
            bind(Address("127.0.0.1", port))


def test_an_address_of_another_machine_cannot_be_bound():
    with pytest.raises(ListenError, match=r"192\.0\.2\.1:0: this machine has no such address"):
        sockets.bind_tcp(Address("192.0.2.1", 0))


def test_a_privileged_port_error_names_the_capability():
    first_free = int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())
    if first_free < 2:
        pytest.skip("every user may have every port here")
    with pytest.raises(ListenError, match="denied; a port below 1024 needs CAP_NET_BIND_SERVICE"):
        as_nobody(lambda: sockets.bind_tcp(Address("127.0.0.1", 1)).close())


def test_a_v6_wildcard_leaves_the_v4_port_to_others():
    with closing(sockets.bind_tcp(Address("::", 0))) as v6:
        port = v6.getsockname()[1]
        sockets.bind_tcp(Address("0.0.0.0", port)).close()


def test_a_bound_port_can_be_bound_again_right_after_it_was_used():
    with closing(sockets.bind_tcp(Address("127.0.0.1", 0))) as listening:
        listening.listen()
        address = Address(*listening.getsockname()[:2])
        with closing(socket.create_connection((address.host, address.port))):
            accepted, _ = socket.socket.accept(listening)
            accepted.close()
    sockets.bind_tcp(address).close()


async def test_a_silent_address_is_given_up_after_the_time_out():
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        port = full.getsockname()[1]
        fillers = [trio.socket.socket() for _ in range(3)]
        with trio.move_on_after(0.1):
            for filler in fillers:
                await filler.connect(("127.0.0.1", port))
        with pytest.raises(UpstreamError, match="did not answer within") as caught:
            await connect_tcp(Address("127.0.0.1", port), timeout_s=0.1)
        assert caught.value.status == 504
        for filler in fillers:
            filler.close()


async def test_all_addresses_of_a_name_are_tried_in_their_order():
    with closing(sockets.bind_tcp(Address("127.0.0.1", 0))) as listening:
        listening.listen()
        port = listening.getsockname()[1]
        trio.socket.set_custom_hostname_resolver(Names("::1", "127.0.0.1"))
        (sock,) = await connected("backend.example", port)
        with closing(sock):
            assert sock.getpeername() == ("127.0.0.1", port)


async def test_if_no_address_of_a_name_answers_the_last_error_is_reported():
    trio.socket.set_custom_hostname_resolver(Names("::1", "127.0.0.1"))
    with pytest.raises(UpstreamError, match=r"^backend\.example:1: connection refused$") as caught:
        await connected("backend.example", 1)
    assert caught.value.status == 502


async def test_a_name_without_an_address_is_the_backends_fault():
    trio.socket.set_custom_hostname_resolver(Names())
    with pytest.raises(UpstreamError, match=r"backend\.example:80") as caught:
        await connected("backend.example", 80)
    assert caught.value.status == 502


async def test_a_lack_of_descriptors_gives_503():
    with descriptors_left(0), pytest.raises(UpstreamError, match="too many") as caught:
        await connected("127.0.0.1", 80)
    assert caught.value.status == 503


def test_a_lack_of_descriptors_keeps_from_listening():
    with descriptors_left(0), pytest.raises(ListenError, match="too many open files"):
        sockets.bind_tcp(Address("127.0.0.1", 0))


@pytest.mark.parametrize(
    ("text", "expected"),
    [("127.0.0.1", True), ("::1", True), ("localhost", False), ("1.2.3", False), ("", False)],
)
def test_ip_addresses_are_distinguished_from_names(text, expected):
    assert sockets.is_ip(text) is expected


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (OSError(errno.EADDRINUSE, "x"), "the address is in use"),
        (ConnectionRefusedError(errno.ECONNREFUSED, "x"), "connection refused"),
        (
            socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
            "name or service not known",
        ),
        (OSError("plain"), "plain"),
    ],
)
def test_errors_are_described_without_numbers(error, words):
    assert sockets.describe(error) == words


def test_a_socket_that_is_gone_is_left_alone():
    sock = socket.socket()
    sock.close()
    sockets.no_delay(sock)
    sockets.keep_alive(sock)


def test_a_connection_is_silent_until_the_peer_speaks_or_leaves():
    ours, theirs = socket.socketpair()
    with ours:
        assert sockets.is_silent(ours.fileno())
        theirs.send(b"x")
        assert not sockets.is_silent(ours.fileno())
        ours.recv(1)
        assert sockets.is_silent(ours.fileno())
        theirs.close()
        assert not sockets.is_silent(ours.fileno())


def test_acked_bytes_are_counted_and_a_reset_is_detected():
    with socket.create_server(("127.0.0.1", 0)) as server:
        ours = socket.create_connection(server.getsockname())
        theirs, _ = server.accept()
    with ours, theirs:
        before, is_gone = sockets.acked_bytes(ours)
        assert not is_gone
        assert sockets.unacked_bytes(ours) == 0
        ours.sendall(b"some bytes")
        assert theirs.recv(100) == b"some bytes"
        wait_until(
            lambda: sockets.acked_bytes(ours)[0] == before + len(b"some bytes"), "they are acked"
        )
        assert sockets.unacked_bytes(ours) == 0
        wait_until(lambda: sockets.silent_s(theirs) > 0, "a millisecond has passed")
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        theirs.close()
        wait_until(lambda: sockets.acked_bytes(ours)[1], "the connection is gone")


def test_taken_bytes_stay_exact_while_acks_arrive():
    with socket.create_server(("127.0.0.1", 0)) as server:
        ours = socket.create_connection(server.getsockname())
        theirs, _ = server.accept()

    def read() -> None:
        while theirs.recv(1_000):
            pass

    reader = threading.Thread(target=read)
    with ours, theirs:
        reader.start()
        expected = sockets.total_written_bytes(ours)
        for size in range(1, 3_000):
            ours.sendall(bytes(size))
            expected += size
            assert [sockets.total_written_bytes(ours) for _ in range(5)] == [expected] * 5
        ours.shutdown(socket.SHUT_WR)
        reader.join()


def test_a_stall_is_dated_by_the_last_bytes_that_the_peer_had_room_for() -> None:
    near, far = sockets.connected_pair()
    with near, far:
        with suppress(BlockingIOError):
            while True:
                near.send(bytes(65_536))
        wait_until(lambda: sockets.stalled_s(near) > 0.3, "the stall to grow")
