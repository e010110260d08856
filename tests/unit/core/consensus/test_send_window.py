"""Writes of large values take turns, and neither delay small ones nor fail for the wait."""

import pytest

from meshlb.core.consensus.attempt import RESEND_S
from meshlb.core.consensus.events import PeerMessages
from meshlb.core.consensus.proposer import CHANGE_TIMEOUT_S
from meshlb.core.consensus.send_window import (
    MEDIUM_VALUE_BYTES_MAX,
    TURN_WAIT_S_MAX,
    WINDOW_BYTES,
)
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.model import NodeName
from meshlb.wire.values import Accept, Prepare, ValuesPart
from tests.fakes.voters import PENDING, Cluster

A, B = map(NodeName, "ab")
LARGE = Value(bytes(VALUE_BYTES_MAX))
AT_ONCE = WINDOW_BYTES // VALUE_BYTES_MAX


def begin_writes(cluster: Cluster, count: int) -> list[int]:
    """Let a write `count` large values, while the other members receive nothing."""
    cluster.deaf = "bc"
    cluster.sent.clear()
    return [cluster.begin("a", b"%d" % key, lambda old: (LARGE, "done")) for key in range(count)]


def deliver_to_b(cluster: Cluster) -> None:
    """Let b answer the requests that are on their way, and not those that follow from that."""
    requests = [each for each in cluster.sent if isinstance(each, Prepare | Accept | ValuesPart)]
    cluster.sent.clear()
    once_each = {id(request): request for request in requests}
    cluster.tell(B, PeerMessages(A, tuple(once_each.values())))


def test_large_writes_take_turns_and_smaller_ones_pass_them() -> None:
    cluster = Cluster("abc")
    tokens = begin_writes(cluster, 10)
    assert len({request.key for request in cluster.all(Prepare)}) == AT_ONCE

    cluster.deaf = ""
    assert cluster.put("a", b"small", Value(b"1")) is None
    assert cluster.put("a", b"medium", Value(bytes(MEDIUM_VALUE_BYTES_MAX))) is None
    assert {cluster.answer(token) for token in tokens} == {PENDING}
    cluster.run(RESEND_S, step_s=0.1)
    assert {cluster.answer(token) for token in tokens} == {"done"}


def test_the_deletion_of_large_values_at_another_member_takes_turns() -> None:
    cluster = Cluster("abc")
    for key in range(5):
        cluster.put("b", b"%d" % key, LARGE)
    cluster.deaf = "bc"
    cluster.sent.clear()
    for key in range(5):
        cluster.begin("a", b"%d" % key, lambda old: (None, None))
    assert len({request.key for request in cluster.all(Prepare)}) == AT_ONCE


@pytest.mark.parametrize(("count", "is_too_many"), [(10, False), (40, True)])
def test_the_wait_behind_writes_that_succeed_has_its_own_limit(
    count: int, is_too_many: bool
) -> None:
    cluster = Cluster("abc")
    tokens = begin_writes(cluster, count)
    for _ in range(round(TURN_WAIT_S_MAX + CHANGE_TIMEOUT_S) + 2):
        cluster.run(1.0)
        deliver_to_b(cluster)
    assert {cluster.answer(token) for token in tokens[:10]} == {"done"}
    assert cluster.answer(tokens[-1]).startswith("too many large values") == is_too_many


def test_a_write_that_has_used_up_its_wait_sends_nothing() -> None:
    cluster = Cluster("abc")
    for key in range(60):  # After this, a's next write of a key needs no Prepare.
        cluster.put("a", b"%d" % key, Value(b"small"))
    tokens = begin_writes(cluster, 60)
    for _ in range(round(TURN_WAIT_S_MAX + CHANGE_TIMEOUT_S) + 2):
        cluster.run(1.0)
        deliver_to_b(cluster)
    assert {cluster.answer(token).rpartition("; ")[2] for token in tokens} == {
        "done",
        "nothing was changed",
    }


def test_writes_that_wait_for_a_turn_fail_in_time_if_no_voter_answers() -> None:
    cluster = Cluster("abc")
    tokens = begin_writes(cluster, 10)
    cluster.run(CHANGE_TIMEOUT_S)
    answers = {cluster.answer(token) for token in tokens}
    assert answers == {"too few members answer; nothing was changed"}
    cluster.deaf = ""
    assert cluster.put("a", b"next", LARGE) is None


def test_a_large_accept_is_not_repeated_while_it_may_be_on_its_way() -> None:
    cluster = Cluster("abc")
    (token,) = begin_writes(cluster, 1)
    deliver_to_b(cluster)
    parts = cluster.all(ValuesPart)
    assert len(parts) == 2 * len({id(part) for part in parts}), "b and c share the parts"
    cluster.run(1.5 * RESEND_S)
    assert len(cluster.all(ValuesPart)) == len(parts)
    cluster.deaf = ""
    cluster.run(RESEND_S)
    assert cluster.answer(token) == "done"
