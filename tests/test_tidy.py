"""The house rules of CONTRIBUTING.md that no linter knows, each with its reason."""

import ast
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
MODULES = sorted((ROOT / "meshlb").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))

FUNCTION_LINES_MAX = 60
"""Comments, docstrings and blank lines do not count, so that no reason is cut to fit."""

# Names that say nothing of what a module owns.
EMPTY_NAMES = {"common", "data", "helper", "helpers", "info", "manager", "misc", "util", "utils"}

# Unfinished work is an issue, not a word in the code. (Split, so that this file passes itself.)
UNFINISHED = re.compile(r"\b(?:TO" r"DO|FIX" r"ME|XX" r"X|HA" r"CK)\b|NotImplemented" r"Error")

UNNAMED_RELEASE = re.compile(
    r"\b(?:(?:earlier|older)[\s#*/]+(?:release|node|member|peer|meshlb)s?"
    r"|(?:old|previous|former|past)[\s#*/]+releases|releases[\s#*/]+without)\b",
    re.IGNORECASE,
)
# These tell users of a member whose release is not known.
UNNAMED_IN_MESSAGES = [
    ("meshlb/node/config/pushing.py", "earlier release"),
]

# What belongs to one machine: home folders, checkouts, package registries and mirrors.
MACHINE = re.compile(
    r"/wo" r"rk/|/ro" r"ot/|/ho" r"me/\w|/op" r"t/pypi|/op" r"t/wheels"
    r"|registry\.npm" r"js\.org|pypi\.org/sim" r"ple|files\.python" r"hosted\.org"
    r"|index-" r"url|--find-" r"links=?\s*\S*/"
)  # fmt: skip
MACHINE_ALLOWED = {
    "tests/kubelet/cluster": "writes into the home of root in the guest that it builds",
}

# `noqa: CODE - reason`, `type: ignore[code]  # reason`
IGNORE = re.compile(r"#\s*(?:noqa|type:\s*ignore)")
EXPLAINED = re.compile(
    r"#\s*(?:noqa: [A-Z]+\d+(?:, ?[A-Z]+\d+)*|type: ignore\[[\w, -]+\])\s+(?:-|#|—|–)\s*\S+"
)


def module_name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@dataclass(frozen=True)
class Source:
    """What the rules look at in a file. To parse all files takes seconds, and is done once."""

    has_docstring: bool
    silent_limits: list[str]
    """Those that have no docstring."""
    long_functions: dict[str, int]
    """The lines of those that need more than a screen."""
    imports: list[tuple[str, list[str]]]
    """Each imported module, and what is taken from it."""
    placeholders: list[str]


@cache
def source(path: Path) -> Source:
    text = path.read_text()
    tree, text_lines = ast.parse(text), text.split("\n")
    long, imports = {}, []
    for node in statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = lines_of_code(node, text_lines)
            if lines > FUNCTION_LINES_MAX:
                long[node.name] = lines
        elif isinstance(node, ast.Import):
            imports += [(alias.name, []) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            imports.append((node.module or "", [alias.name for alias in node.names]))
    has_docstring = ast.get_docstring(tree) is not None
    return Source(has_docstring, silent_limits(tree), long, imports, [*placeholders(tree)])


def lines_of_code(function: ast.FunctionDef | ast.AsyncFunctionDef, text_lines: list[str]) -> int:
    numbers = set(range(function.lineno, function.end_lineno + 1))
    for node in statements(function):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):  # a docstring
            numbers -= set(range(node.lineno, node.end_lineno + 1))
    return sum(text_lines[number - 1].lstrip()[:1] not in ("", "#") for number in numbers)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Those below `node`, without their expressions: these are most of a tree."""
    for name in ("body", "orelse", "handlers", "finalbody", "cases"):
        below = getattr(node, name, None)
        for each in below if isinstance(below, list) else ():
            yield each
            yield from statements(each)


def tracked_texts() -> Iterator[tuple[str, str]]:
    """Name and content of every text file that git tracks."""
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if listed.returncode != 0:
        pytest.skip("not a git checkout")
    for name in filter(None, listed.stdout.split("\0")):
        path = ROOT / name
        if path.is_file():
            try:
                yield name, path.read_text()
            except UnicodeDecodeError:
                continue  # a picture


def lines_that_match(pattern: re.Pattern[str]) -> list[str]:
    return [
        f"{name}:{number}: {line.strip()}"
        for name, text in tracked_texts()
        for number, line in enumerate(text.splitlines(), 1)
        if pattern.search(line)
    ]


def test_every_module_says_what_it_owns() -> None:
    assert [module_name(path) for path in MODULES if not source(path).has_docstring] == []


def assigned(node: ast.stmt) -> str:
    """The name that a statement gives a value to, if it gives one."""
    target = node.target if isinstance(node, ast.AnnAssign) else None
    if isinstance(node, ast.Assign):
        target = node.targets[0]
    return target.id if isinstance(target, ast.Name) else ""


def test_every_limit_says_what_it_bounds() -> None:
    """In the docstring behind it, which several may share that stand together."""
    found = {module_name(path): source(path).silent_limits for path in MODULES}
    assert {name: limits for name, limits in found.items() if limits} == {}


def silent_limits(tree: ast.Module) -> list[str]:
    silent: list[str] = []
    waiting: list[str] = []
    line = 0
    for node in tree.body:
        if assigned(node) and node.lineno == line + 1:
            waiting.append(assigned(node))
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            waiting = []
        else:
            silent += waiting
            waiting = [assigned(node)]
        line = node.end_lineno or 0
    return [name for name in silent + waiting if re.fullmatch(r"[A-Z][A-Z\d_]*_MAX", name)]


def test_every_function_fits_on_one_screen() -> None:
    files = [path for path in MODULES + TESTS if "node_modules" not in path.parts]
    too_long = {module_name(path): source(path).long_functions for path in files}
    assert {name: functions for name, functions in too_long.items() if functions} == {}


CALLBACKS_THAT_ARE_STATE = {
    "undo_picks", "on_next_event", "on_sent", "passes_through", "response", "retry_rules_change",
}  # fmt: skip
"""Callbacks that come and go as their object works, so that None has a meaning for each caller."""


def placeholders(tree: ast.Module) -> Iterator[str]:
    """Yield the public attributes that are set to a lambda, or to None in place of a function."""
    for node in statements(tree):
        if isinstance(node, ast.AnnAssign) and node.value is not None:
            target = node.target
            is_function = ast.unparse(node.annotation).lstrip("'").startswith("Callable[")
        elif isinstance(node, ast.Assign):
            target, is_function = node.targets[0], False
        else:
            continue
        if isinstance(target, ast.Attribute) and not target.attr.startswith("_"):
            is_none = isinstance(node.value, ast.Constant) and node.value.value is None
            if isinstance(node.value, ast.Lambda) or (is_function and is_none):
                yield target.attr


def test_no_callback_begins_as_a_placeholder() -> None:
    found = {name: path.name for path in MODULES for name in source(path).placeholders}
    unexpected = {name: found[name] for name in found.keys() - CALLBACKS_THAT_ARE_STATE}
    assert unexpected == {}, "pass it in, or use `LateBound` or `Notification` of meshlb/hooks.py"
    assert found.keys() == CALLBACKS_THAT_ARE_STATE


def test_no_module_has_an_empty_name() -> None:
    assert [module_name(path) for path in MODULES if path.stem in EMPTY_NAMES] == []


def test_dataclasses_are_those_that_take_little_to_import() -> None:
    """`meshlb.records` says why."""
    assert [
        module_name(path)
        for path in MODULES
        if path.name != "records.py"
        and re.search(r"^from dataclasses import .*\bdataclass\b", path.read_text(), re.MULTILINE)
    ] == []


def test_nothing_is_left_unfinished() -> None:
    assert lines_that_match(UNFINISHED) == []


def test_code_for_earlier_releases_names_the_last_one_that_needs_it() -> None:
    """Write "releases up to 0.3.1", so that the code can go when their support ends."""
    found = [
        (name, " ".join(vague.split()))
        for name, text in tracked_texts()
        if name.startswith("meshlb/")
        for vague in UNNAMED_RELEASE.findall(text)
    ]
    assert found == UNNAMED_IN_MESSAGES


def test_no_file_knows_the_machine_it_was_written_on() -> None:
    found = lines_that_match(MACHINE)
    assert [line for line in found if line.partition(":")[0] not in MACHINE_ALLOWED] == []


def test_every_ignore_has_a_code_and_a_reason() -> None:
    unexplained = [
        line
        for line in lines_that_match(IGNORE)
        if line.partition(":")[0].endswith((".py", ".toml")) and not EXPLAINED.search(line)
    ]
    assert [line for line in unexplained if not line.startswith("tests/test_tidy.py")] == []


def test_no_number_stands_in_c_and_in_python() -> None:
    """The native part asks Python for what both need, so that neither can drift."""
    constant = re.compile(r"^([A-Z][A-Z0-9_]*)(?:: \w+)? = ", re.MULTILINE)
    in_python = {name for path in MODULES for name in constant.findall(path.read_text())}
    for path in sorted((ROOT / "meshlb").rglob("*.[ch]")):
        numbers = re.findall(r"^#define (\w+) +[0-9.(]", path.read_text(), re.MULTILINE)
        assert not in_python.intersection(numbers), path


def test_core_draws_no_randomness_of_its_own() -> None:
    """The import contracts forbid clocks and sockets; `random` is there for annotations only."""
    pure = [path for path in MODULES if path.relative_to(ROOT).parts[1] in ("core", "wire")]
    calls = {module_name(path): re.findall(r"\brandom\.\w+\(.*", path.read_text()) for path in pure}
    assert {name: found for name, found in calls.items() if found} == {}


def imports_of(path: Path, modules: set[str]) -> set[str]:
    """Those of `modules` that a file names in an import, wherever in the file that stands."""
    found = set()
    for module, names in source(path).imports:
        found |= ({f"{module}.{name}" for name in names} & modules) or {module}
    return {name.removeprefix("meshlb.") for name in found & modules}


def test_nothing_imports_a_test_file() -> None:
    """A test can then be read, moved and deleted without opening other tests."""
    found = [
        f"{module_name(path)} imports from {module}"
        for path in TESTS
        for module, names in source(path).imports
        if any(part.startswith("test_") for part in (*module.split("."), *names))
    ]
    assert found == [], "move what is shared into a module of its own; see tests/README.md"


def test_each_test_with_real_processes_is_in_the_folder_of_a_subject() -> None:
    assert [path.name for path in ROOT.glob("tests/peers/test_*.py")] == []


def test_no_two_modules_import_each_other_in_a_circle() -> None:
    """Not for annotations either: who reads one of them has to read them all."""
    names = {
        path: ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for path in MODULES
    }
    modules = set(names.values())
    below = {name.removeprefix("meshlb."): imports_of(p, modules) for p, name in names.items()}
    while leaves := {name for name, imported in below.items() if not imported & below.keys()}:
        below = {name: imported for name, imported in below.items() if name not in leaves}
    circles = {name: sorted(imported & below.keys()) for name, imported in below.items()}
    assert circles == {}, "in a circle, or above one"
