"""A whole Debian machine: a copy of this system, booted by systemd, with a network of its own.

Owns its start, commands in it, and its end. What is installed there is gone with it.
"""

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.network import Host

SYSTEMD: Final = Path("/lib/systemd/systemd")
BOOT: Final = Path(__file__).with_name("boot_machine.sh")
COMMAND_S_MAX: Final = 600
PATHS: Final = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"


class Machine(Child):
    """One machine; tests that need one are skipped where it cannot be."""

    _has_any_booted = False
    """Whether this system has shown that it can boot one; a failure is then no reason to skip."""

    def __init__(self, name: str, host: Host, folder: Path) -> None:
        require("unshare", "nsenter", "setpriv")
        if os.geteuid() != 0 or not SYSTEMD.exists():
            pytest.skip("a machine takes root, and systemd")
        folder.mkdir()
        self.host, self.folder = host, folder
        self._place = folder / "machine"
        self._place.mkdir()
        argv = ["unshare", "--mount", str(BOOT), str(self._place), name]
        super().__init__(name, argv, folder / "log", place=host)

    def boot(self) -> None:
        """Start it, and wait until commands find its systemd."""
        self.host.ip("route replace default dev eth0")  # As if the Internet was behind it.
        self.start()
        wait_until(lambda: not self.is_running or self._is_up(), f"{self.name} is up")
        if not self.is_running:
            assert not Machine._has_any_booted, f"{self.name} did not boot: {self.output()}"
            pytest.skip(f"no machine can be booted here: {self.output().strip()}")
        Machine._has_any_booted = True

    def _is_up(self) -> bool:
        if self._first() is None:
            return False
        state = self.execute("systemctl", "is-system-running").stdout.strip()
        return state in ("running", "degraded")  # A unit of this system may not work in a copy.

    def _first(self) -> int | None:
        """Its first process, as this system knows it."""
        pid = self.pid
        for _ in range(2):  # The script, `unshare`, systemd.
            children = Path(f"/proc/{pid}/task/{pid}/children")
            found = children.read_text().split() if children.exists() else []
            if not found:
                return None
            pid = int(found[0])
        return pid

    def entry(self) -> list[str]:
        """Return the words that make the command after them run there, as root."""
        inside = ["nsenter", f"--target={self._first()}", "--all", "--root", "--wdns=/"]
        return [*inside, "env", "-i", PATHS, "HOME=/", "LANG=C.UTF-8"]

    def path(self, absolute: str) -> Path:
        """Return the path at which the test finds a file of the machine."""
        return Path(f"/proc/{self._first()}/root{absolute}")

    def execute(self, *argv: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command there as root, whatever its end."""
        return subprocess.run(
            [*self.entry(), *argv],
            input=text or "",
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
        )

    def tries(self, *argv: str) -> bool:
        """Whether a command there ends well."""
        return self.execute(*argv).returncode == 0

    def says(self, *argv: str, text: str | None = None, status: int = 0) -> str:
        """What a command there prints; it has to end with `status`."""
        done = self.execute(*argv, text=text)
        assert done.returncode == status, f"{' '.join(argv)}: {done.stdout}{done.stderr}"
        return done.stdout

    def meshlb(self, words: str) -> str:
        """What a command of meshlb prints there."""
        return self.says("meshlb", *words.split())

    def put(self, source: Path, target: str) -> None:
        """Copy a file there."""
        with source.open("rb") as file:
            write = ["dd", f"of={target}", "bs=1M", "status=none"]
            subprocess.run([*self.entry(), *write], stdin=file, check=True)

    def output(self) -> str:
        """Its log, and that of the node."""
        log = super().output()
        if self.is_running and self._first() is not None:
            log += self._journal()
        return log

    def _journal(self) -> str:
        return self.execute("journalctl", "--no-pager", "--output=cat", "--unit=meshlb").stdout

    def kill(self) -> None:
        """Switch it off; the journal moves to its log, which is searched for contained bugs."""
        if self.is_running and (first := self._first()) is not None:
            with self.log.open("a") as log:
                log.write(f"\n{self._journal()}")
            os.kill(first, signal.SIGKILL)
            self.wait()
        super().kill()
        shutil.rmtree(self._place, ignore_errors=True)
