"""The promise as a model: a key that is used within its ttl keeps its backend.

The model knows nothing of pins, grace periods or messages. Each disk remembers the backend and the
last use of each session, and members that reach each other know all that any of them does. Backends
never fail. So a session may get a second backend only on a side of a partition that has never heard
of it. Afterwards the majority's backend wins, or else the earlier one.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

from meshlb.model import NodeName


@dataclass(frozen=True)
class Binding:
    """What a member knows of a session."""

    backend: str
    used_at: float
    ttl_s: float
    precedence: tuple[bool, float]
    """Whether a majority has chosen the backend, and minus the time of that; the greater wins."""


UNKNOWN = Binding("", -math.inf, 0.0, (False, -math.inf))
UNPINNED = Binding("", math.inf, 0.0, (True, math.inf))
"""The binding of a session that an operator has ended; it wins against all others."""

Bindings = dict[int, Binding]


class Model:
    """What each member can know.

    Attributes:
        disks: the bindings that each member has been told.
        undecided: the sessions whose winning backend may have expired before it met its rival.
    """

    def __init__(self, hosts: Collection[NodeName]) -> None:
        self.disks: dict[NodeName, Bindings] = {host: {} for host in hosts}
        self.undecided: set[int] = set()

    def tell(self, session: int, binding: Binding, side: Collection[NodeName]) -> None:
        """Note that the members of `side` have seen `binding`."""
        for host in side:
            self.disks[host][session] = binding

    def meet(self, side: Collection[NodeName], now: float) -> None:
        """Let the members of `side` tell each other all that they know."""
        known: Bindings = {}
        for host in side:
            for session, binding in self.disks[host].items():
                known[session] = self._merge(session, known.get(session, binding), binding, now)
        for host in side:
            self.disks[host] = dict(known)

    def _merge(self, session: int, one: Binding, other: Binding, now: float) -> Binding:
        winner = max(one, other, key=lambda binding: binding.precedence)
        if one.precedence == other.precedence:
            return replace(winner, used_at=max(one.used_at, other.used_at))
        if now > winner.used_at + winner.ttl_s:
            self.undecided.add(session)
        return winner

    def binding(self, session: int, host: NodeName) -> Binding:
        """Return what `host` knows of `session`."""
        return self.disks[host].get(session, UNKNOWN)
