import math

import pytest

from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.table_transfer import (
    CHUNK_PAUSE_S,
    CHUNK_PAUSE_S_MAX,
    PULLS_SERVED_MAX,
    PullServer,
)
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import StampClock
from meshlb.counters import MeshCounters
from meshlb.errors import StoreError
from meshlb.model import BootId, NodeName
from meshlb.wire.limits import PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import Delta, DeltaAck, Message, PullChunk, PullRequest
from tests.fakes.claims import ME, B
from tests.fakes.pins import NOW, DictStore, a_key, a_pin
from tests.unit.cluster.pins.stepped_node import SteppedNode

A = NodeName("a")


class ServedTable:
    """A server of a table in a dict, and streams in lists."""

    def __init__(self) -> None:
        self.table = DictStore()
        self.sent: list[Message] = []
        self.is_full = False
        table = LocalTable(A, self.table, self, MeshCounters())
        log = ReplicationLog(BootId(1))
        log.open(A, 0, 0)
        self.serving = PullServer(table, log, StampClock())

    def send(self, peer: NodeName, message: Message) -> None:
        self.sent.append(message)

    def accepts_more(self, peer: NodeName) -> bool:
        return not self.is_full

    def serve_all(self) -> None:
        while self.serving.serve(table_now=0.0):
            pass


@pytest.fixture
def rig() -> ServedTable:
    return ServedTable()


def test_a_table_is_served_in_chunks_and_only_while_there_is_room(rig: ServedTable) -> None:
    rig.table.update({a_key(n): a_pin() for n in range(PINS_PER_MESSAGE_MAX + 1)})
    rig.serving.on_pull_request(A, PullRequest(9))
    rig.is_full = True
    assert not rig.serving.serve(table_now=0.0), "it is not tried again and again"
    assert rig.sent == []
    rig.is_full = False
    rig.serve_all()
    assert [(len(c.pins), c.last) for c in rig.sent if isinstance(c, PullChunk)] == [
        (PINS_PER_MESSAGE_MAX, False),
        (1, False),
        (0, True),
    ]


def test_a_member_in_sync_gets_a_pause_after_each_full_chunk_also_if_it_owns_no_slots() -> None:
    node = SteppedNode()
    node.turns.is_member_synced.bind(lambda name: name == B)
    node.turns.on_event(ViewChanged((ME,), view_id=8, quorate=True))
    node.pins.update({a_key(n): a_pin() for n in range(PINS_PER_MESSAGE_MAX + 1)})
    node.turns.on_frame(B, [PullRequest(9)])
    for _ in range(3):
        node.turns.run_once()
    assert sum(isinstance(message, PullChunk) for message in node.sent) == 1
    assert node.sent[-1] == Delta(BootId(1), 0, 0, ())
    assert node.turns.counters.deltas_sent == 1
    assert node.turns.pull_server.due_at == NOW + CHUNK_PAUSE_S_MAX
    node.turns.on_frame(B, [DeltaAck(BootId(1), 0)])
    node.turns.run_once()
    assert node.turns.next_deadline() == NOW + CHUNK_PAUSE_S
    while node.turns.pull_server.serve(table_now=NOW + CHUNK_PAUSE_S):
        pass
    assert sum(isinstance(message, PullChunk) for message in node.sent) == 3
    assert node.turns.pull_server.due_at == math.inf


@pytest.mark.parametrize(("answer_s", "next_chunk_s"), [(0.25, 0.75), (2.0, CHUNK_PAUSE_S_MAX)])
def test_a_member_that_merges_slowly_gets_longer_pauses(
    rig: ServedTable, answer_s: float, next_chunk_s: float
) -> None:
    rig.table.update({a_key(n): a_pin() for n in range(PINS_PER_MESSAGE_MAX + 1)})
    rig.serving.on_pull_request(A, PullRequest(9), is_peer_serving=True)
    rig.serve_all()
    rig.serving.on_ack(A, answer_s)
    rig.serving.serve(table_now=answer_s)
    assert [type(message) for message in rig.sent] == [PullChunk, Delta]
    assert rig.serving.due_at == next_chunk_s


def test_only_so_many_peers_are_served_at_a_time(rig: ServedTable) -> None:
    for number in range(PULLS_SERVED_MAX + 1):
        rig.serving.on_pull_request(NodeName(f"n{number}"), PullRequest(1))
    rig.serving.serve(table_now=0.0)
    assert len(rig.sent) == PULLS_SERVED_MAX


def test_a_new_request_takes_the_place_of_the_one_before_and_a_closed_stream_ends_it(
    rig: ServedTable,
) -> None:
    rig.serving.on_pull_request(A, PullRequest(1))
    rig.serving.on_pull_request(A, PullRequest(2))
    rig.serve_all()
    assert rig.sent == [PullChunk(2, (), last=True)]
    rig.serving.on_pull_request(A, PullRequest(3))
    rig.serving.on_stream_closed(A)
    rig.serve_all()
    assert len(rig.sent) == 1


def test_a_table_that_cannot_be_packed_is_sent_in_chunks_at_the_next_request(
    rig: ServedTable,
) -> None:
    def fail(after: object) -> None:
        raise StoreError("too many names")

    rig.table.pack_run = fail
    for request in (1, 2):
        rig.serving.on_pull_request(A, PullRequest(request, packed=True))
        rig.serve_all()
    assert rig.sent == [PullChunk(2, (), last=True)]
