"""The write-ahead log of pins, which saves LMDB from rewriting pages for each new session.

Each commit appends one entry to the journal. Its rows also stay in memory, in a `PinBatch`, until
there are enough for a checkpoint, which writes them to the LMDB tables.

An entry is a MessagePack array. Its maps hold whole rows, not differences, so an entry may be
applied to tables that have it already:

    pins       session key: pin as in `packing`, or nil if the record was removed
    names      rows of the LMDB table `names`
    counts     rows of the LMDB table `counts`
    metadata   rows of the LMDB table `meta`, or a frame of pins (see `unlogged_frames`)
    checksums  number of a bucket (a range of keys): its checksum
    flushed    how many entries were on the disk when this one was written

Nobody waits for a flush, so a power cut may keep an entry and lose an earlier one. The journal then
ends at that gap. It is damaged only if a later entry says that the missing one was flushed.

Decision: docs/adr/0086-pins-go-to-a-journal.md.
"""

import contextlib
import math
import threading
import time
from itertools import islice
from pathlib import Path
from typing import Final, Self

import msgpack

from meshlb.errors import StoreError
from meshlb.store.integrity import PINS
from meshlb.store.journal import (
    BRIDGE_FILE,
    JOURNAL_FILE,
    Journal,
    check_end_mark,
    gap_error,
    journal_file_of,
    new_generation,
    numbered_entries,
)
from meshlb.store.pins.sorted_keys import SortedKeys
from meshlb.store.pins.unlogged_frames import FRAME_KEY

BATCH_PINS_MIN = 8_192
BATCH_PINS_MAX: Final = 262_144
"""The most changed records that a batch collects. Each takes 180 bytes in every process."""

JOURNAL_BYTES_PER_PIN: Final = 400
"""The space in the sparse journal file for each record of a batch; a lone pin takes about 100."""

FILL_RATIO_MAX: Final = 0.3
"""How full the journal gets before a checkpoint; the rest is for commits during the checkpoint."""

JOURNAL_RETRY_S = 1.0
"""How long commits go directly to LMDB after the journal has failed."""

Rows = dict[bytes, bytes]
"""Rows of an LMDB table, by key."""
PinRows = dict[bytes, bytes | None]
"""Packed pins by session key; None stands for a record that was removed."""
EntryRows = tuple[PinRows, Rows, Rows, Rows]
"""The changed pins, names, counts and metadata of one entry."""

_packer = msgpack.Packer()


def batch_size(live_pins: int, records_max: int) -> int:
    """Return how many changed records a batch collects before it is written to LMDB.

    Keys are hashes, so each batch rewrites nearly all pages, and has to grow with the table. A pin
    changes about three times in its life, but for large tables saving memory matters more.

    Args:
        live_pins: the size of the table.
        records_max: how many records the disk has space for.
    """
    wanted = max(BATCH_PINS_MIN, min(2 * live_pins, BATCH_PINS_MAX // 4), live_pins // 2)
    return min(wanted, BATCH_PINS_MAX, records_max // 8)


def unpack_entry(payload: bytes) -> tuple[PinRows, Rows, Rows, Rows, dict[int, int], int]:
    """Return pins, names, counts, metadata, checksums and flushed count of a journal entry."""
    return msgpack.unpackb(payload, strict_map_key=False, use_list=False)  # type: ignore[no-any-return]  # untyped


class PinBatch:
    """The latest rows in one generation of the journal, kept in memory until LMDB has them.

    A generation is one pass through a journal file, from its start to the next checkpoint.

    Attributes:
        generation: the id of that generation; empty if no journal is in use.
        pins, names, counts, metadata: the rows that LMDB lacks; the last are those of the table
            `meta`.
        frames: the frames of unlogged pins that `load` has found.
        entry_count: how many entries were written to the journal.
        flushed_count: how many of those entries are known to be on the disk.
        checkpointed_upto: the last key that the checkpoint has written to LMDB; None until it
            begins.
    """

    def __init__(self, generation: bytes = b"") -> None:
        self.generation = generation
        self.pins: PinRows = {}
        self.names: Rows = {}
        self.counts: Rows = {}
        self.metadata: Rows = {}
        self.frames: list[bytes] = []
        self.entry_count = self.flushed_count = 0
        self.checkpointed_upto: bytes | None = None
        self._sorted_keys = SortedKeys()
        """The keys of `pins`, without those that were added since the last call of `between`."""

    @classmethod
    def load(cls, directory: Path, generation: bytes) -> tuple[Self, dict[int, int]]:
        """Read the journal of a store that was not closed.

        Returns:
            The batch, and the new checksums of the buckets that it has changed.

        Raises:
            UnusableStoreError: the journal is damaged.
            StoreError: it cannot be read.
        """
        batch = cls(generation)
        all_checksums: dict[int, int] = {}
        if not generation:
            return batch, all_checksums
        check_end_mark(directory, journal_file_of(generation), contents=PINS)
        for number, payload in numbered_entries(directory, generation):
            pins, names, counts, metadata, checksums, flushed = unpack_entry(payload)
            if number == batch.entry_count:
                if FRAME_KEY in metadata:
                    batch.frames.append(metadata.pop(FRAME_KEY))
                batch._add(pins, names, counts, metadata)
                all_checksums |= checksums
            # Entries after a gap are ignored, unless they show that the lost one had been flushed.
            elif flushed > batch.entry_count:
                raise gap_error(number, directory, contents=PINS)
        return batch, all_checksums

    def append(self, journal: Journal, rows: EntryRows, checksums: dict[int, int]) -> bool:
        """Write one entry to `journal`, and add it to this batch; return False on failure."""
        payload = _packer.pack((*rows, checksums, self.flushed_count))
        if not journal.has_space_for(len(payload)) or journal.write(payload) is not None:
            return False
        self._add(*rows)
        return True

    def append_frame(self, journal: Journal, frame: bytes) -> bool:
        """Write an entry with a frame of unlogged pins to `journal`; return False on failure."""
        payload = _packer.pack(({}, {}, {}, {FRAME_KEY: frame}, {}, self.flushed_count))
        if not journal.has_space_for(len(payload)) or journal.write(payload) is not None:
            return False
        self.entry_count += 1
        return True

    def _add(self, pins: PinRows, names: Rows, counts: Rows, metadata: Rows) -> None:
        self.pins |= pins
        self.counts |= counts
        if names or metadata:
            self.names |= names
            self.metadata |= metadata
        self.entry_count += 1

    def between(self, after: bytes | None, upto: bytes | None, limit: int) -> PinRows:
        """Return up to `limit` pins with `after` < key <= `upto`, in order; None is no bound."""
        pins = self.pins
        # Dicts keep the order of insertion, so the keys that are not sorted yet are the last ones.
        self._sorted_keys.add(islice(reversed(pins), len(pins) - len(self._sorted_keys)))
        return {key: pins[key] for key in self._sorted_keys.between(after, upto, limit)}

    def drop_checkpointed(self, rows: PinRows) -> None:
        """Drop `rows`, which LMDB now has, except those that have changed again since."""
        self.between(None, None, 0)  # This only brings `_sorted_keys` up to date.
        for key, value in rows.items():
            if self.pins[key] is value:
                del self.pins[key]
        self.checkpointed_upto = next(reversed(rows))
        self._sorted_keys.prune(next(iter(rows)), self.checkpointed_upto, kept=self.pins)


class PinJournal:
    """The two files of the journal, and the generation that commits go to.

    Attributes:
        batch: the rows of the present generation.
        next_batch: that of the next generation, while the commit that switches to it is under way.
    """

    def __init__(
        self, directory: Path, batch: PinBatch, records_max: int, sync_lock: threading.Lock
    ) -> None:
        """Open the files; `sync_lock` is held around `flush`, and no file is resized meanwhile."""
        self.batch = batch
        self.next_batch: PinBatch | None = None
        self._batch_pins_max = batch_size(0, records_max)
        self._sync_lock = sync_lock
        self._allowed_at = math.inf
        """The monotonic time from which a journal may begin; infinite until `allow`."""
        self._files: dict[str, Journal] = {}
        # The files have to exist even if unused, because workers open them when they start.
        with contextlib.suppress(StoreError):
            for name in (JOURNAL_FILE, BRIDGE_FILE):
                self._files[name] = Journal(directory, name, flushes_name=False)

    @property
    def file(self) -> Journal | None:
        """The journal file of the present generation; None if it could not be opened."""
        return self._files.get(journal_file_of(self.batch.generation))

    @property
    def is_writable(self) -> bool:
        """Whether the present file can take commits."""
        return self.file is not None and self.file.is_writable

    def size_batches(self, live_pins: int, records_max: int) -> None:
        """Adapt the size of a batch to the table and the disk; see `batch_size`."""
        self._batch_pins_max = batch_size(live_pins, records_max)

    def allow(self) -> bool:
        """Let a journal begin from now on; return whether this is the first call."""
        is_first_call = self._allowed_at == math.inf
        self._allowed_at = -math.inf
        return is_first_call

    def postpone(self) -> None:
        """Let no journal begin for `JOURNAL_RETRY_S`, after a failure."""
        self._allowed_at = time.monotonic() + JOURNAL_RETRY_S

    @property
    def may_begin(self) -> bool:
        """Whether no journal is in use, and one is allowed."""
        return not self.batch.generation and time.monotonic() >= self._allowed_at

    def prepare_file(self, name: str) -> bool:
        """Size the journal file `name` for one batch; return whether that has succeeded."""
        with self._sync_lock:
            journal = self._files.get(name)
            return journal is not None and journal.resize(
                self._batch_pins_max * JOURNAL_BYTES_PER_PIN
            )

    def begin(self, generation: bytes) -> None:
        """Start `generation` in the present file, with an empty batch; b"" ends the journal."""
        file = self.file
        self.batch = PinBatch(generation)
        if file is not None:
            file.begin_generation(generation)

    def append(self, rows: EntryRows, checksums: dict[int, int]) -> bool:
        """Write one entry; return False if the journal cannot take it, or writing has failed."""
        file = self._files.get(journal_file_of(self.batch.generation))
        if file is None or not self.batch.append(file, rows, checksums):
            return False
        next_batch = self.next_batch
        if next_batch is None:
            return True
        # During a switch, each commit goes to both files.
        next_file = self._files[journal_file_of(next_batch.generation)]
        return next_batch.append(next_file, rows, checksums)

    def append_frame(self, frame: bytes) -> bool:
        """Write a frame of unlogged pins, as `append` writes rows."""
        for batch in (self.batch, self.next_batch):
            if batch is not None:
                file = self._files.get(journal_file_of(batch.generation))
                if file is None or not batch.append_frame(file, frame):
                    return False
        return True

    def needs_checkpoint(self) -> bool:
        """Return whether a checkpoint, which writes the batch to LMDB, is under way or due."""
        batch = self.batch
        journal = self.file
        return bool(batch.generation) and (
            batch.checkpointed_upto is not None  # The checkpoint has begun.
            or self.next_batch is not None  # Its last slice is being committed.
            or len(batch.pins) >= self._batch_pins_max
            or journal is not self._files.get(JOURNAL_FILE)  # The bridge file is due at once.
            or journal is None
            or journal.fill_ratio > FILL_RATIO_MAX
            or journal.has_failed
        )

    def begin_switch(self, spare_file: str) -> bytes:
        """Begin the next generation in `spare_file`, next to the present one, and return it."""
        self.next_batch = PinBatch(new_generation(spare_file))
        self._files[spare_file].begin_generation(self.next_batch.generation)
        return self.next_batch.generation

    def end_switch(self, *, is_committed: bool) -> None:
        """Use only the next generation if LMDB names it now, or else only the present one."""
        if is_committed and self.next_batch is not None:
            self.batch = self.next_batch
        self.next_batch = None

    def unflushed_batches(self) -> list[PinBatch]:
        """Return the batches that have journal entries which are not flushed yet."""
        return [
            batch
            for batch in (self.next_batch, self.batch)
            if batch is not None and batch.flushed_count < batch.entry_count
        ]

    def flush(self) -> None:
        """Make every entry so far survive a power cut; may raise StoreError."""
        for batch in self.unflushed_batches():
            # Read the count first: entries that are appended during the flush may not be covered.
            entry_count = batch.entry_count
            self._files[journal_file_of(batch.generation)].flush()
            batch.flushed_count = entry_count

    def clear(self) -> None:
        """Empty the files, unless the next start needs them because LMDB lacks the batch."""
        if not self.batch.generation:
            for file in self._files.values():
                file.clear()

    def close(self) -> None:
        """Close the files."""
        for file in self._files.values():
            file.close()
