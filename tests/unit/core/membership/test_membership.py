from dataclasses import replace

import pytest

from meshlb.core.membership.events import (
    DialAddress,
    Lagged,
    MemberChanged,
    PeerRefused,
    SendDatagram,
    SendStream,
    StreamClosed,
    StreamReceived,
)
from meshlb.core.membership.founding import VACANT_AFTER_S
from meshlb.core.membership.members import INCARNATION_MAX, MEMBERS_MAX
from meshlb.core.membership.timings import LAN
from meshlb.model import Address, BootId, NodeName
from meshlb.wire.messages import Ack, MemberUpdate, Nack, Ping, PingRequest, PushPull, ViewMarker
from meshlb.wire.refusal import Refusal
from tests.fakes.swim import (
    ALIVE,
    DEAD,
    LEFT,
    SUSPECT,
    address_of,
    knowing,
    membership,
    only,
    open_stream,
    reasons,
    run,
    sent_to,
    state_of,
    tell,
    told,
)

ELSEWHERE = Address("10.9.9.9", 7946)


class TestJoining:
    def test_seeds_are_contacted_at_once_and_for_ever(self):
        machine = membership(seeds=[address_of("b"), address_of("a")])
        assert only(DialAddress, machine.handle_timer(0.0)) == [DialAddress(address_of("b"))]
        assert len(only(DialAddress, run(machine, 600.0))) > 60

    def test_a_member_is_dialled_only_while_no_stream_reaches_it(self):
        machine = knowing("b")
        open_stream(machine, "b")
        machine.receive(StreamClosed(NodeName("b")), 0.0)
        assert only(DialAddress, run(machine, 0.0)) == [DialAddress(address_of("b"))]
        machine = knowing("b")
        machine.receive(StreamClosed(NodeName("b")), 0.0)
        open_stream(machine, "b")
        assert only(DialAddress, run(machine, 0.0)) == []

    def test_seeds_may_change_at_any_time(self):
        machine = membership()
        machine.set_seeds([address_of("c")], 5.0)
        assert DialAddress(address_of("c")) in run(machine, 5.0)

    def test_an_address_at_which_nobody_was_met_is_known_until_it_is_expected_no_more(self):
        machine = membership(seeds=[ELSEWHERE, address_of("b")])
        open_stream(machine, "b")
        machine.receive(StreamReceived(NodeName("b"), (PushPull((told("b"),), False),)), 1.0)
        assert machine.unmet_seeds == {ELSEWHERE}
        machine.set_seeds([address_of("b")], 5.0)
        assert not machine.unmet_seeds

    def test_a_stream_begins_with_the_whole_view(self):
        machine = knowing("b")
        effects = open_stream(machine, "c")
        assert effects == [
            SendStream(NodeName("c"), (PushPull((machine.me.to_update(), told("b")), False),))
        ]

    def test_the_first_to_meet_a_newcomer_announces_it_on_all_streams(self):
        machine = knowing("b", "c")
        open_stream(machine, "b")
        open_stream(machine, "c")
        effects = machine.receive(
            StreamReceived(NodeName("d"), (PushPull((told("d"),), False),)), 1.0
        )
        assert reasons(effects) == [("d", "joined")]
        assert sent_to(effects, "b") == sent_to(effects, "c") == [told("d")]

    def test_hearsay_of_a_newcomer_is_not_told_to_all_streams_again(self):
        machine = knowing("b", "c")
        open_stream(machine, "c")
        effects = tell(machine, "b", told("d"))
        assert reasons(effects) == [("d", "joined")]
        assert only(SendStream, effects) == []

    def test_a_push_pull_that_wants_a_reply_gets_one(self):
        machine = knowing("b")
        effects = machine.receive(StreamReceived(NodeName("b"), (PushPull((), True),)), 1.0)
        assert sent_to(effects, "b") == [PushPull((machine.me.to_update(), told("b")), False)]

    def test_views_are_exchanged_from_time_to_time(self):
        machine = knowing("b")
        open_stream(machine, "b")
        sent = sent_to(run(machine, 2 * LAN.push_pull_interval_s), "b")
        assert any(isinstance(message, PushPull) and message.wants_reply for message in sent)

    def test_a_full_view_refuses_a_newcomer(self):
        machine = membership()
        for i in range(MEMBERS_MAX - 1):
            name = NodeName(f"x{i}")
            tell(machine, name, told("x", name=name), source=ELSEWHERE)
        assert tell(machine, "b", told("b")) == [PeerRefused(NodeName("b"), Refusal.CLUSTER_FULL)]
        newcomer = {"name": NodeName("b"), "boot_id": BootId(1), "address": address_of("b")}
        assert machine.refusal(**newcomer) is Refusal.CLUSTER_FULL
        assert len(machine.members()) == MEMBERS_MAX


class TestPings:
    def test_a_ping_is_answered_the_way_it_came(self):
        machine = knowing("b")
        assert sent_to(tell(machine, "b", Ping(5, NodeName("a"))), "b")[0] == Ack(5)
        on_stream = machine.receive(StreamReceived(NodeName("b"), (Ping(6, NodeName("a")),)), 1.0)
        assert on_stream == [SendStream(NodeName("b"), (Ack(6),))]

    def test_a_ping_for_somebody_else_is_not_answered(self):
        assert tell(knowing("b"), "b", Ping(5, NodeName("z"))) == []

    def test_a_stranger_gets_an_answer_and_learns_who_we_are(self):
        machine = membership()
        effects = tell(machine, "z", Ping(5, NodeName("a")), source=ELSEWHERE)
        assert sent_to(effects, "z") == [Ack(5), machine.me.to_update()]
        assert len(machine.members()) == 1

    def test_answers_and_requests_of_strangers_change_nothing(self):
        machine = membership()
        request = PingRequest(1, NodeName("b"), address_of("b"))
        assert tell(machine, "z", Ack(1), Nack(1), request) == []

    def test_a_member_gets_a_ping_made_for_it(self):
        machine = knowing("b", "c")
        effects = tell(machine, "b", PingRequest(7, NodeName("c"), address_of("c")))
        (ping,) = [m for m in sent_to(effects, "c") if isinstance(m, Ping)]
        assert Ack(7) in sent_to(tell(machine, "c", Ack(ping.seq)), "b")


class TestDeath:
    def test_a_silent_member_is_suspected_then_dead_and_contacted_for_ever(self):
        machine = knowing("b")
        effects = run(machine, 10.0)
        assert reasons(effects) == [("b", "suspected"), ("b", "died")]
        assert len(only(DialAddress, run(machine, 600.0))) > 60

    def test_all_streams_hear_of_a_suspicion_and_of_a_death_at_once(self):
        machine = knowing("b", "c")
        open_stream(machine, "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        effects = run(machine, 30.0)
        heard = [
            m.state for m in sent_to(only(SendStream, effects), "c") if isinstance(m, MemberUpdate)
        ]
        assert heard[:2] == [SUSPECT, DEAD]

    def test_a_suspect_that_speaks_is_told_that_it_is_suspected(self):
        machine = knowing("b", "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        effects = tell(machine, "b", Ping(1, NodeName("a")))
        assert told("b", SUSPECT, reporter=NodeName("c")) in sent_to(effects, "b")

    def test_a_dead_member_that_speaks_is_told_and_returns_by_refuting(self):
        machine = knowing("b")
        run(machine, 10.0)
        verdict = told("b", DEAD, reporter=NodeName("a"))
        assert verdict in sent_to(tell(machine, "b", now=11.0), "b")
        effects = tell(machine, "b", told("b", ALIVE, 2), now=11.0)
        assert reasons(effects) == [("b", "returned")]
        assert state_of(machine, "b") is ALIVE

    def test_a_member_that_speaks_on_its_stream_is_not_suspected_for_lost_pings(self):
        machine = knowing("b")
        for tenth in range(100):
            run(machine, tenth / 10)
            machine.receive(StreamReceived(NodeName("b"), ()), tenth / 10)
        assert state_of(machine, "b") is ALIVE

    def test_a_closed_stream_makes_us_look_at_once(self):
        machine = knowing("b", "c", "d")
        open_stream(machine, "d")
        machine.receive(StreamClosed(NodeName("d")), 0.0)
        assert sent_to(run(machine, LAN.probe_interval_s), "d")[0].target == "d"

    def test_an_operator_may_let_a_dead_member_count_as_gone(self):
        machine = knowing("b")
        run(machine, 10.0)
        machine.set_synced(10.0)
        assert not machine.ownership.quorate
        assert reasons(machine.forget(NodeName("b"), 11.0)) == [("b", "left")]
        assert machine.ownership.quorate

    def test_a_live_member_cannot_be_forgotten(self):
        machine = knowing("b")
        assert machine.forget(NodeName("b"), 1.0) == []
        assert state_of(machine, "b") is ALIVE


class TestLeaving:
    def test_leaving_is_announced_at_once_by_stream_or_datagram(self):
        machine = knowing("b", "c")
        open_stream(machine, "b")
        effects = machine.leave(5.0)
        goodbye = told("a", LEFT)
        assert goodbye in sent_to(effects, "b")
        assert goodbye in sent_to(effects, "c")

    def test_a_node_that_left_ignores_all_events(self):
        machine = knowing("b")
        machine.leave(5.0)
        assert machine.next_deadline() is None
        assert machine.handle_timer(6.0) == []
        assert tell(machine, "b", told("a", LEFT), Ping(1, NodeName("a"))) == []
        assert machine.leave(7.0) == []

    def test_a_member_that_left_is_neither_suspected_nor_counted(self):
        machine = knowing("b")
        machine.set_synced(0.0)
        assert reasons(tell(machine, "b", told("b", LEFT))) == [("b", "left")]
        assert only(MemberChanged, run(machine, 60.0)) == []
        assert machine.ownership.quorate


class TestLag:
    def test_a_standstill_of_our_own_voids_suspicions_and_kills_nobody(self):
        machine = knowing("b", "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        effects = machine.handle_timer(60.0)
        assert only(MemberChanged, effects) == []
        assert state_of(machine, "b") is SUSPECT
        assert sent_to(effects, "b")[0] == Ping(1, NodeName("b"))

    def test_a_member_that_was_dead_all_the_time_is_still_found_out(self):
        machine = knowing("b", "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        machine.handle_timer(60.0)
        assert ("b", "died") in reasons(run(machine, 80.0))

    def test_a_lag_before_the_verdict_postpones_it(self):
        effects = {}
        for lag_s in (0.0, 0.5):
            machine = knowing("b")
            tell(machine, "b", told("b", SUSPECT, reporter=NodeName("z")))
            machine.receive(Lagged(lag_s), 0.5)
            effects[lag_s] = reasons(run(machine, LAN.suspicion_s + 0.1))
        assert ("b", "died") in effects[0.0]
        assert ("b", "died") not in effects[0.5]

    def test_a_node_that_lags_again_and_again_still_detects_a_crash(self):
        machine = knowing("b")
        for step in range(1, 300):
            now = step * 0.2
            machine.receive(Lagged(0.1), now)
            machine.handle_timer(now)
            run(machine, now + 0.1)
        assert state_of(machine, "b") is DEAD


def test_messages_of_other_machines_are_only_signs_of_life():
    machine = knowing("b")
    assert machine.receive(StreamReceived(NodeName("b"), (ViewMarker(1),)), 1.0) == []


def test_a_cluster_is_whole_only_while_no_member_is_dead():
    machine = knowing("b", "c")
    assert machine.has_all_members
    run(machine, 60.0)
    assert (state_of(machine, "b"), machine.has_all_members) == (DEAD, False)


def pinged(effects) -> list[str]:
    return [each.peer for each in only(SendDatagram, effects) if isinstance(each.messages[0], Ping)]


@pytest.mark.parametrize("peer", "bcd")
def test_a_member_whose_stream_has_closed_is_probed_next(peer):
    machine = knowing("b", "c", "d")
    machine.receive(StreamClosed(NodeName(peer)), 0.0)
    assert pinged(run(machine, LAN.probe_interval_s))[0] == peer


@pytest.mark.parametrize("state", [SUSPECT, LEFT])
def test_reports_about_other_members_are_gossiped_on(state):
    machine = knowing("b", "c", "d")
    report = told("b", state, reporter=NodeName("c"))
    tell(machine, "c", report)
    assert report in sent_to(tell(machine, "d", Ping(7, NodeName("a"))), "d")


def test_a_second_accuser_is_passed_on_too():
    machine = knowing("b", "c", "d", "e")
    first, second = (told("b", SUSPECT, reporter=NodeName(name)) for name in "cd")
    tell(machine, "c", first, second)
    assert second in sent_to(tell(machine, "e", Ping(7, NodeName("a"))), "e")


def test_a_stranger_that_has_left_is_not_passed_on():
    machine = knowing("b", "c")
    report = told("z", LEFT)
    tell(machine, "b", report)
    assert report not in sent_to(tell(machine, "c", Ping(7, NodeName("a"))), "c")


def test_the_whole_view_is_sent_only_to_a_peer_that_asks_for_it_on_a_stream():
    machine = knowing("b")
    open_stream(machine, "b")
    by_datagram = tell(machine, "b", PushPull((), True))
    unasked, asked = (
        machine.receive(StreamReceived(NodeName("b"), (PushPull((), wants),)), 0.0)
        for wants in (False, True)
    )
    assert (by_datagram, unasked, len(sent_to(asked, "b"))) == ([], [], 1)


def test_a_member_that_has_left_is_forgotten_after_a_while():
    machine = knowing("b")
    tell(machine, "b", told("b", LEFT))
    run(machine, 2 * LAN.left_kept_s)
    assert state_of(machine, "b") is None


def test_a_peer_that_forgets_later_does_not_bring_back_a_member_that_has_left():
    machine = knowing("b")
    tell(machine, "b", told("b", LEFT))
    later = 2 * LAN.left_kept_s
    run(machine, later)
    assert only(DialAddress, run(machine, later + 10.0)) == []
    machine.receive(StreamReceived(NodeName("c"), (PushPull((told("b", LEFT),), False),)), later)
    assert state_of(machine, "b") is None


def test_a_member_that_has_left_is_remembered_while_another_one_is_dead():
    machine = knowing("b", "c")
    tell(machine, "b", told("b", LEFT))
    run(machine, 2 * LAN.left_kept_s)
    assert (state_of(machine, "b"), state_of(machine, "c")) == (LEFT, DEAD)


def test_an_address_stops_counting_once_its_machine_has_long_said_that_nobody_listens():
    machine = knowing("b", seeds=[ELSEWHERE, address_of("b")])
    machine.on_seed_met(address_of("b"), 0.0)
    for now, is_vacant in ((0.0, True), (1.0, False), (VACANT_AFTER_S, True)):
        machine.on_seed_dial_failed(ELSEWHERE, now, is_vacant=is_vacant)
    assert machine.unmet_seeds == {ELSEWHERE}, "a silence in between starts the time again"
    machine.on_seed_dial_failed(ELSEWHERE, 2 * VACANT_AFTER_S, is_vacant=True)
    assert not machine.unmet_seeds


def test_addresses_stop_counting_once_a_member_says_that_it_is_in_a_majority():
    machine = knowing("b", seeds=[ELSEWHERE])
    machine.receive(StreamReceived(NodeName("b"), (PushPull((), False, is_quorate=True),)), 0.0)
    assert not machine.unmet_seeds


@pytest.mark.parametrize("beyond", [0, 1])
def test_a_report_with_an_incarnation_above_the_limit_is_ignored(beyond) -> None:
    machine = knowing("b", "c", "d")
    report = replace(told("b"), incarnation=INCARNATION_MAX + beyond)
    tell(machine, "c", report)
    assert (report not in sent_to(tell(machine, "d", Ping(7, NodeName("a"))), "d")) == beyond
