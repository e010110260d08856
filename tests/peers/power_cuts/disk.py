"""A real file system whose writes are recorded, and what a power cut at any flush leaves of it.

Like any disk with a cache, this one keeps all that was flushed, and any part of what was written
since. It tears no block of 4 KiB.
"""

import struct
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.power_cuts import recorder
from tests.peers.power_cuts.recorder import BLOCK_BYTES, FLUSHED, RECORD

MKFS_OPTIONS = {"ext4": ["-b4096", "-Elazy_itable_init=0,lazy_journal_init=0"], "xfs": []}

LMDB_PAGE = struct.Struct("<QHHHHI")
LMDB_MAGIC, LMDB_BRANCH, LMDB_LEAF = 0xBEEFC0DE, 1, 2


class Block(NamedTuple):
    offset: int
    content: bytes

    @property
    def is_lmdb_page(self) -> bool:
        """Whether it begins like a meta page of LMDB, or like a page of a tree."""
        number, pad, flags, lower, upper, magic = LMDB_PAGE.unpack_from(self.content)
        is_in_tree = flags in (LMDB_BRANCH, LMDB_LEAF) and 16 < lower <= upper < BLOCK_BYTES
        return number < 1 << 20 and not pad and (is_in_tree or magic == LMDB_MAGIC)


class Flush(NamedTuple):
    """A flush, and the blocks that were only in the disk's cache until then."""

    at: float
    blocks: list[Block]


def run(*argv: str | Path) -> None:
    subprocess.run(argv, check=True)


def probe(need: str, *argv: str | Path) -> None:
    """Run a command, and skip if this machine refuses it."""
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"{need}: {done.stderr.strip()}")


def write(image: Path, blocks: Iterable[Block]) -> None:
    with image.open("r+b") as file:
        for offset, content in blocks:
            file.seek(offset)
            file.write(content)


class RecordedDisk:
    """A file system that is mounted at `folder`, with its images in `scratch`."""

    def __init__(self, kind: str, folder: Path, scratch: Path) -> None:
        require(f"mkfs.{kind}")
        self.flushes: list[Flush] = []
        self._folder, self._scratch = folder, scratch
        self._flushed, self._flushes_applied = scratch / "flushed", 0
        folder.mkdir(parents=True)
        run("truncate", "--size=512M", self._flushed)
        run(tool(f"mkfs.{kind}"), "-q", *MKFS_OPTIONS[kind], self._flushed)
        probe(f"no loop device with {kind}", "mount", "-o", "loop", self._flushed, folder)
        run("umount", folder)
        run("fallocate", "--dig-holes", self._flushed)

    @contextmanager
    def mounted(self, image: Path) -> Iterator[None]:
        def unmount() -> bool:
            argv = ["umount", str(self._folder)]
            return not subprocess.run(argv, capture_output=True, check=False).returncode

        run("mount", "-o", "loop", image, self._folder)
        try:
            yield
        finally:
            wait_until(unmount, "the last process has left the disk")

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Mount the empty file system, and fill `flushes` after the block."""
        live, device, log = (self._scratch / name for name in ("live", "device", "writes"))
        run("cp", self._flushed, live)
        device.touch()
        argv = [PYTHON, recorder.__file__, str(live), str(device), str(log)]
        server = Child("recorder", argv, self._scratch / "recorder.log")
        server.start()
        wait_until(lambda: not server.is_running or "mounted" in server.output(), "FUSE is mounted")
        if not server.is_running:
            pytest.skip(f"no FUSE: {server.output().splitlines()[-1]}")
        try:
            with self.mounted(device):
                yield
        finally:
            run("umount", "--lazy", device)
            server.kill()
        self.flushes = [*_flushes_in(log)]

    def cut(self, number: int, kept: Iterable[Block], image: Path) -> None:
        """Make the image after a cut during flush `number`; numbers must not go down."""
        assert number >= self._flushes_applied
        done = self.flushes[self._flushes_applied : number]
        write(self._flushed, (block for flush in done for block in flush.blocks))
        self._flushes_applied = number
        run("cp", "--remove-destination", self._flushed, image)
        write(image, kept)


def _flushes_in(log: Path) -> Iterator[Flush]:
    blocks: list[Block] = []
    with log.open("rb") as file:
        while head := file.read(RECORD.size):
            at, offset, length = RECORD.unpack(head)
            for start in range(0, length, BLOCK_BYTES):
                blocks.append(Block(offset + start, file.read(min(BLOCK_BYTES, length - start))))
            if offset == FLUSHED and blocks:
                yield Flush(at, blocks)
                blocks = []
