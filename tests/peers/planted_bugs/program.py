"""Writes a copy of meshlb in which each `def` looks at a switch, and raises if it is told to.

A function looks when it begins, and in each turn of its `while` and `async for` loops, so that
tasks and threads which began long ago can fail too. Lambdas and generated code have no switch.
"""

import ast
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.peers.harness.child import REPOSITORY
from tests.peers.planted_bugs import switches

HEAD = (
    "_planted = __import__('sys').modules.get('meshlb.switches'); "
    "_PLANTED, _obey_switch = (_planted.SWITCHES, _planted.obey_switch) "
    f"if _planted else (bytes({switches.SWITCHES_MAX}), None)"
)
"""The first line of code in each module. Some also run as programs that cannot import meshlb."""

FRAME = re.compile(r'File "[^"]*meshlb/([\w/]+\.py)", line (\d+), in (\S+)')
FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


class Frame(NamedTuple):
    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line} {self.function}"


class Program:
    """The copy; `numbers` has the switch of each name, such as `net.reactor:Reactor.run`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.numbers: dict[str, int] = {}
        self._added_lines: dict[str, list[int]] = {}
        package = folder / "meshlb"
        shutil.copytree(REPOSITORY / "meshlb", package, ignore=shutil.ignore_patterns("*.pyc"))
        for path in sorted(package.rglob("*.py")):
            self._add_switches(path, path.relative_to(package).as_posix())
        shutil.copy(switches.__file__, package)
        with (package / "__init__.py").open("a") as file:
            file.write("\nimport meshlb.switches\n")

    def _add_switches(self, path: Path, file: str) -> None:
        lines = path.read_text().split("\n")
        tree = ast.parse("\n".join(lines))
        module = file.removesuffix(".py").replace("/", ".")
        added = {}
        for name, first in _places(tree, "", is_in_function=False):
            indent = lines[_line_of(first) - 1][: first.col_offset]
            if indent.isspace():
                number = self.numbers.setdefault(f"{module}:{name}", len(self.numbers))
                added[_line_of(first)] = f"{indent}if _PLANTED[{number}]: _obey_switch({number})"
        if added:
            first = next(it for it in _code(tree) if getattr(it, "module", "") != "__future__")
            added[_line_of(first)] = HEAD
        for line, text in added.items():
            lines[line - 1] = f"{text}\n{lines[line - 1]}"
        self._added_lines[file] = [line + before for before, line in enumerate(sorted(added))]
        path.write_text("\n".join(lines))

    def frames(self, traceback: str) -> list[Frame]:
        """Return meshlb's frames, innermost last, with the line numbers of the original."""
        return [
            Frame(file, int(line) - sum(it < int(line) for it in self._added_lines[file]), function)
            for file, line, function in FRAME.findall(traceback)
            if file in self._added_lines
        ]


def _places(node: ast.AST, name: str, *, is_in_function: bool) -> Iterator[tuple[str, ast.stmt]]:
    """Yield the statements that get a switch before them, each with the name of its function."""
    if isinstance(node, FUNCTIONS | ast.ClassDef):
        name, is_in_function = f"{name}.{node.name}".lstrip("."), isinstance(node, FUNCTIONS)
    if is_in_function and isinstance(node, FUNCTIONS | ast.While | ast.AsyncFor):
        yield from ((name, first) for first in _code(node)[:1])
    for block in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, block, ()):
            yield from _places(child, name, is_in_function=is_in_function)


def _code(node: ast.AST) -> list[ast.stmt]:
    """Return the statements of a body, without docstrings."""
    return [
        each
        for each in node.body
        if not (isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant))
    ]


def _line_of(statement: ast.stmt) -> int:
    return min(each.lineno for each in [statement, *getattr(statement, "decorator_list", ())])
