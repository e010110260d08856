"""An HTTP/2 connection is a struct in C, until Python has to decide something about it."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hyperframe.frame import (
    DataFrame,
    HeadersFrame,
    PriorityFrame,
    RstStreamFrame,
    SettingsFrame,
    WindowUpdateFrame,
)

from meshlb.native import is_compiled
from meshlb.proxy.http2.flood_limits import USELESS_FRAMES_MAX
from tests.runtime.proxy.fast_path.browser import UNUSUAL
from tests.runtime.proxy.fast_path.traffic import keep_slow_clients_in_c
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

PRIORITY_UPDATE = b"\0\0\7\x10\0\0\0\0\0\0\0\0\1u=2"


class Visit:
    """A client of HTTP/2 over TLS."""

    def __init__(self, rig: Rig, site: TlsSite) -> None:
        self.rig, self.site = rig, site

    async def connect(self, version: ssl.TLSVersion | None = None) -> None:
        trust = self.site.trust(version=version)
        trust.set_alpn_protocols(["h2"])
        self.wire = await self.site.client(self.rig, context=trust, receive_bytes=4_096)
        self.client = Http2Client(self.wire.stream, window_bytes=1 << 24)
        self.client.h2.initiate_connection()
        self.client.h2.increment_flow_control_window(1 << 24)

    @property
    def is_native(self) -> bool:
        return len(self.rig.plane.stream_listeners[0].clients.native) == 1

    async def ask(self, *fields: tuple[str, str]) -> tuple[int, Wire]:
        return await self.client.ask("GET", "/", *fields), await self.rig.accept_request()

    async def answer(self, stream: int, backend: Wire) -> None:
        await backend.say(ok(b"%d" % stream, b"Connection: close"))
        assert (await self.client.answer(stream)).body == b"%d" % stream

    async def exchange(self, *fields: tuple[str, str]) -> None:
        await self.answer(*await self.ask(*fields))


@asynccontextmanager
async def visiting(folder, listener="", version=None, **settings) -> AsyncIterator[Visit]:
    site = TlsSite(folder)
    listener = f"http2 = true\n{site.listener}\n{listener}"
    async with scripted(folder, listener=listener, **settings) as rig:
        keep_slow_clients_in_c(rig)
        visit = Visit(rig, site)
        await visit.connect()
        await visit.exchange(UNUSUAL)  # Python carries a backend's first response.
        visit.wire.reset()
        await eventually(lambda: rig.tally.connections == 0)
        await visit.connect(version)
        yield visit


@pytest.fixture
async def visit(tmp_path) -> AsyncIterator[Visit]:
    async with visiting(tmp_path) as made:
        await made.exchange()
        assert made.is_native
        yield made


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("sticky", ['by = "cookie"', 'by = "header", name = "user"'])
async def test_a_whole_visit_needs_no_object(tmp_path, version, sticky):
    async with visiting(tmp_path, version=version, sticky=f"sticky = [{{ {sticky} }}]") as visit:
        client = visit.client
        await visit.exchange(("user", "new"))
        client.h2.ping(b"12345678")
        client.h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 7})
        late = PriorityFrame(1), WindowUpdateFrame(1, 5), RstStreamFrame(1)
        await visit.wire.say(PRIORITY_UPDATE + b"".join(each.serialize() for each in late))
        for request in [await visit.ask(("user", "new")) for _ in range(3)]:
            await visit.answer(*request)
        assert client.h2.local_settings.max_concurrent_streams == 7, "expected the ACK"
        assert visit.is_native
        client.h2.close_connection()
        await client.flush()
        await visit.wire.ended()
        await visit.rig.settled()


async def test_a_client_that_waits_for_the_settings_gets_them(tmp_path):
    async with visiting(tmp_path) as visit:
        await visit.client.until(lambda: visit.client.h2.remote_settings.enable_connect_protocol)
        assert visit.is_native


@pytest.mark.parametrize("event", ["unusual", "cancel", "goaway", "drain", "reload"])
async def test_requests_in_progress_outlive_the_struct(visit: Visit, event):
    requests = [await visit.ask() for _ in range(3)]
    assert visit.is_native
    if event == "unusual":
        requests.append(await visit.ask(UNUSUAL))
    elif event == "cancel":
        stream, backend = requests.pop(1)
        visit.client.h2.reset_stream(stream, ErrorCodes.CANCEL)
        await visit.client.flush()
        await backend.gone()
        assert visit.rig.downstreams[0].session.lent_streams == 2
    elif event == "goaway":
        await visit.wire.say(b"\0\0\x08\7" + bytes(13))
    elif event == "drain":
        visit.rig.plane.stream_listeners[0].drain()
    else:
        await visit.rig.reload(("http2 =", 'timeouts.head = "7s"\nhttp2 ='))
    await eventually(lambda: not visit.is_native)
    for request in requests:
        await visit.answer(*request)


@pytest.mark.parametrize("count", [0, 2])
async def test_a_client_that_vanishes_leaves_nothing_behind(visit: Visit, count):
    requests = [await visit.ask() for _ in range(count)]
    visit.wire.reset()
    for _, backend in requests:
        await backend.gone()
    await visit.rig.settled()


async def test_a_client_that_reads_late_gets_every_byte(visit: Visit):
    stream, backend = await visit.ask()
    body = bytes(range(256)) * 24_000
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backend.say, ok(body))
        await eventually(lambda: not visit.is_native)
        assert (await visit.client.answer(stream)).body == body


async def test_an_idle_client_learns_which_request_was_its_last(tmp_path, unhurried):
    async with visiting(tmp_path, 'timeouts.idle = "20s"') as visit:
        await visit.exchange()
        await trio.sleep(15)
        assert visit.is_native
        assert await visit.wire.rest() == b"\0\0\x08\7\0\0\0\0\0" + b"\0\0\0\1" + bytes(4)


async def test_further_requests_do_not_postpone_a_time_out(tmp_path, unhurried):
    async with visiting(tmp_path, pool='response_timeout = "10s"') as visit:
        stream, _backend = await visit.ask()
        for _ in range(5):
            await trio.sleep(3)
            await visit.exchange()
        assert visit.client.answers[stream].status == 504


async def test_useless_frames_are_forgiven_for_the_time_as_a_struct(tmp_path, unhurried):
    async with visiting(tmp_path) as visit:
        await visit.exchange()
        await trio.sleep(2)
        await visit.wire.say(PRIORITY_UPDATE * (USELESS_FRAMES_MAX + 1))
        await visit.exchange()
        await visit.wire.say_in_vain(PRIORITY_UPDATE * 3 * USELESS_FRAMES_MAX)
        await eventually(lambda: visit.rig.tally.floods == 1)


async def test_acknowledgements_of_settings_can_be_a_flood(visit: Visit):
    await visit.wire.say_in_vain(SettingsFrame(flags=["ACK"]).serialize() * 20 * USELESS_FRAMES_MAX)
    await eventually(lambda: visit.rig.tally.floods == 1)


ENDS_OF_A_REQUEST = {
    "reset": RstStreamFrame(3),
    "no increment": WindowUpdateFrame(3, 0),
    "too wide": WindowUpdateFrame(3, (1 << 31) - 1),
    "long body": DataFrame(3, b"abc"),
    "short body": DataFrame(3, b"a", flags=["END_STREAM"]),
    "open trailers": HeadersFrame(3, flags=["END_HEADERS"]),
    "method in trailers": HeadersFrame(3, b"\x82", flags=["END_HEADERS", "END_STREAM"]),
}


@pytest.mark.parametrize("end", ENDS_OF_A_REQUEST)
async def test_a_request_counts_as_cancelled_whichever_frame_ends_it(visit: Visit, end):
    head = {":method": "POST", ":scheme": "https", ":authority": "a", ":path": "/"}
    visit.client.h2.send_headers(3, [*head.items(), ("content-length", "2")])
    await visit.client.flush()
    backend = await visit.rig.accept()
    await visit.wire.say(ENDS_OF_A_REQUEST[end].serialize())
    await backend.gone()
    assert visit.rig.downstreams[0].session.resets == 1


async def test_python_rejects_invalid_settings(visit: Visit):
    await visit.wire.say(b"\0\0\6\4\0\0\0\0\0" + b"\0\4\x80\0\0\0")
    await visit.client.until(lambda: visit.client.goodbye == ErrorCodes.FLOW_CONTROL_ERROR)
    assert visit.rig.tally.malformed == 1


async def test_only_a_frame_that_stays_incomplete_times_out(tmp_path, unhurried):
    async with visiting(tmp_path, 'timeouts.head = "5s"') as visit:
        await visit.exchange()
        await visit.wire.say(PRIORITY_UPDATE[:5])
        await trio.sleep(1)
        await visit.wire.say(PRIORITY_UPDATE[5:])
        await trio.sleep(10)
        await visit.exchange()
        await visit.wire.say(PRIORITY_UPDATE[:5])
        await visit.client.until(lambda: visit.client.goodbye == ErrorCodes.NO_ERROR)
