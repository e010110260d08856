"""Predicts before a rollout whether its first step will get enough traffic to be judged.

A site can be too quiet in two ways. It may have too few requests. Or its requests may come from a
few sticky users, who stay at the backends with the old release. The prediction only leads to a
warning, as more clients may come.
"""

from collections.abc import Sequence
from typing import Final

from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.views import PoolView

USERS_MIN: Final = 5
"""If a step can expect fewer users than this, chance may well leave it without an active one."""

CHOICES: Final = (
    "either send it test traffic from new sessions, or repeat the command with --min-requests 0,"
    " which lets the release pass by its health checks alone"
)
"""What the operator can do about a step with too little traffic."""


def why_too_quiet(
    pools: Sequence[PoolView],
    *,
    measured_per_s: float,
    wait_s: float,
    requests_min: int,
    share: float,
    movable_share: float,
) -> str:
    """Return why the first step is unlikely to get `requests_min` requests; empty if it will.

    Args:
        pools: the pools that serve the clients now.
        measured_per_s: their traffic in the last seconds.
        wait_s: the longest time that a step waits for traffic.
        share: the part of the new clients that the step gets.
        movable_share: the part of the existing sessions that it keeps, or that may be moved to it.
    """
    backends = [backend for pool in pools for backend in pool.backends]
    # The nodes' own counts also cover a pause of the last seconds.
    recent_per_s = sum(backend.requests or 0 for backend in backends) / (2 * WINDOW_S)
    per_s = max(measured_per_s, recent_per_s)
    if per_s * share * wait_s < requests_min:
        return f"the site has about {60 * per_s:,.0f} requests a minute"

    counts = [pool.sessions for pool in pools if pool.sessions is not None]
    if len(counts) < len(pools):
        return ""  # A pool without sticky rules spreads every request.
    new_clients = sum(count.new + count.keyless for count in counts)
    sessions = sum(backend.pins for backend in backends)
    if new_clients * share + sessions * movable_share >= USERS_MIN:
        return ""
    if not movable_share:
        return "the site has few new sessions, and the others stay at their backends"
    return f"the site has few sessions ({sessions:,}), and few new ones"
