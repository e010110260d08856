"""Remembers what a backend's UDP port has reported, so that its silence can be judged.

A closed port answers with a *refusal* (ICMP "port unreachable"). After a burst of six, Linux sends
each node only one refusal a second, for all its ports together, except on loopback. So silence
right after a refusal from any port of a machine does not show that a port is open.
"""

import ipaddress
import math
from typing import Final
from weakref import WeakValueDictionary

import trio

REFUSAL_GAP_S: Final = 1.0
"""The time between two refusals of a machine: the default of net.ipv4.icmp_ratelimit."""

DOUBT_S_MAX: Final = 6.0
"""How long a port stays in doubt after its own refusal. Without this limit, other ports that stay
closed could keep it out of service for ever."""


class _Machine:
    """The refusals of all ports at one IP address."""

    def __init__(self, ip: str) -> None:
        self.gap_s = 0.0 if ipaddress.ip_address(ip).is_loopback else REFUSAL_GAP_S
        self.refused_at = self.tried_at = -math.inf


_MACHINES: Final = trio.lowlevel.RunVar[WeakValueDictionary[str, _Machine]]("refusing machines")


def _machine_at(ip: str) -> _Machine:
    try:
        machines = _MACHINES.get()
    except LookupError:
        machines = WeakValueDictionary()
        _MACHINES.set(machines)
    return machines.setdefault(ip, _Machine(ip))


class UdpPort:
    """What flows and probes have heard from one port; times are on trio's clock.

    Attributes:
        answered_at: when a flow last got a reply; the C code reports that a few seconds late.
        refused_at: when the latest refusal came.
        stays_closed: whether it has been closed for longer than a restart takes.
    """

    __slots__ = ("_machine", "_unreachable_at", "answered_at", "refused_at", "stays_closed")

    def __init__(self) -> None:
        self._machine: _Machine | None = None
        self.answered_at = self.refused_at = self._unreachable_at = -math.inf
        self.stays_closed = False

    def note_refusal(self, ip: str) -> None:
        """Record that the machine at `ip` has just refused a datagram to this port."""
        self._machine = _machine_at(ip)
        self.refused_at = self._machine.refused_at = trio.current_time()

    def note_unreachable(self) -> None:
        """Record another error, such as a firewall's rejection, after which no tries follow."""
        self._unreachable_at = trio.current_time()

    def note_try(self) -> None:
        """Record that this port, which may be restarting, needs its machine's next refusal."""
        if self._machine is not None and self._machine.gap_s:
            self._machine.tried_at = trio.current_time()

    @property
    def machine_tried_at(self) -> float:
        """The time of the latest `note_try` of any port of its machine."""
        return -math.inf if self._machine is None else self._machine.tried_at

    @property
    def has_just_refused(self) -> bool:
        """Whether its latest refusal is so recent that no newer one can be expected."""
        return trio.current_time() < self.refused_at + REFUSAL_GAP_S

    @property
    def may_still_refuse(self) -> bool:
        """Whether it has not answered since its latest error, and its silence proves nothing."""
        if self.answered_at > max(self.refused_at, self._unreachable_at):
            return False
        is_untried = self._unreachable_at > self.refused_at
        return is_untried or self.may_withhold_refusal(trio.current_time())

    @property
    def is_one_way(self) -> bool:
        """Whether no flow has had a reply from it."""
        return self.answered_at == -math.inf

    @property
    def refusal_gap_s(self) -> float:
        """How long its machine may stay silent after a refusal."""
        return 0.0 if self._machine is None else self._machine.gap_s

    def may_withhold_refusal(self, sent_at: float) -> bool:
        """Return whether its machine may have had no refusal left for a datagram of that time."""
        if self._machine is None or not self._machine.gap_s:
            return False
        return sent_at < self._machine.refused_at + self._machine.gap_s

    def is_in_doubt(self, sent_at: float) -> bool:
        """Return whether it may be closed, although a datagram of that time was not refused."""
        return self.may_withhold_refusal(sent_at) and sent_at < self.refused_at + DOUBT_S_MAX
