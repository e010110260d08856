from structlog.testing import capture_logs

from meshlb.cluster.transport.links import REFUSAL_LOG_EVERY_S, REFUSING_ADDRESSES_MAX, RefusalLog
from meshlb.counters import MeshCounters
from meshlb.model import Address, NodeName
from meshlb.wire.refusal import Refusal

HERE, THERE = Address("10.0.0.1", 1), Address("10.0.0.2", 1)


def test_a_refused_node_says_so_once_and_again_when_something_changed() -> None:
    counters = MeshCounters()
    log = RefusalLog(counters)
    with capture_logs() as lines:
        for _ in range(3):
            log.refused_by(HERE, Refusal.OTHER_SECRET)
        log.refused_by(HERE, Refusal.OTHER_CLUSTER)
        log.admitted_by(HERE)
        log.refused_by(HERE, Refusal.OTHER_CLUSTER)
        log.refused_by(THERE, Refusal.OTHER_CLUSTER)
    assert [(line["log_level"], line["member"], line["reason"]) for line in lines] == [
        ("error", "10.0.0.1:1", "other-secret"),
        ("error", "10.0.0.1:1", "other-cluster"),
        ("error", "10.0.0.1:1", "other-cluster"),
        ("error", "10.0.0.2:1", "other-cluster"),
    ]
    assert counters.refused_by_peers == {"other-secret": 3, "other-cluster": 3}


def test_refusals_are_counted_each_time_and_logged_once_a_minute() -> None:
    counters = MeshCounters()
    log = RefusalLog(counters)
    with capture_logs() as lines:
        for now in (
            0.0,
            1.0,
            REFUSAL_LOG_EVERY_S - 0.1,
            REFUSAL_LOG_EVERY_S,
            REFUSAL_LOG_EVERY_S + 1,
        ):
            log.refused_peer(HERE, Refusal.NAME_TAKEN, NodeName("b"), now=now)
    assert [line["times"] for line in lines] == [1, 4]
    assert counters.handshakes_refused == {"name-taken": 5}


def test_a_node_that_dials_itself_or_a_linked_member_is_no_news() -> None:
    log = RefusalLog(MeshCounters())
    with capture_logs() as lines:
        for reason in (Refusal.SELF, Refusal.LINKED):
            log.refused_by(HERE, reason)
            log.refused_peer(HERE, reason, None, now=0.0)
    assert lines == []


def test_addresses_are_bounded_and_the_oldest_makes_room() -> None:
    log = RefusalLog(MeshCounters())
    with capture_logs() as lines:
        for number in range(REFUSING_ADDRESSES_MAX + 1):
            log.refused_by(Address("10.0.0.1", number), Refusal.TOO_MANY)
        lines.clear()
        log.refused_by(Address("10.0.0.1", 5), Refusal.TOO_MANY)
        assert lines == []
        log.refused_by(Address("10.0.0.1", 0), Refusal.TOO_MANY)
    assert len(lines) == 1
