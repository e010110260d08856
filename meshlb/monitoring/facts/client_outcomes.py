"""Collects the outcomes of all clients of a node, for its metrics and for outage detection.

An outcome is a `Reason`: either "served", or why a client was not served. The proxy's listeners
count outcomes themselves. The built-in Redis port and name server have counters of their own, which
are translated here. These two appear as listeners, with names that no configuration can have.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from meshlb.counters import ListenerCounters, OutcomeRow, ProxyCounters
from meshlb.node.addresses.delegated_names import DelegatedNames
from meshlb.node.redis.redis_service import RedisService
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, Reason
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues

PortOutcomes = Mapping[str, Mapping[str, int]]
"""The `ListenerCounters.outcomes` of the Redis port and the name server, by their names."""

_NO_OUTCOMES: Final[PortOutcomes] = frozendict()

_WRITE_LABELS: Final = "//writes"
"""The labels (`pool/backend/route`) under which Redis writes are counted, as a route of their own.

That way, many successful reads do not hide failing writes.
"""

_REASON_BY_DNS_OUTCOME: Final = {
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
class BuiltinServices:
    """The built-in services, which answer clients themselves instead of proxying them."""

    redis: RedisService
    values: NodeValues | None
    """The replicated data of Redis clients; None if they cannot store any."""
    name_server: DelegatedNames
    earlier_outcomes: PortOutcomes
    """The counts from before an upgrade that are missing from these parts' own counters."""


def client_outcomes(
    services: BuiltinServices, proxy: ProxyCounters, extra_counts: PortOutcomes = _NO_OUTCOMES
) -> Iterator[tuple[str, OutcomeRow]]:
    """Yield the count of each outcome since the start, together with the name of its listener.

    Args:
        proxy: the counters of the proxy's listeners, summed over all processes.
        extra_counts: further counts to add to those of the Redis port and the name server.
    """
    for name, counters in (
        proxy.listeners | _builtin_service_counters(services, extra_counts)
    ).items():
        yield from ((name, row) for row in counters.outcome_rows() if row.clients)


def pack_port_outcomes(services: BuiltinServices) -> PortOutcomes:
    """Return the Redis and DNS outcomes since the node's start, to hand over in an upgrade."""
    ports = _builtin_service_counters(services, services.earlier_outcomes)
    return {name: dict(counters.outcomes) for name, counters in ports.items()}


def missing_port_outcomes(services: BuiltinServices, packed: PortOutcomes) -> PortOutcomes:
    """Return the handed-over counts in `packed`, minus those that the ports' counters have.

    The result is what has to be added to these counters from now on; see
    `BuiltinServices.earlier_outcomes`.
    """
    ports = _builtin_service_counters(services, _NO_OUTCOMES)
    return {
        name: Counter(packed.get(name, {})) - counters.outcomes for name, counters in ports.items()
    }


def _builtin_service_counters(
    services: BuiltinServices, extra_counts: PortOutcomes
) -> dict[str, ListenerCounters]:
    ports = {
        REDIS_PORT: _redis_port_counters(services),
        NAME_SERVER: _name_server_counters(services),
    }
    for name, counters in ports.items():
        counters.outcomes.update(extra_counts.get(name, {}))
    return ports


def _redis_port_counters(services: BuiltinServices) -> ListenerCounters:
    outcomes = ListenerCounters()
    redis = services.redis
    outcomes.count(Reason.SERVED, times=redis.counters.published)
    # `cut_off` counts the subscribers that were disconnected for not reading their messages.
    outcomes.count(Reason.CLIENT_SLOW, times=redis.counters.cut_off)
    outcomes.count(Reason.CONNECTION_LIMIT, times=redis.refused)
    outcomes.count(Reason.LOGIN_REFUSED, times=redis.logins_refused)
    for reason, clients in redis.denied.items():
        outcomes.count(reason, times=clients)
    if services.values is not None:
        counters = services.values.shared.counters
        refused = counters.refused  # The refused commands, by Redis error code.
        # The last bucket of a cumulative histogram is the total count.
        outcomes.count(Reason.SERVED, times=counters.reads.sum_up().counts[-1])
        outcomes.count(Reason.SERVED, _WRITE_LABELS, counters.writes.sum_up().counts[-1])
        outcomes.count(Reason.VALUES_FULL, _WRITE_LABELS, refused["OOM"])
        outcomes.count(Reason.DISK_FAILED, _WRITE_LABELS, refused["MISCONF"])
        outcomes.count(Reason.BODY_LIMIT, _WRITE_LABELS, refused["ERR"])
        outcomes.count(Reason.NO_QUORUM, times=refused["NOREPLICAS"])
        outcomes.count(Reason.VALUES_UNAVAILABLE, times=refused["TRYAGAIN"] + refused["LOADING"])
    return outcomes


def _name_server_counters(services: BuiltinServices) -> ListenerCounters:
    outcomes = ListenerCounters()
    for outcome, reason in _REASON_BY_DNS_OUTCOME.items():
        outcomes.count(reason, times=services.name_server.outcomes.get(outcome, 0))
    return outcomes
