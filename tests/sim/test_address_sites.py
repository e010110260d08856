"""A site that is cut off keeps its floating address, and no other member gets it as well."""

from typing import Any

import pytest

from meshlb.core.addresses.holder import Holder
from meshlb.core.addresses.sites import Site, Sites
from tests.sim.address_sites import EAST, LAYOUTS, Wan, trial

VPN = ("ew", "ex", "wx")


def settled(layout: str = "eewwx", **options: Any) -> tuple[Wan, str, str]:
    """Return a run, the holder of the eastern address, and the other one of n1 and n2."""
    wan = Wan(1, layout, **options)
    wan.pass_time(6)
    [holder] = wan.holders()[EAST]
    return wan, holder, "n2" if holder == "n1" else "n1"


def stays(wan: Wan, seconds: int) -> bool:
    before = wan.holders()
    return all(wan.pass_time(0.1) or wan.holders() == before for _ in range(10 * seconds))


def test_random_faults_break_no_rule() -> None:
    assert [wrong for seed in range(len(LAYOUTS)) for wrong in trial(seed)] == []


@pytest.mark.parametrize(("layout", "voters"), [("eewwx", 5), ("ewx", 3), ("ewxeew", 3)])
def test_no_address_moves_or_lapses_when_all_links_fail_and_return(layout, voters) -> None:
    wan, *_ = settled(layout, voters=voters)
    wan.cut_links(*VPN)
    assert stays(wan, 8)
    wan.heal()
    assert stays(wan, 4)


@pytest.mark.parametrize("is_first", [True, False])
def test_a_site_survives_its_holder_before_or_after_the_links_fail(is_first: bool) -> None:
    wan, holder, spare = settled()
    faults = [lambda: wan.pause(holder, 600), lambda: wan.cut_links(*VPN)]
    for fault in faults if is_first else faults[::-1]:
        fault()
        wan.pass_time(8)
    assert wan.holders()[EAST] == [spare]


def test_nothing_changes_on_one_network() -> None:
    wan, *_ = settled("eexxx")
    wan.cut_links(*VPN)
    wan.pass_time(4)
    assert wan.holders()[EAST] == []


class NoRivals(Sites):
    """Trusts the silence of the network alone."""

    def review(self, *arguments: Any, **facts: Any) -> Site:
        site = super().review(*arguments, **facts)
        return site._replace(rivals=dict.fromkeys(site.rivals, frozenset()))


class NoOwnLease(Holder):
    """Takes from a majority what it has leased to a rival."""

    def _has_majority(self, request: Any, address: str) -> bool:
        self._granted_leases_end_at = 0.0
        return super()._has_majority(request, address)


@pytest.mark.parametrize("layout", ["eewwx", "eswwx", "epwwx"])
@pytest.mark.parametrize("sites", [Sites, NoRivals])
def test_a_holder_that_loses_its_rival_with_the_majority_lets_go(layout, sites) -> None:
    wan, holder, spare = settled(layout, sites=sites)
    wan.block(holder, with_arp=layout != "eewwx")
    wan.pass_time(6)
    assert spare in wan.holders()[EAST]
    assert bool(wan.violations) == (sites is NoRivals)


@pytest.mark.parametrize("kind", [Holder, NoOwnLease])
def test_a_member_with_a_majority_waits_for_its_own_lease_to_end(kind: type) -> None:
    wan, holder, spare = settled(holder=kind)
    wan.cut = {frozenset((holder, far)) for far in ("n3", "n4", "n5")}
    assert stays(wan, 4)
    wan.block(holder)
    wan.pass_time(4)
    assert wan.holders()[EAST] == [spare]
    assert bool(wan.violations) == (kind is NoOwnLease)


def test_a_holder_without_a_majority_yields_to_one_that_has_regained_it() -> None:
    wan, holder, spare = settled()
    wan.cut_links(*VPN)
    wan.pass_time(5)
    wan.heal()
    wan.block(holder)
    wan.pass_time(4)
    assert wan.holders()[EAST] == [spare]
