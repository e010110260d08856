"""Finds the syntax that TOML 1.1 has added, which meshlb 0.10.0 cannot read.

Times without seconds are left out, because no option takes a time.
"""

import re
from collections.abc import Iterator

from meshlb.config.faults.lines import TOKEN


def uses_of_toml_1_1(text: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a remedy for each use of that syntax in a valid TOML text."""
    open_brackets: list[str] = []
    previous = ""
    line = 1
    for match in TOKEN.finditer(text):
        token = match[0]
        if match.lastgroup == "skipped":
            continue
        if token in ("[", "{"):
            open_brackets.append(token)
        elif token in ("]", "}"):
            open_brackets.pop()
        if token == "\n" and open_brackets[-1:] == ["{"]:
            yield line, "write the inline table on one line"
        elif token == "}" and previous == ",":
            yield line, "remove the comma before `}`"
        elif token.startswith('"') and not {"e", "x"}.isdisjoint(re.findall(r"\\(.)", token)):
            yield line, "write `\\u00XX` in place of `\\e` or `\\xXX`"
        if token != "\n":
            previous = token
        line += token.count("\n")
