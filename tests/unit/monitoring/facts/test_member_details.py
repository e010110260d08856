"""The load and the condition of each member."""

from meshlb.counters import Histogram
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.member_details import REPORT, MemberDetails, MemberReport
from meshlb.monitoring.facts.traffic import Period, point_of
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.rules.fitness import SICK
from meshlb.views import MemberView
from meshlb.wire.topics import PayloadCodec, pack
from tests.fakes.mesh import FakeMesh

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
        SICK(member="own", members="own", part="disk", symptom="", explanation="").worded(),
        Finding("warning", "not_ready", "", nodes=("older",)),
    ]
    details = MemberDetails(mesh, lambda: BUSY, lambda: findings)
    members = [decode(MemberView, {"name": each.name}) for each in mesh.view]
    for _ in range(2):
        found = await details.added_to(members)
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
