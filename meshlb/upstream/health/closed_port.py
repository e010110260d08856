"""Finds out when the closed UDP port of a backend opens again, on behalf of all flows that wait.

This is the UDP version of `Outage.try_again`. UDP reports only failure, by a refusal (ICMP "port
unreachable"), so a port counts as open when the refusals stop. Each probe is an empty datagram, as
in a health check, so that no client's datagram is lost or arrives twice.

Probing begins when a client's datagram is refused, and ends when the port is open or the backend is
down. A backend that passes a TCP health check stays up, so only its UDP flows go elsewhere. Flows
that are pinned to it move only after a new refusal, and never away from a port that has opened in
the meantime.

A machine rate-limits its refusals, so its other closed ports may use them all up. If that lasts for
`INCONCLUSIVE_S_MAX`, the flows of a backend that has never replied move elsewhere, as nobody would
resend their datagrams. The flows of other backends stay.

A port to which this node has no route is treated like a closed one, until the route is back.

A flow is the UDP traffic of one client address and port. A port `is_one_way` if no flow has ever
had a reply from it, and `stays_closed` once it has been closed for longer than a restart takes.
"""

import contextlib
import socket
from collections.abc import Callable, Sized
from typing import Final

import trio

from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.net.sockets.connecting import lacks_route
from meshlb.net.sockets.udp import first_address, open_udp
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.outage import RESTART_S_MAX, TRY_EVERY_S
from meshlb.upstream.health.udp_port import UdpPort

SILENT_PROBES: Final = 3
"""How many probes must meet silence, when a refusal was possible, before a remote port is open."""

ONE_WAY_SILENT_PROBES: Final = 13
"""Replaces `SILENT_PROBES` for a port that has never replied, as a backlog of datagrams is at
stake.

This many probes last until the machine may send its next refusal, in case one is lost or late.
"""

IDLE_PROBE_EVERY_S: Final = 2.0
"""The time between probes of a port that stays closed, while no flow waits for it."""


async def wait_until_reopened(backend: Backend, waiting: Sized, divert: Callable[[], None]) -> bool:
    """Return True once the port is open, or False once there is no point in waiting for that.

    Args:
        waiting: the flows that wait for the port; the caller keeps this collection up to date.
        divert: sends those flows elsewhere; called at each failure after `RESTART_S_MAX`.
    """
    port = backend.udp_port
    restart_deadline = own_time.current_time() + RESTART_S_MAX

    def divert_if_overdue() -> None:
        if own_time.current_time() >= restart_deadline:
            port.stays_closed = True
            divert()

    try:
        address = await first_address(backend.address)
        try:
            if not (port.lacks_route or lacks_route(address)):
                with open_udp(address) as sock:
                    while True:
                        await _wait_for_next_probe(backend, waiting)
                        if not await _is_refused(backend, sock):
                            return backend.accepts_pinned  # False if it serves no sessions.
                        divert_if_overdue()
        except OSError:  # This is an error other than a refusal, such as a firewall's rejection.
            if not lacks_route(address):
                port.note_unreachable()
                return False

        while backend.accepts_pinned and lacks_route(address):
            port.lacks_route = True
            divert_if_overdue()
            await trio.sleep(TRY_EVERY_S)
        return backend.accepts_pinned
    except UpstreamError:
        await trio.sleep(TRY_EVERY_S)
        return True  # This node has no socket for a probe, so the flows have to find out.
    finally:
        port.stays_closed = port.lacks_route = False


async def _wait_for_next_probe(backend: Backend, waiting: Sized) -> None:
    """Wait until the next probe is due, or the backend is down.

    Probing more often would use up the rate-limited refusals that the machine's other ports need.
    """
    port = backend.udp_port
    began_at = trio.current_time()
    while backend.accepts_pinned:
        await trio.sleep(TRY_EVERY_S)
        if port.stays_closed and not waiting:
            # No flow waits, so give way to the machine's ports that may be restarting.
            due_at = max(began_at, port.machine_probed_at) + IDLE_PROBE_EVERY_S
        elif port.stays_closed or port.is_one_way:
            due_at = began_at + port.icmp_rate_limit_s
        else:
            return  # Clients are waiting for replies, and the port may reply to a probe.
        if trio.current_time() >= due_at:
            return


async def _is_refused(backend: Backend, sock: socket.socket) -> bool:
    """Probe until the port refuses (True), or until it is open or the backend is down (False)."""
    port = backend.udp_port
    silences_needed = 1
    if port.icmp_rate_limit_s:  # The machine rate-limits refusals, so one silence proves little.
        silences_needed = ONE_WAY_SILENT_PROBES if port.is_one_way else SILENT_PROBES

    silences = 0
    while silences < silences_needed and backend.accepts_pinned:
        sent_at = trio.current_time()
        if not port.stays_closed:
            # This makes the machine's ports that stay closed postpone their own probes.
            port.note_probe()
        try:
            with contextlib.suppress(BlockingIOError):
                sock.send(b"")
            with trio.move_on_after(TRY_EVERY_S):
                await trio.lowlevel.wait_readable(sock)
            sock.recv(1)
            break  # The port has replied, so it is open.
        except BlockingIOError:  # Neither a reply nor a refusal has come.
            if port.is_silence_inconclusive(sent_at) and not _has_replied_since_refusal(
                port, sent_at
            ):
                continue  # The rate limit may explain the silence, so it does not count.
            silences += 1
            # A port that has never replied counts as closed if other ports still use up the
            # machine's refusals: nobody would resend the datagrams that are lost there.
            may_be_rate_limited = silences <= SILENT_PROBES and port.may_be_rate_limited(sent_at)
            if may_be_rate_limited and port.is_one_way and not port.stays_closed:
                return True
        except ConnectionRefusedError:
            port.note_refusal(sock.getpeername()[0])
            return True
    return False


def _has_replied_since_refusal(port: UdpPort, sent_at: float) -> bool:
    """Return whether a probe's silence counts, although the machine may be rate-limiting refusals.

    It counts if a flow has had a reply since the port's last refusal, and only the refusals of
    other ports are recent. A reply alone does not end the wait, as it may have been sent before the
    port closed.
    """
    has_replied = port.replied_at > port.refused_at + TRY_EVERY_S
    return has_replied and sent_at >= port.refused_at + port.icmp_rate_limit_s
