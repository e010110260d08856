"""What a turn says, on its way to the links."""

import pytest

from meshlb.cluster.transport.links import LinkStreams
from meshlb.model import NodeName
from meshlb.wire.codec import encode_message
from meshlb.wire.messages import PullRequest, ViewMarker

B, C = NodeName("node-b"), NodeName("node-c")


class Link:
    """Keeps what it is given, in the order of flushes."""

    def __init__(self) -> None:
        self.queued: list[bytes] = []
        self.left: list[bytes] = []

    def supports(self, kind: type) -> bool:
        return kind is ViewMarker

    def send_encoded(self, encoded: list[bytes]) -> None:
        self.queued += encoded
        self.flush()

    def flush(self) -> None:
        self.left += self.queued
        self.queued.clear()


class Links:
    """One link to each of two members."""

    def __init__(self) -> None:
        self.by_name = {B: Link(), C: Link()}

    def to(self, name: NodeName) -> Link | None:
        return self.by_name.get(name)


def streams(links: Links) -> LinkStreams:
    made = LinkStreams()
    made.links = links
    return made


def test_buffered_messages_are_sent_only_by_the_flush_of_their_own_turn() -> None:
    links = Links()
    said = streams(links)
    said.send(B, ViewMarker(1))
    links.by_name[B].flush()
    assert not links.by_name[B].left
    said.flush()
    assert links.by_name[B].left == [encode_message(ViewMarker(1))]


def test_a_message_for_two_is_encoded_once() -> None:
    links = Links()
    said = streams(links)
    marker = ViewMarker(1)
    said.send(B, marker)
    said.send(C, marker)
    said.flush()
    assert links.by_name[B].left[0] is links.by_name[C].left[0]


def test_messages_buffered_for_a_link_are_not_sent_on_its_replacement() -> None:
    links = Links()
    said = streams(links)
    said.send(B, ViewMarker(1))
    old, links.by_name[B] = links.by_name[B], Link()
    said.send(B, ViewMarker(2))
    said.flush()
    assert old.left == [encode_message(ViewMarker(1))]
    assert links.by_name[B].left == [encode_message(ViewMarker(2))]


def test_messages_for_unknown_peers_or_unsupported_by_the_peer_are_dropped() -> None:
    said = streams(Links())
    said.send(NodeName("stranger"), ViewMarker(1))
    said.send(B, PullRequest(1))
    said.flush()
    assert not said.accepts_more(NodeName("stranger"))


@pytest.mark.plants_bug
def test_a_message_beyond_the_limits_is_dropped_and_the_others_are_sent() -> None:
    links = Links()
    said = streams(links)
    said.send(B, ViewMarker(2**64))
    said.send(B, ViewMarker(1))
    said.flush()
    assert links.by_name[B].left == [encode_message(ViewMarker(1))]
