"""Limits a stream's share of the store, and tracks the streams that are approaching a limit.

A stream that nobody trims grows for ever. It may be as large as other collections, but with a low
`max_total`, or many sessions, it would fill the store first, and then no user could log in. So a
stream may also take only half of the space that the other keys leave. If sessions take 200 of
256 MiB, it stops at 28 MiB, and 28 MiB stay free.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.core.consensus.value import SharedValues, Value
from meshlb.redis.keys.document import DocumentError, decode_stream
from meshlb.redis.keys.elements import PART_BYTES_MAX, PARTS_MAX
from meshlb.redis.keys.stream import ChunkList

STREAM_BYTES_MAX: Final = PARTS_MAX * PART_BYTES_MAX
"""The size beyond which XADD is refused: that of a collection whose parts are all full."""

LARGE_STORE_SHARE: Final = 1 / 4
"""The share of the store that replaces `STREAM_BYTES_MAX` if it is more, for large entries."""

SMALL_STREAM_SHARE: Final = 1 / 16
"""The share of the store that any stream may take. Such a stream is not why the store is full."""

LARGE_FROM_SHARE: Final = 0.5
LARGE_UNTIL_SHARE: Final = 0.4
"""A stream is reported from the first share of its limit on, until it is below the second."""

LARGE_STREAMS_MAX: Final = 16
"""The most streams that are reported, as each check reads them; a fuller one replaces another."""


class StreamUsage(NamedTuple):
    """How much of its room a stream has used."""

    database: int
    key: bytes
    size_bytes: int
    share: float
    """The share of its nearest limit; from 1 on, the stream is full."""


class _LargeStream(NamedTuple):
    """The chunks of a large stream, in numbers."""

    chunk_count: int
    size_bytes: int
    value: Value | None = None
    """The value of the key from which the numbers are; None if a write or a survey gave them."""


class StreamSizes:
    """Knows how large a stream may be, and which streams are large. A node has one instance."""

    def __init__(self, values: SharedValues) -> None:
        self._values = values
        self._large: dict[bytes, _LargeStream] = {}
        """The large streams, by their stored keys."""

    def bytes_max(self, stored_bytes: int) -> float:
        """Return the size that a stream may reach at present, if its chunks have `stored_bytes`."""
        room_bytes = self._values.room_bytes
        free_bytes = room_bytes - self._values.size_bytes
        share_bytes = max(SMALL_STREAM_SHARE * room_bytes, (stored_bytes + free_bytes) / 2)
        return min(share_bytes, max(STREAM_BYTES_MAX, LARGE_STORE_SHARE * room_bytes))

    def note(self, owner: bytes, chunks: ChunkList) -> None:
        """Note that the stream with the stored key `owner` has these chunks, or is about to."""
        stream = _LargeStream(len(chunks.chunks), chunks.size_bytes)
        if self._share_of(stream) >= LARGE_FROM_SHARE:
            self._large[owner] = stream
        if len(self._large) > LARGE_STREAMS_MAX:
            del self._large[min(self._large, key=lambda key: self._share_of(self._large[key]))]

    def large_streams(self) -> list[StreamUsage]:
        """Return the noted streams that are still large, by this node's own records."""
        usages = []
        for owner in [*self._large]:
            stream = self._measure(owner, self._large.pop(owner))
            share = self._share_of(stream)
            if share >= LARGE_UNTIL_SHARE:
                self._large[owner] = stream
                usages.append(StreamUsage(owner[0], owner[1:], stream.size_bytes, share))
        return usages

    def _measure(self, owner: bytes, earlier: _LargeStream) -> _LargeStream:
        """Return the present numbers of a stream; zeros if the key no longer holds one."""
        for value in self._values.peek(owner):
            if value == earlier.value:
                return earlier
            with suppress(DocumentError):
                if (stream := decode_stream(value)) is not None:
                    return _LargeStream(len(stream.chunks), stream.parts.size_bytes, value)
        return _LargeStream(0, 0)

    def _share_of(self, stream: _LargeStream) -> float:
        size_share = stream.size_bytes / self.bytes_max(stream.size_bytes)
        return max(stream.chunk_count / PARTS_MAX, size_share)
