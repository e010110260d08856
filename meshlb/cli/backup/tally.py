"""Counts what a copy has done, for its progress bar and its summary."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress

from meshlb.cli.exit_codes import IncompleteChangeError, echo
from meshlb.wire.backup import CopyOutcome

FAULTS_MAX: Final = 20
"""The faults that are named; further ones are only counted."""

NAME_BYTES_SHOWN: Final = 16
"""Enough of a key to find it, but not a whole session id."""

_OUTCOMES: Final = frozenset(CopyOutcome)


class Tally:
    """The number of overrides (`orders`), pins and values for each outcome."""

    def __init__(self) -> None:
        self._counts = defaultdict[str, Counter[str]](Counter)
        self._faults: list[str] = []
        self._remarks: list[str] = []
        self._fields: dict[str, object] = {}
        console = Console(stderr=True)
        self._bar = Progress(
            *Progress.get_default_columns(),
            MofNCompleteColumn(),
            console=console,
            transient=True,
            redirect_stdout=False,
        )
        self._task = self._bar.add_task("copying")

    @contextmanager
    def progress(self, total: int) -> Iterator[None]:
        """Show a bar during the block, if stderr is a terminal."""
        self._bar.update(self._task, total=total)
        if self._bar.console.is_terminal:
            with self._bar:
                yield
        else:
            yield

    def add(self, subject: str, counts: Mapping[str, int]) -> None:
        """Count outcomes."""
        self._counts[subject].update(counts)
        self._bar.advance(self._task, sum(counts.values()))

    def total(self, subject: str) -> int:
        """Return the sum of all outcomes."""
        return self._counts[subject].total()

    def fail(self, subject: str, count: int, fault: str) -> None:
        """Count things that are left out."""
        self.add(subject, {"failed": count})
        if len(self._faults) < FAULTS_MAX:
            self._faults.append(fault)

    def remark(self, line: str, **fields: object) -> None:
        """Add a line to the summary, or `fields` to its JSON."""
        self._remarks.append(line)
        self._fields |= fields

    def add_value(self, key: bytes, outcome: str) -> bool:
        """Count a key's outcome. Any text but a `CopyOutcome` is a fault, and returns False."""
        if outcome in _OUTCOMES:
            self.add("values", {outcome: 1})
            return True
        name = repr(key[1:][:NAME_BYTES_SHOWN])[1:] + "…" * (len(key) > NAME_BYTES_SHOWN + 1)
        place = f"key {name} in database {int.from_bytes(key[:1])}"
        self.fail("values", 1, f"{place}: {outcome.removeprefix('ERR ')}")
        return False

    def report(self, *, as_json: bool, err: bool = False) -> None:
        """Print the summary; raise `IncompleteChangeError` if anything was left out."""
        counts = {subject: +each for subject, each in self._counts.items() if +each}
        lines = [
            f"{subject}: " + ", ".join(f"{n:,} {outcome}" for outcome, n in sorted(each.items()))
            for subject, each in counts.items()
        ]
        lines = [*(lines or ["there was nothing to copy"]), *self._remarks]
        if as_json:
            lines = [json.dumps({**counts, **self._fields, "faults": self._faults}, indent=2)]
        echo("\n".join(lines), err=err)
        if self._faults:
            raise IncompleteChangeError("\n  ".join(["not everything was copied:", *self._faults]))
