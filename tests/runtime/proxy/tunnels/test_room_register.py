"""Which connections of a data plane count as those of a room, and how each kind is ended."""

import pytest
import trio

from meshlb.model import POSITIONS
from meshlb.proxy.exchange.streams import room_streams
from meshlb.proxy.exchange.streams.room_streams import UNARY_S_MIN
from meshlb.tunnel import backend_closing
from tests.runtime.proxy.messages import (
    CHUNKS,
    EVENTS,
    EVENTS_START,
    get,
    head,
    ok,
    ok_chunked,
    post,
)
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tunnels.opening import COME_BACK, tunnel

BY_HOST = 'sticky = [{ by = "header", name = "Host", shared = true }]'
MESSAGE = b"\x81\x03abc"


@pytest.fixture
def without_pauses(monkeypatch):
    """A busy machine must not make the test's backend look silent."""
    for name in ("QUIET_S", "QUIET_LATE_S"):
        monkeypatch.setattr(backend_closing, name, 3_600)


def reported(rig) -> list[int]:
    return [count for each in rig.plane.tunnels.rooms.take_reports() for _, count in each.rows]


def close_all_rooms(rig) -> None:
    rig.plane.room_connections.close_rooms(rig.plane.tunnels.rooms.backend_of.values())


async def test_a_room_is_reported_when_clients_come_and_go(tmp_path):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        first, second = await tunnel(rig), await tunnel(rig)
        assert (reported(rig), reported(rig)) == ([2], [])
        for end in first:
            await end.close()
        await eventually(lambda: len(rig.plane.tunnels) == 1)
        assert len([*rig.plane.tunnels]) == 1  # This takes it from the C code.
        assert reported(rig) == [1]
        for end in second:
            await end.close()
        await eventually(lambda: not rig.plane.tunnels)
        assert (reported(rig), rig.plane.tunnels.rooms.backend_of) == ([0], {})


async def test_a_drain_closes_a_busy_websocket_between_two_messages(tmp_path, without_pauses):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        (drained,) = rig.plane.pools["app"].backends.values()
        while True:
            rig.plane.backend_closing.close(drained, POSITIONS)
            await backend.say(MESSAGE[:4])
            if (heard := await client.exactly(4)) != MESSAGE[:4]:
                break
            await backend.pass_to(client, MESSAGE[4:])
            await trio.sleep(0.01)
        assert heard == COME_BACK
        await backend.close()
        assert await client.remains() == b""


async def test_a_websocket_that_stays_within_a_frame_is_cut(tmp_path, without_pauses):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, backend = await tunnel(rig)
        await backend.pass_to(client, MESSAGE[:3])
        while rig.plane.tunnels:
            close_all_rooms(rig)
            await trio.sleep(0.1)
        assert await client.remains() == b""


async def test_a_tcp_connection_of_a_room_is_closed(tmp_path):
    sticky = 'sticky = [{ by = "source-ip", shared = true }]'
    async with scripted(tmp_path, sticky=sticky, protocol="tcp") as rig:
        for _ in range(2):  # The C code knows the second client.
            client = await rig.exchange(b"hello")
            backend = await rig.accept()
            await backend.hear(b"hello")
            await eventually(lambda: len(rig.plane.tunnels.rooms.backend_of) == 1)
            close_all_rooms(rig)
            assert await client.broken() == b""
            assert await backend.broken() == b""


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("rest", [b"\n\n\r\n", b""], ids=["between chunks", "within a chunk"])
async def test_an_event_stream_of_a_room_is_ended(tmp_path, is_known, rest):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, backend = await rig.asked(get())
        for _ in range(2 * is_known):
            await backend.answer(client)
            await client.ask(backend, get())
        await backend.say(EVENTS_START + CHUNKS + b"data: 1" + rest)
        await client.until(b"data: 1")
        await eventually(lambda: len(rig.plane.tunnels.rooms.backend_of) == 1)
        close_all_rooms(rig)
        await (client.until(b"\r\n0\r\n\r\n") if rest else client.broken())
        await backend.gone()
        assert not rig.plane.tunnels.rooms.backend_of


async def test_a_download_of_a_room_may_finish(tmp_path):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, backend = await rig.asked(get())
        await backend.say(b"HTTP/1.1 200 OK\r\n" + CHUNKS + b"data: 1")
        await client.until(b"data: 1")
        close_all_rooms(rig)
        await backend.say(b"23\r\n0\r\n\r\n")
        await client.until(b"23\r\n0\r\n\r\n")


@pytest.mark.parametrize(("size_bytes", "is_stream"), [(10, True), (500_000, False)])
async def test_a_call_with_a_large_message_is_not_taken_for_a_stream(
    tmp_path, size_bytes, is_stream
):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        fields = b"Host: shop\r\nContent-Type: application/grpc-web\r\nContent-Length: 0\r\n"
        client, backend = await rig.asked(b"POST / HTTP/1.1\r\n" + fields + b"\r\n")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.say, b"HTTP/1.1 200 OK\r\n\r\n" + bytes(size_bytes) + b"!")
            await client.until(b"!")
        await trio.sleep(2 * UNARY_S_MIN)
        await eventually(lambda: len(rig.plane.tunnels.rooms.backend_of) == 1)
        close_all_rooms(rig)
        assert len(rig.plane.tunnels.rooms.backend_of) == (not is_stream)
        await backend.close()


async def until_rooms_are_closed(rig) -> None:
    await eventually(lambda: bool(rig.plane.tunnels.rooms.backend_of))
    while rig.plane.tunnels.rooms.backend_of:
        close_all_rooms(rig)
        await trio.sleep(0.05)


async def test_an_unanswered_call_that_its_backend_has_seen_gets_no_503(tmp_path):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, _ = await rig.head_forwarded(post(b"ab", b"Content-Type: application/grpc")[:-1])
        await until_rooms_are_closed(rig)
        response = await client.message()
        assert (response.status, response.all("retry-after")) == (502, [])


BRIEF_FINISH = BY_HOST.replace("shared", 'finish_time = "200ms", shared')


@pytest.mark.usefixtures("either_way")
async def test_a_get_starts_over_a_limited_number_of_times(tmp_path, monkeypatch):
    monkeypatch.setattr(room_streams, "LONG_POLL_S_MIN", 0.0)
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, backend = await rig.asked(get())
        await backend.answer(client)
        await client.ask(backend, get(b"/export"))
        for _ in range(room_streams.MOVES_MAX):
            await eventually(lambda: bool(rig.plane.tunnels.rooms.backend_of))
            close_all_rooms(rig)
            await backend.gone()
            backend = await rig.accept()
            assert (await backend.until(b"\r\n\r\n")).startswith(b"GET /export ")
        close_all_rooms(rig)
        await backend.answer(client)


async def test_the_time_at_the_old_backend_does_not_count_against_a_routes_timeout(tmp_path):
    routes = 'routes = [{ path = "/", pool = "app", timeout = "1h" }]'
    async with scripted(tmp_path, sticky=BY_HOST, listener=routes) as rig:
        client, _ = await rig.asked(get())
        await eventually(lambda: bool(rig.plane.tunnels.rooms.backend_of))
        (exchange,) = rig.plane.tunnels.rooms.backend_of
        ends_at = exchange.state.timeout_at()
        await trio.sleep(2 * room_streams.LONG_POLL_S_MIN)
        exchange.context.reactor.update_time()
        close_all_rooms(rig)
        backend = await rig.accept()
        assert exchange.state.timeout_at() > ends_at
        await backend.until(b"\r\n\r\n")
        await backend.answer(client)


@pytest.mark.parametrize(
    "asked",
    [get(b"/", b"Content-Length: 1") + b"?", get(b"/", b"Authorization: NTLM TlRMTVNTUAABAAAA")],
    ids=["with a body", "with a login on its connection"],
)
async def test_a_get_that_cannot_be_repeated_gets_the_time_of_a_write(tmp_path, asked):
    async with scripted(tmp_path, sticky=BRIEF_FINISH) as rig:
        client, _ = await rig.asked(asked)
        await until_rooms_are_closed(rig)
        assert (await client.remains()).startswith(b"HTTP/1.1 504 ")


EARLIER_RESPONSES = {
    "with a length": ok(b"page"),
    "without a body": head(b"HTTP/1.1 204 No Content"),
    "in chunks, with trailers": ok_chunked(b"page", trailers=(b"Checksum: 1",)),
    "events": EVENTS + b"0\r\n\r\n",
    "an error": head(b"HTTP/1.1 500 Oops", b"Content-Length: 0"),
}


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("earlier", EARLIER_RESPONSES.values(), ids=EARLIER_RESPONSES)
async def test_a_move_waits_for_a_write_on_a_reused_backend_connection(tmp_path, earlier):
    async with scripted(tmp_path, sticky=BY_HOST) as rig:
        client, backend = await rig.asked(get())
        await backend.say(earlier)
        await client.message()
        await client.ask(backend, post(b"edit"))
        await eventually(lambda: bool(rig.plane.tunnels.rooms.unanswered_writes))
        await backend.answer(client)
        assert not rig.plane.tunnels.rooms.unanswered_writes


async def test_a_write_gets_its_time_and_no_invitation_to_repeat(tmp_path):
    async with scripted(tmp_path, sticky=BRIEF_FINISH) as rig:
        client, backend = await rig.asked(post(b""))
        await eventually(lambda: bool(rig.plane.tunnels.rooms.unanswered_writes))
        close_all_rooms(rig)
        await backend.answer(client)
        assert not rig.plane.tunnels.rooms.unanswered_writes
        await client.say(post(b""))
        await until_rooms_are_closed(rig)
        answer = (await client.remains()).lower()
        assert answer.startswith(b"http/1.1 504 ")
        assert b"retry-after" not in answer
