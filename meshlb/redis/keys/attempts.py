"""Applies a command to one key through consensus, without letting slow commands block the node.

The consensus layer calls a `ChangeAttempt` with the key's current value, perhaps several times, to
get the new value. That call cannot await, which is fine for INCR. But a long transaction takes too
much time, and a command on a large hash may first have to load or store parts, the separate values
that hold its fields (see `elements`). The attempt then changes nothing and returns `NeedsTask`. A
trio task prepares the result in time slices, and submits the change again. The prepared result is
used if the key's value is still the same.

`ChangeAttempt.execute` runs that cycle. The generator `_compute_change` computes the change, and
yields whatever it needs to continue. Inside consensus, `__call__` drives the generator, and
normally returns `NeedsTask` rather than wait. In the task, `_prepare` drives it, and fetches parts,
waits for a Lua script, or splits a large value into parts.
"""

import math
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, cast

import trio

from meshlb.core.consensus.value import (
    IS_CLIENT_WAITING,
    SharedValues,
    Value,
    client_check,
    is_client_waiting,
)
from meshlb.errors import RedisLimit
from meshlb.records import dataclass
from meshlb.redis.in_steps import Steps
from meshlb.redis.keys.changes import (
    CommandError,
    KeyChange,
    KeyOutcome,
    NeedsLockError,
    SeveralKeysError,
    adds_no_data,
    is_script,
    retry_steps_until_loaded,
    steps_of,
)
from meshlb.redis.keys.document import Document, DocumentError, decode, encode
from meshlb.redis.keys.elements import (
    INLINE_BYTES_MAX,
    NO_PARTS,
    PART_LIST_ENTRY_BYTES,
    PARTS_MAX,
    Elements,
    MissingError,
    PartContent,
    PartList,
    PartRewrite,
)
from meshlb.redis.keys.list_items import ItemMove, ItemParts, ListItems
from meshlb.redis.keys.parts import Parts, StoredParts, new_part_name
from meshlb.redis.keys.stream import ChunkList, EntryStream, NewChunks
from meshlb.redis.protocol.replies import Reply, reply_sizes, size_if_simple
from meshlb.redis.reply_budget import ReplyAccount, ReplyRefusedError
from meshlb.redis.time_slices import TIME_SLICE_S_MAX, ExternalWait, TaskPace, run_in_time_slices
from meshlb.redis.transactions.queue import TransactionQueue

PREPARE_TRIES_MAX: Final = 4
"""The most times that a task prepares a result, while other writers keep invalidating it.

After that, consensus computes the change itself, however long that takes.
"""

SLOW_ATTEMPT_S: Final = 0.1
"""A script or a transaction that takes this long, and then loses to another writer, locks its keys.

On keys that others change, such as a job queue's, it would lose every further optimistic attempt.
"""

BULK_WRITE_FACTOR: Final = 3
"""A factor by which bulk writes raise the size at which a key's elements move to parts.

The value may exceed the usual limit by this many times the bytes that the change has added.
"""

FETCH_TRIES_MAX: Final = 64
"""The most tries of a change while other writers keep replacing the parts that it needs.

After that, the client gets the error that a part is missing.
"""

MISSING_PART_PAUSE_S: Final = 0.03
"""The pause between two such tries on the same value.

When a partition ends, a key may reach this node shortly before its parts do.
"""

QUICK_BATCHES_MAX: Final = 8
"""How many batches of a reply's elements are counted without a pause."""

NEW_PARTS_LIFETIME_MS: Final = 120_000
"""How long a change may use the parts that it has stored; later, a sweep could remove them."""


class NeedsTask(NamedTuple):
    """A signal that a task has to prepare the change, starting from the value `current`.

    It is returned instead of an outcome. Nothing was changed.
    """

    current: Value | None
    is_script: bool = False
    """Whether the change waits for a script, which would be costly to run again."""


type _Divisible = Elements[Any] | ListItems | EntryStream
"""The kinds of content that can be divided among parts."""
type _AnyPartList = PartList | ItemParts | ChunkList
"""The list of a key's parts, for each kind of content; the parts of a stream are called chunks."""
type _NewParts = PartRewrite | ItemMove | NewChunks
"""Newly built parts and their contents, for each kind of content."""


class _NeedsSplit(NamedTuple):
    """A request to move `elements` to new parts, because the key's value is too large."""

    elements: _Divisible


@dataclass(frozen=True, slots=True)
class _ChangeResult:
    """The result of applying a change to the value `current`."""

    current: Value | None
    new_value: Value | None
    """The new value; None if the key is deleted. For a read, it is the object `current` itself."""
    outcome: KeyOutcome
    parts_before: _AnyPartList = NO_PARTS
    """The parts to which `current` refers. They are left empty for a read."""
    parts_after: _AnyPartList = NO_PARTS


type _ChangeGenerator = Generator[
    MissingError | ExternalWait | _NeedsSplit | None, None, _ChangeResult
]
"""A generator that computes a change. It yields what it needs, or None where it may be paused."""


class ChangeAttempt:
    """Applies one `KeyChange` to one key, and keeps state across the retries that this takes."""

    __slots__ = (
        "_account",
        "_began_at",
        "_change",
        "_events",
        "_new_parts",
        "_now_ms",
        "_part_contents",
        "_parts",
        "_prepare_tries",
        "_prepared",
        "_result",
        "_results",
        "_stored",
        "key",
    )

    def __init__(
        self, key: bytes, change: KeyChange, parts: Parts, now_ms: int, account: ReplyAccount
    ) -> None:
        """Set up the change.

        Args:
            key: the stored key, which begins with its database's number.
            change: the command, as a function from the key's `Document` (its content and expiry)
                and the time to a `KeyOutcome`: the new document, the reply and the keyspace events.
            parts: reads, stores and caches the parts of large keys.
            now_ms: the time now.
            account: is charged with the reply, and with the parts that are loaded for it.
        """
        self._account = account
        self.key = key
        self._change = change
        self._parts = parts
        self._now_ms = now_ms
        self._began_at = trio.current_time()
        self._part_contents: dict[bytes, PartContent] | None = None
        """The contents of the parts that this change needs, by name; None until a task prepares it.

        They are kept here because the cache may drop them at any time.
        """
        self._result: _ChangeResult | None = None
        """The result of the latest call from consensus; None if it failed or needed a task."""
        self._prepared: _ChangeResult | None = None
        """The result that a task has computed. It applies while the key's value is unchanged."""
        self._new_parts: _NewParts | None = None
        """The latest new parts that were stored for this change.

        A retry can still use them if other writers have changed some elements meanwhile.
        """
        self._stored: StoredParts | None = None
        """All parts that were stored for this change."""
        self._results: tuple[_ChangeResult, ...] = ()
        """All results for consensus that refer to parts; an earlier proposal may be the winner."""
        self._prepare_tries = 0
        """How often a task has begun to prepare the change."""
        self._events: Sequence[object] = ()
        """The events of the latest write that was computed, whether or not it took effect."""

    @property
    def _adds_no_data(self) -> bool:
        """Whether the latest write that was computed only removes elements, or puts some back."""
        return adds_no_data(self._change, self._events, follows_new_data=self._parts.has_new_data)

    # Inside consensus --------------------------------------------------------------------

    def __call__(
        self, current: Value | None
    ) -> tuple[Value | None, KeyOutcome | CommandError | NeedsTask]:
        """Return (new value, answer) for the key's `current` value; consensus calls this."""
        stored = self._stored
        if stored is not None and self._parts.clock_ms() > stored.at_ms + NEW_PARTS_LIFETIME_MS:
            self._prepared = self._new_parts = None
        prepared = self._prepared
        if prepared is not None and prepared.current == current:
            self._result = prepared
            return prepared.new_value, prepared.outcome

        self._result = None
        steps = self._compute_change(current)
        may_defer = self._prepare_tries < PREPARE_TRIES_MAX
        deadline = 0.0  # It is set at the first yield, so most changes never read the clock.
        try:
            while True:
                need = next(steps)
                if isinstance(need, ExternalWait) and not may_defer:
                    need.block()  # Prepared results kept going stale, so wait for the script here.
                    continue
                # Missing parts always need a task. A script or a split is left to a task only
                # while tries remain; after that, the split is skipped.
                if isinstance(need, MissingError) or (may_defer and need is not None):
                    return current, NeedsTask(current, is_script=isinstance(need, ExternalWait))
                now = time.thread_time()
                deadline = deadline or now + TIME_SLICE_S_MAX
                if may_defer and now > deadline:
                    return current, NeedsTask(current)
        except StopIteration as end:
            result: _ChangeResult = end.value
        except SeveralKeysError, ReplyRefusedError:
            # The task meets the same error and raises it. Its caller then starts a transaction,
            # divides a pipeline, or waits for the budget.
            return current, NeedsTask(current)
        except CommandError as error:
            return current, error
        except DocumentError as error:
            return current, CommandError(*error.args, limit=error.limit)
        finally:
            steps.close()
        self._result = result
        if result.parts_before is not NO_PARTS or self._stored is not None:
            self._results += (result,)
        return result.new_value, result.outcome

    def _compute_change(
        self, current: Value | None, *, is_in_task: bool = False
    ) -> _ChangeGenerator:
        """Compute the change from the value `current`, and return the result.

        Yields:
            A `MissingError`, an `ExternalWait` or a `_NeedsSplit` for the caller to resolve; or
                None where a long change may be paused.
        """
        is_first_try = self._part_contents is None  # No task has prepared this change yet.
        document = None
        if current is not None:
            # With `blocks_loop`, a command that loads many parts raises `MissingError` to get a
            # task.
            document = decode(
                current,
                # A method of this attempt would form a cycle with its result, which may be large.
                partial(_find_part, self._part_contents, self._parts),
                partial(self._parts.cache.ranking, self.key),
                self._parts.stream_sizes.bytes_max,
                blocks_loop=is_first_try,
            )
            if is_in_task and isinstance(document.content, Elements) and document.content.division:
                document.content.division.may_pause = True
        parts_before = _parts_of(document)

        now_ms = self._now_ms
        if current is not None and current.expires_at_ms:
            now_ms = self._time_before(current.expires_at_ms)
        outcome = yield from steps_of(self._change, document, now_ms, self._parts.clock_ms)
        if (reply_bytes := size_if_simple(outcome.reply)) is None:
            yield from self._charge(outcome.reply)
        else:
            self._account.charge(reply_bytes)
        new_document = outcome.document
        if new_document is document:  # The command has only read the key.
            return _ChangeResult(current, current, outcome)
        self._events = outcome.events
        if new_document is None or new_document.has_expired(now_ms):
            return _ChangeResult(current, None, outcome, parts_before)
        content = new_document.content
        if isinstance(content, bytes):  # A string never has parts.
            return _ChangeResult(current, encode(new_document), outcome, parts_before)

        # If an earlier try has stored new parts, use them instead of splitting again.
        match content, self._new_parts:
            case (Elements(), PartRewrite() as element_parts):
                yield from retry_steps_until_loaded(partial(content.adopt_parts, element_parts))
            case (ListItems(), ItemMove() as list_parts):
                content.adopt_parts(list_parts)
            case (EntryStream(), NewChunks() as chunks):
                content.adopt_parts(chunks)

        value = yield from _encode_if_fits(new_document)
        keeps_content = value is not None and current is not None and value.data == current.data
        # A renewal stores no parts, for which a full store has no room. But a transaction stores
        # the old and the new value together, and may need the space that a split frees.
        may_split = self._parts.is_in_transaction or not keeps_content
        room_bytes = self._parts.inline_room_bytes(self.key, len(parts_before.names))
        if may_split and _needs_split(value, content, current, room_bytes):
            # A stream's new entries may move to chunks only in a transaction, which stores these
            # together with the key, or not at all.
            is_bulk_add = isinstance(content, EntryStream) and content.is_bulk_add
            if is_bulk_add and self._parts.is_in_transaction:
                cast("EntryStream", content).allow_moving_new_entries()
            yield _NeedsSplit(content)
            value = yield from _encode_if_fits(new_document)  # Elements may have moved to parts.
            is_too_large = value is None or len(value.data) > room_bytes
            if is_bulk_add and is_too_large and not self._parts.is_in_transaction:
                raise SeveralKeysError
        return _ChangeResult(
            current, value or encode(new_document), outcome, parts_before, _parts_of(new_document)
        )

    def _charge(self, reply: Reply) -> Generator[None]:
        """Charge the client with `reply`; yield only if it is long, as that may cost a task."""
        for batch_count, size_bytes in enumerate(reply_sizes(reply), 1):
            self._account.charge(size_bytes)
            if batch_count > QUICK_BATCHES_MAX:
                yield

    def _time_before(self, expires_at_ms: int) -> int:
        """Return the time now, for a change of a value that lives until `expires_at_ms`.

        A renewal that was held up must not count from its arrival. It would shorten a lifetime that
        was confirmed to another client meanwhile.
        """
        # Consensus converts expiries by the date at the arrival, so a later step of it is left out.
        waited_ms = math.ceil((trio.current_time() - self._began_at) * 1_000)
        now_ms = min(self._now_ms + waited_ms, self._parts.clock_ms(), expires_at_ms - 1)
        return max(self._now_ms, now_ms)

    @property
    def frees_space(self) -> bool:
        """Whether the latest result adds no data; see `MayFreeSpace`."""
        return self._result is not None and self._adds_no_data

    # Outside consensus -------------------------------------------------------------------

    async def execute(self, values: SharedValues, queue: TransactionQueue) -> KeyOutcome:
        """Submit the change to consensus, and return its outcome.

        If consensus cannot compute the change directly, it is prepared in the calling task. Scripts
        that are prepared for the same key wait for each other in `queue`. Otherwise only one of
        their results could be used, and all others would run again.

        Raises:
            CommandError: nothing was changed.
            ValuesError: nothing was changed, or the outcome is unknown.
        """
        answer = await values.change(self.key, self)
        if isinstance(answer, NeedsTask) and answer.is_script:
            # The first byte of a stored key is the number of its database.
            keys = [(self.key[0], self.key[1:])]
            has_to_wait = queue.is_contended(keys)
            async with queue.hold(keys):
                if has_to_wait:  # The scripts ahead of this one may have changed the value.
                    answer = await values.change(self.key, self)
                return await self._finish(values, answer)
        return await self._finish(values, answer)

    async def _finish(
        self, values: SharedValues, answer: KeyOutcome | CommandError | NeedsTask
    ) -> KeyOutcome:
        """Prepare and submit the change until consensus has an outcome; then clean up."""
        try:
            if isinstance(answer, NeedsTask):
                answer = await self._resubmit(values, answer)
        except BaseException:
            # The change may still take effect, so its new parts are left to a sweep.
            self._parts.end_change(self.key, set(), self._stored)
            raise
        self.remove_unused_parts(answer)
        if isinstance(answer, CommandError):
            raise answer
        return answer

    async def _resubmit(
        self, values: SharedValues, answer: KeyOutcome | CommandError | NeedsTask
    ) -> KeyOutcome | CommandError:
        """Prepare and submit the change for as long as consensus answers that it needs a task."""
        while isinstance(answer, NeedsTask):
            # If new parts are stored, `stack` holds their lock until consensus has answered.
            with ExitStack() as stack:
                if is_script(self._change) and is_client_waiting():
                    self._prepared = self._result = None
                    stack.enter_context(
                        client_check(partial(self._may_write, IS_CLIENT_WAITING.get()))
                    )
                started_at = trio.current_time()
                result = await self._prepare(answer.current, stack)
                is_slow = trio.current_time() > started_at + SLOW_ATTEMPT_S
                if result is not None and result.new_value is result.current:
                    # The command only reads, and consensus has already supplied the value.
                    return result.outcome
                self._prepared = result
                if result is not None:
                    self._results += (result,)
                previous = answer.current
                answer = await values.change(self.key, self)
            is_stuck = (
                result is None and isinstance(answer, NeedsTask) and answer.current == previous
            )
            if is_stuck and self._prepare_tries > 1 and not self._parts.is_in_transaction:
                await trio.sleep(MISSING_PART_PAUSE_S)
            # Only a transaction can lock the key. The lock holds the value twice, for which a long
            # string has no room.
            has_parts = result is None or bool(result.parts_before.names)
            if is_script(self._change) and is_slow and has_parts and isinstance(answer, NeedsTask):
                answer = NeedsLockError()
        return answer

    def _may_write(self, is_waiting: Callable[[], bool] | None) -> bool:
        """Return whether a script that has begun may store its parts, or the result just computed.

        Once the client has left, only the prepared result may be written: any other one is based on
        a later value, which may be what the client has written elsewhere since.
        """
        return self._result is self._prepared or is_waiting is None or is_waiting()

    def remove_unused_parts(self, answer: object) -> None:
        """Remove the parts to which the key does not refer, after consensus has given `answer`."""
        if not self._results and self._stored is None:
            return
        unused = set() if self._stored is None else {*self._stored.names}
        for result in self._results:
            if result.outcome is answer and (unused or result.parts_before != result.parts_after):
                unused = {*result.parts_before.names, *unused} - {*result.parts_after.names}
        self._parts.end_change(self.key, unused, self._stored)

    async def _prepare(self, current: Value | None, stack: ExitStack) -> _ChangeResult | None:
        """Compute the change from the value `current`, in time slices.

        Args:
            stack: receives the lock for writing new parts; the caller closes it after the change.

        Returns:
            The result, or None if another writer has interfered with the key's parts. The caller
                then has to submit the change again, to get the latest value.
        """
        self._prepare_tries += 1
        if self._part_contents is None:
            self._part_contents = {}
        pace = TaskPace()
        steps = self._compute_change(current, is_in_task=True)
        try:
            while True:
                need = next(steps)
                if need is None or isinstance(need, ExternalWait):
                    await pace.after_step(need)
                elif isinstance(need, MissingError):
                    if need.work is not None:  # A large key has to be loaded or put in order.
                        await run_in_time_slices(need.work)
                    elif not await self._fetch_parts(need):
                        return None
                elif not await self._split_into_parts(need.elements, stack):
                    return None
        except StopIteration as end:
            result: _ChangeResult = end.value
            return result
        except DocumentError as error:
            raise CommandError(*error.args, limit=error.limit) from error
        finally:
            steps.close()

    async def _fetch_parts(self, missing: MissingError) -> bool:
        """Fetch missing parts; return False if other writers have replaced some of them.

        Each call also prefetches as many other parts of the key as this change already has. That
        keeps the number of calls low, because a script starts again from its beginning after each
        one.
        """
        assert self._part_contents is not None
        wanted = {*missing.parts}
        unfetched = (name for name in missing.all_parts if name not in self._part_contents)
        wanted.update(islice(unfetched, len(self._part_contents)))
        self._part_contents.update(await self._parts.fetch(self.key, wanted, self._account))
        if self._part_contents.keys() >= {*missing.parts}:
            return True
        # A part no longer exists, so the value that refers to it is probably out of date.
        if self._prepare_tries > FETCH_TRIES_MAX:
            raise DocumentError("ERR a part of the value is missing")
        return False

    async def _split_into_parts(self, elements: _Divisible, stack: ExitStack) -> bool:
        """Store new parts for `elements`, and make `elements` refer to them.

        Return False, without storing anything, if another change has just written new parts for
        this key, or has removed a part that is needed here.
        """
        assert self._part_contents is not None
        if not await self._parts.begin_rewriting(self.key, stack):
            return False
        while True:
            try:
                planning: Generator[None, None, _NewParts] = elements.plan_parts(new_part_name)
                new_parts = await run_in_time_slices(planning)
                break
            except MissingError as missing:
                if not await self._fetch_parts(missing):
                    return False
        # XADD checks the limit of a stream itself, so that no other command is refused.
        if len(new_parts.after.names) > PARTS_MAX and not isinstance(elements, EntryStream):
            raise DocumentError(
                f"ERR the value is too large: a key may have at most {PARTS_MAX:,} parts",
                limit=RedisLimit.COLLECTION,
            )

        self._part_contents.update(new_parts.contents)
        if not isinstance(elements, EntryStream):
            # Hold on to the parts that are being replaced, because `adopt_parts` reads them.
            replaced = {*new_parts.before.names} - {*new_parts.after.names}
            self._part_contents.update(elements.part_contents(replaced))
        self._stored = self._stored or self._parts.begin_storing()
        self._stored.frees_space = self._adds_no_data
        await self._parts.store(self.key, new_parts, self._stored)
        self._new_parts = new_parts
        if not isinstance(elements, Elements):
            elements.adopt_parts(new_parts)  # type: ignore[arg-type]  # from their `plan_parts`
        elif elements.division is None:
            elements.move_all_to(cast("PartRewrite", new_parts))
        else:
            await run_in_time_slices(elements.adopt_parts(cast("PartRewrite", new_parts)))
        return True


def _find_part(
    loaded: Mapping[bytes, PartContent] | None, parts: Parts, part_name: bytes
) -> PartContent | None:
    """Return the content of the part with this name, or None if it is not in memory."""
    content = None if loaded is None else loaded.get(part_name)
    return parts.find(part_name) if content is None else content


def decode_undivided(value: Value) -> Document | None:
    """Return the document in `value`, or None if it refers to parts or cannot be decoded."""
    try:
        document = decode(value)
    except DocumentError:
        return None
    return None if _parts_of(document).names else document


def _encode_if_fits(document: Document) -> Steps[Value | None]:
    """Return the stored form of `document`, or None if it is too large."""
    diff = None
    if isinstance(document.content, Elements) and document.content.division is not None:
        diff = yield from document.content.diff_from_parts()
    try:
        return encode(document, diff)
    except DocumentError:
        return None


def _needs_split(
    value: Value | None, elements: _Divisible, current: Value | None, room_bytes: int
) -> bool:
    """Return whether the key's value has grown so large that elements should move to parts.

    A change that adds many elements at a time may leave more of them in the value. Otherwise nearly
    every such change would rewrite most parts.

    Args:
        value: the value after the change; None if it is too large to be encoded.
        elements: the content after the change.
        current: the value before the change.
        room_bytes: the size beyond which even a bulk write is split, unless the value is small.
    """
    if value is None:
        return True
    room_bytes = max(room_bytes, INLINE_BYTES_MAX // 2)
    if isinstance(elements, EntryStream):
        return elements.is_tail_full or len(value.data) > room_bytes
    size_bytes_max = INLINE_BYTES_MAX + PART_LIST_ENTRY_BYTES * len(elements.parts.names)
    if current is not None and elements.parts.names:
        added_bytes = max(0, len(value.data) - len(current.data))
        size_bytes_max += BULK_WRITE_FACTOR * added_bytes
    return len(value.data) > min(size_bytes_max, room_bytes)


def _parts_of(document: Document | None) -> _AnyPartList:
    if document is None or isinstance(document.content, bytes):
        return NO_PARTS
    return document.content.parts
