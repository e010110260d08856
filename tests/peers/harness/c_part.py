"""The C part of a release, a commit or another checkout, built once and cached."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from tests.own_network import machine_network
from tests.peers.harness.child import PYTHON, REPOSITORY

BUILDS = REPOSITORY / ".pytest_cache" / "gate"


@cache
def _ask(python: str, expression: str) -> str:
    program = f"import sys, sysconfig; print({expression})"
    return subprocess.check_output([python, "-Ic", program], text=True).strip()


def module_path(python: str) -> Path:
    """Return where a program has the C part that was compiled for `python`."""
    suffix = _ask(python, "sysconfig.get_config_var('EXT_SUFFIX')")
    return Path("meshlb/proxy", f"_fast_path{suffix}")


def can_compile(python: str = PYTHON) -> bool:
    """Return whether this machine has a C compiler and the headers of `python`."""
    headers = Path(_ask(python, "sysconfig.get_path('include')"))
    return bool(shutil.which("cc")) and (headers / "Python.h").exists()


def module_of(name: str, source: Path, python: str) -> Path:
    """Return the module that is compiled for `python` from the C files in `source`."""
    BUILDS.mkdir(parents=True, exist_ok=True)
    with (BUILDS / "lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        return _installed_module(source, python) or _built_module(name, source, python)


def add_module(name: str, source: Path, site: Path, python: str = PYTHON) -> None:
    """Give the program in `site` the C part of `source`, unless nothing can be compiled here."""
    module = site / module_path(python)
    if can_compile(python) and not module.exists():
        half = site / f"module.{os.getpid()}"  # Other tests may be copying the program.
        shutil.copy(module_of(name, source, python), half)
        half.replace(module)


def _build_inputs(source: Path) -> list[Path]:
    return [source / "setup.py", *sorted((source / "meshlb").rglob("*.[ch]"))]


def _digest(source: Path, python: str) -> str:
    compiler = subprocess.check_output(["cc", "--version"], text=True)
    files = [(str(path.relative_to(source)), path.read_bytes()) for path in _build_inputs(source)]
    inputs = (_ask(python, "sys.version"), compiler, os.getenv("CC"), os.getenv("CFLAGS"), files)
    return hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]


def _installed_module(source: Path, python: str) -> Path | None:
    """Return the module of this checkout, if it is up to date and `source` has the same C part."""
    module = REPOSITORY / module_path(PYTHON)
    changed_at = max(path.stat().st_mtime for path in _build_inputs(REPOSITORY))
    is_current = module.exists() and module.stat().st_mtime >= changed_at
    is_same = _digest(source, python) == _digest(REPOSITORY, PYTHON)
    return module if is_current and is_same else None


def _built_module(name: str, source: Path, python: str) -> Path:
    """Let pip build the module, as `make` does, so that both get the same compiler options."""
    module = BUILDS / f"{_digest(source, python)}.so"
    if module.exists():
        return module
    print(f"Compiling the C part of {name}; this takes a minute", flush=True)
    with tempfile.TemporaryDirectory(dir=BUILDS) as folder, machine_network():
        copy, target = Path(folder, "source"), Path(folder, "installed")
        ignored = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(source / "meshlb", copy / "meshlb", ignore=ignored)
        for file in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
            shutil.copy(source / file, copy)
        pip = [PYTHON, "-m", "pip", "--python", python]
        built = subprocess.run(
            [*pip, "install", "--no-deps", "--no-compile", "--target", target, copy],
            env=os.environ | {"MESHLB_NATIVE": "1"},
            capture_output=True,
            text=True,
            check=False,
        )
        if built.returncode:
            raise SystemExit(f"pip cannot compile the C part of {name}:\n{built.stderr[-2000:]}")
        return (target / module_path(python)).replace(module)
