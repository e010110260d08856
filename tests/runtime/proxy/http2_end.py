"""One end of an HTTP/2 connection that a test plays: a backend, or a client. Frames are `h2`'s."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes, Settings
from hyperframe.frame import GoAwayFrame

from meshlb.upstream.connections.http2 import SharedConnection
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.wire import Wire

Fields = dict[bytes, bytes]


class Http2End:
    """Says and hears messages by `frames`, the connection of `h2`."""

    def __init__(self, wire: Wire, *, is_client: bool = False) -> None:
        self.wire = wire
        config = H2Configuration(client_side=is_client, header_encoding=None)
        self.frames = H2Connection(config)
        self._came: list[events.Event] = []

    async def greet(self, **settings: int) -> Http2End:
        """Begin; `settings` by their names."""
        wanted = {SettingCodes[name.upper()]: value for name, value in settings.items()}
        is_client = bool(self.frames.config.client_side)
        self.frames.local_settings = Settings(client=is_client, initial_values=wanted)
        self.frames.initiate_connection()
        await self.flush()
        return self

    async def flush(self) -> None:
        await self.wire.say(self.frames.data_to_send())

    async def next[Event: events.Event](
        self, kind: type[Event], stream_id: int | None = None
    ) -> Event:
        """The next event of this kind; those of other streams stay."""
        while True:
            for event in self._came:
                if isinstance(event, kind) and stream_id in (
                    None,
                    getattr(event, "stream_id", None),
                ):
                    self._came.remove(event)
                    return event
            piece = await self.wire.some(65_536)
            assert piece, f"ended before {kind.__name__}, after {self._came}"
            self._came += self.frames.receive_data(piece)
            await self.flush()

    async def request(self) -> tuple[int, Fields]:
        """The next request: its stream, and its fields."""
        event = await self.next(events.RequestReceived)
        return event.stream_id, dict(event.headers)

    async def body(self, stream_id: int, *, size: int | None = None) -> bytes:
        """The body up to its end, or so many bytes; what is read may come again."""
        heard = bytearray()
        while size is None or len(heard) < size:
            event = await self.next(events.Event, stream_id)
            if isinstance(event, events.DataReceived):
                heard += event.data
                self.frames.acknowledge_received_data(event.flow_controlled_length, stream_id)
                await self.flush()
            elif isinstance(event, events.StreamEnded):
                break
        return bytes(heard)

    async def say(
        self, stream_id: int, body: bytes = b"", *, fields: Fields | None = None, ended: bool = True
    ) -> None:
        """A response, with `fields` beside its status."""
        headers = {b":status": b"200", **(fields or {})}
        self.frames.send_headers(stream_id, list(headers.items()), end_stream=ended and not body)
        if body:
            self.frames.send_data(stream_id, body, end_stream=ended)
        await self.flush()

    async def say_all(self, stream_id: int, body: bytes) -> None:
        """A response of any size, as the windows allow."""
        self.frames.send_headers(stream_id, [(b":status", b"200")])
        left = memoryview(body)
        while left:
            room = self.frames.local_flow_control_window(stream_id)
            size = min(room, len(left), self.frames.max_outbound_frame_size)
            if size:
                self.frames.send_data(stream_id, bytes(left[:size]), end_stream=size == len(left))
                left = left[size:]
                await self.flush()
            else:
                await self.next(events.WindowUpdated)

    async def leave(self, *, last_stream_id: int) -> None:
        """Say which request was the last one; not by `h2`, which says nothing more after that."""
        await self.wire.say(GoAwayFrame(0, last_stream_id=last_stream_id).serialize())

    async def ask(self, body: bytes | None = None, **fields: str) -> int:
        """A request of a client, whose body goes on if there is one; returns its stream."""
        stream_id = self.frames.get_next_available_stream_id()
        headers = {
            ":method": "GET" if body is None else "POST",
            ":scheme": "http",
            ":path": "/",
            ":authority": "shop",
            **fields,
        }
        self.frames.send_headers(stream_id, list(headers.items()), end_stream=body is None)
        if body:
            self.frames.send_data(stream_id, body)
        await self.flush()
        return stream_id


@asynccontextmanager
async def before_http2(
    folder, *names: str, listener: str = "", pool: str = "", **settings: str
) -> AsyncIterator[Rig]:
    """A rig whose backends, and clients if they like, speak HTTP/2."""
    listener, pool = f"http2 = true\n{listener}", f'protocol = "h2"\n{pool}'
    async with scripted(folder, *names, listener=listener, pool=pool, **settings) as rig:
        yield rig


async def accepted(rig: Rig, name: str = "s1", **settings: int) -> Http2End:
    """The next connection to a backend, once it has been greeted."""
    return await Http2End(await rig.accept(name)).greet(**settings)


async def client_of(rig: Rig) -> Http2End:
    """A client that speaks HTTP/2 without asking."""
    return await Http2End(await rig.client(), is_client=True).greet()


async def status_of(client: Http2End, asked: int) -> bytes:
    return dict((await client.next(events.ResponseReceived, asked)).headers)[b":status"]


def unacked_limit_ms(shared: SharedConnection) -> int:
    """Run the connection's next check now, and return the TCP_USER_TIMEOUT that it has set."""
    assert shared._check_tick, "expected a planned check"
    shared.cancel_check()
    shared.check_deadline(trio.current_time())
    return shared.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
