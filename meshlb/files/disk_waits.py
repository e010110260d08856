"""Tells a process that waits for a stalled disk from one that hangs.

Ending the former cuts its connections in vain, because its replacement needs the same disk. The
kernel shows such a wait as the state D; see proc_pid_stat(5). A thread that computes, waits for a
lock of the program, or was stopped by a signal has another state.
"""

import os


def waits_for_disk(thread_id: int) -> bool:
    """Return whether a thread is known to wait for a disk; a process id names the main thread."""
    try:
        with open(f"/proc/{thread_id}/task/{thread_id}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].startswith(b" D")
    except OSError:
        return False


def any_thread_waits_for_disk() -> bool:
    """Return whether a thread of this process is known to wait for a disk."""
    try:
        return any(waits_for_disk(int(each)) for each in os.listdir("/proc/self/task"))
    except OSError:
        return False
