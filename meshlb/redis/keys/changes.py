"""Redis commands as pure functions, from a key's content to its new content and a reply.

A request becomes a `CommandPlan`, with one step (a `KeyStep`) for each key that it uses. A
`Document` is a key's content with its expiry. For example, the step of `INCR hits` turns
`Document(b"41")` into a `KeyOutcome` with `Document(b"42")` and the reply 42. Consensus may run a
step several times, so the step must not read a clock: the time is passed in.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from types import FunctionType
from typing import Any, Final, NamedTuple, overload

from meshlb.errors import RedisLimit, RefusalError
from meshlb.records import dataclass
from meshlb.redis.in_steps import Steps, without_pauses
from meshlb.redis.keys.document import Content, Document, HashFields, SetMembers
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.replies import OK, ErrorReply, Reply, reply_size_bytes
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.reply_budget import ReplyCounter
from meshlb.redis.scripts.limits import OUTPUT_BYTES_MAX
from meshlb.redis.time_slices import ExternalWait


class CommandError(RefusalError):
    """The client has asked for something impossible; nothing was changed.

    The message is the error reply, and begins with the code that clients check, such as `ERR`.
    """


class SeveralKeysError(CommandError):
    """A change needs a transaction, usually because it concerns other keys as well."""

    def __init__(self) -> None:
        super().__init__("ERR this command affects several keys, which is not supported here")


class NeedsLockError(SeveralKeysError):
    """A slow script has lost to another writer, and needs a transaction that locks its key."""


DELETED_BY_NAME: Final = "deleted by name"
"""An internal event, which `DEL` emits even if the key had no value. Subscribers do not get it.

It makes the store delete a value that is only hidden because it seems to have expired. Until the
cluster's clock is set, such a value could come back.
"""


REMOVAL_EVENTS: Final = frozenset(
    {"del", DELETED_BY_NAME, "expire", "persist", "hdel", "srem", "spop", "xdel", "xtrim"}
    | {"lpop", "rpop", "lrem", "ltrim", "zrem", "zpopmin", "zpopmax"}
    | {"zremrangebylex", "zremrangebyrank", "zremrangebyscore"}
)
"""The events of the commands that add no data. As in Redis, they also work in a full store.

Such a command may need space at first: a pop moves the items of a part into the key's value before
the part is deleted, and a hash notes its deleted fields until their parts are rewritten.
"""


class KeyOutcome(NamedTuple):
    """The result of a command on one key."""

    document: Document | None
    """The key's new document; None if it has none. A read returns the very object that it got.

    A write returns a new `Document`, although its elements may have been changed in place.
    """
    reply: Reply
    events: Sequence[str | Publication] = ()
    """Notifications for subscribers: keyspace events such as "del", and a script's messages."""


type Clock = Callable[[], int]
"""A function that reads the cluster's clock, in milliseconds since 1970."""

type KeyChange = Callable[[Document | None, int], KeyOutcome]
"""A function that applies a command to one key, given the key's document and the time.

The document is None if the key does not exist. The time is in milliseconds since 1970. The function
may be called several times. It may raise a `CommandError`, or a `MissingError` to be retried once
the missing parts of a large key are loaded. Either way, it has changed nothing.
"""


@dataclass(frozen=True, slots=True)
class PutBackChange:
    """A `KeyChange` that adds elements which were just removed, to undo a pop or to end a move.

    A full store accepts it, or the elements would be lost, and a queue could not be worked off.
    """

    change: KeyChange

    def __call__(self, document: Document | None, now_ms: int) -> KeyOutcome:
        """Apply the change."""
        return self.change(document, now_ms)


@dataclass(frozen=True, slots=True)
class RemovalChange:
    """A `KeyChange` without events that stores the result of commands which have added no data."""

    change: KeyChange

    def __call__(self, document: Document | None, now_ms: int) -> KeyOutcome:
        """Apply the change."""
        return self.change(document, now_ms)


def adds_no_data(change: KeyChange, events: Iterable[object], *, follows_new_data: bool) -> bool:
    """Return whether a write with these `events` only removes elements, or puts some back.

    `follows_new_data` says that its transaction has added data, which may be what it moves.
    """
    if isinstance(change, PutBackChange):
        return not follows_new_data
    names = {event for event in events if isinstance(event, str)}
    return isinstance(change, RemovalChange) or (bool(names) and names <= REMOVAL_EVENTS)


class KeyStep(NamedTuple):
    """One step of a command: a key, and what the command does to that key."""

    key: bytes
    change: KeyChange


class UniformSteps(Sequence[KeyStep]):
    """The steps that apply one change to each of several distinct keys, as for MGET.

    Each is built when it is used, as a request may name hundreds of thousands of keys.
    """

    __slots__ = ("_change", "distinct_keys")

    def __init__(self, keys: Iterable[bytes], change: KeyChange) -> None:
        self.distinct_keys = [*dict.fromkeys(keys)]
        self._change = change

    def __len__(self) -> int:
        return len(self.distinct_keys)

    def __iter__(self) -> Iterator[KeyStep]:
        return map(KeyStep, self.distinct_keys, repeat(self._change))

    @overload
    def __getitem__(self, index: int) -> KeyStep: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[KeyStep]: ...
    def __getitem__(self, index: int | slice) -> KeyStep | Sequence[KeyStep]:
        if isinstance(index, slice):
            return UniformSteps(self.distinct_keys[index], self._change)
        return KeyStep(self.distinct_keys[index], self._change)


def require_transaction(document: Document | None, now_ms: int) -> KeyOutcome:
    """Raise a `SeveralKeysError`, as the `KeyChange` of commands that need a transaction."""
    raise SeveralKeysError


class MultiKeyChange(NamedTuple):
    """A command on several keys."""

    keys: Sequence[bytes]
    """The keys that the command names; it may use others as well."""
    run: Callable[[Any], Awaitable[Reply]]
    """A function that runs the command in a transaction, given the transaction's `Keyspace`."""


def only_reply(replies: Sequence[Reply]) -> Reply:
    """Return the only reply, for a command with one step."""
    return replies[0]


class CommandPlan(NamedTuple):
    """How to run a command: a step for each of its keys, and a function to combine the replies."""

    steps: Sequence[KeyStep]
    combine_replies: Callable[[Sequence[Reply]], Reply] = only_reply
    """A function that builds the client's reply from the replies of the steps."""
    may_run_concurrently: bool = False
    """Whether the command only reads. Pipelined reads are answered together."""
    reads_all_elements: bool = False
    """Whether the command iterates over all elements of its key, as HGETALL does.

    A Lua script that calls it is charged with those elements, against its limit.
    """
    publications: Sequence[Publication] = ()
    """Messages that are published once all steps are done."""
    transaction: MultiKeyChange | None = None
    """The transaction to run instead if the step raises `SeveralKeysError`, or there is no step."""
    is_renewal: bool = False
    """Whether the command changes only the expiry, and so nothing if its key is missing."""
    returns_strings: bool = False
    """Whether the reply has the strings of all keys, so that it can be counted as they are read."""

    @property
    def keys(self) -> Sequence[bytes]:
        """All keys that the command names, without repetition."""
        if type(self.steps) is UniformSteps and self.transaction is None:
            return self.steps.distinct_keys
        transaction_keys = self.transaction.keys if self.transaction else ()
        return [*dict.fromkeys([*(key for key, _ in self.steps), *transaction_keys])]


def transaction_plan(keys: Sequence[bytes], run: Callable[[Any], Awaitable[Reply]]) -> CommandPlan:
    """Return a plan that always needs a transaction; see `MultiKeyChange`.

    Its step, on the first of `keys` if there is one, is a placeholder that only raises
    `SeveralKeysError`.
    """
    return CommandPlan(
        [KeyStep(key, require_transaction) for key in keys[:1]],
        transaction=MultiKeyChange(keys, run),
    )


SYNTAX_ERROR: Final = "ERR syntax error"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"


def content_of[C: Content](document: Document | None, kind: type[C]) -> C | None:
    """Return the content of `document`, which must be of the type `kind`; None for no document.

    Raises:
        CommandError: the content has another type (WRONGTYPE).
    """
    if document is None:
        return None
    if not isinstance(document.content, kind):
        raise CommandError(WRONG_TYPE)
    return document.content


def with_content(document: Document | None, content: Content) -> Document:
    """Return a document with another content and the same expiry."""
    return Document(content, 0 if document is None else document.expires_at_ms)


def with_expiry(document: Document, at_ms: int) -> Document:
    """Return a document that expires at `at_ms`; the same object, and so a read, if it does."""
    return document if document.expires_at_ms == at_ms else Document(document.content, at_ms)


def retry_until_loaded[T](work: Callable[[], T]) -> Generator[MissingError, None, T]:
    """Retry `work` until it returns; yield each `MissingError` for the caller to resolve."""
    while True:
        try:
            return work()
        except MissingError as missing:
            yield missing


def retry_steps_until_loaded[T](
    begin: Callable[[], Steps[T]],
) -> Generator[MissingError | None, None, T]:
    """Retry like `retry_until_loaded`, but work that pauses; `begin` starts it anew."""
    while True:
        try:
            return (yield from begin())
        except MissingError as missing:
            yield missing


class SteppedChange(ABC):
    """A `KeyChange` that may take long, such as a script, and so runs as a pausable generator."""

    is_script = False
    """Whether the change consists of scripts, which outlive their client once they have begun."""

    @abstractmethod
    def steps(
        self, document: Document | None, now_ms: int, clock_ms: Clock
    ) -> Generator[MissingError | ExternalWait | None, None, KeyOutcome]:
        """Apply the change, and return its outcome.

        `clock_ms` is only for TIME in a script, which may run seconds after `now_ms`.

        Yields:
            None where the work may be paused; a `MissingError` if parts of the key have to be
                loaded first; or an `ExternalWait`, such as for the process that runs a script.
        """

    def __call__(self, document: Document | None, now_ms: int) -> KeyOutcome:
        """Raise an error: such a change is never called directly, but through `steps_of`."""
        raise AssertionError("this change must be run through `steps_of`")


class PausableChange(SteppedChange):
    """A `KeyChange` that may go through many elements, and so is a generator; see `in_steps`.

    The generator starts again after a `MissingError`, so it must not have changed the document by
    then. It may be abandoned wherever it yields, and the document is then dropped with it.
    """

    def __init__(self, change: Callable[[Document | None, int], Steps[KeyOutcome]]) -> None:
        self.begin = change

    def steps(
        self, document: Document | None, now_ms: int, clock_ms: Clock
    ) -> Generator[MissingError | None, None, KeyOutcome]:
        """Apply the change, and return its outcome."""
        return retry_steps_until_loaded(partial(self.begin, document, now_ms))

    def __call__(self, document: Document | None, now_ms: int) -> KeyOutcome:
        """Apply the change without pauses, as a script's command has to."""
        return without_pauses(self.begin(document, now_ms))

    def if_quick(self, document: Document | None, now_ms: int) -> KeyOutcome | None:
        """Return the outcome if the change takes a single step; otherwise None."""
        try:
            next(self.begin(document, now_ms))
        except StopIteration as stop:
            outcome: KeyOutcome = stop.value
            return outcome
        return None


def apply_in_steps(change: KeyChange, document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
    """Apply `change` within a `PausableChange`, with its pauses if it has any."""
    if isinstance(change, PausableChange):
        return (yield from change.begin(document, now_ms))
    return change(document, now_ms)


def is_script(change: KeyChange) -> bool:
    """Return whether `change` is a script, or a combination of scripts."""
    if type(change) is FunctionType:  # Most are, and `isinstance` is slow with an ABC.
        return False
    return isinstance(change, SteppedChange) and change.is_script


def steps_of(
    change: KeyChange, document: Document | None, now_ms: int, clock_ms: Clock
) -> Generator[MissingError | ExternalWait | None, None, KeyOutcome]:
    """Wrap any change as a generator like `SteppedChange.steps`; most finish without yielding."""
    # Most changes are plain functions. Test that first, because `isinstance` is slow with an ABC.
    if type(change) is not FunctionType and isinstance(change, SteppedChange):
        return change.steps(document, now_ms, clock_ms)
    return retry_until_loaded(partial(change, document, now_ms))


class CombinedChange(SteppedChange):
    """Several changes of one key, combined into one.

    The reply is a list of their replies, with an error for each change that failed.
    """

    def __init__(self, changes: Sequence[KeyChange], *, is_pipeline: bool = False) -> None:
        """Combine `changes`; `is_pipeline` says that they could also run separately."""
        self._changes = changes
        self._is_pipeline = is_pipeline
        self.is_script = all(map(is_script, changes))

    def __len__(self) -> int:
        return len(self._changes)

    def steps(
        self, document: Document | None, now_ms: int, clock_ms: Clock
    ) -> Generator[MissingError | ExternalWait | None, None, KeyOutcome]:
        """Apply one change after the other, and return their combined outcome.

        Raises:
            ReplyTooLargeError: the replies are too large together.
        """
        # A single reply is limited where it is computed, or together with those of other keys.
        counter = ReplyCounter(is_pipeline=self._is_pipeline) if len(self._changes) > 1 else None
        replies: list[Reply] = []
        events: list[str | Publication] = []
        output_bytes = 0
        for change in self._changes:
            if replies:
                yield None
            try:
                outcome = yield from steps_of(change, document, now_ms, clock_ms)
            except SeveralKeysError:  # This is no error reply: the caller needs a transaction.
                raise
            except CommandError as error:
                outcome = KeyOutcome(document, ErrorReply(error, limit=error.limit))
            if is_script(change):
                output_bytes += reply_size_bytes(outcome.reply) + sum(
                    len(event.channel.text) + len(event.message)
                    for event in outcome.events
                    if isinstance(event, Publication)
                )
                if output_bytes > OUTPUT_BYTES_MAX:
                    raise CommandError(
                        "ERR these scripts produce too much to be run at once",
                        limit=RedisLimit.SCRIPT_OUTPUT,
                    )
            document = outcome.document
            if document is not None and document.has_expired(now_ms):
                document = None
            replies.append(outcome.reply)
            events += outcome.events
            is_tiny = outcome.reply is OK or type(outcome.reply) is int
            if not (is_tiny or counter is None or counter.add_if_simple(outcome.reply)):
                yield from counter.add_in_steps(outcome.reply)
        return KeyOutcome(document, replies, events)


def read_only_plan(
    key: bytes, change: KeyChange, *, reads_all_elements: bool = False
) -> CommandPlan:
    """Return a plan for a command that only reads `key`; `change` must not modify the document.

    `reads_all_elements` says whether the command iterates over all elements of the key.
    """
    return CommandPlan(
        [KeyStep(key, change)], may_run_concurrently=True, reads_all_elements=reads_all_elements
    )


type Preload = Collection[bytes] | None
"""The elements of a large key to load before a command runs; None for all of them."""

ON_DEMAND: Final[Preload] = ()
"""No preloading, for a command that itself loads the few elements that it needs."""


def read_plan[C: Content](
    key: bytes, empty: C, make_reply: Callable[[C], Reply], preload: Preload = None
) -> CommandPlan:
    """Return a plan whose reply is the result of `make_reply` for the content of `key`.

    `empty` is used as the content if the key does not exist. An existing key must have its type.
    """

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        content = content_of(document, type(empty))
        if isinstance(content, Elements):
            content.load_with_pauses(preload)
        return KeyOutcome(document, make_reply(empty if content is None else content))

    return read_only_plan(key, change, reads_all_elements=preload is None)


def long_read_plan[C: Content](
    key: bytes, empty: C, make_reply: Callable[[C], Steps[Reply]]
) -> CommandPlan:
    """Return a plan like `read_plan` with `ON_DEMAND`, for a reply that is built in steps."""

    def change(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
        content = content_of(document, type(empty))
        return KeyOutcome(document, (yield from make_reply(empty if content is None else content)))

    return read_only_plan(key, PausableChange(change))


def write_plan[E: (HashFields, SetMembers, Scores, ListItems)](
    key: bytes,
    kind: type[E],
    change: Callable[[E], tuple[bool, Reply]],
    *events: str,
    preload: Preload = None,
) -> CommandPlan:
    """Return a plan that applies `change` to the elements of `key`.

    As in Redis, a key that is left without elements is deleted.

    Args:
        kind: the type that the key must have; a missing key starts as an empty one.
        change: modifies the elements in place, and returns (whether it has changed something, the
            reply). If it raises an error, it must do so before it changes anything.
        events: the keyspace events to publish if something was changed.
    """

    def change_key(document: Document | None, now_ms: int) -> KeyOutcome:
        elements = content_of(document, kind)
        if elements is None:
            elements = kind()
        elements.load(preload)
        elements.verify_count()  # Releases up to 0.8.0 could store too low a count.
        return _write_outcome(document, elements, change(elements), events)

    return CommandPlan([KeyStep(key, change_key)], reads_all_elements=preload is None)


def long_write_plan[E: (SetMembers, Scores)](
    key: bytes, kind: type[E], change: Callable[[E], Steps[tuple[bool, Reply]]], *events: str
) -> CommandPlan:
    """Return a plan like `write_plan` with `ON_DEMAND`, for a change that is made in steps."""

    def change_key(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
        elements = content_of(document, kind)
        if elements is None:
            elements = kind()
        elements.verify_count()
        return _write_outcome(document, elements, (yield from change(elements)), events)

    return CommandPlan([KeyStep(key, PausableChange(change_key))])


def _write_outcome(
    document: Document | None, elements: Content, result: tuple[bool, Reply], events: Sequence[str]
) -> KeyOutcome:
    is_changed, reply = result
    if not is_changed:
        return KeyOutcome(document, reply)
    if not elements:
        return KeyOutcome(None, reply, (*events, "del"))
    return KeyOutcome(with_content(document, elements), reply, events)
