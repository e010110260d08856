"""C and Python agree on the types of what they share, or the program does not start."""

import copy
import gc
import re
import shutil
import subprocess
import sys
import weakref
from annotationlib import ForwardRef
from collections import OrderedDict
from pathlib import Path
from typing import Any

import pytest

from meshlb.core.load.rate_limits import Bucket
from meshlb.model import BackendName
from meshlb.native import c_struct, check_struct, check_type, is_compiled
from meshlb.proxy.logs.request_counts import PendingCounts
from meshlb.proxy.plans.steps import Plan

PACKAGE = Path(__file__).parents[2] / "meshlb"

compiled = pytest.mark.skipif(not is_compiled(), reason="plain Python has no structs")


def annotated(annotation: Any) -> type:
    return type("Child", (type("Base", (), {"__annotations__": {"size": annotation}}),), {})


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (int, "int"),
        (OrderedDict[str, int], "dict"),
        (BackendName, "str"),
        (bytes, "bytes | None"),
        (tuple[int, ...] | None, "tuple | None"),
        (ForwardRef("Route | None"), "Route | None"),
        (int | str, "object"),
    ],
)
def test_a_type_fits_itself_and_wider_ones(annotation: Any, expected: str) -> None:
    check_type(annotated(annotation), "size", expected)


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (float, "int"),
        (int, "bool"),
        (bytearray, "bytes"),
        (list[int] | None, "list"),
        ("Route | None", "Route"),
        (Any, "dict"),
        (None, "object"),
    ],
)
def test_any_other_type_is_refused(annotation: Any, expected: str) -> None:
    with pytest.raises(TypeError, match=re.escape(f"Child.size to be {expected}, but found")):
        check_type(annotated(annotation), "size", expected)


def test_a_class_that_lacks_its_struct_is_refused() -> None:
    with pytest.raises(TypeError, match="to be a `c_struct`"):
        check_struct(annotated(int), "size:int")


@compiled
def test_the_fast_path_is_not_imported_after_a_type_has_changed(tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "meshlb", ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, line, error in (
        ("net/stream.py", "fd: int", "ReactorStream.fd to be int"),
        ("core/load/rate_limits.py", "level: float", "Bucket.level to be float"),
    ):
        source, changed = (PACKAGE / name).read_text(), tmp_path / "meshlb" / name
        changed.write_text(source.replace(f"    {line}\n", f"    {line} | None\n"))
        argv = [sys.executable, "-c", "import meshlb.proxy._fast_path"]
        assert error in subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True).stderr
        changed.write_text(source)


AFTER_AN_INSTALLATION = """
import glob, os
from meshlb.files import kept_program
kept_program.begin()
kept_program.complete()
for path in glob.glob("meshlb/proxy/*.so"):
    os.remove(path)
import meshlb.proxy._fast_path
assert meshlb.proxy._fast_path.__file__.startswith("/proc/")
"""


@compiled
def test_the_structs_are_found_after_an_installation_has_removed_their_file(tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "meshlb", ignore=shutil.ignore_patterns("*.pyc.*"))
    subprocess.run([sys.executable, "-c", AFTER_AN_INSTALLATION], cwd=tmp_path, check=True)


@compiled
def test_importing_a_struct_leaves_a_forked_node_the_choice_of_plain_python() -> None:
    """Otherwise both twins would be compiled, and could never differ."""
    code = "import os, meshlb.core.load.rate_limits; os.environ['MESHLB_NATIVE'] = '0'"
    code += "; assert not meshlb.native.is_compiled()"
    subprocess.run([sys.executable, "-c", code], check=True)


@compiled
@pytest.mark.parametrize(
    ("name", "value"),
    [("simple_bytes", 0.5), ("simple_s", None), ("finished", ()), ("served", None)],
)
def test_a_field_takes_no_other_type_and_cannot_be_deleted(name: str, value: object) -> None:
    with pytest.raises(TypeError):
        setattr(PendingCounts(""), name, value)
    with pytest.raises(TypeError):
        delattr(PendingCounts(""), name)


def test_a_struct_is_copied_and_compared_like_any_object() -> None:
    assert copy.copy(Bucket(1.5, 2.0)).at == 1.5
    assert copy.deepcopy(Plan(request=(), log=())) == Plan(request=(), log=()) != Plan(request=())
    assert not hasattr(Plan.__new__(Plan), "request")


@pytest.mark.parametrize("is_cycle", [False, True])
def test_a_struct_releases_its_objects(is_cycle: bool) -> None:
    latest, held = PendingCounts(""), annotated(int)()
    latest.finished.append(held)
    held.owner = latest if is_cycle else None
    watch = weakref.ref(held)
    del latest, held
    gc.collect()
    assert watch() is None


def test_the_methods_of_a_struct_can_call_super() -> None:
    @c_struct
    class Bucket:
        __slots__ = ("at",)

        def __init__(self) -> None:
            super().__init__()
            self.at = 1.0

    assert Bucket().at == 1.0
