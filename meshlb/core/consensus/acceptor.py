"""The CASPaxos acceptor: keeps an older attempt from overwriting what a newer one has decided.

Each key is a Paxos register, whose `Record` has the promised ballot, the accepted ballot and the
value. For example, an acceptor that has promised ballot 7 answers OUTBID to an Accept with ballot
5. It also answers a Look, which is a read without a promise, and learns newer records from other
voters. A voter is a member whose acceptor is on the current, numbered list of voters.

A key without a record never had a value, or had one whose tombstone every voter knew of. For such a
key the acceptor has promised the `floor`, the greatest ballot that any removed record had. So a
delayed Accept from before a deletion cannot bring the value back.

Spec: protocol/spec/values.md, "Acceptors".
"""

import math
from typing import Final

from meshlb.core.clock.expiries import with_shifted_expiry
from meshlb.core.consensus.ballots import ZERO, is_outbid, is_settled, list_number_of, next_ballot
from meshlb.core.consensus.changes import later_of
from meshlb.core.consensus.leases import GrantedLeases
from meshlb.core.consensus.state import NO_RECORD, LocalMember, StrayState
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

NEXT_LIST_KEY: Final = ValueKey(bytes(KEY_BYTES_MAX + 1))
"""The key under which the voters agree on the next list of voters; longer than any user's key."""

FOUNDING_KEY: Final = ValueKey(b"\x01" * (KEY_BYTES_MAX + 1))
"""The key under which members agree on the first list of voters, or on a new one after most voters
were lost.
"""

VOTER_LIST_KEYS: Final = frozenset((NEXT_LIST_KEY, FOUNDING_KEY))
"""The two internal keys whose value is a list of voters. Their records are part of `VoteState`."""


RECORDS_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 1024
"""The space for records in one message; a record that exceeds it is sent on its own, in parts."""

PACKED_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 8 * 1024
"""The space for packed (undecoded) ballots in a message; the rest is for their lengths, and two
keys.
"""

RECORDS_PER_SCAN: Final = 32
SCANS_MAX: Final = KEY_BALLOTS_PER_MESSAGE_MAX // RECORDS_PER_SCAN
"""The most scans of the store for one message, so that building it does not keep clients waiting.
"""


class Acceptor:
    """Holds this member's records, and votes on the proposers' requests to change them."""

    def __init__(self, records: RecordStore, member: LocalMember) -> None:
        self._records = records
        self._member = member
        self._due_keys = member.due_keys
        self.granted_leases = GrantedLeases(member)
        self.is_voter = False
        """Whether this member is on the list of voters with its current store (its database)."""
        self.changed_keys: list[bytes] = []
        """The keys whose value has changed during the current event; `Agreement` empties this list.
        """

    def record_of(self, key: bytes) -> Record:
        """Return the record of `key`, or `NO_RECORD`, which omits the promise of the `floor`."""
        if key in VOTER_LIST_KEYS:
            state = self._member.state
            # These are the Paxos records of the decisions on the next list, and on a founding.
            return state.following if key == NEXT_LIST_KEY else state.founding
        return self._records.get(key) or NO_RECORD

    def _put(self, key: bytes, record: Record) -> None:
        if key not in VOTER_LIST_KEYS:
            self._records.put(key, record)
            self._due_keys.put(key, record)
        elif key == NEXT_LIST_KEY:
            self._member.state.following = record
        else:
            self._member.state.founding = record

    def _promised_ballot(self, key: bytes, record: Record) -> Ballot:
        """Return the ballot that this acceptor has promised for `key`, whose record is `record`."""
        if key not in VOTER_LIST_KEYS:
            return self._member.state.floor if record is NO_RECORD else record.promised
        # A promise for `FOUNDING_KEY` holds for both keys. Otherwise two voters could each accept a
        # list that the other one refuses.
        return max(record.promised, self._member.state.founding.promised)

    def is_written(self, key: bytes) -> bool:
        """Return whether the last promise and value of `key` are on disk, and so safe to send."""
        return key not in VOTER_LIST_KEYS and self._records.is_written(key)

    # Votes -------------------------------------------------------------------------------

    def votes_on(self, key: ValueKey) -> bool:
        """Return whether this member has a vote on `key`; a founding is not limited to voters."""
        # While one of a pair is ahead, the other and a newcomer would be a majority without values.
        if self._member.state.is_ahead and key == NEXT_LIST_KEY:
            return False
        return self.is_voter or key == FOUNDING_KEY

    def vote(self, message: Prepare | Accept | Look, now: float) -> RecordAnswer | None:
        """Return the answer to a proposer's request, or None for a plain yes (sent as `Agreed`)."""
        if isinstance(message, Accept):
            return self.accept(message)
        return self.prepare(message, now) if isinstance(message, Prepare) else self.look(message)

    def prepare(self, message: Prepare, now: float) -> RecordAnswer:
        """Promise to reject attempts below `message.ballot`, unless it has been outbid."""
        record = self.record_of(message.key)
        promised = self._promised_ballot(message.key, record)
        # `message.voters` is the number of the list by which the proposer counts the votes.
        if is_outbid(message.ballot, promised) or list_number_of(message.ballot) != message.voters:
            return _build_answer(message.request, Vote.OUTBID, record._replace(promised=promised))
        if message.ballot > promised:
            self._put(
                message.key, Record(message.ballot, record.accepted, record.value, record.earlier)
            )

        lease_left_s = self.lease_left_s(record, message.ballot.proposer, now)
        if message.key == FOUNDING_KEY and record.accepted == ZERO:
            # The lost voters may have agreed on a next list, and changed values under it. If this
            # acceptor has accepted one, the proposer has to continue with that list.
            next_list_record = self._member.state.following
            record = record._replace(
                accepted=next_list_record.accepted, value=next_list_record.value
            )
        return _build_answer(
            message.request, Vote.DONE, record, known=message.known, leased_s=lease_left_s
        )

    def lease_left_s(self, record: Record, proposer: int, now: float) -> float:
        """Return how long a member other than `proposer` may still read `record` under a lease.

        A lease lets the last writer of a value read it without asking the voters, so a new writer
        has to wait for it. `proposer` is the id by which ballots name a member.
        """
        if record.accepted.proposer == proposer:
            return 0.0
        return self.granted_leases.left_s(record.accepted, now)

    def accept(self, message: Accept) -> RecordAnswer | None:
        """Accept the value unless a greater ballot was promised; return None if it was accepted."""
        key = message.key
        ballot = message.ballot
        record = self.record_of(key)
        next_promise = next_ballot(ballot)
        promised = self._promised_ballot(key, record)
        if record.accepted == ballot and promised == next_promise:
            return None  # The request was repeated.

        is_refused = is_outbid(ballot, promised) or list_number_of(ballot) != message.voters
        if key in VOTER_LIST_KEYS:
            is_refused = is_refused or self._has_accepted_another_list(message)
        elif is_refused:
            # The other voters may still accept the value, so schedule a read, which fetches it if
            # so.
            self._due_keys.mark_stale(key)
        if is_refused:
            return _build_answer(message.request, Vote.OUTBID, record._replace(promised=promised))
        self._put(key, Record(next_promise, ballot, message.value, message.earlier))
        if key not in VOTER_LIST_KEYS:
            self.changed_keys.append(key)
        return None

    def _has_accepted_another_list(self, message: Accept) -> bool:
        """Return whether a conflicting list was accepted under the other voter list key."""
        next_list_record = self._member.state.following
        founding_record = self._member.state.founding
        if message.key == NEXT_LIST_KEY:
            return founding_record.accepted != ZERO
        return next_list_record.value not in (None, message.value)

    def look(self, message: Look) -> RecordAnswer | None:
        """Answer a read; return None if the reader has the same record and no write is under way.

        A member that abstains (has stopped voting, as when its disk fails) cannot wait for its
        disk. It reports a record that is not on disk as if a write were under way, so that no
        reader counts it towards a majority.
        """
        record = self.record_of(message.key)
        member = self._member
        if member.abstains and not (
            self.is_written(message.key) and member.is_voter_status_on_disk
        ):
            # One step above the accepted ballot is normal; two steps look like another attempt.
            record = record._replace(promised=next_ballot(next_ballot(record.promised)))
        if is_settled(record.accepted, record.promised, message.known):
            return None
        return _build_answer(message.request, Vote.DONE, record, known=message.known)

    # Catching up and removing records ----------------------------------------------------

    def learn(self, incoming: KeyRecord) -> bool:
        """Store a record that another acceptor has accepted, if it is newer; return whether it was.

        The promise is never lowered, so a reader can tell from it that the value may be outdated.
        """
        record = self.record_of(incoming.key)
        if incoming.accepted.stamp or record.accepted.stamp:
            # A change that was made in a minority (it has a stamp) may beat a greater ballot.
            winner = later_of(
                record, Record(ZERO, incoming.accepted, incoming.value, incoming.earlier)
            )
            incoming = KeyRecord(incoming.key, winner.accepted, winner.value, winner.earlier)
        if incoming.accepted <= record.accepted or incoming.key in VOTER_LIST_KEYS:
            return False
        promised = max(record.promised, incoming.accepted)
        writer = incoming.accepted.proposer
        if record.accepted.proposer == writer and self.granted_leases.has_granted(writer):
            # The same member wrote both values. It needs no Prepare to write again, so it may still
            # be serving the older one under its lease. A promise two steps ahead looks like a write
            # under way, which makes readers ask that member.
            promised = max(promised, next_ballot(next_ballot(incoming.accepted)))
        self._put(
            incoming.key, Record(promised, incoming.accepted, incoming.value, incoming.earlier)
        )
        self.changed_keys.append(incoming.key)
        return True

    def repair(self, key: ValueKey, agreed: Record) -> None:
        """Replace an older record with the one that a majority has.

        If there is no record, nothing is stored: `agreed` may be older than a deletion that has
        been forgotten since.
        """
        if self.is_voter and key not in VOTER_LIST_KEYS and self.record_of(key) is not NO_RECORD:
            self.learn(KeyRecord(key, agreed.accepted, agreed.value, agreed.earlier))

    def newer_records(
        self, known: dict[bytes, Ballot], after: bytes | None, upto: bytes | None
    ) -> tuple[list[KeyRecord], ValueKey | None]:
        """Return the records in a range of keys that are newer than the ballots in `known`.

        The range begins above `after` and ends with `upto`; None leaves that end open. The result
        fits in one message, and the number of records scanned for it is limited. So the last key
        that it covers is returned too, or None if it covers all further keys.
        """
        found: list[KeyRecord] = []
        free_bytes = RECORDS_BYTES_MAX
        for _ in range(SCANS_MAX):
            scanned = self._records.scan_newer(after, upto, RECORDS_PER_SCAN, known)
            for key, record in scanned:
                if record is not None:
                    own_record = KeyRecord(
                        ValueKey(key), record.accepted, record.value, record.earlier
                    )
                    free_bytes -= _size_bytes(own_record)
                    if free_bytes < 0 and found:  # The first record is sent however large it is.
                        return found, found[-1].key
                    found.append(own_record)
                after = key
            if len(scanned) < RECORDS_PER_SCAN:  # The range has ended.
                return found, None if upto is None else ValueKey(upto)
        return found, None if after is None else ValueKey(after)

    def differing_records(self, message: RecordsPull) -> tuple[list[KeyRecord], ValueKey | None]:
        """Return the same as `newer_records`, for a request with packed ballots.

        These are compared as the bytes that are on disk, without decoding, so older records are
        returned too.
        """
        found: list[KeyRecord] = []
        free_bytes = RECORDS_BYTES_MAX
        peer_ballots = set(message.packed)
        upto = message.upto
        limit = len(peer_ballots) + KEY_BALLOTS_PER_MESSAGE_MAX
        scanned = self._records.scan_packed(message.after, limit)
        for key, packed in scanned.items():
            if upto is not None and key > upto:
                return found, upto
            # A record without an accepted ballot, such as a bare promise, has nothing to copy.
            if packed not in peer_ballots and (record := self.record_of(key)).accepted > ZERO:
                own_record = KeyRecord(ValueKey(key), record.accepted, record.value, record.earlier)
                free_bytes -= _size_bytes(own_record)
                if (free_bytes < 0 and found) or len(found) == KEY_BALLOTS_PER_MESSAGE_MAX:
                    return found, found[-1].key
                found.append(own_record)
        return found, upto if len(scanned) < limit else ValueKey(max(scanned))

    def knows_deletion(self, tombstone: KeyBallot) -> bool:
        """Return whether this member has the given tombstone for the key, or no record at all."""
        record = self.record_of(tombstone.key)
        return record is NO_RECORD or (
            record.value is None and record.accepted == tombstone.accepted
        )

    def remove_tombstone(self, tombstone: KeyBallot) -> None:
        """Remove a tombstone that every voter knows of."""
        record = self.record_of(tombstone.key)
        if record is not NO_RECORD and self.knows_deletion(tombstone):
            self.remove(tombstone.key, record)

    def remove(self, key: bytes, record: Record) -> None:
        """Remove `record`, and reject all attempts from before the removal.

        The values of a forgotten voter, and of a disk that was restored from a snapshot, are set
        aside, as the operator may want them back. If that fails, the record stays.
        """
        state = self._member.state
        if state.stray and (state.has_restored_records or state.has_forgotten_records):
            if record.value is not None and not self.set_aside(key, record):
                return
            # The copy is no longer complete, so it cannot serve as a voter's store.
            state.stray = StrayState.STALE
        state.floor = max(state.floor, record.promised)
        self._records.remove(key)
        self._due_keys.drop(key)

    def set_aside(self, key: bytes, record: Record) -> bool:
        """Save a copy of `record` for the operator; return whether that worked.

        Its expiry time is converted from the cluster's internal clock to the date that clients see.
        """
        time = self._member.state.time
        value = record.value
        if time and value:
            record = record._replace(value=with_shifted_expiry(value, -time.known.offset_ms))
        return self._records.set_aside(key, record)

    def ballots_after(self, after: bytes | None, limit: int) -> tuple[KeyBallot, ...]:
        """Return the accepted ballots of the next `limit` keys after `after`."""
        found = self._records.scan_ballots(after, limit)
        # `tuple.__new__` is faster than the constructor of a named tuple.
        return tuple([tuple.__new__(KeyBallot, key_and_ballot) for key_and_ballot in found])

    def build_pull(self, request: int, after: ValueKey | None, limit: int) -> RecordsPull:
        """Build a request for newer records, covering the next `limit` keys known here."""
        known = self.ballots_after(after, limit)
        upto = None if len(known) < limit else known[-1].key
        return RecordsPull(request, self._member.quorum.list_number, after, upto, known)

    def build_packed_pull(self, request: int, after: ValueKey | None, limit: int) -> RecordsPull:
        """Build a request like `build_pull`, with packed ballots; fewer if the keys are long."""
        known = self._records.scan_packed(after, limit)
        reaches_last_key = len(known) < limit
        size_bytes = sum(map(len, known.values()))
        while size_bytes > PACKED_BYTES_MAX:
            size_bytes = size_bytes - len(known.popitem()[1])
            reaches_last_key = False
        upto = None if reaches_last_key else ValueKey(next(reversed(known)))
        list_number = self._member.quorum.list_number
        return RecordsPull(request, list_number, after, upto, (), (*known.values(),))


def _size_bytes(record: KeyRecord) -> int:
    """Return an upper bound for the record's size in a message.

    A record that has to be sent on its own counts as a whole message.
    """
    data_bytes = 0 if record.value is None else len(record.value.data)
    if data_bytes > VALUE_PART_BYTES_MAX:
        return RECORDS_BYTES_MAX
    ballot_count = len(record.earlier) + 1
    return len(record.key) + data_bytes + 96 * ballot_count  # A ballot takes less than 96 bytes.


def _build_answer(
    request: int, vote: Vote, record: Record, known: Ballot | None = None, leased_s: float = 0.0
) -> RecordAnswer:
    """Build the answer to the request with the number `request`.

    The value is included only if the proposer has said which ballot it has (`known`), and the
    record has another one.
    """
    _, accepted, value, earlier = record  # `earlier`: the ballots that the value builds on.
    if known is None or accepted == known:
        value = None
        earlier = ()
    leased_ms = math.ceil(leased_s * 1000)
    return RecordAnswer(request, vote, record.promised, accepted, value, earlier, leased_ms)
