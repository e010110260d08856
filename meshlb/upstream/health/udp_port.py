"""Records the replies and ICMP errors of a backend's UDP port, to interpret its silence.

A closed port refuses a datagram with ICMP "port unreachable". Linux rate-limits these refusals:
after a burst of six, a machine sends each node only one a second, for all its ports together,
except on loopback. So silence right after a refusal from any port of a machine does not show that a
port is open.
"""

import ipaddress
import math
from typing import Final
from weakref import WeakValueDictionary

import trio

ICMP_RATE_LIMIT_S: Final = 1.0
"""The least time between two refusals of a machine: the default of net.ipv4.icmp_ratelimit."""

INCONCLUSIVE_S_MAX: Final = 6.0
"""How long after a port's own refusal its silence may be blamed on the rate limit.

Without this limit, other ports that stay closed could keep it out of service for ever.
"""


class _Machine:
    """The state of the ICMP rate limit that all ports at one IP address share."""

    def __init__(self, ip: str) -> None:
        self.rate_limit_s = 0.0 if ipaddress.ip_address(ip).is_loopback else ICMP_RATE_LIMIT_S
        self.refused_at = self.probed_at = -math.inf


_MACHINES: Final = trio.lowlevel.RunVar[WeakValueDictionary[str, _Machine]]("refusing machines")


def _machine_at(ip: str) -> _Machine:
    try:
        machines = _MACHINES.get()
    except LookupError:
        machines = WeakValueDictionary()
        _MACHINES.set(machines)
    return machines.setdefault(ip, _Machine(ip))


class UdpPort:
    """What clients' flows and probes have received from one port; times are on trio's clock.

    Attributes:
        replied_at: when a flow last got a reply; the C code reports that a few seconds late.
        refused_at: when the latest refusal came.
        stays_closed: whether the port has been closed for longer than a restart takes.
        lacks_route: whether flows wait because this node has no route to the port.
    """

    __slots__ = (
        "_machine",
        "_unreachable_at",
        "lacks_route",
        "refused_at",
        "replied_at",
        "stays_closed",
    )

    def __init__(self) -> None:
        self._machine: _Machine | None = None
        self.replied_at = self.refused_at = self._unreachable_at = -math.inf
        self.stays_closed = False
        self.lacks_route = False

    def note_refusal(self, ip: str) -> None:
        """Record that the machine at `ip` has just refused a datagram to this port."""
        self._machine = _machine_at(ip)
        self.refused_at = self._machine.refused_at = trio.current_time()

    def note_unreachable(self) -> None:
        """Record an error other than a refusal, such as a firewall's; no probes follow it."""
        self._unreachable_at = trio.current_time()

    def note_probe(self) -> None:
        """Record a probe of this port, which may be restarting and needs the next refusal.

        The machine's ports that stay closed postpone their own probes after this.
        """
        if self._machine is not None and self._machine.rate_limit_s:
            self._machine.probed_at = trio.current_time()

    @property
    def machine_probed_at(self) -> float:
        """The time of the latest `note_probe` for any port of the same machine."""
        return -math.inf if self._machine is None else self._machine.probed_at

    @property
    def has_just_refused(self) -> bool:
        """Whether the port has refused so recently that no newer refusal can be expected yet."""
        return trio.current_time() < self.refused_at + ICMP_RATE_LIMIT_S

    @property
    def may_still_refuse(self) -> bool:
        """Whether the port has not replied since its latest error, and silence proves nothing."""
        if self.replied_at > max(self.refused_at, self._unreachable_at):
            return False
        # No probes follow such an error, so nothing shows that the port is open again.
        was_unreachable_last = self._unreachable_at > self.refused_at
        return was_unreachable_last or self.may_be_rate_limited(trio.current_time())

    @property
    def is_one_way(self) -> bool:
        """Whether no flow has ever had a reply from the port."""
        return self.replied_at == -math.inf

    @property
    def icmp_rate_limit_s(self) -> float:
        """How long the machine may send no further refusal after one; 0 if no limit is known."""
        return 0.0 if self._machine is None else self._machine.rate_limit_s

    def may_be_rate_limited(self, sent_at: float) -> bool:
        """Return whether the rate limit may suppress the refusal of a datagram sent then."""
        if self._machine is None or not self._machine.rate_limit_s:
            return False
        return sent_at < self._machine.refused_at + self._machine.rate_limit_s

    def is_silence_inconclusive(self, sent_at: float) -> bool:
        """Return whether the port may be closed, although a datagram sent then met silence."""
        return self.may_be_rate_limited(sent_at) and sent_at < self.refused_at + INCONCLUSIVE_S_MAX
