"""Limits the memory that replies take: each one, and those of all clients of a node together.

A request of 27 kB can ask for gigabytes, so replies are counted before they are encoded, and before
their command's changes are committed. A `ReplyCounter` refuses a reply that is too large.

The node's `ReplyBudget` counts what running commands have loaded and computed, for which each
client has a `ReplyAccount`, and what clients have yet to read. While the budget is used up, a
command that needs much memory is aborted, which changes nothing and frees its locks. It runs again
when its turn has come; see `ReplyAccount.run_with_room`. Commands with small replies never wait.

The budget has one share for large replies and one for ordinary ones, so that clients which fetch
whole data sets do not delay those that fetch a session or a page.
"""

from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

import trio

from meshlb.core.consensus.value import is_client_waiting
from meshlb.errors import RedisLimit, ValuesError
from meshlb.redis.protocol.replies import ErrorReply, LongReply, Reply, reply_sizes, size_if_simple
from meshlb.redis.time_slices import TaskPace

REPLY_BYTES_MAX: Final = 128 * 1024 * 1024
"""The largest reply of a transaction, or of a command that names several keys or repeats elements.

The node holds the stored values too, and so up to twice as much. A single key is always read whole,
so that backups work.
"""

COMBINED_REPLY_BYTES_MAX: Final = 1024 * 1024
"""The most bytes in the replies to pipelined requests that run together.

Beyond it they run in smaller groups, each when the client has read the earlier replies.
"""

ORDINARY_REPLY_BYTES: Final = 4 * 1024 * 1024
"""The memory of a command up to which its reply is ordinary; beyond it, the reply is large."""

ORDINARY_SHARE_BYTES: Final = 128 * 1024 * 1024
"""While ordinary replies and unread messages take more, commands with such replies take turns."""

LARGE_SHARE_BYTES: Final = 192 * 1024 * 1024
"""While large replies take more, their commands take turns. One slow reader cannot cause that."""

UNREAD_BYTES_MAX: Final = 256 * 1024 * 1024
"""The most encoded bytes that wait for all clients together, including published messages.

Messages and small replies do not wait for the budget. So beyond this limit, the clients that have
not read for longest are disconnected.
"""

SMALL_REPLY_BYTES: Final = 64 * 1024
"""The memory that each client's command may take even if the budget is used up."""

STALLED_S: Final = 2.0
"""A client that has not read for this long is disconnected if others wait for the budget."""

TURN_WAIT_S_MAX: Final = 20.0
"""How long a command waits for the budget before it is refused."""

POLL_BUDGET_S: Final = 0.005
"""How often the command whose turn is next checks the budget."""

_NO_ROOM_TEXT: Final = (
    "replies that clients have yet to read take too much of this node's memory; nothing was"
    " changed, so try again"
)

NO_ROOM: Final = ErrorReply(f"BUSY {_NO_ROOM_TEXT}", limit=RedisLimit.REPLY_BUDGET)
"""The reply for a `NoRoomError`; `run_with_room` recognises this very object."""


class ReplyRefusedError(ValuesError):
    """A reply needs too much memory. The whole transaction is aborted, so nothing was changed."""


class ReplyTooLargeError(ReplyRefusedError):
    """A reply exceeds `REPLY_BYTES_MAX`, or pipelined requests have to run in smaller groups."""

    def __init__(self) -> None:
        super().__init__(
            "ERR",
            f"a reply may have at most {REPLY_BYTES_MAX:,} bytes, unless it is one key's content;"
            " nothing was changed, so ask for less at a time",
            limit=RedisLimit.REPLY,
        )


class NoRoomError(ReplyRefusedError):
    """The node's budget is used up, so the command has to wait for its turn."""

    def __init__(self) -> None:
        super().__init__("BUSY", _NO_ROOM_TEXT, limit=RedisLimit.REPLY_BUDGET)


class ReplyCounter:
    """Adds up the parts of one reply, and raises a `ReplyTooLargeError` beyond a limit."""

    __slots__ = ("_bytes_left",)

    def __init__(self, *, is_pipeline: bool = False) -> None:
        """Count one reply; or with `is_pipeline`, those of requests that need not run together."""
        self._bytes_left = COMBINED_REPLY_BYTES_MAX if is_pipeline else REPLY_BYTES_MAX

    def add_bytes(self, size_bytes: int) -> None:
        """Count a part of the reply that has this size."""
        self._bytes_left -= size_bytes
        if self._bytes_left < 0:
            raise ReplyTooLargeError

    def add(self, reply: Reply) -> None:
        """Count `reply` at once."""
        if not self.add_if_simple(reply):
            for size_bytes in _sizes_unless_refused(reply):
                self.add_bytes(size_bytes)

    def add_if_simple(self, reply: Reply) -> bool:
        """Count `reply` if that is quick, and return whether it was; this is only a shortcut."""
        size_bytes = size_if_simple(reply)
        if size_bytes is None or size_bytes > self._bytes_left:
            return False
        self._bytes_left -= size_bytes
        return True

    def add_in_steps(self, reply: Reply) -> Generator[None]:
        """Count `reply`, and yield where other tasks may run."""
        for size_bytes in _sizes_unless_refused(reply):
            self.add_bytes(size_bytes)
            yield

    async def add_in_slices(self, reply: Reply, pace: TaskPace) -> None:
        """Count `reply`, and let other tasks run whenever the time slice of `pace` is used up."""
        for size_bytes in _sizes_unless_refused(reply):
            self.add_bytes(size_bytes)
            await pace.yield_if_due()


def _sizes_unless_refused(reply: Reply) -> Iterable[int]:
    """Return the `reply_sizes`; raise if `reply` stands for one that `within_limit` has refused.

    Otherwise a transaction that reads a key and deletes it would only delete it.
    """
    if isinstance(reply, ErrorReply) and reply.limit is RedisLimit.REPLY:
        raise ReplyTooLargeError
    return reply_sizes(reply)


def within_limit(reply: Reply) -> Reply:
    """Return the `reply` of a read that may repeat elements, or an error if it is too large."""
    try:
        ReplyCounter().add(reply)
    except ReplyTooLargeError as error:
        return ErrorReply(f"{error.code} {error}", limit=error.limit)
    return reply


class Reader(Protocol):
    """A client that has replies or messages left to read; `size_bytes` says how much."""

    size_bytes: int

    def cut_off(self) -> None:
        """Disconnect the client, and give all that waits for it back to the budget."""
        ...


class Share:
    """One of the two shares of a `ReplyBudget`.

    Attributes:
        size_bytes: how much of it is in use.
        turn: the permit of the one command that may exceed it.
    """

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = size_bytes_max
        self.size_bytes = 0
        self.turn = trio.Semaphore(1)

    @property
    def is_used_up(self) -> bool:
        """Whether more than the share is in use."""
        return self.size_bytes > self._size_bytes_max


class ReplyBudget:
    """The memory that a node holds for the replies and messages of all its clients."""

    def __init__(self) -> None:
        self.ordinary = Share(ORDINARY_SHARE_BYTES)
        self.large = Share(LARGE_SHARE_BYTES)
        self._chunk_bytes = 0
        self._holder_counts: dict[int, int] = {}
        """How often each chunk is queued, by its `id`; subscribers share a message's bytes."""
        self._last_read_at: dict[Reader, float] = {}
        """When each client with a backlog has last read, or began to have it; earliest first."""

    def share_for(self, size_bytes: int) -> Share:
        """Return the share for a command or reply of this size."""
        return self.large if size_bytes > ORDINARY_REPLY_BYTES else self.ordinary

    def hold(self, unread: bytes | LongReply) -> None:
        """Count a chunk of encoded bytes, or a reply, that waits for a client until `release`."""
        if isinstance(unread, bytes):
            count = self._holder_counts.get(id(unread), 0)
            self._holder_counts[id(unread)] = count + 1
            if count:
                return
        self._count(unread, +1)

    def release(self, unread: bytes | LongReply) -> None:
        """Undo one call of `hold`."""
        if isinstance(unread, bytes) and (count := self._holder_counts.pop(id(unread)) - 1):
            self._holder_counts[id(unread)] = count
        else:
            self._count(unread, -1)

    def _count(self, unread: bytes | LongReply, sign: int) -> None:
        if isinstance(unread, bytes):
            self._chunk_bytes += sign * len(unread)
            self.ordinary.size_bytes += sign * len(unread)
        else:
            # One key may be larger than the share, but its reader must not make others wait.
            size_bytes = min(unread.size_bytes, REPLY_BYTES_MAX)
            self.share_for(size_bytes).size_bytes += sign * size_bytes

    def note_backlog(self, reader: Reader) -> None:
        """Note that `reader` has more to read; enforce `UNREAD_BYTES_MAX`."""
        if reader not in self._last_read_at:
            self._last_read_at[reader] = trio.current_time()
        while self._chunk_bytes > UNREAD_BYTES_MAX and self._last_read_at:
            next(iter(self._last_read_at)).cut_off()

    def note_progress(self, reader: Reader, *, has_backlog: bool) -> None:
        """Note that `reader` has just read, or is gone."""
        self._last_read_at.pop(reader, None)
        if has_backlog:
            self._last_read_at[reader] = trio.current_time()

    async def wait_for_room(self, share: Share) -> None:
        """Wait while `share` is used up, and disconnect the stalled clients that use it."""
        least_bytes = ORDINARY_REPLY_BYTES if share is self.large else 0
        while share.is_used_up:
            slowest = next((it for it in self._last_read_at if it.size_bytes >= least_bytes), None)
            if slowest and trio.current_time() > self._last_read_at[slowest] + STALLED_S:
                slowest.cut_off()
            else:
                await trio.sleep(POLL_BUDGET_S)


class ReplyAccount:
    """The part of the node's budget that one client's running command uses."""

    __slots__ = ("_budget", "_counted_bytes", "_is_exempt", "_share", "_size_bytes", "_turn_in")

    def __init__(self, budget: ReplyBudget, *, is_exempt: bool = False) -> None:
        """Open an account; with `is_exempt`, nothing is ever refused."""
        self._budget = budget
        self._size_bytes = 0
        self._counted_bytes = 0
        """How much of that is counted in `_share`: all, or nothing for a small reply."""
        self._share = budget.ordinary
        self._turn_in: Share | None = None
        """The share whose `turn` the command has."""
        self._is_exempt = is_exempt

    def charge(self, size_bytes: int) -> None:
        """Count memory that the command has taken, until `release`.

        Raises:
            NoRoomError: the command has to wait for its turn.
        """
        self._size_bytes += size_bytes
        if self._size_bytes <= SMALL_REPLY_BYTES:
            return
        self._share.size_bytes -= self._counted_bytes
        share = self._share = self._budget.share_for(self._size_bytes)
        self._counted_bytes = self._size_bytes
        share.size_bytes += self._counted_bytes
        if self._is_exempt:
            return
        # A large reply is ordinary at first, so its turn holds for both shares.
        if share.is_used_up and self._turn_in not in (share, self._budget.large):
            raise NoRoomError

    def release(self) -> None:
        """Give all back, because the reply is queued, or the command blocks or has failed."""
        self._share.size_bytes -= self._counted_bytes
        self._size_bytes = self._counted_bytes = 0
        if self._turn_in is not None:
            self._turn_in.turn.release()
            self._turn_in = None

    def close(self) -> None:
        """Release the account for good; consensus may still compute a change of its client."""
        self.release()
        self._budget = ReplyBudget()

    @contextmanager
    def exempt(self) -> Iterator[None]:
        """Refuse nothing within the block, whose work could not be repeated from its beginning."""
        was_exempt = self._is_exempt
        self._is_exempt = True
        try:
            yield
        finally:
            self._is_exempt = was_exempt

    async def run_with_room(self, command: Callable[[], Awaitable[Reply]]) -> Reply:
        """Return the reply of `command`; if that is `NO_ROOM`, run it again when it is its turn."""
        while (reply := await command()) is NO_ROOM:
            share = self._share
            self.release()
            with trio.move_on_after(TURN_WAIT_S_MAX) as wait:
                await share.turn.acquire()
                self._turn_in = share
                await self._budget.wait_for_room(share)
            if wait.cancelled_caught or not is_client_waiting():
                self.release()
                return ErrorReply(NO_ROOM, limit=NO_ROOM.limit)  # No caller repeats a copy.
        return reply
