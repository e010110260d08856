"""Whole nodes in virtual time; `make sim` calls this.

python -m tests.sim --seed 7 [--nodes 5] [--steps 200]     one run; a failure is shrunk
python -m tests.sim --seeds 20000 [--first 0]              a sweep, with progress and a summary
python -m tests.sim --roll up|down [...]                   hosts go over to the other release
python -m tests.sim --witness [...]                        with a host that votes alone
python -m tests.sim --sick [...]                           with a slow or half-broken host
python -m tests.sim --partial [--roll up|down] [...]       only the link between two sites fails
python -m tests.sim --start [...]                          trouble around the start of hosts
python -m tests.sim --direct [...]                         with sessions that need no claim
python -m tests.sim --mutation NAME [--seeds 100]          the same with a broken core
"""

from collections import Counter
from contextlib import nullcontext

from tests.sim.command import arguments, execute
from tests.sim.mesh.mutations import MUTATIONS
from tests.sim.mesh.plan import Plan, draw_plan
from tests.sim.mesh.quiet import quiet
from tests.sim.mesh.sites import partial_plan
from tests.sim.mesh.trial import Result, run_plan
from tests.sim.mesh.variants import (
    direct_plan,
    rolling_plan,
    sick_plan,
    starting_plan,
    witnessed_plan,
)


def main() -> None:
    """Run what the command line says."""
    parser = arguments("tests.sim", __doc__)
    parser.add_argument("--nodes", type=int, help="instead of what the seed says")
    parser.add_argument("--steps", type=int, help="requests, instead of what the seed says")
    parser.add_argument("--roll", choices=("up", "down"))
    parser.add_argument("--partial", action="store_true")
    parser.add_argument("--sick", action="store_true")
    parser.add_argument("--start", action="store_true")
    parser.add_argument("--direct", action="store_true")
    parser.add_argument("--witness", action="store_true")
    parser.add_argument("--mutation", choices=sorted(MUTATIONS))
    given = parser.parse_args()
    seen: Counter[str] = Counter()

    def plan_of(seed: int) -> Plan:
        plan = draw_plan(seed, nodes=given.nodes, steps=given.steps)
        plan = direct_plan(plan) if given.direct else plan
        if given.partial:
            return partial_plan(plan, given.roll)
        plan = starting_plan(plan) if given.start else plan
        plan = witnessed_plan(plan) if given.witness else plan
        plan = sick_plan(plan) if given.sick else plan
        return rolling_plan(plan, given.roll) if given.roll else plan

    def run(plan: Plan) -> Result:
        result = run_plan(plan)
        seen["contradictions explained by double faults"] += len(result.explained)
        seen["pins without a claim"] += result.direct_pins
        seen[plan.about or "drawn from the whole"] += 1
        return result

    broken = MUTATIONS[given.mutation].applied() if given.mutation else nullcontext()
    with quiet(), broken:
        parts = "faults", "steps", "faults"
        execute(given, plan_of, run, parts=parts, summary=lambda: str(dict(seen)))


if __name__ == "__main__":
    main()
