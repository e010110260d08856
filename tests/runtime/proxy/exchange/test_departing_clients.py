"""Clients that leave in every phase: nothing of theirs stays behind in the proxy."""

import gc
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
import trio

from meshlb.model import Address
from meshlb.proxy.http1.connection import Http1Connection
from tests.runtime.proxy.messages import chunked, get, head, ok, ok_chunked, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE, BY_HEADER, KEYED
from tests.runtime.proxy.wire import Wire

UPLOAD = head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 1000")
KEYED_CHUNKS = head(b"POST / HTTP/1.1", b"Host: a", KEYED, b"Transfer-Encoding: chunked") + chunked(
    b"all"
)
LEAVE = ["closes", "resets"]
PATIENT = "abort_on_close = false"


def leave(client: Wire, how: str) -> None:
    if how == "closes":
        client.close_now()
    else:
        client.reset()


@pytest.mark.parametrize("how", LEAVE)
@pytest.mark.parametrize("said", [b"", b"GE", get()[:-2]])
async def test_a_client_that_leaves_within_the_head_leaves_nothing_behind(rig: Rig, how, said):
    client = await rig.exchange(said)
    await rig.settled(clients=1, descriptors=1)
    leave(client, how)
    await rig.settled()


async def test_nothing_of_a_client_that_has_left_waits_for_its_time_outs(rig: Rig):
    client, _ = await rig.answered()
    client.close_now()
    await eventually(lambda: rig.tally.connections == 0)
    gc.collect()
    assert not [each for each in gc.get_objects() if type(each) is Http1Connection]


@pytest.mark.parametrize("how", LEAVE)
async def test_a_client_that_leaves_while_its_key_is_claimed_leaves_nothing_behind(tmp_path, how):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        leave(client, how)
        await rig.settled()
        await rig.origins["s1"].nobody()


async def test_a_client_that_leaves_before_its_task_runs_leaves_nothing_behind(tmp_path):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        client = await rig.exchange(get(b"/", KEYED))
        client.reset()
        await eventually(lambda: rig.tally.accepted == 1)
        await eventually(lambda: rig.tally.connections == 0)
        for upstream in list(rig.backend().idle):
            upstream.backend.close_idle()
        await rig.settled()


@pytest.mark.parametrize("how", LEAVE)
@pytest.mark.parametrize("body", [b"", b"x" * 400])
async def test_a_client_that_leaves_within_its_upload_leaves_nothing_behind(rig: Rig, how, body):
    client, backend = await rig.head_forwarded(UPLOAD + body)
    await backend.exactly(len(body))
    leave(client, how)
    await backend.gone()
    await rig.settled()


@pytest.mark.parametrize("how", LEAVE)
async def test_a_client_that_leaves_a_stalled_upload_leaves_nothing_behind(rig: Rig, how):
    client, backend = await rig.head_forwarded(UPLOAD.replace(b"1000", b"100000000"))
    rig.nursery.start_soon(client.say_in_vain, b"x" * 100_000_000)
    await eventually(rig.is_stalled)
    leave(client, how)
    await backend.gone()
    await rig.settled()


@pytest.mark.parametrize("how", LEAVE)
@pytest.mark.parametrize("behind", [(), (get(b"/next"),), (b"read", b"unread")])
@pytest.mark.parametrize("request_", [get(), post(b"all of it"), get(version=b"1.0")])
async def test_a_backend_hears_at_once_of_a_client_that_leaves_while_it_waits(
    rig: Rig, request_, behind, how
):
    client, backend = await rig.asked(request_)
    for piece in behind:
        await client.say(piece)
        await eventually(lambda: bool(rig.downstreams[0]._buffer))
    leave(client, how)
    await backend.gone()
    await rig.settled()
    assert (rig.tally.aborted, sum(rig.tally.answered)) == (1, 0)


async def test_a_client_that_leaves_while_its_backend_is_connected_to_is_not_waited_for(tmp_path):
    async with scripted(tmp_path, pool='connect_timeout = "1m"') as rig:
        with full_queue() as port:
            rig.backend().address = Address("127.0.0.1", port)
            client = await rig.exchange(post(b"body"))
            await eventually(lambda: rig.plane.stats.counters.connects == 1)
            client.close_now()
            await rig.settled()
        assert rig.tally.aborted == 1


@contextmanager
def full_queue() -> Iterator[int]:
    """A port of loopback at which connecting takes for ever."""
    with socket.socket() as listening, ExitStack() as waiting:
        listening.bind(("127.0.0.1", 0))
        listening.listen(0)
        for _ in range(4):
            sock = waiting.enter_context(socket.socket())
            sock.setblocking(False)
            sock.connect_ex(listening.getsockname())
        yield listening.getsockname()[1]


async def test_a_client_that_leaves_a_silent_response_ends_it(rig: Rig):
    client, backend = await rig.asked()
    await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Type: text/event-stream") + b"data:")
    await client.until(b"data:")
    client.close_now()
    await backend.gone()
    await rig.settled()
    assert (rig.tally.aborted, rig.tally.answered[2]) == (0, 1)


@pytest.mark.parametrize("how", LEAVE)
@pytest.mark.parametrize("frame", ["length", "chunked", "close"])
async def test_a_client_that_leaves_within_its_download_leaves_nothing_behind(rig: Rig, how, frame):
    starts = {
        "length": head(b"HTTP/1.1 200 OK", b"Content-Length: 100000000"),
        "chunked": ok_chunked().removesuffix(chunked()) + b"fffffff\r\n",
        "close": head(b"HTTP/1.1 200 OK"),
    }
    client, backend = await rig.asked()
    await backend.say(starts[frame])
    await client.head()
    leave(client, how)
    with pytest.raises(trio.BrokenResourceError):
        await backend.say(*[b"x" * 100_000] * 500)
    await rig.settled()


@pytest.mark.parametrize("how", LEAVE)
async def test_a_client_that_leaves_a_full_download_leaves_nothing_behind(rig: Rig, how):
    client, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 100000000"))
    rig.nursery.start_soon(backend.say_in_vain, b"x" * 100_000_000)
    await eventually(rig.is_stalled)
    leave(client, how)
    await backend.gone()
    await rig.settled()


@pytest.mark.plain
async def test_a_client_that_is_gone_when_its_last_bytes_are_written_is_counted_once(rig: Rig):
    for response in (ok(), ok(b"body"), ok_chunked(b"body")):
        client, backend = await rig.asked()
        backend.say_now(response)
        client.reset()
        await eventually(lambda: rig.tally.connections == 0)
        await backend.gone()
        await rig.settled()


async def test_a_client_that_is_gone_when_nonsense_comes_is_counted_once(rig: Rig):
    client, backend = await rig.asked()
    backend.say_now(b"nonsense\r\n\r\n")
    client.reset()
    await rig.settled()


@pytest.mark.parametrize("how", LEAVE)
async def test_a_client_that_leaves_while_we_wait_for_it_to_read_leaves_nothing_behind(
    rig: Rig, how
):
    client = await rig.exchange(b"nonsense\r\n\r\n")
    await client.message()
    leave(client, how)
    await rig.settled()


async def test_a_half_closed_client_that_is_waited_for_gets_its_download_to_the_end(tmp_path):
    body = bytes(range(256)) * 8_000
    async with scripted(tmp_path, listener=PATIENT) as rig:
        client = await rig.exchange(post(b"all of it"))
        await client.fin()
        backend = await rig.accept()
        assert (await backend.message()).body == b"all of it"
        rig.nursery.start_soon(backend.say, ok(body))
        assert (await client.message()).body == body
        await client.ended()
        await rig.settled(idle_upstreams=1, descriptors=1)


async def test_a_half_closed_client_in_the_middle_of_its_upload_is_gone(rig: Rig):
    client, backend = await rig.head_forwarded(UPLOAD)
    await client.fin()
    await backend.gone()
    await client.gone()


@pytest.mark.parametrize("request_", [post(b"all", KEYED), KEYED_CHUNKS], ids=["length", "chunked"])
async def test_a_client_may_half_close_behind_its_body_while_its_key_is_claimed(tmp_path, request_):
    async with scripted(tmp_path, sticky=BY_HEADER, listener=PATIENT) as rig:
        client = await half_closed(rig, request_)
        rig.table.answers.set()
        backend = await rig.accept_request()
        await backend.answer(client, b"heard")
        await client.ended()


@pytest.mark.parametrize("missing_bytes", [1, 3])
async def test_a_client_that_half_closes_within_its_body_while_its_key_is_claimed_is_gone(
    tmp_path, missing_bytes
):
    async with scripted(tmp_path, sticky=BY_HEADER, listener=PATIENT) as rig:
        client = await half_closed(rig, post(b"all", KEYED)[:-missing_bytes])
        rig.table.answers.set()
        await client.gone()
        await rig.settled()


async def half_closed(rig: Rig, request: bytes) -> Wire:
    """A client whose FIN has been read before the cluster has decided on its key."""
    rig.table.answers = trio.Event()
    client = await rig.exchange(request)
    await eventually(lambda: bool(rig.table.claims))
    await client.fin()
    await eventually(lambda: all(downstream._client_done_sending for downstream in rig.downstreams))
    return client


@pytest.mark.parametrize("listener", ["", PATIENT])
async def test_many_clients_that_come_and_go_leave_nothing_behind(tmp_path, listener):
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=listener) as rig:
        recorder = rig.record()
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(_come_and_go, rig, number)
        await eventually(lambda: rig.tally.connections == 0)
        assert recorder.requests or not listener
        assert rig.backend().connections == 0


async def _come_and_go(rig: Rig, number: int) -> None:
    client = await rig.exchange(get(b"/%d" % number) * (number % 3))
    if number % 5:
        await trio.sleep(0.001 * (number % 7))
    else:
        await client.stream.socket.send(b"GET / HT")
    if number % 2:
        client.reset()
    else:
        client.stream.socket.shutdown(socket.SHUT_WR)
        await client.gone()
        client.close_now()
