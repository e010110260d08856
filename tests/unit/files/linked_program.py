"""Runs a program whose installation the test can replace."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import meshlb

PACKAGE = Path(meshlb.__file__).parent

BEGIN = """
import importlib, importlib.util, os, pkgutil, subprocess, sys
sys.path[:0] = sys.argv[1:]
import meshlb
from meshlb.files import kept_imports, kept_program

def uninstall():
    for link in sys.argv[1:]:
        os.unlink(link)
    importlib.invalidate_caches()
"""


def output_of(program: str, folder: Path, *first: Path) -> str:
    """Run a program that reaches meshlb and its libraries only through links in `folder`."""
    places = [*first, PACKAGE.parent, Path(sysconfig.get_path("purelib"))]
    links = [folder / f"link-{number}" for number in range(len(places))]
    for link, place in zip(links, places, strict=True):
        link.symlink_to(place)
    command = [sys.executable, "-I", "-S", "-c", BEGIN + program, *map(str, links)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
