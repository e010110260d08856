"""The types for converting between stored expiry times and the dates that clients see.

Expiry times are stored by the cluster's *clock*, which ignores steps of wall clocks. Commands see
only the *date*, which follows them (see `cluster_clock`). Usually the two are equal, and nothing is
converted. But if all wall clocks are set back by an hour, the clock is an hour ahead of the date,
and an EXPIREAT for 12:00 is stored as 13:00.

`TimeFrame` has that offset, and `StoredTime` carries it across a restart. A `ClockStep` says that a
member's clock itself has moved, so that stored expiry times may need a correction.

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
    last_ms: int = 0
    """A time that the clock has reached."""
    date_ms: int = 0
    """The date at that time."""

    @property
    def offset_ms(self) -> int:
        """How far the clock was ahead of the date."""
        return self.last_ms - self.date_ms


class StoredTime(NamedTuple):
    """The time of a store, which is committed together with its values."""

    known: SavedClock = SavedClock()
    certain_ms: int = 0
    """The time up to which values have certainly expired, also if no clock is `known`."""
    doubt_ms: int = 0
    """How far the member's guess was ahead of that time."""


class TimeFrame(NamedTuple):
    """How a member's clock relates to the date, and how certain it is."""

    offset_ms: int = 0
    """How far the clock is ahead of the date."""
    stepped_ms: int = 0
    """The sum of the clock's steps since the start, as when a guess was replaced."""
    doubt_ms: int = 0
    """How long the member was off according to its guess, which may be that far ahead."""
    is_guess: bool = False
    is_disputed: bool = False
    """Whether the clock of another member contradicts the guess."""

    def offset_since(self, began: "TimeFrame") -> int:
        """Return the offset from dates to the clock, for a command that started in `began`."""
        return began.offset_ms + self.stepped_ms - began.stepped_ms


class StepCause(enum.IntEnum):
    """Why a member's clock has stepped."""

    NEW_GUESS = 0
    CLOCK_SET = 1
    OTHER_CLUSTER = 2


class ClockStep(NamedTuple):
    """A step of a member's clock, for which it has to correct stored expiry times."""

    cause: StepCause
    by_ms: int
    shown_ms: int
    """What the clock showed after the step."""
    pause_ms: int
    """How long the member was off, as it now knows or guesses."""

    def corrected(self, doubt_ms: int) -> int:
        """Return the actual downtime, for a write that assumed a downtime of `doubt_ms`.

        If the member has started again since that change, nobody knows how the pause divides
        between the two starts. The result then lets values end late rather than early.
        """
        return min(doubt_ms + max(0, self.by_ms), self.pause_ms)


def moved(value: Value, by_ms: int) -> Value:
    """Return `value` with its expiry postponed, if it has one."""
    if not (by_ms and value.expires_at_ms):
        return value
    return Value(value.data, min(max(1, value.expires_at_ms + by_ms), EXPIRY_MS_MAX))
