"""Builds the native part with AddressSanitizer and UndefinedBehaviorSanitizer.

They end a process at the first byte that it reads or writes out of bounds, and so does an
assertion that fails.
"""

import fcntl
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from tests.native.building import HOOK_SOURCES, HOOKS, MODULE_OPTIONS, NATIVE, SUFFIX, build
from tests.peers.harness.child import REPOSITORY

OPTIONS = [
    *("-g1", "-O0", "-Wall", "-Wextra", "-Werror"),
    *("-fsanitize=address,undefined", "-fno-sanitize-recover", "-fno-omit-frame-pointer"),
]

ASAN_OPTIONS = [
    "detect_leaks=0",  # Python leaves much for the system to free.
    "allocator_release_to_os_interval_ms=-1",  # Freed pages are soon needed again.
    # Recording where each block was allocated takes a quarter of the time. For such a report set
    # ASAN_OPTIONS=malloc_context_size=30 in the environment.
    "malloc_context_size=0",
]


def copy_source(copy: Path) -> Path:
    """Copy the source without the compiled part, and return the copy."""
    ignored = shutil.ignore_patterns("*.so", "*.pyc.*", "node_modules")  # half-written bytecode
    for name in ("meshlb", "protocol", "tests"):
        shutil.copytree(REPOSITORY / name, copy / name, ignore=ignored)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(REPOSITORY / name, copy)
    return copy


def _compile(copy: Path) -> None:
    """Build both modules. Python's headers and the files that they share are compiled once."""
    gcc = ["gcc", *OPTIONS, *MODULE_OPTIONS]
    (copy / "precompiled.h").write_text('#include "prelude.h"\n')
    subprocess.run([*gcc, "precompiled.h"], cwd=copy, check=True)

    @cache
    def object_file(source: Path) -> Path:
        made = source.with_suffix(".o")
        argv = [*gcc, "-include", "precompiled.h", "-c", source, "-o", made]
        subprocess.run(argv, cwd=copy, check=True)
        return made

    sources = sorted(path.relative_to(copy) for path in (copy / NATIVE).rglob("*.c"))
    build(copy, NATIVE.with_name(f"_fast_path{SUFFIX}"), map(object_file, sources), gcc)
    build(copy, HOOKS, map(object_file, HOOK_SOURCES), gcc)


def run_folder(folders: pytest.TempPathFactory) -> Path:
    """Return the temporary folder that all processes of this run of pytest share."""
    own = folders.getbasetemp()
    return own.parent if own.name.startswith("popen-") else own  # xdist adds a level.


def shared_build(folder: Path) -> tuple[Path, dict[str, str]]:
    """Return a copy of the source, compiled once in `folder`, and the variables that it needs."""
    if shutil.which("gcc") is None:
        pytest.skip("gcc is not installed")
    folder.mkdir(parents=True, exist_ok=True)
    copy = folder / "sanitized"
    variables = _variables(copy)
    with (folder / "sanitized.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (copy / HOOKS).exists():  # It is built last.
            shutil.rmtree(copy, ignore_errors=True)
            _compile(copy_source(copy))
    return copy, variables


def _variables(copy: Path) -> dict[str, str]:
    return {
        "LD_PRELOAD": " ".join(map(_library, ("libasan.so", "libubsan.so"))),
        "ASAN_OPTIONS": ":".join([*ASAN_OPTIONS, os.getenv("ASAN_OPTIONS", "")]),
        # Hypothesis caches the constants of each module and its tables of Unicode there.
        "HYPOTHESIS_STORAGE_DIRECTORY": str(REPOSITORY / ".hypothesis"),
        "PYTHONMALLOC": "malloc",  # Python's own allocator would hide the ends of small blocks.
        "PYTHONPATH": str(copy),
    }


def _library(name: str) -> str:
    """Return the path of one of gcc's libraries."""
    argv = ["gcc", f"-print-file-name={name}"]
    path = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.strip()
    if not os.path.isabs(path):
        pytest.skip(f"gcc has no {name}")
    return path
