"""How workers are started and ended: from one process that has loaded the program."""

import contextlib
import errno
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from meshlb.errors import WorkerError
from meshlb.net.start_progress import StartProgress
from meshlb.workers import worker_process as process_module
from meshlb.workers.worker_process import REAP_S, WorkerSpawner, describe_exit
from tests.tasks import running_tasks


@pytest.fixture(autouse=True)
def _patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a worker may need longer to exit than the main process would wait."""
    monkeypatch.setattr(process_module, "REAP_S", 60.0)


def is_gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@contextlib.asynccontextmanager
async def standing_by() -> AsyncIterator[WorkerSpawner]:
    standby = WorkerSpawner()
    with trio.fail_after(120):
        try:
            yield standby
        finally:
            await standby.reap()


async def test_workers_are_children_of_the_main_process_and_end_with_their_sockets() -> None:
    async with standing_by() as standby:
        processes = [await standby.take_worker() for _ in range(3)]
        assert len({process.pid for process in processes}) == 3
        assert {parent_of(process.pid) for process in processes} == {os.getpid()}
        assert standby._template is not None
        threads = os.listdir(f"/proc/{standby._template._child.pid}/task")
        assert len(threads) == 1, "a thread would be missing in workers"
        for process in processes:
            assert process.is_alive
            assert await process.reap() == "with status 0"
            assert is_gone(process.pid)


def sockets_of(pid: int) -> set[str]:
    """Those that a process has open, by what only they are called."""
    places = [os.readlink(each) for each in Path(f"/proc/{pid}/fd").iterdir()]
    return {place for place in places if place.startswith("socket:")}


async def test_a_worker_has_no_socket_of_another_one() -> None:
    async with standing_by() as standby:
        processes = [await standby.take_worker() for _ in range(2)]
        first, second = (sockets_of(process.pid) for process in processes)
        assert first
        assert not first & second
        for process in processes:
            await process.reap()


async def test_workers_outlive_the_process_that_they_were_forked_from() -> None:
    async with standing_by() as standby:
        first = await standby.take_worker()
        assert standby._template is not None
        standby._template._child.kill()
        standby._template._child.wait()
        second = await standby.take_worker()
        assert first.is_alive
        for process in (first, second):
            assert await process.reap() == "with status 0"


async def test_after_a_crash_workers_are_forked_from_another_process(monkeypatch) -> None:
    monkeypatch.setattr(process_module, "TEMPLATE_CHECK_S", 0.01)
    async with standing_by() as standby, running_tasks() as nursery:
        await standby.load()
        before = standby._template
        nursery.start_soon(standby.maintain)
        standby.replace_template_soon()
        while standby._template is before:
            worker = await standby.take_worker()
            assert await worker.reap() == "with status 0"
            await trio.sleep(0.1)  # The next template needs the CPU.
        assert before is not None
        while before.is_alive:  # noqa: ASYNC110 - another task ends it
            await trio.sleep(0.01)


async def test_a_spare_worker_is_started_in_advance(monkeypatch) -> None:
    monkeypatch.setattr(process_module, "TEMPLATE_CHECK_S", 0.01)
    async with standing_by() as standby, running_tasks(standby.maintain):
        taken = []
        for _ in range(2):
            while (spare := standby._spare) is None:  # noqa: ASYNC110 - it is another task's
                await trio.sleep(0.01)
            taken.append(await standby.take_worker())
            assert taken[-1] is spare
    for process in taken:
        await process.reap()


async def test_a_worker_that_does_not_end_by_itself_is_killed(monkeypatch) -> None:
    monkeypatch.setattr(process_module, "REAP_S", REAP_S)
    async with standing_by() as standby:
        process = await standby.take_worker()
        os.kill(process.pid, signal.SIGSTOP)
        assert await process.reap() == "by SIGKILL"
        assert is_gone(process.pid)


async def test_a_worker_is_reaped_on_kernels_without_pidfd_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Such as that of RHEL 8, and gVisor: they have no pidfd_open(2)."""

    def refuse(*arguments: object) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    async with standing_by() as standby:
        process = await standby.take_worker()
        process.kill()
        assert await process.reap() == "by SIGKILL"


async def test_a_failure_to_start_a_worker_is_an_error_with_the_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with standing_by() as standby:
        with monkeypatch.context() as for_now:
            for_now.setattr(sys, "executable", "/nothing/python")
            with pytest.raises(WorkerError, match=r"cannot start a worker: .*/nothing/python"):
                await standby.take_worker()
            for_now.setattr(sys, "executable", "/bin/false")
            with pytest.raises(WorkerError, match="its process has ended"):
                await standby.take_worker()
        assert await (await standby.take_worker()).reap() == "with status 0"


@pytest.mark.parametrize(
    ("status", "words"),
    [(0, "with status 0"), (3, "with status 3"), (-9, "by SIGKILL"), (-99, "by signal 99")],
)
def test_an_exit_status_is_described_in_words(status: int, words: str) -> None:
    assert describe_exit(status) == words


async def test_an_interpreter_that_never_gets_ready_is_an_error(
    tmp_path, monkeypatch, mock_clock
) -> None:
    stuck = tmp_path / "python"
    stuck.write_text("#!/bin/sh\nexec sleep 600\n")
    stuck.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(stuck))
    standby, mock_clock.autojump_threshold = WorkerSpawner(), 0.001
    try:
        with (
            trio.fail_after(10 * process_module.LOAD_S_MAX),
            pytest.raises(WorkerError, match="not ready"),
        ):
            await standby.take_worker()
    finally:
        await standby.reap()


async def test_an_import_that_advances_may_outlast_its_limit(monkeypatch) -> None:
    looks = []
    monkeypatch.setattr(process_module, "LOAD_S_MAX", 0.01)
    monkeypatch.setattr(StartProgress, "has_advanced", lambda self: looks.append(self) or True)
    standby = WorkerSpawner()
    try:
        await standby.load()
    finally:
        await standby.reap()
    assert len(looks) > 1
