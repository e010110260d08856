"""Saves recent events and similar history in `data_dir`, so that they survive a restart.

A damaged or unwritable file does not stop the node, which continues without that history.
"""

import contextlib
import json
import zlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog
import trio

from meshlb.errors import StoreError
from meshlb.logs.recent_events import recent
from meshlb.net import alarms
from meshlb.store.files import read_private, write_private

EVENTS_FILE: Final = "events"
WEBHOOK_FILE: Final = "webhook"
"""The name of the history file of the webhook, which posts problems to operators."""

SAVE_EVERY_S: Final = 1.0
"""How often new events are saved; a killed node loses the unsaved ones."""

BYTES_PER_S_MAX: Final = 4_096
"""The long-term write rate for events, so that a flapping backend cannot wear out flash storage."""

BURST_BYTES: Final = 1 << 20
"""How much may be written before that limit applies."""

log = structlog.get_logger()


class HistoryFile:
    """A file with a list of rows as JSON, compressed by zlib, whose checksum reveals damage."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._saved_rows: Sequence[object] = []

    def load(self) -> list[Any]:
        """Return the rows, or an empty list if the file is missing or damaged."""
        try:
            content = read_private(self._path)
            return [] if content is None else list(json.loads(zlib.decompress(content)))
        except (StoreError, ValueError, TypeError, zlib.error) as error:
            log.warning("cannot read a history file", file=str(self._path), reason=str(error))
            return []

    async def save(self, rows: Sequence[object]) -> int:
        """Write `rows` in a thread if they have changed, and return the bytes written."""
        if rows != self._saved_rows:
            with contextlib.suppress(RuntimeError):  # No thread can be started right now.
                return await trio.to_thread.run_sync(partial(self.write, rows, is_durable=True))
        return 0

    def write(self, rows: Sequence[object], *, is_durable: bool = False) -> int:
        """Write `rows`, blocking the caller; return the bytes written, or 0 if that has failed.

        With `is_durable`, the file is also synced to the disk.
        """
        content = zlib.compress(json.dumps(rows).encode())
        try:
            write_private(self._path, content, is_durable=is_durable)
        except StoreError:
            return 0
        self._saved_rows = rows
        return len(content)


def restore_events(data_dir: Path) -> None:
    """Add the events from before a restart to the recent ones."""
    with contextlib.suppress(TypeError):  # The rows do not have the form of events.
        recent.inherit(HistoryFile(data_dir / EVENTS_FILE).load())


async def keep_saving_events(data_dir: Path) -> None:
    """Save the recent events when there are new ones, and when cancelled."""
    file = HistoryFile(data_dir / EVENTS_FILE)
    added_at_last_save = 0  # The value of `recent.added_count` at the last save.
    allowed_bytes = float(BURST_BYTES)  # A token bucket, which each poll of `may_save` refills.

    def may_save() -> bool:
        nonlocal allowed_bytes
        allowed_bytes = min(BURST_BYTES, allowed_bytes + BYTES_PER_S_MAX * SAVE_EVERY_S)
        return recent.added_count != added_at_last_save and allowed_bytes > 0

    try:
        while True:
            # This calls `may_save` every `SAVE_EVERY_S`, until it returns True.
            await alarms.until(may_save, SAVE_EVERY_S)
            added_at_last_save = recent.added_count
            allowed_bytes -= await file.save(recent.all())
    finally:
        file.write(recent.all())
