"""What a client gets does not depend on what others have sent before.

Requests that differ in one fact go to one node in a drawn order, and to another one in the reverse
order. Each must get the response that it gets in the other order, and as the first request of a new
node.
"""

import re
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio

from tests.peers.twins.compiled.traffic import FACTS, Request
from tests.runtime.proxy.conftest import carried_by
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import ok
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.wire import Wire

ROOT = Path(__file__).parents[3]

LISTENER = """
http2 = true
headers = { set_response = { X-Site = "shop" } }
trusted_proxies = ["127.0.0.1"]
client_header = "X-Forwarded-For"
routes = [
  { path = "/if", from = ["10.0.0.0/8"], refuse = 403 },
  { path = "/if", header = { X-Tier = "gold" }, refuse = 404 },
  { path = "/if", cookie = { beta = "yes" }, refuse = 410 },
  { path = "/if", query = { lang = "de" }, refuse = 451 },
  { path = "/if", method = ["PUT"], refuse = 421 },
  { path = "/old", redirect = "https://shop.test" },
  { path = "/api", pool = "app", strip_prefix = "/api", compress = true },
]
"""
STICKY = """
balance = "rendezvous"
sticky = [
  { by = "header", name = "X-Session" }, { by = "query", name = "sid" },
  { by = "path", name = "sid" }, { by = "source-ip" },
]
"""
VARIED = {
    "/": ("method", "path", "key", "query", "parameter", "other"),
    "/if": ("method", "forwarded", "condition", "cookie", "query"),
    "/old": ("method", "host", "forwarded"),
    "/api/x": ("method", "host", "encoding"),
}


def requests() -> set[Request]:
    return {
        replace(Request(path=path, protocol=protocol), **{fact: value})
        for path, facts in VARIED.items()
        for fact in facts
        for value in FACTS[fact]
        for protocol in ("HTTP/1.1", "HTTP/2")
    }


async def echo(rig: Rig, name: str) -> None:
    """Answer each request with the same head, and with the request as the body."""

    async def serve(wire: Wire) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while await wire.goes_on():
                asked = (await wire.head()).raw
                body = (name.encode() + asked).ljust(2_000)
                whole = ok(body, b"Content-Type: text/plain")
                await wire.say(whole.removesuffix(body) if asked.startswith(b"HEAD ") else whole)

    with suppress(trio.ClosedResourceError):
        while True:
            rig.nursery.start_soon(serve, await rig.accept(name, talks=False))


async def response_to(rig: Rig, request: Request) -> object:
    target = request.path + request.parameter + request.query
    lines = [*request.lines, *[f"Cookie: {request.cookie}"] * bool(request.cookie)]
    if request.protocol == "HTTP/2":
        client = await Http2Client.at(rig)
        client.h2.config.validate_outbound_headers = False
        start = {"method": request.method, "scheme": "http", "authority": request.host}
        fields = [(f":{name}", value) for name, value in {**start, "path": target}.items()]
        pairs = (line.split(":", 1) for line in lines)
        stream = await client.send_fields(fields + [(n.lower(), v.strip()) for n, v in pairs])
        got = await client.answer(stream)
    else:
        lines = [f"{request.method} {target} HTTP/1.1", f"Host: {request.host}", *lines, "", ""]
        wire = await rig.exchange("\r\n".join(lines).encode("latin-1"))
        got = await wire.message(bodiless=request.method == "HEAD")
    rig.clients.pop().close_now()
    return re.sub(r"\w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT|  +", "", repr(got))


async def responses(folder: Path, asked: list[Request]) -> dict[Request, object]:
    async with scripted(folder, "s1", "s2", listener=LISTENER, pool=STICKY) as rig:
        for name in rig.origins:
            rig.nursery.start_soon(echo, rig, name)
        return {request: await response_to(rig, request) for request in asked}


@pytest.mark.parametrize("every", [20, 1], ids=["some alone", "each alone"])
async def test_a_response_does_not_depend_on_the_requests_of_others(tmp_path, monkeypatch, every):
    asked = sorted(requests(), key=repr)
    Random(0).shuffle(asked)
    # The first request fills an entry for all others, so the oddest methods are at the ends.
    asked.sort(key=lambda request: (request.method != "CONNECT", request.method == "HEAD"))
    first = {each: (await responses(tmp_path, [each]))[each] for each in asked[::every]}
    for native in "01":
        with contextmanager(carried_by)(monkeypatch, native):
            for order in (asked, asked[::-1]):
                for request, response in (await responses(tmp_path, order)).items():
                    expected = first.setdefault(request, response)
                    assert response == expected, f"{request}, with MESHLB_NATIVE={native}"


def test_the_manual_lists_each_module_on_the_way_of_a_request_that_has_a_cache():
    has_cache = re.compile(
        r"\b(Memo\[|Remembered\[|RecentCache|BriefCache|lru_cache\(|cache(_key)?\()"
    ).search
    folders = ("core/affinity", "core/protocols", "net", "proxy", "tunnel", "upstream")
    listed = (ROOT / "docs/life-of-a-request.md").read_text().partition("## Shared caches")[2]
    modules = (path for each in folders for path in (ROOT / "meshlb" / each).rglob("*.py"))
    with_cache = [str(path.relative_to(ROOT)) for path in modules if has_cache(path.read_text())]
    assert [name for name in with_cache if name not in listed] == []
