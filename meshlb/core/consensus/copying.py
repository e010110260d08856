"""Lets a voter catch up on the values that were agreed on without it (anti-entropy).

Suppose only voters A and B have a value, and they are replaced one after the other. Unless the
other voters copy the value in between, it is lost. So under each new list of voters, `Copying`
compares records with the others, one range of keys at a time, and takes the newer ones.

Most of the time goes into reading the keys. So a request has the ballots packed, that is, as the
bytes that are on disk, and the other voter compares these bytes. Hashes of ranges would need the
same reading, and more round trips wherever a write was missed.

Once it has compared with a majority of the voters, counting itself, a member has caught up: it has
all that was agreed on under earlier lists. It still continues with the other voters, and starts
again with each new stream, since messages may have been lost with the old one. But it goes slowly
unless its readiness depends on the result, because clients have to wait while a range is compared.

Even a member that has caught up may lack a recent value. So before keys are listed for a client,
`Listing` gets the newer records of that range from enough other voters for a majority.

Spec: protocol/spec/values.md, "Copies and upkeep".
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.events import ChangeDone, ListedKeys, RangeRequested
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Record
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, PACKED_BALLOTS_MAX
from meshlb.wire.values import KeyRecord, Records, RecordsPull, ValueKey

ANSWER_TIMEOUT_S: Final = 1.0
"""How long to wait for a voter's answer before asking it again, or another one."""

DOUBLINGS_MAX: Final = 4
"""How often `ANSWER_TIMEOUT_S` may double while all voters are late. It is limited because a
request may also have been lost.
"""

GRACE_PER_RANGE_S: Final = 0.1
GRACE_S_MAX: Final = 10.0
"""A voter earns `GRACE_PER_RANGE_S` with each range compared, up to `GRACE_S_MAX`, because
switching to another voter would mean starting over. The sum replaces the usual time-out if it is
longer. Late answers use this time up.
"""

APPLY_DELAY_S: Final = 0.001
"""How soon received records are stored, unless another event causes that first."""


KEYS_PER_BACKGROUND_PULL: Final = 128
"""How many keys each call of `pull_next` compares while nobody waits for the result."""


class Copying:
    """Compares this member's records with those of the other voters, one voter at a time."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._compared_voters: set[NodeName] = set()
        """The voters with which all keys have been compared."""
        self._timeouts: Counter[NodeName] = Counter()
        """How often each voter has not answered in time."""
        self._peer: NodeName | None = None
        """The voter whose records are being compared."""
        self._last_compared_key: dict[NodeName, ValueKey | None] = {}
        """The last key compared with each voter, so that a time-out does not lose the progress."""
        self._last_request = 0
        """The number of the latest request."""
        self._requested_at = self._grace_s = 0.0
        """`_grace_s` is the longer time-out that the current voter has earned; see
        `GRACE_PER_RANGE_S`.
        """
        self._requested_key_count = 0
        self._requested_upto: ValueKey | None = None
        self.awaits_answer = False
        """Whether a request is unanswered. Its answer may hold an older record than this member
        has, so no tombstone may be removed meanwhile.
        """
        self.unstored_records: tuple[KeyRecord, ...] = ()
        """Records that were received, but not stored yet.

        Call `store_received` before handling any other message, because the removal of tombstones
        relies on the order of messages.
        """
        self.due_at = math.inf
        """The latest time at which to call `store_received`."""

    def restart(self) -> None:
        """Forget all progress, so that every voter is compared again from the first key."""
        self._compared_voters.clear()
        self._timeouts.clear()
        self._last_compared_key.clear()
        self._peer = None
        self.awaits_answer = False

    def restart_with(self, peer: NodeName) -> None:
        """Start over with `peer`, because messages from it may have been lost."""
        self._compared_voters.discard(peer)
        self._timeouts.pop(peer, None)
        self._last_compared_key.pop(peer, None)
        if self._peer == peer:
            self._peer = None
            self.awaits_answer = False

    def is_caught_up(self) -> bool:
        """Return whether a majority, including this member, has been compared."""
        quorum = self._member.quorum
        return len(self._compared_voters & set(quorum.names)) + 1 >= quorum.majority

    def has_compared(self, voters: Iterable[NodeName]) -> bool:
        """Return whether the comparison with each of `voters` has ended."""
        return self._compared_voters.issuperset(voters)

    def pull_next(self, voters: Iterable[NodeName], now: float) -> None:
        """Request the next range from one of the reachable `voters`; call this regularly."""
        if self._peer is not None and not self.awaits_answer:
            self._request_range(KEYS_PER_BACKGROUND_PULL, now)

        # Stay with the current voter until its answer is overdue.
        remaining = [name for name in voters if name not in self._compared_voters]
        if self._peer is not None:
            # The time-out doubles only once every remaining voter has been late.
            fewest_timeouts = min((self._timeouts[name] for name in remaining), default=0)
            if self._peer not in remaining or self._peer in self._member.unfit_members:
                self._grace_s = 0.0  # No extra time for a voter that is gone or known as slow.
            if now < self._requested_at + max(
                self._grace_s, ANSWER_TIMEOUT_S * 2 ** min(fewest_timeouts, DOUBLINGS_MAX)
            ):
                return
            self._timeouts[self._peer] += 1

        # Turn to the voter that has been late least often, which may be the same one.
        peer = min(remaining, key=self._timeouts.__getitem__, default=None)
        if peer != self._peer:
            self._peer = peer
            self.awaits_answer = False
            self._grace_s = 0.0
        if peer is not None:
            self._request_range(KEYS_PER_BACKGROUND_PULL, now)

    def _request_range(self, key_count: int, now: float) -> None:
        """Ask the current voter for its newer records in the range of the next `key_count` keys."""
        assert self._peer is not None
        # A repeated request keeps its number, so that a late answer counts.
        if not self.awaits_answer:
            self._last_request += 1
        self._requested_at = now
        self.awaits_answer = True
        after = self._last_compared_key.get(self._peer)
        # Packed ballots are faster, but make the peer send its older records too. Once this member
        # has caught up, the peer is rarely ahead, so those would be all that it sends.
        if not self.is_caught_up():
            pull = self._acceptor.build_packed_pull(self._last_request, after, key_count)
        else:
            pull = self._acceptor.build_pull(
                self._last_request, after, min(key_count, KEY_BALLOTS_PER_MESSAGE_MAX)
            )
        self._requested_key_count = key_count
        self._requested_upto = pull.upto
        # A member that abstains from voting may have a broken disk, so it does not wait for a
        # commit.
        self._member.send(self._peer, pull, before_commit=bool(self._member.abstains))

    def answer(self, pull: RecordsPull) -> Records:
        """Answer a peer's request with the records that may be newer here."""
        if pull.packed:
            found, upto = self._acceptor.differing_records(pull)
        else:
            known: dict[bytes, Ballot] = {entry.key: entry.accepted for entry in pull.known}
            found, upto = self._acceptor.newer_records(known, pull.after, pull.upto)
        return Records(pull.request, upto, tuple(found))

    def receive(self, sender: NodeName, answer: Records, now: float, *, is_urgent: bool) -> None:
        """Handle a voter's answer and store the records that are newer.

        With `is_urgent`, somebody is waiting for the comparison. The next range is then requested
        first, and the records are left for a later `store_received`, so that both sides work at the
        same time.
        """
        self.store_received()
        if sender != self._peer or answer.request != self._last_request or not self.awaits_answer:
            return  # The answer is to an earlier request, or a duplicate.
        self.awaits_answer = False
        self._last_compared_key[sender] = answer.upto
        late_s = max(now - self._requested_at - ANSWER_TIMEOUT_S, 0.0)
        self._grace_s = min(max(self._grace_s - late_s, 0.0) + GRACE_PER_RANGE_S, GRACE_S_MAX)
        self.unstored_records = answer.records

        if answer.upto is not None and is_urgent:
            # Double the range if the answer has covered all of it. If the answer was full before
            # that, the keys beyond its end were read in vain, so return to a small range.
            doubled = min(2 * self._requested_key_count, PACKED_BALLOTS_MAX)
            covers_range = answer.upto == self._requested_upto
            self._request_range(doubled if covers_range else KEY_BALLOTS_PER_MESSAGE_MAX, now)
            self.due_at = now + APPLY_DELAY_S
            return

        self.store_received()
        if answer.upto is None:  # The last key has been compared.
            self._compared_voters.add(sender)
            self._peer = None

    def store_received(self) -> None:
        """Store the received records that are newer, and note if this member has missed writes."""
        records = self.unstored_records
        self.unstored_records = ()
        self.due_at = math.inf
        for record in records:
            # If this member had caught up before (`is_whole`), a newer record may just belong to a
            # write under way. But not one with a stamp, which was changed in a minority.
            is_missed = record.accepted.stamp or not self._member.state.is_whole
            if self._acceptor.learn(record) and is_missed and not self.is_caught_up():
                self._member.is_behind = True  # Until it has caught up, it may not serve alone.


# Ranges that a client is about to list -----------------------------------------------------


FIRST_LISTING_REQUEST: Final = 1 << 32
"""The first request number of `Listing`; `Copying` uses the numbers below it."""


@dataclass(slots=True)
class _PendingRange:
    """A range of keys for which `Listing` waits for the voters' newer records."""

    token: int
    """The token of the `RangeRequested` event, which its answer repeats."""
    upto: ValueKey | None
    """The last key of the range; None if the range has all further keys."""
    answers_needed: int
    """How many voters have yet to send all their newer records."""
    found: dict[bytes, tuple[Ballot, int | None]] | None = None
    """For each key, its newest ballot and its expiry time, which is None for a tombstone.

    A member that abstains from voting, as when its disk fails, collects the answers here. Other
    members store them as records, and leave this None.
    """

    def add(self, key: bytes, record: Record | KeyRecord) -> None:
        assert self.found is not None
        if key not in self.found or record.accepted > self.found[key][0]:
            value = record.value
            self.found[key] = record.accepted, None if value is None else value.expires_at_ms


class Listing:
    """Brings ranges of keys up to date before they are listed, as for a Redis SCAN."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._last_request = FIRST_LISTING_REQUEST
        self._ranges: dict[int, _PendingRange] = {}

    @property
    def awaits_answer(self) -> bool:
        """Whether a request is unanswered; see `Copying.awaits_answer`."""
        return bool(self._ranges)

    def request_range(
        self, event: RangeRequested, reachable_voters: Collection[NodeName] = ()
    ) -> None:
        """Ask all other voters for newer records; the fastest majority is enough.

        Answers to an earlier request with the same token are still accepted, since members may be
        slow. A member that abstains from voting waits for all `reachable_voters`, since any of them
        may have changed values without a majority.
        """
        after = ValueKey(event.after) if event.after else None
        self._last_request += 1
        limit = min(event.limit, KEY_BALLOTS_PER_MESSAGE_MAX)
        pull = self._acceptor.build_pull(self._last_request, after, limit)
        others_needed = self._member.quorum.majority - 1
        if self._member.abstains or (event.asks_without_vote and not self._acceptor.is_voter):
            answers_needed = len(reachable_voters)
            if not self._member.abstains:
                answers_needed = min(answers_needed, self._member.quorum.majority)
            pending = self._ranges[pull.request] = _PendingRange(
                event.token, pull.upto, answers_needed, {}
            )
            for key, _ in pull.known if self._acceptor.is_voter else ():
                pending.add(key, self._acceptor.record_of(key))
            if not self._acceptor.is_voter:  # Its records may be older than forgotten deletions.
                pull = replace(pull, known=())
            for name in reachable_voters:
                self._member.send(name, pull, before_commit=True)
            self._end_if_answered(pull.request)
        elif others_needed:
            self._ranges[pull.request] = _PendingRange(event.token, pull.upto, others_needed)
            self._member.send_to_voters(pull)
        else:  # This member is a majority by itself.
            self._member.effects.append(ChangeDone(event.token, pull.upto))

    def clear(self) -> None:
        """Drop all requests; their callers ask again."""
        self._ranges.clear()

    def cancel(self, token: int) -> None:
        """Drop the requests of `token`, because nobody is waiting for them any longer."""
        self._ranges = {
            request: pending for request, pending in self._ranges.items() if pending.token != token
        }

    def receive(self, sender: NodeName, answer: Records) -> None:
        """Store a voter's newer records, and request the rest of the range from it."""
        pending = self._ranges.get(answer.request)
        if pending is None:
            return
        for record in answer.records:
            if pending.found is None:
                self._acceptor.learn(record)
            else:
                pending.add(record.key, record)
        if pending.found is not None:
            # A member that abstains lists only as far as all answers reach; None is no limit.
            pending.upto = min(filter(None, (pending.upto, answer.upto)), default=None)
        elif answer.upto is not None and answer.upto != pending.upto:
            # The answer ends before the range does, so ask the same voter for the rest. The request
            # names the ballots that this member has, so that these records are not sent again.
            known = tuple(
                entry
                for entry in self._acceptor.ballots_after(answer.upto, KEY_BALLOTS_PER_MESSAGE_MAX)
                if pending.upto is None or entry.key <= pending.upto
            )
            list_number = self._member.quorum.list_number
            pull = RecordsPull(answer.request, list_number, answer.upto, pending.upto, known)
            self._member.send(sender, pull)
            return
        pending.answers_needed -= 1
        self._end_if_answered(answer.request)

    def _end_if_answered(self, request: int) -> None:
        """Report the result for the range of `request`, if enough voters have answered."""
        if self._ranges[request].answers_needed:
            return
        pending = self._ranges.pop(request)
        if pending.found is None:
            self._member.effects.append(ChangeDone(pending.token, pending.upto))
            return
        expiries_ms = {
            key: expires_at_ms
            for key, (_, expires_at_ms) in sorted(pending.found.items())
            if expires_at_ms is not None and (pending.upto is None or key <= pending.upto)
        }
        listed = ListedKeys(pending.upto, expiries_ms)
        self._member.effects.append(ChangeDone(pending.token, listed, before_commit=True))
