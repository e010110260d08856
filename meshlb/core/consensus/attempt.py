"""The state of one attempt to read or change a key; `proposer` has the diagram of its phases."""

import enum
import math
import random
from collections.abc import Sequence
from dataclasses import field
from typing import Final

from meshlb.core.consensus.ballots import (
    ZERO,
    list_number_of,
)
from meshlb.core.consensus.events import (
    ChangeRequested,
)
from meshlb.core.consensus.send_window import (
    SendWindow,
)
from meshlb.core.consensus.state import NO_QUORUM, NO_RECORD, Quorum
from meshlb.core.consensus.value import Ballot, Record
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import (
    Accept,
    Look,
    Prepare,
    RecordAnswer,
    ValueKey,
    Vote,
)

RESEND_S: Final = 1.0
"""How long to wait before asking a silent voter again.

It may have dropped the request because it could not write to its disk. But if it is only busy,
asking again gives it more to do. A lost stream needs no time-out, since all open requests are sent
again on the new one.
"""

STAMP_RANDOM_BITS: Final = 20
"""The random bits of a `Ballot.stamp`, below its 43 bits of milliseconds."""

AGREED: Final = RecordAnswer(0, Vote.DONE, ZERO, ZERO, None, ())
"""Stands for a plain yes in `Attempt.answers`: the voter has accepted the value, or has the same
record as the reader. On the wire that is an `Agreed`.
"""


class WallClockEstimate:
    """The wall clock, estimated from the last reading that this node was given."""

    def __init__(self) -> None:
        self.offset_ms: float | None = None
        """How far it is ahead of the monotonic clock; None: unknown, and nothing expires."""

    def wall_ms(self, now: float) -> float:
        """Return the milliseconds since 1970, or 0 if the wall clock is unknown."""
        return 0.0 if self.offset_ms is None else now * 1000 + self.offset_ms

    def stamp(self, now: float, rng: random.Random) -> int:
        """Return a unique stamp for a change in a minority; of two changes, the later one wins."""
        return int(self.wall_ms(now)) << STAMP_RANDOM_BITS | rng.getrandbits(STAMP_RANDOM_BITS)


class AttemptPhase(enum.Enum):
    """What an attempt is waiting for."""

    LOOK = enum.auto()
    """The answers to a read that makes no promise."""
    PREPARE = enum.auto()
    ACCEPT = enum.auto()
    BACKOFF = enum.auto()
    """A timer; no request is open."""
    FETCH = enum.auto()
    """The value and its version, from a delegate."""
    REPLACE = enum.auto()
    """The result of a compare-and-swap at a delegate."""
    TURN = enum.auto()
    """Its turn to send a large value; no request is open."""


LOOK, PREPARE, ACCEPT, BACKOFF, FETCH, REPLACE, TURN = AttemptPhase
DONE: Final = Vote.DONE
"""`Vote.DONE` as a global name, because looking up an attribute of an enum is slower."""


@dataclass(slots=True)
class Attempt:
    """The queued changes of one key, and the state of the Paxos round that carries them out."""

    key: ValueKey
    queue: list[ChangeRequested]
    phase: AttemptPhase = BACKOFF
    request: int = 0
    """The number of the latest request, which its answers repeat."""
    quorum: Quorum = NO_QUORUM
    """The members that vote on this key, and how many of them are a majority."""
    message: Prepare | Accept | Look | None = None
    """The request that the voters are asked to answer now."""
    recipients: Sequence[NodeName] = ()
    """The few voters that were asked first, or the delegate; empty if all voters were asked."""
    answers: dict[NodeName, RecordAnswer] = field(default_factory=dict)
    has_refusal: bool = False
    """Whether any voter has ever answered anything other than `DONE`."""
    leased_until: dict[Ballot, float] = field(default_factory=dict)
    """For each accepted ballot, until when its writer may still read that value under a lease.

    Until then, promises are valid only together with the promise of that writer.
    """
    can_back_lease: bool = True
    """Whether the answers can back a read lease; False once a voter may have ended its lease."""
    local_record: Record = NO_RECORD
    """The record that this node had when it asked."""
    computed_reads: int = 0
    """How many of the queued changes were applied to `local_record` and turned out to be reads."""
    write_count: int = 0
    """How many of the queued changes modified the value, each on top of the one before."""
    proposed: Record = NO_RECORD
    """The record that results from the queued changes."""
    source_ballot: Ballot = ZERO
    """The ballot of the record from which `proposed` was computed."""
    batch_size: int = 0
    """How many of the queued changes the present phase covers, from the first one."""
    look_count: int = 0
    """How many Looks were sent for this batch; at `LOOKS_MAX` a Prepare comes next."""
    backoff_count: int = 0
    sent_at: float = 0.0
    """When the request was sent; in TURN, since when the wait has not extended the deadlines."""
    resend_at: float = 0.0
    extra_promises_until: float = math.inf
    """When to stop waiting for promises beyond a majority; see `_missing_promises`."""
    replaces_expired: bool = False
    """Whether `proposed` replaces a value that has expired."""
    expiry_ballots: set[Ballot] = field(default_factory=set)
    """The ballots under which an expired value was proposed to be replaced."""
    must_report_expiry: bool = False
    """Whether one of `expiry_ballots` has taken effect, so that the expiry has to be reported."""
    failed_delegates: tuple[NodeName, ...] = ()
    """The delegates that have failed in this attempt."""
    window: SendWindow | None = None
    """The window in which the present batch has its turn, or waits for it."""


def is_final(accepted: Ballot, list_number: int) -> bool:
    """Return whether a record that a majority has is final, so that a read may return it.

    `list_number` is that of the current list of voters. If the record was accepted under a list two
    or more before that one, an attempt that did not see it may still be under way. And a change
    made in a minority (with a stamp) loses to an attempt that did not see it.
    """
    return accepted == ZERO or (accepted.stamp == 0 and list_number_of(accepted) >= list_number - 1)
