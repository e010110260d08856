"""A member adds the floating addresses that voters lease to it, and announces them by ARP.

The member under test is "a". Its fakes record everything that it does, in order, in `actions`:
- `(verb, address, interface index)` for a step on the network. The verb is "add", "remove",
  "announce" or "probe". The member renews an address by adding it again.
- `(topic, message, receiver)` for a message to a peer. The topic is `REQUEST` (it asks for a
  lease), `REPLY` (it answers as a voter) or `HISTORY` (it reports its history of addresses).
"""

from contextlib import asynccontextmanager, nullcontext
from ipaddress import ip_interface

import msgpack
import pytest
import trio
from structlog.testing import capture_logs

from meshlb.cluster.addresses.floating_addresses import (
    ERROR_BACKOFF_S,
    LEASE_REPLY_TOPIC,
    REQUEST_ADDRESSES_MAX,
    UPGRADE_S_MAX,
    FloatingAddresses,
    LeaseReply,
)
from meshlb.cluster.addresses.history_reports import ACQUIRED_TOPIC, REPORT_ACQUIRED_EVERY_S
from meshlb.cluster.addresses.lease_grants import LEASE_REQUEST_TOPIC
from meshlb.cluster.addresses.permanent_addresses import PERMANENT_TOPIC, PermanentAddresses
from meshlb.cluster.addresses.site_reports import SITE_TOPIC, SiteReports
from meshlb.core.addresses.holder import (
    ADDRESS_LIFETIME_S,
    LEASE_USABLE_S,
    RENEW_EVERY_S,
    STABLE_AFTER_S,
)
from meshlb.core.addresses.leases import LEASE_S, LeaseRequest, read_snapshot
from meshlb.core.consensus.value import VotersList
from meshlb.core.fitness.checks import Duty
from meshlb.net.addresses.interfaces import InterfaceAddress, InterfaceError
from meshlb.net.addresses.neighbours import NeighbourMachine
from tests.fakes.voting_mesh import VotingMesh
from tests.tasks import running_tasks

VIP = "10.0.0.101"
ETH = 3
"""The index of the only interface."""

REQUEST, REPLY, HISTORY = LEASE_REQUEST_TOPIC, LEASE_REPLY_TOPIC, ACQUIRED_TOPIC


class FakeInterfaces:
    """One interface, which has the addresses in `present`."""

    def __init__(self, actions, present):
        self.actions, self.present, self.fails = actions, present, False

    def addresses(self):
        return [InterfaceAddress(ETH, ip_interface(address)) for address in self.present]

    def gateways(self, index):
        return []

    def neighbours(self, index):
        return ["10.0.0.2"]

    def bridge_port(self, index, hardware_address):
        return None

    def add(self, address, index, *, valid_s):
        if self.fails:
            raise InterfaceError("operation not permitted")
        self.actions.append(("add", str(address.ip), index))

    def remove(self, address, index):
        self.actions.append(("remove", str(address.ip), index))

    def remove_copies(self, address, index):
        pass

    def close(self):
        pass


class FakeNeighbours:
    """The other machines on the network, as ARP shows them."""

    def __init__(self, actions):
        self.actions = actions
        self.holder = None
        """The machine that answers a probe for VIP, or the error of that probe."""
        self.answers = True
        """Whether a neighbour answers for its own address."""

    def announce(self, ip, index):
        self.actions.append(("announce", str(ip), index))

    async def probe(self, ip, index, answer_s):
        self.actions.append(("probe", str(ip), index))
        if isinstance(self.holder, OSError):
            raise self.holder
        if self.holder is None:
            await trio.sleep(answer_s)
        return self.holder

    async def resolve(self, hosts, index, own, answer_s):
        if not self.answers:
            await trio.sleep(answer_s)
        return {host: "02:00:00:00:00:02" for host in hosts if self.answers and host != VIP}

    def recent_senders(self, index):
        return []

    def close(self):
        pass


class FakeCleanup:
    """Keeps what would be done after a crash, and the leases that are `left` for a successor."""

    after_crash, previous_leases = None, b""

    def prepare(self, held, release_request, left):
        self.after_crash = [str(address.ip) for address, _ in held], release_request
        self.left = left

    def revoke(self):
        self.after_crash = None

    def save_leases(self, left):
        self.previous_leases = left


class FakeClients:
    """Clients that take a second to go. The highest address has the fewest."""

    def __init__(self, actions):
        self.actions = actions
        self.are_changing_process = False
        self.stranded = []
        self.long_s = 0.0

    async def least_used(self, hosts):
        return max(hosts)

    @asynccontextmanager
    async def drained(self, hosts):
        self.actions.append(("drain clients", *hosts))
        await trio.sleep(1.0)
        yield
        self.actions.append(("admit clients",))

    async def wait_for_long_requests(self, hosts):
        await trio.sleep(self.long_s)

    def delaying_new_connections(self, hosts):
        return nullcontext()

    async def disconnect(self, hosts):
        self.actions.append(("cut clients", *hosts))

    async def close_stranded(self, hosts):
        self.stranded += hosts


def peer_request(number=5, *, held=(), sought=(), able=()):
    return LeaseRequest(number, voters=(1, 7), place=2, held=held, sought=sought, able=able)


class LeasingMember:
    """The member "a" of three, which is the only voter unless `voters` are given."""

    def __init__(self, *voters, addresses=(f"{VIP}/24",), lacks="", present=("10.0.0.1/24",)):
        self.actions, self.serves, self.mesh = [], True, VotingMesh("a", "b", "c")
        self.mesh.post = lambda topic, message, to=None: self.actions.append((topic, message, to))
        self.interfaces = FakeInterfaces(self.actions, present)
        self.neighbours, self.cleanup = FakeNeighbours(self.actions), FakeCleanup()
        self.clients = FakeClients(self.actions)
        self.voters = VotersList(number=1, origin=7, names=voters or ("a",), may_lease=True)
        listed = [ip_interface(address) for address in addresses]
        self.floating = FloatingAddresses(
            self.mesh,
            listed,
            netns=1,
            interfaces=self.interfaces,
            neighbours=self.neighbours,
            blocker=lacks,
            voters=lambda: self.voters,
            may_serve=lambda: self.serves,
            preempts=lambda: True,
            prefers_partner=lambda address: False,
            clients=self.clients,
            cleanup=self.cleanup,
            sites=SiteReports(self.mesh, None, lambda since: False, 0.0),
            permanent=PermanentAddresses(self.mesh, listed, self.interfaces, None),
        )
        self.actions.clear()

    def kinds(self):
        """Return the kind of each action, except the history, which only operators see."""
        return [what[0] for what in self.actions if what[0] != HISTORY]

    @property
    def histories(self):
        """The broadcasts that say since when the member has held each address, and why."""
        return [what[1] for what in self.actions if what[0] == HISTORY]


@pytest.fixture
async def member(nursery):
    """The only voter, which has run long enough to hold VIP."""
    member = LeasingMember()
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    return member


async def test_an_address_is_taken_announced_renewed_and_given_up(autojump_clock):
    member = LeasingMember()
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
        assert member.floating.holders() == {VIP: "a"}
        assert member.actions.count(("add", VIP, ETH)) > 2
        assert ("announce", VIP, ETH) in member.actions
        member.actions.clear()
    assert ("remove", VIP, ETH) in member.actions, "the next holder need not wait"


async def test_an_unfit_member_hands_its_address_over_once_another_could_have_it(
    autojump_clock, nursery
):
    member = LeasingMember()
    member.mesh.fitness.duties["a"] = Duty.ADDRESS
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: "a"}
    member.floating.receive_request("b", peer_request(able=(VIP,)))
    await trio.sleep(1.5)
    assert member.kinds().index("drain clients") < member.kinds().index("remove")
    assert member.floating.holders() == {VIP: None}
    assert member.mesh.fitness.offers[Duty.ADDRESS]()


async def test_crash_cleanup_removes_the_addresses_and_releases_their_leases(
    autojump_clock, nursery
):
    member = LeasingMember()
    nursery.start_soon(member.floating.run)
    await trio.sleep(0.01)
    assert member.cleanup.after_crash[0] == [VIP], "also one that it may be given the next moment"
    await trio.sleep(2 * LEASE_S)
    request = [message for topic, message, _ in member.actions if topic == REQUEST][-1]
    removed, farewell = member.cleanup.after_crash
    assert removed == [VIP]
    assert farewell == (request.number + 1, *request[1:3], (), (), ())
    member.floating.stop_renewing()
    assert member.cleanup.after_crash is None, "another process goes on"


async def test_a_voter_records_a_lease_in_its_snapshot_before_answering(autojump_clock):
    member = LeasingMember()
    heard = []

    def post(topic, message, to=None):
        if to == "b":
            heard.append((message.addresses, read_snapshot(member.cleanup.left).leases))

    member.mesh.post = post
    member.serves = False
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
        member.floating.receive_request("b", peer_request(sought=(VIP,), able=(VIP,)))
        assert heard == [((VIP,), {VIP: 2})]
    member.floating.close()
    assert read_snapshot(member.cleanup.previous_leases).leases == {VIP: 2}, (
        "the next process finds it, however this one ends"
    )


async def test_a_process_leaves_its_addresses_to_the_one_that_goes_on(autojump_clock):
    member = LeasingMember()
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
        member.actions.clear()
        member.floating.stop_renewing()
        member.serves = False
        await trio.sleep(1.0)
    assert member.actions == []


async def test_an_inherited_address_is_kept_until_this_process_serves(autojump_clock, nursery):
    member = LeasingMember(present=["10.0.0.1/24", f"{VIP}/24"])
    member.serves = False
    nursery.start_soon(member.floating.run)
    await trio.sleep(1.0)
    assert member.actions == []
    member.serves = True
    await trio.sleep(0.1)
    request = next(message for topic, message, _ in member.actions if topic == REQUEST)
    assert request.held == (VIP,)


@pytest.mark.parametrize("left", [[f"{VIP}/24"], []], ids=["still there", "expired"])
async def test_an_upgrade_renews_its_address_before_it_serves_but_not_for_ever(
    autojump_clock, nursery, left
):
    member = LeasingMember(
        "b", addresses=[f"{VIP}/24", "10.0.0.102/24"], present=["10.0.0.1/24", *left]
    )
    member.serves = False
    member.floating.restore({VIP: (0.0, "no node held it")})
    for rival in "bc":
        member.floating.receive_request(rival, peer_request(able=(VIP,)))
    nursery.start_soon(member.floating.run)

    async def lease_for(seconds):
        for _ in range(round(seconds / 0.1)):
            await trio.sleep(0.1)
            request = [message for topic, message, _ in member.actions if topic == REQUEST][-1]
            reply = LeaseReply(request.number, (*request.held, *request.sought))
            member.floating.receive_answer("b", reply)

    await lease_for(0.1)
    assert ("add", VIP, ETH) in member.actions
    await lease_for(UPGRADE_S_MAX - 1)
    assert member.floating.holders() == {VIP: "a", "10.0.0.102": None}
    assert member.cleanup.after_crash is None, "the previous process may have to resume"
    await lease_for(2)
    assert ("remove", VIP, ETH) in member.actions


async def test_connections_outlast_a_lapsed_lease_until_another_member_has_the_address(
    autojump_clock, member
):
    member.voters = member.voters._replace(names=("a", "b", "c"))
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: None}
    assert member.clients.stranded == []
    member.clients.are_changing_process = True
    member.floating.receive_request("b", peer_request(held=(VIP,)))
    await trio.sleep(2 * RENEW_EVERY_S)
    assert member.clients.stranded == []
    member.clients.are_changing_process = False
    await trio.sleep(3 * RENEW_EVERY_S)
    assert member.clients.stranded == [VIP]


async def test_the_next_process_closes_the_connections_of_a_lapsed_lease(autojump_clock, member):
    member.voters = member.voters._replace(names=("a", "b", "c"))
    await trio.sleep(2 * LEASE_S)
    later = LeasingMember("a", "b", "c")
    later.floating.restore(member.floating.held_history(), member.floating.addresses_in_use())
    later.floating.receive_request("b", peer_request(held=(VIP,)))
    async with running_tasks(later.floating.run):
        await trio.sleep(RENEW_EVERY_S)
    assert later.clients.stranded == [VIP]


async def test_a_new_process_that_ends_before_it_serves_leaves_the_addresses(autojump_clock):
    member = LeasingMember(present=PRESENT)
    member.serves = False
    member.floating.restore({VIP: (0.0, "no node held it")})
    async with running_tasks(member.floating.run):
        await trio.sleep(0.2)
    assert "remove" not in member.kinds()


async def test_an_address_inherited_in_an_upgrade_is_not_counted_as_taken_over(autojump_clock):
    member = LeasingMember(present=PRESENT)
    member.serves = False
    member.floating.restore({VIP: (0.0, "no node held it")})
    async with running_tasks(member.floating.run):
        await trio.sleep(1.5 * LEASE_S)
    assert "announce" in member.kinds()
    assert member.floating.takeover_count == 0


async def begin_move(member):
    member.mesh.fitness.duties["a"] = Duty.ADDRESS
    member.floating.receive_request("b", peer_request(able=(VIP,)))
    await trio.sleep(RENEW_EVERY_S + 0.1)


async def test_an_upgrade_waits_for_a_move_that_clients_have_noticed(autojump_clock, member):
    await begin_move(member)
    await member.floating.prepare_upgrade()
    assert member.kinds().index("cut clients") < member.kinds().index("remove")


async def test_an_upgrade_postpones_a_move_that_waits_for_long_requests(autojump_clock, member):
    member.clients.long_s = 1.0
    await begin_move(member)
    await member.floating.prepare_upgrade()
    await trio.sleep(3.0)
    assert "drain clients" not in member.kinds()


@pytest.mark.parametrize("is_moving", [False, True])
async def test_an_upgrade_waits_for_the_drain_of_an_operator(
    autojump_clock, member, nursery, is_moving
):
    async def download():
        await trio.sleep(1.9)
        assert "drain clients" not in member.kinds()

    member.clients.long_s = 2.0
    if is_moving:
        await begin_move(member)
    nursery.start_soon(member.floating.stay_away)
    async with trio.open_nursery() as downloads:
        downloads.start_soon(download)
        await trio.sleep(0.1)
        await member.floating.prepare_upgrade()
    assert member.floating.is_away
    assert member.floating.held_history() == {}


async def test_a_move_cuts_nothing_if_its_receiver_has_gone(autojump_clock, member):
    await begin_move(member)
    member.floating.receive_request("b", peer_request(6))
    await trio.sleep(2.0)
    assert "admit clients" in member.kinds()
    assert not {"cut clients", "remove"}.intersection(member.kinds())


async def test_a_move_is_completed_once_clients_have_left_although_it_is_no_longer_due(
    autojump_clock, member
):
    await begin_move(member)
    member.mesh.fitness.duties.clear()
    await trio.sleep(2.0)
    assert {"cut clients", "remove"} <= {*member.kinds()}


async def test_a_move_cuts_nothing_if_its_receiver_becomes_unfit(autojump_clock, member):
    await begin_move(member)
    member.mesh.fitness.duties["b"] = Duty.ADDRESS
    await trio.sleep(2.0)
    assert not {"cut clients", "remove"}.intersection(member.kinds())


async def test_a_stop_without_time_to_drain_cuts_before_the_address_leaves(autojump_clock, member):
    member.actions.clear()
    await member.floating.disconnect_and_give_up()
    assert member.kinds() == ["cut clients", "remove", REQUEST]


async def test_a_returning_member_gets_the_least_used_address(autojump_clock, nursery):
    member = LeasingMember(addresses=[f"{VIP}/24", "10.0.0.102/24"])
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    for number in range(round(STABLE_AFTER_S) + 3):
        member.floating.receive_request("b", peer_request(number, able=(VIP, "10.0.0.102")))
        await trio.sleep(1)
    assert member.floating.holders() == {VIP: "a", "10.0.0.102": None}


async def test_an_address_is_removed_from_its_interface_before_it_is_released(
    autojump_clock, member
):
    member.actions.clear()
    member.floating.give_up()
    assert member.kinds() == ["remove", REQUEST]


async def test_clients_are_drained_before_an_address_is_released_and_it_can_return(
    autojump_clock, member
):
    member.actions.clear()
    await member.floating.stay_away()
    kinds = [kind for kind in member.kinds() if kind not in ("announce", REPLY)]
    assert kinds[0] == "drain clients"
    assert "add" in kinds, "meanwhile it is renewed"
    assert kinds[-3:] == ["remove", REQUEST, "admit clients"]
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: None}
    member.floating.come_back()
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: "a"}


async def test_a_drain_that_is_under_way_can_be_awaited_and_undone(autojump_clock, member, nursery):
    member.clients.long_s = 2.0
    nursery.start_soon(member.floating.stay_away)
    await trio.sleep(0.1)
    await member.floating.wait_for_drain()
    member.floating.come_back()
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: "a"}


async def test_a_lapsed_lease_is_not_blamed_on_an_earlier_drain(autojump_clock, member):
    await member.floating.stay_away()
    member.floating.come_back()
    await trio.sleep(2 * LEASE_S)
    member.voters = member.voters._replace(names=("a", "b", "c"))
    with capture_logs() as logs:
        await trio.sleep(2 * LEASE_S)
    assert [line["reason"] for line in logs] == ["most voters do not answer"]


async def test_an_address_that_another_member_gives_back_is_sought_at_once(autojump_clock, nursery):
    member = LeasingMember()

    def say(number, *held):
        member.floating.receive_request("b", peer_request(number, held=held, able=held))

    say(1, VIP)
    nursery.start_soon(member.floating.run)
    await trio.sleep(0.01)
    assert "add" not in member.kinds()
    say(2)
    await trio.sleep(0.01)
    assert "add" not in member.kinds(), "as a voter it has not forgotten who had the address"
    assert member.actions[-1][1].sought == (VIP,)


async def test_an_address_added_after_a_pause_outlasted_its_lease_is_removed(autojump_clock):
    member = LeasingMember()
    add = member.interfaces.add

    def add_late(*arguments, **options):
        autojump_clock.jump(LEASE_USABLE_S + RENEW_EVERY_S)
        add(*arguments, **options)

    member.interfaces.add = add_late
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
    kinds = [kind for kind in member.kinds() if kind != REQUEST]
    assert kinds[:2] == ["add", "remove"]
    assert set(kinds) == {"add", "remove"}, "it is never announced"


async def test_a_malformed_lease_message_changes_nothing(autojump_clock):
    member = LeasingMember()
    for request in ([5, [1], 2, [], [], []], [5, [1, 7], 2, [], ["x"] * 1_025, []]):
        member.mesh.hear("b", REQUEST, msgpack.packb(request))
        member.mesh.hear("b", REPLY, msgpack.packb(request))
    assert member.actions == []


async def test_a_voter_without_addresses_of_its_own_answers_others(autojump_clock):
    member = LeasingMember(addresses=())
    for number in (1, 2):
        member.floating.receive_request("b", peer_request(number, sought=(VIP,), able=(VIP,)))
        await trio.sleep(LEASE_S)
    assert member.actions == [(REPLY, (2, (VIP,)), "b")]


@pytest.mark.parametrize(
    ("address", "lacks", "reason"),
    [
        ("10.1.0.101/24", "", "no interface of this machine has a network with 10.1.0.101"),
        (f"{VIP}/24", "this process lacks CAP_NET_ADMIN", "this process lacks CAP_NET_ADMIN"),
    ],
)
async def test_it_says_why_it_cannot_have_an_address(autojump_clock, address, lacks, reason):
    member = LeasingMember(addresses=[address], lacks=lacks)
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
    assert member.floating.why_cannot_hold(address.partition("/")[0]) == reason
    assert "add" not in member.kinds()


async def test_an_address_goes_with_the_network_of_its_interface(autojump_clock, member):
    member.interfaces.present = []
    await trio.sleep(LEASE_S)
    assert ("remove", VIP, ETH) in member.actions, "before another member has it"


async def test_the_only_address_of_this_machine_is_left_alone_and_carries_others(autojump_clock):
    other = "10.0.0.102"
    member = LeasingMember(addresses=[f"{VIP}/24", f"{other}/24"], present=[f"{VIP}/24"])
    async with running_tasks(member.floating.run):
        await trio.sleep(2 * LEASE_S)
        assert member.floating.holders() == {VIP: None, other: "a"}
        assert member.floating.why_cannot_hold(VIP) == f"{VIP} is the permanent address of a"
        assert member.cleanup.after_crash[0] == [other]
        request = [message for topic, message, _ in member.actions if topic == REQUEST][-1]
        assert VIP in request.held, "older releases must not take it either"
    assert [action for action in member.actions if action[1:] == (VIP, ETH)] == []


async def test_a_held_address_stays_once_it_is_the_only_one_of_the_machine(autojump_clock, member):
    member.interfaces.present = [f"{VIP}/24"]
    member.floating.give_up()
    await trio.sleep(LEASE_S)
    assert "remove" not in member.kinds()


async def test_an_address_floats_once_the_machine_has_its_own(autojump_clock, nursery):
    member = LeasingMember(present=[f"{VIP}/32"])
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    assert "remove" not in member.kinds()
    member.interfaces.present = [f"{VIP}/32", "10.0.0.1/24"]
    await trio.sleep(2 * LEASE_S)
    assert ("remove", VIP, ETH) in member.actions, "another member might take it"
    assert member.floating.holders() == {VIP: "a"}


@pytest.mark.parametrize(
    ("copy", "held", "is_removed"),
    [
        (InterfaceAddress(ETH, ip_interface(f"{VIP}/24"), is_secondary=True), (VIP,), True),
        (InterfaceAddress(ETH, ip_interface(f"{VIP}/24"), is_secondary=True), (), False),
        (InterfaceAddress(ETH, ip_interface(VIP), is_leased=True), (VIP,), False),
        (InterfaceAddress(1, ip_interface(VIP)), (VIP,), False),
    ],
    ids=["by-hand", "no-holder", "of-another-node-here", "on-loopback"],
)
async def test_a_copy_added_by_hand_is_removed_once_another_member_holds_the_address(
    autojump_clock, nursery, monkeypatch, copy, held, is_removed
):
    own = InterfaceAddress(ETH, ip_interface("10.0.0.1/24"))
    monkeypatch.setattr(FakeInterfaces, "addresses", lambda _: [own, copy])
    member = LeasingMember("a", "b", "c")
    nursery.start_soon(member.floating.run)
    for number in range(30):
        member.floating.receive_request("b", peer_request(number, held=held, able=(VIP,)))
        await trio.sleep(RENEW_EVERY_S)
    assert member.kinds().count("remove") == is_removed


async def test_the_permanent_address_of_another_member_is_released(autojump_clock, member):
    member.mesh.hear("b", PERMANENT_TOPIC, PERMANENT_TOPIC.pack((VIP,)))
    await trio.sleep(2 * RENEW_EVERY_S)
    assert ("remove", VIP, ETH) in member.actions
    member.actions.clear()
    member.mesh.lose("b")
    await trio.sleep(60)
    assert "add" not in member.kinds(), "its machine may run on without the node"
    member.mesh.hear("b", PERMANENT_TOPIC, PERMANENT_TOPIC.pack(()))
    await trio.sleep(LEASE_S)
    assert member.floating.holders() == {VIP: "a"}


async def test_an_interface_that_vanishes_ends_nothing(autojump_clock, nursery):
    member = LeasingMember()

    def remove(address, index):
        raise InterfaceError("no such device")

    def addresses():
        raise OSError("address family not supported")

    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    member.interfaces.remove, member.interfaces.present = remove, []
    await trio.sleep(2 * LEASE_S)
    assert member.floating.holders() == {VIP: None}
    member.interfaces.addresses = addresses
    await trio.sleep(LEASE_S)
    assert "address family not supported" in member.floating.why_cannot_hold(VIP)


async def test_an_address_that_the_kernel_refuses_is_left_to_others(autojump_clock, nursery):
    member = LeasingMember()
    member.interfaces.fails = True
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    assert member.floating.why_cannot_hold(VIP) == "operation not permitted"
    assert member.floating.holders() == {VIP: None}
    member.interfaces.fails = False
    await trio.sleep(ERROR_BACKOFF_S)
    assert member.floating.holders() == {VIP: "a"}, "and tried again"


async def test_a_node_without_addresses_is_drained_by_an_operator_alone(autojump_clock):
    member = LeasingMember(addresses=())
    await member.floating.run()
    assert not member.floating.is_away
    await member.floating.stay_away()
    assert member.floating.is_away
    assert member.actions == []


def test_request_numbers_grow_across_processes():
    async def request():
        member = LeasingMember()
        async with running_tasks(member.floating.run):
            await trio.sleep(0.1)
        return next(message.number for topic, message, _ in member.actions if topic == REQUEST)

    numbers = [trio.run(request) for _ in range(8)]
    assert numbers == sorted(numbers), "trio's clock begins anywhere"


PRESENT = ("10.0.0.1/24", f"{VIP}/24")


async def test_address_history_is_broadcast_once_and_then_periodically(
    autojump_clock,
):
    sender, receiver = LeasingMember(present=PRESENT), LeasingMember()
    began_at = receiver.floating._now()
    for _ in range(3):
        sender.floating._history.send_if_due()
    assert len(sender.histories) == 1
    await trio.sleep(REPORT_ACQUIRED_EVERY_S)
    sender.floating._history.send_if_due()
    receiver.mesh.hear("b", REQUEST, msgpack.packb([1, [1, 7], 2, [VIP], [], [VIP]]))
    receiver.mesh.hear("b", HISTORY, HISTORY.pack(sender.histories[1]))
    assert receiver.floating.holdings()[VIP] == (
        "b",
        pytest.approx(began_at, abs=0.1),
        "the previous process of this node held it",
    )


async def test_the_next_process_keeps_the_time_an_address_was_acquired(autojump_clock):
    kept = LeasingMember(present=PRESENT).floating.held_history()
    await trio.sleep(50.0)
    later = LeasingMember(present=PRESENT)
    later.floating.restore({**kept, "10.0.0.102": (1.0, "it has given that back")})
    assert later.floating.held_history() == kept


async def test_a_member_that_gives_up_its_addresses_broadcasts_an_empty_history(autojump_clock):
    member = LeasingMember(present=PRESENT)
    member.floating._history.send_if_due()
    member.floating.give_up()
    assert member.histories[-1] == {}


@pytest.fixture
async def alone(nursery):
    """One of two voters that hears nothing of the other one."""
    member = LeasingMember("a", "b")
    nursery.start_soon(member.floating.run)
    await trio.sleep(0.01)
    return member


STRANGER = NeighbourMachine("02:00:00:00:00:09", has_address=True, has_lower_mac=False)


async def test_one_of_two_voters_takes_an_address_that_nobody_at_the_network_has(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    assert alone.floating.holders() == {VIP: "a"}
    kinds = alone.kinds()
    assert kinds.index("probe") < kinds.index("add") < kinds.index("announce")
    alone.actions.clear()
    await trio.sleep(60.0)
    assert alone.actions.count(("add", VIP, ETH)) > 60 / ADDRESS_LIFETIME_S, "and keeps it"
    assert alone.actions.count(("announce", VIP, ETH)) > 60 / 2, (
        "whoever comes back may have it too"
    )


async def test_an_address_of_another_machine_is_left_there(autojump_clock, alone):
    alone.neighbours.holder = STRANGER
    await trio.sleep(2 * LEASE_S)
    assert "add" not in alone.kinds()
    assert alone.floating.why_cannot_hold(VIP).endswith(STRANGER.hardware_address)
    alone.neighbours.holder = None
    await trio.sleep(2 * LEASE_S)
    assert alone.floating.holders() == {VIP: "a"}
    assert alone.floating.why_cannot_hold(VIP) == ""


async def test_another_machine_is_blamed_only_while_it_answers_probes(autojump_clock, alone):
    alone.neighbours.holder = STRANGER
    await trio.sleep(2 * LEASE_S)
    for _ in range(300):  # The member pauses between its probes.
        await trio.sleep(0.1)
        assert alone.floating.why_cannot_hold(VIP).endswith(STRANGER.hardware_address)
    alone.serves = False
    alone.neighbours.holder = None
    await trio.sleep(60.0)
    assert alone.floating.why_cannot_hold(VIP) == ""


async def test_an_address_is_not_taken_if_no_neighbour_answers_and_this_is_logged(
    autojump_clock, alone
):
    alone.neighbours.answers = False
    with capture_logs() as log:
        await trio.sleep(60.0)
    assert "add" not in alone.kinds()
    assert alone.floating.why_cannot_hold(VIP) == "no known machine on its network answers"
    told = [
        each
        for each in log
        if each["event"] == "floating address not acquired: cannot verify that it is free"
    ]
    assert [(each["address"], each["reason"]) for each in told] == [
        (VIP, alone.floating.why_cannot_hold(VIP))
    ]
    alone.neighbours.answers = True
    await trio.sleep(2.0)
    assert alone.floating.holders() == {VIP: "a"}


async def test_a_node_that_nobody_answers_keeps_its_address_and_announces_it_to_nobody(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    alone.neighbours.answers = False
    await trio.sleep(1.0)
    alone.actions.clear()
    await trio.sleep(60.0)
    assert alone.floating.holders() == {VIP: "a"}
    assert "announce" not in alone.kinds()


async def test_where_neighbours_cannot_be_asked_one_of_two_voters_has_no_address(
    autojump_clock, alone
):
    alone.neighbours.holder = OSError("wg0 has no ARP")
    await trio.sleep(2 * LEASE_S)
    assert "add" not in alone.kinds()
    assert "wg0 has no ARP" in alone.floating.why_cannot_hold(VIP)


async def test_on_a_conflict_the_address_is_removed_and_no_longer_reported_as_held(
    autojump_clock, alone
):
    await trio.sleep(2 * LEASE_S)
    alone.actions.clear()
    alone.neighbours.holder = STRANGER._replace(has_lower_mac=True)
    await trio.sleep(1.0)
    assert ("remove", VIP, ETH) in alone.actions
    held = [message.held for topic, message, _ in alone.actions if topic == REQUEST]
    assert held[-1] == ()
    assert alone.clients.stranded == [VIP]
    assert [*map(bool, held)] == sorted(map(bool, held), reverse=True)


async def test_a_lease_request_with_too_many_addresses_is_refused() -> None:
    request = peer_request(able=("x",) * (REQUEST_ADDRESSES_MAX + 1))
    with pytest.raises(ValueError, match="too many addresses"):
        LeasingMember().floating.receive_request("b", request)


async def test_an_address_may_be_at_a_member_that_only_the_others_hear(autojump_clock, nursery):
    member, idle = LeasingMember("a", "b", "c"), peer_request()
    nursery.start_soon(member.floating.run)
    await trio.sleep(1)
    assert not member.floating.is_held_by_silent_member(VIP), (
        "without a majority, it may just as well be free"
    )
    member.floating.receive_request("c", idle)
    assert member.floating.is_held_by_silent_member(VIP)
    member.serves = False
    assert not member.floating.is_held_by_silent_member(VIP), (
        "this member would not take a free address"
    )
    member.serves = True
    member.mesh.lose("b")
    assert not member.floating.is_held_by_silent_member(VIP)


async def test_the_address_of_another_site_may_be_held_while_that_site_is_alive(autojump_clock):
    member = LeasingMember("a", "b", "c", present=["10.1.0.1/24"])
    member.mesh.hear("b", SITE_TOPIC, msgpack.packb([[VIP], False, False]))
    assert member.floating.is_held_by_silent_member(VIP)
    member.mesh.lose("b")
    assert not member.floating.is_held_by_silent_member(VIP)


async def test_a_joining_process_follows_the_rules_of_its_site_but_reports_no_partition(
    autojump_clock, nursery
):
    member = LeasingMember("b", "c", "d")
    member.serves = False
    member.mesh.silent_voters = ("b", "c")
    member.floating.restore({VIP: (0.0, "no node held it")})
    member.mesh.hear("b", SITE_TOPIC, msgpack.packb([[VIP], False, False]))
    member.mesh.hear("c", SITE_TOPIC, msgpack.packb([[], False, False]))
    nursery.start_soon(member.floating.run)
    await trio.sleep(0.01)
    request = next(message for topic, message, _ in member.actions if topic == REQUEST)
    assert request.sought == (VIP,)
    for voter in "cd":
        member.floating.receive_answer(voter, LeaseReply(request.number, (VIP,)))
    assert "add" not in member.kinds(), "b may rely on a lease of the previous process"
    await trio.sleep(LEASE_S + 0.5)
    member.floating.receive_request("b", peer_request(held=("10.0.0.102",)))
    assert member.actions[-1] == (REPLY, (5, ("10.0.0.102",)), "b")
    assert SITE_TOPIC not in member.kinds()


async def test_a_member_without_a_vote_leases_to_its_site(autojump_clock, nursery):
    member = LeasingMember("b", "c", "d")
    member.voters, member.serves = member.voters._replace(may_lease=False), False
    member.mesh.hear("b", SITE_TOPIC, msgpack.packb([[VIP], False, False]))
    member.mesh.hear("c", SITE_TOPIC, msgpack.packb([[], False, False]))
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    member.floating.receive_request("b", peer_request(held=(VIP,), able=(VIP,)))
    assert member.actions[-1] == (REPLY, (5, (VIP,)), "b")


@pytest.mark.plants_bug
async def test_a_member_whose_renewals_keep_raising_leaves_the_address_to_others(
    autojump_clock, member
):
    member.interfaces.add = None
    await trio.sleep(ADDRESS_LIFETIME_S + 3 * RENEW_EVERY_S)
    assert ("remove", VIP, ETH) in member.actions
    assert "internal error" in member.floating.why_cannot_hold(VIP)
    del member.interfaces.add
    await trio.sleep(ERROR_BACKOFF_S + 2 * LEASE_S)
    assert member.floating.holders() == {VIP: "a"}


@pytest.mark.plants_bug
async def test_no_lease_is_used_or_granted_while_saving_it_raises(autojump_clock, nursery):
    member = LeasingMember()
    member.serves = False
    nursery.start_soon(member.floating.run)
    await trio.sleep(2 * LEASE_S)
    member.cleanup.prepare = None
    for number in (5, 6):
        with pytest.raises(TypeError):
            member.floating.receive_request("b", peer_request(number, sought=(VIP,), able=(VIP,)))
    member.serves = True
    await trio.sleep(2 * LEASE_S)
    assert not {REPLY, "add"} & {*member.kinds()}
    del member.cleanup.prepare
    await trio.sleep(10 * LEASE_S)
    assert member.floating.holders() == {VIP: "a"}
