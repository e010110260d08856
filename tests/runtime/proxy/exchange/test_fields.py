"""Header fields by status and by absence, and what a backend is told of other places."""

from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted

FIELDS = """
[listener.headers]
add_request = { "Via" = "1.1 lb" }
default_request = { "X-Tier" = "free" }
default_response = { "X-Frame-Options" = "DENY" }
set_on_status = { "4xx 5xx" = { "Cache-Control" = "no-store" } }
add_on_status = { "2xx" = { "Vary" = "{host}" } }
[[listener.routes]]
path = "/closed"
refuse = 403
"""
STICKY = '[[pool.app.sticky]]\nby = "cookie"\ndomain = "shop.example"'


async def test_fields_depend_on_what_has_come_also_in_a_known_session(tmp_path):
    async with scripted(tmp_path, listener=FIELDS, sticky=STICKY) as rig:
        client, backend, cookie = await rig.client(), None, ()
        for number in range(4):
            says = (b"X-Tier: gold", b"Via: 1.0 a") if number % 2 else ()
            await client.say(get(b"/", *says, *cookie))
            backend = backend or await rig.accept()
            request = await backend.message()
            assert request["x-tier"] == (b"gold" if says else b"free")
            assert request.all("via")[-1] == b"1.1 lb"
            assert len(request.all("via")) == (2 if says else 1)
            line = b"HTTP/1.1 404 Not Found" if says else b"HTTP/1.1 200 OK"
            framed = (b"X-Frame-Options: SAMEORIGIN",) if says else ()
            await backend.say(head(line, b"Content-Length: 0", *framed))
            answer = await client.message()
            assert answer.all("x-frame-options") == [b"SAMEORIGIN" if says else b"DENY"]
            assert answer.all("vary") == ([] if says else [b"shop"])
            assert ("cache-control" in answer) == bool(says)
            if not cookie:
                assert b"; Domain=shop.example" in answer["set-cookie"]
                cookie = (b"Cookie: " + answer["set-cookie"].partition(b";")[0],)


async def test_answers_of_the_node_have_the_fields_of_their_status(tmp_path):
    async with scripted(tmp_path, listener=FIELDS) as rig:
        answer = await rig.response_to(get(b"/closed"))
        assert answer["x-frame-options"] == b"DENY"
        assert answer["cache-control"] == b"no-store"
        assert "vary" not in answer


async def test_a_file_is_moved_below_a_prefix_that_its_server_does_not_know(tmp_path):
    strips = '[[listener.routes]]\npath = "/dav"\npool = "app"\nstrip_prefix = "/dav"'
    async with scripted(tmp_path, listener=strips) as rig:
        lines = (b"Host: shop", b"Destination: http://shop/dav/b")
        client, backend = await rig.client(), None
        for method in (b"MOVE", b"COPY"):
            await client.say(head(method + b" /dav/a HTTP/1.1", *lines))
            backend = backend or await rig.accept()
            request = await backend.message()
            assert request.line == method + b" /a HTTP/1.1"
            assert request["destination"] == b"http://shop/b"
            await backend.say(ok(b"", b"Location: /b"))
            assert (await client.message())["location"] == b"/dav/b"


async def test_a_backend_that_names_itself_leads_to_the_site_and_all_other_places_stay(tmp_path):
    route = (
        '[[listener.routes]]\npath = "/api"\npool = "app"\nstrip_prefix = "/api"\n'
        'map_locations = "own"\nheaders = { set_request = { Host = "inner" } }'
    )
    async with scripted(tmp_path, listener=route) as rig:
        client, backend = await rig.client(), None
        for said, goes_on in ((b"/new", b"/new"), (b"http://inner/new", b"/api/new")):
            await client.say(get(b"/api/a"))
            backend = backend or await rig.accept()
            assert (await backend.message())["host"] == b"inner"
            await backend.say(ok(b"", b"Location: " + said))
            assert (await client.message())["location"] == goes_on
