"""What a node reports of its gateways, by the routes and pings of a real kernel."""

import os
import socket
from contextlib import ExitStack, closing

import pytest
import trio

from meshlb.net.addresses.interfaces import Interfaces
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.sensors.pings import Pings
from tests.peers.harness.backends import require
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Namespace


@pytest.mark.parametrize(
    ("own", "bits", "router", "nobody", "everywhere"),
    [
        ("10.1.0.1", "24", "10.1.0.254", "10.1.0.9", "0.0.0.0/0"),
        ("fd00::1", "64 nodad", "fe80::1", "fe80::9", "::/0"),
    ],
)
async def test_a_gateway_needs_a_route_and_a_router(
    autojump_clock, own, bits, router, nobody, everywhere
):
    async def wait_for(fault: str, *, has_pinged: bool = False) -> None:
        for _ in range(500):
            await trio.sleep(1)
            with machine.entered():
                pings.tick(routers := sensor.update(["127.0.0.1", own]))
            if [each.detail for each in sensor.readings()] == [fault] and (
                not has_pinged or routers[0] in pings.ever_worked
            ):
                return
        pytest.fail(f"expected {fault!r}, got {[*sensor.readings()]}")

    require("ip")
    autojump_clock.autojump_threshold = 0.01
    with ExitStack() as stack:
        try:
            machine, other = (stack.enter_context(closing(Namespace())) for _ in range(2))
        except OSError as error:
            pytest.skip(f"network namespaces cannot be made here: {error.strerror}")
        there = f"/proc/{os.getpid()}/fd/{other.descriptor}"
        machine.ip(f"link add eth0 type veth peer name eth0 netns {there}")
        for place, address in ((machine, own), (other, router)):
            place.ip(f"address add {address}/{bits} dev eth0", "link set eth0 up")
        machine.ip("address add fe80::2/64 nodad dev eth0" if ":" in own else "link set lo up")
        stack.callback((pings := Pings()).keep_only, ())
        sensor = GatewaySensor("a", stack.enter_context(closing(Interfaces())), pings)
        await wait_for("it has no default route")
        machine.ip(f"route add {everywhere} via {nobody} dev eth0")
        await wait_for(f"no router answers at {nobody}")
        machine.ip(f"route replace {everywhere} via {router} dev eth0")
        await wait_for("", has_pinged=True)
        if ":" not in own:
            other.ip("link set lo up", "address add 10.9.0.1 dev lo")
            with machine.entered():
                stack.enter_context(socket.create_server((own, 80)))
            with other.entered():
                for source in (router, router, "10.9.0.1"):
                    stack.enter_context(socket.create_connection((own, 80), 60, (source, 0)))
            with machine.entered():
                wait_until(lambda: sensor.count_clients("IPv4", [80]) == (2, 1), "all are counted")
        other.ip("address flush dev eth0")
        await wait_for(f"pings are not answered at {router}")
        assert sensor.silent_routers
        machine.ip(f"route delete {everywhere}", f"route add blackhole {everywhere}")
        await wait_for("it has no default route")
