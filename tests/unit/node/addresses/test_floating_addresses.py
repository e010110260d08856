"""Where the clients are that have to go before an address moves."""

import socket
from types import SimpleNamespace

from meshlb.model import Address
from meshlb.node.addresses.floating_addresses import client_ports, has_lost_pool


def test_redis_clients_have_to_go_before_an_address_moves_too():
    with socket.create_server(("127.0.0.1", 0)) as redis:
        serving = SimpleNamespace(plane=SimpleNamespace(addresses={"web": Address("::", 80)}))
        pubsub = SimpleNamespace(ports=(redis,))
        assert client_ports(serving, pubsub) == {80, redis.getsockname()[1]}


def test_a_pool_that_was_down_before_the_partition_is_not_lost_unless_all_are() -> None:
    def pool(*, healthy: bool) -> SimpleNamespace:
        backend = SimpleNamespace(healthy=healthy, is_sticky=True, state_since=5.0)
        return SimpleNamespace(backends={"a": backend})

    up, down = pool(healthy=True), pool(healthy=False)
    assert has_lost_pool([up, down], since=4.0)
    assert not has_lost_pool([up, down], since=6.0)
    assert has_lost_pool([down], since=6.0)
    assert not has_lost_pool([], since=6.0), "a forward proxy needs no pool"
