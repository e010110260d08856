"""Commands on streams, such as XADD and XREAD.

Most commands return a plan with one step: a pure function from what the key holds to
`KeyOutcome(new document, reply, keyspace events)`; see `keys.changes`.

A stream keeps its older entries in separate values, called chunks (see `keys.stream`). A step that
needs a chunk which is not loaded is aborted and run again.
"""

import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from meshlb.errors import RedisLimit
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.blocking import block_until_reply, first_reply_from
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.keys.changes import (
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    content_of,
    read_only_plan,
    with_content,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.elements import PARTS_MAX
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.stream import (
    FIRST_ID,
    ID_HALF_MAX,
    LAST_ID,
    Entry,
    EntryId,
    EntryStream,
    next_id,
)
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import NULL_ARRAY, ByKeyReply, Reply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_ID: Final = re.compile(rb"(\d{1,20})(?:-(\d{1,20}))?")
_BAD_ID: Final = "ERR Invalid stream ID specified as stream command argument"


def _parse_id(text: bytes, default_sequence: int) -> EntryId:
    """Parse an id such as `1700-3`; a bare `1700` gets the sequence number `default_sequence`."""
    match = _ID.fullmatch(text)
    if match is None or max(int(part or 0) for part in match.groups()) > ID_HALF_MAX:
        raise CommandError(_BAD_ID)
    return EntryId(int(match[1]), default_sequence if match[2] is None else int(match[2]))


# Adding ------------------------------------------------------------------------------------


class _TrimOption(NamedTuple):
    """The option MAXLEN or MINID of XADD and XTRIM."""

    limit: int | EntryId
    """The maximum length of the stream, or the lowest id that it keeps."""
    is_exact: bool
    """False with `~`, which removes only whole chunks, and so may leave more entries."""

    def apply(self, stream: EntryStream, entries_to_add: int = 0) -> None:
        """Trim a stream to which `entries_to_add` entries will be added."""
        if isinstance(self.limit, EntryId):
            stream.trim_before(self.limit, is_exact=self.is_exact)
        else:
            stream.trim_to(max(0, self.limit - entries_to_add), is_exact=self.is_exact)

    def is_reached_by(self, stream: EntryStream) -> bool:
        """Return whether the stream has its maximum length, so that it has stopped growing."""
        return isinstance(self.limit, int) and stream.length >= self.limit


def _take_trim_option(unparsed: list[bytes]) -> _TrimOption:
    """Parse an option such as `MAXLEN ~ 100`, and remove it from the start of `unparsed`."""
    strategy = unparsed.pop(0).upper()
    if strategy not in (b"MAXLEN", b"MINID"):
        raise CommandError(SYNTAX_ERROR)
    is_exact = not unparsed or unparsed[0] != b"~"
    if unparsed and unparsed[0] in (b"~", b"="):
        unparsed.pop(0)

    if not unparsed:
        raise CommandError(SYNTAX_ERROR)
    threshold = unparsed.pop(0)
    limit = _parse_id(threshold, 0) if strategy == b"MINID" else integer(threshold)
    if isinstance(limit, int) and limit < 0:
        raise CommandError("ERR The MAXLEN argument must be >= 0.")

    if unparsed and unparsed[0].upper() == b"LIMIT":
        if is_exact:
            raise CommandError(
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            )
        integer(b"".join(unparsed[1:2]))  # The count is validated, but otherwise ignored.
        del unparsed[:2]
    return _TrimOption(limit, is_exact)


def _new_id(text: bytes, last: EntryId, now_ms: int) -> EntryId:
    """Return the id of the entry after `last`, from an argument such as `*`, `17-*` or `17-3`."""
    if text == b"*":
        new_id = next_id(last, now_ms)
    elif text.endswith(b"-*"):
        ms = _parse_id(text[:-2], 0).ms
        new_id = EntryId(ms, min(last.number + 1, ID_HALF_MAX) if ms == last.ms else 0)
    else:
        new_id = _parse_id(text, 0)
        if new_id == FIRST_ID:
            raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if new_id <= last:
        raise CommandError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return new_id


def _live_stream(document: Document | None, now_ms: int) -> EntryStream | None:
    """Return the stream in `document` without chunks that are gone; None for a missing key."""
    stream = content_of(document, EntryStream)
    if stream is not None:
        stream.drop_expired(now_ms // 1_000)
    return stream


def _trim_for_room(stream: EntryStream, trim: _TrimOption | None) -> _TrimOption | None:
    """Return how to trim the stream for a new entry; change nothing.

    Raises:
        CommandError: the stream is full, even after `trim`.
    """
    if len(stream.chunks) < PARTS_MAX and not stream.is_too_large:
        return trim

    trimmed = stream.copied()
    is_growing = True
    if trim is not None:
        if isinstance(trim.limit, EntryId):
            # With `~`, a window that moves would look like one that stands still.
            trim = trim._replace(is_exact=True)
        trim.apply(trimmed, entries_to_add=1)
        is_growing = trimmed.length == stream.length and not trim.is_reached_by(stream)
    if len(trimmed.chunks) >= PARTS_MAX:
        reason = f"a key may have at most {PARTS_MAX:,} parts"
    elif is_growing:
        reason = "it has used up its share of `redis.max_total`"
    else:
        return trim
    raise CommandError(
        f"ERR the stream is too large: {reason}; trim it with XTRIM, or add with MAXLEN",
        limit=RedisLimit.COLLECTION,
    )


@COMMANDS.plan("XADD", 4, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *unparsed = arguments
    may_create = True
    trim = None
    while unparsed and (option := unparsed[0].upper()) in (b"NOMKSTREAM", b"MAXLEN", b"MINID"):
        if option != b"NOMKSTREAM":
            trim = _take_trim_option(unparsed)
        else:
            may_create = False
            unparsed.pop(0)
    # What remains has to be an id, and at least one pair of field and value.
    if len(unparsed) < 3 or len(unparsed) % 2 == 0:
        raise CommandError("ERR wrong number of arguments for 'xadd' command")
    id_argument, *fields = unparsed
    stream_uid = os.urandom(16)  # Used if the stream is created; it names the stream's chunks.

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _live_stream(document, now_ms)
        if stream is None:
            if not may_create:
                return KeyOutcome(document, None)
            stream = EntryStream(stream_uid)
        entry = Entry(_new_id(id_argument, stream.last_id, now_ms), fields)
        trimming = _trim_for_room(stream, trim)

        length_before = stream.length
        if trimming is not None:
            # Trimming may be aborted to load a chunk, which must happen before any change.
            trimming.apply(stream, entries_to_add=1)
        stream.add(entry)
        if trimming is not None:
            trimming.apply(stream)  # The new entry may itself be beyond the limit (`MAXLEN 0`).
        events = ("xadd",) if stream.length > length_before else ("xadd", "xtrim")
        return KeyOutcome(with_content(document, stream), str(entry.id).encode(), events)

    return CommandPlan([KeyStep(key, change)])


@COMMANDS.plan("XTRIM", 3, MANY)
def _trim(arguments: Request) -> CommandPlan:
    key, *unparsed = arguments
    trim = _take_trim_option(unparsed)
    if unparsed:
        raise CommandError(SYNTAX_ERROR)
    return _removal_plan(key, trim.apply, "xtrim")


@COMMANDS.plan("XDEL", 2, MANY)
def _delete(arguments: Request) -> CommandPlan:
    key, *id_texts = arguments
    ids = [_parse_id(text, 0) for text in id_texts]
    return _removal_plan(key, lambda stream: stream.delete(ids), "xdel")


def _removal_plan(key: bytes, remove: Callable[[EntryStream], None], event: str) -> CommandPlan:
    """Return a plan that applies `remove` to a stream, and replies how many entries are gone."""

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _live_stream(document, now_ms)
        if stream is None:
            return KeyOutcome(document, 0)
        length_before = stream.length
        remove(stream)
        if stream.length == length_before:
            return KeyOutcome(document, 0)
        return KeyOutcome(with_content(document, stream), length_before - stream.length, (event,))

    return CommandPlan([KeyStep(key, change)])


# Listing -----------------------------------------------------------------------------------


def _stream_read_plan(key: bytes, make_reply: Callable[[EntryStream], Reply]) -> CommandPlan:
    """Return a plan that reads a stream with `make_reply`; a missing key is an empty stream."""

    def read(document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(document, make_reply(_live_stream(document, now_ms) or EntryStream(b"")))

    return read_only_plan(key, read)


@COMMANDS.plan("XLEN", 1)
def _length(arguments: Request) -> CommandPlan:
    return _stream_read_plan(arguments[0], lambda stream: stream.length)


def _entries_reply(entries: Iterable[Entry]) -> Reply:
    return [[str(entry.id).encode(), list(entry.fields)] for entry in entries]


def _parse_range_bound(text: bytes, *, is_upper: bool) -> EntryId:
    """Parse the lower bound of a range, or with `is_upper` the upper one, as an inclusive id.

    `-` and `+` are the lowest and highest possible ids, and a leading `(` excludes the id itself.
    """
    if text in (b"-", b"+"):
        return FIRST_ID if text == b"-" else LAST_ID
    entry_id = _parse_id(text.removeprefix(b"("), ID_HALF_MAX if is_upper else 0)
    if not text.startswith(b"("):
        return entry_id
    if entry_id == (FIRST_ID if is_upper else LAST_ID):  # There is no id beyond it.
        raise CommandError(f"ERR invalid {'end' if is_upper else 'start'} ID for the interval")
    return _previous_id(entry_id) if is_upper else entry_id.next()


def _previous_id(id_: EntryId) -> EntryId:
    return EntryId(id_.ms, id_.number - 1) if id_.number else EntryId(id_.ms - 1, ID_HALF_MAX)


def _list_nothing(document: Document | None, now_ms: int) -> KeyOutcome:
    """Reply to `COUNT 0` as Redis does: with a null array, but an empty one for a missing key."""
    return KeyOutcome(document, [] if _live_stream(document, now_ms) is None else NULL_ARRAY)


def _range_planner(*, is_reversed: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, start, end, *options = arguments
        low_text, high_text = (end, start) if is_reversed else (start, end)
        lowest_id = _parse_range_bound(low_text, is_upper=False)
        highest_id = _parse_range_bound(high_text, is_upper=True)
        count = None
        if options:
            if len(options) != 2 or options[0].upper() != b"COUNT":
                raise CommandError(SYNTAX_ERROR)
            count = integer(options[1])
            if count <= 0:
                return read_only_plan(key, _list_nothing)
        return _stream_read_plan(
            key,
            lambda stream: _entries_reply(
                stream.between(lowest_id, highest_id, count, is_reversed=is_reversed)
            ),
        )

    return plan


COMMANDS.plan("XRANGE", 3, 5)(_range_planner(is_reversed=False))
COMMANDS.plan("XREVRANGE", 3, 5)(_range_planner(is_reversed=True))


# XREAD -------------------------------------------------------------------------------------


class _ReadOptions(NamedTuple):
    """The options of XREAD."""

    last_seen_ids: list[tuple[bytes, bytes]]
    """Each key with the last id that the client has seen; a key may be repeated.

    The id `$` stands for the stream's last id, so that only future entries are read.
    """
    entries_max: int | None
    """The most entries to return from each stream (COUNT); None for no limit."""
    block_s: float | None
    """How long to block (BLOCK); 0 for ever, and None not to block at all."""


def _parse_read_options(arguments: Request) -> _ReadOptions:
    count = None
    block_s = None
    for option in options_in(arguments, {b"COUNT": 1, b"BLOCK": 1, b"STREAMS": len(arguments)}):
        match option:
            case [b"COUNT", number]:
                count = integer(number)
            case [b"BLOCK", number]:
                block_s = integer(number, "ERR timeout is not an integer or out of range") / 1_000
                if block_s < 0:
                    raise CommandError("ERR timeout is negative")
            case [b"STREAMS", *keys_then_ids] if keys_then_ids:
                half = len(keys_then_ids) // 2
                if len(keys_then_ids) % 2:
                    raise CommandError(
                        "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$'"
                        " must be specified."
                    )
                last_seen_ids = list(zip(keys_then_ids[:half], keys_then_ids[half:], strict=True))
                return _ReadOptions(last_seen_ids, count if count and count > 0 else None, block_s)
            case _:
                raise CommandError(SYNTAX_ERROR)
    raise CommandError(SYNTAX_ERROR)


def _xread_plan(options: _ReadOptions) -> CommandPlan:
    """Return a plan that executes XREAD once, without blocking."""

    def reader_after(id_text: bytes) -> Callable[[EntryStream], Reply]:
        last_seen = None if id_text == b"$" else _parse_id(id_text, 0)

        def read_new_entries(stream: EntryStream) -> Reply:
            if last_seen is None or stream.last_id <= last_seen:
                return None
            return (
                _entries_reply(stream.between(last_seen.next(), LAST_ID, options.entries_max))
                or None
            )

        return read_new_entries

    def reply(replies: Sequence[Reply]) -> Reply:
        keys = (key for key, _ in options.last_seen_ids)
        # Streams without new entries are left out.
        return ByKeyReply(pair for pair in zip(keys, replies, strict=True) if pair[1]) or NULL_ARRAY

    steps = [
        step
        for key, id_text in options.last_seen_ids
        for step in _stream_read_plan(key, reader_after(id_text)).steps
    ]
    return CommandPlan(steps, reply, may_run_concurrently=True)


# XREAD is an async function because it may block. A Lua script uses the non-blocking plan instead.
@COMMANDS.task(
    "XREAD", 3, MANY, script_planner=lambda arguments: _xread_plan(_parse_read_options(arguments))
)
async def _read(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    options = _parse_read_options(arguments)
    if options.block_s is None:
        return await keyspace.execute(_xread_plan(options))

    # Replace `$` with the stream's present last id, so that each retry looks for entries after it.
    for index, (key, id_text) in enumerate(options.last_seen_ids):
        if id_text == b"$":
            last_id = await keyspace.execute(
                _stream_read_plan(key, lambda stream: str(stream.last_id).encode())
            )
            assert isinstance(last_id, bytes)
            options.last_seen_ids[index] = key, last_id

    id_by_key: dict[bytes, bytes] = {}
    for key, id_text in options.last_seen_ids:
        id_by_key.setdefault(key, id_text)  # Redis, too, waits with the first id of a repeated key.

    async def read_stream(key: bytes) -> Reply:
        one_stream = options._replace(last_seen_ids=[(key, id_by_key[key])])
        return await keyspace.execute(_xread_plan(one_stream))

    async def read_first_stream(keys: Sequence[bytes]) -> Reply:
        # The keys are not read together, since a lock would wake all other blocked clients.
        reply = await first_reply_from(keys, read_stream)
        if not isinstance(reply, ByKeyReply):
            return reply
        # An earlier stream may have got an entry since it was read, and before this one did.
        ((key, _),) = reply
        return await read_first_stream(keys[: keys.index(key)]) or reply

    async def attempt(has_waited: bool) -> Reply:
        if has_waited:
            # Once the client has blocked, keys of the wrong type are skipped instead of causing an
            # error.
            return await read_first_stream([*id_by_key])
        reply = await keyspace.execute(_xread_plan(options))
        return None if reply is NULL_ARRAY else reply

    reply = await block_until_reply(client, keyspace, id_by_key, attempt, options.block_s)
    return NULL_ARRAY if reply is None else reply
