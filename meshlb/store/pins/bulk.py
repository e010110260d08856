"""Packs and unpacks the batches in which a node copies its whole stick table to a peer.

Such a batch is called a run (`TableRun`), and has thousands of consecutive records. On the sender,
`make_run` makes a run from stored records. On the receiver, `RunTranslator` turns runs into stored
records again, with the receiver's clock and its own numbers for the names of pools, backends and
nodes.

A record in a run is a key and a value in the format of `meshlb.store.pins.packing`, but without the
pin's `max_age` deadline. Few pins have such a deadline, so the deadlines are sent separately, in
the field `ends`.

Everything that a peer sends is checked before it is stored. This module checks sizes, flags, name
numbers and lifetimes; `IncomingTable` checks the order of the keys.

Spec: protocol/spec/replication.md, "Copies".
"""

import contextlib
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

from meshlb.core.pins.digest import (
    RecordHasher,
    bucket_of,
    bucket_range,
    record_hash,
    record_hasher,
)
from meshlb.core.pins.pin import LIFETIME_S_MAX, MS_PER_S, Pin
from meshlb.errors import StoreError, WireError
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import (
    DEADLINE_BYTES,
    EXPIRED_FLAG,
    TOMBSTONE,
    VALID_FLAGS,
    VALUE,
    VALUE_BYTES,
    has_valid_length,
    unpack,
)
from meshlb.wire.limits import BUCKETS, PACKED_PIN_BYTES
from meshlb.wire.messages import PackedEnds, PackedPins, TableRun
from meshlb.wire.schema import is_node_name

CLOCK_SHIFT_MS_MIN: Final = 50
"""The smallest difference between two clocks that is corrected; less may be network delay."""

LIFETIME_MS_MAX: Final = round(LIFETIME_S_MAX * MS_PER_S)
"""The longest lifetime that a correct peer gives a record."""

_IGNORED_EXPIRY_BITS: Final = 32
"""How many low bits of an expiry the lifetime check ignores: a record may live 50 days longer."""

_VALUE = struct.Struct("<H6sQ4sHB")
"""A stored value: claimer, stamp, expiry << 16 | pool, epoch, backend and flags.

These are the bytes of `packing.VALUE`, but stamp and epoch stay undecoded, because a copy does not
change them. The claimer is the node that asked for the pin.
"""
_RECORD = struct.Struct(f"<{SESSION_KEY_BYTES}sH6sQ4sHB")
"""A key, followed by the fields of `_VALUE`."""
_KEY_AND_VALUE = struct.Struct(f"{SESSION_KEY_BYTES}s{VALUE_BYTES}s")
_CHECKED_FIELDS = struct.Struct(f"<{SESSION_KEY_BYTES}xH6xH4xH4xHB")
"""The fields that many records share: claimer, pool, high bits of the expiry, backend and flags."""
_NAME_NUMBERS = struct.Struct(f"<{SESSION_KEY_BYTES}xH6xH10xHx")
"""The name numbers of a record: claimer, pool and backend."""
_SPLIT_AT_NAME_NUMBERS = struct.Struct(f"<{SESSION_KEY_BYTES}sH6sH10sHB")
"""A whole record, split so that its three name numbers can be replaced."""
_DEADLINE_ENTRY = struct.Struct(f"<H{DEADLINE_BYTES}s")
"""An entry of `ends`: the index of a record in its run, and the record's `max_age` deadline."""

assert _RECORD.size == PACKED_PIN_BYTES

StoredRecord = tuple[bytes, bytes]
"""A session key and its packed pin, as LMDB stores them."""


def stored_hashes(
    records: Iterable[StoredRecord], unpack_pin: Callable[[bytes], Pin | None]
) -> dict[bytes, int]:
    """Return the hash of each record by its key; `unpack_pin` returns None for a damaged one.

    Only one record is unpacked for each combination of names and flags.
    """
    hashers: dict[tuple[int, int, int, int], RecordHasher] = {}
    hashes: dict[bytes, int] = {}
    for key, value in records:
        if len(value) < VALUE_BYTES:
            unpack_pin(value)  # This reports the damage.
            continue
        stamp_and_claimer, expiry_and_pool, epoch, backend, flags = VALUE.unpack_from(value)
        shared = (stamp_and_claimer & 0xFFFF, expiry_and_pool & 0xFFFF, backend, flags)
        if (hasher := hashers.get(shared)) is None:
            if (model := unpack_pin(value)) is None:
                continue
            hasher = hashers[shared] = record_hasher(model)
        hashes[key] = hasher(key, epoch, stamp_and_claimer >> 16)
    return hashes


def add_to_checksums(
    records: Iterable[StoredRecord], names: NameNumbers, checksums: Sequence[int] = ()
) -> list[int]:
    """Return the checksums of all buckets (key ranges), after adding `records` to `checksums`."""
    result = list(checksums) or [0] * BUCKETS
    for key, value in records:
        with contextlib.suppress(struct.error, IndexError):  # Damaged records are left out.
            pin_key = SessionKey(key)
            result[bucket_of(pin_key)] ^= record_hash(pin_key, unpack(value, names))
    return result


@dataclass(frozen=True, slots=True)
class PackedRun:
    """Consecutive records of a table, packed to be sent to a peer."""

    records: PackedPins
    ends: PackedEnds
    """The `max_age` deadlines of those records that have one."""
    last_key: SessionKey | None
    """The last key in this run; None if the table ends here."""
    complete_buckets: int | None
    """The number of buckets that are complete after this run; None if it ends inside a bucket."""


def make_run(stored: list[StoredRecord], *, is_end: bool) -> PackedRun:
    """Pack `stored` into a run that ends with a complete bucket (key range), if possible.

    Args:
        stored: the records, in ascending order of keys. Those of the last bucket, which may be
            incomplete, are deleted from this list and left to the next run.
        is_end: whether the table ends with these records, so that all buckets are complete.
    """
    complete_buckets: int | None = BUCKETS
    if not is_end:
        complete_buckets = bucket_of(SessionKey(stored[-1][0]))
        first_key_of_bucket, _ = bucket_range(complete_buckets)
        last_bucket_start = bisect_left(stored, first_key_of_bucket, key=itemgetter(0))
        if last_bucket_start:
            del stored[last_bucket_start:]
        else:  # All records are in one bucket, so the run has to end inside it.
            complete_buckets = None
    last_key = None if is_end else SessionKey(stored[-1][0])

    records = b"".join(chain.from_iterable(stored))
    ends = b""
    if len(records) != PACKED_PIN_BYTES * len(stored):  # A record has a deadline, or is damaged.
        records, ends = _split_off_deadlines(stored)
    return PackedRun(PackedPins(records), PackedEnds(ends), last_key, complete_buckets)


def _split_off_deadlines(stored: list[StoredRecord]) -> tuple[bytes, bytes]:
    """Return the records without their deadlines, and the deadlines; skip damaged records."""
    records: list[bytes] = []
    deadlines: list[bytes] = []
    for key, value in stored:
        if has_valid_length(value):
            if len(value) > VALUE_BYTES:
                deadlines.append(_DEADLINE_ENTRY.pack(len(records), value[VALUE_BYTES:]))
            records.append(key + value[:VALUE_BYTES])
    return b"".join(records), b"".join(deadlines)


def renumbered(records: PackedPins, *, old: NameNumbers, new: NameNumbers) -> PackedPins:
    """Return `records` with their name numbers translated from those of `old` to those of `new`.

    Names that `new` lacks are added to it.

    Raises:
        StoreError: all numbers of `new` are taken, or a record is damaged.
    """
    used_numbers = set(chain.from_iterable(set(_NAME_NUMBERS.iter_unpack(records)))) - {TOMBSTONE}
    try:
        new_number = {number: new.numbers[old[number]] for number in sorted(used_numbers)}
    except IndexError as error:
        raise StoreError("a stored pin refers to a name that does not exist") from error
    if all(new_number[number] == number for number in used_numbers):
        return records

    new_number[TOMBSTONE] = TOMBSTONE
    pack = _SPLIT_AT_NAME_NUMBERS.pack
    parts = _SPLIT_AT_NAME_NUMBERS.iter_unpack(records)
    return PackedPins(
        b"".join(
            pack(
                key,
                new_number[claimer],
                stamp,
                new_number[pool],
                middle,
                new_number[backend],
                flags,
            )
            for key, claimer, stamp, pool, middle, backend, flags in parts
        )
    )


class RunTranslator:
    """Checks the runs of one table copy, and translates them to this node's name numbers and clock.

    Attributes:
        counts: the number of pins received, by the name numbers of pool and backend. Tombstones
            (records of unpinned keys) and pins that are flagged as expired are left out.
        checksums: the checksums of all buckets (key ranges), for the records received so far.
    """

    def __init__(self, names: NameNumbers) -> None:
        """Translate to `names`, the name numbers of this node."""
        self._names = names
        self._sent_names: list[str] = []
        """The sender's names, in the order of its numbers.

        Only those that records use get numbers on this node, because the sender may
        send unused ones too.
        """
        self._is_node_name: list[bool] = []
        """For each of the sender's names, whether it is a valid node name."""
        self._clock_shift_ms: int | None = None
        """How far this node's clock is ahead of the sender's; None before the first run."""
        self.counts: Counter[tuple[int, int]] = Counter()
        self.checksums = [0] * BUCKETS
        self._checksums_received = 0
        """The number of buckets, from the first, whose checksums the sender has sent."""
        self._computes_checksums = False
        """Whether this node computes the checksums, because the sender has left out a bucket."""

    def translate(self, run: TableRun, now: float) -> list[StoredRecord]:
        """Return the records of a run as this node stores them.

        `now` is table time, the clock by which this node's pins expire.

        Raises:
            WireError: a part of the run violates the specification.
        """
        # Each run brings only the next names of the sender, and later runs may refer to them.
        for name in run.names:
            self._sent_names.append(name)
            self._is_node_name.append(is_node_name(name))

        # The difference includes the network delay, so the smallest one is the most exact.
        shift_ms = round(now * MS_PER_S) - run.now_ms
        if self._clock_shift_ms is None or shift_ms < self._clock_shift_ms:
            self._clock_shift_ms = shift_ms
        shift_ms = 0 if abs(self._clock_shift_ms) < CLOCK_SHIFT_MS_MIN else self._clock_shift_ms

        try:
            stored, counts = self._translate_records(run, shift_ms)
            _append_deadlines(stored, run.ends, shift_ms)
        except IndexError as error:
            raise WireError("a packed record refers to a name that was not sent") from error
        except (OverflowError, struct.error) as error:
            raise WireError("the clocks of two members are decades apart") from error
        self.counts += counts
        self._add_checksums(run.sums, stored)
        return stored

    def _add_checksums(self, received: Sequence[int], stored: list[StoredRecord]) -> None:
        """Use the received checksums for the buckets that end in a run, and compute the rest."""
        if not self._computes_checksums:
            first_bucket = self._checksums_received
            self._checksums_received = self._checksums_received + len(received)
            if self._checksums_received > BUCKETS:
                raise WireError("received more sums than there are buckets")
            self.checksums[first_bucket : self._checksums_received] = received
            # If this run has records beyond the buckets with checksums, the sender has stopped
            # sending checksums, and sends none for later buckets either.
            self._computes_checksums = (
                bool(stored) and bucket_of(SessionKey(stored[-1][0])) >= self._checksums_received
            )
        if self._computes_checksums:
            without_checksum = [
                record
                for record in stored
                if bucket_of(SessionKey(record[0])) >= self._checksums_received
            ]
            self.checksums = add_to_checksums(without_checksum, self._names, self.checksums)

    def _translate_records(
        self, run: TableRun, shift_ms: int
    ) -> tuple[list[StoredRecord], Counter[tuple[int, int]]]:
        """Check and translate the records of a run, and move their expiries by `shift_ms`.

        Returns:
            The records, and how many pins they add to `counts`.
        """
        expiry_high_max = (run.now_ms + LIFETIME_MS_MAX) >> _IGNORED_EXPIRY_BITS
        our_number = {TOMBSTONE: TOMBSTONE}  # This node's name number for each of the sender's.
        counts: Counter[tuple[int, int]] = Counter()

        # The fields to check have few distinct combinations, so each is checked only once.
        combinations = Counter(_CHECKED_FIELDS.iter_unpack(run.records))
        used_numbers = {
            name_number
            for claimer, pool, _, backend, _ in combinations
            for name_number in (claimer, pool, backend)
        }
        for number in sorted(used_numbers - {TOMBSTONE}):
            our_number[number] = self._names.numbers[self._sent_names[number]]
        for (claimer, pool, expiry_high, backend, flags), count in combinations.items():
            if not self._is_node_name[claimer]:
                raise WireError("a packed record was claimed by something that is not a node")
            if flags not in VALID_FLAGS:
                raise WireError("a packed record has unknown flags")
            if expiry_high > expiry_high_max:
                raise WireError("a packed record lives longer than allowed")
            if TOMBSTONE in (claimer, pool):
                raise WireError("a packed record refers to a name that was not sent")
            if backend != TOMBSTONE and flags < EXPIRED_FLAG:  # That flag is the highest bit.
                counts[our_number[pool], our_number[backend]] += count

        if not shift_ms and all(our_number[number] == number for number in our_number):
            # Nothing has to change. That is usual for a new node, which takes the sender's names.
            return list(_KEY_AND_VALUE.iter_unpack(run.records)), counts

        pack = _VALUE.pack
        # The pool's number is in the low 16 bits of the expiry field. So one addition per record
        # both moves the expiry and renumbers the pool.
        delta_by_pool = {
            number: (shift_ms << 16) + our_number[number] - number for number in our_number
        }
        stored = [
            (
                key,
                pack(
                    our_number[claimer],
                    stamp,
                    expiry + delta_by_pool[expiry & 0xFFFF],
                    epoch,
                    our_number[backend_number],
                    flags,
                ),
            )
            for key, claimer, stamp, expiry, epoch, backend_number, flags in _RECORD.iter_unpack(
                run.records
            )
        ]
        return stored, counts


def _append_deadlines(stored: list[StoredRecord], ends: bytes, shift_ms: int) -> None:
    """Append each deadline in `ends`, moved by `shift_ms`, to its record in `stored`."""
    previous_index = -1
    for index, deadline in _DEADLINE_ENTRY.iter_unpack(ends):
        if not previous_index < index < len(stored):
            raise WireError("received an end for a packed record that does not exist")
        previous_index = index
        deadline_ms = int.from_bytes(deadline, "little") + shift_ms
        key, value = stored[index]
        stored[index] = (key, value + deadline_ms.to_bytes(DEADLINE_BYTES, "little"))
