from pathlib import Path

import httpx
import pytest
import trio

from meshlb.demo import mesh_watch as watch_module
from meshlb.demo.mesh_watch import MeshWatch
from meshlb.demo.stage import DemoProcess
from meshlb.demo.story import DemoEvent, EventLog
from meshlb.model import BackendState
from meshlb.testbed.child import Child
from meshlb.testbed.judgement import Outages
from tests.fakes.admin import served
from tests.fakes.node import FakeNode


async def test_a_watch_reports_changes_and_sums_over_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "TIMEOUT_S", 60.0)
    told: list[DemoEvent] = []
    fakes = [FakeNode(), FakeNode()]
    with served(fakes[0]) as first, served(fakes[1]) as second:
        nodes = []
        for number, url in enumerate((first, second), start=1):
            child = Child(f"lb-{number}", [], tmp_path / "log")
            nodes.append(DemoProcess(child, http="", admin=url.removeprefix("http://")))
        outages, http = Outages(), httpx.AsyncClient(trust_env=False)
        watch = MeshWatch(nodes, EventLog(trio.current_time, told.append), http, outages)
        assert watch.backends == {}
        await watch.poll()
        assert told == []
        assert watch.backends["s1"]["connections"] == 4
        assert watch.backends["s1"]["pins"] == 1
        assert watch.is_cluster_up

        for fake in fakes:
            fake.states = {"s1": BackendState.DOWN}
        fakes[0].unready = "pulling the table"
        fakes[1].states["s2"] = BackendState.MAINTENANCE
        await watch.poll()
        assert [event.text for event in told] == [
            "lb-1, lb-2 find s1 down",
            "lb-2 finds s2 maintenance",
        ]
        now = trio.current_time()
        assert [outages.cause(name, now, now) for name in ("s1", "s2")] == ["down", "maintenance"]
        assert not watch.is_cluster_up
        assert await watch.count_conflicts() == 0
        await http.aclose()


async def test_a_node_that_does_not_answer_is_not_an_error(tmp_path: Path) -> None:
    told: list[DemoEvent] = []
    gone = DemoProcess(Child("lb-1", [], tmp_path / "log"), http="", admin="127.0.0.1:1")
    async with httpx.AsyncClient(trust_env=False) as http:
        watch = MeshWatch([gone], EventLog(trio.current_time, told.append), http, Outages())
        await watch.poll()
        assert not watch.snapshots["lb-1"].has_responded
        assert await watch.count_conflicts() is None
    assert told == []
