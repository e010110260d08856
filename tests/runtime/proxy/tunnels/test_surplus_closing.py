"""Tunnels that a rebalance closes, while the others go on."""

import pytest
import trio

from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.model import BackendState
from meshlb.tunnel import websocket_closing
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tunnels.opening import COME_BACK, chat, tunnel
from tests.tasks import running_tasks


async def keep_ordering(rig) -> None:
    """Order one WebSocket to be closed until it is, as a rebalance does."""
    while True:
        rig.plane.surplus_closing.close(1)
        await trio.sleep(0.5)


async def test_the_oldest_is_asked_to_come_back_and_the_others_go_on(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        oldest, *others = [await tunnel(rig) for _ in range(3)]
        for each in (oldest, *others):
            await chat(*each)
        await trio.sleep(2 * websocket_closing.QUIET_S)
        rig.plane.surplus_closing.close(1)
        await oldest[0].hear(COME_BACK)
        for end in oldest:
            await end.close()
        await eventually(lambda: rig.plane.stats.counters.websockets_rebalanced == 1)
        assert rig.plane.tunnels.websockets == 2
        for each in others:
            await chat(*each)


async def test_a_backend_is_not_interrupted_within_a_frame(tmp_path, unhurried):
    async with scripted(tmp_path) as rig, running_tasks() as nursery:
        client, backend = await tunnel(rig)
        await chat(client, backend)
        await trio.sleep(2 * websocket_closing.QUIET_S)
        message = b"\x82\x7e\x00\xc8" + bytes(200)
        for byte in range(0, len(message), 4):
            await backend.say(message[byte : byte + 4])
            await trio.sleep(0.02)
            if not byte:
                nursery.start_soon(keep_ordering, rig)
        await client.hear(message + COME_BACK)


async def test_a_websocket_stays_if_its_client_would_lose_its_backend(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        for each in rig.plane.tunnels:
            each.params.backend.set_admin_state(BackendState.MAINTENANCE)
        with trio.move_on_after(1):
            await keep_ordering(rig)
        await chat(client, backend)


async def test_of_tcp_tunnels_only_a_silent_one_is_closed(tmp_path, unhurried):
    async with scripted(tmp_path, protocol="tcp") as rig:
        pairs = [(await rig.exchange(b"hello"), await rig.accept()) for _ in range(3)]
        for client, backend in pairs:
            await backend.hear(b"hello")
            await chat(client, backend)
        busy, (half_closed, its_backend), _ = pairs
        await half_closed.stream.send_eof()
        with trio.fail_after(30):
            while rig.plane.surplus_closing.counts() == {"tcp": 3}:
                await chat(*busy)
                rig.plane.surplus_closing.close(30, ConnectionKind.TCP)
                await trio.sleep(0.02)
        assert rig.plane.stats.counters.tunnels_rebalanced == {"tcp": 1}
        await chat(*busy)
        await its_backend.pass_to(half_closed, b"late")


async def test_a_client_that_waits_for_an_answer_goes_last(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        pairs = [(await rig.exchange(b"hello"), await rig.accept()) for _ in range(2)]
        for client, backend in pairs:
            await backend.hear(b"hello")
            await chat(client, backend)
        (oldest, slow), (idle, fast) = pairs
        await trio.sleep(0.05)  # The kernel's clock is coarse.
        await oldest.pass_to(slow, b"query")
        await fast.pass_to(idle, b"answer")
        await trio.sleep(2 * websocket_closing.QUIET_S)
        rig.plane.surplus_closing.close(1, ConnectionKind.TCP)
        await eventually(lambda: len(rig.plane.tunnels) == 1)
        await oldest.pass_to(slow, b"more")
        await trio.sleep(2 * websocket_closing.QUIET_S)
        rig.plane.surplus_closing.close(1, ConnectionKind.TCP)  # Some backends never answer.
        await eventually(lambda: len(rig.plane.tunnels) == 0)


@pytest.mark.parametrize("successor", ["up", "in maintenance", "at another address"])
async def test_a_websocket_of_a_replaced_backend_goes_only_if_that_server_still_serves(
    tmp_path, unhurried, successor
):
    async with scripted(tmp_path) as rig, running_tasks() as nursery:
        client, backend = await tunnel(rig)
        port = rig.origins["s1"].port
        if successor == "at another address":
            rig.add_backend("new")
            await rig.reload((f':{port}"', f':{rig.origins["new"].port}"'))
        else:
            await rig.reload(more=f"health = {{ port = {port} }}")
        if successor == "in maintenance":
            rig.backend().set_admin_state(BackendState.MAINTENANCE)
        nursery.start_soon(keep_ordering, rig)
        await trio.sleep(2)
        if successor == "up":
            assert client.has_news()
            await client.hear(COME_BACK)
        else:
            await chat(client, backend)
