"""A route with `retry_on` sends safe requests again, and moves no session."""

import pytest

from meshlb.admin.commands.rollouts import _tally_by_backend
from meshlb.config import parse
from meshlb.config.schema.route import RETRIES_MAX
from meshlb.counters import WorkerCounters
from meshlb.errors import ConfigError
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.http2_end import accepted, before_http2
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE

ROUTE = 'routes = [{ path = "/a", pool = "app", retry_on = [502, 503], retries = 2 }]'


pytestmark = pytest.mark.usefixtures("either_way")


def failure(body: bytes = b"busy", status: int = 503) -> bytes:
    return head(b"HTTP/1.1 %d No" % status, b"Content-Length: %d" % len(body)) + body


@pytest.mark.parametrize("response", [failure(), failure()[:-2]], ids=["whole", "begun"])
async def test_a_first_request_gets_the_response_and_cookie_of_another_backend(tmp_path, response):
    async with scripted(tmp_path, "s1", "s2", listener=ROUTE, sticky=BY_COOKIE) as rig:
        client, first = await rig.asked(get(b"/a"))
        await first.say(response)
        second = await rig.accept_request("s2")
        cookie = (await second.answer(client, b"fine")).cookie
        await client.ask(second, get(b"/a", b"Cookie: " + cookie))
        await second.answer(client)


async def test_a_discarded_response_counts_against_its_backend_but_not_as_an_outcome(tmp_path):
    async with scripted(tmp_path, "s1", "s2", listener=ROUTE) as rig:
        client, first = await rig.asked(get(b"/a"))
        await first.say(failure())
        await (await rig.accept_request("s2")).answer(client)
        assert (rig.backend().failures, rig.tally.requests["app/s1"].retries) == (1, 1)
        results = _tally_by_backend(WorkerCounters(proxy=rig.plane.stats.counters), "app")
        assert (results["s1"].failed, results["s2"].served) == (1, 1)
        assert [row.reason for row in rig.tally.outcome_rows()] == ["served"]


async def test_a_request_that_stays_is_one_failure_of_its_backend(tmp_path):
    async with known(tmp_path, "s1", "s2", listener=ROUTE) as session:
        await session.client.say(session.asks(b"/a"))
        await session.backend.message()
        await session.backend.say(failure())
        for _ in range(2):
            await (await session.rig.accept_request("s1")).say(failure())
        assert (await session.client.message()).status == 503
        assert session.rig.backend().failures == 1


async def test_a_session_stays_and_each_of_its_requests_gets_the_last_response(tmp_path):
    async with known(tmp_path, "s1", "s2", listener=ROUTE) as session:
        backend = session.backend
        for last in (failure(b"last"), ok(b"last")):
            await session.client.say(session.asks(b"/a"))
            await backend.message()
            for _ in range(2):
                await backend.say(failure())
                backend = await session.rig.accept_request("s1")
            await backend.say(last)
            assert (await session.client.message()).body == b"last"


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        (post(b"", path=b"/a"), 503),
        (post(b"x", path=b"/a").replace(b"POST", b"PUT"), 503),
        (get(b"/a"), 500),
        (get(b"/b"), 503),
    ],
    ids=["method", "body", "status", "route"],
)
async def test_other_requests_are_sent_once(tmp_path, asked, status):
    async with scripted(tmp_path, listener=ROUTE) as rig:
        client, backend = await rig.asked(asked)
        await backend.say(failure(status=status))
        assert (await client.message()).status == status


async def test_the_request_of_an_http2_client_is_retried(tmp_path):
    async with scripted(tmp_path, listener="http2 = true\n" + ROUTE) as rig:
        client, backend = await Http2Client.at(rig), None
        for _ in range(2):
            stream = await client.ask(path="/a")
            backend = backend or await rig.accept()
            await backend.message()
            await backend.say(failure())
            backend = await rig.accept_request()
            await backend.say(ok())
            assert (await client.answer(stream)).status == 200


@pytest.mark.parametrize("is_http2", [False, True])
async def test_an_http2_backend_is_asked_again_on_its_connection(tmp_path, is_http2):
    async with before_http2(tmp_path, listener=ROUTE) as rig:
        client, backend = await (Http2Client.at(rig) if is_http2 else rig.client()), None
        for body in (b"busy", b"", b"busy"):  # The C code begins only on an open connection.
            stream = await (client.ask(path="/a") if is_http2 else client.say(get(b"/a")))
            backend = backend or await accepted(rig)
            await backend.say((await backend.request())[0], body, fields={b":status": b"503"})
            await backend.say((await backend.request())[0], b"fine")
            response = await (client.answer(stream) if is_http2 else client.message())
            assert (response.status, response.body) == (200, b"fine")


@pytest.mark.parametrize(
    "options", ["retry_on = [200]", "retries = 2", f"retry_on = [503], retries = {RETRIES_MAX + 1}"]
)
def test_retries_without_sense_or_limit_are_refused(tmp_path, options):
    text = '[pool.app]\nbackend = [{ name = "s1", address = "127.0.0.1:1" }]\n[[listener]]\n'
    text += f'name = "web"\nbind = "127.0.0.1:80"\nroutes = [{{ pool = "app", {options} }}]'
    with pytest.raises(ConfigError, match=r"retry_on|retries"):
        parse(text, directory=tmp_path)
