import socket

import pytest

from meshlb.demo.ports import PORTS_TRIED_MAX, Ports, is_free
from meshlb.errors import ListenError
from tests.peers.harness.ports import free_port


def test_a_port_in_use_is_passed_over(ports: Ports) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert not is_free(port)
        assert ports.allocate(port) > port


def test_no_port_is_given_twice(ports: Ports) -> None:
    first = ports.allocate(18_080)
    assert ports.allocate(first) > first


def test_a_port_that_another_demo_has_yet_to_bind_is_passed_over(ports: Ports) -> None:
    port = free_port()
    with Ports() as other:
        assert other.allocate(port) == port
        assert ports.allocate(port) > port
    assert ports.allocate(port) == port


def test_running_out_of_ports_is_an_error(ports: Ports) -> None:
    with pytest.raises(ListenError, match="no free port"):
        ports.allocate(65_536)


def test_a_port_to_avoid_is_passed_over(ports: Ports) -> None:
    port = free_port()
    assert ports.allocate(port, avoided={port, port + 1}) > port + 1


def test_a_port_that_only_ipv6_uses_is_in_use(ports: Ports) -> None:
    try:
        taken = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with taken:
        assert not is_free(taken.getsockname()[1])


def test_the_search_for_a_port_ends(ports: Ports) -> None:
    with pytest.raises(ListenError, match="no free port"):
        ports.allocate(20_000, avoided=range(20_000, 20_000 + PORTS_TRIED_MAX))
