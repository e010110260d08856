"""A starting member of an older release gets this node's table only after it has given its own."""

from meshlb.cluster.compat.table_rescue import RESCUE_REQUEST, TableRescue
from meshlb.core.pins.pin import record_from_pin
from meshlb.wire.messages import Message, PullChunk, PullRequest
from tests.fakes.claims import B
from tests.fakes.pins import NOW, a_key, a_pin
from tests.fakes.swim import membership
from tests.unit.cluster.pins.stepped_node import SteppedNode

REQUEST = PullRequest(1, packed=True)
CHUNK = PullChunk(RESCUE_REQUEST, (record_from_pin(a_key(), a_pin(), now=NOW),), last=False)
END = PullChunk(RESCUE_REQUEST, (), last=True)


class Node:
    """A node with a new stream to B, which runs an older release."""

    def __init__(self, *, is_synced: bool = True, has_met: bool = False) -> None:
        self.world = SteppedNode()
        self.sent: list[Message] = []
        view = membership()
        if is_synced:
            view.set_synced(0.0)
        self.world.turns.replication.absence.streaks.note_majority(NOW, [B] if has_met else [])
        self.rescue = TableRescue(view, self.world.turns, lambda _, sent: self.sent.extend(sent))
        self.rescue.on_stream_opened(B, is_older_release=True)


def test_the_request_is_answered_once_the_pins_of_the_peer_are_in_the_table() -> None:
    node = Node()
    assert node.rescue.intercept(B, [REQUEST, CHUNK]) == []
    assert node.sent == [PullRequest(RESCUE_REQUEST)]
    again = PullRequest(2, packed=True)  # The first request has timed out.
    assert node.rescue.intercept(B, [again]) == []
    assert node.rescue.intercept(B, [END]) == [again]
    assert node.world.pins[a_key()] == a_pin()


def test_a_peer_that_sends_no_table_is_answered_when_it_asks_again() -> None:
    assert Node().rescue.intercept(B, [REQUEST, PullRequest(2)]) == [PullRequest(2)]


def test_a_peer_that_this_node_has_seen_go_is_answered_at_once() -> None:
    assert Node(has_met=True).rescue.intercept(B, [REQUEST]) == [REQUEST]


def test_a_node_that_is_not_in_sync_answers_at_once() -> None:
    assert Node(is_synced=False).rescue.intercept(B, [REQUEST]) == [REQUEST]
