"""Reads a store of pins from another process, as a worker does."""

import subprocess
import sys
from pathlib import Path


class OtherProcess:
    """A reader in a process of its own: LMDB opens an environment once a process."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        program = [sys.executable, "-m", "tests.fakes.pin_reader", str(directory), *arguments]
        self.child = subprocess.Popen(
            program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        )

    def get(self, key: bytes) -> str:
        """The backend and epoch of the record; `none` where there is none."""
        assert self.child.stdin is not None
        assert self.child.stdout is not None
        self.child.stdin.write(key.hex() + "\n")
        return self.child.stdout.readline().strip()

    def end(self) -> None:
        assert self.child.stdin is not None
        assert self.child.stdout is not None
        self.child.stdin.close()
        self.child.stdout.close()
        self.child.wait()
