"""Probes a UDP port with an empty datagram. Few services reply, so only ICMP shows a failure.

A closed port causes a refusal (ICMP "port unreachable"), and silence normally passes the probe. But
machines rate-limit their refusals (see `udp_port`), so silence soon after an error is inconclusive.
Silence fails the probe if the port has just refused, and its machine goes on refusing other
datagrams.

"Host unreachable" comes only when ARP gives up, which is three seconds later and so usually after
the probe's time-out. The socket therefore stays open, and a later probe reports its error.
"""

import errno
import math
import os
import socket
from contextlib import ExitStack
from typing import Final

import trio

from meshlb.model import Address
from meshlb.net.sockets.connecting import connect_failure
from meshlb.net.sockets.icmp_errors import UnreachableError, raise_queued_error, report_all_errors
from meshlb.net.sockets.udp import connect_udp
from meshlb.upstream.health.udp_port import UdpPort

LATE_ERROR_S_MAX: Final = 4.0
"""How long a probe's socket stays open for a late error before a newer one replaces it."""

UNREACHABLE_S: Final = 7.0
"""How long silence proves nothing after "host unreachable": two rounds of ARP, and a margin."""

RECENT_REPLY_S: Final = 30.0
"""How long after a reply to a client's flow "host unreachable" does not fail a probe.

Idle VPNs send a datagram about every 25 s.
"""


class SilentProbe:
    """Runs the successive probes of one UDP port. Call `close` after the last probe.

    Attributes:
        is_inconclusive: whether the latest probe has not failed, but proves nothing.
    """

    def __init__(self, port: UdpPort, port_of_flows: UdpPort) -> None:
        """Use the records of the probed port, and of the port to which clients' flows go.

        The two differ if the health check has its own `port` option.
        """
        self._probed_port = port
        self._traffic_port = port_of_flows
        self._earlier_sock: socket.socket | None = None
        """The socket of an earlier probe, kept open because its error may come late."""
        self._earlier_sent_at = self._unreachable_at = -math.inf
        self.is_inconclusive = False

    def continue_after(self, fault: str) -> None:
        """Take over the error message of the last probe before a reload or an upgrade."""
        if os.strerror(errno.EHOSTUNREACH).lower() in fault.lower():
            self._unreachable_at = trio.current_time()

    async def run(self, address: Address, *, timeout_s: float) -> None:
        """Probe once; raise `UpstreamError` if that fails."""
        self.is_inconclusive = False
        with ExitStack() as stack:
            sock = stack.enter_context(await connect_udp(address))
            sent_at = trio.current_time()
            try:
                if await self._send_and_await_reply(sock, timeout_s):
                    self.close()
                    return
                try:
                    self._raise_late_error()
                finally:
                    # Keep this socket open for a late error, unless another is kept already.
                    if self._earlier_sock is None:
                        self._earlier_sock = sock
                        self._earlier_sent_at = sent_at
                        stack.pop_all()
                self._interpret_silence(sent_at)
            except UnreachableError as error:
                self._unreachable_at = trio.current_time()
                # If clients have had replies lately, the error is inconclusive.
                if sent_at >= self._traffic_port.replied_at + RECENT_REPLY_S:
                    raise connect_failure(address, error) from error
                self.is_inconclusive = True
            except OSError as error:
                self.close()
                raise connect_failure(address, error) from error

    async def _send_and_await_reply(self, sock: socket.socket, timeout_s: float) -> bool:
        """Send the empty datagram; return whether a reply came in time, or raise its ICMP error."""
        report_all_errors(sock)
        with trio.move_on_after(timeout_s):
            try:
                sock.send(b"")
                await trio.lowlevel.wait_readable(sock)
                raise_queued_error(sock)
                return True
            except ConnectionRefusedError:
                self._probed_port.note_refusal(sock.getpeername()[0])
                raise
            except OSError as error:
                # These two errors only mean that this node's own queue is full.
                if error.errno not in (errno.EAGAIN, errno.ENOBUFS):
                    raise
        return False

    def _raise_late_error(self) -> None:
        """Raise the error, if any, that has arrived in the meantime for an earlier probe."""
        if self._earlier_sock is None:
            return
        try:
            raise_queued_error(self._earlier_sock)
        except OSError:
            self.close()
            raise
        if trio.current_time() >= self._earlier_sent_at + LATE_ERROR_S_MAX:
            self.close()

    def _interpret_silence(self, sent_at: float) -> None:
        """Decide whether silence passes the probe, is inconclusive, or fails it with `OSError`."""
        may_be_rate_limited = self._probed_port.is_silence_inconclusive(sent_at)
        if may_be_rate_limited and self._seems_closed(sent_at):
            raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        may_be_unreachable = (
            self._traffic_port.replied_at < self._unreachable_at
            and sent_at < self._unreachable_at + UNREACHABLE_S
        )
        self.is_inconclusive = may_be_rate_limited or may_be_unreachable

    def _seems_closed(self, sent_at: float) -> bool:
        """Return whether the port is probably closed, and another datagram got the refusal."""
        port = self._probed_port
        # The port is one-way if no client's flow has ever had a reply from it.
        if self._traffic_port.is_one_way:
            # Nobody resends the datagrams that are lost while probes are inconclusive, so a very
            # recent refusal by any port of the machine is enough.
            return port.may_be_rate_limited(sent_at + port.icmp_rate_limit_s / 2)
        # `stays_closed`: the port has been closed for longer than a restart takes.
        return port.stays_closed and port.refused_at > sent_at

    def close(self) -> None:
        """Stop waiting for the late error of an earlier probe."""
        if self._earlier_sock is not None:
            self._earlier_sock.close()
            self._earlier_sock = None
