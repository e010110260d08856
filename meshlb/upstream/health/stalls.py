"""Keeps probes that time out from taking down a backend that is only busy, or briefly paused.

A probe has time for about one SYN, so it fails at a backend whose accept queue is full. And clients
that cannot connect bring probes forward, which would shorten the pause that `fall` allows. So:

- A probe that gets no connection is excused, if the same address and port has served this node's
  clients meanwhile, or another node has reported it as busy. That lasts for `BUSY_S_MAX` without a
  passed probe.
- Time-outs take a backend down only after a stall as long as `fall` regular probes take. The stall
  counts from the first probe or client that got no answer. With the defaults, the deciding probe
  begins 6.4 s into the stall, and fails a second later.

All times are on trio's clock.
"""

import math
from itertools import islice
from typing import Final

import trio

from meshlb.config.schema import PoolSettings
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.activity import Activity
from meshlb.upstream.health.outage import RESTART_S_MAX

JITTER_FRACTION: Final = 0.1
"""The fraction by which intervals vary, so that the probes of many nodes do not coincide."""

BUSY_S_MAX: Final = 30.0
"""How long a backend that serves clients stays up, although no probe passes.

The limit is for a link that loses most packets, and for a firewall that admits no new connections.
"""

SILENT_TIMEOUTS_MAX: Final = 3
"""For how many connect time-outs a backend may accept no connection, and keep the sessions that
need one. HAProxy tries as often by default.
"""


@dataclass(slots=True)
class ProbeProgress:
    """How far a probe by a stream connection has got."""

    is_connected: bool = False
    """Whether the backend has accepted the connection, including any TLS handshake."""
    has_timed_out: bool = False


class Stall:
    """Tracks the run of probes of one target that have timed out."""

    __slots__ = ("_alive_at", "_began_at", "_busy_since", "_excused_at", "_served_count")

    def __init__(self) -> None:
        self._began_at = math.inf
        """When the first probe of the run began; infinite if there is no run."""
        self._alive_at = -math.inf
        """When the latest probe began that was not part of a run."""
        self._busy_since = math.inf
        """When the first probe timed out since the latest one that has passed."""
        self._excused_at = -math.inf
        self._served_count: float | None = None
        """The `Activity.served_count` with which the next time-out compares it."""

    def before_probe(self, activity: Activity) -> None:
        """Begin to watch `activity`, unless the previous probe has timed out.

        What a backend has done before its first time-out proves nothing: it may have died since.
        """
        if self._served_count is None:
            self._served_count = activity.served_count

    def note_answer(self, began_at: float, *, has_passed: bool) -> None:
        """Record a probe that has not timed out."""
        self._began_at = math.inf
        self._alive_at = began_at
        self._served_count = None
        if has_passed:
            self._busy_since = math.inf
        else:
            self._excused_at = -math.inf

    def note_timeout(self, began_at: float, activity: Activity, *, may_be_excused: bool) -> bool:
        """Record a probe that has timed out; return whether it is excused."""
        has_served = activity.served_count != self._served_count
        self._served_count = activity.served_count
        self._busy_since = min(self._busy_since, began_at)
        if may_be_excused and has_served and began_at < self._busy_since + BUSY_S_MAX:
            self._began_at = math.inf
            self._alive_at = self._excused_at = began_at
            return True
        self._began_at = min(self._began_at, began_at)
        self._excused_at = -math.inf
        return False

    def was_excused_after(self, since: float) -> bool:
        """Return whether a probe was excused after `since`, and none has counted as failed then."""
        return self._excused_at > since

    def decision_times(
        self, settings: PoolSettings, activity: Activity, now: float
    ) -> tuple[float, float]:
        """Return the earliest and the latest time to begin the probe that completes `fall`.

        They differ for slow checks, which must not keep a backend up for long once its sessions
        have left it. Without a run, there are no bounds.
        """
        if self._began_at == math.inf:
            return -math.inf, math.inf
        health = settings.health
        since = max(self._alive_at, min(self._began_at, now - activity.silent_s))
        round_s = health.interval_s * (1 + JITTER_FRACTION) + health.timeout_s
        regular_s = (health.fall - 1) * round_s
        sessions_wait_s = max(SILENT_TIMEOUTS_MAX * settings.connect_timeout_s, RESTART_S_MAX)
        return since + min(regular_s, sessions_wait_s), since + regular_s


class BusyTargets:
    """The busy backends and endpoints of which other nodes have yet to be told, oldest first."""

    def __init__(self) -> None:
        self._targets: dict[Backend, None] = {}
        self._waiting = trio.lowlevel.ParkingLot()

    def add(self, target: Backend) -> None:
        """Queue `target`, unless it is queued already."""
        self._targets[target] = None
        self._waiting.unpark()

    def discard(self, target: Backend) -> None:
        """Remove `target`, which is no longer probed."""
        self._targets.pop(target, None)

    async def take(self, count_max: int) -> list[Backend]:
        """Wait until there are targets; remove and return the first `count_max` of them."""
        while not self._targets:
            await self._waiting.park()
        taken = list(islice(self._targets, count_max))
        for target in taken:
            del self._targets[target]
        return taken
