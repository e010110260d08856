"""Finds the tables in a node's source: the attributes and globals that begin as empty containers.

For each, it also finds the functions of its module that take entries out, or replace it.
A table without such a function needs a line in `ends.memory` of `upgrade-state.toml`.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import meshlb

PACKAGE = Path(meshlb.__file__).parent

SHORT_LIVED = ("cli", "demo", "foreign_syntax", "migration", "testbed")
"""Packages whose state ends with a command, or with the reading of a file."""

_CONTAINER = r"(dict|set|list|deque|Counter|OrderedDict|defaultdict)(\[.*\])?"
_EMPTY = re.compile(
    rf"{{}}|\[\]|{_CONTAINER}\(\)|defaultdict\(.*|field\(default_factory={_CONTAINER}[,)].*"
)
_REMOVERS = {
    *("clear", "difference_update", "discard", "pop", "popitem", "popleft", "remove"),
    *("cache", "cache_key", "empty_if_over", "heappop", "intersection_update", "keep_newest"),
}


def _assignments(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    if isinstance(node, ast.AnnAssign | ast.NamedExpr) and node.value is not None:
        yield node.target, node.value
    for target in node.targets if isinstance(node, ast.Assign) else ():
        if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
            yield from zip(target.elts, node.value.elts, strict=False)
        else:
            yield target, node.value


def _name(node: ast.AST) -> str:
    return getattr(node, "attr", None) or getattr(node, "id", "")


def _declared(scope: ast.Module | ast.ClassDef) -> Iterator[str]:
    for statement in scope.body:
        is_init = getattr(statement, "name", "") == "__init__"
        for node in ast.walk(statement) if is_init else [statement]:
            for target, value in _assignments(node):
                is_kept = isinstance(target, ast.Attribute if is_init else ast.Name)
                if is_kept and _EMPTY.fullmatch(ast.unparse(value)):
                    yield _name(target)


def _shrunk_by(function: ast.AST) -> set[str]:
    """Return the names of the tables from which `function` removes entries, also by an alias."""
    found, aliases = set(), []
    for node in ast.walk(function):
        for target, value in _assignments(node):
            aliases.append((_name(target), _name(value)))
            found.update(getattr(each, "attr", "") for each in getattr(target, "elts", [target]))
        if isinstance(node, ast.For) and isinstance(node.iter, ast.Tuple):
            aliases += [(_name(node.target), _name(each)) for each in node.iter.elts]
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Del):
            found.add(_name(node.value))
        elif isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Sub | ast.BitAnd):
            found.add(_name(node.target))
        elif isinstance(node, ast.Call) and _name(node.func) in _REMOVERS:
            found.update(map(_name, [getattr(node.func, "value", node), *node.args[:1]]))
    return found | {name for alias, name in aliases if alias and alias in found}


@cache
def tables() -> dict[str, dict[str, list[str]]]:
    """Return the tables of each `module:Class` or module, with the functions that shrink them."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        parts = path.relative_to(PACKAGE).with_suffix("").parts
        if parts[0] in SHORT_LIVED:
            continue
        module = ast.parse(path.read_text())
        classes = {f":{it.name}": it for it in module.body if isinstance(it, ast.ClassDef)}
        scopes = {suffix: sorted(_declared(it)) for suffix, it in {"": module, **classes}.items()}
        if not any(scopes.values()):
            continue
        shrunk = [
            (suffix, node.name, _shrunk_by(node))
            for suffix, scope in {"": module, **classes}.items()
            for node in scope.body
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name != "__init__"
        ]
        for suffix, names in scopes.items():
            for name in names:
                found.setdefault(".".join(parts) + suffix, {})[name] = [
                    function
                    for owner, function, tables in shrunk
                    if name in tables and (owner == suffix or not (suffix and name[0] == "_"))
                ]
    return found


def is_end(end: str, table: str) -> bool:
    """Return whether `end` is a valid entry for a table; the list explains the forms."""
    if end.endswith(".py"):
        return (PACKAGE / end).is_file() and table in (PACKAGE / end).read_text()
    return end in ("OWNER", "FIXED", "PROCESS")
