"""Moves whole tables between nodes, in runs of thousands of packed records.

`cut` makes a run of stored records, and `RunTranslator` turns the runs of a peer into stored
records. A packed record is a key and a value of `meshlb.store.pins.packing`, without the pin's
*end* (the time beyond which no use extends it). Few pins have an end; those are sent separately.

Everything that a peer sends is checked before it is stored: sizes, flags, numbers of names and
lifetimes here, and the order of the keys where the records are stored.

Spec: protocol/spec/replication.md, "Copies".
"""

import contextlib
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

from meshlb.core.pins.digest import bucket_of, bucket_range, record_hash
from meshlb.core.pins.pin import LIFETIME_S_MAX, MS_PER_S
from meshlb.errors import StoreError, WireError
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import (
    END_BYTES,
    FLAGS,
    RETIRED,
    TOMBSTONE,
    VALUE_BYTES,
    is_whole,
    unpack,
)
from meshlb.wire.limits import BUCKETS, PACKED_PIN_BYTES
from meshlb.wire.messages import PackedEnds, PackedPins, TableRun
from meshlb.wire.schema import is_node_name

SHIFT_MS_MIN: Final = 50
"""Smaller differences between two clocks are ignored, because they may be the time of delivery."""

LIFETIME_MS_MAX: Final = round(LIFETIME_S_MAX * MS_PER_S)
"""The longest lifetime of a record from a peer that works correctly."""

_EXPIRY_HIGH_BITS: Final = 32
"""How many low bits of an expiry the lifetime check ignores: a record may live 50 days longer."""

_VALUE = struct.Struct("<H6sQ4sHB")
"""The bytes of `packing.VALUE`, split only where a copy changes something."""
_RECORD = struct.Struct(f"<{SESSION_KEY_BYTES}sH6sQ4sHB")
_STORED = struct.Struct(f"{SESSION_KEY_BYTES}s{VALUE_BYTES}s")
_KIND = struct.Struct(f"<{SESSION_KEY_BYTES}xH6xH4xH4xHB")
"""The claimer, the pool, the high bits of the expiry, the backend and the flags."""
_NUMBERS = struct.Struct(f"<{SESSION_KEY_BYTES}xH6xH10xHx")
_AROUND_NUMBERS = struct.Struct(f"<{SESSION_KEY_BYTES}sH6sH10sHB")
_END = struct.Struct(f"<H{END_BYTES}s")

assert _RECORD.size == PACKED_PIN_BYTES

Stored = tuple[bytes, bytes]
"""A key and a value, as a store has them."""


def summed_up(
    records: Iterable[Stored], names: NameNumbers, checksums: Sequence[int] = ()
) -> list[int]:
    """Return the checksums of all buckets after adding these records to `checksums`."""
    total = list(checksums) or [0] * BUCKETS
    for key, value in records:
        with contextlib.suppress(struct.error, IndexError):  # Damaged records are left out.
            pin_key = SessionKey(key)
            total[bucket_of(pin_key)] ^= record_hash(pin_key, unpack(value, names))
    return total


@dataclass(frozen=True, slots=True)
class PackedRun:
    """A part of a table, from one key to another."""

    records: PackedPins
    ends: PackedEnds
    upto: SessionKey | None
    """The last key; None if the table ends here."""
    buckets_upto: int | None
    """The number of buckets that are complete after this run; None if it ends inside a bucket."""


def cut(stored: list[Stored], *, is_end: bool) -> PackedRun:
    """Return a run of these records, without the last ones if they leave a bucket unfinished.

    Args:
        stored: the records, in ascending order of keys.
        is_end: whether the table ends with them.
    """
    buckets_upto: int | None = BUCKETS
    if not is_end:
        buckets_upto = bucket_of(SessionKey(stored[-1][0]))
        first_of_bucket, _ = bucket_range(buckets_upto)
        whole = bisect_left(stored, first_of_bucket, key=itemgetter(0))
        if whole:
            del stored[whole:]
        else:
            buckets_upto = None
    upto = None if is_end else SessionKey(stored[-1][0])
    records = b"".join(chain.from_iterable(stored))
    ends = b""
    if len(records) != PACKED_PIN_BYTES * len(stored):
        records, ends = _without_ends(stored)
    return PackedRun(PackedPins(records), PackedEnds(ends), upto, buckets_upto)


def _without_ends(stored: list[Stored]) -> tuple[bytes, bytes]:
    """Return the records without their ends, and the ends; damaged records are left out."""
    records: list[bytes] = []
    ends: list[bytes] = []
    for key, value in stored:
        if is_whole(value):
            if len(value) > VALUE_BYTES:
                ends.append(_END.pack(len(records), value[VALUE_BYTES:]))
            records.append(key + value[:VALUE_BYTES])
    return b"".join(records), b"".join(ends)


def renumbered(records: PackedPins, *, old: NameNumbers, new: NameNumbers) -> PackedPins:
    """Return `records` with the numbers of `new`, which gets the names that it lacks.

    Raises:
        StoreError: all numbers of `new` are taken, or a record is damaged.
    """
    used = set(chain.from_iterable(set(_NUMBERS.iter_unpack(records)))) - {TOMBSTONE}
    try:
        to = {number: new.numbers[old[number]] for number in sorted(used)}
    except IndexError as error:
        raise StoreError("a stored pin refers to a name that does not exist") from error
    if all(to[number] == number for number in used):
        return records
    to[TOMBSTONE] = TOMBSTONE
    pack = _AROUND_NUMBERS.pack
    parts = _AROUND_NUMBERS.iter_unpack(records)
    return PackedPins(
        b"".join(
            pack(key, to[claimer], stamp, to[pool], middle, to[backend], flags)
            for key, claimer, stamp, pool, middle, backend, flags in parts
        )
    )


class RunTranslator:
    """Checks the runs of one copy, and translates them to the names and the clock of this node.

    Attributes:
        counts: the live pins received, by the numbers of pool and backend, without tombstones and
            retired pins.
        checksums: the checksums of all buckets, with the records received.
    """

    def __init__(self, names: NameNumbers) -> None:
        """Translate to `names`, the names of this node."""
        self._names = names
        self._sent_names: list[str] = []
        """The sender's names. Only those that records use get numbers here, because releases up to
        0.4.1 send every name that they have ever seen."""
        self._claims: list[bool] = []
        """For each of the sender's names, whether it is a valid node name."""
        self._shift_ms: int | None = None
        """How far this node's clock is ahead of the sender's."""
        self.counts: Counter[tuple[int, int]] = Counter()
        self.checksums = [0] * BUCKETS
        self._checksums_received = 0
        """How many of these checksums the sender has sent."""
        self._computes_checksums = False
        """Whether this node computes the checksums, because the sender has left out a bucket."""

    def translate(self, run: TableRun, now: float) -> list[Stored]:
        """Return the records of a run as this node stores them; `now` is table time.

        Raises:
            WireError: a part of the run violates the specification.
        """
        for name in run.names:
            self._sent_names.append(name)
            self._claims.append(is_node_name(name))
        # The difference includes the time of delivery, so the smallest one is the most exact.
        shift_ms = round(now * MS_PER_S) - run.now_ms
        if self._shift_ms is None or shift_ms < self._shift_ms:
            self._shift_ms = shift_ms
        shift_ms = 0 if abs(self._shift_ms) < SHIFT_MS_MIN else self._shift_ms
        try:
            stored, counts = self._translated(run, shift_ms)
            _put_ends(stored, run.ends, shift_ms)
        except IndexError as error:
            raise WireError("a packed record refers to a name that was not sent") from error
        except (OverflowError, struct.error) as error:
            raise WireError("the clocks of two members are decades apart") from error
        self.counts += counts
        self._add_checksums(run.sums, stored)
        return stored

    def _add_checksums(self, received: Sequence[int], stored: list[Stored]) -> None:
        """Use the received checksums for the buckets that end in a run, and compute the rest."""
        if not self._computes_checksums:
            first = self._checksums_received
            self._checksums_received = self._checksums_received + len(received)
            if self._checksums_received > BUCKETS:
                raise WireError("received more sums than there are buckets")
            self.checksums[first : self._checksums_received] = received
            self._computes_checksums = (
                bool(stored) and bucket_of(SessionKey(stored[-1][0])) >= self._checksums_received
            )
        if self._computes_checksums:
            rest = [
                each
                for each in stored
                if bucket_of(SessionKey(each[0])) >= self._checksums_received
            ]
            self.checksums = summed_up(rest, self._names, self.checksums)

    def _translated(
        self, run: TableRun, shift_ms: int
    ) -> tuple[list[Stored], Counter[tuple[int, int]]]:
        """Translate a run's records; check and count each distinct `_KIND` once, as few exist."""
        latest = run.now_ms + LIFETIME_MS_MAX >> _EXPIRY_HIGH_BITS
        ours = {TOMBSTONE: TOMBSTONE}
        counts: Counter[tuple[int, int]] = Counter()
        kinds = Counter(_KIND.iter_unpack(run.records))
        used = {each for claimer, pool, _, backend, _ in kinds for each in (claimer, pool, backend)}
        for number in sorted(used - {TOMBSTONE}):
            ours[number] = self._names.numbers[self._sent_names[number]]
        for (claimer, pool, expiry_high, backend, flags), count in kinds.items():
            if not self._claims[claimer]:
                raise WireError("a packed record was claimed by something that is not a node")
            if flags not in FLAGS:
                raise WireError("a packed record has unknown flags")
            if expiry_high > latest:
                raise WireError("a packed record lives longer than allowed")
            if TOMBSTONE in (claimer, pool):
                raise WireError("a packed record refers to a name that was not sent")
            if backend != TOMBSTONE and flags < RETIRED:
                counts[ours[pool], ours[backend]] += count
        if not shift_ms and all(ours[number] == number for number in ours):
            # A new node has the same names as the sender.
            return list(_STORED.iter_unpack(run.records)), counts
        pack = _VALUE.pack
        later = {number: (shift_ms << 16) + ours[number] - number for number in ours}
        stored = [
            (
                key,
                pack(ours[claimer], stamp, expiry + later[expiry & 0xFFFF], epoch, ours[to], flags),
            )
            for key, claimer, stamp, expiry, epoch, to, flags in _RECORD.iter_unpack(run.records)
        ]
        return stored, counts


def _put_ends(stored: list[Stored], ends: bytes, shift_ms: int) -> None:
    before = -1
    for place, end in _END.iter_unpack(ends):
        if not before < place < len(stored):
            raise WireError("received an end for a packed record that does not exist")
        before = place
        end_ms = int.from_bytes(end, "little") + shift_ms
        key, value = stored[place]
        stored[place] = (key, value + end_ms.to_bytes(END_BYTES, "little"))
