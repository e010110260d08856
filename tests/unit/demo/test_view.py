import io
from pathlib import Path

import httpx
import pytest
import trio
from rich.console import Console

from meshlb.demo.mesh_watch import MeshWatch, NodeSnapshot
from meshlb.demo.ports import Ports
from meshlb.demo.stage import DemoCluster, build_cluster
from meshlb.demo.story import DemoEvent, EventLog, Score
from meshlb.demo.view import DemoScreen, summary
from meshlb.testbed.judgement import Outages


def ignore(event: DemoEvent) -> None:
    """Nobody listens."""


@pytest.fixture
def stage(tmp_path: Path) -> DemoCluster:
    with Ports() as ports:
        return build_cluster(tmp_path, ports, nodes=2, backends=2, port=18_080)


async def draw(stage: DemoCluster, *, height: int) -> str:
    story = EventLog(trio.current_time, ignore)
    for number in range(100):
        story.add(f"event {number}")
    backend = {"name": "s1", "state": "up", "pins": 7, "connections": 3}
    async with httpx.AsyncClient() as http:
        watch = MeshWatch(stage.nodes, story, http, Outages())
    watch.snapshots["lb-1"] = NodeSnapshot(
        status={"ready": True, "pins": 7},
        members={"lb-1": "alive", "lb-2": "dead"},
        backends={"s1": backend},
    )
    score = Score(connected=12, reconnections=9, kept_backend=8, moved=1)
    console = Console(file=io.StringIO(), width=120, height=height)
    with console.capture() as drawn:
        console.print(DemoScreen(stage, watch, score, story, lambda: "the title"))
    return drawn.get()


async def test_a_picture_shows_everybody_and_what_to_try(stage: DemoCluster) -> None:
    text = await draw(stage, height=40)
    for expected in ("the title", "lb-1", "lb-2", "s1", "s2", "12 clients", "kill -9", "event 99"):
        assert expected in text
    assert f"http://{stage.nodes[0].http}/" in text


async def test_a_picture_fits_its_terminal(stage: DemoCluster) -> None:
    for height in (24, 40, 60):
        text = await draw(stage, height=height)
        assert len(text.splitlines()) <= height


def test_a_summary_names_every_loss() -> None:
    score = Score(reconnections=2)
    score.record_loss("client-1: came to s2")
    lines = summary(score, title="the title", conflicts=0)
    assert any("lost without cause    1" in line for line in lines)
    assert any("client-1: came to s2" in line for line in lines)
