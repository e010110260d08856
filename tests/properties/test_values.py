"""Laws of the records of replicated values, whatever they hold and in whichever order they come."""

import random
import zlib

from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import COUNT_BITS, next_ballot, without_stamp
from meshlb.core.consensus.copying import Copying
from meshlb.core.consensus.events import Send
from meshlb.core.consensus.state import LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.values import KeyRecord, RecordsPull, ValueKey
from tests.sim.values.disk import Disk

PEER = NodeName("b")

keys = st.binary(min_size=1, max_size=3).map(ValueKey)
ballots = st.builds(
    Ballot,
    st.integers(1, 9).map(lambda count: 1 << COUNT_BITS | count),
    st.integers(1, 3),
    st.sampled_from((0, 0, 0, 5, 6)),
)


@st.composite
def records(draw: st.DrawFn) -> KeyRecord:
    """One ballot always stands for one value, as proposers see to."""
    key, accepted = draw(keys), draw(ballots)
    data = b"%d" % accepted.proposer + bytes(zlib.crc32(key) % 3 * 50_000)
    value = Value(data) if accepted.counter % 4 else None
    return KeyRecord(key, accepted, value, ())


def a_member(told: list[KeyRecord]) -> tuple[LocalMember, Acceptor, Disk]:
    disk = Disk()
    member = LocalMember(disk, random.Random(1), NodeName("a"))
    member.quorum = Quorum(1, (NodeName("a"), PEER), 2)
    acceptor = Acceptor(disk, member)
    for record in told:
        acceptor.learn(record)
    disk.commit()
    return member, acceptor, disk


def accepted(disk: Disk) -> dict[bytes, Ballot]:
    return {key: record.accepted for key, record in disk.records.items()}


@given(st.lists(records(), max_size=30), st.randoms())
def test_records_are_the_same_in_whichever_order_they_come(
    told: list[KeyRecord], rng: random.Random
) -> None:
    shuffled = told * 2
    rng.shuffle(shuffled)
    assert accepted(a_member(told)[2]) == accepted(a_member(shuffled)[2])


@given(st.lists(records(), max_size=300), st.lists(records(), max_size=300), st.booleans())
def test_a_comparison_leaves_nothing_out(
    mine: list[KeyRecord], theirs: list[KeyRecord], is_packed: bool
) -> None:
    member, acceptor, disk = a_member(mine)
    copying, source = Copying(member, acceptor), Copying(*a_member(theirs)[:2])
    if not is_packed:  # A member that is a majority by itself has caught up.
        member.quorum = Quorum(1, (NodeName("a"), PEER), 1)
    copying.pull_next([PEER], 0.0)
    while member.effects:
        (pull,), member.effects = member.effects, []
        assert isinstance(pull, Send)
        assert isinstance(pull.message, RecordsPull)
        assert is_packed or not pull.message.packed
        copying.receive(PEER, source.answer(pull.message), 0.0, is_urgent=True)
    disk.commit()
    assert accepted(disk) == accepted(a_member(mine + theirs)[2])
    assert copying.has_compared([PEER])


@given(ballots, ballots)
def test_a_minority_never_overrides_a_later_attempt(base: Ballot, other: Ballot) -> None:
    changed = without_stamp(base)._replace(stamp=2**62)
    assert without_stamp(changed) == without_stamp(base) < changed < next_ballot(changed)
    if other.counter > base.counter:
        assert changed < other
