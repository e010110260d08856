"""Gives the cluster a common time for expiry, which no minority of wrong wall clocks can change.

Suppose a replicated value, such as a Redis key, has ten minutes left, and one wall clock of three
jumps an hour ahead. That member must not delete the value for everybody. So members keep two times,
and neither moves in this case:

* Values expire by the cluster clock ("the clock" below). It is set once by a majority of the
  voters, and then runs by monotonic time for as long as any member does.
* The date is what clients mean by a point in time, as in EXPIREAT. It follows the wall clocks of a
  majority. The offset is the clock minus the date, usually 0.

If all three wall clocks jump, the date follows them, and the value still has its ten minutes.

A member that has just started can only guess the clock: it adds the downtime that its wall clock
shows (`doubt_ms`), which it cannot verify, to the saved time. It guesses until a peer reports a
clock that is set, or enough voters report their wall clocks to set one. When the guess is replaced,
the clock may step (jump), and stored expiry times may need a correction. The same happens when a
member joins another cluster, because each cluster has its own clock.

The clock's generation grows each time that a majority sets it, as after a restart of all members.
Of two clocks, the later generation normally wins; see `rank`.

The caller sends `report` to the peers, passes their reports to `on_report`, and calls `update`. It
then stores `to_save` together with `take_steps`.

Spec: protocol/spec/broadcast.md, B11; protocol/spec/values.md, "Time".
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from meshlb.core.clock.expiries import ClockStep, SavedClock, StepCause, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS, resumed_ms
from meshlb.core.majorities import majority_of
from meshlb.model import NodeName

DISAGREEMENT_WAIT_S: Final = 5.0
"""How long a majority of voters whose wall clocks disagree waits for further voters to say which is
right. Other waits for a peer's clock are derived from it.
"""

LONG_DOWNTIME_MS: Final = 900_000
"""An apparent downtime so long that the wall clock may be ahead instead, as with a wrong time zone.
"""

LONG_DOWNTIME_WAIT_S: Final = 600.0
"""How long a sole voter puts off setting the clock, and so deleting values, after an apparent
downtime above `LONG_DOWNTIME_MS`. That leaves time to correct its wall clock.
"""

CORRECT_AFTER_S: Final = 3.0
"""How long the date has to seem wrong before it is corrected, because a delayed report looks like a
wrong date too.
"""

DATE_TOLERANCE_MS: Final = 500
"""How far the date may be from the wall clocks of the majority. It is also the largest step of the
clock that counts as zero when expiry times are corrected.
"""

REPORT_VALID_S: Final = 10.0
"""How long a member's report of its clocks is used after it has arrived."""

READING_MAX: Final = 2**48
"""The largest number in a report; as a time, it is the year 10889. A report with a larger number is
refused.
"""


class TimeReport(NamedTuple):
    """A member's cluster clock and wall clock, as it reports them to its peers."""

    name: int
    """The clock's id, which is the time it showed when it was set; 0 while the member guesses."""
    known: SavedClock
    """The clock's generation, a time that it has certainly reached, and the date at that time."""
    wall_ms: int


class ClockPeers(NamedTuple):
    """The members whose reports `ClusterClock` takes into account."""

    voters: Collection[NodeName]
    in_same_cluster: Mapping[NodeName, bool]
    """For each peer, whether it is of this member's cluster; no entry while that is unknown."""
    has_former_clock: bool = False
    """Whether this member still has the clock of a cluster that it has left."""


class _Reading(NamedTuple):
    """A member's report, and the monotonic time at which it arrived."""

    report: TimeReport
    received_at: float

    def wall_ms(self, now: float) -> float:
        """Return what the member's wall clock shows at `now`."""
        return self.report.wall_ms + (now - self.received_at) * 1000

    def clock_ms(self, now: float) -> float:
        """Return what the member's cluster clock, or its guess of that clock, shows at `now`."""
        clock_id, known, wall_ms = self.report
        guess_ms = resumed_ms(wall_ms, last_ms=known.last_ms, offset_ms=known.offset_ms)
        return (known.last_ms if clock_id else guess_ms) + (now - self.received_at) * 1000

    def wall_only(self) -> _Reading:
        """Return the reading without its cluster clock, for a member of another cluster."""
        return self._replace(report=TimeReport(0, SavedClock(), self.report.wall_ms))


class ClusterClock:
    """One member's cluster clock, by which values expire, and the date that its clients see.

    `update` adjusts both to the peers' reports. In all methods, `now` is monotonic time in
    seconds, and `wall_ms` is this member's wall clock.

    Attributes:
        frame: how the clock relates to the date, and how certain it is.
    """

    def __init__(self, me: NodeName, stored: StoredTime, now: float, wall_ms: float) -> None:
        """Start with a guess of the clock, from the `stored` time and the wall clock."""
        saved = stored.known
        self._own_name = me
        self._saved = saved
        self._started_at = now
        # This is the saved time, plus the downtime that the wall clock shows.
        guess_ms = resumed_ms(wall_ms, last_ms=saved.last_ms, offset_ms=saved.offset_ms)
        self._ahead_ms = guess_ms - now * 1000
        """How far the clock is ahead of monotonic time."""
        doubt_ms = round(guess_ms - stored.certain_ms)  # The downtime that the guess assumes.
        self._steps: list[ClockStep] = []
        if doubt_ms < stored.doubt_ms - DATE_TOLERANCE_MS:
            # The previous process assumed a longer downtime, so the guess has stepped back.
            step_ms = doubt_ms - stored.doubt_ms
            self._steps.append(ClockStep(StepCause.NEW_GUESS, step_ms, int(guess_ms), doubt_ms))

        self.is_of_former_cluster = False
        """Whether this is the clock of a cluster that the member has left."""
        self.generation = saved.generation
        self.clock_id = 0
        """The clock's id, which is the time it showed when it was set; 0 while it is a guess."""
        self._readings: dict[NodeName, _Reading] = {}
        self._majority_present_since = self._date_wrong_since = math.inf
        """Since when a majority has been present without settling the clock, and since when the
        date has seemed wrong. Each is infinity while that is not the case."""
        self._confirmed_offset_ms: int | None = None
        """The latest offset on which the wall clocks of a majority have agreed."""
        self._lowest_offset_ms = saved.offset_ms
        """The lowest offset that may be right, as of the last reports of a majority."""
        self.frame = TimeFrame(
            offset_ms=_snap_offset(guess_ms - wall_ms, (0, saved.offset_ms)),
            doubt_ms=doubt_ms,
            is_guess=True,  # Until a peer reports a clock that is set, or the voters set one.
        )

    def date_ms(self, now: float) -> int:
        """Return the date in milliseconds since 1970."""
        return int(now * 1000 + self._ahead_ms) - self.frame.offset_ms

    def clock_ms(self, now: float) -> int:
        """Return the time by which values expire."""
        return int(now * 1000 + self._ahead_ms)

    def last_certain(self, now: float) -> SavedClock:
        """Return the latest time that the clock has certainly reached, and the date then."""
        if self.clock_id:
            return SavedClock(self.generation, self.clock_ms(now), max(0, self.date_ms(now)))
        if not self._saved.last_ms:
            return self._saved  # This member has never had a clock, so all fields are zero.
        # The clock is a guess, so leave out the downtime that it merely assumes.
        last_ms = self.clock_ms(now) - self.frame.doubt_ms
        return SavedClock(self.generation, last_ms, max(0, last_ms - self._saved.offset_ms))

    def to_save(self, now: float) -> StoredTime:
        """Return the time to store for the next start.

        Until a majority has confirmed the date, this has the latest date that may be right. If the
        date came from a slow wall clock, its correction would otherwise look like downtime.
        """
        known = self.last_certain(now)
        if self.clock_id and known.offset_ms != self._confirmed_offset_ms:
            known = known._replace(
                date_ms=max(known.date_ms, known.last_ms - self._lowest_offset_ms)
            )
        return StoredTime(known, self.clock_ms(now) - self.frame.doubt_ms, self.frame.doubt_ms)

    def take_steps(self) -> list[ClockStep]:
        """Return the clock's jumps since the last call; store them together with `to_save`."""
        steps = self._steps
        self._steps = []
        return steps

    @property
    def rank(self) -> tuple[int, int]:
        """The precedence of the clock: the later generation wins, then the one set earlier."""
        return self.generation, -self.clock_id

    # Reports -----------------------------------------------------------------------------

    def report(self, now: float, wall_ms: float) -> TimeReport:
        """Return the report to send to the peers."""
        if self.is_of_former_cluster:
            # The new cluster must not adopt the former one's clock, so report only the wall clock.
            return TimeReport(0, SavedClock(), int(wall_ms))
        return TimeReport(self.clock_id, self.last_certain(now), int(wall_ms))

    def on_report(self, member: NodeName, report: TimeReport, now: float) -> None:
        """Record the report of `member`; raise `ValueError` if a number is out of range."""
        if max(map(abs, (report.name, *report.known, report.wall_ms))) > READING_MAX:
            raise ValueError("a number in the time report is out of range")
        self._readings[member] = _Reading(report, now)

    def has_reports_from(self, members: Iterable[NodeName]) -> bool:
        return all(member in self._readings for member in members)

    def forget(self, member: NodeName) -> None:
        """Drop the report of a member whose stream has closed."""
        self._readings.pop(member, None)

    # Setting the clock and the date ------------------------------------------------------

    def update(self, now: float, wall_ms: float, peers: ClockPeers) -> bool:
        """Adopt or set the clock, and correct the date; return whether anything has changed.

        A member that knows no voters sets no clock, as it may be about to join a cluster that has
        one.
        """
        previous_state = self.frame, self.rank, self.is_of_former_cluster
        self._update(now, wall_ms, peers)
        return (
            bool(self._steps)
            or (self.frame, self.rank, self.is_of_former_cluster) != previous_state
        )

    def _update(self, now: float, wall_ms: float, peers: ClockPeers) -> None:
        voters, in_same_cluster, self.is_of_former_cluster = peers
        fresh = {
            name: reading
            for name, reading in self._readings.items()
            if now < reading.received_at + REPORT_VALID_S
        }
        # Of a peer in another cluster, only the wall clock counts.
        readings = {
            name: reading if in_same_cluster[name] else reading.wall_only()
            for name, reading in fresh.items()
            if name in in_same_cluster
        }
        if self.is_of_former_cluster:
            voters_present = sum(
                name == self._own_name or in_same_cluster.get(name, False) for name in voters
            )
            self._switch_to_new_cluster(
                readings.values(), now, has_majority=voters_present >= majority_of(len(voters))
            )
            return

        own = readings[self._own_name] = _Reading(self.report(now, wall_ms), now)
        votes = [readings[name] for name in sorted(voters) if name in readings]
        quorum = majority_of(len(voters))
        is_sole_voter = tuple(voters) == (self._own_name,)

        # First, consider each clock that a peer reports as set, which gives it a `name` (an id).
        # One of generation 0 was set by a single node, and counts only if it comes from a voter.
        for name, reading in readings.items():
            is_trusted = reading.report.known.generation or name in voters
            if reading is not own and reading.report.name and is_trusted:
                self._adopt_if_better(reading, votes, quorum, now)

        # If there was no clock to adopt, try to set one.
        if not self.clock_id and is_sole_voter:
            self._set_as_sole_voter(now, wall_ms, has_peers=len(readings) > 1)
        elif not self.clock_id and len(voters) > 1:
            self._set_by_vote(votes, quorum, now, has_all=len(votes) == len(voters))

        if self.clock_id:  # The clock is set, so only the date follows the wall clocks.
            if len(voters) == 1:  # The other members are about to become voters, so they count.
                votes = [readings[name] for name in sorted(readings)]
                quorum = majority_of(len(readings))
            self._correct_date(votes, quorum, now)
            return

        # The clock is still a guess, so it follows a jump of this member's wall clock.
        # `DRIFT_MS` is the most by which two clocks may differ and still agree.
        if not is_sole_voter and abs(own.clock_ms(now) - self.clock_ms(now)) > DRIFT_MS:
            self._step(own.clock_ms(now) - now * 1000, StepCause.NEW_GUESS, now)
        self._correct_date([own], 1, now)  # With a quorum of 1, the date is our wall clock's.
        skews_ms = (abs(reading.clock_ms(now) - self.clock_ms(now)) for reading in fresh.values())
        self.frame = self.frame._replace(is_disputed=max(skews_ms, default=0) > DRIFT_MS)

    def _switch_to_new_cluster(
        self, readings: Iterable[_Reading], now: float, *, has_majority: bool
    ) -> None:
        """Take the clock of the cluster that this member has joined, once a peer reports it.

        If a majority is present for a while and reports no clock, this member's date becomes the
        clock, because the members that had one may be lost.
        """
        reading = next((candidate for candidate in readings if candidate.report.name), None)
        self._majority_present_since = (
            min(self._majority_present_since, now) if has_majority else math.inf
        )
        if reading is None and now < self._majority_present_since + 2 * DISAGREEMENT_WAIT_S:
            return  # A clock may still be reported.
        if reading is None:
            # Make up the report of a clock of generation 1 that shows the date.
            date_ms = self.date_ms(now)
            reading = _Reading(TimeReport(date_ms, SavedClock(1, date_ms, date_ms), date_ms), now)

        clock_id, new_clock, _ = reading.report
        if not self.clock_id:
            # Settle this member's guess first. Its own date and the cluster's each imply a
            # downtime, and the shorter one is used.
            own_clock = self.last_certain(now)
            cluster_date_ms = reading.clock_ms(now) - new_clock.offset_ms
            clock_ms = resumed_ms(
                cluster_date_ms, last_ms=own_clock.last_ms, offset_ms=own_clock.offset_ms
            )
            self._set_clock(min(clock_ms - now * 1000, self._ahead_ms), own_clock.offset_ms, now)

        self._step(new_clock.last_ms - reading.received_at * 1000, StepCause.OTHER_CLUSTER, now)
        self._set_clock(self._ahead_ms, new_clock.offset_ms, now)
        self.generation = max(1, new_clock.generation)
        self.clock_id = clock_id
        self.is_of_former_cluster = False
        self._confirmed_offset_ms = None
        self._lowest_offset_ms = new_clock.offset_ms

    def _adopt_if_better(
        self, reading: _Reading, votes: list[_Reading], quorum: int, now: float
    ) -> None:
        """Adopt a peer's clock if it wins by its `rank`, or because a majority uses it.

        `votes` are the readings of the voters. Spec: protocol/spec/values.md, E51.
        """
        clock_id, (generation, clock_ms, date_ms), _ = reading.report
        ahead_ms = clock_ms - reading.received_at * 1000
        clock_ids = [vote.report.name for vote in votes]
        peer_votes = clock_ids.count(clock_id)
        own_votes = clock_ids.count(self.clock_id)
        is_far_apart = abs(ahead_ms - self._ahead_ms) > DRIFT_MS

        if not self.clock_id:
            # A set clock beats a guess, unless this member has saved a later generation and no
            # majority uses that clock.
            is_better = max(1, generation) >= self.generation or peer_votes >= quorum
        elif is_far_apart and max(peer_votes, own_votes) >= quorum > 1:
            # The majority decides, because a newcomer's generation may be of another cluster.
            is_better = peer_votes > own_votes
        else:
            is_better = (generation, -clock_id) > self.rank

        if is_better:
            self.generation = max(1, generation)  # Generation 0 is for an unshared clock.
            self.clock_id = clock_id
            self._set_clock(ahead_ms, clock_ms - date_ms, now)
        elif clock_id == self.clock_id and max(1, generation) >= self.generation:
            # Both use the same clock. Delayed reports and suspended machines only make it lag, so
            # the later reading is the more accurate one.
            self.generation = max(1, generation)
            self._set_clock(max(ahead_ms, self._ahead_ms), self.frame.offset_ms, now)

    def _set_by_vote(
        self, votes: list[_Reading], quorum: int, now: float, *, has_all: bool
    ) -> None:
        """Set the clock to the latest time that the wall clocks of a majority have reached.

        `votes` are the readings of the voters, and `has_all` says that no voter's is missing.
        """
        if len(votes) < quorum:
            self._majority_present_since = math.inf
            return

        walls_ms = sorted(vote.wall_ms(now) for vote in votes)
        earliest_ms, latest_ms = majority_range(walls_ms, quorum)
        # Resume from the most recent clock that any of these voters has saved.
        known = max(vote.report.known for vote in votes)
        generation = known.generation
        last_ms = known.last_ms
        offset_ms = known.offset_ms

        is_agreed = sum(abs(wall_ms - earliest_ms) <= DRIFT_MS for wall_ms in walls_ms) >= quorum
        self._majority_present_since = min(self._majority_present_since, now)
        if not (is_agreed or has_all or now >= self._majority_present_since + DISAGREEMENT_WAIT_S):
            return  # The wall clocks disagree, and a further voter may still say which is right.

        clock_ms = resumed_ms(earliest_ms, last_ms=last_ms, offset_ms=offset_ms)
        # A wall clock that is before the last saved time is slow, and must not give the date.
        is_plausible = earliest_ms >= min(last_ms, known.date_ms) - DRIFT_MS
        date_ms = earliest_ms if is_plausible else latest_ms
        self.generation = generation + 1
        self.clock_id = max(1, int(clock_ms))  # An id of 0 would mean a guess.
        self._set_clock(
            clock_ms - now * 1000, _snap_offset(clock_ms - date_ms, (0, offset_ms)), now
        )

    def _set_as_sole_voter(self, now: float, wall_ms: float, *, has_peers: bool) -> None:
        """Set the clock as the only voter, unless the guess may yet turn out to be wrong."""
        known = self.last_certain(now)
        guess_ms = now * 1000 + self._ahead_ms
        uptime_s = now - self._started_at
        clock_ms = resumed_ms(wall_ms, last_ms=known.last_ms, offset_ms=known.offset_ms)
        # The downtime seems very long, and the wall clock has not been set back since the start.
        may_be_ahead = self.frame.doubt_ms > LONG_DOWNTIME_MS and clock_ms > guess_ms - DRIFT_MS

        if self.generation and uptime_s < DISAGREEMENT_WAIT_S:
            return  # This node has shared its clock with members that may still be running.
        if may_be_ahead and known.last_ms and uptime_s < LONG_DOWNTIME_WAIT_S and not has_peers:
            return  # Leave time to correct the wall clock, before values expire by it.

        clock_ms = min(clock_ms, guess_ms)
        self.clock_id = max(1, int(clock_ms))
        self._set_clock(
            clock_ms - now * 1000, _snap_offset(clock_ms - wall_ms, (0, known.offset_ms)), now
        )

    def _set_clock(self, ahead_ms: float, offset_ms: int, now: float) -> None:
        """Set the clock to `ahead_ms` ahead of monotonic time; it is then no longer a guess."""
        self._step(ahead_ms, StepCause.CLOCK_SET if self.frame.is_guess else None, now)
        self.frame = TimeFrame(offset_ms=offset_ms, stepped_ms=self.frame.stepped_ms)

    def _step(self, ahead_ms: float, cause: StepCause | None, now: float) -> None:
        """Make the clock jump, so that it is `ahead_ms` ahead of monotonic time.

        With a `cause`, the step is recorded, because stored expiry times have to be corrected for
        it.
        """
        step_ms = round(ahead_ms - self._ahead_ms)
        self._ahead_ms = ahead_ms
        # A small step needs no correction.
        step_ms = step_ms if abs(step_ms) > DATE_TOLERANCE_MS else 0
        frame = self.frame
        doubt_ms = frame.doubt_ms + step_ms
        # `stepped_ms` is the sum of all jumps since this process started.
        self.frame = frame._replace(stepped_ms=frame.stepped_ms + step_ms, doubt_ms=doubt_ms)
        if cause is not None:
            self._steps.append(ClockStep(cause, step_ms, self.clock_ms(now), doubt_ms))

    def _correct_date(self, votes: list[_Reading], quorum: int, now: float) -> None:
        """Move the date if the wall clocks of a majority are all ahead of it, or all behind."""
        if len(votes) < quorum:
            self._date_wrong_since = math.inf
            return

        earliest_ms, latest_ms = majority_range(sorted(vote.wall_ms(now) for vote in votes), quorum)
        date_ms = min(max(self.date_ms(now), earliest_ms), latest_ms)
        # Prefer an offset that other members use, so that a client reads back the date that it has
        # set, at any member.
        offsets_in_use = [vote.report.known.offset_ms for vote in votes if vote.report.name]
        offset_ms = _snap_offset(
            self.clock_ms(now) - date_ms, (0, *offsets_in_use, self.frame.offset_ms)
        )

        if self.clock_id:  # `to_save` needs to know how certain the date is.
            self._lowest_offset_ms = _snap_offset(self.clock_ms(now) - latest_ms, (offset_ms,))
            if latest_ms - earliest_ms <= DRIFT_MS:
                self._confirmed_offset_ms = offset_ms

        # A small change applies at once. A large one has to persist first, because a delayed
        # report looks like a wrong date too.
        self._date_wrong_since = min(self._date_wrong_since, now)
        is_certain = quorum == 1 or now >= self._date_wrong_since + CORRECT_AFTER_S
        if is_certain or abs(offset_ms - self.frame.offset_ms) <= DATE_TOLERANCE_MS:
            self._date_wrong_since = math.inf
            self.frame = self.frame._replace(offset_ms=offset_ms)

    def outrank_standalone_peers(self) -> None:
        """Make this clock win over that of a node which has set its own alone (generation 0).

        Call this if this member has values that expire by its clock.
        """
        reports = (reading.report for reading in self._readings.values())
        if self.clock_id and any(report.name and not report.known.generation for report in reports):
            self.generation = max(1, self.generation)


def majority_range(wall_clocks_ms: list[float], quorum: int) -> tuple[float, float]:
    """Return the range that has the true time, if fewer than `quorum` wall clocks are wrong.

    `wall_clocks_ms` must be sorted. If there is an odd number of voters and all are included, both
    ends of the range are the median.
    """
    return wall_clocks_ms[-quorum], wall_clocks_ms[quorum - 1]


def _snap_offset(offset_ms: float, preferred: Iterable[int]) -> int:
    """Return the first of the `preferred` offsets that is accurate enough, or else `offset_ms`."""
    near = (candidate for candidate in preferred if abs(candidate - offset_ms) <= DATE_TOLERANCE_MS)
    return next(near, round(offset_ms))
