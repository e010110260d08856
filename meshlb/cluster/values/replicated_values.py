"""Reads and writes the replicated key-value store for this node's Redis commands.

A `SET` needs a majority of the voters. The consensus protocol for that (CASPaxos) is a state
machine without I/O, in `core.consensus.agreement`. `ReplicatedValues` runs that machine in
`meshlb.cluster.member_loop`, holds the commands that wait for it, and enforces the size limits.

A command goes from `change_soon` into a queue of events, which the loop's next round handles. In
each round, the loop calls `decide` (run the consensus), `commit` (write the store), `send_to_peers`
and `answer_clients`.

Messages that depend on records of this node are sent once these records are on disk. A thread waits
for the disk while rounds continue; everything that those rounds store meanwhile is written by the
next commit, however much it is. Messages that depend on the disks of others are sent at once.

While the disk accepts no writes, this member abstains: it does not vote, other members read and
write for its clients, and it tries the disk again every second. The same happens if the disk is so
slow that too much waits for it, or if the consensus finds that others would wait for this member.

Clients give expiry times as calendar time, whereas the store keeps them by the cluster's clock,
which runs by monotonic time. `frame` has the offset between the two (see
`core.clock.cluster_clock`).

Spec: protocol/spec/values.md.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import structlog
import trio

from meshlb.cluster.member_loop import DONE, FAILED, FLUSHING, Commit, Machine, MemberLoop
from meshlb.cluster.membership.member_changes import RemovedVoters
from meshlb.cluster.pins.interfaces import Streams
from meshlb.cluster.values.disk_sensor import HUNG_S, DiskSensor
from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame, with_shifted_expiry
from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    DiskBehind,
    DiskRestored,
    Effect,
    Event,
    KeyExpired,
    KeysStored,
    ListedKeys,
    OwnVote,
    PeerBarred,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    RangeRequested,
    Send,
    VotersChanged,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.proposer import CHANGE_TIMEOUT_S
from meshlb.core.consensus.state import OUTDATED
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
    StoreError,
    StoreFullError,
    ValuesError,
)
from meshlb.hooks import Notification
from meshlb.logs.bugs import report_bug
from meshlb.model import NodeName
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import Contained, abort_callback_owner
from meshlb.net.job_thread import JobThread
from meshlb.records import dataclass
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, VALUE_KEY_BYTES_MAX
from meshlb.wire.values import LeaseEnd, is_past

if TYPE_CHECKING:
    from meshlb.core.consensus.agreement import Agreement
    from meshlb.store.values.lmdb_values import LmdbValues

EVENTS_PER_ROUND_MAX: Final = 64
"""The number of events that one round handles; the next round handles the others, after other tasks
have had a chance to run. This many take some milliseconds, and a commit of a single client can
bring hundreds.
"""

BATCH_COMMANDS_MIN: Final = 8
BATCH_DELAY_PER_COMMAND_S: Final = 0.000_25
BATCH_DELAY_S_MAX: Final = 0.005
"""Batching under load, which saves CPU: each round sends a frame to every member and wakes it up.

While a flush runs and at least `BATCH_COMMANDS_MIN` commands wait, the next round is delayed by
`BATCH_DELAY_PER_COMMAND_S` per command, at most `BATCH_DELAY_S_MAX`. A write takes two or three
rounds, so the delays cost at most 0.75 ms per write. That permits over 1,000 writes a second; a
node's CPU is the tighter limit."""

CHANGES_WAITING_MAX: Final = 20_000
"""The number of commands that may wait for the consensus; further ones are refused."""

RANGE_RETRY_S: Final = 1.0
"""How long `sync_keys` waits before it asks the other members for their keys again, as a request is
lost if its stream is replaced.
"""

CATCH_UP_POLL_S: Final = 0.05
"""How often `sync_keys` checks whether this member has received the keys that it lacked."""

HAND_OVER_POLL_S: Final = 0.01
"""How often a node that shuts down checks whether its partner has got the casting vote."""

RANGE_KEYS_MAX: Final = KEY_BALLOTS_PER_MESSAGE_MAX
RANGE_BYTES_MAX: Final = 1024 * 1024
"""The most records and bytes that one `read_range` reads, because clients wait meanwhile."""

DISK_RETRY_S: Final = 1.0
"""The time between two attempts to write to a disk that has failed."""

WALL_CLOCK_EVERY_S: Final = 1.0
"""How often the consensus machine, which reads no clock itself, is given the time."""

SUSPENDED_AFTER_S: Final = 1.5
"""The gap between two rounds that shows that the process was suspended. Normally there is a round
at least every second.
"""

LAG_CHECK_EVERY_S: Final = 0.1
"""How often there is a round while commands wait, so that this process notices when it lags."""

LAG_S_MIN: Final = 0.02
"""The delay of a round above which it counts as lag; less is an event loop's normal jitter."""

RESUME_DELAY_S: Final = 0.25
"""How long the next round waits for signs of life from clients after this process was suspended.

A client that has left meanwhile may have retried elsewhere, so its queued writes are refused; see
`meshlb.redis.clients.liveness`."""

FINAL_AFTER_S: Final = 2.0
"""How long after the majority returns `is_final` stays false: until then, an answer may still
rest on provisional data from the time without a majority."""

UNCOMMITTED_EFFECTS_MAX: Final = 65_536
UNWRITTEN_BYTES_MAX: Final = 128 * 1024 * 1024
"""The limits on what may wait for the disk: the number of effects plus their changed keys, and the
bytes of values. Beyond them the node acts as if the disk were full.
"""

TOMBSTONE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The space for tombstones (records of deleted keys) at a node without Redis clients, such as one
that only votes. Other nodes use their option `max_total` for that, whose default is the same.
"""

SLOW_COMMIT_S: Final = 1.0
"""The duration from which a commit is logged as slow."""

DURATIONS_BUFFERED_MAX: Final = 4_096
"""The number of durations that are buffered before they are added to their histogram."""


_log = structlog.get_logger("meshlb.values")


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


class ReplicatedValues(Machine[Effect]):
    """Implements `meshlb.core.consensus.value.SharedValues` while this node is a member.

    Attributes:
        consensus: the consensus state machine.
        size_limits: the limits on the size of values.
        clock: reads the monotonic clock of the loop.
        clock_ms: reads the cluster's calendar time, in milliseconds since 1970.
        frame: how that calendar time relates to the clock of stored expiry times.
        counters: the durations and refusals of commands.
        degraded: why the disk accepts no writes; None if it does.
        disk_sensor: measures how long flushes take.
        on_stored: called with each key whose record here has changed.
        on_expired: called with each key whose value has expired; only one member of the cluster is
            notified.
        on_voters: called with the voters whenever they change.
        on_cluster_changed: called when this member or a peer may have joined another cluster,
            before any peer is told.
        turns_clients_away: whether clients should use other nodes, as this one refuses their keys.
        on_turning_away: called with `turns_clients_away` whenever that changes.
        memory_restored: set once this process turns out to have been resumed from a snapshot of the
            machine that included its memory.
    """

    _was_ahead: bool | None = None
    """The last value passed to `on_ahead`; None before the first round."""

    replaces_deadlines = True  # Each `next_deadline` cancels the loop's previous timer.

    _listed_keys: tuple[trio.lowlevel.Task, ListedKeys] | None = None
    """The result of the latest `sync_keys` while this member abstains, with the task that called
    it. Such a member stores nothing, so that task's next `keys` answers from here. The next round
    clears it.
    """
    _reported_voters: VotersProven | None = None
    """The voters that were last passed to `on_voters` while this member abstains."""

    def __init__(
        self,
        machine: Agreement,
        store: LmdbValues,
        *,
        room: ValueSizeLimits,
        streams: Streams,
        loop: MemberLoop,
        thread: JobThread[Any],
        wall_ms: Callable[[], int],
        on_behind: Callable[[bool], None],
        on_ahead: Callable[[bool], None],
    ) -> None:
        """Store the dependencies; nothing happens before `run` or `begin`.

        Args:
            machine: the consensus state machine; its records are in `store`.
            store: the records on disk; the caller closes it.
            room: the limits on the size of values.
            streams: the streams to the other members.
            loop: the loop of the member; the caller runs it.
            thread: waits for the disk, if the store is flushed with each commit.
            wall_ms: reads the cluster's calendar time, in milliseconds since 1970.
            on_behind: called with whether this member is behind, that is, its disk may lack
                acknowledged writes. The flag is to be saved for the next start.
            on_ahead: called with whether this member is ahead, whenever that changes: it may
                have writes that were made in a minority, and that no majority has adopted yet.
        """
        self.consensus = machine
        self._store = store
        self.size_limits = room
        self._streams = streams
        self._thread = thread
        self.clock_ms = wall_ms
        self.clock = loop.now
        self._lane = loop.add(self)
        """Schedules the rounds of this object in the member's loop."""
        self._removed_voters = RemovedVoters()
        """Warns if a voter that an operator has removed votes again."""
        self.counters = ValuesCounters()
        self.frame = TimeFrame()
        self.degraded: str | None = None
        self.disk_sensor = DiskSensor(self.clock)
        self.on_stored: Notification[bytes] = Notification()
        self.on_expired: Notification[bytes] = Notification()
        self.on_voters: Notification[VotersProven] = Notification()
        self.on_cluster_changed: Notification[()] = Notification()
        self.turns_clients_away = False
        self.on_turning_away: Notification[bool] = Notification()
        self._on_behind = on_behind
        self._on_ahead = on_ahead
        self.memory_restored = trio.Event()
        self._events: list[Event] = []
        """The events that wait for the next round."""
        self._queued_tokens: dict[bytes, int] = {}
        """For each key, the token of its last command in `_events`, which a local read must not
        overtake.
        """
        self._uncommitted_count = 0
        """The number of effects that wait for the next commit, plus the changed keys in them."""
        self._flushing_since: float | None = None
        """When the flush that is under way began; None if there is none."""
        self._pending_commands: dict[int, _Command] = {}
        """The commands that have not been answered yet, by token."""
        self._pending_listings: dict[int, Callable[[Any], None]] = {}
        """The callbacks of the calls of `sync_keys` and `peek_with_peers`, by token."""
        self._last_token = 0
        """The latest token, which is the number that ties a request to its answer."""
        self._is_running = False
        self.now = self.clock()
        """When the latest round started."""
        self.stalled_s = 0.0
        """The total time for which this process was suspended or late, as of the latest round."""
        self._resume_at = -math.inf
        """When the next round may start after a suspension."""
        self._disk_retry_at = -math.inf
        """When a failed disk is tried again."""
        self._last_without_majority_at = -math.inf
        """When this member last reached too few voters for a majority."""
        self._next_wall_clock_at = self._next_lag_check_at = -math.inf
        """When the consensus is next given the time, and when a round next checks for lag."""
        self._consensus_due_at = math.inf
        """The next deadline of the consensus machine, cached because only a round changes it."""

    # Interface for commands --------------------------------------------------------------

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
        self._queued_tokens[key] = self._last_token
        self._pending_commands[self._last_token] = command
        self.receive(command)

    def read_locally(self, key: bytes) -> Value | None:
        """Return the value of `key` if a lease allows a local read; else None, to ask voters.

        The voters grant a lease to the last writer of a value. Another member that writes the
        value waits until this one knows of that, or until the lease has run out.
        """
        if key in self._queued_tokens or self.degraded is not None:
            return None
        value = self.consensus.read_leased(key, self.clock())
        if value is not None:
            # Convert the expiry from the cluster's clock to calendar time.
            if self.frame.offset_ms:
                value = with_shifted_expiry(value, -self.frame.offset_ms)
            self.counters.reads.add(0.0)  # A local read waits for nothing.
            if self.consensus.is_renewal_due:  # The next round renews the lease.
                self._lane.wake()
        return value

    def delete_hidden(self, key: bytes) -> None:
        """Delete a value for good, although it already seems to have expired.

        While the cluster's clock is only estimated, such a value is hidden but kept. It would
        reappear if the estimate turned out to be wrong, even though a client has deleted its key.
        """
        if self.frame.is_guess and self._is_running:
            self.consensus.delete_hidden(key, self.clock())
            # Any event causes a round, which commits the deletion.
            self.receive(self._wall_clock_event())

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Read and change a value from a task; see `change_soon`.

        Raises:
            ChangedError: the version of the value is not `since`; nothing was done.
            ValuesError: nothing was changed; or the outcome is unknown, if the error says so.
        """
        return await answer_of(lambda on_done: self.change_soon(key, change, on_done, since=since))

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of a key, and its version."""

        def read_only(present: Value | None) -> tuple[Value | None, Value | None]:
            return present, present  # The new value is the old one, and is also the answer.

        def start_read(
            on_done: Callable[[VersionedAnswer[Value | None] | Exception], None],
        ) -> None:
            self.change_soon(key, read_only, on_done, is_versioned=True)

        return await answer_of(start_read)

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

        self._pending_listings[token] = on_answer
        # The deadline leaves out the time for which this process is suspended or late.
        deadline = self.clock() - self.stalled_s + CHANGE_TIMEOUT_S
        try:
            while not answers and self._account_for_lag(self.clock()) - self.stalled_s < deadline:
                self.receive(RangeRequested(token, after, limit, asks_without_vote))
                with trio.move_on_after(RANGE_RETRY_S):
                    await answered.wait()
            # A member that was away, or is new, may still be receiving records.
            while self._is_catching_up:
                if self._account_for_lag(self.clock()) - self.stalled_s >= deadline:
                    break
                await trio.sleep(CATCH_UP_POLL_S)
        finally:
            del self._pending_listings[token]
            self.receive(RangeRequested(token, after, 0))  # A limit of 0 cancels the request.

        if not answers:
            raise NoMajorityError("too few members answer; nothing was changed")
        if isinstance(answers[0], ListedKeys):  # This member has stored nothing.
            self._listed_keys = trio.lowlevel.current_task(), answers[0]
            return answers[0].upto
        return answers[0]

    async def peek_with_peers(self, key: bytes) -> Sequence[Value] | None:
        """Return the values of `key` on which a connected voter may build; see `SharedValues`."""
        self._last_token += 1
        token = self._last_token
        if not (self._is_running and self.consensus.begin_record_check(token, key)):
            return None
        self.receive(self._wall_clock_event())  # Any event causes a round, which sends the check.
        try:
            with trio.move_on_after(CHANGE_TIMEOUT_S):
                return await answer_of(partial(self._pending_listings.__setitem__, token))
            return None
        finally:
            del self._pending_listings[token]
            self.consensus.cancel_record_check(token)

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return at most `limit` live keys above `after`, in order, as this member knows them.

        Raises:
            ValuesError: this member does not have all keys.
        """
        if (listed := self._keys_from_peers()) is not None:
            now_ms = self._wall_clock_event().wall_ms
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
        return self._store.live_keys(after, limit, upto, now_ms=self._wall_clock_event().wall_ms)

    def _keys_from_peers(self) -> ListedKeys | None:
        """Return the keys that the calling task has just fetched without storing them, if any."""
        if self._listed_keys is not None and self._listed_keys[0] is trio.lowlevel.current_task():
            return self._listed_keys[1]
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
        offset_ms = self.frame.offset_ms
        stored = self._store.live_values(after, now_ms=self._wall_clock_event().wall_ms)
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

    @property
    def is_final(self) -> bool:
        """Whether answers are final, so that no majority can override them later."""
        return (
            self.clock() >= self._last_without_majority_at + FINAL_AFTER_S
            and not self.frame.is_guess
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
            final_since=self._last_without_majority_at if is_final else None,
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
        if len(self._pending_commands) >= CHANGES_WAITING_MAX:
            return ValuesError(
                "BUSY",
                f"{CHANGES_WAITING_MAX:,} commands are already waiting; try again",
                limit=RedisLimit.WAITING_COMMANDS,
            )
        return None

    def begin_leaving(self, *, after_s: float = 0.0) -> None:
        """Begin to pass the casting vote of a pair on, because this process is ending.

        The vote stays here if the other node begins to stop too within `after_s`.
        """
        self.consensus.begin_leaving(self.clock(), after_s=after_s)
        self._lane.wake()

    async def wait_until_handed_over(self) -> None:
        """Wait after `begin_leaving` until the partner has the casting vote, or cannot take it."""
        while self.consensus.is_handing_over:  # noqa: ASYNC110 - an event would cost each round
            await trio.sleep(HAND_OVER_POLL_S)

    def give_up_voter(self, name: NodeName) -> None:
        """Take away the vote of member `name`, which according to an operator will not return."""
        self._removed_voters.on_removed(name)
        self.consensus.give_up_voter(name, self.clock())
        self._lane.wake()

    # Start and end -----------------------------------------------------------------------

    def begin(self) -> None:
        """Start to handle events; the caller runs the disk thread, and finally calls `stop`."""
        self._is_running = True
        self.now = self.clock()
        self.consensus.set_tombstone_quota(self.size_limits.total_bytes or TOMBSTONE_BYTES_MAX)
        self._lane.wake()

    async def run(self) -> None:
        """Take part in the consensus, and run the thread that flushes the disk, until cancelled."""
        self.begin()
        async with trio.open_nursery() as nursery:
            if self._store.is_durable:
                nursery.start_soon(self._thread.run)
            try:
                await trio.sleep_forever()
            finally:
                self.stop()

    def close(self) -> None:
        """Make the store finish writing; call this after `run`, or instead of it."""
        self.stop()
        self._thread.finish()

    def stop(self) -> None:
        """Stop taking part in the consensus, as the store is about to be closed."""
        self._is_running = False
        self._events.clear()

    # Rounds ------------------------------------------------------------------------------

    def receive(self, event: Event) -> None:
        """Queue an event for the consensus machine, and have a round run soon.

        Late votes of the slower voters are dropped, as nothing waits for them.
        """
        if not (type(event) is PeerMessages and self.consensus.are_late_votes(event.messages)):
            self._events.append(event)
            self._lane.wake()

    def use_time(self, frame: TimeFrame, time: StoredTime, steps: Iterable[ClockStep]) -> None:
        """Follow a change of the cluster's time, and store it with the next commit."""
        self.frame = frame
        self.consensus.set_time(frame, time, steps)
        # Queued readings of the old time are out of date, and the new one has to come first.
        other_events = (event for event in self._events if type(event) is not WallClock)
        self._events = [self._wall_clock_event(), *other_events]
        self._lane.wake()

    def _wall_clock_event(self) -> WallClock:
        """Return an event with the cluster's clock, as the consensus reads no clock itself."""
        return WallClock(self.clock_ms() + self.frame.offset_ms, self.clock())

    def next_deadline(self) -> float:
        """Return when a round is due even without events; infinity for never."""
        if not self._is_running:
            return math.inf
        # No round runs right after a suspension; see `RESUME_DELAY_S`.
        if self.now < self._resume_at:
            return self._resume_at

        due = self._consensus_due_at
        if self.degraded is not None and self._disk_retry_at > self.now:
            due = min(due, self._disk_retry_at)

        # Lag only has to be measured while a client waits, because it extends that client's limit.
        if not (self._pending_commands or self._pending_listings):
            self._next_lag_check_at = -math.inf
            return min(due, self._next_wall_clock_at)
        if self._next_lag_check_at <= self.now:
            self._next_lag_check_at = self.now + LAG_CHECK_EVERY_S
        return min(due, self._next_wall_clock_at, self._next_lag_check_at)

    def _account_for_lag(self, now: float, late_s: float = 0.0) -> float:
        """Extend all time limits if this process was suspended or is late; return `now`.

        `late_s` is by how much the current round has missed its deadline.
        """
        previous_round_at = self.now
        lag_s = min(late_s, now - self.now)
        gap_s = now - previous_round_at
        self.now = now

        # The machine has to learn of a delay before any event that arrived during it.
        if gap_s > SUSPENDED_AFTER_S:
            # Count a little of the gap as normal time, so that time limits are eventually reached.
            gap_s -= LAG_CHECK_EVERY_S
            self.stalled_s += gap_s
            self._events.insert(0, ProcessPaused(gap_s))
            # Do not wait twice in a row, or a process starved of CPU would never get a round.
            if previous_round_at >= self._resume_at:
                self._resume_at = now + RESUME_DELAY_S
                self._lane.wake_at(self._resume_at)
        elif lag_s > LAG_S_MIN:
            self.stalled_s += lag_s
            self._events.insert(0, ProcessLagged(lag_s))
        return now

    def decide(self, now: float, late_s: float) -> tuple[list[Effect], list[Effect]] | None:
        """Run the consensus machine on the queued events, and on its timers.

        Return the effects to carry out at once, and those that wait for the commit; or None to skip
        this round.
        """
        if not self._is_running:
            return None
        if self._account_for_lag(now, late_s) < self._resume_at:
            return None  # This process was just suspended; see `RESUME_DELAY_S`.
        if now >= self._next_wall_clock_at:
            self._next_wall_clock_at = next_tick(now, WALL_CLOCK_EVERY_S)
            self._events.append(self._wall_clock_event())
        self._listed_keys = None

        # Take the events for this round from the queue.
        machine = self.consensus
        events = self._events
        if len(events) <= EVENTS_PER_ROUND_MAX:
            self._events = []
            self._queued_tokens.clear()
        else:
            events = events[:EVENTS_PER_ROUND_MAX]
            del self._events[:EVENTS_PER_ROUND_MAX]
            for event in events:
                if (
                    isinstance(event, ChangeRequested)
                    and self._queued_tokens.get(event.key) == event.token
                ):
                    del self._queued_tokens[event.key]

        if machine.is_in_minority:
            self._last_without_majority_at = now
        previous_clusters_seen = machine.cluster_change_count
        # `is_sick`: this member abstains, or may be slow and so may be about to.
        effects = (
            self._update_abstention(now) if self.degraded is not None or machine.is_sick else []
        )
        if events:
            effects += machine.receive_all(events, now)
        self._consensus_due_at = machine.next_deadline()
        if self._consensus_due_at <= now:
            effects += machine.handle_timer(now)
            self._consensus_due_at = machine.next_deadline()

        # Report what has changed in the machine's state.
        if machine.has_minority_changes is not self._was_ahead:
            self._was_ahead = machine.has_minority_changes
            self._on_ahead(machine.has_minority_changes)
        if machine.cluster_change_count != previous_clusters_seen:
            self.on_cluster_changed.notify()
        if machine.turns_clients_away is not self.turns_clients_away:
            self.turns_clients_away = machine.turns_clients_away
            with Contained("Redis clients"):
                self.on_turning_away.notify(self.turns_clients_away)
        if machine.abstains:
            effects = self._report_voters_without_commit(effects, now)

        immediate: list[Effect] = []
        after_commit: list[Effect] = []
        for effect in effects:
            if effect.before_commit:
                immediate.append(effect)
            else:
                after_commit.append(effect)
                self._uncommitted_count += (
                    (1 + len(effect.keys)) if type(effect) is KeysStored else 1
                )
        return immediate, after_commit

    def _update_abstention(self, now: float) -> list[Effect]:
        """Stop or resume voting, as this node's disk and speed require; return the effects."""
        machine = self.consensus
        flushing_since = self._flushing_since
        is_hung = flushing_since is not None and now > flushing_since + HUNG_S
        reason = ""  # An empty reason means that this member votes.
        if self.degraded is not None:
            reason = f"this node cannot write to its disk: {self.degraded}"
        elif machine.abstentions.should_abstain(is_disk_hung=is_hung):
            reason = "this node is too slow to vote"
        if reason == machine.abstains:
            return []

        effects: list[Effect] = []
        if not machine.abstains:  # The abstention begins now.
            self._reported_voters = None
            # Drop the votes and answers that wait for the disk, and fail the commands concerned.
            error = ValuesError("MISCONF", f"{reason}; the change may still take effect")
            withdrawn = self._lane.withdraw(_is_dropped_on_abstaining)
            effects += [
                ChangeFailed(effect.token, error)
                for effect in withdrawn
                if type(effect) is ChangeDone
            ]
        return effects + machine.abstain(reason, now, takes_records=self.degraded is None)

    def _report_voters_without_commit(self, effects: list[Effect], now: float) -> list[Effect]:
        """Pass the voters to `on_voters` while this member abstains; return the other effects.

        A `VotersProven` effect would wait for a commit that may never come. But the stick table
        needs the voters in order to keep its majority.
        """
        machine = self.consensus
        # The voter that acts for this member may just have reported that it is in a minority.
        if machine.is_in_minority:
            # This keeps `is_final` false.
            self._last_without_majority_at = now
        if machine.voters is not self._reported_voters and machine.is_voter_status_on_disk:
            self._reported_voters = machine.voters
            self.on_voters.notify(machine.voters)
        return [effect for effect in effects if not isinstance(effect, VotersProven)]

    def end_round(self, now: float) -> None:
        """Abstain if too much waits for the disk, and plan the next round."""
        is_disk_overloaded = (
            self._uncommitted_count > UNCOMMITTED_EFFECTS_MAX
            or self._store.uncommitted_bytes > UNWRITTEN_BYTES_MAX
        )
        if is_disk_overloaded and self.degraded is None:
            self._on_disk_failed("the disk is too slow")
        if self._events:
            self._lane.wake()
        elif self._flushing_since is not None and len(self._pending_commands) >= BATCH_COMMANDS_MIN:
            # Under load, delay the next round to batch more commands; see `BATCH_DELAY_S_MAX`.
            self._lane.batch_until = now + min(
                len(self._pending_commands) * BATCH_DELAY_PER_COMMAND_S, BATCH_DELAY_S_MAX
            )

    def commit(self) -> Commit:
        """Write everything stored so far; if the store needs a flush, the disk thread does that."""
        if not self._is_running or self._thread.is_ending:
            return FAILED
        if self.degraded is not None and self.clock() < self._disk_retry_at:
            return FAILED

        try:
            # The store may ask for a commit to be repeated at once, so this is a loop.
            while (write := self._store.begin_commit()) is not None:
                began_at = self.clock()
                if self._store.is_durable:
                    self._uncommitted_count = 0
                    self._flushing_since = began_at
                    self._thread.submit(
                        self.disk_sensor.timed(write, self._store.uncommitted_bytes),
                        self._on_flushed,
                    )
                    return FLUSHING
                outcome = write()
                _warn_if_slow(self.clock() - began_at)
                if self._store.end_commit(outcome):
                    break
        except StoreError as error:
            self._on_disk_failed(str(error))
            return FAILED

        self._uncommitted_count = 0
        if self.degraded is not None:
            self._on_disk_recovered()
        return DONE

    def _on_flushed(self, outcome: Any) -> None:
        """Release the effects that waited for a flush, and start the next commit.

        `outcome` is what the store's write function has returned in the disk thread.
        """
        assert self._flushing_since is not None
        now = self.clock()
        _warn_if_slow(now - self._flushing_since)
        self._flushing_since = None
        try:
            is_written = self._store.end_commit(outcome)
        except StoreError as error:
            self._lane.on_flushed(now, is_written=False)
            self._on_disk_failed(str(error))
            return

        if not self._is_running:
            return
        if is_written and self.degraded is not None:
            self._on_disk_recovered()
        self._lane.on_flushed(now, is_written=is_written)
        if self._events:  # Let a round handle these first, so that they share the next commit.
            self._lane.wake()
        else:
            self._lane.commit(now)

    def _on_disk_recovered(self) -> None:
        _log.info("writing key-value data to disk works again")
        self.degraded = None
        if self.consensus.is_disk_behind:  # A read-only disk could not even save this flag.
            self._on_behind(True)
        self._lane.wake()

    def _on_disk_failed(self, reason: str) -> None:
        """Note that the disk accepts no writes; this member stops voting in the next round."""
        if self.degraded is None:
            _log.error("cannot write key-value data to disk: refusing commands", reason=reason)
        self.degraded = reason
        self._disk_retry_at = self.clock() + DISK_RETRY_S
        self._lane.wake()

    def send_to_peers(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        """Send messages to peers, and report changes; return the answers to commands."""
        if not effects:
            return ()
        answers: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Send):
                self._streams.send(effect.peer, effect.message)
            elif isinstance(effect, KeysStored):
                for key in effect.keys:
                    try:
                        self.on_stored.notify(key)
                    except Exception:
                        report_bug("Redis clients")
            elif isinstance(effect, (ChangeDone, ChangeFailed)):  # A tuple is faster than a union.
                answers.append(effect)
            elif isinstance(effect, OwnVote):
                # This member's own vote is now on disk, so it counts, like that of a peer.
                if not self.consensus.are_late_votes((effect.answer,)):
                    self.receive(effect)
            elif isinstance(effect, KeyExpired):
                with Contained("Redis clients"):
                    self.on_expired.notify(effect.key)
            elif isinstance(effect, VotersProven):
                self.on_voters.notify(effect)
            elif isinstance(effect, VotersChanged):
                self._on_voters_changed(effect)
            elif isinstance(effect, DiskBehind):
                self._on_behind(effect.is_behind or self.consensus.is_disk_behind)
            elif isinstance(effect, DiskRestored):
                _log_restore(effect)
                if effect.includes_memory:
                    self.memory_restored.set()
            elif isinstance(effect, PeerBarred):
                _log.error(
                    "a forgotten node is back, and its release would restore deleted keys; it"
                    " cannot write until it is upgraded",
                    member=effect.peer,
                )
            else:  # `StraysOffered`: it has offered the voters the values stored without them.
                _log.warning(
                    "offered the cluster the key-value data that this node stored while separated"
                    " from it; counts the keys taken and those it had already",
                    taken=effect.adopted,
                    known_already=effect.refused,
                )
        self._streams.flush()
        return answers

    def answer_clients(self, answers: Sequence[Effect]) -> None:
        """Pass each answer to the command or listing that waits for it."""
        for answer in answers:
            assert isinstance(answer, (ChangeDone, ChangeFailed))
            if answer.token in self._pending_listings and isinstance(answer, ChangeDone):
                self._pending_listings[answer.token](answer.answer)
                continue
            command = self._pending_commands.pop(answer.token, None)
            if command is not None:
                command.complete(answer.answer if isinstance(answer, ChangeDone) else answer.error)

    def _on_voters_changed(self, change: VotersChanged) -> None:
        """Log a new list of voters, and warn if the change puts data at risk."""
        names = [voter.name for voter in change.voters]
        _log.info(
            "voters changed; the new list has this serial number",
            number=change.number,
            voters=names,
        )
        self._removed_voters.on_voters_changed(names)
        # The list marks an outdated voter by a flag in the number of its store.
        if outdated := [voter.name for voter in change.voters if voter.store & OUTDATED]:
            _log.warning(
                "voters have missed too many deletions; they vote again once they have a new copy"
                " of the key-value data",
                voters=outdated,
            )
        if change.is_loss_possible:
            _log.error(
                "new voters replace a lost majority: acknowledged writes may be lost",
                voters=names,
            )
        if change.is_forgotten:
            _log.warning(
                "an operator has forgotten this node; it moves its key-value data to given-up/, and"
                " takes that of the cluster",
                voters=names,
            )
        if change.is_left_out:
            _log.warning(
                "the cluster has new voters that replace this node's set; this node offers its"
                " key-value data, and the cluster takes only keys that it lacks",
                voters=names,
            )


def _is_dropped_on_abstaining(effect: Effect) -> bool:
    """Return whether to drop an effect that waits for the disk when this member stops voting."""
    if isinstance(effect, Send):
        # A `LeaseEnd`, which revokes a lease for local reads, is kept.
        return not isinstance(effect.message, LeaseEnd)
    return isinstance(effect, (ChangeDone, VotersProven))


def _log_restore(restored: DiskRestored) -> None:
    if restored.is_own:
        _log.warning(
            "this node's disk was restored to an earlier state; it votes again once it has the"
            " cluster's key-value data",
            noticed_by=restored.peer,
            with_memory=restored.includes_memory,
        )
    else:
        _log.warning(
            "a member's disk was restored to an earlier state; it votes again once it has the"
            " cluster's key-value data",
            member=restored.peer,
        )


def _warn_if_slow(took_s: float) -> None:
    if took_s > SLOW_COMMIT_S:
        _log.warning("writing key-value data to disk is slow", took_s=round(took_s, 1))


_NOT_CACHED: Final = object()


class _Command(ChangeRequested):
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
        self._start_frame = values.frame
        """The relation of calendar time to the cluster's clock when the command began."""
        if self.waits_since_ms:  # Convert it from calendar time to the cluster's clock.
            self.waits_since_ms += self._start_frame.offset_ms
        self._stalled_at_start_s = values.stalled_s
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
        frame = self._values.frame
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
        offset_ms = self._values.frame.offset_since(self._start_frame)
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
        values = self._values
        stalled_s = values.stalled_s - self._stalled_at_start_s
        if values.now >= self._began_at + stalled_s + self.turn_wait_s + CHANGE_TIMEOUT_S:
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
