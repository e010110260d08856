"""C opens the WebSockets of known sessions, and leaves to Python what only Python may decide."""

import pytest
from structlog.testing import capture_logs

from meshlb.native import is_compiled
from meshlb.proxy.http1.websocket_in_c import OpenedWebSocket
from meshlb.proxy.listeners.http_opening import HttpOpening
from meshlb.tunnel.native_tunnels import TunnelPlan
from meshlb.upstream.backend import Backend
from tests.runtime.proxy.fast_path.traffic import (
    BY_KEY,
    BY_PYTHON,
    KEY,
    asked,
    by_python,
    route,
    sticky,
    switching,
    talk,
    warmed_up,
)
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_COOKIE

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


@pytest.mark.parametrize(
    "settings",
    [
        {},
        BY_KEY,
        BY_KEY | route('headers = { set_request.A = "{client}", set_response.B = "b" }'),
        BY_KEY | route('path = "/a", strip_prefix = "/a"'),
    ],
)
async def test_a_websocket_opens_in_c_with_the_bytes_that_python_sends(tmp_path, settings):
    async with scripted(tmp_path, **settings) as rig:
        await warmed_up(rig, get(b"/a", KEY), ok())
        heard = []
        for unusual, reasons in (([BY_PYTHON], {"request": 1}), ([], {})):
            client, backend, request = await asked(rig, KEY, *unusual, target=b"/a/b")
            await backend.say(switching(b"Content-Length: 0", b"Server: a") + b"early")
            heard.append((request.raw, await client.until(b"early")))
            await talk(client, backend)
            assert by_python(rig) == reasons
        assert heard[0] == heard[1]
        assert (
            rig.tally.answered[1] == rig.plane.stream_listeners[0].context.clients.tunnels_open == 2
        )


async def test_the_websocket_of_socket_io_opens_in_c(tmp_path):
    async with scripted(tmp_path, sticky=BY_COOKIE) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await backend.say(switching())
        cookie = b"Cookie: " + (await client.head()).cookie
        assert len(rig.table.pins) == 1, "expected a pin at once, as no other request may follow"
        assert by_python(rig) == {}
        client, backend, _ = await asked(rig, cookie, target=b"/io/?EIO=4&transport=websocket")
        await backend.say(switching())
        assert (await client.head()).status == 101
        assert by_python(rig) == {}


async def test_a_websocket_is_logged_with_its_101(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await backend.accept_upgrade(client, switching())
        assert by_python(rig) == {}
        await eventually(lambda: len(log_lines(tmp_path)) == 2)
        line = log_lines(tmp_path)[1]
        assert (line["status"], line["backend"]) == (101, "s1")


async def test_a_refused_websocket_ends_its_connection(tmp_path):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await backend.say(ok(b"no"))
        assert (await client.message())["connection"] == b"close"
        await client.ended()


async def test_a_switch_to_another_protocol_is_a_bad_gateway(tmp_path):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await backend.say(switching().replace(b"Websocket", b"h2c"))
        assert (await client.message()).status == 502


async def test_a_session_that_a_101_begins_is_pinned(tmp_path):
    async with scripted(tmp_path, **sticky("app-cookie", "S")) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await backend.say(switching(b"Set-Cookie: S=1"))
        await client.head()
        assert len(rig.table.pins) == 1
        assert by_python(rig) == {"response": 1}


async def test_frames_that_a_client_sends_before_the_101_wait_for_it(tmp_path):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        await client.say(b"early")
        await backend.silent()
        await backend.say(switching())
        await backend.hear(b"early")


async def test_a_client_that_leaves_before_the_101_frees_its_backend(tmp_path):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig)
        client.reset()
        backend.say_now(switching())
        await backend.gone()
        await eventually(lambda: rig.backend().connections == 0)


@pytest.mark.parametrize("early", [b"", b"frame"])
@pytest.mark.parametrize("opener", ["struct", "object", "python"])
async def test_frames_that_come_with_the_101_count_as_an_answer(tmp_path, opener, early):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        client, backend, _ = await asked(rig, *[BY_PYTHON] * (opener == "python"))
        assert opener != "object" or rig.downstreams
        await backend.say(switching() + early)
        await client.head()
        await backend.close()
        assert await client.rest() == early
        await client.close()
        await eventually(lambda: not rig.plane.tunnels)
        assert any("closed_unanswered" in each for each in rig.tally.outcomes) == (not early)


@pytest.mark.plants_bug
async def test_a_bug_in_the_start_of_its_tunnel_keeps_no_place_at_the_backend(
    tmp_path, monkeypatch
):
    async with scripted(tmp_path) as rig:
        await warmed_up(rig, get(), ok())
        # Without a plan, as right after a reload, C leaves the tunnel to Python.
        monkeypatch.setattr(HttpOpening, "websocket_plan", lambda *_: None)
        monkeypatch.setattr(OpenedWebSocket, "describe", None)
        client, backend, _ = await asked(rig)
        with capture_logs() as logs:
            await backend.say(switching())
            await client.head()
        assert logs
        assert rig.plane.pools["app"].backends["s1"].connections == 0


@pytest.mark.plants_bug
async def test_a_bug_while_c_takes_over_a_tunnel_closes_both_sockets(tmp_path, monkeypatch):
    async with scripted(tmp_path) as rig:
        client, backend, _ = await asked(rig, BY_PYTHON)
        rig.backend().failures = 1  # This makes the C code call `reached`.
        with capture_logs(), monkeypatch.context() as patch:
            patch.setattr(Backend, "record_health_signal", lambda *_: None)
            patch.setattr(TunnelPlan, "reached", lambda *_: 1 / 0)
            await backend.say(switching())
            await backend.broken()
        await client.broken()
        await rig.settled()
