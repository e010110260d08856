"""Keeps the remaining lifetimes of stored pins across a restart if the wall clock has jumped.

Pins expire by *table time*, which starts from the wall clock and then ignores its *steps* (jumps).
If NTP sets the clock an hour ahead, the next process would expire all pins an hour early. So the
offset is saved in a *note*, and the next start shifts the stored times; also if it boots with a
clock that is behind. The *last contact* is when the node was last in the majority.
"""

import struct
from collections.abc import Mapping
from typing import Any, Final

from meshlb.core.clock.restart import DRIFT_MS, resumed_ms
from meshlb.store.pins.packing import is_whole, postponed

CONTACT_KEY: Final = b"contact"
STEP_KEY: Final = b"step"
_STEP: Final = struct.Struct("<qqq")
"""The last contact, table time, and how far that is ahead of the wall clock; all in milliseconds.

A release up to 0.3.1 changes the contact but not this note, which makes the note invalid.
"""


def _contact_ms(notes: Mapping[bytes, bytes]) -> int:
    return int.from_bytes(notes[CONTACT_KEY], "little")


def note(notes: Mapping[bytes, bytes], *, now_ms: int, offset_ms: int) -> bytes:
    """Pack the offset of table time from the wall clock; it is valid until the next contact."""
    return _STEP.pack(_contact_ms(notes), now_ms, offset_ms)


def step_ms(notes: Mapping[bytes, bytes], wall_ms: int) -> int:
    """Return by how much stored times have to move for a table time that starts at `wall_ms`."""
    contact_ms = last_ms = _contact_ms(notes)
    offset_ms, noted = 0, notes[STEP_KEY]
    if len(noted) == _STEP.size and _STEP.unpack(noted)[0] == contact_ms:
        _, last_ms, offset_ms = _STEP.unpack(noted)
    by_ms = round(wall_ms - resumed_ms(wall_ms, last_ms=last_ms, offset_ms=offset_ms))
    return by_ms if abs(by_ms) > DRIFT_MS else 0


def follow(transaction: Any, meta: Any, tables: list[Any], by_ms: int) -> None:
    """Move the times in `tables` and that of the last contact, and remove the note."""
    transaction.delete(STEP_KEY, db=meta)
    for table in tables if by_ms else ():
        cursor = transaction.cursor(table)
        for key, value in cursor:
            if is_whole(value):
                cursor.put(key, postponed(value, by_ms))
    if by_ms and (contact := transaction.get(CONTACT_KEY, db=meta)):
        contact_ms = max(0, int.from_bytes(contact, "little") + by_ms)
        transaction.put(CONTACT_KEY, contact_ms.to_bytes(8, "little"), db=meta)
