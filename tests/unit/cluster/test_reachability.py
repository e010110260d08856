"""Who hears probes and answers over streams alone has an address that leads nowhere."""

from structlog.testing import capture_logs

from meshlb.cluster.transport.datagrams import PROBE_GAP_S_MIN, TCP_PROBES_TO_WARN, Reachability
from meshlb.core.membership.timings import LAN
from meshlb.model import Address, NodeName
from meshlb.wire.messages import Ack, Message, Ping
from tests.fakes.swim import membership, open_stream, sent_to

ME, ITS = Address("192.0.2.1", 7946), Address("192.0.2.2", 7946)
A, B = NodeName("a"), NodeName("b")
PING, ACK = Ping(1, NodeName("me")), Ack(1)


def told(known: Reachability, peer: NodeName, *messages: Message, begins: float = 0.0) -> list[str]:
    """The addresses that are named while these come over the stream, one after the other."""
    with capture_logs() as lines:
        for turn, message in enumerate(messages):
            known.on_tcp_messages(peer, ITS, [message], begins + turn * PROBE_GAP_S_MIN * 2)
    return [line["address"] for line in lines]


def test_each_unreachable_address_is_reported_once() -> None:
    known = Reachability(ME)
    assert told(known, A, *[PING] * (TCP_PROBES_TO_WARN - 1)) == []
    assert told(known, A, *[PING] * 9, begins=9) == [str(ME)]
    assert told(known, B, *[PING] * 9) == []  # It is this node's address all the same.
    assert told(known, A, *[ACK] * 9) == [str(ITS)]


def test_a_datagram_now_and_then_is_enough() -> None:
    known = Reachability(ME)
    for message in (PING, ACK):
        for round_number in range(5):
            some = [message] * (TCP_PROBES_TO_WARN - 1)
            assert told(known, A, *some, begins=round_number * 9) == []
            known.on_udp_messages(A, [message])


def test_a_node_that_reads_late_finds_the_datagrams_later_still() -> None:
    known = Reachability(ME)
    with capture_logs() as lines:
        known.on_tcp_messages(A, ITS, [PING, ACK] * TCP_PROBES_TO_WARN, 0.0)
    assert lines == []


def test_a_new_stream_resets_the_reachability_state() -> None:
    known = Reachability(ME)
    for begins in (0, 9):
        assert told(known, A, *[ACK] * TCP_PROBES_TO_WARN, begins=begins) == [str(ITS)]
        known.forget(A)


def test_voters_ask_each_other_by_stream_also_where_datagrams_pass() -> None:
    node, known = membership("a"), Reachability(ME)
    open_stream(node, "b")
    asked = node.set_voters([A, B], [A, B], 0.0)
    for turn in range(TCP_PROBES_TO_WARN):
        asked += node.handle_timer(turn * LAN.suspicion_s)
    questions = [m for m in sent_to(asked, "b") if isinstance(m, Ping)]
    assert len(questions) >= TCP_PROBES_TO_WARN
    assert told(known, B, *questions) == []
    assert told(known, B, *[Ack(question.seq) for question in questions], begins=9) == []
