"""Runs the commands of CI, and ends each with all its processes when the time is up."""

import os
import signal
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

CLEAN_UP_S = 30
"""How long an interrupted command gets to report and to clean up."""

interrupted = threading.Event()
"""Set by a signal; it ends the commands of all threads."""


class OutOfTimeError(Exception):
    """A command was stopped or not started, because of its deadline or a signal."""


def show(line: str) -> None:
    print(f"{line}\n", end="", flush=True)


def run(argv: list[str], *, deadline: float, on_line: Callable[[str], None] = show) -> int:
    """Run a command until `deadline` at most, by `time.monotonic`, and return its exit status."""

    def check_time() -> None:
        if interrupted.is_set() or time.monotonic() >= deadline:
            raise OutOfTimeError

    check_time()
    # Not a pipe: a process that the command leaves behind would keep that open.
    with tempfile.NamedTemporaryFile("ab") as log, open(log.name, errors="replace") as output:
        process = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )
        rest, pause_s = "", 0.005
        try:
            while process.poll() is None:
                check_time()
                *lines, rest = (rest + output.read()).split("\n")
                for line in lines:
                    on_line(line)
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, 0.2)
        finally:
            if process.poll() is None:
                stop(process)
            for line in (rest + output.read()).splitlines():
                on_line(line)
        return process.returncode


def stop(process: subprocess.Popen[bytes]) -> None:
    """Do as Ctrl-C, and then kill what is left, also in other process groups."""
    left = family(process.pid)
    os.killpg(process.pid, signal.SIGINT)
    try:
        process.wait(CLEAN_UP_S)
    except subprocess.TimeoutExpired:
        left |= family(process.pid)
    for pid, _ in left & parents().keys():
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    process.wait()


def parents() -> dict[tuple[int, str], int]:
    """Return the parent of each process, by its pid and its start time, since pids are reused."""
    found = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
            found[int(pid), fields[19]] = int(fields[1])
    return found


def family(pid: int) -> set[tuple[int, str]]:
    """Return a process and its descendants."""
    children, found = defaultdict(list), []
    for process, parent in parents().items():
        (found if process[0] == pid else children[parent]).append(process)
    for each, _ in found:
        found.extend(children[each])
    return set(found)
