"""The modules that the fuzzers load use nothing of Python 3.15, as atheris needs 3.14."""

import ast
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
NEW_BUILTINS = {"frozendict", "sentinel"}

LIST_FILES = """
import ast, importlib, pathlib, sys
sys.set_lazy_imports_filter(lambda *_: False)  # Python 3.14 ignores `__lazy_modules__`.
import tests.contained_bugs
from tests.fuzz.__main__ import TARGETS
for name in TARGETS:
    importlib.import_module(f"tests.fuzz.{name}")

# Some input may reach any import within a function.
seen = set()
while names := {name for name in sys.modules if name.startswith("meshlb.")} - seen:
    seen |= names
    for name in names:
        file = pathlib.Path(sys.modules[name].__file__)
        text = file.read_text() if file.suffix == ".py" else ""
        for function in ast.walk(ast.parse(text)) if "    from meshlb" in text else ():
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for node in ast.walk(function):
                    if isinstance(node, ast.ImportFrom) and "_fast_path" not in ast.unparse(node):
                        exec(ast.unparse(node), {})
for module in [*sys.modules.values()]:
    print(getattr(module, "__file__", ""))
"""


def needs_3_15(text: str) -> bool:
    try:
        tree = ast.parse(text, feature_version=(3, 14))
    except SyntaxError:
        return True
    # `feature_version` lets lazy imports pass.
    return any(
        getattr(node, "is_lazy", False) or (isinstance(node, ast.Name) and node.id in NEW_BUILTINS)
        for node in ast.walk(tree)
    )


def test_lazy_imports_and_the_new_builtins_are_noticed() -> None:
    assert all(map(needs_3_15, ["lazy import os", "frozendict()", "A = sentinel('A')"]))
    assert not needs_3_15("__lazy_modules__ = ['os']")


def test_the_fuzzers_load_no_module_that_needs_3_15() -> None:
    output = subprocess.check_output([sys.executable, "-c", LIST_FILES], cwd=ROOT, text=True)
    folders = tuple(f"{ROOT / name}/" for name in ("meshlb", "protocol", "tests"))
    files = [Path(line) for line in output.splitlines() if line.startswith(folders)]
    assert ROOT / "meshlb/wire/codec.py" in files
    too_new = [file for file in files if file.suffix == ".py" and needs_3_15(file.read_text())]
    assert too_new == [], "use `__lazy_modules__`, `MappingProxyType` and `object()` in these"
