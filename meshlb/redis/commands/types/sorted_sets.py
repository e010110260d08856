"""Commands on sorted sets, such as ZADD and ZRANGE.

Each command has a planner, which parses the arguments and returns a plan (see `keys.changes`). For
a write, the planner gives `write_plan` a function that changes the set in place, and returns
(whether it has changed anything, the reply). The string after it is the keyspace event. `preload`
names the members that have to be loaded if the set is large; `long_write_plan` leaves that to
the function.

A `ScoredElement` is (score, member), and its rank is its index in ascending order. A range is
handled in two stages, because the arguments are parsed before the set is read. For
`ZRANGEBYSCORE key (1 5`, `_parse_score_range` parses the bounds into a `_RankSelector`. That
function later finds the ranks in the set, and `_items_at` returns their items.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import takewhile
from operator import itemgetter
from typing import Any, Final, NamedTuple

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import (
    random_draw_planner,
    read_each_planner,
    read_elements_planner,
    remove_planner,
    scan_planner,
    store_plan,
)
from meshlb.redis.commands.types.queues import (
    blocking_multi_pop_handler,
    blocking_pop_handler,
    multi_pop_plan,
)
from meshlb.redis.in_steps import Steps, dict_in_steps, list_in_steps
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    long_read_plan,
    long_write_plan,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.scores import ScoredElement, Scores
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer, score
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import MapReply, Reply
from meshlb.redis.protocol.resp import Request, number_text

COMMANDS: Final = CommandTable()

_EMPTY: Final = Scores()
"""The empty set, which stands in for a missing key."""

_MEMBER_AND_SCORE: Final = itemgetter(1, 0)
"""Turns a `ScoredElement` into the pair of a reply."""


# Changing ----------------------------------------------------------------------------------


class _AddConditions(NamedTuple):
    """The flags of ZADD, of which NX, XX, GT and LT restrict which members may be written."""

    flags: frozenset[bytes]

    def allow(self, old_score: float | None, new_score: float) -> bool:
        """Return whether a member may get `new_score`; `old_score` is None for a new member."""
        if old_score is None:
            return b"XX" not in self.flags
        return not (
            b"NX" in self.flags
            or (b"GT" in self.flags and new_score <= old_score)
            or (b"LT" in self.flags and new_score >= old_score)
        )


def _parse_conditions(flag_words: Sequence[bytes]) -> _AddConditions:
    flags = frozenset(flag_words)
    if flags >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(flags & {b"GT", b"LT", b"NX"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    return _AddConditions(flags)


_ZADD_FLAGS: Final = frozenset({b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"})


@COMMANDS.plan("ZADD", 3, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *words = arguments
    flags = [*takewhile(_ZADD_FLAGS.__contains__, map(bytes.upper, words))]
    unparsed = words[len(flags) :]
    if not unparsed or len(unparsed) % 2:
        raise CommandError(SYNTAX_ERROR)
    conditions = _parse_conditions(flags)
    new_scores = [
        (member, score(text)) for text, member in zip(unparsed[::2], unparsed[1::2], strict=True)
    ]

    if b"INCR" in flags:
        if len(new_scores) > 1:
            raise CommandError("ERR INCR option supports a single increment-element pair")
        return _increment_plan(key, *new_scores[0], conditions)

    def change(scores: Scores) -> tuple[bool, Reply]:
        count_before = len(scores)
        changed_count = 0
        for member, new_score in new_scores:
            old_score = scores.get(member)
            if old_score != new_score and conditions.allow(old_score, new_score):
                scores[member] = new_score
                changed_count += 1
        # CH makes the reply count the updated members as well as the new ones.
        reply = changed_count if b"CH" in flags else len(scores) - count_before
        return changed_count > 0, reply

    return write_plan(key, Scores, change, "zadd", preload=[member for member, _ in new_scores])


def _increment_plan(
    key: bytes, member: bytes, increment: float, conditions: _AddConditions
) -> CommandPlan:
    """Return the plan of ZINCRBY or ZADD INCR; it replies null if `conditions` forbid it."""

    def change(scores: Scores) -> tuple[bool, Reply]:
        old_score = scores.get(member)
        new_score = (old_score or 0.0) + increment
        if not conditions.allow(old_score, new_score):
            return False, None
        if math.isnan(new_score):
            raise CommandError("ERR resulting score is not a number (NaN)")
        scores[member] = new_score
        return True, new_score

    return write_plan(key, Scores, change, "zincr", preload=[member])


@COMMANDS.plan("ZINCRBY", 3)
def _increment(arguments: Request) -> CommandPlan:
    key, increment, member = arguments
    return _increment_plan(key, member, score(increment), _AddConditions(frozenset()))


COMMANDS.plan("ZREM", 2, MANY)(remove_planner(Scores, "zrem"))


def _pop_planner(*, highest: bool) -> Planner:
    """Return the planner of ZPOPMIN, or with `highest` of ZPOPMAX."""

    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        count = integer(options[0], NOT_POSITIVE, least=0) if options else 1

        def change(scores: Scores) -> Steps[tuple[bool, Reply]]:
            items = scores.in_order()
            popped = _items_at(_all_ranks(items, is_reversed=highest)[:count], items)
            is_changed = (yield from _remove_items(scores, popped)) > 0
            if options:
                return is_changed, (yield from _with_scores(popped))
            # Without a count, the reply is a flat [member, score], even in RESP3.
            return is_changed, [value for item in popped for value in item[::-1]]

        return long_write_plan(key, Scores, change, "zpopmax" if highest else "zpopmin")

    return plan


_POP_PLANNERS: Final = {b"MIN": _pop_planner(highest=False), b"MAX": _pop_planner(highest=True)}


def _put_back(key: bytes, popped: Sequence[Sequence[Any]]) -> CommandPlan:
    """Return a plan that restores popped (member, score) pairs for a client that has left.

    A member that another client has added again in the meantime keeps its new score.
    """

    def change(scores: Scores) -> tuple[bool, Reply]:
        missing = [(member, old_score) for member, old_score in popped if member not in scores]
        for member, old_score in missing:
            scores[member] = old_score
        return bool(missing), len(missing)

    return write_plan(key, Scores, change, "zadd", preload=[member for member, _ in popped])


COMMANDS.plan("ZPOPMIN", 1, 2)(_POP_PLANNERS[b"MIN"])
COMMANDS.plan("ZPOPMAX", 1, 2)(_POP_PLANNERS[b"MAX"])
for _name, _pop in ("BZPOPMIN", _POP_PLANNERS[b"MIN"]), ("BZPOPMAX", _POP_PLANNERS[b"MAX"]):
    # These commands pop a single pair, but `_put_back` takes a list of pairs.
    COMMANDS.task(_name, 2, MANY)(
        blocking_pop_handler(_pop, lambda key, pair: _put_back(key, [pair]))
    )


COMMANDS.atomic_plan("ZMPOP", 3, MANY)(lambda arguments: multi_pop_plan(arguments, _POP_PLANNERS))
COMMANDS.task("BZMPOP", 4, MANY)(
    blocking_multi_pop_handler(COMMANDS["ZMPOP"], dict.fromkeys(_POP_PLANNERS, _put_back))
)


# Ranges ------------------------------------------------------------------------------------


def _all_ranks(items: Sequence[ScoredElement], *, is_reversed: bool = False) -> range:
    """Return the ranks of all items, starting from the lowest or from the highest."""
    return range(len(items))[:: -1 if is_reversed else 1]


def _items_at(ranks: range, items: Sequence[ScoredElement]) -> Sequence[ScoredElement]:
    """Return the items with these consecutive ranks, which may ascend or descend."""
    if ranks.step < 0:
        return _items_at(ranks[::-1], items)[::-1]
    return items[ranks.start : ranks.stop]


def _with_scores(items: Sequence[ScoredElement]) -> Steps[MapReply]:
    return MapReply((yield from list_in_steps(map(_MEMBER_AND_SCORE, items))))


def _remove_items(scores: Scores, items: Sequence[ScoredElement]) -> Steps[int]:
    members = yield from list_in_steps(map(itemgetter(1), items))
    yield from scores.remove_in_steps(members)
    return len(members)


class _Limit(NamedTuple):
    """The LIMIT option: an offset and a count within the items that were found."""

    offset: int = 0
    items_max: int = -1
    """How many items to select; a negative number means all."""

    def apply_to(self, ranks: range) -> range:
        """Return the part of `ranks` that LIMIT selects; a negative offset selects nothing."""
        if self.offset < 0:
            return range(0)
        return ranks[self.offset :][: self.items_max if self.items_max >= 0 else None]


type _RankSelector = Callable[[Sequence[ScoredElement]], range]
"""Takes all items of a sorted set in order, and returns the ranks that a range selects."""


def _parse_rank_range(first: bytes, last: bytes, *, is_reversed: bool = False) -> _RankSelector:
    """Parse a range of ranks; both ends are inclusive, and negative ranks count from the end."""
    start = integer(first)
    end = integer(last)

    def select_ranks(items: Sequence[ScoredElement]) -> range:
        first_rank = max(0, start + len(items)) if start < 0 else start
        last_rank = end + len(items) if end < 0 else end
        return _all_ranks(items, is_reversed=is_reversed)[first_rank : max(0, last_rank + 1)]

    return select_ranks


type _RangeParser = Callable[[bytes, bytes], _RankSelector]
"""Parses the two bounds of a range, such as `(1` and `+inf`, into a `_RankSelector`."""


def _reversed_parser(parse_range: _RangeParser) -> _RangeParser:
    """Return the REV form of a parser: it takes the high bound first, and the ranks descend."""

    def parse_reversed(high: bytes, low: bytes) -> _RankSelector:
        select_ranks = parse_range(low, high)
        return lambda items: select_ranks(items)[::-1]

    return parse_reversed


type _Bound = Callable[[Sequence[ScoredElement]], int]
"""One end of a range: takes all items in order, and returns how many are below that end."""


def _selector_between(low: _Bound, high: _Bound) -> _RankSelector:
    return lambda items: range(low(items), max(low(items), high(items)))


def _score_bound(text: bytes, *, is_high: bool) -> _Bound:
    """Parse one end of a range of scores; a leading `(` makes it exclusive."""
    is_exclusive = text.startswith(b"(")
    bound_score = score(
        text[1 if is_exclusive else 0 :], "ERR min or max is not a float", is_bound=True
    )
    # The cut comes after equal scores for an exclusive low bound, or an inclusive high one.
    bisect = bisect_right if is_exclusive != is_high else bisect_left
    return lambda items: bisect(items, bound_score, key=itemgetter(0))


def _parse_score_range(low: bytes, high: bytes) -> _RankSelector:
    return _selector_between(_score_bound(low, is_high=False), _score_bound(high, is_high=True))


def _lex_bound(text: bytes, *, is_high: bool) -> _Bound:
    """Parse one end of a BYLEX range: `[a` includes `a`, and `(a` excludes it."""
    if text in (b"-", b"+"):  # All items are below `+`, and none is below `-`.
        return len if text == b"+" else lambda items: 0
    if text[:1] not in (b"[", b"("):
        raise CommandError("ERR min or max not valid string range item")
    is_exclusive = text.startswith(b"(")
    # The cut comes after an equal member for an exclusive low bound, or an inclusive high one.
    bisect = bisect_right if is_exclusive != is_high else bisect_left
    return lambda items: bisect(items, text[1:], key=itemgetter(1))


def _parse_lex_range(low: bytes, high: bytes) -> _RankSelector:
    return _selector_between(_lex_bound(low, is_high=False), _lex_bound(high, is_high=True))


class _RangeOptions(NamedTuple):
    """The options after the bounds of a range: flags such as WITHSCORES and REV, and LIMIT."""

    flags: frozenset[bytes] = frozenset()
    limit: _Limit | None = None


def _parse_range_options(unparsed: Request, allowed_flags: frozenset[bytes]) -> _RangeOptions:
    flags: set[bytes] = set()
    limit = None
    for option in options_in(unparsed, {b"LIMIT": 2}):
        match option:
            case [b"LIMIT", offset, count]:
                limit = _Limit(integer(offset), integer(count))
            case [flag] if flag in allowed_flags:
                flags.add(flag)
            case _:
                raise CommandError(SYNTAX_ERROR)
    return _RangeOptions(frozenset(flags), limit)


def _range_plan(key: bytes, select_ranks: _RankSelector, options: _RangeOptions) -> CommandPlan:
    """Return a plan that replies with the members that the range and LIMIT select."""
    limit = options.limit or _Limit()
    with_scores = b"WITHSCORES" in options.flags

    def answer(scores: Scores) -> Steps[Reply]:
        items = scores.in_order()
        # This is a copy, which stays valid while other commands use the order.
        selected = _items_at(limit.apply_to(select_ranks(items)), items)
        if with_scores:
            return (yield from _with_scores(selected))
        return (yield from list_in_steps(member for _, member in selected))

    return long_read_plan(key, _EMPTY, answer)


def _parse_zrange(
    start: bytes, end: bytes, option_words: Request, extra_flags: Iterable[bytes] = ()
) -> tuple[_RankSelector, _RangeOptions]:
    """Parse the range and options of ZRANGE or ZRANGESTORE; also accept `extra_flags`."""
    options = _parse_range_options(
        option_words, frozenset({b"BYSCORE", b"BYLEX", b"REV", *extra_flags})
    )
    is_reversed = b"REV" in options.flags
    by_score = b"BYSCORE" in options.flags
    by_lex = b"BYLEX" in options.flags
    if (by_score and by_lex) or (by_lex and b"WITHSCORES" in options.flags):
        raise CommandError(SYNTAX_ERROR)

    if not by_score and not by_lex:
        if options.limit is not None:
            raise CommandError(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or"
                " BYLEX"
            )
        return _parse_rank_range(start, end, is_reversed=is_reversed), options
    parse_range = _parse_score_range if by_score else _parse_lex_range
    return (_reversed_parser(parse_range) if is_reversed else parse_range)(start, end), options


@COMMANDS.plan("ZRANGE", 3, MANY)
def _range(arguments: Request) -> CommandPlan:
    key, start, end, *option_words = arguments
    return _range_plan(key, *_parse_zrange(start, end, option_words, [b"WITHSCORES"]))


@COMMANDS.atomic_plan("ZRANGESTORE", 4, MANY)
def _store_range(arguments: Request) -> CommandPlan:
    target, key, start, end, *option_words = arguments
    select_ranks, options = _parse_zrange(start, end, option_words)
    # The step that reads the source fills this list for the step that stores the result.
    selected: list[ScoredElement] = []

    def read_source(scores: Scores) -> Reply:
        items = scores.in_order()
        selected[:] = _items_at((options.limit or _Limit()).apply_to(select_ranks(items)), items)
        return None

    steps = read_plan(key, _EMPTY, read_source, preload=ON_DEMAND).steps
    make_content = partial(_scores_of, selected)
    return store_plan(steps, target, make_content, "zrangestore")


def _scores_of(items: Sequence[ScoredElement]) -> Steps[Scores]:
    return Scores((yield from dict_in_steps(map(_MEMBER_AND_SCORE, items))))


def _range_planner(parse_range: _RangeParser, *allowed_flags: bytes) -> Planner:
    """Return the planner of a command such as ZRANGEBYSCORE, whose name fixes the kind of range."""

    def plan(arguments: Request) -> CommandPlan:
        key, start, end, *option_words = arguments
        return _range_plan(
            key,
            parse_range(start, end),
            _parse_range_options(option_words, frozenset(allowed_flags)),
        )

    return plan


COMMANDS.plan("ZREVRANGE", 3, 4)(
    _range_planner(partial(_parse_rank_range, is_reversed=True), b"WITHSCORES")
)
COMMANDS.plan("ZRANGEBYSCORE", 3, MANY)(_range_planner(_parse_score_range, b"WITHSCORES"))
COMMANDS.plan("ZREVRANGEBYSCORE", 3, MANY)(
    _range_planner(_reversed_parser(_parse_score_range), b"WITHSCORES")
)
COMMANDS.plan("ZRANGEBYLEX", 3, MANY)(_range_planner(_parse_lex_range))
COMMANDS.plan("ZREVRANGEBYLEX", 3, MANY)(_range_planner(_reversed_parser(_parse_lex_range)))


def _remove_range_planner(parse_range: _RangeParser, event: str) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, low, high = arguments
        select_ranks = parse_range(low, high)

        def change(scores: Scores) -> Steps[tuple[bool, Reply]]:
            items = scores.in_order()
            count = yield from _remove_items(scores, _items_at(select_ranks(items), items))
            return count > 0, count

        return long_write_plan(key, Scores, change, event)

    return plan


def _count_range_planner(parse_range: _RangeParser) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, low, high = arguments
        select_ranks = parse_range(low, high)
        return read_plan(
            key, _EMPTY, lambda scores: len(select_ranks(scores.in_order())), preload=ON_DEMAND
        )

    return plan


COMMANDS.plan("ZREMRANGEBYSCORE", 3)(_remove_range_planner(_parse_score_range, "zremrangebyscore"))
COMMANDS.plan("ZREMRANGEBYLEX", 3)(_remove_range_planner(_parse_lex_range, "zremrangebylex"))
COMMANDS.plan("ZREMRANGEBYRANK", 3)(_remove_range_planner(_parse_rank_range, "zremrangebyrank"))
COMMANDS.plan("ZCOUNT", 3)(_count_range_planner(_parse_score_range))
COMMANDS.plan("ZLEXCOUNT", 3)(_count_range_planner(_parse_lex_range))


# Reading -----------------------------------------------------------------------------------


COMMANDS.plan("ZSCORE", 2)(read_elements_planner(_EMPTY, Scores.get))
COMMANDS.plan("ZMSCORE", 2, MANY)(read_each_planner(_EMPTY, Scores.get))
COMMANDS.plan("ZCARD", 1)(read_elements_planner(_EMPTY, len))


def _rank_planner(*, highest_first: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, member = arguments

        def answer(scores: Scores) -> Reply:
            if member not in scores:
                return None
            items = scores.in_order()
            rank = bisect_left(items, (scores[member], member))
            return len(items) - 1 - rank if highest_first else rank

        return read_plan(key, _EMPTY, answer, preload=[member])

    return plan


COMMANDS.plan("ZRANK", 2)(_rank_planner(highest_first=False))
COMMANDS.plan("ZREVRANK", 2)(_rank_planner(highest_first=True))


COMMANDS.plan("ZRANDMEMBER", 1, 3)(random_draw_planner(_EMPTY, b"WITHSCORES"))


COMMANDS.plan("ZSCAN", 2, MANY)(
    scan_planner(
        _EMPTY,
        lambda scores: [text for name in scores for text in (name, number_text(scores[name]))],
    )
)
