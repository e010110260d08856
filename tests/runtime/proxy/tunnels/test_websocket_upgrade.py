"""WebSocket upgrades and the tunnels behind them; plain TCP listeners."""

import socket

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.model import BackendState
from tests.runtime.proxy.messages import get, head, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_COOKIE_20M
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING, silent_tcp_tunnel, tunnel


async def test_an_accepted_upgrade_becomes_a_tunnel_both_ways(tmp_path):
    async with scripted(tmp_path) as rig:
        client = await rig.exchange(OPENING)
        backend = await rig.accept()
        request = await backend.head()
        assert request.line == b"GET /chat HTTP/1.1"
        assert (request["upgrade"], request["connection"]) == (b"websocket", b"Upgrade")
        assert request["sec-websocket-key"] == b"dGhlIHNhbXBsZSBub25jZQ=="
        await backend.say(ACCEPTING)
        response = await client.head()
        assert response.status == 101
        assert (response["upgrade"], response["connection"]) == (b"websocket", b"Upgrade")
        assert response["sec-websocket-accept"] == b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        for word in (b"\x81\x05hello", b"GET /not-a-request HTTP/1.1\r\n\r\n", bytes(range(256))):
            await client.pass_to(backend, word)
            await backend.pass_to(client, word)
        await rig.settled(tunnels=1, exchanges=1, descriptors=2)


async def test_frames_that_come_with_the_handshake_reach_the_other_end_in_order(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.head_forwarded(OPENING + b"early ")
        await client.say(b"bird")
        await backend.silent(0.02)
        await backend.say(ACCEPTING + b"worm")
        assert (await client.head()).status == 101
        await client.hear(b"worm")
        await backend.hear(b"early bird")
        await client.pass_to(backend, b"!")


async def test_a_large_early_frame_goes_through_a_slow_client(tmp_path):
    frame = bytes(range(256)) * 12_000
    async with scripted(tmp_path) as rig:
        client = await rig.exchange(OPENING, receive_bytes=4_096)
        backend = await rig.accept_head()
        rig.nursery.start_soon(backend.say, ACCEPTING + frame)
        assert (await client.head()).status == 101
        assert await client.exactly(len(frame)) == frame


@pytest.mark.parametrize("early", [b"", get(b"/evil")])
async def test_a_refused_upgrade_is_passed_on_and_nothing_behind_it_is_a_request(rig: Rig, early):
    client, backend = await rig.head_forwarded(OPENING + early)
    await backend.say(head(b"HTTP/1.1 403 Forbidden", b"Content-Length: 3") + b"no!")
    response = await client.message()
    assert (response.status, response.body) == (403, b"no!")
    assert response["connection"] == b"close"
    await client.ended()
    await backend.silent()
    await client.close()
    await rig.settled(idle_upstreams=1, descriptors=1)


@pytest.mark.parametrize(
    "answer",
    [
        ACCEPTING,
        head(b"HTTP/1.1 101 Switching Protocols", b"Upgrade: h2c", b"Connection: Upgrade"),
        head(b"HTTP/1.1 101 Switching Protocols"),
    ],
)
async def test_a_switch_that_nobody_asked_for_becomes_502(rig: Rig, answer):
    client, backend = await rig.asked()
    await backend.say(answer + b"evil")
    response = await client.message()
    assert (response.status, response["server"]) == (502, b"meshlb")
    await client.ended()
    await backend.gone()


async def test_a_switch_to_another_protocol_than_asked_for_becomes_502(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.head_forwarded(OPENING)
        await backend.say(ACCEPTING.replace(b"websocket", b"chat"))
        assert (await client.message()).status == 502
        await backend.gone()


@pytest.mark.parametrize(
    "request_",
    [
        get(b"/", b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAM"),
        OPENING.replace(b"websocket", b"h2c"),
        OPENING.replace(b"websocket", b"h2c, HTTP/2.0"),
        OPENING.replace(b"websocket", b"HTTP/2.0"),
        OPENING.replace(b"websocket", b"TLS/1.2"),
        OPENING.replace(b"HTTP/1.1", b"HTTP/1.0"),
        OPENING.replace(b"Connection: Upgrade\r\n", b""),
    ],
)
async def test_an_upgrade_to_more_http_or_a_faulty_one_is_left_out_and_logged(rig: Rig, request_):
    with capture_logs() as logged:
        client = await rig.exchange(request_)
        backend = await rig.accept()
        request = await backend.message()
        assert not {"upgrade", "http2-settings", "connection"} & {
            name.decode() for name, _ in request.fields
        }
        await backend.answer(client)
    (line,) = [line for line in logged if "without its Upgrade header" in line["event"]]
    assert "pgrade" in line["reason"]


@pytest.mark.parametrize(
    ("request_", "answered"),
    [
        (OPENING.replace(b"dGhlIHNhbXBsZSBub25jZQ==", b"short"), b"websocket"),
        (OPENING.replace(b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n", b""), b"WebSocket"),
        (OPENING.replace(b": 13", b": 8"), b"websocket"),
        (OPENING.replace(b"websocket", b"SPDY/3.1"), b"SPDY/3.1"),
        (OPENING.replace(b"websocket", b"Tcp"), b"tcp"),
        (OPENING.replace(b"websocket", b"a/1, b"), b"b"),
        (post(b"{}", b"Connection: Upgrade", b"Upgrade: tcp"), b"tcp"),
        (post(b"{}", b"Connection: Upgrade", b"Upgrade: tcp", b"Expect: 100-continue"), b"tcp"),
        (post_chunked(b"{}").replace(b"Host", b"Connection: Upgrade\r\nUpgrade: x\r\nHost"), b"x"),
    ],
)
async def test_whatever_both_ends_agree_on_becomes_a_tunnel(tmp_path, request_, answered):
    async with scripted(tmp_path) as rig:
        client = await rig.exchange(request_)
        backend = await rig.accept()
        request = await backend.message()
        assert request["connection"] == b"Upgrade"
        assert request["upgrade"] in request_
        assert request.body == (b"{}" if request_.startswith(b"POST") else b"")
        await backend.say(ACCEPTING.replace(b"websocket", answered) + b"\0")
        response = await client.head()
        assert (response.status, response["upgrade"]) == (101, answered)
        await client.hear(b"\0")
        await client.pass_to(backend, get())
        await client.fin()
        await backend.ended()
        await backend.pass_to(client, b"the rest")


async def test_a_websocket_is_opened_though_h2c_was_offered_too_and_the_101_names_neither(rig: Rig):
    client = await rig.exchange(OPENING.replace(b"websocket", b"h2c, websocket"))
    backend = await rig.accept()
    assert (await backend.head())["upgrade"] == b"websocket"
    await backend.say(ACCEPTING.replace(b"Upgrade: websocket\r\n", b""))
    response = await client.head()
    assert (response.status, response["upgrade"]) == (101, b"websocket")
    await client.pass_to(backend, b"frame")


async def test_only_websocket_tunnels_get_a_close_frame(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.asked(OPENING.replace(b"websocket", b"tcp"))
        await backend.say(ACCEPTING.replace(b"websocket", b"tcp"))
        await client.head()
        await rig.plane.drain(timeout_s=0.5)
        assert await client.remains() == b""
        assert await backend.remains() == b""


async def test_bytes_after_a_refused_upgrade_with_a_body_are_not_taken_for_a_request(rig: Rig):
    request = post(b"{}", b"Connection: Upgrade", b"Upgrade: tcp")
    client, backend = await rig.asked(request + get(b"/evil"))
    await backend.say(head(b"HTTP/1.1 404 Not Found", b"Content-Length: 0"))
    assert (await client.message())["connection"] == b"close"
    await backend.silent()


async def test_the_switch_carries_the_cookie(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        client = await rig.exchange(OPENING)
        backend = await rig.accept_head("s1")
        await backend.say(ACCEPTING)
        cookie = (await client.head()).cookie
        again = await rig.exchange(OPENING[:-2] + b"Cookie: " + cookie + b"\r\n\r\n")
        backend = await rig.accept("s1")
        assert "cookie" not in await backend.head()
        await backend.say(ACCEPTING)
        assert "set-cookie" not in await again.head()
        await rig.settled(tunnels=2, exchanges=2, descriptors=4)


@pytest.mark.parametrize("early", [b"", b"a frame, which leaves the request to Python"])
async def test_the_switch_keeps_a_backends_cookie_that_has_the_name_of_ours(tmp_path, early):
    two_cookies = '[[pool.app.sticky]]\nby = "cookie"\nname = "ID"\nsame_site = "none"'
    async with scripted(tmp_path, sticky=two_cookies) as rig:
        client, backend = await rig.head_forwarded(OPENING + early)
        await backend.say(ACCEPTING[:-2] + b"Set-Cookie: ID=theirs\r\n\r\n")
        theirs, *ours = (await client.head()).all("set-cookie")
        assert theirs == b"ID=theirs"
        assert [each.partition(b"=")[0] for each in ours] == [b"ID+app+http"]


async def test_a_living_tunnel_keeps_its_pin_alive(tmp_path, unhurried):
    async with scripted(tmp_path, sticky='[[pool.app.sticky]]\nby = "cookie"\nttl = "1s"') as rig:
        client, backend = await tunnel(rig)
        rig.table.touched.clear()
        (key,) = rig.table.pins
        for _ in range(5):
            await trio.sleep(0.3)
            await client.pass_to(backend, b"ping")
        assert rig.table.pins[key].is_live(rig.table.now())
        assert rig.table.touched


async def test_either_end_may_close_a_tunnel(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        await client.say(b"bye")
        await client.close()
        assert await backend.rest() == b"bye"
        await backend.close()
        await rig.settled()
        client, backend = await tunnel(rig)
        await backend.say(b"bye")
        await backend.close()
        assert await client.rest() == b"bye"
        await client.close()
        await rig.settled()


async def test_a_reset_goes_through_a_tunnel_in_either_direction(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        client.reset()
        assert await backend.broken() == b""
        client, backend = await tunnel(rig)
        backend.reset()
        assert await client.broken() == b""


async def test_a_client_that_leaves_before_the_switch_leaves_nothing_behind(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.head_forwarded(OPENING)
        backend.say_now(ACCEPTING)
        client.reset()
        await backend.gone()
        await rig.settled()


async def test_a_half_closed_client_of_a_tunnel_still_hears_the_backend(tmp_path):
    async with scripted(tmp_path, listener="abort_on_close = false") as rig:
        client = await rig.exchange(OPENING + b"all I say")
        await client.fin()
        backend = await rig.accept_head()
        await backend.say(ACCEPTING)
        assert await backend.rest() == b"all I say"
        await client.head()
        await backend.say(b"the rest")
        await backend.close()
        assert await client.rest() == b"the rest"


async def test_a_tcp_listener_passes_bytes_of_any_kind(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client = await rig.exchange(b"\x00\xffnot HTTP\n")
        backend = await rig.accept()
        await backend.hear(b"\x00\xffnot HTTP\n")
        await backend.pass_to(client, b"220 ready\r\n")
        await client.fin()
        await backend.ended()
        await backend.say(b"bye")
        await backend.close()
        assert await client.rest() == b"bye"


async def test_a_backend_may_speak_first_on_a_tcp_listener(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client, backend = await silent_tcp_tunnel(rig)
        await backend.pass_to(client, b"220 welcome\r\n")


async def test_a_tcp_client_is_pinned_by_its_address(tmp_path):
    async with scripted(tmp_path, "s1", "s2", protocol="tcp", sticky=BY_ADDRESS) as rig:
        for _ in range(4):
            client = await rig.exchange(b"hello")
            await (await rig.accept("s1")).hear(b"hello")
            await client.close()
        assert [claim.backend for claim in rig.table.claims] == ["s1"]
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        client = await rig.exchange(b"hello")
        await (await rig.accept("s2")).hear(b"hello")
        assert [claim.moved_from for claim in rig.table.claims] == ["", "s1"]


async def test_tcp_clients_without_a_backend_are_reset_counted_and_logged_once(tmp_path, unhurried):
    async with scripted(tmp_path, protocol="tcp") as rig:
        rig.origins["s1"].close()
        with capture_logs() as logged:
            for _ in range(3):
                client = await rig.client()
                assert await client.broken() == b""
        await rig.settled()
        assert rig.tally.unserved == 3
        reasons = [line["reason"] for line in logged if "no backend accepted" in line["event"]]
        assert reasons
        assert len(reasons) == len(set(reasons))


async def test_a_tcp_client_that_leaves_while_it_is_decided_leaves_nothing_behind(tmp_path):
    async with scripted(tmp_path, protocol="tcp", sticky=BY_ADDRESS) as rig:
        rig.table.answers = trio.Event()
        client = await rig.client()
        await eventually(lambda: bool(rig.table.claims))
        client.reset()
        await rig.settled()


async def test_a_tcp_client_that_half_closes_while_it_is_decided_is_served(tmp_path):
    async with scripted(tmp_path, protocol="tcp", sticky=BY_ADDRESS) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(b"all I say")
        client.stream.socket.shutdown(socket.SHUT_WR)
        await eventually(lambda: bool(rig.table.claims))
        rig.table.answers.set()
        backend = await rig.accept()
        assert await backend.rest() == b"all I say"
        await backend.say(b"answer")
        await backend.close()
        assert await client.rest() == b"answer"
