"""Puts a thread into the kernel's state D, as a stalled disk does, but without privileges."""

import ctypes
import os


def wait_as_for_a_disk(fifo: str) -> None:
    """Wait until another process opens the named pipe `fifo` for writing.

    The caller of posix_spawn is in state D until its child runs the program, and this child first
    opens the pipe. Unlike `os.posix_spawn`, ctypes releases the interpreter lock.
    """
    libc = ctypes.CDLL(None)
    actions = ctypes.create_string_buffer(256)
    libc.posix_spawn_file_actions_init(actions)
    libc.posix_spawn_file_actions_addclose(actions, 2)
    libc.posix_spawn_file_actions_addopen(actions, 0, fifo.encode(), os.O_RDONLY, 0)
    pid = ctypes.c_int()
    argv = (ctypes.c_char_p * 2)(b"true", None)
    if libc.posix_spawnp(ctypes.byref(pid), b"true", actions, None, argv, None) == 0:
        os.waitpid(pid.value, 0)


def end_disk_wait(fifo: str) -> None:
    """End a wait for `fifo`, also one that has yet to begin."""
    both_ends = os.open(fifo, os.O_RDWR)
    os.unlink(fifo)
    os.close(both_ends)
