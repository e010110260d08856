"""A request that a backend may have seen gets no answer that invites its client to repeat it."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from meshlb.core.protocols.http2.frames import ErrorCode
from meshlb.proxy.admission import access_policy
from meshlb.proxy.data_plane.address_draining import cut_addresses
from tests.runtime.proxy.buffers.bodies import BOTH, LARGE
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.listeners.forward_proxy import ALLOW, Names, forwarding, port_of
from tests.runtime.proxy.messages import get, head, post
from tests.runtime.proxy.rig import LOGGED, Rig, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.usefixtures("either_way")

Cut = Callable[[Rig], Awaitable[None]]


async def move_address(rig: Rig) -> None:
    await cut_addresses(rig.plane, ["127.0.0.1"], delivery_timeout_s=0)


async def stop(rig: Rig) -> None:
    await rig.plane.drain(timeout_s=0)


def request_with(method: bytes, *fields: bytes) -> bytes:
    return post(b"pay", *fields).replace(b"POST", method)


def cut_count(rig: Rig) -> int:
    return sum(row.clients for row in rig.tally.outcome_rows() if row.reason == "node_stopped")


async def expect_reset(client: Wire) -> None:
    assert await client.broken() == b""


async def expect_502(client: Wire) -> None:
    response = await client.message()
    assert (response.status, response.all("retry-after")) == (502, [])


@pytest.mark.parametrize("cut", [move_address, stop])
@pytest.mark.parametrize("asked", [get(), post(b"pay")], ids=["GET", "POST"])
async def test_a_first_request_ends_without_a_response_and_is_counted(tmp_path, asked, cut: Cut):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend = await rig.asked(asked)
        await cut(rig)
        await expect_reset(client)
        await backend.gone()
        assert cut_count(rig) == 1
    (line,) = log_lines(tmp_path)
    assert (line["status"], line["error"]) == (502, "aborted")


@pytest.mark.parametrize("cut", [move_address, stop])
@pytest.mark.parametrize("method", [b"POST", b"PATCH", b"MOVE", b"GET", b"PUT"])
async def test_on_a_reused_connection_only_an_idempotent_request_is_reset(tmp_path, method, cut):
    async with known(tmp_path) as session:
        asked = request_with(method, b"Cookie: " + session.cookie)
        await session.client.ask(session.backend, asked)
        await cut(session.rig)
        await (expect_reset if method in (b"GET", b"PUT") else expect_502)(session.client)
        assert cut_count(session.rig) == 1


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("is_reused", [False, True])
async def test_a_connection_that_python_has_never_seen_is_known_as_new_or_reused(
    tmp_path, site: TlsSite, has_tls, is_reused
):
    async with scripted(tmp_path, listener=site.listener * has_tls) as rig:
        first = await (site.client(rig) if has_tls else rig.client())
        await first.say(get())
        backend = await rig.accept_request()
        await backend.answer(first)
        client = await (site.client(rig) if has_tls else rig.client())
        if is_reused:
            await client.ask(backend, get())
            await backend.answer(client)
        await client.ask(backend, post(b"pay"))
        await move_address(rig)
        await (expect_502 if is_reused else expect_reset)(client)


async def test_a_response_of_the_node_itself_makes_a_connection_reused(tmp_path):
    routes = 'routes = [{ path = "/ping", answer = { status = 200, text = "pong" } }]'
    async with scripted(tmp_path, listener=routes) as rig:
        await rig.response_to(get(b"/ping"))
        client = await rig.client()
        await client.response_to(get(b"/ping"))
        await client.say(post(b"pay"))
        await rig.accept_request()
        await move_address(rig)
        await expect_502(client)


async def test_an_interim_response_does_not_make_a_connection_reused(rig: Rig):
    client, backend = await rig.head_forwarded(post(b"pay", b"Expect: 100-continue")[:-3])
    await backend.pass_to(client, head(b"HTTP/1.1 100 Continue"))
    await client.pass_to(backend, b"pay")
    await move_address(rig)
    await expect_reset(client)


async def test_a_post_of_a_browser_gets_502_even_on_a_new_connection(rig: Rig):
    client, _ = await rig.asked(post(b"pay", b"Origin: http://shop.example"))
    await move_address(rig)
    await expect_502(client)


@pytest.mark.parametrize("is_reused", [False, True])
async def test_a_connection_stays_new_or_reused_in_an_upgrade(rig: Rig, is_reused):
    client = (await rig.answered())[0] if is_reused else await rig.client()
    await eventually(lambda: [each.may_move for each in rig.downstreams] == [True])
    async with successor_of(rig) as successor:
        assert move(rig, successor) == 1
        await client.say(post(b"pay"))
        await rig.accept_request()
        await move_address(successor)
        await (expect_502 if is_reused else expect_reset)(client)


async def test_the_502_has_the_error_page_of_its_own_status(tmp_path):
    (tmp_path / "unknown.html").write_text("check your order")
    (tmp_path / "busy.html").write_text("try again")
    pages = 'error_pages = { 502 = "unknown.html", 503 = "busy.html" }'
    async with scripted(tmp_path, listener=pages) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, post(b"pay", b"Accept: text/html"))
        await move_address(rig)
        assert (await client.message()).body == b"check your order"


async def test_a_request_that_no_backend_has_seen_gets_503_also_after_one_that_was_seen(tmp_path):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        client, _ = await rig.answered()
        rig.table.answers = trio.Event()
        await client.say(post(b"pay", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        await move_address(rig)
        response = await client.message()
        assert (response.status, response["retry-after"]) == (503, b"1")
        assert cut_count(rig) == 1


async def test_a_request_whose_backend_has_not_accepted_the_connection_gets_503(rig: Rig):
    await rig.origins["s1"].skip_probes()
    with rig.swallowing():
        client = await rig.exchange(post(b"pay"))
        await eventually(lambda: bool(rig.backend().connections))
        await move_address(rig)
        assert (await client.message()).status == 503


async def test_a_request_that_waits_for_its_second_backend_counts_as_seen(tmp_path):
    route = 'routes = [{ path = "/", pool = "app", retry_on = [500], retry_backoff = "10s" }]'
    async with scripted(tmp_path, "s1", "s2", listener=route) as rig:
        client, first = await rig.asked()
        await first.say(head(b"HTTP/1.1 500 Oops", b"Content-Length: 0"))
        await first.gone()
        await move_address(rig)
        await expect_reset(client)


async def test_a_request_that_is_sent_again_after_a_reset_counts_as_seen(rig: Rig):
    client, backend = await rig.answered()
    await client.ask(backend, get())
    backend.reset()
    with rig.swallowing():
        await eventually(lambda: bool(rig.plane.stats.counters.retries))
        await move_address(rig)
        await expect_reset(client)


async def test_a_post_gets_502_if_no_backend_is_left_for_its_second_attempt(tmp_path):
    shared = f"{BY_HEADER}\nshared = true"  # Its clients get 503 if their backend is out of reach.
    async with scripted(tmp_path, pool=BOTH, sticky=shared) as rig:
        rig.origins["s1"].receive_at_most(65_536)
        client, backend = await rig.head_forwarded(post(LARGE, KEYED))
        backend.reset()
        rig.origins["s1"].close()
        await expect_502(client)


@pytest.mark.parametrize("is_reused", [False, True])
async def test_a_forward_proxy_follows_the_same_rule(tmp_path, is_reused):
    names = Names()
    names.answers = {"a.test": [["127.0.0.1"]]}
    async with forwarding(tmp_path, names, ALLOW) as rig:
        asked = post(b"pay", path=b"http://a.test:%d/" % port_of(rig))
        client = await rig.exchange(asked)
        destination = await rig.accept_request("there")
        if is_reused:
            await destination.answer(client, b"paid", b"Connection: close")
            await client.say(asked)
            await rig.accept_request("there")
        await stop(rig)
        await (expect_502 if is_reused else expect_reset)(client)
        assert cut_count(rig) == 1


async def test_revoked_access_cuts_and_counts_requests_in_the_same_way(tmp_path, monkeypatch):
    monkeypatch.setattr(access_policy, "GRACE_S", 0.0)
    routes = 'http2 = true\nroutes = [{ path = "/", pool = "app" }]'
    async with scripted(tmp_path, listener=routes) as rig:
        client, _ = await rig.asked(post(b"pay"))
        http2_client = await Http2Client.at(rig)
        stream = await http2_client.ask("POST")
        await rig.accept_request()
        await rig.reload(('"/", pool = "app"', '"/", refuse = 403'))
        await expect_reset(client)
        assert (await http2_client.answer(stream)).reset == ErrorCode.INTERNAL_ERROR
        assert cut_count(rig) == 2


async def test_an_http2_stream_is_reset_and_counted(tmp_path):
    async with scripted(tmp_path, listener=f"http2 = true\n{LOGGED}") as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("POST")
        await rig.accept_request()
        await move_address(rig)
        answer = await client.answer(stream)
        assert (answer.fields, answer.reset) == ([], ErrorCode.INTERNAL_ERROR)
        assert cut_count(rig) == 1
    (line,) = log_lines(tmp_path)
    assert (line["status"], line["error"]) == (502, "aborted")


async def test_an_http2_upload_that_the_node_has_answered_is_not_counted_again(tmp_path):
    async with scripted(tmp_path, listener=f"http2 = true\n{LOGGED}", sticky=BY_HEADER) as rig:
        rig.table.answers = trio.Event()
        rig.origins["s1"].close()
        client = await Http2Client.at(rig)
        name, value = KEYED.decode().lower().split(": ")
        stream = await client.ask("POST", "/", (name, value), ends=False)
        await eventually(lambda: bool(rig.table.claims))
        rig.table.answers.set()
        status = (await client.answer(stream)).status
        await move_address(rig)
        assert cut_count(rig) == 0
    assert [line["status"] for line in log_lines(tmp_path)] == [status]
