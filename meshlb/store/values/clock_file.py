"""The file next to the values in which releases 0.3.2 and 0.4.0 keep the time.

It is read only for a store that has no time of its own, which then saves that time itself.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.core.clock.expiries import SavedClock, StoredTime
from meshlb.errors import StoreError
from meshlb.store.damaged_files import set_file_aside
from meshlb.store.files import read_private
from meshlb.wire.topics import PayloadCodec

CLOCK_FILE: Final = "clock"
_CODEC: Final = PayloadCodec(SavedClock)

_log = structlog.get_logger("meshlb.values")


def migrated_time(file: Path, written_ms: int) -> StoredTime:
    """Return the time of a store from a release up to 0.4.0, which last wrote at `written_ms`."""
    try:
        packed = read_private(file)
        saved_clock = SavedClock() if packed is None else _CODEC.unpack(packed)
    except (StoreError, ValueError) as error:
        _log.warning(
            "cannot read the saved time: starting without it", path=str(file), reason=str(error)
        )
        if not isinstance(error, StoreError):  # The file could be read, but is damaged.
            with suppress(StoreError):
                set_file_aside(file, str(error))
        saved_clock = SavedClock()
    return StoredTime(saved_clock, saved_clock.last_ms or written_ms)
