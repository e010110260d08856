"""Stored values, and the interfaces between the agreement, the store and the callers.

A Redis command such as INCR passes a `Change`, a function from the old value to the new one, to
`SharedValues`. Each voter keeps the result as a `Record` in its `RecordStore`. An *attempt* is one
round of Paxos, identified by its ballot.

A change normally needs a majority of the voters. But a *minority*, members that cannot reach a
majority, can also create and change keys. Such a change is not final: it is agreed on once a
majority can be reached, and gives way to an attempt that did not see it (see `upkeep`).
"""

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from meshlb.errors import MeshlbError
from meshlb.model import NodeName
from meshlb.wire.values import Ballot as Ballot
from meshlb.wire.values import PackedBallot
from meshlb.wire.values import Value as Value

KEY_BYTES_MAX: Final = 480
"""The longest key; a longer one is refused, since LMDB takes keys of at most 511 bytes."""

VALUE_BYTES_MAX: Final = 1024 * 1024
"""The largest value; a larger one is refused. Sessions take a few KiB."""

OWN_KEYS: Final = b"\x50"
"""The prefix of keys that belong to the nodes themselves. No database of Redis clients, nor
anything stored for one, has this number. Their values are stored even if clients have no room
left."""

T = TypeVar("T")


class VotersList(NamedTuple):
    """The voters as one member knows them, for other users of leases, such as addresses."""

    number: int
    origin: int
    """An id that is chosen when the cluster is founded, and again after it has lost most voters.

    Lists with the same number but different origins belong to two clusters.
    """
    names: tuple[NodeName, ...]
    may_lease: bool
    """Whether this member has a vote, and no next list is being decided on.

    Others might already use that next list.
    """


NO_VOTERS: Final = VotersList(0, 0, (), may_lease=False)
"""The empty list that applies until the members have agreed on voters."""


class Record(NamedTuple):
    """An acceptor's record of a key."""

    promised: Ballot
    """The ballot below which the acceptor takes part in no attempt."""
    accepted: Ballot
    """The attempt that `value` came with."""
    value: Value | None
    """The value; None: the key was deleted, or never had one."""
    earlier: tuple[Ballot, ...] = ()
    """The attempts that `value` builds on, the newest of each other proposer; at most eight.

    They show a member whether a change took effect although its answers were lost. So the store has
    to keep them with the rest. A zero ballot among them marks a key that a minority has created.
    A ballot above `accepted` is an attempt that this record supersedes; see `changes.rank`.
    """


class ValueRange(NamedTuple):
    """The live keys of a range, in order, with every change that was confirmed before."""

    values: list[tuple[bytes, Value | None]]
    """None stands for a value that has to be read from the cluster."""
    upto: bytes | None
    """The last key that the range covers; None if it covers all further keys."""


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
        """Keep `record` for the operator, because it is to be removed and nobody else has it.

        Return False if that is not possible now.
        """

    def scan(self, after: bytes | None, limit: int) -> list[tuple[bytes, Record]]:
        """Return at most `limit` records with keys above `after`, in order; none at the end."""

    def scan_newer(
        self, after: bytes | None, upto: bytes | None, limit: int, known: Mapping[bytes, Ballot]
    ) -> list[tuple[bytes, Record | None]]:
        """Return records like `scan`, but none with keys above `upto`, if that is given.

        None stands for a record that is not newer than the `known` ballot of its key.
        """

    def scan_ballots(self, after: bytes | None, limit: int) -> list[tuple[bytes, Ballot]]:
        """Return only the accepted ballots of the records that `scan` would return."""

    def scan_packed(self, after: bytes | None, limit: int) -> dict[bytes, PackedBallot]:
        """Return the same as `scan_ballots`, but packed, which is much faster."""

    def scan_expiries(self, after: bytes | None, limit: int) -> list[tuple[bytes, int | None]]:
        """Return at most `limit` keys above `after` with their `expires_at_ms`; none at the end.

        None stands for a deletion, or a change by a minority.
        """


class StateStore(Protocol):
    """A few hundred bytes that the agreement stores together with this member's records.

    They are written in the same transaction as the records: both survive a kill, or neither does.
    If the records are lost, these bytes have to be lost as well, and vice versa.
    """

    @property
    def is_state_written(self) -> bool:
        """Whether the last saved state is on disk."""

    def load_state(self) -> bytes | None:
        """Return the last saved state, or None from a new store."""

    def save_state(self, state: bytes) -> None:
        """Save `state` in place of the earlier one."""


class ChangedError(MeshlbError):
    """The value of a key is not the version that the caller has seen; nothing was done."""


class VersionedAnswer(NamedTuple, Generic[T]):
    """An answer, and the version that the value had after it."""

    answer: T
    version: Ballot | None
    """The version, or None if somebody changed the value right afterwards."""


Change = Callable[[Value | None], tuple[Value | None, T]]
"""Computes the next value of a key, and an answer, from the present value.

It may be called several times and only the last call is used, so it must have no side effects. A
change that returns the very object that it was given is a read.
"""

Resolve = Callable[[Value], Value | None]
"""Returns the value that a stored one stands for, or raises an error if that is not known yet."""


ASKER: Final[ContextVar[Callable[[], bool] | None]] = ContextVar("asker", default=None)
"""A function that tells whether the client still waits for the changes of this context.

None: the changes are to be made in any case.
"""


WAITS_SINCE_MS: Final[ContextVar[int]] = ContextVar("waits_since_ms", default=0)
"""Since when a client has been waiting for what is requested in this context.

The time is in milliseconds since 1970, by the clock that all members share. A value that has
expired since then still exists for this client, as long as nobody has deleted or replaced it,
because a faster node would have returned it in time. 0: an expired value is treated as absent.
"""


class SharedValues(Protocol):
    """The values of the whole cluster, as commands see them.

    Attributes:
        clock_ms: reads the clock that all members share, in milliseconds since 1970.
        on_stored: called with each key whose record at this member has changed.
        on_expired: called with each key whose value has expired, at one member of the cluster.
    """

    clock_ms: Callable[[], int]
    on_stored: Callable[[bytes], None]
    on_expired: Callable[[bytes], None]

    @property
    def size_bytes(self) -> int:
        """The size of all values and their keys, as far as this member knows them."""

    @property
    def room_bytes(self) -> int:
        """The most that all values may take; beyond it, writes are refused."""

    @property
    def may_divide(self) -> bool:
        """Whether all members can read a key whose elements are split among several values."""

    @property
    def is_final(self) -> bool:
        """Whether answers are final; otherwise a majority may have newer values later."""

    def known(self, key: bytes) -> Value | None:
        """Return the value of `key` if it is certain now; None may also mean that it is not.

        It is the value that `change_soon` would return, and this is treated as a read.
        """

    def delete_hidden(self, key: bytes) -> None:
        """Delete the value of `key` for good if it is hidden.

        Until the cluster's clock is set, a value that seems expired is only *hidden* from clients,
        and comes back if this member's clock turns out to be fast (see `guesses`).

        Call this when a client has deleted `key` by name, even if it seemed to have no value.
        """

    def change_soon(
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        """Read and change a value in one step, with no other change of the key in between.

        The change sees every earlier change that any member has acknowledged. `take` is called
        once, when the new value is on the disks of a majority, with the answer or with the
        exception that `change` raised; that may happen immediately. With `since`, it gets a
        `ChangedError` and nothing is done if the value has another version, even if the content is
        the same again. The change sees the stored value through `resolve`, if that is given.

        A change does not start if nobody is waiting for it any longer (see `ASKER`), because others
        may have changed the key since.
        """

    async def change(self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        """Change a value like `change_soon`, for a task.

        Raises:
            ChangedError: the value does not have the version `since`; nothing was done.
            ValuesError: nothing was changed or, if the text says so, perhaps; the text is for
                users.
        """

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        """Return the value of a key, and its version.

        The version of an absent value is known for `upkeep.FORGET_AFTER_S`; after that it stands
        for any absence.
        """

    async def sync_keys(self, after: bytes | None, limit: int) -> bytes | None:
        """Bring this member up to date on all keys after `after` that were acknowledged before.

        Returns:
            The key up to which it is up to date; None: to the end.

        Raises:
            ValuesError: too few members answer.
        """

    def keys(self, after: bytes | None, limit: int, upto: bytes | None = None) -> list[bytes]:
        """Return at most `limit` live keys above `after`, in order, as this member knows them.

        Keys beyond `upto` may be left out, which ends the search among many deleted ones.

        Raises:
            ValuesError: this member does not know all keys.
        """
