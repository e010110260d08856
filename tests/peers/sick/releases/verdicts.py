"""Decides whether a row is worse in one version than in an older one.

A *trade* is a worse figure that the changelog accepts, in a line that says what it buys:

    - A closed Redis port moves the address, so applications go on (trade: `redis-closed` cut).
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import combinations
from typing import NamedTuple

CHECKOUT = "checkout"


class Figures(NamedTuple):
    """The harm that one event has done to clients."""

    failed: int = 0
    """Requests without the right answer."""
    cut: int = 0
    """Long-lived connections that were lost."""
    split: int = 0
    """Sessions that have had two backends."""
    unready: int = 0
    """Seconds in which clients could reach no ready node."""
    waited: float = 0.0
    """The longest wait of a new client, in seconds."""
    twice: int = 0
    """Requests that were carried out twice, because their client has retried them."""
    missed: int = 0
    """Published messages that a connected subscriber did not get, or got twice."""
    ended: int = 0
    """Connections of subscribers that were lost."""


NOISE = {
    "failed": (2, 2.5),
    "cut": (0, 0.5),
    "split": (1, 2.0),
    "unready": (2, 1.0),
    "waited": (1.2, 0.5),
    "twice": (0, 0.5),
    "missed": (2, 2.5),
    "ended": (0, 0.5),
}
"""A figure may rise by the first number, plus the second times the root of the older figure.

The length of a failover depends on the phases of timers, while an event without harm hardly varies.
"""

Round = Mapping[str, Figures | None]
"""One run of a row at each of some versions; None if it could not be run."""


class Grade(StrEnum):
    OK = "ok"
    ONCE = "worse only once"
    TRADE = "trade"
    WORSE = "WORSE"
    NOT_RUN = "NOT RUN"


class RowVerdict(NamedTuple):
    new: str
    old: str
    grade: Grade
    figures: Sequence[str] = ()

    def fails(self, candidate: str) -> bool:
        """Return whether the command fails. Two older releases are compared only to inform."""
        return self.grade is Grade.NOT_RUN or (self.grade is Grade.WORSE and self.new == candidate)


def worse_figures(new: Figures, old: Figures) -> set[str]:
    return {
        name
        for name, (least, factor) in NOISE.items()
        if getattr(new, name) - getattr(old, name) > least + factor * math.sqrt(getattr(old, name))
    }


def order(version: str) -> tuple[float, ...]:
    """Return the sort key of a version, or of its heading in the changelog."""
    if version in (CHECKOUT, "Unreleased"):
        return (math.inf,)
    return tuple(int(number) for number in version.split("."))


def trades(changelog: str, *, new: str, old: str) -> set[tuple[str, str]]:
    """Return the rows and figures that the versions after `old`, up to `new`, have traded."""
    found = set()
    for version, notes in re.findall(r"(?ms)^## (Unreleased|[\d.]+)(.*?)(?=^## |\Z)", changelog):
        if order(old) < order(version) <= order(new):
            for row, figures in re.findall(r"\(trade: `([^`]+)` ([^)]+)\)", notes):
                found |= {(row, figure) for figure in figures.split(", ")}
    return found


def run_rounds(versions: Sequence[str], run: Callable[[Sequence[str]], Round]) -> list[Round]:
    """Run a row at all versions, oldest first, and again at both of each pair that looks worse."""
    first = run(versions)
    doubted = set()
    for old, new in combinations(versions, 2):
        if first[new] and first[old] and worse_figures(first[new], first[old]):
            doubted |= {old, new}
    if not doubted:
        return [first]
    return [first, run([each for each in versions if each in doubted])]


def judge(row: str, rounds: Sequence[Round], changelog: str) -> Iterator[RowVerdict]:
    """Compare each version with each older one."""
    for old, new in combinations(rounds[0], 2):
        traded = {figure for name, figure in trades(changelog, new=new, old=old) if name == row}
        grade, figures = _grade([(each.get(new), each.get(old)) for each in rounds], traded)
        yield RowVerdict(new, old, grade, sorted(figures))


def _grade(
    pairs: Sequence[tuple[Figures | None, Figures | None]], traded: set[str]
) -> tuple[Grade, set[str]]:
    if None in pairs[0]:
        return Grade.NOT_RUN, set()
    if not (once := worse_figures(*pairs[0])):
        return Grade.OK, set()
    if None in pairs[1]:
        return Grade.NOT_RUN, once
    if not (in_both_runs := once & worse_figures(*pairs[1])):
        return Grade.ONCE, once
    if in_both_runs <= traded:
        return Grade.TRADE, in_both_runs
    return Grade.WORSE, in_both_runs - traded
