"""One process of ours: started, watched, killed by its own pid, its output kept in a file."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, ClassVar

from tests import contained_bugs
from tests.peers.harness.loaded import REPOSITORY, Forked, Loader, can_fork
from tests.peers.harness.place import LOOPBACK, Place
from tests.peers.harness.pythons import python_of

PYTHON = sys.executable

HISTORY = REPOSITORY / ".pytest_cache" / "history"
"""The folder of the earlier releases that all tests share, and that none may change."""

PATIENCE_S = 180.0
"""How long to wait for what must happen: a machine may be many times slower than another."""

READ_AT_THE_START = ("LD_PRELOAD", "MESHLB_NATIVE", "FAKETIME_", "NO_FAKE_")
"""The beginnings of the variables that a loader must have before it loads anything."""

IDLE_LOADERS_MAX = 2
"""How many special loaders are kept for later tests; each takes some 100 MB."""

LOOK_S_MIN, LOOK_S_MAX = 0.05, 0.5
"""The pause between two looks at what is waited for."""

PATIENT_SHARE = 0.1
"""What has taken a while may take that much longer to be noticed: each look costs its node CPU."""


class Child:
    """A process that dies with the test run, however that ends.

    `started` lists every child of the current test, so that a failure can show their logs.
    `loaders` fork nodes and Python backends, unless another program starts them. Neighbours have
    different ones, so that they order what is hashed differently.
    """

    loaders: ClassVar[Sequence[Loader]] = ()
    special_loaders: ClassVar[dict[object, Loader]] = {}
    """The loaders for an earlier release or with other variables, the last used one last."""

    started: list[Child] = []  # noqa: RUF012 - a registry that all children share

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        log: Path,
        env: Mapping[str, str] | None = None,
        *,
        place: Place = LOOPBACK,
    ) -> None:
        self.name = name
        self.place = place
        self.cwd = REPOSITORY
        self.loader: Loader | None = None
        """The loader that forks it; None: a shared one is chosen at each start."""
        self.mounts: str | None = None
        """Where its mount namespace is, from its next start on; None: it has that of the tests."""
        self.is_shared = False
        """Whether it outlives the test that starts it; then a fixture of its own kills it."""
        self.log = log
        self._argv = list(argv)
        self.state_home = log.absolute().parent / "state-home"
        """Where a node without `data_dir` keeps its data; benchmarks too stay out of the home."""
        self._env = {"XDG_STATE_HOME": str(self.state_home), **(env or {})}
        self._core: int | None = None
        self._process: subprocess.Popen[bytes] | Forked | None = None

    def start(self) -> None:
        """Start the process; its output is appended to the log.

        Not in a thread that ends before the test: the process would die with it.
        """
        assert not self.is_running
        with self.log.open("ab") as output:
            contained_bugs.watch(self.log, lambda: self.is_running)
            self._process = self._begin(output)
        if self not in Child.started:
            Child.started.append(self)

    def _loader(self) -> Loader | None:
        """Return the loader that forks this process; None if it has to load its own modules."""
        is_shared_program = self.cwd == REPOSITORY or self.cwd.parent == HISTORY
        if not (self.loaders and can_fork(self._argv) and is_shared_program):
            return None
        # The other libraries that tests preload have to see the imports too.
        if "PYTHONPATH" in self._env or "faketime" not in self._env.get("LD_PRELOAD", "faketime"):
            return None
        early = {name: it for name, it in self._env.items() if name.startswith(READ_AT_THE_START)}
        if self.cwd == REPOSITORY and not early:
            return self.loaders[sum(self.name.encode()) % len(self.loaders)]
        kept, key = self.special_loaders, (self.cwd, *sorted(early.items()))
        loader = kept.pop(key, None) or Loader(self.cwd, early, python=python_of(self.cwd))
        for idle in [each for each in kept if kept[each].is_idle()][:-IDLE_LOADERS_MAX]:
            kept.pop(idle).close()
        kept[key] = loader
        return loader

    def _begin(self, output: IO[bytes]) -> subprocess.Popen[bytes] | Forked:
        if loader := self.loader or self._loader():
            with self._namespaces() as namespaces, open(os.devnull, "rb") as nothing:
                streams = (nothing, output, output)
                return loader.start(
                    self._argv[1:], streams, env=self._env, namespaces=namespaces, core=self._core
                )
        # setpriv asks the kernel to kill the child when the test run is killed; the pid stays.
        wrapper = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []
        if self.mounts is not None:
            wrapper += ["nsenter", f"--mount={self.mounts}", f"--wdns={self.cwd}"]
        if self._core is not None:
            wrapper += ["taskset", "--cpu-list", str(self._core)]
        python = python_of(self.cwd)
        argv = [python if word == PYTHON else word for word in self._argv]
        with self.place.entered():
            return subprocess.Popen(
                [*wrapper, *argv],
                cwd=self.cwd,
                env={**os.environ, **self._env},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    @contextmanager
    def _namespaces(self) -> Iterator[Sequence[int]]:
        """Descriptors of those that it does not share with the tests."""
        found = [] if self.place.descriptor is None else [self.place.descriptor]
        if self.mounts is None:
            yield found
            return
        mounts = os.open(self.mounts, os.O_RDONLY)
        try:
            yield [*found, mounts]
        finally:
            os.close(mounts)

    def pin(self, core: int) -> None:
        """Keep the process to one core from its next start on."""
        self._core = core

    def set_environment(self, **variables: str) -> None:
        """Add to the environment of the process from its next start on."""
        self._env |= variables

    def start_by(self, *program: str) -> None:
        """Have `program` start the process from its next start on; the pid stays the same."""
        self._argv = [*program, *self._argv]

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} was not started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def kill(self) -> None:
        """SIGKILL, and wait until the process is gone."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def wait(self, *, timeout_s: float = PATIENCE_S) -> int:
        """Wait until the process ends by itself; its exit status.

        Raises:
            subprocess.TimeoutExpired: if it is still there after `timeout_s`.
        """
        assert self._process is not None
        return self._process.wait(timeout_s)

    def terminate(self, *, timeout_s: float = PATIENCE_S) -> int:
        """SIGTERM, and the exit status.

        Raises:
            subprocess.TimeoutExpired: if the process is still there after `timeout_s`.
        """
        assert self._process is not None
        self._process.terminate()
        return self._process.wait(timeout_s)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal; SIGSTOP makes a process that is alive for the kernel, silent for peers."""
        os.kill(self.pid, number)

    @property
    def resident_bytes(self) -> int:
        """Resident memory of the process now."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        kilobytes = next(line for line in status.splitlines() if line.startswith("VmRSS:"))
        return int(kilobytes.split()[1]) * 1024

    def output(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""


def end_successors(folder: Path, *, program: str = "") -> None:
    """Kill each process whose command line begins with `program` and has a file below `folder`.

    What an upgrade puts in the place of a node is no child of the tests, which may not know of it.
    """
    for command in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            line = os.fsdecode(command.read_bytes())
            if line.startswith(program) and f"{folder}/" in line:
                os.kill(int(command.parent.name), signal.SIGKILL)


def wait_until(
    condition: Callable[[], bool], what: str | Callable[[], str], *, timeout_s: float = PATIENCE_S
) -> float:
    """Poll until `condition` holds; returns the seconds that took, fails the test if too long.

    What takes long to find out is asked for less often, so that a busy machine has time for it.
    """
    begin = asked_at = time.monotonic()
    while not condition():
        now = time.monotonic()
        if now - begin > timeout_s:
            raise AssertionError(f"not within {timeout_s} s: {what() if callable(what) else what}")
        pause_s = max(LOOK_S_MIN, 5 * (now - asked_at), PATIENT_SHARE * (now - begin))
        time.sleep(min(pause_s, LOOK_S_MAX))
        asked_at = time.monotonic()
    return time.monotonic() - begin
