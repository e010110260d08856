"""Applies a command to one key through consensus, without letting slow commands block the node.

Consensus calls an `Attempt` with the key's current value, perhaps several times, to get the new
value. That suits INCR. But a long transaction takes too much time, and a command on a large hash
may first have to load or store *parts*, the separate values that hold its fields (`elements`). The
attempt then changes nothing and returns `NeedsTask`. A task computes the result in time slices, and
submits the change again. That prepared result is used if the value is still the same.

`make` runs that cycle. The generator `_steps` computes the change, and yields what it needs. Inside
consensus `__call__` drives it, and normally returns `NeedsTask` rather than wait. In the task
`_prepare` drives it, and fetches parts, waits for a script, or splits a large value into parts.
"""

import time
from collections.abc import Generator
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from meshlb.core.consensus.value import SharedValues, Value
from meshlb.records import dataclass
from meshlb.redis.keys.changes import (
    CommandError,
    KeyChange,
    KeyOutcome,
    SeveralKeysError,
    retry_until_loaded,
    steps_of,
)
from meshlb.redis.keys.document import Document, DocumentError, decode, encode
from meshlb.redis.keys.elements import (
    OWN_BYTES_MAX,
    PART_BYTES_LISTED,
    PARTS_MAX,
    UNDIVIDED,
    Content,
    Elements,
    MissingError,
    PartList,
    Rewriting,
)
from meshlb.redis.keys.list_items import ItemMove, ItemParts, Items
from meshlb.redis.keys.parts import Parts, new_name
from meshlb.redis.keys.scores import Ranking
from meshlb.redis.keys.stream import Chunking, Chunks, EntryStream
from meshlb.redis.transactions.queue import TransactionQueue
from meshlb.redis.turns import TURN_S_MAX, Pending, TaskPace, in_turns

PREPARED_MAX: Final = 4
"""The most times that a task prepares a result, while other writers keep invalidating it.

After that, consensus computes the change itself, however long that takes.
"""

MORE_AT_A_TIME: Final = 3
"""How far a value may exceed its usual size, as a multiple of what one change adds."""

REPLACED_MAX: Final = 64
"""The most retries when other writers keep replacing the parts; then they are reported missing."""


class NeedsTask(NamedTuple):
    """Returned instead of an outcome: a task has to prepare the change from `current`.

    Nothing was changed.
    """

    current: Value | None
    is_script: bool = False
    """Whether the change waits for a script, which would be costly to run again."""


_Divisible: TypeAlias = Elements[Any] | Items | EntryStream
_Parts: TypeAlias = PartList | ItemParts | Chunks
_NewParts: TypeAlias = Rewriting | ItemMove | Chunking


class _NeedsSplit(NamedTuple):
    """The value of the key holds so many elements that new parts should be stored."""

    elements: _Divisible


@dataclass(frozen=True, slots=True)
class _ChangeResult:
    """The result of applying a change to the value `current`."""

    current: Value | None
    after: Value | None
    outcome: KeyOutcome
    parts_before: _Parts = UNDIVIDED
    parts_after: _Parts = UNDIVIDED


_Steps: TypeAlias = Generator[MissingError | Pending | _NeedsSplit | None, None, _ChangeResult]


class Attempt:
    """One change of one key."""

    __slots__ = (
        "_change",
        "_contents",
        "_now_ms",
        "_parts",
        "_prepared",
        "_result",
        "_rewriting",
        "_stored",
        "_tries",
        "key",
    )

    def __init__(self, key: bytes, change: KeyChange, parts: Parts, now_ms: int) -> None:
        """`key` is the key as it is stored; `now_ms` is the time on the wall clock."""
        self.key = key
        self._change = change
        self._parts = parts
        self._now_ms = now_ms
        self._contents: dict[bytes, Content] | None = None
        """Contents of the parts that this change needs, kept even if the cache drops them."""
        self._result: _ChangeResult | None = None
        self._prepared: _ChangeResult | None = None
        self._rewriting: _NewParts | None = None
        """New parts that are stored. They can be used even if others change elements meanwhile."""
        self._stored: set[bytes] = set()
        """Names of the parts that were stored for this change."""
        self._tries = 0

    # Inside consensus --------------------------------------------------------------------

    def __call__(
        self, current: Value | None
    ) -> tuple[Value | None, KeyOutcome | CommandError | NeedsTask]:
        """Return (new value, answer) for the key's `current` value; consensus calls this."""
        prepared = self._prepared
        if prepared is not None and prepared.current == current:
            self._result = prepared
            return prepared.after, prepared.outcome
        self._result = None
        steps = self._steps(current)
        may_defer = self._tries < PREPARED_MAX
        deadline = 0.0
        try:
            while True:
                need = next(steps)
                if isinstance(need, Pending) and not may_defer:
                    need.block()
                    continue
                if isinstance(need, MissingError) or (may_defer and need is not None):
                    return current, NeedsTask(current, isinstance(need, Pending))
                now = time.thread_time()
                deadline = deadline or now + TURN_S_MAX
                if may_defer and now > deadline:
                    return current, NeedsTask(current)
        except StopIteration as end:
            result: _ChangeResult = end.value
        except SeveralKeysError:
            return current, NeedsTask(current)
        except CommandError as error:
            return current, error
        except DocumentError as error:
            return current, CommandError(*error.args)
        finally:
            steps.close()
        self._result = result
        return result.after, result.outcome

    def _steps(self, current: Value | None) -> _Steps:
        """Apply the change; yield whatever is missing, and None after each step of a long one."""
        is_first = self._contents is None
        document = None
        if current is not None:
            document = decode(current, self._find, self._find_ranking, blocks_loop=is_first)
        before = _parts_of(document)
        outcome = yield from steps_of(self._change, document, self._now_ms)
        after = outcome.document
        if after is document:
            return _ChangeResult(current, current, outcome)
        if after is None or after.has_expired(self._now_ms):
            return _ChangeResult(current, None, outcome, before)
        content = after.content
        if isinstance(content, bytes):
            return _ChangeResult(current, encode(after), outcome, before)
        match content, self._rewriting:
            case (Elements(), Rewriting() as new):
                yield from retry_until_loaded(partial(content.adopt_parts, new))
            case (Items(), ItemMove() as moving):
                content.adopt_parts(moving)
            case (EntryStream(), Chunking() as chunks):
                content.adopt_parts(chunks)
        value = _encode_if_fits(after)
        keeps_content = value is not None and current is not None and value.data == current.data
        # A pipeline does not wait for a change of only the expiry, so that must not need a task.
        # But a transaction stores the old and the new value together, and may need the room.
        may_split = self._parts.may_divide and (self._parts.is_in_transaction or not keeps_content)
        if may_split and _needs_split(value, content, current):
            yield _NeedsSplit(content)
            value = None
        return _ChangeResult(current, value or encode(after), outcome, before, _parts_of(after))

    def _find(self, part: bytes) -> Content | None:
        content = None if self._contents is None else self._contents.get(part)
        return self._parts.find(part) if content is None else content

    def _find_ranking(self) -> Ranking:
        return self._parts.cache.ranking(self.key)

    # Outside consensus -------------------------------------------------------------------

    async def make(self, values: SharedValues, queue: TransactionQueue) -> KeyOutcome:
        """Submit the change, and prepare it in this task where that is necessary.

        Scripts that are prepared for the same key wait for each other in `queue`. Otherwise only
        one of their results could be used, and all others would run again.

        Raises:
            CommandError: nothing was changed.
            ValuesError: nothing was changed, or the outcome is unknown.
        """
        answer = await values.change(self.key, self)
        if isinstance(answer, NeedsTask) and answer.is_script:
            # The first byte of a stored key is the number of its database.
            keys = [(self.key[0], self.key[1:])]
            has_to_wait = queue.is_wanted(keys)
            async with queue.turn(keys):
                if has_to_wait:
                    answer = await values.change(self.key, self)
                return await self._finish(values, answer)
        return await self._finish(values, answer)

    async def _finish(
        self, values: SharedValues, answer: KeyOutcome | CommandError | NeedsTask
    ) -> KeyOutcome:
        """Prepare and submit the change until consensus has an outcome."""
        while isinstance(answer, NeedsTask):
            with ExitStack() as stack:
                result = await self._prepare(answer.current, stack)
                if result is not None and result.after is result.current:
                    return result.outcome  # Only a read: consensus has supplied the value.
                self._prepared = result
                answer = await values.change(self.key, self)
        self.remove_unused_parts()
        if isinstance(answer, CommandError):
            raise answer
        return answer

    def remove_unused_parts(self) -> None:
        """Remove the parts that no key refers to any more, once consensus has answered."""
        result = self._result
        if result is None:
            unused = self._stored
        elif result.parts_before == result.parts_after and not self._stored:
            return
        else:
            unused = {*result.parts_before.names, *self._stored} - {*result.parts_after.names}
        self._parts.remove(self.key, unused)

    async def _prepare(self, current: Value | None, stack: ExitStack) -> _ChangeResult | None:
        """Compute the change from `current` in time slices; None means "submit it again".

        `stack` holds the lock for writing new parts; the caller closes it after the change.
        """
        self._tries += 1
        if self._contents is None:
            self._contents = {}
        pace = TaskPace()
        steps = self._steps(current)
        try:
            while True:
                need = next(steps)
                if need is None or isinstance(need, Pending):
                    await pace.after(need)
                elif isinstance(need, MissingError):
                    if need.work is not None:
                        await in_turns(need.work)
                    elif not await self._fetch(need):
                        return None
                elif not await self._divide(need.elements, stack):
                    return None
        except StopIteration as end:
            result: _ChangeResult = end.value
            return result
        except DocumentError as error:
            raise CommandError(*error.args) from error
        finally:
            steps.close()

    async def _fetch(self, missing: MissingError) -> bool:
        """Fetch missing parts; return False if others have replaced them meanwhile.

        Each call for the same change fetches more parts than the one before, because a script
        starts again from its beginning each time.
        """
        assert self._contents is not None
        wanted = {*missing.parts}
        others = (name for name in missing.others if name not in self._contents)
        wanted.update(islice(others, len(self._contents)))
        self._contents.update(await self._parts.fetch(self.key, wanted))
        if self._contents.keys() >= {*missing.parts}:
            return True
        if self._tries > REPLACED_MAX:
            raise DocumentError("ERR a part of the value is missing")
        return False

    async def _divide(self, elements: _Divisible, stack: ExitStack) -> bool:
        """Store new parts for `elements`; return False if another change has just done so."""
        assert self._contents is not None
        if not await self._parts.begin_rewriting(self.key, stack):
            return False
        while True:
            try:
                new = await in_turns(self._plan_parts(elements))
                break
            except MissingError as missing:
                if not await self._fetch(missing):
                    return False
        if len(new.after.names) > PARTS_MAX:
            raise DocumentError(
                f"ERR the value is too large: a key may have at most {PARTS_MAX:,} parts"
            )
        self._contents.update(new.contents)
        if not isinstance(elements, EntryStream):
            replaced = {*new.before.names} - {*new.after.names}
            self._contents.update(elements.contents(replaced))
            self._stored.update(new.contents)
        await self._parts.store(self.key, new)
        self._rewriting = new
        elements.adopt_parts(new)  # type: ignore[arg-type]  # from their own `plan_parts`
        return True

    def _plan_parts(self, elements: _Divisible) -> Generator[None, None, _NewParts]:
        if isinstance(elements, EntryStream):
            return elements.plan_parts(self._now_ms // 1_000)
        return elements.plan_parts(new_name)


def decode_undivided(value: Value) -> Document | None:
    """Return the document in `value` if that holds all of it; else None."""
    try:
        document = decode(value)
    except DocumentError:
        return None
    return None if _parts_of(document).names else document


def _encode_if_fits(document: Document) -> Value | None:
    """Return the stored form of `document`, or None if it is too large."""
    try:
        return encode(document)
    except DocumentError:
        return None


def _needs_split(value: Value | None, elements: _Divisible, current: Value | None) -> bool:
    """Return whether the key's own value has grown so large that elements should move to parts.

    A change that adds many elements at a time may leave more of them in the value. Otherwise nearly
    every such change would rewrite most parts.
    """
    if value is None:
        return True
    if isinstance(elements, EntryStream):
        return elements.is_crowded
    size_bytes_max = OWN_BYTES_MAX + PART_BYTES_LISTED * len(elements.parts.names)
    if current is not None and elements.parts.names:
        size_bytes_max += MORE_AT_A_TIME * max(0, len(value.data) - len(current.data))
    return len(value.data) > size_bytes_max


def _parts_of(document: Document | None) -> _Parts:
    if document is None or isinstance(document.content, bytes):
        return UNDIVIDED
    return document.content.parts
