"""Connections to HTTP/2 backends that cannot be opened."""

from pathlib import Path

from h2 import events

from tests.runtime.proxy.http2_end import before_http2, client_of
from tests.runtime.proxy.messages import get


async def test_a_backend_that_speaks_http1_fails_all_waiting_requests_at_once(tmp_path: Path):
    async with before_http2(tmp_path) as rig:
        client = await client_of(rig)
        asked = [await client.ask() for _ in range(3)]
        client.frames.ping(bytes(8))
        await client.flush()
        await client.next(events.PingAckReceived)  # The node has read the requests.
        backend = await rig.accept()
        await backend.until(b"SM\r\n\r\n")
        await backend.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        for each in asked:
            head = await client.next(events.ResponseReceived, each)
            assert dict(head.headers)[b":status"] == b"502"
        await backend.remains()
        assert rig.plane.stats.counters.connects == 1


async def test_a_backend_that_does_not_answer_the_greeting_is_too_late(tmp_path: Path):
    async with before_http2(tmp_path, pool='connect_timeout = "50ms"') as rig:
        assert (await rig.response_to(get())).status == 504
