"""Tunnels that are closed because their backend is being emptied."""

from unittest.mock import Mock

import pytest
import trio

from meshlb.model import POSITIONS, SessionKey
from meshlb.tunnel.backend_closing import COMMAND_TTL_S, BackendClosing
from meshlb.tunnel.surplus_closing import EXAMINED_MAX
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_S
from tests.runtime.proxy.messages import CHUNKS, EVENTS_START, get, post
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tunnels.opening import COME_BACK, chat, tunnel


async def test_tunnels_close_in_the_order_of_their_keys(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        late, early = [await tunnel(rig) for _ in range(2)]
        tunnels, pools = rig.plane.tunnels, rig.plane.pools.values()
        for each, first_byte in zip(tunnels, (b"\x80", b"\x7f"), strict=True):
            each.key, backend = SessionKey(first_byte + bytes(15)), each.params.backend
        await chat(*early)
        assert [*tunnels.counts(pools).values()] == [2]
        rig.plane.backend_closing.close(backend, POSITIONS // 2)
        await early[0].hear(COME_BACK)
        for end in early:
            await end.close()
        await eventually(lambda: [*tunnels.counts(pools).values()] == [1])
        await chat(*late)
        rig.plane.backend_closing.close(backend, POSITIONS)
        await late[0].hear(COME_BACK)


async def test_an_order_lapses_if_the_backend_does_not_pause(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        (only,) = rig.plane.tunnels
        only.key = SessionKey(bytes(16))
        for number in range(round(1.2 * COMMAND_TTL_S / 0.02)):
            await backend.pass_to(client, b"x")
            if not number:
                rig.plane.backend_closing.close(only.params.backend, 1)
            await trio.sleep(0.02)
        await trio.sleep(2 * QUIET_S)
        await chat(client, backend)


async def test_a_crowd_of_tunnels_is_closed_over_several_sweeps(nursery, autojump_clock):
    closed = []

    class Stream(Tunnel):
        key, params, has_unacked_bytes = None, Mock(is_websocket=False), False
        closed = False

        def __init__(self) -> None:
            pass

        def cut_client_first(self) -> None:
            self.closed = True
            closed.append(self)

    closing = BackendClosing(
        Mock(), Mock(to_backend=lambda _: [Stream() for _ in range(3 * EXAMINED_MAX)])
    )
    closing.close(Mock(), POSITIONS)
    nursery.start_soon(closing.run)
    seen = set()
    for _ in range(10):
        await trio.lowlevel.checkpoint()
        seen.add(len(closed))
    assert seen & {EXAMINED_MAX, 2 * EXAMINED_MAX}, "no other task had a turn meanwhile"
    assert len(closed) == 3 * EXAMINED_MAX


@pytest.mark.parametrize(
    ("asked", "said", "is_ended"),
    [
        (get(), EVENTS_START + CHUNKS + b"data: 1\n\n\r\n", True),
        (get(), EVENTS_START + b"\r\ndata: 1\n\n", True),
        (get(), EVENTS_START + CHUNKS + b"data: 1", False),
        (get(), b"HTTP/1.1 200 OK\r\n" + CHUNKS + b"data: 1\n\n\r\n", False),
        (post(b"?"), EVENTS_START + CHUNKS + b"data: 1\n\n\r\n", False),
    ],
    ids=["chunked", "until close", "within a chunk", "download", "post"],
)
async def test_an_order_ends_only_event_streams_that_clients_reopen(rig, asked, said, is_ended):
    client, backend = await rig.asked()
    await backend.answer(client)  # The fast path carries the next request.
    await client.ask(backend, asked)
    await backend.say(said)
    await client.until(b"data: 1")
    (drained,) = rig.plane.pools["app"].backends.values()
    rig.plane.backend_closing.close(drained, 0)
    assert drained.node_connections == 1
    rig.plane.backend_closing.close(drained, POSITIONS)
    assert drained.node_connections == (not is_ended)
    if is_ended:
        await client.until(b"\r\n0\r\n\r\n")
        await backend.gone()


@pytest.mark.parametrize("change", ["replaced", "removed"])
async def test_another_pool_drains_only_the_connections_that_their_own_pool_cannot(rig, change):
    await tunnel(rig)
    client, backend = await rig.asked()
    await backend.say(EVENTS_START + CHUNKS + b"data: 1\n\n\r\n")
    await client.until(b"data: 1")
    used = rig.backend()
    other_pool = "\n[pool.other]\n" + rig.backend_config("s1").replace("pool.app", "pool.other")
    new_lines = 'name = "s1"\nhealth = { port = 1 }' if change == "replaced" else 'name = "s2"'
    await rig.reload(('name = "s1"', new_lines), more=other_pool)
    other, tunnels = rig.backend(pool="other"), rig.plane.tunnels

    is_drained = change == "removed"
    assert tunnels.counts(rig.plane.pools.values()) == {"other/s1" if is_drained else "app/s1": 1}
    assert len(tunnels.to_backend(other)) == is_drained
    other.enter()  # The streams of a backend without any connection are not looked for.
    rig.plane.backend_closing.close(other, POSITIONS)
    other.leave()
    assert used.connections == 2 - is_drained
