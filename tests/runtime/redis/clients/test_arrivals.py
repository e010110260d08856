"""When the sockets of clients with TLS were last empty."""

import socket

import trio
import trio.testing

from meshlb.redis.clients.arrivals import POLL_S, ArrivalTimes
from tests.tasks import running_tasks


async def test_the_time_stands_still_while_a_request_is_unread(
    autojump_clock: trio.testing.MockClock,
) -> None:
    arrivals, (client, sock) = ArrivalTimes(), socket.socketpair()
    with client, sock:
        async with running_tasks(arrivals.run):
            for _ in range(2):  # It starts again after a time without sockets.
                arrivals.add(sock.fileno())
                await trio.sleep(5.5 * POLL_S)
                sent_at = trio.current_time()
                client.sendall(b"x")
                await trio.sleep(5 * POLL_S)
                assert sent_at - POLL_S <= arrivals.last_empty_at(sock.fileno()) <= sent_at
                sock.recv(1)
                arrivals.remove(sock.fileno())
                await trio.sleep(5.5 * POLL_S)
