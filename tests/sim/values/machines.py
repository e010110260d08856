"""Histories of machines that stop, start, get other names, are replaced, retired and found again.

    python -m tests.sim.values.machines --seeds 2000     prints each seed that breaks a promise
    python -m tests.sim.values.machines --seed 7         tells one history

With `mode = "strict"`, no write that was answered for may be lost, and no value may vanish from all
disks. Machines that lose their disks do so one at a time, and while all others are well: else what
was lost is nobody's fault.
"""

import argparse
import random
from collections.abc import Callable

from meshlb.model import NodeName
from tests.sim.mesh.quiet import quiet
from tests.sim.values.disk import Disk
from tests.sim.values.scene import Cluster
from tests.sim.values.world import Host, quick_times

STEPS = 14
KEYS = [b"k%d" % number for number in range(4)]
SETTLED_S = 12.0


class History:
    """One history; `faults` has what was broken."""

    def __init__(self, seed: int, tell: Callable[[str], None] = lambda line: None) -> None:
        self.rng, self.tell = random.Random(seed), tell
        self.cluster = Cluster(self.rng.choice((1, 2, 3, 3, 3, 4, 5)), mode="strict", seed=seed)
        self.world = self.cluster.world
        self.size = len(self.cluster.hosts)
        self.retired: list[Host] = []
        self.names = 0
        self.writes = 0
        self.known: dict[bytes, set[bytes]] = {}
        """What a key may have: what was confirmed last, and what was written since and not."""
        self.faults: list[str] = []

    @property
    def hosts(self) -> list[Host]:
        """The machines that belong to the cluster."""
        return self.cluster.hosts

    def run(self) -> list[str]:
        """All steps, and the judgement."""
        for _ in range(STEPS):
            self.write()
            step = self.rng.choice(
                [
                    self.stop,
                    self.stop,
                    self.start,
                    self.start,
                    self.rename,
                    self.rename_all,
                    self.replace,
                    self.retire,
                    self.find_again,
                    self.reinstall_all_but_one,
                    self.stop_all,
                ]
            )
            self.tell(f"{self.world.now:6.1f} s  {step.__name__}")
            step()
            self.cluster.run(self.rng.choice((0.1, 1.0, 4.0)))
        self.settle()
        for index in range(len(self.hosts)):
            for key in self.known:
                self.read(index, key)
        return self.faults

    # Clients -----------------------------------------------------------------------------

    def write(self) -> None:
        """Clients write through machines that run."""
        for _ in range(self.rng.choice((1, 4))):
            up = [index for index, host in enumerate(self.hosts) if host.is_up]
            if not up:
                return
            self.writes += 1
            key, data = self.rng.choice(KEYS), b"%d" % self.writes
            index = self.rng.choice(up)
            answer = self.cluster.put(index, key, data)
            self.tell(
                f"{self.world.now:6.1f} s    {self.hosts[index].name} {key!r}={data!r}: {answer}"
            )
            known = self.known.setdefault(key, set())
            if answer is True:
                known.clear()
            known.add(data)
            if answer is not True and not known - {data}:
                known.add(b"")

    def read(self, index: int, key: bytes) -> None:
        """What a machine says of a key is what may be there."""
        answer = self.cluster.get(index, key)
        found = b"" if answer is None else answer
        if found not in self.known[key]:
            at = self.hosts[index].name
            self.faults.append(f"{at} says {answer!r} of {key!r}, and not {self.known[key]}")

    # What happens to machines ------------------------------------------------------------

    def is_well(self) -> bool:
        machines = [host.machine for host in self.hosts]
        return all(
            machine is not None and not machine.why_not_ready for machine in machines
        ) and not any(machine is not None and machine.is_in_minority for machine in machines)

    def settle(self) -> bool:
        """All machines run until all is well. Where it is not, an operator forgets who is gone."""
        self.cluster.boot(*range(len(self.hosts)))
        self.cluster.run(SETTLED_S)
        if not self.is_well():
            names = {host.name for host in self.hosts}
            gone = [name for name in self.cluster.voters(0) if name not in names]
            self.tell(f"{self.world.now:6.1f} s    forget {gone}")
            for name in gone:
                self.cluster.give_up(0, name)
            self.cluster.run(SETTLED_S)
        is_well = self.is_well()
        if not is_well:
            self.faults.append(f"after {SETTLED_S:g} s not all is well")
        return is_well

    def stop(self) -> None:
        """A machine stops."""
        self.cluster.kill(self.rng.randrange(len(self.hosts)))

    def stop_all(self) -> None:
        """All stop, as for the night, and some start again."""
        self.cluster.kill(*range(len(self.hosts)))
        for index in range(len(self.hosts)):
            if self.rng.random() < 0.7:
                self.cluster.boot(index)
                self.cluster.run(self.rng.choice((0.0, 1.0)))

    def start(self) -> None:
        """A machine starts, if it did not run."""
        self.cluster.boot(self.rng.randrange(len(self.hosts)))

    def new_name(self) -> str:
        self.names += 1
        return f"{self.rng.choice('amz')}{self.names}"

    def rename(self) -> None:
        """A machine starts under another name."""
        index = self.rng.randrange(len(self.hosts))
        self.cluster.kill(index)
        self.cluster.rename(index, self.new_name())
        self.cluster.boot(index)

    def rename_all(self) -> None:
        """All do."""
        self.cluster.kill(*range(len(self.hosts)))
        for index in range(len(self.hosts)):
            self.cluster.rename(index, self.new_name())
        for index in range(len(self.hosts)):
            self.cluster.boot(index)
            self.cluster.run(self.rng.choice((0.0, 0.5)))

    def replace(self) -> None:
        """A machine loses its disk, and keeps its name."""
        if self.size > 1 and self.settle():
            index = self.rng.randrange(len(self.hosts))
            self.cluster.replace_disk(index)
            self.cluster.run(SETTLED_S)

    def retire(self) -> None:
        """A machine goes for good, and another one comes."""
        if self.size > 1 and self.settle():
            index = self.rng.randrange(len(self.hosts))
            self.cluster.kill(index)
            self.retired.append(self.hosts[index])
            name = NodeName(self.new_name())
            new = self.hosts[index] = self.world.hosts[name] = Host(name, self.world)
            new.on_effect = self.cluster.on_effect
            self.cluster.boot(index)
            self.cluster.run(SETTLED_S)

    def find_again(self) -> None:
        """A machine that was retired is switched on again for a while, with its old disk."""
        if self.retired:
            host = self.rng.choice(self.retired)
            self.world.boot(host)
            self.cluster.run(self.rng.choice((1.0, SETTLED_S)))
            self.settle()
            self.world.kill(host)
            self.cluster.run(SETTLED_S)

    def reinstall_all_but_one(self) -> None:
        """All but one machine, which is off, are set up anew, and go on without it."""
        if self.size < 3 or not self.settle():
            return
        self.cluster.kill(*range(len(self.hosts)))
        off = self.rng.randrange(len(self.hosts))
        others = [host for index, host in enumerate(self.hosts) if index != off]
        for host in others:
            host.disk = Disk()
        self.world.members.clear()
        self.world.begin(others)
        self.cluster.run(4.0)
        for known in self.known.values():  # Until one that was off brings back what it has.
            known.update(b"%d" % number for number in range(self.writes + 1))
            known.add(b"")
        indexes = [index for index in range(len(self.hosts)) if index != off]
        for key in self.rng.sample(KEYS, 2):
            self.writes += 1
            data = b"%d" % self.writes
            if self.cluster.put(self.rng.choice(indexes), key, data) is not True:
                self.faults.append("a cluster that was begun anew does not write")
            self.known[key] = {data}


def faults_of(seed: int, tell: Callable[[str], None] = lambda line: None) -> list[str]:
    """What the history of `seed` breaks."""
    with quick_times(), quiet():
        return History(seed, tell).run()


def main() -> None:
    """See the module's docstring."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    options = parser.parse_args()
    if options.seed is not None:
        print(faults_of(options.seed, print))
        return
    broken = 0
    for seed in range(options.first, options.first + options.seeds):
        if faults := faults_of(seed):
            broken += 1
            print(f"--seed {seed}: {faults[0]}", flush=True)
    print(f"{broken} of {options.seeds} histories break a promise")


if __name__ == "__main__":
    main()
