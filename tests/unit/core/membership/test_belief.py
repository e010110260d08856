"""Whose word on whom is believed, and what a node answers to what is said of itself."""

import pytest

from meshlb.core.membership.events import PeerRefused, ViewChanged
from meshlb.model import Address, BootId, NodeName
from meshlb.wire.messages import Ping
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
OTHER_BOOT = BootId(999)


class TestVerdicts:
    def test_a_death_report_about_a_silent_suspect_is_accepted(self):
        machine = knowing("b", "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        effects = tell(machine, "c", told("b", DEAD, reporter=NodeName("c")), now=2.0)
        assert reasons(effects) == [("b", "died")]

    @pytest.mark.parametrize("first", [SUSPECT, DEAD])
    def test_reports_from_a_healed_partition_leave_the_suspect_time_to_answer(self, first):
        machine = knowing("b", "c", "d")
        tell(machine, "c", told("b", first, reporter=NodeName("c")))
        tell(machine, "d", told("b", DEAD, reporter=NodeName("d")), now=0.1)
        assert state_of(machine, "b") is SUSPECT

    def test_a_verdict_on_a_member_in_good_standing_is_only_an_accusation(self):
        machine = knowing("b", "c")
        effects = tell(machine, "c", told("b", DEAD, reporter=NodeName("c")))
        assert reasons(effects) == [("b", "suspected")]

    def test_a_verdict_on_a_suspect_that_spoke_since_is_only_an_accusation(self):
        machine = knowing("b", "c")
        tell(machine, "c", told("b", SUSPECT, reporter=NodeName("c")))
        tell(machine, "b")
        tell(machine, "c", told("b", DEAD, reporter=NodeName("c")), now=2.0)
        assert state_of(machine, "b") is SUSPECT


class TestRefuting:
    @pytest.mark.parametrize("state", [SUSPECT, DEAD, LEFT])
    def test_an_accused_node_raises_its_incarnation_and_sends_the_refutation(self, state):
        machine = knowing("b", "c", "d")
        open_stream(machine, "d")
        effects = tell(machine, "b", told("a", state, 1, reporter=NodeName("c")))
        refutation = told("a", ALIVE, 2)
        for peer in "bcd":
            assert refutation in sent_to(effects, peer)
        assert machine.me.to_update() == refutation

    def test_an_old_accusation_is_answered_without_raising_again(self):
        machine = knowing("b", incarnation=5)
        effects = tell(machine, "b", told("a", SUSPECT, 4, reporter=NodeName("b")))
        assert told("a", ALIVE, 5) in sent_to(effects, "b")
        assert machine.me.incarnation == 5

    def test_a_node_raises_its_incarnation_above_that_of_an_earlier_boot(self):
        machine = knowing("b", incarnation=5)
        tell(machine, "b", told("a", ALIVE, 900, boot_id=OTHER_BOOT))
        assert machine.me.incarnation == 901
        assert machine._health.score == 0

    def test_an_echo_of_ourselves_is_not_answered(self):
        machine = knowing("b")
        assert tell(machine, "b", machine.me.to_update()) == []

    def test_being_synced_is_announced_under_a_new_incarnation(self):
        machine = knowing("b")
        open_stream(machine, "b")
        effects = machine.set_synced(1.0)
        assert sent_to(effects, "b") == [told("a", ALIVE, 2, synced=True)]
        assert only(ViewChanged, effects)[0].owners == ("a",)
        assert machine.set_synced(2.0) == []


class TestNames:
    def test_a_namesake_of_a_live_member_is_refused_and_the_incumbent_kept(self):
        machine = knowing("b")
        namesake = told("b", ALIVE, 9, boot_id=OTHER_BOOT, address=ELSEWHERE)
        effects = tell(machine, "b", namesake, source=ELSEWHERE, boot_id=OTHER_BOOT)
        assert only(PeerRefused, effects) == [PeerRefused(NodeName("b"), Refusal.NAME_TAKEN)]
        assert told("b") in sent_to(effects, "b")
        assert machine.members()[1].address == address_of("b")

    def test_the_handshake_refuses_it_too_and_admits_others(self):
        machine = knowing("b")
        b = NodeName("b")
        refused = machine.refusal(name=b, boot_id=OTHER_BOOT, address=ELSEWHERE)
        assert refused is Refusal.NAME_TAKEN
        assert machine.refusal(name=b, boot_id=OTHER_BOOT, address=address_of("b")) is None
        assert machine.refusal(name=b, boot_id=told("b").boot_id, address=ELSEWHERE) is None
        run(machine, 10.0)
        assert machine.refusal(name=b, boot_id=OTHER_BOOT, address=ELSEWHERE) is None

    def test_nobody_else_may_have_our_own_name(self):
        machine = membership()
        me = machine.me
        own = machine.refusal(name=me.name, boot_id=me.boot_id, address=me.address)
        other = machine.refusal(name=me.name, boot_id=OTHER_BOOT, address=me.address)
        assert (own, other) == (Refusal.SELF, Refusal.NAME_TAKEN)
        refused = tell(machine, "a", Ping(1, me.name), source=ELSEWHERE, boot_id=OTHER_BOOT)
        assert refused == [PeerRefused(me.name, Refusal.NAME_TAKEN)]

    def test_the_refused_node_learns_why_and_does_not_fight(self):
        machine = knowing("b")
        incumbent = told("a", ALIVE, 900, boot_id=OTHER_BOOT, address=ELSEWHERE)
        assert tell(machine, "b", incumbent) == [PeerRefused(NodeName("b"), Refusal.NAME_TAKEN)]
        assert machine.me.incarnation == 1

    def test_a_packet_of_a_namesake_is_no_sign_of_life_of_the_incumbent(self):
        machine = knowing("b")
        for tenth in range(100):
            run(machine, tenth / 10)
            tell(machine, "b", source=ELSEWHERE, boot_id=OTHER_BOOT, now=tenth / 10)
        assert state_of(machine, "b") is DEAD

    def test_a_restart_at_the_same_address_is_reported_as_one(self):
        machine = knowing("b")
        effects = tell(machine, "b", told("b", ALIVE, 9, boot_id=OTHER_BOOT), boot_id=OTHER_BOOT)
        assert reasons(effects) == [("b", "restarted")]

    def test_once_the_old_one_is_dead_the_name_is_free_elsewhere(self):
        machine = knowing("b")
        run(machine, 10.0)
        newcomer = told("b", ALIVE, 9, boot_id=OTHER_BOOT, address=ELSEWHERE)
        assert reasons(tell(machine, "b", newcomer, now=11.0)) == [("b", "restarted")]

    def test_a_restarted_member_with_a_lower_incarnation_is_sent_the_old_one(self):
        machine = knowing("b")
        tell(machine, "b", told("b", ALIVE, 900))
        reborn = told("b", ALIVE, 5, boot_id=OTHER_BOOT)
        effects = tell(machine, "b", reborn, boot_id=OTHER_BOOT)
        assert told("b", ALIVE, 900) in sent_to(effects, "b")
