from contextlib import suppress
from functools import partial

import pytest
import trio
from trio_websocket import ConnectionClosed, WebSocketRequest, serve_websocket
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection

from meshlb.net import websocket_client
from meshlb.net.websocket_client import handshake_header_values, open_websocket
from tests.fakes.backends import backends
from tests.tasks import running_tasks


async def test_a_websocket_is_opened_with_the_fields_that_are_given() -> None:
    async with backends("s1") as found:
        fields = {"Cookie": "visitor=seven"}
        async with open_websocket(found["s1"], "/chat", fields=fields, timeout_s=60) as socket:
            assert '"visitor": "seven"' in await socket.get_message()
            assert handshake_header_values(socket, "date") != []
            assert handshake_header_values(socket, "set-cookie") == []


async def test_a_peer_that_ends_within_the_handshake_is_noticed_at_once() -> None:
    async def end(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.aclose()

    async with running_tasks() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, host="127.0.0.1"), end, 0)
        port = listener.socket.getsockname()[1]
        with trio.fail_after(60), pytest.raises(ExceptionGroup) as raised:
            async with open_websocket(f"127.0.0.1:{port}", "/", fields={}, timeout_s=600):
                pass
        assert raised.group_contains(trio.BrokenResourceError)


async def test_a_message_beyond_the_limit_closes_the_websocket(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket_client, "MESSAGE_BYTES_MAX", 100)

    async def send(request: WebSocketRequest) -> None:
        socket = await request.accept()
        for size in (100, 101):
            await socket.send_message(bytes(size))
            with suppress(ConnectionClosed):
                await socket.get_message()

    server = await nursery.start(serve_websocket, send, "127.0.0.1", 0, None)
    async with open_websocket(f"127.0.0.1:{server.port}", "/", fields={}, timeout_s=60) as socket:
        assert await socket.get_message() == bytes(100)
        await socket.send_message("more")
        with pytest.raises(ConnectionClosed, match="MESSAGE_TOO_BIG"):
            await socket.get_message()


async def test_a_server_that_ignores_the_close_frame_is_not_waited_for(nursery, mock_clock) -> None:
    async def accept(stream: trio.SocketStream) -> None:
        server = WSConnection(ConnectionType.SERVER)
        while not list(server.events()):
            server.receive_data(await stream.receive_some())
        await stream.send_all(server.send(AcceptConnection()))
        await trio.sleep_forever()

    (listener,) = await nursery.start(partial(trio.serve_tcp, accept, 0, host="127.0.0.1"))
    address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    with trio.fail_after(2 * websocket_client.CLOSE_S_MAX):
        async with open_websocket(address, "/", fields={}, timeout_s=60):
            mock_clock.autojump_threshold = 0
