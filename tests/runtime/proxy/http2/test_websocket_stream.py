"""The pipe between a WebSocket's HTTP/2 stream and its tunnel."""

import trio
import trio.testing

from meshlb.net.reactor import Reactor
from meshlb.proxy.http2.websocket_stream import pipe_to_tunnel
from tests.runtime.proxy.rig import eventually
from tests.tasks import running_tasks

LAST_WORDS = b"!" * 50_000


class Listener:
    """A stream whose client takes nothing until `takes` is set."""

    def __init__(self) -> None:
        self.heard = b""
        self.takes = False
        self.has_ended = False

    def send(self, chunk: bytes) -> bool:
        self.heard += chunk
        return self.takes

    def acknowledge(self, size_bytes: int) -> None:
        pass

    def end_response(self) -> None:
        self.has_ended = True

    def abort(self) -> None:
        self.has_ended = True


async def test_the_last_bytes_of_a_tunnel_reach_a_client_that_keeps_sending() -> None:
    reactor, client = Reactor(), Listener()
    async with running_tasks(reactor.run):
        pipe, tunnel = pipe_to_tunnel(reactor, client)
        tunnel.send(b"hello")
        await eventually(lambda: client.heard == b"hello")
        tunnel.send(LAST_WORDS)
        tunnel.close()
        for _ in range(3):  # The second one meets a connection that was reset.
            pipe.forward(b"are you there?", 14)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert not client.has_ended
        client.takes = True
        pipe.watch_reading(True)
        await eventually(lambda: client.has_ended)
        assert client.heard == b"hello" + LAST_WORDS
        pipe.close()
    reactor.close()
