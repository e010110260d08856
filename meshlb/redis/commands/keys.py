"""Commands on keys of any type, such as DEL, EXPIRE, RENAME and SCAN; also CONFIG GET and SET."""

import os
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

import trio

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import matcher_of, scan_options
from meshlb.redis.keys.changes import (
    DELETED_BY_NAME,
    SYNTAX,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyEdit,
    KeyOutcome,
    looking,
    with_expiry,
)
from meshlb.redis.keys.document import Document, type_name
from meshlb.redis.keys.elements import Elements
from meshlb.redis.keys.keyspace import DATABASES, KEYS_AT_A_TIME, Keyspace, after
from meshlb.redis.keys.list_items import Items
from meshlb.redis.keys.stream import EntryStream
from meshlb.redis.protocol.numbers import Expiry, integer
from meshlb.redis.protocol.patterns import literal_prefix
from meshlb.redis.protocol.replies import OK, ErrorReply, Reply, StatusReply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.turns import TaskPace, slices

KEYS_LISTED_MAX: Final = 100_000
"""Keys in one reply of KEYS; clients with more keys have to use SCAN."""

COMMANDS: Final = CommandTable()


# Numbers of keys ---------------------------------------------------------------------------


def _delete(document: Document | None, now_ms: int) -> KeyOutcome:
    if document is None:
        return KeyOutcome(None, 0, (DELETED_BY_NAME,))
    return KeyOutcome(None, 1, ("del", DELETED_BY_NAME))


def _is_there(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(document, int(document is not None))


def _counting(change: KeyChange, *, is_read: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        times = dict.fromkeys(arguments, 0)
        for key in arguments:
            times[key] = times[key] + 1 if is_read else 1  # A deleted key is counted once.

        def add_up(replies: Sequence[Reply]) -> Reply:
            return sum(n for n, reply in zip(times.values(), replies, strict=True) if reply)

        return CommandPlan([KeyEdit(key, change) for key in times], add_up, may_overlap=is_read)

    return plan


for _name in ("DEL", "UNLINK"):
    COMMANDS.plan(_name, 1, MANY)(_counting(_delete, is_read=False))
for _name in ("EXISTS", "TOUCH"):
    COMMANDS.plan(_name, 1, MANY)(_counting(_is_there, is_read=True))


def _name_type(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(
        document, StatusReply("none" if document is None else type_name(document.content))
    )


COMMANDS.plan("TYPE", 1)(lambda arguments: looking(arguments[0], _name_type))


# Expiry ------------------------------------------------------------------------------------

_CONDITIONS: Final = frozenset({b"NX", b"XX", b"GT", b"LT"})


def _expiring(command: str, unit_ms: int, *, is_absolute: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, amount, *words = arguments
        expiry = Expiry(integer(amount), unit_ms, is_absolute, command)
        conditions = {word.upper() for word in words}
        if unknown := conditions - _CONDITIONS:
            raise CommandError(f"ERR Unsupported option {unknown.pop().decode(errors='replace')}")
        if b"NX" in conditions and len(conditions) > 1:
            raise CommandError(
                "ERR NX and XX, GT or LT options at the same time are not compatible"
            )
        if conditions >= {b"GT", b"LT"}:
            raise CommandError("ERR GT and LT options at the same time are not compatible")

        def change(document: Document | None, now_ms: int) -> KeyOutcome:
            at_ms = expiry.at_ms(now_ms)
            if document is None or not _is_met(conditions, document.expires_at_ms, at_ms):
                return KeyOutcome(document, 0)
            if at_ms <= now_ms:
                return KeyOutcome(None, 1, ("del",))
            renewed = with_expiry(document, at_ms, now_ms, is_exact=is_absolute)
            return KeyOutcome(renewed, 1, ("expire",))

        return CommandPlan([KeyEdit(key, change)], may_overlap=expiry.is_ahead)

    return plan


def _is_met(conditions: set[bytes], before_ms: int, after_ms: int) -> bool:
    """Return whether an expiry may be replaced; 0 stands for none, which is later than any."""
    return not (
        (b"NX" in conditions and before_ms)
        or (b"XX" in conditions and not before_ms)
        or (b"GT" in conditions and (not before_ms or after_ms <= before_ms))
        or (b"LT" in conditions and 0 < before_ms <= after_ms)
    )


COMMANDS.plan("EXPIRE", 2, MANY)(_expiring("expire", 1_000, is_absolute=False))
COMMANDS.plan("PEXPIRE", 2, MANY)(_expiring("pexpire", 1, is_absolute=False))
COMMANDS.plan("EXPIREAT", 2, MANY)(_expiring("expireat", 1_000, is_absolute=True))
COMMANDS.plan("PEXPIREAT", 2, MANY)(_expiring("pexpireat", 1, is_absolute=True))


@COMMANDS.plan("PERSIST", 1)
def _persist(arguments: Request) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        if document is None or not document.expires_at_ms:
            return KeyOutcome(document, 0)
        return KeyOutcome(document._replace(expires_at_ms=0), 1, ("persist",))

    return CommandPlan([KeyEdit(arguments[0], change)])


def _ttl_planner(unit_ms: int, *, is_absolute: bool) -> Planner:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        if document is None:
            return KeyOutcome(None, -2)
        if not document.expires_at_ms:
            return KeyOutcome(document, -1)
        at_ms = document.expires_at_ms - (0 if is_absolute else now_ms)
        return KeyOutcome(document, (at_ms + unit_ms // 2) // unit_ms)

    return lambda arguments: looking(arguments[0], change)


COMMANDS.plan("TTL", 1)(_ttl_planner(1_000, is_absolute=False))
COMMANDS.plan("PTTL", 1)(_ttl_planner(1, is_absolute=False))
COMMANDS.plan("EXPIRETIME", 1)(_ttl_planner(1_000, is_absolute=True))
COMMANDS.plan("PEXPIRETIME", 1)(_ttl_planner(1, is_absolute=True))


# Renaming ----------------------------------------------------------------------------------


def _renaming(*, may_replace: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        source, target = arguments
        moved: list[Document] = []
        uid = os.urandom(16)

        def look(document: Document | None, now_ms: int) -> KeyOutcome:
            if document is None:
                raise CommandError("ERR no such key")
            content = document.content
            if isinstance(content, Elements | Items):  # The parts belong to the old key.
                content.load()
                content = content.undivided()
            elif isinstance(content, EntryStream):
                content.drop_expired(now_ms // 1_000)
                content = content.undivided(uid)
            moved[:] = [document._replace(content=content)]
            return KeyOutcome(document, OK if may_replace else 0)

        def look_at_target(document: Document | None, now_ms: int) -> KeyOutcome:
            if document is not None and not may_replace:
                moved.clear()
            return KeyOutcome(document, None)

        def leave(document: Document | None, now_ms: int) -> KeyOutcome:
            return KeyOutcome(None, 1, ("rename_from",)) if moved else KeyOutcome(document, 0)

        def put(document: Document | None, now_ms: int) -> KeyOutcome:
            return KeyOutcome(moved[0], 1, ("rename_to",)) if moved else KeyOutcome(document, 0)

        steps = [KeyEdit(source, look)]
        if source != target:
            steps += [KeyEdit(target, look_at_target), KeyEdit(source, leave), KeyEdit(target, put)]
        return CommandPlan(steps, lambda replies: OK if may_replace else replies[-1])

    return plan


COMMANDS.ordered("RENAME", 2)(_renaming(may_replace=True))
COMMANDS.ordered("RENAMENX", 2)(_renaming(may_replace=False))


# Lists of keys -----------------------------------------------------------------------------

CURSOR_BYTES: Final = 6
"""Size of a cursor, which has to be an exact number in JavaScript as well."""

_CURSORS: Final = 256**CURSOR_BYTES


def _cursor_at(key: bytes, prefix: bytes) -> int:
    """Return the cursor of `key` among keys that begin with `prefix`; several keys may share it."""
    return int.from_bytes(key[len(prefix) :][:CURSOR_BYTES].ljust(CURSOR_BYTES, b"\0"))


@COMMANDS.task("SCAN", 1, MANY)
async def _scan(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    """List keys from a cursor on; a cursor is a few bytes of a key, so it is valid at any node.

    Keys with the same cursor are returned together, so there may be more than COUNT says.
    """
    cursor, pattern, count, wanted_type = scan_options(arguments, has_type=True)
    cursor = min(cursor, _CURSORS - 1)
    count = min(count, KEYS_LISTED_MAX)
    found, following = await _keys_from(keyspace, cursor, literal_prefix(pattern), count)
    matches = matcher_of(pattern)
    matching: list[bytes] = []
    pace = TaskPace()
    for part in slices(found):
        matching += filter(matches, part)
        await pace.step()
    if wanted_type is not None:
        types = await keyspace.change_all([KeyEdit(key, _name_type) for key in matching])
        named = zip(matching, types, strict=True)
        matching = [key for key, name in named if name == wanted_type]
    return [b"%d" % following, matching]


async def _keys_from(
    keyspace: Keyspace, cursor: int, prefix: bytes, count: int
) -> tuple[list[bytes], int]:
    """Return `count` keys, plus any that share the last key's cursor, and the next cursor."""
    start = prefix + cursor.to_bytes(CURSOR_BYTES).rstrip(b"\0")
    found: list[bytes] = []
    limit = min(count + 1, KEYS_AT_A_TIME)
    while page := await keyspace.keys(start, prefix=prefix, limit=limit):
        found += page
        if len(found) > count:
            following = _cursor_at(found[count - 1], prefix) + 1
            if _cursor_at(found[-1], prefix) >= following:
                end = bisect_left(found, following, count, key=lambda key: _cursor_at(key, prefix))
                return found[:end], following
        start = after(page[-1])
        limit = KEYS_AT_A_TIME
        await trio.lowlevel.checkpoint()
    return found, 0


@COMMANDS.task("KEYS", 1)
async def _keys(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    matches = matcher_of(arguments[0])
    prefix = start = literal_prefix(arguments[0])
    found: list[bytes] = []
    while page := await keyspace.keys(start, prefix=prefix):
        found += filter(matches, page)
        if len(found) > KEYS_LISTED_MAX:
            raise CommandError(f"ERR more than {KEYS_LISTED_MAX:,} keys match: use SCAN")
        start = after(page[-1])
        await trio.lowlevel.checkpoint()
    return found


@COMMANDS.task("DBSIZE")
async def _count_keys(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    count, start = 0, b""
    while page := await keyspace.keys(start):
        count += len(page)
        start = after(page[-1])
        await trio.lowlevel.checkpoint()
    return count


async def _delete_all(keyspace: Keyspace) -> None:
    start = b""
    while page := await keyspace.keys(start):
        await _delete_page(keyspace, page)
        start = after(page[-1])


async def _delete_page(keyspace: Keyspace, page: Sequence[bytes]) -> None:
    for reply in await keyspace.change_all([KeyEdit(key, _delete_quietly) for key in page]):
        if isinstance(reply, ErrorReply):
            raise CommandError(reply)


async def _pages_of(keyspace: Keyspace) -> list[list[bytes]]:
    """Return all keys, in pages."""
    pages: list[list[bytes]] = []
    start = b""
    while page := await keyspace.keys(start):
        pages.append(page)
        start = after(page[-1])
        await trio.lowlevel.checkpoint()
    return pages


def _delete_quietly(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(None, 1)


@COMMANDS.task("FLUSHDB", 0, 1)
async def _flush(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    _check_flush_option(arguments)
    await _delete_all(keyspace)
    return OK


@COMMANDS.task("FLUSHALL", 0, 1)
async def _flush_all(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    _check_flush_option(arguments)
    for number in range(DATABASES):
        database = keyspace.database(number)
        # Expired streams leave their chunks behind. These are listed first, because a later chunk
        # may belong to a stream that a client has begun since the keys were deleted.
        chunk_pages = await _pages_of(database.chunks)
        await _delete_all(database)
        for page in chunk_pages:
            await _delete_page(database.chunks, page)
    return OK


def _check_flush_option(arguments: Request) -> None:
    if [word.upper() for word in arguments] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX)


# Keyspace notifications --------------------------------------------------------------------

_EVENTS: Final = b"notify-keyspace-events"


@COMMANDS.task("CONFIG|GET", 1, MANY)
async def _settings(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    """Answer only for `notify-keyspace-events`: keyspace notifications are always on."""
    return {_EVENTS: b"AKE"} if any(matcher_of(each)(_EVENTS) for each in arguments) else {}


@COMMANDS.task("CONFIG|SET", 2, MANY)
async def _set(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    if {name.lower() for name in arguments[::2]} == {_EVENTS}:
        return OK
    raise CommandError("ERR CONFIG SET is not supported: a meshlb node is configured by its file")
