"""Tries mutants of the code in `areas.toml`, and lists those that no test catches."""

import argparse
import json
import random
import sys
import tempfile
import tomllib
from collections.abc import Iterable
from itertools import chain
from pathlib import Path

from tests.ci import journal
from tests.mutants.changes import Mutant, mutants_of
from tests.mutants.reach import Reach, record_of
from tests.mutants.sandbox import run_pytests
from tests.tiers import file_of


def files_in(paths: Iterable[str], pattern: str) -> list[str]:
    files = set()
    for path in map(Path, paths):
        if not path.exists():
            sys.exit(f"{path} does not exist; correct areas.toml")
        files.update(path.rglob(pattern) if path.is_dir() else [path])
    return sorted(map(str, files))


def record(test_files: list[str], sources: list[str], options: argparse.Namespace) -> Reach:
    new = [file for file in test_files if not record_of(options.folder, file).exists()]
    if new:
        print(f"Recording which lines {len(new)} test files run", flush=True)
        common = [f"--records={options.folder}", *(f"--source={path}" for path in sources)]
        jobs = min(options.jobs, len(new))
        arguments = [[*common, *new[job::jobs]] for job in range(jobs)]
        run_pytests("reach", arguments, writable=[options.folder, Path.cwd()])  # for bytecode
    return Reach(options.folder, test_files)


def try_mutants(
    tests_for: dict[Mutant, list[str]], reach: Reach, results: Path, options: argparse.Namespace
) -> None:
    mutants = [mutant for mutant, tests in tests_for.items() if tests]
    print(f"Trying {len(mutants)} mutants; each `s` is a survivor", flush=True)
    jobs = min(options.jobs, len(mutants))
    with tempfile.TemporaryDirectory() as folder:
        arguments = []
        for job in range(jobs):
            share = mutants[job * len(mutants) // jobs : (job + 1) * len(mutants) // jobs]
            plan = {
                "sources": sorted({mutant.function.path for mutant in share}),
                "tests": {mutant.name: tests_for[mutant] for mutant in share},
                "seconds": reach.seconds,
                "confirms": bool(options.sample),  # A sample's figure is worth three runs of each.
            }
            Path(folder, str(job)).write_text(json.dumps(plan))
            files = {file_of(test) for mutant in share for test in tests_for[mutant]}
            arguments.append([f"--plan={folder}/{job}", f"--results={results}", *sorted(files)])
        run_pytests("trials", arguments, writable=[results.parent])


def tried_in(results: Path) -> set[str]:
    return set(journal.outcomes(journal.read(results), "mutant"))


def caught_in(results: Path) -> set[str]:
    return {line["mutant"] for line in journal.read(results) if line["outcome"]}


def named_mutants(path: str, words: list[str]) -> list[Mutant]:
    """Return the mutants of a file that words such as `store/` or `journal.py:160,171` name."""
    lines = []
    for word in words:
        part, _, numbers = word.partition(":")
        if part in path:
            if not numbers:
                return list(mutants_of(path))
            lines += numbers.split(",")
    if not lines:
        return []
    return [mutant for mutant in mutants_of(path) if str(mutant.old.lineno) in lines]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="*", help="an area, a part of a path, or journal.py:160,171")
    parser.add_argument("--sample", type=int, help="draw this many mutants, instead of all")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000))
    parser.add_argument("--budget", type=float, default=30, help="seconds of tests for a mutant")
    parser.add_argument("--jobs", type=int, default=3)
    parser.add_argument("--again", action="store_true", help="skip the mutants caught before")
    parser.add_argument("--areas", type=Path, default=Path(__file__).with_name("areas.toml"))
    parser.add_argument("--folder", type=Path, default=Path("build/mutants"), help="for records")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    settings = tomllib.loads(options.areas.read_text())
    sources = files_in(chain(*settings["areas"].values()), "*.py")
    words = [
        path
        for word in options.only or settings["areas"]
        for path in settings["areas"].get(word, [word])
    ]
    mutants = [mutant for path in sources for mutant in named_mutants(path, words)]
    if not mutants:
        sys.exit(f"No mutant matches {options.only}; {options.areas} has the areas and paths.")
    if options.sample and options.sample < len(mutants):
        print(f"Drawing {options.sample} of {len(mutants)} mutants with seed {options.seed}")
        drawn = set(random.Random(options.seed).sample(mutants, options.sample))
        mutants = [mutant for mutant in mutants if mutant in drawn]

    options.folder.mkdir(parents=True, exist_ok=True)
    reach = record(files_in(settings["tests"], "test_*.py"), sources, options)
    results = options.folder / "results.jsonl"
    if not options.again:
        results.unlink(missing_ok=True)
    caught = caught_in(results)
    tests_for = {
        mutant: reach.tests_for(mutant, options.budget)
        for mutant in mutants
        if mutant.name not in caught
    }
    try_mutants(tests_for, reach, results, options)

    if untried := {mutant.name for mutant in tests_for if tests_for[mutant]} - tried_in(results):
        sys.exit(f"{len(untried)} mutants were not tried; see the output above")
    caught = caught_in(results)
    survivors = [mutant for mutant in mutants if mutant.name not in caught]
    print()
    for mutant in survivors:
        remark = "" if tests_for[mutant] else " (no test runs this line)"
        print(f"{mutant.function.path}:{mutant.old.lineno}: {mutant.change}{remark}")
    print(f"{len(mutants) - len(survivors)} of {len(mutants)} mutants were caught")


if __name__ == "__main__":
    main()
