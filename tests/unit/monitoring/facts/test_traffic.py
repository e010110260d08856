"""What the dashboard draws: differences between counters, and times out of a histogram."""

import sys
from collections.abc import Callable
from subprocess import PIPE, Popen

import pytest

from meshlb.counters import (
    BUCKETS_S,
    Histogram,
    ListenerCounters,
    ProxyCounters,
    RequestCounters,
    WorkerCounters,
)
from meshlb.monitoring.facts import traffic
from meshlb.monitoring.facts.response_statistics import ClusterResponseStatistics
from meshlb.monitoring.facts.traffic import Traffic, open_connections, quantile
from tests.fakes.mesh import FakeMesh


def silent(counters: Callable[[], WorkerCounters]) -> ClusterResponseStatistics:
    """Tells nobody."""
    return ClusterResponseStatistics(FakeMesh("a"), counters)  # type: ignore[arg-type]  # alike


class CountedTraffic:
    def __init__(self) -> None:
        self.web = ListenerCounters(requests={"app/s1": RequestCounters()})
        self.listeners = {"web": self.web}
        self.traffic = Traffic(self.counters, silent(self.counters))
        self.now = 0.0
        self.traffic.sample(self.now)

    def counters(self) -> WorkerCounters:
        return WorkerCounters(ProxyCounters(listeners=self.listeners))

    def answer(self, status: int, *times: float) -> None:
        self.web.answered[status // 100] += len(times)
        self.web.requests["app/s1"].first_byte.add(times)

    def look(self) -> tuple[float, float, float | None]:
        self.now += 10
        self.traffic.sample(self.now)
        point = self.traffic.points()[-1]
        return point.requests_per_s, point.errors_per_s, point.median_s


def test_a_point_covers_only_its_own_interval() -> None:
    counted = CountedTraffic()
    assert counted.traffic.points() == ()
    counted.answer(200, *[0.001] * 15)
    counted.answer(503, *[0.001] * 5)
    assert counted.look() == (2.0, 0.5, 0.0025)
    assert counted.look() == (0.0, 0.0, None)


def test_a_listener_or_a_backend_that_goes_makes_no_point_negative() -> None:
    counted = CountedTraffic()
    counted.answer(200, 0.001)
    counted.look()
    counted.listeners.clear()
    assert counted.look() == (0.0, 0.0, None)


def test_a_listener_is_reported_while_none_of_its_requests_match_a_route(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = [1_000.0]
    monkeypatch.setattr(traffic.time, "time", lambda: now[0])
    counted = CountedTraffic()
    assert counted.traffic.unrouted(0) == {}
    for _ in range(2):
        counted.answer(404, 0.001)
        counted.web.unrouted += 1
    assert counted.traffic.unrouted(0) == {"web": 2}
    counted.answer(200, 0.001)
    assert counted.traffic.unrouted(0) == {}
    now[0] = 1_010.0  # After a reload.
    counted.look()
    counted.answer(404, 0.001)
    counted.web.unrouted += 1
    assert counted.traffic.unrouted(1_005.0) == {"web": 1}
    assert counted.traffic.unrouted(0) == {}


def test_a_quarter_of_an_hour_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    counted = CountedTraffic()
    for _ in range(traffic.POINTS_MAX + 3):
        counted.look()
    assert len(counted.traffic.points()) * traffic.STEP_S == 15 * 60


@pytest.mark.parametrize(
    ("times", "share", "expected"),
    [
        ([], 0.5, None),
        ([0.02] * 4, 0.5, 0.0175),  # Halfway between 0.01 and 0.025.
        ([0.001, 0.3], 0.95, 0.475),
        ([99.0], 0.5, BUCKETS_S[-2]),
    ],
)
def test_a_quantile_is_that_of_prometheus(
    times: list[float], share: float, expected: float | None
) -> None:
    histogram = Histogram()
    histogram.add(times)
    assert quantile(share, histogram.counts) == pytest.approx(expected)


def test_a_point_says_how_long_new_clients_waited_and_how_many_were_shed() -> None:
    counted = CountedTraffic()
    counted.web.waits.add([2.0] * 20)
    counted.web.shed.update({"left": 20, "no-room": 10})
    counted.look()
    counted.look()
    busy, calm = counted.traffic.points()
    assert (busy.wait_p95_s, busy.shed_per_s) == (pytest.approx(2.425), 3.0)
    assert (calm.wait_p95_s, calm.shed_per_s) == (None, 0.0)


def test_periods_keep_their_ages_if_a_sample_is_late() -> None:
    counted = CountedTraffic()
    for requests, delay_s in ((1, 0), (2, 10), (3, 0)):
        counted.answer(200, *[0.001] * requests)
        counted.now += delay_s
        counted.look()
    assert [each.requests for each in counted.traffic.periods(counted.now + 4)] == [3, 2, 1, 1]


def test_cpu_includes_workers_and_survives_their_end() -> None:
    work = "import time\ninput()\nwhile time.process_time() < 0.2: pass\nprint()\ninput()"
    with Popen([sys.executable, "-ISuc", work], stdin=PIPE, stdout=PIPE, bufsize=0) as worker:
        traffic = Traffic(WorkerCounters, silent(WorkerCounters), lambda: [worker.pid])
        traffic.sample(0)
        worker.stdin.write(b"\n")
        worker.stdout.readline()
        traffic.sample(10)
        worker.stdin.write(b"\n")
    traffic.sample(20)
    assert [each.cpu_ms > 0 for each in traffic.periods(20)] == [False, True]


def test_connections_include_tunnels() -> None:
    listeners = {"web": ListenerCounters(connections=1)}
    assert open_connections(WorkerCounters(ProxyCounters(listeners=listeners), tunnels=20)) == 21
