"""Whole nodes on bad lines find out which machine is sick, and in what way."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest

from meshlb.cluster.fitness import PADDING
from meshlb.core.fitness.checks import MEMBER_DUTIES, Check, Duty
from meshlb.model import NodeName
from meshlb.wire.messages import Broadcast
from tests.sim.mesh.plan import Fault, draw_plan
from tests.sim.mesh.ports import Datagram
from tests.sim.mesh.trial import Trial

NOTICED_S = 20.0


class SickCluster:
    """A cluster without clients, whose first host falls sick."""

    def __init__(self, nodes: int = 3, seed: int = 0, *, is_witness: bool = False) -> None:
        plan = draw_plan(3, nodes=nodes, steps=60)
        self.sick, *self.others = plan.hosts
        witness = self.sick if is_witness else None
        trial = Trial(replace(plan, seed=seed, profile="lan", faults=(), steps=(), witness=witness))
        self.world, self.mesh = trial.world, trial.mesh
        self.world.steps_max = 1_000_000
        self.ways = [way for it in self.others for way in ((self.sick, it), (it, self.sick))]
        self.mesh.start_all()

    def start(self) -> SickCluster:
        self.world.pass_time(8.0)
        return self

    def delay(self, delay_s: float) -> None:
        for way in self.ways:
            self.mesh.network.slow(way, delay_s)

    def drop(self, is_lost: Callable[[Datagram], bool]) -> None:
        carry, there = self.mesh.post.carry, self.mesh.hosts[self.sick].address
        self.mesh.post.carry = lambda datagram, to: (
            None if there in (to, datagram.source) and is_lost(datagram) else carry(datagram, to)
        )

    def lose(self, share: float) -> None:
        rng = self.world.chance("loss")
        self.drop(lambda _: rng.random() < share)

    def delay_streams(self, delay_s: float) -> None:
        usual = self.mesh.network.segment_delay
        self.mesh.network.segment_delay = lambda *way: usual(*way) + delay_s * (way in self.ways)

    def stutter(self, stopped_s: float, running_s: float) -> None:
        self.mesh.do(Fault(at=self.world.now, kind="pause", host=self.sick, for_s=stopped_s))
        self.world.after(stopped_s + running_s, self.stutter, stopped_s, running_s)

    def given_up(self) -> dict[NodeName, Duty]:
        """Return the duties that members have given up, on which all members must agree."""
        views = [
            {it: duties for it in self.mesh.hosts if (duties := p.dispatcher.fitness.given_up(it))}
            for p in self.mesh.processes()
        ]
        assert views == views[:1] * len(views)
        return views[0]

    def diagnoses(self) -> list[tuple[tuple[NodeName, ...], Check]]:
        return [each[:2] for each in self.mesh.processes()[-1].dispatcher.fitness.diagnoses()]


FAULTS: dict[str, tuple[Callable[[SickCluster], None], Check]] = {
    "50 ms": (lambda cluster: cluster.delay(0.05), Check.LINE_SLOW),
    "450 ms": (lambda cluster: cluster.delay(0.45), Check.LINE_SLOW),
    "30 % loss": (lambda cluster: cluster.lose(0.3), Check.LINE_LOSS),
    "no TCP": (lambda cluster: cluster.delay_streams(1_000.0), Check.NO_STREAM),
    "backed up": (lambda cluster: cluster.delay_streams(0.3), Check.LINE_NARROW),
    "MTU": (lambda cluster: cluster.drop(lambda it: PADDING in it.messages), Check.LARGE_PACKETS),
    "short stalls": (lambda cluster: cluster.stutter(0.4, 0.1), Check.CPU),
    "long stalls": (lambda cluster: cluster.stutter(1.2, 2.0), Check.CPU),
}


@pytest.mark.parametrize("nodes", [3, 7])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_sick_machine_is_named_and_gives_up_its_duties(fault: str, nodes: int) -> None:
    cluster, (strike, check) = SickCluster(nodes).start(), FAULTS[fault]
    strike(cluster)
    cluster.world.pass_time(NOTICED_S)
    assert cluster.given_up() == {cluster.sick: MEMBER_DUTIES}
    assert cluster.diagnoses() == [((cluster.sick,), check)]


def test_duties_return_after_the_line_has_been_good_for_a_minute() -> None:
    cluster = SickCluster().start()
    cluster.delay(0.15)
    cluster.world.pass_time(NOTICED_S)
    cluster.delay(0.0)
    cluster.world.pass_time(55.0)
    assert cluster.given_up()
    cluster.world.pass_time(15.0)
    assert not cluster.given_up()
    assert not cluster.diagnoses()
    assert all(process.dispatcher.is_settled for process in cluster.mesh.processes())


def test_a_machine_without_udp_is_named_and_keeps_its_duties() -> None:
    cluster = SickCluster().start()
    cluster.drop(lambda _: True)
    cluster.world.pass_time(NOTICED_S)
    assert cluster.given_up() == {}
    assert cluster.diagnoses() == [((cluster.sick,), Check.NO_DATAGRAMS)]


def test_late_answers_do_not_hide_that_udp_is_missing() -> None:
    cluster = SickCluster().start()
    cluster.drop(lambda _: True)
    cluster.delay(0.05)
    cluster.world.pass_time(NOTICED_S)
    assert ((cluster.sick,), Check.NO_DATAGRAMS) in cluster.diagnoses()


@pytest.mark.parametrize("directions", [1, 2])
def test_one_end_of_a_cut_cable_yields_and_the_other_hears_of_it(directions: int) -> None:
    cluster = SickCluster().start()
    cluster.mesh.network.cut(cluster.ways[:directions])
    cluster.world.pass_time(NOTICED_S)
    assert cluster.given_up() == {max(cluster.ways[0]): MEMBER_DUTIES}
    assert cluster.diagnoses() == [(cluster.ways[0], Check.LINE_CUT)]


def test_a_pair_names_both_ends_of_its_line() -> None:
    cluster = SickCluster(2).start()
    cluster.delay(0.15)
    cluster.world.pass_time(NOTICED_S)
    assert (cluster.given_up(), cluster.diagnoses()) == ({}, [(cluster.ways[0], Check.LINE_SLOW)])


@pytest.mark.parametrize("nodes", [3, 7])
def test_nothing_moves_if_all_lines_are_slow(nodes: int) -> None:
    cluster = SickCluster(nodes).start()
    cluster.ways = [(one, other) for one in cluster.mesh.hosts for other in cluster.mesh.hosts]
    cluster.delay(0.06)
    cluster.world.pass_time(NOTICED_S)
    assert not cluster.given_up()


@pytest.mark.parametrize("is_witness", [True, False])
def test_a_witness_or_another_zone_is_judged_by_its_usual_distance(is_witness: bool) -> None:
    cluster = SickCluster(is_witness=is_witness)
    cluster.delay(0.06)
    cluster.world.pass_time(1.0)
    for process in () if is_witness else cluster.mesh.processes():
        process.dispatcher.fitness.zones.bind(SimpleNamespace(of={cluster.sick: "far"}.get))
    cluster.world.pass_time(NOTICED_S)
    assert (cluster.given_up(), cluster.diagnoses()) == ({}, [])
    cluster.delay(0.3)
    cluster.world.pass_time(NOTICED_S)
    assert cluster.given_up() == {cluster.sick: Duty.AWAITED if is_witness else MEMBER_DUTIES}


def test_a_tunnel_that_never_carried_large_datagrams_is_not_sick() -> None:
    cluster = SickCluster()
    FAULTS["MTU"][0](cluster)
    cluster.start().world.pass_time(NOTICED_S)
    assert (cluster.given_up(), cluster.diagnoses()) == ({}, [])


@pytest.mark.parametrize("for_s", [1.0, 2.5, 5.0, 12.0])
@pytest.mark.parametrize("kind", ["pause", "crash", "cut"])
def test_a_single_clean_failure_moves_no_duty(kind: str, for_s: float) -> None:
    cluster = SickCluster().start()
    cluster.mesh.do(
        Fault(at=8.0, kind=kind, host=cluster.sick, for_s=for_s, ways=tuple(cluster.ways))
    )
    cluster.world.pass_time(for_s + NOTICED_S)
    assert (cluster.given_up(), cluster.diagnoses()) == ({}, [])


def test_a_healthy_cluster_adds_only_a_large_ping_every_few_seconds() -> None:
    cluster, sent = SickCluster().start(), []
    cluster.drop(lambda it: bool(it.sender == cluster.sick and sent.extend(it.messages)))
    cluster.mesh.processes()[0].note_sent = sent.extend
    cluster.world.pass_time(20.0)
    assert [each for each in sent if isinstance(each, Broadcast)] == [PADDING] * 4
