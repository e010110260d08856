"""Postings against members whose streams take them slowly, break, or know none."""

from collections.abc import Callable
from typing import cast

import pytest

from meshlb.cluster.transport.broadcasts import BACKLOG_BYTES_MAX, BestEffortBroadcasts
from meshlb.cluster.transport.link import OUTBOX_LOW_WATER_BYTES, Link
from meshlb.model import NodeName
from meshlb.wire.codec import decode, join
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, Payload
from meshlb.wire.topics import Topic

B, C = NodeName("b"), NodeName("c")
NEWS = Topic("news", Payload)
FULL = [Payload(bytes(PAYLOAD_BYTES_MAX))] * 16
"""One posting of 256 KiB."""


class SlowLink:
    """Takes what is flushed only when told to read."""

    def __init__(self, name: NodeName) -> None:
        self.name = name
        self.is_reading = True
        self.queued: list[bytes] = []
        self.taken: list[bytes] = []

    @property
    def has_outbox_space(self) -> bool:
        return sum(map(len, self.queued)) < OUTBOX_LOW_WATER_BYTES

    def enqueue(self, encoded: bytes) -> None:
        self.queued.append(encoded)

    def flush(self) -> None:
        if self.is_reading:
            self.taken += self.queued
            self.queued.clear()

    def heard(self) -> list[bytes]:
        messages = [decode(join([encoded]))[0] for encoded in self.taken]
        assert all(
            isinstance(each, Broadcast) and each.number == BEST_EFFORT_NUMBER for each in messages
        )
        return [cast("Broadcast", each).payload for each in messages]


class PostingMember:
    def __init__(self, *links: SlowLink) -> None:
        self.links = list(links)
        self.postings = BestEffortBroadcasts(
            lambda: cast("list[Link]", self.links), is_refused=lambda topic: False
        )
        self.greeted: list[NodeName] = []
        self.gone: list[NodeName] = []
        self.postings.watch(opened=self.greeted.append, closed=self.gone.append)

    def post_until(self, is_so: Callable[[], bool]) -> int:
        count = 0
        while not is_so():
            self.postings.post(NEWS, *FULL)
            count += 1
        return count


def test_every_member_gets_each_posting_once_and_in_order() -> None:
    b, c = SlowLink(B), SlowLink(C)
    postings = PostingMember(b, c).postings
    postings.post(NEWS, Payload(b"1"), Payload(b"2"))
    postings.post(NEWS, Payload(b"3"))
    assert b.heard() == c.heard() == [b"1", b"2", b"3"]


def test_one_member_can_be_told_alone() -> None:
    b, c = SlowLink(B), SlowLink(C)
    PostingMember(b, c).postings.post(NEWS, Payload(b"1"), to=C)
    assert (b.heard(), c.heard()) == ([], [b"1"])


def test_a_stream_that_is_not_read_is_given_little_and_the_rest_later() -> None:
    b = SlowLink(B)
    rig = PostingMember(b)
    b.is_reading = False
    for _ in range(8):
        rig.postings.post(NEWS, *FULL)
    assert sum(map(len, b.queued)) < OUTBOX_LOW_WATER_BYTES + 2 * PAYLOAD_BYTES_MAX
    b.is_reading = True
    b.flush()
    rig.postings.resume()
    assert b.heard() == FULL * 8
    assert rig.greeted == []


def test_a_slow_member_misses_postings_and_is_resynchronized_afterwards() -> None:
    b, c = SlowLink(B), SlowLink(C)
    rig = PostingMember(b, c)
    b.is_reading = False
    count = rig.post_until(lambda: rig.postings.missed > 0)
    size_bytes = sum(map(len, FULL)) * count
    assert BACKLOG_BYTES_MAX < size_bytes < BACKLOG_BYTES_MAX + 2 * OUTBOX_LOW_WATER_BYTES
    rig.postings.post(NEWS, Payload(b"missed too"))
    assert rig.postings.missed == 2
    rig.postings.resume()
    assert rig.greeted == []  # it has not read anything yet

    b.is_reading = True
    b.flush()
    rig.postings.resume()
    rig.postings.post(NEWS, Payload(b"heard again"))
    assert rig.greeted == [B]
    assert b.heard()[-1] == b"heard again"
    assert b"missed too" not in b.heard()
    assert c.heard() == FULL * count + [b"missed too", b"heard again"]


def test_queued_postings_are_dropped_when_their_stream_closes() -> None:
    b = SlowLink(B)
    rig = PostingMember(b)
    b.is_reading = False
    rig.post_until(lambda: not b.has_outbox_space)
    rig.postings.post(NEWS, *FULL)
    rig.postings.on_link_closed(B)
    new = SlowLink(B)
    rig.links[:] = [new]
    rig.postings.on_link_opened(B)
    rig.postings.resume()
    assert (new.heard(), rig.greeted, rig.gone) == ([], [B], [B])


def test_postings_of_a_batch_are_flushed_together_and_are_not_overtaken() -> None:
    b = SlowLink(B)
    postings, deferred = PostingMember(b).postings, list[Callable[[], None]]()
    postings.batch(NEWS, deferred.append)
    postings.post(NEWS, Payload(b"1"))
    postings.post(NEWS, Payload(b"2"))
    assert (b.heard(), len(deferred)) == ([], 1)
    deferred.pop()()
    assert b.heard() == [b"1", b"2"]
    postings.post(NEWS, Payload(b"3"))
    postings.post(Topic("other", Payload), Payload(b"4"))
    assert (b.heard(), len(deferred)) == ([b"1", b"2", b"3", b"4"], 1)


def test_a_batch_leaves_room_in_a_stream_that_is_read_and_is_limited_in_one_that_is_not() -> None:
    b, c = SlowLink(B), SlowLink(C)
    postings = PostingMember(b, c).postings
    postings.batch(NEWS, lambda flush: None)
    b.is_reading = False
    for _ in range((BACKLOG_BYTES_MAX + 2 * OUTBOX_LOW_WATER_BYTES) // PAYLOAD_BYTES_MAX):
        postings.post(NEWS, FULL[0])
        assert c.has_outbox_space
    assert postings.missed
    assert sum(map(len, b.queued)) < OUTBOX_LOW_WATER_BYTES + 2 * PAYLOAD_BYTES_MAX


@pytest.mark.plants_bug
def test_a_posting_that_is_too_large_is_dropped_alone_and_not_offered_again() -> None:
    b = SlowLink(B)
    postings = PostingMember(b).postings
    too_large = Payload(bytes(PAYLOAD_BYTES_MAX + 1))
    postings.post(NEWS, Payload(b"1"), too_large, Payload(b"2"))
    assert not postings.offer(NEWS, too_large, [B])
    assert b.heard() == [b"1", b"2"]
