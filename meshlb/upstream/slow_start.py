"""Slow start: the share of a backend grows for a while after it has begun to take new sessions.

A backend's warmth is the fraction of its full share that it gets, rising to 1; below that, the
backend is cold. Each node records in an `Observation` since when it has seen the backend serve, and
`core.upstream.slow_start` combines the observations of all nodes into the warmth.

A node that starts adopts the slow starts in progress at other nodes, and treats all other backends
as warm. A backend also stays warm if only one node had lost contact with it.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, Protocol

import trio

from meshlb.core.upstream.slow_start import Observation, warmth_at
from meshlb.hooks import LateBound, Notification
from meshlb.model import Address, BackendId, PoolName
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools

STEP_S: Final = 0.1
"""How often the warmth of cold backends is brought up to date."""


class PeerObservations(Protocol):
    """Since when the other nodes have seen backends up."""

    def elsewhere(self, backend: BackendId) -> Iterable[Observation]:
        """Return the observations of the other nodes that send new sessions to `backend`."""


class NoObservations(PeerObservations):
    """Stands in for them in a process that is not, or no longer, a member of the cluster."""

    def elsewhere(self, backend: BackendId) -> Iterable[Observation]:
        return ()


class SlowStart:
    """Sets the warmth of the backends, in the process that probes them.

    Attributes:
        peers: the other nodes' observations.
        on_change: called soon after `observations` has changed.
    """

    def __init__(self, pools: Callable[[], Mapping[PoolName, Pool]]) -> None:
        """Observe nothing before `begin`; `pools` returns the pools in use."""
        self._pools = pools
        self._serving: dict[BackendId, tuple[Address, Observation]] = {}
        """The address and this node's observation of each backend that accepts new sessions."""
        self._cold: set[BackendId] = set()
        self._has_begun = False
        self._changed = trio.Event()
        self.on_change: Notification[()] = Notification()
        self.peers: LateBound[PeerObservations] = LateBound(stand_in=NoObservations())

    def detach_from_cluster(self) -> None:
        """Stop using other nodes' observations, and drop the references to the cluster."""
        self.peers.bind(NoObservations())
        self.on_change.unsubscribe()

    def begin(self, packed: Iterable[Any] | None = None) -> None:
        """Observe from now on; in an upgrade, `packed` is the previous process's `pack` result."""
        now = trio.current_time()
        if packed is None:
            # The node is starting, so it has not seen these backends start.
            for backend_id, backend in self._backends():
                # `Observation` takes when the backend began to serve, and since when no probe has
                # failed.
                self._serving[backend_id] = backend.address, Observation(None, now)
        else:
            inherited = {(pool, name): entry for pool, name, *entry in packed}
            for backend_id, backend in self._backends():
                # An entry has the address, and the ages. At another address, it is a new server.
                if backend_id in inherited and inherited[backend_id][0] == str(backend.address):
                    self._serving[backend_id] = (
                        backend.address,
                        Observation.from_ages(*inherited[backend_id][1], now=now),
                    )
        self._has_begun = True
        self.follow()

    def pack(self) -> list[Any] | None:
        """Return the observations for the node's next process; None before `begin`."""
        if not self._has_begun:
            return None
        now = trio.current_time()
        return [
            [*backend_id, str(address), [*observation.ages(now)]]
            for backend_id, (address, observation) in self._serving.items()
        ]

    def follow(self, changed_pools: ChangedPools = None) -> None:
        """Observe the current backends of the changed pools; new ones begin their slow start.

        If `changed_pools` is None, any pool may have changed.
        """
        if not self._has_begun:
            return
        # A backend's id is the pair of its pool's name and its own name.
        affected_ids = [
            backend_id
            for backend_id in self._serving
            if changed_pools is None or backend_id[0] in changed_pools
        ]
        previous = {backend_id: self._serving.pop(backend_id) for backend_id in affected_ids}
        for backend_id, backend in self._backends(changed_pools):
            # A backend keeps its observation only if its address is unchanged.
            if backend_id in previous and previous[backend_id][0] == backend.address:
                self._serving[backend_id] = previous[backend_id]
            backend.on_update.subscribe(partial(self._observe, backend_id))
            self._observe(backend_id, backend)
            self._update_warmth(backend_id)
        # `observations` may have changed, unless the changed pools had no serving backend before,
        # and have no backend with a slow start now.
        if (
            changed_pools is None
            or previous
            or any(map(self._duration_s, dict(self._backends(changed_pools))))
        ):
            self._changed.set()

    def observations(self) -> dict[BackendId, Observation]:
        """Return this node's observations of the serving backends of pools with a slow start."""
        return {
            backend_id: observation
            for backend_id, (_, observation) in self._serving.items()
            if self._duration_s(backend_id)
        }

    def on_peer_observations(self, backends: Collection[BackendId]) -> None:
        """Recompute the warmth of these backends, as other nodes' observations have changed."""
        for backend_id in backends:
            self._update_warmth(backend_id)
        if self._cold:
            self._changed.set()

    async def run(self) -> None:
        """Warm the cold backends up, until cancelled."""
        while True:
            with trio.move_on_after(STEP_S if self._cold else math.inf):
                await self._changed.wait()
                self._changed = trio.Event()
                self.on_change.notify()
            for backend_id in list(self._cold):
                self._update_warmth(backend_id)

    def _backends(self, changed_pools: ChangedPools = None) -> Iterator[tuple[BackendId, Backend]]:
        for pool in select_changed_pools(self._pools(), changed_pools):
            for backend in pool.backends.values():
                yield (pool.name, backend.name), backend

    def _duration_s(self, backend_id: BackendId) -> float | None:
        """Return the length of the slow start in the backend's pool; None if there is none."""
        pool = self._pools().get(backend_id[0])
        return None if pool is None else pool.settings.slow_start_s

    def _observe(self, backend_id: BackendId, backend: Backend) -> None:
        """Record that `backend` has begun or ceased to serve, or has failed a probe.

        This runs on each change of the backend, so it takes effect before the next session is
        balanced.
        """
        if backend.is_retired:
            return  # Its successor has the same id, and may be the same server with other settings.
        entry = self._serving.get(backend_id)
        if not backend.accepts_new:
            if entry is None:
                return
            del self._serving[backend_id]
        elif entry is None:
            now = trio.current_time()
            self._serving[backend_id] = backend.address, Observation(now, now)
        elif backend.reason:  # It still serves, but its latest probe has failed.
            self._serving[backend_id] = (
                entry[0],
                entry[1]._replace(steady_since=trio.current_time()),
            )
        else:
            return
        if self._duration_s(backend_id):
            self._update_warmth(backend_id)
            self._changed.set()

    def _update_warmth(self, backend_id: BackendId) -> None:
        """Recompute the warmth of a backend, and note whether it is still cold."""
        self._cold.discard(backend_id)
        pool = self._pools().get(backend_id[0])
        if pool is None or (backend := pool.backends.get(backend_id[1])) is None:
            return
        warmth = 1.0
        if (duration_s := pool.settings.slow_start_s) and backend_id in self._serving:
            observations = [self._serving[backend_id][1], *self.peers.get().elsewhere(backend_id)]
            warmth = warmth_at(trio.current_time(), observations, duration_s=duration_s)
        backend.set_warmth(warmth)
        if warmth < 1:
            self._cold.add(backend_id)
