"""Backend connections that a PROXY header ties to one client, on the fast path."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshlb.native import is_compiled
from meshlb.proxy.http1.connection import ConnectionPhase
from meshlb.upstream.connections.reuse import PROXY_HEADER_UPSTREAMS_MAX
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.listeners.proxy_headers import announced
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

V1 = 'proxy_protocol = "v1"\nconnect_timeout = "1m"'


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    """A data plane whose backend has answered once, as the fast path requires."""
    async with scripted(tmp_path, pool=V1, listener="http2 = true") as made:
        client = await made.exchange(get())
        backend = await connection_of(made, client)
        await backend.message()
        await backend.answer(client)
        await client.close()
        await made.settled()
        yield made


async def connection_of(rig: Rig, client: Wire | Http2Client) -> Wire:
    """Return the next connection to the backend, whose header has to name `client`."""
    backend, ends = await announced(rig)
    assert ends.source.port == client.stream.socket.getsockname()[1]
    return backend


def resumed(rig: Rig) -> int:
    return rig.plane.stream_listeners[0].context.recorder.taken_over_from_c


async def test_each_client_keeps_its_own_connection_in_c(rig: Rig):
    before, pairs = resumed(rig), []
    for _ in range(2):
        client = await rig.exchange(get())
        pairs.append((client, await connection_of(rig, client)))
    for request in (get(), post(b"body"), None):
        for _, backend in pairs:
            await backend.message()
        assert {each.phase for each in rig.downstreams} == {ConnectionPhase.FAST}
        for client, backend in pairs:
            await backend.answer(client)
        for client, _ in pairs if request else ():
            await client.say(request)
    assert resumed(rig) == before
    await rig.settled(clients=2, descriptors=4)
    await pairs[0][0].close()
    await pairs[0][1].ended()


async def test_c_and_python_use_the_same_connection(rig: Rig):
    client = await rig.exchange(get())
    backend = await connection_of(rig, client)
    for request in (get(b"/", b"Proxy: unusual"), get(), get()):
        await backend.message()
        await backend.answer(client)
        await client.say(request)
    await backend.message()
    assert rig.downstreams[0].phase is ConnectionPhase.FAST


async def test_the_header_comes_first_on_a_connection_that_takes_a_moment(rig: Rig):
    with rig.swallowing():
        client = await rig.exchange(post(b"body"))
        await rig.settled(clients=1, exchanges=1, descriptors=2)
    rig.origins["s1"].open()
    backend = await connection_of(rig, client)
    assert (await backend.message()).body == b"body"
    assert rig.downstreams[0].phase is ConnectionPhase.FAST


async def test_a_kept_connection_that_the_backend_has_closed_is_replaced_in_c(rig: Rig):
    client = await rig.client()
    for _ in range(2):
        await client.say(get())
        backend = await connection_of(rig, client)
        await backend.message()
        assert rig.downstreams[0].phase is ConnectionPhase.FAST
        await backend.answer(client)
        await backend.close()
        await rig.settled(clients=1, descriptors=1)


async def test_the_streams_of_a_client_share_its_connections_until_it_leaves(rig: Rig):
    client, backends = await Http2Client.at(rig), []
    await client.until(lambda: client.h2.remote_settings.max_concurrent_streams < 1_000)
    for _ in range(2):
        streams = [await client.ask() for _ in range(2)]
        backends = backends or [await connection_of(rig, client) for _ in streams]
        for backend in backends:
            await backend.message()
        assert rig.downstreams[0].session.lent_streams == 2
        for backend in backends:
            await backend.say(ok(b"ok"))
        assert [(await client.answer(stream)).body for stream in streams] == [b"ok"] * 2
    await client.stream.aclose()
    for backend in backends:
        await backend.ended()


async def test_a_client_keeps_no_more_connections_than_the_limit(rig: Rig):
    client = await rig.exchange(get(b"/", b"Proxy: unusual"))
    backend = await connection_of(rig, client)
    await backend.message()
    (connection,) = rig.downstreams
    connection.proxy_header_upstreams += [connection.exchange.upstream] * PROXY_HEADER_UPSTREAMS_MAX
    await backend.answer(client)
    await backend.ended()
    await eventually(lambda: len(connection.proxy_header_upstreams) == PROXY_HEADER_UPSTREAMS_MAX)
