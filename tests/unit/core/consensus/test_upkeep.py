import random
from typing import Any

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.events import ChangeAsked, StraysOffered
from meshlb.core.consensus.proposer import Completed, WallClockEstimate
from meshlb.core.consensus.state import LocalMember, Quorum, StrayState
from meshlb.core.consensus.upkeep import Upkeep
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.values import ValueKey
from tests.failures import the_only
from tests.fakes.voters import Cluster
from tests.sim.values.disk import Disk


class Alone:
    """The upkeep of the only voter; the test ends the changes that it starts."""

    def __init__(self) -> None:
        self.disk, name = Disk(), NodeName("a")
        self.member = member = LocalMember(self.disk, random.Random(1), name)
        member.quorum = Quorum(1, (name,), 1)
        self.started: list[bytes] = []
        """The key of each change; its token is its place, counted from 1."""
        acceptor = Acceptor(self.disk, member)
        self.upkeep = Upkeep(member, self.disk, acceptor, WallClockEstimate(), self.start)

    def start(self, now: float, key: ValueKey, change: Any, base: Any) -> int:
        self.started.append(key)
        return len(self.started)

    def run(self) -> bool:
        return self.upkeep.run(0.0, is_alone=False, may_clear=True)


def test_a_read_that_ends_at_once_may_change_the_notes() -> None:
    """As it does where this member is the only voter; the node once ended with an error."""

    class AtOnce(Alone):
        def start(self, now: float, key: ValueKey, change: Any, base: Any) -> int:
            self.member.notes.drop(key)
            return super().start(now, key, change, base)

    alone = AtOnce()
    for key in (b"1", b"2", b"3"):
        alone.member.notes.mark_stale(key)
    alone.run()
    assert alone.started == [b"1", b"2", b"3"]


def test_a_stale_key_is_read_until_a_read_succeeds() -> None:
    alone = Alone()
    alone.member.notes.mark_stale(b"k")
    for token, answer in enumerate((None, True), start=1):
        alone.run()
        alone.upkeep.completed(Completed(token, b"k", answer))
    alone.run()
    assert alone.started == [b"k", b"k"]


def test_a_stray_record_is_offered_until_the_voters_answer_and_only_then_removed() -> None:
    alone = Alone()
    alone.disk.put(b"k", Record(Ballot(1, 1), Ballot(1, 1), Value(b"v"), ()))
    alone.member.state.stray = StrayState.FOREIGN
    assert [alone.run(), alone.run()] == [False, False]
    alone.upkeep.completed(Completed(1, b"k", None))
    assert (alone.run(), alone.disk.aside) == (False, {})
    alone.upkeep.completed(Completed(2, b"k", True))
    assert (alone.run(), alone.started) == (True, [b"k", b"k"])


def put(cluster: Cluster, name: str, key: bytes, data: bytes) -> None:
    cluster.tell(NodeName(name), ChangeAsked(1, key, lambda old: (Value(data), old)))


def read(cluster: Cluster, name: str, key: bytes) -> Value | None:
    cluster.done.clear()
    cluster.tell(NodeName(name), ChangeAsked(1, key, lambda old: (old, old)))
    cluster.run(1.0)
    return the_only("answer", cluster.done).answer


def test_a_voter_that_was_replaced_removes_its_old_records_and_then_votes_again() -> None:
    cluster = Cluster("abc")
    put(cluster, "a", b"k", b"old")
    cluster.stop("c")
    cluster.start("d")
    cluster.run(10.0)
    put(cluster, "a", b"k", b"new")
    cluster.start("c")
    cluster.run(10.0)
    assert cluster.lists == ["abc", "ab", "abd", "abcd"]
    assert read(cluster, "c", b"k") == Value(b"new")


def test_a_member_that_was_on_its_own_brings_the_values_that_the_cluster_lacks() -> None:
    cluster, alone = Cluster("abc"), Cluster("x")
    put(cluster, "a", b"both", b"of the cluster")
    for key in (b"both", b"own", b"more"):
        put(alone, "x", key, b"of x")
    alone.stop("x")
    cluster.disks |= alone.disks
    cluster.start("x")
    cluster.run(20.0)
    assert cluster.lists[-1] == "abcx"
    assert cluster.offers == [StraysOffered(taken=2, refused=1)]
    assert list(cluster.disks[NodeName("x")].aside) == [b"both"]
    assert read(cluster, "a", b"own") == Value(b"of x")
    assert read(cluster, "x", b"both") == Value(b"of the cluster")
