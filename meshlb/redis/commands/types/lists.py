"""Commands on lists, such as LPUSH and BLPOP.

Each is registered with its name and its least and greatest number of arguments:

- `COMMANDS.plan`: the function returns a pure change of one key; see `keys.changes`.
- `COMMANDS.ordered`: it returns changes of several keys, which run in order and atomically.
- `COMMANDS.task`: it is async, because the command may block.
"""

from typing import Final, NamedTuple

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.running import Call, run
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.queues import (
    PutBack,
    blocking_pop,
    blocking_pop_of_first,
    popping_first,
    until_done,
)
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    content_of,
    read_plan,
    with_content,
    write_plan,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.list_items import Items
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer
from meshlb.redis.protocol.replies import NO_ARRAY, OK, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.atomic import at_once

COMMANDS: Final = CommandTable()

_EMPTY: Final = Items()


class _End(NamedTuple):
    """One of the two ends of a list."""

    letter: str
    is_left: bool


_LEFT, _RIGHT = _End("l", is_left=True), _End("r", is_left=False)


def _parse_end(word: bytes) -> _End:
    match word.upper():
        case b"LEFT":
            return _LEFT
        case b"RIGHT":
            return _RIGHT
    raise CommandError(SYNTAX)


# The ends ----------------------------------------------------------------------------------


def _push_planner(end: _End, *, may_create: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *new = arguments

        def push(items: Items) -> tuple[bool, Reply]:
            if not items and not may_create:
                return False, 0
            items.add(new, is_left=end.is_left)
            return True, len(items)

        return write_plan(key, Items, push, f"{end.letter}push", preload=ON_DEMAND)

    return plan


def _pop_planner(end: _End) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        count = integer(options[0], NOT_POSITIVE, least=0) if options else 1

        def pop(items: Items) -> tuple[bool, Reply]:
            if not items:
                return False, NO_ARRAY if options else None
            taken = items.pop(count, is_left=end.is_left)
            return bool(taken), taken if options else taken[0]

        return write_plan(key, Items, pop, f"{end.letter}pop", preload=ON_DEMAND)

    return plan


COMMANDS.plan("LPUSH", 2, MANY)(_push_planner(_LEFT, may_create=True))
COMMANDS.plan("RPUSH", 2, MANY)(_push_planner(_RIGHT, may_create=True))
COMMANDS.plan("LPUSHX", 2, MANY)(_push_planner(_LEFT, may_create=False))
COMMANDS.plan("RPUSHX", 2, MANY)(_push_planner(_RIGHT, may_create=False))
COMMANDS.plan("LPOP", 1, 2)(_pop_planner(_LEFT))
COMMANDS.plan("RPOP", 1, 2)(_pop_planner(_RIGHT))


@COMMANDS.ordered("LMOVE", 4)
def _move(arguments: Request) -> CommandPlan:
    source, target, from_, to = arguments
    start = _parse_end(from_)
    end = _parse_end(to)
    moved: list[bytes] = []

    def rotate(items: Items) -> tuple[bool, Reply]:
        moved[:] = items.pop(1, is_left=start.is_left)
        items.add(moved, is_left=end.is_left)
        return bool(moved), moved[0] if moved else None

    def pop(items: Items) -> tuple[bool, Reply]:
        moved[:] = items.pop(1, is_left=start.is_left)
        return bool(moved), None

    def put(document: Document | None, now_ms: int) -> KeyOutcome:
        if not moved:
            return KeyOutcome(document, None)
        items = content_of(document, Items)
        items = Items() if items is None else items
        items.add(moved, is_left=end.is_left)
        return KeyOutcome(with_content(document, items), moved[0], (f"{end.letter}push",))

    if source == target:
        events = f"{start.letter}pop", f"{end.letter}push"
        return write_plan(source, Items, rotate, *events, preload=ON_DEMAND)
    taking = write_plan(source, Items, pop, f"{start.letter}pop", preload=ON_DEMAND)
    return CommandPlan([*taking.steps, KeyEdit(target, put)], lambda replies: replies[-1])


COMMANDS.ordered("RPOPLPUSH", 2)(lambda arguments: _move([*arguments, b"RIGHT", b"LEFT"]))
_POPS: Final = {b"LEFT": _pop_planner(_LEFT), b"RIGHT": _pop_planner(_RIGHT)}
COMMANDS.ordered("LMPOP", 3, MANY)(lambda arguments: popping_first(arguments, _POPS))


# Waiting for an item -----------------------------------------------------------------------


def _putting_back(end: _End) -> PutBack:
    push = _push_planner(end, may_create=True)
    return lambda key, taken: push([key, *reversed(taken)])


_PUT_BACK: Final = {b"LEFT": _putting_back(_LEFT), b"RIGHT": _putting_back(_RIGHT)}

COMMANDS.task("BLPOP", 2, MANY)(blocking_pop(_pop_planner(_LEFT), _PUT_BACK[b"LEFT"]))
COMMANDS.task("BRPOP", 2, MANY)(blocking_pop(_pop_planner(_RIGHT), _PUT_BACK[b"RIGHT"]))


@COMMANDS.task("BLMOVE", 5)
async def _wait_and_move(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    *request, timeout = arguments
    source, target, from_, to = request

    async def give_back(moved: Reply) -> None:
        async def move_back(copy: Keyspace) -> None:
            index = b"0" if _parse_end(to).is_left else b"-1"
            if await copy.carry_out(_item([target, index])) == moved:  # Nobody else has taken it.
                await copy.carry_out_at_once(_move([target, source, to, from_]))

        await at_once(keyspace, move_back)

    call = Call(COMMANDS["LMOVE"], request)

    async def take_from(key: bytes) -> Reply:
        has_items = await keyspace.carry_out(_length([key]))
        return await run(client, call) if has_items else None

    return await until_done(client, keyspace, call, request[:1], timeout, give_back, take_from)


@COMMANDS.task("BRPOPLPUSH", 3)
async def _wait_and_move_to_front(
    client: ClientState, keyspace: Keyspace, arguments: Request
) -> Reply:
    return await _wait_and_move(client, keyspace, [*arguments[:2], b"RIGHT", b"LEFT", arguments[2]])


COMMANDS.task("BLMPOP", 4, MANY)(blocking_pop_of_first(COMMANDS["LMPOP"], _PUT_BACK))


# Reading -----------------------------------------------------------------------------------


@COMMANDS.plan("LLEN", 1)
def _length(arguments: Request) -> CommandPlan:
    return read_plan(arguments[0], _EMPTY, len, preload=ON_DEMAND)


@COMMANDS.plan("LINDEX", 2)
def _item(arguments: Request) -> CommandPlan:
    key, index_text = arguments

    def answer(items: Items) -> Reply:
        if not items:
            return None
        index = integer(index_text)
        index += len(items) if index < 0 else 0
        found = items.between(index, index + 1) if index >= 0 else []
        return found[0] if found else None

    return read_plan(key, _EMPTY, answer, preload=ON_DEMAND)


def _slice_bounds(items: Items, start: int, end: int) -> tuple[int, int]:
    """Return the range of the items from `start` to `end`; negative numbers count from the end."""
    first = max(0, start + len(items)) if start < 0 else start
    last = end + len(items) if end < 0 else end
    return first, min(len(items), last + 1)


@COMMANDS.plan("LRANGE", 3)
def _range(arguments: Request) -> CommandPlan:
    key, *ends = arguments
    start, end = map(integer, ends)
    return read_plan(key, _EMPTY, lambda items: items.between(*_slice_bounds(items, start, end)))


@COMMANDS.plan("LPOS", 2, MANY)
def _find(arguments: Request) -> CommandPlan:
    key, wanted, *words = arguments
    rank = 1
    count = None
    max_length = 0
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"RANK", number, *words]:
                rank = integer(number)
                if not rank:
                    raise CommandError(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the"
                        " second ... or use negative to start from the end of the list"
                    )
            case [b"COUNT", number, *words]:
                count = integer(number, "ERR COUNT can't be negative", least=0)
            case [b"MAXLEN", number, *words]:
                max_length = integer(number, "ERR MAXLEN can't be negative", least=0)
            case _:
                raise CommandError(SYNTAX)

    def answer(present: Items) -> Reply:
        items = [*present]
        indexes = range(len(items)) if rank > 0 else range(len(items) - 1, -1, -1)
        found = [at for at in indexes[: max_length or None] if items[at] == wanted][abs(rank) - 1 :]
        if count is None:
            return found[0] if found else None
        return found[: count or None]

    return read_plan(key, _EMPTY, answer)


# Changing ----------------------------------------------------------------------------------


@COMMANDS.plan("LSET", 3)
def _set(arguments: Request) -> CommandPlan:
    key, index_text, new = arguments

    def change(items: Items) -> tuple[bool, Reply]:
        if not items:
            raise CommandError("ERR no such key")
        index = integer(index_text)
        if not -len(items) <= index < len(items):
            raise CommandError("ERR index out of range")
        items[index % len(items)] = new
        return True, OK

    return write_plan(key, Items, change, "lset", preload=ON_DEMAND)


@COMMANDS.plan("LTRIM", 3)
def _trim(arguments: Request) -> CommandPlan:
    key, *ends = arguments
    start, end = map(integer, ends)

    def change(items: Items) -> tuple[bool, Reply]:
        before = len(items)
        items.trim(*_slice_bounds(items, start, end))
        return len(items) < before, OK

    return write_plan(key, Items, change, "ltrim", preload=ON_DEMAND)


@COMMANDS.plan("LREM", 3)
def _remove(arguments: Request) -> CommandPlan:
    key, number, unwanted = arguments
    count = integer(number)

    def change(present: Items) -> tuple[bool, Reply]:
        items = [*present]
        indexes = [at for at, item in enumerate(items) if item == unwanted]
        removed = {*(indexes[count:] if count < 0 else indexes[: count or None])}
        if removed:
            present.replace(item for at, item in enumerate(items) if at not in removed)
        return bool(removed), len(removed)

    return write_plan(key, Items, change, "lrem")


@COMMANDS.plan("LINSERT", 4)
def _insert(arguments: Request) -> CommandPlan:
    key, where, pivot, new = arguments
    if where.upper() not in (b"BEFORE", b"AFTER"):
        raise CommandError(SYNTAX)
    is_after = where.upper() == b"AFTER"

    def change(present: Items) -> tuple[bool, Reply]:
        items = [*present]
        if pivot not in items:
            return False, -1 if items else 0
        items.insert(items.index(pivot) + is_after, new)
        present.replace(items)
        return True, len(items)

    return write_plan(key, Items, change, "linsert")
