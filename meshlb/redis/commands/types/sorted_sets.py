"""Commands on sorted sets, such as ZADD and ZRANGE; `keys.changes` explains their plans.

A *planner* parses a command's arguments and returns its plan. Functions such as `_popping` and
`_ranging` make the planners of similar commands. An `Item` is (score, member), and its *rank* is
its index in ascending order. For `ZRANGEBYSCORE key (1 5`, the `_Finder` `_by_score` parses the
bounds into a `_Part`. That later finds the ranks in the set, and `_at` returns their items.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import (
    asking_about,
    drawing,
    remove_all,
    removing,
    scanning,
    storing,
)
from meshlb.redis.commands.types.queues import blocking_pop, blocking_pop_of_first, popping_first
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX,
    CommandError,
    CommandPlan,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.scores import Item, Scores
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer, score
from meshlb.redis.protocol.replies import MapReply, Reply
from meshlb.redis.protocol.resp import Request, number_text

COMMANDS: Final = CommandTable()

_NONE: Final = Scores()
"""The empty set, which stands in for a missing key."""


# Changing ----------------------------------------------------------------------------------


class _Conditions(NamedTuple):
    """The options of ZADD."""

    words: frozenset[bytes]

    def allow(self, before: float | None, after: float) -> bool:
        """Return whether a member with the score `before` may get `after`."""
        if before is None:
            return b"XX" not in self.words
        return not (
            b"NX" in self.words
            or (b"GT" in self.words and after <= before)
            or (b"LT" in self.words and after >= before)
        )


def _conditions(words: Sequence[bytes]) -> _Conditions:
    found = frozenset(words)
    if found >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(found & {b"GT", b"LT", b"NX"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    return _Conditions(found)


_WORDS_OF_ZADD: Final = frozenset({b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"})


@COMMANDS.plan("ZADD", 3, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *rest = arguments
    words: list[bytes] = []
    while rest and rest[0].upper() in _WORDS_OF_ZADD:
        words.append(rest.pop(0).upper())
    if not rest or len(rest) % 2:
        raise CommandError(SYNTAX)
    conditions = _conditions(words)
    new = [(member, score(text)) for text, member in zip(rest[::2], rest[1::2], strict=True)]
    if b"INCR" in words:
        if len(new) > 1:
            raise CommandError("ERR INCR option supports a single increment-element pair")
        return _adding(key, *new[0], conditions)

    def change(scores: Scores) -> tuple[bool, Reply]:
        count_before = len(scores)
        changed = 0
        for member, number in new:
            before = scores.get(member)
            if before != number and conditions.allow(before, number):
                scores[member] = number
                changed += 1
        return changed > 0, changed if b"CH" in words else len(scores) - count_before

    return write_plan(key, Scores, change, "zadd", preload=[member for member, _ in new])


def _adding(key: bytes, member: bytes, more: float, conditions: _Conditions) -> CommandPlan:
    def change(scores: Scores) -> tuple[bool, Reply]:
        before = scores.get(member)
        after = (before or 0.0) + more
        if not conditions.allow(before, after):
            return False, None
        if math.isnan(after):
            raise CommandError("ERR resulting score is not a number (NaN)")
        scores[member] = after
        return True, after

    return write_plan(key, Scores, change, "zincr", preload=[member])


@COMMANDS.plan("ZINCRBY", 3)
def _increase(arguments: Request) -> CommandPlan:
    key, more, member = arguments
    return _adding(key, member, score(more), _Conditions(frozenset()))


COMMANDS.plan("ZREM", 2, MANY)(removing(Scores, "zrem"))


def _popping(*, highest: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        count = integer(options[0], NOT_POSITIVE, least=0) if options else 1

        def change(scores: Scores) -> tuple[bool, Reply]:
            items = scores.in_order()
            found = _at(_ranks(items, is_reversed=highest)[:count], items)
            is_changed = _remove(scores, found) > 0
            reply = (
                _with_scores(found) if options else [each for item in found for each in item[::-1]]
            )
            return is_changed, reply

        return write_plan(
            key, Scores, change, "zpopmax" if highest else "zpopmin", preload=ON_DEMAND
        )

    return plan


_POPS: Final = {b"MIN": _popping(highest=False), b"MAX": _popping(highest=True)}


def _put_back(key: bytes, taken: Sequence[Sequence[Any]]) -> CommandPlan:
    """Return a plan that adds members with their scores, unless others have added them since."""

    def change(scores: Scores) -> tuple[bool, Reply]:
        missing = [(member, number) for member, number in taken if member not in scores]
        for member, number in missing:
            scores[member] = number
        return bool(missing), len(missing)

    return write_plan(key, Scores, change, "zadd", preload=[member for member, _ in taken])


COMMANDS.plan("ZPOPMIN", 1, 2)(_POPS[b"MIN"])
COMMANDS.plan("ZPOPMAX", 1, 2)(_POPS[b"MAX"])
for _name, _pop in ("BZPOPMIN", _POPS[b"MIN"]), ("BZPOPMAX", _POPS[b"MAX"]):
    COMMANDS.task(_name, 2, MANY)(blocking_pop(_pop, lambda key, taken: _put_back(key, [taken])))


COMMANDS.ordered("ZMPOP", 3, MANY)(lambda arguments: popping_first(arguments, _POPS))
COMMANDS.task("BZMPOP", 4, MANY)(
    blocking_pop_of_first(COMMANDS["ZMPOP"], dict.fromkeys(_POPS, _put_back))
)


# Parts of the order ------------------------------------------------------------------------


def _ranks(items: Sequence[Item], *, is_reversed: bool = False) -> range:
    """Return the ranks of all items, starting from the lowest or from the highest."""
    return range(len(items))[:: -1 if is_reversed else 1]


def _at(ranks: range, items: Sequence[Item]) -> Sequence[Item]:
    """Return the items with these consecutive ranks."""
    if ranks.step < 0:
        return _at(ranks[::-1], items)[::-1]
    return items[ranks.start : ranks.stop]


def _with_scores(items: Sequence[Item]) -> MapReply:
    return MapReply((member, number) for number, member in items)


def _remove(scores: Scores, items: Sequence[Item]) -> int:
    gone = [member for _, member in items]
    scores.load(gone)
    scores.confirm_count()
    return remove_all(scores, gone)


class _Limit(NamedTuple):
    """The LIMIT option: an offset and a count within the items that were found."""

    offset: int = 0
    total: int = -1

    def of(self, ranks: range) -> range:
        """Return the ranks of the selected items."""
        if self.offset < 0:
            return range(0)
        return ranks[self.offset :][: self.total if self.total >= 0 else None]


_Part: TypeAlias = Callable[[Sequence[Item]], range]
"""Takes all items of a sorted set in order, and returns the ranks that a range selects."""


def _by_rank(first: bytes, last: bytes, *, is_reversed: bool = False) -> _Part:
    start = integer(first)
    end = integer(last)

    def find(items: Sequence[Item]) -> range:
        begin = max(0, start + len(items)) if start < 0 else start
        stop = end + len(items) if end < 0 else end
        return _ranks(items, is_reversed=is_reversed)[begin : max(0, stop + 1)]

    return find


_Finder: TypeAlias = Callable[[bytes, bytes], _Part]
"""Parses the two bounds of a range, such as `(1` and `+inf`."""


def _reversed(find: _Finder) -> _Finder:
    """Reverse a range: the higher end comes first, and so do the higher items."""

    def find_reversed(high: bytes, low: bytes) -> _Part:
        part = find(low, high)
        return lambda items: part(items)[::-1]

    return find_reversed


_Bound: TypeAlias = Callable[[Sequence[Item]], int]
"""Returns how many items are below an end of a range."""


def _between(low: _Bound, high: _Bound) -> _Part:
    return lambda items: range(low(items), max(low(items), high(items)))


def _score_bound(text: bytes, *, is_high: bool) -> _Bound:
    is_open = text.startswith(b"(")
    number = score(text[is_open:], "ERR min or max is not a float", is_bound=True)
    # The cut comes after equal scores for an exclusive low bound, or an inclusive high one.
    bisect = bisect_right if is_open != is_high else bisect_left
    return lambda items: bisect(items, number, key=itemgetter(0))


def _by_score(low: bytes, high: bytes) -> _Part:
    return _between(_score_bound(low, is_high=False), _score_bound(high, is_high=True))


def _member_bound(text: bytes, *, is_high: bool) -> _Bound:
    if text in (b"-", b"+"):
        return len if text == b"+" else lambda items: 0
    if text[:1] not in (b"[", b"("):
        raise CommandError("ERR min or max not valid string range item")
    bisect = bisect_right if text.startswith(b"(") != is_high else bisect_left
    return lambda items: bisect(items, text[1:], key=itemgetter(1))


def _by_member(low: bytes, high: bytes) -> _Part:
    return _between(_member_bound(low, is_high=False), _member_bound(high, is_high=True))


class _Options(NamedTuple):
    """The options after the ends of a range."""

    words: frozenset[bytes] = frozenset()
    limit: _Limit | None = None


def _options(words: Request, allowed: frozenset[bytes]) -> _Options:
    found: set[bytes] = set()
    limit = None
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"LIMIT", offset, count, *words]:
                limit = _Limit(integer(offset), integer(count))
            case [word, *words] if word in allowed:
                found.add(word)
            case _:
                raise CommandError(SYNTAX)
    return _Options(frozenset(found), limit)


def _listing(key: bytes, part: _Part, options: _Options) -> CommandPlan:
    limit = options.limit or _Limit()
    is_with_scores = b"WITHSCORES" in options.words

    def answer(scores: Scores) -> Reply:
        items = scores.in_order()
        found = _at(limit.of(part(items)), items)
        return _with_scores(found) if is_with_scores else [member for _, member in found]

    return read_plan(key, _NONE, answer, preload=ON_DEMAND)


def _range_of(
    start: bytes, end: bytes, words: Request, allowed: Iterable[bytes] = ()
) -> tuple[_Part, _Options]:
    """Parse the range and the options of ZRANGE and ZRANGESTORE."""
    options = _options(words, frozenset({b"BYSCORE", b"BYLEX", b"REV", *allowed}))
    is_reversed = b"REV" in options.words
    by_score = b"BYSCORE" in options.words
    by_member = b"BYLEX" in options.words
    if (by_score and by_member) or (by_member and b"WITHSCORES" in options.words):
        raise CommandError(SYNTAX)
    if not by_score and not by_member:
        if options.limit is not None:
            raise CommandError(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or"
                " BYLEX"
            )
        return _by_rank(start, end, is_reversed=is_reversed), options
    find = _by_score if by_score else _by_member
    return (_reversed(find) if is_reversed else find)(start, end), options


@COMMANDS.plan("ZRANGE", 3, MANY)
def _range(arguments: Request) -> CommandPlan:
    key, start, end, *words = arguments
    return _listing(key, *_range_of(start, end, words, [b"WITHSCORES"]))


@COMMANDS.ordered("ZRANGESTORE", 4, MANY)
def _store_range(arguments: Request) -> CommandPlan:
    target, key, start, end, *words = arguments
    part, options = _range_of(start, end, words)
    found: list[Item] = []

    def look(scores: Scores) -> Reply:
        items = scores.in_order()
        found[:] = _at((options.limit or _Limit()).of(part(items)), items)
        return None

    steps = read_plan(key, _NONE, look, preload=ON_DEMAND).steps
    content = partial(_scores_of, found)
    return storing(steps, target, content, "zrangestore")


def _scores_of(items: Sequence[Item]) -> Scores:
    return Scores({member: number for number, member in items})


def _ranging(find: _Finder, *allowed: bytes) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, start, end, *words = arguments
        return _listing(key, find(start, end), _options(words, frozenset(allowed)))

    return plan


COMMANDS.plan("ZREVRANGE", 3, 4)(_ranging(partial(_by_rank, is_reversed=True), b"WITHSCORES"))
COMMANDS.plan("ZRANGEBYSCORE", 3, MANY)(_ranging(_by_score, b"WITHSCORES"))
COMMANDS.plan("ZREVRANGEBYSCORE", 3, MANY)(_ranging(_reversed(_by_score), b"WITHSCORES"))
COMMANDS.plan("ZRANGEBYLEX", 3, MANY)(_ranging(_by_member))
COMMANDS.plan("ZREVRANGEBYLEX", 3, MANY)(_ranging(_reversed(_by_member)))


def _removing(find: _Finder, event: str) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, low, high = arguments
        part = find(low, high)

        def change(scores: Scores) -> tuple[bool, Reply]:
            items = scores.in_order()
            count = _remove(scores, _at(part(items), items))
            return count > 0, count

        return write_plan(key, Scores, change, event, preload=ON_DEMAND)

    return plan


def _counting(find: _Finder) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, low, high = arguments
        part = find(low, high)
        return read_plan(key, _NONE, lambda scores: len(part(scores.in_order())), preload=ON_DEMAND)

    return plan


COMMANDS.plan("ZREMRANGEBYSCORE", 3)(_removing(_by_score, "zremrangebyscore"))
COMMANDS.plan("ZREMRANGEBYLEX", 3)(_removing(_by_member, "zremrangebylex"))
COMMANDS.plan("ZREMRANGEBYRANK", 3)(_removing(_by_rank, "zremrangebyrank"))
COMMANDS.plan("ZCOUNT", 3)(_counting(_by_score))
COMMANDS.plan("ZLEXCOUNT", 3)(_counting(_by_member))


# Reading -----------------------------------------------------------------------------------


COMMANDS.plan("ZSCORE", 2)(asking_about(_NONE, Scores.get))
COMMANDS.plan("ZMSCORE", 2, MANY)(
    asking_about(_NONE, lambda scores, *each: [*map(scores.get, each)])
)
COMMANDS.plan("ZCARD", 1)(asking_about(_NONE, len))


def _ranking(*, highest_first: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, member = arguments

        def answer(scores: Scores) -> Reply:
            if member not in scores:
                return None
            items = scores.in_order()
            rank = bisect_left(items, (scores[member], member))
            return len(items) - 1 - rank if highest_first else rank

        return read_plan(key, _NONE, answer, [member])

    return plan


COMMANDS.plan("ZRANK", 2)(_ranking(highest_first=False))
COMMANDS.plan("ZREVRANK", 2)(_ranking(highest_first=True))


COMMANDS.plan("ZRANDMEMBER", 1, 3)(drawing(_NONE, b"WITHSCORES"))


COMMANDS.plan("ZSCAN", 2, MANY)(
    scanning(
        _NONE,
        lambda scores: [text for name in scores for text in (name, number_text(scores[name]))],
    )
)
