"""Executes the plans of commands (see `changes`) on the values that all members share.

A `Keyspace` is one Redis database. Its number is the first byte of each stored key. It also wakes
blocked clients and publishes keyspace notifications when keys change.

A plan has one *step* for each key. The main ways to run steps are:

    change, carry_out       in a task; each step is atomic on its own
    ask                     one step, with a callback instead of a task
    at_once                 one read, immediately, from this node's copy
    change_at_once          independent changes of several keys, atomically
    begin, look_at, commit  an optimistic transaction: `begin` returns a `Keyspace` on a snapshot,
                            where steps run as usual until `commit` or `abort`
"""

from __future__ import annotations  # Inner functions would otherwise evaluate them at each call.

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Self, cast

import trio

from meshlb.core.consensus.value import KEY_BYTES_MAX, Change, Value
from meshlb.errors import MeshlbError, ValuesError
from meshlb.redis.keys.attempts import Attempt, NeedsTask, decode_undivided
from meshlb.redis.keys.changes import (
    DELETED_BY_NAME,
    CombinedChange,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyEdit,
    KeyOutcome,
)
from meshlb.redis.keys.document import Content, Document, DocumentError
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.parts import CHUNKS, Parts
from meshlb.redis.keys.stream import EntryStream
from meshlb.redis.protocol.replies import ErrorReply, Reply
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.transactions.queue import TransactionQueue
from meshlb.redis.transactions.snapshot import TransactionSnapshot, Version
from meshlb.redis.transactions.transaction import Watched
from meshlb.redis.turns import TaskPace, for_each

STEPS_AT_A_TIME: Final = 128
"""Keys of one command that are read or changed at the same time."""

DATABASES: Final = 16
"""Redis' default number of databases."""

KEYS_AT_A_TIME: Final = 500
"""Keys that are listed before other tasks get their turn."""

USER_KEY_BYTES_MAX: Final = KEY_BYTES_MAX - 1
"""The first byte of a stored key is the number of its database."""


class Watchers:
    """The `KeyWatch`es that wait for each stored key."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, set[KeyWatch]] = {}

    def wake(self, stored_key: bytes) -> None:
        """Wake all that wait for a key, whose record has changed."""
        for watch in self.by_key.get(stored_key, ()):
            watch.changed.set()


class KeyWatch:
    """Waits for changes of keys, within a `with` block.

    Attributes:
        changed: set with each change; a waiter that has seen it has to replace it with a new event.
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
            watching = self._watchers.by_key.get(key, set())
            watching.discard(self)
            if not watching:
                self._watchers.by_key.pop(key, None)


class StaleError(CommandError):
    """A watched key has changed; nothing was done."""


class _TooMuchError(MeshlbError):
    """A change is too large or slow for `change_at_once`; it needs a full transaction."""


class Keyspace:
    """One database; those of a node share everything except their keys.

    A command that fails raises a `CommandError`, and has changed nothing. If the cluster refuses a
    command, this raises a `ValuesError`: nothing was changed, or the outcome is unknown (the error
    says so).

    Attributes:
        values: store the keys of all databases; within a transaction, a snapshot of them.
        number: the number of this database.
        clock_ms: reads the clock that all members share, in milliseconds since 1970.
        queue: where transactions wait for each other.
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
    ) -> None:
        """`hub` publishes the events of keys; databases share `watchers`, `parts` and `queue`."""
        self.number = number
        self.clock_ms = values.clock_ms
        self.values = values
        self._hub = hub
        self._database = bytes([number])
        self._watchers = Watchers() if watchers is None else watchers
        self._parts = Parts(values) if parts is None else parts
        self.queue = TransactionQueue() if queue is None else queue

    def database(self, number: int) -> Keyspace:
        """Return another one of the databases."""
        return Keyspace(
            self.values,
            self._hub,
            number,
            watchers=self._watchers,
            parts=self._parts,
            queue=self.queue,
        )

    @property
    def chunks(self) -> Keyspace:
        """The hidden database that holds the chunks of this database's streams."""
        return self.database(self.number | CHUNKS)

    async def run(self) -> None:
        """Maintain the values of all databases, until cancelled."""
        await self._parts.run()

    def listen(self) -> None:
        """Start to react to keys of all databases that change or expire."""
        self.values.on_stored = self._watchers.wake
        self.values.on_expired = self._announce_expired

    def _announce_expired(self, stored_key: bytes) -> None:
        if stored_key[0] < DATABASES:
            self.database(stored_key[0]).announce(stored_key[1:], ("expired",))

    def watch(self, keys: Iterable[bytes]) -> KeyWatch:
        """Return a `KeyWatch`, which wakes its waiter when one of `keys` changes."""
        return KeyWatch(self._watchers, [self._database + key for key in keys])

    @property
    def is_within_transaction(self) -> bool:
        """Whether changes are invisible to others until they are committed."""
        return isinstance(self.values, TransactionSnapshot)

    def begin(self) -> Keyspace:
        """Return the same database for a new transaction; others see no changes before `commit`."""
        assert isinstance(self.values, Commits)
        values = TransactionSnapshot(self.values)
        return Keyspace(values, self._hub, self.number, parts=self._parts.within(values))

    async def look_at(
        self, keys: Iterable[tuple[int, bytes]], watched: Watched, *, is_patient: bool
    ) -> None:
        """Read the keys of a transaction, each of which is a database number and a key.

        `is_patient` is for a transaction that keeps losing to other writers: it waits for the
        changes in progress, and then locks the keys until `commit`.

        Raises:
            StaleError: one of the `watched` keys has changed.
            ValuesError: one of the keys cannot be read.
        """
        assert isinstance(self.values, TransactionSnapshot)
        await self.values.read(bytes([number]) + key for number, key in watched)
        read = self.values.claim if is_patient else self.values.read
        await read(bytes([number]) + key for number, key in keys)
        for (number, key), version in watched.items():
            if not self.values.version_of(bytes([number]) + key).is_same(version):
                raise StaleError

    def abort(self) -> None:
        """End the transaction after an error, without changing anything."""
        assert isinstance(self.values, TransactionSnapshot)
        self.values.abort()

    async def commit(self) -> bool:
        """Commit a transaction if nothing that it has read has changed; return whether so.

        Raises:
            ValuesError: nothing was changed, or the outcome is unknown (the error says so).
        """
        assert isinstance(self.values, TransactionSnapshot)
        is_done = await self.values.commit()
        if is_done:
            for publication in self.values.publications:
                self._hub.tell(publication)
        return is_done

    async def change_at_once(
        self, changes: Mapping[bytes, CombinedChange], *, read_bytes_max: int
    ) -> list[list[Reply]] | None:
        """Apply `changes` to their keys atomically; none may depend on another key.

        Args:
            changes: by their keys.
            read_bytes_max: limit of what the keys hold, counted once for each change that sees it.

        Returns:
            The replies, in the order of `changes`; None if this needs a transaction, because others
            change the same keys, or one of them holds too much. Then nothing was changed.

        Raises:
            CommandError, ValuesError: nothing was changed, or the outcome is unknown (the error
                says so).
        """
        assert isinstance(self.values, Commits)
        attempts = [self._begin(key, change) for key, change in changes.items()]
        each_bytes_max = read_bytes_max // sum(map(len, changes.values()))

        def trying(attempt: Attempt) -> Change[KeyOutcome]:
            def change(present: Value | None) -> tuple[Value | None, KeyOutcome]:
                if present is not None and len(present.data) > each_bytes_max:
                    raise _TooMuchError
                after, outcome = attempt(present)
                if not isinstance(outcome, KeyOutcome):
                    raise _TooMuchError
                return after, outcome

            return change

        tries = {attempt.key: trying(attempt) for attempt in attempts}
        try:
            outcomes = await self.values.change_at_once(os.urandom(16), tries)
        except _TooMuchError:
            return None
        if outcomes is None:
            return None
        for key, attempt, outcome in zip(changes, attempts, outcomes, strict=True):
            attempt.remove_unused_parts()
            self.announce(key, outcome.events)
        return [cast("list[Reply]", outcome.reply) for outcome in outcomes]

    async def prefetch(self, keys: Iterable[bytes]) -> None:
        """Read `keys` together, for a transaction that is about to need them."""
        assert isinstance(self.values, TransactionSnapshot)
        await self.values.read([self._database + key for key in keys])

    def held_bytes(self, key: bytes) -> int:
        """Return the size of the value of `key`, which the transaction has read."""
        value = self.values.known(self._database + key)
        return 0 if value is None else len(value.data)

    def guess(self, key: bytes) -> tuple[Value | None, Document | None]:
        """Return what `key` probably holds, without waiting; a transaction checks it by `holds`."""
        assert isinstance(self.values, TransactionSnapshot)
        value = self.values.probable(self._place_of(key))
        document = None if value is None else decode_undivided(value)
        return (None, None) if document is None else (value, document)

    def holds(self, key: bytes, value: Value | None) -> bool:
        """Return whether `key`, which the transaction has read, has that value."""
        return self.values.known(self._database + key) == value

    async def prepare_for(self, step: KeyEdit) -> None:
        """Load what a step needs of its key without changing anything; for a transaction."""
        assert isinstance(self.values, TransactionSnapshot)
        with self.values.trying(), suppress(CommandError):
            await self._begin(*step).make(self.values, self.queue)

    async def carry_out_at_once(self, plan: CommandPlan) -> Reply:
        """Execute all steps of `plan` or none, one after the other; for a transaction.

        Raises:
            CommandError: one of the steps has failed.
        """
        assert isinstance(self.values, TransactionSnapshot)
        with self.values.undoing():
            pace = TaskPace()
            replies = []
            for step in plan.steps:
                replies.append(await self.change(*step))
                await pace.step()
        return plan.reply(replies)

    async def version_of(self, key: bytes) -> Version:
        """Return the version of `key`, to be compared with a later one."""
        return Version.of(await self.values.fetch(self._place_of(key)))

    async def carry_out(self, plan: CommandPlan) -> Reply:
        """Execute all steps of `plan`, each of them atomically, and return the reply.

        Raises:
            CommandError, ValuesError: the only step failed. If there are several, the reply is the
                first error instead, and other steps may have been executed.
        """
        if len(plan.steps) == 1:
            return plan.reply([await self.change(*plan.steps[0])])
        return reply_of(plan, await self.change_all(plan.steps))

    async def carry_out_together(self, plans: Sequence[CommandPlan]) -> list[Reply]:
        """Execute all `plans`; their changes to any one key are atomic, and in order."""
        changes: dict[bytes, list[KeyChange]] = {}
        # For each step of each plan: its key, and its index among the changes of that key.
        places: list[list[tuple[bytes, int]]] = []
        pace = TaskPace()
        for plan in plans:
            places.append([(key, len(changes.setdefault(key, []))) for key, _ in plan.steps])
            for key, change in plan.steps:
                changes[key].append(change)
            await pace.step()
        steps = [KeyEdit(key, CombinedChange(each)) for key, each in changes.items()]
        replies = dict(zip(changes, await self.change_all(steps), strict=True))

        def found_at(key: bytes, number: int) -> Reply:
            found = replies[key]
            return found[number] if isinstance(found, list) else found

        gathered: list[Reply] = []
        for plan, each in zip(plans, places, strict=True):
            gathered.append(reply_of(plan, [found_at(*place) for place in each]))
            await pace.step()
        return gathered

    async def change_all(self, steps: Sequence[KeyEdit]) -> list[Reply]:
        """Execute steps on different keys, several at a time; return the replies in order.

        An error is the reply of its step. Once the cluster refuses a step, no further one begins.
        """
        replies: list[Reply] = [None] * len(steps)
        refusals: list[ErrorReply] = []
        pace = TaskPace()

        async def do(number: int) -> None:
            await pace.step()  # Within a transaction no step waits for anything.
            if refusals:
                replies[number] = refusals[0]
                return
            try:
                replies[number] = await self.change(*steps[number])
            except CommandError as error:
                replies[number] = failure(error)
            except ValuesError as error:
                replies[number] = failure(error)
                refusals.append(failure(error))

        await for_each(range(len(steps)), do, at_a_time=STEPS_AT_A_TIME)
        return replies

    async def change(self, key: bytes, change: KeyChange) -> Reply:
        """Execute one step, in one atomic change of the value."""
        outcome = await self._begin(key, change).make(self.values, self.queue)
        self.announce(key, outcome.events)
        return outcome.reply

    def at_once(self, step: KeyEdit) -> KeyOutcome | None:
        """Return the outcome of a step that only reads if the value is certain now, or else None.

        The caller has to `announce` the events of the outcome.
        """
        value = self.values.known(self._database + step.key)
        if value is None:
            return None
        try:
            document = self._parts.cache.decoded(self._database + step.key, value)
            outcome = step.change(document, self.clock_ms())
        except (CommandError, DocumentError, MissingError):
            return None  # The caller falls back to consensus, which handles the error.
        return outcome if outcome.document is document else None

    def ask(
        self, step: KeyEdit, take: Callable[[KeyOutcome | NeedsTask | Exception], None]
    ) -> None:
        """Execute a step like `change`, but without a task.

        The callback `take` gets the outcome, and must `announce` its events. Only an error can
        reach it before this returns. After `NeedsTask`, nothing was changed: call `change` instead.
        """
        try:
            attempt = self._begin(*step)
        except CommandError as error:
            take(error)
            return

        def take_answer(answer: KeyOutcome | NeedsTask | Exception) -> None:
            if not isinstance(answer, Exception):
                attempt.remove_unused_parts()
            take(answer)

        self.values.change_soon(attempt.key, attempt, take_answer)

    def _begin(self, key: bytes, change: KeyChange) -> Attempt:
        return Attempt(self._place_of(key), change, self._parts, self.clock_ms())

    def _place_of(self, key: bytes) -> bytes:
        """Return the stored form of `key`, after checking its length."""
        if len(key) > USER_KEY_BYTES_MAX:
            raise CommandError(f"ERR a key may have at most {USER_KEY_BYTES_MAX} bytes")
        return self._database + key

    async def read(self, key: bytes, *, with_parts: bool = False) -> Document | None:
        """Return what `key` holds; if `with_parts`, all its parts are in memory, ready for use.

        Raises:
            CommandError, ValuesError: the key cannot be read.
        """
        found: list[Document | None] = [None]

        def look(document: Document | None, now_ms: int) -> KeyOutcome:
            if with_parts and document is not None:
                _ready_for_script(document.content, now_ms)
            found[0] = document
            return KeyOutcome(document, None)

        await self.change(key, look)
        return found[0]

    async def keys(
        self, start: bytes = b"", *, prefix: bytes = b"", limit: int = KEYS_AT_A_TIME
    ) -> list[bytes]:
        """Return at most `limit` keys from `start` on that begin with `prefix`, in order.

        The result includes every key whose change was confirmed before the call. An empty result
        means that there are no further keys.
        """
        after_key: bytes | None = _just_before(self._database + max(start, prefix))
        while after_key is not None:
            upto = await self.values.sync_keys(after_key, limit)
            found = [
                key
                for key in self.values.keys(after_key, limit, upto)
                if key.startswith(self._database + prefix) and (upto is None or key <= upto)
            ]
            if found:
                return [key[1:] for key in found]
            is_over = upto is not None and upto[: len(prefix) + 1] > self._database + prefix
            after_key = None if is_over else upto
        return []

    def announce(self, key: bytes, events: Sequence[str | Publication]) -> None:
        """Notify the subscribers of `key` at all nodes; this costs nothing if there are none."""
        if DELETED_BY_NAME in events:
            self.values.delete_hidden(self._database + key)
            events = [each for each in events if each != DELETED_BY_NAME]
        if not self._hub.has_subscribers:
            return
        for event in events:
            if isinstance(event, Publication):
                self._publish(event)
                continue
            word = event.encode()
            for channel, message in (
                (b"__keyspace@%d__:%b" % (self.number, key), word),
                (b"__keyevent@%d__:%b" % (self.number, word), key),
            ):
                self._publish(
                    Publication(SubscribedName(SubscriptionKind.CHANNEL, channel), message)
                )

    def _publish(self, publication: Publication) -> None:
        if isinstance(self.values, TransactionSnapshot):
            self.values.publications.append(publication)
        else:
            self._hub.tell(publication)


def _ready_for_script(content: Content, now_ms: int) -> None:
    """Let a script read all of `content` in one step, or raise a `MissingError` for its parts."""
    if isinstance(content, bytes):
        return
    if isinstance(content, EntryStream):
        content.drop_expired(now_ms // 1_000)  # Expired chunks cannot be fetched.
    content.contents(content.parts.names)
    if isinstance(content, Elements) and content.division is not None:
        content.division.blocks_loop = False


def reply_of(plan: CommandPlan, replies: Sequence[Reply]) -> Reply:
    """Return the reply of a plan from those of its steps: the first error, if there is one."""
    for reply in replies:
        if isinstance(reply, ErrorReply):
            return reply
    return plan.reply(replies)


def failure(error: CommandError | ValuesError) -> ErrorReply:
    """Return the reply for an error."""
    return ErrorReply(f"{error.code} {error}" if isinstance(error, ValuesError) else error)


def after(key: bytes) -> bytes:
    """Return the first possible key after `key`."""
    return key + b"\0"


def _just_before(key: bytes) -> bytes:
    """Return the last possible key before `key`."""
    if key.endswith(b"\0"):
        return key[:-1]
    return (key[:-1] + bytes([key[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff")
