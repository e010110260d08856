"""Reads the blocks of the runbooks, and compares the output that they show with the real one.

In a `console` block, `lb-1# …` is a command of root on that machine. It must exit with 0, unless
its comment begins with `fails`. The lines below it must appear in its output, in that order. In
them `…` stands for any text, and a name, address, version, ID or number for any other one. A
placeholder such as TOKEN gets the value that is printed in its place, for later commands.
"""

import re
from typing import NamedTuple

from tests.peers.harness.child import REPOSITORY

PAGES = ("reloading", "upgrading", "secrets", "operating", "backups")

PLACEHOLDER = r"(?<![\w-])(?:TOKEN|SECRET|OLD-ID|NEW-ID|ID)(?![\w-])"
VERSION = r"\b\d+\.\d+\.\d+(?:\.dev0\+\w+)?"
VARYING = (r"\d+\.\d+\.\d+\.\d+", VERSION, r"\b[0-9a-f]{8,}\b", r"\d+(?:[.,]\d+)*", r" +")


class Command(NamedTuple):
    machine: str
    line: str
    fails: bool
    shown: list[str]


class Block(NamedTuple):
    language: str
    text: str

    def commands(self) -> list[Command]:
        before, *parts = re.split(r"(?m)^(lb-\d)# ", re.sub(r"\\\n\s*", "", self.text))
        assert not before, f"expected a prompt such as `lb-1# `, found: {before}"
        found = []
        for machine, text in zip(parts[::2], parts[1::2], strict=True):
            typed, *shown = [line.strip() for line in text.splitlines() if line.strip()]
            line, _, comment = typed.partition("  # ")
            found.append(Command(machine, line.strip(), comment.startswith("fails"), shown))
        return found


def sections() -> dict[str, list[Block]]:
    """Return the blocks below each heading that has some, by `page: heading`."""
    found: dict[str, list[Block]] = {}
    for page in PAGES:
        text, section = (REPOSITORY / "docs" / f"{page}.md").read_text("utf-8"), page
        for part in re.finditer(r"(?ms)^#+ ([^\n]+)|^( *)```(\w*)\n(.*?)^ *```", text):
            if part[1]:
                section = f"{page}: {part[1]}"
            else:
                block = Block(part[3], re.sub(f"(?m)^{part[2]}", "", part[4]))
                found.setdefault(section, []).append(block)
    return found


def missing_line(shown: list[str], output: str, values: dict[str, str]) -> str | None:
    """Return the first shown line that `output` lacks; add placeholders to `values`."""
    lines = iter(output.splitlines())
    for line in shown:
        if line == "…":
            continue
        pattern = _pattern(line)
        found = next(filter(None, (re.fullmatch(pattern, each.strip()) for each in lines)), None)
        if found is None:
            return line
        values.update(zip(re.findall(PLACEHOLDER, line), found.groups(), strict=True))
    return None


def _pattern(line: str) -> str:
    kinds = {" *… *": ".*", PLACEHOLDER: r"(?<!\S)(\S+)"} | {each: each for each in VARYING}
    patterns = list(kinds.values())
    return re.sub(
        "|".join(f"({each})" for each in kinds) + "|.",
        lambda part: patterns[part.lastindex - 1] if part.lastindex else re.escape(part[0]),
        line,
    )
