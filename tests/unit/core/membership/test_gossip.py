from meshlb.core.membership.gossip import (
    TRANSMISSIONS_MIN,
    BroadcastQueue,
    size_bound_bytes,
    transmissions_for,
)
from meshlb.model import NodeName
from meshlb.wire.codec import encode_message
from meshlb.wire.messages import Ack, Nack, Ping, PingRequest, PushPull
from tests.fakes.swim import address_of, told

SIZE_BYTES = size_bound_bytes(told("b"))


def queue_of(*names):
    queue = BroadcastQueue()
    for name in names:
        queue.push(told(name))
    return queue


def names(updates):
    return [update.name for update in updates]


def test_news_that_was_told_less_often_goes_before_newer_news():
    queue = queue_of("b")
    queue.pop(budget_bytes=1000, member_count=4)
    queue.push(told("c"))
    queue.pop(budget_bytes=SIZE_BYTES, member_count=4)
    queue.pop(budget_bytes=SIZE_BYTES, member_count=4)
    queue.push(told("d"))
    assert names(queue.pop(budget_bytes=3 * SIZE_BYTES, member_count=4)) == ["d", "b", "c"]


def test_a_packet_takes_as_many_updates_as_fit():
    queue = queue_of(*"bcd")
    assert len(queue.pop(budget_bytes=3 * SIZE_BYTES - 1, member_count=4)) == 2
    assert queue.pop(budget_bytes=SIZE_BYTES - 1, member_count=4) == []


def test_an_update_is_gossiped_a_bounded_number_of_times():
    queue = queue_of("b")
    told_times = 0
    while queue.pop(budget_bytes=1000, member_count=3):
        told_times += 1
    assert told_times == TRANSMISSIONS_MIN


def test_larger_clusters_hear_it_more_often():
    assert transmissions_for(2) == transmissions_for(8) == TRANSMISSIONS_MIN
    assert TRANSMISSIONS_MIN < transmissions_for(32) < transmissions_for(128)


def test_the_size_estimate_is_never_below_the_encoded_size():
    long = NodeName("n" * 63)
    big = told("b", name=long, reporter=long, incarnation=2**63, boot_id=2**64 - 1)
    for message in (
        big,
        told("b"),
        Ping(2**32, long),
        PingRequest(2**32, long, address_of("b")),
        Ack(2**32),
        Nack(2**32),
        PushPull((big,) * 20, True),
    ):
        assert size_bound_bytes(message) >= len(encode_message(message))
