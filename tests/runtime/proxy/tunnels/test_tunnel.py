"""Tunnels over real sockets: order, back-pressure, half-close, resets, idle time-outs."""

import hashlib
import random
import socket
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio
import trio.testing

from meshlb.net.pipe import Pipe
from meshlb.net.sockets.tcp import unacked_bytes, unread_bytes
from meshlb.tunnel.tunnel import RECHECK_S_MAX, STALL_S_MAX, Tunnel
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tunnels.rig import TunnelRig, running
from tests.runtime.proxy.wire import losing_packets, reset


@pytest.fixture
async def rig() -> AsyncIterator[TunnelRig]:
    async with running() as made:
        yield made


async def used_tunnel(rig: TunnelRig) -> tuple[trio.SocketStream, trio.SocketStream]:
    """Return both ends of a tunnel that has already carried several small messages."""
    client, backend = rig.tunnel()
    for number in range(16):
        await client.send_all(b"message %d" % number)
        await backend.receive_some()
    return client, backend


async def read_into(received: bytearray, stream: trio.SocketStream) -> None:
    async for chunk in stream:
        received += chunk


async def read_all(stream: trio.SocketStream) -> bytes:
    received = bytearray()
    await read_into(received, stream)
    return bytes(received)


async def test_bytes_go_both_ways_and_are_counted_per_direction(rig: TunnelRig):
    client, backend = rig.tunnel()
    await client.send_all(b"ping")
    assert await backend.receive_some() == b"ping"
    await backend.send_all(b"pong!")
    assert await client.receive_some() == b"pong!"
    await client.send_eof()
    await backend.send_eof()
    assert await backend.receive_some() == b""
    assert await client.receive_some() == b""
    assert (rig.counters.relayed_up_bytes, rig.counters.relayed_down_bytes) == (4, 5)
    assert rig.released == 1
    assert rig.watched == 0


async def test_a_half_closed_tunnel_goes_on_in_the_other_direction(rig: TunnelRig):
    client, backend = rig.tunnel()
    await client.send_all(b"request")
    await client.send_eof()
    assert await read_all(backend) == b"request"
    for _ in range(3):
        await backend.send_all(b"more ")
        await trio.sleep(0.01)
    assert rig.released == 0
    await backend.aclose()
    assert await read_all(client) == b"more more more "
    assert rig.released == 1


async def test_a_slow_reader_gets_every_byte_after_the_sender_has_closed(rig: TunnelRig):
    payload = random.Random(7).randbytes(8 << 20)
    client, backend = rig.tunnel()

    async def send() -> None:
        await client.send_all(payload)
        await client.aclose()

    received = bytearray()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        while chunk := await backend.receive_some(300_000):
            received += chunk
            await trio.sleep(0.001)
    assert hashlib.sha256(received).digest() == hashlib.sha256(payload).digest()
    await backend.aclose()


async def test_a_slow_reader_holds_its_sender_back_instead_of_filling_memory(rig: TunnelRig):
    client, _backend = rig.tunnel()
    sent = 0
    with trio.move_on_after(0.5):
        while True:
            sent += await client.socket.send(b"x" * 65_536)
    assert sent < 64 << 20


async def test_bulk_goes_from_socket_to_socket_without_being_read():
    class Counting(Pipe):
        carried = 0

        def splice(self, source_fd: int, target_fd: int) -> tuple[int, bytes]:
            taken, left = super().splice(source_fd, target_fd)
            self.carried += taken - len(left)
            return taken, left

    payload = random.Random(9).randbytes(8 << 20)
    async with running() as rig:
        assert rig.reactor.pipe is not None
        rig.reactor.pipe.close()
        pipe = rig.reactor.pipe = Counting()
        client, backend = rig.tunnel()
        # The share that is spliced depends on how full the sockets' buffers happen to be.
        rounds = 0
        while pipe.carried <= len(payload) / 4 and rounds < 20:
            rounds += 1
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.send_all, payload)
                received = bytearray()
                while len(received) < len(payload):
                    received += await backend.receive_some(300_000)
            assert received == payload
        assert pipe.carried > len(payload) / 4
        carried = pipe.carried
        for _ in range(3):
            await client.send_all(b"message")
            assert await backend.receive_some() == b"message"
        assert pipe.carried - carried <= len(b"message"), "messages are not worth it"
        await client.aclose()
        await backend.aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert rig.counters.relayed_up_bytes == rounds * len(payload) + 3 * len(b"message")


async def test_both_directions_at_once_stay_in_order(rig: TunnelRig):
    client, backend = rig.tunnel()
    up, down = random.Random(1).randbytes(3 << 20), random.Random(2).randbytes(3 << 20)
    got: dict[str, bytes] = {}

    async def send(stream: trio.SocketStream, payload: bytes) -> None:
        view, rng = memoryview(payload), random.Random(3)
        while view:
            size = rng.randint(1, 200_000)
            await stream.send_all(view[:size])
            view = view[size:]
        await stream.send_eof()

    async def receive(name: str, stream: trio.SocketStream) -> None:
        got[name] = await read_all(stream)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, client, up)
        nursery.start_soon(send, backend, down)
        nursery.start_soon(receive, "up", backend)
        nursery.start_soon(receive, "down", client)
    assert got == {"up": up, "down": down}


async def test_a_reset_at_one_end_is_a_reset_at_the_other(rig: TunnelRig):
    client, backend = rig.tunnel()
    reset(client.socket)
    with pytest.raises(trio.BrokenResourceError):
        await backend.receive_some()
    assert rig.released == 1


async def test_bytes_sent_before_a_reset_arrive_before_it(rig: TunnelRig):
    for _ in range(50):
        client, backend = await used_tunnel(rig)
        await client.send_all(bytes(30_000))
        reset(client.socket)
        received = bytearray()
        with pytest.raises(trio.BrokenResourceError):
            await read_into(received, backend)
        assert len(received) == 30_000


async def test_the_last_bytes_before_a_reset_arrive_although_a_splice_meets_it():
    class ResettingBackend(Pipe):
        has_reset = False

        def splice(self, source_fd: int, target_fd: int) -> tuple[int, bytes]:
            if unread_bytes(source_fd) and not self.has_reset:
                self.has_reset = True
                backend.socket._sock.send(b"disk full")
                reset(backend.socket)
            return super().splice(source_fd, target_fd)

    async with running() as rig:
        rig.reactor.pipe.close()
        pipe = rig.reactor.pipe = ResettingBackend()
        client, backend = rig.tunnel()
        with suppress(trio.BrokenResourceError):
            while not pipe.has_reset:
                await client.send_all(bytes(60_000))
                with suppress(trio.ClosedResourceError):
                    await backend.receive_some(1 << 20)
        assert await client.receive_some() == b"disk full"


async def test_the_backlog_of_a_slow_reader_arrives_though_both_sides_have_ended(rig: TunnelRig):
    payload = random.Random(8).randbytes(6 << 20)
    client, backend = await used_tunnel(rig)
    left = memoryview(payload)
    with trio.move_on_after(0.3):
        while left:
            left = left[await client.socket.send(left[:30_000]) :]
    sent = len(payload) - len(left)
    await client.send_eof()
    await backend.send_eof()
    assert await client.receive_some() == b""
    await client.aclose()
    await trio.sleep(0.1)
    assert await read_all(backend) == payload[:sent]


async def gone_behind(payload: bytes, rig: TunnelRig) -> trio.SocketStream:
    """The client of a tunnel whose backend has said `payload` and then reset."""
    client, backend = await used_tunnel(rig)
    await backend.send_all(payload)
    await eventually(lambda: not unacked_bytes(backend.socket))
    reset(backend.socket)
    return client


async def test_a_slow_reader_gets_all_that_came_before_a_reset(rig: TunnelRig):
    payload = random.Random(8).randbytes(1 << 20)
    client = await gone_behind(payload, rig)
    await trio.sleep(0.3)
    received = bytearray()
    with pytest.raises(trio.BrokenResourceError):
        await read_into(received, client)
    assert received == payload
    await eventually(lambda: rig.released == 1)


async def test_an_end_that_reads_nothing_before_a_reset_is_reset_all_the_same(rig: TunnelRig):
    await gone_behind(bytes(1 << 20), rig)
    (tunnel,) = rig.tunnels
    await eventually(lambda: tunnel.upstream.is_lost)
    tunnel.check_deadline(rig.reactor.now)
    assert rig.released == 0
    tunnel.check_deadline(rig.reactor.now + STALL_S_MAX)
    assert rig.released == 1


async def with_unread_bytes_of_a_lost_backend(rig: TunnelRig) -> trio.SocketStream:
    """Return a client that has a backlog, and whose last message has met its backend's reset."""
    client, backend = await used_tunnel(rig)
    with trio.CancelScope() as filling:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.send_all, bytes(64 << 20))
            await eventually(lambda: any(is_stalled(tunnel) for tunnel in rig.tunnels))
            filling.cancel()
    reset(backend.socket)
    await client.send_all(b"late")
    await eventually(lambda: all(tunnel.upstream.is_unwritable for tunnel in rig.tunnels))
    return client


def is_stalled(tunnel: Tunnel) -> bool:
    return bool(tunnel.downstream.backlog and unread_bytes(tunnel.upstream.fd))


async def test_an_end_that_only_writes_is_reset_although_bytes_for_it_are_unread(rig: TunnelRig):
    await with_unread_bytes_of_a_lost_backend(rig)
    (tunnel,) = rig.tunnels
    assert tunnel.check_deadline(rig.reactor.now) == rig.reactor.now
    assert rig.released == 0
    await eventually(
        lambda: tunnel.closed or not tunnel.check_deadline(rig.reactor.now + STALL_S_MAX)
    )
    assert rig.released == 1


async def test_a_tunnel_ends_at_once_if_writes_to_both_sides_have_failed(rig: TunnelRig):
    client = await with_unread_bytes_of_a_lost_backend(rig)
    reset(client.socket)
    await eventually(lambda: rig.released == 1)


async def test_a_sender_learns_that_the_other_end_has_closed(rig: TunnelRig):
    client, backend = await used_tunnel(rig)
    await backend.aclose()
    with suppress(trio.BrokenResourceError):
        while True:  # Until the test takes too long.
            await client.send_all(b"nobody is there")
            await trio.sleep(0.001)
    await eventually(lambda: rig.released == 1)


async def test_an_answer_arrives_though_its_sender_is_gone_and_still_spoken_to(rig: TunnelRig):
    """The client reads late, and says something while the answer is on its way."""
    payload = random.Random(8).randbytes(1 << 20)
    client, backend = await used_tunnel(rig)
    await backend.send_all(payload)
    await eventually(lambda: not unacked_bytes(backend.socket))
    await backend.aclose()
    for _ in range(5):
        await client.send_all(b"are you there?")
        await trio.sleep(0.01)
    received = bytearray()
    with suppress(trio.BrokenResourceError):
        await read_into(received, client)
    assert received == payload


async def test_a_closed_end_does_not_push_its_last_bytes_past_the_bound(rig: TunnelRig):
    client, backend = rig.tunnel()
    await client.send_eof()
    assert await read_all(backend) == b""
    sent = 0
    while not rig.tunnels[0].downstream.backlog:
        sent += await backend.socket.send(bytes(10_000))
        await trio.sleep(0.0005)
    sent += await backend.socket.send(bytes(30_000))
    end = rig.tunnels[0].downstream
    held = len(end.backlog or b"")
    await backend.aclose()
    await trio.sleep(0.05)
    # The kernel may have found room for some of it, or all, though nobody has read.
    assert len(end.backlog or b"") <= held
    assert len(await read_all(client)) == sent
    assert rig.released == 1


async def test_an_idle_tunnel_is_closed_and_a_living_one_renews_its_lease(
    rig: TunnelRig, unhurried
):
    client, backend = rig.tunnel(idle_s=0.6, renew_every_s=0.1)
    for _ in range(8):
        await client.send_all(b".")
        await backend.receive_some()
        await trio.sleep(0.1)
    assert rig.released == 0
    assert rig.renewals >= 2
    assert await client.receive_some() == b""
    assert rig.released == 1


async def test_a_tunnel_that_has_ended_is_not_held_until_it_would_have_been_idle(rig: TunnelRig):
    client, backend = rig.tunnel(idle_s=3_600.0, renew_every_s=3_600.0)
    await client.aclose()
    await backend.aclose()
    await trio.testing.wait_all_tasks_blocked()
    assert rig.released == 1
    deadlines = rig.reactor.deadlines
    assert deadlines.next_at <= trio.current_time() + RECHECK_S_MAX + 1
    deadlines.expire(deadlines.next_at)
    assert deadlines.next_at == float("inf")


async def test_a_tunnel_renews_its_lease_no_more_often_than_it_says(rig: TunnelRig):
    rig.tunnel(idle_s=3_600.0, renew_every_s=300.0)
    now = trio.current_time()
    for later_s in range(0, 1_000, 10):
        rig.reactor.deadlines.expire(now + later_s)
    assert rig.renewals == 4, "after a minute, and then every five minutes"


async def test_a_thousand_tunnels_leave_nothing_behind(rig: TunnelRig):
    for _ in range(10):
        pairs = [rig.tunnel() for _ in range(100)]
        for client, backend in pairs:
            await client.send_all(b"x")
            await client.aclose()
            assert await read_all(backend) == b"x"
            await backend.aclose()
    await eventually(lambda: rig.released == 1_000)
    assert rig.released == 1_000
    assert rig.watched == 0


async def test_a_tunnel_with_a_long_idle_time_out_asks_for_an_early_check(tmp_path, unhurried):
    """Until that check, the timer wheel would keep it in memory after its end."""
    async with scripted(tmp_path, protocol="tcp") as rig:
        await rig.asked()
        (only,), now = rig.plane.tunnels, trio.current_time()
        assert only.check_deadline(now) == now + RECHECK_S_MAX


@pytest.mark.parametrize("reader", ["client", "backend"])
@pytest.mark.parametrize("behavior", ["reads", "stalls", "vanishes"])
async def test_a_tunnel_is_not_idle_while_a_side_reads_from_the_send_buffer(
    rig: TunnelRig, reader, behavior
):
    client, backend = rig.tunnel()
    (tunnel,) = rig.tunnels
    sink = client if reader == "client" else backend
    sink.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    await trio.sleep(1)  # The last ACK, that of the handshake, is older than the time-out.

    def check_after_idle_time() -> None:
        tunnel.params.idle_s = 0.9
        rig.reactor.update_time()
        tunnel.downstream.progress_at = tunnel.upstream.progress_at = rig.reactor.now - 1
        tunnel.check_deadline(rig.reactor.now)

    end = tunnel.downstream if reader == "client" else tunnel.upstream
    if behavior == "vanishes":
        with losing_packets(sink.socket):
            end.sock.send(bytes(1 << 20))
            check_after_idle_time()
    else:
        end.sock.send(bytes(1 << 20))
        await trio.sleep(2)
        if behavior == "reads":
            end = tunnel.downstream if reader == "client" else tunnel.upstream
            queued_bytes = unacked_bytes(end.sock)
            while unacked_bytes(end.sock) == queued_bytes:
                await sink.receive_some()
        check_after_idle_time()
    assert tunnel.closed == (behavior != "reads")
