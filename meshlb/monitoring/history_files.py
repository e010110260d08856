"""Saves recent events and similar history in `data_dir`, so that they survive a restart.

That includes the moves of sessions, since when the backends' host names have their addresses, and
the proxies that write `Forwarded`.

A damaged or unwritable file does not stop the node, which continues without that history.
"""

import contextlib
import json
import time
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog
import trio

from meshlb.cluster.pins.move_log import MoveLog
from meshlb.core.protocols.http.forwarded_guard import FORWARDED, ForwardedGuard
from meshlb.errors import StoreError
from meshlb.logs.recent_events import RecentEvents, recent
from meshlb.logs.recent_moves import RecentMoves, recent_moves
from meshlb.net import alarms
from meshlb.store.files import read_private, write_private
from meshlb.upstream.discovery.host_names import AddressAges

EVENTS_FILE: Final = "events"
MOVES_FILE: Final = "moves"
"""The name of the file with the sums of moved sessions."""
MOVE_LOG_FILE: Final = "move-reasons"
"""The name of the file that says why each session has moved."""
ADDRESS_AGES_FILE: Final = "address-ages"
"""The name of the file that says since when the host names of backends have their addresses."""
FORWARDED_PROXIES_FILE: Final = "forwarded-proxies"
"""The name of the file with the proxies that `ForwardedGuard` lists."""
WEBHOOK_FILE: Final = "webhook"
"""The name of the history file of the webhook, which posts problems to operators."""

SAVE_EVERY_S: Final = 1.0
"""How often new events are saved; a killed node loses the unsaved ones."""

BYTES_PER_S_MAX: Final = 4_096
"""The long-term write rate for each file, so that a flapping backend cannot wear out flash storage.
"""

BURST_BYTES: Final = 1 << 20
"""How much may be written before that limit applies."""

RETRY_S: Final = 10.0
"""The pause after a file could not be written, as on a full disk."""

WAIT_S_MAX: Final = 1.0
"""How long `HistoryFile.save_unless_stuck` waits for the disk."""

log = structlog.get_logger()


class HistoryFile:
    """A file with a list of rows as JSON, compressed by zlib, whose checksum reveals damage."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._saved_rows: Sequence[object] = []
        self._writer = trio.CapacityLimiter(1)
        """The token that the thread of `save_unless_stuck` holds until it ends."""

    def load(self) -> list[Any]:
        """Return the rows, or an empty list if the file is missing or damaged."""
        try:
            content = read_private(self._path)
            return [] if content is None else list(json.loads(zlib.decompress(content)))
        except (StoreError, ValueError, TypeError, zlib.error) as error:
            log.warning("cannot read a history file", file=str(self._path), reason=str(error))
            return []

    def has(self, rows: Sequence[object]) -> bool:
        """Return whether `rows` are what was last written."""
        return rows == self._saved_rows

    async def save(self, rows: Sequence[object]) -> int:
        """Write `rows` in a thread if they have changed, and return the bytes written."""
        if not self.has(rows):
            with contextlib.suppress(RuntimeError):  # No thread can be started right now.
                return await trio.to_thread.run_sync(partial(self.write, rows, is_durable=True))
        return 0

    async def save_unless_stuck(self, rows: Sequence[object]) -> None:
        """Save `rows`, for a caller that has to go on even if the disk hangs.

        A write that takes longer than `WAIT_S_MAX` continues in the background. Until it has ended,
        further calls save nothing, so the caller has to repeat them.
        """
        if self.has(rows) or self._writer.borrowed_tokens:
            return
        write = partial(self.write, rows, is_durable=True)
        # The shield lets a write to a working disk finish before the node stops.
        timeout = trio.CancelScope(deadline=trio.current_time() + WAIT_S_MAX, shield=True)
        with timeout, contextlib.suppress(RuntimeError):  # No thread can be started right now.
            await trio.to_thread.run_sync(write, abandon_on_cancel=True, limiter=self._writer)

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


def restore_address_ages(data_dir: Path, ages: AddressAges) -> None:
    """Give `ages` those from before a restart."""
    with contextlib.suppress(TypeError, ValueError):  # The rows have another form.
        ages.inherit(HistoryFile(data_dir / ADDRESS_AGES_FILE).load())


def restore_move_log(data_dir: Path, move_log: MoveLog) -> None:
    """Give `move_log` the moves from before a restart or an upgrade."""
    with contextlib.suppress(TypeError, ValueError):  # The rows have another form.
        move_log.inherit(HistoryFile(data_dir / MOVE_LOG_FILE).load())


def restore_forwarded_guard(data_dir: Path, guard: ForwardedGuard) -> None:
    """Give `guard` the proxies that it listed before a restart."""
    rows = HistoryFile(data_dir / FORWARDED_PROXIES_FILE).load()
    with contextlib.suppress(AttributeError, TypeError, ValueError):  # The rows have another form.
        for listed in rows[:1]:
            guard.adopt((listener, proxy.encode(), FORWARDED) for listener, proxy in listed)


def restore_moves(
    data_dir: Path,
    handed_over: Sequence[Any],
    *,
    is_upgrade: bool,
    events: RecentEvents = recent,
    moves: RecentMoves = recent_moves,
) -> None:
    """Take over the sums of moves from the previous process, once its events are restored."""
    starts = [entry for entry in events.all() if entry.event == "node started"]
    try:
        moves.inherit(handed_over or HistoryFile(data_dir / MOVES_FILE).load())
    except TypeError, ValueError:
        # The file is missing or damaged. Releases up to 0.9.1 keep events, but count no moves.
        lacks_moves = bool(starts)
    else:
        # After a downgrade to such a release, which starts without naming its version, the file
        # lacks the moves since then.
        lacks_moves = bool(starts) and not handed_over and "version" not in starts[-1].fields
    if lacks_moves or (is_upgrade and not handed_over):
        moves.incomplete_until = time.time()


class _SavedList:
    """Saves a list in memory to its file, within the limit on the write rate."""

    def __init__(
        self,
        path: Path,
        source: RecentEvents | RecentMoves | AddressAges | ForwardedGuard | MoveLog,
        rows: Callable[[], Sequence[object]],
    ) -> None:
        self._file = HistoryFile(path)
        self._source = source
        self._rows = rows
        self._saved_count: int | None = None
        """The value of the source's `added_count` at the last save; None before the first."""
        self._allowed_bytes = float(BURST_BYTES)
        """A token bucket, which `refill` fills."""

    def refill(self) -> None:
        """Allow the bytes of another `SAVE_EVERY_S`."""
        self._allowed_bytes = min(BURST_BYTES, self._allowed_bytes + BYTES_PER_S_MAX * SAVE_EVERY_S)

    @property
    def is_due(self) -> bool:
        """Whether the list has changed, and may be written now."""
        return self._source.added_count != self._saved_count and self._allowed_bytes > 0

    async def save(self) -> None:
        """Write the list in a thread; if that fails, it is due again after `RETRY_S`."""
        added_count = self._source.added_count
        rows = self._rows()
        self._allowed_bytes -= await self._file.save(rows)
        if self._file.has(rows):
            self._saved_count = added_count
        else:
            self._allowed_bytes = -BYTES_PER_S_MAX * RETRY_S

    def save_at_end(self) -> None:
        """Write the list at once, whatever the limit."""
        if not self._file.has(rows := self._rows()):
            self._file.write(rows)


async def keep_saving_history(
    data_dir: Path,
    ages: AddressAges,
    guard: ForwardedGuard,
    move_log: MoveLog,
    events: RecentEvents = recent,
    moves: RecentMoves = recent_moves,
) -> None:
    """Save these lists when they have changed, and when cancelled."""
    # The moves come first, because events without that file mean that moves are missing.
    lists = (
        _SavedList(data_dir / MOVES_FILE, moves, moves.pack),
        _SavedList(data_dir / EVENTS_FILE, events, events.all),
        _SavedList(data_dir / MOVE_LOG_FILE, move_log, move_log.pack),
        _SavedList(data_dir / ADDRESS_AGES_FILE, ages, ages.pack),
        # The list is a single row, so that an emptied list replaces that of an earlier process.
        _SavedList(
            data_dir / FORWARDED_PROXIES_FILE,
            guard,
            lambda: [guard.listed()] if guard.added_count else [],
        ),
    )

    def is_any_due() -> bool:
        for saved in lists:
            saved.refill()
        return any(saved.is_due for saved in lists)

    try:
        while True:
            # This calls `is_any_due` every `SAVE_EVERY_S`, until it returns True.
            await alarms.until(is_any_due, SAVE_EVERY_S)
            for saved in lists:
                if saved.is_due:
                    await saved.save()
    finally:
        for saved in lists:
            saved.save_at_end()
