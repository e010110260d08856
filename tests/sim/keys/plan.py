"""What happens in one run: steps that are drawn from a seed, and of which any may be left out."""

import os
from dataclasses import dataclass
from random import Random

KINDS = ("hash", "set", "zset", "list", "stream")
"""The types that are divided. Each is also the name of the one key of that type."""

FORMS = ("command", "command", "transaction", "watched", "script", "script with two keys")


@dataclass(frozen=True)
class Write:
    """A client changes a key."""

    node: int
    key: str
    action: str = "add"
    """One of add, remove, delete, expire and flush."""
    count: int = 1
    form: str = "command"
    rival: int | None = None
    """Another node, at which a client adds to the key at the same moment."""
    fault: Split | Restart | None = None
    """What happens `fault_after_s` after the client has asked."""
    fault_after_s: float = 0.0


@dataclass(frozen=True)
class Read:
    node: int
    key: str


@dataclass(frozen=True)
class Split:
    """These nodes lose all others, in addition to any earlier split."""

    nodes: tuple[int, ...]


@dataclass(frozen=True)
class Cut:
    """A node loses its links to these peers only; the next step follows `settle_s` later."""

    node: int
    peers: tuple[int, ...]
    settle_s: float = 2.6


@dataclass(frozen=True)
class Heal:
    """All nodes meet again: for good, or only for so long."""

    for_s: float | None = None


@dataclass(frozen=True)
class Restart:
    node: int


@dataclass(frozen=True)
class Wait:
    """Time passes: this many intervals between sweeps, of five minutes each."""

    sweeps: int
    restarting: int | None = None
    """A node that restarts in each interval."""


Step = Write | Read | Split | Cut | Heal | Restart | Wait


@dataclass(frozen=True)
class Plan:
    seed: int
    node_count: int
    steps: tuple[Step, ...]

    @property
    def replay(self) -> str:
        hash_seed = os.environ.get("PYTHONHASHSEED", "random")
        return f"PYTHONHASHSEED={hash_seed} python -m tests.sim.keys --seed {self.seed}"


def draw_plan(seed: int) -> Plan:
    """Draw two or three partitions. In every second plan, faults also hit writes and heals.

    Some plans end with a partition that begins link by link, and some with a node that flaps.
    """
    rng = Random(seed)
    node_count = rng.choice((2, 2, 2, 3, 3, 3, 5, 5))
    keys = rng.sample(KINDS, 2)
    is_rough = seed % 2 == 1

    def node() -> int:
        return rng.randrange(node_count)

    def split() -> Split:
        return Split(tuple(rng.sample(range(node_count), rng.randint(1, node_count // 2))))

    def write(fault: Split | Restart | None = None) -> Write:
        (action,) = rng.choices(("add", "remove", "delete", "expire", "flush"), (30, 8, 2, 2, 1))
        return Write(
            node(),
            rng.choice(keys),
            action,
            rng.choice((1, 4, 12)),
            rng.choice(FORMS),
            rival=node() if rng.random() < 0.15 else None,
            fault=fault,
            fault_after_s=rng.uniform(0, 0.02) if fault else 0.0,
        )

    steps: list[Step] = [Write(node(), key, count=12) for key in keys if rng.random() < 0.7]
    for _ in range(rng.randint(2, 3)):
        steps.append(write(split()) if is_rough and rng.random() < 0.6 else split())
        for _ in range(rng.randint(2, 7)):
            chance = rng.random()
            if chance < 0.7:
                steps.append(write())
            elif chance < 0.76:
                steps.append(Read(node(), rng.choice(keys)))
            elif chance < 0.86:
                steps.append(Wait(rng.choice((1, 3, 3, 12))))
            elif chance < 0.9:
                steps.append(write(Restart(node())) if is_rough else Restart(node()))
            elif chance < 0.94 and node_count > 2:
                steps.append(split())
            elif is_rough:
                steps += [Heal(rng.uniform(0.002, 0.03)), Wait(3)]
        steps.append(Heal())
        steps += [write() for _ in range(rng.randint(0, 2))]
    if node_count == 5 or (node_count == 3 and rng.random() < 0.4):
        steps += _draw_gradual_split(rng, node_count, rng.choice(keys))
    if rng.random() < 0.2:
        key = rng.choice(keys)
        steps += [Write(node(), key, count=12), Write(node(), key, "expire"), Wait(3, node())]
    return Plan(seed, node_count, tuple(steps))


def _draw_gradual_split(rng: Random, node_count: int, key: str) -> list[Step]:
    """Draw a partition in which one node of the minority keeps its links longer than the other."""
    first, second, *others = rng.sample(range(node_count), node_count)

    def write(*nodes: int) -> Write:
        (action,) = rng.choices(("add", "remove", "delete"), (2, 1, 2))
        return Write(rng.choice(nodes), key, action, rng.choice((4, 12, 12)), rng.choice(FORMS))

    steps: list[Step] = [Cut(first, tuple(others), rng.choice((0.01, 2.6, 2.6)))]
    # The first node either misses these writes, or makes them and has only the second to tell.
    writer = rng.choice((first, first, others[0]))
    steps += [Write(writer, key, count=12, form=rng.choice(FORMS)) for _ in range(2)]
    if rng.random() < 0.7:  # The second node has time to pass the changes on.
        steps.append(Wait(1))
    steps.append(Split((first, second)))
    steps += [write(first, first, first, second) for _ in range(rng.randint(1, 3))]
    if rng.random() < 0.7:
        steps.append(Wait(3))
    return [*steps, Write(rng.choice(others), key), Heal()]
