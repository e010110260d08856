"""Finds out whether a fault of this node affects enough clients to justify a failover.

Suppose only this node cannot reach the pool of a statistics page. Moving its floating address would
cut all connections, which that page is not worth. So for a failing check whose rule has
`needs_demand`, the node hands its addresses and its place in DNS answers to others only once this
module has set the reading's `amount`: the percentage of new clients that fail because of the fault.

The outcomes of clients are counted only while another member passes such a check, so a healthy node
pays nothing, and no client can make it look sick. `arrivals` estimates the clients that do not even
reach the node. A round is one call of `update`, about once a second. A reading is the result of
one check. A sick node is alive, but degraded.

Spec: protocol/spec/fitness.md, F15.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from meshlb.cluster.fitness import Fitness
from meshlb.core.fitness.checks import RULES, Check, Diagnosis, Reading
from meshlb.model import BackendName, PoolName
from meshlb.node.sensors.arrivals import (
    BURST_ROUNDS,
    FAILOVER_PERCENT,
    INBOUND_CHECKS,
    MONITOR_CONNECTIONS_MAX,
    OPEN_WEIGHT_MAX,
    ROUNDS_MAX,
    ClientArrivals,
)
from meshlb.node.sensors.backend_network import network_of
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.sensors.parents import PARENT_FAILURE_OUTCOMES
from meshlb.node.sensors.pools import is_shared_backend
from meshlb.node.serving import Serving
from meshlb.outcomes import Blame, Reason, labels
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.parent_proxies import parents_of
from meshlb.upstream.pool import Pool

_REFUSED: Final = labels(Reason.NO_BACKEND, Reason.LOCKED_OUT, Reason.NO_QUORUM)
"""The outcomes of clients that were refused because their session has to stay at a lost backend."""
_FAILED: Final = labels(
    *(each for each in Reason if each.blame is Blame.SERVICE),
    *(Reason.STILL_WAITING, Reason.GAVE_UP, Reason.UNANSWERED),
)
"""The outcomes of clients that this node has failed to serve."""

_FailingCheck = tuple[Check, str]
"""A check, and its subject: what was checked, such as the name of a pool."""

_NO_POOL: Final = ""
"""The service name for clients that need neither a pool nor a parent proxy."""
_PARENTS_PREFIX: Final = "/"
"""The prefix that turns the name of a forward proxy's listener into a service name."""


class _Counts(NamedTuple):
    """The numbers of requests, tunnels and UDP flows since the start, by service.

    A service is what a client needs to be served: a pool (`app`), the parent proxies of a forward
    proxy (`/egress`), or nothing (`_NO_POOL`).
    """

    total: Counter[str]
    """All clients that needed the service."""
    failed: Counter[str]
    """Those with an outcome in `_FAILED`, or that got a sorry server (an error page)."""
    refused: Counter[str]
    """Those with an outcome in `_REFUSED`."""
    served: Counter[tuple[str, str]]
    """Those that were served, by (listener, service)."""


class Demand:
    """Measures the share of clients that fail because of each failing check of this node."""

    def __init__(
        self, fitness: Fitness, serving: Serving, gateways: GatewaySensor, arrivals: ClientArrivals
    ) -> None:
        self._fitness = fitness
        self._serving = serving
        self._gateways = gateways
        self._arrivals = arrivals
        self._open_connections = Counter[str]()
        """The open connections by service, as last counted."""
        self._rounds = deque[_Counts](maxlen=ROUNDS_MAX + 1)
        """The totals at the end of each recent round, the latest last."""
        self._percent: dict[_FailingCheck, int] = {}
        """The percentage of new clients that each failing check affects; 0 if they are few."""
        self._percent_at_failover: dict[_FailingCheck, int] = {}
        """The failing checks for which this node has handed over clients, with their percentages at
        that time.
        """

    def with_amount(self, reading: Reading) -> Reading:
        """Return `reading`, with the percentage of affected clients as `amount` if it is high."""
        percent = self._percent.get((reading.check, reading.subject))
        return reading._replace(amount=percent) if percent and reading.is_failing else reading

    def update(self) -> None:
        """Count the clients of another round, and weigh the failing checks again."""
        failing = {
            diagnosis[1:3]: diagnosis  # The key is (check, subject).
            for diagnosis in self._fitness.own_failing_checks()
            if RULES[diagnosis.check].needs_demand
        }
        # Counting is needed only for faults behind this node; `arrivals` covers those before it.
        if any(check not in INBOUND_CHECKS for check, _ in failing):
            self._rounds.append(self._count())
        else:
            self._rounds.clear()
        self._percent = dict(self._weigh(failing))

        # Keep the old percentages: clients that have failed over would be affected if they
        # returned.
        self._percent_at_failover = {
            failing_check: self._percent_at_failover[failing_check]
            for failing_check in failing
            if failing_check in self._percent_at_failover
        }
        # These are the failing checks for which this node has handed work to other nodes.
        for cause in self._fitness.own_reasons():
            if (
                RULES[cause.check].needs_demand
                and cause.amount
                and not self._may_lack_on_purpose(cause[1:3])
            ):
                self._percent_at_failover[cause.check, cause.subject] = cause.amount
        self._percent |= self._percent_at_failover

    def _count(self) -> _Counts:
        """Return the current totals of all listeners, and update `_open_connections`."""
        counts = _Counts(Counter(), Counter(), Counter(), Counter())
        plane = self._serving.plane
        self._open_connections = Counter()
        for (pool, _), connections in self._serving.backend_counts.connections().items():
            self._open_connections[pool] += connections

        parents = {listener.name: parents_of(listener) for listener in plane.settings.listeners}
        for name, counters in self._serving.counters().proxy.listeners.items():
            # If each parent is only for certain destinations, most connections need no parent.
            if parents.get(name) and all(parent.to for parent in parents[name]):
                self._open_connections[_NO_POOL] += counters.connections
            for row in counters.outcome_rows():
                is_parent_failure = parents.get(name) and row.reason in PARENT_FAILURE_OUTCOMES
                service = _PARENTS_PREFIX + name if is_parent_failure else row.pool
                if service or row.reason == Reason.SERVED.label:
                    counts.total[service] += row.clients
                if row.reason in _FAILED or self._is_sorry_server(row.pool, row.backend):
                    counts.failed[service] += row.clients
                elif row.reason == Reason.SERVED.label:
                    counts.served[name, service] += row.clients
                if row.reason in _REFUSED:
                    counts.refused[service] += row.clients
        return counts

    def _is_sorry_server(self, pool: str, name: str) -> bool:
        """Return whether a backend only shows an error page, and so takes no sessions."""
        backend = self._serving.backend(PoolName(pool), BackendName(name))
        return backend is not None and not backend.is_sticky

    def _weigh(
        self, failing: Mapping[_FailingCheck, Diagnosis]
    ) -> Iterator[tuple[_FailingCheck, int]]:
        """Yield (failing check, percentage of affected clients).

        Of the checks that concern backends and parents, only the worst is yielded, with the
        percentage of all of them together.
        """
        services_by_check: dict[_FailingCheck, set[str]] = {}
        for failing_check, diagnosis in failing.items():
            if diagnosis.check in INBOUND_CHECKS:
                yield failing_check, self._arrivals.percent_missing(diagnosis)
            elif services := {*self._affected_services(failing_check)}:
                services_by_check[failing_check] = services
        if services_by_check and len(self._rounds) > BURST_ROUNDS:
            yield self._worst_check(services_by_check)

    def _may_lack_on_purpose(self, failing_check: _FailingCheck) -> bool:
        """Return whether this machine may lack the failing thing on purpose.

        That applies to a gateway that has never worked. It also applies to a pool of local
        backends, such as an admin tool, that has never passed a probe, is no listener's default
        pool, and does not fail at only a minority of the members.
        """
        check, subject = failing_check
        plane = self._serving.plane
        if check is not Check.POOL or (pool := plane.pools.get(PoolName(subject))) is None:
            return check is Check.GATEWAY and not self._gateways.has_worked(subject)
        has_ever_passed = any(
            map(plane.backend_watch.prober.has_ever_passed, pool.backends.values())
        )
        is_default_pool = any(listener.pool == subject for listener in plane.settings.listeners)
        return _is_local(pool) and not (
            has_ever_passed or is_default_pool or self._fitness.fails_at_minority(*failing_check)
        )

    def _recent_clients(self) -> Counter[str]:
        """Return, by service, the clients of the recent rounds plus the open connections."""
        return self._rounds[-1].total - self._rounds[0].total + self._open_connections

    def _affected_services(self, failing_check: _FailingCheck) -> Iterator[str]:
        """Yield the services that a failing check affects."""
        check, subject = failing_check
        plane = self._serving.plane
        if check is Check.BACKEND_NETWORK:
            network = network_of(subject)
            yield from (name for name, pool in plane.pools.items() if network in _networks(pool))
            return
        if check is Check.BACKEND:
            yield subject.partition("/")[0]  # The subject is `POOL/NAME at ADDRESS`.
        if check is Check.POOL:
            clients = self._recent_clients()
            pools_in_use = (pool for name, pool in plane.pools.items() if name in clients)
            # The node lacks a local tool on purpose, and serves other clients. If that counted,
            # anybody could drive those clients away by requesting the tool.
            if self._may_lack_on_purpose(failing_check) and (
                _NO_POOL in clients or any(map(_is_up, pools_in_use))
            ):
                return
            yield subject
        for listener in plane.settings.listeners:
            if any(subject == str(parent.url or parent.pool) for parent in parents_of(listener)):
                yield _PARENTS_PREFIX + listener.name

    def _worst_check(
        self, services_by_check: dict[_FailingCheck, set[str]]
    ) -> tuple[_FailingCheck, int]:
        """Return the check that fails most clients, and the percentage that all checks fail.

        The percentage is 0 if it is below `FAILOVER_PERCENT`, or the failures were only a burst.
        """
        first = self._rounds[0]
        last = self._rounds[-1]
        plane = self._serving.plane
        failed_clients = {
            key: _count_failed_clients({key: services_by_check[key]}, first, last)
            for key in services_by_check
        }
        # In a tie, a single backend comes last.
        worst = max(
            services_by_check, key=lambda key: (failed_clients[key], key[0] is not Check.BACKEND)
        )
        affected_listeners = {
            listener.name
            for listener in plane.settings.listeners
            if listener.pool in services_by_check[worst]
        }
        local_pools = {name for name, pool in plane.pools.items() if _is_local(pool)}
        down_pools = {name for name, pool in plane.pools.items() if not _is_up(pool)}

        # The fault concerns more than a single backend, and more than local pools.
        if worst[0] is not Check.BACKEND and services_by_check[worst] - local_pools:
            wider_checks = (key for key in services_by_check if key[0] is not Check.BACKEND)
            lost_services = down_pools.union(*(services_by_check[key] for key in wider_checks))
            failed_count = _count_failed_clients(services_by_check, first, last)
            serves_some = failed_count < (last.total - first.total).total()
            if lost_services >= {*plane.pools, *self._recent_clients()} and not (
                serves_some or self._has_working_parent(services_by_check)
            ):
                return worst, 100  # This node could serve nobody, so it need not wait for clients.
            # A report lists only a few of the pools that one network fault has cut off. So add the
            # other pools that are down only here.
            services_by_check[worst] |= (
                down_pools - local_pools - {*self._fitness.failing_elsewhere(Check.POOL)}
            )

        # The failing clients may be a mere monitor, so they are weighed against the open
        # connections that a failover would cut.
        if self._serves_other_services(
            set[str]().union(*services_by_check.values()), affected_listeners
        ):
            open_weight = OPEN_WEIGHT_MAX
        elif not affected_listeners or failed_clients[worst] <= MONITOR_CONNECTIONS_MAX:
            open_weight = min(self._open_connections.total(), OPEN_WEIGHT_MAX)
        else:
            open_weight = 0

        def percent_failed(since: _Counts, until: _Counts, rounds: int = 1) -> int:
            clients = (until.total - since.total).total() + open_weight * rounds / ROUNDS_MAX
            return int(
                100 * _count_failed_clients(services_by_check, since, until) / max(1, clients)
            )

        bad_rounds = [
            index
            for index, pair in enumerate(pairwise(self._rounds))
            if percent_failed(*pair) >= FAILOVER_PERCENT
        ]
        outlasts_burst = bad_rounds and bad_rounds[-1] - bad_rounds[0] >= BURST_ROUNDS
        overall = percent_failed(first, last, len(self._rounds) - 1)
        if outlasts_burst and overall >= FAILOVER_PERCENT:
            return worst, overall
        return worst, 0

    def _serves_other_services(self, lost_services: set[str], affected_listeners: set[str]) -> bool:
        """Return whether other services get new requests, and have connections that a move cuts.

        Args:
            lost_services: the services that the failing checks affect.
            affected_listeners: the listeners whose default pool is lost. If these have most of the
                connections, the requests at other listeners may be a monitor's, and are left out.
        """
        listeners = self._serving.counters().proxy.listeners
        connections = sum(counters.connections for counters in listeners.values())
        affected_connections = sum(
            listeners[name].connections for name in affected_listeners & listeners.keys()
        )
        counted_listeners = (
            affected_listeners if 2 * affected_connections > connections else listeners.keys()
        )
        served = self._rounds[-1].served - self._rounds[0].served
        if not any(
            name in counted_listeners and service not in lost_services for name, service in served
        ):
            return False
        other_connections = sum(
            count
            for service, count in self._open_connections.items()
            if service not in lost_services
        )
        return other_connections > MONITOR_CONNECTIONS_MAX and self._arrivals.would_cut_many()

    def _has_working_parent(self, failing: Collection[_FailingCheck]) -> bool:
        """Return whether some parent proxy is not among the failing checks."""
        listeners = self._serving.plane.settings.listeners
        urls = (
            parent.url for listener in listeners for parent in parents_of(listener) if parent.url
        )
        return any((Check.PARENT, str(url)) not in failing for url in urls)


def _count_failed_clients(
    services_by_check: Mapping[_FailingCheck, set[str]], since: _Counts, until: _Counts
) -> int:
    """Return how many clients have failed because of these checks, between two counts."""
    by_service = Counter[str]()
    for (check, _), services in services_by_check.items():
        if check is Check.BACKEND:
            old = since.refused
            new = until.refused
        elif check is Check.BACKEND_NETWORK:  # Small answers do not show that large ones pass.
            old = since.total
            new = until.total
        else:
            old = since.failed
            new = until.failed
        # The union takes the maximum, so a service behind several checks counts only once.
        by_service |= Counter({service: new[service] - old[service] for service in services})
    return by_service.total()


def _is_up(pool: Pool) -> bool:
    """Return whether a pool has a healthy backend other than a sorry server."""
    return any(backend.healthy and backend.is_sticky for backend in pool.backends.values())


def _is_local(pool: Pool) -> bool:
    """Return whether a pool has only backends that the nodes do not share, such as local ones."""
    return bool(pool.backends) and not any(map(is_shared_backend, pool.backends.values()))


def _networks(pool: Pool) -> Iterator[object]:
    """Yield the network of each backend of a pool, except for Unix sockets."""
    for target in probe_targets(pool.backends.values()):
        if target.sockaddr is not None and not isinstance(target.sockaddr[1], str):
            yield network_of(target.sockaddr[1][0])
