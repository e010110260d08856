"""Detects whether the container stops with this process, which rules out a hot upgrade.

A container stops with the first process of its PID namespace: the kernel then kills all others. PID
1 may be this process, or a wrapper that waits for this process and exits after it: an init for
containers (`docker run --init`), or a shell that runs a script. A supervisor or an interactive
shell, in contrast, outlives a node.

This must be checked when the process starts, because a process whose parent exits gets another
parent.

Spec: pid_namespaces(7), proc(5).
"""

import os
from pathlib import Path
from typing import Final

INIT_PID: Final = 1

WRAPPERS: Final = frozenset(
    {
        *("tini", "docker-init", "dumb-init", "catatonit", "tini-static", "podman-init"),
        *("su", "sudo", "doas", "runuser", "timeout", "strace"),
    }
)
"""Programs that exit when the program that they have started does."""

SHELLS: Final = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh"})

PAUSE_PROGRAM: Final = "pause"
"""PID 1 of a pod whose containers share a PID namespace; each of them still stops on its own."""

PROC: Final = Path("/proc")


def ends_its_container(proc: Path = PROC) -> bool:
    """Return whether everything else in this container stops with this process."""
    pid = os.getpid()
    if pid == INIT_PID:
        return True
    try:
        # The container stops if each ancestor, up to PID 1, exits with its child.
        while (pid := _parent(proc, pid)) != INIT_PID:
            if not pid:  # The chain was started from outside the namespace.
                return _command(proc, INIT_PID)[0] == PAUSE_PROGRAM
            if not _exits_with_child(*_command(proc, pid)):
                return False
        return _exits_with_child(*_command(proc, INIT_PID))
    except OSError, ValueError, IndexError:
        return False  # The processes of other users are hidden here.


def _parent(proc: Path, pid: int) -> int:
    """Return the parent's PID, which is 0 if the process was started from outside the namespace."""
    # The parent is the second field after the process's name. That name, in parentheses, may
    # contain anything.
    return int((proc / str(pid) / "stat").read_text().rpartition(")")[2].split()[1])


def _command(proc: Path, pid: int) -> tuple[str, list[str]]:
    """Return the name of a process's program, and its arguments."""
    words = os.fsdecode((proc / str(pid) / "cmdline").read_bytes()).rstrip("\0").split("\0")
    return os.path.basename(words[0]), words[1:]


def _exits_with_child(program: str, arguments: list[str]) -> bool:
    return program in WRAPPERS or (program in SHELLS and any(map(_is_script, arguments)))


def _is_script(argument: str) -> bool:
    """Return whether a shell's argument is a script: a file, or `-c`, also within `-ec`."""
    return not argument.startswith("-") or (argument[1:2] != "-" and "c" in argument)
