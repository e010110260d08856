import json
import os
import re
import subprocess
import sys
from http.client import HTTPConnection

import pytest

from meshlb.cli.steer.change_commands import REJOIN_HINT
from meshlb.cli.steer.rebalancing import RATE_MAX
from meshlb.model import WEIGHT_MAX, BackendState
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke, one_line


def at_terminal(words: list[str], answer: str) -> subprocess.CompletedProcess[str]:
    """What a command does whose keyboard sends `answer`."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, f"{answer}\n".encode())
    command = [sys.executable, "-m", "meshlb", *words]
    ended = subprocess.run(command, stdin=terminal, capture_output=True, text=True, check=False)
    os.close(keyboard)
    os.close(terminal)
    return ended


@pytest.mark.parametrize(
    ("command", "state"),
    [
        ("drain", BackendState.DRAINING),
        ("ready", BackendState.UP),
        ("maintenance", BackendState.MAINTENANCE),
    ],
)
def test_a_backend_is_put_to_a_state(
    ask: Invoke, node: FakeNode, command: str, state: BackendState
) -> None:
    result = ask(command, "--pool", "app", "s1")
    assert result.exit_code == 0
    assert node.states == {"s1": state}
    assert result.stdout == f"s1 of pool app: {state}\n"


def test_a_whole_pool_goes_into_maintenance_and_back(ask: Invoke, node: FakeNode) -> None:
    for command, state in (("maintenance", "maintenance"), ("ready", "up")):
        result = ask(command, "--all", "--pool", "app")
        assert result.stdout == f"all backends of pool app: {state}\n"
        assert node.states == {"s1": state, "s2": state}
        assert ask(command, "--all", "--pool", "app", "s1").exit_code == 2
    assert "--all" in one_line(ask("maintenance", "--pool", "app"))


@pytest.mark.parametrize(
    ("words", "answer", "leaves"), [([], "y", True), ([], "", False), (["--yes"], "", True)]
)
def test_a_risky_leave_asks_for_confirmation_at_a_terminal(
    admin: str, node: FakeNode, words: list[str], answer: str, leaves: bool
) -> None:
    node.cost_of_leaving = "2 of 3 voters are there"
    assert at_terminal(["leave", *words, "--admin", admin], answer).returncode == (not leaves)
    assert node.left == leaves


def test_a_dead_member_is_forgotten_and_a_live_one_is_not(ask: Invoke, node: FakeNode) -> None:
    assert ask("forget", "lb-3").stdout == "lb-3 is forgotten\n"
    assert node.forgotten == ["lb-3"]
    refused = ask("forget", "lb-2")
    message = "meshlb: lb-2 is alive; only a dead member can be forgotten\n"
    assert (refused.exit_code, refused.stderr) == (1, message)


@pytest.fixture
def lost_majority(node: FakeNode) -> FakeNode:
    """lb-3 is gone, which was one of two voters."""
    node.quorate, node.voters = False, ("lb-1", "lb-3")
    return node


def test_a_risky_forget_requires_yes(ask: Invoke, lost_majority: FakeNode) -> None:
    for arguments in (["lb-3"], []):
        refused = ask("forget", *arguments)
        assert refused.exit_code == 1
        assert "cannot be reached: lb-3. Start" in one_line(refused)
        assert "Nothing was forgotten; use --yes" in one_line(refused)
    assert lost_majority.forgotten == []
    assert ask("forget", "--yes", "lb-3").stdout == "lb-3 is forgotten\n"


def test_forget_without_a_name_forgets_all_unreachable_voters(
    ask: Invoke, lost_majority: FakeNode
) -> None:
    assert json.loads(ask("forget", "--yes", "--json").stdout) == {
        "forgotten": ["lb-3"],
        "has_changed": True,
    }
    assert lost_majority.forgotten == ["lb-3"]


def test_forget_requires_a_name_while_there_is_a_majority(ask: Invoke, node: FakeNode) -> None:
    node.voters = ("lb-1", "lb-2", "lb-3")
    result = ask("forget", "--yes")
    assert (result.exit_code, node.forgotten) == (2, [])
    assert "name the MEMBER to forget" in one_line(result)
    assert ask("forget", "lb-3").exit_code == 0


@pytest.mark.parametrize(("answer", "forgotten"), [("y", ["lb-3"]), ("", []), ("no", [])])
def test_at_a_terminal_a_forget_asks_first(
    admin: str, lost_majority: FakeNode, answer: str, forgotten: list[str]
) -> None:
    ended = at_terminal(["forget", "lb-3", "--admin", admin], answer)
    assert "Forget lb-3? [y/N]" in ended.stderr
    assert (ended.returncode == 0, lost_majority.forgotten) == (bool(forgotten), forgotten)


def test_a_non_utf8_name_is_unknown_and_an_empty_name_is_a_usage_error(ask: Invoke) -> None:
    assert "has no backend" in one_line(ask("drain", "--pool", "app", os.fsdecode(b"\xff")))
    result = ask("forget", "")
    assert (result.exit_code, one_line(result)) == (2, "meshlb: a name must not be empty")


FAULTS = ("listener[0].pool: no such pool", "node.name: a → b; this needs a restart")


@pytest.mark.parametrize(
    ("known", "words", "printed"),
    [
        ({}, "unpin --pool app alice", "unpinned"),
        ({}, "leave", f"leaving\n{REJOIN_HINT}"),
        (
            {"cost_of_leaving": "2 of 3 are there"},
            "leave",
            f"leaving\n2 of 3 are there.\n{REJOIN_HINT}",
        ),
        (
            {"deaf": ("lb-3", "lb-4")},
            "drain s1 --pool app",
            "s1 of pool app: draining; not acknowledged yet by lb-3, lb-4",
        ),
        (
            {"states": {"s1": "down"}},
            "drain s2 --pool app",
            "s2 of pool app: draining\n"
            "no backend of pool app accepts new sessions now: new clients are refused",
        ),
        ({}, "reload", "reloaded, including certificates; no setting has changed"),
        (
            {"changes": ("pool.a: added", "pool.b: removed")},
            "reload",
            "pool.a: added\npool.b: removed",
        ),
        ({}, "upgrade", "upgraded: process 4712, meshlb 0.10.0"),
        (
            {"faults": FAULTS},
            "reload",
            "\nmeshlb: ".join(["meshlb: not reloaded, and nothing was changed", *FAULTS]),
        ),
        ({"faults": FAULTS}, "upgrade", "\nmeshlb: ".join(["meshlb: refused", *FAULTS])),
        (
            {"upgrade_fails": "it ended with status 1"},
            "upgrade",
            "meshlb: not upgraded, and nothing was lost: it ended with status 1",
        ),
    ],
)
def test_a_command_prints_its_result_or_the_reason_it_failed(
    ask: Invoke, node: FakeNode, known: dict[str, object], words: str, printed: str
) -> None:
    for name, value in known.items():
        setattr(node, name, value)
    result = ask(*words.split())
    assert result.stdout + result.stderr == f"{printed}\n"
    assert result.exit_code == (2 if "faults" in known else printed.startswith("meshlb: "))
    assert node.left == (words == "leave")
    assert ("alice" in node.pinned) == ("unpin" not in words)


def test_status_shows_a_failed_upgrade_or_reload(ask: Invoke, node: FakeNode) -> None:
    assert " failed" not in ask("status").stdout
    node.upgrade_fails = "the new process ended with status 1: the address is in use"
    ask("upgrade")
    assert "the address is in use; since 2026-01-02 05:00:00 UTC" in ask("status").stdout
    node.faults = FAULTS
    assert "reload failed" in ask("status").stdout


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (f"weight s1 {WEIGHT_MAX + 1}", "WEIGHT must be"),
        (f"split stable={WEIGHT_MAX + 1}", "expected POOL=WEIGHT"),
        (f"rebalance --rate {RATE_MAX + 1}", "--rate"),
    ],
)
def test_a_number_above_its_limit_is_a_usage_error(ask: Invoke, command: str, error: str) -> None:
    result = ask(*command.split())
    assert (result.exit_code, error in result.stderr) == (2, True)


@pytest.mark.parametrize(
    "command",
    ["reload", "upgrade", "rebalance", "push {file}", "ready --node", "ready --all --pool app"],
)
def test_no_command_waits_for_hours_for_a_silent_node(
    ask: Invoke, monkeypatch, tmp_path, command
) -> None:
    def request(connection, method, *arguments, **options):
        if method != "GET":
            raise TimeoutError
        send(connection, method, *arguments, **options)

    send = HTTPConnection.request
    monkeypatch.setattr(HTTPConnection, "request", request)
    (file := tmp_path / "node.toml").write_text("[node]")
    error = ask(*command.format(file=file).split()).stderr
    assert float(re.search(r"no answer within (\S+) s", error)[1]) < 2 * 3_600
