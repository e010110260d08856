"""Slow start: computes the fraction of its full share (its warmth) that a backend gets.

A slow start begins when a node sees the backend start to accept new sessions. But if another node
has used the backend for longer without a failed probe, that earlier time counts: the first node was
merely cut off, or got its configuration late. A node's own start begins no slow start. All nodes
combine the same observations, and reach the same result.

After 15 s of a slow start of 60 s, the warmth is 0.25; `balancing` turns that into a weight.

Spec: protocol/spec/broadcast.md, B29.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

STEPS: Final = 100
"""The number of steps in which the share grows. A backend begins at step 1, not at zero."""


class Observation(NamedTuple):
    """One node's view of a backend that currently accepts new sessions."""

    started_at: float | None
    """When the backend began to take new sessions; None if that was before the node started."""
    steady_since: float
    """Since when the backend has taken new sessions without a failed probe."""

    def ages(self, now: float) -> tuple[int | None, int]:
        """Return both times as milliseconds before `now`, for a peer, whose clock is different."""
        started_ms = None if self.started_at is None else round(1_000 * (now - self.started_at))
        return started_ms, round(1_000 * (now - self.steady_since))

    @classmethod
    def from_ages(cls, started_ms: int | None, steady_ms: int, *, now: float) -> Observation:
        """Return the observation for the result of a peer's `ages`, in this node's time."""
        started_at = None if started_ms is None else now - started_ms / 1_000
        return cls(started_at, now - steady_ms / 1_000)


def warmth_at(now: float, observations: Collection[Observation], *, duration_s: float) -> float:
    """Return the fraction of its full share that a backend gets: above 0, and at most 1."""
    starts = [
        observation.started_at for observation in observations if observation.started_at is not None
    ]
    if not starts:
        return 1.0  # The backend was already serving when each node started.
    # The latest start counts, unless some node has used the backend steadily since before that.
    slow_start_at = min(max(starts), *(observation.steady_since for observation in observations))
    step = round(STEPS * (now - slow_start_at) / duration_s)
    return min(max(step, 1), STEPS) / STEPS
