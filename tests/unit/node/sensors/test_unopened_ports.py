"""Which clients prove that a firewall admits a port."""

import socket

import pytest

from meshlb.node.sensors.unopened_ports import has_remote_client
from tests.peers.harness.network import Network


@pytest.mark.parametrize("client_closes_first", [True, False])
@pytest.mark.parametrize("is_remote", [True, False])
def test_only_a_client_from_another_machine_counts(is_remote, client_closes_first):
    with Network() as network:
        node, other = network.host(), network.host()
        with node.entered(), socket.create_server(("0.0.0.0", 80)) as listener:
            assert not has_remote_client(node.address, 80, has_accepted=False)
            with (other if is_remote else node).entered():
                client = socket.create_connection((node.address, 80))
            server, _ = listener.accept()
            assert has_remote_client(node.address, 80, has_accepted=False) == is_remote
            assert not has_remote_client("192.0.2.0/24", 80, has_accepted=True)
            for end in (client, server) if client_closes_first else (server, client):
                end.close()
            assert has_remote_client(node.address, 80, has_accepted=True) == is_remote
