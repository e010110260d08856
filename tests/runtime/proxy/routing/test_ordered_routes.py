"""Routes that count in the order of the file."""

from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE

ORDERED = """
first_route_wins = true
[[listener.routes]]
path = "/shop/old/*"
pool = "app"
rewrite = "/archive/{1}"
[[listener.routes]]
path = "/shop"
header = { X-Closed = "*" }
answer = { status = 503, text = "closed" }
[[listener.routes]]
path = "/shop"
pool = "app"
strip_prefix = "/shop"
"""


async def test_the_first_route_decides_for_each_request_of_a_known_session(tmp_path):
    async with scripted(tmp_path, listener=ORDERED, sticky=BY_COOKIE) as rig:
        client = await rig.client()
        cookie = b"a=b"
        for target, fields, line in (
            (b"/shop/a?b", (), b"GET /a?b HTTP/1.1"),
            (b"/shop/a", (), b"GET /a HTTP/1.1"),
            (b"/shop/a", (), b"GET /a HTTP/1.1"),
            (b"/shop/a", (b"X-Closed: 1",), None),
            (b"/shop/a", (), b"GET /a HTTP/1.1"),
            (b"/shop/old/1/2?c=d", (), b"GET /archive/1/2?c=d HTTP/1.1"),
            (b"/shop/old/1/2?c=d", (), b"GET /archive/1/2?c=d HTTP/1.1"),
            (b"/elsewhere", (), b"GET /elsewhere HTTP/1.1"),
        ):
            await client.say(get(target, b"Cookie: " + cookie, *fields))
            if line is None:
                answer = await client.message()
                assert (answer.status, answer.body) == (503, b"closed")
                continue
            origin = await rig.accept("s1")
            assert (await origin.message()).line == line
            await origin.say(ok(b"", b"Connection: close"))
            answer = await client.message()
            for each in answer.all("set-cookie"):
                cookie += b"; " + each.partition(b";")[0]
