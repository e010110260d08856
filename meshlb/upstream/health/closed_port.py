"""Finds out when the closed UDP port of a backend opens again, on behalf of all flows that wait.

This is the UDP version of `Outage.try_again`; in UDP only failure is reported. Each try is an empty
datagram, as in a health check, so that no client's datagram is lost or arrives twice.
"""

import contextlib
import ipaddress
import socket
from typing import Final

import trio

from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.net.sockets.udp import connect_udp
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.outage import RESTART_S_MAX, TRY_EVERY_S

SILENT_TRIES: Final = 12
"""After this many tries in a row without a refusal, a port at another machine is open.

Except on loopback, Linux sends one "port unreachable" a second to each machine, so a shorter
silence proves nothing.
"""


def may_be_restarting(backend: Backend) -> bool:
    """Record that `backend` has refused a datagram; return whether its sessions still wait."""
    now = own_time.current_time()
    backend.outage.note_refusal(now)
    return backend.takes_pinned and now < backend.outage.since + RESTART_S_MAX


async def opens_again(backend: Backend) -> bool:
    """Return True once the port is open, or False once there is no point in waiting for that."""
    try:
        with await connect_udp(backend.address) as sock:
            return await _try_port(backend, sock)
    except UpstreamError:
        await trio.sleep(TRY_EVERY_S)
        return True  # This node has no socket for a try, so the flows have to find out.


async def _try_port(backend: Backend, sock: socket.socket) -> bool:
    # The outage also ends when the backend accepts a TCP connection, which does not help here.
    until = min(backend.outage.since, own_time.current_time()) + RESTART_S_MAX
    needed = 1 if ipaddress.ip_address(sock.getpeername()[0]).is_loopback else SILENT_TRIES
    silent = 0
    while silent < needed:
        if not backend.takes_pinned:
            return False
        tried_at = own_time.current_time()
        try:
            with contextlib.suppress(BlockingIOError):
                sock.send(b"")
            await trio.sleep(TRY_EVERY_S)
            sock.recv(1)
            break
        except BlockingIOError:
            silent += 1
        except ConnectionRefusedError:
            silent = 0
            backend.outage.note_refusal(tried_at)
            if tried_at >= until:
                return False
        except OSError:
            return False
    backend.outage.end()
    return True
