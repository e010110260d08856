"""The delegate: a voter that reads and changes values for members that have stopped voting.

A member whose disk fails can neither vote nor use a ballot, so it abstains. To serve its clients,
it asks a delegate for a value and its version, applies the changes, and has the delegate replace
that version with the result. To the delegate these are a read and a compare-and-swap like those of
its own clients. `Proposer` has the abstaining member's side.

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
        self._open: dict[int, tuple[NodeName, int, ChangeAsked]] = {}
        """The requests under way, by token: the sender, its request number, and the change."""

    def start(self, token: int, sender: NodeName, asked: DelegateAsk, now: float) -> None:
        """Start the read or change that `sender` asks for."""
        is_old = abs(self._clock.wall_ms(now) - asked.sent_at_ms) > ASK_AGE_MS_MAX
        if is_old or self._member.abstains or len(asked.key) > KEY_BYTES_MAX:
            refusal = DelegateAnswer(asked.request, DelegateResult.REFUSED, None, None, False, 0)
            self._member.send(sender, refusal, at_once=True)
            return

        def change(current: Value | None) -> tuple[Value | None, object]:
            if asked.since is None:  # No version is to be replaced, so this is a read.
                return current, current
            # The proposer compares the version. But the value may have expired under the same
            # version, or the sender's stream may have ended.
            if (current is not None) != asked.has_value or token not in self._open:
                return current, ChangedError()
            return asked.value, None

        local_request = ChangeAsked(token, asked.key, change, asked.since, is_versioned=True)
        self._open[token] = sender, asked.request, local_request
        self._proposer.start(local_request, now)

    def lost(self, peer: NodeName) -> None:
        """Drop the requests of `peer`, whose stream has ended."""
        self._open = {token: entry for token, entry in self._open.items() if entry[0] != peer}

    def completed(self, done: Completed) -> None:
        """Send the answer, if a peer has asked for this change."""
        if done.token not in self._open:
            return
        sender, request, local_request = self._open.pop(done.token)
        value = version = None
        if isinstance(done.answer, VersionedAnswer):
            result = DelegateResult.DONE
            value, version = done.answer
        elif local_request.tried and (done.answer is None or done.is_alone):
            # The change was proposed, and no majority has shown that it has lost.
            result = DelegateResult.UNKNOWN
        else:
            result = DelegateResult.REFUSED if done.answer is None else DelegateResult.CHANGED

        size_bytes = self._records.size_bytes
        answer = DelegateAnswer(request, result, version, value, done.is_alone, size_bytes)
        # A result without a majority rests on this member's disk, so it has to wait for the commit.
        self._member.send(sender, answer, at_once=not done.is_alone)
