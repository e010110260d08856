"""No client names its user, path or method in a header, on any route to a guarded pool."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.sites import Site, Sites
from meshlb.config.values.kinds import ServicePort
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.logins.login_service import ALI, USERS, asked, asking
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.no_pods import NoPods
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.routing.rigs import asks, ingress_hosts, routed_to
from tests.runtime.proxy.wire import Message

PASSWORD = """
[[listener.routes]]
path = "/account"
pool = "app"
users_file = "users"
headers.set_request.X-Who = "{user}"
"""
REFUSAL = '[[listener.routes]]\npath = "/admin"\nrefuse = 403\n'
USER_FIELDS = (b"X-Who", b"x_who", b"Remote-User", b"Remote.Groups", b"X-Auth-Request-Email")
USER_FIELDS += (b"X-Forwarded-User", b"X-WEBAUTH-USER")
URL_FIELDS = (b"X-Original-URL", b"X-Rewrite-URL", b"X_Original_URL")
TRUSTING = 'trusted_proxies = ["127.0.0.1"]\n'


@asynccontextmanager
async def with_routes(folder: Path, lines: str) -> AsyncIterator[Rig]:
    (folder / "users").write_text(USERS)
    async with scripted(folder, listener=f"http2 = true\n{lines}") as rig:
        yield rig


async def heard(rig: Rig, request: bytes) -> list[Message]:
    """Send `request` three times, since the fast path takes over once it knows the route."""
    client, backend = await rig.asked(get(b"/"))
    await backend.answer(client)
    messages = []
    for _ in range(3):
        await client.say(request)
        messages.append(await backend.message())
        await backend.answer(client)
    await backend.close()
    return messages


def forged(*names: bytes) -> list[bytes]:
    return [b"%b: forged" % name for name in names]


@pytest.mark.parametrize("trust", ["", TRUSTING])
@pytest.mark.parametrize(
    ("route", "names"), [(PASSWORD, USER_FIELDS + URL_FIELDS), (REFUSAL, URL_FIELDS)]
)
async def test_an_open_route_passes_on_no_guarded_header(tmp_path, trust, route, names):
    own = ALI, b"Cookie: a=1", b"X-Remote: a", b"Remote: a"
    async with with_routes(tmp_path, trust + route) as rig:
        for request in await heard(rig, get(b"/", *forged(*names), *own)):
            assert b"forged" not in request.raw
            assert all(line in request.raw for line in own)


async def test_a_client_of_http2_cannot_send_a_guarded_header(tmp_path):
    async with with_routes(tmp_path, PASSWORD) as rig:
        client = await Http2Client.at(rig)
        fields = [(name.decode().lower(), "forged") for name in USER_FIELDS + URL_FIELDS]
        for _ in range(3):
            stream = await client.ask("GET", "/", *fields)
            backend = await rig.accept()
            assert b"forged" not in (await backend.message()).raw
            await backend.say(ok(b"", b"Connection: close"))
            await client.answer(stream)


async def test_a_pool_without_a_closed_path_gets_these_headers_until_a_reload_closes_one(tmp_path):
    async with with_routes(tmp_path, REFUSAL.replace("refuse = 403", 'pool = "app"')) as rig:
        sent = get(b"/", b"Remote-User: ann", b"X-Original-URL: /a")
        for request in await heard(rig, sent):
            assert (request["remote-user"], request["x-original-url"]) == (b"ann", b"/a")
        await rig.reload(('"/admin"\npool = "app"', '"/admin"\npool = "app"\nusers_file = "users"'))
        request, _ = await routed_to(rig, "s1", b"/", *forged(b"Remote-User", b"X-Original-URL"))
        assert b"forged" not in request.raw


@pytest.mark.parametrize(("proxy", "is_kept"), [("127.0.0.1", True), ("10.0.0.5", False)])
async def test_only_a_trusted_proxy_may_send_the_trusted_headers(tmp_path, proxy, is_kept):
    lines = f'trusted_proxies = ["{proxy}"]\ntrusted_headers = ["X-Original-URL", "Remote-User"]'
    others = forged(b"Remote_User", b"Remote-Groups", b"X-Rewrite-URL")
    async with with_routes(tmp_path, lines + PASSWORD) as rig:
        sent = get(b"/", b"remote-user: ann", b"X-Original-URL: /a", *others)
        for request in await heard(rig, sent):
            assert b"forged" not in request.raw
            assert ("remote-user" in request) == ("x-original-url" in request) == is_kept


@pytest.mark.parametrize("condition", ['host = "login.test"', "host_regex = '^login'", ""])
async def test_a_login_service_behind_the_same_listener_learns_the_url_to_judge(
    tmp_path, condition
):
    """The listener is the backend of `auth.pool`, and the service has a closed path itself."""
    routes = f"""{REFUSAL}
[[listener.routes]]
{condition}
pool = "login"
[[listener.routes]]
path = "/app"
pool = "app"
# auth
"""
    auth = 'auth = { pool = "self", path = "/verify", host = "login.test" }'
    async with asking(tmp_path, asks=routes) as rig:
        own = f'[[pool.self.backend]]\nname = "self"\naddress = "{rig.address}"\n'
        await rig.reload(("# auth", auth), more=own)
        for _ in range(3):
            sent = asks(b"/app/a", b"shop.test", *forged(*URL_FIELDS[::2]))
            client, service, question = await asked(rig, sent)
            assert question["host"] == b"login.test"
            assert question.all("x-original-url") == [b"http://shop.test/app/a"]
            await service.say(ok(b"", b"Connection: close"))
            backend = await rig.accept()
            assert b"forged" not in (await backend.message()).raw
            await backend.answer(client, b"", b"Connection: close")
        await rig.reload((auth, ""), (own, ""))  # This closes the connection to the listener.


def subrequest(path: bytes, *urls: bytes) -> bytes:
    lines = [b"X-Original-URL: " + url for url in urls]
    return get(path, b"X-Original-Method: GET", b"X-Original-URI: /a", *lines)


async def test_the_subrequest_of_a_node_with_another_file_keeps_its_url(tmp_path):
    async with with_routes(tmp_path, REFUSAL) as rig:
        for request in await heard(rig, subrequest(b"/verify", b"https://shop.test/a?b")):
            assert request.all("x-original-url") == [b"https://shop.test/a?b"]


async def test_an_imitated_subrequest_opens_no_closed_path(tmp_path):
    stripped = '[[listener.routes]]\npath = "/wiki"\npool = "app"\nstrip_prefix = "/wiki"\n'
    urls = b"/admin", b"http://a/admin", b"http://a/b/../admin", b"http://a/%61dmin"
    urls += b"http://a/account", b"http://../admin", b"http://a//admin", b"http://a/admin#"
    requests = [subrequest(b"/", url) for url in urls]
    requests += subrequest(b"/", b"http://a/b", b"/admin"), subrequest(b"/wiki/", b"http://a/wiki/")
    async with with_routes(tmp_path, REFUSAL + PASSWORD + stripped) as rig:
        for request in requests:
            _, client = await sent_on(rig, get(b"/"))
            assert (await client.response_to(request)).status == 403, request
        client = await Http2Client.at(rig)
        fields = [(f"x-original-{name}", "http://a/admin") for name in ("method", "uri", "url")]
        assert (await client.answer(await client.ask("GET", "/", *fields))).status == 403
        await rig.origins["s1"].nobody()


@pytest.mark.parametrize(
    ("condition", "target", "method"),
    [('method = ["DELETE"]', b"/", b"DELETE"), ('query = { do = "drop" }', b"/?do=drop", b"GET")],
)
async def test_an_imitated_subrequest_is_judged_with_its_own_method_and_query(
    tmp_path, condition, target, method
):
    def naming(path: bytes) -> bytes:
        override = b"\r\nX-HTTP-Method-Override: " + method
        return subrequest(target, b"http://a" + path + override)

    async with with_routes(tmp_path, f"{REFUSAL}{condition}") as rig:
        request, client = await sent_on(rig, naming(b"/open"))
        assert request["x-original-url"] == b"http://a/open"
        assert (await client.response_to(naming(b"/admin"))).status == 403
        await rig.origins["s1"].nobody()


CLOSED_METHODS = [
    '[[listener.routes]]\npath = "/items"\nmethod = ["DELETE"]\nrefuse = 403',
    '[[listener.routes]]\npath = "/items"\nunless = [{ method = ["POST", "PUT"] }]\nrefuse = 403',
    '[[listener.routes]]\npath = "/items"\nmethod = ["DELETE"]\npool = "app"\nusers_file = "users"',
]
OVERRIDES = [
    b"X-HTTP-Method-Override: DELETE",
    b"x_http_method_override: delete",
    b"X-HTTP-Method: DELETE",
    b"X-Method-Override: DELETE",
    b"X-HTTP-Method-Override: PUT, DELETE",
    b"X-HTTP-Method-Override: PUT\r\nX-HTTP-Method: DELETE",
]


@pytest.mark.parametrize("route", CLOSED_METHODS)
async def test_a_header_opens_no_closed_method_but_may_name_an_open_one(tmp_path, route):
    async with with_routes(tmp_path, route) as rig:
        for path, method in ((b"/items", b"PUT"), (b"/other", b"DELETE")):
            request, _ = await sent_on(rig, post(b"a", b"X-HTTP-Method: " + method, path=path))
            assert request["x-http-method"] == method
        for override in OVERRIDES:
            _, client = await sent_on(rig, post(b"a", path=b"/items"))
            assert (await client.response_to(post(b"a", override, path=b"/items"))).status == 403
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", "/items", ("x-http-method-override", "DELETE"))
        assert (await client.answer(stream)).status == 403
        await rig.origins["s1"].nobody()


async def sent_on(rig: Rig, request: bytes):
    """Return what the backend gets of `request`, and the client after its response."""
    client = await rig.exchange(request)
    backend = await rig.accept()
    message = await backend.message()
    await backend.answer(client, b"", b"Connection: close")
    return message, client


LOGIN = {"pool": "two", "path": "/verify", "fields": ["X-Who"]}


async def test_the_login_of_one_ingress_guards_the_other_hosts_of_its_pool_at_once(tmp_path):
    async with ingress_hosts(tmp_path) as hosts:
        rig = hosts.rig

        async def user_at_open_host() -> list[bytes]:
            request, _ = await routed_to(rig, "s1", b"/", b"X-Who: eve", host=b"open.test")
            return request.all("x-who")

        await hosts.put("open.test", pool="one")
        lineage = rig.plane.stream_listeners[0].pools.lineage
        assert [await user_at_open_host() for _ in range(2)] == [[b"eve"]] * 2
        await hosts.put("staff.test", pool="one", auth=LOGIN)
        assert [await user_at_open_host() for _ in range(2)] == [[]] * 2
        await hosts.put("staff.test", pool="one")
        assert await user_at_open_host() == [b"eve"]
        assert rig.plane.stream_listeners[0].pools.lineage is lineage, "all routes were rebuilt"


@pytest.mark.parametrize(("service", "status"), [("shop", 403), ("wiki", 503)])
async def test_an_imitated_subrequest_names_no_path_of_another_pool_of_its_service(
    tmp_path, service, status
):
    async with ingress_hosts(tmp_path) as hosts:
        plane = hosts.rig.plane
        plane.backend_watch.discoverer.open_pod_source.bind(NoPods)
        sources = {"open": ("shop", "80"), "closed": (service, "http")}
        pools = {
            name: hosts.pools["one"].model_copy(
                update={"backends": (), "discover": ServicePort("default", *source)}
            )
            for name, source in sources.items()
        }
        routes = RouteSettings(path="/admin", pool="closed", auth=LOGIN), RouteSettings(pool="open")
        refusal = RouteSettings(path="/private", refuse=403)
        sites = Sites({"shop": Site(plain=(refusal, *routes))}, frozenset((*pools, "two")))
        await plane.apply(plane.settings.with_sites(sites, hosts.pools | pools))
        client = await hosts.rig.exchange(subrequest(b"/verify", b"http://shop/admin"))
        assert (await client.message()).status == status  # 503: the Service has no pods.


async def test_the_login_of_an_ingress_refuses_two_hosts_until_login_host_is_set(tmp_path):
    async with ingress_hosts(tmp_path) as hosts:
        rig = hosts.rig

        async def set_on_listener(**options: object) -> None:
            listener = rig.plane.settings.listeners[0].model_copy(update=options)
            await rig.plane.apply(rig.plane.settings.model_copy(update={"listeners": (listener,)}))

        async def judged(forwarded: bytes) -> bytes:
            client = await rig.exchange(asks(b"/", b"a.test", b"X-Forwarded-Host: " + forwarded))
            service = await rig.accept("s2")
            question = await service.message()
            await service.say(head(b"HTTP/1.1 401 No", b"Content-Length: 0", b"Connection: close"))
            await client.message()
            return question["x-forwarded-host"]

        await set_on_listener(trusted_proxies=("127.0.0.1",))
        await hosts.put("a.test", pool="one", auth=LOGIN)
        assert await judged(b"a.test:443") == b"a.test"
        with capture_logs() as logs:
            assert (await hosts.ask(b"a.test", "", b"X-Forwarded-Host: www.test")).status == 403
        assert "`login_host`" in str(logs)
        await set_on_listener(login_host="host")
        assert await judged(b"www.test") == b"a.test"


DROPPING = "drop_underscore_headers = true\n"
PUNCTUATED = (b"X_User", b"_user", b"X.User", b"X-User_", b"X-Forwarded-Tier_1", b"Content_Length")


@pytest.mark.parametrize("trust", ["", TRUSTING])
@pytest.mark.parametrize("name", PUNCTUATED)
async def test_a_listener_can_drop_every_header_with_an_underscore(tmp_path, trust, name):
    async with with_routes(tmp_path, DROPPING + trust) as rig:
        for request in await heard(rig, get(b"/a_b", b"X-User: a_b", *forged(name, name))):
            assert b"forged" not in request.raw
            assert request["x-user"] == b"a_b"


async def test_a_reload_drops_underscores_from_http2_and_refuses_them_in_trailers(tmp_path):
    async with with_routes(tmp_path, DROPPING.replace("true", "false")) as rig:
        for request in await heard(rig, get(b"/", b"X_User: ann")):
            assert request["x_user"] == b"ann"
        await rig.reload(("headers = false", "headers = true"))
        client = await Http2Client.at(rig)
        for _ in range(3):
            stream = await client.ask("GET", "/", ("x_user", "forged"))
            backend = await rig.accept()
            assert b"forged" not in (await backend.message()).raw
            await backend.say(ok(b"", b"Connection: close"))
            await client.answer(stream)
        chunked = head(b"POST / HTTP/1.1", b"Host: a", b"Transfer-Encoding: chunked")
        client = await rig.exchange(chunked + b"0\r\nX_User: forged\r\n\r\n")
        assert b"forged" not in await (await rig.accept()).remains()
        assert (await client.message()).status == 400


async def test_a_dropped_header_chooses_no_route(tmp_path):
    route = '[[listener.routes]]\nheader = { X_Closed = "1" }\nrefuse = 403\n'
    async with with_routes(tmp_path, DROPPING + route) as rig:
        assert len(await heard(rig, get(b"/", b"X_Closed: 1"))) == 3
