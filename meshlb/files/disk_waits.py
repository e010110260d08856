"""Tells a process that waits for a stalled disk from one that hangs.

Ending the former cuts its connections in vain, because its replacement needs the same disk. The
kernel shows such a wait as the state D; see proc_pid_stat(5). A thread that computes, waits for a
lock of the program, or was stopped by a signal has another state.
"""

import os


def waits_for_disk(pid: int) -> bool:
    """Return whether any thread of a process is known to wait for a disk; it may hold a lock."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    return any(_thread_waits(f"/proc/{pid}/task/{each}/stat") for each in threads)


def _thread_waits(path: str) -> bool:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().rpartition(b")")[2].startswith(b" D")
    except OSError:
        return False
