"""Answers that a route gives by itself."""

from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import scripted

SAID = """
[[listener.routes]]
path = "/robots.txt"
exact = true
answer = { text = "User-agent: *\\nDisallow: /caf\u00e9\\n" }
headers.set_response = { "Cache-Control" = "max-age=60", "X-A" = "b" }
[[listener.routes]]
path = "/version"
answer = { text = '{"v": 1}', type = "application/json" }
[[listener.routes]]
method = ["OPTIONS"]
answer = { status = 204 }
headers.set_response.Access-Control-Allow-Origin = "*"
[[listener.routes]]
path = "/closed"
answer = { status = 403, text = "not here" }
[[listener.routes]]
path = "/plain"
answer = {}
"""


async def test_a_route_answers_by_itself(tmp_path):
    async with scripted(tmp_path, listener=SAID) as rig:
        client = await rig.exchange(get(b"/robots.txt"))
        answer = await client.message()
        assert (answer.status, answer.body.decode()) == (
            200,
            "User-agent: *\nDisallow: /caf\u00e9\n",
        )
        assert answer["content-type"] == b"text/plain; charset=utf-8"
        assert (answer["cache-control"], answer["x-a"]) == (b"max-age=60", b"b")
        answer = await client.response_to(get(b"/version"))
        assert (answer["content-type"], answer.body) == (
            b"application/json; charset=utf-8",
            b'{"v": 1}',
        )
        await client.say(head(b"OPTIONS /cart HTTP/1.1", b"Host: a"))
        answer = await client.message(bodiless=True)
        assert (answer.status, answer["access-control-allow-origin"]) == (204, b"*")
        assert "content-length" not in answer
        assert "content-type" not in answer
        for path in (b"/closed", b"/x%2F..%2Fclosed;a=b", b"//closed/a"):
            answer = await client.response_to(get(path))
            assert (answer.status, answer.body) == (403, b"not here"), path
        assert (await client.response_to(get(b"/plain"))).body == b"200 OK\n"


async def test_a_long_security_policy_reaches_the_client(tmp_path):
    policy = "script-src " + " ".join(f"https://cdn{number}.shop.example" for number in range(50))
    route = f'{SAID}headers.set_response.Content-Security-Policy = "{policy}"\n'
    async with scripted(tmp_path, listener=route) as rig:
        assert (await rig.response_to(get(b"/plain")))["content-security-policy"] == policy.encode()
