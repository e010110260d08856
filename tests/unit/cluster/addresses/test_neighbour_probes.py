"""Which neighbours are asked whether anybody could have answered, and what operators hear."""

from ipaddress import IPv4Address, ip_interface

import pytest
import trio

from meshlb.cluster.addresses.neighbour_probes import PROBED_FLOATING_MAX, NeighbourProbes
from meshlb.net.addresses.interfaces import BridgePort, InterfaceAddress
from meshlb.net.addresses.neighbours import NeighbourMachine

FLOATING, PEER, GATEWAY, GUEST = "10.0.0.101", "10.0.0.2", "10.0.0.254", "10.0.0.77"
BRIDGE, CABLE, TAP = 3, 4, 5
MACHINES = {PEER: "02::2", FLOATING: "02::2", GATEWAY: "02::fe", GUEST: "02::77"}
OTHERS = (PEER, FLOATING)


class BridgedMember:
    """A member at a bridge with a cable and a virtual machine, whose neighbours a test sets."""

    def __init__(self) -> None:
        self.there = [FLOATING, "10.0.0.1"]
        self.answering_now = {*MACHINES}
        self.asked: list[str] = []
        self.other: NeighbourMachine | None = None
        self.silence = NeighbourProbes(self, self, [FLOATING])
        own = [InterfaceAddress(BRIDGE, ip_interface(f"{each}/24")) for each in self.there]
        self.silence.set_interfaces([BRIDGE], own, 0.0)

    def gateways(self, index: int) -> list[str]:
        return [GATEWAY]

    def neighbours(self, index: int) -> list[str]:
        return [GUEST]

    def bridge_port(self, index: int, hardware_address: str) -> BridgePort:
        return BridgePort(TAP if hardware_address == "02::77" else CABLE, is_virtual=True)

    def recent_senders(self, index: int) -> list[str]:
        return []

    async def probe(self, ip: IPv4Address, index: int, answer_s: float) -> NeighbourMachine | None:
        await trio.sleep(answer_s)
        return self.other

    async def resolve(
        self, hosts: list[str], index: int, own: IPv4Address, answer_s: float
    ) -> dict[str, str]:
        assert own == IPv4Address("10.0.0.1"), "a question from a floating address would move it"
        self.asked = [*hosts]
        return {host: MACHINES[host] for host in hosts if host in self.answering_now}

    async def why_unproven(self) -> str:
        replies = await self.silence.probe([FLOATING], BRIDGE, OTHERS, 100.0)
        return replies[FLOATING].why_unproven


@pytest.fixture
async def rig(autojump_clock):
    made = BridgedMember()
    await made.silence.survey_neighbours(BRIDGE, OTHERS, 50.0)
    return made


async def test_a_gateway_reply_proves_connectivity_and_a_local_guest_does_not(rig):
    assert FLOATING in rig.asked, "while all is well it shows where the other machine is"
    rig.answering_now = {GATEWAY}
    assert await rig.why_unproven() == ""
    assert rig.asked[:2] == [PEER, GATEWAY]
    assert FLOATING not in rig.asked
    rig.answering_now = {GUEST}
    assert await rig.why_unproven() == f"the gateway {GATEWAY} does not answer"


async def test_a_machine_that_has_the_address_is_reported_even_without_other_replies(rig):
    rig.other, rig.answering_now = (
        NeighbourMachine("02::9", has_address=True, has_lower_mac=False),
        set(),
    )
    replies = await rig.silence.probe([FLOATING], BRIDGE, OTHERS, 100.0)
    assert replies[FLOATING].other == rig.other


async def test_only_a_few_floating_addresses_of_the_other_voter_are_asked(autojump_clock) -> None:
    rig, floating = (
        BridgedMember(),
        [f"10.0.0.{200 + number}" for number in range(PROBED_FLOATING_MAX + 1)],
    )
    probes = NeighbourProbes(rig, rig, floating)
    probes.set_interfaces([BRIDGE], [InterfaceAddress(BRIDGE, ip_interface("10.0.0.1/24"))], 0.0)
    await probes.survey_neighbours(BRIDGE, floating, 50.0)
    assert len({*rig.asked} & {*floating}) == PROBED_FLOATING_MAX
