"""Moves committed pins from the journal to LMDB, mostly in the background.

Each commit is one entry of the journal. Each cycle of the journal has a random id, its generation;
without a journal, the generation is empty. A cycle has three phases:

    filling      Commits go to the journal, and their rows stay in a batch.
    checkpoint   The batch is large enough (`needs_checkpoint`), and is written to LMDB in slices,
                 in the order of keys.
    switch       The last slice includes the counts and checksums, and names a new generation in
                 the other journal file (`next_batch`). Until that slice is on the disk, each
                 commit goes to both files. So whichever generation a worker or the next start
                 finds in LMDB is complete.

The second file, `journal.bridge`, is checkpointed at once, so that the first one is soon in use
again. A thread waits for the flushes of this cycle (`BackgroundWriter`).
"""

from collections.abc import Callable
from functools import partial

from meshlb.errors import StoreError
from meshlb.store.background import BackgroundWriter
from meshlb.store.environment import Environment
from meshlb.store.journal import BRIDGE_FILE, JOURNAL_FILE, journal_file_of, new_generation
from meshlb.store.pins.database import PinDatabase
from meshlb.store.pins.pin_journal import (
    PinJournal,
    PinRows,
)

SLICE_PINS = 1_024
"""The base size, in rows, of the slices in which a checkpoint writes a batch to LMDB.

Writing the whole batch at once would stall the node for too long, and need twice the disk space of
the table.
"""


class Checkpointer:
    """Writes the journal's batch to LMDB, and then gives the journal its next generation."""

    def __init__(
        self,
        environment: Environment,
        database: PinDatabase,
        journal: PinJournal,
        writer: BackgroundWriter,
        *,
        on_failed: Callable[[str], None],
        on_switched: Callable[[], None],
    ) -> None:
        """`on_failed` gets the reason of a failed background commit; `on_switched` ends a cycle."""
        self._environment = environment
        self._database = database
        self._journal = journal
        self._writer = writer
        self._on_failed = on_failed
        self._on_switched = on_switched
        self._is_spare_file_ready = False  # The spare is the journal file that is not in use.
        self._rows_since_slice = 0
        """How many rows were committed since the last slice was started."""

    def write_all(self, rows: PinRows, *, ends_journal: bool = False) -> None:
        """Write the whole batch and `rows` to LMDB, and wait for the disk.

        A journal that is in use starts again with a new generation, unless it has failed or
        `ends_journal` is set.
        """
        self._writer.finish()
        batch = self._journal.batch
        file = self._journal.file
        generation = b""  # The next generation; without one, the journal ends.
        if batch.generation and self._journal.is_writable and not ends_journal:
            generation = new_generation(journal_file_of(batch.generation))

        # Write a large batch in slices first. Each costs two flushes, so they are large, unless a
        # write fails: a nearly full disk has space only for small ones.
        slice_size = max(8 * SLICE_PINS, len(batch.pins) // 8)
        while len(batch.pins) > SLICE_PINS:
            slice_rows = batch.between(None, None, slice_size)
            put_slice = partial(self._database.put_slice, batch, slice_rows)
            # Workers already have these rows from the journal. So `on_write` is not called: it
            # would also announce moved pins that are not committed yet.
            try:
                self._environment.write(put_slice, is_reported=False)
            except StoreError:
                if slice_size == SLICE_PINS:
                    raise
                slice_size = SLICE_PINS
            else:
                batch.drop_checkpointed(slice_rows)
        self._database.write_batch(batch, rows, generation)

        if batch.generation:
            self._is_spare_file_ready = False
            if file is not None and file.has_failed:
                self._journal.postpone()
            self._journal.begin(generation)

    def count_committed(self, row_count: int) -> None:
        """Note that `row_count` more rows were committed while a checkpoint was due."""
        self._rows_since_slice += row_count

    def start_next_step(self) -> None:
        """Start the next step of a checkpoint; the writer must be idle, and all pins committed.

        The steps are: write the full slices, prepare the other journal file, and switch to it.
        """
        journal = self._journal
        file = journal.file
        assert file is not None
        is_in_first_file = journal_file_of(journal.batch.generation) == JOURNAL_FILE
        spare_file = BRIDGE_FILE if is_in_first_file else JOURNAL_FILE

        def on_prepared(is_ready: bool) -> None:
            self._is_spare_file_ready = is_ready
            file.has_failed |= not is_ready  # The next commit then goes directly to LMDB.

        if self.start_slice():
            return
        if self._is_spare_file_ready:
            self._switch_journal(spare_file)
        else:
            self._writer.run(partial(journal.prepare_file, spare_file), on_prepared)

    def start_slice(self, limit: int = 0) -> bool:
        """Start to write `limit` rows, or as many as suits; return False if fewer are left."""
        batch = self._journal.batch
        # Slices grow with the rate of new pins, so that the checkpoint keeps ahead of them.
        limit = limit or min(SLICE_PINS + 8 * self._rows_since_slice, 16 * SLICE_PINS)
        rows = batch.between(batch.checkpointed_upto, None, limit)
        # The last slice, which is shorter, is left to `_switch_journal`.
        if len(rows) < limit:
            return False

        def on_committed(outcome: bool | StoreError) -> None:
            if self._check_outcome(outcome):
                batch.drop_checkpointed(rows)

        self._rows_since_slice = 0
        self._writer.commit(partial(self._database.put_slice, batch, rows), on_committed)
        return True

    def _switch_journal(self, spare_file: str) -> None:
        """Commit the last slice in the background, and begin a generation in `spare_file`."""
        generation = self._journal.begin_switch(spare_file)
        self._is_spare_file_ready = False
        self._rows_since_slice = 0

        def on_committed(outcome: bool | StoreError) -> None:
            is_committed = self._check_outcome(outcome)
            self._journal.end_switch(is_committed=is_committed)
            if is_committed:
                self._on_switched()

        put_batch = partial(self._database.put_batch, self._journal.batch, {}, generation)
        self._writer.commit(put_batch, on_committed)

    def _check_outcome(self, outcome: bool | StoreError) -> bool:
        """Return whether a background commit has succeeded; report it if it has failed."""
        if isinstance(outcome, StoreError):
            self._on_failed(str(outcome))
        return outcome is True
