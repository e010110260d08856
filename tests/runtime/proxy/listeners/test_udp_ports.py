"""The local ports that the flows of all UDP listeners share."""

import os

import pytest
import trio

from meshlb.net.descriptors import fd_limit
from meshlb.proxy.listeners import udp_ports
from tests.descriptors import descriptors_left
from tests.runtime.proxy.listeners.udp_rig import running

SECOND = '[[listener]]\nname = "ntp"\nbind = "127.0.0.2:0"\nprotocol = "udp"\npool = "app"'


@pytest.fixture
def _twelve_ports(tmp_path, monkeypatch):
    (tmp_path / "range").write_text("40000\t40011\n")
    monkeypatch.setattr(udp_ports, "PORT_RANGE", tmp_path / "range")


@pytest.mark.usefixtures("_twelve_ports")
async def test_the_listener_with_most_flows_makes_room_for_another_one():
    async with running(listener=SECOND, is_probed=False) as rig:
        for _ in range(12):
            await rig.exchange(rig.client(), "s1")
        assert rig.flows == 9
        other = rig.plane.addresses["ntp"]
        for _ in range(4):
            await rig.client().sock.sendto(b"time?", (other.host, other.port))
            assert await rig.backends["s1"].hear() == b"time?"
        assert (rig.flows, rig.plane.stats.counters.listeners["ntp"].connections) == (5, 4)


async def test_no_flow_gets_a_port_at_which_a_reply_is_outstanding():
    async with running(listener="max_connections = 1", is_probed=False) as rig:
        clients, sources = [rig.client(), rig.client()], set()
        for number in range(800):  # By chance, about 11 of them would share a port.
            await rig.send(clients[number % 2], b"question")
            await rig.backends["s1"].hear()
            sources.add(rig.backends["s1"].peer)
        assert len(sources) == 800


@pytest.mark.usefixtures("_twelve_ports")
async def test_ports_rest_for_a_limited_time_and_leave_some_to_new_flows(autojump_clock):
    ports = udp_ports.FlowPorts()
    for port in range(12):
        ports.start_cooldown(port)
    assert list(filter(ports.is_in_cooldown, range(12))) == list(range(3, 12))
    await trio.sleep(udp_ports.COOLDOWN_S)
    assert not any(map(ports.is_in_cooldown, range(12)))


async def test_two_listeners_have_a_quarter_of_the_descriptors_each():
    with descriptors_left(400 + 4 * max(map(int, os.listdir("/proc/self/fd")))):
        async with running(listener=SECOND, is_probed=False) as rig:
            for address in rig.plane.addresses.values():
                for _ in range(fd_limit() // 3):
                    await (client := rig.client()).sock.sendto(b"?", (address.host, address.port))
                    await rig.backends["s1"].hear()
                    rig.clients.remove(client)
                    client.close()
            assert (
                rig.flows
                == rig.plane.stats.counters.listeners["ntp"].connections
                == fd_limit() // 4
            )
