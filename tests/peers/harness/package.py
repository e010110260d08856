"""The Debian package that `make deb` has built, later versions of it, and that of 0.10.0."""

import fcntl
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.own_network import machine_network
from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import RELEASES, with_bytecode


def shipped_package() -> Path:
    """Return the newest package in `dist`."""
    require("dpkg-deb")
    found = sorted(REPOSITORY.glob("dist/meshlb_*.deb"), key=lambda path: path.stat().st_mtime)
    if not found:
        pytest.skip("there is no package: say `make deb`")
    return found[-1]


def built_package() -> Path:
    """Return the same package without compression, which costs seconds at each installation."""
    shipped = shipped_package()
    plain = REPOSITORY / "build" / "uncompressed.deb"
    if not plain.exists() or plain.stat().st_mtime_ns != shipped.stat().st_mtime_ns:
        _decompress(shipped, plain)
    return plain


def package_of_0_10_0() -> Path:
    """Return that release's package, as its own script builds it; the first call takes minutes.

    Call this outside of a test's network, because the script downloads libraries.
    """
    require("dpkg-deb", "gcc", "strip", "/usr/bin/python3-config")
    source = with_bytecode(RELEASES["0.10.0"])
    plain = REPOSITORY / "build" / "meshlb_0.10.0.deb"
    plain.parent.mkdir(exist_ok=True)
    with plain.with_suffix(".lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        if not plain.exists():
            with tempfile.TemporaryDirectory() as folder, machine_network():
                copy = Path(folder, "source")
                shutil.copytree(source, copy, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
                subprocess.run([copy / "docker/debian/build"], check=True)
                _decompress(next(copy.glob("dist/*.deb")), plain)
    return plain


def _decompress(package: Path, target: Path) -> None:
    require("ar", "xz")
    target.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        script = 'ar x "$0"; xz -d *.xz; ar rc new debian-binary control.tar data.tar'
        subprocess.run(["sh", "-ec", script, package], cwd=folder, check=True)
        shutil.copystat(package, f"{folder}/new")
        Path(folder, "new").replace(target)


def later_version(
    package: Path, folder: Path, version: str, change: Callable[[Path], None] = lambda program: None
) -> Path:
    """The package as a later `version`; `change` gets the folder of its program."""
    content = folder / version
    subprocess.run(["dpkg-deb", "--raw-extract", package, content], check=True)
    (program,) = content.glob("usr/lib/meshlb/program/lib/python3*/site-packages/meshlb")
    (program / "_revision.py").write_text(f'REVISION = "{version}"\n')
    change(program)
    control = content / "DEBIAN/control"
    lines = control.read_text().splitlines(keepends=True)
    control.write_text(
        "".join(f"Version: {version}\n" if line.startswith("Version:") else line for line in lines)
    )
    made = folder / f"meshlb_{version}.deb"
    command = ["dpkg-deb", "--root-owner-group", "-Znone", "--build", content, made]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(content)
    return made
