"""An exchange with a connection that is no HTTP/1 socket: what a stream of HTTP/2 would be."""

from dataclasses import dataclass, field
from typing import Any

import pytest

from meshlb.core.protocols.http.response import ResponseHead
from meshlb.proxy.exchange.client_connection import ClientConnection, RenderResponse
from meshlb.proxy.exchange.exchange import Exchange
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, eventually


@dataclass
class OneStream:
    """One of several requests of a client at a time; it keeps what it is told."""

    told: list[Any] = field(default_factory=list)
    client: bytes = b"192.0.2.7"
    address_pair: None = None
    secure: bool = True
    fd: int = -1
    backlog: None = None
    progress_at: float = 0.0
    uploading: bool = False

    def check_by(self, at: float) -> None:
        pass

    def is_body_due(self) -> bool:
        return False

    def read_body(self) -> None:
        self.told.append("read body")

    def watch_reading(self, wanted: bool) -> None:
        self.told.append(("watch", wanted))

    def discard_body(self) -> None:
        self.told.append("give up body")

    def write_interim(self, response: ResponseHead) -> None:
        self.told.append(response.status)

    def write_head(self, response: ResponseHead, added: bytes, body: bytes) -> bool:
        self.told.append((response.status, body))
        return True

    def send(self, chunk: bytes) -> bool:
        self.told.append(chunk)
        return True

    def end_response(self) -> None:
        self.told.append("end")

    def write_own_response(self, status: int, say: RenderResponse, *, keep_alive: bool) -> None:
        self.told.append(("own answer", status))

    def on_auth_challenge(self, request: object) -> None: ...

    def switch_protocols(self, *_: object) -> bytes:
        return b""

    def become_tunnel(self, *_: object, is_websocket: bool) -> None: ...

    def linger(self) -> None:
        self.told.append("linger")

    def abort(self) -> None:
        self.told.append("reset")

    def close(self) -> None:
        self.told.append("close")


@pytest.mark.parametrize("count", [1, 3])
async def test_one_client_may_have_several_exchanges_at_a_time(rig: Rig, count):
    context = rig.plane.stream_listeners[0].context
    streams = [OneStream() for _ in range(count)]
    exchanges = []
    for stream in streams:
        connection: ClientConnection = stream
        exchanges.append(Exchange(context, connection))
        exchanges[-1].serve(context.heads.parser.parse(get()))
    for _ in streams:
        backend = await rig.accept()
        assert b"192.0.2.7" in (await backend.message()).raw
        await backend.say(ok(b"hello"))
    for stream in streams:
        await eventually(lambda stream=stream: "end" in stream.told)
        assert stream.told[-2:] == [(200, b"hello"), "end"]
    for exchange in exchanges:
        exchange.close()
    await rig.settled(idle_upstreams=count, descriptors=count)
