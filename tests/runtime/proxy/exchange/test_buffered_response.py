"""A slow reader occupies no backend, and no response is cut short in silence."""

import gzip
import resource
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

from meshlb.native import is_compiled
from meshlb.net.stream import READ_BYTES
from meshlb.proxy.buffers.never_buffered import STREAM_TYPES
from tests.runtime.proxy.buffers.bodies import BOTH, LARGE, MEDIUM, MIB, freed, limit
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, ok, ok_chunked, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Wire


@pytest.fixture
def settings() -> dict[str, str]:
    return {"pool": BOTH, "listener": "http2 = true"}


async def slow_download(rig: Rig, request: bytes = b"") -> tuple[Wire, Wire]:
    return await rig.asked(request or get(), receive_bytes=4_096)


@contextmanager
def files_of_at_most(size_bytes: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("write", [ok, ok_chunked])
async def test_a_backend_is_free_before_its_client_reads(rig: Rig, write):
    client, backend = await slow_download(rig, get() + get(b"/next"))
    await backend.say(write(LARGE))
    await eventually(lambda: rig.backend().connections == 0)
    assert rig.plane.stats.counters.buffers.disk_bytes > 0
    is_whole = (await client.message()).body == LARGE
    assert is_whole
    await backend.message()
    await backend.answer(client)
    await freed(rig)


@pytest.mark.parametrize("option", ["body_memory", "memory"])
async def test_a_fast_backend_exceeds_a_limit_of_memory_by_at_most_one_read(rig: Rig, option):
    await limit(rig, f'{option} = "64KiB"')
    counters, held = rig.plane.stats.counters.buffers, [0]
    client, backend = await slow_download(rig)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backend.say, ok(LARGE))
        while counters.written_bytes < MIB:
            held.append(counters.memory_bytes)
            await trio.lowlevel.checkpoint()
        is_whole = (await client.message()).body == LARGE
    assert is_whole
    assert 0 < max(held) <= 65_536 + READ_BYTES


async def test_a_response_that_the_c_code_has_begun_is_buffered_too(rig: Rig):
    client, backend = await slow_download(rig)
    await backend.answer(client)
    await client.ask(backend, post(b"small"))
    await backend.answer(client)
    assert (
        not is_compiled() or rig.plane.stream_listeners[0].context.recorder.started_in_python <= 1
    )
    await client.ask(backend, get())
    await backend.say(ok(LARGE))
    await eventually(lambda: rig.backend().connections == 0)
    is_whole = (await client.message()).body == LARGE
    assert is_whole


async def test_a_stream_of_http2_gets_its_buffered_body_and_then_the_trailers(rig: Rig):
    client = await Http2Client.at(rig)
    stream = await client.ask()
    backend = await rig.accept_request()
    await backend.say(ok_chunked(MEDIUM, trailers=(b"Sum: 1",)))
    await eventually(lambda: rig.backend().connections == 0)
    answer = await client.answer(stream)
    assert (answer.body == MEDIUM, answer.trailers) == (True, [("sum", "1")])
    await freed(rig)


async def test_a_compressed_response_is_buffered_with_its_end(tmp_path):
    async with scripted(tmp_path, pool=BOTH, listener="compress = true\nhttp2 = true") as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("GET", "/", ("accept-encoding", "gzip"))
        await (await rig.accept_request()).say(ok(MEDIUM, b"Content-Type: text/plain"))
        await eventually(lambda: rig.backend().connections == 0)
        assert gzip.decompress((await client.answer(stream)).body) == MEDIUM


@pytest.mark.parametrize(
    "field", [*(b"Content-Type: " + kind for kind in STREAM_TYPES), b"X-Accel-Buffering: no"]
)
async def test_a_stream_keeps_the_pace_of_its_client(rig: Rig, field):
    client = await Http2Client.at(rig)
    first = await client.ask()  # The C code then carries the second one.
    backend = await rig.accept_request()
    await backend.say(ok())
    await client.answer(first)
    stream = await client.ask()
    await backend.message()
    await backend.say(ok(MEDIUM, field)[:-MIB])
    await client.until(lambda: client.answers[stream].fields)
    rig.nursery.start_soon(backend.say, MEDIUM)
    await trio.sleep(0.05)
    assert (await client.answer(stream)).body == MEDIUM
    assert rig.plane.stats.counters.buffers.written_bytes == 0


@pytest.mark.parametrize("why", ["body_limit", "node_limit", "disk_error"])
async def test_a_response_without_room_streams_and_arrives_whole(rig: Rig, why):
    options = {"body_limit": 'body_disk = "1MiB"', "node_limit": 'disk = "1MiB"'}
    await limit(rig, options.get(why, ""))
    client, backend = await slow_download(rig)
    with files_of_at_most(MIB + 1):
        rig.nursery.start_soon(backend.say, ok(LARGE))
        await eventually(lambda: rig.plane.stats.counters.buffers.streamed == {why: 1})
    assert rig.plane.stats.counters.buffers.memory_bytes < 2 * MIB
    is_whole = (await client.message()).body == LARGE
    assert is_whole
    await freed(rig)


async def test_a_response_that_breaks_off_is_delivered_as_far_as_it_came(rig: Rig):
    client, backend = await slow_download(rig)
    await backend.say(ok(LARGE)[:-1])
    await backend.close()
    await eventually(lambda: rig.backend().connections == 0)
    await client.head()
    assert len(await client.rest()) == len(LARGE) - 1
    await freed(rig)


async def test_a_client_that_never_takes_its_response_is_reset(tmp_path, unhurried):
    async with scripted(tmp_path, pool=BOTH, listener="http2 = true") as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask()
        client.takes = False
        await (await rig.accept_request()).say(ok(MEDIUM[:200_000]))
        await trio.sleep(61)
        await freed(rig)
        assert (await client.answer(stream)).reset is not None
