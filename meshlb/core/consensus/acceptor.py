"""The CASPaxos acceptor: keeps an older attempt from overwriting what a newer one has decided.

Each key is a Paxos register. Its *record* has the promised ballot, the accepted ballot and the
value. For example, an acceptor that has promised ballot 7 answers OUTBID to an Accept with ballot
5. It also answers a *Look*, a read without a promise, and learns newer records from other voters.

A key without a record never had a value, or had one whose deletion every voter knew of. For such a
key the acceptor has promised the `floor`, the greatest ballot that any removed record had. So a
delayed Accept from before a deletion cannot bring the value back.

Spec: protocol/spec/values.md, "Acceptors".
"""

import math
from typing import Final

from meshlb.core.clock.expiries import moved
from meshlb.core.consensus.ballots import ZERO, is_at_rest, is_outbid, list_of, next_of
from meshlb.core.consensus.changes import later_of
from meshlb.core.consensus.leases import GrantedLeases
from meshlb.core.consensus.state import NOTHING, LocalMember, StrayState
from meshlb.core.consensus.value import KEY_BYTES_MAX, Ballot, Record, RecordStore
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, MESSAGE_BYTES_MAX, VALUE_PART_BYTES_MAX
from meshlb.wire.values import (
    Accept,
    KeyBallot,
    KeyRecord,
    Look,
    Prepare,
    RecordAnswer,
    RecordsPull,
    ValueKey,
    Vote,
)

LIST_KEY: Final = ValueKey(bytes(KEY_BYTES_MAX + 1))
"""The register in which the voters decide on the next list; longer than any user's key."""

FOUNDING_KEY: Final = ValueKey(b"\x01" * (KEY_BYTES_MAX + 1))
"""The register in which all members decide on the next list when the voters cannot."""

REGISTERS: Final = frozenset((LIST_KEY, FOUNDING_KEY))


RECORDS_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 1024
"""The space for records in one message; a record that exceeds it is sent on its own, in parts."""

PACKED_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 8 * 1024
"""The space for packed ballots in one message; the rest is for their lengths, and two keys."""

SCANNED_AT_A_TIME: Final = 32
SCANS_MAX: Final = KEY_BALLOTS_PER_MESSAGE_MAX // SCANNED_AT_A_TIME
"""The scans made for one message, limited so that an answer does not keep clients waiting."""


class Acceptor:
    """The records of this member, and the votes on them."""

    def __init__(self, records: RecordStore, member: LocalMember) -> None:
        self._records = records
        self._member = member
        self._notes = member.notes
        self.lender = GrantedLeases(member)
        self.is_voter = False
        """Whether this member is on the list of voters with its current store."""
        self.stored: list[bytes] = []
        """Keys whose value here has changed in this step; `Agreement` takes them from here."""

    def known(self, key: bytes) -> Record:
        """Return the record of `key`, or `NOTHING`, which does not include the floor's promise."""
        if key in REGISTERS:
            return self._member.state.following if key == LIST_KEY else self._member.state.founding
        return self._records.get(key) or NOTHING

    def _put(self, key: bytes, record: Record) -> None:
        if key not in REGISTERS:
            self._records.put(key, record)
            self._notes.put(key, record)
        elif key == LIST_KEY:
            self._member.state.following = record
        else:
            self._member.state.founding = record

    def _promised(self, key: bytes, record: Record) -> Ballot:
        if key not in REGISTERS:
            return self._member.state.floor if record is NOTHING else record.promised
        # A promise for the founding holds in both, or they could get lists that block each other.
        return max(record.promised, self._member.state.founding.promised)

    def is_written(self, key: bytes) -> bool:
        """Return whether the last promise and value of `key` are on disk, and so safe to send."""
        return key not in REGISTERS and self._records.is_written(key)

    # Votes -------------------------------------------------------------------------------

    def votes_on(self, key: ValueKey) -> bool:
        """Return whether this member has a vote on `key`."""
        return self.is_voter or key == FOUNDING_KEY

    def vote(self, asked: Prepare | Accept | Look, now: float) -> RecordAnswer | None:
        """Return the answer to `asked`, or None if this member simply agrees."""
        if isinstance(asked, Accept):
            return self.accept(asked)
        return self.prepare(asked, now) if isinstance(asked, Prepare) else self.look(asked)

    def prepare(self, asked: Prepare, now: float) -> RecordAnswer:
        """Promise to reject attempts below `asked.ballot`, unless it has been outbid."""
        record = self.known(asked.key)
        promised = self._promised(asked.key, record)
        if is_outbid(asked.ballot, promised) or list_of(asked.ballot) != asked.voters:
            return _answer(asked.request, Vote.OUTBID, record._replace(promised=promised))
        if asked.ballot > promised:
            self._put(
                asked.key, Record(asked.ballot, record.accepted, record.value, record.earlier)
            )
        leased_s = self.leased_s(record, asked.ballot.proposer, now)
        if asked.key == FOUNDING_KEY and record.accepted == ZERO:
            following = self._member.state.following
            record = record._replace(accepted=following.accepted, value=following.value)
        return _answer(asked.request, Vote.DONE, record, known=asked.known, leased_s=leased_s)

    def leased_s(self, record: Record, proposer: int, now: float) -> float:
        """Return how long a member other than `proposer` may serve the value from its lease."""
        if record.accepted.proposer == proposer:
            return 0.0
        return self.lender.left_s(record.accepted, now)

    def accept(self, asked: Accept) -> RecordAnswer | None:
        """Accept the value unless a greater ballot was promised; return None if it was accepted."""
        key = asked.key
        ballot = asked.ballot
        record = self.known(key)
        following = next_of(ballot)
        promised = self._promised(key, record)
        if record.accepted == ballot and promised == following:
            return None
        is_late = is_outbid(ballot, promised) or list_of(ballot) != asked.voters
        if key in REGISTERS:
            is_late = is_late or self._has_accepted_another_list(asked)
        elif is_late:
            self._notes.mark_stale(key)  # The others may still accept it.
        if is_late:
            return _answer(asked.request, Vote.OUTBID, record._replace(promised=promised))
        self._put(key, Record(following, ballot, asked.value, asked.earlier))
        if key not in REGISTERS:
            self.stored.append(key)
        return None

    def _has_accepted_another_list(self, asked: Accept) -> bool:
        """Return whether the other register may have decided on another list."""
        following = self._member.state.following
        founding = self._member.state.founding
        if asked.key == LIST_KEY:
            return founding.accepted != ZERO
        return following.value not in (None, asked.value)

    def look(self, asked: Look) -> RecordAnswer | None:
        """Return what was accepted; None if that is `asked.known`, and nothing is under way.

        A member that abstains cannot wait for its disk. It shows an unwritten record as one with a
        change under way, so that no reader counts it towards a majority.
        """
        record = self.known(asked.key)
        member = self._member
        if member.abstains and not (self.is_written(asked.key) and member.is_vote_written):
            record = record._replace(promised=next_of(next_of(record.promised)))
        if is_at_rest(record.accepted, record.promised, asked.known):
            return None
        return _answer(asked.request, Vote.DONE, record, known=asked.known)

    # Without a vote ----------------------------------------------------------------------

    def learn(self, told: KeyRecord) -> bool:
        """Store what another acceptor has accepted, if it is newer; return whether it was.

        The promise is never lowered, so a reader can tell from it that the value may be outdated.
        If the same member wrote both values, it may still be serving the older one from its lease,
        because it needs no promise to write again (`Proposer._owned`). Readers then have to ask
        that member, and a greater promise makes them do so.
        """
        record = self.known(told.key)
        if told.accepted.stamp or record.accepted.stamp:
            later = later_of(record, Record(ZERO, told.accepted, told.value, told.earlier))
            told = KeyRecord(told.key, later.accepted, later.value, later.earlier)
        if told.accepted <= record.accepted or told.key in REGISTERS:
            return False
        promised = max(record.promised, told.accepted)
        writer = told.accepted.proposer
        if record.accepted.proposer == writer and self.lender.has_granted(writer):
            promised = max(promised, next_of(next_of(told.accepted)))
        self._put(told.key, Record(promised, told.accepted, told.value, told.earlier))
        self.stored.append(told.key)
        return True

    def repair(self, key: ValueKey, agreed: Record) -> None:
        """Replace an older record with the one that a majority has.

        If there is no record, nothing is stored: `agreed` may be older than a deletion that has
        been forgotten since.
        """
        if self.is_voter and key not in REGISTERS and self.known(key) is not NOTHING:
            self.learn(KeyRecord(key, agreed.accepted, agreed.value, agreed.earlier))

    def newer(
        self, known: dict[bytes, Ballot], after: bytes | None, upto: bytes | None
    ) -> tuple[list[KeyRecord], ValueKey | None]:
        """Return the records of a range that are newer than `known`, and the last key covered.

        The result fits in one message, and the number of records scanned for it is limited.
        """
        found: list[KeyRecord] = []
        room = RECORDS_BYTES_MAX
        for _ in range(SCANS_MAX):
            scanned = self._records.scan_newer(after, upto, SCANNED_AT_A_TIME, known)
            for key, record in scanned:
                if record is not None:
                    mine = KeyRecord(ValueKey(key), record.accepted, record.value, record.earlier)
                    room -= _size_bytes(mine)
                    if room < 0 and found:
                        return found, found[-1].key
                    found.append(mine)
                after = key
            if len(scanned) < SCANNED_AT_A_TIME:
                return found, None if upto is None else ValueKey(upto)
        return found, None if after is None else ValueKey(after)

    def differing(self, asked: RecordsPull) -> tuple[list[KeyRecord], ValueKey | None]:
        """Like `newer`, for packed ballots. They are not decoded, so older records are sent too."""
        found: list[KeyRecord] = []
        room = RECORDS_BYTES_MAX
        theirs = set(asked.packed)
        upto = asked.upto
        limit = len(theirs) + KEY_BALLOTS_PER_MESSAGE_MAX
        scanned = self._records.scan_packed(asked.after, limit)
        for key, packed in scanned.items():
            if upto is not None and key > upto:
                return found, upto
            if packed not in theirs and (record := self.known(key)).accepted > ZERO:
                mine = KeyRecord(ValueKey(key), record.accepted, record.value, record.earlier)
                room -= _size_bytes(mine)
                if (room < 0 and found) or len(found) == KEY_BALLOTS_PER_MESSAGE_MAX:
                    return found, found[-1].key
                found.append(mine)
        return found, upto if len(scanned) < limit else ValueKey(max(scanned))

    def knows_deletion(self, told: KeyBallot) -> bool:
        """Return whether this member has that tombstone for the key, or no record at all."""
        record = self.known(told.key)
        return record is NOTHING or (record.value is None and record.accepted == told.accepted)

    def forget(self, told: KeyBallot) -> None:
        """Remove the record of a deletion that every voter knows of."""
        record = self.known(told.key)
        if record is not NOTHING and self.knows_deletion(told):
            self.remove(told.key, record)

    def remove(self, key: bytes, record: Record) -> None:
        """Remove `record`, and reject all attempts from before the removal.

        Values from a restored disk are set aside, as the operator may have wanted them back.
        """
        state = self._member.state
        if state.has_restored_records:
            if record.value is not None and not self.set_aside(key, record):
                return
            state.stray = StrayState.STALE
        state.floor = max(state.floor, record.promised)
        self._records.remove(key)
        self._notes.drop(key)

    def set_aside(self, key: bytes, record: Record) -> bool:
        """Keep `record` for the operator, with a date as its expiry; return whether that worked."""
        time = self._member.state.time
        value = record.value
        if time and value:
            record = record._replace(value=moved(value, -time.known.offset_ms))
        return self._records.set_aside(key, record)

    def range_behind(self, after: bytes | None, limit: int) -> tuple[KeyBallot, ...]:
        """Return the accepted ballots of the next `limit` keys after `after`."""
        found = self._records.scan_ballots(after, limit)
        return tuple([tuple.__new__(KeyBallot, each) for each in found])  # As in `next_of`.

    def pull(self, request: int, after: ValueKey | None, limit: int) -> RecordsPull:
        """Build a request for newer records, covering the next `limit` keys known here."""
        known = self.range_behind(after, limit)
        upto = None if len(known) < limit else known[-1].key
        return RecordsPull(request, self._member.quorum.number, after, upto, known)

    def packed_pull(self, request: int, after: ValueKey | None, limit: int) -> RecordsPull:
        """Build a request like `pull` with packed ballots; fewer of them if the keys are long."""
        known = self._records.scan_packed(after, limit)
        is_last = len(known) < limit
        size_bytes = sum(map(len, known.values()))
        while size_bytes > PACKED_BYTES_MAX:
            size_bytes = size_bytes - len(known.popitem()[1])
            is_last = False
        upto = None if is_last else ValueKey(next(reversed(known)))
        return RecordsPull(request, self._member.quorum.number, after, upto, (), (*known.values(),))


def _size_bytes(record: KeyRecord) -> int:
    """Return an upper bound for the record's size in a message.

    A record that has to be sent on its own counts as a whole message.
    """
    data_bytes = 0 if record.value is None else len(record.value.data)
    if data_bytes > VALUE_PART_BYTES_MAX:
        return RECORDS_BYTES_MAX
    return len(record.key) + data_bytes + 96 * (len(record.earlier) + 1)


def _answer(
    request: int, vote: Vote, record: Record, known: Ballot | None = None, leased_s: float = 0.0
) -> RecordAnswer:
    """Build an answer, which includes the value only if its ballot differs from `known`."""
    _, accepted, value, earlier = record
    if known is None or accepted == known:
        value = None
        earlier = ()
    leased_ms = math.ceil(leased_s * 1000)
    return RecordAnswer(request, vote, record.promised, accepted, value, earlier, leased_ms)
