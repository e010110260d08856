"""The delegate: a voter that reads and changes values for members that have stopped voting.

A member whose disk fails can neither vote nor use a ballot, so it abstains. To serve its clients,
it asks a delegate for a value and its version, applies the changes, and has the delegate replace
that version with the result. To the delegate these are a read and a compare-and-swap like those of
its own clients. `Proposer` has the abstaining member's side.

A member without a vote stores no values either. `SizeProbe` lets it learn their total size, which
each answer of a delegate includes.

Spec: protocol/spec/values.md, "Sick members".
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

from meshlb.core.consensus.attempt import WallClockEstimate
from meshlb.core.consensus.events import ChangeRequested
from meshlb.core.consensus.proposer import CompletedChange, Proposer
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import (
    KEY_BYTES_MAX,
    OWN_KEYS,
    ChangedError,
    RecordStore,
    Value,
    VersionedAnswer,
)
from meshlb.model import NodeName
from meshlb.wire.values import DelegateAnswer, DelegateAsk, DelegateResult, ValueKey

REQUEST_AGE_MS_MAX: Final = 5_000
"""The age at which a request is refused, as a tombstone that supersedes it may be gone by then."""

SIZE_REQUEST: Final = 0
"""The request number of `SizeProbe`, which no attempt uses."""

SIZE_KEY: Final = ValueKey(OWN_KEYS + b"size")
"""The key that `SizeProbe` reads; it never has a value."""

ASK_SIZE_EVERY_S: Final = 0.1
"""How often a non-voter asks for the size while it has commands; an idle one does not ask."""

SIZE_VALID_S: Final = 10.0
"""How long that size is used. An older one could refuse a write long after space was freed."""


class Delegate:
    """Carries out other members' requests; `Proposer` limits their number and times them out."""

    def __init__(
        self,
        member: LocalMember,
        records: RecordStore,
        proposer: Proposer,
        clock: WallClockEstimate,
    ) -> None:
        self._member = member
        self._records = records
        self._proposer = proposer
        self._clock = clock
        self._pending: dict[int, tuple[NodeName, int, ChangeRequested]] = {}
        """The requests under way, by token: the sender, its request number, and the change."""

    def start(self, token: int, sender: NodeName, message: DelegateAsk, now: float) -> None:
        """Start the read or change that `sender` asks for; `token` is its id at this member."""
        is_old = abs(self._clock.wall_ms(now) - message.sent_at_ms) > REQUEST_AGE_MS_MAX
        if is_old or self._member.abstains or len(message.key) > KEY_BYTES_MAX:
            refusal = DelegateAnswer(message.request, DelegateResult.REFUSED, None, None, False, 0)
            self._member.send(sender, refusal, before_commit=True)
            return

        def change(current: Value | None) -> tuple[Value | None, object]:
            if message.since is None:  # No version is to be replaced, so this is a read.
                return current, current
            # The proposer compares the version. But the value may have expired under the same
            # version, or the sender's stream may have ended.
            if (current is not None) != message.has_value or token not in self._pending:
                return current, ChangedError()
            return message.value, None

        local_request = ChangeRequested(
            token, message.key, change, message.since, is_versioned=True
        )
        self._pending[token] = sender, message.request, local_request
        self._proposer.start(local_request, now)

    def on_peer_lost(self, peer: NodeName) -> None:
        """Drop the requests of `peer`, whose stream has ended."""
        self._pending = {token: entry for token, entry in self._pending.items() if entry[0] != peer}

    def on_change_completed(self, done: CompletedChange) -> None:
        """Send the answer, if a peer has asked for this change."""
        if done.token not in self._pending:
            return
        sender, request, local_request = self._pending.pop(done.token)
        value = version = None
        if isinstance(done.answer, VersionedAnswer):
            result = DelegateResult.DONE
            value, version = done.answer
        elif local_request.proposals and (done.answer is None or done.is_in_minority):
            # The change was proposed, and no majority has shown that it has lost.
            result = DelegateResult.UNKNOWN
        else:
            result = DelegateResult.REFUSED if done.answer is None else DelegateResult.CHANGED

        # The sender may lack values, so it learns their total size from its delegate.
        size_bytes = self._records.size_bytes
        answer = DelegateAnswer(request, result, version, value, done.is_in_minority, size_bytes)
        # A result without a majority rests on this member's disk, so it has to wait for the commit.
        self._member.send(sender, answer, before_commit=not done.is_in_minority)


class SizeProbe:
    """Asks a voter for the size of all values, so that a non-voter can enforce their limit."""

    def __init__(
        self,
        member: LocalMember,
        clock: WallClockEstimate,
        delegates: Callable[[], Sequence[NodeName]],
    ) -> None:
        self._member = member
        self._clock = clock
        self._delegates = delegates
        self._asked_at = self._answered_at = -math.inf
        self.size_bytes: int | None = None
        """The size in the last answer; None if there is no recent one."""

    def ask_if_due(self, now: float) -> None:
        """Ask the best delegate, unless the last request is recent."""
        if now >= self._asked_at + ASK_SIZE_EVERY_S and (delegates := self._delegates()):
            self._asked_at = now
            sent_at_ms = int(self._clock.wall_ms(now))
            ask = DelegateAsk(SIZE_REQUEST, SIZE_KEY, sent_at_ms, None, has_value=False, value=None)
            self._member.send(delegates[0], ask, before_commit=True)

    def on_answer(self, answer: DelegateAnswer, now: float) -> None:
        if answer.result is DelegateResult.DONE:
            self.size_bytes = answer.size_bytes
            self._answered_at = now

    def expire(self, now: float) -> None:
        """Forget the size if it is older than `SIZE_VALID_S`."""
        if now >= self._answered_at + SIZE_VALID_S:
            self.size_bytes = None
