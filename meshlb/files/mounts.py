"""Reads the kernel's table of mounted file systems; see proc_pid_mounts(5)."""

import os
import re
from collections.abc import Iterator
from pathlib import Path


def mounts_in(table: Path) -> Iterator[tuple[Path, str]]:
    """Yield each mount point in a file such as /proc/mounts, with the type of its file system.

    Raises:
        OSError: the file cannot be read.
    """
    for line in table.read_bytes().split(b"\n")[:-1]:
        _, escaped_path, fs_type, *_ = line.split(b" ")
        # The kernel writes a space, tab, line feed or backslash as an octal escape.
        path = re.sub(rb"\\([0-3][0-7]{2})", lambda match: bytes([int(match[1], 8)]), escaped_path)
        yield Path(os.fsdecode(path)), os.fsdecode(fs_type)
