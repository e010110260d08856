"""Commands on streams, such as XADD and XREAD; `keys.changes` explains their plans."""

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


def _id(text: bytes, missing_number: int) -> EntryId:
    """Parse an id such as `1700-3`; a bare `1700` gets `missing_number` as its sequence number."""
    match = _ID.fullmatch(text)
    if match is None or max(int(part or 0) for part in match.groups()) > NUMBER_MAX:
        raise CommandError(_BAD_ID)
    return EntryId(int(match[1]), missing_number if match[2] is None else int(match[2]))


# Adding ------------------------------------------------------------------------------------


class _Trim(NamedTuple):
    """The maximum length of a stream, or the lowest id that it keeps."""

    limit: int | EntryId
    is_exact: bool

    def apply(self, stream: EntryStream, coming: int = 0) -> None:
        """Trim a stream to which `coming` entries will be added."""
        if isinstance(self.limit, EntryId):
            stream.trim_before(self.limit, is_exact=self.is_exact)
        else:
            stream.trim_to(max(0, self.limit - coming), is_exact=self.is_exact)


def _trim_option(words: list[bytes]) -> _Trim:
    """Remove an option such as `MAXLEN ~ 100` from `words`, and return it."""
    if (word := words.pop(0).upper()) not in (b"MAXLEN", b"MINID"):
        raise CommandError(SYNTAX)
    is_exact = not words or words[0] != b"~"
    if words and words[0] in (b"~", b"="):
        words.pop(0)
    if not words:
        raise CommandError(SYNTAX)
    text = words.pop(0)
    limit = _id(text, 0) if word == b"MINID" else integer(text)
    if isinstance(limit, int) and limit < 0:
        raise CommandError("ERR The MAXLEN argument must be >= 0.")
    if words and words[0].upper() == b"LIMIT":
        if is_exact:
            raise CommandError(
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            )
        integer(b"".join(words[1:2]))
        del words[:2]
    return _Trim(limit, is_exact)


def _new_id(text: bytes, last: EntryId, now_ms: int) -> EntryId:
    """Return the id of a new entry from `*`, an id without its number, or a complete one."""
    if text == b"*":
        found = next_id(last, now_ms)
    elif text.endswith(b"-*"):
        ms = _id(text[:-2], 0).ms
        found = EntryId(ms, min(last.number + 1, NUMBER_MAX) if ms == last.ms else 0)
    else:
        found = _id(text, 0)
        if found == FIRST_ID:
            raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if found <= last:
        raise CommandError(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return found


def _stream_of(document: Document | None, now_ms: int) -> EntryStream | None:
    stream = content_of(document, EntryStream)
    if stream is not None:
        stream.drop_expired(now_ms // 1_000)
    return stream


@COMMANDS.plan("XADD", 4, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *words = arguments
    may_create, trim = True, None
    while words and (word := words[0].upper()) in (b"NOMKSTREAM", b"MAXLEN", b"MINID"):
        if word != b"NOMKSTREAM":
            trim = _trim_option(words)
        else:
            may_create = False
            words.pop(0)
    if len(words) < 3 or len(words) % 2 == 0:
        raise CommandError("ERR wrong number of arguments for 'xadd' command")
    wanted_id, *fields = words
    uid = os.urandom(16)

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _stream_of(document, now_ms)
        if stream is None:
            if not may_create:
                return KeyOutcome(document, None)
            stream = EntryStream(uid)
        entry = Entry(_new_id(wanted_id, stream.last, now_ms), fields)
        before = stream.length
        if trim is not None:
            trim.apply(stream, coming=1)  # This may need a chunk, so it comes before any change.
        stream.add(entry)
        if trim is not None:
            trim.apply(stream)
        events = ("xadd",) if stream.length > before else ("xadd", "xtrim")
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
    key, *texts = arguments
    ids = [_id(text, 0) for text in texts]
    return _removing(key, lambda stream: stream.delete(ids), "xdel")


def _removing(key: bytes, remove: Callable[[EntryStream], None], event: str) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        stream = _stream_of(document, now_ms)
        if stream is None:
            return KeyOutcome(document, 0)
        length = stream.length
        remove(stream)
        if stream.length == length:
            return KeyOutcome(document, 0)
        return KeyOutcome(with_content(document, stream), length - stream.length, (event,))

    return CommandPlan([KeyEdit(key, change)])


# Listing -----------------------------------------------------------------------------------


def _asking(key: bytes, answer: Callable[[EntryStream], Reply]) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(document, answer(_stream_of(document, now_ms) or EntryStream(b"")))

    return looking(key, change)


@COMMANDS.plan("XLEN", 1)
def _length(arguments: Request) -> CommandPlan:
    return _asking(arguments[0], lambda stream: stream.length)


def _shown(entries: Iterable[Entry]) -> Reply:
    return [[str(entry.id).encode(), list(entry.fields)] for entry in entries]


def _bound(text: bytes, *, is_last: bool) -> EntryId:
    """Parse an end of a range; `(` excludes the id itself."""
    if text in (b"-", b"+"):
        return FIRST_ID if text == b"-" else LAST_ID
    found = _id(text.removeprefix(b"("), NUMBER_MAX if is_last else 0)
    if not text.startswith(b"("):
        return found
    if found == (FIRST_ID if is_last else LAST_ID):
        raise CommandError(f"ERR invalid {'end' if is_last else 'start'} ID for the interval")
    return _previous(found) if is_last else found.next()


def _previous(id_: EntryId) -> EntryId:
    return EntryId(id_.ms, id_.number - 1) if id_.number else EntryId(id_.ms - 1, NUMBER_MAX)


def _listing(*, is_reversed: bool) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, start, end, *words = arguments
        first, last = (end, start) if is_reversed else (start, end)
        least = _bound(first, is_last=False)
        most = _bound(last, is_last=True)
        count = None
        if words:
            if len(words) != 2 or words[0].upper() != b"COUNT":
                raise CommandError(SYNTAX)
            if (count := integer(words[1])) <= 0:
                return _asking(key, lambda stream: NO_ARRAY)
        return _asking(
            key,
            lambda stream: _shown(stream.between(least, most, count, is_reversed=is_reversed)),
        )

    return plan


COMMANDS.plan("XRANGE", 3, 5)(_listing(is_reversed=False))
COMMANDS.plan("XREVRANGE", 3, 5)(_listing(is_reversed=True))


# Waiting -----------------------------------------------------------------------------------


class _Read(NamedTuple):
    """The options of XREAD."""

    after: list[tuple[bytes, bytes]]
    """Each key with the last id that the client has seen, or `$`; a key may be repeated."""
    most: int | None
    block_s: float | None


def _read_options(arguments: Request) -> _Read:
    words = list(arguments)
    count, block_s = None, None
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"COUNT", number, *words]:
                count = integer(number)
            case [b"BLOCK", number, *words]:
                block_s = integer(number, "ERR timeout is not an integer or out of range") / 1_000
                if block_s < 0:
                    raise CommandError("ERR timeout is negative")
            case [b"STREAMS", *places] if places:
                half = len(places) // 2
                if len(places) % 2:
                    raise CommandError(
                        "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$'"
                        " must be specified."
                    )
                after = list(zip(places[:half], places[half:], strict=True))
                return _Read(after, count if count and count > 0 else None, block_s)
            case _:
                raise CommandError(SYNTAX)
    raise CommandError(SYNTAX)


def _reading(asked: _Read) -> CommandPlan:
    """Return a plan that reads once, without waiting."""

    def find(text: bytes) -> Callable[[EntryStream], Reply]:
        last = None if text == b"$" else _id(text, 0)

        def answer(stream: EntryStream) -> Reply:
            if last is None or stream.last <= last:
                return None
            return _shown(stream.between(last.next(), LAST_ID, asked.most)) or None

        return answer

    def reply(replies: Sequence[Reply]) -> Reply:
        keys = (key for key, _ in asked.after)
        return ByKey(pair for pair in zip(keys, replies, strict=True) if pair[1]) or NO_ARRAY

    steps = [step for key, text in asked.after for step in _asking(key, find(text)).steps]
    return CommandPlan(steps, reply, may_overlap=True)


@COMMANDS.task("XREAD", 3, MANY, ordered=lambda arguments: _reading(_read_options(arguments)))
async def _read(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    asked = _read_options(arguments)
    if asked.block_s is None:
        return await keyspace.carry_out(_reading(asked))
    for place, (key, text) in enumerate(asked.after):
        if text == b"$":
            last = await keyspace.carry_out(_asking(key, lambda stream: str(stream.last).encode()))
            assert isinstance(last, bytes)
            asked.after[place] = key, last
    awaited: dict[bytes, bytes] = {}
    for key, text in asked.after:
        awaited.setdefault(key, text)  # Redis, too, waits with the first id of a repeated key.

    async def look_at(key: bytes) -> Reply:
        return await keyspace.carry_out(_reading(asked._replace(after=[(key, awaited[key])])))

    async def look(has_waited: bool) -> Reply:
        if has_waited:
            return await find_in(awaited, look_at)
        found = await keyspace.carry_out(_reading(asked))
        return None if found is NO_ARRAY else found

    found = await until_found(client, keyspace, awaited, look, asked.block_s)
    return NO_ARRAY if found is None else found
