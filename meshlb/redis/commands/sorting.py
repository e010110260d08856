"""Implements SORT: returns the elements of a key, sorted by numbers or texts from any keys.

If it uses only its own key, it is a plan for that key. Otherwise it is a transaction, so that
everything it reads is from the same moment.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import storing
from meshlb.redis.keys.changes import (
    SYNTAX,
    WRONG_TYPE,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    looking,
    on_several,
)
from meshlb.redis.keys.document import Document, Fields, Members
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.list_items import Items
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer, score
from meshlb.redis.protocol.replies import ErrorReply, Reply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

ITSELF: Final = b"#"
"""The pattern that stands for the element."""


class _Sort(NamedTuple):
    """The options of a SORT command."""

    key: bytes
    by: bytes | None = None
    """A pattern of keys that have the weights; None if the elements are their own weights."""
    found: Sequence[bytes] = (ITSELF,)
    """Patterns of the values to return for each element."""
    offset: int = 0
    total: int = -1
    is_descending: bool = False
    is_alphabetic: bool = False
    target: bytes | None = None

    @property
    def is_sorted(self) -> bool:
        """Whether the elements are sorted: they are not if BY has a pattern without a star."""
        return self.by is None or b"*" in self.by

    def elements(self, document: Document | None) -> list[bytes]:
        """Return all elements, in the order that is kept if no sorting was requested."""
        content = None if document is None else document.content
        match content:
            case None:
                return []
            case Scores():
                elements = [name for _, name in content.in_order()]
            case Members():
                content.load()
                elements = sorted(content) if self.target else [*content]
            case Items():
                elements = [*content]
            case _:
                raise CommandError(WRONG_TYPE)
        return elements[::-1] if self.is_descending and not self.is_sorted else elements

    def sorted(self, elements: Sequence[bytes], weights: Sequence[Reply]) -> Sequence[bytes]:
        """Return the requested elements in order."""
        if self.is_sorted:
            pairs = zip(map(self._weight, weights), elements, strict=True)
            elements = [element for _, element in sorted(pairs, reverse=self.is_descending)]
        start = max(0, self.offset)
        return elements[start : None if self.total < 0 else start + self.total]

    def _weight(self, text: Reply) -> tuple[float, bytes]:
        known = text if isinstance(text, bytes) else b""
        if self.is_alphabetic:
            return float(isinstance(text, bytes)), known
        return score(known or b"0", "ERR One or more scores can't be converted into double"), b""


def _asked(arguments: Request, *, may_store: bool) -> _Sort:
    key, *words = arguments
    asked = _Sort(key)
    found: list[bytes] = []
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"ASC" | b"DESC" as order, *words]:
                asked = asked._replace(is_descending=order == b"DESC")
            case [b"ALPHA", *words]:
                asked = asked._replace(is_alphabetic=True)
            case [b"LIMIT", offset, total, *words]:
                asked = asked._replace(offset=integer(offset), total=integer(total))
            case [b"BY", pattern, *words]:
                asked = asked._replace(by=pattern)
            case [b"GET", pattern, *words]:
                found.append(pattern)
            case [b"STORE", target, *words] if may_store:
                asked = asked._replace(target=target)
            case _:
                raise CommandError(SYNTAX)
    return asked._replace(found=found or (ITSELF,))


def _planning(*, may_store: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        asked = _asked(arguments, may_store=may_store)
        patterns = [*asked.found, ITSELF if asked.by is None else asked.by]
        if asked.target or any(b"*" in pattern for pattern in patterns):
            return on_several([asked.key], partial(_sort, asked))

        def answer(document: Document | None, now_ms: int) -> KeyOutcome:
            elements = asked.elements(document)
            found = asked.sorted(elements, elements)
            values = [each if get == ITSELF else None for each in found for get in asked.found]
            return KeyOutcome(document, values)

        return looking(asked.key, answer, takes_all=True)

    return plan


async def _sort(asked: _Sort, keyspace: Keyspace) -> Reply:
    elements: list[bytes] = []

    def look(document: Document | None, now_ms: int) -> KeyOutcome:
        elements[:] = asked.elements(document)
        return KeyOutcome(document, None)

    await keyspace.change(asked.key, look)
    by = asked.by if asked.by is not None and asked.is_sorted else ITSELF
    found = asked.sorted(elements, await _values(keyspace, by, elements))
    columns = [await _values(keyspace, pattern, found) for pattern in asked.found]
    values = [value for row in zip(*columns, strict=True) for value in row]
    if asked.target is None:
        return values
    items = Items(value if isinstance(value, bytes) else b"" for value in values)
    return await keyspace.carry_out(storing([], asked.target, lambda: Items(items), "sortstore"))


async def _values(keyspace: Keyspace, pattern: bytes, elements: Sequence[bytes]) -> Sequence[Reply]:
    """Return the values of the keys that `pattern` names, each element replacing its star."""
    if pattern == ITSELF:
        return elements
    before, star, suffix = pattern.partition(b"*")
    if not star:
        return [None] * len(elements)
    suffix, arrow, field = suffix.partition(b"->")
    if not field:
        suffix = suffix + arrow
        arrow = b""

    def look(document: Document | None, now_ms: int) -> KeyOutcome:
        content = None if document is None else document.content
        if arrow and isinstance(content, Fields):
            content.load([field])
            return KeyOutcome(document, content.get(field))
        return KeyOutcome(document, content if isinstance(content, bytes) and not arrow else None)

    keys = {element: before + element + suffix for element in elements}
    replies = await keyspace.change_all([KeyEdit(key, look) for key in keys.values()])
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise CommandError(reply)
    values = dict(zip(keys, replies, strict=True))
    return [values[element] for element in elements]


for _name, _may_store in (("SORT", True), ("SORT_RO", False)):
    COMMANDS.plan(_name, 1, MANY)(_planning(may_store=_may_store))
