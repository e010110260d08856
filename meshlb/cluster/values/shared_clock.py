"""Keeps the cluster's clock, by which the keys of Redis clients expire, in step at this node.

Suppose one node's wall clock jumps an hour ahead: by that clock, it would expire keys an hour
early. So members broadcast their clock readings, and `meshlb.core.clock.cluster_clock` derives a
common time. This module exchanges these reports, has the time *reviewed* (checked against them and
the wall clock), and saves it for the next start. A starting node has only a *guess*, from its saved
time and its wall clock. A *step* is a jump of a clock.

Spec: protocol/spec/broadcast.md, B11.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.clock.cluster_clock import (
    CORRECT_AFTER_S,
    DISPUTE_S,
    ClockPeers,
    ClockReport,
    ClusterClock,
    TimeReport,
)
from meshlb.core.clock.expiries import ClockStep, SavedClock, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.clock.ticks import next_tick
from meshlb.errors import StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import NodeName
from meshlb.net import alarms
from meshlb.net.containment import fatal, keep_running
from meshlb.store.damaged_files import set_file_aside
from meshlb.store.files import read_private, write_private
from meshlb.wire.topics import PayloadCodec, Topic

TIME: Final = Topic("time", TimeReport, in_lockdown=True)
CLOCK: Final = Topic("clock", ClockReport, in_lockdown=True)

CLOCK_FILE: Final = "clock"
"""The file next to the values in which releases 0.3.2 and 0.4.0 keep the time.

It is read only for a store that has no time of its own, and written to allow a downgrade.
"""

ANNOUNCE_EVERY_S: Final = 2.0
"""How often a member broadcasts its clock, in addition to each change and each new stream."""

REVIEW_EVERY_S: Final = 0.5
"""How often the wall clock is read, to notice a step."""

STEP_MS_MIN: Final = 100
"""A smaller step of the wall clock waits for the next announcement."""

STABLE_AFTER_S: Final = CORRECT_AFTER_S + 2 * ANNOUNCE_EVERY_S
"""For this long after a change, every clock reading and report triggers a review."""

SAVE_EVERY_S: Final = 30.0
IDLE_SAVE_EVERY_S: Final = 120.0
"""How often the time is saved, and how often while no value changes. After a crash, the node cannot
tell the time since the last save from downtime."""

FILE_EVERY_S: Final = 600.0
"""How often `CLOCK_FILE` is written, in addition to each change and the end."""

AGREED_S_MAX: Final = 1.0
"""How long a starting node waits for the reports of others before it serves by its guess."""

POLL_S: Final = 0.01

_SAVED: Final = PayloadCodec(SavedClock)

_log = structlog.get_logger("meshlb.values")


class SharedClock:
    """The clock that this node shares with the other members.

    Attributes:
        on_change: called with each new `frame`, and whenever the time is to be stored.
    """

    def __init__(
        self,
        mesh: Mesh,
        wall_ms: Callable[[], float],
        *,
        peers: Callable[[], ClockPeers],
        stored: StoredTime,
        file: Path,
        is_durable: bool = False,
        has_values: Callable[[], bool] = lambda: False,
        changes: Callable[[], int] = lambda: 0,
    ) -> None:
        """Continue from `stored`; `wall_ms` reads the wall clock, in milliseconds since 1970.

        The reading must not be rounded down, or the date would lag behind that of local clients.
        `changes` returns a number that grows when values change.
        """
        self._mesh = mesh
        self._wall_ms = wall_ms
        self._peers = peers
        self._file = file
        self._is_durable = is_durable
        self._is_failing = False
        self._has_values = has_values
        self._had_values = has_values()
        self._changes = changes
        self._now = trio.lowlevel.current_clock().current_time
        self._clock = ClusterClock(mesh.name, stored, self._now(), wall_ms())
        self._clock.is_former = peers().has_former_clock
        self._changed = trio.Event()
        self._announce_at = self._stable_at = 0.0
        self._last_facts: dict[NodeName, tuple[object, float]] = {}
        self.on_change: Callable[[TimeFrame, StoredTime, list[ClockStep]], None] = lambda *_: None
        mesh.broadcasts.handle(TIME, self._receive)
        mesh.broadcasts.handle(CLOCK, self._receive_legacy)
        mesh.best_effort.watch(opened=self._announce, closed=self._forget)

    @property
    def frame(self) -> TimeFrame:
        """The offset between stored expiry times and real dates, and whether time is a guess."""
        return self._clock.frame

    def now_ms(self) -> int:
        """Return the cluster's date in milliseconds since 1970."""
        return self._clock.date_ms(self._now())

    async def agree(self) -> None:
        """Wait for a limited time until the clock is set, if there are others to set it with."""
        self._review()
        began = self._now()
        while self.frame.is_guess and self._mesh.others():
            if not (
                self._peers().voters or self.frame.is_disputed
            ) and self._clock.has_reports_from(self._mesh.others()):
                return  # The cluster is new, and all guesses agree.
            if self._now() >= began + AGREED_S_MAX + DISPUTE_S * self.frame.is_disputed:
                return
            await trio.sleep(POLL_S)
            self._review()

    async def run(self) -> None:
        """Review, broadcast and save the clock until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "the cluster's clock", self._save_periodically)
                await keep_running("the cluster's clock", alarms.repeat, self._tick)
        finally:
            self._clock.review(self._now(), self._wall_ms(), self._peers())
            self.store()
            self._save(self._clock.to_save(self._now()).known)

    @fatal("the commits of the stores")
    def store(self) -> None:
        """Pass the present time to `on_change`."""
        self.on_change(self.frame, self._clock.to_save(self._now()), self._clock.take_steps())

    def _tick(self) -> float:
        """Announce the clock if it is time; review it then, and for a while after any change."""
        now = self._now()
        had_values = self._had_values
        self._had_values = self._has_values()
        if self._had_values and not had_values:  # An empty store's time is not kept up to date.
            self.store()
        is_stable = self._track_stability(self._mesh.name, self._had_values, self._wall_ms(), now)
        if now >= self._announce_at:
            self._announce_at = next_tick(now, ANNOUNCE_EVERY_S)
            is_stable = False
            self._announce()
        if not is_stable:
            self._review()
        return REVIEW_EVERY_S

    def _track_stability(self, member: NodeName, facts: object, wall_ms: float, now: float) -> bool:
        """Note `facts` and the wall clock of `member`; return whether nothing changed lately."""
        ahead_ms = wall_ms - now * 1000
        known, known_ahead_ms = self._last_facts.get(member, (None, 0.0))
        if facts != known or abs(ahead_ms - known_ahead_ms) > STEP_MS_MIN or self.frame.is_guess:
            self._last_facts[member], self._stable_at = (facts, ahead_ms), now + STABLE_AFTER_S
        return now >= self._stable_at

    def _forget(self, member: NodeName) -> None:
        self._clock.forget(member)
        self._last_facts.clear()

    def _announce(self, to: NodeName | None = None) -> None:
        now = self._now()
        self._mesh.best_effort.post(TIME, self._clock.report(now, self._wall_ms()), to=to)
        self._mesh.best_effort.post(CLOCK, self._clock.legacy_report(now), to=to)

    def _receive(self, member: NodeName, report: TimeReport) -> None:
        self._clock.hear(member, report, now := self._now())
        facts = report.name, report.known.generation, report.known.offset_ms
        if self._track_stability(member, facts, report.wall_ms, now):
            return
        if self.frame.is_guess or not report.known.generation or member in self._peers().voters:
            self._review()

    def _receive_legacy(self, member: NodeName, report: ClockReport) -> None:
        self._clock.receive_legacy(member, report, self._now())
        if self.frame.is_guess or self._clock.is_former:
            self._review()

    def clusters_changed(self) -> None:
        """Review the clock, because this member or a peer has another list of voters."""
        self._last_facts.clear()
        self._review()

    def _review(self) -> None:
        clock = self._clock
        before = clock.frame
        rank = clock.rank
        if self._has_values():
            clock.outrank_standalone_peers()
        if not clock.review(self._now(), self._wall_ms(), self._peers()) and clock.rank == rank:
            return
        step_ms = clock.frame.stepped_ms - before.stepped_ms
        step_ms -= clock.frame.offset_ms - before.offset_ms
        if abs(step_ms) > DRIFT_MS:
            _log.warning("time of key-value data corrected", by_s=round(step_ms / 1000))
        self._last_facts.clear()
        self.store()
        self._announce()
        self._changed.set()

    async def _save_periodically(self) -> None:
        write_at = store_at = self._now()
        changes = self._changes()
        while True:
            with trio.move_on_after(SAVE_EVERY_S):
                await self._changed.wait()
            if self._has_values() and (changes != self._changes() or self._now() >= store_at):
                changes = self._changes()
                store_at = self._now() + IDLE_SAVE_EVERY_S
                self.store()
            if not (self._changed.is_set() or self._is_failing) and self._now() < write_at:
                continue
            self._changed, write_at = trio.Event(), self._now() + FILE_EVERY_S
            known = self._clock.to_save(self._now()).known
            await in_own_thread(self._save, known)

    def _save(self, known: SavedClock) -> None:
        """Write `CLOCK_FILE`; flush it only if the time has an offset from the wall clocks."""
        is_needed = known.offset_ms != 0
        try:
            write_private(self._file, _SAVED.pack(known), is_durable=self._is_durable and is_needed)
        except StoreError as error:
            if not self._is_failing:
                _log.warning("cannot save the cluster's time", reason=str(error))
            self._is_failing = True
        else:
            self._is_failing = False


def migrated_time(file: Path, written_ms: int) -> StoredTime:
    """Return the time of a store from a release up to 0.4.0, which last wrote at `written_ms`."""
    known = _load(file)
    return StoredTime(known, known.last_ms or written_ms)


def _load(file: Path) -> SavedClock:
    try:
        packed = read_private(file)
        return SavedClock() if packed is None else _SAVED.unpack(packed)
    except (StoreError, ValueError) as error:
        _log.warning(
            "cannot read the saved time: starting without it", path=str(file), reason=str(error)
        )
        if not isinstance(error, StoreError):
            with suppress(StoreError):
                set_file_aside(file, str(error))
        return SavedClock()
