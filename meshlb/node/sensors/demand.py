"""Finds out whether a fault of this node affects enough clients to justify a failover.

Suppose only this node cannot reach the pool of a statistics page. Moving its floating address would
cut all connections, which that page is not worth. So for a failing check that `needs_demand`, the
node gives up duties only once this module has set the reading's `amount`: the percentage of new
clients that fail by it. It counts their outcomes only while another member passes such a check, so
a healthy node pays nothing, and no client can make it look sick. `arrivals` estimates the clients
that do not even reach the node.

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
    INBOUND_CHECKS,
    MANY_PERCENT,
    MONITORS_MAX,
    OPEN_MAX,
    ROUNDS_MAX,
    ClientArrivals,
)
from meshlb.node.sensors.backend_network import network_of
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.sensors.parents import SUSPICIOUS
from meshlb.node.sensors.pools import is_shared
from meshlb.node.serving import Serving
from meshlb.outcomes import Blame, Reason, labels
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.parent_proxies import parents_of
from meshlb.upstream.pool import Pool

_REFUSED: Final = labels(Reason.NO_BACKEND, Reason.NO_QUORUM)
"""The outcomes of clients whose room or session has to stay at a lost backend."""
_FAILED: Final = labels(
    *(each for each in Reason if each.blame is Blame.SERVICE),
    *(Reason.STILL_WAITING, Reason.GAVE_UP, Reason.UNANSWERED),
)

_FailingCheck = tuple[Check, str]
"""A check and its subject."""

_NO_POOL: Final = ""
_PARENTS_OF: Final = "/"
"""A *service* is a pool (`app`), the parents of a forward proxy (`/egress`), or `_NO_POOL`."""


class _Counts(NamedTuple):
    """The requests, tunnels and flows since the start, by service."""

    asked: Counter[str]
    failed: Counter[str]
    refused: Counter[str]
    served: Counter[tuple[str, str]]
    """By listener and service."""


class Demand:
    """The share of clients that each failing check of this node keeps from being served."""

    def __init__(
        self, fitness: Fitness, serving: Serving, gateways: GatewaySensor, arrivals: ClientArrivals
    ) -> None:
        self._fitness = fitness
        self._serving = serving
        self._gateways = gateways
        self._arrivals = arrivals
        self._connected = Counter[str]()
        self._rounds = deque[_Counts](maxlen=ROUNDS_MAX + 1)
        self._percent: dict[_FailingCheck, int] = {}
        self._kept: dict[_FailingCheck, int] = {}
        """The failing checks that have cost this node duties, with their percentages then."""

    def weighed(self, reading: Reading) -> Reading:
        """Return `reading`, with the percentage of affected clients as `amount` if it is high."""
        percent = self._percent.get((reading.check, reading.subject))
        return reading._replace(amount=percent) if percent and reading.is_failing else reading

    def update(self) -> None:
        """Count the clients of another round, and weigh the failing checks again."""
        # `it[1:3]` is the check and the subject of a diagnosis.
        lost = {
            it[1:3]: it for it in self._fitness.own_failing_checks() if RULES[it.check].needs_demand
        }
        if any(check not in INBOUND_CHECKS for check, _ in lost):
            self._rounds.append(self._count())
        else:
            self._rounds.clear()
        self._percent = dict(self._weigh(lost))
        # Keep the old percentages: clients that have failed over would be affected if they
        # returned.
        self._kept = {
            failing_check: self._kept[failing_check]
            for failing_check in lost
            if failing_check in self._kept
        }
        for it in self._fitness.own_reasons():
            if RULES[it.check].needs_demand and it.amount and not self._never_had(it[1:3]):
                self._kept[it.check, it.subject] = it.amount
        self._percent |= self._kept

    def _count(self) -> _Counts:
        counts = _Counts(Counter(), Counter(), Counter(), Counter())
        plane = self._serving.plane
        self._connected = Counter()
        for (pool, _), connections in self._serving.backend_counts.connections().items():
            self._connected[pool] += connections
        parents = {each.name: parents_of(each) for each in plane.settings.listeners}
        for name, counters in self._serving.counters().proxy.listeners.items():
            if parents.get(name) and all(each.to for each in parents[name]):
                self._connected[_NO_POOL] += counters.connections  # Most need no parent.
            for row in counters.outcome_rows():
                is_of_parent = parents.get(name) and row.reason in SUSPICIOUS
                service = _PARENTS_OF + name if is_of_parent else row.pool
                if service or row.reason == Reason.SERVED.label:
                    counts.asked[service] += row.clients
                if row.reason in _FAILED or self._is_sorry_server(row.pool, row.backend):
                    counts.failed[service] += row.clients
                elif row.reason == Reason.SERVED.label:
                    counts.served[name, service] += row.clients
                if row.reason in _REFUSED:
                    counts.refused[service] += row.clients
        return counts

    def _is_sorry_server(self, pool: str, name: str) -> bool:
        backend = self._serving.backend(PoolName(pool), BackendName(name))
        return backend is not None and not backend.is_sticky

    def _weigh(
        self, lost: Mapping[_FailingCheck, Diagnosis]
    ) -> Iterator[tuple[_FailingCheck, int]]:
        behind: dict[_FailingCheck, set[str]] = {}
        for failing_check, diagnosis in lost.items():
            if diagnosis.check in INBOUND_CHECKS:
                yield failing_check, self._arrivals.percent_missing(diagnosis)
            elif services := {*self._services_behind(failing_check)}:
                behind[failing_check] = services
        if behind and len(self._rounds) > BURST_ROUNDS:
            yield self._most_needed(behind)

    def _never_had(self, failing_check: _FailingCheck) -> bool:
        """Return whether this machine may lack a gateway or a local tool on purpose."""
        (check, subject), plane = failing_check, self._serving.plane
        if check is not Check.POOL or (pool := plane.pools.get(PoolName(subject))) is None:
            return check is Check.GATEWAY and not self._gateways.has_worked(subject)
        has_run = any(map(plane.backend_watch.prober.has_ever_passed, pool.backends.values()))
        is_main = any(each.pool == subject for each in plane.settings.listeners)
        return _is_local(pool) and not (has_run or is_main or self._fitness.is_rare(*failing_check))

    def _clients(self) -> Counter[str]:
        return self._rounds[-1].asked - self._rounds[0].asked + self._connected

    def _services_behind(self, failing_check: _FailingCheck) -> Iterator[str]:
        (check, subject), plane = failing_check, self._serving.plane
        if check is Check.BACKEND_NETWORK:
            network = network_of(subject)
            yield from (name for name, pool in plane.pools.items() if network in _networks(pool))
            return
        if check is Check.BACKEND:
            yield subject.partition("/")[0]
        if check is Check.POOL:
            asked = self._clients()
            pools = (pool for name, pool in plane.pools.items() if name in asked)
            if self._never_had(failing_check) and (_NO_POOL in asked or any(map(_is_up, pools))):
                return  # Otherwise anybody could drive clients away, by asking for that tool.
            yield subject
        for listener in plane.settings.listeners:
            if any(subject == str(each.url or each.pool) for each in parents_of(listener)):
                yield _PARENTS_OF + listener.name

    def _most_needed(self, behind: dict[_FailingCheck, set[str]]) -> tuple[_FailingCheck, int]:
        """Return the failing check with most victims, and the percentage that all of them have."""
        first = self._rounds[0]
        last = self._rounds[-1]
        plane = self._serving.plane
        victims = {it: _victims({it: behind[it]}, first, last) for it in behind}
        worst = max(behind, key=lambda it: (victims[it], it[0] is not Check.BACKEND))
        fronts = {each.name for each in plane.settings.listeners if each.pool in behind[worst]}
        local = {name for name, pool in plane.pools.items() if _is_local(pool)}
        down = {name for name, pool in plane.pools.items() if not _is_up(pool)}
        if worst[0] is not Check.BACKEND and behind[worst] - local:
            lost = down.union(*(behind[it] for it in behind if it[0] is not Check.BACKEND))
            serves = _victims(behind, first, last) < (last.asked - first.asked).total()
            if lost >= {*plane.pools, *self._clients()} and not (
                serves or self._has_parent_but(behind)
            ):
                return worst, 100  # It could serve nobody, so it need not wait for clients.
            # A report lists only a few of the pools that one network fault has cut off.
            behind[worst] |= down - local - {*self._fitness.failing_elsewhere(Check.POOL)}
        # `kept` is the weight of the open connections, against what may be a mere monitor.
        if self._serves_others(set[str]().union(*behind.values()), fronts):
            kept = OPEN_MAX
        elif not fronts or victims[worst] <= MONITORS_MAX:
            kept = min(self._connected.total(), OPEN_MAX)
        else:
            kept = 0

        def percent(since: _Counts, until: _Counts, rounds: int = 1) -> int:
            clients = (until.asked - since.asked).total() + kept * rounds / ROUNDS_MAX
            return int(100 * _victims(behind, since, until) / max(1, clients))

        bad = [n for n, it in enumerate(pairwise(self._rounds)) if percent(*it) >= MANY_PERCENT]
        is_lasting = bad and bad[-1] - bad[0] >= BURST_ROUNDS
        overall = percent(first, last, len(self._rounds) - 1)
        return worst, overall if is_lasting and overall >= MANY_PERCENT else 0

    def _serves_others(self, lost: set[str], fronts: set[str]) -> bool:
        """Return whether other services get new requests, and have connections that a move cuts.

        `fronts` are the listeners whose `pool` is lost. If these have most connections, the
        requests at other listeners may be the monitor's, and are left out.
        """
        listeners = self._serving.counters().proxy.listeners
        connections = sum(each.connections for each in listeners.values())
        at_fronts = sum(listeners[name].connections for name in fronts & listeners.keys())
        counted = fronts if 2 * at_fronts > connections else listeners.keys()
        served = self._rounds[-1].served - self._rounds[0].served
        if not any(name in counted and service not in lost for name, service in served):
            return False
        elsewhere = sum(count for service, count in self._connected.items() if service not in lost)
        return elsewhere > MONITORS_MAX and self._arrivals.would_cut_many()

    def _has_parent_but(self, lost: Collection[_FailingCheck]) -> bool:
        listeners = self._serving.plane.settings.listeners
        urls = (each.url for listener in listeners for each in parents_of(listener) if each.url)
        return any((Check.PARENT, str(url)) not in lost for url in urls)


def _victims(behind: Mapping[_FailingCheck, set[str]], since: _Counts, until: _Counts) -> int:
    """Return how many clients these failing checks have failed between two counts."""
    found = Counter[str]()
    for (check, _), services in behind.items():
        if check is Check.BACKEND:
            old = since.refused
            new = until.refused
        elif check is Check.BACKEND_NETWORK:  # Small answers do not show that large ones pass.
            old = since.asked
            new = until.asked
        else:
            old = since.failed
            new = until.failed
        found |= Counter({each: new[each] - old[each] for each in services})
    return found.total()


def _is_up(pool: Pool) -> bool:
    return any(each.healthy and each.is_sticky for each in pool.backends.values())


def _is_local(pool: Pool) -> bool:
    return bool(pool.backends) and not any(map(is_shared, pool.backends.values()))


def _networks(pool: Pool) -> Iterator[object]:
    for each in probe_targets(pool.backends.values()):
        if each.sockaddr is not None and not isinstance(each.sockaddr[1], str):
            yield network_of(each.sockaddr[1][0])
