import pytest

from meshlb.core.fitness.checks import CLIENT_TRAFFIC_DUTIES, Check, Diagnosis, Duty, Reading
from meshlb.core.fitness.judge import HOLD_DOWN_S, Judge
from meshlb.core.fitness.reports import Report
from meshlb.model import MemberState
from tests.fakes.fit_cluster import CLIENT_DUTIES, FitCluster


@pytest.mark.parametrize(
    ("lacking", "yielding"),
    [
        (("x", "", ""), "a"),
        (("x", "y", ""), "ab"),
        (("xy", "x", "x"), "a"),
        (("x", "x", "x"), ""),
        (("x", "y", "z"), ""),
        (("xy", "z", "z"), ""),
    ],
)
def test_only_a_fit_node_takes_over(lacking, yielding) -> None:
    cluster = FitCluster()
    for name, pools in zip("abc", lacking, strict=True):
        cluster.fail(name, pools=pools)
        cluster.run(0.5)
    assert (cluster.run(12), cluster.run(0, Duty.SLOTS)) == (yielding, "")


def test_a_pool_that_no_node_reaches_is_no_trouble() -> None:
    cluster = FitCluster("ab")
    cluster.fail("a", pools="x")
    assert (cluster.run(12), cluster.nodes["b"].diagnoses()) == ("", [])


@pytest.mark.parametrize(
    "befall",
    [
        lambda cluster: cluster.change("b", state=MemberState.DEAD),
        lambda cluster: cluster.drained.add("b"),
    ],
)
def test_the_last_holder_takes_its_duty_back_at_once(befall) -> None:
    cluster = FitCluster("ab")
    cluster.fail("a", pools="x")
    cluster.fail("b")
    assert cluster.run(12) == "a"
    befall(cluster)
    assert "a" not in cluster.run(2)


def test_a_duty_returns_from_a_sick_holder_but_not_for_a_moment() -> None:
    cluster = FitCluster("ab")
    cluster.fail("a", pools="x")
    cluster.fail("b")
    cluster.run(12)
    cluster.fail("b", pools="y")
    assert (cluster.run(3), cluster.run(5)) == ("a", "")


OUTAGES = "pool backend parent backend-network client-link client-network client-port gateway"


@pytest.mark.parametrize("check", Check)
def test_only_a_node_that_cannot_serve_loses_its_clients(check: Check) -> None:
    cluster = FitCluster("ab")
    for name in "ab":
        cluster.readings[name] = [Reading(name, check, "x", name == "a", amount=100)]
    is_outage = check in OUTAGES.split()
    takes_no_more = check in ("line-cut", "no-stream", "large-packets", "descriptors")
    assert cluster.run(15) == "a" * is_outage
    assert cluster.run(0, Duty.DNS) == "a" * (is_outage or takes_no_more)
    assert [each.check for each in cluster.nodes["b"].diagnoses()] == [check]


@pytest.mark.parametrize(("percent", "for_s"), [(0, 60), (100, 7)])
def test_a_pool_that_few_need_or_that_is_soon_back_moves_nothing(percent, for_s) -> None:
    cluster = FitCluster("ab")
    cluster.fail("a", pools="x", percent=percent)
    cluster.fail("b")
    cluster.run(for_s)
    assert cluster.nodes["b"].diagnoses()
    cluster.fail("a")
    assert (cluster.run(20), cluster.moves) == ("", 0)


def test_an_upgrade_takes_back_the_clients_that_an_older_release_gave_up_for_its_disk() -> None:
    reason = Diagnosis(("a",), Check.DISK_SLOW, given_up=CLIENT_TRAFFIC_DUTIES | Duty.REDIS)
    judge = Judge("a")
    judge.restore(Report(reasons=(reason,)), ())
    assert judge.given_up == Duty.REDIS


def test_each_relapse_doubles_the_calm() -> None:
    cluster = FitCluster("ab")
    for hold_down_s in (HOLD_DOWN_S, 2 * HOLD_DOWN_S, 4 * HOLD_DOWN_S):
        cluster.fail("a", Check.CLIENT_LINK)
        assert cluster.run(5) == "a"
        cluster.fail("a")
        assert cluster.run(hold_down_s - 2) == "a"
        assert [each.is_over for each in cluster.nodes["b"].diagnoses()] == [True]
        assert cluster.run(4) == ""


def test_a_fault_that_comes_and_goes_moves_a_duty_once() -> None:
    cluster = FitCluster("ab")
    for _ in range(8):
        cluster.fail("a", Check.CLIENT_LINK)
        cluster.run(4)
        cluster.fail("a")
        cluster.run(cluster.rng.uniform(1, 40))
    assert cluster.moves == len(cluster.nodes)


@pytest.mark.parametrize("check", [Check.CLIENT_LINK, Check.DISK_FAILED])
def test_a_short_pause_of_a_network_fault_is_no_recovery(check: Check) -> None:
    cluster = FitCluster("ab")
    for _ in range(3):
        cluster.fail("a", check)
        cluster.run(4)
        cluster.fail("a")
        cluster.run(20)
        for node in cluster.nodes.values():
            assert [each.is_over for each in node.diagnoses()] == [check is Check.DISK_FAILED]


def test_a_trouble_that_follows_the_clients_does_not_cut_the_calm_short() -> None:
    cluster, holder, other, moves = FitCluster("ab"), "a", "b", 0
    for _ in range(int(HOLD_DOWN_S)):
        cluster.fail(holder, Check.DESCRIPTORS)
        cluster.fail(other)
        if cluster.run(1, Duty.DNS) == holder:
            holder, other, moves = other, holder, moves + 1
    assert moves == 1


def test_a_repaired_node_relieves_a_strained_one_at_once() -> None:
    cluster = FitCluster("ab")
    cluster.fail("a", Check.CLIENT_LINK)
    assert cluster.run(5) == "a"
    cluster.fail("a")
    cluster.fail("b", Check.DESCRIPTORS)
    assert cluster.run(20, Duty.DNS) == "b"


@pytest.mark.parametrize("seed", range(3))
def test_nodes_on_one_starved_machine_keep_their_duties(seed: int) -> None:
    cluster = FitCluster(seed=seed)
    for _ in range(6):
        lag_s = cluster.rng.choice([0.01, 0.04, 0.1, 0.5])
        cluster.lag_s = {"a": 3 * lag_s, "b": lag_s, "c": lag_s}
        cluster.run(15)
    assert not cluster.moves


def test_a_flooded_or_starved_node_keeps_its_clients() -> None:
    cluster = FitCluster()
    cluster.lag_s["a"] = 0.4
    assert (cluster.run(20), cluster.run(0, Duty.SLOTS)) == ("", "a")
    assert cluster.nodes["b"].strained_members() == {"a"}


def test_only_a_minority_yields_for_what_may_be_load() -> None:
    cluster = FitCluster("abcde")
    for name in "abcd":
        cluster.fail(name, Check.LINE_LOSS)
        cluster.run(7)
    assert cluster.run(0, Duty.SLOTS) == "ab"


@pytest.mark.parametrize("seed", range(6))
def test_every_duty_has_a_holder_whatever_happens(seed: int) -> None:
    cluster = FitCluster("abcde"[: 2 + seed % 4], seed=seed, delay_s=0.7)
    rng, orphaned_s = cluster.rng, dict.fromkeys(Duty, 0)
    for second in range(100):
        for name in rng.sample(list(cluster.members), 0 if second % 5 else 2):
            if (dice := rng.random()) < 0.1 or not cluster.members[name].is_live:
                cluster.start(name)
            elif dice < 0.2:
                cluster.change(name, state=MemberState.DEAD)
            elif dice < 0.3:
                cluster.drained ^= {name}
            else:
                checks = rng.sample(list(Check), rng.randrange(3))
                cluster.fail(name, *checks, pools=rng.choice(["", "", "x", "y"]))
        cluster.run(1)
        for duty in Duty:
            able = {name for name, member in cluster.members.items() if member.is_live}
            able -= cluster.drained if duty in CLIENT_DUTIES else set()
            is_orphaned = able and able <= set(cluster.run(0, duty))
            orphaned_s[duty] = orphaned_s[duty] + 1 if is_orphaned else 0
        assert max(orphaned_s.values()) <= 3, "a duty had no holder for longer than a report takes"
    cluster.run(20)
    away = {duty: set(cluster.run(0, duty)) for duty in Duty}
    cluster.run(15)
    # A node may yield late only because a recovered one has come back.
    assert not any(set(cluster.run(0, duty)) > away[duty] for duty in Duty), "duties still move"
