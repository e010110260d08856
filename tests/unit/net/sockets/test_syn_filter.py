"""New clients of some addresses wait, and connect once they may."""

import os
import socket
import threading

import pytest

from meshlb.net.sockets.syn_filter import ADDRESSES_MAX, new_clients_delayed

MOVING, STAYING = "127.0.0.2", "127.0.0.3"

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="root alone can have clients wait")


def connects(host: str, port: int, *, within_s: float) -> bool:
    try:
        socket.create_connection((host, port), timeout=within_s).close()
    except TimeoutError:
        return False
    return True


def test_a_client_of_a_moving_address_waits_and_is_not_refused():
    with socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True) as listening:
        port = listening.getsockname()[1]
        late: list[bool] = []
        client = threading.Thread(target=lambda: late.append(connects(MOVING, port, within_s=60.0)))
        with new_clients_delayed([listening], [MOVING, "::1"]):
            client.start()
            assert not connects(MOVING, port, within_s=0.2)
            assert not connects("::1", port, within_s=0.2)
            assert connects(STAYING, port, within_s=60.0)
            assert late == []
        client.join()
        assert late == [True]
        assert connects("::1", port, within_s=60.0)


def test_connections_that_exist_go_on():
    with socket.create_server((MOVING, 0)) as listening:
        client = socket.create_connection(listening.getsockname())
        served, _ = listening.accept()
        with client, served, new_clients_delayed([listening], [MOVING]):
            client.sendall(b"to")
            assert served.recv(9) == b"to"
            served.sendall(b"fro")
            assert client.recv(9) == b"fro"


def test_a_listener_of_datagrams_is_left_alone():
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock,
        new_clients_delayed([sock], [MOVING]),
    ):
        sock.bind((MOVING, 0))
        sock.sendto(b"x", sock.getsockname())
        assert sock.recv(9) == b"x"


def test_clients_of_addresses_beyond_the_limit_do_not_wait() -> None:
    hosts = [f"127.1.{number >> 8}.{number & 255}" for number in range(8 * ADDRESSES_MAX)]
    with (
        socket.create_server((MOVING, 0)) as listening,
        new_clients_delayed([listening], [*hosts, MOVING]),
    ):
        assert connects(*listening.getsockname(), within_s=60.0)
