"""Brings the counters of a data plane up to date, and drops those of removed routes and pools."""

from collections import Counter
from collections.abc import Callable, Mapping

import trio

from meshlb.counters import ProxyCounters
from meshlb.model import PoolName
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import ListenerSet
from meshlb.proxy.logs.request_counts import forget_outcomes, without_removed_backends
from meshlb.tunnel.registry import Tunnels
from meshlb.upstream.pool import Pool


class PlaneStats:
    """The counters of one data plane.

    Attributes:
        raw_counters: the `counters` as they were last summed up. They may lack the latest requests,
            but are cheap to read.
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
        # Each `sum_up` adds what the C code has counted in the meantime.
        self._tunnels.native.sum_up()
        # A removed listener that still has clients shares its counters with a new one of its name.
        open_tunnels = Counter[str]()
        for listener in self._listeners:
            listener.clients.sum_up()
            open_tunnels[listener.name] += listener.clients.tunnels_open
            # A UDP listener does its own counting.
            counter_owner = listener.context if isinstance(listener, StreamListener) else listener
            counter_owner.sum_up()
        for name, listener_counters in self.raw_counters.listeners.items():
            listener_counters.tunnels = open_tunnels[name]
        if self._accepting.is_set():  # Until then, Kubernetes routes may still be missing.
            self._forget_removed_routes(self.raw_counters)

        self.raw_counters.queues = {
            name: queue_counts
            for pool in pools.values()
            for name, queue_counts in pool.queues().items()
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

    def forget_removed(self, counters: ProxyCounters) -> None:
        """Drop removed listeners, pools and backends from the counters of another process."""
        if not self._accepting.is_set():  # The pools of Ingress objects may still be missing.
            return
        pools = self._pools()
        listener_names = {listener.name for listener in self._listeners}
        counters.listeners = {
            name: listener_counters
            for name, listener_counters in counters.listeners.items()
            if name in listener_names
        }
        counters.queues = without_removed_backends(counters.queues, pools)
        # A key begins with `pool/`.
        removed_keys = [key for key in counters.sessions if key.split("/")[0] not in pools]
        for key in removed_keys:
            del counters.sessions[key]
        for listener in counters.listeners.values():
            listener.requests = without_removed_backends(listener.requests, pools)
            forget_outcomes(listener, pools)
        self._forget_removed_routes(counters)

    def _forget_removed_routes(self, counters: ProxyCounters) -> None:
        for listener in self._listeners.current:
            if listener.name in counters.listeners:
                listener.pools.forget_removed_routes(counters.listeners[listener.name])
