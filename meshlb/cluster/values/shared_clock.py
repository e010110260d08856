"""Keeps the cluster's clock, by which the keys of Redis clients expire, in step at this node.

Suppose one node's wall clock jumps an hour ahead: by that clock, it would expire keys an hour
early. So members broadcast their clock readings, and `meshlb.core.clock.cluster_clock` derives a
common time. This module exchanges these reports, has the time re-evaluated against them and the
wall clock, and saves it for the next start.

Until it has enough reports, a starting node can only guess the time, from the time that it has
saved and its wall clock. As in NTP, a step is a jump of a clock.

Spec: protocol/spec/broadcast.md, B11.
"""

from collections.abc import Callable
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.clock.cluster_clock import (
    CORRECT_AFTER_S,
    DISAGREEMENT_WAIT_S,
    ClockPeers,
    ClusterClock,
    TimeReport,
)
from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.clock.ticks import next_tick
from meshlb.hooks import Notification
from meshlb.model import NodeName
from meshlb.net import alarms
from meshlb.net.containment import fatal, keep_running
from meshlb.wire.topics import Topic

# `in_lockdown`: these reports pass even while stolen secrets are being replaced.
TIME_TOPIC: Final = Topic("time", TimeReport, in_lockdown=True)

ANNOUNCE_EVERY_S: Final = 2.0
"""How often a member broadcasts its clock, in addition to each change and each new stream."""

REVIEW_EVERY_S: Final = 0.5
"""How often the wall clock is read, to notice a step."""

STEP_MS_MIN: Final = 100
"""The smallest step of a wall clock that is handled at once; a smaller one waits for the next
periodic broadcast.
"""

STABLE_AFTER_S: Final = CORRECT_AFTER_S + 2 * ANNOUNCE_EVERY_S
"""For how long after a change each clock reading and report re-evaluates the time."""

SAVE_EVERY_S: Final = 30.0
IDLE_SAVE_EVERY_S: Final = 120.0
"""How often the time is saved, and how often while no value changes. After a crash, the node cannot
tell the time since the last save from downtime."""


STARTUP_WAIT_S_MAX: Final = 1.0
"""How long a starting node waits for the others' reports before it serves with a guessed time."""

POLL_S: Final = 0.01
"""How often a starting node checks whether the clock has been set."""

_log = structlog.get_logger("meshlb.values")


class SharedClock:
    """The clock that this node shares with the other members.

    Attributes:
        on_change: called whenever `frame` changes or the time is to be stored. It gets the frame,
            the time to store, and the clock's steps since the last call.
    """

    def __init__(
        self,
        mesh: Mesh,
        wall_ms: Callable[[], float],
        *,
        peers: Callable[[], ClockPeers],
        stored: StoredTime,
        has_values: Callable[[], bool],
        changes: Callable[[], int],
    ) -> None:
        """Continue from the time in `stored`.

        Args:
            wall_ms: reads the wall clock, in milliseconds since 1970. The reading must not be
                rounded down, or the cluster's time would lag behind that of local clients.
            peers: returns the voters, and which peers are of this node's cluster.
            has_values: returns whether the key-value store has any values.
            changes: returns a number that grows when values change.
        """
        self._mesh = mesh
        self._wall_ms = wall_ms
        self._peers = peers
        self._has_values = has_values
        self._had_values = has_values()
        self._change_count = changes
        self._now = trio.lowlevel.current_clock().current_time
        self._clock = ClusterClock(mesh.name, stored, self._now(), wall_ms())
        """The sans-I/O state of the cluster's time."""
        self._clock.is_of_former_cluster = peers().has_former_clock
        self._announce_at = self._stable_at = 0.0
        """When the clock is next broadcast, and from when it counts as stable again."""
        self._last_states: dict[NodeName, tuple[object, float]] = {}
        """For each member, its state at its last change, and how many milliseconds its wall clock
        was then ahead of this node's monotonic clock.
        """
        self.on_change: Notification[TimeFrame, StoredTime, list[ClockStep]] = Notification()
        mesh.broadcasts.handle(TIME_TOPIC, self._on_report)
        mesh.best_effort.watch(opened=self._announce, closed=self._on_stream_closed)

    @property
    def frame(self) -> TimeFrame:
        """The offset of stored expiry times from calendar time, and how certain the clock is."""
        return self._clock.frame

    def now_ms(self) -> int:
        """Return the cluster's calendar time in milliseconds since 1970."""
        return self._clock.date_ms(self._now())

    async def wait_until_set(self) -> None:
        """Wait for a limited time until the clock is set, if there are other members to set it."""
        self._review()
        began_at = self._now()
        while self.frame.is_guess and self._mesh.live_peers():
            is_new_and_undisputed = not (self._peers().voters or self.frame.is_disputed)
            if is_new_and_undisputed and self._clock.has_reports_from(self._mesh.live_peers()):
                return  # The cluster has no voters to set the clock yet, and all guesses agree.
            # If another member's clock contradicts the guess, wait longer for further voters.
            dispute_s = DISAGREEMENT_WAIT_S if self.frame.is_disputed else 0.0
            if self._now() >= began_at + STARTUP_WAIT_S_MAX + dispute_s:
                return
            await trio.sleep(POLL_S)
            self._review()

    async def run(self) -> None:
        """Re-evaluate, broadcast and save the clock until cancelled; then save it once more."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "the cluster's clock", self._save_periodically)
                await keep_running("the cluster's clock", alarms.repeat, self._tick)
        finally:
            self._clock.update(self._now(), self._wall_ms(), self._peers())
            self.store()

    @fatal("the commits of the stores")
    def store(self) -> None:
        """Pass the present time to `on_change`, to be stored with the values."""
        self.on_change.notify(
            self.frame, self._clock.to_save(self._now()), self._clock.take_steps()
        )

    def _tick(self) -> float:
        """Broadcast the clock when that is due; return the seconds until the next call.

        The time is re-evaluated at each broadcast, and at each call for a while after any change.
        """
        now = self._now()
        had_values = self._had_values
        self._had_values = self._has_values()
        # The store has got its first value. While it was empty, its time was not kept up to date.
        if self._had_values and not had_values:
            self.store()

        is_stable = self._track_stability(self._mesh.name, self._had_values, self._wall_ms(), now)
        if now >= self._announce_at:
            self._announce_at = next_tick(now, ANNOUNCE_EVERY_S)
            is_stable = False
            self._announce()
        if not is_stable:
            self._review()
        return REVIEW_EVERY_S

    def _track_stability(self, member: NodeName, state: object, wall_ms: float, now: float) -> bool:
        """Record the state of `member`; return whether nothing has changed for `STABLE_AFTER_S`.

        `state` is any value that differs from the last one if the time has to be re-evaluated. A
        step of the member's wall clock, `wall_ms`, counts as a change too.
        """
        ahead_ms = wall_ms - now * 1000
        last_state, last_ahead_ms = self._last_states.get(member, (None, 0.0))
        if (
            state != last_state
            or abs(ahead_ms - last_ahead_ms) > STEP_MS_MIN
            or self.frame.is_guess
        ):
            self._last_states[member] = state, ahead_ms
            self._stable_at = now + STABLE_AFTER_S
        return now >= self._stable_at

    def _on_stream_closed(self, member: NodeName) -> None:
        self._clock.forget(member)
        self._last_states.clear()

    def _announce(self, to: NodeName | None = None) -> None:
        """Send this node's clock to the member `to`, or to all."""
        now = self._now()
        self._mesh.best_effort.post(TIME_TOPIC, self._clock.report(now, self._wall_ms()), to=to)

    def _on_report(self, member: NodeName, report: TimeReport) -> None:
        self._clock.on_report(member, report, now := self._now())
        # `report.name` is the id of the member's clock.
        state = report.name, report.known.generation, report.known.offset_ms
        if self._track_stability(member, state, report.wall_ms, now):
            return  # Nothing has changed lately, so the periodic check is enough.
        # Once the clock is set, re-evaluate at once only for a voter, or for a member whose clock
        # no majority has ever set (generation 0).
        if self.frame.is_guess or not report.known.generation or member in self._peers().voters:
            self._review()

    def on_cluster_changed(self) -> None:
        """Re-evaluate the time, because this member or a peer has another list of voters."""
        self._last_states.clear()
        self._review()

    def _review(self) -> None:
        """Re-evaluate the time from the reports; if it changes, store and broadcast it."""
        clock = self._clock
        previous_frame = clock.frame
        # The rank is the precedence of this clock over those of other members.
        previous_rank = clock.rank
        if self._has_values():
            # Values expire by this clock, so make it win over one that a node has set alone.
            clock.outrank_standalone_peers()
        has_changed = clock.update(self._now(), self._wall_ms(), self._peers())
        # `outrank_standalone_peers` may have changed the rank, which `update` does not report.
        if not has_changed and clock.rank == previous_rank:
            return

        # Calendar time is the clock minus the offset, so this is the jump that clients see.
        step_ms = clock.frame.stepped_ms - previous_frame.stepped_ms
        step_ms -= clock.frame.offset_ms - previous_frame.offset_ms
        if abs(step_ms) > DRIFT_MS:
            _log.warning("time of key-value data corrected", by_s=round(step_ms / 1000))
        self._last_states.clear()
        self.store()
        self._announce()

    async def _save_periodically(self) -> None:
        """Store the time with the values when that is due."""
        store_at = self._now()
        change_count = self._change_count()
        while True:
            await trio.sleep(SAVE_EVERY_S)
            if self._has_values() and (
                change_count != self._change_count() or self._now() >= store_at
            ):
                change_count = self._change_count()
                store_at = self._now() + IDLE_SAVE_EVERY_S
                self.store()
