"""Applies the queued changes of a key exactly once, even if `proposer` has to retry.

A change is a function that computes a key's next value from its current one. Suppose an INCR
proposes 6 in place of 5, and gets no majority of answers. The 6 may win all the same, because the
next proposer finds it. A blind retry would then increment twice.

So each record names the ballots of the attempts (Paxos rounds) that it came from, in
`Record.earlier`. A change that was proposed before is computed again only if none of its attempts
is among these. If the record can no longer show that (see `EARLIER_MAX`), the client is told that
the outcome is unknown.

A member that is cut off meanwhile cannot ask whether its 6 has arrived. It makes the change on its
own record instead, and perhaps goes on to 7. Such a change in a minority keeps the ballot of the 5,
and only adds a timestamp to it (`Ballot.stamp`). It would lose to the 6 when the partition heals.
So the record also names the unanswered attempt, and thereby supersedes it; see `effective_ballot`.

Spec: protocol/spec/values.md, "Proposers" and "Minorities".
"""

from collections.abc import Iterable
from typing import Any, Final

from meshlb.core.consensus.ballots import ZERO, without_stamp
from meshlb.core.consensus.events import ChangeRequested
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, ChangedError, Record, Value
from meshlb.errors import NoMajorityError, RedisLimit, ValuesError
from meshlb.records import dataclass

EARLIER_MAX: Final = 8
"""The most ballots in `Record.earlier`, the list of the attempts that a record builds on.

If the attempts of a retried change may have dropped off that list, its client is told that the
outcome is unknown.
"""

_TOO_LARGE: Final = f"a value may have at most {VALUE_BYTES_MAX} bytes"


EXPIRED_KEPT_MS: Final = 500
"""How long an expired value is kept for clients that were already waiting for it.

The value may have had a lifetime of a few milliseconds, and another node takes longer to ask for
it.
"""


@dataclass(frozen=True, slots=True)
class AppliedChanges:
    """The result of applying a key's queued changes; their answers are in the requests."""

    record: Record
    """The record to propose; it gets its ballot later."""
    write_count: int
    """How many of the changes modified the value, each on top of the one before."""
    replaces_expired: bool
    """Whether the value replaces one that has expired."""


def apply_changes(
    waiting: Iterable[ChangeRequested],
    record: Record,
    now: float,
    *,
    wall_ms: float,
    store: int,
    doubt_ms: int = 0,
) -> AppliedChanges:
    """Apply the `waiting` changes to `record` in order, and store each answer in its request.

    Args:
        record: the record that a majority has, or may have.
        store: this member's store id, which is the `proposer` in the ballots of its attempts.
        wall_ms: the time by which values expire; `now` is monotonic, and is for deadlines.
        doubt_ms: how long the value of `record` is kept after its expiry, because the clock is
            only a guess so far.
    """
    # The value is in `live` while it lives, and in `expired` otherwise.
    live = record.value
    expired = None
    writes = 0
    ancestry = ancestry_of(record)
    base_ballot = ancestry[0]
    if has_expired(live, wall_ms):
        live, expired = None, live
    replaces_expired = expired is not None
    saw_none = False  # Whether a client gets a version that stands for "no value".
    # The mark says that the key was created in a minority, and passes on to the new record.
    has_minority_mark = began_in_minority(record)

    for change in waiting:
        change.writes_seen = -1  # Unknown, unless the change is computed below.

        # `proposals` has the ballot and the answer of each earlier attempt with this change. If one
        # of them has won, its answer stands.
        if change.proposals and (ballot := _newest_in(change.proposals, ancestry)) is not None:
            change.answer = change.proposals[ballot]
            continue
        # An earlier attempt may have won without leaving a trace, so a retry might apply it twice.
        # After `verifiable_until`, the tombstone that would show it may be gone.
        is_too_old = now >= change.verifiable_until
        if change.proposals and (is_too_old or _may_be_left_out(change.proposals, record.earlier)):
            change.answer = NoMajorityError(
                "the outcome is unknown; the change may have taken effect"
            )
            continue
        # A record that the voters may lack is offered to them. They take it only if they still have
        # the attempt that it builds on, and no later change on top of that.
        if change.offered is not None:
            if without_stamp(change.offered) != base_ballot or record.accepted > change.offered:
                change.answer = False
                continue
            has_minority_mark = has_minority_mark or base_ballot == ZERO
        # A compare-and-swap fails if the version differs. Without a record, any version matches.
        if change.if_version is not None and (
            writes or record.accepted not in (change.if_version, ZERO)
        ):
            change.answer = ChangedError()
            continue

        # A client that was already waiting when the value expired still gets to see it.
        sees_expired = expired is not None and 0 < change.waits_since_ms < expired.expires_at_ms
        before = expired if sees_expired else live
        after, change.answer = change.outcome(before)
        if after is not None and len(after.data) > VALUE_BYTES_MAX:
            change.answer = ValuesError("ERR", _TOO_LARGE, limit=RedisLimit.VALUE)
        elif after is not before:
            # If such a client deletes the value, that is a deletion and not an expiry.
            replaces_expired = replaces_expired and (after is not None or not sees_expired)
            live, expired = (None, after) if has_expired(after, wall_ms) else (after, None)
            writes += 1
        saw_none = saw_none or (change.is_versioned and before is None)
        change.writes_seen = writes

    if expired is not None and not saw_none and wall_ms < expired.expires_at_ms + EXPIRED_KEPT_MS:
        # Keep the expired value briefly, for other clients that were already waiting.
        live = expired
        replaces_expired = replaces_expired and writes > 0
    elif expired is not None and not writes and wall_ms < expired.expires_at_ms + doubt_ms:
        # The clock may be fast, so the value is only hidden from clients.
        live, replaces_expired = expired, False

    # The new record names the attempts of other proposers; its own ballot will name this one.
    others = tuple([origin for origin in ancestry if origin.proposer != store and origin != ZERO])
    # The mark must not fill the list, because a full list means that attempts were left out.
    if has_minority_mark and len(others) < EARLIER_MAX - 1:
        others += (ZERO,)
    return AppliedChanges(Record(ZERO, ZERO, live, others[:EARLIER_MAX]), writes, replaces_expired)


def began_in_minority(record: Record) -> bool:
    """Return whether the key was created without the voters, who may thus be offered it again.

    Later records of that key inherit this mark, as the ballot `ZERO` in `Record.earlier`.
    """
    accepted = record.accepted
    return ZERO in record.earlier or bool(accepted.stamp and without_stamp(accepted) == ZERO)


def ancestry_of(record: Record) -> tuple[Ballot, ...]:
    """Return the ballots of the attempts whose changes are part of `record`, the latest first."""
    return (without_stamp(record.accepted), *record.earlier)


def effective_ballot(record: Record, rival: Ballot) -> Ballot:
    """Return the ballot with which `record` competes against a record that has the ballot `rival`.

    That is usually its own ballot. But if `record` was made in a minority and supersedes the
    rival's attempt, it ranks as if it had been made on top of that attempt. It does so only against
    this rival, or it would beat the later changes of other minorities.
    """
    own = record.accepted
    if own.stamp and own < without_stamp(rival) and without_stamp(rival) in record.earlier:
        return rival._replace(stamp=own.stamp)
    return own


def later_of(first: Record, second: Record) -> Record:
    """Return the record that wins among two of the same key, with the ballot that it wins by."""
    lower, higher = (first, second) if first.accepted < second.accepted else (second, first)
    ballot = effective_ballot(lower, higher.accepted)
    if ballot > higher.accepted:  # `lower` supersedes the attempt of `higher`.
        return higher._replace(accepted=ballot, value=lower.value)
    return higher


def has_expired(value: Value | None, wall_ms: float) -> bool:
    """Return whether a value has expired, and is to be treated as absent."""
    return value is not None and 0 < value.expires_at_ms <= wall_ms


def _may_be_left_out(tried: dict[Ballot, Any], earlier: tuple[Ballot, ...]) -> bool:
    """Return whether one of the `tried` attempts may have dropped off the full list `earlier`."""
    return len(earlier) == EARLIER_MAX and min(tried) < min(earlier)


def _newest_in(tried: dict[Ballot, Any], earlier: tuple[Ballot, ...]) -> Ballot | None:
    """Return the latest of the `tried` ballots that is in `earlier`, or None if there is none."""
    return max((ballot for ballot in tried if ballot in earlier), default=None)
