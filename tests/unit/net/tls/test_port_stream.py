"""The end of a connection whose client is refused."""

import socket

import trio

from meshlb.net.tls.port_stream import discard_until_closed


async def test_a_refused_client_is_not_reset_for_what_it_has_sent() -> None:
    client, server = trio.socket.socketpair()
    with client:
        await client.send(b"request")
        client.shutdown(socket.SHUT_WR)
        with server:
            await server.send(b"no")
            await discard_until_closed(server)
        assert [await client.recv(9), await client.recv(9)] == [b"no", b""]
