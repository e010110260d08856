"""Tunnels at rest: what they keep, what wakes them, and that nobody notices."""

import gc

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.tunnel.tunnel import Tunnel, TunnelEnd
from tests.runtime.proxy.rig import eventually
from tests.runtime.proxy.tunnels.rig import TunnelRig, running
from tests.runtime.proxy.wire import reset


def is_at_rest(tunnel: Tunnel) -> bool:
    return isinstance(tunnel._downstream, int) and isinstance(tunnel._upstream, int)


async def resting(rig: TunnelRig) -> Tunnel:
    """The only tunnel of `rig`, once it has come to rest."""
    (tunnel,) = rig.tunnels
    await eventually(lambda: is_at_rest(tunnel))
    return tunnel


async def test_a_new_tunnel_rests_until_somebody_speaks():
    async with running() as rig:
        client, backend = rig.tunnel()
        tunnel = await resting(rig)
        assert tunnel.is_plain
        assert rig.watched == 2
        await backend.send_all(b"hello")
        assert await client.receive_some() == b"hello"
        await client.send_all(b"good day")
        assert await backend.receive_some() == b"good day"
        await client.aclose()
        await backend.aclose()
        await eventually(lambda: rig.released == 1)
        counters = rig.counters
        assert (counters.relayed_up_bytes, counters.relayed_down_bytes) == (8, 5)


async def test_bulk_data_wakes_a_tunnel_and_comes_through():
    payload = bytes(range(256)) * (1 << 15)
    async with running() as rig:
        client, backend = rig.tunnel()
        for number in range(10):
            await client.send_all(b"message %d" % number)
            await backend.receive_some()
        tunnel = rig.tunnels[0]
        tunnel.check_deadline(rig.reactor.now)
        received = bytearray()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.send_all, payload)
            while len(received) < len(payload):
                received += await backend.receive_some()
        assert received == payload


async def test_an_idle_tunnel_rests_again_and_is_closed_in_time(unhurried):
    async with running() as rig:
        client, _ = rig.tunnel(idle_s=0.6, renew_every_s=0.1)
        await resting(rig)
        assert await client.receive_some() == b""
        assert rig.released == 1
        assert rig.renewals >= 2


class Faulty(TunnelEnd):
    __slots__ = ()

    @property
    def may_hibernate(self) -> bool:
        raise ValueError


@pytest.mark.plants_bug
async def test_a_tunnel_that_cannot_rest_ends_and_nobody_else():
    async with running() as rig:
        client, _ = rig.tunnel()
        other_client, other_backend = rig.tunnel()
        await eventually(lambda: all(map(is_at_rest, rig.tunnels)))
        tunnel = rig.tunnels[0]
        tunnel.downstream.__class__ = Faulty
        with capture_logs() as logs:
            tunnel.hibernate_soon()
            with pytest.raises(trio.BrokenResourceError):
                await client.receive_some()
        assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
        await other_client.send_all(b"still there")
        assert await other_backend.receive_some() == b"still there"


async def test_a_tunnel_with_a_backlog_or_half_closed_does_not_rest():
    async with running() as rig:
        client, backend = rig.tunnel()
        tunnel = await resting(rig)
        tunnel.downstream.backlog = bytearray(b"late")
        tunnel.hibernate()
        assert not is_at_rest(tunnel)
        tunnel.downstream.backlog = None
        await client.send_eof()
        assert await backend.receive_some() == b""
        tunnel.hibernate()
        assert not is_at_rest(tunnel)


@pytest.mark.parametrize("ending", ["closed", "reset"])
async def test_a_resting_tunnel_ends_with_either_side_and_leaves_nothing(ending):
    async with running() as rig:
        client, backend = rig.tunnel()
        await resting(rig)
        gc.collect()
        gc.disable()
        try:
            if ending == "reset":
                reset(client.socket)
                with pytest.raises(trio.BrokenResourceError):
                    await backend.receive_some()
            else:
                await client.aclose()
                assert await backend.receive_some() == b""
                await backend.aclose()
            await eventually(lambda: rig.released == 1)
            await trio.testing.wait_all_tasks_blocked()
            assert rig.watched == 0
            left = [one for one in gc.get_objects() if isinstance(one, TunnelEnd)]
            assert left == [], "no cycle waits for the garbage collector"
        finally:
            gc.enable()
