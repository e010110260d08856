"""Implements SORT, which sorts the elements of a list, a set or a sorted set.

Its options BY and GET take patterns of other keys, in which each element replaces the `*`. For
example, `SORT ids BY age_* GET user_*->name` sorts the id 7 by the string `age_7`, and returns the
field `name` of the hash `user_7` for it.

A SORT that uses only its own key is a plain read of that key. Otherwise it runs as a transaction,
so that everything it reads is from the same moment.

A planner parses the arguments into a plan of steps. Each step gets the `Document` that one key
holds (None for a missing key), and returns `KeyOutcome(new document, reply)`. A step that returns
the same document only reads.
"""

from collections.abc import Sequence
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import store_plan
from meshlb.redis.in_steps import Steps, consume, dict_in_steps, list_in_steps, sorted_in_steps
from meshlb.redis.keys.changes import (
    SYNTAX_ERROR,
    WRONG_TYPE,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PausableChange,
    read_only_plan,
    transaction_plan,
)
from meshlb.redis.keys.document import Document, HashFields, SetMembers
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer, score
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import VALUE_OVERHEAD_BYTES, ErrorReply, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import ReplyCounter, within_limit
from meshlb.redis.time_slices import TaskPace, run_in_time_slices

COMMANDS: Final = CommandTable()

ELEMENT_PATTERN: Final = b"#"
"""The pattern that stands for the element itself, as in `GET #`."""


class _SortOptions(NamedTuple):
    """The options of a SORT command."""

    key: bytes
    by_pattern: bytes | None = None
    """The pattern of the keys that hold the weights; None if the elements are their own weights."""
    get_patterns: Sequence[bytes] = (ELEMENT_PATTERN,)
    """The patterns of the GET options: the reply has one value for each element and pattern."""
    limit_offset: int = 0
    limit_count: int = -1
    """How many elements LIMIT selects; a negative number means all."""
    is_descending: bool = False
    is_alphabetic: bool = False
    store_key: bytes | None = None
    """The key in which STORE saves the result as a list; None to return the result."""

    @property
    def needs_sorting(self) -> bool:
        """Whether to sort at all; a BY pattern without a star, such as `BY nosort`, skips that."""
        return self.by_pattern is None or b"*" in self.by_pattern

    def elements_of(self, document: Document | None) -> Steps[list[bytes]]:
        """Return all elements of the key, in the order that they keep if sorting is skipped."""
        content = None if document is None else document.content
        match content:
            case None:
                return []
            case Scores():
                items = [*content.in_order()]  # Other commands use that order during a pause.
                elements = yield from list_in_steps(name for _, name in items)
            case SetMembers():
                content.load_with_pauses()  # A large set loads its members only on demand.
                # A set has no order of its own; as in Redis, a stored result gets a defined one.
                needs_order = self.store_key is not None and not self.needs_sorting
                elements = yield from (sorted_in_steps if needs_order else list_in_steps)(content)
            case ListItems():
                elements = yield from list_in_steps(content.lazily())
            case _:
                raise CommandError(WRONG_TYPE)
        if self.is_descending and not self.needs_sorting:
            return elements[::-1]
        return elements

    def sort_and_limit(
        self, elements: Sequence[bytes], weights: Sequence[Reply]
    ) -> Steps[Sequence[bytes]]:
        """Sort `elements` by their `weights`, and return those that LIMIT selects."""
        if self.needs_sorting:
            keyed = yield from sorted_in_steps(map(self._sort_key, weights, elements))
            if self.is_descending:
                keyed.reverse()
            elements = yield from list_in_steps(map(itemgetter(-1), consume(keyed)))
        start = max(0, self.limit_offset)
        stop = None if self.limit_count < 0 else start + self.limit_count
        selected = elements[start:stop]
        if len(self.get_patterns) > 1:  # Even a list of that many nulls may be too large to build.
            ReplyCounter().add_bytes(VALUE_OVERHEAD_BYTES * len(selected) * len(self.get_patterns))
        return selected

    def _sort_key(self, text: Reply, element: bytes) -> tuple[float | bytes, ...]:
        """Return the weight `text` in comparable form, and then `element`; None is no weight."""
        text_or_empty = text if isinstance(text, bytes) else b""
        if self.is_alphabetic:
            # The number puts a missing weight before every string, even the empty one.
            return float(isinstance(text, bytes)), text_or_empty, element
        return score(
            text_or_empty or b"0", "ERR One or more scores can't be converted into double"
        ), element


def _parse_options(arguments: Request, *, may_store: bool) -> _SortOptions:
    key, *unparsed = arguments
    options = _SortOptions(key)
    get_patterns: list[bytes] = []
    for option in options_in(unparsed, {b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}):
        match option:
            case [b"ASC" | b"DESC" as order]:
                options = options._replace(is_descending=order == b"DESC")
            case [b"ALPHA"]:
                options = options._replace(is_alphabetic=True)
            case [b"LIMIT", offset, count]:
                options = options._replace(limit_offset=integer(offset), limit_count=integer(count))
            case [b"BY", pattern]:
                options = options._replace(by_pattern=pattern)
            case [b"GET", pattern]:
                get_patterns.append(pattern)
            case [b"STORE", target] if may_store:
                options = options._replace(store_key=target)
            case _:
                raise CommandError(SYNTAX_ERROR)
    return options._replace(get_patterns=get_patterns or (ELEMENT_PATTERN,))


def _sort_planner(*, may_store: bool) -> Planner:
    """Return the planner of SORT, or of SORT_RO, which does not accept STORE."""

    def plan(arguments: Request) -> CommandPlan:
        options = _parse_options(arguments, may_store=may_store)
        patterns = [
            *options.get_patterns,
            ELEMENT_PATTERN if options.by_pattern is None else options.by_pattern,
        ]
        has_star = any(b"*" in pattern for pattern in patterns)
        uses_other_keys = has_star or options.store_key is not None
        if uses_other_keys:
            return transaction_plan([options.key], partial(_sort_in_transaction, options))

        def sort_own_key(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
            elements = yield from options.elements_of(document)
            selected = yield from options.sort_and_limit(elements, elements)
            # No pattern has a star here, so each pattern except `#` yields null.
            values = yield from list_in_steps(
                element if get_pattern == ELEMENT_PATTERN else None
                for element in selected
                for get_pattern in options.get_patterns
            )
            may_repeat = len(options.get_patterns) > 1
            return KeyOutcome(document, within_limit(values) if may_repeat else values)

        return read_only_plan(options.key, PausableChange(sort_own_key), reads_all_elements=True)

    return plan


async def _sort_in_transaction(options: _SortOptions, keyspace: Keyspace) -> Reply:
    """Execute a SORT that reads other keys or stores its result; `keyspace` is a snapshot."""
    elements: list[bytes] = []

    def read_elements(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
        elements[:] = yield from options.elements_of(document)
        return KeyOutcome(document, None)

    await keyspace.change(options.key, PausableChange(read_elements))  # This only reads.
    weight_pattern = (
        options.by_pattern
        if options.by_pattern is not None and options.needs_sorting
        else ELEMENT_PATTERN
    )
    weights = await _look_up_pattern(keyspace, weight_pattern, elements)
    selected = await run_in_time_slices(options.sort_and_limit(elements, weights))

    # Each GET pattern gives a column, and the reply lists the values element by element.
    columns = []
    counter = ReplyCounter()
    pace = TaskPace()
    for pattern in options.get_patterns:
        columns.append(await _look_up_pattern(keyspace, pattern, selected))
        await counter.add_in_slices(columns[-1], pace)
    values = await run_in_time_slices(
        list_in_steps(chain.from_iterable(zip(*columns, strict=True)))
    )
    if options.store_key is None:
        return values

    def make_list() -> Steps[ListItems]:
        # A list cannot hold null, so a missing value is stored as an empty string.
        items = (value if isinstance(value, bytes) else b"" for value in values)
        return ListItems((yield from list_in_steps(items)))

    return await keyspace.execute(store_plan([], options.store_key, make_list, "sortstore"))


async def _look_up_pattern(
    keyspace: Keyspace, pattern: bytes, elements: Sequence[bytes]
) -> Sequence[Reply]:
    """Return the value that a BY or GET pattern yields for each element; None if there is none.

    The element replaces the star of `pattern` to form a key. That key has to hold a string, or a
    hash if the pattern ends in `->field`.
    """
    if pattern == ELEMENT_PATTERN:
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
        if arrow and isinstance(content, HashFields):
            content.load([field])
            return KeyOutcome(document, content.get(field))
        # A key of another type than the pattern expects is treated as missing.
        return KeyOutcome(document, content if isinstance(content, bytes) and not arrow else None)

    named_steps = ((it, KeyStep(prefix + it + suffix, read_value)) for it in elements)
    step_by_element = await run_in_time_slices(dict_in_steps(named_steps))
    replies = await keyspace.change_all([*step_by_element.values()])
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise CommandError(reply, limit=reply.limit)
    value_by_element = await run_in_time_slices(
        dict_in_steps(zip(step_by_element, replies, strict=True))
    )
    return await run_in_time_slices(list_in_steps(map(value_by_element.get, elements)))


for _name, _may_store in (("SORT", True), ("SORT_RO", False)):
    COMMANDS.plan(_name, 1, MANY)(_sort_planner(may_store=_may_store))
