"""Changes several values atomically, by two-phase commit: a reader sees all changes, or none.

The members of the cluster agree on each value separately. So a commit first replaces each value
that it changes with a write intent, which holds the old value, the new value, and the id of the
commit. Then it has the members agree on one more value, the commit's decision. After that, the new
values are in force, and the intents are replaced with them in the background.

A node that finds an intent asks for the decision. If there is none for some time, because the
committing node has failed, it aborts the commit. A commit with many parts of large keys to store
renews its intents meanwhile, by giving them a new id. So does a slow transaction with its locks.

Commands read values through `Commits`, which resolves write intents, so they never see one.

A `Change` is a function from a key's value to (its new value, an answer for the caller). If it
returns the very object that it was given, it is a read. A `Ballot` is the version of a value.
"""

from __future__ import annotations  # Inner functions would otherwise evaluate them at each call.

import os
import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import field
from functools import partial
from itertools import batched
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack
import trio

from meshlb.bounded import UNUSED_S, RecentCache, empty_if_over
from meshlb.core.consensus.value import (
    DECISION_PREFIX,
    IS_CLIENT_WAITING,
    VALUE_BYTES_MAX,
    Ballot,
    Change,
    ChangedError,
    Resolve,
    SharedValues,
    Value,
    VersionedAnswer,
    client_check,
)
from meshlb.errors import MeshlbError, RedisLimit, ValuesError
from meshlb.logs.bugs import report_bug
from meshlb.net.callbacks import answer_of, await_callbacks
from meshlb.net.containment import Contained, keep_running
from meshlb.records import dataclass
from meshlb.redis.keys.document import largest_element_bytes
from meshlb.redis.keys.removal import delete_soon
from meshlb.redis.keys.value_layer import ValueLayer
from meshlb.redis.time_slices import for_each_concurrently, in_batches_by_size
from meshlb.wire.values import is_past

INTENT_VERSION: Final = 16
"""The format version that marks a stored value as a write intent.

It stands where an ordinary value has its format version.
"""

_INTENT_PREFIX: Final = bytes([0x93, INTENT_VERSION])
"""The first bytes of every write intent: a MessagePack array of three items, and this version."""

INTENT_VALUES_BYTES: Final = VALUE_BYTES_MAX - 128
"""The size that an old and a new value may have together, and still fit into a write intent."""

UNDECIDED_S_MAX: Final = 3.0
"""How long a node waits for the decision on a write intent before it aborts the commit."""

RENEW_EVERY_S: Final = UNDECIDED_S_MAX / 4
"""How often a commit renews its write intents while it is busy, so that nobody aborts it."""

RENEWALS_MAX: Final = 40
"""The most renewals in a row, which last half a minute. Then waiting clients abort the commit."""

PARTS_PER_BATCH: Final = 64
"""The number of parts that a commit stores at a time. Other clients' writes queue behind them."""

ABORTED_TTL_S: Final = 3600
"""How long the decision on a commit that was aborted is kept.

The committing node may only be stalled, and must find the decision when it resumes.
"""

BATCH_MAX: Final = 512
"""The most values of one commit that are changed at the same time.

Other requests wait for some hundredths of a second meanwhile.
"""

CONCURRENT_READS_MAX: Final = 128
"""The most values of one command or transaction that are read concurrently."""

READ_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most bytes in those values. Consensus loads them from the disk without a pause."""

READ_OVERHEAD_BYTES: Final = 4 * 1024
"""The size that is counted for each value in addition, as looking up a small one takes time too."""

IN_FLIGHT_MAX: Final = 8_192
"""The most values that a node's commits change at once; each commit may always change one.

The more are in flight, the smaller are the batches of further commits. The limit is below that of
consensus, so that no other request is refused.
"""

DECISIONS_MAX: Final = 4_096
"""The most decisions that a node caches; it asks the cluster for others."""

CONCURRENT_DECISIONS_MAX: Final = 32
"""The most decisions that are read at the same time for one listing of keys."""

PAUSE_S_MAX: Final = 0.008
"""The longest pause before a node asks again for a decision that has not been made yet."""

_COMMITTED, _ABORTED = b"done", b"called off"
"""The two decisions, as they are stored."""


class _WriteIntent(NamedTuple):
    """A write intent: what is stored under a key while a commit changes it.

    Attributes:
        commit_id: the id of the commit.
        before: the value if the commit is aborted; None if the key has no value then.
        after: the value if the commit succeeds, likewise.
    """

    commit_id: bytes
    before: Value | None
    after: Value | None


class _CommitChange:
    """A change that may store a write intent, which holds the old value next to the new one."""

    __slots__ = ("_adds_no_data", "_change", "_new_value")

    def __init__(self, change: Change[Any], adds_no_data: Callable[[], bool] | None = None) -> None:
        """Wrap `change`; `adds_no_data` says whether its commands only remove or move elements."""
        self._change = change
        self._adds_no_data = adds_no_data
        self._new_value: Value | None = None

    def __call__(self, current: Value | None) -> tuple[Value | None, Any]:
        self._new_value, answer = self._change(current)
        return self._new_value, answer

    @property
    def frees_space(self) -> bool:
        """Whether the key takes no more space once the commit has ended; see `MayFreeSpace`."""
        if self._adds_no_data is not None and self._adds_no_data():
            return True
        if self._new_value is None or not self._new_value.data.startswith(_INTENT_PREFIX):
            return False
        _, before, after = _unpack_intent(self._new_value)
        return after is None or (before is not None and len(after.data) <= len(before.data))


class _UndecidedError(MeshlbError):
    """Nothing was done, because the key holds a write intent of `commit_id`, which is undecided."""

    def __init__(self, commit_id: bytes) -> None:
        super().__init__("a commit is under way")
        self.commit_id = commit_id


@dataclass(frozen=True, slots=True)
class _ChangeRequest:
    """A change of one key, with all that is needed to submit it again after a commit's decision."""

    change: Change[Any]
    on_done: Callable[[Any], None]
    """The callback for the answer or the exception."""
    since: Ballot | None
    """The version that the value must still have; None for any version."""
    is_client_waiting: Callable[[], bool] | None
    """Returns whether the client still waits, so that the change may be made; None to make it
    anyway.
    """


@dataclass(slots=True)
class _PreparedCommit:
    """What the first phase of a commit has stored."""

    commit_id: bytes
    """The id in its write intents, which changes with each renewal."""
    keys: Sequence[bytes]
    """The keys that may hold one of its write intents."""
    part_keys: list[bytes] = field(default_factory=list)


_CONFLICTS: Final = (ChangedError, _UndecidedError)
"""The errors that mean a write conflict. A change can also report one by answering False.

`ChangedError` says that the value no longer has the version that was required.
"""

type _Callback = Callable[[Any], None]
type _ReadSet = Mapping[bytes, VersionedAnswer[Value | None]]
"""The values that a transaction has read, by key. A key that it has locked has the version None."""
type _AddsNoData = Callable[[bytes], bool]
"""Returns whether a commit only removes or moves elements under a key, as a full store allows."""


def _may_add_data(key: bytes) -> bool:
    """Return False: as an `_AddsNoData`, it exempts no key from the store's limit."""
    return False


class Commits(ValueLayer[SharedValues]):
    """A view of the cluster's shared values with all write intents resolved. Each node has one."""

    def __init__(self, values: SharedValues) -> None:
        super().__init__(values)
        self._decisions = RecentCache[bytes, bool](DECISIONS_MAX, unused_s=UNUSED_S)
        """Whether each recent commit has succeeded (True) or was aborted (False), by its id."""
        self._first_seen_at: dict[bytes, float] = {}
        """For each undecided commit, when this node first found one of its write intents."""
        self._waiting: dict[bytes, deque[_ChangeRequest]] = {}
        """For each key, the changes that wait for a commit's decision, in their order."""
        self._releasing: set[trio.Event] = set()
        """An event for each commit that is removing its write intents, which it sets when done."""
        self._in_flight = 0
        """The number of values that commits are changing now."""

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """Fetch the changes that this node lacks, for the keys above `after`.

        Returns the last key for which it is up to date now, or None if it is for all keys.
        """
        # A node with a full disk lists the keys of its peers, and cannot tell which are intents. It
        # must at least not list what its own clients have deleted.
        for released in [*self._releasing]:
            await released.wait()
        return await self._values.sync_keys(after, limit)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return at most `limit` keys above `after`, in order; see `SharedValues`."""
        return self._values.keys(after, limit, upto)

    async def existing(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys`, which were just listed, that have a value for clients.

        A write intent is listed like a value. This neither waits for its commit nor aborts it, so a
        client that polls DBSIZE disturbs no transaction.
        """
        absent: set[bytes] = set()
        in_doubt: dict[bytes, dict[bytes, _WriteIntent]] = {}
        for key, stored in self._values.peek_marked(keys, _INTENT_PREFIX).items():
            intent = _unpack_intent(stored)
            if self._is_live(intent.before) != self._is_live(intent.after):
                in_doubt.setdefault(intent.commit_id, {})[key] = intent
            elif not self._is_live(intent.before):
                absent.add(key)

        async def find_absent(commit_id: bytes) -> None:
            values = await self._values_in_force(commit_id, in_doubt[commit_id])
            absent.update(key for key, value in values.items() if not self._is_live(value))

        await for_each_concurrently([*in_doubt], find_absent, at_a_time=CONCURRENT_DECISIONS_MAX)
        return [key for key in keys if key not in absent]

    async def _values_in_force(
        self, commit_id: bytes, intents: Mapping[bytes, _WriteIntent]
    ) -> dict[bytes, Value | None]:
        """Return the values of the keys that held these `intents`; the old ones if undecided."""
        if self._decisions.get(commit_id) is None:
            decision = await self._values.change(DECISION_PREFIX + commit_id, _read)
            if decision is not None:
                self._cache_decision(commit_id, is_committed=decision.data == _COMMITTED)
        if (is_committed := self._decisions.get(commit_id)) is not None:
            return {key: it.after if is_committed else it.before for key, it in intents.items()}

        def read_old_value(current: Value | None) -> tuple[Value | None, Value | None]:
            if current is not None and current.data.startswith(_INTENT_PREFIX):
                return current, _unpack_intent(current).before
            return current, current

        # A decision is also missing once all its intents were replaced, so read the keys again.
        values = await self._run_all(
            [partial(self._values.change_soon, key, read_old_value) for key in intents]
        )
        assert values is not None, "a read has no conflicts"
        return dict(zip(intents, values, strict=True))

    def _is_live(self, value: Value | None) -> bool:
        return value is not None and not is_past(value.expires_at_ms, self.clock_ms())

    # One value ---------------------------------------------------------------------------

    def read_locally(self, key: bytes) -> Value | None:
        """Return the value of `key` if it is certain locally, and no intent; see `SharedValues`."""
        value = self._values.read_locally(key)
        return None if value is None or value.data.startswith(_INTENT_PREFIX) else value

    def fetch_locally(self, key: bytes) -> VersionedAnswer[Value | None] | None:
        """Return what `fetch` would, if `read_locally` knows the value; otherwise None."""
        fetched = self._values.fetch_locally(key)
        if fetched is None or fetched.answer is None:
            return None
        return None if fetched.answer.data.startswith(_INTENT_PREFIX) else fetched

    def peek(self, key: bytes) -> Sequence[Value]:
        """Return the value in this node's record of `key`, or both values of a write intent."""
        return _possible_values(self._values.peek(key))

    def peek_plain(self, key: bytes) -> Value | None:
        """Return the value in this node's record of `key`, unless that is a write intent."""
        plain = (it for it in self._values.peek(key) if not it.data.startswith(_INTENT_PREFIX))
        return next(plain, None)

    def peek_commit_ids(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the commit's id for those `keys` whose record at this node is a write intent."""
        intents = self._values.peek_marked(keys, _INTENT_PREFIX)
        return {key: _unpack_intent(stored).commit_id for key, stored in intents.items()}

    async def peek_with_peers(self, key: bytes) -> Sequence[Value] | None:
        """Return the values on which a connected voter may build, with both of a write intent."""
        stored = await self._values.peek_with_peers(key)
        return None if stored is None else _possible_values(stored)

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        on_done: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """Change one value, and pass the answer to a callback; see `SharedValues`.

        `resolve` must be None, since this layer resolves the stored values itself.
        """
        assert resolve is None
        request = _ChangeRequest(change, on_done, since, IS_CLIENT_WAITING.get())
        if key in self._waiting:  # Do not overtake earlier changes that wait for a decision.
            self._waiting[key].append(request)
        else:
            self._submit(key, request)

    def _submit(self, key: bytes, request: _ChangeRequest) -> None:
        """Submit `request` to consensus; if it meets an undecided intent, queue it for a retry."""

        def on_done(answer: Any) -> None:
            if not isinstance(answer, _UndecidedError):
                request.on_done(answer)
            elif key in self._waiting:
                self._waiting[key].append(request)
            else:
                self._waiting[key] = deque([request])
                trio.lowlevel.spawn_system_task(
                    keep_running, "Redis server", self._retry_waiting, key, answer.commit_id
                )

        self._values.change_soon(
            key, request.change, on_done, since=request.since, resolve=self._resolve
        )

    def _resolve(self, stored: Value) -> Value | None:
        """Return the value that `stored` stands for if it is an intent, or else `stored` itself.

        None means that the key has no value.

        Raises:
            _UndecidedError: this node does not know the decision of the intent's commit.
        """
        if not stored.data.startswith(_INTENT_PREFIX):
            return stored
        intent = _unpack_intent(stored)
        is_committed = self._decisions.get(intent.commit_id)
        if is_committed is None:
            raise _UndecidedError(intent.commit_id)
        value = intent.after if is_committed else intent.before
        return value if self._is_live(value) else None

    async def _retry_waiting(self, key: bytes, commit_id: bytes) -> None:
        """Ask for a commit's decision, and then submit the waiting changes of `key` again."""
        error: Exception | None = None
        try:
            await self._ask_for_decision(commit_id)
        except ValuesError as refusal:
            error = refusal
        except Exception as bug:
            report_bug("Redis server")
            error = bug
        for request in self._waiting.pop(key):
            with Contained("Redis server"):
                if error is None:
                    # Nothing else runs in this task, so the variable needs no reset.
                    IS_CLIENT_WAITING.set(request.is_client_waiting)
                    self._submit(key, request)
                else:
                    request.on_done(error)

    async def _ask_for_decision(self, commit_id: bytes) -> None:
        """Ask the cluster once for a commit's decision, and cache it; abort an overdue commit.

        If there is no decision yet, pause briefly. A change that then finds the write intent again
        asks again.
        """
        now = trio.current_time()
        is_overdue = now > self._first_seen_at.setdefault(commit_id, now) + UNDECIDED_S_MAX
        decide = self._decision_change(_ABORTED) if is_overdue else _read
        decision = await self._values.change(DECISION_PREFIX + commit_id, decide)
        if decision is None:
            await trio.sleep(random.uniform(PAUSE_S_MAX / 8, PAUSE_S_MAX))
        else:
            self._cache_decision(commit_id, is_committed=decision.data == _COMMITTED)
        empty_if_over(self._first_seen_at, DECISIONS_MAX)

    def _cache_decision(self, commit_id: bytes, *, is_committed: bool) -> None:
        self._first_seen_at.pop(commit_id, None)
        self._decisions.put(commit_id, is_committed)

    def _decision_change(self, proposal: bytes) -> Change[Value]:
        """Return a change that gives a commit this decision, unless it has one."""
        expires_at_ms = 0 if proposal == _COMMITTED else self.clock_ms() + ABORTED_TTL_S * 1_000

        def decide(current: Value | None) -> tuple[Value | None, Value]:
            decision = Value(proposal, expires_at_ms) if current is None else current
            return decision, decision

        return decide

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Change one value, and return the answer; see `SharedValues`."""
        return await answer_of(lambda on_done: self.change_soon(key, change, on_done, since=since))

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of `key` and its version, which is never None; see `SharedValues`."""
        while True:
            fetched = await self._values.fetch(key)
            if fetched.answer is not None and fetched.answer.data.startswith(_INTENT_PREFIX):
                await self.change(key, _read)  # This replaces the intent with the resolved value.
            elif fetched.version is not None:  # None: it has just changed, so read it again.
                return fetched

    # Several values ----------------------------------------------------------------------

    async def fetch_all(
        self,
        keys: Collection[bytes],
        on_fetched: Callable[[bytes, VersionedAnswer[Value | None]], None],
    ) -> None:
        """Fetch `keys`, several at a time, until all are done or `on_fetched` raises an error."""

        async def fetch_again(key: bytes) -> None:
            on_fetched(key, await self.fetch(key))

        for batch in _in_read_batches(keys, lambda key: next(iter(self._values.peek(key)), None)):
            unsettled: list[bytes] = []
            # Each group may renew the node's lease, from which the next ones are then read.
            for group in batched(batch, CONCURRENT_READS_MAX, strict=False):
                unsettled += await self._fetch_settled(group, on_fetched)
            await for_each_concurrently(unsettled, fetch_again, at_a_time=CONCURRENT_READS_MAX)

    async def _fetch_settled(
        self,
        keys: Iterable[bytes],
        on_fetched: Callable[[bytes, VersionedAnswer[Value | None]], None],
    ) -> list[bytes]:
        """Fetch `keys` at once, except for those that are being changed, which are returned."""
        unknown: list[bytes] = []
        for key in keys:
            if (fetched := self.fetch_locally(key)) is None:
                unknown.append(key)
            else:
                on_fetched(key, fetched)

        unsettled: list[bytes] = []
        answers = await await_callbacks([partial(self._values.fetch_soon, key) for key in unknown])
        for key, answer in zip(unknown, answers, strict=True):
            if isinstance(answer, Exception):
                raise answer
            value, version = answer
            if version is None or (value is not None and value.data.startswith(_INTENT_PREFIX)):
                unsettled.append(key)
            else:
                on_fetched(key, answer)
        return unsettled

    async def changed_keys(self, read_set: _ReadSet) -> list[bytes]:
        """Return the keys that have changed, or got a write intent, since `fetch` read them."""

        def check(key: bytes, on_done: _Callback) -> None:
            value, version = read_set[key]

            def on_answer(answer: Any) -> None:
                is_error = isinstance(answer, Exception) and not isinstance(answer, ChangedError)
                on_done(answer if is_error else None if answer is True else key)

            # A value that has expired may still have its version.
            self._values.change_soon(key, lambda it: (it, it == value), on_answer, since=version)

        changed: list[bytes] = []
        if not read_set:
            return changed
        for batch in _in_read_batches(read_set, lambda key: read_set[key].answer):
            unknown = [key for key in batch if self._values.fetch_locally(key) != read_set[key]]
            if not unknown:
                await trio.lowlevel.checkpoint()
                continue
            answers = await self._run_all([partial(check, key) for key in unknown])
            assert answers is not None, "no answer is a conflict"
            changed += [key for key in answers if key is not None]
        return changed

    async def lock_and_read(
        self, commit_id: bytes, keys: Iterable[bytes], *, as_deletions: bool = False
    ) -> dict[bytes, VersionedAnswer[Value | None]]:
        """Lock and read `keys` for a commit, after any changes that are in progress.

        The lock is a write intent that changes nothing. It keeps a transaction from starving when
        quicker writers keep changing its keys.

        With `as_deletions`, it is the intent to delete the key, which holds the value only once.
        The caller ends such locks with `commit_deletions`, or releases them as aborted.

        Returns:
            The value of each key, with the version None, which marks the key as locked.

        Raises:
            ValuesError: locking has failed; the keys are being unlocked again.
        """

        def lock(current: Value | None) -> tuple[Value | None, VersionedAnswer[Value | None]]:
            intent = _WriteIntent(commit_id, current, None if as_deletions else current)
            return _pack_intent(intent), VersionedAnswer(current, None)

        # A commit waits for a key only while it holds no later one, so commits cannot deadlock.
        keys = sorted(keys)
        locked: list[VersionedAnswer[Value | None]] = []
        batch_size = BATCH_MAX
        try:
            while batch := keys[len(locked) : len(locked) + batch_size]:
                answers = await self._lock_until_conflict(commit_id, batch, lock)
                locked += answers
                if len(answers) < len(batch):
                    locked.append(await self.change(batch[len(answers)], _CommitChange(lock)))
                # Locks behind a conflict are wasted, so risk only about as many as have succeeded.
                batch_size = min(BATCH_MAX, 2 * len(answers) + 1)
        except ValuesError:
            self.release_intents_soon(commit_id, keys, is_committed=False)
            raise
        return dict(zip(keys, locked, strict=True))

    async def _lock_until_conflict[T](
        self, commit_id: bytes, keys: Sequence[bytes], lock: Change[T]
    ) -> list[T]:
        """Lock `keys` without waiting, up to one that another commit holds; return the answers."""

        def try_lock(key: bytes, on_done: _Callback) -> None:
            def on_answer(answer: Any) -> None:
                on_done(None if isinstance(answer, _UndecidedError) else answer)

            if key in self._waiting:  # Do not overtake changes that wait for a decision.
                on_done(None)
            else:
                self._values.change_soon(key, _CommitChange(lock), on_answer, resolve=self._resolve)

        answers = await self._run_all([partial(try_lock, key) for key in keys])
        assert answers is not None, "no answer is a conflict"
        if None not in answers:
            return answers
        count = answers.index(None)
        unlock = partial(_release, commit_id, False)
        later_keys = [key for key, it in zip(keys[count:], answers[count:], strict=True) if it]
        await self._run_all([partial(self._values.change_soon, key, unlock) for key in later_keys])
        return answers[:count]

    async def is_aborted(self, commit_id: bytes) -> bool:
        """Return whether a node that waited has aborted this node's undecided commit."""
        return await self._values.change(DECISION_PREFIX + commit_id, _read) is not None

    async def commit_deletions(self, commit_id: bytes, keys: Sequence[bytes]) -> bool:
        """Delete the `keys` that were locked `as_deletions`; return False if the locks are broken.

        Raises:
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """
        is_committed = await self._record_success(commit_id)
        self.release_intents_soon(commit_id, keys, is_committed=is_committed)
        return is_committed

    async def renew_locks(self, commit_id: bytes, keys: Sequence[bytes]) -> bytes | None:
        """Renew a commit's locks on `keys`; return its new id, or None if it has lost them.

        In both cases, nothing may be committed with `commit_id` afterwards.
        """
        prepared = _PreparedCommit(commit_id, keys)
        with suppress(ValuesError):
            if await self._renew_intents(prepared):
                return prepared.commit_id
        self._clean_up(prepared, is_committed=False)
        return None

    async def commit(
        self,
        commit_id: bytes,
        read_set: _ReadSet,
        new_values: Mapping[bytes, Value | None],
        new_parts: Mapping[bytes, Value] = MappingProxyType({}),
        adds_no_data: _AddsNoData = _may_add_data,
    ) -> bool:
        """Write the values in `new_values` atomically, unless a key in `read_set` has changed.

        Args:
            commit_id: the id of the commit, 16 random bytes.
            read_set: all keys that the transaction has read, as `fetch` or `lock_and_read` returned
                them.
            new_values: the new values for some of these keys; None deletes a key.
            new_parts: values under unused keys, to which only the new values refer.
            adds_no_data: says which of the new values and parts even a full store accepts.

        Returns:
            Whether the commit has succeeded; otherwise nothing was changed.

        Raises:
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """
        changed = {
            key: value for key, value in new_values.items() if value is not read_set[key].answer
        }
        only_read = [key for key in read_set if key not in changed]
        locked = [key for key, (_, version) in read_set.items() if version is None]

        # A read-only or single-key transaction needs no decision, unless it has locked keys.
        if not changed and not locked:
            # A single read is atomic anyway; several reads have to be validated.
            return len(only_read) == 1 or await self._are_unchanged(commit_id, only_read, read_set)
        if len(read_set) == 1 and not locked and not new_parts:
            return await self._compare_and_set(commit_id, read_set, changed, adds_no_data)

        # First phase: write the intents, store the parts, and validate the keys that were only
        # read. The intents come first, so that a commit which has already lost stores no parts.
        prepared = _PreparedCommit(commit_id, [*{*changed, *locked}])
        try:
            intents = {
                key: _pack_intent(_WriteIntent(commit_id, read_set[key].answer, value))
                for key, value in changed.items()
            }
            is_prepared = await self._compare_and_set(commit_id, read_set, intents, adds_no_data)
            if is_prepared and len(new_parts) > PARTS_PER_BATCH:  # This is worth a second check.
                is_prepared = await self._are_unchanged(commit_id, only_read, read_set)
            is_prepared = (
                is_prepared
                and await self._store_parts(
                    prepared, new_parts, adds_no_data, has_locked=bool(locked)
                )
                and await self._are_unchanged(prepared.commit_id, only_read, read_set)
            )
        except ValuesError:
            self._clean_up(prepared, is_committed=False)
            raise

        # Second phase: record the decision.
        is_committed = is_prepared and await self._record_success(prepared.commit_id)
        self._clean_up(prepared, is_committed=is_committed)
        return is_committed

    def _clean_up(self, prepared: _PreparedCommit, *, is_committed: bool) -> None:
        """Start to remove what a commit has stored and no longer needs, now that it is decided."""
        self.release_intents_soon(prepared.commit_id, prepared.keys, is_committed=is_committed)
        if not is_committed:
            delete_soon(self, prepared.part_keys)

    async def _store_parts(
        self,
        prepared: _PreparedCommit,
        parts: Mapping[bytes, Value],
        adds_no_data: _AddsNoData,
        *,
        has_locked: bool,
    ) -> bool:
        """Store `parts` in batches; return False if the commit has lost an intent meanwhile."""

        def put(key: bytes, on_done: _Callback) -> None:
            change = _CommitChange(partial(_put, parts[key]), partial(adds_no_data, key))
            self._values.change_soon(key, change, on_done)

        keys = [*parts]
        # Others have waited for a lock since before the transaction's commands ran.
        renew_at = trio.current_time() + (0 if has_locked else RENEW_EVERY_S)
        renewals_left = RENEWALS_MAX
        for start in range(0, len(keys), PARTS_PER_BATCH):
            if len(keys) > PARTS_PER_BATCH and renewals_left and trio.current_time() >= renew_at:
                renew_at = trio.current_time() + RENEW_EVERY_S
                renewals_left -= 1
                if not await self._renew_intents(prepared):
                    return False
            batch = keys[start : start + PARTS_PER_BATCH]
            prepared.part_keys += batch
            await self._run_all([partial(put, key) for key in batch])
        return True

    async def _renew_intents(self, prepared: _PreparedCommit) -> bool:
        """Give a commit and its write intents a new id; return False if an intent is gone.

        A node that waits for the decision allows `UNDECIDED_S_MAX` for each id that it sees.
        """
        old_id = prepared.commit_id
        new_id = prepared.commit_id = os.urandom(len(old_id))

        def renew(current: Value | None) -> tuple[Value | None, bool]:
            if current is not None and current.data.startswith(_INTENT_PREFIX):
                intent = _unpack_intent(current)
                if intent.commit_id == old_id:
                    return _pack_intent(intent._replace(commit_id=new_id)), True
            return current, False

        is_renewed = False
        try:
            calls = [
                partial(self._values.change_soon, key, _CommitChange(renew))
                for key in prepared.keys
            ]
            is_renewed = await self._run_all(calls) is not None
        finally:
            if not is_renewed:  # Some intents may still have the old id.
                self.release_intents_soon(old_id, prepared.keys, is_committed=False)
        return is_renewed

    async def change_atomically(
        self,
        commit_id: bytes,
        changes: Mapping[bytes, Change[Any]],
        adds_no_data: _AddsNoData = _may_add_data,
    ) -> list[Any] | None:
        """Apply `changes` to their keys atomically; `commit_id` is a new id for the commit.

        No change depends on another one, so each is computed while its write intent is stored. This
        saves the round trips in which a transaction reads its keys before it commits.

        Returns:
            The answers in the order of `changes`; None if others are changing one of the keys. Then
            nothing was changed.

        Raises:
            MeshlbError: a change has raised it, and nothing was changed.
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """

        def as_intent[T](key: bytes, change: Change[T]) -> Change[T]:
            def write_intent(current: Value | None) -> tuple[Value | None, T]:
                after, answer = change(current)
                return _pack_intent(_WriteIntent(commit_id, current, after)), answer

            return _CommitChange(write_intent, partial(adds_no_data, key))

        try:
            answers = await self._run_all(
                [
                    partial(
                        self._values.change_soon,
                        key,
                        as_intent(key, key_change),
                        resolve=self._resolve,
                    )
                    for key, key_change in changes.items()
                ]
            )
        except MeshlbError:
            self.release_intents_soon(commit_id, [*changes], is_committed=False)
            raise
        is_committed = answers is not None and await self._record_success(commit_id)
        self.release_intents_soon(commit_id, [*changes], is_committed=is_committed)
        return answers if is_committed else None

    async def _record_success(self, commit_id: bytes) -> bool:
        """Record that a commit has succeeded; return False if another node has aborted it first."""
        # Do so even if the client has left: others wait for the decision, and write after it.
        with client_check(None):
            decision = await self._values.change(
                DECISION_PREFIX + commit_id, self._decision_change(_COMMITTED)
            )
        return decision.data == _COMMITTED

    async def _compare_and_set(
        self,
        commit_id: bytes,
        read_set: _ReadSet,
        values: Mapping[bytes, Value | None],
        adds_no_data: _AddsNoData = _may_add_data,
    ) -> bool:
        """Write `values` if their keys are still as in `read_set`; return whether all were."""

        def put(key: bytes, value: Value | None, on_done: _Callback) -> None:
            before, version = read_set[key]
            is_locked = version is None
            # A key that this commit has locked holds its write intent, in place of the value.
            expected = (
                _pack_intent(_WriteIntent(commit_id, before, before)) if is_locked else before
            )

            # A key that was only read is compared, and left as it is.
            def swap(current: Value | None) -> tuple[Value | None, bool]:
                if current != expected:
                    return current, False
                return (current if value is before else value), True

            change = _CommitChange(swap, partial(adds_no_data, key))
            self._values.change_soon(key, change, on_done, since=version)

        for batch in _in_read_batches(values, lambda key: read_set[key].answer):
            if await self._run_all([partial(put, key, values[key]) for key in batch]) is None:
                return False
        return True

    async def _are_unchanged(
        self, commit_id: bytes, keys: Sequence[bytes], read_set: _ReadSet
    ) -> bool:
        return await self._compare_and_set(
            commit_id, read_set, {key: read_set[key].answer for key in keys}
        )

    async def _run_all(self, calls: Sequence[Callable[[_Callback], None]]) -> list[Any] | None:
        """Start `calls` in batches, and return the answers that they pass to their callbacks.

        At a write conflict, start no further batch, and return None.

        Raises:
            MeshlbError: one of the calls has failed for another reason.
        """
        all_answers: list[Any] = []
        start = 0
        while start < len(calls):
            # Take at most half of the free capacity, which leaves some for other commits.
            allowance = max(1, (IN_FLIGHT_MAX - self._in_flight) // 2)
            batch = calls[start : start + min(BATCH_MAX, allowance)]
            start += len(batch)
            self._in_flight += len(batch)
            try:
                answers = await await_callbacks(batch)
            finally:
                self._in_flight -= len(batch)
            for answer in answers:
                if isinstance(answer, Exception) and not isinstance(answer, _CONFLICTS):
                    raise answer
            if any(answer is False or isinstance(answer, _CONFLICTS) for answer in answers):
                return None
            all_answers += answers
        return all_answers

    def release_intents_soon(
        self, commit_id: bytes, keys: Sequence[bytes], *, is_committed: bool
    ) -> None:
        """Replace the write intents of a commit with plain values, in a task of its own.

        These are the new values if `is_committed`, and otherwise the old ones. This node resolves
        the intents that way from now on, so an aborted `commit_id` must never be committed.
        """
        self._cache_decision(commit_id, is_committed=is_committed)
        released = trio.Event()
        self._releasing.add(released)
        release = partial(self._release_intents, commit_id, keys, is_committed, released)
        trio.lowlevel.spawn_system_task(keep_running, "Redis server", release)

    async def _release_intents(
        self, commit_id: bytes, keys: Sequence[bytes], is_committed: bool, released: trio.Event
    ) -> None:
        """Replace write intents with values, and then delete the decision if it was a success."""
        release = partial(_release, commit_id, is_committed)
        try:
            await self._run_all([partial(self._values.change_soon, key, release) for key in keys])
            # The decision to abort is not deleted here; it expires after `ABORTED_TTL_S`.
            if is_committed:
                await self._values.change(DECISION_PREFIX + commit_id, lambda current: (None, None))
        except ValuesError:
            pass  # The decision stays, for nodes that find one of the remaining intents.
        except Exception:
            report_bug(
                "Redis server",
                "internal error while cleaning up after a Redis write to several keys",
            )
        finally:
            self._releasing.remove(released)
            released.set()


def client_value_bytes(stored: Value) -> int:
    """Return the size to which `max_value` applies: that of the largest string or element.

    How many elements share a stored value, or whether that is a write intent, is not up to clients.
    """
    return max(map(largest_element_bytes, _possible_values([stored])), default=0)


def _in_read_batches(
    keys: Collection[bytes], probable_value: Callable[[bytes], Value | None]
) -> Iterable[Collection[bytes]]:
    """Return `keys` in batches whose values have at most about `READ_BYTES_MAX`."""
    if len(keys) * VALUE_BYTES_MAX <= 2 * READ_BYTES_MAX:  # A few keys are not worth a look.
        return [keys]

    def size_of(key: bytes) -> int:
        value = probable_value(key)
        return READ_OVERHEAD_BYTES + (0 if value is None else len(value.data))

    return in_batches_by_size(keys, size_of, READ_BYTES_MAX)


def _read(current: Value | None) -> tuple[Value | None, Value | None]:
    """Answer with the value and leave it unchanged; this is the `Change` of a plain read."""
    return current, current


def _release(
    commit_id: bytes, is_committed: bool, current: Value | None
) -> tuple[Value | None, bool]:
    """Replace a write intent of this commit with its new or its old value, as a `Change`."""
    if current is not None and current.data.startswith(_INTENT_PREFIX):
        intent = _unpack_intent(current)
        if intent.commit_id == commit_id:
            return intent.after if is_committed else intent.before, True
    return current, True


def _put(value: Value, current: Value | None) -> tuple[Value | None, None]:
    return value, None


def _pack_intent(intent: _WriteIntent) -> Value:
    """Return the stored form of a write intent, in which it is tagged as a "claim"."""
    data: bytes = msgpack.packb([INTENT_VERSION, "claim", intent])
    if len(data) > VALUE_BYTES_MAX:
        raise ValuesError(
            "ERR",
            "in a transaction on several keys, the old and the new value of a key may together"
            f" have at most {VALUE_BYTES_MAX:,} bytes",
            limit=RedisLimit.ATOMIC_VALUE,
        )
    return Value(data)


def _possible_values(stored: Sequence[Value]) -> list[Value]:
    """Return `stored`, with each write intent replaced by its old and its new value."""
    values: list[Value] = []
    for value in stored:
        if value.data.startswith(_INTENT_PREFIX):
            intent = _unpack_intent(value)
            values.extend(it for it in (intent.before, intent.after) if it is not None)
        else:
            values.append(value)
    return values


def _unpack_intent(value: Value) -> _WriteIntent:
    _, _, (commit_id, before, after) = msgpack.unpackb(value.data)
    return _WriteIntent(
        commit_id,
        None if before is None else Value(*before),
        None if after is None else Value(*after),
    )
