import itertools
from collections.abc import Callable
from dataclasses import replace

import pytest

from meshlb.core.fitness.checks import Check
from meshlb.core.fitness.peer_paths import SMALL_PINGS, TESTS_MAX, PeerPathSensor, PingTransport
from meshlb.core.membership.timings import LAN
from meshlb.model import Address
from tests.fakes.mesh import a_member

PEERS = {f"n{number}": a_member(f"n{number}") for number in range(127)}


def probed(round_trip_s: Callable[[str], float]) -> PeerPathSensor:
    """Return a sensor that has seen ten seconds of probes."""
    sensor = PeerPathSensor("me", LAN, lambda member: False)
    sensor.set_peers(PEERS)
    for number, peer in enumerate(itertools.islice(PEERS, 20)):
        sensor.on_ping_sent(peer, PingTransport.DATAGRAM, number, now := number / 2)
        pings = sensor.next_round(lambda peer: True, now)
        assert len(pings) <= TESTS_MAX * (SMALL_PINGS + 2) + 1
        for to, way, seq in [(PEERS[peer], PingTransport.DATAGRAM, number), *pings]:
            back = PingTransport.STREAM if way is PingTransport.STREAM else PingTransport.DATAGRAM
            sensor.on_ack(to.name, back, seq, now + round_trip_s(to.name))
    return sensor


def test_a_slow_node_among_128_tests_few_lines_and_blames_itself() -> None:
    sensor = probed(lambda peer: 0.3)
    sensor.leave_to_others(PEERS)
    assert sensor.readings()[TESTS_MAX:] == [("me", Check.LINE_SLOW, "", True, 300, "")]


def test_a_healthy_node_among_128_stops_testing_members_that_are_known_to_be_sick() -> None:
    sensor = probed(lambda peer: 0.3 if peer in ("n1", "n2") else 0.001)
    assert [each.member for each in sensor.readings()] == ["n1", "n2"]
    sensor.leave_to_others({"n1"})
    assert [each.member for each in sensor.readings()] == ["n2"]


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("fault", [Check.LINE_SLOW, Check.LARGE_PACKETS])
def test_a_member_at_a_new_address_is_not_compared_with_its_old_path(
    fault: Check, has_moved: bool
) -> None:
    sensor = PeerPathSensor("me", LAN, lambda member: True)

    def ping(seconds: range, fault: Check | None) -> None:
        for now in seconds:
            sensor.on_ping_sent("n1", PingTransport.DATAGRAM, now, now)
            pings = sensor.next_round(lambda peer: True, now)
            for _, way, seq in [(None, PingTransport.DATAGRAM, now), *pings]:
                if way is PingTransport.LARGE and fault is Check.LARGE_PACKETS:
                    continue
                back = way if way is PingTransport.STREAM else PingTransport.DATAGRAM
                sensor.on_ack("n1", back, seq, now + (0.12 if fault is Check.LINE_SLOW else 0.001))

    member = PEERS["n1"]
    sensor.set_peers({"n1": member})
    ping(range(10), None)
    sensor.set_peers({})
    address = Address("10.9.9.9", 7946) if has_moved else member.address
    sensor.set_peers({"n1": replace(member, boot_id=2, address=address)})
    ping(range(10, 40), fault)
    assert [reading.check for reading in sensor.readings()] == ([] if has_moved else [fault])
