"""A pool's `stream_timeout` decides how long its backends may pause."""

import pytest
import trio

from tests.runtime.proxy.fast_path.traffic import BY_PYTHON, asked, switching, talk
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import ok, post
from tests.runtime.proxy.rig import scripted

PATIENT = {
    "listener": 'http2 = true\ntimeouts = { idle = "500ms", tunnel_idle = "1s" }',
    "pool": 'stream_timeout = "1h"',
}
PAUSE_S = 1.5
BEGUN = ok(b"early late").removesuffix(b" late")

in_c_and_python = pytest.mark.parametrize("unusual", [[], [BY_PYTHON]], ids=["C", "Python"])


@in_c_and_python
async def test_a_response_may_pause_for_longer_than_a_client(tmp_path, unhurried, unusual):
    async with known(tmp_path, **PATIENT) as session:
        await session.client.say(session.asks(b"/", *unusual))
        await session.backend.message()
        await session.backend.say(BEGUN)
        await trio.sleep(PAUSE_S)
        await session.backend.say(b" late")
        await session.client.until(b"early late")


async def test_a_response_by_http2_may_pause_too(tmp_path, unhurried):
    async with scripted(tmp_path, **PATIENT) as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("GET", "/")
        backend = await rig.accept_request()
        await backend.say(BEGUN)
        await trio.sleep(PAUSE_S)
        await backend.say(b" late")
        assert (await client.answer(stream)).body == b"early late"


@in_c_and_python
async def test_a_shorter_timeout_cuts_a_silent_response(tmp_path, unhurried, unusual):
    hasty = {"listener": 'timeouts.idle = "1d"', "pool": 'stream_timeout = "200ms"'}
    async with known(tmp_path, **hasty) as session:
        await session.client.say(session.asks(b"/", *unusual))
        await session.backend.message()
        await session.backend.say(BEGUN)
        await session.backend.gone()


async def test_a_websocket_may_be_silent_for_as_long(tmp_path, unhurried):
    async with scripted(tmp_path, **PATIENT) as rig:
        pairs = []
        for unusual in ([BY_PYTHON], [], []):
            client, backend, _ = await asked(rig, *unusual)
            await backend.accept_upgrade(client, switching())
            pairs.append((client, backend))
        await trio.sleep(2 * PAUSE_S)
        for client, backend in pairs:
            await talk(client, backend)


async def test_a_client_that_stops_its_upload_gets_no_more_time(tmp_path, unhurried):
    async with scripted(tmp_path, **PATIENT) as rig:
        client = await rig.exchange(post(b"body")[:-1])
        await (await rig.accept()).head()
        assert (await client.message()).status == 408
