"""Large Redis keys in repeated partitions, in virtual time.

python -m tests.sim.keys --seed 7                      one run; a failure is shrunk
python -m tests.sim.keys --seeds 2000 [--first 0]      a sweep, with progress and a summary

The order of sets affects a run, so set PYTHONHASHSEED to repeat one exactly.
"""

from tests.sim.command import arguments, execute
from tests.sim.keys.plan import draw_plan
from tests.sim.keys.trial import run_plan
from tests.sim.mesh.quiet import quiet

if __name__ == "__main__":
    with quiet():
        execute(
            arguments("tests.sim.keys", __doc__).parse_args(), draw_plan, run_plan, parts=["steps"]
        )
