"""Finds out when the closed UDP port of a backend opens again, on behalf of all flows that wait.

This is the UDP version of `Outage.try_again`; in UDP only failure is reported. Each try is an empty
datagram, as in a health check, so that no client's datagram is lost or arrives twice.

Tries begin when a client's datagram is refused, and end when the port is open or the backend is
down. A backend that passes a check by TCP stays up, so only its UDP flows go elsewhere. Those that
are pinned move only after a new refusal, and never away from a port that has opened meanwhile.

Other closed ports of the machine may take all its refusals for `DOUBT_S_MAX`. The flows of a
backend that has never answered then move, as nobody would repeat their datagrams; others stay.
"""

import contextlib
import socket
from collections.abc import Callable, Sized
from typing import Final

import trio

from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.net.sockets.udp import connect_udp
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.outage import RESTART_S_MAX, TRY_EVERY_S
from meshlb.upstream.health.udp_port import UdpPort

SILENT_TRIES: Final = 3
"""A port at another machine is open if this many tries could have been refused, but were not."""

ONE_WAY_SILENT_TRIES: Final = 13
"""A port that has never answered needs more tries, as a backlog is at stake. They last until the
machine's next refusal, in case one is lost or late."""

IDLE_TRY_EVERY_S: Final = 2.0
"""The time between tries of a port that stays closed, while no flow waits for it."""


async def opens_again(backend: Backend, waiting: Sized, divert: Callable[[], None]) -> bool:
    """Return True once the port is open, or False once there is no point in waiting for that.

    Args:
        waiting: the flows that wait for the port; it changes meanwhile.
        divert: sends those flows elsewhere; called at each refusal after `RESTART_S_MAX`.
    """
    port = backend.udp_port
    until = own_time.current_time() + RESTART_S_MAX
    try:
        with await connect_udp(backend.address) as sock:
            while True:
                await _pause(backend, waiting)
                if not await _is_refused(backend, sock):
                    return backend.accepts_pinned
                if own_time.current_time() >= until:
                    port.stays_closed = True
                    divert()
    except UpstreamError:
        await trio.sleep(TRY_EVERY_S)
        return True  # This node has no socket for a try, so the flows have to find out.
    except OSError:
        port.note_unreachable()
        return False
    finally:
        port.stays_closed = False


async def _pause(backend: Backend, waiting: Sized) -> None:
    """Wait for the next try. Earlier tries would use up the refusals that other ports need."""
    port = backend.udp_port
    began_at = trio.current_time()
    while backend.accepts_pinned:
        await trio.sleep(TRY_EVERY_S)
        if port.stays_closed and not waiting:
            due_at = max(began_at, port.machine_tried_at) + IDLE_TRY_EVERY_S
        elif port.stays_closed or port.is_one_way:
            due_at = began_at + port.refusal_gap_s
        else:
            return  # Clients are waiting for replies, and the port may answer a try.
        if trio.current_time() >= due_at:
            return


async def _is_refused(backend: Backend, sock: socket.socket) -> bool:
    """Try until the port refuses (True), or until it is open or the backend is down (False)."""
    port = backend.udp_port
    needed = 1
    if port.refusal_gap_s:
        needed = ONE_WAY_SILENT_TRIES if port.is_one_way else SILENT_TRIES
    silent = 0
    while silent < needed and backend.accepts_pinned:
        sent_at = trio.current_time()
        if not port.stays_closed:
            port.note_try()
        try:
            with contextlib.suppress(BlockingIOError):
                sock.send(b"")
            with trio.move_on_after(TRY_EVERY_S):
                await trio.lowlevel.wait_readable(sock)
            sock.recv(1)
            break
        except BlockingIOError:
            if port.is_in_doubt(sent_at) and not _answers_again(port, sent_at):
                continue
            silent += 1
            is_unproven = silent <= SILENT_TRIES and port.may_withhold_refusal(sent_at)
            if is_unproven and port.is_one_way and not port.stays_closed:
                return True
        except ConnectionRefusedError:
            port.note_refusal(sock.getpeername()[0])
            return True
    return False


def _answers_again(port: UdpPort, sent_at: float) -> bool:
    """Return whether a flow's reply outweighs the doubt that only other ports cast on a try.

    A reply alone does not end the wait, as it may have been sent before the port closed.
    """
    has_replied = port.answered_at > port.refused_at + TRY_EVERY_S
    return has_replied and sent_at >= port.refused_at + port.refusal_gap_s
