"""Copies keys between Redis and a cluster while clients use both. One run is called a pass.

The copy is a three-way merge, as in git. The base of a key is the version that the previous pass,
in either direction, read at its source. Any change at the source, including a deletion or a new
lifetime, is copied unless the target has changed too. For example, a copied session that a logout
has since deleted at the target stays deleted. Writes are conditional, so they cannot undo a
client's write.

A key that the first pass finds with other content at the target is a conflict: nothing shows which
side is out of date. Each side then has its own base, and keeps its content until a client changes
or deletes the key on one side, or it expires there.

A key that was renewed at the source, and has expired at the target, is copied again. Keys that
Redis has evicted count as deleted.

If a pass is killed or loses its connection, nothing shows whether its last writes have arrived. A
key among them that the target lacks may have been deleted there since. It is named and left out,
until the operator decides.
"""

import math
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final, Protocol

import click

from meshlb.cli.backup.copy_state import CopyState, KeyVersion, RedisIdentity
from meshlb.cli.backup.tally import Tally
from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.wire.backup import CopyOutcome, SavedValue, ValueWrite, unpack_content

EXPIRY_TOLERANCE_MS: Final = 2_000
"""Expiry times this close count as equal: Redis reports TTLs, which age on their way here."""

MISSING_KEYS_MIN: Final = 3
"""A database seems emptied only if this many sampled keys are missing; fewer may be logouts."""

CLOCK_JUMP_MS_MAX: Final = 60_000
"""The most by which the clocks of Redis and the cluster may drift apart between two passes.

After a larger jump, expired keys may look like deleted ones.
"""

FREE_SHARE_MAX: Final = 0.9
"""The share of the cluster's free space that a pass may take; clients need the rest."""

IN_DOUBT: Final = (
    "an interrupted pass may have copied it, and a client may have deleted it since; to copy it"
    " anyway, add --trust-state"
)
"""The reason why a key is left out."""


class ValueStore(Protocol):
    """One side of a copy. The first byte of each key is the number of its Redis database."""

    name: str

    def count(self) -> int:
        """Return about how many keys there are."""

    def scan(self) -> Iterator[Sequence[bytes]]:
        """Yield pages of keys; a key that exists throughout the scan appears at least once."""

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        """Yield a value for each of `keys`, in pages of a bounded size."""

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        """Carry out each write atomically; return a `CopyOutcome` or an error message for each."""


def merge(
    base: KeyVersion, source: KeyVersion, target: KeyVersion, now_ms: int
) -> tuple[KeyVersion, KeyVersion]:
    """Merge one key, and return the version that the target should hold, and the next base.

    A version with an empty digest means that the key does not exist.
    """
    # A key that is missing after its base's expiry time has probably expired, and was not deleted.
    may_have_expired = (
        not base.is_deleted and 0 < base.expires_at_ms <= now_ms + EXPIRY_TOLERANCE_MS
    )

    if not source.digest:  # The key is missing at the source.
        if may_have_expired or not target.digest:
            return target, source  # There is no deletion to copy.
        if target.digest == base.digest:
            return source, source  # Copy the deletion.
        return target, base._replace(is_deleted=True)  # A client has changed it at the target.

    if not target.digest:  # The key is missing at the target.
        if may_have_expired or not base.digest:
            return source, source  # It was renewed at the source, or is new.
        return target, source._replace(is_deleted=True)  # A client has deleted it at the target.

    if target.digest not in (base.digest, source.digest):
        return target, source  # A client has changed the content at the target.
    if _have_same_expiry(target, base):
        return source, source  # The target's expiry is unchanged too.

    # The source's content is copied, but the target has a new expiry. That stays, unless the target
    # has extended the lifetime and the source has changed it too: then the later expiry wins.
    is_shortened = _expiry_or_infinity(target) < _expiry_or_infinity(base)
    if is_shortened or _have_same_expiry(source, base):
        expiry_winner = target
    else:
        expiry_winner = max(source, target, key=_expiry_or_infinity)
    return source._replace(expires_at_ms=expiry_winner.expires_at_ms), source


def _expiry_or_infinity(version: KeyVersion) -> float:
    return version.expires_at_ms or math.inf


def _have_same_expiry(one: KeyVersion, other: KeyVersion) -> bool:
    return abs(one.expires_at_ms - other.expires_at_ms) < EXPIRY_TOLERANCE_MS


def _is_same(one: KeyVersion, other: KeyVersion) -> bool:
    return one.digest == other.digest and _have_same_expiry(one, other)


def check_same_servers(
    previous: RedisIdentity, current: RedisIdentity, *, is_other_cluster: bool
) -> None:
    """Raise an error if Redis or the cluster is not the same as in the previous pass.

    The effects of a restart, another server or a clock jump could be mistaken for clients' writes,
    and be copied.
    """
    if is_other_cluster:
        raise _untrusted_state_error("the last pass was with another meshlb cluster")
    if current.run_id != previous.run_id:
        raise _untrusted_state_error(
            "since the last pass, Redis has restarted or is another server"
        )
    if abs(current.ahead_ms - previous.ahead_ms) > CLOCK_JUMP_MS_MAX:
        raise _untrusted_state_error(
            "since the last pass, the clock of Redis or of meshlb has jumped"
        )


def _untrusted_state_error(reason: str) -> click.ClickException:
    return click.ClickException(
        f"{reason}. If data may be lost or out of date, use a new --state file, whose first pass"
        " only adds keys. If clients have made all changes, add --trust-state"
    )


class CopyPass:
    """One pass, which copies to `target` what has changed at `source` since the previous pass."""

    def __init__(
        self,
        source: ValueStore,
        target: ValueStore,
        state: CopyState,
        now_ms: Callable[[], int],
        *,
        copies_in_doubt: bool = False,
    ) -> None:
        self._copies_in_doubt = copies_in_doubt
        """Whether to copy keys that a client may have deleted after an interrupted pass."""
        self._source = source
        self._target = target
        self._state = state
        self._now_ms = now_ms
        """Returns the time on the cluster's clock, to which all expiry times refer."""
        self._samples: dict[int, dict[bytes, KeyVersion]] = {}
        """For each database, some keys that were copied before, with their base versions."""
        self._conflict_count = 0

    def check_not_emptied(self) -> None:
        """Raise an error if a database seems to have been emptied or replaced on either side.

        Otherwise the loss of its keys would be taken for deletions by clients. `run` repeats the
        check with the same samples.
        """
        for database in self._state.databases:
            keys = self._state.sample(database, self._now_ms() + EXPIRY_TOLERANCE_MS)
            self._samples[database] = {key: self._state.get(key) for key in keys}
            for store in (self._source, self._target):
                self._check_sample(store, database)

    def _check_sample(self, store: ValueStore, database: int) -> None:
        """Raise an error if `store` lacks more than half of the sampled keys of `database`."""
        sample = self._samples.get(database, {})
        soon_ms = self._now_ms() + EXPIRY_TOLERANCE_MS
        # Leave out the keys that may have expired by now.
        keys = [key for key, base in sample.items() if _expiry_or_infinity(base) > soon_ms]
        missing = sum(map(_is_missing, _read_values(store, keys)))
        if missing >= MISSING_KEYS_MIN and 2 * missing > len(keys):
            raise _untrusted_state_error(
                f"{store.name} lacks {missing / len(keys):.0%} of the keys of database {database}"
                " that were copied before"
            )

    def _read_checked(
        self, store: ValueStore, keys: Sequence[bytes]
    ) -> Iterator[Sequence[SavedValue]]:
        """Yield the values of `keys` in pages; if one is missing, check for an emptied database."""
        for page in store.read(keys):
            for database in {value.key[0] for value in page if _is_missing(value)}:
                self._check_sample(store, database)
            yield page

    def check_free_space(self, free_bytes: int) -> None:
        """Raise an error if the changed keys would fill the target, and block clients' writes."""
        needed_bytes = 0
        for keys in self._source.scan():
            new_sizes = {
                value.key: _size_bytes(value)
                for value in _read_values(self._source, [*filter(self._state.is_selected, keys)])
                if value.content and value.digest != self._state.get(value.key).digest
            }
            # Count only what exceeds the size that a key already has at the target.
            for target_value in _read_values(self._target, [*new_sizes]):
                needed_bytes += max(0, new_sizes[target_value.key] - _size_bytes(target_value))
            if needed_bytes > FREE_SHARE_MAX * free_bytes:
                raise click.ClickException(
                    f"the cluster has no room for this copy, which needs at least {needed_bytes:,}"
                    f" bytes and may take {FREE_SHARE_MAX:.0%} of the {free_bytes:,} that are free."
                    " Nothing was copied; choose keys with --match, or raise redis.max_total"
                )

    def run(self, tally: Tally) -> None:
        """Copy the changed keys, and then the deletions; count each key's outcome in `tally`."""
        state = self._state

        # An interrupted pass may have left writes with an unknown outcome. Those that have arrived
        # become the base, so that they are not taken for clients' writes.
        for store in (self._source, self._target):
            pending = state.pending(store.name)
            for value in _read_values(store, [*pending]):
                if not value.fault and _is_same(KeyVersion.of(value), pending[value.key]):
                    state.put(value.key, pending[value.key])
                elif pending[value.key].digest and not value.content:
                    state.put_in_doubt(value.key, store.name)
        state.commit()

        for listed in self._source.scan():
            state.mark_seen(filter(state.is_selected, listed))
        state.end_doubt_of_unseen(self._target.name)

        # The unseen keys were copied before, but are now missing from the source's list.
        for keys in chain(state.seen_keys(), state.unseen_keys()):
            for page in self._read_checked(self._source, keys):
                with _deferring_stop_signals():
                    self._copy_page(page, tally)
        state.end_pass()

        if self._conflict_count:
            tally.add_remark(
                f"{self._conflict_count:,} of the kept keys already differed before the first pass;"
                " if one side is out of date, delete them there, and use a new --state file"
            )

    def _copy_page(self, page: Sequence[SavedValue], tally: Tally) -> None:
        """Merge a page of the source's values into the target, and record their new bases."""
        # For each key that differs from its base, this has the source's value and that base.
        changed: dict[bytes, tuple[SavedValue, KeyVersion]] = {}
        for value in page:
            base = self._state.get(value.key)
            has_conflict = bool(self._state.get_conflict(value.key))
            if value.fault or (_is_same(KeyVersion.of(value), base) and not has_conflict):
                tally.add_value(value.key, value.fault or CopyOutcome.UNCHANGED)
            else:
                changed[value.key] = value, base

        # A new key is not read at the target: its write succeeds only if it is absent there.
        writes = [ValueWrite(value) for value, base in changed.values() if not base.digest]
        keys_with_base = [key for key, (_, base) in changed.items() if base.digest]
        for target_value in chain.from_iterable(self._read_checked(self._target, keys_with_base)):
            value, base = changed[target_value.key]
            source = KeyVersion.of(value)
            target = KeyVersion.of(target_value)
            if conflict := self._state.get_conflict(value.key):
                source_base = conflict[self._source.name]
                base = conflict[self._target.name]
                if source.digest == source_base.digest and target.digest == base.digest:
                    self._note_conflict(value.key, source, target)
                    tally.add_value(value.key, CopyOutcome.KEPT)
                    continue
                if not source.digest:  # The source's own expiry tells whether it was deleted.
                    base = base._replace(expires_at_ms=source_base.expires_at_ms)

            merged, base = merge(base, source, target, self._now_ms())
            if target_value.fault:
                tally.add_value(value.key, target_value.fault)
            elif _is_same(merged, target):  # There is nothing to write.
                self._state.put(value.key, base)
                is_equal = target_value.content == value.content
                # `KEPT` means that the target keeps its own, different content.
                tally.add_value(value.key, CopyOutcome.UNCHANGED if is_equal else CopyOutcome.KEPT)
            else:
                value = value._replace(expires_at_ms=merged.expires_at_ms)
                # The write succeeds only if the target still has the digest that was just read.
                writes.append(ValueWrite(value, target.digest))

        writes = self._without_doubtful(writes, tally)
        if writes:
            # Record the writes as pending first, in case this process is killed.
            self._state.commit((write.value for write in writes), self._target.name)
            outcomes = self._target.write(writes)
            already_present = [
                write.value.key
                for write, outcome in zip(writes, outcomes, strict=True)
                if outcome in (CopyOutcome.UNCHANGED, CopyOutcome.KEPT) and not write.expected
            ]
            for write, outcome in zip(writes, outcomes, strict=True):
                value, _ = changed[write.value.key]
                if tally.add_value(value.key, outcome):
                    self._state.put(value.key, KeyVersion.of(value))
            self._note_present_keys(already_present)
        if changed:
            self._state.commit()

    def _without_doubtful(self, writes: Sequence[ValueWrite], tally: Tally) -> list[ValueWrite]:
        """Return `writes` without those that may undo a deletion, which are counted as failed."""
        if self._copies_in_doubt:
            return [*writes]
        doubtful_keys = [
            value.key
            for value, expected in writes
            if not expected and self._state.is_in_doubt(value.key, self._target.name)
        ]
        # A key that a client has created again since is safe from a conditional write.
        left_out = {it.key for it in _read_values(self._target, doubtful_keys) if not it.content}
        for key in sorted(left_out):
            tally.add_value(key, IN_DOUBT)
        return [write for write in writes if write.value.key not in left_out]

    def _note_present_keys(self, keys: Sequence[bytes]) -> None:
        """Correct the bases of new keys that the target already had, as from an earlier move.

        If the content is the same, the base gets the target's expiry where that is earlier. Later
        passes would take that expiry for a logout; now they see that the source has renewed the
        key. Other content is a conflict in the first pass, and a client's write in later ones.
        """
        for target_value in _read_values(self._target, keys):
            target = KeyVersion.of(target_value)
            base = self._state.get(target_value.key)
            expires_earlier = _expiry_or_infinity(target) < _expiry_or_infinity(base)
            if target.digest == base.digest and expires_earlier:
                self._state.put(target_value.key, target)
            elif self._state.is_first_pass and target.digest not in (b"", base.digest):
                self._note_conflict(target_value.key, base, target)

    def _note_conflict(self, key: bytes, source: KeyVersion, target: KeyVersion) -> None:
        """Record a separate base of `key` for each side."""
        self._state.put_conflict(key, {self._source.name: source, self._target.name: target})
        self._conflict_count += 1


def _size_bytes(value: SavedValue) -> int:
    """Return roughly how much space `value` takes in the cluster."""
    if len(value.content) > VALUE_BYTES_MAX and unpack_content(value.content)[0] == "string":
        return 0  # The cluster will refuse so long a string, and the summary will name its key.
    return len(value.key) + len(value.content) if value.content else 0


def _is_missing(value: SavedValue) -> bool:
    """Return whether the key does not exist, as opposed to being unreadable."""
    return not (value.content or value.fault)


def _read_values(store: ValueStore, keys: Sequence[bytes]) -> Iterator[SavedValue]:
    return chain.from_iterable(store.read(keys))


@contextmanager
def _deferring_stop_signals() -> Iterator[None]:
    """Defer the first stop signal until the block ends, so that the state file has all writes."""
    is_stop_requested = False

    def on_signal(*_: object) -> None:
        nonlocal is_stop_requested
        if is_stop_requested:
            raise KeyboardInterrupt  # A second signal stops the command at once.
        is_stop_requested = True

    stop_signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handled_signals = [
        number for number in stop_signals if signal.getsignal(number) != signal.SIG_IGN
    ]
    previous_handlers = {number: signal.signal(number, on_signal) for number in handled_signals}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
    if is_stop_requested:
        raise KeyboardInterrupt
