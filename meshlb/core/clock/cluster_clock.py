"""Gives the cluster a common time for expiry, which no minority of wrong wall clocks can change.

Suppose a value has ten minutes left, and one wall clock of three jumps an hour ahead. That member
must not delete the value for everybody. So members keep two times, and neither moves in this case.
If all three wall clocks jump, the date follows them, and the value still has its ten minutes.

* Values expire by the *clock*. It is set once by a majority of the voters, and then runs by
  monotonic time for as long as any member does.
* The *date* is what clients mean by a point in time. It follows the wall clocks of a majority. The
  *offset* is the clock minus the date, usually 0.
* A member that has just started only *guesses* the clock, until it hears one that is set, or enough
  wall clocks to set one. It assumes a downtime meanwhile (`doubt_ms`), which it cannot verify.
* Each cluster has its own clock. A member that joins another cluster *switches* to its clock.
* The *generation* grows each time that a majority sets the clock, as after a restart of all
  members. Of two clocks, the later generation normally wins; see `rank`.
* A *step* is a jump of this member's clock, for which stored expiry times may need a correction.

The caller sends `report` to the peers, passes their reports to `hear`, and calls `review`. It then
stores `to_save` together with `take_steps`.

Spec: protocol/spec/broadcast.md, B11; protocol/spec/values.md, "Time".
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from meshlb.core.clock.expiries import ClockStep, SavedClock, StepCause, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS, resumed_ms
from meshlb.core.majorities import majority_of
from meshlb.model import NodeName

DISPUTE_S: Final = 5.0
"""How long a majority whose wall clocks disagree waits for further voters to say which is right."""

LONG_PAUSE_MS: Final = 900_000
"""A downtime so long that the wall clock may be ahead instead, as with a wrong time zone."""

PROBATION_S: Final = 600.0
"""How long a sole voter puts off deleting values after such a downtime, in case it is wrong."""

CORRECT_AFTER_S: Final = 3.0
"""How long the date has to seem wrong before it is corrected; a late report looks the same."""

DATE_OFF_MS: Final = 500
"""How far the date may be from the wall clocks of the majority."""

REPORT_VALID_S: Final = 10.0
"""How long a member's wall clock counts after its last report."""

PROVEN_AFTER_S: Final = 60.0
"""How long the clock of a release up to 0.3.1 must have run to be adopted without a majority."""

GENERATION_S: Final = 1e10
"""The seconds of age added per generation for releases up to 0.3.1: they adopt the oldest clock."""

READING_MAX: Final = 2**48
"""The largest number in a report: as a time, the year 10889. Other reports are refused."""


class TimeReport(NamedTuple):
    """A member's clock and wall clock, as it reports them to its peers."""

    name: int
    """The clock's id, which is the time it showed when it was set; 0 while the member guesses."""
    known: SavedClock
    wall_ms: int


class ClockReport(NamedTuple):
    """A member's clock in the form of releases up to 0.3.1."""

    name: float
    age_s: float
    clock_ms: float


class ClockPeers(NamedTuple):
    """The members whose time counts."""

    voters: Collection[NodeName]
    related: Mapping[NodeName, bool]
    """Whether a peer is of this member's cluster; it is missing while that is unknown."""
    has_former_clock: bool = False
    """Whether this member still has the clock of a cluster that it has left."""


class _Reading(NamedTuple):
    """A report, and when it arrived."""

    report: TimeReport
    at: float
    is_legacy: bool = False

    def wall_ms(self, now: float) -> float:
        return self.report.wall_ms + (now - self.at) * 1000

    def clock_ms(self, now: float) -> float:
        """Return what the member's clock or its guess shows."""
        clock_id, known, wall_ms = self.report
        guess_ms = resumed_ms(wall_ms, last_ms=known.last_ms, offset_ms=known.offset_ms)
        return (known.last_ms if clock_id else guess_ms) + (now - self.at) * 1000

    def wall_only(self) -> "_Reading":
        """Return the reading without its clock, which is that of another cluster."""
        return self._replace(report=TimeReport(0, SavedClock(), self.report.wall_ms))


class ClusterClock:
    """One member's view of the clock and the date; `review` draws conclusions from reports.

    Attributes:
        frame: how the clock relates to the date, and how certain it is.
    """

    def __init__(self, me: NodeName, stored: StoredTime, now: float, wall_ms: float) -> None:
        """Start with a guess."""
        saved = stored.known
        self._me = me
        self._saved = saved
        self._started_at = now
        guess_ms = resumed_ms(wall_ms, last_ms=saved.last_ms, offset_ms=saved.offset_ms)
        self._ahead_ms = guess_ms - now * 1000
        """How far the clock is ahead of monotonic time."""
        doubt_ms = round(guess_ms - stored.certain_ms)
        self._steps: list[ClockStep] = []
        # The previous process assumed a longer downtime, so the guess has stepped back.
        if doubt_ms < stored.doubt_ms - DATE_OFF_MS:
            by_ms = doubt_ms - stored.doubt_ms
            self._steps.append(ClockStep(StepCause.NEW_GUESS, by_ms, int(guess_ms), doubt_ms))
        self.is_former = False
        """Whether this is the clock of a cluster that the member has left."""
        self._generation, self._id = saved.generation, 0  # The id is 0 until the clock is set.
        self._readings: dict[NodeName, _Reading] = {}
        self._disputed_since = self._wrong_since = math.inf
        self._confirmed_offset_ms: int | None = None
        """The latest offset on which the wall clocks of a majority have agreed."""
        self._lowest_offset_ms = saved.offset_ms
        """The lowest offset that may be right, as of the last time that a majority was heard."""
        self.frame = TimeFrame(
            offset_ms=_snap(guess_ms - wall_ms, (0, saved.offset_ms)),
            doubt_ms=doubt_ms,
            is_guess=True,
        )

    def date_ms(self, now: float) -> int:
        """Return the date in milliseconds since 1970."""
        return int(now * 1000 + self._ahead_ms) - self.frame.offset_ms

    def _clock_ms(self, now: float) -> int:
        return int(now * 1000 + self._ahead_ms)

    def known(self, now: float) -> SavedClock:
        """Return what is certain about the clock now."""
        if self._id:
            return SavedClock(self._generation, self._clock_ms(now), max(0, self.date_ms(now)))
        if not self._saved.last_ms:
            return self._saved
        last_ms = self._clock_ms(now) - self.frame.doubt_ms
        return SavedClock(self._generation, last_ms, max(0, last_ms - self._saved.offset_ms))

    def to_save(self, now: float) -> StoredTime:
        """Return what the next start needs, with the latest date that may be right.

        If the date came from a slow clock, its correction would otherwise look like a pause.
        """
        known = self.known(now)
        if self._id and known.offset_ms != self._confirmed_offset_ms:
            known = known._replace(
                date_ms=max(known.date_ms, known.last_ms - self._lowest_offset_ms)
            )
        return StoredTime(known, self._clock_ms(now) - self.frame.doubt_ms, self.frame.doubt_ms)

    def take_steps(self) -> list[ClockStep]:
        """Return the steps since the last call; they have to be stored together with the time."""
        steps = self._steps
        self._steps = []
        return steps

    @property
    def rank(self) -> tuple[int, int]:
        """The precedence of the clock: a later generation wins, and within one the first clock."""
        return self._generation, -self._id

    # Reports -----------------------------------------------------------------------------

    def report(self, now: float, wall_ms: float) -> TimeReport:
        if self.is_former:
            return TimeReport(0, SavedClock(), int(wall_ms))
        return TimeReport(self._id, self.known(now), int(wall_ms))

    def hear(self, member: NodeName, report: TimeReport, now: float) -> None:
        """Note the report of `member`; raise `ValueError` if it is impossible."""
        if max(map(abs, (report.name, *report.known, report.wall_ms))) > READING_MAX:
            raise ValueError("a number in the time report is out of range")
        self._readings[member] = _Reading(report, now)

    def has_reports_from(self, members: Iterable[NodeName]) -> bool:
        return all(member in self._readings for member in members)

    def forget(self, member: NodeName) -> None:
        """Drop the report of a member whose stream has closed."""
        self._readings.pop(member, None)

    # Conclusions -------------------------------------------------------------------------

    def review(self, now: float, wall_ms: float, peers: ClockPeers) -> bool:
        """Adopt or set the clock, and correct the date; return whether anything has changed.

        A member that knows no voters sets no clock, as it may be about to join a cluster that has
        one.
        """
        before = self.frame, self.rank, self.is_former
        self._review(now, wall_ms, peers)
        return bool(self._steps) or (self.frame, self.rank, self.is_former) != before

    def _review(self, now: float, wall_ms: float, peers: ClockPeers) -> None:
        voters, related, self.is_former = peers
        fresh = {n: each for n, each in self._readings.items() if now < each.at + REPORT_VALID_S}
        readings = {n: e if related[n] else e.wall_only() for n, e in fresh.items() if n in related}
        if self.is_former:
            present = sum(name == self._me or related.get(name, False) for name in voters)
            self._switch(readings.values(), now, has_majority=present >= majority_of(len(voters)))
            return
        own = readings[self._me] = _Reading(self.report(now, wall_ms), now)
        votes = [readings[name] for name in sorted(voters) if name in readings]
        quorum = majority_of(len(voters))
        is_sole = tuple(voters) == (self._me,)
        for name, each in readings.items():
            is_trusted = each.report.known.generation or name in voters
            if each is not own and each.report.name and is_trusted:
                self._adopt(each, votes, quorum, now)
        if not self._id and is_sole:
            self._set_alone(now, wall_ms, has_peers=len(readings) > 1)
        elif not self._id and len(voters) > 1:
            self._set_by_vote(votes, quorum, now, has_all=len(votes) == len(voters))
        if self._id:
            if len(voters) == 1:  # The others are about to become voters.
                votes = [readings[name] for name in sorted(readings)]
                quorum = majority_of(len(readings))
            self._correct_date(votes, quorum, now)
            return
        # The clock is still a guess, so it follows a jump of this member's wall clock.
        if not is_sole and abs(own.clock_ms(now) - self._clock_ms(now)) > DRIFT_MS:
            self._step(own.clock_ms(now) - now * 1000, StepCause.NEW_GUESS, now)
        self._correct_date([own], 1, now)
        skews_ms = (abs(each.clock_ms(now) - self._clock_ms(now)) for each in fresh.values())
        self.frame = self.frame._replace(is_disputed=max(skews_ms, default=0) > DRIFT_MS)

    def _switch(self, readings: Iterable[_Reading], now: float, *, has_majority: bool) -> None:
        """Take the clock of the cluster that this member has joined, once that is heard.

        If a majority names no clock, dates are used: the first builds of 0.1.0 have none, and the
        members that had one may be lost.
        """
        reading = next((each for each in readings if each.report.name), None)
        self._disputed_since = min(self._disputed_since, now) if has_majority else math.inf
        if reading is None and now < self._disputed_since + 2 * DISPUTE_S:
            return
        if reading is None:
            date_ms = self.date_ms(now)
            reading = _Reading(TimeReport(date_ms, SavedClock(1, date_ms, date_ms), date_ms), now)
        clock_id, theirs, _ = reading.report
        if not self._id:  # Of the two dates, the earlier one says how long this member was off.
            mine = self.known(now)
            their_date_ms = reading.clock_ms(now) - theirs.offset_ms
            clock_ms = resumed_ms(their_date_ms, last_ms=mine.last_ms, offset_ms=mine.offset_ms)
            self._set(min(clock_ms - now * 1000, self._ahead_ms), mine.offset_ms, now)
        self._step(theirs.last_ms - reading.at * 1000, StepCause.OTHER_CLUSTER, now)
        self._set(self._ahead_ms, theirs.offset_ms, now)
        self._generation = max(1, theirs.generation)
        self._id = clock_id
        self.is_former = False
        self._confirmed_offset_ms = None
        self._lowest_offset_ms = theirs.offset_ms

    def _adopt(self, reading: _Reading, votes: list[_Reading], quorum: int, now: float) -> None:
        """Adopt a peer's clock if it wins by its rank, or because a majority uses it (E51)."""
        clock_id, (generation, clock_ms, date_ms), _ = reading.report
        ahead_ms = clock_ms - reading.at * 1000
        used = [each.report.name for each in votes]
        users = used.count(clock_id)
        own_users = used.count(self._id)
        is_far = abs(ahead_ms - self._ahead_ms) > DRIFT_MS
        if not self._id:
            is_better = max(1, generation) >= self._generation or users >= quorum
        elif is_far and max(users, own_users) >= quorum > 1:
            is_better = users > own_users  # A newcomer's generation may be of another cluster.
        else:
            is_better = (generation, -clock_id) > self.rank
        if is_better:
            self._generation = max(1, generation)
            self._id = clock_id
            self._set(ahead_ms, clock_ms - date_ms, now)
        elif clock_id == self._id and max(1, generation) >= self._generation:
            # Reports are delayed, and machines suspended, so the latest time is the most accurate.
            self._generation = max(1, generation)
            self._set(max(ahead_ms, self._ahead_ms), self.frame.offset_ms, now)

    def _set_by_vote(
        self, votes: list[_Reading], quorum: int, now: float, *, has_all: bool
    ) -> None:
        """Set the clock to the latest time that the wall clocks of a majority have reached."""
        if len(votes) < quorum:
            self._disputed_since = math.inf
            return
        walls = sorted(each.wall_ms(now) for each in votes)
        earliest_ms, latest_ms = majority_range(walls, quorum)
        known = max(each.report.known for each in votes)
        generation = known.generation
        last_ms = known.last_ms
        offset_ms = known.offset_ms
        is_agreed = sum(abs(each - earliest_ms) <= DRIFT_MS for each in walls) >= quorum
        self._disputed_since = min(self._disputed_since, now)
        if not (is_agreed or has_all or now >= self._disputed_since + DISPUTE_S):
            return
        clock_ms = resumed_ms(earliest_ms, last_ms=last_ms, offset_ms=offset_ms)
        # A wall clock that is before the last saved time is slow, and must not give the date.
        is_possible = earliest_ms >= min(last_ms, known.date_ms) - DRIFT_MS
        date_ms = earliest_ms if is_possible else latest_ms
        self._generation, self._id = generation + 1, max(1, int(clock_ms))
        self._set(clock_ms - now * 1000, _snap(clock_ms - date_ms, (0, offset_ms)), now)

    def _set_alone(self, now: float, wall_ms: float, *, has_peers: bool) -> None:
        """Set the clock as the only voter, unless the guess may yet turn out to be wrong."""
        known = self.known(now)
        guess_ms = now * 1000 + self._ahead_ms
        up_s = now - self._started_at
        clock_ms = resumed_ms(wall_ms, last_ms=known.last_ms, offset_ms=known.offset_ms)
        is_suspect = self.frame.doubt_ms > LONG_PAUSE_MS and clock_ms > guess_ms - DRIFT_MS
        if self._generation and up_s < DISPUTE_S:
            return  # It has shared its clock with members that may still be running.
        if is_suspect and known.last_ms and up_s < PROBATION_S and not has_peers:
            return
        clock_ms = min(clock_ms, guess_ms)
        self._id = max(1, int(clock_ms))
        self._set(clock_ms - now * 1000, _snap(clock_ms - wall_ms, (0, known.offset_ms)), now)

    def _set(self, ahead_ms: float, offset_ms: int, now: float) -> None:
        """Continue with a clock that is set."""
        self._step(ahead_ms, StepCause.CLOCK_SET if self.frame.is_guess else None, now)
        self.frame = TimeFrame(offset_ms=offset_ms, stepped_ms=self.frame.stepped_ms)

    def _step(self, ahead_ms: float, cause: StepCause | None, now: float) -> None:
        """Step the clock; with a `cause`, stored expiry times have to be corrected for it."""
        step_ms = round(ahead_ms - self._ahead_ms)
        self._ahead_ms = ahead_ms
        step_ms = step_ms if abs(step_ms) > DATE_OFF_MS else 0
        frame = self.frame
        doubt_ms = frame.doubt_ms + step_ms
        self.frame = frame._replace(stepped_ms=frame.stepped_ms + step_ms, doubt_ms=doubt_ms)
        if cause is not None:
            self._steps.append(ClockStep(cause, step_ms, self._clock_ms(now), doubt_ms))

    def _correct_date(self, votes: list[_Reading], quorum: int, now: float) -> None:
        """Move the date if a majority says that it is too early, or a majority that it is late."""
        if len(votes) < quorum:
            self._wrong_since = math.inf
            return
        earliest_ms, latest_ms = majority_range(sorted(v.wall_ms(now) for v in votes), quorum)
        date_ms = min(max(self.date_ms(now), earliest_ms), latest_ms)
        # All members take the same offset, so that a client reads back the date that it has set.
        usual = [v.report.known.offset_ms for v in votes if v.report.name and not v.is_legacy]
        offset_ms = _snap(self._clock_ms(now) - date_ms, (0, *usual, self.frame.offset_ms))
        if self._id:
            self._lowest_offset_ms = _snap(self._clock_ms(now) - latest_ms, (offset_ms,))
            if latest_ms - earliest_ms <= DRIFT_MS:
                self._confirmed_offset_ms = offset_ms
        self._wrong_since = min(self._wrong_since, now)
        is_certain = quorum == 1 or now >= self._wrong_since + CORRECT_AFTER_S
        if is_certain or abs(offset_ms - self.frame.offset_ms) <= DATE_OFF_MS:
            self._wrong_since, self.frame = math.inf, self.frame._replace(offset_ms=offset_ms)

    # Only for releases up to 0.4.0 -------------------------------------------------------

    def legacy_report(self, now: float) -> ClockReport:
        """Return a report for releases up to 0.3.1, which answer a guess and adopt all else."""
        clock_ms = self._clock_ms(now)
        if self.is_former or not self._id:
            return ClockReport(2**53, -GENERATION_S, clock_ms)
        age_s = self._generation * GENERATION_S + (clock_ms - self._id) / 1000
        return ClockReport(self._id, age_s, clock_ms)

    def receive_legacy(self, member: NodeName, report: ClockReport, now: float) -> None:
        """Note the clock of a release up to 0.3.1; raise `ValueError` if it is impossible."""
        if not all(map(math.isfinite, report)):
            raise ValueError("a time in the clock report is not a finite number")
        if member in self._readings and not self._readings[member].is_legacy:
            return
        clock_ms = int(report.clock_ms)
        offset_ms = self.known(now).offset_ms
        is_proven = report.age_s >= PROVEN_AFTER_S and not (self._id and self._generation)
        if self.is_former:
            offset_ms, is_proven = 0, True
        generation = max(0, round(report.age_s / GENERATION_S))
        clock_id = 0
        if generation or report.name == self._id:  # It has adopted a clock that was set.
            clock_id = int(report.name)
        elif is_proven:
            generation = max(1, self._generation)
            clock_id = max(1, clock_ms)
        known = SavedClock(generation, clock_ms, clock_ms - offset_ms) if clock_id else SavedClock()
        self.hear(member, TimeReport(clock_id, known, clock_ms - offset_ms), now)
        self._readings[member] = self._readings[member]._replace(is_legacy=True)

    def outrank_standalone_peers(self) -> None:
        """Outrank the clock of another standalone node; call this if values expire by ours.

        Releases up to 0.4.0 bring their clock with them when they join, unless it is outranked.
        """
        others = (each.report for each in self._readings.values())
        if self._id and any(each.name and not each.known.generation for each in others):
            self._generation = max(1, self._generation)


def majority_range(walls: list[float], quorum: int) -> tuple[float, float]:
    """Return the times between which the truth lies, if fewer than `quorum` `walls` are wrong.

    `walls` are sorted. If they are those of all of an odd number of voters, both are the median.
    """
    return walls[-quorum], walls[quorum - 1]


def _snap(offset_ms: float, preferred: Iterable[int]) -> int:
    """Return the first of the `preferred` offsets that is accurate enough, or else `offset_ms`."""
    near = (each for each in preferred if abs(each - offset_ms) <= DATE_OFF_MS)
    return next(near, round(offset_ms))
