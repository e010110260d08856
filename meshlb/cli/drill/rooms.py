"""Decides whether the sessions that share a key have ended up at one backend. Pure.

A room may move, and its clients learn that one after the other. So it is *split* only if two of
them were at their latest, different backends at the same time.
"""

from collections.abc import Hashable
from itertools import combinations
from typing import NamedTuple


class _Stay(NamedTuple):
    backend: str
    since: float
    until: float


class DrilledRoom:
    """The latest backend of each client of one room."""

    def __init__(self, first: Hashable) -> None:
        self.first = first
        """The client that has opened the room."""
        self._stays: dict[Hashable, _Stay] = {}

    def seen(self, client: Hashable, backend: str, sent_at: float, now: float) -> bool:
        """Record a client's backend, or "" if unknown; return whether it had that one before."""
        former = self._stays.pop(client, None)
        if former is not None and former.backend == backend:
            self._stays[client] = former._replace(until=sent_at)
            return True
        if backend:
            self._stays[client] = _Stay(backend, now, sent_at)
        return False

    def forget(self, client: Hashable) -> None:
        """Record that a client has lost its connection."""
        self._stays.pop(client, None)

    @property
    def split(self) -> str:
        """Two backends that the room is at, in words; empty if its clients are together."""
        for one, other in combinations(sorted(self._stays.values()), 2):
            if one.backend != other.backend and one.since < other.until and other.since < one.until:
                return f"{one.backend} and {other.backend}"
        return ""
