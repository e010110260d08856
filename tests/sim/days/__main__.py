"""Sessions over days of virtual time, against a model of the promise; `make sim DAYS=1` calls this.

python -m tests.sim.days --seed 7                      one history; a failure is shrunk
python -m tests.sim.days --seeds 2000 [--first 0]      a sweep
python -m tests.sim.days --mutation NAME               the same with a broken core
"""

from collections import Counter
from contextlib import nullcontext

from tests.sim.command import arguments, execute
from tests.sim.days.mutations import MUTATIONS
from tests.sim.days.plan import Plan, draw_plan
from tests.sim.days.trial import Result, run_plan
from tests.sim.mesh.quiet import quiet


def main() -> None:
    """Run what the command line says."""
    parser = arguments("tests.sim.days", __doc__)
    parser.add_argument("--mutation", choices=sorted(MUTATIONS))
    given = parser.parse_args()
    broken = MUTATIONS[given.mutation].applied() if given.mutation else nullcontext()
    totals: Counter[str] = Counter()

    def run(plan: Plan) -> Result:
        result = run_plan(plan)
        totals["answers in partitions"] += result.answers_in_partitions
        totals["sessions with two backends"] += result.rivals
        return result

    with quiet(), broken:
        execute(
            given,
            draw_plan,
            run,
            parts=("clients", "changes"),
            summary=lambda: ", ".join(f"{count} {name}" for name, count in totals.items()),
        )


if __name__ == "__main__":
    main()
