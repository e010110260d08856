"""Visits all streams that have chunks, also those that no client uses at this node.

The survey finds the streams that are large (see `stream_sizes`), and those that have dated chunks
(see `dated_chunks`). It reads only this node's own records.
"""

from contextlib import suppress
from typing import Final

import trio

from meshlb.core.consensus.value import SharedValues
from meshlb.errors import ValuesError
from meshlb.redis.keys.dated_chunks import undate_streams
from meshlb.redis.keys.document import DocumentError, decode_stream
from meshlb.redis.keys.part_keys import CHUNK_RANGE
from meshlb.redis.keys.stream_sizes import StreamSizes
from meshlb.redis.keys.sweeper import find_owner, list_parts
from meshlb.redis.time_slices import TaskPace

SURVEY_INTERVAL_S: Final = 300.0
"""The interval between surveys. The first one is made when the node starts."""

FIRST_RETRY_S: Final = 1.0
"""The pause after a node could not list its keys; it doubles, as a node may never get a vote."""


async def survey_streams(values: SharedValues, sizes: StreamSizes) -> None:
    """Survey the streams periodically, until cancelled."""
    retry_s = FIRST_RETRY_S
    while True:
        try:
            dated_owners = await _survey(values, sizes)
        except ValuesError:
            await trio.sleep(retry_s)
            retry_s = min(2 * retry_s, SURVEY_INTERVAL_S)
            continue
        next_survey_at = trio.current_time() + SURVEY_INTERVAL_S
        await undate_streams(values, dated_owners, wait_until=next_survey_at)
        await trio.sleep_until(next_survey_at)


async def _survey(values: SharedValues, sizes: StreamSizes) -> list[bytes]:
    """Tell `sizes` of each stream, and return the stored keys of those that have dated chunks."""
    dated_owners = []
    pace = TaskPace()
    for keys in await list_parts(values, *CHUNK_RANGE):
        with suppress(DocumentError):  # A damaged value must not hide the other streams.
            owner = find_owner(values, keys)
            stream = decode_stream(next(iter(values.peek(owner)), None)) if owner else None
            if stream is not None:
                sizes.note(owner, stream.parts)
                if any(chunk.expires_at_s for chunk in stream.chunks):
                    dated_owners.append(owner)
        await pace.yield_if_due()
    return dated_owners
