"""A socket outlives the task that accepts its clients."""

import socket

import trio

from meshlb.net.sockets.accepting import accept_streams


async def test_a_client_that_connects_between_two_calls_is_served():
    async def greet(stream: trio.SocketStream) -> None:
        await stream.send_all(b"hello")
        nursery.cancel_scope.cancel()

    with socket.create_server(("127.0.0.1", 0)) as bound, socket.socket() as client:
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(0):
                await accept_streams(bound, greet, nursery, backlog=1)
            client.connect(bound.getsockname())
            await accept_streams(bound, greet, nursery, backlog=1)
        assert client.recv(5) == b"hello"
