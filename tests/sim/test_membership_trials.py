"""Membership as a whole, in virtual time. A failure names the seed; replay it with

python -m tests.sim.membership --nodes N --trials T --seed S
"""

from dataclasses import replace

import pytest

from meshlb.core.membership.majority import RENEWALS_PER_LEASE
from meshlb.core.membership.timings import LAN, LOCAL, WAN
from meshlb.model import MemberState
from tests.sim.cluster import Cluster, name_of
from tests.sim.membership import crash_trials, percentile, quiet_run
from tests.sim.network import UNIMPAIRED, Impairment

ALIVE, SUSPECT, DEAD, LEFT = MemberState

ROUGH = Impairment(loss=0.2, duplication=0.05, delay_s=0.01)


@pytest.mark.parametrize(("nodes", "trials", "known_s"), [(3, 30, 4), (8, 30, 4), (32, 5, 6)])
def test_a_crash_is_known_to_all_in_time_and_a_restart_at_once(nodes, trials, known_s):
    figures = crash_trials(
        nodes=nodes, trials=trials, seed=nodes, impairment=UNIMPAIRED, hang=True, timings=LAN
    )
    assert max(figures.detected_s) <= known_s
    assert max(figures.joined_s) <= 0.1
    assert figures.false_deaths == 0


@pytest.mark.parametrize("timings", [WAN, LOCAL], ids=["wan", "local"])
def test_every_profile_notices_crashes(timings):
    figures = crash_trials(
        nodes=5, trials=10, seed=1, impairment=UNIMPAIRED, hang=True, timings=timings
    )
    assert max(figures.detected_s) <= 4 * timings.probe_interval_s + 2 * timings.suspicion_s
    assert figures.false_deaths == 0


def test_closed_streams_make_it_faster():
    hung, killed = (
        crash_trials(nodes=8, trials=30, seed=2, impairment=UNIMPAIRED, hang=hang, timings=LAN)
        for hang in (True, False)
    )
    assert percentile(killed.detected_s, 0.99) < percentile(hung.detected_s, 0.99)
    assert max(killed.detected_s) <= 3.5


def test_nobody_is_wronged_in_rough_weather():
    figures = quiet_run(nodes=8, duration_s=200.0, seed=3, impairment=ROUGH, timings=LAN)
    assert figures.suspicions > 0
    assert figures.false_deaths == 0


def test_crashes_in_rough_weather_are_found_and_wrong_nobody():
    figures = crash_trials(nodes=8, trials=10, seed=4, impairment=ROUGH, hang=True, timings=LAN)
    assert max(figures.detected_s) <= 8.0
    assert figures.false_deaths == 0


def test_an_idle_node_sends_little():
    figures = quiet_run(nodes=32, duration_s=30.0, seed=5, impairment=UNIMPAIRED, timings=LAN)
    assert figures.suspicions == 0
    assert figures.sent_bytes_per_s <= 1_000


def test_a_leave_is_known_within_a_round_trip_and_never_taken_for_a_death():
    cluster = Cluster(6)
    cluster.start_all(8)
    cluster.leave(name_of(2))
    assert cluster.run(0.01, cluster.all_hold(name_of(2), LEFT))
    cluster.run(20.0)
    assert cluster.all_hold(name_of(2), LEFT)()
    assert cluster.record.false_deaths == []


@pytest.mark.parametrize("seed", range(5))
def test_halves_of_a_partition_bury_each_other_and_merge_within_ten_seconds(seed):
    cluster = Cluster(seed)
    cluster.start_all(7)
    names = [name_of(index) for index in range(7)]
    sides = names[:4], names[4:]
    cluster.part(*sides)
    cluster.run(30.0)
    for side in sides:
        for name in side:
            held = {m.name: m.state for m in cluster.members[name].members()}
            assert held == {n: ALIVE if n in side else DEAD for n in names}
            assert cluster.members[name].ownership.quorate is (len(side) == 4)
    cluster.heal()
    healed = cluster.run(10.0, cluster.knows_all(7))
    assert healed
    views = {cluster.members[name].ownership for name in names}
    assert len(views) == 1


@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_stood_still_blames_nobody_and_is_taken_back(seed):
    cluster = Cluster(seed)
    cluster.start_all(5)
    paused = name_of(seed)
    cluster.pause(paused)
    assert cluster.run(10.0, cluster.all_hold(paused, DEAD))
    cluster.record.changes.clear()
    cluster.resume(paused)
    assert cluster.run(2.0, cluster.knows_all(5))
    blamed = [
        change.member.name
        for _, name, change in cluster.record.changes
        if name == paused and change.member.state is DEAD
    ]
    assert blamed == []


@pytest.mark.parametrize("seed", range(5))
def test_a_short_standstill_costs_nobody_its_place(seed):
    cluster = Cluster(seed)
    cluster.start_all(5)
    cluster.pause(name_of(1))
    cluster.run(1.5)
    cluster.resume(name_of(1))
    cluster.run(10.0)
    assert cluster.record.false_deaths == []
    assert cluster.knows_all(5)()


@pytest.mark.parametrize("seed", range(3))
def test_a_node_that_hears_nothing_cannot_bury_the_others_and_is_given_up_itself(seed):
    cluster = Cluster(seed)
    cluster.start_all(6)
    deaf = name_of(seed)
    cluster.deafen(deaf)
    assert cluster.run(60.0, cluster.all_hold(deaf, DEAD))
    cluster.run(60.0)
    assert cluster.record.false_deaths == []


@pytest.mark.parametrize("nodes", [3, 5, 8])
@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_is_cut_off_alone_knows_it_as_soon_as_a_crash_is_known(nodes, seed):
    cluster = Cluster(seed)
    cluster.start_all(nodes)
    cluster.vote()
    cluster.run(3.0)
    alone, *others = sorted(map(name_of, range(nodes)), key=lambda name: name != name_of(seed % 3))
    cluster.part([alone], others)
    node = cluster.members[alone]
    assert cluster.run(2.01, lambda: not node.ownership.quorate)
    assert all(member.is_live for member in node.members())
    cluster.heal()
    assert cluster.run(10.0, lambda: node.ownership.quorate)


@pytest.mark.parametrize(("nodes", "loss"), [(2, 0.01), (3, 0.05), (8, 0.1)])
def test_nobody_takes_itself_for_cut_off_in_rough_weather(nodes, loss):
    """Two need each other's answer, which a stream that loses much may bring seconds later."""
    cluster = Cluster(nodes, replace(ROUGH, loss=loss))
    cluster.start_all(nodes)
    cluster.vote()
    cluster.run(3.0)
    assert not cluster.run(
        100.0,
        lambda: not all(member.ownership.quorate for member in cluster.members.values()),
    )


def test_two_of_three_crash_at_once_and_the_third_knows():
    cluster = Cluster(9)
    cluster.start_all(3)
    cluster.crash(name_of(0), hang=True)
    cluster.crash(name_of(1), hang=True)
    assert cluster.run(8.0, cluster.all_hold(name_of(1), DEAD))
    assert cluster.run(2.0, cluster.all_hold(name_of(0), DEAD))
    assert not cluster.members[name_of(2)].ownership.quorate


def test_all_agree_on_the_owners_once_all_are_synced():
    cluster = Cluster(10)
    cluster.start_all(5)
    for name in cluster.running():
        cluster.act(name, cluster.members[name].set_synced(cluster.world.now))
    cluster.run(0.1)
    (view,) = {cluster.members[name].ownership for name in cluster.running()}
    assert list(view.owners) == [name_of(index) for index in range(5)]
    assert {told.view_id for told in cluster.record.views.values()} == {view.view_id}


def datagrams_per_s(cluster: Cluster) -> float:
    """Return how many datagrams each member sends once the cluster has calmed down."""
    cluster.run(12 + 3 * cluster.rng.random())
    cluster.record.sent_datagrams = 0
    cluster.run(10.0)
    return cluster.record.sent_datagrams / len(cluster.running()) / 10


@pytest.mark.parametrize("nodes", [3, 5])
def test_probes_rest_among_voters_and_a_hang_is_still_suspected_in_time(nodes):
    for seed in range(20):
        cluster = Cluster(seed)
        cluster.start_all(nodes)
        cluster.vote()
        assert 0.6 < datagrams_per_s(cluster) < 1
        cluster.crash(name_of(1), hang=True)
        limit_s = LAN.suspicion_s / RENEWALS_PER_LEASE + LAN.probe_interval_s + 0.01
        assert cluster.run(limit_s, cluster.all_hold(name_of(1), SUSPECT)), seed


@pytest.mark.parametrize("voters", [2, 3], ids=["too rare", "a member without a vote"])
def test_probes_do_not_rest_where_the_pings_of_voters_are_not_enough(voters):
    cluster = Cluster(1)
    cluster.start_all(voters)
    cluster.vote()
    if voters == 3:
        cluster.start(3)
    assert datagrams_per_s(cluster) > 5


def test_datagrams_that_are_blocked_during_a_rest_end_it_and_nobody_is_suspected(monkeypatch):
    for seed in range(5):
        cluster = Cluster(seed)
        cluster.start_all(3)
        cluster.vote()
        assert datagrams_per_s(cluster) < 1
        monkeypatch.setattr(cluster.network, "datagram_delays", lambda *_: [])
        assert datagrams_per_s(cluster) > 5
        assert all(told.member.state is not SUSPECT for *_, told in cluster.record.changes), seed
