"""Whose answers prove that a machine can hear its network."""

from meshlb.core.addresses.neighbourhood import (
    GATEWAY_MISSES_MAX,
    PROBED_MAX,
    REMEMBERED_MAX,
    SPANNING_TREE_DELAY_S,
    NeighbourAnswer,
    Neighbourhood,
)

PEER, GATEWAY, HOST, GUEST = "10.0.0.2", "10.0.0.1", "10.0.0.9", "10.0.0.77"
CABLE, TAP = 3, 4
AT = {
    PEER: NeighbourAnswer("02::2", CABLE, is_virtual=True),
    GATEWAY: NeighbourAnswer("02::1", CABLE, is_virtual=True),
    HOST: NeighbourAnswer("02::9", CABLE, is_virtual=True),
    GUEST: NeighbourAnswer("02::77", TAP, is_virtual=True),
}


class Member:
    """One at a bridge, with a cable and a virtual machine; it was started long ago."""

    def __init__(self, *gateways, calm=(), began_at=-SPANNING_TREE_DELAY_S):
        self.known = {"peer_ips": [PEER], "gateways": gateways}
        self.neighbourhood = Neighbourhood(began_at)
        if calm:
            self.look_around(*calm)

    def look_around(self, *answering):
        self.neighbourhood.record_baseline({ip: AT[ip] for ip in answering}, **self.known)

    def why(self, *answering, now=0.0):
        return self.neighbourhood.why_unproven(
            {ip: AT[ip] for ip in answering}, now=now, **self.known
        )


def test_without_a_gateway_any_neighbours_reply_proves_connectivity():
    member = Member(calm=[PEER])
    assert member.why() == "no known machine on its network answers"
    assert member.why(HOST) == ""


def test_a_virtual_machine_of_its_own_proves_nothing():
    member = Member(calm=[PEER, GUEST])
    assert member.why(GUEST) == "no known machine on its network answers"
    assert Member().why(GUEST, HOST), "nobody knows yet which port is the cable"


def test_a_gateway_that_has_answered_has_to_answer():
    member = Member(GATEWAY, calm=[PEER, GATEWAY, HOST])
    assert member.why(HOST) == "the gateway 10.0.0.1 does not answer"
    assert member.why(GATEWAY) == ""
    assert member.why(PEER) == "", "the other machine could have answered itself"


def test_a_gateway_that_was_gone_before_is_left_out_of_account():
    member = Member(GATEWAY, calm=[PEER, GATEWAY])
    for _ in range(GATEWAY_MISSES_MAX - 1):
        member.look_around(PEER, HOST)
    assert member.why(HOST)
    member.look_around(PEER, HOST)
    assert member.why(HOST) == ""


def test_after_a_start_others_suffice_only_once_a_switch_has_opened_its_ports():
    member = Member(GATEWAY, calm=[PEER], began_at=0.0)
    assert member.why(HOST, now=SPANNING_TREE_DELAY_S - 1)
    assert member.why(HOST, now=SPANNING_TREE_DELAY_S) == ""


def test_a_gateway_at_the_other_machine_is_lost_with_it():
    member = Member(GATEWAY)
    shared = {PEER: AT[PEER], GATEWAY: AT[PEER]}
    member.neighbourhood.record_baseline(shared, **member.known)
    assert member.why(HOST) == ""


def test_few_neighbours_are_asked_and_few_remembered():
    neighbourhood = Neighbourhood(0.0)
    many = {
        f"10.1.{number // 250}.{number % 250}": NeighbourAnswer("02::3") for number in range(500)
    }
    neighbourhood.record_baseline(many, peer_ips=(), gateways=())
    asked = neighbourhood.neighbours_to_probe(peer_ips=[PEER], gateways=[GATEWAY], seen_ips=[*many])
    assert asked[:2] == (PEER, GATEWAY)
    assert len(asked) == PROBED_MAX
    assert len(neighbourhood._answered) == REMEMBERED_MAX


def test_known_neighbours_leave_room_to_ask_a_new_one() -> None:
    neighbourhood = Neighbourhood(0.0)
    known = {f"10.1.0.{number}": NeighbourAnswer("02::3") for number in range(PROBED_MAX)}
    neighbourhood.record_baseline(known, peer_ips=(), gateways=())
    assert "10.2.0.1" in neighbourhood.neighbours_to_probe(
        peer_ips=(), gateways=(), seen_ips=["10.2.0.1"]
    )
