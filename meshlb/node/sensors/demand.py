"""Finds out whether a fault of this node affects enough clients to justify a failover.

Suppose only this node cannot reach the pool of a statistics page. Moving its floating address would
cut all connections, which that page is not worth. So for a *trouble* (a failing check and its
subject) that `needs_demand`, the node gives up duties only once this module has set the reading's
`amount`: the percentage of clients affected. It counts clients only while another member passes
such a check, so a healthy node pays nothing.

Spec: protocol/spec/fitness.md, F15.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

import trio

from meshlb.cluster.fitness import Fitness
from meshlb.core.fitness.checks import RULES, Check, Reading
from meshlb.model import PoolName
from meshlb.node.sensors.backend_network import network_of
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.sensors.parents import SUSPICIOUS
from meshlb.node.sensors.pools import is_shared
from meshlb.node.serving import Serving
from meshlb.outcomes import Reason
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.parent_proxies import parents_of
from meshlb.upstream.pool import Pool

MANY_PERCENT: Final = 25
"""The share of a node's recent requests and open connections that justifies a failover."""

PORT_PERCENT: Final = 5
"""The share of all accepted connections from which a port matters. It is lower, because a port
with long connections accepts few."""

ROUNDS_MAX: Final = 10
ROUNDS_MIN: Final = 3
"""`ROUNDS_MAX` rounds are judged, and `ROUNDS_MIN` must have requests, so a burst is ignored."""

MONITORS_MAX: Final = 2
MONITOR_EVERY_S: Final = 10.0
"""Up to `MONITORS_MAX` connections, and a new one every `MONITOR_EVERY_S`, may be mere monitoring.
"""

_Trouble = tuple[Check, str]

_NO_POOL: Final = ""
_PARENTS_OF: Final = "/"
"""A *service* is a pool (`app`), the parents of a forward proxy (`/egress`), or `_NO_POOL`."""


class _Counts(NamedTuple):
    at: float
    asked: Counter[str]
    """The requests since the start, by service."""
    connected: Counter[str]
    """The open connections, by service."""
    accepted: Counter[str]
    """The connections since the start, by listener."""


class Demand:
    """The share of clients that each trouble of this node keeps from being served."""

    def __init__(self, fitness: Fitness, serving: Serving, gateways: GatewaySensor) -> None:
        self._fitness, self._serving, self._gateways = fitness, serving, gateways
        self._rounds = deque[_Counts](maxlen=ROUNDS_MAX + 1)
        self._percent: dict[_Trouble, int] = {}
        self._kept: dict[_Trouble, int] = {}
        """The troubles for which this node has given up duties, with their percentages then."""
        self._began_at = trio.current_time()

    def weighed(self, reading: Reading) -> Reading:
        """Return `reading`, with the percentage of affected clients as `amount` if it is high."""
        percent = self._percent.get((reading.check, reading.subject))
        return reading._replace(amount=percent) if percent and reading.is_failing else reading

    def update(self) -> None:
        """Count the clients of another round, and weigh the troubles again."""
        # `it[1:3]` is the check and the subject of a diagnosis.
        lost = [it[1:3] for it in self._fitness.own_troubles() if RULES[it.check].needs_demand]
        if lost:
            self._rounds.append(self._count())
        else:
            self._rounds.clear()
        self._percent = dict(self._weigh(lost)) if len(self._rounds) > ROUNDS_MIN else {}
        # Keep the old percentages: clients that have failed over would be affected if they
        # returned.
        self._kept = {trouble: self._kept[trouble] for trouble in lost if trouble in self._kept}
        for it in self._fitness.own_reasons():
            if RULES[it.check].needs_demand and it.amount and not self._never_had(it[1:3]):
                self._kept[it.check, it.subject] = it.amount
        self._percent |= self._kept

    def _count(self) -> _Counts:
        counts = _Counts(trio.current_time(), Counter(), Counter(), Counter())
        plane = self._serving.plane
        for (pool, _), connections in self._serving.connections().items():
            counts.connected[pool] += connections
        parents = {each.name: parents_of(each) for each in plane.settings.listeners}
        for name in plane.counters.listeners:  # This also brings the counters up to date.
            for counters in self._serving.listener_counters(name):
                counts.accepted[name] += counters.accepted
                if parents.get(name) and all(each.to for each in parents[name]):
                    counts.connected[_NO_POOL] += counters.connections  # Most need no parent.
                for row in counters.outcome_rows():
                    if parents.get(name) and row.reason in SUSPICIOUS:
                        counts.asked[_PARENTS_OF + name] += row.clients
                    elif row.pool or row.reason == Reason.SERVED.label:
                        counts.asked[row.pool] += row.clients
        return counts

    def _weigh(self, lost: Sequence[_Trouble]) -> Iterator[tuple[_Trouble, int]]:
        behind: dict[_Trouble, set[str]] = {}
        for trouble in lost:
            if trouble[0] in (Check.GATEWAY, Check.CLIENT_PORT):
                yield trouble, self._percent_missing(trouble)
            elif services := {*self._services_behind(trouble)}:
                behind[trouble] = services
        if behind:
            yield self._most_needed(behind)

    def _never_had(self, trouble: _Trouble) -> bool:
        """Return whether this machine may lack a gateway or a local tool on purpose."""
        (check, subject), plane = trouble, self._serving.plane
        if check is not Check.POOL or (pool := plane.pools.get(PoolName(subject))) is None:
            return check is Check.GATEWAY and not self._gateways.has_worked(subject)
        has_run = any(map(plane.backend_watch.prober.has_ever_passed, pool.backends.values()))
        is_main = any(each.pool == subject for each in plane.settings.listeners)
        return _is_local(pool) and not (has_run or is_main or self._fitness.is_rare(*trouble))

    def _clients(self) -> Counter[str]:
        return self._rounds[-1].asked - self._rounds[0].asked + self._rounds[-1].connected

    # The way from clients to this node.

    def _are_clients_near(self, subject: str, missing: float = 0) -> bool:
        """Return whether most connections need no gateway, and outnumber the `missing` ones."""
        ports = {at.port for at in self._serving.plane.addresses.values()}
        near, far = self._gateways.count_clients(subject, ports)
        return near > max(MONITORS_MAX, missing) and 100 * far < MANY_PERCENT * (near + far)

    def _percent_missing(self, trouble: _Trouble) -> int:
        """Estimate the percentage of clients that a failed port or gateway keeps from arriving."""
        first, last = self._rounds[0], self._rounds[-1]
        if self._never_had(trouble):  # A node that has had clients without it does not need it.
            monitors = MONITORS_MAX + (last.at - self._began_at) / MONITOR_EVERY_S
            has_clients = last.accepted.total() > monitors or last.connected.total()
            return 0 if has_clients or self._are_clients_near(trouble[1]) else 100
        check, subject = trouble
        names = [
            name
            for name, at in self._serving.plane.addresses.items()
            if subject.startswith(f"port {at.port} ")
            or (check is Check.GATEWAY and subject == ("IPv6" if ":" in at.host else "IPv4"))
        ] or [*last.accepted]
        before, now = (sum(counts.accepted[name] for name in names) for counts in (first, last))
        expected = before * (last.at - first.at) / max(1, first.at - self._began_at)
        if 2 * (now - before) > expected:
            return 0  # They still arrive at more than half of their mean rate.
        if check is Check.GATEWAY:
            if self._are_clients_near(subject, missing=expected):
                return 0
        elif last.connected.total() and not now:
            return 0  # An upgrade has brought these connections, and nobody has used the port.
        percent = 100 * now // last.accepted.total() if last.accepted.total() else 100
        return percent if percent >= PORT_PERCENT else 0

    # The way from this node to backends and parents.

    def _services_behind(self, trouble: _Trouble) -> Iterator[str]:
        (check, subject), plane = trouble, self._serving.plane
        if check is Check.BACKEND_NETWORK:
            network = network_of(subject)
            yield from (name for name, pool in plane.pools.items() if network in _networks(pool))
            return
        if check is Check.POOL:
            asked = self._clients()
            pools = (pool for name, pool in plane.pools.items() if name in asked)
            if self._never_had(trouble) and (_NO_POOL in asked or any(map(_is_up, pools))):
                return  # Otherwise anybody could drive clients away, by asking for that tool.
            yield subject
        for listener in plane.settings.listeners:
            if any(subject == str(each.url or each.pool) for each in parents_of(listener)):
                yield _PARENTS_OF + listener.name

    def _most_needed(self, behind: dict[_Trouble, set[str]]) -> tuple[_Trouble, int]:
        """Return the trouble with most clients, and the percentage that all of them affect."""
        rounds, pools = [*self._rounds], self._serving.plane.pools
        clients = self._clients()
        worst = max(behind, key=lambda it: sum(clients[each] for each in behind[it]))
        lost = set[str]().union(*behind.values())
        local = {name for name, pool in pools.items() if _is_local(pool)}
        down = {name for name, pool in pools.items() if not _is_up(pool)}
        if behind[worst] - local:
            if lost | down >= {*pools, *clients} and not self._has_parent_but(behind):
                return worst, 100  # It could serve nobody, so it need not wait for clients.
            # A report lists only a few of the pools that one network fault has cut off.
            lost |= down - local - {*self._fitness.doubted(Check.POOL)}
        totals = {sum(counts.asked[each] for each in lost) for counts in rounds}
        # A local backend that restarts gently has closed its port, but serves its connections.
        connected = sum(rounds[-1].connected[each] for each in lost - local)
        is_lasting = len(totals) > ROUNDS_MIN or connected
        asked = sum(max(0, rounds[-1].asked[each] - rounds[0].asked[each]) for each in lost)
        percent = 100 * (asked + connected) // max(1, clients.total())
        return worst, percent if is_lasting and percent >= MANY_PERCENT else 0

    def _has_parent_but(self, lost: Collection[_Trouble]) -> bool:
        listeners = self._serving.plane.settings.listeners
        urls = (each.url for listener in listeners for each in parents_of(listener) if each.url)
        return any((Check.PARENT, str(url)) not in lost for url in urls)


def _is_up(pool: Pool) -> bool:
    return any(each.healthy and each.is_sticky for each in pool.backends.values())


def _is_local(pool: Pool) -> bool:
    return bool(pool.backends) and not any(map(is_shared, pool.backends.values()))


def _networks(pool: Pool) -> Iterator[object]:
    for each in probe_targets(pool.backends.values()):
        if each.place is not None and not isinstance(each.place[1], str):
            yield network_of(each.place[1][0])
