"""The cluster's shared values as one transaction sees them, including its uncommitted changes.

A snapshot records what the transaction reads, and buffers its writes until `commit`. It has the
interface `SharedValues`, so commands work the same way inside and outside a transaction. There, a
`Change` is a function from a key's value to (its new value, an answer for the caller).

The parts of large keys (see `keys.elements`) are in neither the read set nor the write set. They
never change, and nobody finds a new one before its key refers to it. So new parts are simply stored
before the commit's decision, and replaced ones are deleted after it.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final, NamedTuple, Self

import trio

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.upkeep import FORGET_AFTER_S
from meshlb.core.consensus.value import (
    IS_CLIENT_WAITING,
    Ballot,
    Change,
    Resolve,
    SharedValues,
    Value,
    VersionedAnswer,
    client_check,
)
from meshlb.errors import MeshlbError, RedisLimit, StoreFullError, ValuesError
from meshlb.net.containment import keep_running
from meshlb.redis.keys.value_layer import ValueLayer
from meshlb.redis.protocol.replies import Reply, reply_size_bytes
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.reply_budget import ReplyAccount
from meshlb.redis.scripts.limits import OUTPUT_BYTES_MAX
from meshlb.redis.transactions.multi_key_commit import (
    INTENT_VALUES_BYTES,
    RENEW_EVERY_S,
    RENEWALS_MAX,
    Commits,
)

HELD_LOCKS_MAX: Final = 16
"""The most keys that a slow transaction locks early, and keeps locked for as long as it runs.

Others wait while it locks one key after the other, and abort it if that takes too long.
"""


def uncommitted_bytes_max(values: SharedValues) -> int:
    """Return the size of the changes at which a transaction or a script is refused early.

    Short commands such as SETRANGE can make large values, which would exhaust the node's memory
    before the commit finds that they do not fit. The margin is for values that are deleted again.
    """
    return values.room_bytes + OUTPUT_BYTES_MAX


def _size_of(value: Value | None) -> int:
    return 0 if value is None else len(value.data)


class KeyVersion(NamedTuple):
    """The version of a key at some time, which WATCH compares with a later one.

    Attributes:
        version: the Paxos ballot of the key's last change. A deleted key has one too.
        exists: whether the key had a value.
        checked_at: a monotonic time at which, or after which, the key had this version.
    """

    version: Ballot | None
    exists: bool
    checked_at: float

    @classmethod
    def of(cls, fetched: VersionedAnswer[Value | None], checked_at: float) -> Self:
        """Return the version of a value that was read."""
        return cls(fetched.version, fetched.answer is not None, checked_at)

    def is_unchanged_since(self, before: KeyVersion) -> bool:
        """Return whether the key, which was just read, is certainly unchanged since `before`."""
        if before.exists or self.version != ZERO:
            return (self.version, self.exists) == (before.version, before.exists)
        # A deleted key has the zero ballot once its tombstone (the record of the deletion) is
        # removed. So that ballot only shows that the key has not been set and deleted recently.
        return trio.current_time() < before.checked_at + FORGET_AFTER_S


CHANGED: Final = KeyVersion(None, exists=True, checked_at=0.0)
"""The version of a watched key that is known to have changed; no key ever has it."""


class _LockRenewal:
    """Renews a transaction's locks while its commands run, so that nobody who waits aborts it."""

    def __init__(self, commits: Commits, commit_id: bytes, keys: list[bytes]) -> None:
        self._commits = commits
        self._commit_id: bytes | None = commit_id
        """The id of the locks; None during a renewal, and after one has failed."""
        self._keys = keys
        self._pauses: set[trio.Event] = set()
        """An event for each block in `paused`, which is set when that block ends."""
        self._stop = trio.Event()
        self._stopped = trio.Event()
        self._is_aborted = False
        trio.lowlevel.spawn_system_task(keep_running, "Redis server", self._run)

    async def _run(self) -> None:
        try:
            for _ in range(RENEWALS_MAX):
                with trio.move_on_after(RENEW_EVERY_S):
                    await self._stop.wait()
                    break
                for ended in [*self._pauses]:
                    await ended.wait()
                old_id = self._commit_id
                if old_id is None:
                    break
                self._commit_id = None  # However the renewal ends, the old id is used up.
                self._commit_id = await self._commits.renew_locks(old_id, self._keys)
        finally:
            self._stopped.set()
        if self._is_aborted:
            self._unlock()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Postpone a renewal that falls due within the block, which may wait for another's lock.

        If two transactions wait for each other, one can then abort the other.
        """
        ended = trio.Event()
        self._pauses.add(ended)
        try:
            yield
        finally:
            self._pauses.remove(ended)
            ended.set()

    async def finish(self) -> bytes | None:
        """Stop renewing; return the commit id that the locks have now, or None if they are lost."""
        self._stop.set()
        await self._stopped.wait()
        return self._commit_id

    def unlock_soon(self) -> None:
        """Release the locks, as soon as no renewal is changing their id."""
        self._is_aborted = True
        self._stop.set()
        if self._stopped.is_set():
            self._unlock()

    def _unlock(self) -> None:
        if self._commit_id is not None:  # A failed renewal releases the locks itself.
            self._commits.release_intents_soon(self._commit_id, self._keys, is_committed=False)


class TransactionSnapshot(ValueLayer[Commits]):
    """The values of one attempt of a transaction.

    Attributes:
        read_set: the values that were read, with their versions, by key. The version of a key that
            the transaction has locked is None.
        write_set: the new values of the keys that were changed; None for a deleted key.
        new_parts: the parts that the commit stores, by their stored keys.
        replaced_parts: pairs of a key and the stored key of a part that it no longer refers to.
        publications: the messages that subscribers get once the changes are committed.
    """

    def __init__(self, values: Commits, account: ReplyAccount) -> None:
        """Begin a transaction on `values`, whose reads are charged to `account`."""
        super().__init__(values)
        self._account = account
        self._began_at = trio.current_time()
        self._commit_id = os.urandom(16)
        self._deferred_changes: list[tuple[bytes, Change[Any]]] = []
        """The changes that `commit` still has to apply.

        They came through `change_soon`, for keys that the transaction had not read yet.
        """
        self._deleted: list[bytes] = []
        """The keys named in a DEL, for `delete_hidden` after the commit."""
        self.new_parts: dict[bytes, Value] = {}
        self.replaced_parts: list[tuple[bytes, bytes]] = []
        self._reads_of_script: int | None = None
        """The size of `read_set` at the last call of `outlive_client`."""
        self._script_output_bytes = 0
        self._uncommitted_bytes = 0
        """The size of the values in `write_set` and `new_parts`."""
        self._with_new_data: set[bytes] = set()
        """The keys in `write_set` and `new_parts` to which commands have added data."""
        self._has_refused_write = False
        self._has_deletion_locks = False
        self._renewal: _LockRenewal | None = None
        self.read_set: dict[bytes, VersionedAnswer[Value | None]] = {}
        self.write_set: dict[bytes, Value | None] = {}
        self.publications: list[Publication] = []

    @property
    def commits(self) -> Commits:
        """The values outside this transaction."""
        return self._values

    async def commit(self) -> bool:
        """Commit all changes atomically; return False after a conflict, or if locks were lost."""
        if self._has_refused_write:  # A command may have turned that error into its reply.
            self.abort()
            raise StoreFullError
        if self._renewal is not None:
            renewed_id = await self._renewal.finish()
            if renewed_id is None:
                # The locks may still be stored, but this node already treats them as aborted.
                return False
            self._commit_id = renewed_id
        # A key that was read later may hold what the client has written elsewhere since it left.
        outlives_client = self._reads_of_script == len(self.read_set)
        deferred = self._deferred_changes
        self._deferred_changes = []
        with self._account.exempt():
            await self.read([key for key, _ in deferred])
        for key, change in deferred:
            self._apply_change(key, change)

        with client_check(None if outlives_client else IS_CLIENT_WAITING.get()):
            is_committed = await self._commit_writes()
        if is_committed:
            for key in self._deleted:
                self._values.delete_hidden(key)
        return is_committed

    async def _commit_writes(self) -> bool:
        if self._has_deletion_locks:
            assert all(self.read_locally(key) is None for key in self.read_set)
            return await self._values.commit_deletions(self._commit_id, [*self.read_set])
        return await self._values.commit(
            self._commit_id, self.read_set, self.write_set, self.new_parts, self.adds_no_data
        )

    def outlive_client(self) -> None:
        """Commit even if the client leaves, for a script that has begun while the client waited.

        The commit fails if the client has changed one of the keys since. But it may follow a later
        write that has changed nothing, such as the deletion of a missing key.
        """
        self._reads_of_script = len(self.read_set)

    @property
    def has_new_data(self) -> bool:
        """Whether the transaction has added data to some key."""
        return bool(self._with_new_data)

    def adds_no_data(self, key: bytes) -> bool:
        """Return whether the transaction has so far at most removed or moved elements of `key`."""
        return key not in self._with_new_data

    def room_for_new_value(self, key: bytes) -> int:
        """Return the size of the largest value to which the commit can change `key`."""
        return INTENT_VALUES_BYTES - _size_of(self.read_set[key].answer)

    def _count_write(self, value: Value | None, *, replaces: Value | None) -> None:
        """Count a value that is about to be buffered; see `uncommitted_bytes_max`."""
        size_bytes = self._uncommitted_bytes + _size_of(value) - _size_of(replaces)
        if size_bytes > uncommitted_bytes_max(self._values):
            self._has_refused_write = True
            raise StoreFullError
        self._uncommitted_bytes = size_bytes

    def count_script_output(self, output: Reply) -> None:
        """Count a result or a message of a script, which the node holds until the commit.

        Raises:
            ValuesError: there is too much, so the whole transaction has to be aborted.
        """
        self._script_output_bytes += reply_size_bytes(output)
        if self._script_output_bytes > OUTPUT_BYTES_MAX:
            raise ValuesError(
                "ERR",
                "the results and messages of a transaction's scripts may together have at most"
                f" {OUTPUT_BYTES_MAX:,} bytes; nothing was changed",
                limit=RedisLimit.SCRIPT_OUTPUT,
            )

    async def read_part(self, key: bytes) -> Value | None:
        """Return the part that is stored under `key`, or None if another writer has removed it."""
        if key in self.new_parts:
            return self.new_parts[key]
        if key in self.read_set:
            return self.read_set[key].answer
        fetched = await self._values.fetch(key)
        if fetched.answer is None:
            # With a second key in the read set, `commit` checks whether the owner is outdated.
            self.read_set[key] = fetched
        return fetched.answer

    def add_part(self, key: bytes, value: Value, *, frees_space: bool = False) -> None:
        """Have the commit store a new part under `key`; see `MayFreeSpace` for `frees_space`."""
        self._count_write(value, replaces=self.new_parts.get(key))
        self.new_parts[key] = value
        if not frees_space:
            self._with_new_data.add(key)

    def remove_part(self, owner: bytes, key: bytes) -> None:
        """Have a part of `owner` deleted after the commit, or never stored if it is new."""
        new_part = self.new_parts.pop(key, None)
        self._uncommitted_bytes -= _size_of(new_part)
        if new_part is None:
            self.replaced_parts.append((owner, key))

    def delete_hidden(self, key: bytes) -> None:
        """Have the commit delete `key` even if it only seems expired.

        Until the cluster's clock is set, such a value is only hidden, and could come back.
        """
        self._deleted.append(key)

    @contextmanager
    def rollback_on_error(self) -> Iterator[None]:
        """Roll back all changes and publications that are made within the block if it fails."""
        saved_writes = self.write_set.copy()
        saved_deferred = [*self._deferred_changes]
        saved_parts = self.new_parts.copy()
        saved_bytes = self._uncommitted_bytes
        replaced_count = len(self.replaced_parts)
        publication_count = len(self.publications)
        deleted_count = len(self._deleted)
        try:
            yield
        except BaseException:
            self.write_set = saved_writes
            self._deferred_changes = saved_deferred
            self.new_parts = saved_parts
            self._uncommitted_bytes = saved_bytes
            del self.replaced_parts[replaced_count:]
            del self.publications[publication_count:]
            del self._deleted[deleted_count:]
            raise

    async def lock_and_read(self, keys: Iterable[bytes]) -> None:
        """Read those of `keys` that are unread, and lock them until this transaction ends."""
        unread_keys = {key for key in keys if key not in self.read_set}
        self.read_set.update(await self._values.lock_and_read(self._commit_id, unread_keys))
        if 0 < len(unread_keys) <= HELD_LOCKS_MAX:
            self._renewal = _LockRenewal(self._values, self._commit_id, [*unread_keys])

    async def lock_for_deletion(self, keys: Iterable[bytes]) -> None:
        """Read and lock `keys` for a transaction that deletes them all, and does nothing else."""
        locked = await self._values.lock_and_read(self._commit_id, keys, as_deletions=True)
        self.read_set.update(locked)
        self._has_deletion_locks = True

    def preload(self, values: Mapping[bytes, Value | None]) -> None:
        """Take `values` as read, for a snapshot that is neither committed nor aborted."""
        self.read_set.update((key, VersionedAnswer(value, ZERO)) for key, value in values.items())

    def abort(self) -> None:
        """End the transaction without changing anything, and unlock the keys that it has locked."""
        locked = [key for key, (_, version) in self.read_set.items() if version is None]
        if self._renewal is not None:
            self._renewal.unlock_soon()
        elif locked:
            # Each lock is a write intent: a marker that is stored in place of the key's value.
            self._values.release_intents_soon(self._commit_id, locked, is_committed=False)

    async def read(self, keys: Iterable[bytes]) -> None:
        """Read those of `keys` that the transaction has not read yet, several at a time."""

        def on_fetched(key: bytes, fetched: VersionedAnswer[Value | None]) -> None:
            self.read_set[key] = fetched
            self._account.charge(_size_of(fetched.answer))

        unread_keys = [key for key in dict.fromkeys(keys) if key not in self.read_set]
        with nullcontext() if self._renewal is None else self._renewal.paused():
            await self._values.fetch_all(unread_keys, on_fetched)

    def version_of(self, key: bytes) -> KeyVersion:
        """Return the version that a key had when the transaction read it."""
        return KeyVersion.of(self.read_set[key], self._began_at)

    def read_locally(self, key: bytes) -> Value | None:
        """Return the value that a key has now within the transaction, which must have read it."""
        return self.write_set[key] if key in self.write_set else self.read_set[key].answer

    def fetch_locally(self, key: bytes) -> VersionedAnswer[Value | None] | None:
        """Return what `fetch` would, if the transaction has read `key`; otherwise None."""
        fetched = self.read_set.get(key)
        return fetched and VersionedAnswer(self.read_locally(key), fetched.version)

    def value_if_known(self, key: bytes) -> Value | None:
        """Return the value of a key if this node knows it without asking others; else None."""
        return self.read_locally(key) if key in self.read_set else self._values.read_locally(key)

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        on_done: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """Change a value within the transaction, and call `on_done` at once; see `SharedValues`.

        If the key has not been read yet, the change is deferred until `commit`, and the callback is
        never called.
        """
        assert resolve is None, "a snapshot holds resolved values"
        if key not in self.read_set:
            self._deferred_changes.append((key, change))
            return
        try:
            on_done(self._apply_change(key, change))
        except MeshlbError as error:
            on_done(error)

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Change a value within the transaction, and return the answer; see `SharedValues`."""
        if key not in self.read_set:
            await self.read([key])
        return self._apply_change(key, change)

    def _apply_change[T](self, key: bytes, change: Change[T]) -> T:
        """Apply `change` to a key that was read; buffer the new value, and return the answer."""
        current = self.read_locally(key)
        new_value, answer = change(current)
        if new_value is not current:
            self._count_write(new_value, replaces=self.write_set.get(key))
            self.write_set[key] = new_value
            # This tests for `MayFreeSpace`, with which `isinstance` is slow.
            if not getattr(change, "frees_space", False):
                self._with_new_data.add(key)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of `key` within the transaction, and the version that was read."""
        await self.read([key])
        return VersionedAnswer(self.read_locally(key), self.read_set[key].version)

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """Fetch the changes that this node lacks, for the keys above `after`.

        Returns the last key for which it is up to date now, or None if it is for all keys.
        """
        return await self._values.sync_keys(after, limit)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return the next keys above `after`, as the transaction sees them; see `SharedValues`."""
        while page := self._values.keys(after, limit, upto):
            # Within this page of stored keys, drop those that the transaction has deleted (their
            # new value is None), and add those that it has written.
            changed = {key: value for key, value in self.write_set.items() if key <= page[-1]}
            visible = {key for key in page if changed.get(key, key) is not None}
            visible |= {
                key
                for key, value in changed.items()
                if value is not None and (after is None or key > after)
            }
            if visible:
                return sorted(visible)
            after = page[-1]  # The whole page was deleted, and an empty result would mean the end.

        # No stored keys are left, so only keys that the transaction has written remain.
        written = [key for key, value in self.write_set.items() if value is not None]
        return sorted(key for key in written if after is None or key > after)[:limit]

    async def existing(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of the listed `keys` that have a value; see `Commits.existing`."""
        stored = await self._values.existing([key for key in keys if key not in self.write_set])
        return sorted({*stored, *(key for key in keys if key in self.write_set)})
