"""Copies keys between Redis and a cluster while clients use both; each run is one *pass*.

It is a three-way merge. The *base* of a key is the version that the previous pass, in either
direction, read at its source. Any change at the source, including a deletion or a new lifetime, is
copied unless the target has changed too. For example, a copied session that a logout has since
deleted at the target stays deleted. Writes are conditional, so they cannot undo a client's write.

A key that was renewed at the source, and has expired at the target, is copied again. If a pass is
killed or loses its connection, the next may undo a logout among its last thousand keys. Keys that
Redis has evicted count as deleted, and so do the stream entries that meshlb removes after a day.
Lifetimes of single hash fields are not copied.
"""

import math
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final, Protocol

import click

from meshlb.cli.backup.copy_state import CopyState, KeyVersion, RedisRun
from meshlb.cli.backup.tally import Tally
from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.wire.backup import CopyOutcome, SavedValue, ValueWrite, unpack_content

JITTER_MS: Final = 2_000
"""Expiry times this close count as equal: Redis reports TTLs, which age on their way here."""

MISSING_KEYS_MIN: Final = 3
"""A database seems emptied only if this many sampled keys are missing; fewer may be logouts."""

CLOCK_JUMP_MS_MAX: Final = 60_000
"""If two clocks move further apart between passes, expired keys may look like deleted ones."""

FREE_SHARE_MAX: Final = 0.9
"""The part of the cluster's free room that a pass may take; clients need the rest meanwhile."""


class ValueStore(Protocol):
    """One side of a copy. Each key begins with the number of its database."""

    name: str

    def count(self) -> int:
        """Return about how many keys there are."""

    def scan(self) -> Iterator[Sequence[bytes]]:
        """Yield pages of keys; a key that exists throughout the scan appears at least once."""

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """Yield a value for each of `keys`, in pages of a bounded size."""

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """Carry out each write atomically, and return its `CopyOutcome` or its fault."""


def merge(
    base: KeyVersion, source: KeyVersion, target: KeyVersion, now_ms: int
) -> tuple[KeyVersion, KeyVersion]:
    """Return what the target has to hold, and the next base."""
    # A key that is missing after its base's expiry time has probably expired, and was not deleted.
    may_have_expired = not base.is_deleted and 0 < base.expires_at_ms <= now_ms + JITTER_MS
    if not source.digest:
        if may_have_expired or not target.digest:
            return target, source
        if target.digest == base.digest:
            return source, source
        return target, base._replace(is_deleted=True)
    if not target.digest:
        if may_have_expired or not base.digest:
            return source, source
        return target, source._replace(is_deleted=True)
    if target.digest not in (base.digest, source.digest):
        return target, source
    if _end_together(target, base):
        return source, source
    is_shortened = _end(target) < _end(base)
    lifetime = (
        target if is_shortened or _end_together(source, base) else max(source, target, key=_end)
    )
    return source._replace(expires_at_ms=lifetime.expires_at_ms), source


def _end(version: KeyVersion) -> float:
    return version.expires_at_ms or math.inf


def _end_together(one: KeyVersion, other: KeyVersion) -> bool:
    return abs(one.expires_at_ms - other.expires_at_ms) < JITTER_MS


def _is_same(one: KeyVersion, other: KeyVersion) -> bool:
    return one.digest == other.digest and _end_together(one, other)


def check_servers(before: RedisRun, now: RedisRun, *, is_other_cluster: bool) -> None:
    """Refuse if a restart, another server or a clock jump could be mistaken for client writes."""
    if is_other_cluster:
        raise _doubt("the last pass was with another meshlb cluster")
    if now.run_id != before.run_id:
        raise _doubt("since the last pass, Redis has restarted or is another server")
    if abs(now.ahead_ms - before.ahead_ms) > CLOCK_JUMP_MS_MAX:
        raise _doubt("since the last pass, the clock of Redis or of meshlb has jumped")


def _doubt(reason: str) -> click.ClickException:
    return click.ClickException(
        f"{reason}. If data may be lost or out of date, use a new --state file, whose first pass"
        " only adds keys. If clients have made all changes, add --trust-state"
    )


class CopyPass:
    """Copies what has changed at `source` since the last pass."""

    def __init__(
        self, source: ValueStore, target: ValueStore, state: CopyState, now_ms: Callable[[], int]
    ) -> None:
        self._source = source
        self._target = target
        self._state = state
        self._now_ms = now_ms
        self._samples: dict[int, dict[bytes, KeyVersion]] = {}

    def check_sides(self) -> None:
        """Refuse, now and during `run`, if a database seems emptied or replaced."""
        for database in self._state.databases:
            keys = self._state.sample(database, self._now_ms() + JITTER_MS)
            self._samples[database] = {key: self._state.get(key) for key in keys}
            for store in (self._source, self._target):
                self._check_sample(store, database)

    def _check_sample(self, store: ValueStore, database: int) -> None:
        sample = self._samples.get(database, {})
        soon_ms = self._now_ms() + JITTER_MS
        keys = [key for key, base in sample.items() if _end(base) > soon_ms]
        missing = sum(map(_is_missing, _values(store, keys)))
        if missing >= MISSING_KEYS_MIN and 2 * missing > len(keys):
            raise _doubt(
                f"{store.name} lacks {missing / len(keys):.0%} of the keys of database {database}"
                " that were copied before"
            )

    def _read(self, store: ValueStore, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        for page in store.read(keys):
            for database in {value.key[0] for value in page if _is_missing(value)}:
                self._check_sample(store, database)
            yield page

    def check_room(self, free_bytes: int) -> None:
        """Refuse if the changed keys would fill the target, whose clients could then not write."""
        needed_bytes = 0
        for keys in self._source.scan():
            sizes = {
                value.key: _size_bytes(value)
                for value in _values(self._source, [*filter(self._state.is_chosen, keys)])
                if value.content and value.digest != self._state.get(value.key).digest
            }
            for present in _values(self._target, [*sizes]):
                needed_bytes += max(0, sizes[present.key] - _size_bytes(present))
            if needed_bytes > FREE_SHARE_MAX * free_bytes:
                raise click.ClickException(
                    f"the cluster has no room for this copy, which needs at least {needed_bytes:,}"
                    f" bytes and may take {FREE_SHARE_MAX:.0%} of the {free_bytes:,} that are free."
                    " Nothing was copied; choose keys with --match, or raise redis.max_total"
                )

    def run(self, tally: Tally) -> None:
        """Copy the changed keys, and then the deletions."""
        state = self._state
        for store in (self._source, self._target):
            pending = state.pending(store.name)
            for value in _values(store, [*pending]):
                if not value.fault and _is_same(KeyVersion.of(value), pending[value.key]):
                    state.put(value.key, pending[value.key])
        state.commit()
        for listed in self._source.scan():
            state.see(filter(state.is_chosen, listed))
        for keys in chain(state.seen(), state.unseen()):
            for page in self._read(self._source, keys):
                with _uninterrupted():
                    self._copy(page, tally)

    def _copy(self, page: Sequence[SavedValue], tally: Tally) -> None:
        changed: dict[bytes, tuple[SavedValue, KeyVersion]] = {}
        for value in page:
            base = self._state.get(value.key)
            if value.fault or _is_same(KeyVersion.of(value), base):
                tally.add_value(value.key, value.fault or CopyOutcome.UNCHANGED)
            else:
                changed[value.key] = value, base
        # A new key is not read at the target: its write succeeds only if it is absent there.
        writes = [ValueWrite(value) for value, base in changed.values() if not base.digest]
        known = [key for key, (_, base) in changed.items() if base.digest]
        for present in chain.from_iterable(self._read(self._target, known)):
            value, base = changed[present.key]
            target = KeyVersion.of(present)
            wanted, base = merge(base, KeyVersion.of(value), target, self._now_ms())
            if present.fault:
                tally.add_value(value.key, present.fault)
            elif _is_same(wanted, target):
                self._state.put(value.key, base)
                is_equal = present.content == value.content
                tally.add_value(value.key, CopyOutcome.UNCHANGED if is_equal else CopyOutcome.KEPT)
            else:
                value = value._replace(expires_at_ms=wanted.expires_at_ms)
                writes.append(ValueWrite(value, target.digest))
        if writes:
            self._state.commit((write.value for write in writes), self._target.name)
            for write, outcome in zip(writes, self._target.write(writes), strict=True):
                value, _ = changed[write.value.key]
                if tally.add_value(value.key, outcome):
                    self._state.put(value.key, KeyVersion.of(value))
        if changed:
            self._state.commit()


def _size_bytes(value: SavedValue) -> int:
    if len(value.content) > VALUE_BYTES_MAX and unpack_content(value.content)[0] == "string":
        return 0  # It will be named and left out.
    return len(value.key) + len(value.content) if value.content else 0


def _is_missing(value: SavedValue) -> bool:
    return not (value.content or value.fault)


def _values(store: ValueStore, keys: Sequence[bytes]) -> Iterator[SavedValue]:
    return chain.from_iterable(store.read(keys))


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Defer the first stop signal until the block ends, so that the state file has all writes."""
    is_stopped = False

    def delay(*_: object) -> None:
        nonlocal is_stopped
        if is_stopped:
            raise KeyboardInterrupt
        is_stopped = True

    stopping = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    numbers = [it for it in stopping if signal.getsignal(it) != signal.SIG_IGN]
    before = {number: signal.signal(number, delay) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if is_stopped:
        raise KeyboardInterrupt
