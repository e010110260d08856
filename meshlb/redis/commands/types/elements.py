"""Code that commands on hashes, sets and sorted sets share: reads, removal, random draws and scans.

"Element" covers both the fields of a hash and the members of a set. Most functions here return a
planner, which parses a command's arguments into a `CommandPlan` (see `keys.changes`). Their
parameter `empty` is an empty collection of the right type, which stands in for a missing key.

A large key keeps most of its elements in separate values, called parts, by the elements' hashes. An
element has to be loaded before it is used: either in advance (`preload`), or by the command itself
(`ON_DEMAND`). If a part is not in memory yet, the command is aborted and run again.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Any, Final, NamedTuple

from meshlb.errors import RedisLimit
from meshlb.redis.commands.table import Planner
from meshlb.redis.in_steps import Steps, list_in_steps
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PausableChange,
    long_read_plan,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.document import Document, HashFields, SetMembers
from meshlb.redis.keys.elements import HASH_SPACE_SIZE, PARTS_AT_ONCE_MAX
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.patterns import compile_glob
from meshlb.redis.protocol.replies import MapReply, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import within_limit
from meshlb.redis.time_slices import STEPS_PER_SLICE

PATTERN_BYTES_MAX: Final = 4 * 1024
"""The longest glob pattern for the names of keys or elements.

A key has at most 479 bytes, and the names in a hash are rarely longer. Compiling a pattern of 100
kB would take seconds, in which no client is served.
"""

DRAWN_MAX: Final = 65_536
"""The most elements that a negative count may request, as in `SRANDMEMBER key -5`."""

ELEMENTS_PER_DRAW: Final = 32
"""If a draw asks for more than one in this many of a key's elements, the whole key is loaded.

Drawing one element from a part takes as long as loading this many elements.
"""

CURSOR_MAX: Final = 2**64 - 1
"""Redis' cursors are 64-bit integers."""

_CURSOR_DIGITS_MAX: Final = len(str(CURSOR_MAX))


def read_all_planner[C: (HashFields, SetMembers, Scores)](
    empty: C, make_reply: Callable[..., Reply]
) -> Planner:
    """Return a planner that replies from the whole content of a key, as for HGETALL."""

    def plan(arguments: Request) -> CommandPlan:
        (key,) = arguments
        return read_plan(key, empty, make_reply)

    return plan


def read_elements_planner[C: (HashFields, SetMembers, Scores)](
    empty: C, make_reply: Callable[..., Reply]
) -> Planner:
    """Return a planner for a read of only the named elements, such as `HGET key a`.

    `make_reply` gets the key's content and the names. The size of a key is known without loading
    any element, so this also suits commands such as HLEN.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *names = arguments
        return read_plan(key, empty, lambda elements: make_reply(elements, *names), names)

    return plan


def read_each_planner[C: (HashFields, SetMembers, Scores)](
    empty: C, read: Callable[[C, bytes], Reply]
) -> Planner:
    """Return a planner whose reply lists what `read` returns for each name, as for HMGET."""

    def plan(arguments: Request) -> CommandPlan:
        key, *names = arguments

        def answer(elements: C) -> Steps[Reply]:
            elements.load_with_pauses(names)
            return within_limit((yield from list_in_steps(map(read, repeat(elements), names))))

        return long_read_plan(key, empty, answer)

    return plan


def remove_planner[C: (HashFields, SetMembers, Scores)](
    content_type: type[C], event: str
) -> Planner:
    """Return the planner of a command that removes elements, and replies how many existed.

    `event` is the name of its keyspace notification.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *names = arguments

        def remove(elements: C) -> tuple[bool, Reply]:
            count = remove_all(elements, names)
            return count > 0, count

        return write_plan(key, content_type, remove, event, preload=names)

    return plan


def remove_all[C: (HashFields, SetMembers, Scores)](elements: C, names: Iterable[bytes]) -> int:
    """Remove the named elements, which have to be loaded; return how many of them existed."""
    size_before = len(elements)
    for name in names:
        if name in elements:
            del elements[name]
    return size_before - len(elements)


class RandomDraw:
    """Draws `count` different random elements, or `-count` that may repeat if it is negative."""

    def __init__(self, count: int) -> None:
        """Raise a `CommandError` if too many elements are requested."""
        if count < -DRAWN_MAX:
            raise CommandError(
                f"ERR value is out of range: at most {DRAWN_MAX:,} elements can be drawn",
                limit=RedisLimit.DRAWN_ELEMENTS,
            )
        self._count = count
        self.reseed()

    def reseed(self) -> None:
        """Choose a new random seed.

        With the same seed, `pick_from` picks the same elements again. So a command that is run
        again after missing parts were loaded does not ask for yet other parts.
        """
        self._seed = random.getrandbits(64)

    def pick_from[C: (HashFields, SetMembers, Scores)](self, elements: C) -> Steps[list[bytes]]:
        """Return the names of the randomly chosen elements."""
        count = self._count
        if not elements:
            return []

        rng = random.Random(self._seed)  # The choice need not be cryptographically secure.
        is_small = elements.division is None  # The key has no parts.
        if is_small or abs(count) * ELEMENTS_PER_DRAW > len(elements):
            elements.load_with_pauses()
            self.reseed()  # No part can be missing now, and another request may come in a pause.
            names = yield from list_in_steps(elements)
            if count < 0:
                return (yield from list_in_steps(rng.choice(names) for _ in range(-count)))
            return (yield from list_in_steps(islice(_in_random_order(names, rng), count)))

        # A few elements of a large key are drawn one by one, which loads only some parts.
        drawn: list[bytes] = []
        distinct: set[bytes] = set()
        while len(drawn) < abs(count):
            name = elements.random_name(rng)
            if count < 0 or name not in distinct:
                distinct.add(name)
                drawn.append(name)
            if len(drawn) % STEPS_PER_SLICE == 0:
                yield
        return drawn


def _in_random_order(names: list[bytes], rng: random.Random) -> Iterator[bytes]:
    """Remove and yield one random item of `names` after the other."""
    while names:
        index = rng.randrange(len(names))
        names[index], names[-1] = names[-1], names[index]
        yield names.pop()


def random_draw_planner[C: (HashFields, SetMembers, Scores)](
    empty: C, values_option: bytes | None = None
) -> Planner:
    """Return the planner of SRANDMEMBER, HRANDFIELD or ZRANDMEMBER: `key [count [option]]`.

    `values_option` is the option that requests the elements' values too, such as WITHSCORES.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *options = arguments
        count = integer(options[0]) if options else 1
        draw = RandomDraw(count)
        if len(options) > 1 and options[1].upper() != values_option:
            raise CommandError(SYNTAX_ERROR)

        def answer(elements: C) -> Steps[Reply]:
            names = yield from draw.pick_from(elements)
            # Without a count, the reply is a single element instead of an array.
            reply: Reply = names if options else next(iter(names), None)
            if len(options) > 1:
                elements.load_with_pauses(names)
                reply = MapReply((yield from list_in_steps((it, elements[it]) for it in names)))
            draw.reseed()  # The plan may be cached, and the next request needs a new choice.
            return within_limit(reply) if count < 0 else reply

        return long_read_plan(key, empty, answer)

    return plan


class ScanOptions(NamedTuple):
    """The arguments of SCAN and similar commands."""

    cursor: int
    pattern: bytes = b"*"
    limit: int = 10
    """The option COUNT: about how many names to examine in one call."""
    type_name: str | None = None


def glob_matcher(pattern: bytes) -> Callable[[bytes], object]:
    """Return a function that tells whether a name matches `pattern`.

    Raises:
        CommandError: the pattern is too long.
    """
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(
            f"ERR a pattern may have at most {PATTERN_BYTES_MAX:,} bytes", limit=RedisLimit.PATTERN
        )
    return compile_glob(pattern).fullmatch


def parse_scan_options(arguments: Request, *, has_type: bool = False) -> ScanOptions:
    """Parse a cursor and the options after it; `has_type` allows TYPE, which only SCAN has."""
    cursor, *unparsed = arguments
    is_number = cursor.isdigit() and len(cursor) <= _CURSOR_DIGITS_MAX
    if not is_number or int(cursor) > CURSOR_MAX:
        raise CommandError("ERR invalid cursor")
    options = ScanOptions(int(cursor))
    for option in options_in(unparsed, {b"MATCH": 1, b"COUNT": 1, b"TYPE": 1}):
        match option:
            case [b"MATCH", pattern]:
                options = options._replace(pattern=pattern)
            case [b"COUNT", number]:
                options = options._replace(limit=integer(number))
                if options.limit < 1:
                    raise CommandError(SYNTAX_ERROR)
            case [b"TYPE", name] if has_type:
                options = options._replace(type_name=name.decode(errors="replace").lower())
            case _:
                raise CommandError(SYNTAX_ERROR)
    return options


def scan_planner[C: (HashFields, SetMembers, Scores)](
    empty: C, flatten: Callable[[dict[bytes, Any]], Sequence[Reply]]
) -> Planner:
    """Return the planner of HSCAN, SSCAN or ZSCAN, which read a key part by part.

    `flatten` turns the matching elements into the flat list of the reply. A cursor is an element's
    hash, so it is valid at every node, and stays valid however the parts change.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, *scan_arguments = arguments
        cursor, pattern, count, _ = parse_scan_options(scan_arguments)
        matches = glob_matcher(pattern)

        def scan(elements: C) -> Reply:
            next_hash = cursor
            scanned: dict[bytes, Any] = {}
            for _ in range(PARTS_AT_ONCE_MAX):
                is_at_end = next_hash >= HASH_SPACE_SIZE  # No hash is that high.
                if is_at_end or len(scanned) >= count:
                    break
                # This reads up to the end of one part.
                part_elements, next_hash = elements.scan_from(next_hash)
                scanned.update(part_elements)
            matching = {name: scanned[name] for name in scanned if matches(name)}
            return [b"%d" % (next_hash if next_hash < HASH_SPACE_SIZE else 0), flatten(matching)]

        return read_plan(key, empty, scan, preload=ON_DEMAND)

    return plan


def store_plan(
    steps: Sequence[KeyStep],
    target: bytes,
    make_content: Callable[[], Steps[SetMembers | Scores | ListItems]],
    event: str,
) -> CommandPlan:
    """Return the plan of a command that stores its result in a key, such as SINTERSTORE.

    The plan runs `steps`, and then replaces the value of `target` with what `make_content` returns.
    An empty result deletes `target`. The reply is the size of the result. `event` is the name of
    the keyspace notification.
    """

    def write_target(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
        result = yield from make_content()
        if not result:
            return KeyOutcome(None, 0, () if document is None else ("del",))
        return KeyOutcome(Document(result), len(result), (event,))

    return CommandPlan(
        [*steps, KeyStep(target, PausableChange(write_target))],
        lambda replies: replies[-1],
        reads_all_elements=True,
    )
