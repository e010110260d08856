"""The settings of CI name what exists, and a recording keeps the costs right."""

import pytest

from tests.ci import costs, turns
from tests.ci.costs import STANDARD, Cost
from tests.peers.harness.child import REPOSITORY

PEERS = "tests/peers/test_a.py"


def test_each_file_and_part_is_in_a_turn_that_exists() -> None:
    assert {cost.turn for cost in costs.load().values()} <= {costs.EVERY_TURN, *turns.TURNS}
    assert {part["turn"] for part in turns.PARTS.values() if "turn" in part} <= {*turns.TURNS}


def test_each_path_of_the_settings_exists() -> None:
    names = [name for rule in turns.SETTINGS["concern"] for name in rule["paths"] + rule["runs"]]
    names += turns.PARTS["packages"]["needed_by"] + turns.SETTINGS["every_turn"]
    gone = [
        name for name in names if name not in turns.PARTS and not any(REPOSITORY.glob(f"{name}*"))
    ]
    assert gone == [], "correct these paths in tests/ci/turns.toml"


@pytest.mark.parametrize("cost", [Cost(cpu_s=60, turn=2), Cost(wait_s=180, turn=2)])
def test_computing_and_waiting_both_break_the_budget_of_their_own_turn(cost: Cost) -> None:
    (message,) = turns.over_budget({f"tests/peers/test_{number}.py": cost for number in range(90)})
    assert message.startswith("turn 2 may take 45 minutes")


@pytest.mark.parametrize(("slowness", "load"), [(1, 0.5), (2, 1), (2, 4)])
def test_a_slow_or_busy_machine_records_the_same_costs(slowness: float, load: float) -> None:
    def line(test: str, cpu_s: float, wait_s: float, outcome: str = "passed") -> dict:
        return {
            "test": test,
            "outcome": outcome,
            "load": load,
            "reference_s": costs.REFERENCE_S * slowness,
            "cpu_s": cpu_s * slowness,
            "wall_s": cpu_s * slowness * max(1, load) + wait_s,
        }

    lines = [
        line(f"{PEERS}::repeated", 99, 99),
        line(f"{PEERS}::repeated", 8, 4),
        line(f"{PEERS}::other", 2, 1),
        line(f"{PEERS}::failed", 99, 99, "failed"),
        line("tests/unit/test_a.py::test_it", 1, 2),
        line("tests/vectors/test_a.py::test_it", 2, 2),
    ]
    assert costs.measured(lines) == {PEERS: Cost(10, 5), STANDARD: Cost(3, 4)}


def test_a_recording_drops_deleted_files_and_keeps_turns_and_other_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(REPOSITORY)
    measured = "tests/ci/test_runs.py"
    table = {STANDARD: Cost(600), measured: Cost(9, turn=3), "tests/test_gone.py": Cost(9)}
    assert costs.updated(table, {measured: Cost(7)}) == {
        STANDARD: Cost(600),
        measured: Cost(7, 0, 3),
    }


def test_a_new_dear_file_joins_the_shortest_turn_and_others_stay() -> None:
    table = {
        "tests/peers/test_new.py": Cost(30),
        "tests/peers/test_cheap.py": Cost(0.1, turn=1),
        "tests/peers/test_huge.py": Cost(9_000, turn=1),
        "tests/peers/test_vast.py": Cost(9_000, turn=3),
        "tests/peers/test_long.py": Cost(9_000, turn=4),
        STANDARD: Cost(600),
    }
    assert [turns.assigned(table)[row].turn for row in table] == [2, 0, 1, 3, 4, 0]
