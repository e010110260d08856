import httpx
import pytest
import trio

from meshlb.demo.client import DemoClient, SharedByClients
from meshlb.demo.story import DemoEvent, EventLog, Score
from meshlb.testbed.judgement import Outages
from tests.fakes.backends import backends
from tests.tasks import running_tasks


def ignore(event: DemoEvent) -> None:
    """Nobody listens."""


async def play(
    nodes: dict[str, str], *out_of_service: str, stay_s: tuple[float, float] = (0.0, 0.1)
) -> Score:
    """Let one client roam among `nodes` until it has come back a few times or lost."""
    score, outages = Score(), Outages()
    for backend in out_of_service:
        outages.add(backend, "maintenance", trio.current_time())
    async with httpx.AsyncClient(trust_env=False, timeout=60) as http:
        world = SharedByClients(
            nodes=nodes,
            outages=outages,
            story=EventLog(trio.current_time, ignore),
            score=score,
            http=http,
            message_interval_s=(0.0, 0.01),
            connection_duration_s=stay_s,
            report_delay_s=0.1,
        )
        with trio.fail_after(60):
            async with running_tasks() as nursery:
                nursery.start_soon(DemoClient("c", world).run)
                while True:
                    await trio.sleep(0.01)
                    if score.kept_backend >= 3 or score.losses or score.moved >= 2:
                        break
    return score


async def test_a_client_that_meets_the_same_backend_through_every_node_loses_nothing() -> None:
    async with backends("s1") as found:
        nodes = {"lb-1": found["s1"], "lb-2": found["s1"]}
        score = await play(nodes)
    assert score.losses == []
    assert score.kept_backend == score.reconnections == score.through_another_node
    assert score.moved == 0


async def test_a_client_that_meets_another_backend_without_cause_has_lost_its_own() -> None:
    async with backends("s1", "s2") as found:
        score = await play({"lb-1": found["s1"], "lb-2": found["s2"]})
    assert score.losses


async def test_a_client_that_an_operator_moved_has_lost_neither_backend_nor_session() -> None:
    async with backends("s1", "s2") as found:
        nodes = {"lb-1": found["s1"], "lb-2": found["s2"]}
        score = await play(nodes, "s1", "s2")
    assert score.losses == []
    assert score.moved == score.moved_with_session == score.reconnections >= 2


async def test_a_client_whose_session_is_not_at_the_next_backend_has_lost_it() -> None:
    async with backends("s1") as some, backends("s2") as others:
        score = await play({"lb-1": some["s1"], "lb-2": others["s2"]}, "s1", "s2")
    assert any("basket" in loss or "was signed in as" in loss for loss in score.losses)


async def test_a_plain_request_avoids_the_node_of_the_open_websocket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshlb.demo.client.CROSS_CHECK_PROBABILITY", 1.0)
    monkeypatch.setattr(
        "meshlb.demo.client.pick_other_node", lambda names, avoided: min({*names} - {avoided})
    )
    async with backends("s1", "s2") as found:
        score = await play({"lb-1": found["s1"], "lb-2": found["s2"]}, stay_s=(60.0, 60.0))
    assert "sent a request through lb-2" in score.losses[0]
