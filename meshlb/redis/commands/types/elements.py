"""Code that commands on hashes, sets and sorted sets share: removal, random draws and scans.

An *element* is a field or a member. A *planner* turns a request into a `CommandPlan`.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from meshlb.redis.commands.table import Planner
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.document import Document, Fields, Members
from meshlb.redis.keys.elements import PARTS_AT_ONCE_MAX, PLACES
from meshlb.redis.keys.list_items import Items
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.patterns import compiled
from meshlb.redis.protocol.replies import MapReply, Reply
from meshlb.redis.protocol.resp import Request

PATTERN_BYTES_MAX: Final = 4 * 1024
"""Size of a pattern for names.

A key has at most 479 bytes, and the names in a hash are rarely longer. To compile a pattern of 100
kB takes seconds, in which no client is served.
"""

DRAWN_MAX: Final = 65_536
"""The most elements that a negative count may request, as in `SRANDMEMBER key -5`."""

ELEMENTS_PER_DRAW: Final = 32
"""If a draw asks for more than one in this many elements, all are loaded.

To draw one element from a part takes as long as to load this many.
"""

CURSOR_MAX: Final = 2**64 - 1
"""Redis' cursors are 64-bit integers."""

_CURSOR_DIGITS_MAX: Final = len(str(CURSOR_MAX))

C = TypeVar("C", Fields, Members, Scores)


def asking(empty: C, answer: Callable[..., Reply]) -> Planner:
    """Return a planner for a read of the whole key, such as HGETALL; a missing key is `empty`."""

    def plan(arguments: Request) -> CommandPlan:
        (key,) = arguments
        return read_plan(key, empty, answer)

    return plan


def asking_about(empty: C, answer: Callable[..., Reply]) -> Planner:
    """Return a planner for a read of only the named elements, such as `HMGET key a b`."""

    def plan(arguments: Request) -> CommandPlan:
        key, *names = arguments
        return read_plan(key, empty, lambda elements: answer(elements, *names), names)

    return plan


def removing(kind: type[C], event: str) -> Planner:
    """Return the planner of a command that removes elements, and replies how many existed."""

    def plan(arguments: Request) -> CommandPlan:
        key, *gone = arguments

        def remove(elements: C) -> tuple[bool, Reply]:
            count = remove_all(elements, gone)
            return count > 0, count

        return write_plan(key, kind, remove, event, preload=gone)

    return plan


def remove_all(elements: C, gone: Iterable[bytes]) -> int:
    """Remove elements; return how many of them existed."""
    before = len(elements)
    for each in gone:
        if each in elements:
            del elements[each]
    return before - len(elements)


class Draw:
    """Draws `count` different random elements, or `-count` that may repeat if it is negative."""

    def __init__(self, count: int) -> None:
        """Raises a `CommandError` if too many are requested."""
        if count < -DRAWN_MAX:
            raise CommandError(
                f"ERR value is out of range: at most {DRAWN_MAX:,} elements can be drawn"
            )
        self._count = count
        self.restart()

    def restart(self) -> None:
        """Choose a new random seed.

        Until then `of` repeats its choice, so that it can be retried after missing parts are
        loaded.
        """
        self._seed = random.getrandbits(64)

    def of(self, elements: C) -> list[bytes]:
        """Return the names of the randomly chosen elements."""
        count = self._count
        if not elements:
            return []
        chance = random.Random(self._seed)  # no secret
        if elements.division is None or abs(count) * ELEMENTS_PER_DRAW > len(elements):
            elements.load()
            if count < 0:
                return chance.choices([*elements], k=-count)
            return chance.sample([*elements], min(count, len(elements)))
        if count < 0:
            return [elements.drawn(chance) for _ in range(-count)]
        found: dict[bytes, None] = {}
        while len(found) < count:
            found[elements.drawn(chance)] = None
        return [*found]


def drawing(empty: C, with_values: bytes | None = None) -> Planner:
    """Return the planner of SRANDMEMBER and similar commands.

    `with_values` is the option that requests the values of the elements, too.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        draw = Draw(integer(options[0]) if options else 1)
        if len(options) > 1 and options[1].upper() != with_values:
            raise CommandError(SYNTAX)

        def answer(elements: C) -> Reply:
            found = draw.of(elements)
            reply: Reply = found if options else next(iter(found), None)
            if len(options) > 1:
                elements.load(found)
                reply = MapReply((name, elements[name]) for name in found)
            draw.restart()  # The plan may be used again for the same request.
            return reply

        return read_plan(key, empty, answer, preload=ON_DEMAND)

    return plan


class ScanOptions(NamedTuple):
    """The arguments of SCAN and similar commands."""

    cursor: int
    pattern: bytes = b"*"
    limit: int = 10
    type_name: str | None = None


def matcher_of(pattern: bytes) -> Callable[[bytes], object]:
    """Return a function that tells whether a name matches `pattern`.

    Raises:
        CommandError: the pattern is too long.
    """
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR a pattern may have at most {PATTERN_BYTES_MAX:,} bytes")
    return compiled(pattern).fullmatch


def scan_options(arguments: Request, *, has_type: bool = False) -> ScanOptions:
    """Parse a cursor and the options after it; `has_type` allows TYPE, which only SCAN has."""
    cursor, *words = arguments
    is_number = cursor.isdigit() and len(cursor) <= _CURSOR_DIGITS_MAX
    if not is_number or int(cursor) > CURSOR_MAX:
        raise CommandError("ERR invalid cursor")
    found = ScanOptions(int(cursor))
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"MATCH", pattern, *words]:
                found = found._replace(pattern=pattern)
            case [b"COUNT", number, *words]:
                found = found._replace(limit=integer(number))
                if found.limit < 1:
                    raise CommandError(SYNTAX)
            case [b"TYPE", name, *words] if has_type:
                found = found._replace(type_name=name.decode(errors="replace").lower())
            case _:
                raise CommandError(SYNTAX)
    return found


def scanning(empty: C, listed: Callable[[dict[bytes, Any]], Sequence[Reply]]) -> Planner:
    """Return the planner of HSCAN and similar commands, which read a key part by part.

    `listed` returns the reply's items for some elements. A cursor is an element's hash, so it is
    valid at every node, and however the parts change.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *rest = arguments
        cursor, pattern, count, _ = scan_options(rest)
        matches = matcher_of(pattern)

        def scan(elements: C) -> Reply:
            place = cursor
            found: dict[bytes, Any] = {}
            for _ in range(PARTS_AT_ONCE_MAX):
                if place >= PLACES or len(found) >= count:
                    break
                more, place = elements.near(place)
                found.update(more)
            matching = {name: found[name] for name in found if matches(name)}
            return [b"%d" % (place if place < PLACES else 0), listed(matching)]

        return read_plan(key, empty, scan, preload=ON_DEMAND)

    return plan


def storing(
    steps: Sequence[KeyEdit],
    target: bytes,
    content: Callable[[], Members | Scores | Items],
    event: str,
) -> CommandPlan:
    """Return a plan that runs `steps`, and then replaces the value of `target` with `content`."""

    def put(document: Document | None, now_ms: int) -> KeyOutcome:
        new = content()
        if not new:
            return KeyOutcome(None, 0, () if document is None else ("del",))
        return KeyOutcome(Document(new), len(new), (event,))

    return CommandPlan([*steps, KeyEdit(target, put)], lambda replies: replies[-1], takes_all=True)
