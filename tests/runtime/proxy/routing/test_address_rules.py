"""`from` and `not_from` of an HTTP listener, which judge each request before any route."""

import pytest

from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.upgrade.staying_connections import decide_access
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, post
from tests.runtime.proxy.rig import log_lines, scripted
from tests.runtime.proxy.routing.rigs import ingress_hosts
from tests.runtime.proxy.tls import OTHER_NAME, TlsSite, client_hello, sni_routes
from tests.runtime.proxy.tunnels.opening import OPENING, goes_on, tunnel
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Origin

pytestmark = pytest.mark.usefixtures("either_way")

DENIES_US = 'not_from = ["127.0.0.1"]'
DENIES_OTHERS = 'not_from = ["198.51.100.9"]'
ADMITS_OTHERS = 'from = ["10.0.0.0/8"]'
BEHIND_PROXY = 'trusted_proxies = ["127.0.0.1"]'
ROUTES = """routes = [
    { host = "shop", path = "/chat", pool = "app" },
    { host_regex = "blog", path = "/a", exact = true, pool = "app" },
    { path = "/healthz", exact = true, answer = {} },
    { path = "/old", redirect = "/new" },
    { path = "/api", pool = "app", cors = { origins = ["*"] } },
]"""
REQUESTS = (
    get(),
    get(version=b"1.0"),
    get(b"/healthz"),
    get(b"/old"),
    get(b"//x/../a"),
    get(b"/.well-known/acme-challenge/token"),
    get(b"/", b"X-Forwarded-For: 10.0.0.1"),
    post(b"body"),
    OPENING,
    head(b"GET /a HTTP/1.1", b"Host: blog"),
    head(b"GET http://blog/a HTTP/1.1", b"Host: blog"),
    head(b"OPTIONS * HTTP/1.1", b"Host: shop"),
    head(b"OPTIONS / HTTP/1.1", b"Host: shop", b"Max-Forwards: 0"),
    head(b"OPTIONS /api HTTP/1.1", b"Host: x", b"Origin: a", b"Access-Control-Request-Method: PUT"),
)


def via_proxy(client: bytes) -> bytes:
    return get(b"/", b"X-Forwarded-For: " + client)


@pytest.mark.parametrize("routes", ["", ROUTES], ids=["one route", "many routes"])
@pytest.mark.parametrize("rule", [DENIES_US, ADMITS_OTHERS])
async def test_a_refused_address_reaches_no_host_and_no_path(tmp_path, rule, routes):
    async with scripted(tmp_path, listener=f"{rule}\n{routes}") as rig:
        for request in REQUESTS * 2:  # The second round finds the caches filled.
            assert (await rig.response_to(request)).status == 403, request
        await rig.origins["s1"].nobody()


async def test_a_refused_address_gets_403_over_http2(tmp_path):
    async with scripted(tmp_path, listener=f"{DENIES_US}\nhttp2 = true") as rig:
        client = await Http2Client.at(rig)
        assert [(await client.get()).status for _ in range(3)] == [403] * 3


@pytest.mark.parametrize("rule", [DENIES_OTHERS, ADMITS_OTHERS])
async def test_a_trusted_proxy_keeps_its_connection_and_each_client_is_judged(tmp_path, rule):
    async with scripted(tmp_path, listener=f"{rule}\n{BEHIND_PROXY}") as rig:
        proxy, backend = await rig.answered(via_proxy(b"10.0.0.1"))
        for refused in (b"198.51.100.9", b"10.0.0.1, 198.51.100.9", b"unknown") * 2:
            assert (await proxy.response_to(via_proxy(refused))).status == 403, refused
            await proxy.say(via_proxy(b"10.0.0.1"))
            await backend.message()
            assert (await backend.answer(proxy)).status == 200


async def test_a_refusal_has_the_listeners_status_page_and_headers_and_is_logged(tmp_path):
    (tmp_path / "closed.html").write_text("Back at noon.")
    listener = f"""{ADMITS_OTHERS}
        refuse_status = 503
        error_pages = {{ "503" = "closed.html" }}
        headers.set_response = {{ X-Site = "shop" }}
        access_log = "access.log"
    """
    async with scripted(tmp_path, listener=listener) as rig:
        for _ in range(2):
            response = await rig.response_to(get())
            assert (response.status, response.body) == (503, b"Back at noon.")
            assert response["X-Site"] == b"shop"
    assert [line["route"] for line in log_lines(tmp_path)] == ["@address-rules"] * 2


async def test_a_limit_on_connections_does_not_make_a_refusal_a_closed_connection(tmp_path):
    async with scripted(tmp_path, listener=f"{DENIES_US}\nlimit.connections = 9") as rig:
        assert (await rig.response_to(get())).status == 403


async def test_only_the_health_check_of_an_ingress_listener_answers_a_refused_address(tmp_path):
    async with ingress_hosts(tmp_path) as hosts:
        rig = hosts.rig
        settings = await hosts.put("one.example", pool="one")
        (own,) = settings.listeners
        listener = own.model_copy(update={"not_from": ("127.0.0.1/32",), "pool": None})
        await rig.plane.apply(settings.model_copy(update={"listeners": (listener,)}))
        await hosts.put("two.example", pool="two")
        for _ in range(2):
            assert (await hosts.ask(b"node", path=b"/healthz")).status == 200
            assert (await hosts.ask(b"node")).status == 403
            for host in (b"one.example", b"two.example"):
                assert (await hosts.ask(host)).status == 403
                assert (await hosts.ask(host, path=b"/healthz")).status == 403


@pytest.mark.parametrize("by_upgrade", [False, True], ids=["reload", "upgrade"])
@pytest.mark.parametrize(("rule", "stays"), [(DENIES_US, False), (DENIES_OTHERS, True)])
async def test_new_rules_apply_to_open_connections(tmp_path, rule, stays, by_upgrade):
    async def check(idle, websocket) -> None:
        assert await goes_on(*websocket) == stays
        assert (await idle.response_to(get(b"/old"))).status == (308 if stays else 403)

    async with scripted(tmp_path, listener=f"# rule\n{ROUTES}") as rig:
        websocket = await tunnel(rig)
        idle = await rig.client()
        assert (await idle.response_to(get(b"/old"))).status == 308
        if by_upgrade:
            async with successor_of(rig, "# rule", rule) as successor:
                assert move(rig, successor) == 2
                await check(idle, websocket)
        else:
            await rig.reload(("# rule", rule))
            await check(idle, websocket)


async def test_a_new_rule_ends_only_the_websocket_of_its_client_behind_a_proxy(tmp_path):
    async with scripted(tmp_path, listener=BEHIND_PROXY) as rig:
        refused = await tunnel(rig, b"X-Forwarded-For: 198.51.100.9")
        other = await tunnel(rig, b"X-Forwarded-For: 198.51.100.8")
        await rig.reload((BEHIND_PROXY, f'{BEHIND_PROXY}\nfrom = ["198.51.100.8"]'))
        assert (await goes_on(*refused), await goes_on(*other)) == (False, True)


async def test_tls_of_a_refused_address_is_not_passed_through(tmp_path):
    site, other = TlsSite(tmp_path), Origin()
    settings = sni_routes(other, f"{site.listener}\n{DENIES_OTHERS}") | {"protocol": "http"}
    hello = client_hello(site, OTHER_NAME)
    async with scripted(tmp_path, **settings) as rig:
        earlier = await rig.exchange(hello)
        backend = await other.accept()
        await backend.hear(hello)
        await rig.reload((DENIES_OTHERS, DENIES_US))
        assert not await goes_on(earlier, backend)

        await (await rig.exchange(hello)).gone()
        await other.nobody()
        assert any(Reason.ADDRESS_DENIED.label in key for key in rig.tally.outcomes)
        terminated = await site.client(rig)
        assert (await terminated.response_to(get())).status == 403
        other.close()


@pytest.mark.parametrize(
    ("listener", "may_stay"),
    [(DENIES_US, False), (DENIES_OTHERS, True), (f"{DENIES_US}\n{BEHIND_PROXY}", True)],
)
async def test_an_earlier_process_ends_the_idle_connection_of_a_refused_client(
    tmp_path, listener, may_stay
):
    idle = ClientCredentials(b"127.0.0.1", False, False, None)
    async with scripted(tmp_path, listener=listener) as rig:
        assert decide_access(rig.plane, "web", idle, pytest.fail)[0] == may_stay
