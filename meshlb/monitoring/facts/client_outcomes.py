"""Collects the outcomes of all clients of a node, for its metrics and its findings.

The Redis port and the name server already count their answers, which are only translated here. They
appear as listeners with names that no configuration can have.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from meshlb.counters import ListenerCounters, OutcomeRow, ProxyCounters
from meshlb.node.addresses.delegated_names import DelegatedNames
from meshlb.node.redis_service import RedisService
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, Reason
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues

PortOutcomes = Mapping[str, Mapping[str, int]]
"""The `ListenerCounters.outcomes` of the Redis port and the name server, by their names."""

_NO_OUTCOMES: Final[PortOutcomes] = MappingProxyType({})

_WRITES: Final = "//writes"
"""Writes are counted under this separate key, so that many reads do not hide failing writes."""

_BY_DNS_OUTCOME: Final = {
    "answered": Reason.SERVED,
    "refused": Reason.UNKNOWN_NAME,
    "no-name": Reason.UNKNOWN_NAME,
    "unserved": Reason.NO_ADDRESS,
    "malformed": Reason.BAD_REQUEST,
    "unsupported": Reason.BAD_REQUEST,
    "dropped": Reason.RATE_LIMIT,
    "failed": Reason.INTERNAL_ERROR,
}


@dataclass(slots=True)
class OwnPorts:
    """The parts of a node that answer clients themselves."""

    redis: RedisService
    values: "NodeValues | None"
    names: DelegatedNames
    earlier_outcomes: PortOutcomes
    """The counts from before an upgrade that are missing from these parts' own counters."""


def client_outcomes(
    own: OwnPorts, proxy: ProxyCounters, added: PortOutcomes = _NO_OUTCOMES
) -> Iterator[tuple[str, OutcomeRow]]:
    """Yield each outcome since the start, with its listener; `proxy` covers all processes."""
    for name, counters in (proxy.listeners | _of_own_ports(own, added)).items():
        yield from ((name, row) for row in counters.outcome_rows() if row.clients)


def pack_port_outcomes(own: OwnPorts) -> PortOutcomes:
    """Return the Redis and DNS outcomes since the node's start, to hand over in an upgrade."""
    ports = _of_own_ports(own, own.earlier_outcomes)
    return {name: dict(counters.outcomes) for name, counters in ports.items()}


def missing_port_outcomes(own: OwnPorts, packed: PortOutcomes) -> PortOutcomes:
    """Return the handed-over counts in `packed`, minus those that the ports' counters have."""
    ports = _of_own_ports(own, _NO_OUTCOMES)
    return {name: Counter(packed.get(name, {})) - each.outcomes for name, each in ports.items()}


def _of_own_ports(own: OwnPorts, added: PortOutcomes) -> dict[str, ListenerCounters]:
    ports = {REDIS_PORT: _of_redis_port(own), NAME_SERVER: _of_name_server(own)}
    for name, counters in ports.items():
        counters.outcomes.update(added.get(name, {}))
    return ports


def _of_redis_port(own: OwnPorts) -> ListenerCounters:
    found = ListenerCounters()
    redis = own.redis
    found.count(Reason.SERVED, times=redis.counters.published)
    found.count(Reason.CLIENT_SLOW, times=redis.counters.cut_off)
    found.count(Reason.CONNECTION_LIMIT, times=redis.refused)
    found.count(Reason.LOGIN_REFUSED, times=redis.logins_refused)
    for reason, clients in redis.denied.items():
        found.count(reason, times=clients)
    if own.values is not None:
        counters = own.values.shared.counters
        refused = counters.refused
        found.count(Reason.SERVED, times=counters.reads.sum_up().counts[-1])
        found.count(Reason.SERVED, _WRITES, counters.writes.sum_up().counts[-1])
        found.count(Reason.VALUES_FULL, _WRITES, refused["OOM"])
        found.count(Reason.DISK_FAILED, _WRITES, refused["MISCONF"])
        found.count(Reason.BODY_LIMIT, _WRITES, refused["ERR"])
        found.count(Reason.NO_QUORUM, times=refused["NOREPLICAS"])
        found.count(Reason.VALUES_UNAVAILABLE, times=refused["TRYAGAIN"] + refused["LOADING"])
    return found


def _of_name_server(own: OwnPorts) -> ListenerCounters:
    found = ListenerCounters()
    for outcome, reason in _BY_DNS_OUTCOME.items():
        found.count(reason, times=own.names.outcomes.get(outcome, 0))
    return found
