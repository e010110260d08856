"""The promise as a model: a key that is used within its ttl keeps its backend.

The model knows nothing of pins, grace periods or messages. Each disk remembers the last use of each
session, and members that run together know all that any of them does. Backends never fail.
"""

import math
from collections.abc import Collection

from meshlb.model import NodeName

UNPINNED = math.inf
"""The last use of a session that an operator has ended; it wins against all others."""

Uses = dict[int, float]
"""The time of the last use of each session."""


class Model:
    """What each member can know.

    Attributes:
        disks: the uses that each member has been told.
    """

    def __init__(self, hosts: Collection[NodeName]) -> None:
        self.disks: dict[NodeName, Uses] = {host: {} for host in hosts}

    def use(self, session: int, now: float, running: Collection[NodeName]) -> None:
        """Note that the `running` members have seen a use of `session`."""
        for host in running:
            self.disks[host][session] = now

    def meet(self, running: Collection[NodeName]) -> None:
        """Let the `running` members tell each other all that they know."""
        known: Uses = {}
        for host in running:
            for session, used_at in self.disks[host].items():
                known[session] = max(used_at, known.get(session, -math.inf))
        for host in running:
            self.disks[host] = dict(known)

    def last_use(self, session: int, host: NodeName) -> float:
        """Return the last use of `session` that `host` knows; minus infinity if it knows none."""
        return self.disks[host].get(session, -math.inf)
