"""Exchanges with backends of HTTP/2 on the fast path, and those that stop being ordinary.

The library `h2` plays the backend, and so judges frames, windows and HPACK.
"""

import gzip
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing
from h2 import events
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from meshlb.core.protocols.http2.frames import FRAME_HEAD_BYTES
from meshlb.native import is_compiled
from meshlb.net.sockets.tcp import unacked_bytes
from meshlb.net.tls.channel import direct_openssl
from meshlb.proxy.exchange.backends.retries import RETRY_BODY_BYTES_MAX
from meshlb.upstream.connections.http2 import (
    SPARE_WINDOW_BYTES,
    STREAM_BYTES_PER_S,
    UNACKED_MID_RESPONSE_MS_MAX,
    UNACKED_MS_MAX,
    WINDOW_BYTES,
    WINDOW_BYTES_MAX,
    Http2Upstream,
    SharedConnection,
)
from tests.runtime.proxy.fast_path.browser import UNUSUAL
from tests.runtime.proxy.http2_client import Http2Client, asks
from tests.runtime.proxy.http2_end import Http2End, accepted, before_http2, unacked_limit_ms
from tests.runtime.proxy.messages import get, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.upstream.tls_backends import backend_context, farm
from tests.runtime.proxy.upstream.tls_backends import pool as tls_pool
from tests.runtime.proxy.wire import Wire, losing_packets

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

Part = bytes | Sequence[tuple[str, str]]
"""The content of a DATA frame, or the fields of a HEADERS frame."""

OK = [(":status", "200"), ("date", "x")]
CALL = ("content-type", "application/grpc"), ("te", "trailers")
DONE = [("grpc-status", "0"), ("grpc-message", "")]


class Http2Site:
    """A session that the data plane knows, its two clients, and the one backend connection."""

    def __init__(
        self, rig: Rig, backend: Http2End, cookie: bytes, client: Http2Client, old_client: Wire
    ) -> None:
        self.rig, self.backend, self.client, self.old_client = rig, backend, client, old_client
        self.cookie, self.cookie_line = ("cookie", cookie.decode()), b"Cookie: " + cookie
        (place,) = rig.backend().idle
        assert isinstance(place, Http2Upstream)
        self.shared: SharedConnection = place.shared
        self._channels: dict[Http2Upstream, object] = {}

    @property
    def in_flight(self) -> int:
        return self.shared.session.lent_streams

    @property
    def has_stayed(self) -> bool:
        """Whether the fast path has ended the latest requests: Python replaces a place's stream."""
        return all(place._stream is stream for place, stream in self._channels.items())

    def note_places(self) -> None:
        self._channels = {place: place._stream for place in self.shared.occupancy.stream_slots}

    async def arrival(self) -> int:
        """Wait until the backend has the head of a request of the fast path; return its stream."""
        stream, _ = await self.backend.request()
        assert self.in_flight, "expected the request on the fast path"
        self.note_places()
        return stream

    async def whole_request(self) -> tuple[int, object]:
        """Return the stream of the next request, and all that the backend can tell about it."""
        event = await self.backend.next(events.RequestReceived)
        body = await self.backend.body(event.stream_id)
        self.note_places()
        return event.stream_id, (event.headers, event.stream_ended is None, body)

    @property
    def uploaded_bytes(self) -> int:
        context = self.rig.plane.stream_listeners[0].context
        context.recorder.requests.flush_all()
        return context.listener_counters.requests["app/s1"].up_bytes

    async def ask(self, *fields: tuple[str, str], ends: bool = True) -> tuple[int, int]:
        """Begin a request; return its streams at the client and at the backend."""
        method = "GET" if ends else "POST"
        asked = await self.client.ask(method, "/", self.cookie, *fields, ends=ends)
        return asked, await self.arrival()

    async def say(self, stream: int, *parts: Part, ends: bool = True) -> None:
        """Send frames of the backend in one write."""
        self.prepare(stream, *parts, ends=ends)
        await self.backend.flush()

    def prepare(self, stream: int, *parts: Part, ends: bool = True) -> None:
        for number, part in enumerate(parts, 1):
            is_last = ends and number == len(parts)
            if isinstance(part, bytes):
                self.backend.frames.send_data(stream, part, end_stream=is_last)
            else:
                self.backend.frames.send_headers(stream, part, end_stream=is_last)

    async def round_trip(self) -> None:
        """Wait until the data plane has read all that the backend has sent."""
        self.backend.frames.ping(b"12345678")
        await self.backend.flush()
        assert (await self.backend.next(events.PingAckReceived)).ping_data == b"12345678"

    async def goes_on(self) -> None:
        """Check that nothing is left of earlier requests, and that the connection serves on."""
        await eventually(lambda: self.shared.session.is_idle and self.rig.backend().idle)
        assert (len(self.shared.occupancy.stream_slots), self.rig.backend().connections) == (1, 0)
        assert not self.rig.backend().reserved
        asked, stream = await self.ask()
        await self.say(stream, OK, b"next")
        assert (await self.client.answer(asked)).body == b"next"


async def visit(rig: Rig, accept: Callable[[], Awaitable[Http2End]]) -> Http2Site:
    """Begin a session, at the backend connection that `accept` returns."""
    old_client = await rig.exchange(get())
    backend = await accept()
    await backend.say((await backend.request())[0])
    lines = (await old_client.message()).all("set-cookie")
    cookie = b"; ".join(line.partition(b";")[0] for line in lines)
    await old_client.say(get(b"/", b"Cookie: " + cookie))
    await backend.say((await backend.request())[0])
    await old_client.message()
    client = await Http2Client.at(rig, window_bytes=1 << 20)
    client.h2.increment_flow_control_window(1 << 24)
    await client.until(lambda: client.h2.remote_settings.enable_connect_protocol == 1)
    return Http2Site(rig, backend, cookie, client, old_client)


@asynccontextmanager
async def site_of(
    folder: Path, listener: str = "", pool: str = "", **settings: int
) -> AsyncIterator[Http2Site]:
    async with before_http2(folder, listener=listener, pool=pool, sticky=BY_COOKIE) as rig:
        yield await visit(rig, lambda: accepted(rig, **settings))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Http2Site]:
    async with site_of(tmp_path) as found:
        yield found


def length(size: int) -> tuple[str, str]:
    return "content-length", str(size)


ORDINARY: dict[str, list[Part]] = {
    "length": [[*OK, length(5), ("etag", "x"), ("x-long", "y" * 300), ("vary", "")], b"hel", b"lo"],
    "no length": [OK, b"hel", b"lo"],
    "empty end": [[*OK, length(5)], b"hello", b""],
    "large": [OK, *[b"x" * 10_000] * 3],
    "no content": [[(":status", "204"), ("date", "x")]],
    "not modified": [[(":status", "304"), ("date", "x"), length(9)]],
    "unknown status": [[(":status", "299"), ("date", "x")], b"?"],
    "only trailers": [[*OK, ("grpc-status", "5")]],
}
WITH_TRAILERS: dict[str, list[Part]] = {
    "call": [OK, b"hello", DONE],
    "call without a message": [OK, DONE],
    "length and trailers": [[*OK, length(5), ("trailer", "x-sum")], b"hello", [("x-sum", "1")]],
    "a trailer repeats a field": [[*OK, ("x-new", "1")], b"hello", [("x-new", "1")]],
}
FOR_PYTHON: dict[str, list[Part]] = {
    "forbidden trailer": [OK, b"hello", [("set-cookie", "a=b"), ("x-sum", "1")]],
    "interim": [[(":status", "103"), ("link", "</a>")], OK, b"hello"],
    "tab": [[*OK, ("x-odd", "a\tb")], b"hello"],
    "two frames for the head": [[*OK, ("x-long", "\x7e" * 17_000)], b"hello"],
}
RESPONSES = ORDINARY | WITH_TRAILERS | FOR_PYTHON


@pytest.mark.parametrize("name", RESPONSES)
async def test_both_ways_give_a_client_of_http2_the_same(site: Http2Site, name: str):
    seen = []
    for more in ([], [UNUSUAL], []):
        asked = await site.client.ask("GET", "/a?b", ("cookie", "a=b"), site.cookie, *CALL, *more)
        stream, request = await site.whole_request()
        assert site.in_flight == (not more)
        await site.say(stream, *RESPONSES[name])
        seen.append((request, await site.client.answer(asked)))
        assert site.has_stayed == (not more and name not in FOR_PYTHON)
    assert seen[0] == seen[1] == seen[2]
    assert seen[0][1].ended
    await site.goes_on()


@pytest.mark.parametrize("fields", [(), (b"TE: trailers",)])
@pytest.mark.parametrize("name", [name for name in RESPONSES if name != "interim"])
async def test_both_ways_give_a_client_of_http1_the_same(site: Http2Site, name, fields):
    seen = []
    for more in ([], [b"Proxy: x"], []):
        await site.old_client.say(get(b"/", site.cookie_line, b"X-Odd:  a ", *fields, *more))
        stream, request = await site.whole_request()
        assert site.in_flight == (not more)
        await site.say(stream, *RESPONSES[name])
        seen.append((request, (await site.old_client.message()).raw))
        assert fields or site.has_stayed == (not more and name in ORDINARY)
    assert seen[0] == seen[1] == seen[2]
    await site.goes_on()


@pytest.mark.parametrize("stated", [[], [length(3_000)]])
@pytest.mark.parametrize("end", [b"", DONE])
async def test_both_ways_compress_a_response_before_its_trailers(tmp_path, stated, end):
    async with site_of(tmp_path, "compress = true") as site:
        seen, fields = [], [site.cookie, ("accept-encoding", "gzip")]
        for more in ([], [UNUSUAL]):
            asked = await site.client.ask("GET", "/", *fields, *more)
            stream, _ = await site.backend.request()
            await site.say(stream, [*OK, ("content-type", "text/html"), *stated], b"x" * 3_000, end)
            seen.append(await site.client.answer(asked))
        assert seen[0] == seen[1]
        assert (gzip.decompress(seen[0].body), seen[0].trailers) == (b"x" * 3_000, end or [])


async def test_a_response_to_head_keeps_its_length(site: Http2Site):
    asked = await site.client.ask("HEAD", "/", site.cookie)
    await site.say(await site.arrival(), [*OK, length(9)])
    assert (await site.client.answer(asked))["content-length"] == "9"
    assert site.has_stayed


@pytest.mark.parametrize(
    "upload", [post(b""), post(b"hello"), post_chunked(), post_chunked(b"he", b"llo")]
)
async def test_both_ways_forward_the_same_body_of_http1(site: Http2Site, upload: bytes):
    seen = []
    for more in ([], [b"Proxy: x"]):
        line, _, rest = upload.partition(b"\r\n")
        await site.old_client.say(b"\r\n".join([line, site.cookie_line, *more, rest]))
        stream, request = await site.whole_request()
        assert site.in_flight == (not more)
        await site.say(stream, OK)
        await site.old_client.message()
        seen.append(request)
        assert site.has_stayed == (not more)
    assert seen[0] == seen[1]


@pytest.mark.parametrize("fields", [CALL, (length(5),)])
@pytest.mark.parametrize("at_once", [True, False])
async def test_both_ways_forward_and_count_the_same_body_of_http2(site: Http2Site, fields, at_once):
    seen = []
    for more in ([], [UNUSUAL]):
        asked = site.client.begin([*asks("POST"), site.cookie, *fields, *more], ends=False)
        for piece in (b"hel", b"lo", b""):
            if not at_once:
                await site.client.flush()
                await trio.testing.wait_all_tasks_blocked(0.01)
            site.client.h2.send_data(asked, piece, end_stream=not piece)
        await site.client.flush()
        stream, request = await site.whole_request()
        assert site.in_flight == (not more)
        before = site.uploaded_bytes
        await site.say(stream, OK, b"hi", DONE)
        seen.append((request, await site.client.answer(asked), site.uploaded_bytes - before))
        assert site.has_stayed == (not more)
    assert seen[0] == seen[1]


@pytest.mark.skipif(direct_openssl() is None, reason="this Python hides OpenSSL")
async def test_a_call_over_tls_stays_in_c(tmp_path: Path):
    files = TlsSite(tmp_path)
    context = backend_context(files.files)
    context.set_alpn_protocols(["h2"])
    settings = {"pool": f'protocol = "h2"\n{tls_pool(files)}', "listener": "http2 = true"}
    async with farm(tmp_path, files, context=context, sticky=BY_COOKIE, **settings) as (rig, tls):

        async def accept() -> Http2End:
            return await Http2End(await tls.accept()).greet()

        site = await visit(rig, accept)
        asked = await site.client.ask("POST", "/", site.cookie, *CALL, ends=False)
        await site.client.send(asked, b"hello", ends=True)
        stream, (fields, _, body) = await site.whole_request()
        assert (dict(fields)[b":scheme"], site.in_flight) == (b"https", 1)
        await site.say(stream, OK, body, DONE)
        answer = await site.client.answer(asked)
        assert (answer.body, answer.trailers, site.has_stayed) == (b"hello", DONE, True)


async def test_the_requests_of_a_client_share_a_connection_and_one_write(site: Http2Site):
    asked = [site.client.begin([*asks("GET", f"/{n}"), site.cookie]) for n in range(5)]
    await site.client.flush()
    arrived = site.backend.frames.receive_data(await site.backend.wire.some(65_536))
    requests = [each for each in arrived if isinstance(each, events.RequestReceived)]
    assert len(requests) == site.in_flight == len(site.shared.occupancy.stream_slots) == 5
    site.note_places()
    for request in requests:
        site.prepare(request.stream_id, OK, ends=False)
    for request in requests[1::2] + requests[::2]:
        site.prepare(request.stream_id, dict(request.headers)[b":path"], DONE)
    await site.backend.flush()
    answers = [await site.client.answer(each) for each in asked]
    assert [(each.body, each.trailers) for each in answers] == [
        (b"/%d" % n, DONE) for n in range(5)
    ]
    assert site.has_stayed
    await site.goes_on()


@pytest.mark.parametrize("other", ["http1", "http2"])
async def test_a_connection_serves_one_client_at_a_time(site: Http2Site, other: str):
    await site.ask()
    if other == "http1":
        await site.old_client.say(get(b"/", site.cookie_line))
    else:
        await (await Http2Client.at(site.rig)).ask("GET", "/", site.cookie)
    await (await accepted(site.rig)).request()
    assert site.in_flight == len(site.shared.occupancy.stream_slots) == 1


async def test_clients_behind_a_trusted_proxy_share_no_connection(tmp_path: Path):
    async with site_of(tmp_path, 'trusted_proxies = ["127.0.0.1"]') as site:
        first, second = [
            (("x-forwarded-for", f"198.51.100.{n}"), ("x-forwarded-proto", "http")) for n in (1, 2)
        ]
        for _ in range(2):
            await site.ask(*first)
        await site.client.ask("GET", "/", site.cookie, *second)
        await (await accepted(site.rig)).request()
        assert site.in_flight == 2


async def test_a_connection_gets_no_more_requests_than_the_backend_allows(tmp_path: Path):
    async with site_of(tmp_path, max_concurrent_streams=2) as site:
        for _ in range(2):
            await site.ask()
        await site.client.ask("GET", "/", site.cookie)
        await (await accepted(site.rig)).request()


async def test_a_head_that_the_backend_would_not_take_is_not_sent(tmp_path: Path):
    async with site_of(tmp_path, max_header_list_size=1_000) as site:
        assert (await site.client.get("/", site.cookie, ("x-long", "x" * 1_000))).status == 431
        assert site.rig.tally.outcomes["request_rejected/app/s1/"]
        await site.goes_on()


async def test_a_connection_with_a_cancelled_request_closes_after_the_last_exchange(
    site: Http2Site,
):
    cancelled, stream = await site.ask()
    await site.ask()
    site.client.h2.reset_stream(cancelled, ErrorCodes.CANCEL)
    await site.client.flush()
    assert (await site.backend.next(events.StreamReset)).stream_id == stream
    asked, last = await site.ask()
    await site.say(stream + 2, OK)
    await site.say(last, OK, b"last")
    assert (await site.client.answer(asked)).body == b"last"
    await site.backend.next(events.ConnectionTerminated)
    assert not site.rig.backend().idle


@pytest.mark.parametrize("how", ["reset", "goaway"])
@pytest.mark.parametrize("fields", [CALL, (length(9),)])
async def test_a_refused_request_is_sent_again_with_its_body(site: Http2Site, how: str, fields):
    asked, stream = await site.ask(*fields, ends=False)
    for piece in (b"one", b"two"):
        await site.client.send(asked, piece)
        await site.backend.body(stream, size=3)
    assert site.in_flight == 1
    if how == "reset":
        site.backend.frames.reset_stream(stream, ErrorCodes.REFUSED_STREAM)
        await site.backend.flush()
    else:
        await site.backend.leave(last_stream_id=stream - 2)
    backend = await accepted(site.rig)
    stream, _ = await backend.request()
    await site.client.send(asked, b"end", ends=True)
    assert await backend.body(stream) == b"onetwoend"
    await backend.say(stream, b"done")
    assert (await site.client.answer(asked)).body == b"done"


@pytest.mark.parametrize("size", [RETRY_BODY_BYTES_MAX, RETRY_BODY_BYTES_MAX + 1])
async def test_a_refused_request_is_sent_again_only_up_to_the_limit(tmp_path: Path, size: int):
    async with site_of(tmp_path, initial_window_size=1 << 20) as site:
        site.backend.frames.increment_flow_control_window(1 << 20)
        await site.backend.flush()
        asked, stream = await site.ask(length(size), ends=False)
        await site.client.send(asked, b"x" * size, ends=True)
        await site.backend.body(stream)
        assert site.in_flight == 1
        await site.backend.leave(last_stream_id=stream - 2)
        if size > RETRY_BODY_BYTES_MAX:
            assert (await site.client.answer(asked)).reset == ErrorCodes.REFUSED_STREAM
        else:
            backend = await accepted(site.rig)
            assert await backend.body((await backend.request())[0]) == b"x" * size


async def widest_window(site: Http2Site, asked: int, stream: int) -> int:
    """Send 3 MiB that the client takes at once; return the most that the backend could send."""
    answer, widest = site.client.answers[asked], 0
    site.client.h2.increment_flow_control_window(1 << 24, asked)
    await site.client.flush()
    await site.say(stream, OK, ends=False)
    for sent in range(1 << 15, 3 << 20, 1 << 15):
        await site.say(stream, bytes(1 << 14), bytes(1 << 14), ends=False)
        await site.client.until(lambda sent=sent: len(answer.body) == sent)
        await site.round_trip()
        widest = max(widest, site.backend.frames.local_flow_control_window(stream))
    return widest


@pytest.mark.parametrize("end", ["on the fast path", "in Python", "by a reset"])
async def test_the_window_of_a_far_backend_grows_and_returns_to_the_reserve(
    tmp_path: Path, end: str
):
    async def far_backend() -> Http2End:
        backend = await accepted(rig)  # Its settings come at once, as with TLS 1.2.
        await trio.sleep(0.1)
        return backend

    async with before_http2(tmp_path, sticky=BY_COOKIE) as rig:
        site = await visit(rig, far_backend)
        asked, stream = await site.ask()
        assert await widest_window(site, asked, stream) == WINDOW_BYTES_MAX
        assert site.in_flight
        if end == "in Python":
            site.backend.frames.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 50})
        if end == "by a reset":
            site.backend.frames.reset_stream(stream)
            await site.backend.flush()
        else:
            await site.say(stream, DONE)
        await site.client.answer(asked)
        assert site.shared.session._spare_window_bytes == SPARE_WINDOW_BYTES


async def test_the_window_of_a_backend_grows_no_further_than_its_round_trip_needs(tmp_path: Path):
    async with before_http2(tmp_path, sticky=BY_COOKIE) as rig:
        began_at = trio.current_time()
        site = await visit(rig, lambda: accepted(rig))
        needed_bytes = STREAM_BYTES_PER_S * (trio.current_time() - began_at)
        assert await widest_window(site, *await site.ask()) <= max(WINDOW_BYTES, needed_bytes)


async def test_messages_flow_both_ways_at_once_and_reopen_the_windows(site: Http2Site):
    asked, stream = await site.ask(*CALL, ends=False)
    answer, message = site.client.answers[asked], bytes(range(256)) * 32
    await site.say(stream, OK, ends=False)
    room = site.backend.frames.outbound_flow_control_window
    for count in range(1, 3 * WINDOW_BYTES // len(message)):
        await site.client.send(asked, message)
        assert await site.backend.body(stream, size=len(message)) == message
        await site.say(stream, message, ends=False)
        await site.client.until(lambda count=count: answer.body == message * count)
    await site.client.send(asked, b"", ends=True)
    await site.backend.body(stream)
    assert site.backend.frames.outbound_flow_control_window > room - WINDOW_BYTES
    await site.say(stream, DONE)
    assert (await site.client.answer(asked)).trailers == DONE
    assert site.has_stayed
    await site.goes_on()


@pytest.mark.parametrize("fields", [CALL, (length(6),)])
@pytest.mark.parametrize("stated", [[], [length(6)]])
@pytest.mark.parametrize("by", ["client", "backend", "time"])
async def test_python_continues_both_bodies_in_their_middle(site: Http2Site, fields, stated, by):
    asked, stream = await site.ask(*fields, ends=False)
    await site.client.send(asked, b"one")
    await site.say(stream, [*OK, *stated], b"uno", ends=False)
    await site.client.until(lambda: site.client.answers[asked].body == b"uno")
    assert site.in_flight == 1
    if by == "time":
        for client in site.rig.downstreams:
            client._reactor.leave_fast_path(client.fd)
    else:
        end = site.client.h2 if by == "client" else site.backend.frames
        end.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 99_999})
        await site.client.flush()
        await site.backend.flush()
    await eventually(lambda: not site.in_flight)
    await site.client.send(asked, b"two", ends=True)
    assert await site.backend.body(stream) == b"onetwo"
    await site.say(stream, b"dos", DONE)
    answer = await site.client.answer(asked)
    assert (answer.body, answer.trailers) == (b"unodos", DONE)
    await site.goes_on()


@pytest.mark.parametrize("request_of", [post, post_chunked])
@pytest.mark.parametrize("first_bytes", [150, 3_000])
async def test_a_body_waits_for_the_window_of_the_backend(tmp_path, request_of, first_bytes):
    async with site_of(tmp_path, initial_window_size=1_000) as site:
        body = bytes(range(256)) * 40
        line, _, rest = request_of(body).partition(b"\r\n")
        await site.old_client.say(b"\r\n".join([line, site.cookie_line, rest[:first_bytes]]))
        stream, _ = await site.backend.request()
        await site.old_client.say(rest[first_bytes:])
        assert await site.backend.body(stream) == body
        await site.say(stream, OK)
        assert (await site.old_client.message()).status == 200
        await site.goes_on()


@pytest.mark.parametrize("client", ["http1", "http2"])
async def test_a_large_response_waits_for_its_client(site: Http2Site, client: str):
    body = bytes(range(256)) * 6_000
    if client == "http1":
        await site.old_client.say(get(b"/", site.cookie_line))
        stream = await site.arrival()
        for each in site.rig.downstreams:
            each.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    else:
        asked, stream = await site.ask()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.backend.say_all, stream, body)
        await eventually(lambda: not site.in_flight)
        heard = site.old_client.message() if client == "http1" else site.client.answer(asked)
        assert (await heard).body == body
    await site.goes_on()


async def test_python_ends_its_stream_among_the_frames_of_exchanges(site: Http2Site):
    """It sets the flag on its latest frame, unless the fast path has sent that."""
    upload = await site.client.ask("POST", "/", site.cookie, UNUSUAL, ends=False)
    stream, _ = await site.backend.request()
    await site.round_trip()
    await site.client.ask("GET", "/", site.cookie)
    frame = await site.backend.wire.some(65_536)
    site.backend.frames.receive_data(frame)
    content = b"x" * (len(frame) - FRAME_HEAD_BYTES)
    site.client.begin([*asks(), site.cookie])
    await site.client.send(upload, content)
    await site.backend.body(stream, size=len(content))
    for _ in range(2):  # The second frame is where the content was.
        site.client.begin([*asks(), site.cookie])
    await site.client.send(upload, b"", ends=True)
    assert await site.backend.body(stream) == b""
    assert site.in_flight == 4


async def test_a_response_may_end_before_its_request(site: Http2Site):
    asked, stream = await site.ask(*CALL, ends=False)
    await site.say(stream, OK, b"early", DONE)
    assert (await site.client.answer(asked)).trailers == DONE
    assert (await site.backend.next(events.StreamReset)).error_code == ErrorCodes.NO_ERROR


COMPLETE: dict[str, list[list[Part]]] = {
    "at once": [[[*OK, length(5)], b"hello"]],
    "in pieces": [[[*OK, length(5)], b"hel"], [b"lo"]],
    "no content": [[[(":status", "204"), ("date", "x")]]],
}
"""The writes of responses whose streams have yet to end."""


async def say_apart(site: Http2Site, stream: int, writes: list[list[Part]]) -> None:
    for parts in writes:
        await site.say(stream, *parts, ends=False)
        await site.round_trip()


@pytest.mark.parametrize("name", COMPLETE)
@pytest.mark.parametrize("end", [b"", DONE])
async def test_the_end_of_a_stream_may_follow_its_last_byte(site: Http2Site, name: str, end: Part):
    seen = []
    for way in ("C", "Python", "both"):
        asked = await site.client.ask("GET", "/", site.cookie, *[UNUSUAL] * (way == "Python"))
        stream, _ = await site.whole_request()
        await say_apart(site, stream, COMPLETE[name])
        assert site.in_flight == (way != "Python")
        if way == "both":
            site.backend.frames.update_settings({SettingCodes.MAX_FRAME_SIZE: 20_000})
        await site.say(stream, end)
        seen.append(await site.client.answer(asked))
        assert site.has_stayed == (way == "C")
    assert seen[0] == seen[1] == seen[2]
    assert (seen[0].ended, seen[0].trailers) == (True, end or [])
    await site.goes_on()


@pytest.mark.parametrize("name", COMPLETE)
@pytest.mark.parametrize("more", [[], [UNUSUAL]])
@pytest.mark.parametrize("fault", ["reset", "more content"])
async def test_a_stream_that_fails_after_its_last_byte_fails_at_once(
    site: Http2Site, name, more, fault
):
    asked = await site.client.ask("GET", "/", site.cookie, *more)
    stream, _ = await site.backend.request()
    await say_apart(site, stream, COMPLETE[name])
    if fault == "reset":
        site.backend.frames.reset_stream(stream, ErrorCodes.INTERNAL_ERROR)
    else:
        site.prepare(stream, b"!")
    await site.backend.flush()
    answer = await site.client.answer(asked)
    if name == "in pieces":
        assert (answer.body, answer.reset) == (b"hel", ErrorCodes.INTERNAL_ERROR)
    else:
        assert answer.status == 502


@pytest.mark.parametrize("stated", [4, 6])
async def test_a_body_that_differs_from_its_length_does_not_look_complete(site: Http2Site, stated):
    asked, stream = await site.ask()
    await site.say(stream, [*OK, length(stated)], b"hel", ends=False)
    await site.client.until(lambda: site.client.answers[asked].body)
    await site.say(stream, b"lo")
    assert (await site.client.answer(asked)).reset == ErrorCodes.INTERNAL_ERROR


@pytest.mark.parametrize("seed", range(4))
async def test_a_mix_of_responses_cut_at_any_byte_reaches_the_right_streams(site: Http2Site, seed):
    """Both ways share one HPACK table and the windows; the frames of streams are interleaved."""
    draw, frames = random.Random(seed), site.backend.frames
    for _ in range(8):
        left, expected = {}, {}
        for _ in range(draw.randint(1, 6)):
            asked = await site.client.ask("GET", "/", site.cookie, *[UNUSUAL] * draw.randrange(2))
            pieces = [draw.randbytes(draw.choice([1, 7_000])) for _ in range(draw.randrange(3))]
            fields = [*OK, ("x-grows", "x" * draw.randrange(1, 600))]
            fields += [length(len(b"".join(pieces)))] * draw.randrange(2)
            trailers = [("x-sum", str(draw.random()))] * draw.randrange(2)
            left[(await site.backend.request())[0]] = [fields, *pieces, trailers or b""]
            expected[asked] = fields[2], b"".join(pieces), trailers
        while left:
            stream = draw.choice(list(left))
            count = draw.randint(1, 4)
            parts, left[stream] = left[stream][:count], left[stream][count:]
            site.prepare(stream, *parts, ends=not left[stream])
            if not left[stream]:
                del left[stream]
            if draw.random() < 0.1:
                frames.update_settings({SettingCodes.MAX_FRAME_SIZE: 20_000})
        unsent = frames.data_to_send()
        while unsent:
            cut = draw.choice([5, 200, 5_000, len(unsent)])
            await site.backend.wire.say(unsent[:cut])
            await trio.sleep(0.001)
            unsent = unsent[cut:]
        for asked, wanted in expected.items():
            answer = await site.client.answer(asked)
            assert (answer.fields[2], answer.body, answer.trailers) == wanted
    await site.goes_on()


async def test_frames_may_arrive_byte_by_byte(site: Http2Site):
    asked, stream = await site.ask()
    site.prepare(stream, OK, b"hello", DONE)
    for byte in site.backend.frames.data_to_send():
        await site.backend.wire.say(bytes([byte]))
        await trio.testing.wait_all_tasks_blocked(0.001)
    answer = await site.client.answer(asked)
    assert (answer.body, answer.trailers) == (b"hello", DONE)
    await site.goes_on()


async def test_a_ping_and_late_window_updates_leave_exchanges_alone(site: Http2Site):
    asked, stream = await site.ask()
    room = site.shared.session.connection_send_window
    site.backend.frames.increment_flow_control_window(7)
    site.backend.frames.increment_flow_control_window(7, stream)
    await site.round_trip()
    assert site.shared.session.connection_send_window == room + 7
    await site.say(stream, OK)
    assert (await site.client.answer(asked)).ended
    assert site.has_stayed


async def test_a_backend_that_dies_fails_or_repeats_each_exchange_as_python_does(site: Http2Site):
    begun, stream = await site.ask()
    await site.say(stream, OK, b"half", ends=False)
    await site.client.until(lambda: site.client.answers[begun].body)
    upload, _ = await site.ask(*CALL, ends=False)
    repeatable, _ = await site.ask()
    assert site.in_flight == 3
    await site.backend.wire.stream.aclose()
    backend = await accepted(site.rig)
    await backend.say((await backend.request())[0], b"again")
    assert (await site.client.answer(repeatable)).body == b"again"
    assert (await site.client.answer(upload)).status == 502
    assert (await site.client.answer(begun)).reset == ErrorCodes.INTERNAL_ERROR


async def test_a_client_that_leaves_has_its_exchanges_reset(site: Http2Site):
    streams = {(await site.ask())[1] for _ in range(2)}
    await site.client.stream.aclose()
    assert {(await site.backend.next(events.StreamReset)).stream_id for _ in streams} == streams
    await eventually(lambda: site.shared.closed and not site.rig.backend().connections)


async def test_an_exchange_in_c_times_out(tmp_path: Path, unhurried):
    async with site_of(tmp_path, pool='response_timeout = "2s"') as site:
        asked, stream = await site.ask()
        assert (await site.client.answer(asked)).status == 504
        assert (await site.backend.next(events.StreamReset)).stream_id == stream


async def test_a_call_leaves_c_only_in_an_outage_and_gets_the_longer_limit(site: Http2Site):
    asked, stream = await site.ask(*CALL, ends=False)
    await site.say(stream, OK, b"first ", ends=False)
    await eventually(lambda: not unacked_bytes(site.shared.sock))
    with losing_packets(site.backend.wire.stream.socket):
        await site.client.send(asked, b"late")
        await eventually(lambda: unacked_bytes(site.shared.sock))
        assert (unacked_limit_ms(site.shared), site.in_flight) == (UNACKED_MS_MAX, 1)
        await eventually(lambda: unacked_limit_ms(site.shared) == UNACKED_MID_RESPONSE_MS_MAX)
    assert await site.backend.body(stream, size=4) == b"late"
    await site.say(stream, b"second", DONE)
    assert (await site.client.answer(asked)).body == b"first second"


async def test_a_call_outlives_a_reload(site: Http2Site):
    asked, stream = await site.ask(*CALL, ends=False)
    await site.rig.reload(("http2 = true", 'http2 = true\nmax_head = "8KiB"'))
    assert not site.in_flight
    await site.client.send(asked, b"hello", ends=True)
    await site.say(stream, OK, await site.backend.body(stream), DONE)
    answer = await site.client.answer(asked)
    assert (answer.body, answer.trailers) == (b"hello", DONE)


async def test_a_failed_call_is_counted_from_its_trailers_or_its_head(site: Http2Site):
    unavailable = [("grpc-status", "14")]
    for parts in ([OK, b"hello", unavailable], [[*OK, *unavailable]], [OK, DONE]):
        asked, stream = await site.ask(*CALL)
        await site.say(stream, *parts)
        await site.client.answer(asked)
    assert site.rig.tally.outcomes == {"served/app/s1/": 3, "grpc_failed/app/s1/": 2}


async def test_a_grpc_error_for_a_plain_get_is_not_the_fault_of_the_backend(site: Http2Site):
    asked, stream = await site.ask()
    await site.say(stream, [*OK, ("grpc-status", "13")])
    await site.client.answer(asked)
    assert site.rig.tally.outcomes == {"served/app/s1/": 2, "request_rejected/app/s1/": 1}


@pytest.mark.parametrize(
    "code", ["INTERNAL_ERROR", "PROTOCOL_ERROR", "CANCEL", "NO_ERROR", "ENHANCE_YOUR_CALM"]
)
@pytest.mark.parametrize(("fields", "reason"), [((), "request_rejected"), (CALL, "backend_closed")])
async def test_a_reset_without_a_response_is_doubtful_unless_it_ends_a_call(
    site: Http2Site, code, fields, reason
):
    asked, stream = await site.ask(*fields)
    site.backend.frames.reset_stream(stream, ErrorCodes[code])
    await site.backend.flush()
    await site.client.answer(asked)
    assert site.rig.tally.outcomes == {"served/app/s1/": 2, f"{reason}/app/s1/": 1}
