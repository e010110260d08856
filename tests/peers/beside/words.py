"""Finds the words that an import drops in silence. See `make lost-words`.

Each mutation adds a word to one directive of a file, or changes one. It survives if the new
configuration and the notes stay the same. The old program then says whether it accepts the word.
The files may name real hosts, so that program runs in a network namespace without a way out.
"""

import argparse
import random
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from meshlb.foreign_syntax.source import SourceKind, UnreadableError, kind_of
from meshlb.migration.convert import convert

CHECKS = {
    SourceKind.HAPROXY: ("haproxy", "-c", "-f"),
    SourceKind.NGINX: ("nginx", "-e", "stderr", "-t", "-c"),
    SourceKind.SQUID: ("squid", "-k", "parse", "-f"),
    SourceKind.KEEPALIVED: ("keepalived", "--config-test", "-f"),
}
DIRECTIVE = re.compile(
    r"(?m)^[ \t]*(?P<words>[A-Za-z][^\s#;{}]*(?:[ \t]+(?:[^\s#;{}]+|\{(?= .*\})|(?<= )\}))*)"
)
"""Matches a directive at the start of a line, without its `;`, its block and its comment."""
UNKNOWN_WORD = "mutant"
FIXED_SALT = b"$2b$04$......................"
"""A salt with the lowest cost, which makes the hashes of an import quick and repeatable."""

NOTICED = "changes the result or a note"
NOTED = "is in a line that has a note"
IDLE = "is in a line without any effect on the import"
REJECTED = "survives, but the old program complains"
SURVIVES = "survives"


@dataclass(frozen=True)
class Mutation:
    """The directive at `span` of `file`, and the text that replaces it."""

    file: Path
    span: tuple[int, int]
    new: str

    def __str__(self) -> str:
        text = self.file.read_text()
        return f"{self.file}:{self.line}: {text[slice(*self.span)]}  ->  {self.new}"

    @property
    def line(self) -> int:
        return self.file.read_text().count("\n", 0, self.span[0]) + 1


def mutations(files: Sequence[Path], chance: random.Random) -> Iterator[Mutation]:
    """Yield mutations for ever. New words are unknown, or follow the same keyword elsewhere."""
    found = [(file, match) for file in files for match in DIRECTIVE.finditer(file.read_text())]
    by_file: dict[Path, list[re.Match[str]]] = {}
    arguments: dict[str, list[list[str]]] = {}
    for file, match in found:
        by_file.setdefault(file, []).append(match)
        keyword, *rest = match["words"].split()
        arguments.setdefault(keyword, []).append(rest or [UNKNOWN_WORD])
    while True:
        file = chance.choice(list(by_file))
        match = chance.choice(by_file[file])
        words = match["words"].split()
        others = chance.choice(arguments[words[0]])
        start = chance.randrange(len(others))
        new = chance.choice([[UNKNOWN_WORD], others[start : start + 1], others[start : start + 2]])
        at = chance.randint(1, len(words))
        if chance.random() < 0.3:
            words += new
        elif at == len(words) or chance.random() < 0.4:
            words[at:at] = new
        elif re.search(r"\d", words[at]):
            words[at] = re.sub(r"\d+(?=\D*$)", lambda number: str(int(number[0]) + 1), words[at])
        else:
            words[at] = new[0]
        if words != match["words"].split():
            yield Mutation(file, match.span("words"), " ".join(words))


class Judge:
    """Imports mutated copies of the files in a folder, next to the files that they name."""

    def __init__(self, folder: Path, scratch: Path) -> None:
        self.folder = folder
        self.copy = Path(shutil.copytree(folder, scratch / "files", copy_function=shutil.copyfile))
        self._imports: dict[Mutation, tuple[object, set[int]]] = {}
        self._complaints: dict[Mutation, set[str]] = {}

    def verdict(self, mutation: Mutation) -> str:
        """Return which of `NOTICED`, `NOTED`, `IDLE`, `REJECTED` and `SURVIVES` applies."""
        original = Mutation(mutation.file, (0, 0), "")
        before, noted_lines = self._imported(original)
        if self._imported(mutation)[0] != before:
            return NOTICED
        if mutation.line in noted_lines:
            return NOTED
        if self._imported(Mutation(mutation.file, mutation.span, "#"))[0] == before:
            return IDLE
        return REJECTED if self._checked(mutation) - self._checked(original) else SURVIVES

    def _written(self, mutation: Mutation) -> Path:
        text = mutation.file.read_text()
        path = self.copy / mutation.file.relative_to(self.folder)
        path.write_text(text[: mutation.span[0]] + mutation.new + text[mutation.span[1] :])
        return path

    def _imported(self, mutation: Mutation) -> tuple[object, set[int]]:
        """Return all that an import writes and prints, and the lines that have a note."""
        if mutation not in self._imports:
            path = self._written(mutation)
            try:
                with patch("bcrypt.gensalt", return_value=FIXED_SALT):
                    new = convert(path, directory=path.parent, has_files=True)
            except UnreadableError as error:
                self._imports[mutation] = str(error), {0}
            else:
                notes = [(place.line, text) for place, text in new.notes.each()]
                result = new.text, new.files, new.defaults, notes
                self._imports[mutation] = result, {line for line, _ in notes}
        return self._imports[mutation]

    def _checked(self, mutation: Mutation) -> set[str]:
        """Return the complaints of the old program, without their numbers and times."""
        if mutation not in self._complaints:
            path = self._written(mutation)
            check = CHECKS[kind_of(mutation.file.read_text()) or SourceKind.NGINX]
            output = ""
            if shutil.which(check[0]):
                command = ["unshare", "--map-current-user", "--net", *check, path]
                done = subprocess.run(command, capture_output=True, text=True, cwd=path.parent)
                output = done.stdout + done.stderr
            lines = re.sub(r"\d+", "", output).splitlines()
            self._complaints[mutation] = {line for line in lines if "Processing" not in line}
        return self._complaints[mutation]


def importable_files(folder: Path, kinds: Sequence[str]) -> Iterator[Path]:
    """Yield the files of these kinds from which an import makes anything."""
    for path in sorted([*folder.rglob("*.cfg"), *folder.rglob("*.conf")]):
        if kind_of(path.read_text()) in kinds:
            try:
                convert(path, directory=path.parent)
            except UnreadableError:
                continue
            yield path


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.beside.words")
    parser.add_argument("folder", type=Path)
    parser.add_argument("kinds", nargs="*", choices=[*CHECKS])
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--samples", type=int, default=10_000)
    parser.add_argument("--all", action="store_true", help="list all that are not noticed")
    chosen = parser.parse_args()
    files = list(importable_files(chosen.folder, chosen.kinds or [*CHECKS]))
    print(f"seed {chosen.seed}, {len(files)} files", flush=True)
    counts = Counter[str]()
    with tempfile.TemporaryDirectory() as scratch:
        judge = Judge(chosen.folder, Path(scratch))
        stream = mutations(files, random.Random(chosen.seed))
        for _, mutation in zip(range(chosen.samples), stream, strict=False):
            counts[verdict := judge.verdict(mutation)] += 1
            if verdict in (SURVIVES, REJECTED) or (chosen.all and verdict != NOTICED):
                print(f"{verdict}: {mutation}", flush=True)
    for verdict, count in counts.most_common():
        print(f"{count} {verdict}")
    sys.exit(bool(counts[SURVIVES]))


if __name__ == "__main__":
    main()
