import itertools
import random
from typing import Any

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.events import ChangeAsked, StraysOffered
from meshlb.core.consensus.proposer import WallClockEstimate
from meshlb.core.consensus.state import LocalMember, Quorum
from meshlb.core.consensus.upkeep import Upkeep
from meshlb.core.consensus.value import Value
from meshlb.model import NodeName
from meshlb.wire.values import ValueKey
from tests.failures import the_only
from tests.fakes.voters import Cluster
from tests.sim.values.disk import Disk


def test_a_read_that_ends_at_once_may_change_the_notes() -> None:
    """As it does where this member is the only voter; the node once ended with an error."""
    disk, name = Disk(), NodeName("a")
    member = LocalMember(disk, random.Random(1), name)
    member.quorum, notes = Quorum(1, (name,), 1), member.notes
    tokens, read = itertools.count(1), []

    def start(now: float, key: ValueKey, change: Any, base: Any) -> int:
        read.append(key)
        notes.drop(key)
        return next(tokens)

    for key in (b"1", b"2", b"3"):
        notes.mark_stale(key)
    upkeep = Upkeep(member, disk, Acceptor(disk, member), WallClockEstimate(), start)
    upkeep.run(0.0, is_alone=False, may_clear=False)
    assert read == [b"1", b"2", b"3"]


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
