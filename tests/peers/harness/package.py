"""The Debian package that `make deb` has built, and later versions of it."""

import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY


def shipped_package() -> Path:
    """Return the newest package in `dist`."""
    require("dpkg-deb")
    found = sorted(REPOSITORY.glob("dist/meshlb_*.deb"), key=lambda path: path.stat().st_mtime)
    if not found:
        pytest.skip("there is no package: say `make deb`")
    return found[-1]


def built_package() -> Path:
    """Return the same package without compression, which costs seconds at each installation."""
    require("ar", "xz")
    shipped = shipped_package()
    plain = REPOSITORY / "build" / "uncompressed.deb"
    if not plain.exists() or plain.stat().st_mtime_ns != shipped.stat().st_mtime_ns:
        plain.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=plain.parent) as folder:
            script = 'ar x "$0"; xz -d *.xz; ar rc new debian-binary control.tar data.tar'
            subprocess.run(["sh", "-ec", script, shipped], cwd=folder, check=True)
            shutil.copystat(shipped, f"{folder}/new")
            Path(folder, "new").replace(plain)
    return plain


def later_version(
    package: Path, folder: Path, version: str, change: Callable[[Path], None] = lambda program: None
) -> Path:
    """The package as a later `version`; `change` gets the folder of its program."""
    content = folder / version
    subprocess.run(["dpkg-deb", "--raw-extract", package, content], check=True)
    (program,) = content.glob("usr/lib/meshlb/lib/python3*/site-packages/meshlb")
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
