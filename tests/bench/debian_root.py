"""Runs a bench in a root of Debian 13 where the machine has another release.

A bench of TLS needs that: unpacked rivals bring their own OpenSSL, but meshlb would use the
machine's. The root is the folder `BENCH_ROOT`, by default one below `.bench`; `.ci/debian` makes it
if it is missing. Each checkout has its own copy in it, which is updated before every run.
`BENCH_ROOT=none` runs the bench on the machine itself, and so does `BENCH_RIVALS=installed`.
"""

import filecmp
import hashlib
import os
import platform
import shlex
import shutil
import ssl
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.bench.rivals import RELEASE, are_installed_ones
from tests.peers.harness.child import REPOSITORY

DEBIAN = REPOSITORY / ".ci" / "debian"
DEFAULT_ROOT = REPOSITORY / ".bench" / f"{RELEASE}-root"
USER = "tests"

COPIED = ".copied"
"""The file in a copy that lists what came from the checkout."""


def enter(name: str, arguments: Sequence[str]) -> None:
    """Replace this process by the same bench in the root; return if it is to run here."""
    if platform.freedesktop_os_release().get("VERSION_CODENAME") == RELEASE:
        return
    named = os.environ.get("BENCH_ROOT")
    if named == "none" or are_installed_ones() or os.geteuid():
        return
    root = Path(named or DEFAULT_ROOT).resolve()
    if not root.exists():
        _make(root)
    home = root / "home" / USER
    if not home.is_dir():
        raise SystemExit(f"{root} was not made by .ci/debian; set BENCH_ROOT to a new folder")
    copy = home / f"bench-{hashlib.sha256(bytes(REPOSITORY)).hexdigest()[:8]}"
    update_copy(REPOSITORY, copy)
    print(f"running in {copy}", flush=True)
    make = ["make", "--silent", "-C", f"/{copy.relative_to(root)}", "bench", f"BENCH={name}"]
    run = [str(DEBIAN), "run", str(root), USER, *make, f"BENCH_ARGS={shlex.join(arguments)}"]
    os.execv(DEBIAN, run)


def describe() -> str:
    """Return what meshlb runs on, with a warning if the rivals run on something else."""
    system = platform.freedesktop_os_release()
    text = f"meshlb runs on Python {platform.python_version()} and {ssl.OPENSSL_VERSION}"
    if system.get("VERSION_CODENAME") == RELEASE or are_installed_ones():
        return text
    return (
        f"WARNING: this is {system['PRETTY_NAME']}, not Debian 13: {text}, so the ratios also "
        "compare libraries. As root, and unless BENCH_ROOT=none, the bench runs in a root of "
        "Debian 13."
    )


def update_copy(checkout: Path, copy: Path) -> None:
    """Make `copy` like the checkout, for the owner of its parent; keep what was built in it.

    Only a changed file gets a new time, so that `make` compiles exactly when it has to.
    """
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.check_output(listing, cwd=checkout, text=True).split("\0")
    names = {name for name in listed if (checkout / name).is_file()}
    earlier = (copy / COPIED).read_text().splitlines() if (copy / COPIED).exists() else []
    for name in set(earlier) - names:
        (copy / name).unlink(missing_ok=True)
    owner = copy.parent.stat()
    for name in names:
        source, target = checkout / name, copy / name
        if target.exists() and filecmp.cmp(source, target, shallow=False):
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
        for each in (Path(name), *Path(name).parents):
            os.chown(copy / each, owner.st_uid, owner.st_gid)
    (copy / COPIED).write_text("\n".join(names))


def _make(root: Path) -> None:
    print(f"making a root of Debian 13 in {root}; that takes some minutes, once", flush=True)
    unfinished = root.with_name(f"{root.name}.unfinished")
    root.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run([DEBIAN, "remove", unfinished], check=True)
    if subprocess.run([DEBIAN, "make", unfinished, RELEASE], check=False).returncode:
        raise SystemExit("cannot make the root; install mmdebstrap, or set BENCH_ROOT=none")
    subprocess.run([DEBIAN, "run", unfinished, "root", ".ci/tools"], check=True)
    unfinished.rename(root)
