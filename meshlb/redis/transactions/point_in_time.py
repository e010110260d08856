"""Reads several values as they all were at one moment, as MGET needs them.

The members agree on each value separately. So the values are read, and then checked: if none has a
new version, they were all in force between the two rounds. Values on which this node has a lease
are read between the rounds, and need no check. Nothing is written, and no other client waits.

If other clients keep changing the keys, the reader locks them instead, and so gets its turn.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from meshlb.core.consensus.value import Value, VersionedAnswer
from meshlb.errors import RedisLimit, ValuesError
from meshlb.redis.time_slices import for_each_concurrently
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.transactions.queue import TransactionQueue
from meshlb.redis.transactions.snapshot import CONCURRENT_READS_MAX

BATCH_KEYS_MAX: Final = 10_000
"""The most keys of a command that are read or deleted atomically; more are taken in batches.

Other clients may have to wait for a whole batch.
"""

UNDIVIDED_KEYS_MAX: Final = 1_000
"""The largest batch that is tried again whole if waiting clients have broken its locks.

They do so after `UNDECIDED_S_MAX`. A larger batch may never be quick enough, and is halved.
"""

LEASED_KEYS_MAX: Final = 512
"""The most keys of a batch for which leases are used; no other task runs while they are read."""

CHECKS_MAX: Final = 3
"""How often a reader finds changed keys before it locks them, which makes other clients wait."""

SIZE_LIMITS: Final = frozenset({RedisLimit.VALUE, RedisLimit.ATOMIC_VALUE, RedisLimit.STORE})
"""The limits on the size of values. A lock may exceed them, as it holds its key's value."""

ValuesByKey: TypeAlias = dict[bytes, Value | None]


async def in_atomic_batches(
    keys: Sequence[bytes], attempt: Callable[[Sequence[bytes]], Awaitable[bool]]
) -> None:
    """Call `attempt` with the largest possible batches of `keys`, until all have succeeded.

    `attempt` returns False if its locks were broken. It must not lock a single key, so that a value
    which is too large for a lock ends up in a batch that works.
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
        half = len(batch) // 2
        batches += [batch[half:], batch[:half]] if is_too_large else [batch]


async def read_at_one_moment(
    commits: Commits, queue: TransactionQueue, keys: Sequence[bytes]
) -> ValuesByKey:
    """Return the values of the distinct stored `keys`, however often others change them.

    Raises:
        ValuesError: a key cannot be read.
    """
    found: ValuesByKey = {}

    async def read_batch(batch: Sequence[bytes]) -> bool:
        values = await read_without_locks(commits, batch, CHECKS_MAX)
        if values is None:
            # The first byte of a stored key is the number of its database.
            async with queue.hold([(key[0], key[1:]) for key in batch]):
                values = await _read_with_locks(commits, batch)
        found.update(values or {})
        return values is not None

    await in_atomic_batches(keys, read_batch)
    return found


async def read_without_locks(
    commits: Commits, keys: Sequence[bytes], checks_max: int
) -> ValuesByKey | None:
    """Return the values of `keys` at one moment; None if each of `checks_max` checks has failed."""
    fetched: dict[bytes, VersionedAnswer[Value | None]] = {}

    async def fetch(key: bytes) -> None:
        fetched[key] = await commits.fetch(key)

    checks_left = checks_max
    while True:
        # This is the moment: all earlier reads have ended, and their check has not begun.
        leased: ValuesByKey = {}
        unknown: list[bytes] = []
        for key in keys:
            if key not in fetched:
                value = commits.read_locally(key) if len(keys) <= LEASED_KEYS_MAX else None
                if value is None:
                    unknown.append(key)
                else:
                    leased[key] = value

        if not unknown and len(keys) > 1:  # A single read is atomic without a check.
            unknown = await commits.changed_keys(fetched)
            checks_left -= 1
        if not unknown:
            return leased | {key: value for key, (value, _) in fetched.items()}
        if not checks_left:
            return None
        await for_each_concurrently(unknown, fetch, at_a_time=CONCURRENT_READS_MAX)


async def _read_with_locks(commits: Commits, keys: Sequence[bytes]) -> ValuesByKey | None:
    """Lock, read and unlock `keys`; return None if a waiting client has broken the locks."""
    commit_id = os.urandom(16)
    locked = await commits.lock_and_read(commit_id, keys, as_deletions=True)
    try:
        is_aborted = await commits.is_aborted(commit_id)
    finally:
        commits.release_intents_soon(commit_id, keys, is_committed=False)
    return None if is_aborted else {key: value for key, (value, _) in locked.items()}
