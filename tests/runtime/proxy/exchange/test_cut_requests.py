"""A request that a backend may have seen gets no answer that invites its client to repeat it."""

import math
from collections.abc import Awaitable, Callable

import pytest
import trio

from meshlb.core.protocols.http2.frames import ErrorCode
from meshlb.proxy.admission import access_policy, client_register
from meshlb.proxy.data_plane import address_draining, start_reload_drain
from meshlb.proxy.data_plane.address_draining import cut_addresses
from tests.runtime.proxy.buffers.bodies import BOTH, LARGE
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.listeners.forward_proxy import ALLOW, Names, forwarding, port_of
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import get, head, post
from tests.runtime.proxy.rig import LOGGED, PATIENCE_S, Rig, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.usefixtures("either_way")

Cut = Callable[[Rig], Awaitable[None]]

ROUTED = 'http2 = true\nroutes = [{ path = "/", pool = "app" }]'
BEHIND_PROXY = f'{EXPECTS_PROXY}\ntrusted_proxies = ["127.0.0.1"]'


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


async def expect_520(client: Wire) -> None:
    response = await client.message()
    assert (response.status, response.all("retry-after")) == (520, [])
    assert response["connection"] == b"close"


@pytest.mark.parametrize("cut", [move_address, stop])
@pytest.mark.parametrize(
    ("asked", "expect"), [(get(), expect_reset), (post(b"pay"), expect_520)], ids=["GET", "POST"]
)
async def test_a_first_request_is_logged_and_counted_with_502(tmp_path, asked, expect, cut: Cut):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend = await rig.asked(asked)
        await cut(rig)
        assert not rig.downstreams
        await expect(client)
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
        await (expect_reset if method in (b"GET", b"PUT") else expect_520)(session.client)
        assert cut_count(session.rig) == 1


@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_post_gets_520_on_a_connection_that_python_has_never_seen(
    tmp_path, site: TlsSite, has_tls
):
    async with scripted(tmp_path, listener=site.listener * has_tls) as rig:
        first = await (site.client(rig) if has_tls else rig.client())
        await first.say(get())
        backend = await rig.accept_request()
        await backend.answer(first)
        client = await (site.client(rig) if has_tls else rig.client())
        await client.ask(backend, post(b"pay"))
        await move_address(rig)
        await expect_520(client)


async def test_a_post_gets_520_after_an_interim_response(rig: Rig):
    client, backend = await rig.head_forwarded(post(b"pay", b"Expect: 100-continue")[:-3])
    await backend.pass_to(client, head(b"HTTP/1.1 100 Continue"))
    await client.pass_to(backend, b"pay")
    await move_address(rig)
    await expect_520(client)


async def stop_after_a_moment(rig: Rig) -> None:
    await rig.plane.drain(timeout_s=0.1)


async def revoke_access(rig: Rig) -> None:
    await rig.reload(('"/", pool = "app"', '"/", refuse = 403'))


@pytest.fixture
def patient(monkeypatch) -> None:
    """Let connections linger for as long as a test needs, and end revoked requests at once."""
    for module in (address_draining, start_reload_drain):
        monkeypatch.setattr(module, "CUT_LINGER_S", PATIENCE_S)
    monkeypatch.setattr(start_reload_drain, "CUT_LINGER_FRACTION_MAX", math.inf)
    monkeypatch.setattr(access_policy, "GRACE_S", 0.0)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("cut", [move_address, stop_after_a_moment, revoke_access])
async def test_a_client_that_is_still_uploading_gets_520_and_no_reset(tmp_path, cut: Cut):
    async with scripted(tmp_path, listener=ROUTED) as rig, trio.open_nursery() as nursery:
        client, backend = await rig.head_forwarded(post(LARGE)[: -len(LARGE)])
        nursery.start_soon(cut, rig)
        await backend.gone()
        await client.say(LARGE)
        await expect_520(client)
        await client.ended()
        await client.close()


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("cut", [move_address, stop_after_a_moment, revoke_access])
async def test_an_http2_client_that_is_still_uploading_gets_520_and_no_reset(tmp_path, cut: Cut):
    async with scripted(tmp_path, listener=ROUTED) as rig, trio.open_nursery() as nursery:
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", ends=False)
        await (await rig.accept()).head()
        nursery.start_soon(cut, rig)
        answer = await client.answer(stream)
        await client.send(stream, bytes(200_000), ends=True)
        assert (answer.status, answer.ended, answer.reset) == (520, True, None)
        await client.stream.aclose()


async def test_an_http2_upload_that_does_not_end_keeps_its_520_and_does_not_hold_up_a_move(
    tmp_path,
):
    async with scripted(tmp_path, listener=ROUTED) as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", ends=False)
        await (await rig.accept()).head()
        await move_address(rig)
        assert not rig.downstreams
        answer = client.answers[stream]
        await client.until(lambda: client.goodbye is not None and answer.ended)
        assert answer.status == 520
        assert answer.reset in (None, ErrorCode.NO_ERROR)


async def test_the_520_has_the_error_page_for_502(tmp_path):
    (tmp_path / "unknown.html").write_text("check your order")
    (tmp_path / "busy.html").write_text("try again")
    pages = 'error_pages = { 502 = "unknown.html", 503 = "busy.html" }'
    async with scripted(tmp_path, listener=pages) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, post(b"pay", b"Accept: text/html"))
        await move_address(rig)
        response = await client.message()
        assert (response.status, response.body) == (520, b"check your order")


@pytest.mark.usefixtures("patient")
async def test_a_request_that_got_503_reaches_no_backend_while_its_connection_lingers(tmp_path):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig, trio.open_nursery() as nursery:
        await rig.origins["s1"].skip_probes()
        rig.table.answers = trio.Event()
        client = await rig.exchange(post(b"pay", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        nursery.start_soon(move_address, rig)
        assert (await client.message()).status == 503
        rig.table.answers.set()
        await rig.origins["s1"].nobody()
        await client.close()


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
        response = await client.message()
        assert (response.status, response.all("retry-after")) == (502, [])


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
        await expect_520(client)
        assert cut_count(rig) == 1


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(
    "change",
    [('"/", pool = "app"', '"/", refuse = 403'), ("http2 = true", f"http2 = true\n{BEHIND_PROXY}")],
    ids=["request", "connection"],
)
async def test_revoked_access_cuts_and_counts_requests_in_the_same_way(tmp_path, change):
    async with scripted(tmp_path, listener=ROUTED) as rig:
        client, _ = await rig.asked(post(b"pay"))
        http2_client = await Http2Client.at(rig)
        stream = await http2_client.ask("POST")
        await rig.accept_request()
        await rig.reload(change)
        await expect_520(client)
        assert (await http2_client.answer(stream)).status == 520
        assert cut_count(rig) == 2


@pytest.mark.usefixtures("patient")
async def test_an_http2_connection_serves_further_requests_after_one_was_cut(tmp_path):
    routes = ROUTED.replace("[{", '[{ path = "/open", pool = "app" }, {')
    async with scripted(tmp_path, listener=routes) as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("POST")
        await rig.accept_request()
        await revoke_access(rig)
        assert (await client.answer(stream)).status == 520
        stream = await client.ask("GET", "/open")
        await (await rig.accept_request()).say(head(b"HTTP/1.1 204 No Content"))
        assert (await client.answer(stream)).status == 204


@pytest.mark.parametrize("cut", [move_address, stop])
async def test_with_http2_a_post_gets_520_and_a_get_is_reset(tmp_path, cut: Cut):
    async with scripted(tmp_path, listener=f"http2 = true\n{LOGGED}") as rig:
        client = await Http2Client.at(rig)
        streams = []
        for method in ("POST", "GET"):
            streams.append(await client.ask(method))
            await rig.accept_request()
        await cut(rig)
        posted, got = [await client.answer(stream) for stream in streams]
        assert (posted.status, posted.ended, posted.reset) == (520, True, None)
        assert (got.fields, got.reset) == ([], ErrorCode.INTERNAL_ERROR)
        assert cut_count(rig) == 2
    logged = [(line["status"], line["error"]) for line in log_lines(tmp_path)]
    assert logged == [(502, "aborted")] * 2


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


async def test_a_stop_reserves_the_time_that_its_cuts_take(tmp_path, monkeypatch):
    """A worker that still cut thousands of requests at the time-out was killed."""
    monkeypatch.setattr(start_reload_drain, "CUT_S_PER_CONNECTION", 10.0)
    async with scripted(tmp_path) as rig:
        client, backend = await rig.head_forwarded(post(b"order"))
        drain = trio.CancelScope(deadline=trio.current_time() + 3_600)
        await rig.plane._reserve_time_for_cuts(drain, 0)
        assert drain.deadline < trio.current_time() + 3_590
        await client.close()
        await backend.close()


async def test_a_stop_cuts_the_requests_first_that_must_not_be_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(client_register, "HANG_UPS_PER_BATCH_MAX", 4)
    async with scripted(tmp_path) as rig:
        pairs = [await rig.head_forwarded(request) for request in [get(), post(b"order")] * 2]
        with trio.CancelScope() as killed:  # This ends the cuts after their first batch.
            killed.cancel()
            await rig.plane.clients.cut_in_batches(linger_s=0)
        for client, _ in pairs[1::2]:
            await expect_520(client)
        for client, backend in pairs[::2]:
            await backend.answer(client, b"still served")
