"""Requests that go by the fast path, and what becomes of those that stop being usual on the way."""

import gzip
import json
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshlb.core.affinity import cache_policy
from meshlb.core.affinity.cookies import cookie_writer
from meshlb.model import BackendName, BackendState
from meshlb.native import is_compiled
from meshlb.net.reactor import Reactor
from meshlb.proxy.fast_path.loading import enable_fast_path
from meshlb.proxy.http1.connection import ConnectionPhase
from tests.runtime.proxy.known import Known, known
from tests.runtime.proxy.messages import get, head, ok, ok_chunked, post
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.routing.rigs import HEALTH_AND_API_POOL
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Origin, Wire
from tests.tasks import running_tasks

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


@pytest.fixture
async def session(tmp_path: Path) -> AsyncIterator[Known]:
    async with known(tmp_path) as found:
        yield found


HEADERS = """
headers = { set_response = { HSTS = "a" }, remove_response = ["X-Powered-By"] }
"""
CHANGING = """
[[listener.routes]]
path = "/api"
pool = "app"
strip_prefix = "/api"
[listener.routes.headers]
set_request = { ACCEPT = "c", b = "{client} {host}{host}", c = "d{client}" }
remove_request = ["x-forwarded-for", "x-1"]
"""


@pytest.mark.parametrize("listener", ["", HEADERS, CHANGING, HEADERS + CHANGING])
async def test_a_usual_exchange_is_forwarded_as_any_other(tmp_path, listener):
    fields = (b"Accept: *", b"X-1: 2", b"X_1: 3", b"X.1: 4", b"X_2: 5")
    answer = ok(b"ok", b"x-powered-by: PHP", b"X_Powered_By: PHP", b"hsts: 0")
    async with known(tmp_path, listener=listener) as session:
        for path in (b"/api/", b"/api/a/b?/api", b"/api/?c", b"/apis"):
            heard = []
            for unusual in (b"Z: y", b"Proxy: y", b"Z: y"):  # This is not usual, nor forwarded.
                before = session.followed
                asked = session.asks(path, *fields, unusual)
                await session.client.say(asked.replace(b"Host: shop", b"Host: Shop.example.:80"))
                request = (await session.backend.message()).raw.replace(b"Z: y\r\n", b"")
                await session.backend.say(answer)
                heard.append((request, (await session.client.message()).raw))
            assert heard[0] == heard[1] == heard[2]
            assert session.followed == before + 1


@pytest.mark.parametrize(
    ("second", "own"), [(b"a=2", b"a=1"), (b"b=2", b"a=1; b=2"), (b" a = 2", b"a=1")]
)
async def test_below_a_prefix_a_cookie_of_the_site_is_left_out_as_ever(tmp_path, second, own):
    async with known(tmp_path, listener=CHANGING) as session:
        before = session.followed
        cookies = b"Cookie: a=1; " + session.cookie + b";" + second
        for unusual in ([b"Proxy: a"], []):
            await session.client.say(get(b"/api/", cookies, *unusual))
            assert (await session.backend.message())["cookie"] == own
            await session.answered()
        assert session.followed == before + 1


async def test_below_a_prefix_a_cookie_of_the_site_is_left_out_of_a_second_field_too(tmp_path):
    async with known(tmp_path, listener=CHANGING) as session:
        for _ in range(2):
            await session.client.say(session.asks(b"/api/", b"Cookie: a=1", b"Cookie: a=2"))
            assert (await session.backend.message())["cookie"] == b"a=1"
            await session.answered()


GUARDED = """
[[listener.routes]]
not_from = ["127.0.0.1"]
refuse = 403
[[listener.routes]]
method = ["POST"]
refuse = 410
"""


ONLY_READING = """
[[listener.routes]]
unless = [{ method = ["GET"] }]
refuse = 403
"""


@pytest.mark.parametrize(("listener", "method"), [(GUARDED, b"post"), (ONLY_READING, b"get")])
async def test_a_method_of_an_access_rule_is_refused_in_lower_case(tmp_path, listener, method):
    async with known(tmp_path, listener=listener) as session:
        await session.exchange()
        await session.client.say(session.asks().replace(b"GET", method))
        assert (await session.client.message()).status == 400


async def test_who_a_route_leaves_alone_takes_the_fast_path_and_nobody_else(tmp_path):
    async with known(tmp_path, listener=GUARDED) as session:
        await session.exchange()
        for client, method, status in (("127.0.0.2", b"GET", 403), ("127.0.0.1", b"POST", 410)):
            place = session.rig.address.host, session.rig.address.port
            with socket.create_connection(place, source_address=(client, 0)) as other:
                asked = session.asks().replace(b"GET", method)
                await trio.to_thread.run_sync(other.sendall, asked)
                answer = await trio.to_thread.run_sync(other.recv, 99)
                assert int(answer.split()[1]) == status
        await session.exchange()


TOLD = [
    [b"X-Forwarded-For: 192.0.2.7", b"X-Forwarded-Proto: https"],
    [b"x-forwarded-for: 192.0.2.7, 10.0.0.1 ", b"X-FORWARDED-PORT: 443", b"x-forwarded-proto:http"],
    [b"X-Forwarded-Proto: https", b"X-Forwarded-Host: shop.example", b"X-Forwarded-For2a: b"],
    [b"X-Forwarded-For:", b"X-Forwarded-Proto: https"],
    [b"X-Forwarded-For: 192.0.2.7"],
    [b"X-Forwarded-For: 192.0.2.7", b"X-Forwarded-For: 10.0.0.1", b"X-Forwarded-Proto: https"],
    [b"Keep-Alive: 300", b"Proxy-Connection: keep-alive", b"X_Api_Key: a", b"X_Forwarded_For: b"],
    [],
]


@pytest.mark.parametrize("told", TOLD)
@pytest.mark.parametrize(
    "listener",
    [
        "",
        'trusted_proxies = ["127.0.0.1"]',
        'trusted_proxies = ["127.0.0.1"]\nheaders = { set_request = { a = "{client}" } }',
    ],
)
async def test_what_proxies_tell_of_a_client_goes_on_as_ever(tmp_path, told, listener):
    async with known(tmp_path, listener=listener) as session:
        heard = []
        for unusual in ([b"Proxy: a"], []):
            await session.client.say(session.asks(b"/", *told, *unusual))
            heard.append((await session.backend.message()).raw)
            await session.answered()
        assert heard[0] == heard[1]


async def test_what_a_cloud_tells_of_a_client_is_usual(tmp_path):
    async with known(tmp_path, listener='trusted_proxies = ["127.0.0.1"]') as session:
        await session.exchange(b"/", *TOLD[0])


PIECES = [
    [ok(b"hello")[:-5], b"hello"],
    [ok(b"hello")[:-3], b"l", b"lo"],
    [ok_chunked(b"hel", b"lo")[:-12], b"2\r\nlo\r\n", b"0\r\n\r\n"],
    [ok_chunked(b"hel", b"lo")[:-14], b"\r\n2\r\nlo\r\n0\r\n\r\n"],
]


@pytest.mark.parametrize("pieces", PIECES)
async def test_a_body_that_comes_behind_its_head_goes_on_at_once(session: Known, pieces):
    await session.ask()
    for piece in pieces:
        assert session.phase is ConnectionPhase.FAST
        await session.backend.say(piece)
        await session.client.hear(piece)
    assert session.phase is ConnectionPhase.HEAD
    assert session.rig.tally.answered[2] == 3
    await session.exchange()


@pytest.mark.parametrize("pieces", PIECES)
async def test_python_goes_on_within_a_response(session: Known, pieces):
    await session.ask()
    for piece in pieces:
        await session.backend.say(piece)
        await session.client.hear(piece)
        session.rig.plane._reactor.leave_fast_path(session.rig.downstreams[0].fd)
        assert session.phase is not ConnectionPhase.FAST
    await session.exchange()


async def test_a_response_that_breaks_off_ends_there(session: Known):
    await session.ask()
    await session.backend.say(ok(b"hello")[:-2])
    await session.client.hear(ok(b"hello")[:-2])
    await session.backend.stream.aclose()
    assert await session.client.rest() == b""


@pytest.mark.parametrize(
    "target",
    [b"/a", b"//a", b"/b;/../a", b"/b%2f../a", b"/a;b", b"/b/..\\a", b"/a/%2e./b", b"/a%2f../b"],
)
async def test_a_known_session_opens_no_closed_path(tmp_path, target):
    closed = 'routes = [{ path = "/a", refuse = 403 }]'
    async with known(tmp_path, listener=closed) as session:
        await session.exchange(b"/b")
        await session.client.say(session.asks(target))
        with trio.fail_after(60):
            assert (await session.client.message()).status == 403


async def test_requests_on_the_fast_path_are_counted(session: Known):
    await session.exchange()
    assert session.followed == 2
    assert session.rig.plane.stats.counters.pins_hit == 2
    assert session.rig.tally.answered[2] == 3
    await session.rig.settled(clients=1, idle_upstreams=1, descriptors=2)


async def test_who_finds_a_place_at_a_backend_is_usual_and_who_waits_for_one_comes_next(tmp_path):
    async with known(tmp_path, pool='max_connections = 2\nqueue_timeout = "1m"') as session:
        others = [await session.rig.client() for _ in range(2)]
        for _ in range(3):
            await session.ask(b"/1")
            before = session.followed
            await others[0].say(session.asks(b"/2"))
            second = await session.rig.accept()
            assert b" /2 " in (await second.message()).line
            assert session.followed == before + 1
            await others[1].say(session.asks(b"/3"))
            await eventually(lambda: session.queue.waiting == 1)
            await second.say(ok(b"2", b"Connection: close"))
            third = await session.rig.accept()
            assert b" /3 " in (await third.message()).line
            assert (session.followed, session.queue.waiting) == (before + 2, 0)
            await third.say(ok(b"3", b"Connection: close"))
            assert [(await other.message()).body for other in others] == [b"2", b"3"]
            await session.answered()
        assert (session.queue.waits, session.queue.waits_failed) == (3, 0)
        assert session.rig.tally.answered[2] == 2 + 3 * 3
        assert session.rig.backend().connections == 0


@pytest.mark.parametrize(
    "pieces",
    [
        [ok(b"hello")[:9], ok(b"hello")[9:]],
        [ok(b"hello")[:-2], b"lo"],
        [ok_chunked(b"hel", b"lo")[:-7], ok_chunked(b"hel", b"lo")[-7:]],
        [head(b"HTTP/1.1 103 Early Hints", b"Link: x"), ok(b"hello")],
        [head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked") + b"5;x=y\r\nhello\r\n0\r\n\r\n"],
        [ok(b"hello", b"Keep-Alive: timeout=0")],
        [b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello"],
    ],
)
async def test_a_response_that_is_not_usual_comes_whole(session: Known, pieces):
    await session.ask()
    for piece in pieces:
        await session.backend.say(piece)
        await trio.sleep(0.01)
    response = await session.client.message()
    while response.line.startswith(b"HTTP/1.1 1"):
        response = await session.client.message()
    assert response.body == b"hello"
    await session.client.say(session.asks(b"/next"))
    backend = session.backend
    if b"Keep-Alive" in pieces[0]:
        backend = await session.rig.accept()
    assert (await backend.message()).line == b"GET /next HTTP/1.1"


async def test_a_large_response_flows(session: Known):
    body = b"0123456789" * 100_000
    await session.ask()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.backend.say, ok(body))
        assert (await session.client.message()).body == body
    await session.exchange()


async def answer_until_full(session: Known, slow: Wire, body: bytes) -> int:
    """Answer a client that reads nothing, until its socket takes no more; how often that was."""
    answered = 0
    while not any(client.backlog for client in session.rig.downstreams):
        await slow.say(session.asks())
        await session.backend.message()
        await session.backend.say(ok(body))
        await trio.sleep(0.001)
        answered += 1
    return answered


async def test_a_client_that_takes_no_more_gets_the_rest_later(session: Known):
    body = b"x" * 60_000
    slow = await session.rig.client(receive_bytes=4_096)
    answered = await answer_until_full(session, slow, body)
    await slow.say(session.asks())
    await session.backend.silent()
    assert session.followed >= answered - 1
    for _ in range(answered):
        assert (await slow.message()).body == body
    await session.backend.message()


async def test_the_last_request_of_a_client_is_answered_as_any_other(session: Known):
    answers = []
    for fields in ([b"Proxy: a"], []):
        client = await session.rig.client()
        await client.say(session.asks(b"/", b"Connection: close", *fields))
        await session.backend.message()
        await session.backend.say(ok(b"bye"))
        answers.append(await client.rest())
    slow, fast = answers
    assert slow == fast
    assert b"\r\nConnection: close\r\n" in fast
    assert session.followed == 2
    await session.rig.settled(clients=1, idle_upstreams=1, descriptors=2)


async def test_a_client_that_may_say_more_is_listened_to_after_the_last_answer(session: Known):
    last = post(b"body", b"Cookie: " + session.cookie, b"Connection: close")
    await session.client.say(last)
    await session.backend.message()
    assert session.phase is ConnectionPhase.FAST
    await session.backend.say(ok(b"bye"))
    assert (await session.client.message()).body == b"bye"
    await session.client.ended()
    await session.client.say(b"more")
    assert session.phase is ConnectionPhase.LINGER
    await session.client.close()
    await session.rig.settled(idle_upstreams=1, descriptors=1)


async def test_a_last_answer_that_is_not_taken_at_once_comes_whole(session: Known):
    body = b"x" * 60_000
    slow = await session.rig.client(receive_bytes=4_096)
    answered = await answer_until_full(session, slow, body)
    for _ in range(answered):
        await slow.message()
    await slow.say(session.asks(b"/", b"Connection: close"))
    await session.backend.message()
    await session.backend.say(ok(body))
    assert (await slow.rest()).endswith(body)


async def test_a_last_request_that_is_not_usual_after_all_is_the_last_one(session: Known):
    await session.ask(b"/", b"Connection: close")
    await session.backend.say(ok(b"hello")[:-2])
    await trio.sleep(0.01)
    await session.backend.say(b"lo")
    assert (await session.client.rest()).endswith(b"hello")


async def test_the_next_request_waits_for_the_response(session: Known):
    await session.ask(b"/1")
    await session.client.say(session.asks(b"/2"))
    await session.backend.silent()
    await session.answered(b"1")
    assert (await session.backend.message()).line == b"GET /2 HTTP/1.1"
    await session.answered(b"2")
    await session.ask(b"/3")
    await session.answered(b"3")


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
@pytest.mark.parametrize("pieces", [1, 2])
async def test_a_backend_that_closes_after_each_answer_is_usual(session: Known, version, pieces):
    answer = ok(b"hello", b"Connection: close").replace(b"1.1", version)
    for turn in range(3):
        before = session.followed
        await session.client.say(session.asks())
        if turn:
            session.backend = await session.rig.accept()
        await session.backend.message()
        assert (session.followed, session.phase) == (before + 1, ConnectionPhase.FAST)
        for piece in (answer,) if pieces == 1 else (answer[:-2], answer[-2:]):
            await session.backend.say(piece)
            await trio.sleep(0.01)
        response = await session.client.message()
        assert (response.body, "connection" in response) == (b"hello", False)
        await session.backend.gone()
        await session.rig.settled(clients=1, descriptors=1)


async def test_a_new_connection_is_kept_where_the_backend_keeps_it(session: Known):
    await session.backend.close()
    await session.rig.settled(clients=1, descriptors=1)
    await session.client.say(session.asks(b"/1"))
    session.backend = await session.rig.accept_request()
    assert session.phase is ConnectionPhase.FAST
    await session.answered()
    await session.exchange(b"/2")
    (upstream,) = session.rig.backend().idle
    assert upstream._sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_a_backend_that_accepts_late_gets_the_request_once(tmp_path, unhurried):
    async with known(tmp_path, pool='connect_timeout = "1m"') as session:
        with session.rig.swallowing():
            await session.backend.close()
            await session.rig.settled(clients=1, descriptors=1)
            await session.client.say(session.asks())
            await session.rig.settled(clients=1, exchanges=1, descriptors=2)
        session.rig.origins["s1"].open()
        session.backend = await session.rig.accept_request()
        await session.answered()
        await session.rig.settled(clients=1, idle_upstreams=1, descriptors=2)


async def test_a_backend_that_refuses_a_new_connection_loses_the_session(tmp_path, unhurried):
    async with known(tmp_path, "s1", "s2") as session:
        session.rig.origins["s1"].close()
        await session.backend.close()
        await session.rig.settled(clients=1, descriptors=1)
        await session.client.say(session.asks())
        session.backend = await session.rig.accept_request("s2")
        await session.answered()


async def test_a_request_that_the_backend_has_not_heard_is_sent_again(session: Known):
    await session.ask()
    await session.backend.stream.aclose()
    session.backend = await session.rig.accept()
    assert (await session.backend.message()).line == b"GET / HTTP/1.1"
    await session.answered()
    assert session.rig.plane.stats.counters.retries == 1


async def test_bytes_that_a_backend_sends_unasked_are_not_taken_for_a_response(session: Known):
    # Both events come in one batch: the bytes were there before the request was sent.
    session.backend.stream.socket._sock.send(ok(b"stale"))
    session.client.stream.socket._sock.send(session.asks())
    backend = await session.rig.accept()
    await backend.message()
    await backend.say(ok(b"fresh"))
    assert (await session.client.message()).body == b"fresh"


async def test_nonsense_of_the_backend_is_answered_for(session: Known):
    await session.ask()
    await session.backend.say(b"nonsense\r\n\r\n")
    assert (await session.client.message()).line.startswith(b"HTTP/1.1 502")


async def test_a_client_that_leaves_ends_its_request(session: Known):
    await session.ask()
    session.client.stream.socket.close()
    await session.backend.gone()
    await session.rig.settled()
    assert session.rig.tally.aborted == 1


async def test_a_backend_that_stays_silent_is_given_up(tmp_path):
    async with known(tmp_path, pool='response_timeout = "200ms"') as session:
        await session.ask()
        assert (await session.client.message()).line.startswith(b"HTTP/1.1 504")


async def test_a_request_with_a_body_goes_the_same_way(session: Known):
    await session.client.say(post(b"body", b"Cookie: " + session.cookie))
    assert (await session.backend.message()).body == b"body"
    assert session.phase is ConnectionPhase.FAST
    await session.answered()
    assert session.rig.tally.requests["app/s1"].up_bytes == 4


@pytest.mark.parametrize(
    "pieces",
    [
        [b"5\r\nhello\r\n0\r\n\r\n"],
        [b"", b"5\r\nhe", b"llo\r\n", b"0\r\n\r\n"],
        [b"5\r\nhello", b"\r\n0\r\n\r\n"],
        [b"5\r\nhello\r", b"\n0\r\n\r\n"],
        [b"5\r\nhel", b"lo\r\n0\r\nX-Sum: 1\r\n\r\n"],
        [b"5\r\nhello\r\n0", b"\r\n\r\n"],
    ],
)
async def test_a_body_in_chunks_arrives_as_it_was_sent(session: Known, pieces):
    fields = (b"Host: shop", b"Transfer-Encoding: chunked", b"Cookie: ")
    for _ in range(2):
        start = head(b"POST / HTTP/1.1", *fields).removesuffix(b"\r\n\r\n")
        await session.client.say(start + session.cookie + b"\r\n\r\n" + pieces[0])
        for piece in pieces[1:]:
            await trio.sleep(0.01)
            await session.client.say(piece)
        message = await session.backend.message()
        assert message.raw.endswith(b"\r\n\r\n" + b"".join(pieces))
        await session.answered()
    size = 2 * sum(map(len, pieces))
    assert session.rig.tally.requests["app/s1"].up_bytes == size


async def test_chunks_that_are_malformed_further_on_are_answered_for(session: Known):
    fields = (b"Host: shop", b"Transfer-Encoding: chunked", b"Cookie: ")
    start = head(b"POST / HTTP/1.1", *fields).removesuffix(b"\r\n\r\n")
    await session.client.say(start + session.cookie + b"\r\n\r\n5\r\nhel")
    await session.backend.until(b"hel")
    assert session.phase is ConnectionPhase.FAST
    await session.client.say(b"loXX0\r\n\r\n")
    assert (await session.client.message()).status == 400
    assert await session.backend.remains() == b""


@pytest.mark.parametrize(
    "fields",
    [
        [b"Cookie: a=b; c=d"],
        [b"Forwarded: for=192.0.2.7;proto=https"],
        [b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAMAAABk"],
    ],
)
async def test_what_libraries_and_proxies_add_is_usual(session: Known, fields):
    before = session.followed
    await session.client.say(session.asks(b"/", *fields))
    message = await session.backend.message()
    assert (session.followed, session.phase) == (before + 1, ConnectionPhase.FAST)
    assert message.all("cookie") == [b"a=b; c=d"] * (fields[0][:6] == b"Cookie")
    assert not {"forwarded", "upgrade", "http2-settings", "connection"} & {
        name.decode() for name, _ in message.fields
    }
    await session.answered()


async def test_a_request_with_a_body_is_not_sent_twice(session: Known):
    await session.client.say(post(b"body", b"Cookie: " + session.cookie))
    await session.backend.message()
    await session.backend.stream.aclose()
    assert (await session.client.message()).line.startswith(b"HTTP/1.1 502")
    await session.rig.origins["s1"].nobody()


@pytest.mark.parametrize("size", [60_000, 100_000, 5_000_000])
async def test_a_large_body_flows(session: Known, size):
    body = b"0123456789" * (size // 10)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.client.say, post(body, b"Cookie: " + session.cookie))
        assert (await session.backend.message()).body == body
    await session.answered()
    assert session.rig.tally.requests["app/s1"].up_bytes == size
    await session.exchange()


async def test_a_body_that_comes_in_pieces_goes_on_at_once(session: Known):
    await session.begin_upload(b"")
    for piece in (b"he", b"ll", b"o"):
        await session.client.say(piece)
        await session.backend.hear(piece)
        assert session.phase is ConnectionPhase.FAST
    await session.answered()
    await session.exchange()


async def test_an_answer_that_comes_before_the_end_of_the_body_is_the_last_one(session: Known):
    await session.begin_upload(b"he")
    await session.backend.say(head(b"HTTP/1.1 413 Too Large", b"Content-Length: 0"))
    answer = await session.client.message()
    assert answer.status == 413
    assert answer["connection"] == b"close"
    await session.backend.gone()


async def test_a_request_behind_a_body_waits_for_its_turn(session: Known):
    await session.begin_upload(b"he")
    await session.client.say(b"llo" + session.asks(b"/next"))
    await session.backend.hear(b"llo")
    await session.backend.silent()
    await session.answered()
    assert (await session.backend.message()).line == b"GET /next HTTP/1.1"
    await session.answered()


async def test_a_client_that_leaves_within_a_body_ends_its_request(session: Known):
    await session.begin_upload(b"he")
    await session.client.fin()
    await session.backend.gone()
    await session.rig.settled()
    assert session.rig.tally.aborted == 1


async def test_a_backend_that_leaves_within_a_body_is_answered_for(session: Known):
    await session.begin_upload(b"he")
    session.backend.reset()
    assert (await session.client.message()).status == 502


async def test_a_body_that_makes_no_progress_is_given_up(tmp_path):
    async with known(tmp_path, listener='timeouts = { idle = "200ms" }') as session:
        await session.begin_upload(b"he")
        assert (await session.client.message()).status == 408


async def test_the_access_log_has_the_same_line(tmp_path):
    log = tmp_path / "access.log"
    async with known(tmp_path, listener=f'access_log = "{log}"') as session:
        for _ in range(2):
            await session.client.say(session.asks(b"/a?b=c", b"User-Agent: x"))
            await session.backend.message()
            await session.answered()
        await session.client.say(session.asks(b"/a?b=c", b"User-Agent: x", b"Proxy: a"))
        await session.backend.message()
        await session.answered()
        await eventually(lambda: log.exists() and log.read_text().count("\n") == 5)
        fast, slow = [json.loads(line) for line in log.read_text().splitlines()[-2:]]
        assert fast.keys() == slow.keys()
        differs = {name for name in fast if fast[name] != slow[name]}
        assert differs <= {"at", "ms", "total_ms", "connect_ms", "request_id"}


async def test_a_pin_that_moves_takes_its_client_along(tmp_path):
    async with known(tmp_path, "s1", "s2") as session:
        await session.exchange()
        (key, pin), *_ = session.rig.table.pins.items()
        session.rig.table.pins[key] = replace(pin, backend=BackendName("s2"), epoch=1)
        await session.client.say(session.asks())
        other = await session.rig.accept("s2")
        await other.message()
        await other.say(ok())
        assert (await session.client.message()).cookie != session.cookie


async def test_a_backend_under_maintenance_gets_nothing_more(tmp_path):
    async with known(tmp_path, "s1", "s2") as session:
        await session.exchange()
        session.rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        await session.client.say(session.asks())
        await (await session.rig.accept("s2")).message()


async def test_a_login_gets_a_younger_cookie(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_policy, "COOKIE_FRESH_S", 0.0)
    monkeypatch.setattr(cookie_writer, "COOKIE_FRESH_S", 0.0)
    async with known(tmp_path) as session:
        await session.ask()
        await trio.sleep(1.1)  # Cookies count whole seconds.
        await session.backend.say(ok(b"", b"Set-Cookie: app=1"))
        assert len((await session.client.message()).all("set-cookie")) == 2


async def test_new_secrets_have_each_session_decided_on_anew(session: Known):
    await session.exchange()
    session.rig.plane.use_secrets(cookie_secrets=(b"n" * 32,), key_secret=b"k" * 32)
    await session.client.say(session.asks())
    await session.backend.message()
    await session.backend.say(ok())
    assert (await session.client.message()).cookie != session.cookie


async def test_a_node_that_leaves_finishes_the_response(session: Known):
    await session.ask()
    assert session.phase is ConnectionPhase.FAST
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: session.rig.plane.drain(timeout_s=NEVER_S))
        await eventually(lambda: session.rig.plane.draining)
        await session.backend.say(ok(b"last"))
        response = await session.client.message()
        await session.client.close()
    assert response.body == b"last"
    assert response["connection"] == b"close"


async def test_a_node_that_is_stopped_leaves_nothing_half_done(session: Known):
    await session.ask()
    await session.rig.plane.drain(timeout_s=0)
    assert await session.client.broken() == b""


async def test_a_reactor_that_has_run_before_goes_on_counting():
    """What a task has sent in a batch is told from what came before it by the number."""
    reactor = Reactor()
    reactor.batch = 7
    enable_fast_path(reactor)
    async with running_tasks(reactor.run):
        await eventually(lambda: reactor.batch > 7)
    reactor.close()


ROUTES = """
[[listener.routes]]
path = "/api"
pool = "api"
[[listener.routes]]
host = "other.example"
pool = "api"
"""


@pytest.mark.parametrize("name", ["", ', name = "another"'])
async def test_sessions_are_followed_on_each_route_by_the_cookies_of_all_pools(tmp_path, name):
    api = Origin()
    settings = {"listener": ROUTES, "health": HEALTH_AND_API_POOL.format(port=api.port, name=name)}
    async with known(tmp_path, **settings) as session:
        session.rig.origins["a1"] = api
        backends, cookies = {"s1": session.backend}, [session.cookie]
        for turn in range(3):
            for path in (b"/api/1", b"/a", b"/api", b"/"):
                before = session.followed
                asks = get(path, b"Cookie: x=y; " + b"; ".join(cookies))
                await session.client.say(asks)
                name = "a1" if b"api" in path else "s1"
                if name not in backends:
                    backends[name] = await session.rig.accept(name)
                request = await backends[name].message()
                assert (request.line, request["cookie"]) == (b"GET %b HTTP/1.1" % path, b"x=y")
                assert turn == 0 or session.followed == before + 1
                await backends[name].say(ok(path))
                response = await session.client.message()
                assert response.body == path
                cookies += [line.partition(b";")[0] for line in response.all("set-cookie")]
        assert len(cookies) == 2


async def test_a_session_of_the_application_is_followed_until_another_one_begins(tmp_path):
    sticky = '[[pool.app.sticky]]\nby = "app-cookie"\nname = "SID"\n' + BY_COOKIE
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        client = await rig.exchange(get(b"/login"))
        session = Known(rig, client, await rig.accept("s1"), b"SID=1; a=b")
        await session.backend.message()
        await session.backend.say(ok(b"", b"Set-Cookie: SID=1"))
        await client.message()
        await client.say(session.asks())
        assert (await session.backend.message())["cookie"] == session.cookie
        await session.answered()
        await session.ask()
        await session.backend.say(ok(b"", b"Set-Cookie: SID=2"))
        await client.message()
        assert len(rig.table.claims) == 2
        followed = session.followed
        for polling in (b"/?EIO=4&transport=polling", b"/"):
            await client.say(session.asks(polling))
            await session.backend.message()
            await session.answered()
        assert session.followed == followed + 2
        session.cookie = b"SID=2; SID=1"
        await client.say(session.asks())
        await session.backend.message()
        await session.answered()
        await session.ask()


@pytest.mark.parametrize(
    ("kind", "size", "accepts", "is_compressed"),
    [
        (b"text/html", 5_000, b"gzip", True),
        (b"text/html", 5_000, b"br", False),
        (b"text/html", 500, b"gzip", False),
        (b"image/png", 5_000, b"gzip", False),
        (b"text/html\r\nContent-Type: image/png", 5_000, b"gzip", True),
        (b"text/html\r\nContent-Encoding: br", 5_000, b"gzip", False),
        (b"text/html\r\nCache-Control: No-Transform", 5_000, b"gzip", False),
    ],
)
async def test_c_compresses_only_what_gains_by_it(tmp_path, kind, size, accepts, is_compressed):
    async with known(tmp_path, listener="compress = true") as session:
        answer = ok(b"a" * size, b"Content-Type: " + kind)
        for _ in range(2):  # The second time, the decision is remembered.
            await session.ask(b"/", b"Accept-Encoding: " + accepts)
            await session.backend.say(answer[:-10])
            await eventually(session.client.has_news)
            assert session.phase is ConnectionPhase.FAST
            await session.backend.say(answer[-10:])
            body = (await session.client.message()).body
            assert (gzip.decompress(body) if is_compressed else body) == b"a" * size


async def test_a_response_to_head_has_the_fields_of_a_compressed_one(tmp_path):
    async with known(tmp_path, listener="compress = true") as session:
        await session.client.say(
            session.asks(b"/", b"Accept-Encoding: gzip").replace(b"GET", b"HEAD")
        )
        await session.backend.message()
        await session.backend.say(ok(b"a" * 5_000, b"Content-Type: text/html")[:-5_000])
        assert (await session.client.head())["content-encoding"] == b"gzip"


async def test_a_key_in_a_response_to_a_known_session_is_learned(tmp_path):
    rules = BY_COOKIE + '\n[[pool.app.sticky]]\nby = "header"\nname = "X-Job"'
    async with known(tmp_path, sticky=rules) as session:
        await session.ask()
        await session.backend.answer(session.client, b"", b"x-job: 7")
        assert [claim.by for claim in session.rig.table.claims] == ["header"]


@pytest.mark.parametrize("method", [b"PUT", b"PATCH", b"DELETE", b"OPTIONS"])
async def test_a_lock_below_a_prefix_names_the_file_as_the_backend_knows_it(tmp_path, method):
    async with known(tmp_path, listener=CHANGING) as session:
        asked = session.asks(b"/api/a", b"If: </api/a> (<urn:1>)").replace(b"GET", method)
        for _ in range(2):
            await session.client.say(asked)
            assert (await session.backend.message())["if"] == b"</a> (<urn:1>)"
            await session.answered()


@pytest.mark.parametrize("log", ["", 'access_log = "access.log"'])
@pytest.mark.parametrize("answer", [ok(b"late"), ok(b"late", b"A:\tb")], ids=["usual", "unusual"])
async def test_a_request_outlives_a_reload_with_a_smaller_max_head(tmp_path, log, answer):
    async with known(tmp_path, listener=f'max_head = "32KiB"\n{log}') as session:
        await session.ask(b"/", b"Authorization: Bearer " + b"a" * 9_000)
        await session.rig.reload(("32KiB", "8KiB"))
        await session.backend.say(answer)
        assert (await session.client.message()).body == b"late"
        await session.client.say(session.asks())
        await session.backend.message()
        await session.answered()
