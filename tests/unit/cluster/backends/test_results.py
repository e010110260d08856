"""The survey of what backends have served."""

import pytest

from meshlb.cluster.backends.results import REPORT_TOPIC, ResultsSurvey
from meshlb.core.monitoring.comparison import Tally
from meshlb.model import PoolName
from meshlb.wire.limits import NAME_BYTES_MAX, PAYLOAD_BYTES_MAX
from tests.fakes.mesh import FakeMesh

MANY = {f"{number:0{NAME_BYTES_MAX}}": Tally(*[2**60] * 9) for number in range(400)}


@pytest.mark.parametrize("lost", [0, 1])
async def test_a_node_counts_only_if_all_parts_of_its_report_arrive(lost: int) -> None:
    other = FakeMesh("b", "a")
    ResultsSurvey(other, lambda _: MANY)

    class Asker(FakeMesh):
        async def broadcast(self, topic, said, *, timeout_s=2.0):
            other.hear("a", topic, topic.pack(said))
            for _, payload, _ in other.told[lost:]:
                assert len(payload) <= PAYLOAD_BYTES_MAX
                self.hear("b", REPORT_TOPIC, payload)

    found = await ResultsSurvey(Asker("a", "b"), lambda _: {}).ask(PoolName("app"))
    assert found == ({"a": {}} if lost else {"a": {}, "b": MANY})
