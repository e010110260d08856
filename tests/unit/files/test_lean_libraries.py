"""Libraries without their unused imports; tests/unit/node/test_start.py checks the saving."""

import subprocess
import sys
from pathlib import Path

LIBRARY = """
import colorsys, xml.dom
from fractions import Fraction
from_float = Fraction.from_float
from graphlib import CycleError  # As if a later release had added this.
from asyncio import iscoroutinefunction
from heapq import heapify
try:
    import rich
except ImportError:
    rich = None
"""

LATER_RELEASE = """
from cmd import Cmd
class Shell(Cmd):
    do_about = Cmd.do_help  # No placeholder has this.
"""

PROGRAM = """
import inspect, sys
from meshlb.files.lean_libraries import REPLACED, UNUSED, skip_unused_imports
UNUSED["library"] = {"colorsys": "", "xml.dom": "", "fractions": "Fraction", "graphlib": ""}
UNUSED["library"]["fractions"] += " Fraction.from_float"
REPLACED["library"] = {"asyncio": "inspect", "heapq": "inspect", "rich": None}
skip_unused_imports()
import library
assert not sys.modules.keys() & {"colorsys", "xml.dom", "fractions", "asyncio", "rich"}
assert library.rich is None and library.iscoroutinefunction is inspect.iscoroutinefunction

assert library.colorsys.rgb_to_hsv(0, 0, 0) == (0, 0, 0)
assert library.xml.dom.Node.ELEMENT_NODE == 1
assert library.Fraction(1, denominator=2) == library.from_float(0.5) == 0.5

import fractions, graphlib, heapq, rich
assert isinstance(library.Fraction(), fractions.Fraction)
assert library.CycleError is graphlib.CycleError and library.heapify is heapq.heapify

UNUSED["later_release"] = {"cmd": "Cmd"}
import later_release, cmd
assert isinstance(later_release.Shell(), cmd.Cmd)
"""


def test_a_skipped_module_is_imported_once_it_is_used(tmp_path: Path) -> None:
    (tmp_path / "library.py").write_text(LIBRARY)
    (tmp_path / "later_release.py").write_text(LATER_RELEASE)
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
