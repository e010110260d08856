"""Disks that do as a test says.

A small one is in a mount namespace, and gone with its holder.
"""

import os
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import Child, wait_until

_PRIVATELY = ("unshare", "--mount", "--propagation", "private")

_MOUNT = {
    "tmpfs": 'mount -t tmpfs -o size="$1" tmpfs "$2"',
    "file": 'truncate -s "$1" "$2.image" && "mkfs.$3" -q "$2.image"'
    ' && mount -o loop "$2.image" "$2"',
}


_HANGING = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

int fdatasync(int file) {
    while (access(getenv("HANGS_WHILE"), F_OK) == 0)
        usleep(1000);
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(file);
}
"""


class HangingDisk:
    """A disk that ends no flush within a `with` block."""

    def __init__(self, folder: Path) -> None:
        """Make what stands in for the system's function, in `folder`."""
        require("cc")
        self._library, self._mark = folder / "hanging.so", folder / "hangs"
        source = folder / "hanging.c"
        source.write_text(_HANGING)
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self._library, source, "-ldl"], check=True)

    def use(self, child: Child) -> None:
        """Have it be that of `child` from its next start on."""
        child.set_environment(LD_PRELOAD=str(self._library), HANGS_WHILE=str(self._mark))

    def __enter__(self) -> None:
        self._mark.touch()

    def __exit__(self, *exception: object) -> None:
        self._mark.unlink()


class DiskCall(NamedTuple):
    """A call of the C library that holds up an event loop for as long as a disk takes."""

    name: str
    path: str
    frames: tuple[str, ...]
    """The callers as `folder/file.py:function`, the innermost first."""


@cache
def _caller(frame: str) -> str:
    return ":".join(re.findall(r"['/]((?:\w+/)?[^'/]+)', line \S+ code (.+)>", frame)[0])


class WatchedDisk:
    """A slow disk that notes the calls of event loops; all other calls hang in a `with` block."""

    def __init__(self, folder: Path) -> None:
        require("cc")
        folder.mkdir()
        self._folder, source = folder, Path(__file__).with_name("disk_watch.c")
        options = ["-shared", "-fPIC", f'-DFOLDER="{folder}"', "-o", folder / "watch.so"]
        subprocess.run(["cc", *options, source, "-ldl"], check=True)

    def begin(self) -> None:
        """Note calls from now on."""
        (self._folder / "calls").touch()

    def use(self, child: Child) -> None:
        """Watch `child` and its processes from its next start on."""
        child.set_environment(LD_PRELOAD=str(self._folder / "watch.so"))

    def calls(self) -> set[DiskCall]:
        """Return the calls so far."""
        found = set()
        for line in (self._folder / "calls").read_text().split("\n")[:-1]:
            name, path, *frames = line.split("\t")
            found.add(DiskCall(name, path, tuple([_caller(it.partition(",")[2]) for it in frames])))
        return found

    def __enter__(self) -> None:
        (self._folder / "hangs").touch()

    def __exit__(self, *exception: object) -> None:
        (self._folder / "hangs").unlink()


class SmallDisk:
    """Mounted at `folder`, and seen there by the processes that are started on it alone."""

    def __init__(self, folder: Path, *, size: str, kind: str = "tmpfs") -> None:
        """Mount a file system of a kind; skip the test where that cannot be."""
        require("unshare", "nsenter")
        if kind != "tmpfs":
            require(f"mkfs.{kind}")
        folder.mkdir(parents=True, exist_ok=True)
        mount = _MOUNT.get(kind, _MOUNT["file"]) + " && echo mounted && exec sleep infinity"
        self._holder = Child(
            "disk",
            [*_PRIVATELY, "sh", "-c", mount, "sh", size, str(folder), kind],
            folder.parent / "disk.log",
        )
        self._holder.start()
        wait_until(
            lambda: not self._holder.is_running or "mounted" in self._holder.output(), "the mount"
        )
        if not self._holder.is_running:
            pytest.skip(f"no disk can be mounted here: {self._holder.output().strip()}")
        self.path = Path(f"/proc/{self._holder.pid}/root{folder}")
        """The disk as this process sees it."""
        self._filler = self.path / "filler"

    def use(self, child: Child) -> None:
        """Have `child` see the disk from its next start on."""
        child.mounts = f"/proc/{self._holder.pid}/ns/mnt"

    def fill(self) -> None:
        """Leave no room."""
        with self._filler.open("ab", buffering=0) as file:
            for size in (65_536, 4_096, 1):
                try:
                    while True:
                        file.write(os.urandom(size))
                except OSError:
                    continue
        self.write_back()

    def write_back(self) -> None:
        """What the kernel does by itself from time to time: each page has to find room then."""
        subprocess.run(["sync", "--file-system", str(self.path)], check=False)

    def fail(self) -> None:
        """Make it read-only, as the kernel does after an error."""
        inside = ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt"]
        folder = str(self.path).partition("/root")[2]
        subprocess.run([*inside, "mount", "-o", "remount,abort", folder], check=False)

    def lose_power(self) -> None:
        """Have it hold what had reached it by now, and no more; for one that is kept in a file.

        Whoever uses it must have ended.
        """
        cut = 'cp "$0.image" "$0.left" && umount "$0" && mv "$0.left" "$0.image"'
        cut += ' && mount -o loop "$0.image" "$0"'
        folder = str(self.path).partition("/root")[2]
        inside = ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt"]
        subprocess.run([*inside, "sh", "-c", cut, folder], check=True)

    def free(self) -> None:
        """Give the room back."""
        os.unlink(self._filler)

    def close(self) -> None:
        """Let the disk go with the last process that uses it."""
        self._holder.kill()
