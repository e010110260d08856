"""Decides which pipelined requests of a client run concurrently, and keeps the replies in order.

Clients in Node.js send the requests of all their users over one connection, without waiting for
replies, so reads do not wait for each other. A change starts once all requests before it are done,
and the requests after it wait for it. If a client sends a change and then releases a lock, the
change is therefore complete before anybody else gets the lock. Changes that have arrived in the
meantime are combined into one, of one key or of several: thousands of them do not cost a round trip
through the cluster each.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Final

from meshlb.redis.keys.changes import CommandPlan

UNDER_WAY_MAX: Final = 64
"""Reads of one client that run at the same time. Further ones wait."""

REQUESTS_MAX: Final = 512
"""The most unanswered requests of a client, and so of a combined change; more are not read yet."""

COMBINED_WRITES_MIN: Final = 3
"""Writes to different keys are combined only if at least this many would run in sequence.

Fewer are made one after the other, because changing several keys atomically takes two round trips.
"""

Work = Callable[[], Awaitable[bytes]]
"""Runs requests that need a task of their own, and returns their replies."""


class PendingReply:
    """A request and, once it is known, its reply."""

    __slots__ = ("plan", "reply")

    def __init__(self, plan: CommandPlan) -> None:
        self.plan = plan
        self.reply: bytes | Work | None = None

    @property
    def key(self) -> bytes:
        """The key that the request is about."""
        return self.plan.steps[0].key


class Pipeline:
    """The requests of a connection; its length counts the requests whose reply was not sent."""

    __slots__ = ("_awaits_task", "_has_change", "_requests", "_under_way", "_waiting")

    def __init__(self) -> None:
        self._requests: deque[PendingReply] = deque()
        """All requests whose reply was not sent, in the order of their arrival."""
        self._waiting: deque[PendingReply] = deque()
        """The last requests in `_requests`, which have not started."""
        self._under_way = 0
        """The number of requests that have started, and have no reply yet."""
        self._has_change = False
        """Whether a change is under way."""
        self._awaits_task = False
        """Whether a reply is `Work` that `pop_ready` has yet to return; no request starts then."""

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def is_idle(self) -> bool:
        """Whether all requests that were started are answered."""
        return not self._under_way

    @property
    def has_room(self) -> bool:
        """Whether there is room for another request."""
        return len(self._requests) < REQUESTS_MAX

    def add(self, plan: CommandPlan) -> None:
        """Add a request behind all others."""
        request = PendingReply(plan)
        self._requests.append(request)
        self._waiting.append(request)

    def begin(self) -> Sequence[PendingReply]:
        """Return the next requests to submit together; none if they have to wait."""
        if not self._waiting or self._awaits_task:
            return ()
        if self._waiting[0].plan.may_overlap:
            if self._has_change or self._under_way >= UNDER_WAY_MAX:
                return ()
            count = 1
        elif self._under_way:
            return ()
        else:
            self._has_change = True
            count = self._count_to_combine()
        self._under_way += count
        if count == 1:
            return [self._waiting.popleft()]
        return [self._waiting.popleft() for _ in range(count)]

    def _count_to_combine(self) -> int:
        """Return how many of the waiting requests to combine into one change."""
        if len(self._waiting) == 1:
            return 1
        same_key_runs = [[*run] for _, run in groupby(self._waiting, attrgetter("key"))]
        writes = sum(not all(request.plan.may_overlap for request in run) for run in same_key_runs)
        if writes < COMBINED_WRITES_MIN:
            return len(same_key_runs[0])
        last_reads = takewhile(lambda request: request.plan.may_overlap, reversed(self._waiting))
        return len(self._waiting) - sum(1 for _ in last_reads)

    def answer(self, request: PendingReply, reply: bytes | Work) -> None:
        """Set the reply to a request."""
        request.reply = reply
        self._awaits_task = self._awaits_task or not isinstance(reply, bytes)
        self._under_way -= 1
        self._has_change = self._has_change and self._under_way > 0

    def pop_ready(self) -> tuple[bytes, Work | None]:
        """Return the replies that can be sent now, and the work for a task if that is next."""
        replies: list[bytes] = []
        while self._requests and (reply := self._requests[0].reply) is not None:
            self._requests.popleft()
            if not isinstance(reply, bytes):
                self._awaits_task = False
                return b"".join(replies), reply
            replies.append(reply)
        return b"".join(replies), None
