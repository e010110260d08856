"""An HTTP/2 client that does as a test tells it; the `h2` library reads and writes its frames."""

from collections.abc import Iterable
from dataclasses import dataclass, field

import trio
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes, Settings

from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import PATIENCE_S, Rig

GOAWAY = 7
Pairs = Iterable[tuple[str, str]]


def asks(method: str = "GET", path: str = "/") -> list[tuple[str, str]]:
    """The fields with which a request begins."""
    return [(":method", method), (":path", path), (":scheme", "http"), (":authority", "shop")]


@dataclass
class Answer:
    """What has come by one stream."""

    interim: list[int] = field(default_factory=list)
    fields: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""
    trailers: list[tuple[str, str]] = field(default_factory=list)
    ended: bool = False
    reset: int | None = None

    def all(self, name: str) -> list[str]:
        return [value for key, value in self.fields if key == name]

    def __getitem__(self, name: str) -> str:
        found = self.all(name)
        assert len(found) == 1, f"expected one field {name!r}, got {found} among {self.fields}"
        return found[0]

    @property
    def status(self) -> int:
        return int(self[":status"])


class Http2Client:
    """One connection; it takes what comes unless `takes` is off."""

    def __init__(self, stream: trio.SocketStream, *, window_bytes: int = 65_535) -> None:
        self.stream = stream
        self.h2 = H2Connection(H2Configuration(header_encoding="latin-1"))
        first = {SettingCodes.INITIAL_WINDOW_SIZE: window_bytes, SettingCodes.ENABLE_PUSH: 0}
        self.h2.local_settings = Settings(client=True, initial_values=first)
        self._begun = b""
        self.answers: dict[int, Answer] = {}
        self.takes = True
        self.goodbye: int | None = None
        """The code with which the proxy leaves."""
        self.has_ended = False

    @classmethod
    async def at(cls, rig: Rig, **options: int) -> Http2Client:
        wire = await rig.client()
        client = cls(wire.stream, **options)
        client.h2.initiate_connection()
        await client.flush()
        return client

    async def flush(self) -> None:
        await self.stream.send_all(self.h2.data_to_send())

    async def ask(
        self, method: str = "GET", path: str = "/", *fields: tuple[str, str], ends: bool = True
    ) -> int:
        """Begin a request; returns its stream."""
        return await self.send_fields([*asks(method, path), *fields], ends=ends)

    async def send_fields(self, fields: Pairs, *, ends: bool = True) -> int:
        stream = self.begin(fields, ends=ends)
        await self.flush()
        return stream

    def begin(self, fields: Pairs, *, ends: bool = True) -> int:
        """Begin a request that goes with the next `flush`; returns its stream."""
        stream = self.h2.get_next_available_stream_id()
        self.answers[stream] = Answer()
        self.h2.send_headers(stream, list(fields), end_stream=ends)
        return stream

    async def send(self, stream: int, content: bytes, *, ends: bool = False) -> None:
        """Send a piece of a body, as fast as the windows allow."""
        while content:
            await self.until(lambda: self.h2.local_flow_control_window(stream) > 0)
            size = min(len(content), self.h2.local_flow_control_window(stream), 16_384)
            self.h2.send_data(stream, content[:size])
            await self.flush()
            content = content[size:]
        if ends:
            self.h2.end_stream(stream)
            await self.flush()

    async def until(self, condition) -> None:
        """Hear what comes until `condition` holds."""
        with trio.fail_after(PATIENCE_S):
            while not condition():
                chunk = await self.stream.receive_some()
                if not chunk:
                    self.has_ended = True
                    assert condition(), "the proxy has closed the connection"
                    return
                for event in self.h2.receive_data(self._without_goodbye(chunk)):
                    self._note(event)
                await self.flush()

    def _without_goodbye(self, chunk: bytes) -> bytes:
        """The whole frames of `chunk`; behind a GOAWAY the library would take no answer."""
        self._begun += chunk
        others = b""
        while len(self._begun) >= 9:
            end = 9 + int.from_bytes(self._begun[:3])
            if len(self._begun) < end:
                break
            frame, self._begun = self._begun[:end], self._begun[end:]
            if frame[3] == GOAWAY:
                self.goodbye = int.from_bytes(frame[13:17])
            else:
                others += frame
        return others

    def _note(self, event: events.Event) -> None:
        answer = self.answers.get(getattr(event, "stream_id", None) or 0)
        if answer is None:
            return
        if isinstance(event, events.InformationalResponseReceived):
            answer.interim.append(int(dict(event.headers)[":status"]))
        elif isinstance(event, events.ResponseReceived):
            answer.fields = list(event.headers)
        elif isinstance(event, events.TrailersReceived):
            answer.trailers = list(event.headers)
        elif isinstance(event, events.DataReceived):
            answer.body += event.data
            if self.takes and event.flow_controlled_length:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            answer.ended = True
        elif isinstance(event, events.StreamReset):
            answer.reset = event.error_code

    async def answer(self, stream: int) -> Answer:
        """The whole answer, or the reset in its place."""
        answer = self.answers[stream]
        await self.until(lambda: answer.ended or answer.reset is not None)
        return answer

    async def get(self, path: str = "/", *fields: tuple[str, str]) -> Answer:
        return await self.answer(await self.ask("GET", path, *fields))


async def opened_websocket(rig, client, *, all_at_once: bytes = b""):
    """The stream of a WebSocket, and the backend, which has said hello.

    The client sends `all_at_once`, if any, and ends its side before it has the response.
    """
    fields = [(":method", "CONNECT"), (":protocol", "websocket"), (":path", "/ws")]
    fields += [(":scheme", "http"), (":authority", "shop"), ("sec-websocket-version", "13")]
    stream = client.begin(fields, ends=False)
    if all_at_once:
        client.h2.send_data(stream, all_at_once, end_stream=True)
    await client.flush()
    backend = await rig.accept()
    request = await backend.message()
    assert request["upgrade"] == b"websocket"
    await backend.say(
        head(
            b"HTTP/1.1 101 Switching Protocols",
            b"Connection: Upgrade",
            b"Upgrade: websocket",
            b"Sec-WebSocket-Accept: x",
        )
        + b"hello"
    )
    return stream, backend
