"""Programs that send all of an upload before they read its answer, which is an early no."""

import socket

import pytest
import trio

from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, post
from tests.runtime.proxy.rig import Rig, scripted

FILM = bytes(12 << 20)
DOORS = """http2 = true
[[listener.routes]]
path = "/small"
pool = "app"
max_body = "1KiB"
[[listener.routes]]
path = "/closed"
refuse = 403
[[listener.routes]]
path = "/moved"
redirect = "/new"
[[listener.routes]]
path = "/files"
files = "."
"""
ANSWERS = [("/small", 413), ("/closed", 403), ("/moved", 308), ("/files", 405), ("/", 413)]
REFUSAL = head(b"HTTP/1.1 413 Content Too Large", b"Content-Length: 0")


def play(rig, path: str) -> None:
    """For `/` have a backend say no as soon as it has the head; others are refused by the node."""

    async def refuse() -> None:
        backend = await rig.accept_head()
        await backend.say(REFUSAL)

    if path == "/":
        rig.nursery.start_soon(refuse)


@pytest.mark.parametrize(("path", "status"), ANSWERS)
async def test_a_client_that_sends_everything_before_it_reads_gets_its_response(
    tmp_path, path, status
):
    async with scripted(tmp_path, listener=DOORS) as rig:
        play(rig, path)
        client = await rig.exchange(post(FILM, path=path.encode()))
        answer = await client.message()
        assert answer.status == status
        # `files` discards the upload while a thread makes the response. If that thread is late, the
        # whole request has been read, and the connection has to go on.
        if path == "/files" and "connection" not in answer:
            assert (await client.response_to(get(b"/closed"))).status == 403
        else:
            assert answer["connection"] == b"close"
        await client.close()
        await rig.settled()


@pytest.mark.parametrize(("path", "status"), ANSWERS[3:])
async def test_so_does_one_that_speaks_http2_whose_connection_goes_on(tmp_path, path, status):
    async with scripted(tmp_path, listener=DOORS) as rig:
        play(rig, path)
        client = await Http2Client.at(rig)
        stream = await client.ask("POST", path, ends=False)
        await client.send(stream, FILM, ends=True)
        answer = await client.answer(stream)
        assert (answer.status, answer.reset) == (status, None)
        assert (await client.answer(await client.ask("GET", "/closed"))).status == 403


async def test_a_long_refusal_of_a_backend_that_has_gone_comes_whole(rig: Rig):
    text = b"x" * 50_000
    client = await rig.client(receive_bytes=4_096)
    request = post(FILM)
    await client.say(request[:1_000])
    backend = await rig.accept()
    await backend.until(request[900:1_000])
    (downstream,) = rig.downstreams
    downstream.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    await backend.say(head(b"HTTP/1.1 403 No", b"Content-Length: %d" % len(text)) + text)
    await backend.close()
    assert (await client.response_to(request[1_000:])).body == text


@pytest.mark.parametrize(
    ("begun", "status"), [(post(FILM, path=b"/closed")[:1_000], 403), (b"nonsense\r\n\r\n", 400)]
)
async def test_a_refused_client_that_never_stops_is_cut_off(tmp_path, unhurried, begun, status):
    async with scripted(tmp_path, listener=DOORS) as rig:
        client = await rig.exchange(begun)
        assert (await client.message()).status == status

        async def go_on() -> None:
            while True:
                await client.say(b"x")
                await trio.sleep(1)

        with pytest.raises(trio.BrokenResourceError):
            await go_on()
        await rig.settled()
