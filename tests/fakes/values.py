"""Shared values of a cluster that is one dict."""

import time
from bisect import bisect_right, insort
from collections.abc import Callable, Sequence
from typing import Self

import trio

from meshlb.core.consensus.value import (
    VALUE_BYTES_MAX,
    Ballot,
    Change,
    ChangedError,
    Resolve,
    SharedValues,
    Standing,
    Value,
    VersionedAnswer,
)
from meshlb.hooks import Notification


def resolving[T](change: Change[T], resolve: Resolve | None) -> Change[T]:
    """Return `change`, applied to the value that the stored one stands for."""
    return change if resolve is None else lambda stored: change(stored and resolve(stored))


class ValuesInMemory(SharedValues):
    """As the agreement does it, an expired value is none, and another task may come between.

    Every other time the value is known at once.
    """

    def __init__(self) -> None:
        self._is_known = False
        self.on_stored = Notification()
        self.on_expired = Notification()
        self.stored: dict[bytes, Value] = {}
        self._keys: list[bytes] = []
        self._versions: dict[bytes, Ballot] = {}

    def copy(self) -> Self:
        """The same values, apart from these."""
        other = type(self)()
        other.stored, other._keys = self.stored.copy(), self._keys.copy()
        other._versions = self._versions.copy()
        return other

    @property
    def size_bytes(self) -> int:
        return sum(len(key) + len(value.data) for key, value in self.stored.items())

    @property
    def room_bytes(self) -> int:
        return 1024 * 1024

    def clock_ms(self) -> int:
        return time.time_ns() // 1_000_000

    value_bytes_max = VALUE_BYTES_MAX
    standing = Standing(
        epoch=0, is_final=True, has_all_voters=True, is_isolated=True, has_all_records=True
    )

    async def peek_with_peers(self, key: bytes) -> list[Value]:
        return self.peek(key)

    def peek(self, key: bytes) -> list[Value]:
        value = self._live(key)
        return [] if value is None else [value]

    def peek_marked(self, keys: Sequence[bytes], marker: bytes) -> dict[bytes, Value]:
        return {key: it for key in keys for it in self.peek(key) if it.data.startswith(marker)}

    def may_be_superseded(self, key: bytes) -> bool:
        return False

    def delete_hidden(self, key: bytes) -> None:
        """Do nothing, because the time is never a guess here."""

    def read_locally(self, key: bytes) -> Value | None:
        self._is_known = not self._is_known
        return self._live(key) if self._is_known else None

    def fetch_locally(self, key: bytes) -> VersionedAnswer[Value | None] | None:
        """Know no version at once, so that tests can act between the reads of a command."""
        return None

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        def answer() -> None:
            try:
                outcome: T | Exception = self._do(key, resolving(change, resolve), since)
            except Exception as error:
                outcome = error
            take(outcome)

        trio.lowlevel.current_trio_token().run_sync_soon(answer)

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        await trio.lowlevel.checkpoint()
        return self._do(key, change, since)

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        await trio.lowlevel.checkpoint()
        return VersionedAnswer(self._live(key), self._version(key))

    def fetch_soon(
        self, key: bytes, on_done: Callable[[VersionedAnswer[Value | None] | Exception], None]
    ) -> None:
        async def answer() -> None:
            try:
                fetched: VersionedAnswer[Value | None] | Exception = await self.fetch(key)
            except Exception as error:
                fetched = error
            on_done(fetched)

        trio.lowlevel.spawn_system_task(answer)

    def _version(self, key: bytes) -> Ballot:
        return self._versions.get(key, Ballot(0, 0))

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if since is not None and since != self._version(key):
            raise ChangedError
        present = self._live(key)
        change(present)  # The agreement may have to begin again, too.
        value, answer = change(present)
        if value is None:
            if self.stored.pop(key, None) is not None:
                self._keys.remove(key)
        elif value is not present:
            if key not in self.stored:
                insort(self._keys, key)
            self.stored[key] = value
        if value is not present:
            self._versions[key] = Ballot(self._version(key).counter + 1, 1)
            self.on_stored.notify(key)
        return answer

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return None

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        start = 0 if after is None else bisect_right(self._keys, after)
        found: list[bytes] = []
        while len(found) < limit and start < len(self._keys):
            key = self._keys[start]
            start += 1
            if self._live(key) is not None:
                found.append(key)
        return found

    def _live(self, key: bytes) -> Value | None:
        value = self.stored.get(key)
        if value is None or 0 < value.expires_at_ms <= self.clock_ms():
            return None
        return value


class ValuesWithClock(ValuesInMemory):
    """Values whose clock moves only when a test changes `now_s`.

    It starts in the year 2100, so a real Redis takes all its dates for the future.
    """

    now_s = 4_102_444_800

    def clock_ms(self) -> int:
        return self.now_s * 1_000
