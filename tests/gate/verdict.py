"""Decides whether a figure has risen by more than is allowed. Must not know how it is counted."""

import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, ConfigDict, Field

RISES = Path(__file__).with_name("rises.toml")

COUNTS_MAX = 3
"""A row fails only if it is too high in this many counts, each with new processes and seeds."""

Figures = Mapping[str, float]
"""A number for each row."""


class Rise(BaseModel):
    """An entry of `RISES`."""

    model_config = ConfigDict(extra="forbid", str_strip_whitespace=True)

    since: str
    row: str
    percent: float = Field(gt=0, allow_inf_nan=False)
    reason: str = Field(min_length=1)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The figures of one row for both programs."""

    old: float
    new: float
    allowed_percent: float

    @property
    def percent(self) -> float:
        return 100 * (self.new - self.old) / self.old

    @property
    def is_too_high(self) -> bool:
        return self.percent > self.allowed_percent


def parse_rises(text: str) -> list[Rise]:
    """Return the entries of `RISES`, or raise `ValueError`."""
    return [Rise.model_validate(entry) for entry in tomllib.loads(text).get("rise", ())]


def allowed_percents(tolerances: Figures, rises: Sequence[Rise], *, since: str) -> Figures:
    """Add the intended rises since a release to the tolerances of all rows."""
    allowed = dict(tolerances)
    for rise in rises:
        if rise.row not in allowed:
            raise ValueError(f"expected one of the rows {', '.join(allowed)}; got {rise.row}")
        if rise.since == since:
            allowed[rise.row] += rise.percent
    return allowed


def compare(
    count: Callable[[Sequence[str], int], tuple[Figures, Figures]], allowed: Figures
) -> dict[str, Comparison]:
    """Count the rows of `allowed`, and again those that are too high; return the last counts.

    `count` gets the rows and the number of the count, and returns the old and the new figures.
    """
    results: dict[str, Comparison] = {}
    rows = every_row = [*allowed]
    for number in range(1, COUNTS_MAX + 1):
        # The rows share a cluster, and a rise may depend on the pins that an earlier row has left.
        old, new = count(every_row[: every_row.index(rows[-1]) + 1], number)
        results |= {row: Comparison(old[row], new[row], allowed[row]) for row in rows}
        rows = [row for row in rows if results[row].is_too_high]
        if not rows:
            break
    return results
