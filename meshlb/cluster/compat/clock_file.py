"""The file next to the values in which releases 0.3.2 and 0.4.0 keep the time.

It is read only for a store that has no time of its own, and written to allow a downgrade.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.core.clock.expiries import SavedClock, StoredTime
from meshlb.errors import StoreError
from meshlb.store.damaged_files import set_file_aside
from meshlb.store.files import read_private, write_private
from meshlb.wire.topics import PayloadCodec

CLOCK_FILE: Final = "clock"
_CODEC: Final = PayloadCodec(SavedClock)

_log = structlog.get_logger("meshlb.values")


class ClockFile:
    """Writes the file; `is_failing` says that the last write has failed."""

    def __init__(self, path: Path, *, is_durable: bool) -> None:
        self._path = path
        self._is_durable = is_durable
        self.is_failing = False

    def write(self, saved_clock: SavedClock) -> None:
        """Write the time; flush it only if it has an offset from the wall clocks."""
        is_durable = self._is_durable and saved_clock.offset_ms != 0
        try:
            write_private(self._path, _CODEC.pack(saved_clock), is_durable=is_durable)
        except StoreError as error:
            if not self.is_failing:
                _log.warning("cannot save the cluster's time", reason=str(error))
            self.is_failing = True
        else:
            self.is_failing = False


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
