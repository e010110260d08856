"""A member's interfaces follow what the voters lease, and neighbours hear of it."""

from contextlib import asynccontextmanager
from ipaddress import ip_interface

import msgpack
import pytest
import trio
from structlog.testing import capture_logs

from meshlb.cluster.addresses.floating_addresses import (
    ADDRESSES,
    HISTORY_EVERY_S,
    LEASED,
    NAMED_MAX,
    REFUSED_S,
    TAKEN,
    FloatingAddresses,
)
from meshlb.cluster.addresses.site_reports import SITE, SiteReports
from meshlb.core.addresses.holder import ASK_S, USE_S, VALID_S
from meshlb.core.addresses.leases import LEASE_S, LeaseRequest, read_snapshot
from meshlb.core.consensus.value import VotersList
from meshlb.core.fitness.checks import Duty
from meshlb.net.addresses.interfaces import InterfaceAddress, InterfaceError
from meshlb.net.addresses.neighbours import NeighbourMachine
from tests.fakes.voting_mesh import VotingMesh

X = "10.0.0.101"
ETH = 3


class Interfaces:
    """One with the network 10.0.0.0/24, and what was done to it, in order."""

    def __init__(self, done, there):
        self.done, self.there, self.fails = done, there, False

    def addresses(self):
        return [InterfaceAddress(ETH, ip_interface(address)) for address in self.there]

    def gateways(self, index):
        return []

    def neighbours(self, index):
        return ["10.0.0.2"]

    def bridge_port(self, index, hardware_address):
        return None

    def add(self, address, index, *, valid_s):
        if self.fails:
            raise InterfaceError("operation not permitted")
        self.done.append(("give", str(address.ip), index))

    def remove(self, address, index):
        self.done.append(("take", str(address.ip), index))

    def close(self):
        pass


class LeasingMember:
    """A member that is the only voter, or one of three."""

    def __init__(self, *voters, addresses=(f"{X}/24",), lacks="", there=("10.0.0.1/24",)):
        self.done, self.serves, self.mesh = [], True, VotingMesh("a", "b", "c")
        self.mesh.post = lambda topic, said, to=None: self.done.append((topic, said, to))
        self.interfaces = Interfaces(self.done, there)
        self.voters = VotersList(1, 7, voters or ("a",), may_lease=True)
        self.floating = FloatingAddresses(
            self.mesh,
            [ip_interface(address) for address in addresses],
            place=1,
            interfaces=self.interfaces,
            neighbours=self,
            lacks=lacks,
            voters=lambda: self.voters,
            may_serve=lambda: self.serves,
            without_clients=self.without_clients,
            will=self,
            sites=SiteReports(self.mesh, None, lambda since: False, 0.0),
        )
        self.done.clear()

    other = None

    def announce(self, ip, index):
        self.done.append(("announce", str(ip), index))

    async def other_with(self, ip, index, answer_s):
        self.done.append(("ask", str(ip), index))
        if isinstance(self.other, OSError):
            raise self.other
        if self.other is None:
            await trio.sleep(answer_s)
        return self.other

    answers = True
    """Whether a neighbour answers for its own address."""

    async def answering(self, hosts, index, own, answer_s):
        if not self.answers:
            await trio.sleep(answer_s)
        return {host: "02:00:00:00:00:02" for host in hosts if self.answers and host != X}

    def heard(self, index):
        return []

    def close(self):
        pass

    will, found = None, b""

    def write(self, held, farewell, left):
        self.will = [str(address.ip) for address, _ in held], farewell
        self.left = left

    def revoke(self):
        self.will = None

    def leave(self, left):
        self.found = left

    @asynccontextmanager
    async def without_clients(self, hosts):
        self.done.append(("clients go", *hosts))
        await trio.sleep(1.0)
        yield
        self.done.append(("clients may come",))

    def kinds(self):
        """What counts for anybody but operators."""
        return [what[0] for what in self.done if what[0] != TAKEN]

    @property
    def histories(self):
        """Since when it has its addresses, and why, as it has told that."""
        return [what[1] for what in self.done if what[0] == TAKEN]


async def test_an_address_is_taken_announced_renewed_and_given_up(autojump_clock):
    rig = LeasingMember()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.floating.run)
        await trio.sleep(2 * LEASE_S)
        assert rig.floating.holders() == {X: "a"}
        assert rig.done.count(("give", X, ETH)) > 2
        assert ("announce", X, ETH) in rig.done
        rig.done.clear()
        nursery.cancel_scope.cancel()
    assert ("take", X, ETH) in rig.done, "the next one need not wait"


async def test_an_unfit_member_hands_its_address_over_once_another_could_have_it(
    autojump_clock, nursery
):
    rig = LeasingMember()
    rig.mesh.fitness.duties["a"] = Duty.ADDRESS
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    assert rig.floating.holders() == {X: "a"}
    rig.floating.receive_question("b", LeaseRequest(5, (1, 7), 2, (), (), (X,)))
    await trio.sleep(1.5)
    assert rig.kinds().index("clients go") < rig.kinds().index("take")
    assert rig.floating.holders() == {X: None}
    assert rig.mesh.fitness.offers[Duty.ADDRESS]()


async def test_crash_cleanup_removes_the_addresses_and_releases_their_leases(
    autojump_clock, nursery
):
    rig = LeasingMember()
    nursery.start_soon(rig.floating.run)
    await trio.sleep(0.01)
    assert rig.will[0] == [X], "also one that it may be given the next moment"
    await trio.sleep(2 * LEASE_S)
    question = [said for topic, said, _ in rig.done if topic == ADDRESSES][-1]
    removed, farewell = rig.will
    assert removed == [X]
    assert farewell == (question.number + 1, *question[1:3], (), (), ())
    rig.floating.rest()
    assert rig.will is None, "another process goes on"


async def test_a_voter_records_a_lease_in_its_snapshot_before_answering(autojump_clock):
    rig = LeasingMember()
    heard = []

    def post(topic, said, to=None):
        if to == "b":
            heard.append((said.addresses, read_snapshot(rig.left).leases))

    rig.mesh.post = post
    async with trio.open_nursery() as nursery:
        rig.serves = False
        nursery.start_soon(rig.floating.run)
        await trio.sleep(2 * LEASE_S)
        rig.floating.receive_question("b", LeaseRequest(5, (1, 7), 2, (), (X,), (X,)))
        assert heard == [((X,), {X: 2})]
        nursery.cancel_scope.cancel()
    rig.floating.close()
    assert read_snapshot(rig.found).leases == {X: 2}, (
        "the next process finds it, however this one ends"
    )


async def test_a_process_leaves_its_addresses_to_the_one_that_goes_on(autojump_clock):
    rig = LeasingMember()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.floating.run)
        await trio.sleep(2 * LEASE_S)
        rig.done.clear()
        rig.floating.rest()
        rig.serves = False
        await trio.sleep(1.0)
        nursery.cancel_scope.cancel()
    assert rig.done == []


async def test_an_inherited_address_is_kept_until_this_process_serves(autojump_clock, nursery):
    rig = LeasingMember(there=["10.0.0.1/24", f"{X}/24"])
    rig.serves = False
    nursery.start_soon(rig.floating.run)
    await trio.sleep(1.0)
    assert rig.done == []
    rig.serves = True
    await trio.sleep(0.1)
    question = next(said for topic, said, _ in rig.done if topic == ADDRESSES)
    assert question.held == (X,)


async def test_an_address_is_removed_from_its_interface_before_it_is_released(
    autojump_clock, nursery
):
    rig = LeasingMember()
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.done.clear()
    rig.floating.give_up()
    assert rig.kinds() == ["take", ADDRESSES]


async def test_clients_are_drained_before_an_address_is_released_and_it_can_return(
    autojump_clock, nursery
):
    rig = LeasingMember()
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.done.clear()
    await rig.floating.stay_away()
    kinds = [kind for kind in rig.kinds() if kind not in ("announce", LEASED)]
    assert kinds[0] == "clients go"
    assert "give" in kinds, "meanwhile it is renewed"
    assert kinds[-3:] == ["take", ADDRESSES, "clients may come"]
    await trio.sleep(2 * LEASE_S)
    assert rig.floating.holders() == {X: None}
    rig.floating.come_back()
    await trio.sleep(2 * LEASE_S)
    assert rig.floating.holders() == {X: "a"}


async def test_an_address_that_another_member_gives_back_is_sought_at_once(autojump_clock, nursery):
    rig = LeasingMember()

    def say(number, *held):
        rig.floating.receive_question("b", LeaseRequest(number, (1, 7), 2, held, (), held))

    say(1, X)
    nursery.start_soon(rig.floating.run)
    await trio.sleep(0.01)
    assert "give" not in rig.kinds()
    say(2)
    await trio.sleep(0.01)
    assert "give" not in rig.kinds(), "as a voter it has not forgotten who had the address"
    assert rig.done[-1][1].sought == (X,)


async def test_an_address_added_after_a_pause_outlasted_its_lease_is_removed(autojump_clock):
    rig = LeasingMember()
    add = rig.interfaces.add

    def add_late(*arguments, **options):
        autojump_clock.jump(USE_S + ASK_S)
        add(*arguments, **options)

    rig.interfaces.add = add_late
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.floating.run)
        await trio.sleep(2 * LEASE_S)
        nursery.cancel_scope.cancel()
    kinds = [kind for kind in rig.kinds() if kind != ADDRESSES]
    assert kinds[:2] == ["give", "take"]
    assert set(kinds) == {"give", "take"}, "and nobody was told"


async def test_a_malformed_lease_message_changes_nothing(autojump_clock):
    rig = LeasingMember()
    for question in ([5, [1], 2, [], [], []], [5, [1, 7], 2, [], ["x"] * 1_025, []]):
        rig.mesh.hear("b", ADDRESSES, msgpack.packb(question))
        rig.mesh.hear("b", LEASED, msgpack.packb(question))
    assert rig.done == []


async def test_a_voter_without_addresses_of_its_own_answers_others(autojump_clock):
    rig = LeasingMember(addresses=())
    for number in (1, 2):
        rig.floating.receive_question("b", LeaseRequest(number, (1, 7), 2, (), (X,), (X,)))
        await trio.sleep(LEASE_S)
    assert rig.done == [(LEASED, (2, (X,)), "b")]


@pytest.mark.parametrize(
    ("address", "lacks", "reason"),
    [
        ("10.1.0.101/24", "", "no interface of this machine has a network with 10.1.0.101"),
        (f"{X}/24", "this process lacks CAP_NET_ADMIN", "this process lacks CAP_NET_ADMIN"),
    ],
)
async def test_it_says_why_it_cannot_have_an_address(autojump_clock, address, lacks, reason):
    rig = LeasingMember(addresses=[address], lacks=lacks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.floating.run)
        await trio.sleep(2 * LEASE_S)
        nursery.cancel_scope.cancel()
    assert rig.floating.why_not(address.partition("/")[0]) == reason
    assert "give" not in rig.kinds()


async def test_an_address_goes_with_the_network_of_its_interface(autojump_clock, nursery):
    rig = LeasingMember()
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.interfaces.there = []
    await trio.sleep(LEASE_S)
    assert ("take", X, ETH) in rig.done, "before another member has it"


async def test_an_interface_that_vanishes_ends_nothing(autojump_clock, nursery):
    rig = LeasingMember()

    def remove(address, index):
        raise InterfaceError("no such device")

    def addresses():
        raise OSError("address family not supported")

    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.interfaces.remove, rig.interfaces.there = remove, []
    await trio.sleep(2 * LEASE_S)
    assert rig.floating.holders() == {X: None}
    rig.interfaces.addresses = addresses
    await trio.sleep(LEASE_S)
    assert "address family not supported" in rig.floating.why_not(X)


async def test_an_address_that_the_kernel_refuses_is_left_to_others(autojump_clock, nursery):
    rig = LeasingMember()
    rig.interfaces.fails = True
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    assert rig.floating.why_not(X) == "operation not permitted"
    assert rig.floating.holders() == {X: None}
    rig.interfaces.fails = False
    await trio.sleep(REFUSED_S)
    assert rig.floating.holders() == {X: "a"}, "and tried again"


async def test_a_node_without_addresses_is_drained_by_an_operator_alone(autojump_clock):
    rig = LeasingMember(addresses=())
    await rig.floating.run()
    assert not rig.floating.is_away
    await rig.floating.stay_away()
    assert rig.floating.is_away
    assert rig.done == []


def test_request_numbers_grow_across_processes():
    async def question():
        rig = LeasingMember()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rig.floating.run)
            await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
        return next(said.number for topic, said, _ in rig.done if topic == ADDRESSES)

    numbers = [trio.run(question) for _ in range(8)]
    assert numbers == sorted(numbers), "trio's clock begins anywhere"


PRESENT = ("10.0.0.1/24", f"{X}/24")


async def test_address_history_is_broadcast_once_and_then_periodically(
    autojump_clock,
):
    teller, hearer = LeasingMember(there=PRESENT), LeasingMember()
    began_at = hearer.floating._now()
    for _ in range(3):
        teller.floating._announce_history()
    assert len(teller.histories) == 1
    await trio.sleep(HISTORY_EVERY_S)
    teller.floating._announce_history()
    hearer.mesh.hear("b", ADDRESSES, msgpack.packb([1, [1, 7], 2, [X], [], [X]]))
    hearer.mesh.hear("b", TAKEN, TAKEN.pack(teller.histories[1]))
    assert hearer.floating.holdings()[X] == (
        "b",
        pytest.approx(began_at, abs=0.1),
        "the previous process of this node held it",
    )


async def test_the_next_process_keeps_the_time_an_address_was_acquired(autojump_clock):
    kept = LeasingMember(there=PRESENT).floating.kept()
    await trio.sleep(50.0)
    later = LeasingMember(there=PRESENT)
    later.floating.recall({**kept, "10.0.0.102": (1.0, "it has given that back")})
    assert later.floating.kept() == kept


async def test_a_member_that_gives_up_its_addresses_broadcasts_an_empty_history(autojump_clock):
    rig = LeasingMember(there=PRESENT)
    rig.floating._announce_history()
    rig.floating.give_up()
    assert rig.histories[-1] == {}


@pytest.fixture
async def alone(nursery):
    """One of two voters that hears nothing of the other one."""
    rig = LeasingMember("a", "b")
    nursery.start_soon(rig.floating.run)
    await trio.sleep(0.01)
    return rig


STRANGER = NeighbourMachine("02:00:00:00:00:09", has_it=True, is_first=False)


async def test_one_of_two_voters_takes_an_address_that_nobody_at_the_network_has(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    assert alone.floating.holders() == {X: "a"}
    kinds = alone.kinds()
    assert kinds.index("ask") < kinds.index("give") < kinds.index("announce")
    alone.done.clear()
    await trio.sleep(60.0)
    assert alone.done.count(("give", X, ETH)) > 60 / VALID_S, "and keeps it"
    assert alone.done.count(("announce", X, ETH)) > 60 / 2, "whoever comes back may have it too"


async def test_an_address_of_another_machine_is_left_there(autojump_clock, alone):
    alone.other = STRANGER
    await trio.sleep(2 * LEASE_S)
    assert "give" not in alone.kinds()
    assert alone.floating.why_not(X).endswith(STRANGER.hardware_address)
    alone.other = None
    await trio.sleep(2 * LEASE_S)
    assert alone.floating.holders() == {X: "a"}
    assert alone.floating.why_not(X) == ""


async def test_an_address_is_not_taken_if_no_neighbour_answers_and_this_is_logged(
    autojump_clock, alone
):
    alone.answers = False
    with capture_logs() as log:
        await trio.sleep(60.0)
    assert "give" not in alone.kinds()
    assert alone.floating.why_not(X) == "no known machine on its network answers"
    told = [
        each
        for each in log
        if each["event"] == "floating address not acquired: cannot verify that it is free"
    ]
    assert [(each["address"], each["reason"]) for each in told] == [(X, alone.floating.why_not(X))]
    alone.answers = True
    await trio.sleep(2.0)
    assert alone.floating.holders() == {X: "a"}


async def test_a_node_that_nobody_answers_keeps_its_address_and_announces_it_to_nobody(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    alone.answers = False
    await trio.sleep(1.0)
    alone.done.clear()
    await trio.sleep(60.0)
    assert alone.floating.holders() == {X: "a"}
    assert "announce" not in alone.kinds()


async def test_where_neighbours_cannot_be_asked_one_of_two_voters_has_no_address(
    autojump_clock, alone
):
    alone.other = OSError("wg0 has no ARP")
    await trio.sleep(2 * LEASE_S)
    assert "give" not in alone.kinds()
    assert "wg0 has no ARP" in alone.floating.why_not(X)


async def test_on_a_conflict_the_address_is_removed_and_no_longer_reported_as_held(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    alone.done.clear()
    alone.other = STRANGER._replace(is_first=True)
    await trio.sleep(1.0)
    assert ("take", X, ETH) in alone.done
    held = [said.held for topic, said, _ in alone.done if topic == ADDRESSES]
    assert held[-1] == ()
    assert [*map(bool, held)] == sorted(map(bool, held), reverse=True)


async def test_a_lease_request_with_too_many_addresses_is_refused() -> None:
    question = LeaseRequest(5, (1, 7), 2, (), (), ("x",) * (NAMED_MAX + 1))
    with pytest.raises(ValueError, match="too many addresses"):
        LeasingMember().floating.receive_question("b", question)


async def test_an_address_may_be_at_a_member_that_only_the_others_hear(autojump_clock, nursery):
    rig, idle = LeasingMember("a", "b", "c"), LeaseRequest(5, (1, 7), 2, (), (), ())
    nursery.start_soon(rig.floating.run)
    await trio.sleep(1)
    assert not rig.floating.is_held_unheard(X), "without a majority, it may just as well be free"
    rig.floating.receive_question("c", idle)
    assert rig.floating.is_held_unheard(X)
    rig.serves = False
    assert not rig.floating.is_held_unheard(X), "this member would not take a free address"
    rig.serves = True
    rig.mesh.lose("b")
    assert not rig.floating.is_held_unheard(X)


async def test_the_address_of_another_site_may_be_held_while_that_site_is_alive(autojump_clock):
    rig = LeasingMember("a", "b", "c", there=["10.1.0.1/24"])
    rig.mesh.hear("b", SITE, msgpack.packb([[X], False, False]))
    assert rig.floating.is_held_unheard(X)
    rig.mesh.lose("b")
    assert not rig.floating.is_held_unheard(X)


async def test_a_member_without_a_vote_leases_to_its_site(autojump_clock, nursery):
    rig = LeasingMember("b", "c", "d")
    rig.voters, rig.serves = rig.voters._replace(may_lease=False), False
    rig.mesh.hear("b", SITE, msgpack.packb([[X], False, False]))
    rig.mesh.hear("c", SITE, msgpack.packb([[], False, False]))
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.floating.receive_question("b", LeaseRequest(5, (1, 7), 2, (X,), (), (X,)))
    assert rig.done[-1] == (LEASED, (5, (X,)), "b")


@pytest.mark.plants_bug
async def test_a_member_whose_renewals_keep_raising_leaves_the_address_to_others(
    autojump_clock, nursery
):
    rig = LeasingMember()
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.interfaces.add = None
    await trio.sleep(VALID_S + 3 * ASK_S)
    assert ("take", X, ETH) in rig.done
    assert "internal error" in rig.floating.why_not(X)
    del rig.interfaces.add
    await trio.sleep(REFUSED_S + 2 * LEASE_S)
    assert rig.floating.holders() == {X: "a"}


@pytest.mark.plants_bug
async def test_no_lease_is_used_or_granted_while_saving_it_raises(autojump_clock, nursery):
    rig = LeasingMember()
    rig.serves = False
    nursery.start_soon(rig.floating.run)
    await trio.sleep(2 * LEASE_S)
    rig.write = None
    for number in (5, 6):
        with pytest.raises(TypeError):
            rig.floating.receive_question("b", LeaseRequest(number, (1, 7), 2, (), (X,), (X,)))
    rig.serves = True
    await trio.sleep(2 * LEASE_S)
    assert not {LEASED, "give"} & {*rig.kinds()}
    del rig.write
    await trio.sleep(10 * LEASE_S)
    assert rig.floating.holders() == {X: "a"}
