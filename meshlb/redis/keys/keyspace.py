"""Executes Redis commands on the cluster's replicated key-value store.

A `Keyspace` is one Redis database. Its number is the first byte of each stored key. It also wakes
blocked clients and publishes keyspace notifications when keys change.

A command arrives as a `CommandPlan` (see `changes`), which has one step for each key. The main ways
to run steps are:

- `Keyspace.change` runs one step, and `Keyspace.execute` a whole plan, atomically and in the
  calling task.
- `Keyspace.read_together` runs reads on several keys as they all were at one moment.
- `Keyspace.change_soon` runs one step with a callback instead of a task.
- `Keyspace.try_local_read` answers one read immediately, from this node's copy of the value.
- `Keyspace.change_atomically` applies independent changes of several keys atomically.
- `Keyspace.begin` starts an optimistic transaction, and returns a `Keyspace` on a snapshot. There,
  `Keyspace.read_and_check_watched` reads the keys, and steps run as usual until `commit` or
  `abort`.

A step is a function from a key's `Document` (its content and expiry) to a `KeyOutcome`: the new
document, the reply, and events for subscribers. A large key keeps most of its elements in parts,
separate stored values that are loaded on demand. A `ChangeAttempt` applies one step through
consensus, and answers `NeedsTask` if the step has to wait or takes long.
"""

from __future__ import annotations  # Inner functions would otherwise evaluate them at each call.

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Self, cast

import trio

from meshlb.core.consensus.value import KEY_BYTES_MAX, Change, Value
from meshlb.errors import MeshlbError, RedisLimit, ValuesError
from meshlb.redis.in_steps import list_in_steps
from meshlb.redis.keys.attempts import FETCH_TRIES_MAX, ChangeAttempt, NeedsTask, decode_undivided
from meshlb.redis.keys.changes import (
    DELETED_BY_NAME,
    CombinedChange,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyOutcome,
    KeyStep,
    PausableChange,
    SeveralKeysError,
)
from meshlb.redis.keys.document import Content, Document, DocumentError, holds_string
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.part_keys import CHUNK_DATABASE_BIT
from meshlb.redis.keys.part_keys import DATABASES as DATABASES
from meshlb.redis.keys.parts import Parts
from meshlb.redis.keys.stream import EntryStream
from meshlb.redis.keys.stream_sizes import StreamUsage
from meshlb.redis.protocol.replies import ErrorReply, Reply, size_if_simple
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.redis.reply_budget import (
    NO_ROOM,
    NoRoomError,
    ReplyAccount,
    ReplyBudget,
    ReplyCounter,
    ReplyRefusedError,
    ReplyTooLargeError,
)
from meshlb.redis.time_slices import TaskPace, for_each_concurrently, run_in_time_slices
from meshlb.redis.transactions.abandoned_commits import end_abandoned_commits
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.transactions.point_in_time import (
    BatchReader,
    CountValue,
    ValuesByKey,
    are_too_large_to_lock,
    in_atomic_batches,
    read_at_one_moment,
)
from meshlb.redis.transactions.queue import TransactionQueue
from meshlb.redis.transactions.snapshot import KeyVersion, TransactionSnapshot
from meshlb.redis.transactions.transaction import WatchedKeys

CONCURRENT_STEPS: Final = 128
"""The number of one command's keys that are read or changed concurrently."""

KEYS_PER_PAGE: Final = 500
"""The number of keys that are listed in one go, before other tasks may run."""

USER_KEY_BYTES_MAX: Final = KEY_BYTES_MAX - 1
"""The longest key of a client. The stored key is one byte longer, for the database's number."""


class Watchers:
    """The `KeyWatch`es that wait for each stored key."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, set[KeyWatch]] = {}

    def wake(self, stored_key: bytes) -> None:
        """Wake all watches on `stored_key`, whose record in this node's store has changed."""
        for watch in self.by_key.get(stored_key, ()):
            watch.changed.set()


class KeyWatch:
    """Lets a blocking command, such as BLPOP, wait for changes of keys within a `with` block.

    Attributes:
        changed: set with each change. To wait again, the waiter has to replace it with a new event.
    """

    def __init__(self, watchers: Watchers, stored_keys: Sequence[bytes]) -> None:
        self._watchers = watchers
        self._keys = stored_keys
        self.changed = trio.Event()

    def __enter__(self) -> Self:
        for key in self._keys:
            self._watchers.by_key.setdefault(key, set()).add(self)
        return self

    def __exit__(self, *exception: object) -> None:
        for key in self._keys:
            watches = self._watchers.by_key.get(key, set())
            watches.discard(self)
            if not watches:
                self._watchers.by_key.pop(key, None)


class StaleError(CommandError):
    """A key that the client has named in WATCH has changed; nothing was done."""


class _TooMuchError(MeshlbError):
    """A change is too large or slow for `change_atomically`; it needs a full transaction."""


class Keyspace:
    """One Redis database. The databases of a node differ only in their number, and so their keys.

    A command that fails raises a `CommandError`, and has changed nothing. If the cluster refuses a
    command, the method raises a `ValuesError`: nothing was changed, or the outcome is unknown (the
    error says so).

    Attributes:
        values: the replicated store with the keys of all databases; within a transaction, a
            snapshot of it.
        number: the number of this database, as in SELECT.
        clock_ms: reads the clock that all cluster members share, in milliseconds since 1970.
        queue: makes this node's transactions on the same keys wait for each other.
        account: is charged with the memory that commands take for their replies.
    """

    def __init__(
        self,
        values: Commits | TransactionSnapshot,
        hub: Hub,
        number: int = 0,
        *,
        watchers: Watchers | None = None,
        parts: Parts | None = None,
        queue: TransactionQueue | None = None,
        account: ReplyAccount | None = None,
    ) -> None:
        """Create the database `number` on the store `values`.

        `hub` is the pub/sub hub, which delivers keyspace notifications. The databases of a node
        share `watchers`, `parts` and `queue`; each is created if it is not given.
        """
        self.number = number
        self.clock_ms = values.clock_ms
        self.values = values
        self._hub = hub
        self._key_prefix = bytes([number])
        self._watchers = Watchers() if watchers is None else watchers
        self._parts = Parts(values) if parts is None else parts
        self.queue = TransactionQueue() if queue is None else queue
        # The node's own work, such as a backup, has no reply whose end would release an account.
        self.account = account or ReplyAccount(ReplyBudget(), is_exempt=True)

    def charging(self, account: ReplyAccount) -> Keyspace:
        """Return this database for the client that has this `account`."""
        keyspace = self.database(self.number)
        keyspace.account = account
        return keyspace

    def database(self, number: int) -> Keyspace:
        """Return the database with that `number`, on the same store or snapshot."""
        return Keyspace(
            self.values,
            self._hub,
            number,
            watchers=self._watchers,
            parts=self._parts,
            queue=self.queue,
            account=self.account,
        )

    @property
    def chunk_database(self) -> Keyspace:
        """The hidden database that holds the chunks (older entries) of this database's streams."""
        return self.database(self.number | CHUNK_DATABASE_BIT)

    async def run(self) -> None:
        """Look after the parts of large keys, and after abandoned commits, until cancelled."""
        assert isinstance(self.values, Commits)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._parts.run)
            nursery.start_soon(end_abandoned_commits, self.values)

    def large_streams(self) -> list[StreamUsage]:
        """Return the streams of all databases that have used much of their room."""
        return self._parts.stream_sizes.large_streams()

    def register_callbacks(self) -> None:
        """Register the callbacks by which the store reports changed and expired keys."""
        self.values.on_stored.subscribe(self._watchers.wake)
        self.values.on_expired.subscribe(self._on_expired)

    def _on_expired(self, stored_key: bytes) -> None:
        if stored_key[0] < DATABASES:  # Higher first bytes mark internal keys, such as chunks.
            self.database(stored_key[0]).publish_events(stored_key[1:], ("expired",))

    def watch(self, keys: Iterable[bytes]) -> KeyWatch:
        """Return a `KeyWatch`, which wakes its waiter when one of `keys` changes."""
        return KeyWatch(self._watchers, self.stored_keys(keys))

    def stored_keys(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return `keys` as they are stored: with the database's number in front."""
        return [self._key_prefix + key for key in keys]

    @property
    def is_within_transaction(self) -> bool:
        """Whether changes are invisible to others until they are committed."""
        return isinstance(self.values, TransactionSnapshot)

    def begin(self) -> Keyspace:
        """Start a transaction, and return this database as the transaction sees it.

        Other clients see none of its changes before `commit`.
        """
        assert isinstance(self.values, Commits)
        values = TransactionSnapshot(self.values, self.account)
        parts = self._parts.for_transaction(values)
        return Keyspace(values, self._hub, self.number, parts=parts, account=self.account)

    async def read_and_check_watched(
        self, keys: Iterable[tuple[int, bytes]], watched: WatchedKeys, *, lock_keys: bool
    ) -> None:
        """Read the keys of a transaction into its snapshot, and check the `watched` keys.

        Args:
            keys: pairs of a database number and a key.
            watched: the versions that keys had at the client's WATCH.
            lock_keys: wait for the changes in progress, and then lock `keys` until `commit`. This
                is for a transaction that keeps losing to other writers.

        Raises:
            StaleError: one of the `watched` keys has changed.
            ValuesError: one of the keys cannot be read.
        """
        assert isinstance(self.values, TransactionSnapshot)
        await self.values.read(bytes([number]) + key for number, key in watched)
        read_keys = self.values.lock_and_read if lock_keys else self.values.read
        await read_keys(bytes([number]) + key for number, key in keys)
        for (number, key), version in watched.items():
            if not self.values.version_of(bytes([number]) + key).is_unchanged_since(version):
                raise StaleError

    def abort(self) -> None:
        """End the transaction after an error, without changing anything."""
        assert isinstance(self.values, TransactionSnapshot)
        self.values.abort()

    async def commit(self) -> bool:
        """Commit the transaction; return False instead after a conflict with another writer.

        The usual conflict is that a key which the transaction has read has changed.

        Raises:
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """
        assert isinstance(self.values, TransactionSnapshot)
        is_committed = await self.values.commit()
        if is_committed:
            await self._parts.after_commit()
        if is_committed and self.values.publications:
            pace = TaskPace()
            with trio.CancelScope(shield=True):  # The change is made, so all its messages are due.
                for publication in self.values.publications:
                    self._hub.publish_without_count(publication)
                    await pace.yield_if_due()
        return is_committed

    async def change_atomically(
        self, changes: Mapping[bytes, CombinedChange], *, read_bytes_max: int, counter: ReplyCounter
    ) -> list[list[Reply]] | None:
        """Apply `changes` to their keys atomically; no change may depend on another key.

        This takes fewer round trips than a transaction, because the keys are not read first.

        Args:
            changes: the changes of each key.
            read_bytes_max: the limit of the values' total size, in which a value counts once for
                each change that reads it. It also limits the total size of the new values.
            counter: limits the size of all replies together.

        Returns:
            The replies for each key, in the order of `changes`. None means that nothing was
                changed, and a transaction is needed: other clients are changing the same keys, a
                value is too large, or a change has failed or needs a task.

        Raises:
            CommandError, ValuesError: nothing was changed, or the outcome is unknown (the error
                says so).
        """
        assert isinstance(self.values, Commits)
        attempts = [self._new_attempt(key, change) for key, change in changes.items()]
        change_count = sum(map(len, changes.values()))
        value_bytes_max = read_bytes_max // change_count
        new_bytes = 0  # Short commands such as SETRANGE can make large values.

        def with_limits(attempt: ChangeAttempt) -> Change[KeyOutcome]:
            def change(current: Value | None) -> tuple[Value | None, KeyOutcome]:
                nonlocal new_bytes
                is_too_large = current is not None and len(current.data) > value_bytes_max
                if is_too_large or new_bytes > read_bytes_max:
                    raise _TooMuchError
                new_value, outcome = attempt(current)
                new_bytes += 0 if new_value is None else len(new_value.data)
                if not isinstance(outcome, KeyOutcome):  # It is a `NeedsTask` or an error.
                    raise _TooMuchError
                try:
                    counter.add(outcome.reply)
                except ReplyTooLargeError:  # Consensus may have computed some replies twice.
                    raise _TooMuchError from None
                return new_value, outcome

            return change

        limited_changes = {attempt.key: with_limits(attempt) for attempt in attempts}
        attempts_by_key = {attempt.key: attempt for attempt in attempts}
        try:
            commit_id = os.urandom(16)
            outcomes = await self.values.change_atomically(
                commit_id, limited_changes, lambda key: attempts_by_key[key].frees_space
            )
        except _TooMuchError:
            return None
        except ValuesError as error:
            if error.limit is not RedisLimit.ATOMIC_VALUE:
                raise
            return None  # A transaction may make room, by moving elements to parts.
        if outcomes is None:  # Another client is changing one of the keys.
            return None

        for key, attempt, outcome in zip(changes, attempts, outcomes, strict=True):
            attempt.remove_unused_parts(outcome)
            self.publish_events(key, outcome.events)
        return [cast("list[Reply]", outcome.reply) for outcome in outcomes]

    async def prefetch(self, keys: Iterable[bytes]) -> None:
        """Read `keys` together, for a transaction that is about to need them."""
        assert isinstance(self.values, TransactionSnapshot)
        await self.values.read([self._key_prefix + key for key in keys])

    def value_size_bytes(self, key: bytes) -> int:
        """Return the size of the value of `key`, which the transaction has read."""
        value = self.values.read_locally(self._key_prefix + key)
        return 0 if value is None else len(value.data)

    def guess(self, key: bytes) -> tuple[Value | None, Document | None]:
        """Return the probable (value, document) of `key` without waiting, for a transaction.

        Both are None if this node knows no value, or if the value refers to parts or cannot be
        decoded. The transaction has to read the key later, and check the guess with `has_value`.
        """
        assert isinstance(self.values, TransactionSnapshot)
        value = self.values.value_if_known(self._stored_key(key))
        document = None if value is None else decode_undivided(value)
        return (None, None) if document is None else (value, document)

    def has_value(self, key: bytes, value: Value | None) -> bool:
        """Return whether `key`, which the transaction has read, has that value."""
        return self.values.read_locally(self._key_prefix + key) == value

    async def cache_parts(self, key: bytes, names: Collection[bytes]) -> None:
        """Load these parts of the large key `key` into the node's cache."""
        try:
            await self._parts.fetch(self._stored_key(key), names, self.account)
        except DocumentError as error:
            raise CommandError(*error.args) from error

    @property
    def has_new_data(self) -> bool:
        """Whether this keyspace belongs to a transaction that has added data to some key."""
        return self._parts.has_new_data

    def count_script_output(self, reply: Reply) -> None:
        """Charge this transaction with a script's result; see `TransactionSnapshot`."""
        assert isinstance(self.values, TransactionSnapshot)
        self.values.count_script_output(reply)

    def outlive_client(self) -> None:
        """Have this transaction commit even if its client leaves; see `TransactionSnapshot`."""
        assert isinstance(self.values, TransactionSnapshot)
        self.values.outlive_client()

    async def execute_all_or_nothing(self, plan: CommandPlan) -> Reply:
        """Execute all steps of `plan` in order, or none of them; only within a transaction.

        Raises:
            CommandError: one of the steps has failed, and the earlier ones were rolled back.
        """
        assert isinstance(self.values, TransactionSnapshot)
        with self.values.rollback_on_error():
            pace = TaskPace()
            counter = ReplyCounter()
            replies = []
            for step in plan.steps:
                replies.append(await self.change(*step))
                if not counter.add_if_simple(replies[-1]):
                    await counter.add_in_slices(replies[-1], pace)
                await pace.yield_if_due()
        return plan.combine_replies(replies)

    async def version_of(self, key: bytes) -> KeyVersion:
        """Return the current version of `key`, by which WATCH later detects a change."""
        asked_at = trio.current_time()
        return KeyVersion.of(await self.values.fetch(self._stored_key(key)), asked_at)

    async def execute(self, plan: CommandPlan) -> Reply:
        """Execute all steps of `plan` atomically, and return the reply.

        Outside a transaction, several steps must all read, as for MGET, or all delete, as for DEL.
        Neither fails for conflicts; see `in_atomic_batches` for calls that are too large.

        Raises:
            CommandError, ValuesError: a step has failed. Within a transaction, the reply to several
                steps is the first error instead, and other steps may have been executed.
        """
        if len(plan.steps) == 1:
            return plan.combine_replies([await self.change(*plan.steps[0])])
        if self.is_within_transaction or not plan.steps:
            return plan_reply(plan, await self.change_all(plan.steps))
        if plan.may_run_concurrently:
            if len(keys := plan.keys) == 1:
                return (await self.execute_grouped_by_key([plan]))[0]
            read = partial(Keyspace._read_frozen, plan=plan)
            return await self.read_together(keys, read, returns_strings=plan.returns_strings)
        with self.account.exempt():  # Earlier batches of keys may already be deleted.
            return plan.combine_replies(await self._delete_together(dict(plan.steps)))

    async def _read_frozen(self, plan: CommandPlan) -> Reply:
        """Execute the read-only `plan` on a snapshot that has all its keys."""
        pace = TaskPace()
        counter = ReplyCounter()
        replies: list[Reply] = []
        for step in plan.steps:
            outcome = self.try_local_read(step)
            size_bytes = None if outcome is None else size_if_simple(outcome.reply)
            if outcome is None or size_bytes is None:
                replies.append(await self.change(*step))
                await counter.add_in_slices(replies[-1], pace)
            else:
                self.account.charge(size_bytes)
                counter.add_bytes(size_bytes)
                replies.append(outcome.reply)
            await pace.yield_if_due()
        return plan.combine_replies(replies)

    async def read_together(
        self,
        keys: Collection[bytes],
        read: Callable[[Keyspace], Awaitable[Reply]],
        *,
        returns_strings: bool = False,
    ) -> Reply:
        """Return the reply of `read`, which gets this database with the distinct `keys` frozen.

        The keys are as they all were at one moment. `read` must change nothing, and may be called
        several times. A single key is not frozen, because one step on it is atomic anyway.
        See `CommandPlan` for `returns_strings`.
        """
        if isinstance(self.values, TransactionSnapshot) or len(keys) == 1:
            return await read(self)
        stored_keys = await run_in_time_slices(list_in_steps(map(self._stored_key, keys)))
        tries_left = FETCH_TRIES_MAX
        while True:
            count_value = self._value_counter(returns_strings=returns_strings)
            snapshot = self.begin()
            assert isinstance(snapshot.values, TransactionSnapshot)
            await read_at_one_moment(
                self.values, self.queue, stored_keys, count_value, snapshot.values.preload
            )
            try:
                return await read(snapshot)
            except CommandError:
                # The snapshot notes a part that is gone, because its key has changed since.
                tries_left -= 1
                if len(snapshot.values.read_set) == len(stored_keys) or not tries_left:
                    raise

    def _value_counter(self, *, returns_strings: bool) -> CountValue:
        """Return a function that counts each key's value once, however often it is read."""
        counter = ReplyCounter()
        counted_keys: set[bytes] = set()

        def count_value(key: bytes, value: Value) -> None:
            if key not in counted_keys:
                counted_keys.add(key)
                if returns_strings and holds_string(value):
                    counter.add_bytes(len(value.data))
                self.account.charge(len(value.data))

        return count_value

    async def try_snapshot(self, keys: Iterable[bytes], checks_max: int) -> Keyspace | None:
        """Return this database with `keys` as of one moment; None if others keep changing them.

        Changes that are made to the result are never committed.
        """
        assert isinstance(self.values, Commits)
        stored_keys = [self._stored_key(key) for key in dict.fromkeys(keys)]
        reader = BatchReader(self.values, stored_keys, self._value_counter(returns_strings=False))
        values = await reader.without_locks(checks_max)
        return None if values is None else self._with(values)

    def own_copy(self, keys: Iterable[bytes]) -> Keyspace:
        """Return this database with `keys` as this node has them now, perhaps outdated.

        A key that a commit is changing counts as missing. Changes are never committed.
        """
        assert isinstance(self.values, Commits)
        return self._with({key: self.values.peek_plain(key) for key in map(self._stored_key, keys)})

    def _with(self, values: ValuesByKey) -> Keyspace:
        snapshot = self.begin()
        assert isinstance(snapshot.values, TransactionSnapshot)
        snapshot.values.preload(values)
        return snapshot

    def seems_to_exist(self, key: bytes) -> bool:
        """Return whether this node's own record of `key`, which may be outdated, has a value."""
        return bool(self.values.peek(self._key_prefix + key))

    async def _delete_together(self, deletions: Mapping[bytes, KeyChange]) -> list[Reply]:
        """Apply changes that each delete their key, atomically; return their replies in order."""
        replies: dict[bytes, Reply] = {}
        sizes: dict[bytes, int] = {}

        async def try_commit(keys: Sequence[bytes], *, with_locks: bool) -> bool:
            snapshot = self.begin()
            assert isinstance(snapshot.values, TransactionSnapshot)
            read = snapshot.values.lock_for_deletion if with_locks else snapshot.values.read
            pace = TaskPace()
            try:
                await read(self.stored_keys(keys))
                sizes.update((key, snapshot.value_size_bytes(key)) for key in keys)
                if not with_locks and are_too_large_to_lock(keys, sizes):
                    return False
                for key in keys:
                    replies[key] = await snapshot.change(key, deletions[key])
                    await pace.yield_if_due()
            except BaseException:
                snapshot.abort()
                raise
            return await snapshot.commit()

        async def delete_batch(keys: Sequence[bytes]) -> bool:
            if len(keys) == 1:
                replies[keys[0]] = await self.change(keys[0], deletions[keys[0]])
                return True
            # A lock is the first phase of a deletion, but would be a needless write for a missing
            # key. So read first, unless this node has a value for each key.
            seem_to_exist = len(keys) <= KEYS_PER_PAGE and await self._peek_sizes(keys, sizes)
            if not seem_to_exist and await try_commit(keys, with_locks=False):
                return True
            if are_too_large_to_lock(keys, sizes):
                return False
            async with self.queue.hold([(self.number, key) for key in keys]):
                return await try_commit(keys, with_locks=True)

        for key in deletions:
            self._stored_key(key)  # A key that is too long fails the command before any batch.
        await in_atomic_batches([*deletions], delete_batch, sizes)
        return [replies[key] for key in deletions]

    async def _peek_sizes(self, keys: Iterable[bytes], sizes: dict[bytes, int]) -> bool:
        """Enter the sizes in this node's records of `keys`; return False at one without a value."""
        pace = TaskPace()
        for key in keys:
            if not (values := self.values.peek(self._key_prefix + key)):
                return False
            sizes[key] = len(values[0].data)
            await pace.yield_if_due()
        return True

    async def execute_grouped_by_key(self, plans: Sequence[CommandPlan]) -> list[Reply]:
        """Execute all `plans`, and return their replies.

        The steps on any one key are combined into one atomic change, in the order of the plans.
        """
        changes_by_key: dict[bytes, list[KeyChange]] = {}
        # For each step of each plan: its key, and its index among the changes of that key.
        step_positions: list[list[tuple[bytes, int]]] = []
        pace = TaskPace()
        for plan in plans:
            step_positions.append([])
            for key, change in plan.steps:
                step_positions[-1].append((key, len(changes_by_key.setdefault(key, []))))
                changes_by_key[key].append(change)
            await pace.yield_if_due()

        steps = [
            KeyStep(key, CombinedChange(key_changes)) for key, key_changes in changes_by_key.items()
        ]
        replies_by_key = dict(zip(changes_by_key, await self.change_all(steps), strict=True))

        def step_reply(key: bytes, index: int) -> Reply:
            key_replies = replies_by_key[key]
            # If the combined change has failed as a whole, there is one error instead of a list.
            return key_replies[index] if isinstance(key_replies, list) else key_replies

        plan_replies: list[Reply] = []
        for plan, plan_positions in zip(plans, step_positions, strict=True):
            plan_replies.append(
                plan_reply(plan, [step_reply(*position) for position in plan_positions])
            )
            await pace.yield_if_due()
        return plan_replies

    async def change_all(self, steps: Sequence[KeyStep]) -> list[Reply]:
        """Execute steps on different keys, several at a time; return the replies in order.

        The reply of a step that fails is its error. Once the cluster has refused a step, no further
        step begins, and the remaining ones get the same error.

        Raises:
            ReplyRefusedError: the replies need too much memory. Outside a transaction, several
                steps must therefore only read, or reply with numbers.
        """
        counter = ReplyCounter()
        replies: list[Reply] = [None] * len(steps)
        refusals: list[ErrorReply] = []
        pace = TaskPace()

        async def run_step(index: int) -> None:
            # Within a transaction a step may not wait for anything, so let other tasks run here.
            await pace.yield_if_due()
            if refusals:
                replies[index] = refusals[0]
                return
            try:
                replies[index] = await self.change(*steps[index])
                if len(steps) > 1:
                    await counter.add_in_slices(replies[index], pace)
            except SeveralKeysError, ReplyRefusedError:  # These concern all steps.
                raise
            except CommandError as error:
                replies[index] = error_reply(error)
            except ValuesError as error:
                replies[index] = error_reply(error)
                refusals.append(error_reply(error))

        await for_each_concurrently(range(len(steps)), run_step, at_a_time=CONCURRENT_STEPS)
        return replies

    async def change(self, key: bytes, change: KeyChange) -> Reply:
        """Apply `change` to `key` atomically, publish its events, and return its reply."""
        outcome = await self._new_attempt(key, change).execute(self.values, self.queue)
        self.publish_events(key, outcome.events)
        return outcome.reply

    def try_local_read(self, step: KeyStep) -> KeyOutcome | None:
        """Execute a read-only `step` immediately on this node's copy, and return its outcome.

        None means that the step has to go through consensus: this node is not certain of the value,
        the key does not exist, or the step fails, needs parts, takes long or changes the key. The
        caller has to `publish_events` the events of the outcome.
        """
        value = self.values.read_locally(self._key_prefix + step.key)
        if value is None:
            return None
        try:
            document = self._parts.cache.decoded(self._key_prefix + step.key, value)
            change = step.change
            apply = change.if_quick if type(change) is PausableChange else change
            outcome = apply(document, self.clock_ms())
        except CommandError, DocumentError, MissingError, ReplyRefusedError:
            return None  # The caller falls back to consensus, which handles the error.
        return outcome if outcome is not None and outcome.document is document else None

    def change_soon(
        self, step: KeyStep, on_done: Callable[[KeyOutcome | NeedsTask | Exception], None]
    ) -> None:
        """Execute a step like `change`, but with a callback instead of a task.

        `on_done` gets the outcome, and must pass its events to `publish_events`. Only an error can
        reach the callback before this method returns. If the callback gets a `NeedsTask`, nothing
        was changed, and the caller has to use `change` instead.
        """
        try:
            attempt = self._new_attempt(*step)
        except CommandError as error:
            on_done(error)
            return

        def on_answer(answer: KeyOutcome | NeedsTask | Exception) -> None:
            if not isinstance(answer, Exception):
                attempt.remove_unused_parts(answer)
            on_done(answer)

        self.values.change_soon(attempt.key, attempt, on_answer)

    def _new_attempt(self, key: bytes, change: KeyChange) -> ChangeAttempt:
        return ChangeAttempt(
            self._stored_key(key), change, self._parts, self.clock_ms(), self.account
        )

    def _stored_key(self, key: bytes) -> bytes:
        """Return `key` with the database's number in front, after checking its length."""
        if len(key) > USER_KEY_BYTES_MAX:
            raise CommandError(
                f"ERR a key may have at most {USER_KEY_BYTES_MAX} bytes", limit=RedisLimit.KEY
            )
        return self._key_prefix + key

    async def read(self, key: bytes, *, with_parts: bool = False) -> Document | None:
        """Return the document of `key`, or None if the key does not exist.

        With `with_parts`, all parts of a large key are fetched too, so that no command on the
        document has to wait for one.

        Raises:
            CommandError, ValuesError: the key cannot be read.
        """
        found: list[Document | None] = [None]

        def capture_document(document: Document | None, now_ms: int) -> KeyOutcome:
            if with_parts and document is not None:
                _require_all_parts(document.content, now_ms)
            content = None if document is None else document.content
            if isinstance(content, Elements) and content.division is not None:
                content.division.blocks_loop = False  # The caller is a task.
            found[0] = document
            return KeyOutcome(document, None)

        await self.change(key, capture_document)
        return found[0]

    async def keys(
        self,
        start: bytes = b"",
        *,
        prefix: bytes = b"",
        limit: int = KEYS_PER_PAGE,
        with_intents: bool = False,
    ) -> list[bytes]:
        """Return at most `limit` keys from `start` on that begin with `prefix`, in order.

        The result includes every key whose change was confirmed before the call. An empty result
        means that there are no further keys. With `with_intents`, it also includes keys that have
        no value, but are part of an unfinished commit.
        """
        after_key: bytes | None = _key_before(self._key_prefix + max(start, prefix))
        while after_key is not None:
            # Catch up with the cluster for the next page of keys. This node is then up to date as
            # far as the key `upto`, or for all keys if that is None.
            upto = await self.values.sync_keys(after_key, limit)
            found = [
                key
                for key in self.values.keys(after_key, limit, upto)
                if key.startswith(self._key_prefix + prefix) and (upto is None or key <= upto)
            ]
            if existing := found if with_intents else await self.values.existing(found):
                return [key[1:] for key in existing]
            if found:
                after_key = found[-1]
                continue

            # The page has no matching key. Try the next one, unless all matches lie behind us.
            is_past_prefix = (
                upto is not None and upto[: len(prefix) + 1] > self._key_prefix + prefix
            )
            after_key = None if is_past_prefix else upto
        return []

    def publish_events(self, key: bytes, events: Sequence[str | Publication]) -> None:
        """Publish the `events` of `key` at all nodes, but keyspace events only for subscribers.

        A string is a keyspace event such as "del"; a `Publication` is a message from a script. The
        internal event `DELETED_BY_NAME` goes to the store instead.
        """
        if DELETED_BY_NAME in events:
            # A value that only seems expired is merely hidden until the cluster's clock is set. A
            # DEL has to remove it for good.
            self.values.delete_hidden(self._key_prefix + key)
            events = [event for event in events if event != DELETED_BY_NAME]
        for event in events:
            if isinstance(event, Publication):
                if self.is_within_transaction:
                    self.count_script_output(event.channel.text + event.message)
                self._publish(event)
                continue
            if self._hub.skips_event():
                continue
            event_name = event.encode()
            for channel, message in (
                (b"__keyspace@%d__:%b" % (self.number, key), event_name),
                (b"__keyevent@%d__:%b" % (self.number, event_name), key),
            ):
                self._publish(
                    Publication(SubscribedName(SubscriptionKind.CHANNEL, channel), message)
                )

    def _publish(self, publication: Publication) -> None:
        """Publish a message now, or within a transaction once that is committed."""
        if isinstance(self.values, TransactionSnapshot):
            self.values.publications.append(publication)
        else:
            self._hub.publish_without_count(publication)


def _require_all_parts(content: Content, now_ms: int) -> None:
    """Check that all parts of `content` are in memory.

    A script can then read the whole key without being restarted.

    Raises:
        MissingError: some parts have to be fetched first.
    """
    if isinstance(content, bytes):
        return
    if isinstance(content, EntryStream):
        content.drop_expired(now_ms // 1_000)  # Expired chunks cannot be fetched.
    content.part_contents(content.parts.names)  # This is called only to raise the error.


def plan_reply(plan: CommandPlan, replies: Sequence[Reply]) -> Reply:
    """Return the first error among the `replies` of a plan's steps, or else their combination."""
    for reply in replies:
        if isinstance(reply, ErrorReply):
            return reply
    return plan.combine_replies(replies)


def error_reply(error: CommandError | ValuesError) -> ErrorReply:
    """Return the error reply for `error`; the message of a `CommandError` already has its code."""
    # The frames of a traceback refer to the error, and to all that its command has loaded. Such a
    # cycle would stay until the next garbage collection, which large strings do not bring nearer.
    error.__traceback__ = error.__context__ = error.__cause__ = None
    if isinstance(error, NoRoomError):
        return NO_ROOM
    text = f"{error.code} {error}" if isinstance(error, ValuesError) else str(error)
    return ErrorReply(text, limit=error.limit)


def key_after(key: bytes) -> bytes:
    """Return the first possible key after `key`."""
    return key + b"\0"


def _key_before(key: bytes) -> bytes:
    """Return the last possible key before `key`, which may itself be too long for a key."""
    if len(key) > KEY_BYTES_MAX:  # It is from a pattern; peers would take it for a protocol error.
        return key[:KEY_BYTES_MAX]
    if key.endswith(b"\0"):
        return key[:-1]
    return (key[:-1] + bytes([key[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff")
