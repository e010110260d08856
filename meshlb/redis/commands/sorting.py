"""Implements SORT, which sorts the elements of a list, a set or a sorted set.

Its options BY and GET take patterns of other keys, in which each element replaces the `*`. For
example, `SORT ids BY age_* GET user_*->name` sorts the id 7 by the string `age_7`, and returns the
field `name` of the hash `user_7` for it.

A SORT that uses only its own key is a plain read of that key. Otherwise it runs as a transaction,
so that everything it reads is from the same moment.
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
"""The pattern that stands for the element itself, as in `GET #`."""


class _Sort(NamedTuple):
    """The options of a SORT command."""

    key: bytes
    by: bytes | None = None
    """The pattern of the keys that hold the weights; None if the elements are their own weights."""
    found: Sequence[bytes] = (ITSELF,)
    """The patterns of the GET options: the reply has one value for each element and pattern."""
    offset: int = 0
    total: int = -1
    """How many elements LIMIT selects; a negative number means all."""
    is_descending: bool = False
    is_alphabetic: bool = False
    target: bytes | None = None
    """The key in which STORE saves the result as a list; None to return the result."""

    @property
    def is_sorted(self) -> bool:
        """Whether to sort at all; a BY pattern without a star, such as `BY nosort`, skips that."""
        return self.by is None or b"*" in self.by

    def elements(self, document: Document | None) -> list[bytes]:
        """Return all elements of the key, in the order that they keep if sorting is skipped."""
        content = None if document is None else document.content
        match content:
            case None:
                return []
            case Scores():
                elements = [name for _, name in content.in_order()]
            case Members():
                content.load()
                # A set has no order of its own; as in Redis, a stored result gets a defined one.
                elements = sorted(content) if self.target else [*content]
            case Items():
                elements = [*content]
            case _:
                raise CommandError(WRONG_TYPE)
        if self.is_descending and not self.is_sorted:
            return elements[::-1]
        return elements

    def sorted(self, elements: Sequence[bytes], weights: Sequence[Reply]) -> Sequence[bytes]:
        """Sort `elements` by their `weights`, and return those that LIMIT selects."""
        if self.is_sorted:
            pairs = zip(map(self._weight, weights), elements, strict=True)
            elements = [element for _, element in sorted(pairs, reverse=self.is_descending)]
        start = max(0, self.offset)
        stop = None if self.total < 0 else start + self.total
        return elements[start:stop]

    def _weight(self, text: Reply) -> tuple[float, bytes]:
        """Return the value by which a weight is compared; `text` is None for a missing key."""
        text_or_empty = text if isinstance(text, bytes) else b""
        if self.is_alphabetic:
            # The number puts a missing weight before every string, even the empty one.
            return float(isinstance(text, bytes)), text_or_empty
        return score(
            text_or_empty or b"0", "ERR One or more scores can't be converted into double"
        ), b""


def _asked(arguments: Request, *, may_store: bool) -> _Sort:
    key, *unparsed = arguments
    options = _Sort(key)
    get_patterns: list[bytes] = []
    while unparsed:
        match [unparsed[0].upper(), *unparsed[1:]]:
            case [b"ASC" | b"DESC" as order, *unparsed]:
                options = options._replace(is_descending=order == b"DESC")
            case [b"ALPHA", *unparsed]:
                options = options._replace(is_alphabetic=True)
            case [b"LIMIT", offset, count, *unparsed]:
                options = options._replace(offset=integer(offset), total=integer(count))
            case [b"BY", pattern, *unparsed]:
                options = options._replace(by=pattern)
            case [b"GET", pattern, *unparsed]:
                get_patterns.append(pattern)
            case [b"STORE", target, *unparsed] if may_store:
                options = options._replace(target=target)
            case _:
                raise CommandError(SYNTAX)
    return options._replace(found=get_patterns or (ITSELF,))


def _planning(*, may_store: bool) -> Planner:
    """Return the planner of SORT, or of SORT_RO, which does not accept STORE."""

    def plan(arguments: Request) -> CommandPlan:
        options = _asked(arguments, may_store=may_store)
        patterns = [*options.found, ITSELF if options.by is None else options.by]
        uses_other_keys = options.target or any(b"*" in pattern for pattern in patterns)
        if uses_other_keys:
            return on_several([options.key], partial(_sort, options))

        def sort_own_key(document: Document | None, now_ms: int) -> KeyOutcome:
            elements = options.elements(document)
            selected = options.sorted(elements, elements)
            # No pattern has a star here, so each pattern except `#` yields null.
            values = [
                element if get_pattern == ITSELF else None
                for element in selected
                for get_pattern in options.found
            ]
            return KeyOutcome(document, values)

        return looking(options.key, sort_own_key, takes_all=True)

    return plan


async def _sort(asked: _Sort, keyspace: Keyspace) -> Reply:
    """Execute a SORT that reads other keys or stores its result; `keyspace` is a snapshot."""
    elements: list[bytes] = []

    def read_elements(document: Document | None, now_ms: int) -> KeyOutcome:
        elements[:] = asked.elements(document)
        return KeyOutcome(document, None)

    await keyspace.change(asked.key, read_elements)  # This only reads.
    weight_pattern = asked.by if asked.by is not None and asked.is_sorted else ITSELF
    weights = await _values(keyspace, weight_pattern, elements)
    selected = asked.sorted(elements, weights)

    # Each GET pattern gives a column, and the reply lists the values element by element.
    columns = [await _values(keyspace, pattern, selected) for pattern in asked.found]
    values = [value for row in zip(*columns, strict=True) for value in row]
    if asked.target is None:
        return values

    # A list cannot hold null, so a missing value is stored as an empty string.
    items = Items(value if isinstance(value, bytes) else b"" for value in values)
    return await keyspace.carry_out(storing([], asked.target, lambda: Items(items), "sortstore"))


async def _values(keyspace: Keyspace, pattern: bytes, elements: Sequence[bytes]) -> Sequence[Reply]:
    """Return the value that a BY or GET pattern yields for each element; None if there is none.

    The element replaces the star of `pattern` to form a key. That key has to hold a string, or a
    hash if the pattern ends in `->field`.
    """
    if pattern == ITSELF:
        return elements
    prefix, star, suffix = pattern.partition(b"*")
    if not star:
        return [None] * len(elements)
    suffix, arrow, field = suffix.partition(b"->")
    if not field:  # A `->` at the very end is a part of the key's name.
        suffix = suffix + arrow
        arrow = b""

    def read_value(document: Document | None, now_ms: int) -> KeyOutcome:
        content = None if document is None else document.content
        if arrow and isinstance(content, Fields):
            content.load([field])
            return KeyOutcome(document, content.get(field))
        # A key of another type than the pattern expects is treated as missing.
        return KeyOutcome(document, content if isinstance(content, bytes) and not arrow else None)

    key_by_element = {element: prefix + element + suffix for element in elements}
    replies = await keyspace.change_all(
        [KeyEdit(key, read_value) for key in key_by_element.values()]
    )
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise CommandError(reply)
    value_by_element = dict(zip(key_by_element, replies, strict=True))
    return [value_by_element[element] for element in elements]


for _name, _may_store in (("SORT", True), ("SORT_RO", False)):
    COMMANDS.plan(_name, 1, MANY)(_planning(may_store=_may_store))
