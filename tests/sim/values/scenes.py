"""Scenes in which a rule of the agreement is all that keeps a value right.

Owns the scenes; each one raises AssertionError where the rule is broken.
"""

from collections.abc import Callable
from unittest.mock import patch

from meshlb.core.consensus.copying import Copying
from meshlb.core.consensus.value import Value
from meshlb.errors import NoMajorityError
from meshlb.wire.values import Agreed, RecordAnswer
from tests.sim.values.lease_scenes import LEASE_SCENES
from tests.sim.values.scene import Cluster
from tests.sim.values.world import quick_times


def a_member_without_its_disk_stands_in_for_one_that_has_the_value() -> None:
    cluster = Cluster(3, "strict")
    cluster.kill(2)
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(0)
    cluster.replace_disk(1)
    cluster.boot(2)
    cluster.run(0.02)
    assert isinstance(cluster.get(2, b"k"), NoMajorityError)
    cluster.boot(0)
    cluster.run(3.0)
    assert cluster.get(2, b"k") == b"v"


def a_value_is_deleted_and_forgotten_while_a_member_has_no_vote() -> None:
    cluster = Cluster(3, "strict", later=1)
    assert cluster.put(0, b"k", b"v") is True
    cluster.cut([0], 8.0)
    cluster.boot(3)
    assert cluster.put(1, b"k", None) is True
    cluster.run(5.0)
    assert cluster.hosts[1].disk.records == {}
    cluster.run(8.0)
    assert cluster.voters(0) == ["n0", "n1", "n2", "n3"]
    assert [cluster.get(index, b"k") for index in range(4)] == [None] * 4


def all_machines_lose_power_as_a_client_is_answered() -> None:
    cluster = Cluster(3, "strict")
    cluster.world.flush_s = 0.05
    for data in (b"1", b"2", b"3", b"4"):  # By chance a disk may be as quick as the network.
        assert cluster.put(0, b"k", data) is True
        cluster.kill(0, 1, 2)
        cluster.boot(0, 1, 2)
        cluster.run(3.0)
        assert cluster.get(1, b"k") == data


def members_join_that_are_slow_to_copy() -> None:
    cluster = Cluster(1, "strict", later=2)
    assert cluster.put(0, b"k", b"v") is True
    with patch.object(Copying, "pull_next", lambda *_: None):
        cluster.boot(1)
        cluster.boot(2)
        cluster.run(2.0)
        cluster.kill(0)
        assert isinstance(cluster.get(1, b"k"), NoMajorityError)


def a_voter_has_missed_a_deletion() -> None:
    cluster = Cluster(3, "strict")
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(2)
    assert cluster.put(0, b"k", None) is True
    with patch.object(Copying, "pull_next", lambda *_: None):
        cluster.boot(2)
        cluster.run(5.0)
        assert cluster.get(2, b"k") is None


def a_change_has_reached_two_of_five_when_it_is_read() -> None:
    cluster = Cluster(5, "strict")
    assert cluster.put(0, b"k", b"old") is True
    cluster.world.cut_off(cluster.hosts[:2], 0.7)
    for pair in sorted(cluster.world.cut, key=sorted):
        cluster.world.disconnect(pair)
    assert isinstance(cluster.put(0, b"k", b"new"), NoMajorityError)
    with patch.object(Copying, "pull_next", lambda *_: None):
        cluster.kill(0)
        cluster.run(0.5)
        read = cluster.get(1, b"k")
        cluster.kill(1)
        assert cluster.get(2, b"k") == read


def a_change_is_deleted_and_forgotten_before_its_answers_come() -> None:
    cluster = Cluster(2, "strict")
    assert cluster.put(1, b"k", b"v") is True
    cluster.world.loses = lambda source, target, message: (
        target == "n1" and isinstance(message, RecordAnswer | Agreed)
    )
    cluster.hosts[1].ask(0, b"k", lambda old: (Value(b"again"), True))
    cluster.run(0.02)
    assert cluster.put(0, b"k", None) is True
    cluster.run(0.5)
    cluster.world.loses = lambda *_: False
    cluster.run(2.0)
    assert cluster.answers[0] is True
    assert cluster.get(0, b"k") is None


def a_member_stands_still_while_its_change_is_deleted() -> None:
    cluster = Cluster(3, "strict")
    assert cluster.put(1, b"k", b"v") is True
    cluster.world.loses = lambda source, target, message: (
        target == "n1" and isinstance(message, RecordAnswer | Agreed)
    )
    cluster.hosts[1].ask(0, b"k", lambda old: (Value(b"again"), True))
    cluster.run(0.0)  # The round that proposes the change.
    cluster.hosts[1].pause()
    cluster.run(0.02)
    assert cluster.put(0, b"k", None) is True
    cluster.run(5.0)
    cluster.hosts[1].resume()
    cluster.run(0.5)
    cluster.world.loses = lambda *_: False
    cluster.run(2.0)
    assert cluster.answers[0] is True
    assert cluster.get(0, b"k") is None


SCENES: dict[str, Callable[[], None]] = {
    scene.__name__.replace("_", "-"): scene
    for scene in (
        a_member_without_its_disk_stands_in_for_one_that_has_the_value,
        a_value_is_deleted_and_forgotten_while_a_member_has_no_vote,
        all_machines_lose_power_as_a_client_is_answered,
        members_join_that_are_slow_to_copy,
        a_voter_has_missed_a_deletion,
        a_change_has_reached_two_of_five_when_it_is_read,
        a_change_is_deleted_and_forgotten_before_its_answers_come,
        a_member_stands_still_while_its_change_is_deleted,
        *LEASE_SCENES,
    )
}


def fault_in_scene(name: str) -> str | None:
    """What is wrong at the end of a scene, if anything."""
    with quick_times():
        try:
            SCENES[name]()
        except AssertionError as error:
            return str(error) or "an assertion of the core"
    return None
