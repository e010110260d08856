"""The replies of commands as Python values, and their encoding in RESP2 and RESP3."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import batched, chain, islice
from types import NoneType
from typing import Any, Final, NamedTuple, Self

from meshlb.errors import RedisLimit
from meshlb.records import dataclass
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import RESP2, ReplyDialect
from meshlb.redis.time_slices import STEPS_PER_SLICE, TaskPace, in_batches


class StatusReply(str):
    """A simple string, such as `OK`."""

    __slots__ = ()


class ErrorReply(str):
    """An error; its first word is the code that programs check.

    Attributes:
        limit: the limit for which the command is refused; None for any other error.
    """

    limit: RedisLimit | None

    def __new__(cls, text: object, *, limit: RedisLimit | None = None) -> Self:
        reply = super().__new__(cls, text)
        reply.limit = limit
        return reply


@dataclass(frozen=True, slots=True)
class CaughtLimitReply:
    """The reply of a script that has met a limit, and has caught that error with `pcall`."""

    reply: Reply
    limit: RedisLimit


class TextReply(str):
    """Text for people to read, which RESP3 sends as a verbatim string."""

    __slots__ = ()


class EncodedReply(bytes):
    """A reply that is already encoded."""

    __slots__ = ()


class SetReply(tuple["Reply", ...]):
    """Replies without an order or repetition: the members of a set."""

    __slots__ = ()


class MapReply(tuple[tuple[bytes, "Reply"], ...]):
    """Ordered pairs, such as members with scores: a flat list in RESP2, nested pairs in RESP3."""

    __slots__ = ()


class ByKeyReply(tuple[tuple[bytes, "Reply"], ...]):
    """A reply for each key, as from XREAD: a list of pairs in RESP2, a map in RESP3."""

    __slots__ = ()


class _NullArray:
    """The type of RESP2's null array, `*-1`."""


type Reply = (
    int
    | float
    | bytes
    | StatusReply
    | ErrorReply
    | CaughtLimitReply
    | TextReply
    | EncodedReply
    | _NullArray
    | Sequence["Reply"]
    | Mapping[bytes, "Reply"]
    | None
)
"""A number, a byte string, a list and so on; None is the null of Redis."""

OK: Final = StatusReply("OK")
NULL_ARRAY: Final = _NullArray()


PARTS_AT_ONCE_MAX: Final = 64
"""The most pieces of a reply that are encoded without yielding to other tasks.

A piece may hold hundreds of an array's strings, so this allows for thousands of short strings.
"""

PIECE_BYTES: Final = 64 * 1024
"""The most bytes of strings that are copied into one piece; a longer string is a piece itself."""

SHORT_REPLY_BYTES: Final = 256 * 1024
"""The size up to which a list or map is encoded in advance; a longer one becomes a `LongReply`."""

VALUE_OVERHEAD_BYTES: Final = 16
"""The approximate size of a value in an encoded reply, in addition to its bytes."""

_PLAIN_KINDS: Final = frozenset({bytes, int, float, NoneType})


class LongReply(NamedTuple):
    """A reply that is encoded piece by piece while the client reads it, and so is never copied."""

    pieces: Iterator[bytes]
    size_bytes: int
    """The result of `reply_size_bytes`."""


def reply_size_bytes(reply: Reply) -> int:
    """Estimate the encoded size of `reply`, without encoding it."""
    return sum(reply_sizes(reply))


def reply_sizes(reply: Reply) -> Iterable[int]:
    """Return numbers that add up to `reply_size_bytes`, each of which is quick to compute."""
    size_bytes = size_if_simple(reply)
    return _sizes_of(iter((reply,))) if size_bytes is None else (size_bytes,)


def size_if_simple(reply: Reply) -> int | None:
    """Return `reply_size_bytes` for a usual value or a short list of such; otherwise None."""
    if type(reply) is bytes:
        return VALUE_OVERHEAD_BYTES + len(reply)
    if reply is OK or reply is None or type(reply) is int:
        return VALUE_OVERHEAD_BYTES
    if type(reply) is not list or len(reply) > STEPS_PER_SLICE:
        return None
    size_bytes = VALUE_OVERHEAD_BYTES * (1 + len(reply))
    for item in reply:
        if type(item) is bytes:
            size_bytes += len(item)
        elif not (item is OK or item is None or type(item) is int):
            return None
    return size_bytes


def _sizes_of(values: Iterator[Any]) -> Iterator[int]:
    """Yield the sizes of batches of `values`, and of all that is nested in them."""
    while batch := [*islice(values, STEPS_PER_SLICE)]:
        size_bytes = VALUE_OVERHEAD_BYTES * len(batch)
        nested: list[Any] = []
        kinds = {*map(type, batch)}
        for kind in kinds:
            alike: list[Any] = (
                batch if len(kinds) == 1 else [it for it in batch if type(it) is kind]
            )
            if issubclass(kind, (bytes, str)):
                size_bytes += sum(map(len, alike))
            elif issubclass(kind, (list, tuple)):
                nested += alike
            elif issubclass(kind, dict):
                nested += [*alike, *map(dict.values, alike)]
            elif kind is CaughtLimitReply:
                nested.append([it.reply for it in alike])
        yield size_bytes
        if nested:
            yield from _sizes_of(chain.from_iterable(nested))


def encode_if_short(reply: Reply, dialect: ReplyDialect) -> bytes | None:
    """Encode `reply` at once; return None if it is so long that it needs `encode_reply`."""
    # Shortcuts for the most common replies. `isinstance` would also match `EncodedReply`.
    if type(reply) is bytes:
        return resp.bulk(reply)
    if type(reply) is int:
        return resp.integer(reply)
    if reply is OK:
        return b"+OK\r\n"
    parts: list[bytes] = []
    size_bytes = 0
    for part in _encoded_parts(reply, dialect):
        parts.append(part)
        size_bytes += len(part)
        if len(parts) > PARTS_AT_ONCE_MAX or size_bytes > SHORT_REPLY_BYTES:
            return None
    return b"".join(parts)


async def encode_reply(reply: Reply, dialect: ReplyDialect) -> bytes | LongReply:
    """Encode `reply`, or only its beginning if it is long; let other tasks run in between."""
    encoded = encode_if_short(reply, dialect)
    if encoded is not None:
        return encoded
    pieces = _encoded_parts(reply, dialect)
    parts: list[bytes] = []
    size_bytes = 0
    pace = TaskPace()
    for part in pieces:
        parts.append(part)
        size_bytes += len(part)
        if size_bytes > SHORT_REPLY_BYTES:
            break
        await pace.yield_if_due()
    else:
        return b"".join(parts)

    size_bytes = 0
    for batch_bytes in reply_sizes(reply):
        size_bytes += batch_bytes
        await pace.yield_if_due()
    return LongReply(chain(parts, pieces), size_bytes)


def _encoded_parts(reply: Reply, dialect: ReplyDialect) -> Iterator[bytes]:
    """Yield the encoded `reply` in pieces, each of which is quick to encode."""
    match reply:
        case None:
            yield dialect.null
        case EncodedReply():
            yield reply
        case bytes() if len(reply) > PIECE_BYTES:
            yield from (b"$%d\r\n" % len(reply), reply, b"\r\n")
        case bytes():
            yield resp.bulk(reply)
        case int():
            yield resp.integer(reply)
        case float():
            yield dialect.float(reply)
        case StatusReply():
            yield resp.simple_string(reply)
        case ErrorReply():
            yield resp.error(reply)
        case CaughtLimitReply():
            yield from _encoded_parts(reply.reply, dialect)
        case TextReply():
            yield dialect.text(reply)
        case _NullArray():
            yield dialect.null_array
        case Mapping():
            yield from _encoded_map_parts(reply.items(), dialect)
        case ByKeyReply() if dialect is not RESP2:
            yield from _encoded_map_parts(reply, dialect)
        case MapReply() if dialect is RESP2:  # A map of RESP2 is a flat array.
            yield from _encoded_map_parts(reply, dialect)
        case _:  # Any other sequence is an array (`*`), or a set (`~`) in RESP3.
            type_byte = b"~" if isinstance(reply, SetReply) and dialect is not RESP2 else b"*"
            yield b"%b%d\r\n" % (type_byte, len(reply))
            for batch in in_batches(reply):
                yield from _encoded_items(batch, dialect)


def _encoded_items(batch: Sequence[Any], dialect: ReplyDialect) -> Iterator[bytes]:
    """Yield the encoded replies in `batch`; as one piece if all are short and not nested."""
    kinds = {*map(type, batch)}
    if kinds == {bytes} and sum(map(len, batch)) <= PIECE_BYTES:
        yield b"".join(map(resp.bulk, batch))
    elif kinds <= _PLAIN_KINDS and sum(len(it) for it in batch if type(it) is bytes) <= PIECE_BYTES:
        encoders: dict[type, Callable[[Any], bytes]] = {
            bytes: resp.bulk,
            int: resp.integer,
            float: dialect.float,
            NoneType: lambda _: dialect.null,
        }
        yield b"".join([encoders[type(item)](item) for item in batch])
    else:
        for item in batch:
            yield from _encoded_parts(item, dialect)


def _encoded_map_parts(
    pairs: Collection[tuple[bytes, Reply]], dialect: ReplyDialect
) -> Iterator[bytes]:
    yield dialect.map_header(len(pairs))
    for batch in batched(chain.from_iterable(pairs), STEPS_PER_SLICE, strict=False):
        yield from _encoded_items(batch, dialect)
