"""Paxos ballots that stay unique across restarts, and ordered across changes of the voters.

The voters (the Paxos acceptors) change over time, and each list of voters has a number. An attempt
under an earlier list must never outrank one under a later list, wherever the two were made. So a
ballot's `counter` has the list number in its upper bits, and a count in its lower ones: count 2
under list 4 outranks count 900 under list 3. Counts are reserved on disk, so that a restarted node
reuses none.

Ballots compare by `counter`, then by `proposer` (the random id of the proposer's database, its
store id), then by `stamp`, a timestamp that is 0 unless the value was changed without a majority.

Spec: protocol/spec/values.md, "Ballots".
"""

from typing import Final

from meshlb.core.consensus.value import Ballot

COUNT_BITS: Final = 43
"""The bits of the count; at 10,000 changes a second they last for 28 years."""

COUNT_MAX: Final = (1 << COUNT_BITS) - 1
"""The greatest count that a ballot can have."""

COUNT_ADOPTED_MAX: Final = COUNT_MAX // 2
"""The greatest count adopted from a peer; no honest member ever reaches it."""

LISTS_MAX: Final = 1 << 20
"""The most lists of voters in a cluster's life; it keeps a counter within 63 bits, for storage."""

COUNTS_PER_RESERVATION: Final = 1 << 20
"""How many counts are reserved on disk at a time, so that a restarted node never reuses one."""

ZERO: Final = Ballot(0, 0)
"""The ballot below every attempt: nothing has been accepted yet."""


def list_number_of(ballot: Ballot) -> int:
    """Return the number of the list of voters that `ballot` was made under."""
    return ballot.counter >> COUNT_BITS


def next_ballot(ballot: Ballot) -> Ballot:
    """Return the ballot that an acceptor of `ballot` promises to the same proposer in advance.

    The proposer uses it without a prepare phase, but only if a majority has accepted `ballot`.
    """
    return tuple.__new__(Ballot, (ballot[0] + 1, ballot[1], 0))  # Twice as fast as `Ballot`.


def without_stamp(ballot: Ballot) -> Ballot:
    """Return `ballot` without its stamp, which leaves the ballot of a Paxos attempt.

    A change that is made without a majority keeps the ballot of the record that it replaces, and
    only raises the stamp. So the result names the attempt that such a change builds on.
    """
    return ballot if ballot.stamp == 0 else Ballot(ballot.counter, ballot.proposer)


def is_outbid(ballot: Ballot, promised: Ballot) -> bool:
    """Return whether an acceptor that has promised `promised` rejects the attempt of `ballot`.

    Two proposers with the same counter also exclude each other. So for each key and counter at most
    one proposer has its value accepted, and a minority's change on top of that ranks below all
    later attempts.
    """
    if ballot == promised:
        return False
    if ballot.counter == promised.counter:
        return ballot.proposer != promised.proposer
    return ballot.counter < promised.counter


def is_settled(accepted: Ballot, promised: Ballot, known: Ballot) -> bool:
    """Return whether a voter has accepted the ballot `known`, and no other attempt is under way.

    A promise of `next_ballot(accepted)` is not a sign of another attempt, since it comes with each
    Accept.
    """
    return accepted == known and (promised == accepted or promised == next_ballot(accepted))


class BallotGenerator:
    """Issues this node's ballots, each used only once for a key, even across restarts."""

    def __init__(self, store: int, reserved: int) -> None:
        """Issue ballots whose proposer is the store id `store`.

        Counting resumes at `reserved`, because earlier processes may have used the counts up to it.
        """
        self.store_id = store
        self._count = reserved
        self.reserved_count = reserved
        """The greatest count that may have been used; it is on disk before a message leaves."""

    def observe(self, ballot: Ballot) -> None:
        """Ensure that this node's next ballot is above `ballot`, which another attempt uses."""
        count = ballot.counter & COUNT_MAX
        if self._count < count <= COUNT_ADOPTED_MAX:
            self._set_count(count)

    def new(self, list_number: int, extra_counts: int = 0) -> Ballot:
        """Return a ballot above all that this node has seen under this list or an earlier one.

        It skips one count, which acceptors may have promised to this node in advance
        (`next_ballot`). A proposer that has been outbid skips `extra_counts` more, to get ahead of
        its rival.
        """
        self._set_count(self._count + 2 + extra_counts)
        return Ballot(list_number << COUNT_BITS | self._count, self.store_id)

    def _set_count(self, count: int) -> None:
        assert count < COUNT_MAX, "2**43 attempts to change values"
        self._count = count
        if count >= self.reserved_count:
            self.reserved_count = count + COUNTS_PER_RESERVATION
