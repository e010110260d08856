"""Clients of an address that moves to another node go, and those of other addresses stay."""

from functools import partial

import trio

from meshlb.proxy.data_plane.address_draining import (
    close_after_response,
    drain_addresses,
    keep_connections,
    wait_for_long_requests,
)
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.tunnels.opening import CLOSE_REPLY, GOING_AWAY, tunnel

HERE = ["127.0.0.1"]
PATIENCE_S = 60.0


async def test_each_response_is_the_last_one_and_an_idle_client_may_still_ask(rig: Rig):
    client, backend = await rig.answered()
    close_after_response(rig.plane)
    await client.silent()
    await client.ask(backend, get(b"/2"))
    await backend.say(ok(b"two"))
    response = await client.message()
    assert (response.body, response["connection"]) == (b"two", b"close")
    newcomer = await rig.exchange(get(b"/3"))
    await backend.message()
    await backend.answer(newcomer, b"three")


async def test_an_idle_client_is_closed_and_a_request_in_progress_is_finished(rig: Rig):
    idle = await rig.client()
    client, backend = await rig.asked()
    close_after_response(rig.plane)
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(drain_addresses, rig.plane, HERE, timeout_s=PATIENCE_S))
            await idle.gone()
            await backend.answer(client, b"late")
            await client.close()
    keep_connections(rig.plane)
    again = await rig.exchange(get(b"/again"))
    await backend.message()
    await backend.answer(again)
    await again.silent()


async def test_an_address_waits_for_what_takes_long_and_not_for_what_comes_meanwhile(rig: Rig):
    await rig.client()
    client, backend = await rig.asked()

    async def has_long(so_long_s):
        looks.append(so_long_s)
        return rig.plane.clients.has_requests_for(so_long_s, HERE)

    looks = []
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            wait = partial(wait_for_long_requests, has_long, timeout_s=PATIENCE_S)
            nursery.start_soon(wait)
            await eventually(lambda: len(looks) >= 3)
            assert not rig.plane.clients.has_requests_for(0.0, ["127.0.0.2"])
            await backend.answer(client, b"late")
    await client.ask(backend, get(b"/2"))
    assert rig.plane.clients.has_requests_for(0.0, HERE)
    assert not rig.plane.clients.has_requests_for(PATIENCE_S, HERE)


async def test_a_client_that_takes_its_response_slowly_is_waited_for(rig: Rig):
    client, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(ok(bytes(100_000)))
    await eventually(lambda: not rig.downstreams[0].backlog)
    assert rig.plane.clients.has_requests_for(0.0, HERE), "the kernel has the rest"
    await client.message()
    await eventually(lambda: not rig.plane.clients.has_requests_for(0.0, HERE))


async def test_clients_of_other_addresses_stay(rig: Rig):
    idle = await rig.client()
    await drain_addresses(rig.plane, ["127.0.0.2"], timeout_s=PATIENCE_S)
    await idle.silent()


async def test_websockets_are_told(rig: Rig):
    client, backend = await tunnel(rig)
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(drain_addresses, rig.plane, HERE, timeout_s=PATIENCE_S))
            await client.hear(GOING_AWAY)
            await client.pass_to(backend, CLOSE_REPLY)
            await backend.close()
            await client.gone()
            await client.close()
