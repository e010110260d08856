"""What has become of each client is counted once, by reason, route, pool and backend."""

from contextlib import suppress

import pytest
import trio

from meshlb.counters import OUTCOMES_MAX, ListenerCounters
from meshlb.outcomes import STILL_WAITING_AFTER_S, Blame, ClientSample, Reason
from meshlb.proxy.logs.reasons import cause_of
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.routing.rigs import asks, routed, routed_to
from tests.runtime.proxy.tunnels.opening import OPENING, silent_tcp_tunnel, tunnel


async def counted(rig: Rig, **expected: int) -> None:
    def by_reason() -> dict[str, int]:
        return {row.reason: row.clients for row in rig.tally.outcome_rows()}

    with suppress(trio.TooSlowError):
        await eventually(lambda: by_reason() == expected)
    assert by_reason() == expected


async def test_outcomes_name_their_route_pool_and_backend(tmp_path):
    async with routed(tmp_path) as rig:
        for _ in range(3):
            await routed_to(rig, "a1", b"/api/users")
            await rig.response_to(asks(b"/closed", b"any.example"))
        assert set(rig.tally.outcome_rows()) == {
            ("/api", "api", "a1", "served", 3),
            ("/closed", "", "", "denied", 3),
        }


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (head(b"HTTP/1.1 500 Oops", b"Content-Length: 0"), "status_500"),
        (head(b"HTTP/1.1 404 Not Found", b"Content-Length: 0"), "status_404"),
        (ok(b"cut short")[:-1], "backend_closed"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "bad_response"),
    ],
)
async def test_a_bad_response_is_not_served(rig: Rig, response, reason):
    client, backend = await rig.answered()
    await client.ask(backend, get())
    await backend.say(response)
    await backend.close()
    await counted(rig, served=1, **{reason: 1})


async def test_clients_are_counted_while_they_wait_and_when_they_give_up(rig: Rig, unhurried):
    waiting, _ = await rig.asked()
    _, stalling = await rig.asked()
    await stalling.say(ok(b"stalls")[:-1])
    _, streaming = await rig.asked(get(b"/", b"Accept: text/event-stream"))
    await streaming.say(ok(b"pauses")[:-1])
    await tunnel(rig)
    await trio.sleep(3 * STILL_WAITING_AFTER_S)
    await counted(rig, still_waiting=1, body_stalled=1, served=1)
    waiting.reset()
    await counted(rig, still_waiting=1, body_stalled=1, served=1, gave_up=1)


async def test_a_websocket_is_not_served_by_a_page_or_by_its_upgrade_alone(rig: Rig):
    _, backend = await tunnel(rig)
    backend.reset()
    await rig.answered(OPENING)
    await counted(rig, closed_unanswered=1, upgrade_refused=1)


@pytest.mark.parametrize(
    ("question", "answer", "reason"),
    [(b"", b"", "closed_at_once"), (b"?", b"", "closed_unanswered"), (b"?", b"!", "served")],
)
async def test_a_tcp_backend_that_closes_first(tmp_path, question, answer, reason, unhurried):
    async with scripted(tmp_path, protocol="tcp") as rig:
        await rig.origins["s1"].skip_probes()
        client = await rig.exchange(question)
        backend = await rig.accept(talks=False)
        await backend.hear(question)
        await backend.say(answer)
        await backend.close()
        assert await client.rest() == answer
        await client.close()
        await counted(rig, **{reason: 1})


async def test_a_port_scan_is_not_the_fault_of_the_backend(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client, backend = await silent_tcp_tunnel(rig)
        await client.close()
        await backend.ended()
        await backend.close()
        await eventually(lambda: bool(rig.tally.outcomes))
        (row,) = rig.tally.outcome_rows()
        assert Reason[row.reason.upper()].blame in (Blame.CLIENT, Blame.DOUBTFUL)


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_refused_connection_names_its_backend(tmp_path, protocol, unhurried):
    async with scripted(tmp_path, protocol=protocol) as rig:
        rig.origins["s1"].close()
        await rig.exchange(get())
        await eventually(lambda: "connect_refused/app/s1/" in rig.tally.outcomes)


async def test_clients_that_a_full_listener_keeps_out_are_counted_once(tmp_path, unhurried):
    async with scripted(tmp_path, listener="max_connections = 1") as rig:
        await tunnel(rig)
        for _ in range(2):
            await rig.exchange(get())
        await trio.sleep(3 * STILL_WAITING_AFTER_S)
        await counted(rig, served=1, connection_limit=2)


async def test_a_request_that_a_stop_cuts_off_says_so(rig: Rig):
    await rig.asked()
    rig.downstreams[0].cut()
    await counted(rig, node_stopped=1)


def test_the_cause_in_the_log_says_whether_a_backend_had_the_request():
    assert cause_of(Reason.BACKEND_CERT, has_backend=False) == "connect_failed"
    assert cause_of(Reason.BACKEND_CERT, has_backend=True) == "backend_failed"
    assert cause_of(Reason.BODY_STALLED, has_backend=True) == "backend_timeout"


def test_outcomes_beyond_the_limit_lose_only_their_route():
    counters = ListenerCounters()
    for number in range(OUTCOMES_MAX + 9):
        counters.count(Reason.SERVED, f"app/s1//{number}")
    assert [*counters.outcome_rows()][OUTCOMES_MAX:] == [("", "app", "s1", "served", 9)]


@pytest.mark.parametrize("rests", [False, True])
@pytest.mark.parametrize(
    ("senders", "is_dismissed"),
    [("client backend", False), ("backend client", True), ("backend", True)],
)
async def test_a_websocket_is_cut_short_only_if_the_backend_begins_to_close(
    tmp_path, senders, is_dismissed, rests, unhurried
):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        turns = {
            "client": (client, backend, b"\x88\x80mask"),
            "backend": (backend, client, b"\x88\x00"),
        }
        for sender, receiver, frame in map(turns.get, senders.split()):
            await trio.sleep(0.01)
            await sender.pass_to(receiver, frame)
            for each in rig.plane.tunnels if rests else ():
                each.hibernate()
        await backend.close()
        await client.rest()
        await client.close()
        await counted(rig, served=1)
        assert rig.tally.brief_tunnels.total() == is_dismissed


FRAMES = {
    "click": b"\x81\x82maskhi",
    "close": b"\x88\x80mask",
    "TEXT": b"\x81\x02ok",
    "CLOSE": b"\x88\x02\x03\xf3",
    "LOGIN": b"\x88\x02\x11\x31",
    "BOTH": b"\x81\x02no\x88\x00",
}
"""The backend's frames have names in upper case."""


@pytest.mark.parametrize("has_objects", [False, True])
@pytest.mark.parametrize(
    ("story", "dropped"),
    [
        *((it, 1) for it in ("click CLOSE fin", "CLOSE close FIN", "click FIN", "BOTH close FIN")),
        *((it, 0) for it in ("close CLOSE FIN", "click TEXT fin", "click LOGIN close FIN")),
    ],
)
async def test_a_websocket_is_dropped_if_the_backend_ends_it_unasked(
    tmp_path, story, dropped, has_objects, unhurried
):
    async with scripted(tmp_path) as rig:
        ends = await tunnel(rig)
        await trio.sleep(STILL_WAITING_AFTER_S + 2)
        for each in rig.plane.tunnels if has_objects else ():
            each.wake()
        for word in story.split():
            await trio.sleep(0.01)
            sender, receiver = reversed(ends) if word.isupper() else ends
            if word in FRAMES:
                await sender.pass_to(receiver, FRAMES[word])
        await sender.close()
        await receiver.rest()
        await receiver.close()
        await eventually(lambda: not rig.plane.tunnels)
        use = rig.tally.tunnel_use
        assert (use["websockets/app/s1"], use["dropped/app/s1"]) == (1, dropped)


@pytest.mark.parametrize("has_objects", [False, True])
async def test_a_busy_websocket_counts_about_once_a_second(tmp_path, has_objects, unhurried):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        for each in rig.plane.tunnels if has_objects else ():
            each.wake()
        for _ in range(100):
            await trio.sleep(0.5)
            await backend.pass_to(client, FRAMES["TEXT"])
        assert 35 <= rig.tally.tunnel_use["active_s/app/s1"] <= 55


async def test_failures_are_sampled_and_a_slow_body_is_not_the_backends_time(rig: Rig, unhurried):
    client, backend = await rig.answered()
    for _ in range(2):
        await client.say(head(b"POST / HTTP/1.1", b"Host: a", b"Content-Length: 2") + b"x")
        await trio.sleep(2)
        await client.ask(backend, b"y")
        await backend.say(head(b"HTTP/1.1 500 Oops", b"Content-Length: 0"))
        await client.message()
    await counted(rig, served=1, status_500=2)
    samples = map(ClientSample.unpack, rig.tally.samples)
    assert [it.took_ms < 2_000 for it in samples if it.outcome == "status_500"] == [True, True]


async def test_a_slow_body_is_not_the_backends_time_if_python_takes_over(rig: Rig, unhurried):
    client, backend = await rig.answered()
    await client.say(head(b"POST / HTTP/1.1", b"Host: a", b"Content-Length: 2") + b"x")
    await trio.sleep(2)
    await client.ask(backend, b"y")
    await backend.say(head(b"HTTP/1.1 103 Early Hints"))  # C leaves this response to Python.
    await backend.say(head(b"HTTP/1.1 500 Oops", b"Content-Length: 0"))
    await counted(rig, served=1, status_500=1)
    samples = map(ClientSample.unpack, rig.tally.samples)
    assert [it.took_ms < 2_000 for it in samples if it.outcome == "status_500"] == [True]
