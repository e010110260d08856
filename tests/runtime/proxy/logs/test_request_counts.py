"""What is counted of each request, and for whom: the listener, the pool, the backend."""

import math

import pytest

from meshlb.counters import BUCKETS_S, ListenerCounters, RequestCounters
from meshlb.proxy.logs.request_counts import FINISHED_MAX, RequestCounts
from tests.runtime.proxy.listeners.forward_proxy import Names, forwarding, port_of
from tests.runtime.proxy.messages import get, head, ok, ok_chunked, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.routing.rigs import asks, routed, routed_to
from tests.runtime.proxy.tunnels.opening import tunnel


def statuses(rig: Rig) -> dict[str, dict[int, int]]:
    """How often each class of status was answered, by pool and backend."""
    return {
        name: {digit: count for digit, count in enumerate(counted.answered) if count}
        for name, counted in rig.tally.requests.items()
    }


def at_s1(rig: Rig) -> RequestCounters:
    return rig.tally.requests["app/s1"]


async def test_requests_count_for_the_backend_that_has_answered(tmp_path):
    async with routed(tmp_path) as rig:
        await routed_to(rig, "s1")
        await routed_to(rig, "a1", b"/api/users")
        await routed_to(rig, "a1", b"/api/users")
        assert (await rig.response_to(asks(b"/", b"old.example"))).status == 308
        assert (await rig.response_to(asks(b"/closed", b"any.example"))).status == 403
        assert statuses(rig) == {"app/s1": {2: 1}, "api/a1": {2: 2}, "/": {3: 1, 4: 1}}
        assert rig.tally.answered[2:5] == [3, 1, 1]


async def test_times_and_both_bodies_count_once_the_response_is_whole(rig: Rig):
    client, backend = await rig.asked(post(b"question"))
    first, rest = ok(b"one" * 5)[:-1], b"e"
    await backend.say(first)
    await client.until(b"one")
    assert statuses(rig) == {}
    await backend.say(rest)
    await eventually(lambda: bool(statuses(rig)))
    counted = at_s1(rig)
    assert (counted.up_bytes, counted.down_bytes) == (8, 15)
    assert counted.first_byte.counts[-1] == counted.duration.counts[-1] == 1
    assert counted.first_byte.sum_us <= counted.duration.sum_us

    await client.ask(backend, get())
    await backend.say(ok_chunked(b"pieces"))
    await client.message()
    assert at_s1(rig).up_bytes == 8


async def test_a_response_that_breaks_off_counts_as_what_it_began_with(rig: Rig):
    for leaves in ("client", "backend"):
        client, backend = await rig.asked()
        await backend.say(ok(b"whole")[:-1])
        await client.until(b"whol")
        if leaves == "client":
            client.close_now()
            await backend.gone()
        else:
            await backend.close()
            await client.ended()
    assert statuses(rig) == {"app/s1": {2: 2}}


async def test_a_request_that_a_backend_fails_to_answer_gets_502(rig: Rig):
    client, backend = await rig.asked(post(b"once"))
    await backend.close()
    assert (await client.message()).status == 502
    assert (await rig.response_to(head(b"GET / HTTP/1.1", b"Host: a", b"Host: b"))).status == 400
    assert statuses(rig) == {"app/s1": {5: 1}, "/": {4: 1}}


async def test_a_backend_that_takes_no_request_has_the_retry(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        rig.origins["s1"].close()
        for _ in range(2):
            client = await rig.exchange(get())
            backend = await rig.accept_request("s2")
            await backend.answer(client, b"", b"Connection: close")
        assert at_s1(rig).retries == 1
        assert rig.tally.requests["app/s2"].retries == 0


async def test_a_websocket_counts_for_its_backend(tmp_path):
    async with scripted(tmp_path) as rig:
        await tunnel(rig)
        assert statuses(rig) == {"app/s1": {1: 1}}


async def test_a_backend_that_is_gone_counts_no_more_and_its_listener_keeps_the_sum(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        for name in ("s1", "s2"):
            await routed_to(rig, name)
        assert statuses(rig) == {"app/s1": {2: 1}, "app/s2": {2: 1}}
        await rig.reload((rig.backend_config("s1"), ""))
        assert statuses(rig) == {"app/s2": {2: 1}}
        assert rig.tally.answered[2] == 2


@pytest.mark.plain
async def test_more_requests_than_are_summed_up_at_a_time_all_count(rig: Rig, monkeypatch):
    monkeypatch.setattr("meshlb.proxy.logs.request_counts.FINISHED_MAX", 2)
    monkeypatch.setattr("meshlb.proxy.logs.request_counts.SIMPLE_STATUS", -1)
    client, backend = await rig.asked()
    for _ in range(4):
        await backend.answer(client)
        await client.ask(backend, get())
    latest = rig.plane.stream_listeners[0].context.recorder.requests.pending.values()
    assert [len(each.finished) for each in latest] == [0]
    await backend.answer(client)
    assert statuses(rig) == {"app/s1": {2: 5}}


async def test_a_forward_proxy_counts_no_destination_by_its_name(tmp_path):
    """Clients choose them, so there may be any number."""
    async with forwarding(tmp_path, Names(), '["127.0.0.1:PORT"]') as rig:
        place = b"127.0.0.1:%d" % port_of(rig)
        client = await rig.exchange(head(b"GET http://%b/ HTTP/1.1" % place, b"Host: a"))
        there = await rig.accept_request("there")
        await there.answer(client, b"four")
        assert statuses(rig) == {"/": {2: 1}}
        assert rig.tally.requests["/"].down_bytes == 4
        assert [*rig.plane.stream_listeners[0].context.recorder.requests.pending] == ["/"]


async def test_each_request_counts_in_the_buckets_of_its_time(tmp_path, unhurried):
    times_s = 0.0, 0.2, 0.2, 0.375, 0.007, 11.0
    async with scripted(tmp_path) as rig:
        still_s, unhurried.autojump_threshold = unhurried.autojump_threshold, math.inf
        client, backend = await rig.asked()
        for took_s in times_s:
            unhurried.jump(took_s)
            await backend.answer(client)
            await client.ask(backend, get())
        unhurried.autojump_threshold = still_s
        expected = [sum(took_s <= bound for took_s in times_s) for bound in BUCKETS_S]
        for histogram in (at_s1(rig).first_byte, at_s1(rig).duration):
            assert histogram.counts == expected
            assert histogram.sum_us == round(1e6 * sum(times_s))


def test_requests_do_not_pile_up_while_nobody_reads_the_counters():
    counts = RequestCounts(counters := ListenerCounters())
    for _ in range(FINISHED_MAX):
        counts.add(None, None, (404, 0.0, 1.0, 1.0, 0, 0, None))
    assert counters.answered[4] == FINISHED_MAX
