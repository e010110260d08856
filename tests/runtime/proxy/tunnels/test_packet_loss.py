"""Tunnels deliver each byte once, also if TCP resends known bytes together with new ones."""

import os
import socket
from contextlib import suppress

import pytest

from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tunnels.opening import tunnel
from tests.runtime.proxy.wire import losing_packets


def far_end(sock: socket.socket) -> socket.socket:
    """Return a duplicate of the proxy's socket; asking its tunnel would take that from C."""
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as each:
                    ends = each.getpeername(), each.getsockname()
                if ends == (sock.getsockname(), sock.getpeername()):
                    return socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM)
    raise AssertionError("expected the other end of the connection in this process")


def timeouts(sock: socket.socket) -> int:
    """Return `tcpi_retransmits`, the number of retransmission time-outs in a row."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]


@pytest.mark.parametrize(("protocol", "lossy"), [("http", "client"), ("tcp", "backend")])
async def test_a_message_whose_acknowledgement_was_lost_arrives_once(tmp_path, protocol, lossy):
    async with scripted(tmp_path, protocol=protocol) as rig:
        ends = await (tunnel(rig) if protocol == "http" else rig.asked())
        sender, receiver = ends if lossy == "client" else reversed(ends)
        for _ in range(20):
            await sender.pass_to(receiver, b"ping")
            await receiver.pass_to(sender, b"pong")
        sock = sender.stream.socket
        with far_end(sock) as at_proxy, losing_packets(sock):
            await sender.pass_to(receiver, b"one")
            with losing_packets(at_proxy):
                await sender.say(b"two")
                await eventually(lambda: timeouts(sock) > 0)  # TCP has merged both messages.
        await sender.say(b"end")
        await receiver.hear(b"twoend")
