"""Finds out whether clients still reach this node although a probe of the way to it fails.

A firewall may drop pings, or close a port only to the other members. So a failed check of a port,
the gateway or the clients' network costs nothing while clients are served that way, and decides if
none are. Clients that do not get through leave no trace, and a monitor may still get through. So
the new connections of each listener are also compared with those just before the fault.

A move cuts the open connections, so they count too. They prove less than new ones, because most
firewalls keep established connections: they excuse a probe only if new ones have not dropped.

Spec: protocol/spec/fitness.md, F15.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from meshlb.core.fitness.checks import Check, Diagnosis
from meshlb.net.sockets.tcp_connections import TcpActivity
from meshlb.node.redis_service import RedisService
from meshlb.node.sensors.client_network import ClientNetwork
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.serving import Serving
from meshlb.outcomes import REDIS_PORT
from meshlb.records import dataclass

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

OPEN_MAX: Final = 40
"""The most that open connections weigh against the new clients of `ROUNDS_MAX` rounds. That
outweighs a monitor that asks every second."""

VISITS: Final = 5
VISITS_ROUNDS_MAX: Final = 600
"""Rare clients stay away if none has come for as long as the last `VISITS` took. If these took
more than `VISITS_ROUNDS_MAX`, the port is quiet anyway."""

NOTICED_S: Final = 10.0
SILENT_S: Final = 10.0
OPENING_SEGMENTS: Final = 5
"""A connection has fallen silent with a fault if it last sent data at most `NOTICED_S` before that
was noticed, is not heard for `SILENT_S`, and had sent more than a handshake and a request."""

LATE_ROUNDS: Final = 2
"""The rounds after a fault in which workers may still report earlier clients."""


@dataclass(slots=True)
class _Fault:
    """What is known of a subject since it began to fail."""

    rounds: int = 0
    connections_max: int = 0
    """The most connections that its port has had."""


class ClientArrivals:
    """The recent new connections of each listener and of the Redis port."""

    def __init__(
        self,
        serving: Serving,
        redis: RedisService,
        gateways: GatewaySensor,
        lan: ClientNetwork,
        sample: Callable[[Collection[int]], Sequence[TcpActivity]],
    ) -> None:
        """`sample` returns connections to some ports at this node's floating addresses."""
        self._sample = sample
        self._serving = serving
        self._redis = redis
        self._gateways = gateways
        self._lan = lan
        self._accepted = Counter[str]()
        self._rounds = deque[Counter[str]](maxlen=HISTORY_ROUNDS)
        self._faults: dict[str, _Fault] = {}
        self._round = 0
        self._visits: dict[str, list[int]] = {}
        """The numbers of the last `VISITS` rounds in which each listener has had a new client."""
        self._began_at = trio.current_time()

    def update(self, failing_checks: Sequence[Diagnosis]) -> None:
        """Count another round, in which this node has these `failing_checks`."""
        before = self._accepted
        self._accepted = Counter({REDIS_PORT: self._redis.remote_clients})
        for listener in self._serving.plane.listeners:
            listener.clients.sum_up()
        for name in self._serving.plane.addresses:
            self._accepted[name] = sum(it.accepted for it in self._serving.listener_counters(name))
        self._rounds.append(self._accepted - before)
        failing = {each.subject for each in failing_checks if each.check in INBOUND_CHECKS}
        self._faults = {subject: self._fault(subject) for subject in failing}
        for fault in self._faults.values():
            fault.rounds += 1
        self._round += 1
        self._visits = {name: self._visits.get(name, []) for name in self._accepted}
        for name in self._rounds[-1]:
            self._visits[name] = [*self._visits[name], self._round][-VISITS:]

    def _fault(self, subject: str) -> _Fault:
        return self._faults.get(subject) or _Fault()

    def _connections(self, names: Collection[str]) -> Sequence[TcpActivity]:
        return self._sample({port for name, port in self._tcp_ports().items() if name in names})

    def has_new_client(self, listener: str) -> bool:
        """Return whether a listener has accepted a connection in the last round."""
        return self._round > LATE_ROUNDS and self._rounds[-1][listener] > 0

    def would_cut_many(self) -> bool:
        """Return whether a move would cut more connections of listeners than monitors have."""
        return len(self._connections(self._serving.plane.addresses)) > MONITORS_MAX

    def _tcp_ports(self) -> dict[str, int]:
        plane = self._serving.plane
        udp = {each.name for each in plane.settings.listeners if each.protocol == "udp"}
        ports = {name: at.port for name, at in plane.addresses.items() if name not in udp}
        return ports | ({REDIS_PORT: self._redis.address.port} if self._redis.address else {})

    def percent_missing(self, failing_check: Diagnosis) -> int:
        """Estimate the percentage of new clients that `failing_check` keeps away; 0 if few."""
        subject = failing_check.subject
        silent = self._lan.without_pings
        listeners = self._serving.counters().proxy.listeners  # These outlast upgrades.
        used = {name for name in self._accepted if name in listeners and listeners[name].accepted}
        redis = {REDIS_PORT} if self._redis.remote_clients else set()
        if failing_check.check is Check.CLIENT_NETWORK:
            if subject not in silent:
                return 100  # Clients arrive, but large packets get lost.
            if silent[subject]:  # Unlike a client, a member is known to be on that network.
                return 0 if any(silent[subject]) else 100
            is_served = self._still_serves(subject, used, self._connections(used | redis))
            return self._percent_away(subject, used or redis, if_quiet=0 if is_served else 100)
        if failing_check.check is Check.GATEWAY:
            if subject in self._gateways.silent and any(map(any, silent.values())):
                return 0  # This machine drops all pings.
            return self._percent_without_gateway(subject, used or redis)
        names = self._listeners_at(subject)
        if used and names.isdisjoint(used | redis):
            return 0
        # Redis clients rarely connect. Other ports may show that only the probes are filtered.
        is_filtered = REDIS_PORT in names and not all(
            self._percent_away(each, self._listeners_at(each)) for each in self._faults
        )
        return self._percent_at_port(subject, names, is_filtered=is_filtered)

    def _percent_at_port(self, subject: str, names: set[str], *, is_filtered: bool) -> int:
        """Weigh the clients of a port that fails its probe against those that a move would cut."""
        fault = self._fault(subject)
        own = self._connections(names)
        fault.connections_max = max(fault.connections_max, len(own))
        other_listeners = self._serving.plane.addresses.keys() - names
        others = len(self._connections(other_listeners))
        kept = 0
        if not (own or others or self._connections({REDIS_PORT})):
            is_needed = True  # A move cuts nobody.
        elif REDIS_PORT in names:  # A single application serves many users.
            is_needed = fault.connections_max > 0 and self._has_lost_clients(subject, names, own)
        elif _is_side_port(fault.connections_max, others):
            # If the others get no new clients, they may be a mere pool of database connections.
            quiet_rounds = self._round - max(self._last_visits(other_listeners), default=0)
            is_needed = quiet_rounds > VISITS_ROUNDS_MAX and self._is_overdue(subject, names)
            if quiet_rounds < ROUNDS_MAX:
                kept = OPEN_MAX
        else:
            had_many = fault.connections_max > (MONITORS_MAX if others else 0)
            has_lost = had_many and self._has_lost_clients(subject, names, own)
            is_needed = has_lost or self._is_overdue(subject, names)
        if_quiet = 100 if is_needed and not is_filtered else 0
        return self._percent_away(subject, names, if_quiet=if_quiet, kept=kept)

    def _has_lost_clients(
        self, subject: str, names: Collection[str], connections: Sequence[TcpActivity]
    ) -> bool:
        """Return whether a port's connections hang, or have ended while no new one gets in."""
        if connections:
            return not _most_work(connections, self._fault(subject).rounds)
        return not self._is_reached(subject, names)

    def _still_serves(
        self, subject: str, names: Collection[str], connections: Sequence[TcpActivity]
    ) -> bool:
        """Return whether these connections work, and no new client is overdue."""
        rounds = self._fault(subject).rounds
        return _most_work(connections, rounds) and not self._is_overdue(subject, names)

    def _last_visits(self, names: Collection[str]) -> list[int]:
        return sorted({number for name in names for number in self._visits.get(name, ())})[-VISITS:]

    def _is_reached(self, subject: str, names: Collection[str]) -> bool:
        """Return whether a client has connected to these listeners in spite of the fault."""
        began = self._round - self._fault(subject).rounds
        return any(number > began + LATE_ROUNDS for number in self._last_visits(names))

    def _is_overdue(self, subject: str, names: Collection[str]) -> bool:
        """Return whether the fault has ended a trickle of clients; see `VISITS`."""
        visits = self._last_visits(names)
        if len(visits) < VISITS or self._is_reached(subject, names):
            return False
        rounds = self._fault(subject).rounds
        began = self._round - rounds
        if began - visits[-1] > visits[-1] - visits[0] + NOTICED_S:
            return False  # They had stopped coming before the fault.
        return began - visits[0] <= min(rounds, VISITS_ROUNDS_MAX)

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
            return (
                0
                if is_used or are_near or any(self._serving.backend_counts.connections().values())
                else 100
            )
        places = self._serving.plane.addresses
        names = {name for name, at in places.items() if (":" in at.host) == (subject == "IPv6")}
        is_unneeded = are_near or bool(names and used & places.keys() and not names & used)
        if not is_unneeded and subject in self._gateways.silent:  # The router may just drop pings.
            is_unneeded = self._still_serves(subject, used, self._routed(subject, used))
        return self._percent_away(subject, names & used or used, if_quiet=0 if is_unneeded else 100)

    def _routed(self, subject: str, names: Collection[str]) -> list[TcpActivity]:
        """Return the connections to these listeners that need the gateway `subject`."""
        networks = self._gateways.local_networks()
        return [
            each
            for each in self._connections(names)
            if f"IPv{each.client.version}" == subject
            if not any(each.client in network for network in networks)
        ]

    def _percent_away(
        self, subject: str, names: Collection[str], *, if_quiet: int = 100, kept: int = 0
    ) -> int:
        """Return the percentage of new clients that stay away from these listeners, if it is high.

        The result is `if_quiet` if none arrive, and hardly any did before the fault. `kept` is the
        weight of the open connections.
        """
        rounds = [*self._rounds]
        age = max(1, self._fault(subject).rounds)
        before, since = rounds[:-age], rounds[-min(age, ROUNDS_MAX) :]
        arrived = sum(since, Counter[str]())
        missing = 0
        for name in names:
            steady = sorted(each[name] for each in before)[:-BURST_ROUNDS]
            usual = sum(steady) * len(since) // max(1, len(steady))
            if usual > MONITORS_MAX and 2 * arrived[name] <= usual:  # A smaller fall is chance.
                missing += usual - arrived[name]
        if not (clients := missing + sum(arrived[name] for name in names)):
            return if_quiet
        percent = 100 * missing // (clients + kept * len(since) // ROUNDS_MAX)
        return percent if percent >= MANY_PERCENT else 0


def _is_side_port(own: int, others: int) -> bool:
    """Return whether a port has few connections, compared with the other listeners."""
    has_few = own <= MONITORS_MAX or 100 * own < MANY_PERCENT * (own + others)
    return has_few and others > MONITORS_MAX


def _most_work(connections: Sequence[TcpActivity], fault_age_s: float) -> bool:
    """Return whether most connections work. An idle one does until its keepalive probe fails."""
    working = 0
    for each in connections:
        was_active = each.segments > OPENING_SEGMENTS and each.idle_s < fault_age_s + NOTICED_S
        has_fallen_silent = was_active and each.silent_s >= max(fault_age_s, SILENT_S)
        if not (each.is_unanswered or has_fallen_silent):
            working += 1
    return 2 * working > len(connections)
