"""Reads and writes the replicated key-value store for this node's Redis commands.

A `SET` needs a majority of the voters. `ReplicatedValues` enforces the size limits, and passes each
command to `ValueRounds`, which runs the consensus and brings the answer back.

Clients give expiry times as calendar time, whereas the store keeps them by the cluster's clock,
which runs by monotonic time. `rounds.frame` has the offset between the two (see
`core.clock.cluster_clock`).

Spec: protocol/spec/values.md.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import field
from functools import partial
from typing import Any, Final

import trio

from meshlb.cluster.values.rounds import PendingCommand, ValueRounds
from meshlb.core.clock.expiries import with_shifted_expiry
from meshlb.core.consensus.events import (
    ListedKeys,
    RangeRequested,
)
from meshlb.core.consensus.proposer import CHANGE_TIMEOUT_S
from meshlb.core.consensus.value import (
    DECISION_PREFIX,
    IS_CLIENT_WAITING,
    KEY_BYTES_MAX,
    OWN_KEYS,
    WAITS_SINCE_MS,
    Ballot,
    Change,
    MayFreeSpace,
    Resolve,
    Standing,
    Value,
    ValueRange,
    VersionedAnswer,
)
from meshlb.counters import Histogram
from meshlb.errors import (
    MissedWritesError,
    NoMajorityError,
    RedisLimit,
    StoreFullError,
    ValuesError,
)
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import abort_callback_owner
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, VALUE_KEY_BYTES_MAX
from meshlb.wire.values import is_past

CHANGES_WAITING_MAX: Final = 20_000
"""The number of commands that may wait for the consensus; further ones are refused."""

RANGE_RETRY_S: Final = 1.0
"""How long `sync_keys` waits before it asks the other members for their keys again, as a request is
lost if its stream is replaced.
"""

CATCH_UP_POLL_S: Final = 0.05
"""How often `sync_keys` checks whether this member has received the keys that it lacked."""


RANGE_KEYS_MAX: Final = KEY_BALLOTS_PER_MESSAGE_MAX
RANGE_BYTES_MAX: Final = 1024 * 1024
"""The most records and bytes that one `read_range` reads, because clients wait meanwhile."""

FINAL_AFTER_S: Final = 2.0
"""How long after the majority returns `is_final` stays false: until then, an answer may still
rest on provisional data from the time without a majority."""


TOMBSTONE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The space for tombstones (records of deleted keys) at a node without Redis clients, such as one
that only votes. Other nodes use their option `max_total` for that, whose default is the same.
"""


DURATIONS_BUFFERED_MAX: Final = 4_096
"""The number of durations that are buffered before they are added to their histogram."""


@dataclass(frozen=True, slots=True)
class ValueSizeLimits:
    """The limits on the size of values."""

    total_bytes: int
    """The limit for all values with their keys. Tombstones that are kept for absent voters may take
    the same amount again.
    """
    value_bytes: int
    """The limit for one value."""
    measure: Callable[[Value], int] = lambda value: len(value.data)
    """Returns the size to which `value_bytes` applies, for a value that is larger as a whole."""


class LazyHistogram:
    """A histogram of durations, which is only computed when it is read."""

    def __init__(self) -> None:
        self._histogram = Histogram()
        self._buffered_s: list[float] = []

    def add(self, duration_s: float) -> None:
        """Add one duration."""
        self._buffered_s.append(duration_s)
        if len(self._buffered_s) >= DURATIONS_BUFFERED_MAX:
            self.sum_up()

    def sum_up(self) -> Histogram:
        """Return the histogram of all durations so far."""
        buffered_s = self._buffered_s
        self._buffered_s = []
        self._histogram.add(buffered_s)
        return self._histogram


@dataclass(slots=True)
class ValuesCounters:
    """The durations and refusals of clients' commands since the start of the process."""

    reads: LazyHistogram = field(default_factory=LazyHistogram)
    writes: LazyHistogram = field(default_factory=LazyHistogram)
    refused: Counter[str] = field(default_factory=Counter)
    """Refused commands by the code of their error: `OOM`, `NOREPLICAS`, …"""


class ReplicatedValues:
    """Implements `meshlb.core.consensus.value.SharedValues` while this node is a member.

    Attributes:
        rounds: runs the consensus; the node starts and stops it.
        size_limits: the limits on the size of values.
        counters: the durations and refusals of commands.

    The other attributes are those of `rounds`.
    """

    def __init__(self, rounds: ValueRounds, size_limits: ValueSizeLimits) -> None:
        self.rounds = rounds
        self.size_limits = size_limits
        self.counters = ValuesCounters()
        self.consensus = rounds.consensus
        self.clock = rounds.clock
        self.clock_ms = rounds.clock_ms
        self.on_stored = rounds.on_stored
        self.on_expired = rounds.on_expired
        self._store = rounds.store
        self._last_token = 0
        """The latest token, which is the number that ties a request to its answer."""
        self.consensus.set_tombstone_quota(size_limits.total_bytes or TOMBSTONE_BYTES_MAX)

    def change_soon(
        self,
        key: bytes,
        change: Change[Any],
        on_done: Callable[[Any], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
        is_versioned: bool = False,
    ) -> None:
        """Read and change a value in one atomic step; see `SharedValues.change_soon`.

        Args:
            change: gets the present value, and returns the new value and the answer.
            on_done: called with the answer, or with an exception.
            since: if given, nothing is done unless the value still has this version.
            resolve: turns a stored value into the one that it stands for, which `change` then gets.
            is_versioned: whether the answer is a `VersionedAnswer`, which includes the version.
        """
        self._last_token += 1
        command = _Command(
            self._last_token, key, change, since, is_versioned, resolve, on_done, self
        )
        refusal = self._refusal(key)
        if refusal is not None:
            command.complete(refusal)
            return
        self.rounds.submit(command)

    def read_locally(self, key: bytes) -> Value | None:
        """Return the value of `key` if a lease allows a local read; else None, to ask voters.

        The voters grant a lease to the last writer of a value. Another member that writes the
        value waits until this one knows of that, or until the lease has run out.
        """
        if key in self.rounds.queued_tokens or self.rounds.degraded is not None:
            return None
        value = self.consensus.read_leased(key, self.clock())
        if value is not None:
            # Convert the expiry from the cluster's clock to calendar time.
            if self.rounds.frame.offset_ms:
                value = with_shifted_expiry(value, -self.rounds.frame.offset_ms)
            self.counters.reads.add(0.0)  # A local read waits for nothing.
            if self.consensus.is_renewal_due:  # The next round renews the lease.
                self.rounds.wake()
        return value

    def fetch_locally(self, key: bytes) -> VersionedAnswer[Value | None] | None:
        """Return the value of `key` and its version if a lease allows a local read; else None."""
        value = self.read_locally(key)
        return None if value is None else VersionedAnswer(value, self.consensus.version_of(key))

    def delete_hidden(self, key: bytes) -> None:
        """Delete a value for good, although it already seems to have expired.

        While the cluster's clock is only estimated, such a value is hidden but kept. It would
        reappear if the estimate turned out to be wrong, even though a client has deleted its key.
        """
        if self.rounds.frame.is_guess and self.rounds.is_running:
            self.consensus.delete_hidden(key, self.clock())
            # Any event causes a round, which commits the deletion.
            self.rounds.receive(self.rounds.wall_clock_event())

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Read and change a value from a task; see `change_soon`.

        Raises:
            ChangedError: the version of the value is not `since`; nothing was done.
            ValuesError: nothing was changed; or the outcome is unknown, if the error says so.
        """
        return await answer_of(lambda on_done: self.change_soon(key, change, on_done, since=since))

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of a key, and its version."""
        return await answer_of(partial(self.fetch_soon, key))

    def fetch_soon(
        self, key: bytes, on_done: Callable[[VersionedAnswer[Value | None] | Exception], None]
    ) -> None:
        """Pass the value of a key and its version, or an exception, to `on_done`."""
        self.change_soon(key, _read_only, on_done, is_versioned=True)

    async def has_key_below(self, bound: bytes) -> bool:
        """Return whether a live key sorts below `bound`; ask the voters if this member lacks keys.

        Raises:
            ValuesError: too few members answer.
        """
        after = upto = None
        while True:
            if self.consensus.abstains or not self.consensus.has_all_keys:
                upto = await self.sync_keys(after, RANGE_KEYS_MAX, asks_without_vote=True)
            if keys := self.keys(after, 1, upto):
                return keys[0] < bound
            if upto is None or upto >= bound:
                return False
            after, upto = upto, None

    async def sync_keys(
        self, after: bytes | None, limit: int, *, asks_without_vote: bool = False
    ) -> bytes | None:
        """Bring this member up to date on the keys above `after`; see `SharedValues.sync_keys`.

        Return the last key that is up to date now, or None if all further keys are.
        """
        self._refuse_if_behind()
        # No key lies between a longer string and its beginning, and no message could carry it.
        after = after and after[:VALUE_KEY_BYTES_MAX]
        self._last_token += 1
        token = self._last_token
        answers: list[bytes | ListedKeys | None] = []
        answered = trio.Event()

        def on_answer(answer: bytes | ListedKeys | None) -> None:
            answers.append(answer)
            answered.set()

        self.rounds.pending_listings[token] = on_answer
        # The deadline leaves out the time for which this process is suspended or late.
        deadline = self.clock() - self.rounds.stalled_s + CHANGE_TIMEOUT_S
        try:
            while (
                not answers
                and self.rounds.account_for_lag(self.clock()) - self.rounds.stalled_s < deadline
            ):
                self.rounds.receive(RangeRequested(token, after, limit, asks_without_vote))
                with trio.move_on_after(RANGE_RETRY_S):
                    await answered.wait()
            # A member that was away, or is new, may still be receiving records.
            while self._is_catching_up:
                if self.rounds.account_for_lag(self.clock()) - self.rounds.stalled_s >= deadline:
                    break
                await trio.sleep(CATCH_UP_POLL_S)
        finally:
            del self.rounds.pending_listings[token]
            self.rounds.receive(
                RangeRequested(token, after, 0)
            )  # A limit of 0 cancels the request.

        if not answers:
            raise NoMajorityError("too few members answer; nothing was changed")
        if isinstance(answers[0], ListedKeys):  # This member has stored nothing.
            self.rounds.listed_keys = trio.lowlevel.current_task(), answers[0]
            return answers[0].upto
        return answers[0]

    async def peek_with_peers(self, key: bytes) -> Sequence[Value] | None:
        """Return the values of `key` on which a connected voter may build; see `SharedValues`."""
        self._last_token += 1
        token = self._last_token
        if not (self.rounds.is_running and self.consensus.begin_record_check(token, key)):
            return None
        self.rounds.receive(
            self.rounds.wall_clock_event()
        )  # Any event causes a round, which sends the check.
        try:
            with trio.move_on_after(CHANGE_TIMEOUT_S):
                return await answer_of(partial(self.rounds.pending_listings.__setitem__, token))
            return None
        finally:
            del self.rounds.pending_listings[token]
            self.consensus.cancel_record_check(token)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return at most `limit` live keys above `after`, in order, as this member knows them.

        Raises:
            ValuesError: this member does not have all keys.
        """
        if (listed := self._keys_from_peers()) is not None:
            now_ms = self.rounds.wall_clock_event().wall_ms
            expiries_ms = listed.expiries_ms
            live_keys = (
                key
                for key, expires_at_ms in expiries_ms.items()
                if not is_past(expires_at_ms, now_ms)
            )
            return [key for key in live_keys if key > (after or b"")][:limit]

        if self.consensus.abstains:
            raise ValuesError("MISCONF", self.consensus.abstains)
        self._refuse_if_behind()
        if not self.consensus.has_all_keys:
            if not self._is_catching_up:
                raise ValuesError(
                    "ERR", "this node is not a voter and cannot list keys: ask another node"
                )
            raise ValuesError("LOADING", "this node does not have all keys yet: try again")
        return self._store.live_keys(
            after, limit, upto, now_ms=self.rounds.wall_clock_event().wall_ms
        )

    def _keys_from_peers(self) -> ListedKeys | None:
        """Return the keys that the calling task has just fetched without storing them, if any."""
        if (
            self.rounds.listed_keys is not None
            and self.rounds.listed_keys[0] is trio.lowlevel.current_task()
        ):
            return self.rounds.listed_keys[1]
        return None

    async def read_range(self, after: bytes | None) -> ValueRange:
        """Return the next values from this member's store, after a comparison with a majority.

        Any majority has a voter with the last confirmed change of a key, or with a later one. So
        the newest record needs no further round trip, but it may belong to a change under way.

        Raises:
            ValuesError: too few members answer, or this member does not have all keys.
        """
        upto = await self.sync_keys(after, RANGE_KEYS_MAX)
        machine = self.consensus
        if (
            machine.abstains
            or machine.is_in_minority
            or not (machine.has_all_keys and self.is_final)
        ):
            # The local records may not be the agreed ones. So return only the keys; None tells the
            # caller to read each value from the cluster.
            keys = self.keys(after, RANGE_KEYS_MAX, upto)
            upto = keys[-1] if len(keys) == RANGE_KEYS_MAX else upto
            return ValueRange([(key, None) for key in keys], upto)
        return self.read_own_range(after, upto)

    def read_own_range(self, after: bytes | None, upto: bytes | None = None) -> ValueRange:
        """Return the next values from this member's store, which may be out of date."""
        found: list[tuple[bytes, Value | None]] = []
        size_bytes = 0
        offset_ms = self.rounds.frame.offset_ms
        stored = self._store.live_values(after, now_ms=self.rounds.wall_clock_event().wall_ms)
        for count, (key, value) in enumerate(stored, 1):
            if upto is not None and key > upto:
                break
            if value is not None:  # None is a deleted or expired value.
                found.append((key, with_shifted_expiry(value, -offset_ms) if offset_ms else value))
                size_bytes += len(value.data)
            if count == RANGE_KEYS_MAX or size_bytes >= RANGE_BYTES_MAX:
                return ValueRange(found, key)
        return ValueRange(found, upto)

    def _refuse_if_behind(self) -> None:
        """Raise an error if this member has missed writes, and the voters with them are absent."""
        if voters := self.consensus.awaited_voters:
            raise MissedWritesError(voters)

    @property
    def _is_catching_up(self) -> bool:
        """Whether this member will soon receive keys that it may lack, as it was away or is new."""
        machine = self.consensus
        if machine.has_all_keys or machine.abstains:
            return False
        # A member without a vote is not in sync while it is due to get one.
        return machine.is_voter or not machine.is_in_sync

    @property
    def count(self) -> int:
        """The number of values, as this member knows them."""
        # Undo notes are internal records in the same store; see `core.consensus.guesses`.
        return self._store.key_count - self.consensus.undo_note_count

    @property
    def size_bytes(self) -> int:
        """The size of all values with their keys, as this member knows them."""
        # While this member abstains or has no vote, a voter (its delegate) reports the size.
        delegate_bytes = self.consensus.size_at_delegate_bytes
        return self._store.size_bytes if delegate_bytes is None else delegate_bytes

    @property
    def room_bytes(self) -> int:
        """The limit for `size_bytes`."""
        return self.size_limits.total_bytes

    @property
    def value_bytes_max(self) -> int:
        """The configured limit on the size of one value."""
        return self.size_limits.value_bytes

    @property
    def is_alone(self) -> bool:
        """Whether this member reaches no majority of voters, so its writes may be overridden."""
        return self.consensus.is_in_minority

    def refuse_if_alone(self) -> None:
        """Raise `NoMajorityError`, with the cause, if this member's writes may be overridden."""
        if not self.is_alone:
            return
        # With `mode = "available"`, both nodes of a connected pair are alone if either abstains.
        if sick := ", ".join(sorted(self.consensus.abstainers)):
            raise NoMajorityError(f"too few members can vote without {sick}; see `meshlb status`")
        raise NoMajorityError("this node is cut off from the majority")

    @property
    def is_final(self) -> bool:
        """Whether answers are final, so that no majority can override them later."""
        return (
            self.clock() >= self.rounds.last_without_majority_at + FINAL_AFTER_S
            and not self.rounds.frame.is_guess
        )

    @property
    def standing(self) -> Standing:
        """Which other members share this member's view of the values at present."""
        machine = self.consensus
        # After a pause of this process, `is_final` is true until the next round.
        is_final = self.is_final and not machine.is_in_minority
        has_all_voters = is_final and machine.has_all_voters
        return Standing(
            machine.epoch,
            is_final,
            has_all_voters,
            machine.is_isolated,
            has_relay=machine.has_relay,
            has_all_records=has_all_voters and machine.has_compared_with_all,
            final_since=self.rounds.last_without_majority_at if is_final else None,
        )

    def peek(self, key: bytes) -> Sequence[Value]:
        """Return the value in this member's own record of `key`, if any; see `SharedValues`."""
        value = self.consensus.peek(key)
        return () if value is None else (value,)

    def peek_marked(self, keys: Sequence[bytes], marker: bytes) -> dict[bytes, Value]:
        """Return this member's values of `keys` that begin with `marker`; see `SharedValues`."""
        if self._keys_from_peers() is not None:
            return {}  # This member's own records are outdated.
        return self._store.marked_values(keys, marker)

    def may_be_superseded(self, key: bytes) -> bool:
        """Return whether an absent voter may undo the last change of `key`; see `SharedValues`."""
        return self.consensus.may_be_superseded(key)

    def _refusal(self, key: bytes) -> ValuesError | None:
        """Return why a new command for `key` is refused at once, or None if it is accepted."""
        if not 1 <= len(key) <= KEY_BYTES_MAX:
            return ValuesError(
                "ERR", f"a key must have 1 to {KEY_BYTES_MAX} bytes", limit=RedisLimit.KEY
            )
        if len(self.rounds.pending_commands) >= CHANGES_WAITING_MAX:
            return ValuesError(
                "BUSY",
                f"{CHANGES_WAITING_MAX:,} commands are already waiting; try again",
                limit=RedisLimit.WAITING_COMMANDS,
            )
        return None


def _read_only(present: Value | None) -> tuple[Value | None, Value | None]:
    return present, present  # The new value is the old one, and is also the answer.


_NOT_CACHED: Final = object()


class _Command(PendingCommand):
    """A client's change of one key, with the limits that apply to it, and its callback."""

    def __init__(
        self,
        token: int,
        key: bytes,
        change: Change[Any],
        since: Ballot | None,
        is_versioned: bool,
        resolve: Resolve | None,
        on_done: Callable[[Any], None],
        values: ReplicatedValues,
    ) -> None:
        awaited = WAITS_SINCE_MS.get()
        waits_since_ms = 0 if awaited is None else awaited.get(key, 0)
        super().__init__(token, key, change, since, is_versioned, waits_since_ms)
        self._resolve = resolve
        self._on_done = on_done
        self._values = values
        self._began_at = values.clock()
        self._start_frame = values.rounds.frame
        """The relation of calendar time to the cluster's clock when the command began."""
        if self.waits_since_ms:  # Convert it from calendar time to the cluster's clock.
            self.waits_since_ms += self._start_frame.offset_ms
        self._stalled_at_start_s = values.rounds.stalled_s
        """The total delay of this process when the command began; later delays extend its limit."""
        self._is_client_waiting = IS_CLIENT_WAITING.get()
        """A function that returns whether the client still waits; None to write in any case."""
        self._is_write = False
        self._cached_input: Value | object | None = _NOT_CACHED
        """The stored value to which the change was last applied."""
        self._cached_outcome: tuple[Value | None, Any] = None, None
        """The new value and the answer for `_cached_input`, cached because the proposer may ask
        again.
        """

    def outcome(self, stored: Value | None) -> tuple[Value | None, Any]:
        """Apply the change to `stored`, and check the limits; return the new value and the answer.

        If the change raises an error or is refused, the value stays, and the error is the answer.
        """
        frame = self._values.rounds.frame
        try:
            # Usually the cached outcome still holds when the proposer asks again.
            if stored is not self._cached_input or frame is not self._start_frame:
                resolve = self._resolve
                if frame.offset_ms or frame is not self._start_frame:
                    self._cached_outcome = self._change_in_calendar_time(stored)
                else:
                    present = stored if stored is None or resolve is None else resolve(stored)
                    self._cached_outcome = self.change(present)
                self._cached_input = stored

            new_value, _ = self._cached_outcome
            self._is_write = new_value is not stored
            refusal = self._refusal(stored, new_value) if self._is_write else None
        except Exception as error:  # It must not reach the consensus, which all commands share.
            return stored, error
        return self._cached_outcome if refusal is None else (stored, refusal)

    def _change_in_calendar_time(self, stored: Value | None) -> tuple[Value | None, Any]:
        """Apply the change, converting the stored expiry time to calendar time and back."""
        offset_ms = self._values.rounds.frame.offset_since(self._start_frame)
        resolve = self._resolve
        client_value = stored and with_shifted_expiry(stored, -offset_ms)
        present = client_value if client_value is None or resolve is None else resolve(client_value)
        new_value, answer = self.change(present)

        if new_value is client_value:
            return stored, answer  # Returning the very same object marks the command as a read.
        if (
            stored
            and client_value
            and new_value
            and new_value.expires_at_ms == client_value.expires_at_ms
        ):
            # The expiry is unchanged, so keep the stored one instead of converting it back.
            return Value(new_value.data, stored.expires_at_ms), answer
        return new_value and with_shifted_expiry(new_value, offset_ms), answer

    def _refusal(self, stored: Value | None, new_value: Value | None) -> ValuesError | None:
        """Return why `new_value` may not be written (too late, or too large); None if it may."""
        if self._is_late():
            message = "this node was too slow to start the command; nothing was changed"
            return ValuesError("TRYAGAIN", message)
        # The size limits apply neither to deletions, nor to meshlb's own keys and decisions.
        if new_value is None or self.key.startswith((OWN_KEYS, DECISION_PREFIX)):
            return None
        limits = self._values.size_limits
        value_bytes = len(new_value.data)
        change: object = self.change
        if value_bytes > limits.value_bytes and limits.measure(new_value) > limits.value_bytes:
            return ValuesError(
                "ERR",
                f"a value may have at most {limits.value_bytes:,} bytes",
                limit=RedisLimit.VALUE,
            )
        added_bytes = value_bytes + (len(self.key) if stored is None else -len(stored.data))
        if added_bytes > 0 and self._values.size_bytes + added_bytes > limits.total_bytes:
            frees_space = isinstance(change, MayFreeSpace) and change.frees_space
            return None if frees_space else StoreFullError()
        return None

    def _is_late(self) -> bool:
        """Return whether the command has timed out, or its client has left.

        Carrying it out now might undo writes that were made since.
        """
        rounds = self._values.rounds
        stalled_s = rounds.stalled_s - self._stalled_at_start_s
        if rounds.now >= self._began_at + stalled_s + self.turn_wait_s + CHANGE_TIMEOUT_S:
            return True
        return self._is_client_waiting is not None and not self._is_client_waiting()

    def complete(self, answer: Any) -> None:
        """Count the command, and pass its answer or error to the callback."""
        try:
            try:
                self._count(answer)
            finally:
                self._on_done(answer)
        except Exception:
            abort_callback_owner(self._on_done)

    def _count(self, answer: object) -> None:
        counters = self._values.counters
        if self.key.startswith(OWN_KEYS):
            pass  # The node itself has asked, and the counters are about clients.
        elif isinstance(answer, ValuesError):
            counters.refused[answer.code] += 1
        elif not isinstance(answer, Exception):
            durations = counters.writes if self._is_write else counters.reads
            durations.add(self._values.clock() - self._began_at)
