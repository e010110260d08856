"""The C part of a release, a commit or another checkout, built once and cached."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tests.own_network import machine_network
from tests.peers.harness.child import PYTHON, REPOSITORY

MODULE = Path("meshlb/proxy", "_fast_path" + sysconfig.get_config_var("EXT_SUFFIX"))
BUILDS = REPOSITORY / ".pytest_cache" / "gate"


def can_compile() -> bool:
    """Return whether this machine has a C compiler and Python's headers."""
    return bool(shutil.which("cc")) and Path(sysconfig.get_path("include"), "Python.h").exists()


def module_of(name: str, source: Path) -> Path:
    """Return the module that is compiled from the C files in `source`."""
    BUILDS.mkdir(parents=True, exist_ok=True)
    with (BUILDS / "lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        return _installed_module(source) or _built_module(name, source)


def add_module(name: str, source: Path, site: Path) -> None:
    """Give the program in `site` the C part of `source`, unless nothing can be compiled here."""
    if can_compile() and not (site / MODULE).exists():
        half = site / f"module.{os.getpid()}"  # Other tests may be copying the program.
        shutil.copy(module_of(name, source), half)
        half.replace(site / MODULE)


def _build_inputs(source: Path) -> list[Path]:
    return [source / "setup.py", *sorted((source / "meshlb").rglob("*.[ch]"))]


def _digest(source: Path) -> str:
    compiler = subprocess.check_output(["cc", "--version"], text=True)
    files = [(str(path.relative_to(source)), path.read_bytes()) for path in _build_inputs(source)]
    inputs = (sys.version, compiler, os.getenv("CC"), os.getenv("CFLAGS"), files)
    return hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]


def _installed_module(source: Path) -> Path | None:
    """Return the module of this checkout, if it is up to date and `source` has the same C part."""
    module = REPOSITORY / MODULE
    changed_at = max(path.stat().st_mtime for path in _build_inputs(REPOSITORY))
    is_current = module.exists() and module.stat().st_mtime >= changed_at
    return module if is_current and _digest(source) == _digest(REPOSITORY) else None


def _built_module(name: str, source: Path) -> Path:
    """Let pip build the module, as `make` does, so that both get the same compiler options."""
    module = BUILDS / f"{_digest(source)}.so"
    if module.exists():
        return module
    print(f"Compiling the C part of {name}; this takes a minute", flush=True)
    with tempfile.TemporaryDirectory(dir=BUILDS) as folder, machine_network():
        copy, target = Path(folder, "source"), Path(folder, "installed")
        ignored = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(source / "meshlb", copy / "meshlb", ignore=ignored)
        for file in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
            shutil.copy(source / file, copy)
        built = subprocess.run(
            [PYTHON, "-m", "pip", "install", "--no-deps", "--no-compile", "--target", target, copy],
            env=os.environ | {"MESHLB_NATIVE": "1"},
            capture_output=True,
            text=True,
            check=False,
        )
        if built.returncode:
            raise SystemExit(f"pip cannot compile the C part of {name}:\n{built.stderr[-2000:]}")
        return (target / MODULE).replace(module)
