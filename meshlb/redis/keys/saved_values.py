"""Exports and imports whole keys for backup and restore, a page at a time; each key is atomic."""

import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import msgpack

from meshlb.core.consensus.value import ValueRange
from meshlb.errors import ValuesError
from meshlb.net.callbacks import answers_of
from meshlb.redis.keys.attempts import NeedsTask, decode_undivided
from meshlb.redis.keys.changes import DELETED_BY_NAME, CommandError, KeyEdit, KeyOutcome
from meshlb.redis.keys.document import Content, Document, Fields, Members, encode, type_name
from meshlb.redis.keys.elements import Elements
from meshlb.redis.keys.keyspace import DATABASES, Keyspace
from meshlb.redis.keys.list_items import Items
from meshlb.redis.keys.scores import Scores
from meshlb.redis.keys.stream import FIRST_ID, LAST_ID, Entry, EntryId, EntryStream
from meshlb.redis.turns import TaskPace, for_each
from meshlb.wire.backup import (
    PAGE_BYTES,
    PAGE_KEYS,
    WRITTEN,
    SavedValue,
    ValueWrite,
    outcome_of,
    pack_content,
    unpack_content,
)

READS_AT_A_TIME: Final = 128
WRITES_AT_A_TIME: Final = 128
"""The most keys read, and written, at once. They share round trips and flushes, but clients'
commands wait behind them."""

_END: Final = bytes([DATABASES])
"""The keys from here on belong to the nodes themselves, or are parts of other keys."""

_STORED_STRING: Final = encode(Document(b"")).data.removesuffix(msgpack.packb(b""))
_SAVED_STRING: Final = pack_content("string", b"").removesuffix(msgpack.packb(b""))
"""Both forms of a string differ only in these prefixes, so most sessions need no decoding."""


async def keys_from(keyspace: Keyspace, start: bytes) -> list[bytes]:
    """Return a page of keys from `start` on, each prefixed with its database number as one byte."""
    for number in range(start[0], DATABASES):
        first = start[1:] if number == start[0] else b""
        if keys := await keyspace.database(number).keys(first, limit=PAGE_KEYS):
            return [bytes([number]) + key for key in keys]
    return []


async def values_after(
    keyspace: Keyspace, read_range: Callable[[bytes], Awaitable[ValueRange]], after: bytes | None
) -> list[SavedValue]:
    """Return a page of the values after the key `after`, in order; an empty one at the end.

    Only keys that are divided, claimed by a transaction or unreadable are read one by one.
    """
    page: list[SavedValue] = []
    size_bytes = 0
    while after is not None and after < _END and len(page) < PAGE_KEYS:
        values, after = await read_range(after)
        now_ms = keyspace.clock_ms()
        pace = TaskPace()
        saved: dict[bytes, SavedValue | None] = {}
        for key, value in values:
            if key >= _END:
                break
            if value and value.data.startswith(_STORED_STRING):
                content = _SAVED_STRING + value.data.removeprefix(_STORED_STRING)
                saved[key] = SavedValue(key, content, value.expires_at_ms)
            else:
                document = value and decode_undivided(value)
                saved[key] = document and _saved(key, document, now_ms)
                await pace.step()
        if others := [key for key, each in saved.items() if each is None]:
            saved.update((each.key, each) for each in await read_page(keyspace, others))
        for each in saved.values():
            if each is None or size_bytes >= PAGE_BYTES:
                return page
            page.append(each)
            size_bytes += len(each.content)
    return page


async def read_page(keyspace: Keyspace, keys: Sequence[bytes]) -> list[SavedValue]:
    """Return the values of the first of `keys`, as many as fill a page."""
    small: dict[bytes, SavedValue | None] = {}
    size_bytes = 0

    async def read_small(key: bytes) -> None:
        nonlocal size_bytes
        if size_bytes < PAGE_BYTES:
            value = small[key] = await _read(keyspace, key, with_parts=False)
            size_bytes += len(value.content) if value else 0

    await for_each(keys, read_small, at_a_time=READS_AT_A_TIME)
    page = []
    size_bytes = 0
    for key in keys:
        if key not in small or size_bytes >= PAGE_BYTES:
            break
        value = small[key] or await _read(keyspace, key, with_parts=True)
        assert value is not None
        page.append(value)
        size_bytes += len(value.content)
    return page


async def _read(keyspace: Keyspace, key: bytes, *, with_parts: bool) -> SavedValue | None:
    """Return the value of `key`; None if it has parts, unless `with_parts`."""
    found: SavedValue | None = None

    def look(document: Document | None, now_ms: int) -> KeyOutcome:
        nonlocal found
        content = b"" if document is None else document.content
        is_wanted = with_parts or isinstance(content, bytes) or not content.parts.names
        found = _saved(key, document, now_ms) if is_wanted else None
        return KeyOutcome(document, None)

    try:
        await _database_of(keyspace, key).change(key[1:], look)
    except CommandError as error:
        return SavedValue(key, fault=str(error))
    return found


async def write_page(keyspace: Keyspace, writes: Sequence[ValueWrite]) -> list[str]:
    """Carry out `writes`, and return for each its `CopyOutcome` or its fault.

    Raises:
        ValuesError: the cluster takes no writes now; some may have been made.
    """
    outcomes: list[str] = []
    for start in range(0, len(writes), WRITES_AT_A_TIME):
        outcomes += await _write_batch(keyspace, writes[start : start + WRITES_AT_A_TIME])
    return outcomes


async def _write_batch(keyspace: Keyspace, writes: Sequence[ValueWrite]) -> list[str]:
    """Submit all `writes` at once; only those that have to be divided get a task."""
    outcomes = [""] * len(writes)
    large = []
    steps: dict[int, tuple[Keyspace, KeyEdit]] = {}
    refusals: list[Exception] = []

    def fail(number: int, error: Exception) -> None:
        outcomes[number] = str(error)
        is_of_key = isinstance(error, ValuesError) and error.code == "ERR"
        if not (is_of_key or isinstance(error, (CommandError, ValueError))):
            refusals.append(error)

    async def write_large(number: int) -> None:
        database, step = steps[number]
        try:
            outcomes[number] = cast("bytes", await database.change(*step)).decode()
        except (CommandError, ValuesError) as error:
            fail(number, error)

    for number, write in enumerate(writes):
        try:
            steps[number] = _database_of(keyspace, write.value.key), _edit(write)
        except (CommandError, ValueError) as error:
            fail(number, error)
    answers = await answers_of([partial(database.ask, step) for database, step in steps.values()])
    for (number, (database, step)), answer in zip(steps.items(), answers, strict=True):
        if isinstance(answer, Exception):
            fail(number, answer)
        elif isinstance(answer, NeedsTask):
            large.append(number)
        else:
            database.announce(step.key, answer.events)
            outcomes[number] = cast("bytes", answer.reply).decode()
    await for_each(large, write_large, at_a_time=WRITES_AT_A_TIME)
    if refusals:
        raise refusals[0]
    return outcomes


def _edit(write: ValueWrite) -> KeyEdit:
    value = write.value
    uid = os.urandom(16)
    unpacked = unpack_content(value.content) if value.content else None

    def put(document: Document | None, now_ms: int) -> KeyOutcome:
        outcome = outcome_of(write, _saved(value.key, document, now_ms))
        if outcome not in WRITTEN:
            return KeyOutcome(document, outcome.encode())
        if unpacked is None:
            return KeyOutcome(None, outcome.encode(), ("del", DELETED_BY_NAME))
        new = Document(_content(*unpacked, uid), min(value.expires_at_ms, 2**63 - 1))
        return KeyOutcome(new, outcome.encode(), ("restore",))

    return KeyEdit(value.key[1:], put)


def _database_of(keyspace: Keyspace, key: bytes) -> Keyspace:
    if not key or key[0] >= DATABASES:  # Higher numbers hold the nodes' own keys.
        raise CommandError(f"meshlb has only the databases 0 to {DATABASES - 1}")
    return keyspace.database(key[0])


def _saved(key: bytes, document: Document | None, now_ms: int) -> SavedValue:
    if document is None:
        return SavedValue(key)
    content = document.content
    body: Any = content
    if isinstance(content, Elements):
        content.load()
        body = content.keys() if isinstance(content, Members) else content.items()
    elif isinstance(content, Items):
        body = [*content]
    elif isinstance(content, EntryStream):
        content.drop_expired(now_ms // 1_000)
        body = content.last, content.between(FIRST_ID, LAST_ID)
    return SavedValue(key, pack_content(type_name(content), body), document.expires_at_ms)


def _content(kind: str, body: Any, uid: bytes) -> Content:
    match kind:
        case "hash":
            return Fields(body)
        case "set":
            return Members(dict.fromkeys(body))
        case "zset":
            return Scores(body)
        case "list":
            return Items(body)
        case "stream":
            entries = (Entry(EntryId(*each), [*fields]) for each, fields in body[1])
            return EntryStream(uid, EntryId(*body[0]), tail=entries)
    return bytes(body)
