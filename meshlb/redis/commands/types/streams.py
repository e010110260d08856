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

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.blocking import find_in, until_found
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.keys.changes import (
    SYNTAX,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    content_of,
    looking,
    with_content,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.stream import (
    FIRST_ID,
    LAST_ID,
    NUMBER_MAX,
    Entry,
    EntryId,
    EntryStream,
    next_id,
)
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.replies import NO_ARRAY, ByKey, Reply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_ID: Final = re.compile(rb"(\d{1,20})(?:-(\d{1,20}))?")
_BAD_ID: Final = "ERR Invalid stream ID specified as stream command argument"


def _id(text: bytes, default_sequence: int) -> EntryId:
    """Parse an id such as `1700-3`; a bare `1700` gets the sequence number `default_sequence`."""
    match = _ID.fullmatch(text)
    if match is None or max(int(part or 0) for part in match.groups()) > NUMBER_MAX:
        raise CommandError(_BAD_ID)
    return EntryId(int(match[1]), default_sequence if match[2] is None else int(match[2]))


# Adding ------------------------------------------------------------------------------------


class _Trim(NamedTuple):
    """The option MAXLEN or MINID of XADD and XTRIM."""

    limit: int | EntryId
    """The maximum length of the stream, or the lowest id that it keeps."""
    is_exact: bool
    """False with `~`, which removes only whole chunks, and so may leave more entries."""

    def apply(self, stream: EntryStream, coming: int = 0) -> None:
        """Trim a stream to which `coming` entries will be added."""
        if isinstance(self.limit, EntryId):
            stream.trim_before(self.limit, is_exact=self.is_exact)
        else:
            stream.trim_to(max(0, self.limit - coming), is_exact=self.is_exact)


def _trim_option(unparsed: list[bytes]) -> _Trim:
    """Parse an option such as `MAXLEN ~ 100`, and remove it from the start of `unparsed`."""
    strategy = unparsed.pop(0).upper()
    if strategy not in (b"MAXLEN", b"MINID"):
        raise CommandError(SYNTAX)
    is_exact = not unparsed or unparsed[0] != b"~"
    if unparsed and unparsed[0] in (b"~", b"="):
        unparsed.pop(0)

    if not unparsed:
        raise CommandError(SYNTAX)
    threshold = unparsed.pop(0)
    limit = _id(threshold, 0) if strategy == b"MINID" else integer(threshold)
    if isinstance(limit, int) and limit < 0:
        raise CommandError("ERR The MAXLEN argument must be >= 0.")

    if unparsed and unparsed[0].upper() == b"LIMIT":
        if is_exact:
            raise CommandError(
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            )
        integer(b"".join(unparsed[1:2]))  # The count is validated, but otherwise ignored.
        del unparsed[:2]
    return _Trim(limit, is_exact)


def _new_id(text: bytes, last: EntryId, now_ms: int) -> EntryId:
    """Return the id of the entry after `last`, from an argument such as `*`, `17-*` or `17-3`."""
    if text == b"*":
        new_id = next_id(last, now_ms)
    elif text.endswith(b"-*"):
        ms = _id(text[:-2], 0).ms
        new_id = EntryId(ms, min(last.number + 1, NUMBER_MAX) if ms == last.ms else 0)
    else:
        new_id = _id(text, 0)
        if new_id == FIRST_ID:
            raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if new_id <= last:
        raise CommandError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return new_id


def _stream_of(document: Document | None, now_ms: int) -> EntryStream | None:
    """Return the stream in `document` without its expired chunks; None for a missing key."""
    stream = content_of(document, EntryStream)
    if stream is not None:
        stream.drop_expired(now_ms // 1_000)
    return stream


@COMMANDS.plan("XADD", 4, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *unparsed = arguments
    may_create = True
    trim = None
    while unparsed and (option := unparsed[0].upper()) in (b"NOMKSTREAM", b"MAXLEN", b"MINID"):
        if option != b"NOMKSTREAM":
            trim = _trim_option(unparsed)
        else:
            may_create = False
            unparsed.pop(0)
    # What remains has to be an id, and at least one pair of field and value.
    if len(unparsed) < 3 or len(unparsed) % 2 == 0:
        raise CommandError("ERR wrong number of arguments for 'xadd' command")
    id_argument, *fields = unparsed
    stream_uid = os.urandom(16)  # Used if the stream is created; it names the stream's chunks.

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _stream_of(document, now_ms)
        if stream is None:
            if not may_create:
                return KeyOutcome(document, None)
            stream = EntryStream(stream_uid)
        entry = Entry(_new_id(id_argument, stream.last, now_ms), fields)

        length_before = stream.length
        if trim is not None:
            # Trimming may be aborted to load a chunk, which must happen before any change.
            trim.apply(stream, coming=1)
        stream.add(entry)
        if trim is not None:
            trim.apply(stream)  # The new entry itself may be beyond the limit, as with `MAXLEN 0`.
        events = ("xadd",) if stream.length > length_before else ("xadd", "xtrim")
        return KeyOutcome(with_content(document, stream), str(entry.id).encode(), events)

    return CommandPlan([KeyEdit(key, change)])


@COMMANDS.plan("XTRIM", 3, MANY)
def _trim(arguments: Request) -> CommandPlan:
    key, *words = arguments
    trim = _trim_option(words)
    if words:
        raise CommandError(SYNTAX)
    return _removing(key, trim.apply, "xtrim")


@COMMANDS.plan("XDEL", 2, MANY)
def _delete(arguments: Request) -> CommandPlan:
    key, *id_texts = arguments
    ids = [_id(text, 0) for text in id_texts]
    return _removing(key, lambda stream: stream.delete(ids), "xdel")


def _removing(key: bytes, remove: Callable[[EntryStream], None], event: str) -> CommandPlan:
    """Return a plan that applies `remove` to a stream, and replies how many entries are gone."""

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _stream_of(document, now_ms)
        if stream is None:
            return KeyOutcome(document, 0)
        length_before = stream.length
        remove(stream)
        if stream.length == length_before:
            return KeyOutcome(document, 0)
        return KeyOutcome(with_content(document, stream), length_before - stream.length, (event,))

    return CommandPlan([KeyEdit(key, change)])


# Listing -----------------------------------------------------------------------------------


def _asking(key: bytes, make_reply: Callable[[EntryStream], Reply]) -> CommandPlan:
    """Return a plan that reads a stream with `make_reply`; a missing key is an empty stream."""

    def read(document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(document, make_reply(_stream_of(document, now_ms) or EntryStream(b"")))

    return looking(key, read)


@COMMANDS.plan("XLEN", 1)
def _length(arguments: Request) -> CommandPlan:
    return _asking(arguments[0], lambda stream: stream.length)


def _shown(entries: Iterable[Entry]) -> Reply:
    return [[str(entry.id).encode(), list(entry.fields)] for entry in entries]


def _bound(text: bytes, *, is_last: bool) -> EntryId:
    """Parse the lower bound of a range, or with `is_last` the upper one, as an inclusive id.

    `-` and `+` are the lowest and highest possible ids, and a leading `(` excludes the id itself.
    """
    if text in (b"-", b"+"):
        return FIRST_ID if text == b"-" else LAST_ID
    entry_id = _id(text.removeprefix(b"("), NUMBER_MAX if is_last else 0)
    if not text.startswith(b"("):
        return entry_id
    if entry_id == (FIRST_ID if is_last else LAST_ID):  # There is no id beyond it.
        raise CommandError(f"ERR invalid {'end' if is_last else 'start'} ID for the interval")
    return _previous(entry_id) if is_last else entry_id.next()


def _previous(id_: EntryId) -> EntryId:
    return EntryId(id_.ms, id_.number - 1) if id_.number else EntryId(id_.ms - 1, NUMBER_MAX)


def _listing(*, is_reversed: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, start, end, *options = arguments
        low_text, high_text = (end, start) if is_reversed else (start, end)
        lowest_id = _bound(low_text, is_last=False)
        highest_id = _bound(high_text, is_last=True)
        count = None
        if options:
            if len(options) != 2 or options[0].upper() != b"COUNT":
                raise CommandError(SYNTAX)
            count = integer(options[1])
            if count <= 0:
                return _asking(key, lambda stream: NO_ARRAY)
        return _asking(
            key,
            lambda stream: _shown(
                stream.between(lowest_id, highest_id, count, is_reversed=is_reversed)
            ),
        )

    return plan


COMMANDS.plan("XRANGE", 3, 5)(_listing(is_reversed=False))
COMMANDS.plan("XREVRANGE", 3, 5)(_listing(is_reversed=True))


# XREAD -------------------------------------------------------------------------------------


class _Read(NamedTuple):
    """The options of XREAD."""

    after: list[tuple[bytes, bytes]]
    """Each key with the last id that the client has seen; a key may be repeated.

    The id `$` stands for the stream's last id, so that only future entries are read.
    """
    most: int | None
    """The most entries to return from each stream (COUNT); None for no limit."""
    block_s: float | None
    """How long to block (BLOCK); 0 for ever, and None not to block at all."""


def _read_options(arguments: Request) -> _Read:
    unparsed = list(arguments)
    count = None
    block_s = None
    while unparsed:
        match [unparsed[0].upper(), *unparsed[1:]]:
            case [b"COUNT", number, *unparsed]:
                count = integer(number)
            case [b"BLOCK", number, *unparsed]:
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
                return _Read(last_seen_ids, count if count and count > 0 else None, block_s)
            case _:
                raise CommandError(SYNTAX)
    raise CommandError(SYNTAX)


def _reading(asked: _Read) -> CommandPlan:
    """Return a plan that executes XREAD once, without blocking."""

    def reader_after(id_text: bytes) -> Callable[[EntryStream], Reply]:
        last_seen = None if id_text == b"$" else _id(id_text, 0)

        def read_new_entries(stream: EntryStream) -> Reply:
            if last_seen is None or stream.last <= last_seen:
                return None
            return _shown(stream.between(last_seen.next(), LAST_ID, asked.most)) or None

        return read_new_entries

    def reply(replies: Sequence[Reply]) -> Reply:
        keys = (key for key, _ in asked.after)
        # Streams without new entries are left out.
        return ByKey(pair for pair in zip(keys, replies, strict=True) if pair[1]) or NO_ARRAY

    steps = [
        step for key, id_text in asked.after for step in _asking(key, reader_after(id_text)).steps
    ]
    return CommandPlan(steps, reply, may_overlap=True)


@COMMANDS.task("XREAD", 3, MANY, ordered=lambda arguments: _reading(_read_options(arguments)))
async def _read(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    options = _read_options(arguments)
    if options.block_s is None:
        return await keyspace.carry_out(_reading(options))

    # Replace `$` with the stream's present last id, so that each retry looks for entries after it.
    for index, (key, id_text) in enumerate(options.after):
        if id_text == b"$":
            last_id = await keyspace.carry_out(
                _asking(key, lambda stream: str(stream.last).encode())
            )
            assert isinstance(last_id, bytes)
            options.after[index] = key, last_id

    id_by_key: dict[bytes, bytes] = {}
    for key, id_text in options.after:
        id_by_key.setdefault(key, id_text)  # Redis, too, waits with the first id of a repeated key.

    async def read_one_stream(key: bytes) -> Reply:
        return await keyspace.carry_out(_reading(options._replace(after=[(key, id_by_key[key])])))

    async def attempt(has_waited: bool) -> Reply:
        if has_waited:
            return await find_in(id_by_key, read_one_stream)
        reply = await keyspace.carry_out(_reading(options))
        return None if reply is NO_ARRAY else reply

    reply = await until_found(client, keyspace, id_by_key, attempt, options.block_s)
    return NO_ARRAY if reply is None else reply
