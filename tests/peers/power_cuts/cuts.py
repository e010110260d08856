"""Draws power cuts from a recording, and judges what the nodes have after each."""

from collections.abc import Sequence
from itertools import cycle
from random import Random
from typing import NamedTuple

from redis import RedisError

from tests.peers.power_cuts import chores
from tests.peers.power_cuts.disk import Block, Flush
from tests.peers.power_cuts.life import PHASES, RecordedPair

AIMS = "LMDB", "bridge", "files", "config", "end", "any"

BRIDGE_MARK = b"brdg"
"""How the generations of `journal.bridge` begin, in that file and in the tables."""

BRIDGE_REACH = 5
"""So many flushes before and after one with that mark belong to the switch of journals."""

MARKS = {"files": b".meshlb-", "config": b"# A long file has several blocks.\n"}
"""The names of drafts, as in folders and in the file system's journal; and a pushed file."""

TURNS = (
    ("traffic", "LMDB"),
    ("traffic", "bridge"),
    *((phase, aim) for aim in ("LMDB", "any") for phase in reversed(PHASES)),
    ("traffic", "any"),
    ("traffic", "bridge"),
    ("traffic", "any"),
    ("push", "config"),
    *((phase, aim) for aim in ("end", "files", "any", "files") for phase in chores.PHASES[::-1]),
)
"""The phases and aims take turns, because nearly all flushes are those of journals in traffic."""


class Cut(NamedTuple):
    number: int
    """The flush that it interrupts."""
    phase: str
    aim: str
    kept: list[Block]


class Outcome(NamedTuple):
    failure: str = ""
    is_usable: bool = True
    pins_lost_s: float = 0.0
    values_lost_s: float = 0.0
    """How long before the cut the oldest lost change was confirmed."""


def draw(
    flushes: Sequence[Flush],
    site: RecordedPair | chores.Operator,
    phases: Sequence[str],
    aims: Sequence[str],
    count: int,
    chance: Random,
) -> list[Cut]:
    """Return cuts in the order of time; a flush repeats only when its turn has no other left."""
    choices = {}
    for phase, aim in dict.fromkeys(
        turn for turn in TURNS if turn[0] in phases and turn[1] in aims
    ):
        numbers = [
            number
            for number, flush in enumerate(flushes)
            if site.phase_at(flush.at) == phase and _is_target(aim, flushes, number, site)
        ]
        if numbers:
            choices[phase, aim] = cycle(chance.sample(numbers, len(numbers)))
        else:
            print(f"no flush for the aim {aim} in the phase {phase}")
    cuts, turns = [], cycle(turn for turn in TURNS if turn in choices)
    for _ in range(count if choices else 0):
        number = next(choices[turn := next(turns)])
        kept = [] if turn[1] == "end" else _some_of(flushes[number].blocks, chance)
        cuts.append(Cut(number, *turn, kept))
    return sorted(cuts)


def _is_target(
    aim: str, flushes: Sequence[Flush], number: int, site: RecordedPair | chores.Operator
) -> bool:
    if aim == "end":
        return any(flushes[number - 1].at < at <= flushes[number].at for at in site.ended_at)
    if aim in MARKS:
        return any(MARKS[aim] in block.content for block in flushes[number].blocks)
    if aim == "bridge":
        near = flushes[max(0, number - BRIDGE_REACH) : number + BRIDGE_REACH + 1]
        return any(BRIDGE_MARK in block.content for flush in near for block in flush.blocks)
    return aim == "any" or any(block.is_lmdb_page for block in flushes[number].blocks)


def _some_of(blocks: list[Block], chance: Random) -> list[Block]:
    size = chance.randint(0, len(blocks))
    scattered = [block for block in blocks if chance.random() < 0.5]
    return chance.choice([blocks[:size], blocks[size:], scattered, scattered])


def judge(
    site: RecordedPair | chores.Operator, cut_at: float, *, pins_lag_s: float, values_lag_s: float
) -> Outcome:
    """Start the nodes on the mounted disk; they may lack only what is younger than the lags."""
    try:
        if isinstance(site, chores.Operator):
            site.resume(cut_at)
            return Outcome()
        pin_at, value_at = site.first_losses(cut_at)
    except (AssertionError, OSError, RedisError) as error:
        return Outcome(" ".join(repr(error).split())[-400:], is_usable=False)
    failures = [
        f"{what} is lost that was confirmed {cut_at - at:.3f} s before the cut"
        for what, at, lag_s in (("a pin", pin_at, pins_lag_s), ("a value", value_at, values_lag_s))
        if at < cut_at - lag_s or at < site.stopped_at < cut_at
    ]
    return Outcome("; ".join(failures), True, max(0, cut_at - pin_at), max(0, cut_at - value_at))
