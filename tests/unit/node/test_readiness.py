from types import SimpleNamespace

import pytest

from meshlb.core.fitness.checks import Check, Diagnosis
from meshlb.node.readiness import Readiness, why_closed
from tests.fakes.mesh import FakeFitness


def test_a_node_is_ready_once_it_serves_and_lacks_nothing() -> None:
    serving = SimpleNamespace(plane=SimpleNamespace(draining=True), accepting=False)
    mesh = SimpleNamespace(name="lb-1", readiness=lambda: (False, "pulls the table"))
    addresses = SimpleNamespace(is_away=True)
    voting = SimpleNamespace(why_not_voting="waiting to become a voter", is_only_comparing=False)
    why = Readiness(mesh, serving, addresses, voting, None, None).why_not_ready
    assert why() == why_closed(mesh, serving) == "the node is leaving"
    serving.plane.draining = False
    assert why() == "pulls the table"
    mesh.readiness = lambda: (True, "")
    assert why() == "the listeners do not accept clients yet"
    serving.accepting = True
    assert why_closed(mesh, serving) == ""
    assert why().startswith("an operator has drained the node; `meshlb ready --node` on lb-1")
    addresses.is_away = False
    assert why() == "waiting to become a voter"
    voting.is_only_comparing = True
    assert why() == ""


def test_the_loser_of_a_tie_is_unfit_only_while_a_winner_lives() -> None:
    view = SimpleNamespace(other_side={"lb-1"})
    membership = SimpleNamespace(me=SimpleNamespace(stands_aside=True), ownership=view)
    mesh = SimpleNamespace(name="lb-2", membership=membership, fitness=FakeFitness())
    why = Readiness(mesh, None, None, None, None, SimpleNamespace(why_unreachable=str)).why_unfit
    assert why().startswith("the node stands aside")
    view.other_side = set()
    assert why() == ""


@pytest.mark.parametrize(
    ("check", "percent", "pools"),
    [
        (Check.GATEWAY, 100, 0),
        (Check.GATEWAY, 0, 1),
        (Check.CLIENT_NETWORK, 100, 0),
        (Check.CLIENT_LINK, 0, 0),
        (Check.DISK_FAILED, 0, 1),
    ],
)
def test_a_node_that_clients_cannot_reach_brings_no_pool_to_a_tie(check, percent, pools) -> None:
    failing_checks = [Diagnosis(("lb-1",), check, amount=percent)]
    mesh = SimpleNamespace(
        name="lb-1", fitness=SimpleNamespace(own_failing_checks=failing_checks.copy, diagnoses=list)
    )
    pool = SimpleNamespace(backends={"s1": SimpleNamespace(healthy=True, is_sticky=True)})
    serving = SimpleNamespace(plane=SimpleNamespace(pools={"app": pool}))
    readiness = Readiness(mesh, serving, SimpleNamespace(is_away=False), None, None, None)
    view = SimpleNamespace(other_side=set())
    mesh.membership = SimpleNamespace(ownership=view)
    assert readiness.count_usable_pools() == int(check is Check.DISK_FAILED), (
        "the tie is still open"
    )
    view.other_side = {"lb-2"}
    assert readiness.count_usable_pools() == 1, "the trouble has not lasted yet"
    mesh.fitness.diagnoses = failing_checks.copy
    assert readiness.count_usable_pools() == pools
