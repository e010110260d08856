"""Commands on keys as pure functions, from what a key holds to its new content and a reply.

A request becomes a `CommandPlan`, with one *step* (`KeyEdit`) for each key. For example, the step
of `INCR hits` turns `Document(b"41")` into a `KeyOutcome` with `Document(b"42")` and the reply 42.
Consensus may run a step several times, so it must not read a clock: the time is passed in.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from functools import partial
from types import FunctionType
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from meshlb.errors import MeshlbError
from meshlb.redis.keys.document import Content, Document, Fields, Members
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.list_items import Items
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.replies import ErrorReply, Reply
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.turns import Pending


class CommandError(MeshlbError):
    """The client has asked for something impossible; nothing was changed.

    The text is the reply, and begins with the code that programs check.
    """


class SeveralKeysError(CommandError):
    """A change concerns other keys as well, so it needs a transaction."""

    def __init__(self) -> None:
        super().__init__("ERR this command affects several keys, which is not supported here")


DELETED_BY_NAME: Final = "deleted by name"
"""The event of `DEL`, even if the key had no value. It is for the store, not for subscribers."""


class KeyOutcome(NamedTuple):
    """The result of a command on one key."""

    document: Document | None
    """The key's new document; None if it has none. A read returns the very object that it got.

    A write returns a new `Document`, although its elements may have been changed in place.
    """
    reply: Reply
    events: Sequence[str | Publication] = ()
    """Notifications for subscribers: events of the key, and messages published by a script."""


KeyChange: TypeAlias = Callable[[Document | None, int], KeyOutcome]
"""Computes a command on one key, from what the key holds and the wall clock in milliseconds.

The clock counts from 1970. The function may be called several times. It raises `CommandError`, or
`MissingError` to be retried once the missing parts are loaded. Either way, it has changed nothing.
"""


class KeyEdit(NamedTuple):
    """One key, and what a command does to it."""

    key: bytes
    change: KeyChange


def several_keys(document: Document | None, now_ms: int) -> KeyOutcome:
    """Raise a `SeveralKeysError`, as the `KeyChange` of commands that need a transaction."""
    raise SeveralKeysError


class MultiKeyChange(NamedTuple):
    """A command on several keys."""

    keys: Sequence[bytes]
    """The keys that the command names; it may use others as well."""
    run: Callable[[Any], Awaitable[Reply]]
    """Runs the command within a transaction; its argument is the transaction's `Keyspace`."""


def first(replies: Sequence[Reply]) -> Reply:
    """Return the only reply, for a command with one step."""
    return replies[0]


class CommandPlan(NamedTuple):
    """How to run a command: a step for each of its keys, and a function to combine the replies."""

    steps: Sequence[KeyEdit]
    reply: Callable[[Sequence[Reply]], Reply] = first
    may_overlap: bool = False
    """Whether the command changes nothing except, perhaps, the expiry.

    Such requests run at the same time if one client sends them without waiting for the replies.
    """
    takes_all: bool = False
    """Whether the command goes through all elements of its key."""
    published: Sequence[Publication] = ()
    """Messages that are published once all steps are done."""
    several: MultiKeyChange | None = None
    """The transaction to run instead if the step raises `SeveralKeysError`, or there is no step."""

    @property
    def keys(self) -> Sequence[bytes]:
        """All keys that the command names, without repetition."""
        more = self.several.keys if self.several else ()
        return [*dict.fromkeys([*(key for key, _ in self.steps), *more])]


def on_several(keys: Sequence[bytes], run: Callable[[Any], Awaitable[Reply]]) -> CommandPlan:
    """Return a plan that always needs a transaction; see `MultiKeyChange`."""
    return CommandPlan(
        [KeyEdit(key, several_keys) for key in keys[:1]], several=MultiKeyChange(keys, run)
    )


EXPIRY_SLACK_MS: Final = 60_000
EXPIRY_SLACK_DIVISOR: Final = 1_000
"""An expiry stays if it would move by at most a minute and a thousandth of the time left."""

SYNTAX: Final = "ERR syntax error"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"

T = TypeVar("T")
C = TypeVar("C", bound=Content)
E = TypeVar("E", Fields, Members, Scores, Items)


def content_of(document: Document | None, kind: type[C]) -> C | None:
    """Return the content of a document, which must be of one kind; None without a document.

    Raises:
        CommandError: the content is of another kind.
    """
    if document is None:
        return None
    if not isinstance(document.content, kind):
        raise CommandError(WRONG_TYPE)
    return document.content


def with_content(document: Document | None, content: Content) -> Document:
    """Return a document with another content and the same expiry."""
    return Document(content, 0 if document is None else document.expires_at_ms)


def with_expiry(document: Document, at_ms: int, now_ms: int, *, is_exact: bool) -> Document:
    """Return a document with another expiry, or the same object if the expiry is nearly the same.

    Applications renew a session with each request of its user, and a page causes many of them. To
    write a slightly later expiry each time would cost several times as much as a read.

    Args:
        is_exact: whether the client has specified that time itself.
    """
    later_ms = at_ms - document.expires_at_ms
    slack_ms = 0 if is_exact else min(EXPIRY_SLACK_MS, (at_ms - now_ms) // EXPIRY_SLACK_DIVISOR)
    if document.expires_at_ms and 0 <= later_ms <= slack_ms:
        return document
    return Document(document.content, at_ms)


def retry_until_loaded(work: Callable[[], T]) -> Generator[MissingError, None, T]:
    """Retry `work` until it returns; yield each `MissingError` for the caller to resolve."""
    while True:
        try:
            return work()
        except MissingError as missing:
            yield missing


class SteppedChange(ABC):
    """A change that may take long, and so is done in steps."""

    @abstractmethod
    def steps(
        self, document: Document | None, now_ms: int
    ) -> Generator[MissingError | Pending | None, None, KeyOutcome]:
        """Apply the change, and return its outcome.

        Yields:
            None after each step; before a step, whatever is missing or has to be waited for.
        """

    def __call__(self, document: Document | None, now_ms: int) -> KeyOutcome:
        """Raise an error: such a change is never called directly, but through `steps_of`."""
        raise AssertionError("this change must be run through `steps_of`")


def steps_of(
    change: KeyChange, document: Document | None, now_ms: int
) -> Generator[MissingError | Pending | None, None, KeyOutcome]:
    """Wrap any change as a generator like `SteppedChange.steps`; most finish without yielding."""
    if type(change) is not FunctionType and isinstance(change, SteppedChange):  # An ABC is slow.
        return change.steps(document, now_ms)
    return retry_until_loaded(partial(change, document, now_ms))


class CombinedChange(SteppedChange):
    """Several changes of one key, combined into one.

    The reply is a list of their replies, with an error for each change that failed.
    """

    def __init__(self, changes: Sequence[KeyChange]) -> None:
        self._changes = changes

    def __len__(self) -> int:
        return len(self._changes)

    def steps(
        self, document: Document | None, now_ms: int
    ) -> Generator[MissingError | Pending | None, None, KeyOutcome]:
        """Apply one change after the other, and return their combined outcome."""
        replies: list[Reply] = []
        events: list[str | Publication] = []
        for each in self._changes:
            try:
                outcome = yield from steps_of(each, document, now_ms)
            except SeveralKeysError:
                raise
            except CommandError as error:
                outcome = KeyOutcome(document, ErrorReply(error))
            document = outcome.document
            if document is not None and document.has_expired(now_ms):
                document = None
            replies.append(outcome.reply)
            events += outcome.events
            yield None
        return KeyOutcome(document, replies, events)


def looking(key: bytes, change: KeyChange, *, takes_all: bool = False) -> CommandPlan:
    """Return a plan that answers from what `key` holds; `change` must not change it."""
    return CommandPlan([KeyEdit(key, change)], may_overlap=True, takes_all=takes_all)


Preload: TypeAlias = Iterable[bytes] | None
"""The elements of a large key to load before a command runs; None for all of them."""

ON_DEMAND: Final[Preload] = ()
"""Preloads nothing, for a command that loads the few elements that it needs."""


def read_plan(
    key: bytes, empty: C, answer: Callable[[C], Reply], preload: Preload = None
) -> CommandPlan:
    """Return a plan that answers from the content of `key`, or from `empty` if there is none."""

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        content = content_of(document, type(empty))
        if isinstance(content, Elements):
            content.load(preload)
        return KeyOutcome(document, answer(empty if content is None else content))

    return looking(key, change, takes_all=preload is None)


def write_plan(
    key: bytes,
    kind: type[E],
    change: Callable[[E], tuple[bool, Reply]],
    *events: str,
    preload: Preload = None,
) -> CommandPlan:
    """Return a plan that applies `change` to the elements of `key`; an empty key is deleted.

    `change` returns whether it has changed something, and the reply. If it raises an error, it must
    do so before it changes anything.
    """

    def change_key(document: Document | None, now_ms: int) -> KeyOutcome:
        elements = content_of(document, kind)
        if elements is None:
            elements = kind()
        elements.load(preload)
        elements.confirm_count()
        is_changed, reply = change(elements)
        if not is_changed:
            return KeyOutcome(document, reply)
        if not elements:
            return KeyOutcome(None, reply, (*events, "del"))
        return KeyOutcome(with_content(document, elements), reply, events)

    return CommandPlan([KeyEdit(key, change_key)], takes_all=preload is None)
