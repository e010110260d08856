"""What makes no progress is cut, what makes some is not. No test here asserts how long it took."""

from contextlib import suppress

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.core.protocols.http2.frames import PREFACE, ErrorCode
from meshlb.core.protocols.http2.translation import PREFACE_HEAD
from meshlb.net.deadlines import TICK_S
from meshlb.proxy.http2.connection import STREAMS_MAX
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tunnels.opening import silent_tcp_tunnel
from tests.runtime.proxy.wire import Wire

SHORT_HEAD = 'timeouts = { head = "150ms", idle = "30s" }'
SHORT_IDLE = 'timeouts = { head = "30s", idle = "200ms" }'


async def test_a_head_that_comes_too_slowly_gets_408(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_HEAD) as rig:
        client = await rig.client()
        for byte in get():
            if client.has_news():
                break
            await client.say(bytes((byte,)))
            await trio.sleep(0.02)
        answer = await client.message()
        assert (answer.status, answer["connection"]) == (408, b"close")
        await client.ended()


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """A frame of HTTP/2."""
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


DATA, HEADERS, SETTINGS, PING, CONTINUATION = 0, 1, 4, 6, 9
BEGUN = PREFACE + frame(SETTINGS, 0, 0, b"")
A_FIELD = b"\x00\x01x\x7f\x80\x1e" + bytes(4_000)


@pytest.mark.parametrize(
    ("begun", "dripping"),
    [
        pytest.param(BEGUN, frame(HEADERS, 5, 1, A_FIELD), id="a header list"),
        pytest.param(
            BEGUN + frame(HEADERS, 1, 1, b""), frame(CONTINUATION, 0, 1, b"") * 16, id="its rest"
        ),
        pytest.param(PREFACE_HEAD, b"SM\r\n\r\n", id="the preface"),
        pytest.param(BEGUN, frame(SETTINGS, 0, 0, bytes(6_000)), id="settings"),
        pytest.param(BEGUN, frame(PING, 0, 0, bytes(8)), id="a short frame"),
        pytest.param(BEGUN, frame(DATA, 0, 1, bytes(9_000)), id="a body of no request"),
    ],
)
async def test_a_head_of_http2_that_comes_too_slowly_ends_the_connection(
    tmp_path, unhurried, begun, dripping
):
    async with scripted(tmp_path, listener=f"http2 = true\n{SHORT_HEAD}") as rig:
        client = await rig.exchange(begun)
        with suppress(trio.BrokenResourceError):
            for byte in dripping:
                await client.say(bytes((byte,)))
                await trio.sleep(0.1)
                if not rig.downstreams:
                    break
        await eventually(lambda: not rig.downstreams)


async def test_a_body_by_http2_may_come_slowly(tmp_path, unhurried):
    async with scripted(tmp_path, listener=f"http2 = true\n{SHORT_HEAD}") as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", "/", ("content-length", "20"), ends=False)
        backend = await rig.accept_head()
        body = b"a body of twenty byte"[:20]
        await client.stream.send_all(frame(DATA, 1, stream, body)[:-20])
        for byte in body:
            await trio.sleep(0.1)
            await client.stream.send_all(bytes((byte,)))
        await backend.hear(body)
        await backend.say(ok())
        assert (await client.answer(stream)).status == 200


async def test_the_time_for_a_head_begins_with_its_first_byte(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_HEAD) as rig:
        client = await rig.client()
        await client.silent(0.4)
        rig.record()
        for _ in range(2):
            assert (await client.response_to(get())).status == 200
            await client.silent(0.4)


async def test_a_slow_head_in_the_pipeline_is_cut_after_the_response_before_it(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_HEAD) as rig:
        client, backend = await rig.asked(get() + b"GET / HT")
        await client.silent(0.4)
        await backend.answer(client, b"fine")
        assert (await client.message()).status == 408
        await client.ended()


async def test_an_idle_client_is_sent_away_without_a_word(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        fresh = await rig.client()
        client, _ = await rig.answered()
        await client.ended()
        await fresh.ended()
        await rig.settled(idle_upstreams=1, descriptors=1)


async def test_a_client_that_ends_its_body_with_an_empty_line_is_idle(tmp_path, unhurried):
    async with scripted(tmp_path, listener='timeouts = { head = "100ms", idle = "1s" }') as rig:
        client, backend = await rig.answered(post(b"body") + b"\r\n")
        await client.silent(0.5)
        await client.say(b"\r", b"\n" + get())
        await backend.message()
        await backend.answer(client)
        await client.say(b"\r\n")
        await client.ended()


async def test_a_stalled_upload_gets_408(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client = await rig.exchange(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 9"))
        await client.say(b"abc")
        backend = await rig.accept_head()
        answer = await client.message()
        assert (answer.status, answer["connection"]) == (408, b"close")
        await client.ended()
        await backend.gone()


async def test_an_upload_that_the_backend_does_not_take_gets_504(tmp_path, unhurried):
    start = head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 100000000")
    upload = start + b"x" * 100_000_000  # Made first: it takes longer than a client may be idle.
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client = await rig.client()
        rig.nursery.start_soon(client.say_in_vain, upload)
        await rig.accept_head()
        answer = await client.message()
        assert (answer.status, answer["connection"]) == (504, b"close")


async def test_a_slow_upload_that_makes_progress_is_not_cut(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE, pool='response_timeout = "150ms"') as rig:
        body = b"0123456789"
        client = await rig.client()
        await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 10"))
        backend = await rig.accept()
        for byte in body:
            await client.say(bytes((byte,)))
            await trio.sleep(0.06)
        assert (await backend.message()).body == body
        await backend.answer(client, b"stored")


async def test_a_download_that_nobody_reads_is_cut_with_a_reset(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client, backend = await rig.asked(receive_bytes=4_096)
        await backend.say_in_vain(ok(b"x" * 100_000_000))
        await rig.settled()
        await client.broken()


async def test_the_end_of_a_download_that_nobody_reads_is_cut_too(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        _, backend = await rig.asked(receive_bytes=4_096)
        await backend.say(head(b"HTTP/1.1 200 OK"))
        sent = 0
        while not rig.is_stalled():
            sent += await backend.stream.socket.send(b"x" * 10_000)
            await trio.testing.wait_all_tasks_blocked()
        await backend.close()
        await rig.settled()


@pytest.mark.parametrize("fields", [(), (b"Connection: close",)])
async def test_a_download_that_only_the_kernel_has_taken_is_cut_too(tmp_path, unhurried, fields):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client, backend = await rig.asked(get(b"/", *fields), receive_bytes=4_096)
        await backend.say(ok(b"x" * 300_000))
        await rig.settled(idle_upstreams=1, descriptors=1)
        await client.broken()


async def test_a_download_that_stalls_at_the_backend_is_cut_with_a_reset(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(b"whole")[:-2])
        await client.until(b"who")
        with capture_logs() as logs:
            await client.broken()
        await backend.gone()
        assert [(line["backend"], line["status"]) for line in logs] == [("s1", 504)]
        assert "timeouts.idle" in logs[0]["reason"]


async def test_a_slow_download_that_makes_progress_is_not_cut(tmp_path, unhurried):
    body = b"x" * 1_500_000
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        for fields in ((), (b"Connection: close",)):
            client, backend = await rig.asked(get(b"/", *fields), receive_bytes=65_536)
            rig.nursery.start_soon(backend.say_in_vain, ok(body, b"Connection: close"))
            await client.head()
            left = len(body)
            while left:
                left -= len(await client.some(80_000))
                await trio.sleep(0.02)
            if fields:
                await client.ended()


async def test_a_reader_is_not_cut_for_taking_less_than_the_kernel_asks_for_at_a_time(
    tmp_path, unhurried
):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client, backend = await rig.asked(receive_bytes=65_536)
        rig.nursery.start_soon(backend.say_in_vain, ok(b"x" * 10_000_000))
        await client.head()
        for _ in range(10):
            await client.exactly(80_000)
            await trio.sleep(0.1)


async def test_a_backend_is_not_cut_for_taking_an_upload_as_slowly(tmp_path, unhurried):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        rig.origins["s1"].receive_at_most(65_536)
        client = await rig.client()
        rig.nursery.start_soon(client.say_in_vain, post(b"x" * 20_000_000))
        backend = await rig.accept_head()
        for _ in range(10):
            await backend.exactly(80_000)
            await trio.sleep(0.1)
        assert not client.has_news()


async def test_a_backend_gets_the_whole_response_time_after_a_slow_decision(tmp_path, unhurried):
    async with scripted(tmp_path, sticky=BY_HEADER, pool='response_timeout = "400ms"') as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(get(b"/", KEYED))
        await trio.sleep(0.35)
        rig.table.answers.set()
        backend = await rig.accept_request()
        await trio.sleep(0.25)
        await backend.answer(client, b"in time")


async def test_a_response_that_takes_longer_than_its_ttl_keeps_its_pin_alive(tmp_path, unhurried):
    async with scripted(tmp_path, sticky=BY_HEADER + '\nttl = "1s"') as rig:
        client, backend = await rig.asked(get(b"/", KEYED))
        await backend.say(head(b"HTTP/1.1 200 OK"))
        for _ in range(5):
            await trio.sleep(0.3)
            await backend.say(b"event")
        (pin,) = rig.table.pins.values()
        assert pin.is_live(rig.table.now())
        assert (await client.head()).status == 200


async def test_a_backend_gets_the_whole_response_time_after_a_slow_upload(tmp_path, unhurried):
    async with scripted(tmp_path, pool='response_timeout = "400ms"') as rig:
        message = post(b"body")
        client = await rig.exchange(message[:-1])
        backend = await rig.accept()
        await trio.sleep(0.35)
        await client.ask(backend, message[-1:])
        await trio.sleep(0.25)
        await backend.answer(client, b"in time")


async def test_a_refused_client_that_stays_is_sent_away(rig: Rig, unhurried):
    client = await rig.exchange(b"nonsense\r\n\r\n")
    assert (await client.message()).status == 400
    await client.ended()
    await rig.settled()


async def test_an_expectation_that_the_backend_never_meets_is_the_backends_fault(
    tmp_path, unhurried
):
    async with scripted(tmp_path, pool='response_timeout = "100ms"') as rig:
        client = await rig.exchange(post(b"", b"Expect: 100-continue").replace(b": 0", b": 5"))
        await rig.accept_head()
        assert (await client.message()).status == 504


@pytest.mark.parametrize(
    ("body", "failures"), [(b"", 0), (b"GET / HTTP/1.1\r\n\r\n", 0), (b"x" * 18, 1)]
)
async def test_a_time_out_counts_against_a_backend_only_if_it_has_the_whole_body(
    tmp_path, unhurried, body, failures
):
    async with scripted(tmp_path, pool='response_timeout = "300ms"') as rig:
        client = await rig.exchange(post(b"", b"Expect: 100-continue").replace(b": 0", b": 18"))
        await rig.accept_head()
        await client.say(body)
        assert (await client.message()).status == 504
        assert rig.backend().failures == failures


async def test_a_pause_in_an_early_response_to_a_stalled_upload_is_not_a_failure(
    tmp_path, unhurried
):
    async with scripted(tmp_path, listener=SHORT_IDLE) as rig:
        client = await rig.exchange(post(b"").replace(b": 0", b": 5"))
        backend = await rig.accept_head()
        await backend.say(head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked"))
        await client.head()
        await rig.settled()
        assert rig.backend().failures == 0


async def test_a_silent_tunnel_is_closed(tmp_path, unhurried):
    async with scripted(
        tmp_path, protocol="tcp", listener='timeouts = { tunnel_idle = "1s" }'
    ) as rig:
        client, backend = await silent_tcp_tunnel(rig)
        await eventually(lambda: len(rig.plane.tunnels) == 1)
        await client.ended()
        await backend.ended()
        await rig.settled()


async def test_a_tunnel_that_is_used_now_and_then_stays(tmp_path, unhurried):
    async with scripted(
        tmp_path, protocol="tcp", listener='timeouts = { tunnel_idle = "1s" }'
    ) as rig:
        client, backend = await silent_tcp_tunnel(rig)
        for _ in range(4):
            await trio.sleep(0.4)
            await client.pass_to(backend, b"ping")


async def test_a_whole_response_that_waits_for_its_window_is_cut(tmp_path, unhurried):
    async with scripted(tmp_path, listener=f"http2 = true\n{SHORT_IDLE}") as rig:
        client = await Http2Client.at(rig, window_bytes=100)
        client.takes = False
        stream = await client.ask()
        await (await rig.accept_request()).say(ok(b"x" * 1_000))
        assert (await client.answer(stream)).reset == ErrorCode.INTERNAL_ERROR


async def http2_download(rig: Rig, size_bytes: int, *, receive_bytes: int) -> Wire:
    """Return a client that has asked for a download, with windows that never hold it up."""
    wire = await rig.client(receive_bytes=receive_bytes)
    client = Http2Client(wire.stream, window_bytes=1 << 30)
    client.h2.initiate_connection()
    client.h2.increment_flow_control_window(1 << 30)
    await client.ask()
    backend = await rig.accept_request()
    rig.nursery.start_soon(backend.say_in_vain, ok(b"x" * size_bytes, b"Connection: close"))
    return wire


@pytest.mark.parametrize("size_bytes", [300_000, 10_000_000])
async def test_a_download_by_http2_that_nobody_reads_is_cut_with_a_reset(
    tmp_path, unhurried, size_bytes
):
    async with scripted(tmp_path, listener=f"http2 = true\n{SHORT_IDLE}") as rig:
        client = await http2_download(rig, size_bytes, receive_bytes=4_096)
        await rig.settled()
        await client.broken()


async def test_a_slow_reader_by_http2_is_not_cut(tmp_path, unhurried):
    async with scripted(tmp_path, listener=f"http2 = true\n{SHORT_IDLE}") as rig:
        client = await http2_download(rig, 10_000_000, receive_bytes=65_536)
        for _ in range(10):
            await client.exactly(80_000)
            await trio.sleep(0.1)
        assert rig.in_use["exchanges"] == 1


@pytest.mark.parametrize("unusual", [[], [("proxy", "x")]], ids=["fast path", "Python"])
async def test_other_traffic_by_http2_does_not_delay_a_504(tmp_path, unhurried, unusual):
    settings = {"listener": "http2 = true", "pool": 'response_timeout = "6s"'}
    async with known(tmp_path, **settings) as session:
        client = await Http2Client.at(session.rig)
        await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == STREAMS_MAX)
        stream = await client.ask("GET", "/", ("cookie", session.cookie.decode()), *unusual)
        await session.backend.message()
        for _ in range(13):
            client.h2.ping(b"12345678")
            await client.flush()
            await trio.sleep(0.5)
        assert session.rig.in_use["exchanges"] == 0
        assert (await client.answer(stream)).status == 504


@pytest.mark.parametrize("unusual", [[], [("proxy", "x")]], ids=["fast path", "Python"])
@pytest.mark.parametrize("by_http2", [False, True], ids=["HTTP/1.1", "HTTP/2"])
async def test_only_a_request_gets_the_early_checks_that_its_pool_needs(
    tmp_path, unhurried, by_http2, unusual
):
    settings = {"listener": "http2 = true", "pool": 'response_timeout = "500ms"'}
    async with known(tmp_path, **settings) as session:
        client = await Http2Client.at(session.rig)
        await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == STREAMS_MAX)
        idle = session.rig.downstreams  # An object is checked once when it is made of a struct.
        await trio.sleep(1)
        next_check_at = min(each._check_tick for each in idle) * TICK_S
        assert next_check_at > trio.current_time() + 1, "idle connections are checked early"
        if by_http2:
            await client.ask("GET", "/", ("cookie", session.cookie.decode()), *unusual)
        else:
            await session.client.say(session.asks(b"/", *[b"Proxy: x"] * len(unusual)))
        await session.backend.message()
        await trio.sleep(1)
        assert session.rig.tally.answered[5] == 1
