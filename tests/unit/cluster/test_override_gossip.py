"""How an operator's override gets around; messages are carried by hand."""

from typing import cast

from structlog.testing import capture_logs

from meshlb.cluster.transport.link import Link
from meshlb.wire.codec import encode
from meshlb.wire.messages import Message, Payload, SettingOverride
from meshlb.wire.versions import OUR_VERSIONS
from tests.unit.cluster.saved_state import OVERRIDE, B, C, GossipingMember


class Outbox:
    """What a new stream is given first."""

    name, dialect = C, OUR_VERSIONS.negotiate(OUR_VERSIONS)

    def __init__(self) -> None:
        self.sent: list[Message] = []

    def send(self, *messages: Message) -> None:
        self.sent += messages


def test_a_new_override_is_gossiped_once_to_all_but_its_sender() -> None:
    member = GossipingMember()
    for _ in range(2):
        member.gossip.receive(C, [OVERRIDE])
    assert member.news == [OVERRIDE]
    assert member.told == [(OVERRIDE, C)]


def test_an_override_is_on_disk_before_it_is_acknowledged() -> None:
    member = GossipingMember()
    member.broadcast(encode([OVERRIDE]))
    assert member.saved == [(OVERRIDE,)]
    assert [peer for peer, _ in member.answered] == [B]


def test_a_new_stream_gets_all_overrides() -> None:
    member, outbox = GossipingMember(), Outbox()
    member.gossip.receive(B, [OVERRIDE])
    member.gossip.send_all(cast("Link", outbox))
    assert outbox.sent == [OVERRIDE]


def test_a_malformed_broadcast_changes_nothing() -> None:
    member = GossipingMember()
    with capture_logs() as lines:
        member.broadcast(b"\xc1")
    assert [line["log_level"] for line in lines] == ["warning"]
    assert (member.news, member.saved) == ([], [])


def test_a_setting_travels_like_a_state_even_if_it_is_unknown() -> None:
    member, outbox = GossipingMember(), Outbox()
    override = SettingOverride("of-a-later-release", "app", "", Payload(b"\x01"), 7, B)
    member.broadcast(encode([override]))
    member.gossip.send_all(cast("Link", outbox))
    assert member.news == outbox.sent == [override]
    assert (member.told, member.saved) == ([(override, B)], [(override,)])
