"""Keeps the backends of one process up to date: which exist, their addresses, and their health.

At the start and in a reload, new backends are first discovered and resolved, and then probed. In an
upgrade, the new process inherits these results, so that clients need not wait for them again.
The argument `among` names the pools that may have changed; None means all.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final

import trio

from meshlb.model import PoolName
from meshlb.net.containment import keep_running
from meshlb.upstream.backend import Backend
from meshlb.upstream.discovery.host_names import BackendResolver
from meshlb.upstream.discovery.service_discovery import Discoverer
from meshlb.upstream.health.prober import HealthSource, Prober
from meshlb.upstream.pool import Among, Pool, pools_among
from meshlb.upstream.slow_start import SlowStart
from meshlb.upstream.upgrade import pack_backends, restore_backends

NEW_PROBES_S_MAX: Final = 0.1
"""How long clients wait in an upgrade for the first probes of backends that are new."""


class BackendWatch:
    """Watches the backends of the pools in use.

    Attributes:
        health: probes the backends, or gets the results from the process that does.
        resolver: resolves the host names of backends.
        discoverer: resolves the service names of pools.
        slow_start: warms up backends that are new or have returned.
    """

    def __init__(
        self,
        pools: Callable[[], Mapping[PoolName, Pool]],
        health: HealthSource,
        table_now: Callable[[], float],
        *,
        resolves: bool,
        inherited: Mapping[str, Any] | None,
    ) -> None:
        """Watch nothing before `run`.

        Args:
            pools: returns the pools in use.
            resolves: False: another process resolves names, and sends the addresses.
            inherited: what `pack` has returned in the node's previous process.
        """
        self._pools = pools
        self._resolves = resolves
        self._inherited = inherited
        self._running = trio.CancelScope()
        self.health = health
        self.resolver = BackendResolver(self.follow_backends)
        self.discoverer = Discoverer(pools, self._follow_found, table_now)
        self.slow_start = SlowStart(pools)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Probe the backends and resolve their names, until `stop`."""
        with self._running:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "health checks", self.health.run)
                nursery.start_soon(keep_running, "slow start", self.slow_start.run)
                await nursery.start(keep_running, "discovery", self.resolver.run)
                await nursery.start(keep_running, "discovery", self.discoverer.run)
                task_status.started()

    def stop(self) -> None:
        """End `run`; the backends keep their last state."""
        self._running.cancel()
        self.slow_start.stand_alone()

    async def probe_now(self, backend: Backend, pool: Pool) -> str:
        """Return the result of an extra probe; see `Prober.probe_now`."""
        return await self.prober.probe_now(backend, pool)

    def await_processes_by(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Tell the prober how to wait until the other processes have applied its messages."""
        self.prober.await_processes = wait

    # Backends that are new

    async def wait_first_round(self, *, resolved: Collection[PoolName]) -> None:
        """Return once all backends are found and probed. `resolved`: the result of `inherit`."""
        if self._resolves:
            pools = self._pools()
            await self._resolve([pool for name, pool in pools.items() if name not in resolved])
            self.follow_pools()
        with trio.move_on_after(self._first_probes_s):
            await self.health.wait_first_round()

    async def look_at_new(self, pools: Collection[Pool], among: Among = None) -> None:
        """Find and probe the new backends of `pools`, which are not in use yet."""
        if self._resolves:
            await self._resolve(pools, among)
        with trio.move_on_after(self._first_probes_s):
            await self.health.probe_new(pools)

    async def _resolve(self, pools: Collection[Pool], among: Among = None) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.resolver.look_up_new, pools)
            nursery.start_soon(self.discoverer.look_up_new, pools, among)

    @property
    def _first_probes_s(self) -> float:
        """How long to wait for the first probes of backends; in an upgrade, clients wait too."""
        return math.inf if self._inherited is None else NEW_PROBES_S_MAX

    # Changes

    def follow_pools(self, among: Among = None) -> None:
        """Resolve the names of the current pools from now on, and probe their backends."""
        if self._resolves:
            pools = pools_among(self._pools(), among)
            self.resolver.follow(pools, among)
            self.discoverer.follow(pools, among)
        self.follow_backends(among)

    def _follow_found(self, among: Among) -> None:
        """Follow pools whose discovered backends have changed; these may be host names."""
        self.resolver.follow(pools_among(self._pools(), among), among)
        self.follow_backends(among)

    def follow_backends(self, among: Among = None) -> None:
        """Probe the current backends and addresses of the pools from now on."""
        self.health.follow(pools_among(self._pools(), among), among)
        self.slow_start.follow(among)

    # An upgrade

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
        """Stop waiting for the first probes, because clients are accepted from now on."""
        inherited = self._inherited
        self._inherited = None
        if inherited is not None:
            self.prober.stop_waiting()
        if self._resolves:
            self.slow_start.begin(None if inherited is None else inherited.get("serving"))

    @property
    def prober(self) -> Prober:
        """The prober, which only the node's main process has."""
        assert isinstance(self.health, Prober), "workers do not probe"
        return self.health
