"""Which end of a bad line on the clients' network blames itself."""

from ipaddress import ip_interface
from types import SimpleNamespace

import pytest
import trio

from meshlb.core.fitness.checks import Check
from meshlb.core.fitness.echoes import PathState
from meshlb.counters import ListenerCounters
from meshlb.model import Address
from meshlb.net.addresses.interfaces import InterfaceAddress
from meshlb.node.sensors.client_network import (
    NETWORKS,
    NETWORKS_MAX,
    ClientNetworkSensor,
    NetworkReport,
)
from meshlb.node.sensors.serving_sensors import ServingSensors
from tests.fakes.mesh import FakeMesh

LAN, OTHER, GATEWAY = "10.0.0.0/24", "10.0.0.2", "10.0.0.254"
GOOD, SILENT = PathState.GOOD, PathState.SILENT


def sensor(report, *, other=GOOD, gateway=GOOD, worked=()) -> ClientNetworkSensor:
    mesh, own = FakeMesh("a", "b"), InterfaceAddress(1, ip_interface("10.0.0.1/24"))
    floating = SimpleNamespace(
        addresses=["10.0.0.9"],
        local=SimpleNamespace(networks={LAN: own}),
        gateways_or_neighbours=lambda _, **__: [GATEWAY],
    )
    pings = SimpleNamespace(state={OTHER: other, GATEWAY: gateway}.get, ever_worked=worked)
    pings.note_working = lambda _: None
    made = ClientNetworkSensor(mesh, floating, pings, lambda: [Address("0.0.0.0", 80)])
    mesh.hear("b", NETWORKS, NETWORKS.pack(report))
    made.update()
    return made


@pytest.mark.parametrize(
    ("its_lines", "gateway", "worked", "checks"),
    [
        ({"a": True}, SILENT, [OTHER], [Check.CLIENT_NETWORK]),
        ({"a": True}, SILENT, [], [Check.CLIENT_NETWORK]),  # This node was restarted since.
        ({"a": True}, GOOD, [OTHER], []),
        ({}, SILENT, [OTHER], []),  # The other one has died, or has begun to ignore pings.
        ({"a": False}, SILENT, [], []),  # Pings have never passed.
    ],
)
def test_a_node_blames_itself_only_if_both_ends_and_the_gateway_agree(
    its_lines, gateway, worked, checks
):
    report = {LAN: NetworkReport(OTHER, its_lines, (), ())}
    made = sensor(report, other=SILENT, gateway=gateway, worked=worked)
    assert [each.check for each in made.readings()] == checks


def test_a_closed_port_is_a_fault_only_while_the_node_listens_there():
    report = {LAN: NetworkReport(OTHER, {}, (), (("a", 80, False), ("a", 81, False)))}
    assert [each.subject for each in sensor(report).readings()] == [f"port 80 in {LAN}"]


def test_a_malformed_report_or_a_foreign_address_gets_no_pings():
    end = NetworkReport(OTHER, {}, (), ())
    assert sensor({LAN: end}).update() == [OTHER]
    for wrong in ({"ip": "lb-2"}, {"ip": "10.0.1.2"}, {"ip": "::1"}, {"ports": (1 << 16,)}):
        assert sensor({LAN: end._replace(**wrong)}).update() == []
    assert sensor(dict.fromkeys([LAN, *map(str, range(NETWORKS_MAX))], end)).update() == []


@pytest.mark.parametrize(
    ("refusing", "is_sick"), [([GATEWAY], False), ([], True), ([GATEWAY, OTHER], True)]
)
async def test_the_gateway_shows_at_which_end_a_port_is_closed_in_both_directions(
    autojump_clock, nursery, monkeypatch, refusing, is_sick
):
    async def is_port_open(ip, port, *, timeout_s, if_refused=False):
        return if_refused and ip in refusing

    monkeypatch.setattr("meshlb.node.sensors.client_network.is_port_open", is_port_open)
    made = sensor(
        {LAN: NetworkReport(OTHER, {}, (80,), (("a", 80, False),))}, worked=[f"{OTHER}:80"]
    )
    nursery.start_soon(made.probe_ports)
    await trio.sleep(9)
    assert any(each.is_failing for each in made.readings()) == is_sick


@pytest.mark.parametrize(
    ("is_open", "gateway", "is_reported"),
    [(True, SILENT, True), (False, GOOD, True), (False, SILENT, False)],
)
async def test_ports_are_probed_where_no_pings_pass(
    autojump_clock, nursery, monkeypatch, is_open, gateway, is_reported
):
    async def is_port_open(ip, port, *, timeout_s):
        return is_open

    monkeypatch.setattr("meshlb.node.sensors.client_network.is_port_open", is_port_open)
    report = {LAN: NetworkReport(OTHER, {"a": True}, (80,), ())}
    made = sensor(report, other=SILENT, gateway=gateway, worked=[f"{OTHER}:80"])
    nursery.start_soon(made.probe_ports)
    await trio.sleep(3)
    made.update()
    assert made.tcp_results_without_pings == {LAN: [is_open]}
    assert bool(made._own_reports[LAN].probed) == is_reported


async def test_a_neighbour_stands_in_for_the_gateway_where_pings_and_a_port_are_dropped():
    made = sensor(
        {LAN: NetworkReport(OTHER, {"a": True}, (80,), ())}, other=SILENT, worked=[f"{OTHER}:80"]
    )
    made._floating.gateways_or_neighbours = lambda _, only_gateway=False: (
        [] if only_gateway else [GATEWAY]
    )
    made._is_open = {Address(OTHER, 80): False}
    made.update()
    assert made._own_reports[LAN].probed == (("b", 80, False),)


async def test_probes_that_arrive_show_that_a_network_without_pings_works():
    made = sensor({LAN: NetworkReport(OTHER, {"a": True}, (), (("a", 80, True),))}, other=SILENT)
    assert made.tcp_results_without_pings == {LAN: [True]}


async def test_a_listener_that_is_full_of_clients_is_not_probed():
    counters, place = ListenerCounters(), Address("0.0.0.0", 80)
    settings = SimpleNamespace(listeners=[SimpleNamespace(name="web", protocol="http")])
    plane = SimpleNamespace(
        draining=False, settings=settings, addresses={"web": place}, backend_watch=None
    )
    serving = SimpleNamespace(accepting=True, plane=plane, listener_counters=lambda _: [counters])
    redis = SimpleNamespace(address=Address("0.0.0.0", 6379), is_serving=True)
    sensors = ServingSensors(FakeMesh("a"), serving, redis, None, ())
    assert sensors._listener_addresses() == [redis.address, place]
    counters.full_by_limit = 1
    assert sensors._listener_addresses() == [redis.address]


@pytest.mark.parametrize(
    ("probed", "unopened", "is_open_there", "expected"),
    [
        ((), (("a", 80),), True, [(LAN, 80)]),
        ((), (("a", 80),), False, []),  # All firewalls admit only clients.
        ((("a", 80, False),), (), True, []),  # It has answered before.
        ((), (), True, []),  # The other member has not probed yet, or runs an older release.
    ],
)
async def test_a_port_is_unopened_if_it_has_only_ever_answered_elsewhere(
    autojump_clock, nursery, monkeypatch, probed, unopened, is_open_there, expected
):
    async def is_port_open(ip, port, *, timeout_s):
        return is_open_there

    monkeypatch.setattr("meshlb.node.sensors.client_network.is_port_open", is_port_open)
    made = sensor({LAN: NetworkReport(OTHER, {}, (80,), probed, unopened)})
    nursery.start_soon(made.probe_ports)
    await trio.sleep(3)
    made.update()
    assert [*made.unopened_ports()] == expected
    assert made._own_reports[LAN].unopened == (() if is_open_there else (("b", 80),))
