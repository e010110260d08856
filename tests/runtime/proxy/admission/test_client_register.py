"""The register finds and ends connections, tunnels and flows."""

from meshlb.tunnel.registry import as_python_tunnel
from tests.runtime.proxy.listeners.udp_rig import running
from tests.runtime.proxy.rig import Rig, eventually, scripted


async def test_a_connection_is_found_by_its_address(rig: Rig):
    client, register = await rig.client(), rig.plane.clients
    await eventually(lambda: len(register.connections) == 1)
    assert not await register.drain_at(["127.0.0.2"])
    assert await register.connections_at(["127.0.0.1"]) == register.connections
    register.cut()
    await client.gone()


async def test_a_tunnel_is_found_by_its_listener(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        rig.record()
        await rig.client()
        register, own = rig.plane.clients, rig.plane.listeners.current[0].clients
        await eventually(lambda: len(register.tunnels) == 1)
        clients, (found,) = register.of_listener(own.name)
        assert (clients, [*register.tunnels]) == ([], [as_python_tunnel(found)])
        assert register.of_listener("another") == ([], [])
        assert (len(own), own.total) == (0, 1)
        await register.cut_in_batches(linger_s=0)
        assert own.total == 0


async def test_a_flow_is_cut_with_the_others_but_does_not_delay_the_move_of_an_address():
    async with running() as rig:
        await rig.exchange(rig.client(), "s1")
        assert not await rig.plane.clients.drain_at(["127.0.0.1"])
        assert rig.flows == 1
        await rig.plane.clients.cut_in_batches(linger_s=0)
        assert rig.flows == 0
