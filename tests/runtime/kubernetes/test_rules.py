"""What clients and pods see of the rules of an HTTPRoute or a GRPCRoute."""

import json
from collections.abc import Iterator

import pytest

from meshlb.kubernetes.gateway.rules import translate_rules
from tests.peers.harness.gateways import pairs
from tests.runtime.proxy.conftest import carried_by
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted

REGULAR = "RegularExpression"


@pytest.fixture(autouse=True, params=["1", "0"], ids=["compiled", "plain"])
def both_ways(request, monkeypatch) -> Iterator[None]:
    yield from carried_by(monkeypatch, request.param)


def serving(directory, *rules, is_grpc=False, numbered=False, port=80):
    """Start a data plane. If `numbered`, each rule answers with its number in place of a pod."""
    routes = []
    for number, rule in enumerate(translate_rules({"rules": list(rules)}, is_grpc=is_grpc)):
        target = {"answer": {"text": str(number)}} if numbered else {"pool": "app"}
        routes += rule.routes(target, scheme="http", port=port)
    routes.sort(key=lambda each: each[0])
    text = json.dumps([options for _, options in routes], separators=(", ", " = "))
    return scripted(directory, listener=f"first_route_wins = true\nroutes = {text}")


def at(path, kind="PathPrefix", **conditions):
    return {"matches": [{"path": {"type": kind, "value": path}, **conditions}]}


def filtered(kind, **settings):
    key = {"URLRewrite": "urlRewrite", "CORS": "cors"}.get(kind, f"r{kind[1:]}")
    return {"filters": [{"type": kind, key: settings}]}


async def response_to(rig, request: str):
    line, *fields = request.encode().split(b"|")
    return await rig.response_to(head(line + b" HTTP/1.1", b"Host: shop:81", *fields))


async def check_choices(rig, expected):
    for request, wanted in 2 * list(expected.items()):
        response = await response_to(rig, request)
        found = int(response.body) if response.status == 200 else response.status
        assert found == wanted, request


async def test_the_most_specific_match_wins_and_values_are_plain_text(tmp_path):
    rules = (
        {},
        at("/a", queryParams=pairs(q="x y")),
        at("/a", headers=pairs(v="A.*", V="ignored")),
        at("/a", headers=pairs(v="A.*", w="1")),
        at("/a/", method="PUT"),
        at("/a/b"),
        at(r"/a/b/\d+|/z", REGULAR),
        at("/a/b/1", "Exact"),
        at("/s*"),
        at("/caf%c3%a9"),
    )
    expected = {
        **dict.fromkeys(("GET /a", "PUT /ab", "PUT /A", "GET /sx", "GET /x/z"), 0),
        **dict.fromkeys(("GET /a|V: a.*", "GET /a|V: Ab", "GET /a|V: A.*x", "GET /a?Q=x+y"), 0),
        "GET /a?q=x%20y": 1,
        "GET /a?q=x+y|V: A.*": 2,
        "GET /a|V: A.*|W: 1": 3,
        "PUT /a|V: A.*|W: 1": 4,
        "PUT /a/b/1/": 5,
        "GET /a/b/12": 6,
        "GET /a/b/1": 7,
        "GET /s*/x": 8,
        "GET /caf%C3%A9": 9,
    }
    async with serving(tmp_path, *rules, numbered=True) as rig:
        await check_choices(rig, expected)


async def test_calls_are_matched_by_service_before_method(tmp_path):
    calls = (
        {"method": "Get"},
        {"service": ".a.Shop"},
        {"service": "a.Shop", "method": "Buy"},
        {"type": REGULAR, "service": r"^b\..+$", "method": "X|Y"},
    )
    rules = [{"matches": [{"method": each}]} for each in calls]
    paths = {
        "axShop/Get": 1,
        "a.Shop/Get": 2,
        "a.Shop/Buy": 3,
        "b.c/Y": 4,
        "b.c/XY": 0,
        "a/Gets": 0,
    }
    async with serving(tmp_path, {}, *rules, is_grpc=True, numbered=True) as rig:
        await check_choices(rig, {f"POST /{path}": rule for path, rule in paths.items()})


async def test_a_refused_rule_closes_its_own_requests_and_no_others(tmp_path):
    rules = (
        at("/a") | {"filters": [{"type": "ExternalAuth"}]},
        at("/b/(?!open).*", REGULAR),
        at("/c", headers=[{"type": REGULAR, "name": "V", "value": "a)|(b"}]),
        at("/d", sourceAddress="10.0.0.1"),
    )
    closed = dict.fromkeys(("GET /a/x", "GET /a;x", "GET /b/x", "GET /c|V: 1", "GET /d"), 500)
    async with serving(tmp_path, {}, *rules, numbered=True) as rig:
        await check_choices(rig, closed | {"GET /ab": 0, "GET /c": 0})


@pytest.mark.parametrize(
    ("prefix", "new", "targets"),
    [
        ("/Old/", "/new/", {"/Old": "/new", "/Old/": "/new/", "/Old/A%20b?c": "/new/A%20b?c"}),
        ("/old", "", {"/old?a": "/?a", "/old/": "/", "/old//a.test": "/a.test"}),
        ("/", "/new", {"/": "/new/", "/a": "/new/a", "/../a": "/new/a"}),
        ("/a*", "/{1} é", {"/a*/b": "/%7B1%7D%20%C3%A9/b"}),
    ],
)
async def test_a_prefix_is_replaced_by_whole_segments(tmp_path, prefix, new, targets):
    path = {"type": "ReplacePrefixMatch", "replacePrefixMatch": new}
    rewrite = at(prefix) | filtered("URLRewrite", path=path, hostname="inner")
    redirect = at(prefix, method="PUT") | filtered("RequestRedirect", path=path)
    async with serving(tmp_path, rewrite, redirect) as rig:
        for asked, wanted in targets.items():
            response = await response_to(rig, f"PUT {asked}")
            assert response["location"].decode() == f"http://shop{wanted}"
            client, pod = await rig.exchange(get(asked.encode())), await rig.accept()
            request = await pod.message()
            assert (request.line.split()[1].decode(), request["host"]) == (wanted, b"inner")
            await pod.say(ok(b"", b"Connection: close"))
            await client.message()


@pytest.mark.parametrize(
    ("asked", "location"),
    [
        ({"statusCode": 303}, "http://shop:81/a?b"),
        ({"scheme": "https"}, "https://shop/a?b"),
        ({"scheme": "https", "port": 80}, "https://shop:80/a?b"),
        ({"hostname": "new", "port": 80}, "http://new/a?b"),
        ({"path": {"type": "ReplaceFullPath", "replaceFullPath": "/c"}}, "http://shop:81/c?b"),
    ],
)
async def test_a_redirect_keeps_what_it_does_not_name(tmp_path, asked, location):
    async with serving(tmp_path, filtered("RequestRedirect", **asked), port=81) as rig:
        response = await response_to(rig, "GET /a?b")
        assert response.status == asked.get("statusCode", 302)
        assert response["location"].decode() == location


async def test_fields_are_set_added_and_removed_in_both_directions(tmp_path):
    edits = {"set": pairs(a='{"x":1}', A="ignored"), "add": pairs(b="2"), "remove": ["c"]}
    sides = "Request", "Response"
    filters = [filtered(f"{side}HeaderModifier", **edits)["filters"][0] for side in sides]
    fields = b"A: 1", b"B: 1", b"C: 1"
    async with serving(tmp_path, {"filters": filters}) as rig:
        client, pod = await rig.exchange(get(b"/", *fields)), await rig.accept()
        messages = []
        for _ in range(3):  # The C code carries the later ones.
            messages.append(await pod.message())
            await pod.say(ok(b"", *fields))
            messages.append(await client.message())
            await client.say(get(b"/", *fields))
        for message in messages:
            assert [message.all(name) for name in "abc"] == [[b'{"x":1}'], [b"1", b"2"], []]


@pytest.mark.parametrize(
    ("pattern", "origin", "is_allowed"),
    [
        ("https://*.a.test:443", "https://x.y.a.test", True),
        ("https://*.a.test", "https://a.test", False),
        ("https://*.a.test", "https://xa.test", False),
        ("https://*.a.test", "https://b.test/.a.test", False),
        ("https://*", "https://a.test", True),
        ("https://*", "https://a.test:81", False),
        ("*", "http://a.test:81", True),
        ("*", "null", False),
    ],
)
async def test_only_the_filter_decides_which_sites_may_read(tmp_path, pattern, origin, is_allowed):
    rule = filtered("CORS", allowOrigins=[pattern], allowMethods=["*"], allowCredentials=True)
    async with serving(tmp_path, rule) as rig:
        asked = f"OPTIONS /|Origin: {origin}|Access-Control-Request-Method: PUT"
        preflight = await response_to(rig, asked)
        assert preflight.all("access-control-allow-methods") == [b"PUT"] * is_allowed
        client, pod = await rig.asked(get(b"/", b"Origin: " + origin.encode()))
        await pod.say(ok(b"", b"Access-Control-Allow-Origin: *"))
        for response in (preflight, await client.message()):
            assert response.all("access-control-allow-origin") == [origin.encode()] * is_allowed
