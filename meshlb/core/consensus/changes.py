"""Applies the queued changes of a key exactly once, even if `proposer` has to retry.

A *change* computes a key's next value from its present one. Suppose an INCR proposes 6 in place of
5, and gets no majority of answers. The 6 may win all the same, because the next proposer finds it.
A blind retry would then increment twice.

So each record names the ballots of the attempts that it came from (`Record.earlier`). A change that
was proposed before is computed again only if none of its attempts is among these. If the record can
no longer show that (see `EARLIER_MAX`), the client is told that the outcome is unknown.

A member that is cut off meanwhile cannot ask whether its 6 has arrived. It makes the change on its
own record instead, and perhaps goes on to 7. That record keeps the ballot of the 5, and would lose
to the 6 after the cut. So it also names the unanswered attempt, which it *supersedes*; see `rank`.

Spec: protocol/spec/values.md, "Proposers" and "Minorities".
"""

from collections.abc import Iterable
from typing import Any, Final

from meshlb.core.consensus.ballots import ZERO, base_of
from meshlb.core.consensus.events import ChangeAsked
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, ChangedError, Record, Value
from meshlb.errors import NoMajorityError, ValuesError
from meshlb.records import dataclass

EARLIER_MAX: Final = 8
"""The most attempts that a record names as its origin.

A client whose change had to be proposed again more often is told that its outcome is unknown.
"""


EXPIRED_KEPT_MS: Final = 500
"""How long an expired value is kept for clients that were already waiting for it.

The value may have had a lifetime of a few milliseconds, and another node takes longer to ask for
it.
"""


@dataclass(frozen=True, slots=True)
class AppliedChanges:
    """The result of applying changes, apart from their answers."""

    record: Record
    """The record to propose; it gets its ballot later."""
    changes: int
    """How many of the changes modified the value, each on top of the one before."""
    is_end: bool
    """Whether the value replaces one that has expired."""


def apply(
    waiting: Iterable[ChangeAsked],
    record: Record,
    now: float,
    *,
    wall_ms: float,
    store: int,
    doubt_ms: int = 0,
) -> AppliedChanges:
    """Apply the `waiting` changes to `record` in order, and store in each its answer.

    Args:
        record: the record that a majority has, or may have.
        store: the number of this member's store, which the ballots of its attempts name.
        doubt_ms: how long the value of `record` is kept after its expiry, which may be a guess.
    """
    present = record.value
    expired = None
    changes = 0
    earlier = came_from(record)
    accepted = earlier[0]
    if has_expired(present, wall_ms):
        present, expired = None, present
    is_end = expired is not None
    is_missed = False
    is_marked = began_in_minority(record)
    for asked in waiting:
        asked.changes = -1
        if asked.tried and (ballot := _newest_in(asked.tried, earlier)) is not None:
            asked.answer = asked.tried[ballot]
            continue
        is_forgotten = now >= asked.known_until
        if asked.tried and (is_forgotten or _may_be_left_out(asked.tried, record.earlier)):
            asked.answer = NoMajorityError(
                "the outcome is unknown; the change may have taken effect"
            )
            continue
        if asked.base is not None:
            if base_of(asked.base) != accepted or record.accepted > asked.base:
                asked.answer = False
                continue
            is_marked = is_marked or accepted == ZERO
        if asked.since is not None and (changes or record.accepted not in (asked.since, ZERO)):
            asked.answer = ChangedError()
            continue
        has_waited = expired is not None and 0 < asked.waits_since_ms < expired.expires_at_ms
        seen = expired if has_waited else present
        after, asked.answer = asked.outcome(seen)
        if after is not None and len(after.data) > VALUE_BYTES_MAX:
            asked.answer = ValuesError("ERR", f"a value may have at most {VALUE_BYTES_MAX} bytes")
        elif after is not seen:
            is_end = is_end and (after is not None or not has_waited)
            present, expired = (None, after) if has_expired(after, wall_ms) else (after, None)
            changes += 1
        is_missed = is_missed or (asked.is_versioned and seen is None)
        asked.changes = changes
    if expired is not None and not is_missed and wall_ms < expired.expires_at_ms + EXPIRED_KEPT_MS:
        present = expired
        is_end = is_end and changes > 0
    elif expired is not None and not changes and wall_ms < expired.expires_at_ms + doubt_ms:
        present, is_end = expired, False
    others = tuple([each for each in earlier if each.proposer != store and each != ZERO])
    if is_marked and len(others) < EARLIER_MAX - 1:  # A full list means that some were left out.
        others += (ZERO,)
    return AppliedChanges(Record(ZERO, ZERO, present, others[:EARLIER_MAX]), changes, is_end)


def began_in_minority(record: Record) -> bool:
    """Return whether the key was created without the voters, so that others may offer it again.

    Later records of that key carry the mark on, as `ZERO` among their earlier attempts.
    """
    accepted = record.accepted
    return ZERO in record.earlier or bool(accepted.stamp and base_of(accepted) == ZERO)


def came_from(record: Record) -> tuple[Ballot, ...]:
    """Return the attempts whose changes are part of `record`, the latest one first."""
    return (base_of(record.accepted), *record.earlier)


def rank(record: Record, rival: Ballot) -> Ballot:
    """Return the ballot with which `record` competes against a record that has the ballot `rival`.

    A minority's record that supersedes the rival's attempt ranks as if it was made on top of that.
    It does so only against this rival, or it would beat the later changes of other minorities.
    """
    own = record.accepted
    if own.stamp and own < base_of(rival) and base_of(rival) in record.earlier:
        return rival._replace(stamp=own.stamp)
    return own


def later_of(first: Record, second: Record) -> Record:
    """Return the later of two records of a key, under the ballot with which it wins."""
    lower, higher = (first, second) if first.accepted < second.accepted else (second, first)
    ballot = rank(lower, higher.accepted)
    if ballot > higher.accepted:
        return higher._replace(accepted=ballot, value=lower.value)
    return higher


def has_expired(present: Value | None, wall_ms: float) -> bool:
    """Return whether a value has expired, and is to be treated as absent."""
    return present is not None and 0 < present.expires_at_ms <= wall_ms


def _may_be_left_out(tried: dict[Ballot, Any], earlier: tuple[Ballot, ...]) -> bool:
    """Return whether the record may have had no room to name one of the `tried` attempts."""
    return len(earlier) == EARLIER_MAX and min(tried) < min(earlier)


def _newest_in(tried: dict[Ballot, Any], earlier: tuple[Ballot, ...]) -> Ballot | None:
    return max((ballot for ballot in tried if ballot in earlier), default=None)
