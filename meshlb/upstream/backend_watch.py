"""Keeps the backends of one process up to date: which exist, their addresses, and their health.

At the start and in a reload, new backends are first discovered and resolved, and then probed. In a
hot upgrade, the node's new process inherits these results from the old one, so that clients need
not wait for them again.

The argument `changed_pools` names the pools that may have changed; None means all pools.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final

import trio

from meshlb.hooks import Notification
from meshlb.model import PoolName
from meshlb.net.containment import keep_running
from meshlb.upstream.backend import Backend
from meshlb.upstream.discovery.host_names import BackendResolver
from meshlb.upstream.discovery.service_discovery import Discoverer
from meshlb.upstream.health.prober import HealthSource, Prober
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools
from meshlb.upstream.slow_start import SlowStart
from meshlb.upstream.upgrade import pack_backends, restore_backends

NEW_PROBES_S_MAX: Final = 0.1
"""How long clients wait in an upgrade for the first probes of backends that are new."""


class BackendWatch:
    """Runs discovery, DNS resolution, health checks and slow start for the pools in use.

    Attributes:
        health: probes the backends, or gets the results from the process that does.
        resolver: resolves the host names of backends.
        discoverer: resolves the service names of pools, to find their backends.
        slow_start: warms up backends that are new or have returned.
        on_backends_changed: notified when backends or their addresses may have come or gone.
    """

    def __init__(
        self,
        pools: Callable[[], Mapping[PoolName, Pool]],
        health: HealthSource,
        table_now: Callable[[], float],
        *,
        resolves_names: bool,
        inherited: Mapping[str, Any] | None,
    ) -> None:
        """Create the parts, which do nothing until `run` is called.

        Args:
            pools: returns the pools in use.
            table_now: returns the time on the stick table's clock, in seconds.
            resolves_names: whether this process resolves names itself. If not, another process does
                that, and sends the addresses.
            inherited: in an upgrade, the result of `pack` in the node's previous process.
        """
        self._pools = pools
        self._resolves_names = resolves_names
        self._inherited = inherited
        self._cancel_scope = trio.CancelScope()
        self.health = health
        self.resolver = BackendResolver(self.follow_backends)
        self.discoverer = Discoverer(pools, self._on_backends_discovered, table_now)
        self.slow_start = SlowStart(pools)
        self.on_backends_changed: Notification[()] = Notification()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Probe the backends and resolve their names, until `stop`."""
        with self._cancel_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "health checks", self.health.run)
                nursery.start_soon(keep_running, "slow start", self.slow_start.run)
                await nursery.start(keep_running, "discovery", self.resolver.run)
                await nursery.start(keep_running, "discovery", self.discoverer.run)
                task_status.started()

    def stop(self) -> None:
        """End `run`; the backends keep their last state."""
        self._cancel_scope.cancel()
        self.slow_start.detach_from_cluster()

    async def probe_now(self, backend: Backend, pool: Pool) -> str:
        """Return the result of an extra probe; see `Prober.probe_now`."""
        return await self.prober.probe_now(backend, pool)

    def set_process_barrier(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Set the function with which the prober waits until other processes apply its messages."""
        self.prober.process_barrier.bind(wait)

    # Backends that are new

    async def wait_first_round(self, *, resolved: Collection[PoolName]) -> None:
        """Return once all backends have been discovered, resolved and probed for the first time.

        The pools in `resolved` need no look-up, because `inherit` has restored their addresses.
        """
        if self._resolves_names:
            pools = self._pools()
            await self._resolve([pool for name, pool in pools.items() if name not in resolved])
            self.follow_pools()
        with trio.move_on_after(self._first_probes_timeout_s):
            await self.health.wait_first_round()

    async def prepare_new_backends(
        self, pools: Collection[Pool], changed_pools: ChangedPools = None
    ) -> None:
        """Find and probe the new backends of `pools`, which are not in use yet."""
        if self._resolves_names:
            await self._resolve(pools, changed_pools)
        with trio.move_on_after(self._first_probes_timeout_s):
            await self.health.probe_new(pools)

    async def _resolve(self, pools: Collection[Pool], changed_pools: ChangedPools = None) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.resolver.look_up_new, pools)
            nursery.start_soon(self.discoverer.look_up_new, pools, changed_pools)

    @property
    def _first_probes_timeout_s(self) -> float:
        """How long to wait for the first probes of backends.

        The time is limited during an upgrade, because clients are waiting too.
        """
        return math.inf if self._inherited is None else NEW_PROBES_S_MAX

    # Changes of pools and backends

    def follow_pools(self, changed_pools: ChangedPools = None) -> None:
        """Resolve the names of the current pools from now on, and probe their backends."""
        if self._resolves_names:
            pools = select_changed_pools(self._pools(), changed_pools)
            self.resolver.follow(pools, changed_pools)
            self.discoverer.follow(pools, changed_pools)
        self.follow_backends(changed_pools)

    def _on_backends_discovered(self, changed_pools: ChangedPools) -> None:
        """Handle a change of the discovered backends, which may have host names to resolve."""
        self.resolver.follow(select_changed_pools(self._pools(), changed_pools), changed_pools)
        self.follow_backends(changed_pools)

    def follow_backends(self, changed_pools: ChangedPools = None) -> None:
        """Probe the current backends and addresses of the pools from now on."""
        self.health.follow(select_changed_pools(self._pools(), changed_pools), changed_pools)
        self.slow_start.follow(changed_pools)
        self.on_backends_changed.notify()

    # Hot upgrades

    def pack(self) -> dict[str, Any]:
        """Return the addresses and the health of the backends, for the node's next process."""
        packed = pack_backends(self._pools().values(), self.prober)
        return {**packed, "serving": self.slow_start.pack()}

    def inherit(self) -> Collection[PoolName]:
        """Restore the previous process's state; return the pools that need no first look-up."""
        if self._inherited is None:
            return ()
        return restore_backends(self._pools().values(), self.prober, self._inherited)

    def end_upgrade(self) -> None:
        """Stop waiting for first probes, and begin slow start, as clients are accepted now.

        This also ends an ordinary start, in which nothing was inherited.
        """
        inherited = self._inherited
        self._inherited = None
        if inherited is not None:
            self.prober.stop_waiting()
        if self._resolves_names:
            # Only the process that resolves names and probes also runs the slow start.
            self.slow_start.begin(None if inherited is None else inherited.get("serving"))

    @property
    def prober(self) -> Prober:
        """The prober, which only the node's main process has."""
        assert isinstance(self.health, Prober), "workers do not probe"
        return self.health
