"""Runs real processes one thread at a time, on a clock that moves only when all of them wait.

Instructions alone do not make a count repeatable. On a slower machine more timers fire for each
request, more requests are sampled, events arrive in larger batches, and members suspect each other.
Here none of that depends on the machine, and an idle minute takes no longer than its work.

`lockstep.c` replaces the clock and the blocking calls of each process. A thread that would block
sends its descriptor and its deadline here. It gets a *turn* when either is due, which lasts until
its process waits again. Calls that the library does not replace, such as `poll`, block as usual.
"""

import enum
import itertools
import mmap
import os
import select
import socket
import struct
import subprocess
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.bench.usage import family
from tests.peers.harness.backends import require
from tests.peers.harness.child import Child

NS_PER_S = 10**9
HOUR_S, DAY_S = 3_600, 86_400

TURN_S_MAX = 1_200.0
"""The real time after which a process hangs. The longest turn is a node's start under valgrind."""

TURNS_MAX = 100_000
"""The most turns in one `run`; beyond it, threads wake each other without end."""

LOOK_S_MIN, LOOK_S_MAX = 0.02, 0.5
"""The pause before the kernel is asked whether a silent process still runs."""

MESSAGE = struct.Struct("qqq")
"""The process, the thread, and its deadline."""


class Command(bytes, enum.Enum):
    """What a waiting thread is told to do."""

    RUN = b"r"
    INSTRUMENT = b"i"
    DUMP_COUNTS = b"d"


@dataclass(frozen=True, slots=True)
class Wait:
    """A blocked thread; `fd` is our copy of the descriptor that it waits for."""

    pid: int
    deadline_ns: int
    fd: int | None
    address: bytes


def require_header(name: str, *, package: str) -> None:
    """Skip unless there is a C compiler that finds this header."""
    require("cc")
    probe = f"#include <{name}>".encode()
    if subprocess.run(["cc", "-E", "-"], input=probe, capture_output=True, check=False).returncode:
        pytest.skip(f"{name} is missing; install {package}")


def build_library(folder: Path) -> Path:
    """Compile `lockstep.c` into `folder`."""
    library, source = folder / "lockstep.so", Path(__file__).with_suffix(".c")
    require_header("valgrind/callgrind.h", package="valgrind")
    subprocess.run(["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


class Lockstep:
    """Some processes and their clock; `close` kills them.

    Attributes:
        wake_ups: how many turns the threads of each process have had, by its pid.
    """

    def __init__(self, folder: Path, library: Path, *, seed: int) -> None:
        """Keep the clock in `folder`; `seed` determines hashes and random numbers."""
        self._seeds = itertools.count(seed * 100)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("")
        # The clock is far ahead of the kernel's, so that no wait for Python's GIL times out.
        monotonic_s = (int(time.monotonic()) // DAY_S + 2) * DAY_S
        wall_s = (int(time.time()) // HOUR_S + 1) * HOUR_S
        clock = folder / "clock"
        clock.write_bytes(
            struct.pack("qq", monotonic_s * NS_PER_S, (wall_s - monotonic_s) * NS_PER_S)
        )
        with clock.open("r+b") as file:
            self._clock_ns = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self._variables = {
            "LD_PRELOAD": str(library),
            "LOCKSTEP_CLOCK": str(clock),
            "LOCKSTEP_SOCKET": self._socket.getsockname()[1:].decode(),
        }
        self._children: list[Child] = []
        self._waits: dict[int, Wait] = {}
        self._poll = select.poll()
        self.wake_ups = Counter[int]()

    @property
    def now(self) -> float:
        """The virtual time in seconds."""
        return self._clock_ns[0] / NS_PER_S

    def start(self, child: Child) -> None:
        """Start a process, and let it run until it waits."""
        seed = str(next(self._seeds))
        child.set_environment(**self._variables, LOCKSTEP_SEED=seed, PYTHONHASHSEED=seed)
        child.start()
        self._children.append(child)
        self._finish_turn(child.pid)

    def run(self, seconds: float = 0.0) -> None:
        """Give turns until this much virtual time has passed and nothing is left to do."""
        clock_ns = self._clock_ns
        until_ns = clock_ns[0] + round(seconds * NS_PER_S)
        for _ in range(TURNS_MAX):
            if (thread := self._first_due()) is not None:
                self.wake_ups[self._waits[thread].pid] += 1
                self.tell(thread, Command.RUN)
            elif clock_ns[0] < until_ns:
                clock_ns[0] = min([until_ns, *(wait.deadline_ns for wait in self._waits.values())])
            else:
                return
        raise AssertionError(f"the processes are not at rest after {TURNS_MAX:,} turns")

    def tell(self, thread: int, command: Command) -> None:
        """Have a waiting thread carry out `command`; the id of a main thread is the pid."""
        wait = self._take(thread)
        self._socket.sendto(command, wait.address)
        self._finish_turn(wait.pid)

    def close(self) -> None:
        for child in self._children:
            child.kill()
        for thread in [*self._waits]:
            self._take(thread)
        self._socket.close()

    def _first_due(self) -> int | None:
        """Return the thread that has waited longest of those that can continue."""
        readable, now_ns = dict(self._poll.poll(0)), self._clock_ns[0]
        for thread, wait in self._waits.items():
            if wait.fd in readable or wait.deadline_ns <= now_ns:
                return thread
        return None

    def _take(self, thread: int) -> Wait:
        wait = self._waits.pop(thread)
        if wait.fd is not None:
            self._poll.unregister(wait.fd)
            os.close(wait.fd)
        return wait

    def _finish_turn(self, pid: int) -> None:
        """Wait until each thread of a process waits here or sleeps in the kernel."""
        look_s, gives_up_at = LOOK_S_MIN, time.monotonic() + TURN_S_MAX
        while time.monotonic() < gives_up_at:
            if not self._receive(look_s):
                for child in self._children:
                    assert child.is_running, f"{child.name} ended: {child.output()[-2000:]}"
                if _is_asleep(pid) and not self._receive(0):
                    return
                look_s = min(2 * look_s, LOOK_S_MAX)
            if all(int(thread) in self._waits for thread in os.listdir(f"/proc/{pid}/task")):
                return
        raise AssertionError(f"process {pid} has run for {TURN_S_MAX:.0f} s without waiting")

    def _receive(self, timeout_s: float) -> bool:
        if not select.select([self._socket], [], [], timeout_s)[0]:
            return False
        message, fds, _, address = socket.recv_fds(self._socket, MESSAGE.size, 1)
        pid, thread, deadline_ns = MESSAGE.unpack(message)
        self._waits[thread] = Wait(pid, deadline_ns, fds[0] if fds else None, address)
        for fd in fds:
            self._poll.register(fd, select.POLLIN)
        return True


def _is_asleep(pid: int) -> bool:
    """Return whether all threads of a process and of its descendants have slept at one moment."""
    first = _sleep_counts(pid)
    return first is not None and first == _sleep_counts(pid)


def _sleep_counts(pid: int) -> list[str] | None:
    """Return the context switches of each thread, or None if one runs or waits for the disk."""
    counts = []
    try:
        for member in family(pid):
            for task in Path(f"/proc/{member}/task").iterdir():
                status = (task / "status").read_text()
                if "\nState:\tS" not in status:
                    return None
                counts.append(status.partition("\nvoluntary_ctxt_switches:")[2])
    except OSError:  # A thread has ended meanwhile.
        return None
    return counts
