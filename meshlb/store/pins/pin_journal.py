"""The write-ahead log of pins, which saves LMDB from rewriting pages for each new session.

Each commit appends one *group*. Its rows also stay in memory, in a `PinBatch`, until enough have
gathered to be written to the LMDB tables. A group is a MessagePack array. Its maps hold new rows,
not differences, so a group may be applied to tables that have it already:

    pins      key: value as in `packing`, or nil if the record was removed
    names     key: value, as in the table of that name
    counts    the same
    notes     the same, for the table `meta`
    checksums number of a bucket: its checksum
    flushed   how many groups were on the disk when this one was written

Nobody waits for a flush, so a power cut may keep a group and lose an earlier one. The journal then
ends at that gap. It is damaged only if a later group says that the missing one was flushed.

Decision: docs/adr/0086-pins-go-to-a-journal.md.
"""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final, Self

import msgpack
from sortedcontainers import SortedList

from meshlb.store.integrity import PINS
from meshlb.store.journal import Journal, check_end, file_of, gap_before, numbered_groups

BATCH_PINS_MIN = 8_192
BATCH_PINS_MAX: Final = 262_144
"""The number of changed records that fills a batch. Each takes 180 bytes in every process."""

ROOM_BYTES_PER_PIN: Final = 400
"""The size of the sparse file for each record of a batch; a group with one pin takes about 100."""

FILLED_MAX: Final = 0.3
"""How full the file gets before the batch goes to LMDB. The rest is for the commits meanwhile."""

Rows = dict[bytes, bytes]
PinRows = dict[bytes, bytes | None]

_packer = msgpack.Packer()


def batch_pins(live_pins: int, records_max: int) -> int:
    """Return the size of a batch for a table, on a disk with room for `records_max`.

    Keys are hashes, so each batch rewrites nearly all pages, and has to grow with the table. A pin
    changes about three times in its life, but for large tables saving memory matters more.
    """
    wanted = max(BATCH_PINS_MIN, min(2 * live_pins, BATCH_PINS_MAX // 4), live_pins // 2)
    return min(wanted, BATCH_PINS_MAX, records_max // 8)


def unpack_group(group: bytes) -> tuple[PinRows, Rows, Rows, Rows, dict[int, int], int]:
    """Return the parts of a group."""
    return msgpack.unpackb(group, strict_map_key=False, use_list=False)  # type: ignore[no-any-return]  # untyped


class PinBatch:
    """The latest rows in one generation of the journal.

    Attributes:
        generation: empty if the tables have everything.
        pins, names, counts, notes: the rows that the tables lack.
        groups, flushed: how many groups were written, and how many of them are on the disk.
        written_upto: the last key that the tables have got; None until that has begun.
    """

    def __init__(self, generation: bytes = b"") -> None:
        self.generation = generation
        self.pins: PinRows = {}
        self.names: Rows = {}
        self.counts: Rows = {}
        self.notes: Rows = {}
        self.groups = self.flushed = 0
        self.written_upto: bytes | None = None
        self._keys = SortedList()
        """The keys of `pins`, without those that were added since the last call of `between`."""

    @classmethod
    def load(cls, directory: Path, generation: bytes) -> tuple[Self, dict[int, int]]:
        """Read the journal of a store that was not closed; also return the changed checksums.

        Raises:
            UnusableStoreError: the journal is damaged.
            StoreError: it cannot be read.
        """
        batch = cls(generation)
        all_checksums: dict[int, int] = {}
        if not generation:
            return batch, all_checksums
        check_end(directory, file_of(generation), contents=PINS)
        for number, group in numbered_groups(directory, generation):
            pins, names, counts, notes, checksums, flushed = unpack_group(group)
            if number == batch.groups:
                batch._add(pins, names, counts, notes)
                all_checksums |= checksums
            elif flushed > batch.groups:
                raise gap_before(number, directory, contents=PINS)
        return batch, all_checksums

    def append(
        self, journal: Journal, rows: tuple[PinRows, Rows, Rows, Rows], checksums: dict[int, int]
    ) -> bool:
        """Write pins, names, counts, notes and checksums as one group; return False on failure."""
        group = _packer.pack((*rows, checksums, self.flushed))
        if not journal.has_room(len(group)) or journal.write(group) is not None:
            return False
        self._add(*rows)
        return True

    def _add(self, pins: PinRows, names: Rows, counts: Rows, notes: Rows) -> None:
        self.pins |= pins
        self.counts |= counts
        if names or notes:
            self.names |= names
            self.notes |= notes
        self.groups += 1

    def between(self, after: bytes | None, upto: bytes | None, limit: int) -> PinRows:
        """Return at most `limit` rows after one key and up to another, in order."""
        pins = self.pins
        self._keys.update(islice(reversed(pins), len(pins) - len(self._keys)))
        keys: Iterator[bytes] = self._keys.irange(after, upto, inclusive=(False, True))
        return {key: pins[key] for key in islice(keys, limit)}

    def forget(self, rows: PinRows) -> None:
        """Drop `rows`, which the tables now have, except those that have changed since."""
        self.between(None, None, 0)  # This brings the keys up to date.
        for key, value in rows.items():
            if self.pins[key] is value:
                del self.pins[key]
                self._keys.remove(key)
        self.written_upto = next(reversed(rows))
