import pytest

from meshlb.core.membership.gossip import Outbox, size_bound_bytes
from meshlb.core.membership.members import View
from meshlb.model import NodeName
from meshlb.wire.limits import DATAGRAM_PLAIN_BYTES_MAX
from meshlb.wire.messages import Ack, Ping
from tests.fakes.swim import SUSPECT, address_of, member, told

B, C = NodeName("b"), NodeName("c")


@pytest.fixture
def view():
    return View(member("a"))


def test_a_datagram_never_exceeds_the_packet_size(view):
    outbox = Outbox(view)
    for name in "bcdefghijklmnopqrstuvwxyz":
        outbox.gossip(told(name))
    outbox.send_datagram(address_of("b"), B, Ack(1))
    (sent,) = outbox.drain()
    size_bytes = sum(map(size_bound_bytes, sent.messages))
    assert size_bytes <= DATAGRAM_PLAIN_BYTES_MAX < size_bytes + size_bound_bytes(told("z"))


def test_a_suspicion_goes_to_the_suspect_ahead_of_other_gossip(view):
    view.apply(told("b", SUSPECT), 0.0)
    outbox = Outbox(view)
    for name in "cdefghijklmnopqrstuvwxyz":
        outbox.gossip(told(name))
    outbox.send_datagram(address_of("b"), B, Ping(1, B))
    (sent,) = outbox.drain()
    assert sent.messages[:2] == (Ping(1, B), told("b", SUSPECT))
    assert sum(map(size_bound_bytes, sent.messages)) <= DATAGRAM_PLAIN_BYTES_MAX
