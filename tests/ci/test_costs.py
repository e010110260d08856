"""The recorded costs fit the budget, and a recording keeps them right."""

import pytest

from tests.ci import costs, turns
from tests.ci.costs import FIXTURES, SMALL, Cost
from tests.ci.plugin import limit_s
from tests.peers.harness.child import REPOSITORY

PEERS, UNIT = "tests/peers/test_a.py", "tests/unit/test_a.py"


def test_each_turn_fits_the_budget_of_ci() -> None:
    assert turns.over_budget(costs.load()) == []


def test_each_test_and_part_is_in_a_turn_that_exists() -> None:
    assert {cost.turn for cost in costs.load().values()} <= {costs.EVERY_TURN, *turns.TURNS}
    assert {part["turn"] for part in turns.PARTS.values() if "turn" in part} <= {*turns.TURNS}


def test_each_path_and_test_of_the_settings_exists() -> None:
    names = [name for rule in turns.SETTINGS["concern"] for name in rule["paths"] + rule["runs"]]
    for name in {*names, *turns.SETTINGS["sanitized"], *turns.PARTS["packages"]["needed_by"]}:
        path, _, test = name.partition("::")
        assert name in turns.PARTS or any(REPOSITORY.glob(f"{path}*")), name
        assert not test or f"def {test}" in (REPOSITORY / path).read_text(), name


@pytest.mark.parametrize("cost", [Cost(cpu_s=60, turn=2), Cost(wait_s=180, turn=2)])
def test_computing_and_waiting_both_break_the_budget_of_their_own_turn(cost: Cost) -> None:
    (message,) = turns.over_budget({f"{PEERS}::test_{number}": cost for number in range(90)})
    assert message.startswith("turn 2 may take 45 minutes")


@pytest.mark.parametrize(("slowness", "load"), [(1, 0.5), (2, 1), (2, 4)])
def test_a_slow_or_busy_machine_records_the_same_costs(slowness: float, load: float) -> None:
    def spent(cpu_s: float, wait_s: float) -> tuple[float, float]:
        return cpu_s * slowness, cpu_s * slowness * max(1, load) + wait_s

    line = {"test": f"{PEERS}::test_it", "outcome": "passed", "load": load}
    line |= {"reference_s": costs.REFERENCE_S * slowness, "fixtures": {"site": spent(2, 1)}}
    line["cpu_s"], line["wall_s"] = spent(10, 5)
    failed = line | {"test": f"{PEERS}::test_other", "outcome": "failed"}
    assert costs.measured([line, failed]) == {
        line["test"]: Cost(8, 4),
        PEERS + FIXTURES: Cost(2, 1),
    }


def test_a_recording_drops_deleted_tests_and_keeps_what_it_has_not_measured() -> None:
    one, two, dear, gone = f"{UNIT}::one", f"{UNIT}::two", f"{PEERS}::dear", f"{PEERS}::gone"
    table = {UNIT + SMALL: Cost(1.5), dear: Cost(9, turn=3), gone: Cost(9)}

    def after(new: costs.Table) -> costs.Table:
        return costs.updated(table, new, existing={one, two, dear}, tried=set(new))

    assert after({one: Cost(0.25), dear: Cost(7)}) == {UNIT + SMALL: Cost(1.5), dear: Cost(7, 0, 3)}
    assert after({one: Cost(0.25), two: Cost(0.5)}) == {UNIT + SMALL: Cost(0.75), dear: table[dear]}


def test_a_new_dear_test_joins_its_file_or_the_shortest_turn_and_others_stay() -> None:
    table = {
        f"{PEERS}::old": Cost(30, turn=1),
        f"{PEERS}::new": Cost(30),
        f"{PEERS}::cheap": Cost(0.1),
        f"{PEERS}::huge": Cost(9_000, turn=1),
        f"{PEERS}::vast": Cost(9_000, turn=3),
        "tests/peers/test_b.py::new": Cost(30),
        f"{UNIT}::dear": Cost(30),
    }
    assert [turns.assigned(table)[test].turn for test in table] == [1, 1, 0, 1, 3, 2, 0]


def test_the_limit_of_a_test_follows_its_cost_and_the_machine() -> None:
    table = {f"{PEERS}::dear": Cost(100, 10), PEERS + FIXTURES: Cost(20)}
    least_s = limit_s(f"{UNIT}::small", table, slowdown=4)
    assert [limit_s(f"{PEERS}::dear", table, each) - least_s for each in (1, 4)] == [390, 1_470]
