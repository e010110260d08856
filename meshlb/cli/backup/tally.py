"""Counts what a copy has done, for its progress bar and its summary."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress

from meshlb.cli import json_result
from meshlb.cli.exit_codes import IncompleteChangeError, echo
from meshlb.wire.backup import CopyOutcome

FAULTS_MAX: Final = 20
"""The most errors that the summary lists; further ones are only counted."""

KEY_PREFIX_BYTES: Final = 16
"""The bytes of a key that are printed: enough to find it, but not a whole session id."""

_OUTCOMES: Final = frozenset(CopyOutcome)


class Tally:
    """Counts of outcomes, such as "copied" or "failed", for each category of things in a copy.

    The categories are "pins", "values" (Redis keys), "files" and "orders" (overrides, such as
    drains).
    """

    def __init__(self) -> None:
        self._counts = defaultdict[str, Counter[str]](Counter)
        self._faults: list[str] = []
        self._remarks: list[str] = []
        self._json_fields: dict[str, object] = {}
        console = Console(stderr=True)
        self._bar = Progress(
            *Progress.get_default_columns(),
            MofNCompleteColumn(),
            console=console,
            transient=True,
            redirect_stdout=False,
        )
        self._bar_task = self._bar.add_task("copying")

    @contextmanager
    def progress(self, total: int) -> Iterator[None]:
        """Show a progress bar during the block, if stderr is a terminal."""
        self._bar.update(self._bar_task, total=total)
        if self._bar.console.is_terminal:
            with self._bar:
                yield
        else:
            yield

    def add(self, category: str, counts: Mapping[str, int]) -> None:
        """Add the count for each outcome to `category`, and advance the progress bar."""
        self._counts[category].update(counts)
        self._bar.advance(self._bar_task, sum(counts.values()))

    def total(self, category: str) -> int:
        """Return the sum of the counts of all outcomes for `category`."""
        return self._counts[category].total()

    def add_failure(self, category: str, count: int, fault: str) -> None:
        """Count `count` items as failed, and keep the error message `fault` for the summary."""
        self.add(category, {"failed": count})
        if len(self._faults) < FAULTS_MAX:
            self._faults.append(fault)

    def add_remark(self, line: str, **fields: object) -> None:
        """Add `line` to the summary as text, and `fields` to the summary as JSON."""
        self._remarks.append(line)
        self._json_fields |= fields

    def add_value(self, key: bytes, outcome: str) -> bool:
        """Count the outcome for a Redis key, and return whether it is a success.

        An `outcome` that is not a `CopyOutcome` is an error message.
        """
        if outcome in _OUTCOMES:
            self.add("values", {outcome: 1})
            return True

        # The first byte of a key is its database. `[1:]` after `repr` removes the `b` of b'…'.
        ellipsis = "…" if len(key) > KEY_PREFIX_BYTES + 1 else ""
        name = repr(key[1:][:KEY_PREFIX_BYTES])[1:] + ellipsis
        key_description = f"key {name} in database {int.from_bytes(key[:1])}"
        self.add_failure("values", 1, f"{key_description}: {outcome.removeprefix('ERR ')}")
        return False

    def report(self, *, as_json: bool, err: bool = False) -> None:
        """Print the summary; raise `IncompleteChangeError` if anything was left out."""
        # A unary plus removes the zero counts from a `Counter`.
        counts = {category: +outcomes for category, outcomes in self._counts.items() if +outcomes}
        lines = [
            f"{category}: "
            + ", ".join(f"{n:,} {outcome}" for outcome, n in sorted(outcomes.items()))
            for category, outcomes in counts.items()
        ]
        lines = [*(lines or ["there was nothing to copy"]), *self._remarks]
        if as_json:
            json_result.add_fields({**counts, **self._json_fields, "faults": self._faults})
        else:
            echo("\n".join(lines), err=err)
        if self._faults:
            raise IncompleteChangeError("\n  ".join(["not everything was copied:", *self._faults]))
