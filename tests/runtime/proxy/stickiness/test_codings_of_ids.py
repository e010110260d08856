"""Only a request whose response is searched for an id loses the codings that hide that id."""

import cProfile

import pytest

from meshlb.native import is_compiled
from meshlb.proxy.fast_path.callbacks import request_head
from tests.runtime.proxy.fast_path.traffic import BY_PYTHON, WEBSOCKET, asked, by_python, exchange
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import sealed, with_cookie

COOKIE = 'sticky = [{ by = "cookie" }]'
LEARNS = 'sticky = [{ by = "url-path", regex = "^/jobs/([^/]+)", learn = "id" }]'
BY_HEADER = 'sticky = [{ by = "header", name = "X-User" }]'
ALL, SEARCHABLE = b"gzip, deflate, br, zstd", b"gzip, deflate"
ACCEPTS_ALL = b"Accept-Encoding: " + ALL

in_c_and_python = pytest.mark.parametrize("field", [b"X-Any: 1", BY_PYTHON])


@in_c_and_python
@pytest.mark.parametrize(
    ("rules", "line", "expected"),
    [
        (COOKIE, b"GET /socket.io/?EIO=4&transport=polling", SEARCHABLE),
        (COOKIE, b"POST /hub/negotiate?negotiateVersion=1", SEARCHABLE),
        (COOKIE, b"GET /signalr/negotiate", SEARCHABLE),
        (LEARNS, b"POST /jobs", SEARCHABLE),
        (COOKIE, b"GET /socket.io/?EIO=4&transport=polling&sid=a", ALL),
        (COOKIE, b"GET /negotiated-prices", ALL),
        (COOKIE, b"POST /jobs", ALL),
        (LEARNS, b"GET /jobs", ALL),
        (LEARNS, b"GET /socket.io/?EIO=4", ALL),
        (BY_HEADER, b"POST /hub/negotiate", ALL),
    ],
)
async def test_a_request_keeps_its_codings_unless_it_asks_for_an_id(
    tmp_path, rules, line, expected, field
):
    request = head(line + b" HTTP/1.1", b"Host: shop", b"Content-Length: 0", ACCEPTS_ALL, field)
    async with scripted(tmp_path, pool=rules) as rig:
        client, backend = await rig.answered()
        for _ in range(2):  # The second one finds its head in the caches.
            forwarded, _ = await exchange(client, backend, request)
            assert forwarded["accept-encoding"] == expected


@in_c_and_python
@pytest.mark.parametrize(
    ("rules", "method", "has_cookie", "expected"),
    [
        (COOKIE, b"GET", False, SEARCHABLE),
        (COOKIE, b"GET", True, ALL),
        (COOKIE, b"POST", False, ALL),
        (LEARNS, b"GET", False, ALL),
    ],
)
async def test_an_event_stream_that_may_issue_an_id_loses_them_too(
    tmp_path, rules, method, has_cookie, expected, field
):
    fields = [b"Host: shop", b"Content-Length: 0", b"Accept: text/event-stream", ACCEPTS_ALL, field]
    if has_cookie:
        fields.append(with_cookie(sealed()))
    async with scripted(tmp_path, pool=rules) as rig:
        client, backend = await rig.answered()
        for _ in range(2):
            forwarded, _ = await exchange(
                client, backend, head(method + b" /sse HTTP/1.1", *fields)
            )
            assert forwarded["accept-encoding"] == expected


@in_c_and_python
@pytest.mark.parametrize("is_split", [False, True])
async def test_a_post_keeps_its_codings_once_its_id_has_a_pin(tmp_path, is_split, field):
    request = post(b"", ACCEPTS_ALL, field, path=b"/jobs/a")
    async with scripted(tmp_path, pool=LEARNS) as rig:
        if is_split:
            other = f'[pool.b]\n{LEARNS}\nbackend = [{{ name = "b", address = "127.0.0.1:1" }}]'
            split = "routes = [{ split = { b = 0, app = 1 } }]\n"
            await rig.reload(('pool = "app"\n', split), more=f"\n{other}")
        client, backend = await rig.answered()
        before, _ = await exchange(client, backend, request, ok(b'{"id": "a"}'))
        after, _ = await exchange(client, backend, request)
        assert (before["accept-encoding"], after["accept-encoding"]) == (SEARCHABLE, ALL)


@in_c_and_python
async def test_a_reload_that_adds_learn_applies_to_a_repeated_request(tmp_path, field):
    request = post(b"", ACCEPTS_ALL, field)
    async with scripted(tmp_path, pool=BY_HEADER) as rig:
        client, backend = await rig.answered(request)
        await rig.reload((BY_HEADER, LEARNS))
        forwarded, _ = await exchange(client, backend, request)
        assert forwarded["accept-encoding"] == SEARCHABLE


async def test_a_request_by_http2_loses_them_too(tmp_path):
    async with scripted(tmp_path, pool=LEARNS, listener="http2 = true") as rig:
        client = await Http2Client.at(rig)
        await client.ask("POST", "/jobs", ("accept-encoding", ALL.decode()))
        assert (await (await rig.accept()).head())["accept-encoding"] == SEARCHABLE


@in_c_and_python
async def test_a_websocket_handshake_keeps_its_codings(tmp_path, field):
    async with scripted(tmp_path, pool=COOKIE) as rig:
        *_, forwarded = await asked(rig, ACCEPTS_ALL, field, target=b"/?EIO=4&transport=websocket")
        assert forwarded["accept-encoding"] == ALL


@pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")
async def test_a_handshake_that_loses_codings_stays_in_c(tmp_path):
    async with scripted(tmp_path, pool=COOKIE) as rig:
        client, backend = await rig.answered()
        by_python(rig)
        await exchange(client, backend, get(b"/?EIO=4", ACCEPTS_ALL), ok(b'0{"sid":"a"}'))
        assert (by_python(rig), len(rig.table.pins)) == ({}, 1)


@pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")
@pytest.mark.parametrize("is_websocket", [False, True])
async def test_python_writes_the_head_of_a_handshake_unless_it_opens_a_websocket(
    tmp_path, is_websocket
):
    fields = WEBSOCKET if is_websocket else ()
    async with scripted(tmp_path, pool=COOKIE) as rig:
        with cProfile.Profile() as profile:
            client, backend = await rig.asked(get(b"/?EIO=4", ACCEPTS_ALL, *fields))
        called = [entry.code for entry in profile.getstats()]
        assert (request_head.__code__ in called) is not is_websocket
        # An id is found even if the backend declines the upgrade.
        await backend.say(ok(b'0{"sid":"a"}'))
        await client.message()
        assert any(pin.by == "query" for pin in rig.table.pins.values())
