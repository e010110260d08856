from pathlib import Path

from meshlb.core.fitness.checks import RULES, Check

SPEC = Path(__file__).parents[4] / "protocol" / "spec" / "fitness.md"


def row(check: Check) -> str:
    rule = RULES[check]
    costs = ", ".join(duty.name for duty in rule.costs)
    kind = ("may be load" if rule.may_be_load else "fault") + ", needs proof" * rule.needs_proof
    kind += ", needs demand" * rule.needs_demand
    return f"| `{check}` | {costs or 'nothing'} | {kind} |"


def test_the_specification_says_what_each_check_costs() -> None:
    rows = {line for line in SPEC.read_text().splitlines() if line.startswith("| `")}
    assert rows == set(map(row, Check))
