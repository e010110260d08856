"""Finds delay, loss and a wrong MTU on the path to the backends, which health checks do not notice.

It pings one backend on each of a few networks, so the result depends neither on this node's traffic
nor on the load of an application. A machine that has never answered promptly is not evaluated, and
one that does not answer at all is left to the health checks.
"""

from collections.abc import Iterator
from ipaddress import ip_network
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.fitness.echoes import PathState
from meshlb.net.dns.host_names import is_loopback
from meshlb.net.sockets.tcp import is_ip
from meshlb.node.sensors.pings import Pings
from meshlb.node.serving import Serving
from meshlb.upstream.backend import probe_targets

HOSTS_MAX: Final = 4
"""How many machines this node chooses to ping, one for each network. It pings up to as many again
that other members reach badly.
"""

CANDIDATES_MAX: Final = 64
"""How many backends are considered for pings, so that thousands of pools cost nothing."""

CHOOSE_EVERY_S: Final = 60.0

_CHECK_BY_STATE: Final = {
    PathState.SMALL_ONLY: Check.BACKEND_NETWORK,
    PathState.LOSSY: Check.BACKEND_NETWORK_POOR,
    PathState.SLOW: Check.BACKEND_NETWORK_POOR,
}
"""The check that fails for each bad state of a path. Silence is left to the health checks."""


class BackendNetworkSensor:
    """Pings a few backends, and reports bad network paths to them."""

    def __init__(self, mesh: Mesh, serving: Serving, pings: Pings) -> None:
        self._mesh = mesh
        self._serving = serving
        self._pings = pings
        self._hosts: list[str] = []
        self._choose_at = trio.current_time()

    def update(self) -> list[str]:
        """Return the IP addresses to ping, choosing them again every `CHOOSE_EVERY_S`."""
        if trio.current_time() >= self._choose_at and self._serving.accepting:
            self._choose_at = trio.current_time() + CHOOSE_EVERY_S
            self._hosts = self._choose_hosts()
        pings = self._pings
        # Drop a machine whose path is bad and has never been good.
        self._hosts = [
            ip for ip in self._hosts if ip in pings.ever_worked or not pings.state(ip).is_bad
        ]
        return self._hosts

    def _choose_hosts(self) -> list[str]:
        """Return the IP address of one backend in each of a few networks."""
        by_network: dict[object, str] = {}
        # A target is a backend, or one address of a backend that is configured by host name.
        targets = probe_targets(backend for _, backend in self._serving.backends())
        for _, target in zip(range(CANDIDATES_MAX), targets, strict=False):
            # Skip Unix sockets and backends in other zones (`precedence[1]`).
            # `sockaddr[1]` is a path, or (IP address, port).
            if (
                target.sockaddr is None
                or isinstance(target.sockaddr[1], str)
                or target.configured_backend.precedence[1]
            ):
                continue
            ip = target.sockaddr[1][0]
            if not is_loopback(ip) and (target.healthy or self._pings.state(ip) in _CHECK_BY_STATE):
                by_network.setdefault(network_of(ip), ip)
        return [*by_network.values()][:HOSTS_MAX]

    def failing_elsewhere(self) -> list[str]:
        """Return the IP addresses of the backend machines that other members reach badly."""
        ips = {
            ip
            for check in _CHECK_BY_STATE.values()
            for ip in self._mesh.fitness.failing_elsewhere(check)
        }
        return sorted(filter(is_ip, ips))[:HOSTS_MAX]

    def readings(self) -> Iterator[Reading]:
        """Yield failing readings for bad paths, and passing ones for paths that fail elsewhere.

        A reading is the result of one check, which this node shares with the other members.
        """
        for ip in {*self._hosts, *self.failing_elsewhere()}:
            state = self._pings.state(ip)
            if state in _CHECK_BY_STATE and ip in self._hosts and ip in self._pings.ever_worked:
                yield Reading(self._mesh.name, _CHECK_BY_STATE[state], ip, detail=state.value)
            if state is PathState.GOOD:
                for check in {*_CHECK_BY_STATE.values()}:
                    if ip in self._mesh.fitness.failing_elsewhere(check):
                        yield Reading(self._mesh.name, check, ip, is_failing=False)


def network_of(ip: str) -> object:
    """Return the /24 or /64 around `ip`, whose machines are assumed to share one path."""
    return ip_network((ip, 64 if ":" in ip else 24), strict=False)
