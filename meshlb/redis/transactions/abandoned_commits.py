"""Ends the commits of nodes that have failed, even if no client reads their keys again.

Such a commit leaves write intents (see `multi_key_commit`), which take space and never expire. A
read replaces an intent with the old or the new value. So after its start, and after it has lost a
voter, a node searches its records for intents, and reads those that stay.
"""

from contextlib import suppress
from typing import Final

import trio

from meshlb.core.consensus.value import read_unchanged
from meshlb.errors import ValuesError
from meshlb.redis.keys.part_keys import DATABASES
from meshlb.redis.time_slices import TaskPace, for_each_concurrently
from meshlb.redis.transactions.multi_key_commit import Commits

ABANDONED_AFTER_S: Final = 60.0
"""How long an intent has to stay before it is read; a read aborts a commit that is only slow."""

KEYS_PER_PAGE: Final = 32
"""The number of records that are searched in one go. Each may have 1 MiB to decrypt."""

CONCURRENT_READS: Final = 32

_CLIENT_KEYS_END: Final = bytes([DATABASES])


async def end_abandoned_commits(commits: Commits) -> None:
    """Search for abandoned write intents once in each epoch, until cancelled."""
    searched_epoch = None
    while True:
        await trio.sleep(ABANDONED_AFTER_S)
        standing = commits.standing
        # The read writes the key, which would undo what an absent voter has changed on its own.
        if standing.has_all_records and standing.epoch != searched_epoch:
            with suppress(ValuesError):  # The next round tries again.
                await _read_abandoned(commits, await _find_intents(commits))
                if commits.standing == standing:
                    searched_epoch = standing.epoch


async def _find_intents(commits: Commits) -> dict[bytes, bytes]:
    """Return the commit's id for each key that has a write intent in this node's records."""
    commit_ids: dict[bytes, bytes] = {}
    after = None
    pace = TaskPace()
    while page := commits.keys(after, KEYS_PER_PAGE, _CLIENT_KEYS_END):
        commit_ids |= commits.peek_commit_ids([key for key in page if key < _CLIENT_KEYS_END])
        after = page[-1]
        if after >= _CLIENT_KEYS_END:
            break
        await pace.yield_if_due()
    return commit_ids


async def _read_abandoned(commits: Commits, commit_ids: dict[bytes, bytes]) -> None:
    """Read the keys that still have the intents of these commits after `ABANDONED_AFTER_S`."""
    pace = TaskPace()

    async def read_if_abandoned(key: bytes) -> None:
        await pace.yield_if_due()
        is_abandoned = commits.peek_commit_ids([key]).get(key) == commit_ids[key]
        if is_abandoned and commits.standing.has_all_records:
            await commits.change(key, read_unchanged)

    if commit_ids:
        await trio.sleep(ABANDONED_AFTER_S)
        await for_each_concurrently(commit_ids, read_if_abandoned, at_a_time=CONCURRENT_READS)
