"""The state that a member keeps on disk besides its records: the voters, and its promises.

A Paxos acceptor has to keep its promises across a restart, so `VoteState` is committed with the
records. `LocalMember` holds this state, and all else that the parts of `Agreement` share.

A member's database is called its store, and has a random id. A wiped disk gets a new id, so that it
is not mistaken for the acceptor that it was. The list of voters names each voter with its store id.
Each list has a number, and an origin that identifies the cluster; see `electorate`.

Spec: protocol/spec/values.md.
"""

import dataclasses
import enum
import operator
import random
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

import msgpack

from meshlb.core.clock.expiries import ClockStep, SavedClock, StepCause, StoredTime
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.due_keys import DueKeys
from meshlb.core.consensus.events import Effect, Send
from meshlb.core.consensus.value import Ballot, Record, StateStore, Value
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.parts import is_large, split_if_large
from meshlb.wire.values import NO_PAIR_REPORT, Progress, ValuesMessage, Voter, VotersState

Mode = Literal["safe", "available", "strict"]
"""What a member without a majority does. With "available" it changes its own records, with "strict"
it refuses, and with "safe" it refuses its clients, but one of a pair may go on (see `pair`).
"""

STORE_BITS: Final = 63
"""The size of a store id, the random number that tells a member's database from its earlier ones.
"""

OUTDATED: Final = 1 << STORE_BITS
"""The bit that is set in an absent voter's store id once tombstones are no longer kept for it.

The bit is set only in the list of voters, and no real store has such an id. So the voter still
counts for the size of a majority. But whatever release it runs, it finds that it is not on the
list, and removes its records before it votes again.
"""

ANCESTORS_MAX: Final = VALUES_PER_FIELD_MAX - 1
"""The most former origins (cluster ids) that a list remembers; the oldest is forgotten first.

A handshake has them in one field with the list's own origin, and is refused if that is too long. A
member whose origin is forgotten was away while the majority was permanently lost that many times,
and is treated as a member of another cluster.
"""

FORGOTTEN_MAX: Final = VALUES_PER_FIELD_MAX
"""The most stores of forgotten voters that a cluster remembers, as many as one message can name.

A voter that returns after so many others were forgotten offers its values like that of another
cluster.
"""

FORMAT: Final = 1
"""The version of the layout in which `VoteState` is stored."""

NO_RECORD: Final = Record(ZERO, ZERO, None)
"""The record of a key that an acceptor knows nothing of."""


class StrayState(enum.IntEnum):
    """Whether a member's records are stray, which means that it may not vote with them, and why.

    Stray records are offered to the voters if these may lack them, and then removed.
    """

    NOT_STRAY = 0
    STALE = 1
    """This member had no vote for a while, and deletions were forgotten without it."""
    FOREIGN = 2
    """The records are of this member's former cluster, which joined this one or was given up."""
    RENAMED = 3
    """The records are those of the voter that this member was under another name.

    Only the others know whether that voter still exists, as it does if its directory was copied.
    """
    RESTORED = 4
    """The records are from a restored snapshot of this member's disk, and none was removed yet.

    They are needed if most voters turn out to be restored, too.
    """


class StoreHistory(NamedTuple):
    """The counters that reveal a restored disk; see `meshlb.core.consensus.restores`."""

    name: str = ""
    """The name under which this member has talked to its peers."""
    series: int = 0
    """A random id for this run of `changes`; counts of different series cannot be compared."""
    changes: int = 0
    """A count that grows after records have changed, so that peers notice if it goes back."""
    told: tuple[tuple[NodeName, int], ...] = ()
    """For each peer, the value of `changes` that is reported to it."""
    heard: tuple[tuple[NodeName, Progress], ...] = ()
    """The last progress that other voters have reported of their stores, the most recent one last.
    """


NO_HISTORY: Final = StoreHistory()


@dataclass(slots=True)
class VoteState:
    """The state of this member as an acceptor."""

    store: int
    """The id of this member's store, drawn at random when the store was made."""
    number: int = 0
    """The number of the list of voters that this member has adopted; 0 if it knows none."""
    origin: int = 0
    """The id of the cluster that this list belongs to; it is new after most voters were lost."""
    voters: tuple[Voter, ...] = ()
    is_whole: bool = False
    """Whether this member has caught up: it has compared its records with a majority of `voters`.
    """
    stray: StrayState = StrayState.NOT_STRAY
    """Whether this member has records that it may not vote with."""
    reserved: int = 0
    """The greatest ballot count that this member may have used; see `BallotGenerator`."""
    floor: Ballot = ZERO
    """The greatest ballot of a removed record; for unknown keys, nothing below it is accepted."""
    following: Record = NO_RECORD
    """This member's Paxos record for the decision on the next list of voters."""
    founding: Record = NO_RECORD
    """Its record for the decision on the first list, or on a new one after most voters were lost.
    """
    ancestors: tuple[int, ...] = ()
    """The origins of the clusters that this one descends from, the latest first."""
    former: int = 0
    """The store id that this member had as a voter under another name; 0 if it was not renamed."""
    history: StoreHistory = NO_HISTORY
    is_restored: bool = False
    """Whether this member has given up its vote because its disk was restored from a snapshot."""
    time: StoredTime | None = None
    """The clock that expiry times refer to."""
    has_former_clock: bool = False
    """Whether this member has joined another cluster, but does not have its clock yet."""
    has_guessed_wrong: bool = False
    """Whether the clock that was guessed after a restart was off; records may need a correction."""
    has_shared_guess: bool = False
    """Whether a peer may have received a record that depends on a guessed time; see `guesses`."""
    clock_steps: tuple[ClockStep, ...] = ()
    """The jumps of the clock for which stored expiry times have yet to be corrected."""
    corrected_upto: bytes = b""
    """The last key that has been corrected for the first of `clock_steps`."""
    pair_turn: int = 0
    """How often the casting vote was passed on under this list; see `pair`. Releases up to 0.10.0
    drop this field and those below.
    """
    is_ahead: bool = False
    """Whether this member has decided alone under this list, and its partner has not caught up."""
    forgotten: tuple[int, ...] = ()
    """The stores of the voters that operators have given up, the latest last."""
    has_client_keys: bool = False
    """Whether a client has ever stored a key in this cluster, as far as this member knows."""

    @property
    def has_forgotten_records(self) -> bool:
        """Whether this member still has records from before an operator gave it up."""
        is_forgotten = self.store in self.forgotten or self.former in self.forgotten
        return is_forgotten and self.stray is not StrayState.NOT_STRAY

    @property
    def has_restored_records(self) -> bool:
        """Whether this member still has records from a disk that was restored from a snapshot."""
        return self.is_restored and self.stray is not StrayState.NOT_STRAY

    def fields(self) -> tuple[Any, ...]:
        """Return all fields in the order in which they are written to disk.

        Fields that were added over time are nested in the first item.
        """
        is_renamed = self.stray is StrayState.RENAMED
        corrections = (
            self.has_guessed_wrong,
            self.has_shared_guess,
            self.clock_steps,
            self.corrected_upto,
        )
        time = self.time and (self.time, self.has_former_clock, corrections)
        is_restored_whole = self.stray is StrayState.RESTORED
        latest = (self.pair_turn, self.is_ahead, self.forgotten, self.has_client_keys)
        restores = (FORMAT, self.history, self.is_restored, is_restored_whole, time, latest)
        return (
            (restores, self.ancestors, self.former, is_renamed),
            self.store,
            self.number,
            self.origin,
            self.voters,
            self.is_whole,
            # RENAMED and RESTORED are stored as flags above.
            StrayState.STALE if self.stray > StrayState.FOREIGN else self.stray,
            self.reserved,
            self.floor,
            self.following,
            self.founding,
        )


_all_fields_of: Final = operator.attrgetter(
    *(field.name for field in dataclasses.fields(VoteState))
)
"""Returns all attributes of a `VoteState`, to tell cheaply whether it has changed."""

_voter_status_of: Final = operator.attrgetter("number", "origin", "store", "stray", "is_whole")
"""Returns the attributes on which peers rely when they count this member as a voter."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """The members that vote on a value, and how many of their votes are a majority."""

    list_number: int
    """The number of the list of voters."""
    names: tuple[NodeName, ...]
    majority: int
    names_by_store: Mapping[int, NodeName] = dataclasses.field(default_factory=dict)
    """The voters' names by their store ids; a ballot identifies its proposer by that id."""

    @property
    def valid_voters(self) -> list[NodeName]:
        """The voters whose records are valid, which are all but the `OUTDATED` ones."""
        return [name for store, name in self.names_by_store.items() if not store & OUTDATED]

    @property
    def has_outdated(self) -> bool:
        """Whether a voter is `OUTDATED`."""
        return any(store & OUTDATED for store in self.names_by_store)


NO_QUORUM: Final = Quorum(0, (), 1)
"""The quorum that decides nothing: changes wait until there is a list of voters."""


class LocalMember:
    """This member's state, which all parts of `Agreement` share, and their queue of effects.

    Attributes:
        name, state: the member's name, and what it keeps on disk.
        mode: the mode in force, which `Pair` may change for the time of an upgrade.
        pair_report: what `Pair` tells the other one of two voters.
        quorum: the members that vote on values and on the next list of voters.
        due_keys: the keys that await expiry, repair, or the removal of their tombstones.
        effects: the effects that `Agreement` will return at the end of the present call.
        abstains: why this member does not vote on changes, such as a full disk; empty if it votes.
        abstainers: the connected members that abstain, each with whether it still stores the
            changes that are made in a minority.
        unfit_members: the members that may be slow, so that nobody should wait for them.
        is_behind: whether this member knows that it has missed changes, and has yet to compare its
            records with a majority.
    """

    def __init__(
        self,
        store: StateStore,
        rng: random.Random,
        name: NodeName,
        mode: Mode = "strict",
        *,
        is_standalone: bool = False,
    ) -> None:
        """Load the state, or create it with a new store id if the store is empty.

        The id is on disk before any message leaves. A copy of another member's store also gets a
        new id, because the promises in it were made by that member.
        """
        self.name = name
        self.mode = mode
        self.pair_report = NO_PAIR_REPORT._replace(spell=1)
        self.quorum = NO_QUORUM
        self.due_keys = DueKeys()
        self.effects: list[Effect] = []
        self.abstains = ""
        self.is_behind = False
        self.abstainers: dict[NodeName, bool] = {}
        self.unfit_members: frozenset[NodeName] = frozenset()
        self._store = store
        self._rng = rng
        self._request_basis_on_disk = (-1, 0, 0, 0)
        """The fields that `may_send_requests` needs, as it last saw them on disk."""

        packed = store.load_state()
        new_store_id = rng.getrandbits(STORE_BITS) | 1  # Never 0, which stands for "no store".
        self.state = _unpack(packed) if packed else VoteState(new_store_id)
        self._saved_fields: tuple[Any, ...] = _all_fields_of(self.state) if packed else ()
        """The contents of `state` when it was last passed to the store."""
        self._saved_voter_status = self._voter_status_on_disk = (
            _voter_status_of(self.state) if packed else ()
        )
        """The result of `_voter_status_of` as last passed to the store, and as last known to be on
        disk.
        """

        if is_standalone and [voter.store for voter in self.state.voters] == [self.state.store]:
            # Without a cluster no other member has this store, so a new name changes nothing else.
            self.state.voters = (Voter(name, self.state.store),)
        self._detect_rename(new_store_id)
        if self.state.history.name != name:  # Peers remember this member's progress by its name.
            self.state.history = StoreHistory(name, series=new_store_id)

    def replace_store_id(self, evidence: VotersState) -> None:
        """Take a new store id, because the restored disk has lost promises.

        The id also depends on `evidence`, the peer's message that has revealed the restore, because
        a snapshot with memory draws the same random numbers each time that it is restored.
        """
        state = self.state
        salt = zlib.crc32(repr(evidence).encode())
        state.store = (self._rng.getrandbits(STORE_BITS) ^ salt) | 1
        state.former = 0
        state.stray = StrayState.RESTORED
        state.is_restored = True
        state.is_whole = False

    @property
    def casting_voter(self) -> NodeName | None:
        """The one of two voters that may decide alone; None if there are more or fewer."""
        names = self.quorum.names
        return names[self.state.pair_turn % 2] if len(names) == 2 else None

    @property
    def is_saved(self) -> bool:
        """Whether the state is committed."""
        return self._store.is_state_written and self._saved_fields == _all_fields_of(self.state)

    def _detect_rename(self, new_store_id: int) -> None:
        """Switch to another store id if the store belongs to a voter with another name."""
        state = self.state
        name = self.name
        names_by_store = {voter.store: voter.name for voter in state.voters}
        if state.stray is StrayState.RENAMED and names_by_store.get(state.former) == name:
            # The member has its former name back, so it votes as before.
            state.store = state.former
            state.former = 0
            state.stray = StrayState.NOT_STRAY
        elif names_by_store.get(state.store, name) != name:
            # The member was renamed, or its directory is a copy of another member's.
            state.former = state.store
            state.store = new_store_id
            state.stray = StrayState.RENAMED

    @property
    def may_send_requests(self) -> bool:
        """Whether everything that this member's requests to others depend on is on disk.

        That is the list of voters, and the reservation of ballots, which no later process may use
        again. The rest of the state only concerns this member's answers.
        """
        state = self.state
        needed = state.number, state.origin, state.reserved, state.store
        if self._store.is_state_written:
            self._request_basis_on_disk = needed
        return self._request_basis_on_disk == needed

    @property
    def is_voter_status_on_disk(self) -> bool:
        """Whether the list of voters, and this member's status as a voter, are on disk."""
        written = (
            self._saved_voter_status if self._store.is_state_written else self._voter_status_on_disk
        )
        return bool(written == _voter_status_of(self.state))

    def save(self) -> None:
        """Pass the state to the store if it has changed; the next commit writes it."""
        contents = _all_fields_of(self.state)
        if contents != self._saved_fields:
            if self._store.is_state_written:
                self._voter_status_on_disk = self._saved_voter_status
            self._saved_fields = contents
            self._saved_voter_status = _voter_status_of(self.state)
            self._store.save_state(msgpack.packb(self.state.fields()))

    def health_rank(self, name: NodeName) -> tuple[bool, bool]:
        """Return a sort key: healthy members first, then unfit ones, then those that abstain."""
        return name in self.abstainers, name in self.unfit_members

    def send(self, peer: NodeName, message: ValuesMessage, before_commit: bool = False) -> None:
        """Queue `message` for `peer`, in parts if it does not fit a frame.

        With `before_commit`, it may leave before this member's latest changes are on disk.
        """
        if is_large(message):
            self.effects += [Send(peer, part, before_commit) for part in split_if_large(message)]
        else:
            self.effects.append(Send(peer, message, before_commit))

    def send_to_voters(self, message: ValuesMessage, before_commit: bool = False) -> None:
        """Queue `message` for all other voters."""
        self.send_to_each(self.quorum.names, message, before_commit)

    def send_to_each(
        self, names: Iterable[NodeName], message: ValuesMessage, before_commit: bool = False
    ) -> None:
        """Queue `message` for these members except this one; a large one is split only once."""
        parts: tuple[ValuesMessage, ...] = ()
        for name in names:
            if name != self.name:
                parts = parts or split_if_large(message)
                for part in parts:
                    self.effects.append(Send(name, part, before_commit))


def _unpack(packed: bytes) -> VoteState:
    """Read what `VoteState.fields` has written; fields added later are nested in the first one."""
    (
        added_fields,
        store,
        number,
        origin,
        voters,
        is_whole,
        stray,
        reserved,
        floor,
        following,
        founding,
    ) = msgpack.unpackb(packed, use_list=False)
    # Releases up to 0.2.0.dev0 wrote only the format.
    restore_fields, ancestors, former, is_renamed = (
        added_fields if type(added_fields) is tuple else (added_fields, (), 0, False)
    )
    state = VoteState(
        store,
        number,
        origin,
        tuple(Voter(NodeName(name), store) for name, store in voters),
        is_whole,
        StrayState.RENAMED if is_renamed else StrayState(stray),
        reserved,
        Ballot(*floor),
        _unpack_record(following),
        _unpack_record(founding),
        ancestors,
        former,
    )
    if type(restore_fields) is tuple:  # Releases up to 0.3.1 wrote only the format here.
        (
            _,
            (name, series, changes, told, heard),
            state.is_restored,
            has_all_restored_records,
            *rest,
        ) = restore_fields
        heard = tuple((peer, Progress(*progress)) for peer, progress in heard)
        state.history = StoreHistory(name, series, changes, told, heard)
        if has_all_restored_records:
            state.stray = StrayState.RESTORED
        if rest and rest[0]:  # The time, which releases up to 0.4.0 did not write.
            (saved_clock, certain_ms, doubt_ms), state.has_former_clock, corrections, *_ = rest[0]
            state.time = StoredTime(SavedClock(*saved_clock), certain_ms, doubt_ms)
            state.has_guessed_wrong, state.has_shared_guess, steps, state.corrected_upto = (
                corrections
            )
            state.clock_steps = tuple(ClockStep(StepCause(cause), *ms) for cause, *ms in steps)
        if len(rest) > 1:  # Releases up to 0.10.0 did not write these.
            state.pair_turn, state.is_ahead, state.forgotten, state.has_client_keys, *_ = rest[1]
    return state


def _unpack_record(packed: tuple[Any, ...]) -> Record:
    promised, accepted, value, earlier = packed
    return Record(
        Ballot(*promised),
        Ballot(*accepted),
        None if value is None else Value(*value),
        tuple(Ballot(*ballot) for ballot in earlier),
    )
