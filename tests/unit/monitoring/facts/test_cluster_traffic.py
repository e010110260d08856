"""The traffic of all nodes together, and the load of each."""

from dataclasses import replace
from types import SimpleNamespace

import trio
from trio.testing import MockClock

from meshlb.cluster.mesh import Mesh
from meshlb.counters import Histogram
from meshlb.model import MemberState
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.cluster_traffic import (
    REPORT,
    TRAFFIC_CACHE_S,
    ClusterTraffic,
    MemberDetails,
    MemberReport,
)
from meshlb.monitoring.facts.traffic import POINTS_MAX, Period, point_of
from meshlb.monitoring.findings.finding import Finding, Incident, Wording
from meshlb.monitoring.rules.fitness import SICK
from meshlb.views import MemberView
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.topics import PayloadCodec, pack
from meshlb.wire.versions import OUR_VERSIONS
from tests.fakes.mesh import FakeMesh, a_member


def period(requests: int, time_s: float = 0.001) -> Period:
    (times := Histogram()).add([time_s])
    counts = tuple(requests * count for count in times.counts)
    return Period(10_000, requests, requests // 10, 0, counts, counts)


class Node(FakeMesh):
    membership = SimpleNamespace(voters=frozenset())
    proxies = Mesh.proxies

    def post(self, topic, said, *, to=None):
        super().post(topic, said, to=to)
        assert len(topic.pack(said)) <= PAYLOAD_BYTES_MAX
        if to in self.nodes:
            self.nodes[to].hear(self.name, topic, topic.pack(said))


def first_of(nursery: trio.Nursery, **periods: list[Period]) -> Node:
    nodes = {name: Node(name) for name in periods}
    for name, node in nodes.items():
        node.nodes, node.view = (
            nodes,
            [replace(a_member(each), versions=OUR_VERSIONS) for each in nodes],
        )
        node.traffic = ClusterTraffic(node, lambda now, name=name: tuple(periods[name]))
        nursery.start_soon(node.traffic.run)
    return nodes["a"]


async def test_rates_are_added_and_times_are_those_of_all_requests(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    view = await first_of(nursery, a=[period(90)] * 3, b=[period(10, 0.3)]).traffic.view()
    assert [each.requests_per_s for each in view.traffic] == [9, 9, 10]
    assert (view.traffic[-1].errors_per_s, view.traffic[-1].p95_s) == (1, 0.375)
    assert (view.nodes.counted, [*view.since]) == (("a", "b"), ["b"])


async def test_nodes_that_are_not_counted_are_named(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    busy, faulty = [period(2**31)] * POINTS_MAX, [period(1)._replace(length_ms=0)]
    node = first_of(nursery, a=[], busy=busy, faulty=faulty)
    node.view += [
        replace(a_member("silent"), versions=OUR_VERSIONS),
        a_member("dead", MemberState.DEAD),
    ]
    nodes = (await node.traffic.view()).nodes
    assert nodes.counted == ("a", "busy")
    assert nodes.missing.keys() == {"dead", "silent", "faulty"}


async def test_nodes_are_asked_only_for_readers_and_once_for_many(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    node = first_of(nursery, a=[], b=[])
    for asked in range(2):
        await trio.sleep(2 * TRAFFIC_CACHE_S)
        assert len(node.told) == asked
        async with trio.open_nursery() as readers:
            for _ in range(5):
                readers.start_soon(node.traffic.view)
        assert len(node.told) == asked + 1


NO_TIMES = tuple(Histogram().counts)
PERIOD = Period(10_000, 50, 0, 0, NO_TIMES, NO_TIMES, connections=3, cpu_ms=2_500)
BUSY = MemberReport("", 4, PERIOD, ("10.0.0.1",), "")


class AnsweringMesh(FakeMesh):
    async def broadcast(self, topic, said, *, timeout_s):
        self.post(topic, said)
        for name, report in {
            "drained": BUSY._replace(condition="drained", latest=None),
            "faulty": BUSY._replace(latest=PERIOD._replace(length_ms=0)),
        }.items():
            self.hear(name, REPORT, REPORT.pack((said, report)))


async def test_each_member_has_its_own_load_or_an_unknown_one(autojump_clock) -> None:
    mesh = AnsweringMesh("own", "drained", "faulty", "older")
    findings = [
        SICK(member="own", members="own", part="disk", symptom="", explanation=""),
        Finding("warning", "not_ready", Wording(""), incident=Incident(nodes=("older",))),
    ]
    details = MemberDetails(mesh, lambda: BUSY, lambda: findings)
    members = [decode(MemberView, {"name": each.name}) for each in mesh.view]
    for _ in range(2):
        found = await details.with_details(members)
        assert [
            (it.condition, it.requests_per_s, it.connections, it.cpu_cores) for it in found
        ] == [
            ("sick", 5, 4, 0.25),
            ("drained", None, 4, None),
            ("", None, None, None),
            ("unready", None, None, None),
        ]
    assert len(mesh.told) == 1, "readers at the same time share one question"


def test_the_sum_of_connections_is_unknown_next_to_an_older_node() -> None:
    older = PayloadCodec(Period).unpack(pack(PERIOD[:6]))
    assert point_of([PERIOD, PERIOD], 0).connections == 6
    assert point_of([PERIOD, older], 0).connections is None
