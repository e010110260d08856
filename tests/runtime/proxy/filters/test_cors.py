"""Routes that the pages of other sites may use."""

import pytest

from meshlb.config.schema.cors import CorsSettings
from meshlb.proxy.filters.cors import Cors
from tests.runtime.proxy.logins.login_service import ALI, USERS
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import eventually, scripted

ROUTES = """
[[listener.routes]]
pool = "app"
users_file = "users"
cors = { origins = ["https://*.shop.test"], methods = ["PUT"], credentials = true, max_age = "1h" }
[[listener.routes]]
path = "/gone"
refuse = 410
cors = { origins = ["https://*.shop.test"] }
[[listener.routes]]
path = "/open"
pool = "app"
cors = { origins = ["*"] }
[[listener.routes]]
path = "/put"
refuse = 410
[[listener.routes]]
path = "/put"
method = ["PUT"]
pool = "app"
cors = { origins = ["https://*.shop.test"], methods = ["*"], headers = ["*"], credentials = true }
[[listener.routes]]
path = "/put"
method = ["POST", "DELETE"]
pool = "app"
cors = { origins = ["https://*.shop.test"], headers = ["X-A"] }
headers.set_response.Access-Control-Allow-Credentials = "true"
"""
PUT = b"Access-Control-Request-Method: PUT"
ALLOWED, OTHER = b"https://www.shop.test", b"https://other.test"
ALLOW_ORIGIN = "access-control-allow-origin"


@pytest.fixture
async def rig(tmp_path):
    (tmp_path / "users").write_text(USERS)
    async with scripted(tmp_path, listener=ROUTES) as rig:
        yield rig


@pytest.mark.parametrize(
    ("origin", "is_allowed"),
    [
        ("https://shop.test", True),
        ("HTTPS://Shop.Test", True),
        ("https://a-1.eu.test:8443", True),
        ("null", True),
        ("https://a_1.eu.test:8443", True),
        ("http://[::1]", True),
        ("https://port.test", True),
        ("", False),
        ("http://shop.test", False),
        ("https://shop.test:444", False),
        ("https://shop.test.evil.test", False),
        ("https://eu.test:8443", False),
        ("https://a.b.eu.test:8443", False),
        ("https://*.eu.test:8443", False),
        ("https://evil.test/https://a.eu.test:8443", False),
    ],
)
def test_an_origin_is_allowed_only_as_a_whole(origin, is_allowed):
    origins = ["https://shop.test", "https://*.eu.test:8443", "null"]
    origins += ["https://port.test:443", "http://[0::01]:080"]
    lines = Cors(CorsSettings.model_validate({"origins": origins})).lines_for(origin.encode())
    allowing = f"Access-Control-Allow-Origin: {origin}\r\n" if is_allowed else ""
    assert lines.decode() == f"{allowing}Vary: Origin\r\n"


def test_responses_do_not_vary_if_all_origins_are_allowed():
    cors = Cors(CorsSettings.model_validate({"origins": ["*"]}))
    assert cors.lines_for(ALLOWED) == cors.lines_for(b"") == b"Access-Control-Allow-Origin: *\r\n"


async def test_only_the_preflight_of_an_allowed_origin_needs_no_login(rig):
    client = await rig.exchange(head(b"OPTIONS / HTTP/1.1", b"Host: a", PUT, b"Origin: " + ALLOWED))
    answer = await client.message()
    assert (answer.status, answer[ALLOW_ORIGIN], answer["vary"]) == (204, ALLOWED, b"Origin")
    assert answer["access-control-allow-methods"] == b"PUT"
    assert answer["access-control-allow-credentials"] == b"true"
    assert answer["access-control-max-age"] == b"3600"
    answer = await client.response_to(get(b"/", b"Origin: " + ALLOWED))
    assert (answer.status, answer[ALLOW_ORIGIN]) == (401, ALLOWED)
    client = await rig.exchange(head(b"OPTIONS / HTTP/1.1", b"Host: a", PUT, b"Origin: " + OTHER))
    answer = await client.message()
    assert (answer.status, ALLOW_ORIGIN in answer) == (401, False)


async def test_each_response_has_the_fields_for_its_own_origin(rig):
    """The same connections serve all requests, so most take the fast path."""
    client, backend = await rig.answered(get(b"/", ALI), b"")
    own = b"Access-Control-Allow-Origin: *"
    for origin, lines, expected in [
        (ALLOWED, (), [ALLOWED]),
        (OTHER, (), []),
        (ALLOWED, (own,), [ALLOWED]),
        (OTHER, (own,), [b"*"]),
    ]:
        await client.ask(backend, get(b"/", ALI, b"Origin: " + origin))
        await backend.say(ok(b"", *lines))
        answer = await client.message()
        assert (answer.all(ALLOW_ORIGIN), answer["vary"]) == (expected, b"Origin")
    for origin, expected in [(OTHER, []), (ALLOWED, [ALLOWED]), (OTHER, [])]:
        await client.say(get(b"/gone", b"Origin: " + origin))
        assert (await client.message()).all(ALLOW_ORIGIN) == expected


def test_methods_are_allowed_as_browsers_spell_them():
    cors = Cors(CorsSettings.model_validate({"origins": ["*"], "methods": ["put", "patch"]}))
    assert b"Methods: PUT, PATCH, patch\r\n" in cors.lines_for(b"")


@pytest.mark.parametrize("line", [PUT, b"Origin: " + ALLOWED])
async def test_other_options_reach_the_backend_which_may_allow_credentials(rig, line):
    client, backend = await rig.asked(head(b"OPTIONS /open HTTP/1.1", b"Host: a", line))
    await backend.say(ok(b"", b"DAV: 1", b"Access-Control-Allow-Credentials: true"))
    answer = await client.message()
    assert (answer["dav"], answer[ALLOW_ORIGIN]) == (b"1", b"*")
    assert answer["access-control-allow-credentials"] == b"true"


async def test_a_preflight_matches_by_its_announced_method_and_gets_names_for_wildcards(rig):
    client, asked = await rig.client(), b"Access-Control-Request-Headers: authorization,x-a"
    for origin, method, status in [(OTHER, PUT, 410), (ALLOWED, b"A: b", 410), (ALLOWED, PUT, 204)]:
        await client.say(
            head(b"OPTIONS /put HTTP/1.1", b"Host: a", b"Origin: " + origin, method, asked)
        )
        answer = await client.message()
        assert answer.status == status
    assert answer["access-control-allow-methods"] == b"PUT"
    assert answer["access-control-allow-headers"] == b"authorization,x-a"
    assert b"Access-Control-Request-Headers" in answer.all("vary")


async def test_a_route_with_a_method_leaves_preflights_that_it_would_fail_to_others(rig):
    client, start = await rig.client(), (b"OPTIONS /put HTTP/1.1", b"Host: a")
    tried = [(b"DELETE", b"x-a", 410), (b"POST", b"x-a,x-b", 410), (b"POST", b"x-a", 204)]
    for method, names, status in tried:
        asked = PUT.replace(b"PUT", method), b"Access-Control-Request-Headers: " + names
        answer = await client.response_to(head(*start, b"Origin: " + ALLOWED, *asked))
        assert answer.status == status
    assert answer["access-control-allow-credentials"] == b"true", "from the header rule"


async def test_a_preflight_is_answered_by_a_route_that_gets_cors_during_its_upload(tmp_path):
    route = '[[listener.routes]]\npool = "app"\npath = "/up"\nbuffer_requests = true'
    async with scripted(tmp_path, listener=route) as rig:
        rig.record()
        fields = b"Host: a", PUT, b"Origin: " + ALLOWED, b"Content-Length: 2"
        client = await rig.exchange(head(b"OPTIONS /up HTTP/1.1", *fields) + b"a")
        await eventually(lambda: rig.plane.stats.counters.buffers.memory_bytes == 1)
        await rig.reload((route, route + '\ncors = { origins = ["*"] }'))
        assert (await client.response_to(b"b")).status == 204
