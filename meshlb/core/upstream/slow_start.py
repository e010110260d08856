"""Computes a backend's *warmth*: the part of its full share that it gets during a slow start.

A slow start begins when a node sees the backend start to take new sessions. But if another node has
used the backend for longer without a failed probe, that earlier time counts: the first node was
merely cut off, or got its configuration late. A node's own start begins no slow start. All nodes
combine the same observations, and reach the same result.

After 15 s of a slow start of 60 s, the warmth is 0.25; `balancing` turns that into a weight.

Spec: protocol/spec/broadcast.md, B29.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

STEPS: Final = 100
"""The number of steps from cold to warm; a backend begins with the first one."""


class Observation(NamedTuple):
    """What one node has seen of a backend that takes its new sessions."""

    started_at: float | None
    """When the backend began to take new sessions; None if that was before the node started."""
    steady_since: float
    """Since when the backend has taken new sessions without a failed probe."""

    def ages(self, now: float) -> tuple[int | None, int]:
        """Return both times as milliseconds before `now`, for a reader with another clock."""
        started_ms = None if self.started_at is None else round(1_000 * (now - self.started_at))
        return started_ms, round(1_000 * (now - self.steady_since))

    @classmethod
    def of_ages(cls, started_ms: int | None, steady_ms: int, *, now: float) -> "Observation":
        """Return the observation whose `ages` these are."""
        started_at = None if started_ms is None else now - started_ms / 1_000
        return cls(started_at, now - steady_ms / 1_000)


def warmth_at(now: float, seen: Collection[Observation], *, duration_s: float) -> float:
    """Return the part of its full share that a backend gets: above 0, and at most 1."""
    starts = [each.started_at for each in seen if each.started_at is not None]
    if not starts:
        return 1.0
    began_at = min(max(starts), *(each.steady_since for each in seen))
    return min(max(round(STEPS * (now - began_at) / duration_s), 1), STEPS) / STEPS
