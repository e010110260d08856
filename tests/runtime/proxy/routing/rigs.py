"""Rigs with several pools: behind routes, behind Ingress hosts, or in a split."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from meshlb.config.schema import RouteSettings, Settings
from meshlb.config.schema.pool import StickySettings
from meshlb.config.schema.sites import Site, Sites
from meshlb.core.affinity.split import SplitOverride
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import Rig, running, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Message, Origin, Wire

ROUTES = """
headers = { set_response = { "Strict-Transport-Security" = "max-age=31536000" } }
trusted_proxies = ["127.0.0.1"]
[[listener.routes]]
host = "api.example"
pool = "api"
[[listener.routes]]
host = "old.example"
redirect = "https://new.example:8443"
[[listener.routes]]
host = "plain.example"
redirect = "https://{host}"
redirect_status = 301
[[listener.routes]]
path = "/closed"
refuse = 403
[[listener.routes]]
host = "later.example"
refuse = 503
[[listener.routes]]
path = "/api"
pool = "api"
strip_prefix = "/api"
[listener.routes.headers]
remove_response = ["server"]
set_response = { "X-Request-ID" = "{request_id}" }
[listener.routes.headers.set_request]
X-Request-ID = "{request_id}"
X-Real-IP = "{client}"
Authorization = "Basic YQ=="
"""
COOKIE, HEADER = '{ by = "cookie" }', '{ by = "header", name = "X-Key" }'
ANN = get(b"/", b"X-Key: ann")
HEALTH_AND_API_POOL = """interval = "10m"
timeout = "1m"
[pool.api]
sticky = [{{ by = "cookie"{name} }}]
[pool.api.health]
interval = "10m"
timeout = "1m"
[[pool.api.backend]]
name = "a1"
address = "127.0.0.1:{port}"
"""
"""A rig's `health` option: the usual health check, followed by a second pool, `api`."""


@asynccontextmanager
async def routed(folder) -> AsyncIterator[Rig]:
    api = Origin()
    health = HEALTH_AND_API_POOL.format(name="", port=api.port)
    async with scripted(folder, listener=ROUTES, sticky=BY_COOKIE, health=health) as running:
        running.origins["a1"] = api
        yield running


def asks(target: bytes, host: bytes, *fields: bytes) -> bytes:
    return head(b"GET %b HTTP/1.1" % target, b"Host: " + host, *fields)


async def routed_to(
    rig: Rig, backend: str, target: bytes = b"/", *fields: bytes, host: bytes = b"a", says=()
) -> tuple[Message, Message]:
    """Send a request that must reach `backend`; return it as forwarded, and the response."""
    client = await rig.exchange(asks(target, host, *fields))
    origin = await rig.accept(backend)
    request = await origin.message()
    await origin.say(ok(b"", b"Connection: close", *says))
    return request, await client.message()


class IngressHosts:
    """Sites in front of the rig's backends: `s1` in the pool `one`, and `s2` in `two`."""

    def __init__(self, rig: Rig) -> None:
        self.rig, self.sites = rig, dict[str, Site]()
        app, cookie = rig.plane.settings.pools["app"], (StickySettings(by="cookie"),)
        self.pools = {"app": app} | {
            name: app.model_copy(update={"backends": (backend,), "sticky": cookie})
            for name, backend in zip(("one", "two"), app.backends, strict=True)
        }

    async def put(self, host: str, **route: Any) -> Settings:
        self.sites[host] = Site(plain=(RouteSettings(host=host, **route),))
        sites = Sites(dict(self.sites), frozenset(("one", "two")))
        settings = self.rig.plane.settings.with_sites(sites, dict(self.pools))
        await self.rig.plane.apply(settings)
        return settings

    async def ask(
        self, host: bytes, backend: str = "", *fields: bytes, path: bytes = b"/"
    ) -> Message:
        client = await self.rig.exchange(head(b"GET %b HTTP/1.1" % path, b"Host: " + host, *fields))
        if not backend:
            return await client.message()
        origin = await self.rig.accept_request(backend)
        return await origin.answer(client, b"", b"Connection: close")


@asynccontextmanager
async def ingress_hosts(folder: Path) -> AsyncIterator[IngressHosts]:
    async with scripted(folder, "s1", "s2") as rig:
        (own,) = rig.plane.settings.listeners
        listener = own.model_copy(update={"ingress": True, "first_route_wins": True})
        await rig.plane.apply(rig.plane.settings.model_copy(update={"listeners": (listener,)}))
        yield IngressHosts(rig)


@asynccontextmanager
async def split(folder: Path, rule: str, route: str = "") -> AsyncIterator[Rig]:
    """Run a route whose new sessions go to the pool canary, and none to app."""
    origins = {"app": Origin(), "canary": Origin()}
    tables = f"""
        [[listener.routes]]
        path = "/*"
        split = {{ app = 0, canary = 1 }}
        {route}
        [pool.canary]
        sticky = [{rule}]
        health = {{ interval = "10m", timeout = "1m" }}
        backend = [{{ name = "s1", address = "127.0.0.1:{origins["canary"].port}" }}]
    """
    backends = {"s1": origins["app"].port}
    async with running(folder, backends, listener=tables, pool=f"sticky = [{rule}]") as rig:
        rig.origins = origins
        for name in origins:
            rig.record(name)
        yield rig
        for wire in rig.clients:
            wire.close_now()
    for origin in origins.values():
        origin.close()


def weigh(rig: Rig, *, moves_sessions: bool = False, **weights: int) -> None:
    rig.plane.override_splits({"app+canary": SplitOverride(weights, moves_sessions)})


async def status(client: Wire, request: bytes) -> int:
    return (await client.response_to(request)).status
