"""Rewrites the streams of releases up to 0.10.0, so that nodes of those releases keep them whole.

Such a node gives each chunk an expiry of a day, and writes that date into the stream's key. It
deletes the chunk on that day, and drops it from the key with its next change. An upgraded node
ignores both dates, but it may share a cluster with such nodes for long. So it writes each dated
chunk again, and then replaces the date in the key by the chunk's size.

Spec: protocol/spec/values.md, "Large keys".
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from meshlb.core.consensus.value import CHUNK_EXPIRY_MS, SharedValues, Value, read_unchanged
from meshlb.errors import MeshlbError
from meshlb.redis.keys.document import Document, decode_stream, encode
from meshlb.redis.keys.elements import MissingError
from meshlb.redis.keys.part_keys import keys_of
from meshlb.redis.keys.stream import ChunkName
from meshlb.redis.time_slices import for_each_concurrently

CONCURRENT_CHUNKS: Final = 8
"""The number of chunks that are written at a time. A client's write queues behind them."""

VOTERS_POLL_S: Final = 1.0
"""How often a node that has streams to rewrite checks whether all voters are present."""


async def undate_streams(
    values: SharedValues, owners: Iterable[bytes], *, wait_until: float
) -> None:
    """Rewrite the streams with these stored keys; wait for absent voters until `wait_until`."""
    for owner in owners:
        # A write of the key would replace the changes that an absent voter has made to it.
        while not values.standing.has_all_records:
            if trio.current_time() >= wait_until:
                return
            await trio.sleep(VOTERS_POLL_S)
        with suppress(MeshlbError):  # The next survey finds the stream again.
            await _undate_stream(values, owner)


async def _undate_stream(values: SharedValues, owner: bytes) -> None:
    standing = values.standing
    stream = decode_stream(await values.change(owner, read_unchanged))
    if stream is None:
        return
    dated = [ChunkName.of(stream.uid, chunk) for chunk in stream.chunks if chunk.expires_at_s]
    sizes: dict[bytes, int] = dict.fromkeys(dated, 0)

    async def rewrite_chunk(name: ChunkName) -> None:
        for key in keys_of(owner, [name]):
            value = await values.change(key, _without_date)
            chunk = decode_stream(value)
            if value and chunk and name.matches(chunk.tail[: name.entry_count]):
                sizes[name] = len(value.data)

    await for_each_concurrently(dated, rewrite_chunk, at_a_time=CONCURRENT_CHUNKS)
    if sizes and values.standing == standing:
        await values.change(owner, partial(_with_sizes, sizes, values.clock_ms() // 1_000))


def _without_date(current: Value | None) -> tuple[Value | None, Value | None]:
    """Write a chunk, even if this node's store shows no date for it; answer with the chunk."""
    return None if current is None else Value(current.data, CHUNK_EXPIRY_MS), current


def _with_sizes(
    sizes: Mapping[bytes, int], now_s: int, current: Value | None
) -> tuple[Value | None, None]:
    """Replace the dates in a stream's key by the `sizes` of the chunks; 0 means gone."""
    stream = decode_stream(current)
    if current is None or stream is None:
        return current, None
    before = stream.parts
    stream.chunks = [
        chunk._replace(size_bytes=sizes[name], expires_at_s=0)
        if chunk.expires_at_s and sizes.get(name)
        else chunk
        for chunk, name in zip(before.chunks, before.names, strict=True)
    ]
    stream.find_chunk = {name: {} for name, size in sizes.items() if not size}.get
    with suppress(MissingError):  # The key has got another overdue chunk meanwhile.
        stream.drop_expired(now_s)

    value = encode(Document(stream, current.expires_at_ms))
    return current if value == current else value, None
