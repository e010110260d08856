"""Finds out on which values of a key the connected voters may build, without changing the key.

Before a member deletes what only an old value needs, such as a part of a large Redis key, it has to
know that no peer is still building on that value. An ordinary read cannot show that: a read in a
minority asks no peer, and a read in the majority may write the value again, which would undo the
changes of an absent voter.

This member sends its record to each peer, and then asks for a newer one. Streams keep their order,
so all later changes build on this record, or on one that arrives before the last answer. A peer may
keep a newer record throughout a partition, as when this member has missed the last write before it.

Spec: protocol/spec/values.md, E68.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.events import ChangeDone
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import KEY_BYTES_MAX, Value
from meshlb.model import NodeName
from meshlb.wire.values import KeyBallot, KeyRecord, Records, RecordsPull, ValueKey

FIRST_CHECK_REQUEST: Final = 1 << 48
"""The first request number of `RecordChecks`; `Listing` uses the numbers below it."""


class _Check(NamedTuple):
    key: bytes
    awaited_peers: set[NodeName]
    values: list[Value]
    """The value of this member's record, and those of the records that have arrived since."""


class RecordChecks:
    """The checks that are under way. Each ends with a `ChangeDone` whose answer is its `values`."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._checks: dict[int, _Check] = {}
        """The checks by their tokens."""

    def begin(self, token: int, key: ValueKey, peers: Collection[NodeName]) -> None:
        """Send this member's record of `key` to `peers`, and ask them for newer ones."""
        _, accepted, value, earlier = self._acceptor.record_of(key)
        own_record = Records(0, None, (KeyRecord(key, accepted, value, earlier),))
        pull = RecordsPull(
            FIRST_CHECK_REQUEST + token,
            self._member.quorum.list_number,
            _key_before(key),
            key,
            (KeyBallot(key, accepted),),
        )
        for peer in peers:
            if accepted != ZERO:
                self._member.send(peer, own_record)
            self._member.send(peer, pull)
        self._checks[token] = _Check(key, {*peers}, [] if value is None else [value])
        if not peers:
            self._end(token)

    def cancel(self, token: int) -> None:
        """Drop the check of `token`, because nobody is waiting for it any longer."""
        self._checks.pop(token, None)

    def on_records(self, sender: NodeName, message: Records) -> None:
        """Note records from a peer, whether they answer a check or not."""
        for token, (key, awaited_peers, values) in [*self._checks.items()]:
            values.extend(it.value for it in message.records if it.key == key and it.value)
            if message.request == FIRST_CHECK_REQUEST + token:
                awaited_peers.discard(sender)
                if not awaited_peers:
                    self._end(token)

    def _end(self, token: int) -> None:
        self._member.effects.append(ChangeDone(token, self._checks.pop(token).values))


def _key_before(key: bytes) -> ValueKey | None:
    """Return the last possible key before `key`; None if there is none."""
    if key.endswith(b"\0"):
        return ValueKey(key[:-1]) or None
    return ValueKey((key[:-1] + bytes([key[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff"))
