"""Members that agree on values, in virtual time.

python -m tests.sim.values --seed 7                      one run; a failure is shrunk
python -m tests.sim.values --seeds 20000 [--first 0]     a sweep, with progress and a summary
"""

from tests.sim.command import arguments, execute
from tests.sim.mesh.quiet import quiet
from tests.sim.values.plan import draw_plan
from tests.sim.values.trial import run_plan

if __name__ == "__main__":
    with quiet():
        execute(arguments("tests.sim.values", __doc__).parse_args(), draw_plan, run_plan)
