"""Brings the counters of a data plane up to date, and drops those of parts that are gone."""

from collections import Counter
from collections.abc import Callable, Mapping

import trio

from meshlb.counters import ProxyCounters
from meshlb.model import PoolName
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import ListenerSet
from meshlb.proxy.logs.request_counts import forget_outcomes, still_there
from meshlb.tunnel.registry import Tunnels
from meshlb.upstream.pool import Pool


class PlaneStats:
    """The counters of one data plane.

    Attributes:
        raw_counters: the `counters` without the latest requests, which take time to sum up.
    """

    def __init__(
        self,
        counters: ProxyCounters,
        tunnels: Tunnels,
        listeners: ListenerSet,
        pools: Callable[[], Mapping[PoolName, Pool]],
        accepting: trio.Event,
    ) -> None:
        """Store the dependencies; `accepting` is set once the plane accepts clients."""
        self.raw_counters = counters
        self._tunnels = tunnels
        self._listeners = listeners
        self._pools = pools
        self._accepting = accepting

    @property
    def counters(self) -> ProxyCounters:
        """The counters for the metrics, brought up to date."""
        pools = self._pools()
        self._tunnels.native.sum_up()
        for each in self._listeners:
            each.clients.sum_up()
            (each.context if isinstance(each, StreamListener) else each).sum_up()
        if self._accepting.is_set():
            self._forget_removed_routes(self.raw_counters)
        self.raw_counters.queues = {
            name: counted for pool in pools.values() for name, counted in pool.queues().items()
        }
        self.raw_counters.sessions = Counter(
            {
                f"{pool.name}/{name}": count
                for pool in pools.values()
                if pool.rules
                for name, count in pool.connector.meter.counts().items()
            }
        )
        return self.raw_counters

    def forget_removed(self, counted: ProxyCounters) -> None:
        """Drop what other processes have counted at listeners, pools and backends that are gone."""
        if not self._accepting.is_set():  # The pools of Ingress objects may still be missing.
            return
        pools = self._pools()
        names = {listener.name for listener in self._listeners}
        counted.listeners = {name: c for name, c in counted.listeners.items() if name in names}
        counted.queues = still_there(counted.queues, pools)
        for key in [key for key in counted.sessions if key.split("/")[0] not in pools]:
            del counted.sessions[key]
        for listener in counted.listeners.values():
            listener.requests = still_there(listener.requests, pools)
            forget_outcomes(listener, pools)
        self._forget_removed_routes(counted)

    def _forget_removed_routes(self, counted: ProxyCounters) -> None:
        for each in self._listeners.current:
            if each.name in counted.listeners:
                each.pools.forget_removed_routes(counted.listeners[each.name])
