"""Commands on lists, such as LPUSH and BLPOP.

Each is registered with its name, and its minimum and maximum number of arguments:

- `COMMANDS.plan`: the function returns a plan, a pure change of one key; see `keys.changes`.
- `COMMANDS.atomic_plan`: its plan changes several keys, in order and atomically.
- `COMMANDS.task`: it is async, because the command may block.

`write_plan` takes a function that changes the items in place, and returns (whether it has changed
anything, the reply). The strings after it are keyspace events. `preload=ON_DEMAND` says that the
command does not need the whole list.
"""

from itertools import islice
from typing import Final, NamedTuple

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.running import Call, run
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.queues import (
    PutBack,
    block_on_call,
    blocking_multi_pop_handler,
    blocking_pop_handler,
    multi_pop_plan,
)
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PutBackChange,
    content_of,
    read_plan,
    with_content,
    write_plan,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import NULL_ARRAY, OK, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.atomic import run_transaction

COMMANDS: Final = CommandTable()

_EMPTY: Final = ListItems()
"""The empty list, which stands in for a missing key."""


class _End(NamedTuple):
    """One of the two ends of a list."""

    event_prefix: str
    """The first letter of the keyspace events at this end, such as `lpush` and `rpop`."""
    is_left: bool


_LEFT = _End("l", is_left=True)
_RIGHT = _End("r", is_left=False)


def _parse_end(word: bytes) -> _End:
    match word.upper():
        case b"LEFT":
            return _LEFT
        case b"RIGHT":
            return _RIGHT
    raise CommandError(SYNTAX_ERROR)


# Pushing, popping and moving ---------------------------------------------------------------


def _push_planner(end: _End, *, may_create: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *new_items = arguments

        def push(items: ListItems) -> tuple[bool, Reply]:
            if not items and not may_create:
                return False, 0
            items.add(new_items, is_left=end.is_left)
            return True, len(items)

        return write_plan(key, ListItems, push, f"{end.event_prefix}push", preload=ON_DEMAND)

    return plan


def _pop_planner(end: _End) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        count = integer(options[0], NOT_POSITIVE, least=0) if options else 1

        def pop(items: ListItems) -> tuple[bool, Reply]:
            # With a count, the reply is an array, and a missing key gives the null array.
            if not items:
                return False, NULL_ARRAY if options else None
            popped = items.pop(count, is_left=end.is_left)
            return bool(popped), popped if options else popped[0]

        return write_plan(key, ListItems, pop, f"{end.event_prefix}pop", preload=ON_DEMAND)

    return plan


COMMANDS.plan("LPUSH", 2, MANY)(_push_planner(_LEFT, may_create=True))
COMMANDS.plan("RPUSH", 2, MANY)(_push_planner(_RIGHT, may_create=True))
COMMANDS.plan("LPUSHX", 2, MANY)(_push_planner(_LEFT, may_create=False))
COMMANDS.plan("RPUSHX", 2, MANY)(_push_planner(_RIGHT, may_create=False))
COMMANDS.plan("LPOP", 1, 2)(_pop_planner(_LEFT))
COMMANDS.plan("RPOP", 1, 2)(_pop_planner(_RIGHT))


@COMMANDS.atomic_plan("LMOVE", 4)
def _move(arguments: Request) -> CommandPlan:
    source, target, source_side, target_side = arguments
    source_end = _parse_end(source_side)
    target_end = _parse_end(target_side)
    # The popped item, if any, on its way from `pop_source` to `push_target`.
    moved: list[bytes] = []

    def rotate(items: ListItems) -> tuple[bool, Reply]:
        moved[:] = items.pop(1, is_left=source_end.is_left)
        items.add(moved, is_left=target_end.is_left)
        return bool(moved), moved[0] if moved else None

    def pop_source(items: ListItems) -> tuple[bool, Reply]:
        moved[:] = items.pop(1, is_left=source_end.is_left)
        return bool(moved), None

    def push_target(document: Document | None, now_ms: int) -> KeyOutcome:
        if not moved:
            return KeyOutcome(document, None)
        items = content_of(document, ListItems)
        items = ListItems() if items is None else items
        items.add(moved, is_left=target_end.is_left)
        return KeyOutcome(
            with_content(document, items), moved[0], (f"{target_end.event_prefix}push",)
        )

    if source == target:
        events = f"{source_end.event_prefix}pop", f"{target_end.event_prefix}push"
        return write_plan(source, ListItems, rotate, *events, preload=ON_DEMAND)
    pop_plan = write_plan(
        source, ListItems, pop_source, f"{source_end.event_prefix}pop", preload=ON_DEMAND
    )
    return CommandPlan(
        [*pop_plan.steps, KeyStep(target, PutBackChange(push_target))], lambda replies: replies[-1]
    )


COMMANDS.atomic_plan("RPOPLPUSH", 2)(lambda arguments: _move([*arguments, b"RIGHT", b"LEFT"]))
_POP_PLANNERS: Final = {b"LEFT": _pop_planner(_LEFT), b"RIGHT": _pop_planner(_RIGHT)}
COMMANDS.atomic_plan("LMPOP", 3, MANY)(lambda arguments: multi_pop_plan(arguments, _POP_PLANNERS))


# Waiting for an item -----------------------------------------------------------------------


def _put_back_planner(end: _End) -> PutBack:
    """Return a function that plans how to undo a pop from `end`, restoring the items' order."""
    push = _push_planner(end, may_create=True)
    return lambda key, popped: push([key, *reversed(popped)])


_PUT_BACK: Final = {b"LEFT": _put_back_planner(_LEFT), b"RIGHT": _put_back_planner(_RIGHT)}

COMMANDS.task("BLPOP", 2, MANY)(blocking_pop_handler(_pop_planner(_LEFT), _PUT_BACK[b"LEFT"]))
COMMANDS.task("BRPOP", 2, MANY)(blocking_pop_handler(_pop_planner(_RIGHT), _PUT_BACK[b"RIGHT"]))


@COMMANDS.task("BLMOVE", 5)
async def _blocking_move(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    *lmove_arguments, timeout = arguments
    source, target, source_side, target_side = lmove_arguments

    async def undo_move(moved: Reply) -> None:
        """Undo the move for a client that has left, if the item is still where it was put."""

        async def move_back(snapshot: Keyspace) -> None:
            index = b"0" if _parse_end(target_side).is_left else b"-1"
            if await snapshot.execute(_item_at([target, index])) == moved:
                await snapshot.execute_all_or_nothing(
                    _move([target, source, target_side, source_side])
                )

        # The check and the move are one transaction, so that nobody takes the item in between.
        await run_transaction(keyspace, move_back)

    call = Call(COMMANDS["LMOVE"], lmove_arguments)

    async def try_move(key: bytes) -> Reply:
        # Reading the length raises WRONGTYPE for a source of another type, which tells a blocked
        # client to keep waiting. LMOVE would return that as its reply.
        has_items = await keyspace.execute(_length([key]))
        return await run(client, call) if has_items else None

    return await block_on_call(
        client, keyspace, call, lmove_arguments[:1], timeout, undo_move, try_move
    )


@COMMANDS.task("BRPOPLPUSH", 3)
async def _blocking_move_right_to_left(
    client: ClientState, keyspace: Keyspace, arguments: Request
) -> Reply:
    return await _blocking_move(client, keyspace, [*arguments[:2], b"RIGHT", b"LEFT", arguments[2]])


COMMANDS.task("BLMPOP", 4, MANY)(blocking_multi_pop_handler(COMMANDS["LMPOP"], _PUT_BACK))


# Reading -----------------------------------------------------------------------------------


@COMMANDS.plan("LLEN", 1)
def _length(arguments: Request) -> CommandPlan:
    return read_plan(arguments[0], _EMPTY, len, preload=ON_DEMAND)


@COMMANDS.plan("LINDEX", 2)
def _item_at(arguments: Request) -> CommandPlan:
    key, index_text = arguments

    def answer(items: ListItems) -> Reply:
        if not items:
            return None
        index = integer(index_text)  # As in Redis, the index is not checked for a missing key.
        if index < 0:
            index += len(items)
        found = items.between(index, index + 1) if index >= 0 else []
        return found[0] if found else None

    return read_plan(key, _EMPTY, answer, preload=ON_DEMAND)


def _slice_bounds(items: ListItems, start: int, end: int) -> tuple[int, int]:
    """Convert Redis' inclusive indexes to the start and stop of a Python slice.

    Negative indexes count from the end of the list.
    """
    first = max(0, start + len(items)) if start < 0 else start
    last = end + len(items) if end < 0 else end
    return first, min(len(items), last + 1)


@COMMANDS.plan("LRANGE", 3)
def _range(arguments: Request) -> CommandPlan:
    key, *index_texts = arguments
    start, end = map(integer, index_texts)
    return read_plan(key, _EMPTY, lambda items: items.between(*_slice_bounds(items, start, end)))


@COMMANDS.plan("LPOS", 2, MANY)
def _find_positions(arguments: Request) -> CommandPlan:
    key, wanted, *options = arguments
    rank = 1
    count = None
    max_length = 0
    for option in options_in(options, {b"RANK": 1, b"COUNT": 1, b"MAXLEN": 1}):
        match option:
            case [b"RANK", number]:
                rank = integer(number)
                if not rank:
                    raise CommandError(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the"
                        " second ... or use negative to start from the end of the list"
                    )
            case [b"COUNT", number]:
                count = integer(number, "ERR COUNT can't be negative", least=0)
            case [b"MAXLEN", number]:
                max_length = integer(number, "ERR MAXLEN can't be negative", least=0)
            case _:
                raise CommandError(SYNTAX_ERROR)

    def answer(items: ListItems) -> Reply:
        # For both MAXLEN and COUNT, 0 means no limit.
        matches = items.indexes_of(wanted, from_left=rank > 0, examined_max=max_length)
        ranked = islice(matches, abs(rank) - 1, None)  # RANK says which match is returned first.
        return next(ranked, None) if count is None else [*islice(ranked, count or None)]

    return read_plan(key, _EMPTY, answer)


# Changing ----------------------------------------------------------------------------------


@COMMANDS.plan("LSET", 3)
def _set(arguments: Request) -> CommandPlan:
    key, index_text, new_item = arguments

    def change(items: ListItems) -> tuple[bool, Reply]:
        if not items:
            raise CommandError("ERR no such key")
        index = integer(index_text)
        if not -len(items) <= index < len(items):
            raise CommandError("ERR index out of range")
        items[index % len(items)] = new_item
        return True, OK

    return write_plan(key, ListItems, change, "lset", preload=ON_DEMAND)


@COMMANDS.plan("LTRIM", 3)
def _trim(arguments: Request) -> CommandPlan:
    key, *index_texts = arguments
    start, end = map(integer, index_texts)

    def change(items: ListItems) -> tuple[bool, Reply]:
        length_before = len(items)
        items.trim(*_slice_bounds(items, start, end))
        return len(items) < length_before, OK

    return write_plan(key, ListItems, change, "ltrim", preload=ON_DEMAND)


@COMMANDS.plan("LREM", 3)
def _remove(arguments: Request) -> CommandPlan:
    key, count_text, unwanted = arguments
    count = integer(count_text)

    def change(items: ListItems) -> tuple[bool, Reply]:
        # A negative count removes the last matches, a positive one the first, and 0 all.
        matches = items.indexes_of(unwanted, from_left=count >= 0)
        indexes = [*islice(matches, min(abs(count), len(items)) or None)]
        if indexes:
            items.remove_at(indexes)
        return bool(indexes), len(indexes)

    return write_plan(key, ListItems, change, "lrem")


@COMMANDS.plan("LINSERT", 4)
def _insert(arguments: Request) -> CommandPlan:
    key, where, pivot, new_item = arguments
    if where.upper() not in (b"BEFORE", b"AFTER"):
        raise CommandError(SYNTAX_ERROR)
    is_after = where.upper() == b"AFTER"

    def change(items: ListItems) -> tuple[bool, Reply]:
        index = next(items.indexes_of(pivot, from_left=True), None)
        if index is None:
            # Redis replies -1 if the pivot is missing, and 0 if the key is.
            return False, -1 if items else 0
        items.insert_next_to(index, new_item, is_after=is_after)
        return True, len(items)

    return write_plan(key, ListItems, change, "linsert")
