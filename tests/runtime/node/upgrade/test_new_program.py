"""The process of a new program, started with a launcher and without."""

import os
import signal
import sys

import pytest
import trio

from meshlb.node.supervision.stand_in import _parent
from meshlb.node.upgrade.new_program import NewProgram

both_ways = pytest.mark.parametrize("by_launcher", [False, True])


async def started(code: str, *, by_launcher: bool = True) -> NewProgram:
    """Return a program that runs `code`, once it has started to."""
    reading, writing = os.pipe()
    argv = [sys.executable, "-c", f"import os, time; os.close({writing}); {code}"]
    program = await NewProgram.start(
        argv, os.environ, inherited_fd=writing, use_launcher=by_launcher
    )
    os.close(writing)
    with open(reading, "rb") as pipe:  # noqa: ASYNC230 - the end comes as soon as the program runs
        assert pipe.read() == b"", "only the program may hold the descriptor"
    return program


@both_ways
async def test_the_exit_status_of_a_failure_is_known(by_launcher):
    program = await started("os._exit(3)", by_launcher=by_launcher)
    assert await program._wait() == 3


@both_ways
async def test_a_program_that_hangs_is_killed(by_launcher):
    program = await started("time.sleep(600)", by_launcher=by_launcher)
    assert await program.end() in (-signal.SIGKILL, 128 + signal.SIGKILL)
    assert _parent(program.pid) == 0


@both_ways
async def test_a_program_that_is_missing_is_an_error(by_launcher):
    with pytest.raises(FileNotFoundError):
        await NewProgram.start(
            ["/nowhere/meshlb"], os.environ, inherited_fd=2, use_launcher=by_launcher
        )


async def test_an_adopted_program_is_a_child_of_this_process():
    program = await started("time.sleep(600)")
    assert _parent(program.pid) != os.getpid()
    await program.adopt()
    assert (_parent(program.pid), program.has_launcher) == (os.getpid(), False)
    assert await program.end() == -signal.SIGKILL


async def test_lists_of_processes_show_the_launcher_in_one_line():
    program = await started("time.sleep(600)")
    command = await trio.Path(f"/proc/{_parent(program.pid)}/cmdline").read_text()
    environment = await trio.Path(f"/proc/{program.pid}/environ").read_bytes()
    await program.end()
    assert "meshlb launcher" in command
    assert "posix_spawnp" not in command
    assert b"posix_spawnp" not in environment
