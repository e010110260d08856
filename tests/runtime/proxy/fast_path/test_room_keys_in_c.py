"""C and Python find the same room in a request, and known rooms stay in C."""

import pytest

from meshlb.native import is_compiled
from tests.runtime.proxy.fast_path.traffic import (
    BY_PYTHON,
    WEBSOCKET,
    by_python,
    exchange,
    questions_asked,
    route,
    switching,
    talk,
    warmed_up,
)
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

SEGMENT = 'by = "url-path", regex = "^/d/([^/]+)"'
FORMS = {
    'by = "url-path"': "/d/{room}?token={n} shop -",
    SEGMENT: "/d/{room}/{n} shop -",
    'by = "query", name = "room"': "/d/{n}?room={room}&token={n} shop -",
    'by = "query", name = "room", regex = "^[^.]+"': "/d?room={room}.{n} shop -",
    'by = "header", name = "X-Room"': "/d/{n} shop {room}",
    'by = "header", name = "Host", regex = "^[^.]+"': "/d {room}.n{n}.test -",
}
"""For each rule: the target, Host and X-Room of a request."""


def shared(*rules: str) -> str:
    tables = (f"{{ {rule}, shared = true, ignore_case = true }}" for rule in rules)
    return f"sticky = [{', '.join(tables)}]"


@pytest.mark.parametrize("rule", FORMS)
async def test_a_known_room_stays_in_c_and_lends_its_decision_to_no_other(tmp_path, rule):
    def asks(room: str, n: int, *more: bytes) -> bytes:
        target, host, field = FORMS[rule].format(room=room, n=n).encode().split()
        return head(b"GET %b HTTP/1.1" % target, b"Host: " + host, b"X-Room: " + field, *more)

    routes = route('path = "/d", strip_prefix = "/d"')
    async with scripted(tmp_path, "s1", "s2", pool=shared(rule), **routes) as rig:
        client, backend = await warmed_up(rig, asks("a", 0), ok())
        await exchange(client, backend, asks("a", 1))
        with questions_asked() as names:
            await exchange(client, backend, asks("a", 2))
        await exchange(client, backend, asks("A" if "Host" in rule else "%41", 3))
        await client.say(asks("b", 2))
        await (await rig.accept_request("s2")).answer(client)
        assert (names, by_python(rig)) == ([], {})
        await exchange(client, backend, asks("A", 4, BY_PYTHON))
        assert by_python(rig) == {"request": 1}

        client = await rig.exchange(asks("a", 5, *WEBSOCKET))
        backend = await rig.accept_request("s1")
        await backend.say(switching())
        await client.head()
        await talk(client, backend)
        assert (len(rig.table.claims), by_python(rig)) == (2, {})


@pytest.mark.parametrize("rule", ['by = "url-path"', SEGMENT, 'by = "header", name = "Host"'])
async def test_clients_of_both_versions_of_http_meet(tmp_path, rule):
    async with scripted(tmp_path, listener="http2 = true", pool=shared(rule)) as rig:
        rig.record()
        assert (await (await Http2Client.at(rig)).get("/d/%41?token=1")).status == 200
        assert len(rig.table.claims) == 1
        client = await rig.exchange(head(b"GET http://shop/d/a HTTP/1.1", b"Host: other"))
        assert ((await client.message()).status, len(rig.table.claims)) == (200, 1)


async def test_a_limit_for_sessions_gives_a_client_no_allowance_for_each_room(tmp_path):
    limited = route('limit = { requests = 1, per = "1h", by = "session" }')
    async with scripted(tmp_path, pool=shared(SEGMENT), **limited) as rig:
        rig.record()
        for status in (200, 429):
            assert (await (await rig.exchange(get(b"/d/a"))).message()).status == status


async def test_a_request_that_the_expression_does_not_match_stays_in_c_without_a_pin(tmp_path):
    async with scripted(tmp_path, pool=shared(SEGMENT)) as rig:
        await exchange(*await warmed_up(rig, get(b"/a"), ok()), get(b"/b"))
        assert (rig.table.claims, by_python(rig)) == ([], {})


@pytest.mark.parametrize("fields", [[], [BY_PYTHON]], ids=["compiled", "plain"])
async def test_line_breaks_in_a_key_do_not_lead_to_the_decision_on_another(tmp_path, fields):
    rules = shared(SEGMENT, 'by = "query", name = "q", regex = ".+"')
    async with scripted(tmp_path, pool=rules) as rig:
        first = get(b"/d/a?q=b%0D%0Ac", *fields)
        ends = await warmed_up(rig, first, ok())
        await exchange(*ends, first)
        await exchange(*ends, get(b"/d/a%0D%0Ab?q=c", *fields))
        assert len(rig.table.claims) == 2
