"""Decides whether the sessions of a room have ended up at one backend.

A room is a group of clients that share a session key, such as the editors of one document. It may
move to another backend, and its clients then follow one after the other. So a room counts as split
only if the latest backends of two clients differ, and both were there at the same time.
"""

from collections.abc import Hashable
from itertools import combinations
from typing import NamedTuple


class _BackendPeriod(NamedTuple):
    """The period for which a client is known to have been at its latest backend."""

    backend: str
    since: float
    """When the first response from that backend arrived."""
    until: float
    """When the client sent the latest request that this backend has answered."""


class DrilledRoom:
    """The latest backend of each client of one room."""

    def __init__(self, first: Hashable) -> None:
        self.first_client = first
        """The client that has opened the room."""
        self._periods: dict[Hashable, _BackendPeriod] = {}

    def record_backend(self, client: Hashable, backend: str, sent_at: float, now: float) -> bool:
        """Record that `backend` has answered a request that the client sent at `sent_at`.

        Return whether the client's previous response came from the same backend. An empty `backend`
        means that it is unknown; the client's earlier backend is then forgotten.
        """
        previous = self._periods.pop(client, None)
        if previous is not None and previous.backend == backend:
            self._periods[client] = previous._replace(until=sent_at)
            return True
        if backend:
            self._periods[client] = _BackendPeriod(backend, now, sent_at)
        return False

    def forget(self, client: Hashable) -> None:
        """Record that a client has lost its connection."""
        self._periods.pop(client, None)

    @property
    def split_between(self) -> str:
        """The names of two backends that the room is split between; empty if it is not split."""
        for first, second in combinations(sorted(self._periods.values()), 2):
            # Different backends, in periods that overlap.
            if (
                first.backend != second.backend
                and first.since < second.until
                and second.since < first.until
            ):
                return f"{first.backend} and {second.backend}"
        return ""
