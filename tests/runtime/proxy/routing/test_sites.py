"""A data plane whose sites change: what applies at once, and what stays as it is."""

import pickle
from pathlib import Path

import pytest

from meshlb.config.changes import SitesChange
from meshlb.config.schema import RouteSettings
from meshlb.config.schema.pool import StickySettings
from meshlb.config.schema.sites import Site, Sites, site_key
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.routing.rigs import ingress_hosts


async def test_a_session_stays_remembered_until_its_own_pool_is_replaced(tmp_path: Path) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        await hosts.put("a.test", pool="one")
        cookie = (
            b"Cookie: " + (await hosts.ask(b"a.test", "s1")).all("set-cookie")[0].split(b";")[0]
        )
        await hosts.ask(b"a.test", "s1", cookie)
        context, pool = hosts.rig.plane.stream_listeners[0].context, hosts.rig.plane.pools["one"]
        (remembered,) = context.cache.decisions.sessions.values()
        await hosts.put("b.test", pool="two")
        await hosts.ask(b"b.test", "s2")
        await hosts.ask(b"a.test", "s1", cookie)
        assert [each is remembered for each in context.cache.decisions.sessions.values()] == [True]
        hosts.pools["one"] = hosts.pools["one"].model_copy(update={"response_timeout_s": 99.0})
        await hosts.put("b.test", pool="two")
        await hosts.ask(b"a.test", "s1", cookie)
        *_, renewed = context.cache.decisions.sessions.values()
        assert renewed.connector is hosts.rig.plane.pools["one"].connector is not pool.connector


@pytest.mark.parametrize("absolute", [False, True])
async def test_the_cookie_name_of_one_site_takes_no_cookie_from_another(tmp_path, absolute) -> None:
    async def passed(host: bytes, backend: str) -> list[bytes]:
        target, named = (b"http://%b/" % host, b"other.test") if absolute else (b"/", host)
        fields = b"Host: " + named, b"Cookie: JSESSIONID=1; MESHLB=2; a=3"
        client = await hosts.rig.exchange(head(b"GET %b HTTP/1.1" % target, *fields))
        origin = await hosts.rig.accept(backend)
        request = await origin.message()
        await origin.answer(client, b"", b"Connection: close")
        return request.all("cookie")

    async with ingress_hosts(tmp_path) as hosts:
        await hosts.put("a.test", pool="one")
        await hosts.put("*.b.test", pool="two")
        assert await passed(b"x.b.test", "s2") == [b"JSESSIONID=1; a=3"]
        rule = StickySettings(by="cookie", name="JSESSIONID")
        hosts.pools["two"] = hosts.pools["two"].model_copy(update={"sticky": (rule,)})
        await hosts.put("*.b.test", pool="two")
        for _ in range(2):  # The compiled part carries a request once it knows the host.
            assert await passed(b"A.test:80", "s1") == [b"JSESSIONID=1; a=3"]
            assert await passed(b"x.b.test", "s2") == [b"MESHLB=2; a=3"]


async def test_only_the_most_specific_site_applies_and_a_new_refusal_at_once(
    tmp_path: Path,
) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        await hosts.put("*.a.test", answer={"status": 201})
        await hosts.put("*.a.*", answer={"status": 202})
        assert (await hosts.ask(b"x.a.test")).status == 201
        assert (await hosts.ask(b"x.a.other")).status == 202
        await hosts.put("x.a.test", path="/admin", refuse=403)
        assert (await hosts.ask(b"x.a.test", path=b"/admin;a")).status == 403
        assert (await hosts.ask(b"x.a.test", "s1")).status == 200, "from the listener's own pool"


@pytest.mark.parametrize(
    ("own", "is_passed"),
    [
        ({"host": "other.test"}, True),
        ({"host": "x.a.test"}, False),
        ({"host": "x.a.test", "path": "/admin"}, False),
        ({"host": "*.a.test"}, False),
        ({"host": "**.test"}, False),
        ({"host_regex": "^x"}, False),
    ],
)
@pytest.mark.parametrize("site", ["x.a.test", "*.a.test"])
async def test_a_site_cannot_pass_through_a_host_of_the_file(tmp_path, site, own, is_passed):
    async with ingress_hosts(tmp_path) as hosts:
        plane = hosts.rig.plane
        routes = (RouteSettings(refuse=403, **own),)
        listener = plane.settings.listeners[0].model_copy(update={"routes": routes})
        sites = Sites({site: Site(passthrough="one")}, frozenset(["one"]))
        settings = plane.settings.model_copy(update={"listeners": (listener,)})
        await plane.apply(settings.with_sites(sites, hosts.pools))
        assert bool(plane.stream_listeners[0].pools.passthrough_target("X.a.test.")) == is_passed


async def test_a_tunnel_ends_when_its_site_refuses_it(tmp_path: Path) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        await hosts.put("a.test", pool="one")
        upgrade = b"Connection: upgrade", b"Upgrade: websocket"
        client, origin = await hosts.rig.asked(head(b"GET / HTTP/1.1", b"Host: a.test", *upgrade))
        await origin.say(head(b"HTTP/1.1 101 Switching Protocols", *upgrade))
        assert (await client.head()).status == 101
        await hosts.put("a.test", refuse=403)
        await client.gone()


async def test_a_worker_needs_only_what_has_changed(tmp_path: Path) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        old = await hosts.put("a.test", pool="one")
        del hosts.sites["a.test"]
        new = await hosts.put("b.test", pool="two")
        change = pickle.loads(pickle.dumps(SitesChange.between(old, new)))
        assert (change.hosts, change.pools) == ({"a.test": None, **hosts.sites}, {})
        assert change.applied_to(old).sites.hosts == new.sites.hosts


async def test_the_node_answers_health_checks_at_hosts_without_a_site(tmp_path: Path) -> None:
    async def statuses(host: bytes) -> list[int]:
        return [(await hosts.ask(host, path=path)).status for path in (b"/healthz", b"/other")]

    async with ingress_hosts(tmp_path) as hosts:
        settings = hosts.rig.plane.settings
        listener = settings.listeners[0].model_copy(update={"pool": None})
        await hosts.rig.plane.apply(settings.model_copy(update={"listeners": (listener,)}))
        assert await statuses(b"b.test") == [200, 404]
        hosts.sites[""] = Site(plain=(RouteSettings(refuse=503),))
        await hosts.put("a.test", refuse=403)
        assert (await statuses(b"b.test"), await statuses(b"a.test")) == ([200, 503], [403, 403])


async def test_routes_of_broader_sites_follow_only_where_a_site_names_them(tmp_path: Path) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        hosts.sites["x.a.test"] = Site(then_plain=("**.a.test", "**.test", "**.gone"))
        await hosts.put("**.test", answer={"status": 201})
        await hosts.put("**.a.test", path="/a", answer={"status": 202})
        assert (await hosts.ask(b"x.a.test")).status == 201
        assert (await hosts.ask(b"x.a.test", path=b"/a")).status == 202
        assert (await hosts.ask(b"z.y.a.test", "s1")).status == 200, "from the listener's own pool"
        await hosts.put("**.test", refuse=403)
        assert (await hosts.ask(b"x.a.test")).status == 403


async def test_the_listener_of_a_gateway_comes_and_goes_without_a_reload(tmp_path: Path) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        hosts.sites[site_key("shop", "a.test")] = Site(plain=(RouteSettings(refuse=403),))
        settings, plane = await hosts.put("a.test", answer={"status": 201}), hosts.rig.plane
        (own,), lineage = settings.listeners, plane.stream_listeners[0].pools.lineage
        added = own.model_copy(update={"name": "web@shop"})
        await plane.apply(settings.model_copy(update={"listeners": (own, added)}))
        assert list(plane.addresses) == [own.name, added.name]
        assert (await hosts.ask(b"a.test")).status == 201
        await plane.apply(settings)
        assert [each.pools.lineage for each in plane.stream_listeners] == [lineage]
