"""The two programs that the gate compares: releases, commits or checkouts, with their C parts."""

import compileall
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.peers.harness import history
from tests.peers.harness.child import PYTHON, REPOSITORY

MODULE = Path("meshlb/proxy", "_fast_path" + sysconfig.get_config_var("EXT_SUFFIX"))
BUILDS = REPOSITORY / ".pytest_cache" / "gate"


@dataclass(frozen=True, slots=True)
class Program:
    """A source tree, and the module that was compiled from its C files."""

    name: str
    source: Path
    module: Path

    @classmethod
    def find(cls, name: str) -> "Program":
        """Return a release, a folder or a commit; build its C part unless that has been done."""
        if name in history.RELEASES:
            source = history.compiled(history.RELEASES[name])
        elif Path(name, "setup.py").exists():
            source = Path(name).resolve()
            compileall.compile_dir(source / "meshlb", quiet=2)
            name = "checkout" if source == REPOSITORY.resolve() else name
        else:
            source = history.compiled(_commit(name))
        return cls(name, source, _installed_module(source) or _built_module(name, source))

    def install(self, folder: Path) -> None:
        """Copy the program, so that releases and checkouts start in the same way."""
        ignored = shutil.ignore_patterns("*.so", "*.pyc.*")  # Others may be writing bytecode.
        shutil.copytree(self.source / "meshlb", folder / "meshlb", ignore=ignored)
        shutil.copy(self.module, folder / MODULE)


def _commit(name: str) -> str:
    argv = ["git", "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"]
    found = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(f"expected a release, a commit or the folder of a checkout; got {name}")
    return found.stdout.strip()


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
    BUILDS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=BUILDS) as folder:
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
