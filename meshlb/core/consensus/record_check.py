"""Makes sure that the connected voters have the same record of a key, without changing the key.

Before a member deletes what only an old value needs, such as a part of a large Redis key, it has to
know that no peer is still building on that value. An ordinary read cannot show that: a read in a
minority asks no peer, and a read in the majority may write the value again, which would undo the
changes of an absent voter.

This member sends its record to each peer, and then asks for a newer one. Streams keep their order,
so if no record of the key arrives before the last answer, all later changes build on this record.

Spec: protocol/spec/values.md, E69.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.events import ChangeDone
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import KEY_BYTES_MAX
from meshlb.model import NodeName
from meshlb.wire.values import KeyBallot, KeyRecord, Records, RecordsPull, ValueKey

FIRST_CHECK_REQUEST: Final = 1 << 48
"""The first request number of `RecordChecks`; `Listing` uses the numbers below it."""


class _Check(NamedTuple):
    key: bytes
    awaited_peers: set[NodeName]


class RecordChecks:
    """The checks that are under way. Each ends with a `ChangeDone` whose answer is a bool."""

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._member = member
        self._acceptor = acceptor
        self._checks: dict[int, _Check] = {}
        """The checks by their tokens."""

    def begin(self, token: int, key: ValueKey, peers: Collection[NodeName]) -> None:
        """Check that `peers` have this member's record of `key`, and have made no newer one."""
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
        self._checks[token] = _Check(key, {*peers})
        if not peers:
            self._end(token, is_same=True)

    def cancel(self, token: int) -> None:
        """Drop the check of `token`, because nobody is waiting for it any longer."""
        self._checks.pop(token, None)

    def on_records(self, sender: NodeName, message: Records) -> None:
        """Note records from a peer, whether they answer a check or not."""
        for token, (key, awaited_peers) in [*self._checks.items()]:
            if any(record.key == key for record in message.records):
                self._end(token, is_same=False)
            elif message.request == FIRST_CHECK_REQUEST + token:
                awaited_peers.discard(sender)
                if not awaited_peers:
                    self._end(token, is_same=True)

    def _end(self, token: int, *, is_same: bool) -> None:
        del self._checks[token]
        self._member.effects.append(ChangeDone(token, is_same))


def _key_before(key: bytes) -> ValueKey | None:
    """Return the last possible key before `key`; None if there is none."""
    if key.endswith(b"\0"):
        return ValueKey(key[:-1]) or None
    return ValueKey((key[:-1] + bytes([key[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff"))
