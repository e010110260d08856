"""Estimates whether clients still reach this node, although a probe of the path to it fails.

A firewall may drop pings, or close a port only to the other members. So a failed check of a port,
the gateway or the clients' network causes no failover while clients are still served that way. If
none are, the check decides. But clients that do not get through leave no trace, and a monitoring
system may still get through. So the new connections of each listener are also compared with those
just before the fault.

Suppose a listener accepted 20 connections a second, and only 2 since the other members find its
port closed. Then `percent_missing` is 90, and the module `demand` lets the floating addresses move
to another node.

Moving an address cuts its open connections, so these count too. They prove less than new ones,
because most firewalls keep established connections: they outweigh a failed probe only if new
connections have not dropped.

A round is one call of `update`, about once a second. The subject of a failing check is what was
checked: `port N in NETWORK`, a network, or `IPv4` or `IPv6` for the gateway.

Spec: protocol/spec/fitness.md, F15.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from meshlb.core.fitness.checks import Check, Diagnosis
from meshlb.net.sockets.tcp_connections import TcpActivity
from meshlb.node.redis.redis_service import RedisService
from meshlb.node.sensors.client_network import ClientNetworkSensor
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.serving import Serving
from meshlb.outcomes import REDIS_PORT
from meshlb.records import dataclass

INBOUND_CHECKS: Final = frozenset({Check.CLIENT_PORT, Check.CLIENT_NETWORK, Check.GATEWAY})
"""The checks of the path on which clients reach this node."""

FAILOVER_PERCENT: Final = 25
"""The share of a node's new clients that must fail to justify a failover."""

ROUNDS_MAX: Final = 10
"""How many of the latest rounds are evaluated."""
BURST_ROUNDS: Final = 3
"""Clients that all come within this many rounds are a mere burst, which justifies no failover."""

HISTORY_ROUNDS: Final = 60
"""For how many rounds new connections are remembered. An older fault does not explain a drop in
them.
"""

MONITOR_CONNECTIONS_MAX: Final = 2
"""The most connections that are assumed to be those of a monitoring system, and not of users."""
MONITOR_EVERY_S: Final = 10.0
"""The interval at which a monitoring system is assumed to open a new connection."""

OPEN_WEIGHT_MAX: Final = 40
"""The greatest weight of open connections, as a number of new clients in `ROUNDS_MAX` rounds. That
outweighs a monitoring system that sends a request every second.
"""

ARRIVALS_KEPT: Final = 5
"""How many rounds with new clients are remembered for each listener. If clients are rare, they
count as staying away once none has come for as long as these last arrivals took.
"""
QUIET_ROUNDS_MAX: Final = 600
"""If the last `ARRIVALS_KEPT` arrivals took more rounds than this, the port is considered quiet
anyway.
"""

DETECTION_DELAY_S: Final = 10.0
"""How long a fault may have existed before a check noticed it."""
SILENT_S: Final = 10.0
"""How long an active connection must have sent nothing at all to count as hanging."""
OPENING_SEGMENTS: Final = 5
"""The most data segments of a handshake and a request; a connection with more has been active."""

LATE_ROUNDS: Final = 2
"""The rounds after the start of a fault in which workers may still report earlier clients."""


@dataclass(slots=True)
class _Fault:
    """What is known about one subject, such as a port, since its check began to fail."""

    rounds: int = 0
    """For how many rounds the check has been failing."""
    connections_max: int = 0
    """The most connections that the failing port has had since then."""


class ClientArrivals:
    """Counts the recent new connections of each listener and of the Redis port."""

    def __init__(
        self,
        serving: Serving,
        redis: RedisService,
        gateways: GatewaySensor,
        client_network: ClientNetworkSensor,
        sample: Callable[[Collection[int]], Sequence[TcpActivity]],
    ) -> None:
        """Store the sources; `sample` lists connections to ports at the floating addresses."""
        self._sample_connections = sample
        self._serving = serving
        self._redis = redis
        self._gateways = gateways
        self._client_network = client_network
        self._accepted = Counter[str]()
        """The connections that each listener had accepted in total, at the last round."""
        self._new_by_round = deque[Counter[str]](maxlen=HISTORY_ROUNDS)
        """The new connections of each listener in each recent round, the latest last."""
        self._faults: dict[str, _Fault] = {}
        """The current faults of `INBOUND_CHECKS`, by subject."""
        self._round_number = 0
        self._arrival_rounds: dict[str, list[int]] = {}
        """The numbers of the last `ARRIVALS_KEPT` rounds in which each listener has had a new
        client.
        """
        self._started_at = trio.current_time()

    def update(self, failing_checks: Sequence[Diagnosis]) -> None:
        """Count another round, in which this node has these `failing_checks`."""
        previous_totals = self._accepted
        self._accepted = Counter({REDIS_PORT: self._redis.remote_clients})
        for listener in self._serving.plane.listeners:
            listener.clients.sum_up()  # Flush pending counts to the counters.
        for name in self._serving.plane.addresses:
            self._accepted[name] = sum(
                counters.accepted for counters in self._serving.listener_counters(name)
            )
        self._new_by_round.append(self._accepted - previous_totals)

        failing = {
            diagnosis.subject for diagnosis in failing_checks if diagnosis.check in INBOUND_CHECKS
        }
        self._faults = {subject: self._fault_of(subject) for subject in failing}
        for fault in self._faults.values():
            fault.rounds += 1

        self._round_number += 1
        self._arrival_rounds = {name: self._arrival_rounds.get(name, []) for name in self._accepted}
        for name in self._new_by_round[-1]:  # The listeners that have had a new client.
            self._arrival_rounds[name] = [*self._arrival_rounds[name], self._round_number][
                -ARRIVALS_KEPT:
            ]

    def _fault_of(self, subject: str) -> _Fault:
        return self._faults.get(subject) or _Fault()

    def _connections(self, names: Collection[str]) -> Sequence[TcpActivity]:
        """Return a sample of the open connections to these listeners."""
        return self._sample_connections(
            {port for name, port in self._tcp_ports().items() if name in names}
        )

    def has_new_client(self, listener: str) -> bool:
        """Return whether a listener has accepted a connection in the last round."""
        return self._round_number > LATE_ROUNDS and self._new_by_round[-1][listener] > 0

    def would_cut_many(self) -> bool:
        """Return whether a failover would cut more connections than monitoring accounts for."""
        return len(self._connections(self._serving.plane.addresses)) > MONITOR_CONNECTIONS_MAX

    def _tcp_ports(self) -> dict[str, int]:
        """Return the port of each listener that uses TCP, and the Redis port, by name."""
        plane = self._serving.plane
        udp_listeners = {
            listener.name for listener in plane.settings.listeners if listener.protocol == "udp"
        }
        ports = {
            name: address.port
            for name, address in plane.addresses.items()
            if name not in udp_listeners
        }
        return ports | ({REDIS_PORT: self._redis.address.port} if self._redis.address else {})

    def percent_missing(self, failing_check: Diagnosis) -> int:
        """Estimate the percentage of new clients that `failing_check` keeps away; 0 if few."""
        subject = failing_check.subject
        # For each network on which no pings pass: whether each TCP probe there has succeeded.
        tcp_probe_results = self._client_network.tcp_results_without_pings
        listeners = self._serving.counters().proxy.listeners  # These counters outlast upgrades.
        used_listeners = {
            name for name in self._accepted if name in listeners and listeners[name].accepted
        }
        used_redis_port = {REDIS_PORT} if self._redis.remote_clients else set()

        if failing_check.check is Check.CLIENT_NETWORK:
            if subject not in tcp_probe_results:
                return 100  # Clients arrive, but large packets get lost.
            # No pings pass. TCP probes between members are the best evidence, since a member is
            # known to be on that network, unlike a client.
            if tcp_probe_results[subject]:
                return 0 if any(tcp_probe_results[subject]) else 100
            is_served = self._still_serves(
                subject, used_listeners, self._connections(used_listeners | used_redis_port)
            )
            return self._percent_staying_away(
                subject, used_listeners or used_redis_port, if_quiet=0 if is_served else 100
            )

        if failing_check.check is Check.GATEWAY:
            # A silent router has stopped answering pings, but is still a neighbour.
            if subject in self._gateways.silent_routers and any(
                map(any, tcp_probe_results.values())
            ):
                return 0  # Pings to members fail too, but TCP passes: this machine drops all pings.
            return self._percent_without_gateway(subject, used_listeners or used_redis_port)

        # The failing check is that of a port.
        names = self._listeners_at(subject)
        if used_listeners and names.isdisjoint(used_listeners | used_redis_port):
            return 0  # Clients have used other ports, but never this one.
        # Redis clients rarely connect. If another failing port still gets its clients, the firewall
        # filters only the probes.
        only_probes_filtered = REDIS_PORT in names and not all(
            self._percent_staying_away(failing_subject, self._listeners_at(failing_subject))
            for failing_subject in self._faults
        )
        return self._percent_at_port(subject, names, only_probes_filtered=only_probes_filtered)

    def _percent_at_port(self, subject: str, names: set[str], *, only_probes_filtered: bool) -> int:
        """Return `percent_missing` for a port, weighed against the clients that a failover cuts.

        Args:
            names: the listeners at that port.
            only_probes_filtered: a firewall seems to block only the members' probes.
        """
        fault = self._fault_of(subject)
        port_connections = self._connections(names)
        fault.connections_max = max(fault.connections_max, len(port_connections))
        other_listeners = self._serving.plane.addresses.keys() - names
        other_count = len(self._connections(other_listeners))

        # Decide whether the port is worth a failover even if it has hardly had any new clients.
        open_weight = 0
        if not (port_connections or other_count or self._connections({REDIS_PORT})):
            is_worth_failover = True  # A failover cuts nobody.
        elif REDIS_PORT in names:  # Even one connection counts: an application serves many users.
            is_worth_failover = fault.connections_max > 0 and self._has_lost_clients(
                subject, names, port_connections
            )
        elif _is_minor_port(fault.connections_max, other_count):
            # If the other listeners get no new clients, their connections may be a mere pool of
            # database connections.
            quiet_rounds = self._round_number - max(self._last_arrivals(other_listeners), default=0)
            is_worth_failover = quiet_rounds > QUIET_ROUNDS_MAX and self._have_rare_clients_stopped(
                subject, names
            )
            if quiet_rounds < ROUNDS_MAX:
                open_weight = OPEN_WEIGHT_MAX
        else:
            had_users = fault.connections_max > (MONITOR_CONNECTIONS_MAX if other_count else 0)
            has_lost_users = had_users and self._has_lost_clients(subject, names, port_connections)
            is_worth_failover = has_lost_users or self._have_rare_clients_stopped(subject, names)

        if_quiet = 100 if is_worth_failover and not only_probes_filtered else 0
        return self._percent_staying_away(
            subject, names, if_quiet=if_quiet, open_weight=open_weight
        )

    def _has_lost_clients(
        self, subject: str, names: Collection[str], connections: Sequence[TcpActivity]
    ) -> bool:
        """Return whether a port's connections hang, or have ended while no new one gets in."""
        if connections:
            return not _most_connections_work(connections, self._fault_of(subject).rounds)
        return not self._has_client_since_fault(subject, names)

    def _still_serves(
        self, subject: str, names: Collection[str], connections: Sequence[TcpActivity]
    ) -> bool:
        """Return whether most of these connections work, and new clients have not stopped."""
        rounds = self._fault_of(subject).rounds
        return _most_connections_work(connections, rounds) and not self._have_rare_clients_stopped(
            subject, names
        )

    def _last_arrivals(self, names: Collection[str]) -> list[int]:
        """Return the last `ARRIVALS_KEPT` rounds in which these listeners had a new client."""
        return sorted({number for name in names for number in self._arrival_rounds.get(name, ())})[
            -ARRIVALS_KEPT:
        ]

    def _has_client_since_fault(self, subject: str, names: Collection[str]) -> bool:
        """Return whether a client has connected to these listeners in spite of the fault."""
        fault_began = self._round_number - self._fault_of(subject).rounds
        return any(number > fault_began + LATE_ROUNDS for number in self._last_arrivals(names))

    def _have_rare_clients_stopped(self, subject: str, names: Collection[str]) -> bool:
        """Return whether the fault has ended a trickle of clients; see `ARRIVALS_KEPT`."""
        arrivals = self._last_arrivals(names)
        if len(arrivals) < ARRIVALS_KEPT or self._has_client_since_fault(subject, names):
            return False
        fault_rounds = self._fault_of(subject).rounds
        fault_began = self._round_number - fault_rounds
        if fault_began - arrivals[-1] > arrivals[-1] - arrivals[0] + DETECTION_DELAY_S:
            return False  # They had stopped coming before the fault.
        # The fault must have lasted for as long as the last arrivals took before it.
        return fault_began - arrivals[0] <= min(fault_rounds, QUIET_ROUNDS_MAX)

    def _listeners_at(self, subject: str) -> set[str]:
        """Return the listeners at the port of a subject such as `port 443 in 10.0.0.0/24`."""
        return {
            name for name, port in self._tcp_ports().items() if subject.startswith(f"port {port} ")
        }

    def _percent_without_gateway(self, subject: str, used: set[str]) -> int:
        """Return `percent_missing` for a gateway; `used` are the listeners with past clients."""
        ports = {port for name, port in self._tcp_ports().items() if name in used}
        local_count, remote_count = self._gateways.count_clients(subject, ports)
        are_most_local = (
            local_count > MONITOR_CONNECTIONS_MAX
            and 100 * remote_count < FAILOVER_PERCENT * (local_count + remote_count)
        )

        # If the gateway has never worked, a node that has clients evidently does not need it.
        if not self._gateways.has_worked(subject):
            monitor_connections = (
                MONITOR_CONNECTIONS_MAX + (trio.current_time() - self._started_at) / MONITOR_EVERY_S
            )
            has_users = sum(self._accepted[name] for name in used) > monitor_connections
            if (
                has_users
                or are_most_local
                or any(self._serving.backend_counts.connections().values())
            ):
                return 0
            return 100

        # The gateway is not needed if most clients are local, or all use the other IP version.
        addresses = self._serving.plane.addresses
        same_version = {
            name
            for name, address in addresses.items()
            if (":" in address.host) == (subject == "IPv6")
        }
        is_unneeded = are_most_local or bool(
            same_version and used & addresses.keys() and not same_version & used
        )
        if not is_unneeded and subject in self._gateways.silent_routers:
            # The router may just drop pings.
            is_unneeded = self._still_serves(subject, used, self._routed_connections(subject, used))
        return self._percent_staying_away(
            subject, same_version & used or used, if_quiet=0 if is_unneeded else 100
        )

    def _routed_connections(self, subject: str, names: Collection[str]) -> list[TcpActivity]:
        """Return the connections to these listeners that need the gateway `subject`."""
        networks = self._gateways.local_networks()
        return [
            connection
            for connection in self._connections(names)
            if f"IPv{connection.client.version}" == subject
            if not any(connection.client in network for network in networks)
        ]

    def _percent_staying_away(
        self, subject: str, names: Collection[str], *, if_quiet: int = 100, open_weight: int = 0
    ) -> int:
        """Return the percentage of new clients that stay away from these listeners.

        The result is 0 if it is below `FAILOVER_PERCENT`.

        Args:
            if_quiet: the result if no clients arrive, and hardly any did before the fault.
            open_weight: the weight of the open connections, which lowers the percentage; see
                `OPEN_WEIGHT_MAX`.
        """
        rounds = [*self._new_by_round]
        fault_rounds = max(1, self._fault_of(subject).rounds)
        rounds_before = rounds[:-fault_rounds]
        rounds_since = rounds[-min(fault_rounds, ROUNDS_MAX) :]
        arrived = sum(rounds_since, Counter[str]())

        missing = 0
        for name in names:
            # Leave out the busiest rounds, so that a burst does not count as the usual rate.
            steady_counts = sorted(counts[name] for counts in rounds_before)[:-BURST_ROUNDS]
            expected = sum(steady_counts) * len(rounds_since) // max(1, len(steady_counts))
            # A drop by less than half may be chance.
            if expected > MONITOR_CONNECTIONS_MAX and 2 * arrived[name] <= expected:
                missing += expected - arrived[name]

        clients = missing + sum(arrived[name] for name in names)
        if not clients:
            return if_quiet
        percent = 100 * missing // (clients + open_weight * len(rounds_since) // ROUNDS_MAX)
        return percent if percent >= FAILOVER_PERCENT else 0


def _is_minor_port(port_count: int, other_count: int) -> bool:
    """Return whether a port has few connections, compared with the other listeners."""
    has_few = port_count <= MONITOR_CONNECTIONS_MAX or 100 * port_count < FAILOVER_PERCENT * (
        port_count + other_count
    )
    return has_few and other_count > MONITOR_CONNECTIONS_MAX


def _most_connections_work(connections: Sequence[TcpActivity], fault_age_s: float) -> bool:
    """Return whether more than half of the connections still work.

    A connection does not work if a retransmission or a keepalive probe is unanswered, or if it was
    active until the fault, and has been silent since.
    """
    working = 0
    for connection in connections:
        was_active = (
            connection.segments > OPENING_SEGMENTS
            and connection.idle_s < fault_age_s + DETECTION_DELAY_S
        )
        has_fallen_silent = was_active and connection.silent_s >= max(fault_age_s, SILENT_S)
        if not (connection.is_unanswered or has_fallen_silent):
            working += 1
    return 2 * working > len(connections)
