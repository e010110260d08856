"""The state that a member keeps on disk besides its records: the voters, and its own commitments.

A Paxos acceptor has to keep its promises across a restart, so `VoteState` is committed with the
records. A *store* is one life of a member's database, and has a random id: a wiped disk gets a new
one. *Stray* records are not covered by the present voters, such as those from a former cluster.
`LocalMember` holds this state, and all else that the parts of `Agreement` share.

The *list* is the numbered list of voters, and its *origin* identifies the cluster; see
`electorate`.

Spec: protocol/spec/values.md.
"""

import dataclasses
import enum
import operator
import random
import zlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.core.clock.expiries import ClockStep, SavedClock, StepCause, StoredTime
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.due_keys import DueKeys
from meshlb.core.consensus.events import Effect, Send
from meshlb.core.consensus.value import Ballot, Record, StateStore, Value
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.parts import cut, is_large
from meshlb.wire.values import Progress, ValuesMessage, Voter, VotersState

STORE_BITS: Final = 63
"""The size of the random number that tells a store from those that its member had before."""

OUTDATED: Final = 1 << STORE_BITS
"""The bit that a list sets in a voter's store id once tombstones are no longer kept for it.

No real store has that id. So the voter still counts for the size of a majority, but in every
release it has to remove its records before it votes again.
"""

ANCESTORS_MAX: Final = VALUES_PER_FIELD_MAX - 1
"""The most origins that a list descends from; beyond that, the oldest is forgotten.

A handshake has them in one field with the list's own origin, and is refused if that is too long.
A member that still has the oldest one was away while the majority was permanently lost that many
times, and is treated as a member of another cluster.
"""

FORMAT: Final = 1

NOTHING: Final = Record(ZERO, ZERO, None)
"""The record of a key that an acceptor knows nothing of."""


class StrayState(enum.IntEnum):
    """The standing of a member's records; stray ones are offered to the voters, then removed."""

    NOT = 0
    STALE = 1
    """This member had no vote for a while, and deletions were forgotten without it."""
    FOREIGN = 2
    """The records are of this member's former cluster, which joined this one or was given up."""
    RENAMED = 3
    """The records are those of the voter that this member was under another name.

    Only the others know whether that voter still exists, as it does if its directory was copied.
    """
    RESTORED = 4
    """The records are an earlier copy of this member's own, and none was removed yet.

    They are needed if most voters turn out to be restored, too.
    """


class StoreHistory(NamedTuple):
    """The counters that reveal a restored disk; see `meshlb.core.consensus.restores`."""

    name: str = ""
    """The name under which this member has talked to its peers."""
    series: int = 0
    changes: int = 0
    """`series` and `changes` are the fields of the same names in `Progress`."""
    told: tuple[tuple[NodeName, int], ...] = ()
    """The count of changes that each peer gets to see."""
    heard: tuple[tuple[NodeName, Progress], ...] = ()
    """The last progress of other voters' stores, the most recent one last."""


NO_HISTORY: Final = StoreHistory()


@dataclass(slots=True)
class VoteState:
    """The state of this member as an acceptor."""

    store: int
    """The number of the store, drawn at random when the store was made; see `Voter`."""
    number: int = 0
    """The number of the list of voters that this member has adopted; 0 if it knows none."""
    origin: int = 0
    """See `VotersState.origin`."""
    voters: tuple[Voter, ...] = ()
    is_whole: bool = False
    """Whether this member has compared its records with a majority since it adopted `voters`."""
    stray: StrayState = StrayState.NOT
    """Whether this member has records that no list of voters including it has agreed on."""
    reserved: int = 0
    """See `Ballots`."""
    floor: Ballot = ZERO
    """The greatest ballot of a removed record; for unknown keys, nothing below it is accepted."""
    following: Record = NOTHING
    """The register in which the voters decide on the next list."""
    founding: Record = NOTHING
    """The register in which all members decide on the next list when the voters cannot."""
    ancestors: tuple[int, ...] = ()
    """See `VotersState.ancestors`."""
    former: int = 0
    """The store of the voter that this member was under another name; 0 if there was none."""
    history: StoreHistory = NO_HISTORY
    is_restored: bool = False
    """See `VotersState.is_restored`."""
    time: StoredTime | None = None
    """The clock that the expiry times refer to; releases up to 0.4.0 drop this and what follows."""
    has_former_clock: bool = False
    """Whether this member has joined another cluster, but does not have its clock yet."""
    has_guessed_wrong: bool = False
    """Whether the clock has stepped under records that may still need a correction."""
    has_shared_guess: bool = False
    """Whether a peer may have received a record that depends on a guessed time; see `guesses`."""
    clock_steps: tuple[ClockStep, ...] = ()
    """The steps of the clock for which records have yet to be corrected."""
    corrected_upto: bytes = b""
    """The last key that is corrected for the first of these steps."""

    @property
    def has_restored_records(self) -> bool:
        """Whether this member still has records from a disk that was restored from a snapshot."""
        return self.is_restored and self.stray is not StrayState.NOT

    def fields(self) -> tuple[Any, ...]:
        """Return all fields in the order in which they are written to disk.

        Releases up to 0.3.1 skip the first one, or its first part, and do not know all kinds of
        strays.
        """
        is_renamed = self.stray is StrayState.RENAMED
        corrections = (
            self.has_guessed_wrong,
            self.has_shared_guess,
            self.clock_steps,
            self.corrected_upto,
        )
        time = self.time and (self.time, self.has_former_clock, corrections)
        restores = (FORMAT, self.history, self.is_restored, self.stray is StrayState.RESTORED, time)
        return (
            (restores, self.ancestors, self.former, is_renamed),
            self.store,
            self.number,
            self.origin,
            self.voters,
            self.is_whole,
            StrayState.STALE if self.stray > StrayState.FOREIGN else self.stray,
            self.reserved,
            self.floor,
            self.following,
            self.founding,
        )


_contents: Final = operator.attrgetter(*(each.name for each in dataclasses.fields(VoteState)))
"""Returns all attributes of a `VoteState`, to tell cheaply whether it has changed."""

_vote: Final = operator.attrgetter("number", "origin", "store", "stray", "is_whole")
"""Returns the attributes on which peers rely when they count this member as a voter."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """The members that are asked, and how many of them decide."""

    number: int
    """The number of the list of voters."""
    names: tuple[NodeName, ...]
    needed: int
    by_store: Mapping[int, NodeName] = dataclasses.field(default_factory=dict)
    """The voters by their stores, which ballots name."""

    @property
    def keepers(self) -> list[NodeName]:
        """The voters whose records are valid, which are all but the `OUTDATED` ones."""
        return [name for store, name in self.by_store.items() if not store & OUTDATED]

    @property
    def has_outdated(self) -> bool:
        """Whether a voter is `OUTDATED`."""
        return any(store & OUTDATED for store in self.by_store)


NO_QUORUM: Final = Quorum(0, (), 1)
"""The quorum that decides nothing: changes wait until there is a list of voters."""


class LocalMember:
    """This member, as all parts of the agreement share it.

    Attributes:
        name, state: the member's name, and what it keeps on disk.
        quorum: the members that vote on values and on the next list of voters.
        notes: the keys that await expiry, repair, or the removal of their tombstones.
        effects: the effects that `Agreement` will return at the end of the present call.
        abstains: why this member does not vote on changes; empty while it does.
        abstainers: the connected members that abstain, and whether each still takes records.
        unfit: see `FitnessChanged`.
        is_behind: whether this member knows that it has missed changes, and has yet to compare its
            records with a majority.
    """

    def __init__(self, store: StateStore, rng: random.Random, name: NodeName) -> None:
        """Load the state; a new store gets its number, on disk before any message leaves.

        A copy of another member's store also gets a new number: its promises are that member's.
        """
        self.name = name
        self.quorum = NO_QUORUM
        self.notes = DueKeys()
        self.effects: list[Effect] = []
        self.abstains = ""
        self.is_behind = False
        self.abstainers: dict[NodeName, bool] = {}
        self.unfit: frozenset[NodeName] = frozenset()
        self._store = store
        self._rng = rng
        self._written = (-1, 0, 0, 0)
        """The fields that `may_ask` needs, as it last saw them on disk."""
        packed = store.load_state()
        new_store = rng.getrandbits(STORE_BITS) | 1
        self.state = _unpack(packed) if packed else VoteState(new_store)
        self._saved: tuple[Any, ...] = _contents(self.state) if packed else ()
        self._saved_vote = self._written_vote = _vote(self.state) if packed else ()
        self._name_store(new_store)
        if self.state.history.name != name:
            self.state.history = StoreHistory(name, series=new_store)

    def replace_store(self, evidence: VotersState) -> None:
        """Take a new store number, because the restored disk has lost promises.

        The number also depends on the peer's `evidence`, because a snapshot with memory draws the
        same random numbers each time that it is restored.
        """
        now = self.state
        salt = zlib.crc32(repr(evidence).encode())
        now.store = (self._rng.getrandbits(STORE_BITS) ^ salt) | 1
        now.former = 0
        now.stray = StrayState.RESTORED
        now.is_restored = True
        now.is_whole = False

    @property
    def is_saved(self) -> bool:
        """Whether the state is committed."""
        return self._store.is_state_written and self._saved == _contents(self.state)

    def _name_store(self, new_store: int) -> None:
        """Find out which voter this store belongs to, if the member was renamed."""
        now = self.state
        name = self.name
        names = {voter.store: voter.name for voter in now.voters}
        if now.stray is StrayState.RENAMED and names.get(now.former) == name:
            now.store = now.former
            now.former = 0
            now.stray = StrayState.NOT
        elif names.get(now.store, name) != name:
            now.store, now.former, now.stray = new_store, now.store, StrayState.RENAMED

    @property
    def may_ask(self) -> bool:
        """Whether everything that requests to others depend on is on disk.

        This covers the list of voters, and the ballots that no later start may use again. The rest
        only concerns this member's answers.
        """
        state = self.state
        needed = state.number, state.origin, state.reserved, state.store
        if self._store.is_state_written:
            self._written = needed
        return self._written == needed

    @property
    def is_vote_written(self) -> bool:
        """Whether the list of voters, and the standing of this member under it, are on disk."""
        written = self._saved_vote if self._store.is_state_written else self._written_vote
        return bool(written == _vote(self.state))

    def save(self) -> None:
        """Pass the state to the store if it has changed; the next commit writes it."""
        contents = _contents(self.state)
        if contents != self._saved:
            if self._store.is_state_written:
                self._written_vote = self._saved_vote
            self._saved, self._saved_vote = contents, _vote(self.state)
            self._store.save_state(msgpack.packb(self.state.fields()))

    def send(self, peer: NodeName, message: ValuesMessage, at_once: bool = False) -> None:
        """Queue `message` for `peer`, in parts if it does not fit a frame; see `Send`."""
        if is_large(message):
            self.effects += [Send(peer, part, at_once) for part in cut(message)]
        else:
            self.effects.append(Send(peer, message, at_once))

    def send_to_voters(self, message: ValuesMessage, at_once: bool = False) -> None:
        """Queue `message` for all other voters."""
        for name in self.quorum.names:
            if name != self.name:
                self.send(name, message, at_once)


def _unpack(packed: bytes) -> VoteState:
    """Read what `VoteState.fields` has written; fields added later are nested in the first one."""
    added, store, number, origin, voters, is_whole, stray, reserved, floor, following, founding = (
        msgpack.unpackb(packed, use_list=False)
    )
    # Releases up to 0.2.0.dev0 wrote only the format.
    first, ancestors, former, is_renamed = added if type(added) is tuple else (added, (), 0, False)
    state = VoteState(
        store,
        number,
        origin,
        tuple(Voter(NodeName(name), store) for name, store in voters),
        is_whole,
        StrayState.RENAMED if is_renamed else StrayState(stray),
        reserved,
        Ballot(*floor),
        _record(following),
        _record(founding),
        ancestors,
        former,
    )
    if type(first) is tuple:
        _, (name, series, changes, told, heard), state.is_restored, is_untouched, *rest = first
        heard = tuple((peer, Progress(*progress)) for peer, progress in heard)
        state.history = StoreHistory(name, series, changes, told, heard)
        if is_untouched:
            state.stray = StrayState.RESTORED
        if rest and rest[0]:
            (known, certain_ms, doubt_ms), state.has_former_clock, corrections, *_ = rest[0]
            state.time = StoredTime(SavedClock(*known), certain_ms, doubt_ms)
            state.has_guessed_wrong, state.has_shared_guess, steps, state.corrected_upto = (
                corrections
            )
            state.clock_steps = tuple(ClockStep(StepCause(cause), *ms) for cause, *ms in steps)
    return state


def _record(packed: tuple[Any, ...]) -> Record:
    promised, accepted, value, earlier = packed
    return Record(
        Ballot(*promised),
        Ballot(*accepted),
        None if value is None else Value(*value),
        tuple(Ballot(*ballot) for ballot in earlier),
    )
