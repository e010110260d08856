"""How long commands wait for a node, on a clock that only sleeping moves."""

import inspect
import time
from types import SimpleNamespace
from typing import Any

import click
import pytest

from meshlb.cli.steer.backend_waiting import (
    MOVE_STEP_PINS_MAX,
    MOVE_STEP_TIMEOUT_S,
    POLL_S_MAX,
    UNREACHABLE_S_MAX,
    BackendWait,
    NodeRefusedError,
)
from meshlb.cli.steer.change_commands import upgrade
from meshlb.cli.steer.own_upgrade import UPGRADE_S_MAX


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    taken: list[float] = []
    now = time.monotonic()

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        taken.append(seconds)
        assert len(taken) < 20_000, "the command does not give up"

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr(time, "monotonic", lambda: now)
    return taken


class Draining:
    """The admin API of a node whose backend never becomes empty."""

    def __init__(self, cut_after_s: float | None = None, **left: Any) -> None:
        self.left = {"pool": "app", "backend": "s1", "order": "draining", "empty": False}
        self.left |= {"older": [], "nodes": [], "missing": {}, "returning_s": 0}
        self.left |= {"in_flight": 0, "waiting": 0, "tunnels": 0, "pins": 0, **left}
        self.moves: list[dict[str, Any]] = []
        self.is_gone = False
        self.wait = BackendWait(
            self, [("app", "s1")], ignored=(), as_json=False, cut_after_s=cut_after_s
        )

    def send(self, method: str, path: str, **more: Any) -> Any:
        if self.is_gone:
            raise NodeRefusedError("no answer")
        if path.endswith("/move"):
            self.moves.append(more)
            return {"moved": 0}
        return self.left


def test_a_node_that_stays_away_ends_the_wait(pauses: list[float]) -> None:
    node = Draining()
    node.is_gone = True
    with pytest.raises(NodeRefusedError):
        node.wait.until_up(timeout_s=None)
    assert sum(pauses) == pytest.approx(UNREACHABLE_S_MAX, rel=0.1)


def test_the_node_is_asked_regularly_while_clients_may_come_back(pauses: list[float]) -> None:
    Draining(returning_s=3_600).wait.until_empty(timeout_s=60, move_s=None, finish_s=0)
    assert max(pauses) == POLL_S_MAX


def test_many_pins_move_in_steps_that_each_have_a_time_limit(pauses: list[float]) -> None:
    node = Draining(pins=2 * MOVE_STEP_PINS_MAX)
    node.wait.until_empty(timeout_s=0, move_s=0, finish_s=0)
    assert node.moves[0] == {
        "body": {"from": 0.0, "to": 0.5, "streams": "end"},
        "timeout_s": MOVE_STEP_TIMEOUT_S,
    }


def test_requests_are_cut_only_after_their_time_and_then_repeatedly(pauses: list[float]) -> None:
    node = Draining(cut_after_s=30, in_flight=1, unable_to_cut=[])
    assert node.wait.until_empty(timeout_s=0, move_s=0, finish_s=2) == 3
    assert [move["body"]["streams"] for move in node.moves] == ["keep"] * 2 + ["cut"] * 5
    assert sum(pauses) == pytest.approx(30 + 2)


def test_without_the_option_no_request_is_cut_and_the_advice_names_it(pauses, capsys) -> None:
    node = Draining(in_flight=1, order="maintenance")
    assert node.wait.until_empty(timeout_s=0, move_s=0, finish_s=2) == 3
    assert {move["body"]["streams"] for move in node.moves} == {"end"}
    assert "--cut-after" in capsys.readouterr().err


@pytest.mark.parametrize("answers", [1, 2], ids=["before it serves", "while connections are left"])
def test_an_upgrade_gives_up_on_a_new_process_that_falls_silent(
    pauses: list[float], answers: int
) -> None:
    statuses = [{"pid": 2, "ready": True, "version": "1", "upgrade": {"failed_at": None}}] * answers

    def ask(path: str) -> Any:
        if path == "/v1/members":
            return {"members": []}
        if not statuses:
            raise NodeRefusedError("no answer")
        return statuses.pop()

    client = SimpleNamespace(get=ask, send=lambda *_, **__: {"pid": 2})
    with pytest.raises(NodeRefusedError), click.Context(upgrade):
        inspect.unwrap(upgrade.callback)(client, as_json=False, wait=True)
    assert sum(pauses) == pytest.approx(UPGRADE_S_MAX, rel=0.1)


def test_ready_does_not_undo_an_order_that_was_given_while_it_waited(pauses: list[float]) -> None:
    class TakenOut(Draining):
        def send(self, method: str, path: str, **more: Any) -> Any:
            assert method != "PUT"
            if not path.endswith("/probe"):
                return dict(self.left)
            fault = "refused" if self.left["order"] == "draining" else ""
            self.left["order"] = "maintenance"
            return {"passed": not fault, "nodes": {"lb-1": fault}, "missing": {}, "older": []}

    with pytest.raises(NodeRefusedError, match="another command has set s1 to maintenance"):
        TakenOut().wait.until_up(timeout_s=60)


class InMaintenance(Draining):
    """The admin API of a node whose backends s1, s2 and s3 are in maintenance."""

    def __init__(self, failing: str = "") -> None:
        self.failing = failing
        self.requests: list[str] = []
        super().__init__(order="maintenance")
        backend_keys = [("app", name) for name in ("s1", "s2", "s3")]
        self.wait = BackendWait(self, backend_keys, ignored=(), as_json=False)

    def send(self, method: str, path: str, **more: Any) -> Any:
        backend = path.split("/")[-2]
        if method == "GET":
            return self.left | {"backend": backend}
        self.requests.append(
            " ".join(["/".join(path.split("/")[-2:]), *more.get("body", {}).values()])
        )
        fault = "refused" if backend == self.failing else ""
        return {"passed": not fault, "nodes": {"lb-1": fault}, "missing": {}, "older": []}


def test_a_whole_pool_leaves_maintenance_in_one_request_so_that_no_session_moves() -> None:
    node = InMaintenance()
    node.wait.until_up(timeout_s=0, whole_pool="app")
    assert node.requests == ["s1/probe", "s2/probe", "s3/probe", "app/state up"]


def test_healthy_backends_leave_maintenance_after_all_checks_and_without_a_failing_one() -> None:
    node = InMaintenance(failing="s2")
    node.wait.until_up(timeout_s=0, whole_pool="app")
    assert node.requests[:3] == ["s1/probe", "s2/probe", "s3/probe"]
    assert node.requests[3:] == ["s3/state draining", "s1/state up", "s3/state up"]
