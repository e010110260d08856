"""Limits the unauthenticated connections at the admin, mesh, Redis and DNS ports.

A flood of them must neither use up descriptors nor lock out legitimate peers. So at the limit, a
new connection evicts the oldest: a legitimate peer authenticates within milliseconds.
"""

from collections.abc import Callable

from meshlb.net.descriptors import fd_limit_for_unauthenticated

Disconnect = Callable[[], None]
"""Closes one connection, and also serves as its key."""


class Strangers:
    """The unauthenticated connections at one port."""

    def __init__(self, connections_max: int) -> None:
        """Allow `connections_max` connections, or fewer if the process has few descriptors."""
        self._connections_max = connections_max
        self._oldest_first: dict[Disconnect, None] = {}

    def __len__(self) -> int:
        """Return how many there are."""
        return len(self._oldest_first)

    def add(self, disconnect: Disconnect) -> bool:
        """Add or refresh a connection; return whether that has evicted the oldest one."""
        self.discard(disconnect)
        is_full = len(self) >= min(self._connections_max, fd_limit_for_unauthenticated())
        if is_full:
            disconnect_oldest = next(iter(self._oldest_first))
            self.discard(disconnect_oldest)
            disconnect_oldest()
        self._oldest_first[disconnect] = None
        return is_full

    def discard(self, disconnect: Disconnect) -> None:
        """Forget a connection that has ended, or whose peer has authenticated."""
        self._oldest_first.pop(disconnect, None)
