"""A drain can leave a backend's streams open, and later cut all its requests visibly."""

import pytest

from meshlb.model import POSITIONS, StreamAction
from tests.runtime.proxy.fast_path.traffic import BY_PYTHON
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import EVENT_STREAM, chunk, get, head, post
from tests.runtime.proxy.rig import Rig, scripted

SCRIPT_STREAM = head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked")
EVENT = chunk(b"data: 1\n\n")

in_c_and_python = pytest.mark.parametrize("field", [b"X-Any: 1", BY_PYTHON])


def drain(rig: Rig, streams: StreamAction) -> None:
    rig.plane.backend_closing.close(rig.backend(), POSITIONS, streams=streams)


@in_c_and_python
async def test_a_kept_event_stream_reaches_its_end(tmp_path, field):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.asked(get(b"/", field))
        await backend.say(EVENT_STREAM + EVENT)
        await client.until(EVENT)
        drain(rig, StreamAction.KEEP)
        await backend.pass_to(client, chunk(b"data: result\n\n") + chunk(b""))


async def test_a_drain_that_keeps_streams_still_closes_tunnels(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client = await rig.exchange(b"?")
        await (await rig.accept()).hear(b"?")
        drain(rig, StreamAction.KEEP)
        assert await client.broken() == b""


@in_c_and_python
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_cut_stream_does_not_look_complete(tmp_path, method, field):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, get(b"/", field) if method == "GET" else post(b"", field))
        await backend.say((EVENT_STREAM if method == "GET" else SCRIPT_STREAM) + EVENT)
        await client.until(EVENT)
        drain(rig, StreamAction.CUT)
        assert await client.broken() == b""
        await backend.gone()


@in_c_and_python
async def test_unanswered_posts_get_520_and_do_not_count_against_the_backend(tmp_path, field):
    async with scripted(tmp_path) as rig:
        polls = [await rig.asked(post(b"", b"Origin: http://shop", field)) for _ in range(20)]
        drain(rig, StreamAction.CUT)
        assert {(await client.message()).status for client, _ in polls} == {520}
        assert (rig.backend().healthy, rig.backend().connections) == (True, 0)


async def test_a_cut_spares_the_http2_streams_of_other_backends(tmp_path):
    async with scripted(tmp_path, "s1", "s2", listener="http2 = true") as rig:
        client = await Http2Client.at(rig)
        streams, backends = [], []
        for name in ("s1", "s2"):
            streams.append(await client.ask())
            backends.append(await rig.accept_request(name))
            await backends[-1].say(SCRIPT_STREAM + EVENT)
        drain(rig, StreamAction.CUT)
        await backends[1].say(chunk(b""))
        cut, spared = [await client.answer(stream) for stream in streams]
        assert (cut.reset is not None, cut.ended, spared.ended) == (True, False, True)
