"""The content of a Redis key (a string, a hash, a set, …), and its encoding as a stored value.

A `Document` is a key's content together with its expiry. It is stored as a msgpack list of the
format's version, a letter for the type, and the content: `[1, "s", b"hello"]` is a string, and
`[1, "h", {b"name": b"Ada"}]` is a hash.

A large key is divided: most of its elements are in parts, which are separate values (see
`elements`). Divided keys and their parts have a format version of their own.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.errors import RedisLimit, RefusalError
from meshlb.records import dataclass
from meshlb.redis.in_steps import without_pauses
from meshlb.redis.keys.elements import Division, Elements, FindPart, PartList, PartsDiff
from meshlb.redis.keys.elements import PartContent as PartContent
from meshlb.redis.keys.list_items import ItemParts, ListItems
from meshlb.redis.keys.scores import Ranking, Scores
from meshlb.redis.keys.stream import Chunk, Entry, EntryId, EntryStream, FindBytesMax, no_size_limit
from meshlb.wire.values import is_past

BASE_VERSION: Final = 1
"""The format version of most documents.

A version that this release does not know is refused, with an error that asks for an upgraded node.
"""

LIST_VERSION: Final = 3
"""The format version of lists without parts."""

STREAM_WITH_GAPS_VERSION: Final = 3
"""The format version of streams with deleted entries."""

DIVIDED_VERSION: Final = 2
"""The format version of divided hashes, sets, sorted sets and lists, and of their parts."""

PART_LETTER: Final = "p"
"""The letter that marks a stored value as a part, in place of a type's letter."""

_UNDATED_S: Final = 2**32 - 2**21
"""The number that is added to a chunk's size, which is stored where a dated chunk has its date.

Releases up to 0.10.0 take the sum for a date in the year 2106, and preserve it.
"""

ELEMENTS_MAX: Final = 65_536
"""The most elements in one stored value, because all of them are read and written at once."""


class DocumentError(RefusalError):
    """A value is too large to be stored, or this release cannot read it; the text is for users."""


class HashFields(Elements[bytes]):
    """The content of a hash."""


class SetMembers(Elements[None]):
    """The content of a set, with its members in the order in which they were added."""


type Content = bytes | HashFields | SetMembers | Scores | ListItems | EntryStream
"""The content of a key; `bytes` is a Redis string.

A hash, set or list is never empty. Commands may change its elements in place, because each call of
`decode` builds a new content object.
"""


class Document(NamedTuple):
    """The content of a Redis key, and its expiry."""

    content: Content
    expires_at_ms: int = 0
    """The time of expiry, in milliseconds since 1970; 0 if the key does not expire."""

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has expired, so that it no longer exists for clients."""
        return is_past(self.expires_at_ms, now_ms)


def type_name(content: Content) -> str:
    """Return Redis' name for the type of `content`, such as "zset"."""
    return _CODECS_BY_TYPE[type(content)].name


def encode(document: Document, diff: PartsDiff[Any] | None = None) -> Value:
    """Return the value in which `document` is stored.

    `diff` is the result of its content's `diff_from_parts`, if the caller has that already.

    Raises:
        DocumentError: the value would have too many elements or bytes.
    """
    content = document.content
    codec = _CODECS_BY_TYPE[type(content)]
    if type(content) is bytes:
        return _pack_value([codec.version, codec.letter, content], document.expires_at_ms)

    # The value of a divided key has only the list of its parts, and whatever is not in them.
    if isinstance(content, Elements) and content.division is not None:
        # `inline` has the elements that differ from the parts; `deleted` names those that are gone.
        elements: Elements[Any] = content
        inline, deleted = diff or without_pauses(elements.diff_from_parts())
        longest_length = max(len(inline), len(deleted))
        packed = [
            DIVIDED_VERSION,
            codec.letter,
            [len(content), *content.parts, codec.pack(inline), deleted],
        ]
    elif isinstance(content, ListItems) and content.parts.names:
        longest_length = max(len(content.left), len(content.right))
        packed = [DIVIDED_VERSION, codec.letter, [content.left, *content.parts, content.right]]
    else:
        longest_length = len(content) if isinstance(content, Elements | ListItems) else 0
        version = (
            STREAM_WITH_GAPS_VERSION
            if isinstance(content, EntryStream) and content.deleted_ids
            else codec.version
        )
        packed = [version, codec.letter, codec.pack(content)]

    if longest_length > ELEMENTS_MAX:  # `decode` would refuse such an array or map.
        raise DocumentError(
            f"ERR a {codec.name} may have at most {ELEMENTS_MAX} elements",
            limit=RedisLimit.UNDIVIDED_ELEMENTS,
        )
    return _pack_value(packed, document.expires_at_ms)


def _pack_value(packed: list[Any], expires_at_ms: int = 0) -> Value:
    data: bytes = _packer.pack(packed)
    if len(data) > VALUE_BYTES_MAX:
        raise DocumentError(
            f"ERR a value may have at most {VALUE_BYTES_MAX} bytes", limit=RedisLimit.VALUE
        )
    return Value(data, expires_at_ms)


def decode(
    value: Value,
    find_part: FindPart = lambda name: None,
    find_ranking: Callable[[], Ranking] = Ranking,
    find_bytes_max: FindBytesMax = no_size_limit,
    *,
    blocks_loop: bool = False,
) -> Document:
    """Return the document that was stored as `value`.

    Args:
        value: the stored form.
        find_part: returns the content of a part, given its name; or None if it is not in memory.
        find_ranking: returns the cached order of the elements, for a divided sorted set.
        find_bytes_max: returns the size that a stream may reach.
        blocks_loop: whether the caller blocks the event loop, and so must not load many parts.

    Raises:
        DocumentError: the value is damaged, or has a format version of a later release.
    """
    try:
        version, letter, packed = _unpack_value(value)
        codec = _CODECS_BY_LETTER[letter]
        if type(packed) is bytes and version == codec.version and codec.name == "string":
            return Document(packed, value.expires_at_ms)

        # The value has all elements, or is a stream, which lists its chunks in either version.
        is_stream = codec.name == "stream"
        if version == codec.version or (is_stream and version == STREAM_WITH_GAPS_VERSION):
            content = codec.unpack(packed)
            if isinstance(content, EntryStream):
                content.find_chunk = find_part
                content.find_bytes_max = find_bytes_max
            if not content and isinstance(content, (Elements, ListItems)):
                raise ValueError("there is no element")
            return Document(content, value.expires_at_ms)

        # The value refers to parts. The fields are in the order in which `encode` writes them.
        if version == DIVIDED_VERSION and codec.name == "list":
            left, part_names, counts, right = packed
            items = _unpack_items(left).attach_parts(
                ItemParts(part_names, counts), right, find_part
            )
            return Document(items, value.expires_at_ms)
        if version == DIVIDED_VERSION:
            count, range_starts, part_names, inline, deleted = packed
            content = codec.unpack(inline)
            if isinstance(content, Elements):
                division = Division(PartList(range_starts, part_names), find_part, deleted)
                division.blocks_loop = blocks_loop
                content.attach_parts(division, count)
                if isinstance(content, Scores):
                    content.find_ranking = find_ranking
                return Document(content, value.expires_at_ms)
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise DocumentError("ERR the value is damaged") from error
    raise DocumentError(
        "ERR the value was written by a later release of meshlb: use an upgraded node"
    )


def _unpack_value(value: Value) -> Any:
    # Only the value's size limits the deleted ids of a stream, and the fields of an entry.
    is_stream = value.data.startswith(_PACKED_STREAM_LETTER, _LETTER_OFFSET)
    return msgpack.unpackb(
        value.data,
        max_map_len=ELEMENTS_MAX,
        max_array_len=VALUE_BYTES_MAX if is_stream else ELEMENTS_MAX,
        strict_map_key=False,
    )


def decode_stream(value: Value | None) -> EntryStream | None:
    """Return the stream in a key's value or in a chunk; None if there is none.

    Raises:
        DocumentError: the value is damaged, or has a format version of a later release.
    """
    content = None if value is None else decode(value).content
    return content if isinstance(content, EntryStream) else None


def holds_string(value: Value) -> bool:
    """Return whether `value` is the stored form of a string, without decoding it."""
    return value.data.startswith(_PACKED_STRING_LETTER, _LETTER_OFFSET)


def largest_element_bytes(value: Value) -> int:
    """Return the size of the largest element that a key's value or a part holds.

    For a string, and for a value that this release cannot read, it is the size of the whole value.
    """
    elements: Iterable[Any]
    try:
        if value.data.startswith(_PACKED_PART_LETTER, _LETTER_OFFSET):
            elements = decode_part(value)[1].items()
        elif isinstance(content := decode(value).content, bytes):
            return len(value.data)
        elif isinstance(content, EntryStream):
            elements = (entry.fields for entry in content.tail)
        elif isinstance(content, ListItems):
            elements = zip([*content.left, *content.right])
        else:
            elements = content.items()
    except DocumentError:
        return len(value.data)
    # Scores, and the indexes of items in a part, do not count.
    sizes = (sum([len(it) for it in element if type(it) is bytes]) for element in elements)
    return max(sizes, default=0)


def encode_part(owner: bytes, content: PartContent) -> Value:
    """Return the value in which a part is stored; `owner` is the key that it belongs to."""
    return _pack_value([DIVIDED_VERSION, PART_LETTER, [owner, dict(content)]])


def decode_part(value: Value) -> tuple[bytes, PartContent]:
    """Return the key that a part belongs to, and the elements in the part."""
    try:
        version, letter, (owner, content) = _unpack_value(value)
        if (version, letter) == (DIVIDED_VERSION, PART_LETTER) and isinstance(content, dict):
            return _unpack_string(owner), content
    except (ValueError, TypeError, RecursionError) as error:
        raise DocumentError("ERR a part of the value is damaged") from error
    raise DocumentError("ERR a part of the value is damaged")


@dataclass(frozen=True, slots=True)
class _Codec:
    """How the content of one Redis type is converted to and from what msgpack can store."""

    name: str
    """Redis' name for the type."""
    letter: str
    """The letter that marks the type in a stored value."""
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Content]
    version: int = BASE_VERSION


def _unpack_string(packed: Any) -> bytes:
    if not isinstance(packed, bytes):
        raise TypeError("a string is not of type bytes")
    return packed


def _unpack_fields(packed: Any) -> HashFields:
    fields = HashFields(packed)
    _check_types(fields, bytes)
    _check_types(fields.values(), bytes)
    return fields


def _unpack_members(packed: Any) -> SetMembers:
    members = SetMembers.fromkeys(packed)
    _check_types(members, bytes)
    return members  # type: ignore[return-value]  # fromkeys makes one of its own class


def _unpack_scores(packed: Any) -> Scores:
    scores = Scores(packed)
    _check_types(scores, bytes)
    _check_types(scores.values(), float)
    return scores


def _unpack_items(packed: Any) -> ListItems:
    _check_types(packed, bytes)
    return ListItems(packed)


def _pack_stream(stream: EntryStream) -> list[Any]:
    # A stream's older entries are in chunks, which are separate values; `tail` has the newest.
    chunks = [
        [*chunk.first, chunk.entries, chunk.expires_at_s or _UNDATED_S + chunk.size_bytes]
        for chunk in stream.chunks
    ]
    tail = [[*entry.id, list(entry.fields)] for entry in stream.tail]
    deleted_ids = [half for entry_id in stream.deleted_ids for half in entry_id]
    packed = [stream.uid, *stream.last_id, stream.trimmed_count, chunks, tail]
    tags = [chunk.tag for chunk in stream.chunks]
    if any(tags):
        return [*packed, deleted_ids, tags]
    return [*packed, deleted_ids] if deleted_ids else packed


def _unpack_stream(packed: Any) -> EntryStream:
    uid, ms, sequence, trimmed, chunks, tail, *optional_fields = packed
    # This is a flat list that alternates milliseconds and sequence number.
    deleted_ids = optional_fields[0] if optional_fields else ()
    tags = optional_fields[1] if len(optional_fields) > 1 else [b""] * len(chunks)
    return EntryStream(
        _unpack_string(uid),
        EntryId(int(ms), int(sequence)),
        int(trimmed),
        [
            Chunk(EntryId(ms, sequence), count, date_s - _UNDATED_S, tag)
            if date_s >= _UNDATED_S
            else Chunk(EntryId(ms, sequence), count, 0, tag, date_s)
            for (ms, sequence, count, date_s), tag in zip(chunks, tags, strict=True)
        ],
        [Entry(EntryId(ms, sequence), fields) for ms, sequence, fields in tail],
        map(EntryId, deleted_ids[::2], deleted_ids[1::2], strict=True),
    )


def _check_types(elements: Iterable[Any], kind: type) -> None:
    if not set(map(type, elements)) <= {kind}:
        raise TypeError(f"an element is not of type {kind}")


_CODECS_BY_TYPE: Final[dict[type, _Codec]] = {
    bytes: _Codec("string", "s", lambda content: content, _unpack_string),
    HashFields: _Codec("hash", "h", dict, _unpack_fields),
    SetMembers: _Codec("set", "m", list, _unpack_members),
    Scores: _Codec("zset", "z", dict, _unpack_scores),
    ListItems: _Codec("list", "l", list, _unpack_items, LIST_VERSION),
    EntryStream: _Codec("stream", "x", _pack_stream, _unpack_stream),
}
_CODECS_BY_LETTER: Final = {codec.letter: codec for codec in _CODECS_BY_TYPE.values()}
_packer = msgpack.Packer(autoreset=True)
_PACKED_STREAM_LETTER: Final[bytes] = _packer.pack(_CODECS_BY_TYPE[EntryStream].letter)
_PACKED_STRING_LETTER: Final[bytes] = _packer.pack(_CODECS_BY_TYPE[bytes].letter)
_PACKED_PART_LETTER: Final[bytes] = _packer.pack(PART_LETTER)
_LETTER_OFFSET: Final = 2
"""Where the type's letter is in a value: the list's header and the version take a byte each."""
