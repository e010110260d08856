"""Reads several values as they all were at one moment, as MGET needs them.

The members agree on each value separately. So the values are read, and then checked: if none has a
new version, they were all in force between the two rounds. Values on which this node has a lease
are read between the rounds, and need no check. Nothing is written, and no other client waits.

If other clients keep changing some keys, the reader locks those, and so gets its turn. A lock is a
write: it fails a WATCH, and overrides a minority's change. So the other keys are only checked.
"""

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from itertools import count
from typing import Final

from meshlb.core.consensus.value import Value, VersionedAnswer
from meshlb.errors import RedisLimit, ValuesError
from meshlb.redis.time_slices import in_batches_by_size
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.transactions.queue import TransactionQueue

BATCH_KEYS_MAX: Final = 10_000
"""The most keys of a command that are read or deleted atomically; more are taken in batches.

Other clients may have to wait for a whole batch.
"""

BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most bytes in the values that a batch locks. Each lock writes its key's value again."""

UNDIVIDED_KEYS_MAX: Final = 1_000
UNDIVIDED_BYTES_MAX: Final = 1024 * 1024
"""The largest batch that is tried again whole if waiting clients have broken its locks.

They do so after `UNDECIDED_S_MAX`. A larger batch may never be quick enough, and is divided.
"""

LEASED_KEYS_MAX: Final = 512
"""The most keys of a batch for which leases are used; no other task runs while they are read."""

LEASED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size of a batch's leased values beyond which the others are read like any value."""

CHECKS_MAX: Final = 3
"""How often a reader finds changed keys before it locks them, which makes other clients wait."""

LOCKED_CHECKS_MAX: Final = 8
"""How often a reader with locks finds further keys changed, before it locks all of its batch.

If writes are spread over thousands of keys, each check finds other ones.
"""

SIZE_LIMITS: Final = frozenset({RedisLimit.VALUE, RedisLimit.ATOMIC_VALUE, RedisLimit.STORE})
"""The limits on the size of values. A lock may exceed them, as it holds its key's value."""

type ValuesByKey = dict[bytes, Value | None]

type CountValue = Callable[[bytes, Value], None]
"""Counts the value that was read for a key; raises a `ValuesError` to stop the reading."""


async def in_atomic_batches(
    keys: Sequence[bytes],
    attempt: Callable[[Sequence[bytes]], Awaitable[bool]],
    sizes: Mapping[bytes, int],
) -> None:
    """Call `attempt` with the largest possible batches of `keys`, until all have succeeded.

    Args:
        attempt: returns False if its locks were broken, or if it may not take them (see
            `are_too_large_to_lock`). It must not lock a single key, so that a value which is too
            large for a lock ends up in a batch that works.
        sizes: the size of each key's value, which `attempt` has entered when it returns False.
    """
    starts = range(0, len(keys), BATCH_KEYS_MAX)
    batches = [keys[start : start + BATCH_KEYS_MAX] for start in reversed(starts)]
    while batches:
        batch = batches.pop()
        try:
            if await attempt(batch):
                continue
            is_too_large = len(batch) > UNDIVIDED_KEYS_MAX
        except ValuesError as error:
            if error.limit not in SIZE_LIMITS or len(batch) == 1:
                raise
            is_too_large = True
        divided = _divide_by_size(batch, sizes)
        if len(divided) == 1 and is_too_large:
            divided = [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
        batches += reversed(divided)


def are_too_large_to_lock(keys: Iterable[bytes], sizes: Mapping[bytes, int]) -> bool:
    """Return whether the values of `keys` exceed `BATCH_BYTES_MAX`."""
    return sum(sizes.get(key, 0) for key in keys) > BATCH_BYTES_MAX


def _divide_by_size(keys: Sequence[bytes], sizes: Mapping[bytes, int]) -> list[Sequence[bytes]]:
    """Return `keys` in batches within `UNDIVIDED_BYTES_MAX`, so that large values need no lock."""
    return [*in_batches_by_size(keys, lambda key: sizes.get(key, 0), UNDIVIDED_BYTES_MAX)]


async def read_at_one_moment(
    commits: Commits,
    queue: TransactionQueue,
    keys: Sequence[bytes],
    count_value: CountValue,
    on_batch: Callable[[ValuesByKey], None],
) -> None:
    """Read the distinct stored `keys`, however often others change them.

    `on_batch` gets the values of each batch that was read at one moment; see `in_atomic_batches`.

    Raises:
        ValuesError: a key cannot be read.
    """
    sizes: dict[bytes, int] = {}

    async def read_batch(batch: Sequence[bytes]) -> bool:
        reader = BatchReader(commits, batch, count_value)
        values = await reader.without_locks(CHECKS_MAX)
        if values is None:
            values = await reader.with_locks(queue, sizes)
        on_batch(values or {})
        return values is not None

    await in_atomic_batches(keys, read_batch, sizes)


class BatchReader:
    """Reads distinct stored keys as they were at one moment."""

    def __init__(self, commits: Commits, keys: Sequence[bytes], count_value: CountValue) -> None:
        self._commits = commits
        self._count_value = count_value
        self._keys = keys
        self._fetched: dict[bytes, VersionedAnswer[Value | None]] = {}
        self._changed: list[bytes] = []
        """The keys that have failed the latest check."""

    async def _fetch(self, keys: Collection[bytes]) -> None:
        def on_fetched(key: bytes, fetched: VersionedAnswer[Value | None]) -> None:
            self._fetched[key] = fetched
            if fetched.answer is not None:
                self._count_value(key, fetched.answer)

        await self._commits.fetch_all(keys, on_fetched)

    def _fetched_values(self) -> ValuesByKey:
        return {key: value for key, (value, _) in self._fetched.items()}

    async def without_locks(self, checks_max: int) -> ValuesByKey | None:
        """Return the values; None if each of `checks_max` checks has failed."""
        uses_leases = len(self._keys) <= LEASED_KEYS_MAX
        checks_left = checks_max
        while True:
            # This is the moment: all earlier reads have ended, and their check has not begun.
            leased: ValuesByKey = {}
            leased_bytes = 0
            unknown: list[bytes] = []
            for key in self._keys:
                if key not in self._fetched:
                    uses_lease = uses_leases and leased_bytes <= LEASED_BYTES_MAX
                    value = self._commits.read_locally(key) if uses_lease else None
                    if value is None:
                        unknown.append(key)
                    else:
                        leased[key] = value
                        leased_bytes += len(value.data)
                        self._count_value(key, value)

            if not unknown and len(self._keys) > 1:  # A single read is atomic without a check.
                unknown = self._changed = await self._commits.changed_keys(self._fetched)
                checks_left -= 1
            if not unknown:
                return leased | self._fetched_values()
            if not checks_left:
                return None
            await self._fetch(unknown)

    async def with_locks(
        self, queue: TransactionQueue, sizes: dict[bytes, int]
    ) -> ValuesByKey | None:
        """Return the values after `without_locks` has failed, by locking the keys that change.

        None means that the locks were broken, or would be too large; see `in_atomic_batches`.
        """
        await self._fetch([key for key in self._keys if key not in self._fetched])
        sizes.update((key, len(it.data)) for key, it in self._fetched_values().items() if it)
        busy_keys: set[bytes] = set()
        for checks in count():
            # Further keys are not locked on top: waiting for them out of order could deadlock.
            busy_keys.update(self._changed if checks < LOCKED_CHECKS_MAX else self._keys)
            if are_too_large_to_lock(busy_keys, sizes):
                break
            # The first byte of a stored key is the number of its database.
            async with queue.hold([(key[0], key[1:]) for key in busy_keys]):
                if not checks and await self._have_settled(busy_keys):
                    return self._fetched_values()
                if not await self._check_with_locks(busy_keys):
                    break
            if not self._changed:
                return self._fetched_values()
        return None

    async def _have_settled(self, busy_keys: Collection[bytes]) -> bool:
        """Return whether `busy_keys` have kept their values, and all keys pass another check.

        Locks change versions too. Readers would keep each other locking after the last write.
        """
        before = self._fetched_values()
        await self._fetch(busy_keys)
        has_same_values = all(self._fetched[key].answer == before[key] for key in busy_keys)
        return has_same_values and not await self._commits.changed_keys(self._fetched)

    async def _check_with_locks(self, busy_keys: Collection[bytes]) -> bool:
        """Read `busy_keys` under locks, and check the others; return whether the locks held."""
        commit_id = os.urandom(16)
        others = {key: it for key, it in self._fetched.items() if key not in busy_keys}
        self._fetched |= await self._commits.lock_and_read(commit_id, busy_keys, as_deletions=True)
        try:
            self._changed = await self._commits.changed_keys(others)
            return not await self._commits.is_aborted(commit_id)
        finally:
            self._commits.release_intents_soon(commit_id, [*busy_keys], is_committed=False)
