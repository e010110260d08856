"""What operators see of a backend: its answers of the last minutes, at all nodes."""

from typing import Any

import msgpack
import pytest

from meshlb.cluster import reports
from meshlb.counters import BUCKETS_S, ListenerCounters, RequestCounters, WorkerCounters
from meshlb.monitoring.facts.response_statistics import (
    STATISTICS_TOPIC,
    WINDOW_S,
    ClusterResponseStatistics,
)
from meshlb.monitoring.facts.traffic import quantile
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload
from tests.fakes.mesh import FakeMesh

S1, S2 = ("app", "s1"), ("app", "s2")
TIMES = [0] * (len(BUCKETS_S) - 1)


class ReportingNode:
    """A node, and the payloads that it has broadcast."""

    def __init__(self, *live: str) -> None:
        self.counters = WorkerCounters()
        listener = self.counters.proxy.listeners.setdefault("web", ListenerCounters())
        self.requests = listener.requests
        self.requests["app/"] = RequestCounters()  # What the node has answered by itself.
        self.mesh = FakeMesh("here", *live)
        self.answers = ClusterResponseStatistics(
            self.mesh,  # type: ignore[arg-type]  # alike
            lambda: self.counters,
        )

    @property
    def told(self) -> list[Payload]:
        assert {topic for topic, _, _ in self.mesh.told} <= {STATISTICS_TOPIC}
        payloads = [payload for _, payload, _ in self.mesh.told]
        assert all(len(payload) <= PAYLOAD_BYTES_MAX for payload in payloads)
        return payloads

    def answer(self, name: str, status: int, *times: float) -> None:
        counted = self.requests.setdefault(name, RequestCounters())
        counted.answered[status // 100] += len(times)
        counted.first_byte.add(times)

    def hear(self, sender: str, *said: Any) -> None:
        self.mesh.hear(sender, STATISTICS_TOPIC, msgpack.packb(said))

    @property
    def shown(self) -> dict[tuple[str, str], tuple[int, int]]:
        found = self.answers.cluster_wide()
        return {name: (said.requests, said.errors) for name, said in found.items()}


def test_backend_statistics_cover_only_recent_responses() -> None:
    node = ReportingNode()
    node.answer("app/s2", 500, *[0.01] * 3)
    for now in (0.0, WINDOW_S, 2 * WINDOW_S):
        node.answers.rotate(now)
    assert node.shown == {}
    node.answer("app/s2", 200, 1.0, 1.0)
    assert node.shown == {S2: (2, 0)}
    assert (quantile(0.5, node.answers.cluster_wide()[S2].first_byte_histogram) or 0) > 0.5


async def test_statistics_of_all_nodes_are_summed() -> None:
    here, there = ReportingNode("there", "third"), ReportingNode("here", "third")
    here.answer("app/s1", 200, 0.001, 0.001)
    there.answer("app/s1", 500, 1.0)
    there.answer("app/s2", 200, 0.001)
    await there.answers.broadcast()
    for payload in there.told:
        here.mesh.hear("there", STATISTICS_TOPIC, payload)
    assert here.shown == {S1: (3, 1), S2: (1, 0)}
    here.hear("third", True, [[*S2, 4, 2, *TIMES, 4]])
    assert here.shown == {S1: (3, 1), S2: (5, 2)}
    here.mesh.lose("there")
    assert here.shown == {S1: (2, 0), S2: (4, 2)}


async def test_many_backends_take_several_broadcasts_and_the_first_resets_the_list() -> None:
    here, there = ReportingNode("there"), ReportingNode("here")
    for number in range(200):
        there.answer(f"{'p' * 63}/{number:063}", 200, 0.001)
    await there.answers.broadcast()
    for payload in there.told * 2:
        here.mesh.hear("there", STATISTICS_TOPIC, payload)
    assert len(there.told) > 1
    assert len(here.shown) == 200
    here.hear("there", True, [])
    assert here.shown == {}


async def test_an_empty_report_is_broadcast_only_once() -> None:
    node = ReportingNode("there")
    await node.answers.broadcast()
    assert node.told == []
    node.answer("app/s1", 200, 0.001)
    await node.answers.broadcast()
    for now in (0.0, WINDOW_S, 2 * WINDOW_S):
        node.answers.rotate(now)
    for _ in range(3):
        await node.answers.broadcast()
    assert [len(msgpack.unpackb(payload)[1]) for payload in node.told] == [1, 0]


@pytest.mark.parametrize(
    "said",
    [
        (),
        (True,),
        (1, []),
        (True, 5),
        (True, [5]),
        (True, [[*S1, 1, 0]]),
        (True, [[*S1, 1, 0, *TIMES]]),
        (True, [["app", 1, 1, 0, *TIMES, 1]]),
        (True, [[["app"], "s1", 1, 0, *TIMES, 1]]),
        (True, [[*S1, 1, -1, *TIMES, 1]]),
        (True, [[*S1, 1, True, *TIMES, 1]]),
        (True, [[*S1, 2**60, 0, *TIMES, 1]]),
    ],
)
def test_a_malformed_report_changes_nothing(said: tuple[Any, ...]) -> None:
    node = ReportingNode("there")
    node.hear("there", True, [[*S1, 3, 1, *TIMES, 3]])
    node.hear("there", *said)
    node.mesh.hear("there", STATISTICS_TOPIC, b"\xc1")
    assert node.shown == {S1: (3, 1)}


def test_the_backends_in_a_members_report_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "BACKENDS_MAX", 2)
    node = ReportingNode("there")
    for number in range(4):
        node.hear("there", False, [["app", f"s{number}", 1, 0, *TIMES, 1]])
    assert len(node.shown) == 2


def test_a_report_with_a_number_that_json_cannot_carry_is_ignored() -> None:
    node = ReportingNode("there")
    node.hear("there", False, [["app", "s1", 2**53 + 1, 0, *TIMES, 1]])
    assert not node.shown


@pytest.mark.parametrize("status", [200, 500])
def test_statistics_stay_valid_when_a_listener_is_removed(status: int) -> None:
    node = ReportingNode()
    node.answer("app/s1", status, 0.001)
    for now in (0.0, WINDOW_S):
        node.answers.rotate(now)
    node.requests.clear()
    node.answer("app/s1", 200, 5.0, 5.0)
    recent = node.answers.local()[S1]
    assert (recent.requests, recent.errors, min(recent.first_byte_histogram)) == (2, 0, 0)
