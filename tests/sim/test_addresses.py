"""No two machines have a floating address, and a broken agreement is noticed."""

from collections import Counter
from typing import Any

import pytest

from meshlb.core.addresses import holder, leases
from meshlb.core.addresses.leases import LEASE_S
from meshlb.core.addresses.neighbourhood import Neighbourhood
from meshlb.core.addresses.network_vote import NetworkVote
from tests.sim.addresses import HEALED_S, Lan, Reach

SEEDS = 24
TROUBLE_S = 60.0


def run(seed: int, *, voters: int | None = None, **broken: type) -> Lan:
    """With two voters a third machine may come and go."""
    machines = voters + seed % 2 if voters else 3 + seed % 3
    lan = Lan(seed, machines=machines, voters=voters, addresses=1 + seed % 4, **broken)
    lan.pass_time(6)
    lan.trouble(TROUBLE_S)
    return lan


@pytest.mark.parametrize("voters", [None, 2])
@pytest.mark.parametrize("first", range(0, SEEDS, 8))
def test_no_two_machines_have_an_address(first: int, voters: int | None) -> None:
    for seed in range(first, first + 8):
        assert run(seed, voters=voters).violations == []


def test_once_all_is_well_each_address_is_at_one_machine_and_all_have_their_part() -> None:
    for seed in range(4):
        lan = run(seed)
        lan.pass_time(75)
        places = Counter([where for [where] in lan.holders().values()])
        parts = [places[name] for name in lan.machines]
        assert max(parts) - min(parts) <= 1


def where(lan: Lan) -> set[str]:
    """Return the machines that have addresses; each address must be at exactly one."""
    return {name for [name] in lan.holders().values()}


def with_unfit(seed: int, machines: int) -> Lan:
    """Return a cluster in which n1 has just left its addresses to the others."""
    lan = Lan(seed, machines=machines)
    lan.pass_time(8)
    lan.make_unfit("n1")
    lan.pass_time(2)
    assert "n1" not in where(lan)
    return lan


@pytest.mark.parametrize("machines", [2, 3])
def test_an_unfit_member_has_only_the_addresses_that_no_other_can_have(machines: int) -> None:
    lan = with_unfit(1, machines)
    others = [*lan.machines.values()][1:]
    for other in others:
        other.unfit = frozenset()  # It is of a release that knows nothing of fitness.
    for _ in range(500):
        lan.pass_time(0.1)
        assert "n1" not in where(lan)
    for unable in (lan.addresses[:1], lan.addresses, []):
        for other in others:
            other.unable = unable
        lan.pass_time(2)
        assert [a for a, [name] in lan.holders().items() if name == "n1"] == unable
    lan.make_unfit()
    lan.pass_time(45)
    assert "n1" in where(lan)
    assert lan.violations == []


def test_an_unfit_member_takes_the_addresses_back_when_the_fitter_one_dies() -> None:
    lan = with_unfit(2, 2)
    lan.pause("n2", 600)
    lan.pass_time(LEASE_S + HEALED_S)
    assert where(lan) == {"n1"}


def test_no_address_moves_if_all_members_are_unfit() -> None:
    lan = two(3)
    before = lan.holders()
    lan.make_unfit(*lan.machines)
    for _ in range(100):
        lan.pass_time(0.1)
        assert lan.holders() == before


def test_an_unfit_member_stands_in_for_a_fitter_one_that_gets_no_lease() -> None:
    lan = with_unfit(4, 3)
    lan.machines["n2"].delay_s, lan.machines["n3"].unable = 0.45, lan.addresses
    lan.pass_time(120)
    served_s = 0
    for _ in range(200):
        lan.pass_time(1)
        served_s += all(lan.holders().values())
    assert served_s > 180


@pytest.mark.parametrize(("delay_s", "keeps"), [(0.1, True), (0.45, False)])
def test_a_slow_member_keeps_its_addresses_unless_its_leases_come_too_late(delay_s, keeps) -> None:
    lan = Lan(1, machines=3)
    lan.pass_time(8)
    lan.machines["n1"].delay_s = delay_s
    for machine in lan.machines.values():
        machine.slow = frozenset({"n1"})
    lan.pass_time(20)
    for _ in range(60):
        lan.pass_time(1)
        assert ("n1" in where(lan)) == keeps
    assert lan.violations == []


def test_the_address_of_a_drained_member_does_not_go_to_a_slow_one() -> None:
    for choice in (min, max):
        lan = Lan(1, machines=3, addresses=1)
        lan.pass_time(8)
        [holder] = where(lan)
        slow = choice(lan.machines.keys() - {holder})
        for machine in lan.machines.values():
            machine.slow = frozenset({slow})
        lan.machines[holder].unable = lan.addresses
        lan.pass_time(4)
        assert where(lan) == lan.machines.keys() - {holder, slow}


def confused(seed: int) -> list[str]:
    """Return what goes wrong among members that disagree about their fitness, and afterwards."""
    lan = Lan(seed, machines=2 + seed % 3, addresses=1 + seed % 4)
    lan.pass_time(6)
    lan.confuse(30)
    lan.trouble(30)
    for machine in lan.machines.values():
        machine.delay_s = 0.0
    lan.make_unfit("n1")
    lan.pass_time(45)
    wrong = [f"{a} is at {who}" for a, who in lan.holders().items() if who in ([], ["n1"])]
    return lan.violations + wrong


def test_no_two_machines_have_an_address_whatever_they_believe_about_fitness() -> None:
    for seed in range(6):
        assert confused(seed) == []


def two(seed: int, **broken: type) -> Lan:
    """Two members that have an address each, at a network without a gateway."""
    lan = Lan(seed, machines=2, addresses=2, has_gateway=False, **broken)
    lan.pass_time(45)
    assert sorted(where for [where] in lan.holders().values()) == ["n1", "n2"]
    return lan


def test_of_two_members_one_has_all_addresses_once_the_other_is_lost() -> None:
    for seed in range(8):
        lan = two(seed)
        lan.pause("n2", 600)
        lan.pass_time(LEASE_S + HEALED_S)
        assert {*map(tuple, lan.holders().values())} == {("n1",)}
        lan.pass_time(500)
        assert {*map(tuple, lan.holders().values())} == {("n1",)}, "and keeps them"


def test_after_a_cut_each_address_stays_where_it_was_without_a_gap() -> None:
    for seed in range(8):
        lan = two(seed)
        before = lan.holders()
        lan.cut = lan.separated = {frozenset(lan.machines)}
        lan.pass_time(60)
        assert {*map(len, lan.holders().values())} == {2}, "clients of both sides are served"
        lan.heal()
        for _ in range(100):
            lan.pass_time(0.1)
            assert all(lan.holders().values())
        assert lan.holders() == before


def test_where_only_the_streams_of_two_members_are_cut_nothing_moves() -> None:
    for seed in range(8):
        lan = two(seed)
        before = lan.holders()
        lan.cut = {frozenset(lan.machines)}
        for _ in range(600):
            lan.pass_time(0.1)
            assert lan.holders() == before


def moves(seed: int, **broken: type) -> list[str]:
    """What goes wrong while clients do not reach one of two machines, and afterwards.

    It is the one without the address, perhaps as it starts; then the one with it.
    """
    lan = Lan(seed, machines=2, addresses=1, **broken)
    lan.pass_time(45)
    [[holder]] = lan.holders().values()
    [spare] = lan.machines.keys() - {holder}
    wrong = []

    def watch(seconds: float, what: str, *, right: str) -> None:
        for _ in range(round(10 * seconds)):
            lan.pass_time(0.1)
            if [right] not in lan.holders().values():
                wrong.append(f"{lan.now:.1f} s: {what}: {lan.holders()}")

    reach = lan.rng.choice((Reach.NEIGHBOUR, Reach.NOBODY))
    lan.cut_off(spare, reach)
    if reach is Reach.NOBODY and lan.rng.random() < 0.5:
        lan.restart(spare)
    watch(60, "the spare machine is cut off", right=holder)
    lan.heal()
    watch(20, "it is back", right=holder)
    lan.cut_off(holder, lan.rng.choice((Reach.NEIGHBOUR, Reach.NOBODY)))
    lan.pass_time(LEASE_S + HEALED_S)
    lan.pass_time(lan.rng.uniform(0, 20))
    if [spare] not in [[n for n in who if n != holder] for who in lan.holders().values()]:
        wrong.append("nobody serves the clients")
    lan.heal()
    lan.pass_time(HEALED_S)
    watch(20, "the one that had the address is back", right=spare)
    return wrong + lan.violations


def test_the_machine_that_clients_reach_has_the_address() -> None:
    for seed in range(24):
        assert moves(seed) == []


def test_a_machine_that_stood_still_has_its_address_again_though_nobody_answers() -> None:
    for seed in range(8):
        lan = Lan(seed, machines=2, addresses=1)
        lan.pass_time(45)
        [[name]] = lan.holders().values()
        lan.cut_off(name)
        lan.pass_time(5)
        lan.pause(name, 5)
        lan.pass_time(10)
        assert all(name in who for who in lan.holders().values())
        lan.heal()
        lan.pass_time(HEALED_S)
        assert [*map(len, lan.holders().values())] == [1]
        assert lan.violations == []


class CredulousNeighbourhood(Neighbourhood):
    """Takes every silence for a proof."""

    def why_unproven(self, answers: Any, **known: Any) -> str:
        return ""


class TrustingNeighbourhood(Neighbourhood):
    """Believes a virtual machine of its own."""

    def _is_outside(self, answer: Any) -> bool:
        return True


class GatewaylessNeighbourhood(Neighbourhood):
    """Believes any neighbour, whether or not the gateway answers."""

    def why_unproven(self, answers: Any, **known: Any) -> str:
        return super().why_unproven(answers, **known | {"gateways": ()})


class MeekNetwork(NetworkVote):
    """Lets go at once of what another machine has taken, though it has the clients."""

    def has_clients(self, address: str) -> bool:
        return False


class ObstinateNetwork(NetworkVote):
    """Believes that it has the clients, though nobody has answered."""

    def has_clients(self, address: str) -> bool:
        return True


class MeekHolder(holder.Holder):
    """Goes by a meek network."""

    def __init__(self, *arguments: Any, present: Any, now: float, **options: Any) -> None:
        super().__init__(*arguments, present=present, now=now, **options)
        self._network_vote = MeekNetwork(present, now)


class ObstinateHolder(holder.Holder):
    """Goes by an obstinate network."""

    def __init__(self, *arguments: Any, present: Any, now: float, **options: Any) -> None:
        super().__init__(*arguments, present=present, now=now, **options)
        self._network_vote = ObstinateNetwork(present, now)


class BoldHolder(holder.Holder):
    """Believes that it was the last one to have every address."""

    def on_probe_unanswered(self, address: str, *arguments: Any, **options: Any) -> tuple[str, ...]:
        self.last_held.add(address)
        return super().on_probe_unanswered(address, *arguments, **options)


@pytest.mark.parametrize(
    ("part", "broken"),
    [
        ("holder", BoldHolder),
        ("neighbourhood", CredulousNeighbourhood),
        ("neighbourhood", TrustingNeighbourhood),
        ("neighbourhood", GatewaylessNeighbourhood),
        ("holder", ObstinateHolder),
    ],
)
def test_an_address_that_leaves_its_clients_is_noticed(part: str, broken: type) -> None:
    assert any(moves(seed, **{part: broken}) for seed in range(24))


def test_a_holder_that_is_too_meek_is_noticed() -> None:
    """Clients of both sides are served in the cut; those that were there first should stay."""
    lan = two(0, holder=MeekHolder)
    before = lan.holders()
    lan.cut = lan.separated = {frozenset(lan.machines)}
    lan.pass_time(60)
    lan.heal()
    lan.pass_time(10)
    assert lan.holders() != before


class ForgetfulLender(leases.AddressLeases):
    """Leases as soon as it has started."""

    def grant(self, request: Any, voters: Any, now: float) -> tuple[str, ...]:
        self._voters = voters.number, voters.origin
        return super().grant(request, voters, now)


class SilentLender(leases.AddressLeases):
    """Leaves nothing of its leases to its next process, and says that this is all."""

    def snapshot(self, now: float) -> bytes:
        leased, self._leases = self._leases, {}
        try:
            return super().snapshot(now)
        finally:
            self._leases = leased


class LateHolder(holder.Holder):
    """Believes answers however late they come."""

    def is_request_fresh(self, number: int, now: float) -> bool:
        return True


class GreedyHolder(holder.Holder):
    """Takes by a late answer what it has given back."""

    def step(self, now: float, **facts: Any) -> holder.Step:
        named = {number: asked.addresses for number, asked in self._requests.items()}
        step = super().step(now, **facts)
        for number in named.keys() & self._requests.keys():
            self._requests[number].addresses = named[number]
        return step


class HeedlessHolder(holder.Holder):
    """Begins without the addresses that an earlier process has left."""

    def __init__(self, *arguments: Any, present: Any, now: float, **options: Any) -> None:
        super().__init__(*arguments, present=(), now=now, **options)


class StubbornHolder(holder.Holder):
    """Never lets go of an address that another machine has as well."""

    def on_probe_conflict(self, address: str, number: int, now: float, **other: Any) -> bool:
        return address not in self.history and super().on_probe_conflict(
            address, number, now, **other
        )


class PushyHolder(holder.Holder):
    """Goes on asking for an address, although a neighbour with precedence asks for it too."""

    def on_probe_conflict(
        self,
        address: str,
        number: int,
        now: float,
        *,
        neighbour_has_address: bool,
        neighbour_has_lower_mac: bool,
    ) -> bool:
        return neighbour_has_address and super().on_probe_conflict(
            address,
            number,
            now,
            neighbour_has_address=True,
            neighbour_has_lower_mac=neighbour_has_lower_mac,
        )


def contest(seed: int, **broken: type) -> list[str]:
    """What goes wrong if two members start together, and only their machines hear each other."""
    lan = Lan(seed, machines=2, addresses=2, **broken)
    lan.cut = {frozenset(lan.machines)}
    lan.pass_time(15)
    return lan.violations + [f"nobody has {a}" for a, who in lan.holders().items() if not who]


def test_of_two_members_that_ask_for_an_address_together_one_gets_it() -> None:
    for seed in range(8):
        assert contest(seed) == []


def test_a_holder_that_never_lets_the_other_go_first_is_noticed() -> None:
    assert any(contest(seed, holder=PushyHolder) for seed in range(8))


@pytest.mark.parametrize(
    ("part", "broken", "seed", "voters"),
    [
        ("lender", ForgetfulLender, 561, None),
        ("lender", SilentLender, 210, None),
        ("holder", LateHolder, 2, None),
        ("holder", GreedyHolder, 34, None),
        ("holder", HeedlessHolder, 205, None),
        ("holder", StubbornHolder, 52, 2),
    ],
)
def test_a_broken_agreement_is_noticed(
    part: str, broken: type, seed: int, voters: int | None
) -> None:
    """Others are tried after `seed`: which one shows it changes with the core."""
    for number in range(seed, seed + 400):
        if run(number, voters=voters, **{part: broken}).violations:
            return
    pytest.fail("nobody has noticed")
