"""The command of every simulation: one seed in full, or a sweep over many.

Owns: progress, the search for the least that fails, the report of a failure. Must not know: what is
simulated. Exit code 1 says that something was found.
"""

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Protocol

PROGRESS_EVERY_S = 10.0
FAILURES_SHOWN = 10
RUNS_MAX = 250
"""Of the search for the least that fails."""


class Result(Protocol):
    """What a run has shown; as text it is a few lines about a run that went well."""

    @property
    def plan(self) -> Any:
        """A dataclass; `replay` is the command that runs it again."""
        ...

    @property
    def violation(self) -> str | None: ...

    @property
    def answers(self) -> int: ...

    def evidence(self) -> str:
        """What led to the violation."""
        ...


def arguments(name: str, description: str | None) -> argparse.ArgumentParser:
    """What every simulation can be told."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, help="run this one")
    parser.add_argument("--seeds", type=int, default=200, help="how many to sweep")
    parser.add_argument("--first", type=int, default=0, help="the first of a sweep")
    return parser


def execute[R: Result](
    given: argparse.Namespace,
    plan_of: Callable[[int], Any],
    run: Callable[[Any], R],
    *,
    parts: Sequence[str] = ("faults",),
    summary: Callable[[], str] = str,
) -> None:
    """Do what the command line says, and exit.

    Args:
        given: what `arguments` has parsed.
        plan_of: the plan of a seed.
        run: carries a plan out.
        parts: the fields of a plan from which something can be left out.
        summary: more to say after a sweep.
    """
    if given.seed is None:
        failures = sweep(range(given.first, given.first + given.seeds), plan_of, run)
        print(summary())
    else:
        result = run(plan_of(given.seed))
        print(result)
        failures = [result] if result.violation else []
    if failures:
        print(report(failures[0], run, parts))
        print("\n".join(failure.plan.replay for failure in failures[1:FAILURES_SHOWN]))
    sys.exit(bool(failures))


def sweep[R: Result](
    seeds: range, plan_of: Callable[[int], Any], run: Callable[[Any], R]
) -> list[R]:
    """Run many seeds; returns what failed."""
    began = said_at = time.monotonic()
    failures: list[R] = []
    answers = 0
    for count, seed in enumerate(seeds, 1):
        result = run(plan_of(seed))
        answers += result.answers
        if result.violation:
            failures.append(result)
            print(f"seed {seed}: {result.violation}", flush=True)
        if time.monotonic() > said_at + PROGRESS_EVERY_S:
            said_at = time.monotonic()
            pace = count / (said_at - began)
            print(f"{count} seeds, {pace:.1f} a second, {len(failures)} failed", flush=True)
    kinds = Counter(kind_of(failure.violation) for failure in failures)
    took_s = time.monotonic() - began
    print(
        f"{len(seeds)} seeds in {took_s:.0f} s ({len(seeds) / took_s:.1f} a second),"
        f" {answers} answers, {len(failures)} failed: {dict(kinds)}"
    )
    return failures


def report(result: Result, run: Callable[[Any], Result], parts: Sequence[str]) -> str:
    """A failure: how to replay it, and the least that it takes."""
    least = shrink(result, run, parts)
    lines = [f"FAILED: {result.violation}", f"replay: {result.plan.replay}"]
    for part in dict.fromkeys(parts):
        lines.append(f"it takes no more than these {part}:")
        lines += [f"  {each}" for each in getattr(least.plan, part)] or ["  none"]
    return "\n".join([*lines, f"to fail with: {least.violation}", least.evidence()])


def kind_of(violation: str | None) -> str:
    """What violations of one kind have in common: their beginning, or the last line of an error."""
    text = (violation or "").strip()
    return text.splitlines()[-1][:60] if "\n" in text else re.split(r" at |: ", text)[0][:60]


def shrink[R: Result](result: R, run: Callable[[Any], R], parts: Sequence[str]) -> R:
    """The smallest plan found that fails in the same way, and what it showed (delta debugging).

    Halves of each part are left out, quarters and so on, for as long as the plan still fails.
    """
    best, runs_left = result, RUNS_MAX
    for part in parts:
        size = (len(getattr(best.plan, part)) + 1) // 2
        while size:
            start = 0
            while start < len(kept := getattr(best.plan, part)) and runs_left:
                runs_left -= 1
                less = run(replace(best.plan, **{part: kept[:start] + kept[start + size :]}))
                if less.violation and kind_of(less.violation) == kind_of(result.violation):
                    best = less
                else:
                    start += size
            size //= 2
    return best
