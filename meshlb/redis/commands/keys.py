"""Commands on keys of any type, such as DEL, EXPIRE, RENAME and SCAN; also CONFIG GET and SET.

Most are implemented by a planner, which parses the arguments and returns a `CommandPlan`. Each step
of that plan is a pure function. It gets the `Document` that one key holds (None for a missing key)
and the time, and returns `KeyOutcome(new document, reply, keyspace events)`. See `keys.changes`.

Commands are registered with their minimum and maximum number of arguments. The steps of an
`atomic_plan` run in order and atomically; a `task` is an async function instead of a planner.
"""

import os
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import compress
from typing import Final

import trio

from meshlb.errors import RedisLimit
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import glob_matcher, parse_scan_options
from meshlb.redis.keys.changes import (
    DELETED_BY_NAME,
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyOutcome,
    KeyStep,
    UniformSteps,
    read_only_plan,
    with_expiry,
)
from meshlb.redis.keys.document import Document, type_name
from meshlb.redis.keys.elements import Elements
from meshlb.redis.keys.keyspace import DATABASES, KEYS_PER_PAGE, Keyspace, key_after
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.keys.stream import EntryStream
from meshlb.redis.protocol.numbers import Expiry, integer
from meshlb.redis.protocol.patterns import literal_prefix
from meshlb.redis.protocol.replies import OK, ErrorReply, Reply, StatusReply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.time_slices import TaskPace, in_batches

KEYS_LISTED_MAX: Final = 100_000
"""The most keys in one reply of KEYS; clients with more keys have to use SCAN."""

COMMANDS: Final = CommandTable()


# DEL, EXISTS and TYPE ----------------------------------------------------------------------


def _delete(document: Document | None, now_ms: int) -> KeyOutcome:
    # `DELETED_BY_NAME` is for the store, also if the key seems to be missing. While the cluster's
    # clock is only estimated, the store hides an expired value but keeps it, and it could reappear.
    if document is None:
        return KeyOutcome(None, 0, (DELETED_BY_NAME,))
    return KeyOutcome(None, 1, ("del", DELETED_BY_NAME))


def _exists(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(document, int(document is not None))


def _key_count_planner(change: KeyChange, *, is_read: bool) -> Planner:
    """Return a planner that applies `change` to each key, and counts the replies that are 1."""

    def plan(arguments: Request) -> CommandPlan:
        if len(arguments) == 1:
            return CommandPlan([KeyStep(arguments[0], change)], may_run_concurrently=is_read)
        steps = UniformSteps(arguments, change)

        def add_up(replies: Sequence[Reply]) -> Reply:
            found = {*compress(steps.distinct_keys, replies)}
            # As in Redis, `EXISTS a a` counts the key twice, but `DEL a a` only once.
            return sum(map(found.__contains__, arguments)) if is_read else len(found)

        return CommandPlan(steps, add_up, may_run_concurrently=is_read)

    return plan


for _name in ("DEL", "UNLINK"):
    COMMANDS.plan(_name, 1, MANY)(_key_count_planner(_delete, is_read=False))
for _name in ("EXISTS", "TOUCH"):
    COMMANDS.plan(_name, 1, MANY)(_key_count_planner(_exists, is_read=True))


def _read_type(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(
        document, StatusReply("none" if document is None else type_name(document.content))
    )


COMMANDS.plan("TYPE", 1)(lambda arguments: read_only_plan(arguments[0], _read_type))


# Expiry ------------------------------------------------------------------------------------

_EXPIRE_CONDITIONS: Final = frozenset({b"NX", b"XX", b"GT", b"LT"})


def _expire_planner(command: str, unit_ms: int, *, is_absolute: bool) -> Planner:
    """Return the planner of EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT.

    Args:
        command: the command's name, for error messages.
        unit_ms: the unit of the time argument: 1,000 for seconds.
        is_absolute: whether that argument is a Unix time instead of a duration.
    """

    def plan(arguments: Request) -> CommandPlan:
        key, amount, *options = arguments
        expiry = Expiry(integer(amount), unit_ms, is_absolute, command)
        conditions = {word.upper() for word in options}
        if unknown := conditions - _EXPIRE_CONDITIONS:
            raise CommandError(f"ERR Unsupported option {unknown.pop().decode(errors='replace')}")
        if b"NX" in conditions and len(conditions) > 1:
            raise CommandError(
                "ERR NX and XX, GT or LT options at the same time are not compatible"
            )
        if conditions >= {b"GT", b"LT"}:
            raise CommandError("ERR GT and LT options at the same time are not compatible")

        def change(document: Document | None, now_ms: int) -> KeyOutcome:
            expires_at_ms = expiry.at_ms(now_ms)
            if document is None or not _may_replace_expiry(
                conditions, document.expires_at_ms, expires_at_ms
            ):
                return KeyOutcome(document, 0)
            if expires_at_ms <= now_ms:  # An expiry in the past deletes the key.
                return KeyOutcome(None, 1, ("del",))
            return KeyOutcome(with_expiry(document, expires_at_ms), 1, ("expire",))

        return CommandPlan([KeyStep(key, change)], is_renewal=True)

    return plan


def _may_replace_expiry(conditions: set[bytes], old_expiry_ms: int, new_expiry_ms: int) -> bool:
    """Return whether NX, XX, GT and LT allow the expiry `old_expiry_ms` to become `new_expiry_ms`.

    An `old_expiry_ms` of 0 means that the key never expires, which is later than any time.
    """
    return not (
        (b"NX" in conditions and old_expiry_ms)
        or (b"XX" in conditions and not old_expiry_ms)
        or (b"GT" in conditions and (not old_expiry_ms or new_expiry_ms <= old_expiry_ms))
        or (b"LT" in conditions and 0 < old_expiry_ms <= new_expiry_ms)
    )


COMMANDS.plan("EXPIRE", 2, MANY)(_expire_planner("expire", 1_000, is_absolute=False))
COMMANDS.plan("PEXPIRE", 2, MANY)(_expire_planner("pexpire", 1, is_absolute=False))
COMMANDS.plan("EXPIREAT", 2, MANY)(_expire_planner("expireat", 1_000, is_absolute=True))
COMMANDS.plan("PEXPIREAT", 2, MANY)(_expire_planner("pexpireat", 1, is_absolute=True))


@COMMANDS.plan("PERSIST", 1)
def _persist(arguments: Request) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        if document is None or not document.expires_at_ms:
            return KeyOutcome(document, 0)
        return KeyOutcome(document._replace(expires_at_ms=0), 1, ("persist",))

    return CommandPlan([KeyStep(arguments[0], change)])


def _ttl_planner(unit_ms: int, *, is_absolute: bool) -> Planner:
    """Return the planner of TTL or PTTL, or with `is_absolute` of EXPIRETIME or PEXPIRETIME.

    As in Redis, the reply is -2 for a missing key, and -1 for a key that never expires.
    """

    def read_ttl(document: Document | None, now_ms: int) -> KeyOutcome:
        if document is None:
            return KeyOutcome(None, -2)
        if not document.expires_at_ms:
            return KeyOutcome(document, -1)
        reply_ms = document.expires_at_ms - (0 if is_absolute else now_ms)
        rounded = (reply_ms + unit_ms // 2) // unit_ms
        return KeyOutcome(document, rounded)

    return lambda arguments: CommandPlan(
        [KeyStep(arguments[0], read_ttl)], may_run_concurrently=True
    )


COMMANDS.plan("TTL", 1)(_ttl_planner(1_000, is_absolute=False))
COMMANDS.plan("PTTL", 1)(_ttl_planner(1, is_absolute=False))
COMMANDS.plan("EXPIRETIME", 1)(_ttl_planner(1_000, is_absolute=True))
COMMANDS.plan("PEXPIRETIME", 1)(_ttl_planner(1, is_absolute=True))


# Renaming ----------------------------------------------------------------------------------


def _rename_planner(*, may_replace: bool) -> Planner:
    """Return the planner of RENAME, or of RENAMENX, which does not replace an existing key."""

    def plan(arguments: Request) -> CommandPlan:
        source, target = arguments
        # The steps below pass the document on in this list. Empty means that nothing is to move.
        moved: list[Document] = []
        stream_uid = os.urandom(16)  # A renamed stream needs a new id, which names its chunks.

        def read_source(document: Document | None, now_ms: int) -> KeyOutcome:
            if document is None:
                raise CommandError("ERR no such key")
            content = document.content
            # A large collection or stream keeps most of its elements in separate values. Those
            # belong to the old key, so the new key gets a copy with all elements inline.
            if isinstance(content, Elements | ListItems):
                content.load()
                content = content.without_parts()
            elif isinstance(content, EntryStream):
                content.drop_expired(now_ms // 1_000)
                content = content.without_parts(stream_uid)
            moved[:] = [document._replace(content=content)]
            return KeyOutcome(document, OK if may_replace else 0)

        def check_target(document: Document | None, now_ms: int) -> KeyOutcome:
            if document is not None and not may_replace:
                moved.clear()
            return KeyOutcome(document, None)

        def delete_source(document: Document | None, now_ms: int) -> KeyOutcome:
            return KeyOutcome(None, 1, ("rename_from",)) if moved else KeyOutcome(document, 0)

        def write_target(document: Document | None, now_ms: int) -> KeyOutcome:
            return KeyOutcome(moved[0], 1, ("rename_to",)) if moved else KeyOutcome(document, 0)

        steps = [KeyStep(source, read_source)]
        if source != target:
            steps += [
                KeyStep(target, check_target),
                KeyStep(source, delete_source),
                KeyStep(target, write_target),
            ]
        return CommandPlan(steps, lambda replies: OK if may_replace else replies[-1])

    return plan


COMMANDS.atomic_plan("RENAME", 2)(_rename_planner(may_replace=True))
COMMANDS.atomic_plan("RENAMENX", 2)(_rename_planner(may_replace=False))


# SCAN, KEYS, DBSIZE and flushing -----------------------------------------------------------

CURSOR_BYTES: Final = 6
"""The size of a SCAN cursor; it is small enough to be an exact number in JavaScript."""

_CURSOR_LIMIT: Final = 256**CURSOR_BYTES


def _cursor_of(key: bytes, prefix: bytes) -> int:
    """Return the SCAN cursor of `key`: its first few bytes after `prefix`, as a number.

    Cursors are therefore in the same order as their keys, but several keys may share a cursor.
    """
    return int.from_bytes(key[len(prefix) :][:CURSOR_BYTES].ljust(CURSOR_BYTES, b"\0"))


@COMMANDS.task("SCAN", 1, MANY)
async def _scan(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    """Return the next cursor and a page of keys.

    A cursor is made of a few bytes of a key, so it is valid at any node. Keys with the same cursor
    are returned together, so there may be more than COUNT says.
    """
    cursor, pattern, count, wanted_type = parse_scan_options(arguments, has_type=True)
    cursor = min(cursor, _CURSOR_LIMIT - 1)
    count = min(count, KEYS_LISTED_MAX)
    candidates, next_cursor = await _scan_page(keyspace, cursor, literal_prefix(pattern), count)

    matches = glob_matcher(pattern)
    matching: list[bytes] = []
    pace = TaskPace()
    for batch in in_batches(candidates):
        matching += filter(matches, batch)
        await pace.yield_if_due()

    if wanted_type is not None:
        # Despite its name, `change_all` only reads here, since the step returns the same document.
        types = await keyspace.change_all([KeyStep(key, _read_type) for key in matching])
        for reply in types:
            # ERR concerns one damaged value, which has no type and must not block every scan.
            if isinstance(reply, ErrorReply) and not reply.startswith("ERR "):
                return reply
        keys_with_types = zip(matching, types, strict=True)
        matching = [key for key, key_type in keys_with_types if key_type == wanted_type]
    return [b"%d" % next_cursor, matching]


async def _scan_page(
    keyspace: Keyspace, cursor: int, prefix: bytes, count: int
) -> tuple[list[bytes], int]:
    """Return `count` keys from `cursor` on, plus any that share the last one's cursor.

    Only keys that begin with `prefix` are listed. The second result is the next cursor, or 0 if
    there are no further keys.
    """
    start = prefix + cursor.to_bytes(CURSOR_BYTES).rstrip(b"\0")
    keys: list[bytes] = []
    limit = min(count + 1, KEYS_PER_PAGE)  # The extra key shows whether the scan goes on.
    while page := await keyspace.keys(start, prefix=prefix, limit=limit):
        keys += page
        if len(keys) > count:
            next_cursor = _cursor_of(keys[count - 1], prefix) + 1
            # The reply can end only once a key with a higher cursor has been read.
            if _cursor_of(keys[-1], prefix) >= next_cursor:
                end = bisect_left(keys, next_cursor, count, key=lambda key: _cursor_of(key, prefix))
                return keys[:end], next_cursor
        start = key_after(page[-1])
        limit = KEYS_PER_PAGE
        await trio.lowlevel.checkpoint()
    return keys, 0


@COMMANDS.task("KEYS", 1)
async def _keys(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    matches = glob_matcher(arguments[0])
    prefix = start = literal_prefix(arguments[0])
    matching: list[bytes] = []
    while page := await keyspace.keys(start, prefix=prefix):
        matching += filter(matches, page)
        if len(matching) > KEYS_LISTED_MAX:
            raise CommandError(
                f"ERR more than {KEYS_LISTED_MAX:,} keys match: use SCAN",
                limit=RedisLimit.LISTED_KEYS,
            )
        start = key_after(page[-1])
        await trio.lowlevel.checkpoint()
    return matching


@COMMANDS.task("DBSIZE")
async def _count_keys(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    count, start = 0, b""
    while page := await keyspace.keys(start):
        count += len(page)
        start = key_after(page[-1])
        await trio.lowlevel.checkpoint()
    return count


async def _delete_all(keyspace: Keyspace) -> None:
    start = b""
    while page := await keyspace.keys(start, with_intents=True):
        await _delete_page(keyspace, page)
        start = key_after(page[-1])


async def _delete_page(keyspace: Keyspace, page: Sequence[bytes]) -> None:
    # Outside a transaction, earlier keys are already deleted, so it is too late for a refusal.
    with nullcontext() if keyspace.is_within_transaction else keyspace.account.exempt():
        replies = await keyspace.change_all([KeyStep(key, _delete_without_events) for key in page])
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise CommandError(reply, limit=reply.limit)


async def _all_key_pages(keyspace: Keyspace) -> list[list[bytes]]:
    """Return all keys, in pages."""
    pages: list[list[bytes]] = []
    start = b""
    while page := await keyspace.keys(start, with_intents=True):
        pages.append(page)
        start = key_after(page[-1])
        await trio.lowlevel.checkpoint()
    return pages


def _delete_without_events(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(None, 1)


@COMMANDS.task("FLUSHDB", 0, 1)
async def _flush_database(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    _check_flush_option(arguments)
    await _delete_all(keyspace)
    return OK


@COMMANDS.task("FLUSHALL", 0, 1)
async def _flush_all(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    _check_flush_option(arguments)
    for number in range(DATABASES):
        database = keyspace.database(number)
        # A stream keeps its older entries in chunks, in a hidden database, and an expired stream
        # leaves them behind. The chunks are listed first, because a later chunk may belong to a
        # stream that a client has created since the keys were deleted.
        standing = keyspace.values.standing
        chunk_pages = await _all_key_pages(database.chunk_database)
        await _delete_all(database)
        for page in chunk_pages:
            # A voter that is absent, or has just returned, may have a stream that was not deleted
            # here, and that needs its chunks.
            if not (standing.has_all_records and keyspace.values.standing == standing):
                break
            await _delete_page(database.chunk_database, page)
    return OK


def _check_flush_option(arguments: Request) -> None:
    """Raise a syntax error for any option but SYNC and ASYNC, which make no difference here."""
    if [word.upper() for word in arguments] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX_ERROR)


# Keyspace notifications --------------------------------------------------------------------

_NOTIFY_SETTING: Final = b"notify-keyspace-events"


@COMMANDS.task("CONFIG|GET", 1, MANY)
async def _config_get(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    """Report `notify-keyspace-events`, the only setting, if one of the patterns matches it.

    Keyspace notifications are always on, which Redis writes as `AKE`.
    """
    return (
        {_NOTIFY_SETTING: b"AKE"}
        if any(glob_matcher(pattern)(_NOTIFY_SETTING) for pattern in arguments)
        else {}
    )


@COMMANDS.task("CONFIG|SET", 2, MANY)
async def _config_set(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    """Accept only `notify-keyspace-events`, and ignore it: notifications are always on."""
    if {name.lower() for name in arguments[::2]} == {_NOTIFY_SETTING}:
        return OK
    raise CommandError("ERR CONFIG SET is not supported: a meshlb node is configured by its file")
