"""Sockets that follow each other on a port: who gets what, and who else may be bound there."""

import socket
from contextlib import ExitStack, closing

import pytest

from meshlb.errors import ListenError
from meshlb.model import Address
from meshlb.net.sockets.shared_ports import (
    block_clients,
    divert_new_clients,
    port_shared,
    unblock_clients,
)
from meshlb.net.sockets.tcp import address_of, bind_tcp, bind_udp
from tests.fakes.privileges import as_nobody


def accepts(sock: socket.socket) -> bool:
    try:
        sock.accept()[0].close()
    except BlockingIOError:
        return False
    return True


def test_a_wildcard_overlaps_addresses_of_its_family_and_port():
    one, every = Address("127.0.0.1", 80), Address("0.0.0.0", 80)
    assert one.meets(every)
    assert every.meets(one)
    assert one.meets(one)
    assert not one.meets(Address("127.0.0.2", 80))
    assert not every.meets(Address("127.0.0.1", 81))
    assert not every.meets(Address("::", 80))


def test_a_socket_that_leaves_shares_its_port_for_as_long_as_it_takes():
    with closing(bind_tcp(Address("127.0.0.1", 0))) as old:
        old.listen()
        every = Address("0.0.0.0", address_of(old).port)
        with pytest.raises(ListenError, match="in use"):
            bind_tcp(every, shares_port=True)
        with port_shared([old]) as bound:
            new = bind_tcp(every, shares_port=True)
            bound.append(new)
            new.listen()
        with closing(new):
            for shares_port in (True, False):
                with pytest.raises(ListenError, match="in use"):
                    bind_tcp(every, shares_port=shares_port)


def test_new_connections_skip_a_socket_that_hands_over_its_port():
    def follow() -> list[tuple[bool, bool]]:
        found = []
        with ExitStack() as stack:
            old = stack.enter_context(closing(bind_tcp(Address("127.0.0.1", 0))))
            old.listen()
            place = address_of(old)
            with port_shared([old]) as bound:
                new = bind_tcp(Address("0.0.0.0", place.port), shares_port=True)
                bound.append(stack.enter_context(closing(new)))
                new.listen()
            for _ in range(2):
                with socket.create_connection((place.host, place.port)):
                    found.append((accepts(old), accepts(new)))
                divert_new_clients(old)
        return found

    assert as_nobody(follow) == [(True, False), (False, True)]


@pytest.mark.parametrize(("one", "every"), [("127.0.0.1", "0.0.0.0"), ("::1", "::")])
def test_datagrams_come_to_the_former_socket_until_the_new_one_is_let_in(one, every):
    with ExitStack() as stack:
        old = stack.enter_context(closing(bind_udp(Address(every, 0))))
        place = Address(one, address_of(old).port)
        with port_shared([old]) as bound:
            new = bind_udp(place, shares_port=True)
            bound.append(stack.enter_context(closing(new)))
            block_clients(new)
        client = stack.enter_context(socket.socket(old.family, socket.SOCK_DGRAM))
        client.connect((place.host, place.port))
        client.send(b"early")
        assert old.recv(10) == b"early"
        unblock_clients(new, beside=[old])
        client.send(b"late")
        assert new.recv(10) == b"late"
        assert address_of(new) == place
