"""Slow start: the share of a backend grows for a while after it has begun to take new sessions.

A backend's *warmth* is the fraction of its full share that it gets, rising to 1. Each node records
since when the backend has served, and `core.upstream.slow_start` combines these *observations*.

A node that starts adopts the slow starts in progress at other nodes, and treats all other backends
as warm. A backend also stays warm if only one node had lost contact with it.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import trio

from meshlb.core.upstream.slow_start import Observation, warmth_at
from meshlb.model import Address, BackendId, PoolName
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Among, Pool, pools_among

STEP_S: Final = 0.1
"""How often the warmth of cold backends is brought up to date."""


class SlowStart:
    """Sets the warmth of the backends, in the process that probes them.

    Attributes:
        elsewhere: returns the other nodes' observations of a backend.
        on_change: called soon after `observations` has changed.
    """

    def __init__(self, pools: Callable[[], Mapping[PoolName, Pool]]) -> None:
        """Observe nothing before `begin`; `pools` returns the pools in use."""
        self._pools = pools
        self._serving: dict[BackendId, tuple[Address, Observation]] = {}
        self._cold: set[BackendId] = set()
        self._has_begun = False
        self._changed = trio.Event()
        self.stand_alone()

    def stand_alone(self) -> None:
        """Stop using other nodes' observations, and drop the references to the cluster."""
        self.elsewhere: Callable[[BackendId], Iterable[Observation]] = lambda backend: ()
        self.on_change: Callable[[], None] = lambda: None

    def begin(self, packed: Iterable[Any] | None = None) -> None:
        """Observe from now on; `packed` is the result of `pack` in the previous process."""
        now = trio.current_time()
        if packed is None:
            for id_, backend in self._backends():
                self._serving[id_] = backend.address, Observation(None, now)
        else:
            known = {(pool, name): rest for pool, name, *rest in packed}
            for id_, backend in self._backends():
                if id_ in known and known[id_][0] == str(backend.address):
                    self._serving[id_] = (
                        backend.address,
                        Observation.of_ages(*known[id_][1], now=now),
                    )
        self._has_begun = True
        self.follow()

    def pack(self) -> list[Any] | None:
        """Return the observations for the node's next process; None before `begin`."""
        if not self._has_begun:
            return None
        now = trio.current_time()
        return [
            [*id_, str(address), [*seen.ages(now)]]
            for id_, (address, seen) in self._serving.items()
        ]

    def follow(self, among: Among = None) -> None:
        """Observe the current backends of the pools; those that are new start now."""
        if not self._has_begun:
            return
        ids = [id_ for id_ in self._serving if among is None or id_[0] in among]
        before = {id_: self._serving.pop(id_) for id_ in ids}
        for id_, backend in self._backends(among):
            if id_ in before and before[id_][0] == backend.address:
                self._serving[id_] = before[id_]
            backend.on_update = partial(self._observe, id_)
            self._observe(id_, backend)
            self._set_warmth(id_)
        if among is None or before or any(map(self._duration_s, dict(self._backends(among)))):
            self._changed.set()

    def observations(self) -> dict[BackendId, Observation]:
        """Return this node's observations of the serving backends of pools with a slow start."""
        return {id_: seen for id_, (_, seen) in self._serving.items() if self._duration_s(id_)}

    def review(self, backends: Collection[BackendId]) -> None:
        """Set the warmth of these backends again, as `elsewhere` has changed."""
        for id_ in backends:
            self._set_warmth(id_)
        if self._cold:
            self._changed.set()

    async def run(self) -> None:
        """Warm the cold backends up, until cancelled."""
        while True:
            with trio.move_on_after(STEP_S if self._cold else math.inf):
                await self._changed.wait()
                self._changed = trio.Event()
                self.on_change()
            for id_ in list(self._cold):
                self._set_warmth(id_)

    def _backends(self, among: Among = None) -> Iterator[tuple[BackendId, Backend]]:
        for pool in pools_among(self._pools(), among):
            for backend in pool.backends.values():
                yield (pool.name, backend.name), backend

    def _duration_s(self, id_: BackendId) -> float | None:
        pool = self._pools().get(id_[0])
        return None if pool is None else pool.settings.slow_start_s

    def _observe(self, id_: BackendId, backend: Backend) -> None:
        """Record a start, an end or a failed probe, before the next session is balanced."""
        if backend.is_retired:
            return  # Its successor may be the same server, with other settings.
        known = self._serving.get(id_)
        if not backend.accepts_new:
            if known is None:
                return
            del self._serving[id_]
        elif known is None:
            now = trio.current_time()
            self._serving[id_] = backend.address, Observation(now, now)
        elif backend.reason:
            self._serving[id_] = known[0], known[1]._replace(steady_since=trio.current_time())
        else:
            return
        if self._duration_s(id_):
            self._set_warmth(id_)
            self._changed.set()

    def _set_warmth(self, id_: BackendId) -> None:
        self._cold.discard(id_)
        pool = self._pools().get(id_[0])
        if pool is None or (backend := pool.backends.get(id_[1])) is None:
            return
        warmth = 1.0
        if (duration_s := pool.settings.slow_start_s) and id_ in self._serving:
            seen = [self._serving[id_][1], *self.elsewhere(id_)]
            warmth = warmth_at(trio.current_time(), seen, duration_s=duration_s)
        backend.set_warmth(warmth)
        if warmth < 1:
            self._cold.add(id_)
