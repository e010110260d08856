"""Shares each node's load on each backend, so that every node knows the cluster-wide totals.

There are three kinds of load: the number of connections, on which balancing is based, and the
numbers of tunnels and of queued requests, which are shown to operators. Changes are broadcast once
a second, and sooner for backends with a connection limit.

A lost or late message makes one balancing choice slightly worse, and the next message corrects
that. So nothing waits for an acknowledgement. A member's numbers are dropped when it leaves, and
when its next process first reports.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.clock.ticks import next_tick
from meshlb.model import BackendId, BackendName, BootId, NodeName, PoolName
from meshlb.net import alarms
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class BackendLoad(NamedTuple):
    """The load on one backend."""

    pool: PoolName
    backend: BackendName
    number: int
    """The count of connections, tunnels or queued requests, depending on the topic."""


Loads = tuple[BackendLoad, ...]

# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
CONNECTIONS: Final = Topic("connections", Loads, in_lockdown=True)
WAITING: Final = Topic("waiting", Loads, in_lockdown=True)
TUNNELS: Final = Topic("tunnels", Loads, in_lockdown=True)

BROADCAST_EVERY_S: Final = 1.0
"""How often changed numbers are sent, and thus how old those of another node may be."""

URGENT_EVERY_S: Final = 0.1
"""How often changes are sent for urgent backends, which are those with a connection limit."""

REPEAT_EVERY_S: Final = 10.0
"""How often all numbers are sent again, for members that have missed some."""

CONNECTIONS_MAX: Final = 2**31 - 1 >> 8
"""The largest count that a node reports. It is high enough in practice, and low enough for the sum
over all members to fit into 32 bits.
"""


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
            urgent: returns the part of `here` whose changes are sent without the usual delay.
            reports_none: whether to repeat an empty report while there is no load, so that others
                can tell an idle node from a silent one.
        """
        self._mesh = mesh
        self._topic = topic
        self._own_loads = here
        self._on_change = on_change
        self._urgent_loads = urgent
        self._sent_counts: dict[BackendId, int] = {}
        """The count that was last sent for each backend."""
        self._reports_idle = reports_none
        self._repeat_at = -math.inf
        """When all numbers are next sent, changed or not."""
        self._broadcast_at = -math.inf
        self._known_peers = frozenset[NodeName]()
        """The other members at the last regular broadcast."""
        self._reporting_boot_ids: dict[NodeName, BootId | None] = {}
        """The process of each member from which its stored numbers have come."""
        self._reports = BackendReports[int](
            mesh,
            topic,
            self._receive,
            Until.GONE,
            on_reconnected=self._repeat_soon,
            on_expired=self._on_member_gone,
        )

    def _repeat_soon(self, peer: NodeName) -> None:
        """Send all numbers next time, as `peer` may have restarted, and then knows none of them."""
        self._repeat_at = -math.inf

    async def run(self) -> None:
        """Broadcast this node's numbers until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        """Broadcast what is due, and return the seconds until the next call."""
        now = trio.current_time()
        urgent = self._urgent_loads()
        if now < self._broadcast_at:
            # Between two regular broadcasts, send only the urgent changes.
            changed = self._changed_counts(urgent)
            pages = self._pages(changed) if changed else []
        else:
            self._broadcast_at = next_tick(now, BROADCAST_EVERY_S)
            previous_peers = self._known_peers
            self._known_peers = frozenset(self._mesh.live_peers())
            # Send all numbers periodically, and when there is a new member.
            sends_all = now >= self._repeat_at or not self._known_peers <= previous_peers
            pages = self.pages_to_send(everything=sends_all)
            if sends_all:
                # The peer on a new stream may still have the numbers of this node's last process.
                has_new_stream = self._repeat_at == -math.inf
                self._repeat_at = next_tick(now, REPEAT_EVERY_S)
                if not pages and (self._reports_idle or has_new_stream):
                    pages = [()]  # One empty report says that there is no load.
        if pages:
            self._mesh.best_effort.post(self._topic, *pages)
        return URGENT_EVERY_S if urgent else BROADCAST_EVERY_S

    def pages_to_send(self, *, everything: bool = False) -> list[Loads]:
        """Return the payloads with the numbers that have changed, and record them as sent.

        With `everything`, the unchanged numbers that were sent before are included too.
        """
        own_loads = self._own_loads()
        if not (everything or any(own_loads.values()) or any(self._sent_counts.values())):
            return []  # There is no load, and the other members know that already.

        # A backend that is gone counts as 0.
        counts = {**dict.fromkeys(self._sent_counts, 0), **own_loads}
        repeated = {
            name: counts[name] for name in counts if everything and name in self._sent_counts
        }
        to_send = repeated | self._changed_counts(counts)

        # That 0 is sent, repeated once, and then forgotten.
        gone_backends = [
            name
            for name, sent_count in self._sent_counts.items()
            if everything and not sent_count and name not in own_loads
        ]
        pages = self._pages(to_send)
        for backend in gone_backends:
            del self._sent_counts[backend]
        return pages

    def _changed_counts(self, counts: Mapping[BackendId, int]) -> dict[BackendId, int]:
        return {
            backend: count
            for backend, count in counts.items()
            if count != self._sent_counts.get(backend, 0)
        }

    def _pages(self, counts: Mapping[BackendId, int]) -> list[Loads]:
        """Return the payloads for `counts`, and record these numbers as sent."""
        self._sent_counts.update(counts)
        loads = (
            BackendLoad(*backend, min(count, CONNECTIONS_MAX)) for backend, count in counts.items()
        )
        return list(paginate(loads)) if counts else []

    def _receive(self, sender: NodeName, loads: Loads) -> None:
        """Update the numbers of a member; those of backends that it does not name stay."""
        if not all(0 <= load.number <= CONNECTIONS_MAX for load in loads):
            raise ValueError("a connection count is out of range")
        # None deletes the row of a backend without load.
        rows = {(load.pool, load.backend): load.number or None for load in loads}
        # A member that restarts quickly is never considered dead, and its new process does not name
        # the backends on which only the old one had load.
        boot_id = self._mesh.live_peers().get(sender)
        is_new_process = boot_id != self._reporting_boot_ids.get(sender)
        self._reporting_boot_ids[sender] = boot_id
        self._notify_totals(self._reports.patch(sender, rows, is_first=is_new_process))

    def _on_member_gone(self, member: NodeName, loads: Collection[BackendId] | None) -> None:
        """Update the totals of the backends on which a departed member had load."""
        self._reporting_boot_ids.pop(member, None)
        self._notify_totals(loads or ())

    def knows(self, member: NodeName) -> bool:
        """Return whether `member` has reported its numbers."""
        return member in self._reports.latest()

    def elsewhere(self, backend: BackendId) -> int:
        """Return the total load of all other nodes on a backend."""
        return sum(self._reports.rows_for(backend))

    def _notify_totals(self, backends: Collection[BackendId]) -> None:
        for backend in backends:
            self._on_change(backend, self.elsewhere(backend))
