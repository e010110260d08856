"""Connections that leave one data plane for another one, as in an upgrade."""

import hashlib
import os

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.net.fd_passing import FdChannel
from meshlb.proxy.upgrade import handover
from meshlb.proxy.upgrade.staying_connections import REQUEST_IN_FLIGHT_S, StayingConnections
from tests.runtime.proxy.listeners.proxy_headers import BY_TLS, ENDS, EXPECTS_PROXY
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import DictTable, Rig, eventually, scripted
from tests.runtime.proxy.sticky import KEYED
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.tunnels.opening import tunnel
from tests.runtime.proxy.upgrade.successor import BY_HEADER_4S, move, successor_of
from tests.runtime.proxy.wire import Wire


async def test_an_idle_client_goes_on_in_the_other_plane(rig: Rig):
    client, _ = await rig.answered()
    async with successor_of(rig) as successor:
        await client.say(get(b"/next"))  # Nobody has taken it up yet.
        assert move(rig, successor) == 1
        await rig.settled(idle_upstreams=1, descriptors=1)
        again = await rig.accept()
        assert (await again.message()).line == b"GET /next HTTP/1.1"
        await again.answer(client, b"next")
        assert successor.in_use["clients"] == 1


async def test_a_client_that_is_announced_as_one_of_tls_is_that_in_the_other_plane(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client, _ = await rig.answered(BY_TLS + get())
        async with successor_of(rig) as successor:
            assert move(rig, successor) == 1
            await client.say(get())
            request = await (await rig.accept()).message()
            assert request["x-forwarded-for"] == ENDS.source.host.encode()
            assert request["x-forwarded-proto"] == b"https"


async def test_a_head_that_is_split_by_the_move_at_any_byte_is_one_head(rig: Rig):
    request = get(b"/whole", b"X-Some: field")
    clients = [await rig.exchange(request[:at]) for at in range(1, len(request))]
    await eventually(
        lambda: all(c.partial_request for c in rig.downstreams) and len(rig.downstreams) > 9
    )
    async with successor_of(rig) as successor:
        assert move(rig, successor) == len(clients)
        recorder = successor.record()
        for at, client in enumerate(clients, start=1):
            assert (await client.response_to(request[at:])).status == 200
        assert len(recorder.requests) == len(clients)


async def test_an_exchange_ends_where_it_began_and_its_client_moves_then(rig: Rig):
    client, backend = await rig.asked()
    async with successor_of(rig) as successor:
        assert move(rig, successor) == 0
        await backend.say(ok(b"old"))
        answer = await client.message()
        assert answer.body == b"old"
        assert "connection" not in answer
        await client.say(get())
        await eventually(lambda: move(rig, successor) == 1)
        again = await rig.accept_request()
        await again.answer(client, b"new")


async def test_a_tunnel_that_arrives_in_a_sockmap_is_reset_and_logged(rig: Rig):
    client, _ = await tunnel(rig)
    async with successor_of(rig) as successor:
        batch = handover.next_batch(rig.plane)
        batch.states[0]["tunnel"][0][4] = ["relay", 0, 0]
        copies = [sock.dup() for sock in batch.sockets]
        batch.on_confirmed()
        with capture_logs() as logs:
            handover.adopt_batch(successor.plane, batch.states, copies)
        with pytest.raises(trio.BrokenResourceError):
            await client.stream.receive_some()
        assert [line["event"].partition(":")[0] for line in logs] == ["tunnel reset"]


async def test_newcomers_wait_for_the_successor(rig: Rig):
    handover.pause(rig.plane)
    client = rig.connect_now()
    client.say_now(get())
    await client.silent()
    assert rig.tally.accepted == 0
    async with successor_of(rig):
        backend = await rig.accept_request()
        await backend.answer(client, b"next")


async def test_bytes_under_way_in_both_directions_arrive_once_and_in_order(tmp_path):
    size = 3_000_000
    to_backend, to_client = os.urandom(size), os.urandom(size)
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)

        async def say(wire: Wire, message: bytes) -> None:
            for start in range(0, size, 50_000):
                await wire.stream.send_all(message[start : start + 50_000])
                await trio.sleep(0.001)
            await wire.fin()

        async def hear(wire: Wire, message: bytes) -> None:
            heard = hashlib.sha256()
            while piece := await wire.some(10_000):
                heard.update(piece)
            assert heard.digest() == hashlib.sha256(message).digest()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(say, client, to_backend)
            nursery.start_soon(say, backend, to_client)
            await trio.sleep(0.02)  # Both are in full flow, and nobody reads: backlogs.
            async with successor_of(rig) as successor:
                nursery.start_soon(hear, client, to_client)
                nursery.start_soon(hear, backend, to_backend)
                await eventually(lambda: move(rig, successor) == 1)
                await eventually(lambda: not len(successor.plane.tunnels))
                assert not len(successor.plane.tunnels)


@pytest.mark.parametrize("side", ["client", "backend"])
async def test_a_tunnel_that_is_closed_on_one_side_stays_half_open(tmp_path, side):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        ended, other = (client, backend) if side == "client" else (backend, client)
        await ended.fin()
        await other.ended()
        async with successor_of(rig) as successor:
            assert move(rig, successor) == 1
            await other.pass_to(ended, b"still here")
            await other.fin()
            await ended.ended()
            await eventually(lambda: not len(successor.plane.tunnels))
            assert not len(successor.plane.tunnels)


async def test_messages_of_a_quiet_tunnel_go_on_in_both_directions(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        for number in range(20):
            await client.pass_to(backend, b"to %d" % number)
            await backend.pass_to(client, b"fro %d" % number)
        async with successor_of(rig) as successor:
            await client.say(b"under way")
            await eventually(lambda: move(rig, successor) == 1)
            await backend.hear(b"under way")
            for number in range(20):
                await client.pass_to(backend, b"to %d" % number)
                await backend.pass_to(client, b"fro %d" % number)
            await client.close()
            await backend.gone()


async def test_a_tunnel_keeps_its_pin_alive_in_the_other_plane(tmp_path, unhurried):
    async with scripted(tmp_path, sticky=BY_HEADER_4S) as rig:
        client, backend = await tunnel(rig, KEYED)
        async with successor_of(rig) as successor:
            assert move(rig, successor) == 1
            rig.table.touched.clear()
            assert successor.backend().connections == 1
            await eventually(lambda: bool(rig.table.touched))
            assert rig.table.touched
            await client.close()
            await backend.ended()
            await backend.close()
            await eventually(lambda: not successor.backend().connections)


async def test_connections_that_are_put_back_work_as_before(tmp_path):
    async with scripted(tmp_path) as rig:
        idle = await rig.exchange(get(b"/half")[:-2])
        client, backend = await tunnel(rig)
        await eventually(
            lambda: len(rig.downstreams) == 1 and bool(rig.downstreams[0].partial_request)
        )
        handover.pause(rig.plane)
        taken = handover.next_batch(rig.plane)
        assert len(taken.states) == 2
        await client.say(b"meanwhile")
        await idle.say(b"\r\n")
        await backend.silent()
        taken.put_back()
        rig.plane.use_table(rig.table, rig.table.now)
        handover.resume(rig.plane)
        await backend.hear(b"meanwhile")
        other = await rig.accept_request()
        await other.answer(idle)
        await backend.pass_to(client, b"back")


async def test_connections_of_removed_listeners_and_backends_are_closed_or_only_counted(rig: Rig):
    idle = await rig.client()
    client, backend = await tunnel(rig)
    await eventually(lambda: rig.tally.connections == 1)
    async with successor_of(rig, 'name = "web"', 'name = "other"') as successor:
        assert move(rig, successor) == 2
        await idle.ended()
        await client.pass_to(backend, b"on")


async def test_a_claim_that_is_open_at_the_pause_is_made_again_if_the_upgrade_fails(tmp_path):
    async with scripted(tmp_path, sticky=BY_HEADER_4S) as rig:
        rig.table.answers = closed = trio.Event()
        client = await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        handover.pause(rig.plane)
        reopened = DictTable()
        rig.plane.use_table(reopened, reopened.now)
        handover.resume(rig.plane)
        await (await rig.accept_request()).answer(client)
        assert reopened.claims == rig.table.claims
        closed.set()


@pytest.mark.parametrize("pieces", [[get(b"/2")], [post(b"hello")], [post(b"hello")[:-3], b"llo"]])
async def test_a_queued_request_goes_on_waiting_in_the_new_process(tmp_path, pieces):
    async with scripted(tmp_path, pool='max_connections = 1\nqueue_timeout = "1m"') as rig:
        client, backend = await rig.asked()
        waiting = await rig.exchange(pieces[0])
        await eventually(lambda: len(rig.backend().capacity.waiting) == 1)
        async with successor_of(rig) as successor:
            assert not rig.backend().capacity.waiting
            assert move(rig, successor) == 1
            for piece in pieces[1:]:
                await waiting.say(piece)
            again = await rig.accept()
            assert (await again.message()).body == (b"" if b"/2" in pieces[0] else b"hello")
            await again.answer(waiting, b"next")
            await backend.answer(client, b"old")
            assert move(rig, successor) == 1


async def test_a_queued_request_is_served_if_no_process_takes_over(tmp_path):
    async with scripted(tmp_path, pool='max_connections = 1\nqueue_timeout = "1m"') as rig:
        client, backend = await rig.asked()
        waiting = await rig.exchange(get(b"/2"))
        await eventually(lambda: len(rig.backend().capacity.waiting) == 1)
        handover.pause(rig.plane)
        await waiting.silent()
        rig.plane.use_table(rig.table, rig.table.now)
        handover.resume(rig.plane)
        await backend.say(ok(b"1"))
        assert (await backend.message()).line == b"GET /2 HTTP/1.1"
        await backend.say(ok(b"2"))
        assert [(await each.message()).body for each in (client, waiting)] == [b"1", b"2"]


async def test_an_idle_tls_client_is_served_during_the_pause_and_told_to_reconnect(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=site.listener) as rig:
        client = await site.client(rig)
        await eventually(lambda: rig.tally.handshakes == 1 and len(rig.downstreams) == 1)
        handover.pause(rig.plane)
        await client.say(get())
        await (await rig.accept_request()).say(ok(b"in time"))
        response = await client.message()
        assert (response.body, response["connection"]) == (b"in time", b"close")


async def test_an_earlier_process_closes_silent_clients_and_serves_half_a_head(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=site.listener) as rig:
        silent, slow = await site.client(rig), await site.client(rig)
        await slow.say(get()[:-2])
        await eventually(
            lambda: any(getattr(each, "partial_request", b"") for each in rig.downstreams)
        )
        handover.pause(rig.plane)
        lingering = StayingConnections(rig.plane)
        lingering.stand_down()
        await trio.sleep(REQUEST_IN_FLIGHT_S + 0.1)
        lingering.drain_connections()
        await silent.ended()
        await slow.say(b"\r\n")
        await (await rig.accept_request()).answer(slow)


async def test_an_earlier_process_serves_no_request_behind_a_long_response(rig: Rig):
    client, backend = await rig.asked()
    await backend.say(ok(b"late")[:-1])
    await client.until(b"lat")
    await client.say(get(b"/pipelined"))
    handover.pause(rig.plane)
    lingering = StayingConnections(rig.plane)
    lingering.stand_down()
    lingering.drain_connections()
    await backend.say(b"e")
    await client.until(b"e")
    await client.ended()


@pytest.mark.parametrize("has_asked", [True, False])
async def test_a_client_that_has_moved_may_open_http2_only_with_its_first_bytes(
    tmp_path, has_asked
):
    async with scripted(tmp_path, listener="http2 = true") as rig:
        client = await rig.exchange(get() * has_asked)
        if has_asked:
            await (await rig.accept_request()).answer(client)
        await client.say(b"PRI")
        await eventually(lambda: len(rig.downstreams) == 1)
        async with successor_of(rig) as successor:
            assert move(rig, successor) == 1
            await client.say(b" * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert (await client.exactly(12) == b"HTTP/1.1 505") == has_asked


async def test_a_crowd_is_handed_over_in_several_loads(rig: Rig):
    for _ in range(handover.MOVES_PER_MESSAGE_MAX + 1):
        await rig.exchange(b"GET")
    await eventually(
        lambda: sum(bool(each.partial_request) for each in rig.downstreams) == len(rig.clients)
    )
    handover.pause(rig.plane)
    taken = handover.next_batch(rig.plane)
    assert len(taken.states) == handover.MOVES_PER_MESSAGE_MAX
    taken.put_back()
    rig.plane.use_table(rig.table, rig.table.now)
    handover.resume(rig.plane)


async def test_a_lingering_process_does_not_wait_long_to_move_a_busy_client(rig: Rig, unhurried):
    client, backend = await rig.asked()
    async with successor_of(rig) as successor, trio.open_nursery() as nursery:
        channel, there = FdChannel.pair()
        nursery.start_soon(handover.receive_connections, successor.plane, FdChannel(there))
        unhurried.autojump_threshold, still_s = 0.001, unhurried.autojump_threshold
        with trio.fail_after(2 * handover.MOVE_S_MAX):
            await handover.send_connections(rig.plane, [channel], timeout_s=NEVER_S)
        unhurried.autojump_threshold = still_s
        await backend.answer(client)
    rig.plane.use_table(rig.table, rig.table.now)
    handover.resume(rig.plane)
