"""Remembers the peers that this node has refused because their release is too old.

Such a peer has proven that it holds the cluster's secret, so the cluster exists already. A node
that knows no voters tells its peers, because their seeds may not lead to the old peer.

Spec: protocol/spec/handshake.md, H15.
"""

from typing import Final

from meshlb.bounded import keep_newest
from meshlb.model import NodeName
from meshlb.wire.topics import Topic

OLD_PEER: Final = Topic("old-peer", NodeName, in_lockdown=True)
"""The name of a refused peer."""

RECENT_S: Final = 30.0
"""How long a refusal is recent: longer than the wait between two dials and their timeouts."""

OLD_PEERS_MAX: Final = 128
"""The most peers that are remembered; beyond it the oldest is forgotten."""


class OldPeers:
    """The refused peers. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._refused_at: dict[NodeName, float] = {}

    def add(self, name: NodeName, now: float) -> None:
        """Note that the peer `name` was refused just now."""
        keep_newest(self._refused_at, name, now, OLD_PEERS_MAX)

    def discard(self, name: NodeName) -> None:
        """Forget a peer that has been upgraded."""
        self._refused_at.pop(name, None)

    def all(self) -> list[NodeName]:
        """Return all refused peers; one that is silent may just be stopped for its upgrade."""
        return sorted(self._refused_at)

    def recent(self, now: float) -> list[NodeName]:
        """Return the peers that were refused within `RECENT_S`."""
        return sorted(name for name, at in self._refused_at.items() if now < at + RECENT_S)
