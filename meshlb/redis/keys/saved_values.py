"""Exports and imports whole Redis keys for backup and restore, a page of keys at a time.

The admin API's backup routes use it. Each key is read or written atomically, but a page is not.
Keys here begin with one byte for the number of their database. A large key keeps most of its
elements in parts, which are separate stored values; a `SavedValue` has all of them.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import msgpack

from meshlb.core.consensus.value import Value, ValueRange
from meshlb.errors import ValuesError
from meshlb.net.callbacks import await_callbacks
from meshlb.redis.keys.attempts import NeedsTask, decode_undivided
from meshlb.redis.keys.changes import DELETED_BY_NAME, CommandError, KeyOutcome, KeyStep
from meshlb.redis.keys.document import (
    Content,
    Document,
    DocumentError,
    HashFields,
    SetMembers,
    decode,
    encode,
    type_name,
)
from meshlb.redis.keys.elements import Elements, MissingError, PartContent
from meshlb.redis.keys.keyspace import DATABASES, Keyspace
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.keys.parts import Parts
from meshlb.redis.keys.scores import Scores
from meshlb.redis.keys.stream import FIRST_ID, LAST_ID, Entry, EntryId, EntryStream
from meshlb.redis.time_slices import TaskPace, for_each_concurrently, run_in_time_slices
from meshlb.wire.backup import (
    PAGE_BYTES,
    PAGE_KEYS,
    WRITING_OUTCOMES,
    SavedValue,
    ValueWrite,
    decide_write,
    pack_content,
    unpack_content,
)

READS_AT_A_TIME: Final = 128
WRITES_AT_A_TIME: Final = 128
"""The most keys that are read, and written, concurrently.

They share round trips and disk flushes, but clients' commands wait behind them.
"""

_CLIENT_KEYS_END: Final = bytes([DATABASES])
"""The end of the clients' keys. Later keys are meshlb's own, or hold parts of large keys."""

_STORED_STRING_PREFIX: Final = encode(Document(b"")).data.removesuffix(msgpack.packb(b""))
_SAVED_STRING_PREFIX: Final = pack_content("string", b"").removesuffix(msgpack.packb(b""))
"""What precedes a string's content in a backup; `_STORED_STRING_PREFIX` precedes it in the store.

The two encodings differ only in these prefixes, so strings, such as most sessions, need no
decoding.
"""


async def keys_from(keyspace: Keyspace, start: bytes) -> list[bytes]:
    """Return a page of keys from `start` on, each prefixed with its database number as one byte."""
    for number in range(start[0], DATABASES):
        start_in_database = start[1:] if number == start[0] else b""
        if keys := await keyspace.database(number).keys(start_in_database, limit=PAGE_KEYS):
            return [bytes([number]) + key for key in keys]
    return []


async def values_after(
    keyspace: Keyspace, read_range: Callable[[bytes], Awaitable[ValueRange]], after: bytes | None
) -> list[SavedValue]:
    """Return a page of the values after the key `after`, in order; an empty page at the end.

    `read_range` reads many keys at once, beginning after the key that it is given. Only keys that
    have parts, are locked by a transaction or are unreadable are read one by one.
    """
    page: list[SavedValue] = []
    size_bytes = 0
    while after is not None and after < _CLIENT_KEYS_END and len(page) < PAGE_KEYS:
        values, after = await read_range(after)
        now_ms = keyspace.clock_ms()
        pace = TaskPace()
        saved: dict[bytes, SavedValue | None] = {}  # None: the key has to be read on its own.
        for key, value in values:
            if key >= _CLIENT_KEYS_END:
                break
            if value and value.data.startswith(_STORED_STRING_PREFIX):
                content = _SAVED_STRING_PREFIX + value.data.removeprefix(_STORED_STRING_PREFIX)
                saved[key] = SavedValue(key, content, value.expires_at_ms)
            else:
                document = value and decode_undivided(value)
                saved[key] = document and _to_saved_value(key, document, now_ms)
                await pace.yield_if_due()

        if unread_keys := [key for key, saved_value in saved.items() if saved_value is None]:
            saved.update((read.key, read) for read in await read_page(keyspace, unread_keys))

        for saved_value in saved.values():
            # A key is still unread if `read_page` has filled its page before reaching that key.
            if saved_value is None or size_bytes >= PAGE_BYTES:
                return page
            page.append(saved_value)
            size_bytes += len(saved_value.content)
    return page


async def own_values_after(
    keyspace: Keyspace, read_own_range: Callable[[bytes], ValueRange], after: bytes | None
) -> list[SavedValue]:
    """Return a page like `values_after`, but only from this node's store, without any vote.

    This is for a forced backup in a minority that refuses all reads, as in strict mode.
    """
    page: list[SavedValue] = []
    size_bytes = 0
    parts = Parts(keyspace.values, reads_own_records=True)
    pace = TaskPace()
    while after is not None:
        values, after = read_own_range(after)
        for key, value in values:
            if key >= _CLIENT_KEYS_END or len(page) == PAGE_KEYS or size_bytes >= PAGE_BYTES:
                return page
            assert value is not None
            page.append(await _assemble(key, value, parts))
            size_bytes += len(page[-1].content)
            await pace.yield_if_due()
        await pace.yield_if_due()
    return page


async def _assemble(key: bytes, value: Value, parts: Parts) -> SavedValue:
    """Return the stored `value` of `key` with the elements of its parts, or with a `fault`."""
    contents: dict[bytes, PartContent] = {}
    try:
        document = decode(value, contents.get)
        while True:
            try:
                return _to_saved_value(key, document, parts.clock_ms())
            except MissingError as missing:
                if missing.work is not None:  # A large sorted set has to be put in order first.
                    await run_in_time_slices(missing.work)
                    continue
                names = {*missing.parts, *missing.all_parts} - contents.keys()
                contents.update(await parts.fetch(key, names))
                if not contents.keys() >= {*missing.parts}:
                    return SavedValue(key, fault="this node lacks a part of the value")
    except DocumentError:
        # Only a majority can tell the outcome of a transaction that has locked the key.
        return SavedValue(key, fault="the value is locked by a transaction, or is damaged")


async def read_page(keyspace: Keyspace, keys: Sequence[bytes]) -> list[SavedValue]:
    """Return the values of `keys` in order, but only as many as fill one page.

    Keys without parts are read concurrently. Keys with parts may be huge, and are read one by one.
    """
    small_values: dict[bytes, SavedValue | None] = {}  # None: the key has parts.
    size_bytes = 0

    async def read_small(key: bytes) -> None:
        nonlocal size_bytes
        if size_bytes < PAGE_BYTES:
            value = small_values[key] = await _read_saved_value(keyspace, key, with_parts=False)
            size_bytes += len(value.content) if value else 0

    await for_each_concurrently(keys, read_small, at_a_time=READS_AT_A_TIME)

    page = []
    size_bytes = 0
    for key in keys:
        # `read_small` has skipped the keys that came after a page's worth of bytes.
        if key not in small_values or size_bytes >= PAGE_BYTES:
            break
        value = small_values[key] or await _read_saved_value(keyspace, key, with_parts=True)
        assert value is not None
        page.append(value)
        size_bytes += len(value.content)
    return page


async def _read_saved_value(
    keyspace: Keyspace, key: bytes, *, with_parts: bool
) -> SavedValue | None:
    """Return `key` in the form for a backup; None if it has parts and `with_parts` is false.

    If the key cannot be decoded, the result has the error as its `fault`.
    """
    found: SavedValue | None = None

    def capture_value(document: Document | None, now_ms: int) -> KeyOutcome:
        nonlocal found
        content = b"" if document is None else document.content
        is_wanted = with_parts or isinstance(content, bytes) or not content.parts.names
        found = _to_saved_value(key, document, now_ms) if is_wanted else None
        return KeyOutcome(document, None)

    try:
        await _database_of(keyspace, key).change(key[1:], capture_value)
    except CommandError as error:
        return SavedValue(key, fault=str(error))
    return found


async def write_page(keyspace: Keyspace, writes: Sequence[ValueWrite]) -> list[str]:
    """Execute `writes`, and return for each its outcome, such as "copied", or its error message.

    Raises:
        ValuesError: the cluster accepts no writes now; some of `writes` may have been made.
    """
    outcomes: list[str] = []
    for start in range(0, len(writes), WRITES_AT_A_TIME):
        outcomes += await _write_batch(keyspace, writes[start : start + WRITES_AT_A_TIME])
    return outcomes


async def _write_batch(keyspace: Keyspace, writes: Sequence[ValueWrite]) -> list[str]:
    """Submit all `writes` at once, like `write_page`. Only the large ones get a task each."""
    outcomes = [""] * len(writes)
    large_indexes = []
    steps: dict[int, tuple[Keyspace, KeyStep]] = {}
    refusals: list[Exception] = []

    def record_error(index: int, error: Exception) -> None:
        outcomes[index] = str(error)
        # An error that concerns only this key, such as its size, is just its outcome. Any other
        # error means that the cluster refuses writes, and fails the whole batch.
        is_key_error = isinstance(error, ValuesError) and error.code == "ERR"
        if not (is_key_error or isinstance(error, (CommandError, ValueError))):
            refusals.append(error)

    async def write_large(index: int) -> None:
        database, step = steps[index]
        try:
            outcomes[index] = cast("bytes", await database.change(*step)).decode()
        except (CommandError, ValuesError) as error:
            record_error(index, error)

    for index, write in enumerate(writes):
        try:
            steps[index] = _database_of(keyspace, write.value.key), _restore_step(write)
        except (CommandError, ValueError) as error:
            record_error(index, error)

    answers = await await_callbacks(
        [partial(database.change_soon, step) for database, step in steps.values()]
    )
    for (index, (database, step)), answer in zip(steps.items(), answers, strict=True):
        if isinstance(answer, Exception):
            record_error(index, answer)
        elif isinstance(answer, NeedsTask):
            # Nothing was changed: the write takes long, or has to load or store parts.
            large_indexes.append(index)
        else:
            database.publish_events(step.key, answer.events)
            outcomes[index] = cast("bytes", answer.reply).decode()

    await for_each_concurrently(large_indexes, write_large, at_a_time=WRITES_AT_A_TIME)
    if refusals:
        raise refusals[0]
    return outcomes


def _restore_step(write: ValueWrite) -> KeyStep:
    """Return the step that stores or deletes a key as `write` asks; its reply is a `CopyOutcome`.

    The step changes the key only if its content has the digest that `write` expects.
    """
    value = write.value
    stream_uid = os.urandom(16)  # If the value is a stream, this id names its parts.
    unpacked = unpack_content(value.content) if value.content else None

    def put(document: Document | None, now_ms: int) -> KeyOutcome:
        outcome = decide_write(write, _to_saved_value(value.key, document, now_ms))
        if outcome not in WRITING_OUTCOMES:
            return KeyOutcome(document, outcome.encode())
        if unpacked is None:  # A write without content asks for the deletion of the key.
            # `DELETED_BY_NAME` also removes a value that is hidden because it seems expired.
            return KeyOutcome(None, outcome.encode(), ("del", DELETED_BY_NAME))
        new_document = Document(
            _content_from_backup(*unpacked, stream_uid), min(value.expires_at_ms, 2**63 - 1)
        )
        return KeyOutcome(new_document, outcome.encode(), ("restore",))

    return KeyStep(value.key[1:], put)


def _database_of(keyspace: Keyspace, key: bytes) -> Keyspace:
    if not key or key[0] >= DATABASES:  # Higher numbers hold the nodes' own keys.
        raise CommandError(f"meshlb has only the databases 0 to {DATABASES - 1}")
    return keyspace.database(key[0])


def _to_saved_value(key: bytes, document: Document | None, now_ms: int) -> SavedValue:
    """Return `document` in the form for a backup; raise a `MissingError` if it needs its parts."""
    if document is None:
        return SavedValue(key)
    content = document.content
    body: Any = content
    if isinstance(content, Elements):
        content.load()
        body = content.keys() if isinstance(content, SetMembers) else content.items()
    elif isinstance(content, ListItems):
        body = [*content]
    elif isinstance(content, EntryStream):
        content.drop_expired(now_ms // 1_000)
        body = content.last_id, content.between(FIRST_ID, LAST_ID)
    return SavedValue(key, pack_content(type_name(content), body), document.expires_at_ms)


def _content_from_backup(kind: str, body: Any, stream_uid: bytes) -> Content:
    """Build a key's content from a backup's `body`, for the Redis type `kind`; see `pack_content`.

    `stream_uid` is the new unique id of the content if that is a stream.
    """
    match kind:
        case "hash":
            return HashFields(body)
        case "set":
            return SetMembers(dict.fromkeys(body))
        case "zset":
            return Scores(body)
        case "list":
            return ListItems(body)
        case "stream":
            # The body is the last assigned id, and the entries.
            entries = (Entry(EntryId(*entry_id), [*fields]) for entry_id, fields in body[1])
            return EntryStream(stream_uid, EntryId(*body[0]), tail=entries)
    return bytes(body)
