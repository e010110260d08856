"""Counts what a backend does for this node, which tells a busy backend from a silent one.

To a single connect, a full accept queue, a paused machine and a machine without power all look the
same. But a busy backend goes on accepting other connections, and answering on those that are open.

The counts belong to an address and port, so all pools and all processes of a node share them. They
are written without a lock: readers only ask whether a count has changed, which a lost increment
does not hide.
"""

from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

import trio

from meshlb.native import c_struct

# The indices of the cells of an `Activity`, which are doubles. The first two are chosen so that a
# response can be counted at the index `Upstream.reused`.
ACCEPTED: Final = 0
"""The count of new connections that the backend has accepted."""
_ANSWERED_AGAIN: Final = 1
"""The count of responses on connections that were kept alive."""
_REPORTED: Final = 2
"""The count of other nodes' reports that the backend is busy, and accepts their connections."""
_SILENT_UNTIL_COUNT: Final = 3
"""The backend is silent as long as its `accepted_count` is one below this."""
_SILENT_SINCE: Final = 4

ACTIVITY_BYTES: Final = 5 * 8

SILENCE_S_MAX: Final = 600.0
"""How long a silence is remembered, if no connection ends it.

The fault may have been repaired while no client came, and a later pause must then move no
session. This is far longer than a session waits for a silent backend with any `connect_timeout`.
"""


class Activity:
    """What the backend at one address has done lately.

    Attributes:
        cells: the numbers, at the indices above. The hot paths increment the counts directly.
    """

    __slots__ = ("__weakref__", "_clock", "cells")

    def __init__(
        self, memory: memoryview | None = None, clock: Callable[[], float] = trio.current_time
    ) -> None:
        """Use `ACTIVITY_BYTES` of `memory`; all processes that share it need the same `clock`."""
        self.cells = (memory or memoryview(bytearray(ACTIVITY_BYTES))).cast("d")
        self._clock = clock

    @property
    def own_accepted_count(self) -> float:
        """A number that changes whenever the backend accepts a connection of this node."""
        return self.cells[ACCEPTED]

    @property
    def accepted_count(self) -> float:
        """A number that changes whenever the backend is known to have accepted a connection."""
        return self.cells[ACCEPTED] + self.cells[_REPORTED]

    @property
    def served_count(self) -> float:
        """A number that changes with `accepted_count`, and whenever a response begins."""
        return self.accepted_count + self.cells[_ANSWERED_AGAIN]

    @property
    def silent_s(self) -> float:
        """For how long the backend has left connects unanswered, and accepted none; else 0."""
        if self.cells[_SILENT_UNTIL_COUNT] != self.accepted_count + 1:
            return 0.0
        silent_s = self._clock() - self.cells[_SILENT_SINCE]
        return silent_s if silent_s < SILENCE_S_MAX else 0.0

    def note_accepted(self) -> None:
        """Count a new connection, whose handshakes are complete."""
        self.cells[ACCEPTED] += 1

    def note_reported(self) -> None:
        """Count another node's report; see `meshlb.node.backends.busy_backends`."""
        self.cells[_REPORTED] += 1

    def note_timeout(self, waited_s: float, accepted_count: float) -> None:
        """Record a connect that has timed out; `accepted_count` was read when it began."""
        if accepted_count == self.accepted_count and not self.silent_s:
            self.cells[_SILENT_SINCE] = self._clock() - waited_s
            self.cells[_SILENT_UNTIL_COUNT] = accepted_count + 1


ActivityFinder = Callable[[str], Activity]
"""Returns the activity at a socket address, which is given as text."""


class LocalActivities:
    """The activities of a node without workers; each is kept while a backend has its address."""

    def __init__(self) -> None:
        self._by_address = WeakValueDictionary[str, Activity]()

    def activity_at(self, address: str) -> Activity:
        """Return the activity at `address`; see `ActivityFinder`."""
        return self._by_address.setdefault(address, Activity())


@c_struct
class SharedCounts:
    """The counts of a backend that the C code changes, and that other processes may see.

    Attributes:
        connections: this process's cell of `Backend.occupancy`; None if there is one process.
        activity: the `cells` of `Backend.activity`.
    """

    connections: memoryview | None
    activity: memoryview[float]

    __slots__ = ("activity", "connections")

    def __init__(self, connections: memoryview | None, activity: Activity) -> None:
        self.connections = connections
        self.activity = activity.cells
