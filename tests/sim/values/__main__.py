"""Members that agree on values, in virtual time.

python -m tests.sim.values --seed 7                      one run; a failure is shrunk
python -m tests.sim.values --seeds 20000 [--first 0]     a sweep, with progress and a summary
python -m tests.sim.values --seeds 20000 --sick          with slow and half-broken members
python -m tests.sim.values --seeds 20000 --default       two or three members in the default mode
"""

from tests.sim.command import arguments, execute
from tests.sim.mesh.quiet import quiet
from tests.sim.values.plan import draw_default_plan, draw_plan, draw_sick_plan
from tests.sim.values.trial import run_plan

if __name__ == "__main__":
    parser = arguments("tests.sim.values", __doc__)
    parser.add_argument("--sick", action="store_true", help="add slow and half-broken members")
    parser.add_argument("--default", action="store_true", help="run in the default mode")
    options = parser.parse_args()
    draw = draw_sick_plan if options.sick else draw_plan
    with quiet():
        execute(options, draw_default_plan if options.default else draw, run_plan)
