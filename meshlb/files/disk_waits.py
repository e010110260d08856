"""Distinguishes a process that waits for a stalled disk from one that hangs.

Killing a process that waits for a disk drops its connections in vain, because its replacement needs
the same disk. The kernel shows such a wait as the state D; see proc_pid_stat(5). A thread that
computes, waits for a lock of the program, or was stopped by a signal has another state.
"""

import os


def waits_for_disk(pid: int) -> bool:
    """Return whether any thread of the process is known to be waiting for a disk.

    One thread is enough, since it may hold a lock that the others need.
    """
    try:
        thread_ids = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    return any(_thread_waits(f"/proc/{pid}/task/{thread_id}/stat") for thread_id in thread_ids)


def _thread_waits(path: str) -> bool:
    try:
        with open(path, "rb", buffering=0) as file:
            # The state follows the command name, which is in parentheses and may contain some
            # itself.
            return file.read().rpartition(b")")[2].startswith(b" D")
    except OSError:
        return False
