"""Reads the files in `rules/`, and writes replies in their notation.

A rule is a paragraph. Its first line says it, and each other line is a request, `=>` and the reply
of redis-server, and after `!` the keyspace events that the request causes:

    # SETNX sets only a missing key
    SETNX a 1  => 1  ! set a
    SETNX a 2  => 0

Each rule starts with empty databases. An error may go on where its line ends.
"""

import io
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FOLDER = Path(__file__).with_name("rules")

UNORDERED = ("SDIFF", "SINTER", "SMEMBERS", "SUNION")
"""Commands whose replies are written in sorted order."""


class Step(NamedTuple):
    place: str
    request: str
    outcome: str

    @property
    def words(self) -> list[str]:
        return shlex.split(self.request)


def rules_of(path: Path) -> dict[str, list[Step]]:
    """Return the steps of each rule in a file."""
    rules: dict[str, list[Step]] = {}
    steps: list[Step] = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if line.startswith("# "):
            assert line[2:] not in rules, f"{path.name}:{number} repeats the name of a rule"
            steps = rules[line[2:]] = []
        elif line:
            request, outcome = line.split(" => ")
            steps.append(Step(f"{path.name}:{number}", request.strip(), outcome))
    return rules


def written(command: str, replies: bytes) -> str:
    """Return what a command has replied in RESP2, as a rule writes it."""
    source = io.BytesIO(replies)

    def values() -> Iterator[str]:
        while line := source.readline().decode().removesuffix("\r\n"):
            match line[0], line[1:]:
                case "$", "-1":
                    yield "nil"
                case "*", "-1":
                    yield "nil array"
                case "$", size:
                    yield json.dumps(source.read(int(size) + 2)[:-2].decode())
                case "*", count:
                    items = [next(values()) for _ in range(int(count))]
                    yield f"[{', '.join(sorted(items) if command in UNORDERED else items)}]"
                case "-", _:
                    yield line
                case _, text:
                    yield text

    return " ".join(values())
