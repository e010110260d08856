"""The delegate: reads and changes values for members that abstain.

A member whose disk fails can neither vote nor use a ballot. So it asks a delegate for a value and
its version, applies the changes of its clients, and has the delegate replace that version with the
result. To the delegate these are a read and a change like those of its own clients. `Proposer` has
the abstaining member's side.

Spec: protocol/spec/values.md, "Sick members".
"""

from typing import Final

from meshlb.core.consensus.events import ChangeAsked
from meshlb.core.consensus.proposer import Completed, Proposer, WallClockEstimate
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import (
    KEY_BYTES_MAX,
    ChangedError,
    RecordStore,
    Value,
    VersionedAnswer,
)
from meshlb.model import NodeName
from meshlb.wire.values import DelegateAnswer, DelegateAsk, DelegateResult

ASK_AGE_MS_MAX: Final = 5_000
"""The age at which a request is refused, as a tombstone that supersedes it may be gone by then."""


class Delegate:
    """The requests that this member carries out for others; the proposer limits and ends them."""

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
        self._open: dict[int, tuple[NodeName, int, ChangeAsked]] = {}
        """The sender, the number of its request, and the change, by token."""

    def start(self, token: int, sender: NodeName, asked: DelegateAsk, now: float) -> None:
        """Start the read or change that `sender` asks for."""
        is_old = abs(self._clock.wall_ms(now) - asked.sent_at_ms) > ASK_AGE_MS_MAX
        if is_old or self._member.abstains or len(asked.key) > KEY_BYTES_MAX:
            refusal = DelegateAnswer(asked.request, DelegateResult.REFUSED, None, None, False, 0)
            self._member.send(sender, refusal, at_once=True)
            return

        def change(present: Value | None) -> tuple[Value | None, object]:
            if asked.since is None:
                return present, present
            if (present is not None) != asked.has_value or token not in self._open:
                return present, ChangedError()
            return asked.value, None

        own = ChangeAsked(token, asked.key, change, asked.since, is_versioned=True)
        self._open[token] = sender, asked.request, own
        self._proposer.start(own, now)

    def lost(self, peer: NodeName) -> None:
        """Drop the requests of a stream that has ended."""
        self._open = {token: each for token, each in self._open.items() if each[0] != peer}

    def completed(self, done: Completed) -> None:
        """Send the answer, if a peer has asked for this change."""
        if done.token not in self._open:
            return
        sender, request, own = self._open.pop(done.token)
        value = version = None
        if isinstance(done.answer, VersionedAnswer):
            result, (value, version) = DelegateResult.DONE, done.answer
        elif own.tried and (done.answer is None or done.is_alone):
            result = DelegateResult.UNKNOWN
        else:
            result = DelegateResult.REFUSED if done.answer is None else DelegateResult.CHANGED
        size_bytes = self._records.size_bytes
        answer = DelegateAnswer(request, result, version, value, done.is_alone, size_bytes)
        self._member.send(sender, answer, at_once=not done.is_alone)
