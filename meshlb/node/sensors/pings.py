"""Pings a changing set of machines, one round at each tick. Several sensors share the results."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import trio

from meshlb.bounded import keep_newest
from meshlb.core.fitness.echoes import BURST_PINGS, EchoHistory, PathState
from meshlb.net.sockets.echo import EchoSocket

ANSWER_S_MIN: Final = 0.5
"""The least time that pings get to be answered; after a late tick, the next may come sooner."""

WORKED_MAX: Final = 256
"""How many machines are remembered to have answered well; the least recent ones are forgotten."""


class Pings:
    """Pings machines, and keeps the state of the path to each of them.

    Attributes:
        ever_worked: an ordered set of all that has ever worked, also in earlier processes of this
            node: IP addresses, ports, and the subjects of checks, such as `IPv4`.
    """

    def __init__(self, worked: Iterable[str] = ()) -> None:
        self.ever_worked = dict.fromkeys(worked)
        self._paths: dict[str, tuple[EchoSocket, EchoHistory]] = {}
        self._sent_at = trio.current_time()

    def state(self, ip: str) -> PathState:
        """Return the state of the path to a machine."""
        return self._paths[ip][1].state if ip in self._paths else PathState.UNSURE

    def tick(self, wanted: Collection[str], failing_elsewhere: Collection[str] = ()) -> None:
        """Collect the replies of the last round, and ping the `wanted` machines again.

        A path gets a burst of pings if its state is in doubt, or if it is among
        `failing_elsewhere`, those that other members report as bad.
        """
        if trio.current_time() < self._sent_at + ANSWER_S_MIN:
            return
        self.keep_only(wanted)
        for ip, (sock, record) in self._paths.items():
            record.add(sock.collect())
            if record.has_worked:
                self.note_working(ip)
        for ip in {*wanted} - self._paths.keys():
            with suppress(OSError):  # Without a socket, the path's state stays `UNSURE`.
                self._paths[ip] = EchoSocket(ip), EchoHistory(has_worked=ip in self.ever_worked)
        for ip, (sock, record) in self._paths.items():
            sock.send(BURST_PINGS if record.needs_burst or ip in failing_elsewhere else 1)
        self._sent_at = trio.current_time()

    def note_working(self, target: str) -> None:
        """Remember that a machine, or a port of it, has answered well."""
        keep_newest(self.ever_worked, target, None, WORKED_MAX)

    def keep_only(self, wanted: Collection[str]) -> None:
        """Close the sockets to all machines that are not `wanted`."""
        for ip in self._paths.keys() - wanted:
            self._paths.pop(ip)[0].close()
