from types import SimpleNamespace

import msgpack
import pytest
from structlog.testing import capture_logs

from meshlb.cluster.fitness import NO_TRANSPORT, PADDING, Fitness
from meshlb.core.fitness.checks import ALL_DUTIES, Check, Reading
from meshlb.core.fitness.peer_paths import FIRST_TEST_SEQ
from meshlb.core.fitness.reports import Load, WireReport
from meshlb.core.membership.ties import Tie
from meshlb.core.membership.timings import LAN
from meshlb.wire.codec import encode
from meshlb.wire.limits import DATAGRAM_PLAIN_BYTES_MAX, NAME_BYTES_MAX
from meshlb.wire.messages import Ack, Ping
from tests.fakes.collaborators import GIVES_UP_DUTIES
from tests.fakes.fit_cluster import FitCluster
from tests.fakes.mesh import a_member


def sick_pair() -> FitCluster:
    cluster = FitCluster("ab")
    cluster.fail("a", Check.CLIENT_LINK)
    assert cluster.run(5) == "a"
    return cluster


def test_each_node_logs_a_duty_that_moves() -> None:
    with capture_logs() as lines:
        cluster = sick_pair()
        cluster.drained.add("b")
        cluster.run(3)
    assert [(line["event"], line["member"], line.get("reason")) for line in lines] == [
        *[("node gave up duties", "a", "client-link")] * 2,
        *[("node took duties back", "a", None)] * 2,
    ]


@pytest.mark.parametrize("name", "ab")
def test_an_upgrade_of_either_node_moves_no_duty(name: str) -> None:
    cluster = sick_pair()
    cluster.fail("a")
    cluster.run(30)
    moves = cluster.moves
    cluster.nodes[name].freeze_for_upgrade()
    cluster.drained.add(name)
    cluster.run(2)
    cluster.start(name, msgpack.unpackb(msgpack.packb(cluster.nodes[name].pack())))
    cluster.run(2)
    cluster.drained.clear()
    assert (cluster.run(20), cluster.moves) == ("a", moves)
    assert cluster.run(12) == ""


def test_a_member_serves_unless_it_is_sick_or_drained() -> None:
    cluster = FitCluster("abcd")
    cluster.fail("a", Check.CLIENT_LINK)
    cluster.drained.add("b")
    cluster.run(5)
    assert [*filter(cluster.nodes["d"].is_serving, "abc")] == ["c"]


@pytest.mark.parametrize(("stands_aside", "sick"), [(False, "a"), (True, "")])
def test_duties_move_across_a_tie_but_not_to_a_member_that_stands_aside(stands_aside, sick) -> None:
    cluster = FitCluster("ab")
    cluster.change("b", stands_aside=stands_aside)
    cluster.nodes["a"].tie = Tie(frozenset("a"), frozenset("b"))
    cluster.fail("a", Check.CLIENT_LINK)
    assert cluster.run(5) == sick


@pytest.mark.parametrize(
    ("author", "boot_id", "serial", "is_kept"),
    [
        ("b", 2, 9, True),
        ("b", 2, 0, False),
        ("b", 1, 9, False),
        ("a", 2, 9, False),
        ("x", 2, 9, False),
    ],
)
def test_stale_and_foreign_reports_change_nothing(author, boot_id, serial, is_kept) -> None:
    node = FitCluster().nodes["a"]
    node.receive("c", WireReport(author, boot_id, serial, 0, ALL_DUTIES, (), (), None))
    assert bool(node.given_up(author)) == is_kept


def test_one_members_accusations_cost_no_other_a_duty() -> None:
    cluster = FitCluster()
    pick, numbers = cluster.rng.choice, [0, 1, 500, 2**64 - 1]

    def trouble() -> tuple[str, str]:
        return pick([*Check, "?"]), pick(["", "x"])

    for serial in range(100, 115):
        readings = [(pick("abcx"), *trouble(), True, pick(numbers), "\x1b") for _ in range(12)]
        reasons = [(tuple(pick(["", "a", "ac", "cx"])), *trouble(), 1, "", pick(numbers), True)]
        load = Load(*(pick(numbers) for _ in range(3)), has_cpu_surge=pick([True, False]))
        for name in "ab":
            posting = WireReport("c", 2, serial, pick(numbers), 0, readings, reasons, load)
            cluster.nodes[name].receive("c", posting)
        cluster.run(9)
    assert not cluster.moves


def test_numbers_that_waver_are_not_sent_again() -> None:
    cluster, sent = FitCluster(), []
    for amount in (300, 280, 330, 900):
        cluster.readings["a"] = [Reading("a", Check.LINE_SLOW, amount=amount)]
        cluster.run(8)
        sent.append(cluster.postings)
    assert sent[0] == sent[2] < sent[3]
    assert cluster.nodes["b"].diagnoses()[0].amount == 900


def test_a_test_of_the_line_is_answered_and_kept_from_the_membership() -> None:
    me, sent = a_member("a"), []
    transport = NO_TRANSPORT._replace(datagram=lambda to, messages: sent.extend(messages))
    node = Fitness(SimpleNamespace(me=me, timings=LAN), lambda: 0.0, transport)
    node.policy.bind(GIVES_UP_DUTIES)
    assert not node.consume_path_test("b", me.address, (Ping(1, "a"),))
    assert node.consume_path_test("b", me.address, (Ping(FIRST_TEST_SEQ, "a"),))
    assert sent == [Ack(FIRST_TEST_SEQ)]


def test_a_large_ping_is_one_datagram() -> None:
    ping = Ping(FIRST_TEST_SEQ, "n" * NAME_BYTES_MAX)
    assert len(encode([ping, PADDING])) + 2 <= DATAGRAM_PLAIN_BYTES_MAX
