"""What a trial does, drawn from its seed: hosts, clients, faults."""

import random
from dataclasses import dataclass, replace
from typing import Final

FAULTS_S: Final = 3.0
"""Faults begin within this time..."""

LASTS_S: Final = 1.5
"""...and end this much later at the latest; the longest are longer than the patience of streams."""

BUSY_OPERATIONS: Final = 400

KINDS: Final = ("cut", "cut", "kill", "kill", "pause", "break", "break", "slow", "leave", "lose")
"""`lose`: a kill that costs the disk. At most one in a trial: nobody survives two."""

MACHINE_KINDS: Final = ("cut", "cut", "kill", "kill", "stop", "stop", "stop", "pause", "break")
DISK_KINDS: Final = ("full", "full", "fsync fails", "hung", "unfit")
SICK_KINDS: Final = (*DISK_KINDS, "slow", "one line", "starved")
"""`unfit`: a host is judged sick, whether it is or not."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that happens to one host, or between some hosts and the others."""

    kind: str
    at: float
    lasts_s: float
    hosts: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.kind} {self.hosts} at {self.at:.3f} s for {self.lasts_s:.3f} s"


@dataclass(frozen=True, slots=True)
class Plan:
    """A whole trial; the same plan always does the same."""

    seed: int
    hosts: int
    keys: int
    clients: int
    operations: int
    faults: tuple[Fault, ...]
    late: tuple[float, ...]
    """When the last hosts start for the first time."""
    is_sticky: bool
    """Clients stay with their hosts, and each key mostly with its client."""
    is_busy: bool
    """Clients read most of the time, and hardly pause: a value that is outdated for a moment is
    seen."""
    is_cramped: bool = False
    """There is no room for deletions, so voters are outdated as soon as they miss one."""
    is_sick: bool = False
    """Whether the plan is from `draw_sick_plan`."""
    is_available: bool = False
    """Whether the mode is "available", and the history must be linearizable all the same."""
    is_default: bool = False
    """Whether the plan is from `draw_default_plan`, and so has the default mode."""

    @property
    def replay(self) -> str:
        options = " --sick" * self.is_sick + " --default" * self.is_default
        return f"python -m tests.sim.values --seed {self.seed}{options}"


def draw_plan(seed: int) -> Plan:
    """The plan of a seed."""
    rng = random.Random(seed)
    hosts = rng.choice((1, 2, 3, 3, 3, 3, 3, 4, 5))
    faults: list[Fault] = []
    for _ in range(rng.choice((0, 1, 2, 2, 3, 4, 6))):
        at, lasts_s = rng.uniform(0, FAULTS_S), rng.choice((0.05, 0.3, LASTS_S)) * rng.random()
        struck = rng.sample(range(hosts), rng.randint(1, max(1, hosts // 2)))
        kind = rng.choice(KINDS)
        if kind == "lose":
            struck = struck[:1]
            kind = "kill" if hosts < 3 or any(fault.kind == "lose" for fault in faults) else kind
        faults.append(Fault(kind, at, lasts_s, tuple(sorted(struck))))
    late = [rng.uniform(0.3, FAULTS_S) for _ in range(rng.choice((0, 0, 1, 2)))]
    plan = Plan(
        seed,
        hosts=hosts,
        keys=rng.choice((1, 2, 3)),
        clients=rng.choice((1, 2, 3, 4)),
        operations=rng.choice((10, 30, 50)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        late=tuple(late[: hosts - 1]),
        is_sticky=rng.random() < 0.5,
        is_busy=False,
        is_cramped=seed % 4 == 3,
    )
    if rng.random() < 0.3:
        return replace(plan, is_busy=True, operations=BUSY_OPERATIONS)
    return plan


def draw_sick_plan(seed: int) -> Plan:
    """Return a plan with slow and half-broken hosts, in addition to the faults of `draw_plan`.

    In every third plan, one host of a pair has a bad disk, and the other one goes on alone.
    """
    plan, rng = replace(draw_plan(seed), is_sick=True), random.Random(seed ^ 0x51C)
    is_pair = seed % 3 == 0
    if is_pair:
        plan = replace(plan, hosts=2, late=(), faults=(), is_available=True)
    faults, sick = list(plan.faults), rng.randrange(plan.hosts)
    for _ in range(rng.randint(1, 4)):
        struck = [sick]
        if not is_pair and rng.random() < 0.3:
            struck = sorted(rng.sample(range(plan.hosts), rng.randint(1, plan.hosts)))
        kind = rng.choice(DISK_KINDS if is_pair else SICK_KINDS)
        at = rng.uniform(0.7 if is_pair else 0.0, rng.choice((1.5, FAULTS_S)))
        faults.append(Fault(kind, at, LASTS_S * rng.random(), tuple(struck)))
    return replace(plan, faults=tuple(sorted(faults, key=lambda fault: fault.at)))


def draw_default_plan(seed: int) -> Plan:
    """Return a plan for two or three hosts in the default mode, with many faults in any order.

    Faults last long enough for one of a pair to go on alone, and often strike all hosts at once.
    """
    rng = random.Random(seed ^ 0xDEFA)
    hosts = rng.choice((2, 2, 2, 3))
    kinds = rng.choice((MACHINE_KINDS, (*MACHINE_KINDS, *DISK_KINDS, "starved", "slow")))
    faults = []
    for _ in range(rng.randint(1, 9)):
        kind = rng.choice(kinds)
        count = rng.choice((1, 1, 1, hosts)) if kind != "cut" else 1
        lasts_s = rng.choice((0.05, 0.6, LASTS_S, LASTS_S)) * rng.uniform(0.3, 1.0)
        struck = tuple(rng.sample(range(hosts), count))
        faults.append(Fault(kind, rng.uniform(0.5, FAULTS_S), lasts_s, struck))
    return replace(
        draw_plan(seed),
        hosts=hosts,
        clients=rng.randint(2, 4),
        operations=rng.choice((150, BUSY_OPERATIONS)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        late=(rng.uniform(0.3, FAULTS_S),) if hosts == 3 and rng.random() < 0.5 else (),
        is_default=True,
    )
