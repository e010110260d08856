"""Finds out whether clients still reach this node although a probe of the way to it fails.

A firewall may drop pings, or close a port only to the other members. So a failed check of a port,
the gateway or the clients' network costs nothing while clients are served that way, and decides if
none are. Clients that do not get through leave no trace, and a monitor may still get through. So
the new connections of each listener are also compared with those just before the fault.

Spec: protocol/spec/fitness.md, F15.
"""

from collections import Counter, deque
from collections.abc import Collection, Sequence
from typing import Final

import trio

from meshlb.core.fitness.checks import Check, Diagnosis
from meshlb.node.redis_service import RedisService
from meshlb.node.sensors.client_network import ClientNetwork
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.serving import Serving
from meshlb.outcomes import REDIS_PORT

INBOUND_CHECKS: Final = frozenset({Check.CLIENT_PORT, Check.CLIENT_NETWORK, Check.GATEWAY})

MANY_PERCENT: Final = 25
"""The share of a node's new clients that must fail to justify a failover."""

ROUNDS_MAX: Final = 10
BURST_ROUNDS: Final = 3
"""The last `ROUNDS_MAX` rounds are judged. Clients that all come within `BURST_ROUNDS` are not."""

HISTORY_ROUNDS: Final = 60
"""How long arrivals are remembered. A fault that is older does not explain why they fall."""

MONITORS_MAX: Final = 2
MONITOR_EVERY_S: Final = 10.0
"""Up to `MONITORS_MAX` connections, and a new one every `MONITOR_EVERY_S`, may be mere monitoring.
"""


class ClientArrivals:
    """The recent new connections of each listener and of the Redis port."""

    def __init__(
        self, serving: Serving, redis: RedisService, gateways: GatewaySensor, lan: ClientNetwork
    ) -> None:
        self._serving, self._redis, self._gateways, self._lan = serving, redis, gateways, lan
        self._accepted, self._rounds = Counter[str](), deque[Counter[str]](maxlen=HISTORY_ROUNDS)
        self._ages: dict[str, int] = {}
        """For how many rounds each subject has failed."""
        self._began_at = trio.current_time()

    def update(self, troubles: Sequence[Diagnosis]) -> None:
        """Count another round, in which this node has these `troubles`."""
        before, self._accepted = self._accepted, Counter({REDIS_PORT: self._redis.remote_clients})
        for listener in self._serving.plane.listeners:
            listener.clients.sum_up()
        for name in self._serving.plane.addresses:
            self._accepted[name] = sum(it.accepted for it in self._serving.listener_counters(name))
        self._rounds.append(self._accepted - before)
        failing = {each.subject for each in troubles if each.check in INBOUND_CHECKS}
        self._ages = {subject: self._ages.get(subject, 0) + 1 for subject in failing}

    def _tcp_ports(self) -> dict[str, int]:
        plane = self._serving.plane
        udp = {each.name for each in plane.settings.listeners if each.protocol == "udp"}
        ports = {name: at.port for name, at in plane.addresses.items() if name not in udp}
        return ports | ({REDIS_PORT: self._redis.address.port} if self._redis.address else {})

    def percent_missing(self, trouble: Diagnosis) -> int:
        """Estimate the percentage of new clients that `trouble` keeps away; 0 if they are few."""
        subject, silent = trouble.subject, self._lan.without_pings
        listeners = self._serving.counters().proxy.listeners  # These outlast upgrades.
        used = {name for name in self._accepted if name in listeners and listeners[name].accepted}
        redis = {REDIS_PORT} if self._redis.remote_clients else set()
        if trouble.check is Check.CLIENT_NETWORK:
            if subject not in silent:
                return 100  # Clients arrive, but large packets get lost.
            if silent[subject]:  # Unlike a client, a member is known to be on that network.
                return 0 if any(silent[subject]) else 100
            return self._percent_away(subject, used or redis)
        if trouble.check is Check.GATEWAY:
            if subject in self._gateways.silent and any(map(any, silent.values())):
                return 0  # This machine drops all pings.
            return self._percent_without_gateway(subject, used or redis)
        names = self._listeners_at(subject)
        if used and names.isdisjoint(used | redis):
            return 0
        # Redis clients rarely connect. Other ports may show that only the probes are filtered.
        is_filtered = REDIS_PORT in names and not all(
            self._percent_away(each, self._listeners_at(each)) for each in self._ages
        )
        return self._percent_away(subject, names, if_quiet=0 if is_filtered else 100)

    def _listeners_at(self, subject: str) -> set[str]:
        return {
            name for name, port in self._tcp_ports().items() if subject.startswith(f"port {port} ")
        }

    def _percent_without_gateway(self, subject: str, used: set[str]) -> int:
        ports = {port for name, port in self._tcp_ports().items() if name in used}
        near, far = self._gateways.count_clients(subject, ports)
        are_near = near > MONITORS_MAX and 100 * far < MANY_PERCENT * (near + far)
        if not self._gateways.has_worked(subject):  # A node with clients does not need it then.
            monitors = MONITORS_MAX + (trio.current_time() - self._began_at) / MONITOR_EVERY_S
            is_used = sum(self._accepted[name] for name in used) > monitors
            return 0 if is_used or are_near or any(self._serving.connections().values()) else 100
        places = self._serving.plane.addresses
        names = {name for name, at in places.items() if (":" in at.host) == (subject == "IPv6")}
        is_unneeded = are_near or bool(names and used & places.keys() and not names & used)
        return self._percent_away(subject, names & used or used, if_quiet=0 if is_unneeded else 100)

    def _percent_away(self, subject: str, names: Collection[str], *, if_quiet: int = 100) -> int:
        """Return the percentage of new clients that stay away from these listeners, if it is high.

        The result is `if_quiet` if none arrive, and hardly any did before the fault.
        """
        rounds, age = [*self._rounds], self._ages.get(subject, 1)
        before, since = rounds[:-age], rounds[-min(age, ROUNDS_MAX) :]
        arrived, missing = sum(since, Counter[str]()), 0
        for name in names:
            steady = sorted(each[name] for each in before)[:-BURST_ROUNDS]
            usual = sum(steady) * len(since) // max(1, len(steady))
            if usual > MONITORS_MAX and 2 * arrived[name] <= usual:  # A smaller fall is chance.
                missing += usual - arrived[name]
        if not (clients := missing + sum(arrived[name] for name in names)):
            return if_quiet
        percent = 100 * missing // clients
        return percent if percent >= MANY_PERCENT else 0
