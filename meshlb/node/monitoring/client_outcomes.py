"""Collects the outcomes of all clients of a node, for its metrics and its findings.

The Redis port and the name server already count their answers, which are only translated here. They
appear as listeners with names that no configuration can have.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from meshlb.counters import ListenerCounters, OutcomeRow, ProxyCounters
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, Reason

if TYPE_CHECKING:
    from meshlb.node.wiring import Node

_WRITES: Final = "//writes"
"""The place of writes, so that many reads do not hide that all writes fail."""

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


def client_outcomes(node: "Node", proxy: ProxyCounters) -> Iterator[tuple[str, OutcomeRow]]:
    """Yield each outcome since the start, with its listener; `proxy` covers all processes."""
    own = {REDIS_PORT: _of_redis_port(node), NAME_SERVER: _of_name_server(node)}
    for name, counters in (proxy.listeners | own).items():
        yield from ((name, row) for row in counters.outcome_rows() if row.clients)


def _of_redis_port(node: "Node") -> ListenerCounters:
    found, redis = ListenerCounters(), node.redis
    found.count(Reason.SERVED, times=redis.counters.published)
    found.count(Reason.CLIENT_SLOW, times=redis.counters.cut_off)
    found.count(Reason.CONNECTION_LIMIT, times=redis.refused)
    found.count(Reason.LOGIN_REFUSED, times=redis.logins_refused)
    for reason, clients in redis.denied.items():
        found.count(reason, times=clients)
    if node.values is not None:
        counters = node.values.shared.counters
        refused = counters.refused
        found.count(Reason.SERVED, times=counters.reads.sum_up().counts[-1])
        found.count(Reason.SERVED, _WRITES, counters.writes.sum_up().counts[-1])
        found.count(Reason.VALUES_FULL, _WRITES, refused["OOM"])
        found.count(Reason.DISK_FAILED, _WRITES, refused["MISCONF"])
        found.count(Reason.BODY_LIMIT, _WRITES, refused["ERR"])
        found.count(Reason.NO_QUORUM, times=refused["NOREPLICAS"])
        found.count(Reason.VALUES_UNAVAILABLE, times=refused["TRYAGAIN"] + refused["LOADING"])
    return found


def _of_name_server(node: "Node") -> ListenerCounters:
    found = ListenerCounters()
    for outcome, reason in _BY_DNS_OUTCOME.items():
        found.count(reason, times=node.names.outcomes.get(outcome, 0))
    return found
