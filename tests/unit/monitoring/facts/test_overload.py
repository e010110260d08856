"""When a listener counts as overloaded, and what operators are told."""

import pytest
from structlog.testing import capture_logs

from meshlb.counters import ListenerCounters
from meshlb.monitoring.facts.overload import AFFECTED_MIN, LATE_S, OverloadDetector


@pytest.mark.parametrize(
    ("waits_s", "shed", "is_overloaded"),
    [
        ([LATE_S] * 1_000, 0, False),
        ([2.0] * (AFFECTED_MIN - 1), AFFECTED_MIN - 1, False),
        ([2.0] * AFFECTED_MIN, 0, True),
        ([], AFFECTED_MIN, True),
    ],
)
def test_a_listener_is_overloaded_once_several_clients_are_late_or_shed(
    waits_s: list[float], shed: int, is_overloaded: bool
) -> None:
    overload, web = OverloadDetector(), ListenerCounters()
    overload.sample({"web": web}, 0.0)
    for wait_s in waits_s:
        web.waits.add_one(wait_s)
    web.shed["left"] = shed
    assert bool(overload.findings({"web": web}, 1.0)) == is_overloaded


def test_overload_is_shown_at_once_and_its_beginning_and_end_are_logged_once() -> None:
    overload, web = OverloadDetector(), ListenerCounters(waiting=1_200)
    listeners = {"web": web, "calm": ListenerCounters()}
    overload.sample(listeners, 0.0)
    web.waits.add([2.0] * 30)
    web.shed["left"] = 20
    assert [each.sentence for each in overload.findings(listeners, 4.0)] == [
        "Listener web is overloaded: in the last 4 s, 30 new clients waited more than 1 s and 20"
        " were shed; 1,200 are waiting now. Add CPU, `workers` or a node"
    ]
    with capture_logs() as logs:
        overload.sample(listeners, 10.0)
        web.shed["left"] += 20
        for now in (20.0, 30.0, 40.0):
            overload.sample(listeners, now)
    assert [line["event"] for line in logs] == [
        "listener overloaded",
        "listener no longer overloaded",
    ]
    assert overload.findings(listeners, 41.0) == []
