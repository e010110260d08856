"""Keeps the remaining lifetimes of stored pins across a restart if the wall clock has jumped.

Pins expire by table time, a clock that starts from the wall clock and then ignores its steps
(jumps). If NTP sets the wall clock an hour ahead, the next process would expire all pins an hour
early. So the offset between the two clocks is saved in the store's metadata, and the next start
shifts the stored times. It also does so if the machine boots with a clock that is behind.
"""

import struct
from collections.abc import Mapping
from typing import Any, Final

from meshlb.core.clock.restart import DRIFT_MS, resumed_ms
from meshlb.store.pins.packing import has_valid_length, with_shifted_times

LAST_CONTACT_KEY: Final = b"contact"
"""The metadata key of the last contact: the table time when the node was last in the majority."""
MEMBER_COUNT_KEY: Final = b"members"
"""The metadata key of the number of members when this node was last in the majority."""
MINORITY_KEY: Final = b"minority"
"""The metadata key that is set if this node has served in a minority since its last contact."""
CLOCK_OFFSET_KEY: Final = b"step"
"""The metadata key of the offset record, `_OFFSET_RECORD`."""
_OFFSET_RECORD: Final = struct.Struct("<qqq")
"""The offset record: the last contact, table time, and how far that is ahead of the wall clock.

All are in milliseconds. The record is valid only while its last contact equals that under
`LAST_CONTACT_KEY`, because releases up to 0.3.1 change the last contact without updating this
record.
"""


def _last_contact_ms(metadata: Mapping[bytes, bytes]) -> int:
    return int.from_bytes(metadata[LAST_CONTACT_KEY], "little")


def pack_offset_record(metadata: Mapping[bytes, bytes], *, now_ms: int, offset_ms: int) -> bytes:
    """Return the offset record to save; it is valid until the last contact changes."""
    return _OFFSET_RECORD.pack(_last_contact_ms(metadata), now_ms, offset_ms)


def needed_shift_ms(metadata: Mapping[bytes, bytes], wall_ms: int) -> int:
    """Return by how much stored times have to move for a table time that starts at `wall_ms`."""
    contact_ms = last_ms = _last_contact_ms(metadata)
    offset_ms = 0
    offset_record = metadata[CLOCK_OFFSET_KEY]
    # A record with another last contact is out of date.
    if (
        len(offset_record) == _OFFSET_RECORD.size
        and _OFFSET_RECORD.unpack(offset_record)[0] == contact_ms
    ):
        _, last_ms, offset_ms = _OFFSET_RECORD.unpack(offset_record)
    # `resumed_ms` is where table time would stand now, but never before its last saved value.
    by_ms = round(wall_ms - resumed_ms(wall_ms, last_ms=last_ms, offset_ms=offset_ms))
    return by_ms if abs(by_ms) > DRIFT_MS else 0  # A small difference is only drift.


def shift_stored_times(transaction: Any, meta: Any, tables: list[Any], by_ms: int) -> None:
    """Move the times in `tables` and the last contact by `by_ms`; delete the offset record."""
    transaction.delete(CLOCK_OFFSET_KEY, db=meta)
    for table in tables if by_ms else ():
        cursor = transaction.cursor(table)
        for key, value in cursor:
            if has_valid_length(value):
                cursor.put(key, with_shifted_times(value, by_ms))
    if by_ms and (contact := transaction.get(LAST_CONTACT_KEY, db=meta)):
        contact_ms = max(0, int.from_bytes(contact, "little") + by_ms)
        transaction.put(LAST_CONTACT_KEY, contact_ms.to_bytes(8, "little"), db=meta)
