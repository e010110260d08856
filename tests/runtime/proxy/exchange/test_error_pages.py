"""Pages of the configuration in place of the node's own short answers."""

import pytest

from meshlb.config import load
from meshlb.errors import ConfigError
from meshlb.model import BackendState
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE

PAGES = """
http2 = true
trusted_proxies = ["127.0.0.1"]
error_pages = { 4xx = "lost.html", 503 = ["busy.html", "busy.json"], maintenance = "later.html" }
[[listener.routes]]
path = "/closed"
refuse = 403
error_pages = { 403 = "closed.txt" }
[[listener.routes]]
path = "/shut"
refuse = 410
"""


def write_pages(folder) -> None:
    (folder / "lost.html").write_text("<h1>{status} {reason}</h1>{request_id}")
    (folder / "busy.html").write_text("busy")
    (folder / "busy.json").write_text('{"busy": {status}}')
    (folder / "later.html").write_text("later")
    (folder / "closed.txt").write_text("closed " + "x" * 200_000)


def asks(target: bytes, *fields: bytes, method: bytes = b"GET") -> bytes:
    return head(b"%b %b HTTP/1.1" % (method, target), b"Host: a", *fields)


async def test_errors_of_the_node_have_the_pages_of_the_configuration(tmp_path):
    write_pages(tmp_path)
    async with scripted(tmp_path, listener=PAGES) as rig:
        answer = await rig.response_to(asks(b"/shut", b"X-Request-ID: a<b"))
        assert answer.line == b"HTTP/1.1 410 Gone"
        assert answer["content-type"] == b"text/html; charset=utf-8"
        assert answer.body == b"<h1>410 Gone</h1>a&lt;b"
        answer = await rig.response_to(b"nonsense\r\n\r\n")
        assert answer.body.startswith(b"<h1>400 Bad Request</h1>")
        assert len(answer.body) == 24 + 32
        answer = await rig.response_to(asks(b"/closed"))
        assert len(answer.body) == 200_007
        asked = asks(b"/closed", method=b"HEAD")
        answer = await (await rig.exchange(asked)).message(bodiless=True)
        assert (answer["content-length"], answer.body) == (b"200007", b"")


async def test_http2_has_the_pages_too(tmp_path):
    write_pages(tmp_path)
    async with scripted(tmp_path, listener=PAGES) as rig:
        client = await Http2Client.at(rig)
        answer = await client.answer(await client.ask("GET", "/closed"))
        assert (answer.status, len(answer.body)) == (403, 200_007)


async def test_an_error_of_a_backend_stays_as_it_is(tmp_path):
    write_pages(tmp_path)
    async with scripted(tmp_path, listener=PAGES) as rig:
        client, backend = await rig.asked(get())
        await backend.say(head(b"HTTP/1.1 404 Not Found", b"Content-Length: 3") + b"own")
        assert (await client.message()).body == b"own"


@pytest.mark.parametrize(
    ("accept", "body"), [(b"text/html", b"busy"), (b"application/json", b'{"busy": 503}')]
)
async def test_a_pool_in_maintenance_has_a_page_of_its_own(tmp_path, accept, body):
    write_pages(tmp_path)
    async with scripted(tmp_path, "s1", "s2", listener=PAGES) as rig:
        request = asks(b"/", b"Accept: " + accept)
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        rig.backend("s2").set_healthy(False)
        assert (await rig.response_to(request)).body == body
        rig.backend("s2").set_admin_state(BackendState.MAINTENANCE)
        answer = await rig.response_to(request)
        assert (answer.status, answer.body) == (503, b"later")
        assert answer["retry-after"] == b"1"


async def test_sessions_stay_while_a_whole_pool_is_in_maintenance(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE) as rig:
        rig.backend("s2").set_admin_state(BackendState.MAINTENANCE)
        client, backend = await rig.asked(get())
        await backend.say(ok(b"", b"Connection: close"))
        cookie = (await client.message())["set-cookie"].partition(b";")[0]
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        asked = get(b"/", b"Cookie: " + cookie)
        assert (await rig.response_to(asked)).status == 503
        for name in ("s2", "s1"):
            rig.backend(name).set_admin_state(BackendState.UP)
        await rig.answered(asked, b"", b"Connection: close")


async def test_a_reload_reads_pages_again_and_a_missing_one_changes_nothing(tmp_path):
    write_pages(tmp_path)
    async with scripted(tmp_path, listener=PAGES) as rig:
        (tmp_path / "lost.html").write_text("new")
        await rig.reload()
        assert (await rig.response_to(asks(b"/shut"))).body == b"new"
        (tmp_path / "lost.html").unlink()
        with pytest.raises(ConfigError, match=r"lost\.html: No such file"):
            load(tmp_path / "rig.toml")
