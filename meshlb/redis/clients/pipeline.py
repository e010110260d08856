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

PLACES_MAX: Final = 512
"""The most unanswered requests of a client, and so of a combined change; more are not read yet."""

TURNS_MIN: Final = 3
"""Writes to different keys are combined only if at least this many would run in sequence.

Fewer are made one after the other, because changing several keys atomically takes two round trips.
"""

Work = Callable[[], Awaitable[bytes]]
"""Returns a reply; runs in a task."""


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

    __slots__ = ("_has_change", "_is_left", "_places", "_under_way", "_waiting")

    def __init__(self) -> None:
        self._places: deque[PendingReply] = deque()
        self._waiting: deque[PendingReply] = deque()
        """The last requests in `_places`, which have not started."""
        self._under_way = 0
        self._has_change = False
        """Whether a change is under way."""
        self._is_left = False
        """Whether a task has yet to run some of the requests."""

    def __len__(self) -> int:
        return len(self._places)

    @property
    def is_idle(self) -> bool:
        """Whether all requests that were started are answered."""
        return not self._under_way

    @property
    def has_room(self) -> bool:
        """Whether there is room for another request."""
        return len(self._places) < PLACES_MAX

    def add(self, plan: CommandPlan) -> None:
        """Add a request behind all others."""
        place = PendingReply(plan)
        self._places.append(place)
        self._waiting.append(place)

    def begin(self) -> Sequence[PendingReply]:
        """Return the next requests to submit together; none if they have to wait."""
        if not self._waiting or self._is_left:
            return ()
        if self._waiting[0].plan.may_overlap:
            if self._has_change or self._under_way >= UNDER_WAY_MAX:
                return ()
            count = 1
        elif self._under_way:
            return ()
        else:
            self._has_change = True
            count = self._together()
        self._under_way += count
        if count == 1:
            return [self._waiting.popleft()]
        return [self._waiting.popleft() for _ in range(count)]

    def _together(self) -> int:
        """Return how many of the waiting requests to combine into one change."""
        if len(self._waiting) == 1:
            return 1
        runs = [[*run] for _, run in groupby(self._waiting, attrgetter("key"))]
        turns = sum(not all(place.plan.may_overlap for place in run) for run in runs)
        if turns < TURNS_MIN:
            return len(runs[0])
        reads = takewhile(lambda place: place.plan.may_overlap, reversed(self._waiting))
        return len(self._waiting) - sum(1 for _ in reads)

    def answer(self, place: PendingReply, reply: bytes | Work) -> None:
        """Set the reply to a request."""
        place.reply = reply
        self._is_left = self._is_left or not isinstance(reply, bytes)
        self._under_way -= 1
        self._has_change = self._has_change and self._under_way > 0

    def pop_ready(self) -> tuple[bytes, Work | None]:
        """Return the replies that can be sent now, and the work for a task if that is next."""
        replies: list[bytes] = []
        while self._places and (reply := self._places[0].reply) is not None:
            self._places.popleft()
            if not isinstance(reply, bytes):
                self._is_left = False
                return b"".join(replies), reply
            replies.append(reply)
        return b"".join(replies), None
