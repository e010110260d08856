"""The local ports of UDP flows, which all listeners of a process share.

Each flow (one client address and port) takes a local port and a descriptor for its socket to the
backend, so the flows of all listeners share one limit.

A backend knows a flow only by its port, and the kernel reuses a closed port at once, so a late
reply could reach another client. A closed port therefore has a cooldown, as in TCP's TIME_WAIT: a
new flow that gets it opens another socket. Other programs can still use the port.
"""

import enum
import socket
from collections import OrderedDict
from collections.abc import Sized
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import trio

from meshlb.model import Address
from meshlb.net.descriptors import fd_limit_for_all_udp, fd_limit_for_udp_listener
from meshlb.net.sockets.udp import NoLocalPortError, open_udp

PORT_RANGE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
DEFAULT_PORT_COUNT: Final = 28_232
"""The default number of ports in `PORT_RANGE`, which applies to IPv6 too."""

PORTS_SHARE: Final = 0.75
"""The share of the port range for flows, and the share of unused ports that may be in cooldown."""

COOLDOWN_S: Final = 120.0
"""The cooldown of a port, which is as long as a NAT has to wait for replies (RFC 4787, REQ-5)."""

PORT_TRIES_MAX: Final = 64
"""How often a flow opens another socket to avoid a port in cooldown.

After that it accepts such a port, since other programs seem to hold the remaining ones.
"""


class FlowLimitCause(enum.Enum):
    """The resource or option from which a limit on flows results."""

    MAX_CONNECTIONS = enum.auto()
    OPEN_FILES = enum.auto()
    PORT_RANGE = enum.auto()
    FREE_PORTS = enum.auto()
    """Other sockets have taken the rest of the port range."""


class FlowLimit(NamedTuple):
    """A limit at which a new flow evicts another one."""

    flows_max: int
    cause: FlowLimitCause
    is_shared: bool = False
    """Whether the limit is for the flows of all listeners together, and not for one listener."""


class FlowOwner(Protocol):
    """The flows of one listener; the part of a `UdpPlan` that is needed here."""

    @property
    def flows(self) -> Sized: ...

    def evict(self, limit: FlowLimit) -> None:
        """End the flow whose client has been silent for the longest time, because of `limit`."""


class FlowPorts:
    """The limit on the flows of one process, and its ports in cooldown.

    Attributes:
        owners: the listeners that have a socket.
        limit: the limit on the flows of all of them.
        cooldowns: the ports, with the end of their cooldown; the earliest is first.
    """

    def __init__(self) -> None:
        self.owners: list[FlowOwner] = []
        self.cooldowns: OrderedDict[int, float] = OrderedDict()
        self.read_limits()

    def read_limits(self) -> None:
        """Compute `limit` from the current port range and descriptor limit."""
        try:
            first, last = map(int, PORT_RANGE.read_bytes().split())
            self._port_count = last - first + 1
        except OSError, ValueError:
            self._port_count = DEFAULT_PORT_COUNT
        self.limit = _lowest(
            FlowLimit(
                max(1, int(PORTS_SHARE * self._port_count)),
                FlowLimitCause.PORT_RANGE,
                is_shared=True,
            ),
            FlowLimit(max(1, fd_limit_for_all_udp()), FlowLimitCause.OPEN_FILES, is_shared=True),
        )

    def limit_of_listener(self, max_connections: int) -> FlowLimit:
        """Return the limit on the flows of one listener."""
        return _lowest(
            FlowLimit(max_connections, FlowLimitCause.MAX_CONNECTIONS),
            FlowLimit(fd_limit_for_udp_listener(), FlowLimitCause.OPEN_FILES),
            self.limit._replace(is_shared=False),
        )

    @property
    def _flow_count(self) -> int:
        return sum(len(owner.flows) for owner in self.owners)

    def evict_if_full(self) -> None:
        """Evict a flow if the limit for all listeners is reached."""
        if self._flow_count >= self.limit.flows_max:
            self._busiest_listener.evict(self.limit)

    @property
    def _busiest_listener(self) -> FlowOwner:
        """The listener with the most flows. Evicting there keeps a flood from hurting others."""
        return max(self.owners, key=lambda owner: len(owner.flows))

    def open(self, address: Address) -> socket.socket:
        """Return a socket that is connected to `address`, from a port that is not in cooldown.

        If no local port is left, a flow is evicted to free one. See `PORT_TRIES_MAX` for the
        exception to the cooldown.
        """
        try:
            sock = open_udp(address)
        except NoLocalPortError:
            # A single flow may be the caller's own, so it is not evicted.
            if not self.owners or len(self._busiest_listener.flows) < 2:
                raise
            self._busiest_listener.evict(
                FlowLimit(self._port_count, FlowLimitCause.FREE_PORTS, is_shared=True)
            )
            sock = open_udp(address)

        # The kernel chooses the port, so the only way to get another one is a new socket.
        for _ in range(PORT_TRIES_MAX):
            if not (self.cooldowns and self.is_in_cooldown(sock.getsockname()[1])):
                break
            sock.close()
            sock = open_udp(address)
        return sock

    def start_cooldown(self, port: int) -> None:
        """Keep new flows from a port at which a reply may still arrive."""
        self.cooldowns[port] = trio.current_time() + COOLDOWN_S
        self.cooldowns.move_to_end(port)

    def is_in_cooldown(self, port: int) -> bool:
        """Return whether a new flow has to avoid `port`."""
        cooldowns = self.cooldowns
        if port in cooldowns:
            now = trio.current_time()
            cooldowns_max = PORTS_SHARE * (self._port_count - self._flow_count)
            # Forget cooldowns that have ended, and the oldest ones if too few ports are left.
            while cooldowns and (
                len(cooldowns) > cooldowns_max or next(iter(cooldowns.values())) <= now
            ):
                cooldowns.popitem(last=False)
        return port in cooldowns


def _lowest(*limits: FlowLimit) -> FlowLimit:
    return min(limits, key=attrgetter("flows_max"))
