"""What a key holds for Redis clients (a string, a hash, a set), and its form in the store.

A stored *document* is a msgpack list of the format's version, a letter for the type, and the
content: `[1, "s", b"hello"]` is a string, `[1, "h", {b"name": b"Ada"}]` a hash. Large keys are
*divided* into parts (see `elements`); they and their parts have a version of their own.
"""

from collections.abc import Callable, Iterable
from itertools import starmap
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.errors import MeshlbError
from meshlb.records import dataclass
from meshlb.redis.keys.elements import Content as PartContent
from meshlb.redis.keys.elements import Division, Elements, Find, PartList
from meshlb.redis.keys.list_items import ItemParts, Items
from meshlb.redis.keys.scores import Ranking, Scores
from meshlb.redis.keys.stream import Chunk, Entry, EntryId, EntryStream
from meshlb.wire.values import is_past

VERSION: Final = 1
"""The version of the encoding; a later release's version is refused with an error that says so."""

OF_LISTS: Final = 3
"""The version for lists. Releases up to 0.1.0 report that they cannot read it, and leave it
unchanged."""

WITH_GAPS: Final = 3
"""The version for streams with deleted entries. Releases up to 0.2.0.dev0 leave these unchanged,
too."""

DIVIDED: Final = 2
"""Version of divided elements, and of their parts."""

PART_LETTER: Final = "p"

ELEMENTS_MAX: Final = 65_536
"""Fields of a hash, or members of a set, in one value: all of them are read and written at once."""


class DocumentError(MeshlbError):
    """A value is too large to be stored, or this release cannot read it; the text is for users."""


class Fields(Elements[bytes]):
    """The content of a hash."""


class Members(Elements[None]):
    """The content of a set, with its members in the order in which they were added."""


Content: TypeAlias = bytes | Fields | Members | Scores | Items | EntryStream
"""The content of a key; bytes are a string.

A hash, set or list is never empty. Commands change its elements in place: each decoded value has a
content of its own.
"""


class Document(NamedTuple):
    """What a key holds."""

    content: Content
    expires_at_ms: int = 0
    """Wall clock, milliseconds since 1970; 0 for never."""

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has expired, so that it no longer exists for clients."""
        return is_past(self.expires_at_ms, now_ms)


def type_name(content: Content) -> str:
    """Return the name that Redis has for the type."""
    return _FORMS[type(content)].name


def encode(document: Document) -> Value:
    """Return the document as it is stored."""
    content = document.content
    form = _FORMS[type(content)]
    if type(content) is bytes:
        return _value([form.version, form.letter, content], document.expires_at_ms)
    if isinstance(content, Elements) and content.division is not None:
        own, gone = content.differing()
        largest = max(len(own), len(gone))
        packed = [DIVIDED, form.letter, [len(content), *content.parts, form.pack(own), gone]]
    elif isinstance(content, Items) and content.parts.names:
        largest = max(len(content.left), len(content.right))
        packed = [DIVIDED, form.letter, [content.left, *content.parts, content.right]]
    else:
        largest = len(content) if isinstance(content, Elements | Items) else 0
        version = WITH_GAPS if isinstance(content, EntryStream) and content.gone else form.version
        packed = [version, form.letter, form.pack(content)]
    if largest > ELEMENTS_MAX:
        raise DocumentError(f"ERR a {form.name} may have at most {ELEMENTS_MAX} elements")
    return _value(packed, document.expires_at_ms)


def _value(packed: list[Any], expires_at_ms: int = 0) -> Value:
    data: bytes = _packer.pack(packed)
    if len(data) > VALUE_BYTES_MAX:
        raise DocumentError(f"ERR a value may have at most {VALUE_BYTES_MAX} bytes")
    return Value(data, expires_at_ms)


def decode(
    value: Value,
    find: Find = lambda name: None,
    find_ranking: Callable[[], Ranking] = Ranking,
    *,
    blocks_loop: bool = False,
) -> Document:
    """Return the document that was stored as `value`.

    Args:
        value: the stored form.
        find: returns the content of a part if it is in memory.
        find_ranking: returns the cached order of the elements.
        blocks_loop: whether the caller blocks the event loop, and so must not load many parts.
    """
    try:
        version, letter, packed = _unpacked(value)
        form = _BY_LETTER[letter]
        if type(packed) is bytes and version == form.version and form.name == "string":
            return Document(packed, value.expires_at_ms)
        is_stream = form.name == "stream"
        if version == form.version or (is_stream and version == WITH_GAPS):
            content = form.unpack(packed)
            if isinstance(content, EntryStream):
                content.find = find
            if not content and isinstance(content, (Elements, Items)):
                raise ValueError("there is no element")
            return Document(content, value.expires_at_ms)
        if version == DIVIDED and form.name == "list":
            left, names, counts, right = packed
            items = _unpack_items(left).divide(ItemParts(names, counts), right, find)
            return Document(items, value.expires_at_ms)
        if version == DIVIDED:
            count, firsts, names, own, gone = packed
            content = form.unpack(own)
            if isinstance(content, Elements):
                division = Division(PartList(firsts, names), find, gone)
                division.blocks_loop = blocks_loop
                content.divide(division, count)
                if isinstance(content, Scores):
                    content.find_ranking = find_ranking
                return Document(content, value.expires_at_ms)
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise DocumentError("ERR the value is damaged") from error
    raise DocumentError(
        "ERR the value was written by a later release of meshlb: use an upgraded node"
    )


def _unpacked(value: Value) -> Any:
    return msgpack.unpackb(
        value.data, max_map_len=ELEMENTS_MAX, max_array_len=ELEMENTS_MAX, strict_map_key=False
    )


def encode_part(owner: bytes, content: PartContent) -> Value:
    """Return a part of the elements of the key `owner`, as it is stored."""
    return _value([DIVIDED, PART_LETTER, [owner, dict(content)]])


def decode_part(value: Value) -> tuple[bytes, PartContent]:
    """Return the key that a part belongs to, and the elements in the part."""
    try:
        version, letter, (owner, content) = _unpacked(value)
        if (version, letter) == (DIVIDED, PART_LETTER) and isinstance(content, dict):
            return _unpack_string(owner), content
    except (ValueError, TypeError, RecursionError) as error:
        raise DocumentError("ERR a part of the value is damaged") from error
    raise DocumentError("ERR a part of the value is damaged")


@dataclass(frozen=True, slots=True)
class _Form:
    """How the content of one type is packed."""

    name: str
    letter: str
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Content]
    version: int = VERSION


def _unpack_string(packed: Any) -> bytes:
    if not isinstance(packed, bytes):
        raise TypeError("a string is not of type bytes")
    return packed


def _unpack_fields(packed: Any) -> Fields:
    fields = Fields(packed)
    _check_all(fields, bytes)
    _check_all(fields.values(), bytes)
    return fields


def _unpack_members(packed: Any) -> Members:
    members = Members.fromkeys(packed)
    _check_all(members, bytes)
    return members  # type: ignore[return-value]  # fromkeys makes one of its own class


def _unpack_scores(packed: Any) -> Scores:
    scores = Scores(packed)
    _check_all(scores, bytes)
    _check_all(scores.values(), float)
    return scores


def _unpack_items(packed: Any) -> Items:
    _check_all(packed, bytes)
    return Items(packed)


def _pack_stream(stream: EntryStream) -> list[Any]:
    chunks = [[*chunk.first, chunk.entries, chunk.expires_at_s] for chunk in stream.chunks]
    tail = [[*entry.id, list(entry.fields)] for entry in stream.tail]
    gone = [number for each in stream.gone for number in each]
    packed = [stream.uid, *stream.last, stream.trimmed, chunks, tail]
    return [*packed, gone] if gone else packed


def _unpack_stream(packed: Any) -> EntryStream:
    uid, ms, number, trimmed, chunks, tail, *more = packed
    gone = more[0] if more else ()  # Pairs of milliseconds and sequence number.
    return EntryStream(
        _unpack_string(uid),
        EntryId(int(ms), int(number)),
        int(trimmed),
        [Chunk(EntryId(ms, number), *others) for ms, number, *others in chunks],
        [Entry(EntryId(ms, number), fields) for ms, number, fields in tail],
        starmap(EntryId, zip(gone[::2], gone[1::2], strict=True)),
    )


def _check_all(elements: Iterable[Any], kind: type) -> None:
    if not set(map(type, elements)) <= {kind}:
        raise TypeError(f"an element is not of type {kind}")


_FORMS: Final[dict[type, _Form]] = {
    bytes: _Form("string", "s", lambda content: content, _unpack_string),
    Fields: _Form("hash", "h", dict, _unpack_fields),
    Members: _Form("set", "m", list, _unpack_members),
    Scores: _Form("zset", "z", dict, _unpack_scores),
    Items: _Form("list", "l", list, _unpack_items, OF_LISTS),
    EntryStream: _Form("stream", "x", _pack_stream, _unpack_stream),
}
_BY_LETTER: Final = {form.letter: form for form in _FORMS.values()}
_packer = msgpack.Packer(autoreset=True)
