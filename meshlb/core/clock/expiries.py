"""The types for converting between stored expiry times and the dates that clients see.

Expiry times are stored by the cluster clock, which ignores jumps of wall clocks. Redis commands see
only the date, which follows the wall clocks (see `cluster_clock`). Usually the two are equal, and
nothing is converted. But if all wall clocks are set back by an hour, the cluster clock is an hour
ahead of the date, and an EXPIREAT for 12:00 is stored as 13:00.

`TimeFrame` has that offset, and `StoredTime` carries it across a restart. After a restart, a member
has to guess the cluster clock from its wall clock until its peers confirm it. A `ClockStep` says
that the member's cluster clock itself has jumped, so that stored expiry times may need a
correction.

Spec: protocol/spec/values.md, "Time".
"""

import enum
from typing import Final, NamedTuple

from meshlb.wire.values import Value

EXPIRY_MS_MAX: Final = 2**63 - 1
"""The latest expiry that can be stored; a later one is cut to it."""


class SavedClock(NamedTuple):
    """The last certain reading of the cluster's clock; all zero if the member never had one."""

    generation: int = 0
    """A number that grows each time a majority sets the clock; of two members' clocks, the one with
    the higher number normally wins.
    """
    last_ms: int = 0
    """A time that the clock has reached."""
    date_ms: int = 0
    """The date at that time."""

    @property
    def offset_ms(self) -> int:
        """How far the clock was ahead of the date."""
        return self.last_ms - self.date_ms


class StoredTime(NamedTuple):
    """The state of the cluster clock, which a store commits together with its values."""

    known: SavedClock = SavedClock()
    certain_ms: int = 0
    """The time up to which values have certainly expired, even if the member never had a clock."""
    doubt_ms: int = 0
    """How far the member's guess of the clock was ahead of `certain_ms`."""


class TimeFrame(NamedTuple):
    """How a member's cluster clock relates to the date, and how certain that clock is."""

    offset_ms: int = 0
    """How far the clock is ahead of the date."""
    stepped_ms: int = 0
    """The sum of the clock's jumps since the process started, as when a guess was replaced."""
    doubt_ms: int = 0
    """The downtime that the guess assumes but cannot verify; the clock may be this far ahead."""
    is_guess: bool = False
    """Whether the clock is only estimated from the saved time and this member's wall clock."""
    is_disputed: bool = False
    """Whether the clock of another member contradicts the guess."""

    def offset_since(self, start_frame: TimeFrame) -> int:
        """Return what to add to a date to get clock time, for a command that is under way.

        `start_frame` is the frame in which the command started. The result includes the clock's
        jumps since then.
        """
        return start_frame.offset_ms + self.stepped_ms - start_frame.stepped_ms


class StepCause(enum.IntEnum):
    """Why a member's cluster clock has jumped."""

    NEW_GUESS = 0
    """The clock is still a guess, and the wall clock has changed."""
    CLOCK_SET = 1
    """The guess was replaced by a clock that is set."""
    OTHER_CLUSTER = 2
    """The member has joined another cluster, and taken its clock."""


class ClockStep(NamedTuple):
    """A jump of a member's cluster clock, for which it has to correct stored expiry times."""

    cause: StepCause
    by_ms: int
    shown_ms: int
    """What the clock showed after the step."""
    pause_ms: int
    """How long the member was down, as it now knows or guesses."""

    def actual_downtime_ms(self, assumed_downtime_ms: int) -> int:
        """Return the actual downtime, for a write that assumed a downtime of `assumed_downtime_ms`.

        If the member has restarted again since that write, it is unknown how the total divides
        between the two downtimes. The result then lets values expire late rather than early.
        """
        return min(assumed_downtime_ms + max(0, self.by_ms), self.pause_ms)


def with_shifted_expiry(value: Value, by_ms: int) -> Value:
    """Return `value` with its expiry, if it has one, shifted by `by_ms`, which may be negative."""
    if not (by_ms and value.expires_at_ms):
        return value
    # An expiry of 0 would mean that the value never expires.
    return Value(value.data, min(max(1, value.expires_at_ms + by_ms), EXPIRY_MS_MAX))
