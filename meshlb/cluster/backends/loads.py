"""The load of the other nodes on each backend, broadcast once a second and added up.

There are three loads: the number of connections, on which balancing is based, and those of tunnels
and of queued requests, which are shown to operators. For backends with a connection limit, changes
are sent sooner. A lost or late message makes one choice slightly worse, and the next message
corrects that. So nothing waits for an acknowledgement, and a member's numbers are dropped when it
leaves.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.clock.ticks import next_tick
from meshlb.model import BackendId, BackendName, NodeName, PoolName
from meshlb.net import alarms
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class BackendLoad(NamedTuple):
    """The load on one backend."""

    pool: PoolName
    backend: BackendName
    number: int


Loads = tuple[BackendLoad, ...]

CONNECTIONS: Final = Topic("connections", Loads, in_lockdown=True)
WAITING: Final = Topic("waiting", Loads, in_lockdown=True)
TUNNELS: Final = Topic("tunnels", Loads, in_lockdown=True)

BROADCAST_EVERY_S: Final = 1.0
"""How often changed numbers are sent, and thus how old those of another node may be."""

HURRY_EVERY_S: Final = 0.1
"""How often changes of urgent numbers are sent."""

REPEAT_EVERY_S: Final = 10.0
"""How often all numbers are sent again, for members that have missed some."""

CONNECTIONS_MAX: Final = 2**31 - 1 >> 8
"""The largest count that a node reports: high enough, and the sum over all members fits 32 bits."""


class BackendLoads:
    """Exchanges one kind of load, given by `topic`, between the nodes of a cluster."""

    def __init__(
        self,
        mesh: Mesh,
        topic: Topic[Loads],
        *,
        here: Callable[[], Mapping[BackendId, int]],
        on_change: Callable[[BackendId, int], None] = lambda backend, count: None,
        urgent: Callable[[], Mapping[BackendId, int]] = dict,
        reports_none: bool = False,
    ) -> None:
        """Start without numbers, and receive those of other members.

        Args:
            mesh: the mesh of this node.
            topic: `CONNECTIONS`, `TUNNELS` or `WAITING`.
            here: returns this node's load, by backend.
            on_change: called with a backend and the new sum over all other nodes.
            urgent: returns the part of `here` whose changes are sent at once.
            reports_none: also say that there is no load, so that others can tell it from silence.
        """
        self._mesh = mesh
        self._topic = topic
        self._here = here
        self._on_change = on_change
        self._urgent = urgent
        self._told: dict[BackendId, int] = {}
        self._reports_none = reports_none
        self._repeat_at = -math.inf
        self._began_at = math.inf
        self._due_at = -math.inf
        self._audience = frozenset[NodeName]()
        self._reports = BackendReports[int](
            mesh, topic, self._receive, Until.GONE, greet=self._repeat_soon, on_end=self._subtract
        )

    def _repeat_soon(self, peer: NodeName) -> None:
        """Send all numbers next time: `peer` may be another process, which knows none of them."""
        self._repeat_at = -math.inf

    async def run(self) -> None:
        """Broadcast this node's numbers until cancelled."""
        self._began_at = trio.current_time()
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        """Broadcast what is due, and return the period until the next call."""
        now = trio.current_time()
        urgent = self._urgent()
        if now < self._due_at:
            pages = self._pages(changed) if (changed := self._changed(urgent)) else []
        else:
            self._due_at = next_tick(now, BROADCAST_EVERY_S)
            before = self._audience
            self._audience = frozenset(self._mesh.others())
            is_repeating = now >= self._repeat_at or not self._audience <= before
            pages = self.news(everything=is_repeating)
            if is_repeating:
                self._repeat_at = next_tick(now, REPEAT_EVERY_S)
                pages = pages or ([()] if self._reports_none else [])
        if pages:
            self._mesh.best_effort.post(self._topic, *pages)
        return HURRY_EVERY_S if urgent else BROADCAST_EVERY_S

    def news(self, *, everything: bool = False) -> list[Loads]:
        """Return the numbers that have changed; with `everything`, also all others."""
        here = self._here()
        if not (everything or any(here.values()) or any(self._told.values())):
            return []
        now = {**dict.fromkeys(self._told, 0), **here}
        news = {b: now[b] for b in now if everything and b in self._told} | self._changed(now)
        # A 0 for a backend that is gone is sent, repeated once, and then forgotten.
        over = [b for b, told in self._told.items() if everything and not told and b not in here]
        pages = self._pages(news)
        for backend in over:
            del self._told[backend]
        return pages

    def _changed(self, now: Mapping[BackendId, int]) -> dict[BackendId, int]:
        return {b: count for b, count in now.items() if count != self._told.get(b, 0)}

    def _pages(self, news: Mapping[BackendId, int]) -> list[Loads]:
        """Return the payloads for `news`, and record these numbers as sent."""
        self._told.update(news)
        loads = (BackendLoad(*name, min(count, CONNECTIONS_MAX)) for name, count in news.items())
        return list(paginate(loads)) if news else []

    def _receive(self, sender: NodeName, loads: Loads) -> None:
        """Update the numbers of a member; those of backends that it does not name stay."""
        if not all(0 <= load.number <= CONNECTIONS_MAX for load in loads):
            raise ValueError("a connection count is out of range")
        rows = {(load.pool, load.backend): load.number or None for load in loads}
        self._report_sums(self._reports.patch(sender, rows))

    def _subtract(self, member: NodeName, loads: Collection[BackendId] | None) -> None:
        self._report_sums(loads or ())

    def knows(self, member: NodeName, *, reports_none: bool) -> bool:
        """Return whether the numbers of `member` are known.

        `reports_none` says that the member also reports a load of zero. If it does not, its silence
        is taken as zero once `REPEAT_EVERY_S` has passed.
        """
        has_waited = trio.current_time() > self._began_at + REPEAT_EVERY_S + 2 * BROADCAST_EVERY_S
        return member in self._reports.latest() or (has_waited and not reports_none)

    def elsewhere(self, backend: BackendId) -> int:
        """Return the load of all other nodes on a backend."""
        return sum(self._reports.of(backend))

    def _report_sums(self, backends: Collection[BackendId]) -> None:
        for backend in backends:
            self._on_change(backend, self.elsewhere(backend))
