import pytest

from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.table_transfer import PULLS_SERVED_MAX, PullServer
from meshlb.core.pins.pin import StampClock
from meshlb.counters import MeshCounters
from meshlb.errors import StoreError
from meshlb.model import NodeName
from meshlb.wire.limits import PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import Message, PullChunk, PullRequest
from tests.fakes.pins import DictStore, a_key, a_pin

A = NodeName("a")


class ServedTable:
    """A server of a table in a dict, and streams in lists."""

    def __init__(self) -> None:
        self.table = DictStore()
        self.sent: list[Message] = []
        self.is_full = False
        self.serving = PullServer(LocalTable(A, self.table, self, MeshCounters()), StampClock())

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
