import os
import signal
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import httpx
import pytest
import trio
from trio_websocket import WebSocketRequest, serve_websocket

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.nodes import parse_urls
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.report import Report
from meshlb.cli.drill.scenarios import run_drill, show_progress
from meshlb.cli.drill.traffic.attempt import FAILURES, DrillSession, reason_of
from meshlb.cli.drill.traffic.choice import attempt_function_for
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.model import BackendState
from meshlb.testbed.judgement import Outages
from tests.fakes.backends import backends
from tests.fakes.certificates import Authority
from tests.fakes.node import FakeNode
from tests.tasks import running_tasks
from tests.unit.cli.drill.conftest import Door
from tests.unit.testbed.drill_records import report, stayed


class Mortal(AdminClient):
    """The admin API of a node that dies."""

    is_dead = False

    def send(self, *arguments: Any, **params: Any) -> Any:
        if self.is_dead:
            raise NodeRefusedError("lb-1: cannot be reached")
        return super().send(*arguments, **params)


def drilled(plan: DrillOptions, clients: list[AdminClient]) -> tuple[Report | None, str]:
    outcome = run_drill([plan], clients)
    return next(iter(outcome.reports), None), outcome.problem


def plan(door: Door, **more: Any) -> DrillOptions:
    few: dict[str, Any] = {"sessions": 3, "rate": 30, "seconds": 4.0, "settle_s": 0.1}
    return DrillOptions(
        urls=parse_urls([door.url]),
        pools=["app"],
        **{**few, "timeout_s": 60, "max_gap_s": 600, **more},
    )


def test_a_session_that_moves_while_its_backend_serves_is_a_violation(
    admin: str, node: FakeNode, door: Door
) -> None:
    def move(count: int) -> None:
        if count == 9:
            node.epoch += 1
            node.pinned["session-1"] = "s2"

    door.on_request = move
    client = AdminClient(admin, token=None)
    found, problem = drilled(plan(door, timeout_s=5), [client])
    assert found is not None
    assert problem == ""
    (violation,) = found.violations
    assert violation.what == "moved from s1 to s2, though s1 was in service"


def test_errors_within_the_limit_are_counted_but_are_no_violation(admin: str, door: Door) -> None:
    def refuse(count: int) -> None:
        door.status = 503 if count in (9, 10, 11) else 200

    door.on_request = refuse
    client = AdminClient(admin, token=None)
    found, _ = drilled(plan(door, max_errors=3), [client])
    assert found is not None
    assert found.errors == {f"{door.url}: status 503": 3}
    assert (found.violations, found.returned) == ([], found.affected)


def test_a_session_that_gets_only_errors_from_its_new_backend_has_moved_and_is_not_served(
    admin: str, node: FakeNode, door: Door
) -> None:
    def move(count: int) -> None:
        if count == 30:
            node.states["s1"], node.epoch, door.status = BackendState.DOWN, 2, 500
            node.pinned = dict.fromkeys(node.pinned, "s2")
        if count in (42, 51):  # The second signal ends the wait for the sessions.
            os.kill(os.getpid(), signal.SIGINT)

    door.on_request = move
    found, _ = drilled(plan(door, seconds=3600), [AdminClient(admin, token=None)])
    assert found is not None
    assert (found.moved, found.unserved, found.passed) == (3, 3, False)


def test_a_request_that_is_in_flight_when_the_drill_ends_still_counts(
    admin: str, door: Door
) -> None:
    def hang(count: int) -> None:
        if count == 30:
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(0.6)

    door.on_request = hang
    found, _ = drilled(plan(door, seconds=3600, max_gap_s=0.5), [AdminClient(admin, token=None)])
    assert found is not None
    assert [check.name for check in found.checks if not check.passed] == ["wait"]


def test_a_session_with_two_cookie_names_is_not_a_violation(admin: str, door: Door) -> None:
    door.names = ["MESHLB", "MESHLB+app+http"]
    client = AdminClient(admin, token=None)
    found, problem = drilled(plan(door), [client])
    assert problem == ""
    assert found is not None
    assert found.violations == []


def test_a_drill_whose_nodes_cannot_be_asked_any_more_has_proved_nothing(
    admin: str, door: Door
) -> None:
    client = Mortal(admin, token=None)

    def die(count: int) -> None:
        client.is_dead = count > 9

    door.on_request = die
    found, problem = drilled(plan(door, timeout_s=1), [client])
    assert found is not None
    assert found.violations == []
    assert (
        "3 sessions is unknown, because no admin API could be reached; give --admin for more than"
        " one node" in problem
    )


def test_a_drill_that_is_interrupted_before_it_has_begun_has_no_report(
    admin: str, door: Door
) -> None:
    door.on_request = lambda count: os.kill(os.getpid(), signal.SIGTERM)
    client = AdminClient(admin, token=None)
    assert drilled(plan(door), [client]) == (None, "")


def test_a_node_whose_sessions_nobody_knows_is_refused(admin: str, door: Door) -> None:
    client = AdminClient(admin, token=None)
    found, problem = drilled(plan(door, cookie="theme", timeout_s=1), [client])
    assert found is None
    assert problem.startswith(f"{door.url}: the nodes at --admin have no pin for the test session")


def test_a_hold_too_short_for_all_sessions_is_a_usage_error() -> None:
    with pytest.raises(click.UsageError, match=r"need 50 s to send"):
        DrillOptions(urls=[], scenario="drain", backend="s1", sessions=500, rate=10, hold_s=49)


@pytest.mark.parametrize(("scenario", "backend"), [("watch", "s1"), ("drain", "")])
def test_drain_requires_a_backend_and_watch_refuses_one(scenario: str, backend: str) -> None:
    with pytest.raises(click.UsageError, match="BACKEND"):
        DrillOptions(urls=[], scenario=scenario, backend=backend)


async def test_nothing_is_drawn_where_there_is_no_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    await show_progress(lambda: [report(stayed(), outages=Outages())])
    assert capsys.readouterr() == ("", "")


# What a session sends ----------------------------------------------------------------------


MANNERS = pytest.mark.parametrize("websocket", ["", "/chat"], ids=["request", "websocket"])


def visiting(**more: Any) -> DrillOptions:
    return DrillOptions(urls=[], **{"timeout_s": 60, **more})


async def visit_once(plan: DrillOptions, url: str) -> str:
    """Why a visit has failed; nothing if it has not."""
    reason = ""
    try:
        async with attempt_function_for(plan)(httpx.URL(url), DrillSession()) as answer:
            await answer.hold_open(0)
    except* FAILURES as failures:
        reason = reason_of(failures)
    return reason


@MANNERS
async def test_a_visit_brings_cookies_and_the_name_of_the_backend(websocket: str) -> None:
    session = DrillSession()
    async with backends("s1") as found:
        url = httpx.URL(f"http://{found['s1']}/")
        async with attempt_function_for(visiting(websocket=websocket))(url, session) as answer:
            assert answer.backend == ""
            assert list(session.jar.values) == ([] if websocket else ["visitor"])
            await answer.hold_open(0.1)
        with_header = visiting(websocket=websocket, backend_header="Date")
        async with attempt_function_for(with_header)(url, session) as answer:
            assert answer.backend.endswith("GMT")


@MANNERS
async def test_a_node_that_is_not_there_is_a_failure(websocket: str) -> None:
    reason = await visit_once(visiting(websocket=websocket), "http://127.0.0.1:1/")
    assert reason == "cannot connect"


async def test_a_websocket_that_is_closed_is_lost_at_once() -> None:
    async def close(request: WebSocketRequest) -> None:
        socket = await request.accept()
        await socket.aclose(1001)

    async with running_tasks() as nursery:
        server = await nursery.start(serve_websocket, close, "127.0.0.1", 0, None)
        url = httpx.URL(f"http://127.0.0.1:{server.port}")
        with trio.fail_after(60), pytest.raises(ExceptionGroup) as raised:
            async with attempt_function_for(visiting(websocket="/"))(url, DrillSession()) as answer:
                await answer.hold_open(3600)
        assert reason_of(raised.value) == "the WebSocket was closed, code 1001"


@MANNERS
async def test_a_node_that_is_named_by_its_address_is_checked_for_the_name_of_the_site(
    websocket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("shop.example")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
    heads: list[bytes] = []

    async def answer(stream: trio.abc.Stream) -> None:
        async with stream:
            heads.append(bytes(await stream.receive_some()))
            await stream.send_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")

    trust = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trust.load_cert_chain(files.cert, files.key)

    async def serve(task_status: trio.TaskStatus[Any]) -> None:
        (listener,) = await trio.open_ssl_over_tcp_listeners(0, trust, host="127.0.0.1")
        task_status.started(listener.transport_listener.socket.getsockname()[1])
        async with listener:
            while True:
                with suppress(trio.BrokenResourceError):
                    await answer(await listener.accept())

    async with running_tasks() as nursery:
        url = f"https://127.0.0.1:{await nursery.start(serve)}/"
        refused = await visit_once(visiting(websocket=websocket), url)
        assert refused.startswith("its certificate was rejected: IP address mismatch")
        answered = await visit_once(visiting(websocket=websocket, host="shop.example"), url)
        assert answered == ("status 404" if websocket else "")
        (head,) = heads
        assert b"host: shop.example\r\n" in head.lower()
