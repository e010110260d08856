"""The two programs that the gate compares: releases, commits or checkouts, with their C parts."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.peers.harness import history
from tests.peers.harness.c_part import module_of, module_path
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.pythons import PYTHON_FILE, python_for_source


@dataclass(frozen=True, slots=True)
class Program:
    """A source tree, its Python, and the module that was compiled from its C files."""

    name: str
    source: Path
    python: str
    module: Path

    @classmethod
    def find(cls, name: str) -> Program:
        """Return a release, a folder or a commit; build its C part unless that has been done."""
        if name in history.RELEASES:
            source = history.compiled(history.RELEASES[name])
        elif Path(name, "setup.py").exists():
            source = Path(name).resolve()
            name = "checkout" if source == REPOSITORY.resolve() else name
        else:
            source = history.compiled(_commit(name))
        python = python_for_source(source)
        subprocess.run([python, "-m", "compileall", "-qq", source / "meshlb"], check=True)
        return cls(name, source, python, module_of(name, source, python))

    def install(self, folder: Path) -> None:
        """Copy the program, so that releases and checkouts start in the same way."""
        ignored = shutil.ignore_patterns("*.so", "*.pyc.*")  # Others may be writing bytecode.
        shutil.copytree(self.source / "meshlb", folder / "meshlb", ignore=ignored)
        shutil.copy(self.module, folder / module_path(self.python))
        (folder / PYTHON_FILE).write_text(f"{self.python}\n")


def _commit(name: str) -> str:
    argv = ["git", "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"]
    found = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(f"expected a release, a commit or the folder of a checkout; got {name}")
    return found.stdout.strip()
