"""Which connections the kernel lists, and what a client does that is told of a lost one."""

import contextlib
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest

from meshlb.net.sockets import tcp_connections
from meshlb.net.sockets.tcp_connections import (
    PORTS_MAX,
    activity_at,
    connections_to,
    has_unacked_fin,
)
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Host, Network

OLD, NEW = ip_address("10.77.0.101"), ip_address("2001:db8::101")
ELSEWHERE = ip_address("10.77.0.102")


@pytest.fixture
def host() -> Iterator[Host]:
    with Network() as network:
        made = network.host()
        made.ip(
            *(f"address add {each}/24 dev eth0" for each in (OLD, ELSEWHERE)),
            f"address add {NEW}/64 dev eth0 nodad",
        )
        yield made


def connect(address: IPv4Address | IPv6Address, port: int, count: int) -> list[socket.socket]:
    """Both ends of some connections to this machine, clients first in each pair."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    ends = []
    with socket.create_server((str(address), port), family=family) as listener:
        for _ in range(count):
            ends += [socket.create_connection((str(address), port)), listener.accept()[0]]
    return ends


def as_listed(client: socket.socket) -> bytes:
    packed = []
    for host, port, *_ in (client.getpeername(), client.getsockname()):
        packed += [ip_address(host).packed, struct.pack("!H", port)]
    return b"".join(packed)


def listed(*addresses: IPv4Address | IPv6Address, ports: tuple[int, ...]) -> set[bytes]:
    return {each for portion in connections_to(addresses, ports) for each in portion}


def test_a_closed_connection_ends_once_its_client_has_taken_everything(host: Host) -> None:
    with host.entered():
        client, server = connect(OLD, 80, 1)
        with client:
            server.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while server.send(bytes(65_536)):
                    pass
            wait_until(lambda: not has_unacked_fin([OLD], [80]), "it has acknowledged the end")
            server.close()
            assert has_unacked_fin([OLD], [80])
            assert not has_unacked_fin([ELSEWHERE], [80])
            while client.recv(1 << 20):
                pass
            wait_until(lambda: not has_unacked_fin([OLD], [80]), "it has acknowledged the end")


def test_the_clients_of_an_address_are_listed_and_nobody_else(host: Host) -> None:
    with host.entered():
        web, tls = connect(OLD, 80, 300), connect(OLD, 443, 1)
        six, other, ssh = connect(NEW, 80, 2), connect(ELSEWHERE, 80, 2), connect(OLD, 22, 2)
        for end in connect(OLD, 80, 1):
            end.close()
        assert listed(OLD, ports=(80,)) == {as_listed(end) for end in web[::2]}
        expected = {as_listed(end) for end in (*web[::2], *tls[::2], *six[::2])}
        assert listed(OLD, NEW, ports=(6379, 443, 80)) == expected
        assert listed(ELSEWHERE, OLD, ports=(22,)) == {as_listed(end) for end in ssh[::2]}
        assert listed(ports=(80,)) == listed(OLD, ports=()) == set()
    for end in (*web, *tls, *six, *other, *ssh):
        end.close()


def test_the_kernel_takes_as_many_ports_as_are_asked_for(host: Host) -> None:
    with host.entered():
        ends = connect(OLD, PORTS_MAX, 1) + connect(OLD, PORTS_MAX + 1, 1)
        ports = tuple(range(1, PORTS_MAX + 2))
        assert listed(OLD, ports=ports) == {as_listed(ends[0])}
    for end in ends:
        end.close()


def test_a_kernel_that_refuses_says_why(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    with host.entered(), monkeypatch.context() as wrong:
        wrong.setattr(tcp_connections, "_LOCAL_IS", 99)
        with pytest.raises(OSError, match="Invalid argument"):
            listed(OLD, ports=(80,))


def test_messages_of_several_sizes_are_read_one_by_one() -> None:
    def message(port: int, more: bytes) -> bytes:
        ends = struct.pack("!HH4s12x4s12x", 80, port, OLD.packed, ELSEWHERE.packed)
        body = struct.pack("=BBBB", socket.AF_INET, 1, 0, 0) + ends + bytes(28) + more
        return struct.pack("=IHHII", 16 + len(body), 20, 2, 1, 0) + body

    answer = message(1, b"") + message(2, bytes(8)) + message(3, b"")
    places = (22, 23)
    assert tcp_connections._extract_fields(answer, places) == {b"\0\1", b"\0\2", b"\0\3"}


@pytest.mark.parametrize("address", [OLD, NEW])
def test_the_activity_of_a_connection_shows_whether_its_client_answers(host: Host, address) -> None:
    with host.entered(), contextlib.ExitStack() as stack:
        client, accepted, *_ = map(stack.enter_context, connect(address, 80, 100))
        for _ in range(3):
            client.send(b"x")
            accepted.send(accepted.recv(1))
            client.recv(1)
        found = sorted(
            (it.segments, it.is_unanswered, it.client) for it in activity_at([address], [80])
        )
        source = ip_address(client.getsockname()[0])
        assert found == [(0, False, source)] * 99 + [(3, False, source)]
        wait_until(lambda: all(each.silent_s for each in activity_at([address], [80])), "silence")
        host.ip("link set lo down")
        accepted.send(b"x")
        wait_until(
            lambda: any(each.is_unanswered for each in activity_at([address], [80])), "a retry"
        )
