"""The types of replicated values, and the interfaces between consensus, storage and callers.

A Redis command such as INCR passes a `Change`, a function from the old value to the new one, to
`SharedValues`. Each voter (a Paxos acceptor) keeps the result as a `Record` in its `RecordStore`.
An attempt is one round of Paxos, identified by its ballot.

A change normally needs a majority of the voters. But members in a minority, which cannot reach a
majority, can also create and change keys. Such a change is not final: it is agreed on once a
majority can be reached, and loses to an attempt that did not see it (see `upkeep`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol, runtime_checkable

from meshlb.errors import MeshlbError
from meshlb.hooks import Notification
from meshlb.model import NodeName
from meshlb.wire.values import Ballot as Ballot
from meshlb.wire.values import PackedBallot
from meshlb.wire.values import Value as Value

KEY_BYTES_MAX: Final = 480
"""The longest key; a longer one is refused, since LMDB takes keys of at most 511 bytes."""

VALUE_BYTES_MAX: Final = 1024 * 1024
"""The largest value; a larger one is refused. Sessions take a few KiB."""

OWN_KEYS: Final = b"\x50"
"""The prefix of the keys that meshlb uses for its own data.

The first byte of a client's key is the number of its Redis database. No database, and nothing else
that is stored for clients, uses this number. Values under this prefix are stored even if the
clients' quota is used up.
"""

DECISION_PREFIX: Final = b"\xff"
"""The prefix of the keys that hold the decisions on commits of several keys.

No database has this number. A decision is stored even if the clients' quota is used up, because the
keys of its commit can be neither read nor deleted without it.
"""

CHUNK_EXPIRY_MS: Final = 2**62
"""The expiry of the chunks of Redis streams, which is never reached.

Releases up to 0.10.0 let a chunk expire after a day. They would do that to one without an expiry
too, but they never shorten an expiry.
"""


class VotersList(NamedTuple):
    """The list of voters as one member knows it, for others that grant leases by a majority.

    One example is the right to hold a floating IP address.
    """

    number: int
    """The number of the list, which grows with each change of the voters."""
    origin: int
    """An id that is chosen when the cluster is founded, and again after it has lost most voters.

    Lists with the same number but different origins belong to two clusters.
    """
    names: tuple[NodeName, ...]
    may_lease: bool
    """Whether this member may grant leases: it has a vote, and no next list is being decided on.

    While a next list is being decided on, other members might already be using it.
    """


NO_VOTERS: Final = VotersList(0, 0, (), may_lease=False)
"""The empty list that applies until the members have agreed on voters."""


class Record(NamedTuple):
    """An acceptor's record of a key."""

    promised: Ballot
    """The ballot below which the acceptor takes part in no attempt."""
    accepted: Ballot
    """The ballot of the attempt in which `value` was accepted."""
    value: Value | None
    """The value; None: the key was deleted, or never had one."""
    earlier: tuple[Ballot, ...] = ()
    """The ballots of the attempts that `value` builds on: the newest of each other proposer, and at
    most eight.

    They show a proposer whether its change took effect although the answers were lost, so they have
    to be stored with the rest of the record. Two kinds of entries are special:

    * The zero ballot marks a key that was created in a minority.
    * A ballot above `accepted` is an attempt that got no answers before this record was made in a
      minority. The record wins against that attempt, although its own ballot is lower.
    """


class ValueRange(NamedTuple):
    """The live keys of a range in order, reflecting every change confirmed before the read."""

    values: list[tuple[bytes, Value | None]]
    """Each key with its value, or with None if the value still has to be read from the cluster."""
    upto: bytes | None
    """The last key that the range covers; None if it covers all further keys."""


def read_unchanged(current: Value | None) -> tuple[Value | None, Value | None]:
    """Leave a value as it is and answer with it; this is the change that only reads."""
    return current, current


class Standing(NamedTuple):
    """Which other members share this member's view of the values at present."""

    epoch: int
    """A number that grows whenever this member loses a stream to a voter, the voters change, or
    `has_relay` does.

    Without a relay, no absent voter has a value that this member has created in the present epoch.
    """
    is_final: bool
    """Whether answers are final; if not, a majority may override them later."""
    has_all_voters: bool
    """Whether answers are final, and all voters are connected and vote."""
    is_isolated: bool
    """Whether this member has no stream to any other."""
    has_relay: bool = False
    """Whether a connected voter has a stream to an absent one, which may so get any record."""
    has_all_records: bool = False
    """Whether `has_all_voters` holds, and each has handed over the changes that it made alone."""
    final_since: float | None = None
    """Since when this member has been in the majority without a break, if answers are final."""


class RecordStore(Protocol):
    """The records of one member, which are on disk before any answer leaves the process."""

    @property
    def size_bytes(self) -> int:
        """The size of all values and their keys."""

    def is_written(self, key: bytes) -> bool:
        """Return whether the last write or removal of `key` is on disk."""

    def get(self, key: bytes) -> Record | None:
        """Return the record of `key`, or None if there is none."""

    def put(self, key: bytes, record: Record) -> None:
        """Store `record` in place of any earlier one."""

    def remove(self, key: bytes) -> None:
        """Remove the record of `key`."""

    def set_aside(self, key: bytes, record: Record) -> bool:
        """Save a copy of `record` for the operator; it is to be removed, and nobody else has it.

        Return False if that is not possible now.
        """

    def scan(self, after: bytes | None, limit: int) -> list[tuple[bytes, Record]]:
        """Return at most `limit` records with keys above `after`, in order; empty at the end."""

    def scan_newer(
        self, after: bytes | None, upto: bytes | None, limit: int, known: Mapping[bytes, Ballot]
    ) -> list[tuple[bytes, Record | None]]:
        """Return records like `scan`, but none with keys above `upto`, if that is given.

        None stands for a record that is not newer than the `known` ballot of its key.
        """

    def scan_ballots(self, after: bytes | None, limit: int) -> list[tuple[bytes, Ballot]]:
        """Return only the accepted ballots of the records that `scan` would return."""

    def scan_packed(self, after: bytes | None, limit: int) -> dict[bytes, PackedBallot]:
        """Return the result of `scan_ballots` with undecoded ballots, which is much faster."""

    def scan_expiries(self, after: bytes | None, limit: int) -> list[tuple[bytes, int | None]]:
        """Return at most `limit` keys above `after`, each with its `expires_at_ms`.

        The time is None for a tombstone, and for a change made in a minority. The list is empty at
        the end of the store.
        """


class StateStore(Protocol):
    """Stores this member's consensus state, a few hundred bytes, together with its records.

    The state is written in the same transaction as the records: both survive a kill, or neither
    does. If the records are lost, the state has to be lost as well, and vice versa.
    """

    @property
    def is_state_written(self) -> bool:
        """Whether the last saved state is on disk."""

    def load_state(self) -> bytes | None:
        """Return the last saved state, or None from a new store."""

    def save_state(self, state: bytes) -> None:
        """Save `state` in place of the earlier one."""


class ChangedError(MeshlbError):
    """A compare-and-swap has done nothing: the value is not the version that the caller saw."""


class VersionedAnswer[T](NamedTuple):
    """The answer of a change, and the version (ballot) that the value had after that change."""

    answer: T
    version: Ballot | None
    """The version, or None if somebody changed the value right afterwards."""


type Change[T] = Callable[[Value | None], tuple[Value | None, T]]
"""Computes the next value of a key, and an answer, from the present value.

It may be called several times and only the last call is used, so it must have no side effects. A
change that returns the very object that it was given is a read.
"""


@runtime_checkable
class MayFreeSpace(Protocol):
    """A `Change` whose new value may be larger than the old one, although the store will shrink."""

    @property
    def frees_space(self) -> bool:
        """Whether that holds for the latest call, so that a full store has to accept the value."""


Resolve = Callable[[Value], Value | None]
"""Returns the value that a stored one stands for, or raises an error if that is not known yet."""


IS_CLIENT_WAITING: Final[ContextVar[Callable[[], bool] | None]] = ContextVar("asker", default=None)
"""A function that returns whether the client of the current context still waits for its changes.

If it is None, the changes are made whether or not anybody waits.
"""


@contextmanager
def client_check(is_waiting: Callable[[], bool] | None) -> Iterator[None]:
    """Use `is_waiting` as `IS_CLIENT_WAITING` for the changes that are requested within a block."""
    token = IS_CLIENT_WAITING.set(is_waiting)
    try:
        yield
    finally:
        IS_CLIENT_WAITING.reset(token)


def is_client_waiting() -> bool:
    """Return whether the client of the current context still waits for its changes."""
    is_waiting = IS_CLIENT_WAITING.get()
    return is_waiting is None or is_waiting()


WAITS_SINCE_MS: Final[ContextVar[Mapping[bytes, int] | None]] = ContextVar(
    "waits_since_ms", default=None
)
"""The time at which the client of the current context began to wait, for each key that it awaits.

It is in milliseconds since 1970, by the clock that all members share. A value that has expired
since then still exists for this client, as long as nobody has deleted or replaced it, because a
faster node would have returned it in time. The expired value of any other key is treated as absent,
or what the client adds to that key would expire with it.
"""


class SharedValues(Protocol):
    """The values of the whole cluster, as commands see them.

    Attributes:
        clock_ms: reads the clock that all members share, in milliseconds since 1970.
        on_stored: called with each key whose record at this member has changed.
        on_expired: called with each key whose value has expired, at one member of the cluster.
    """

    clock_ms: Callable[[], int]
    on_stored: Notification[bytes]
    on_expired: Notification[bytes]

    @property
    def size_bytes(self) -> int:
        """The size of all values and their keys, as far as this member knows them."""

    @property
    def room_bytes(self) -> int:
        """The quota for `size_bytes`; beyond it, writes are refused."""

    @property
    def value_bytes_max(self) -> int:
        """The limit on the size of one value, which may be lower than `VALUE_BYTES_MAX`."""

    @property
    def standing(self) -> Standing:
        """Which other members share this member's view of the values at present."""

    def peek(self, key: bytes) -> Sequence[Value]:
        """Return the values that `key` may have according to this member's own record.

        Nobody is asked, so they may be outdated or expired. There are two only during a commit.
        """

    def peek_marked(self, keys: Sequence[bytes], marker: bytes) -> dict[bytes, Value]:
        """Return those values of `keys` that have no expiry and begin with `marker`, by key.

        They come from this member's own records, as with `peek`, but many keys cost far less.
        """

    async def peek_with_peers(self, key: bytes) -> Sequence[Value] | None:
        """Return the values of `key` on which this member or a connected voter may still build.

        Like `peek`, this never changes the key. None means that a voter does not answer.
        """

    def may_be_superseded(self, key: bytes) -> bool:
        """Return whether the last change of `key` may yet be undone, although a majority has it.

        That is so if the voter which proposed it is absent. It may have got no answer, and have
        gone on from the earlier value; see `changes`.
        """

    def read_locally(self, key: bytes) -> Value | None:
        """Return the value of `key` if this member is certain of it without asking any other.

        None means that there is no value, or that the voters have to be asked. The call is treated
        as a read, and returns the value that `change_soon` would see.
        """

    def fetch_locally(self, key: bytes) -> VersionedAnswer[Value | None] | None:
        """Return what `fetch` would, if `read_locally` knows the value; otherwise None."""

    def delete_hidden(self, key: bytes) -> None:
        """Permanently delete the value of `key` if it is hidden because it seems to have expired.

        Until the cluster's clock is set, such a value is only hidden from clients, and comes back
        if this member's clock turns out to be fast (see `guesses`).

        Call this when a client has deleted `key` by name, even if it seemed to have no value.
        """

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        on_done: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """Read and change a value in one step, with no other change of the key in between.

        The change sees every earlier change that any member has acknowledged. It does not start if
        nobody is waiting for it any longer (see `IS_CLIENT_WAITING`), because others may have
        changed the key since.

        Args:
            on_done: called once, when the new value is on the disks of a majority, with the answer
                or with the exception that `change` raised. That may happen immediately.
            since: the version that the value must have. If it has another one, even with the same
                content, nothing is done and the callback gets a `ChangedError`.
            resolve: converts the stored value before `change` sees it.
        """

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Change a value like `change_soon`, but wait for the answer and return it.

        Raises:
            ChangedError: the value does not have the version `since`; nothing was done.
            ValuesError: nothing was changed, unless the message says that the outcome is unknown.
                The message is meant for users.
        """

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of a key, and its version.

        A deleted value keeps its version for `upkeep.FORGET_AFTER_S`. After that, its tombstone may
        be gone, and the version then matches any absence of the value.
        """

    def fetch_soon(
        self, key: bytes, on_done: Callable[[VersionedAnswer[Value | None] | Exception], None]
    ) -> None:
        """Read like `fetch`, but pass the result or the error to a callback, which is cheaper."""

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """Fetch the acknowledged changes that this member lacks, for the keys above `after`.

        Returns:
            The last key for which this member is up to date now, or None if it is for all keys.

        Raises:
            ValuesError: too few members answer.
        """

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return at most `limit` live keys above `after`, in order, as this member knows them.

        Keys beyond `upto` may be left out, which ends the search among many deleted ones.

        Raises:
            ValuesError: this member does not know all keys.
        """
