"""Lets a voter catch up on the values that were agreed on without it.

Suppose only voters A and B have a value, and they are replaced one after the other. Unless the
other voters copy the value in between, it is lost. So under each new list of voters, `Copying`
compares records with the others, one range of keys at a time, and takes the newer ones.

Most of the time goes into reading the keys. So a request has the ballots *packed*, as they are
on disk, and the other voter compares bytes. Hashes of ranges would need the same reading, and more
round trips wherever a write was missed. Releases up to 0.5.1 get decoded ballots.

Once it has compared with a majority of the list, counting itself, a member has caught up: it has
all that was agreed on under earlier lists. It still continues with the other voters, and starts
again with each new stream, since messages may have been lost with the old one. But it goes slowly
unless its readiness depends on that, because clients have to wait while a range is compared.

Even such a member may lack a recent value. So before keys are listed for a client, `Listing` gets
the newer records of that range from enough other voters for a majority.

Spec: protocol/spec/values.md, "Copies and upkeep".
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.events import ChangeDone, ListedKeys, RangeAsked
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Record
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, PACKED_BALLOTS_MAX
from meshlb.wire.values import KeyRecord, Records, RecordsPull, ValueKey

SILENCE_S: Final = 1.0
"""How long to wait for a voter's answer before asking it again, or another one."""

DOUBLINGS_MAX: Final = 4
"""How often `SILENCE_S` may double while all voters are late; a request may also have been lost."""

GRACE_PER_RANGE_S: Final = 0.1
GRACE_S_MAX: Final = 10.0
"""The time allowed for a voter's answer grows by this much with each range compared, up to the
maximum, because another voter would have to start over. Late answers use this time up."""

NEXT_STEP_S: Final = 0.001
"""How soon received records are stored if nothing else happens first."""


KEYS_AT_LEISURE: Final = 128
"""How many keys each call of `pull_next` compares while nobody waits for the result."""


class Copying:
    """The comparison of this member's records with those of the other voters."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._compared: set[NodeName] = set()
        self._timeouts: Counter[NodeName] = Counter()
        """How often each voter has not answered in time."""
        self._peer: NodeName | None = None
        """The voter whose records are being compared."""
        self._after: dict[NodeName, ValueKey | None] = {}
        """The last key compared with each voter, so that a time-out does not lose the progress."""
        self._request = 0
        self._asked_at = self._grace_s = 0.0
        self._asked_keys = 0
        self._asked_upto: ValueKey | None = None
        self._know_packed: set[NodeName] = set()
        """The connected members that have the feature PACKED_BALLOTS."""
        self.is_busy = False
        """Whether an answer is on its way that may hold an older record than this member has."""
        self.unapplied: tuple[KeyRecord, ...] = ()
        """Records that were received and wait for `apply`.

        Call that before handling any other message, because deletions rely on the order of
        messages.
        """
        self.due_at = math.inf
        """The latest time at which to call `apply`."""

    def restart(self) -> None:
        self._compared.clear()
        self._timeouts.clear()
        self._after.clear()
        self._peer = None
        self.is_busy = False

    def stream_changed(self, peer: NodeName, *, knows_packed: bool) -> None:
        """Note that the stream to `peer` has opened or closed."""
        self.lost(peer)
        self._know_packed.discard(peer)
        if knows_packed:
            self._know_packed.add(peer)

    def lost(self, peer: NodeName) -> None:
        """Compare with `peer` again, because messages from it may have been lost."""
        self._compared.discard(peer)
        self._timeouts.pop(peer, None)
        self._after.pop(peer, None)
        if self._peer == peer:
            self._peer = None
            self.is_busy = False

    def is_caught_up(self) -> bool:
        """Return whether a majority, including this member, has been compared."""
        quorum = self._member.quorum
        return len(self._compared & set(quorum.names)) + 1 >= quorum.needed

    def has_compared(self, voters: Iterable[NodeName]) -> bool:
        """Return whether the comparison with each of `voters` has ended."""
        return self._compared.issuperset(voters)

    def pull_next(self, voters: Iterable[NodeName], now: float) -> None:
        """Request the next range from one of the reachable `voters`; call this regularly."""
        if self._peer is not None and not self.is_busy:
            self._ask(KEYS_AT_LEISURE, now)
        waiting = [name for name in voters if name not in self._compared]
        if self._peer is not None:
            fewest = min((self._timeouts[name] for name in waiting), default=0)
            if self._peer not in waiting or self._peer in self._member.unfit:
                self._grace_s = 0.0
            if now < self._asked_at + max(
                self._grace_s, SILENCE_S * 2 ** min(fewest, DOUBLINGS_MAX)
            ):
                return
            self._timeouts[self._peer] += 1
        peer = min(waiting, key=self._timeouts.__getitem__, default=None)
        if peer != self._peer:
            self._peer = peer
            self.is_busy = False
            self._grace_s = 0.0
        if peer is not None:
            self._ask(KEYS_AT_LEISURE, now)

    def _ask(self, keys: int, now: float) -> None:
        assert self._peer is not None
        if not self.is_busy:  # A repeated request keeps its number, so that a late answer counts.
            self._request += 1
        self._asked_at = now
        self.is_busy = True
        after = self._after.get(self._peer)
        # After a majority, the peer is rarely ahead, and would only send its older records.
        if self._peer in self._know_packed and not self.is_caught_up():
            pull = self._acceptor.packed_pull(self._request, after, keys)
        else:
            pull = self._acceptor.pull(self._request, after, min(keys, KEY_BALLOTS_PER_MESSAGE_MAX))
        self._asked_keys = keys
        self._asked_upto = pull.upto
        self._member.send(self._peer, pull, at_once=bool(self._member.abstains))

    def answer(self, asked: RecordsPull) -> Records:
        """Return the records that may be newer here."""
        if asked.packed:
            found, upto = self._acceptor.differing(asked)
        else:
            known: dict[bytes, Ballot] = {each.key: each.accepted for each in asked.known}
            found, upto = self._acceptor.newer(known, asked.after, asked.upto)
        return Records(asked.request, upto, tuple(found))

    def receive(self, sender: NodeName, told: Records, now: float, *, is_hurried: bool) -> None:
        """Handle a voter's answer and store the records that are newer.

        If somebody is waiting, the next range is requested first, so that both sides work at the
        same time: the request leaves with this step, and the records are stored in the next one.
        """
        self.apply()
        if sender != self._peer or told.request != self._request or not self.is_busy:
            return
        self.is_busy = False
        self._after[sender] = told.upto
        late_s = max(now - self._asked_at - SILENCE_S, 0.0)
        self._grace_s = min(max(self._grace_s - late_s, 0.0) + GRACE_PER_RANGE_S, GRACE_S_MAX)
        self.unapplied = told.records
        if told.upto is not None and is_hurried:
            # The keys beyond the end of a full answer were read in vain.
            grown = min(2 * self._asked_keys, PACKED_BALLOTS_MAX)
            self._ask(grown if told.upto == self._asked_upto else KEY_BALLOTS_PER_MESSAGE_MAX, now)
            self.due_at = now + NEXT_STEP_S
            return
        self.apply()
        if told.upto is None:
            self._compared.add(sender)
            self._peer = None

    def apply(self) -> None:
        """Store the received records that are newer; they show that more may be missing."""
        unapplied = self.unapplied
        self.unapplied = ()
        self.due_at = math.inf
        for record in unapplied:
            # With `state.is_whole`, a newer record without a stamp may be of a change under way.
            is_missed = record.accepted.stamp or not self._member.state.is_whole
            if self._acceptor.learn(record) and is_missed and not self.is_caught_up():
                self._member.is_behind = True


# Ranges that somebody is about to list -----------------------------------------------------


FIRST_REQUEST: Final = 1 << 32
"""The first request number of `Listing`; `Copying` uses the numbers below it."""


@dataclass(slots=True)
class _Range:
    token: int
    upto: ValueKey | None
    needed: int
    """How many voters have yet to send all their newer records."""
    found: dict[bytes, tuple[Ballot, int | None]] | None = None
    """Key -> (newest ballot, expiry or None if deleted); only used while this member abstains."""

    def add(self, key: bytes, record: Record | KeyRecord) -> None:
        assert self.found is not None
        if key not in self.found or record.accepted > self.found[key][0]:
            value = record.value
            self.found[key] = record.accepted, None if value is None else value.expires_at_ms


class Listing:
    """The ranges of keys that are brought up to date before they are listed."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._last_request = FIRST_REQUEST
        self._ranges: dict[int, _Range] = {}

    @property
    def is_busy(self) -> bool:
        """Whether an answer is on its way that may hold an older record than this member has."""
        return bool(self._ranges)

    def ask(self, event: RangeAsked, near: Collection[NodeName] = ()) -> None:
        """Ask all other voters for newer records; the fastest ones are enough.

        Answers to an earlier request with the same token are still accepted, since members may be
        slow. A member that abstains waits for all reachable voters (`near`), since any of them may
        have changed values without a majority.
        """
        after = ValueKey(event.after) if event.after else None
        self._last_request += 1
        limit = min(event.limit, KEY_BALLOTS_PER_MESSAGE_MAX)
        pull = self._acceptor.pull(self._last_request, after, limit)
        others_needed = self._member.quorum.needed - 1
        if self._member.abstains:
            asked = self._ranges[pull.request] = _Range(event.token, pull.upto, len(near), {})
            for key, _ in pull.known if self._acceptor.is_voter else ():
                asked.add(key, self._acceptor.known(key))
            if not self._acceptor.is_voter:  # Its records may be older than forgotten deletions.
                pull = replace(pull, known=())
            for name in near:
                self._member.send(name, pull, at_once=True)
            self._end_if_answered(pull.request)
        elif others_needed:
            self._ranges[pull.request] = _Range(event.token, pull.upto, others_needed)
            self._member.send_to_voters(pull)
        else:
            self._member.effects.append(ChangeDone(event.token, pull.upto))

    def clear(self) -> None:
        """Drop all requests; their callers ask again."""
        self._ranges.clear()

    def give_up(self, token: int) -> None:
        """Drop the requests of `token`, because nobody is waiting for them any longer."""
        self._ranges = {
            request: each for request, each in self._ranges.items() if each.token != token
        }

    def receive(self, sender: NodeName, told: Records) -> None:
        """Store a voter's newer records, and request the rest of the range from it."""
        asked = self._ranges.get(told.request)
        if asked is None:
            return
        for record in told.records:
            if asked.found is None:
                self._acceptor.learn(record)
            else:
                asked.add(record.key, record)
        if asked.found is not None:
            asked.upto = min(filter(None, (asked.upto, told.upto)), default=None)
        elif told.upto is not None and told.upto != asked.upto:
            known = tuple(
                each
                for each in self._acceptor.range_behind(told.upto, KEY_BALLOTS_PER_MESSAGE_MAX)
                if asked.upto is None or each.key <= asked.upto
            )
            number = self._member.quorum.number
            pull = RecordsPull(told.request, number, told.upto, asked.upto, known)
            self._member.send(sender, pull)
            return
        asked.needed -= 1
        self._end_if_answered(told.request)

    def _end_if_answered(self, request: int) -> None:
        if self._ranges[request].needed:
            return
        asked = self._ranges.pop(request)
        if asked.found is None:
            self._member.effects.append(ChangeDone(asked.token, asked.upto))
            return
        expiries_ms = {
            key: at_ms
            for key, (_, at_ms) in sorted(asked.found.items())
            if at_ms is not None and (asked.upto is None or key <= asked.upto)
        }
        listed = ListedKeys(asked.upto, expiries_ms)
        self._member.effects.append(ChangeDone(asked.token, listed, at_once=True))
