"""Prints a digest of one run of each simulator for each given seed, to compare two processes.

python -m tests.sim.replay SEED...
"""

import hashlib
import sys
from collections.abc import Callable

from tests.sim.addresses import Lan
from tests.sim.claims_sim import run_seed
from tests.sim.cluster import Cluster, name_of
from tests.sim.mesh import plan as mesh_plan
from tests.sim.mesh import trial as mesh_trial
from tests.sim.mesh.quiet import quiet
from tests.sim.network import Impairment
from tests.sim.values import plan as values_plan
from tests.sim.values import trial as values_trial
from tests.sim.values.machines import faults_of


def addresses(seed: int) -> object:
    lan = Lan(seed, machines=3, addresses=4)
    lan.trouble(60.0)
    return lan.steps, [[*machine.holder.history.items()] for machine in lan.machines.values()]


def machines(seed: int) -> object:
    told: list[str] = []
    faults_of(seed, told.append)
    return told


def membership(seed: int) -> object:
    cluster = Cluster(seed, Impairment(loss=0.2, duplication=0.05, delay_s=0.01))
    cluster.start_all(5)
    cluster.crash(name_of(3), hang=True)
    cluster.run(8.0)
    cluster.start(3)
    cluster.run(2.0)
    return cluster.world.trace_digest()


SIMULATORS: dict[str, Callable[[int], object]] = {
    "addresses": addresses,
    "claims": lambda seed: run_seed(seed).trace_digest(),
    "machines": machines,
    "membership": membership,
    "values": lambda seed: values_trial.run_plan(values_plan.draw_plan(seed)).operations,
    "whole nodes": lambda seed: mesh_trial.run_plan(mesh_plan.draw_plan(seed)).digest,
}


def main() -> None:
    """See the module's docstring."""
    with quiet():
        for name, run in SIMULATORS.items():
            for seed in map(int, sys.argv[1:]):
                digest = hashlib.blake2b(str(run(seed)).encode(), digest_size=8).hexdigest()
                print(f"{name}, seed {seed}: {digest}")


if __name__ == "__main__":
    main()
