"""A file with one line of JSON for each result, written at once, so an interruption loses none.

A line has the key `test` or `part`, and an `outcome`. A line with the key `planned` lists the
tests that a run of pytest is about to run.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

Line = dict[str, Any]


def append(journal: Path, **line: Any) -> None:
    """Add a line in one write, since several processes share the file."""
    with journal.open("ab", buffering=0) as file:
        # The break comes first, so that a line which was cut short does not spoil this one.
        file.write(f"\n{json.dumps(line)}".encode())


def read(*journals: Path) -> list[Line]:
    """Return the complete lines of those journals that exist."""
    lines = []
    for journal in filter(Path.exists, journals):
        for text in journal.read_text().splitlines():
            with suppress(json.JSONDecodeError):
                lines.append(json.loads(text))
    return lines


def outcomes(lines: list[Line], kind: str) -> dict[str, str]:
    """Return the latest outcome of each test or part."""
    return {line[kind]: line["outcome"] for line in lines if kind in line}
