"""Counts this node's connections by kind for a rebalance, and closes as many as requested.

A rebalance evens out long-lived connections between nodes: a node closes its surplus, and the
clients reconnect.
"""

from meshlb.cluster.rebalancing import KindCounts
from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.node.redis.redis_service import RedisService
from meshlb.node.serving import Serving
from meshlb.tunnel.surplus_closing import tunnel_kinds


def count_kinds(serving: Serving, redis: RedisService) -> KindCounts:
    """Count the connections other than WebSockets, of each kind that the node serves.

    Returns:
        For each kind, how many connections are open, and how many rebalances have closed so far.
    """
    counters = serving.counters()
    listeners = serving.plane.settings.listeners
    counts = {
        kind.value: (counters.tunnels_of[kind], counters.proxy.tunnels_rebalanced[kind])
        for kind in tunnel_kinds(listeners).values()
    }
    for protocol in ("http", "udp"):
        if listener_names := {
            listener.name for listener in listeners if listener.protocol == protocol
        }:
            listener_counters = (
                each for name, each in counters.proxy.listeners.items() if name in listener_names
            )
            counts[protocol] = sum(each.connections for each in listener_counters), 0
    if redis.ports:
        counts[ConnectionKind.REDIS.value] = redis.staying, redis.rebalanced
    return counts


def close_surplus(serving: Serving, redis: RedisService, kind: ConnectionKind, count: int) -> None:
    """Close this many connections of a kind."""
    if kind is ConnectionKind.REDIS:
        redis.close_surplus(count)
    else:
        serving.tunnel_closing.close_surplus(count, kind)
