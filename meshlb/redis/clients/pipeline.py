"""Decides which pipelined requests of a client run together, and keeps the replies in order.

Each request comes as a `CommandPlan`, whose only step names its key, and whose
`may_run_concurrently` says whether it is a read.

A read must not see an earlier state than a read before it: a client that finds a flag has to find
the data that was written before the flag. But clients in Node.js send the requests of all their
users over one connection, so reads cannot each wait for a round trip through the cluster. The reads
that have arrived in the meantime are therefore answered together, from the values of one moment.

A write starts once all requests before it are done, and the requests after it wait for it. If a
client sends a write and then releases a lock, the write is therefore complete before anybody else
gets the lock. Writes that arrive in the meantime are combined into one change, of one key or of
several, so that thousands of them do not cost a round trip through the cluster each.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby, islice, takewhile
from operator import attrgetter
from typing import Final

from meshlb.redis.keys.changes import CommandPlan
from meshlb.redis.protocol.replies import LongReply

READS_IN_FLIGHT_MAX: Final = 64
"""The most reads of one client that are answered together. Further reads wait."""

REQUESTS_MAX: Final = 512
"""The most unanswered requests of a client; further requests are not read yet.

This also limits how many requests are combined into one change.
"""

COMBINED_MIN: Final = 3
"""Reads or writes of different keys are combined only if at least this many would run in sequence.

Fewer run one after the other, because using several keys atomically takes two round trips.
"""

Work = Callable[[], Awaitable[bytes | LongReply]]
"""An async function that the connection's task runs; it returns the encoded replies to send."""


class PendingReply:
    """A request, in the form of its plan, and its reply once that is known."""

    __slots__ = ("plan", "reply")

    def __init__(self, plan: CommandPlan) -> None:
        self.plan = plan
        self.reply: bytes | Work | None = None
        """The encoded reply, or `Work` that produces it; None while there is no outcome."""

    @property
    def key(self) -> bytes:
        """The key that the request is about."""
        return self.plan.steps[0].key


class Pipeline:
    """The requests on keys of one connection; `len` counts those whose reply has not been sent."""

    __slots__ = ("_in_flight", "_requests", "_waiting", "awaits_task")

    def __init__(self) -> None:
        self._requests: deque[PendingReply] = deque()
        """All requests whose reply has not been sent, in the order of their arrival."""
        self._waiting: deque[PendingReply] = deque()
        """The requests that have not started yet, which are the last ones in `_requests`."""
        self._in_flight = 0
        """The number of requests that have started, and have no reply yet."""
        self.awaits_task = False
        """Whether a reply is `Work` for the task, which `pop_ready` has yet to return.

        No request starts meanwhile.
        """

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def is_idle(self) -> bool:
        """Whether all requests that were started are answered."""
        return not self._in_flight

    @property
    def has_capacity(self) -> bool:
        """Whether the pipeline can take another request."""
        return len(self._requests) < REQUESTS_MAX

    def add(self, plan: CommandPlan) -> None:
        """Add a request behind all others."""
        request = PendingReply(plan)
        self._requests.append(request)
        self._waiting.append(request)

    def start_next(self) -> Sequence[PendingReply]:
        """Mark the next requests as started, and return them to be submitted as one step.

        The result is empty if there are none, or if they have to wait for earlier requests.
        """
        if not self._waiting or self.awaits_task or self._in_flight:
            return ()
        if len(self._waiting) == 1:
            count = 1
        elif self._waiting[0].plan.may_run_concurrently:
            count = self._count_reads()
        else:
            count = self._count_to_combine()
        self._in_flight += count
        if count == 1:
            return [self._waiting.popleft()]
        return [self._waiting.popleft() for _ in range(count)]

    def _count_reads(self) -> int:
        """Return how many waiting requests to answer together; the first is a read."""
        candidates = islice(self._waiting, READS_IN_FLIGHT_MAX)
        count = sum(1 for _ in takewhile(lambda it: it.plan.may_run_concurrently, candidates))
        return count if count >= COMBINED_MIN else 1

    def _count_to_combine(self) -> int:
        """Return how many waiting requests to combine into one change; the first is a write."""
        # Consecutive requests on the same key make one change. Count such runs that have a write.
        same_key_runs = [[*run] for _, run in groupby(self._waiting, attrgetter("key"))]
        writing_runs = sum(
            not all(request.plan.may_run_concurrently for request in run) for run in same_key_runs
        )
        if writing_runs < COMBINED_MIN:
            return len(same_key_runs[0])

        # Combine everything up to the last write.
        trailing_reads = takewhile(
            lambda request: request.plan.may_run_concurrently, reversed(self._waiting)
        )
        return len(self._waiting) - sum(1 for _ in trailing_reads)

    def set_reply(self, request: PendingReply, reply: bytes | Work) -> None:
        """Record the reply to a request that was in flight, or the `Work` that will produce it."""
        request.reply = reply
        self.awaits_task = self.awaits_task or not isinstance(reply, bytes)
        self._in_flight -= 1

    def pop_ready(self) -> tuple[bytes, Work | None]:
        """Remove the requests that are next in order and have a reply.

        Returns:
            Their encoded replies, and the `Work` that the task has to run after them, if any.
        """
        replies: list[bytes] = []
        while self._requests and (reply := self._requests[0].reply) is not None:
            self._requests.popleft()
            if not isinstance(reply, bytes):
                self.awaits_task = False
                return b"".join(replies), reply
            replies.append(reply)
        return b"".join(replies), None
