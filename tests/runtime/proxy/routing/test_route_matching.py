"""Several pools behind one listener: by host and path, with what each route changes on the way."""

from collections.abc import AsyncIterator

import pytest

from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import head, ok, post, post_chunked
from tests.runtime.proxy.rig import LOGGED, Rig, log_lines, scripted
from tests.runtime.proxy.routing.rigs import asks, routed, routed_to
from tests.runtime.proxy.tunnels.opening import ACCEPTING, RFC_WEBSOCKET


@pytest.fixture
async def rig(tmp_path) -> AsyncIterator[Rig]:
    async with routed(tmp_path) as running:
        yield running


async def test_hosts_and_paths_lead_to_their_pools(rig: Rig):
    await routed_to(rig, "s1", b"/apiary")
    await routed_to(rig, "a1", b"/x", host=b"API.example:80")
    request, _ = await routed_to(rig, "a1", b"/api/users?a=1")
    assert request.line == b"GET /users?a=1 HTTP/1.1"
    assert request["x-forwarded-prefix"] == b"/api"


async def test_each_pool_of_a_listener_keeps_its_clients_by_a_cookie_of_its_own(rig: Rig):
    jar = b"own=1"
    for backend, target in (("s1", b"/"), ("a1", b"/api/")):
        _, response = await routed_to(rig, backend, target, b"Cookie: " + jar)
        for cookie in response.all("set-cookie"):
            jar += b"; " + cookie.partition(b";")[0]
    names = [pair.partition(b"=")[0] for pair in jar.split(b"; ")]
    assert names == [b"own", b"MESHLB", b"MESHLB+app+http", b"MESHLB+api+http"]
    for backend, target in (("s1", b"/"), ("a1", b"/api/")):
        request, response = await routed_to(rig, backend, target, b"Cookie: " + jar)
        assert request["cookie"] == b"own=1"
        assert "set-cookie" not in response
    assert len(rig.table.planted) == 2


async def test_requests_that_no_route_takes_are_counted(tmp_path):
    async with scripted(tmp_path) as rig:
        routes = 'http"\nroutes = [{ host = "shop.example", pool = "app" }]\n'
        await rig.reload(('http"\npool = "app"\n', routes))
        await routed_to(rig, "s1", host=b"shop.example")
        client = await rig.exchange(asks(b"/", b"other.example") + asks(b"*", b"a"))
        assert (await client.message()).status == 404
        assert rig.tally.unrouted == 1


async def test_requests_that_a_closed_route_skips_are_counted_in_each_spelling(tmp_path):
    async with scripted(tmp_path) as rig:
        routes = 'http"\nroutes = [{ path = "/staff", from = ["10.0.0.0/8"], pool = "app" }]\n'
        await rig.reload(('http"\npool = "app"\n', routes))
        for path in (b"/staff/x", b"/staff/x", b"/staff/x", b"/STAFF/x", b"/staff/../x"):
            client = await rig.exchange(asks(path, b"shop.example"))
            assert (await client.message()).status == 404
        assert rig.tally.unrouted == 5


SHOPS = """
[[listener.routes]]
path = "/wiki"
pool = "app"
strip_prefix = "/wiki"
{more}
"""


@pytest.mark.parametrize(
    ("more", "path"),
    [("", b"/wiki"), ("map_cookies = false", b"/"), ("map_locations = false", b"/")],
)
async def test_a_cookie_is_for_the_prefix_of_its_application_alone(tmp_path, more, path):
    """Also one that comes with a WebSocket."""
    async with scripted(tmp_path, listener=SHOPS.format(more=more)) as rig:
        for fields, answer in (
            ((), ok(b"", b"Connection: close", b"Set-Cookie: a=1; Path=/")),
            (RFC_WEBSOCKET, ACCEPTING.replace(b"\r\n\r\n", b"\r\nSet-Cookie: a=1; Path=/\r\n\r\n")),
        ):
            client = await rig.exchange(asks(b"/wiki/a", b"shop", b"Cookie: a=1; a=2", *fields))
            backend = await rig.accept()
            heard = (await backend.message())["cookie"]
            assert heard == (b"a=1; a=2" if path == b"/" else b"a=1")
            await backend.say(answer)
            assert (await client.head())["set-cookie"] == b"a=1; Path=" + path


async def test_header_fields_are_set_and_removed_on_the_way(rig: Rig):
    request, response = await routed_to(
        rig,
        "a1",
        b"/api/",
        b"Authorization: Basic eg==",
        b"X-Real-IP: 6.6.6.6",
        says=(b"Server: Apache", b"strict-transport-security: max-age=0"),
    )
    assert request.all("authorization") == [b"Basic YQ=="]
    assert request.all("x-real-ip") == [b"127.0.0.1"]
    assert len(request["x-request-id"]) == 32
    assert response["x-request-id"] == request["x-request-id"]
    assert "server" not in response
    assert response.all("strict-transport-security") == [b"max-age=31536000"]
    again, _ = await routed_to(rig, "a1", b"/api/")
    assert again["x-request-id"] != request["x-request-id"]
    told, _ = await routed_to(rig, "a1", b"/api/", b"X-Request-ID: of-the-proxy-in-front")
    assert told["x-request-id"] == b"of-the-proxy-in-front"


async def test_no_trailer_says_what_a_route_sets(tmp_path):
    """Some servers add trailers to the header fields; so PHP's own does."""
    sets = 'http2 = true\nheaders = { set_request = { "X-Real-IP" = "{client}" } }'
    async with scripted(tmp_path, listener=sets) as rig:
        refused = await rig.exchange(post_chunked(b"a", trailers=(b"X_Real-IP: 6.6.6.6",)))
        assert (await refused.message()).status == 400
        await rig.accept()
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", "/", ends=False)
        trailers = [("x_real_ip", "6.6.6.6"), ("x-forwarded-for", "6.6.6.6"), ("sum", "1")]
        client.h2.send_headers(stream, trailers, end_stream=True)
        await client.flush()
        assert (await (await rig.accept()).message()).trailers == [b"sum: 1"]


async def test_a_request_that_comes_again_after_a_rewritten_one_goes_on_as_it_came(tmp_path):
    strips = '[[listener.routes]]\npath = "/api"\npool = "app"\nstrip_prefix = "/api"'
    async with scripted(tmp_path, listener=strips) as rig:
        client, backend = await rig.asked(asks(b"/a", b"a"))
        for target, heard in ((b"/api/b", b"/b"), (b"/a", b"/a")):
            await backend.answer(client)
            await client.say(asks(target, b"a"))
            assert (await backend.message()).line == b"GET %b HTTP/1.1" % heard


async def test_redirections_keep_path_and_query(rig: Rig):
    response = await rig.response_to(asks(b"/a?b=c", b"old.example"))
    assert response.line == b"HTTP/1.1 308 Permanent Redirect"
    assert response["location"] == b"https://new.example:8443/a?b=c"
    response = await rig.response_to(asks(b"/", b"Plain.example:80"))
    assert response.line == b"HTTP/1.1 301 Moved Permanently"
    assert response["location"] == b"https://plain.example/"


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"POST", b"OPTIONS", b"BREW"])
async def test_a_closed_path_is_refused_whatever_is_asked_there(rig: Rig, method):
    request = asks(b"/closed/a?b", b"any.example", b"Content-Length: 3") + b"abc"
    client = await rig.exchange(method + request.removeprefix(b"GET"))
    response = await client.message(bodiless=method == b"HEAD")
    assert response.line == b"HTTP/1.1 403 Forbidden"
    assert response["content-length"] == b"14"
    assert response.body == (b"" if method == b"HEAD" else b"403 Forbidden\n")
    await routed_to(rig, "s1", b"/closed-not")


async def test_a_closed_path_takes_no_websocket_and_a_closed_site_no_path(rig: Rig):
    upgrade = (b"Connection: Upgrade", b"Upgrade: websocket")
    for target, host, status in ((b"/closed", b"a", 403), (b"/api", b"later.example", 503)):
        assert (await rig.response_to(asks(target, host, *upgrade))).status == status


async def test_a_closed_path_is_refused_by_http2_and_leaves_the_connection_to_others(tmp_path):
    closed = f'http2 = true\n{LOGGED}\nroutes = [{{ path = "/closed", refuse = 403 }}]'
    async with scripted(tmp_path, listener=closed) as rig:
        client = await Http2Client.at(rig)
        for method, body in (("GET", b"403 Forbidden\n"), ("HEAD", b"")):
            answer = await client.answer(await client.ask(method, "/closed"))
            assert (answer.status, answer.body) == (403, body)
        stream = await client.ask("GET", "/")
        backend = await rig.accept_request()
        await backend.say(ok())
        assert (await client.answer(stream)).status == 200
    logged = [(each["route"], each["status"], each["backend"]) for each in log_lines(tmp_path)]
    assert logged == [("/closed", 403, None), ("/closed", 403, None), ("", 200, "s1")]


HTML = b"Content-Type: text/html; charset=utf-8"
BROWSER = b"Accept: text/html,application/xhtml+xml,*/*;q=0.8"


@pytest.mark.parametrize(
    ("accept", "says", "status"),
    [
        ((BROWSER,), (HTML,), 302),
        ((), (HTML,), 302),
        ((), (), 302),  # Browsers look into a page without a type, too.
        ((BROWSER,), (b"Content-Type: application/json",), 200),
        ((b"Accept: */*",), (HTML,), 200),
    ],
)
async def test_a_page_for_a_browser_at_the_bare_prefix_gets_its_slash(
    rig: Rig, accept, says, status
):
    client = await rig.exchange(asks(b"/api?a=b", b"a", *accept))
    origin = await rig.accept("a1")
    assert (await origin.message()).line == b"GET /?a=b HTTP/1.1"
    await origin.say(ok(b"<a href=b>", *says))
    answer = await client.message()
    assert (answer.status, answer.body) == (status, b"<a href=b>")
    if status == 302:
        assert answer["location"] == b"./api/?a=b"


async def test_only_a_page_that_is_there_gets_a_slash(rig: Rig):
    for request, line in (
        (post(b"x", BROWSER, path=b"/api"), b"HTTP/1.1 200 OK"),
        (asks(b"/api", b"a", BROWSER), b"HTTP/1.1 404 Not Found"),
    ):
        client = await rig.exchange(request)
        origin = await rig.accept_request("a1")
        await origin.say(head(line, b"Content-Length: 0", HTML, b"Connection: close"))
        assert (await client.message()).line == line


async def test_a_page_gets_its_slash_also_in_a_session_that_is_known(rig: Rig):
    client = await rig.client()
    backend, fields = None, ()
    for status in (200, 200, 302):
        page = asks(b"/api", b"shop", *fields)
        await client.say(page if status == 302 else post(b"x", *fields, path=b"/api"))
        backend = backend or await rig.accept("a1")
        await backend.message()
        await backend.say(ok(b"<p>", HTML))
        answer = await client.message()
        assert answer.status == status
        cookies = [line.partition(b";")[0] for line in answer.all("set-cookie")]
        fields = fields or (b"Cookie: " + b"; ".join(cookies),)


async def test_an_application_below_a_prefix_leads_to_its_own_pages(rig: Rig):
    client = await rig.client()
    backend, fields = None, ()
    for _ in range(3):
        await client.say(asks(b"/api/a", b"shop", *fields))
        backend = backend or await rig.accept("a1")
        await backend.message()
        await backend.say(ok(b"", b"Location: /b", b"Link: </c>"))
        answer = await client.message()
        assert (answer["location"], answer["link"]) == (b"/api/b", b"</api/c>")
        cookies = [line.partition(b";")[0] for line in answer.all("set-cookie")]
        fields = fields or (b"Cookie: " + b"; ".join(cookies),)


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (asks(b"/a", b"old.example"), 308),
        (asks(b"/closed", b"a"), 403),
        (b"GET\r\n\r\n", 400),
        (head(b"OPTIONS * HTTP/1.1", b"Host: a", b"Max-Forwards: 0"), 200),
    ],
)
async def test_answers_of_the_node_have_the_fields_of_the_listener(rig: Rig, request_, status):
    answer = await rig.response_to(request_)
    assert answer.status == status
    assert answer["strict-transport-security"] == b"max-age=31536000"


async def test_a_stale_cookie_does_not_hide_that_another_pool_has_the_name(rig: Rig):
    _, response = await routed_to(rig, "s1", b"/")
    jar = b"MESHLB=stale; " + response.all("set-cookie")[0].partition(b";")[0]
    _, response = await routed_to(rig, "a1", b"/api/", b"Cookie: " + jar)
    names = [cookie.partition(b"=")[0] for cookie in response.all("set-cookie")]
    assert names == [b"MESHLB+api+http"]
