"""Says which Python runs a program: an earlier release gets the Python and libraries of its time.

0.10.0 runs on Python 3.11, as it does for its users, and the checkout on the Python of the tests.
A release names its interpreter in the file `PYTHON_FILE` inside its package, so every copy of it
keeps that interpreter. An upgrade in place changes the Python with the program, by the link
`upgrade-to` that the standalone archive also uses.
"""

import fcntl
import hashlib
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.own_network import machine_network
from tests.peers.harness.loaded import REPOSITORY

PYTHON_FILE: Final = Path("meshlb", ".python")
ENVIRONMENTS: Final = REPOSITORY / ".pytest_cache" / "pythons"

_START_INSTALLED: Final = """\
#!/bin/sh
python={default}
if [ -e {file} ]; then read -r python < {file}; fi
exec "$python" -m meshlb "$@"
"""


def python_of(folder: Path) -> str:
    """Return the interpreter for `python -m meshlb` in `folder`."""
    if (folder / PYTHON_FILE).exists():
        return (folder / PYTHON_FILE).read_text().strip()
    is_copy = folder != REPOSITORY and (folder / "meshlb").is_dir()
    return _python_of_copies() if is_copy else sys.executable


def python_for_source(source: Path) -> str:
    """Return the oldest Python that a source tree supports, with the libraries that it locks.

    That is the Python of the tests, unless the tree is older. The test is skipped if the machine
    lacks the older Python.
    """
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    version = project["requires-python"].removeprefix(">=")
    if version == sysconfig.get_python_version():
        return _python_of_copies()
    # Debian's own comes first, because the PATH may have a wrapper that only names this version.
    base = shutil.which(f"python{version}", path="/usr/bin") or shutil.which(f"python{version}")
    if base is None:
        pytest.skip(f"an earlier release runs on python{version}, which is not installed")
    lock = source / "requirements-dev.lock"

    def install_libraries(python: Path) -> None:
        pip = [sys.executable, "-m", "pip", "--python", str(python), "install", "--quiet"]
        with machine_network():
            subprocess.run([*pip, "--constraint", lock, *project["dependencies"]], check=True)

    digest = hashlib.sha256(lock.read_bytes()).hexdigest()[:16]
    _python_of_copies()  # An upgrade to the checkout needs it.
    return _environment(f"{version}-{digest}", base, install_libraries)


def _python_of_copies() -> str:
    """Return the Python and libraries of the tests, in an environment that has `upgrade-to`."""

    def share_libraries(python: Path) -> None:
        libraries = Path(sysconfig.get_path("purelib", vars={"base": python.parents[1]}))
        (libraries / "tests.pth").write_text(
            f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
        )

    return _environment(_name_for_copies(), sys.executable, share_libraries)


def _name_for_copies() -> str:
    return "checkout-" + hashlib.sha256(f"{sys.prefix} {sys.version}".encode()).hexdigest()[:16]


def _environment(name: str, base: str, fill: Callable[[Path], None]) -> str:
    """Return the interpreter of a virtual environment, which is made once per checkout."""
    folder = ENVIRONMENTS / name
    python, link = folder / "bin" / "python", folder / "upgrade-to"
    ENVIRONMENTS.mkdir(parents=True, exist_ok=True)
    with (ENVIRONMENTS / f"{name}.lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        if not link.exists():  # It is made last, so an interrupted run leaves none.
            subprocess.run([base, "-m", "venv", "--clear", "--without-pip", folder], check=True)
            fill(python)
            default = shlex.quote(str(ENVIRONMENTS / _name_for_copies() / "bin" / "python"))
            script = folder / "bin" / "start-installed"
            script.write_text(_START_INSTALLED.format(default=default, file=PYTHON_FILE))
            script.chmod(0o755)
            link.symlink_to(script)
    return str(python)
