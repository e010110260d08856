"""Which backends are pinged, and when the way to one is a fault."""

from types import SimpleNamespace

from meshlb.config.schema import BackendSettings
from meshlb.core.fitness.checks import Check
from meshlb.core.fitness.echoes import PathState
from meshlb.node.sensors.backend_network import HOSTS_MAX, BackendNetworkSensor
from meshlb.node.sensors.pings import WORKED_MAX, Pings
from meshlb.upstream.backend import Backend
from tests.fakes.mesh import FakeMesh


def sensor(addresses, state=PathState.GOOD, worked=()) -> BackendNetworkSensor:
    backends = [
        Backend(BackendSettings.model_validate({"name": "s", "address": a})) for a in addresses
    ]
    serving = SimpleNamespace(accepting=True, backends=lambda: enumerate(backends))
    return BackendNetworkSensor(
        FakeMesh("a"), serving, SimpleNamespace(state=lambda _: state, ever_worked=worked)
    )


async def test_one_backend_on_each_of_a_few_networks_is_pinged():
    others = [f"10.0.{network}.{host}:80" for network in range(9) for host in (1, 2)]
    hosts = sensor(["127.0.0.1:80", "unix:/run/app", *others]).update()
    assert hosts == [f"10.0.{network}.1" for network in range(HOSTS_MAX)]


async def test_a_backend_that_has_always_been_far_is_no_fault():
    made = sensor(["10.0.1.1:80", "10.0.2.1:80"], PathState.SLOW, worked=["10.0.2.1"])
    assert made.update() == ["10.0.2.1"]
    assert [each[1:3] for each in made.readings()] == [(Check.BACKEND_NETWORK_POOR, "10.0.2.1")]


async def test_the_machine_that_has_not_answered_for_longest_is_forgotten():
    pings = Pings(map(str, range(WORKED_MAX)))
    pings.note_working("new")
    assert [*pings.ever_worked] == [*map(str, range(1, WORKED_MAX)), "new"]
