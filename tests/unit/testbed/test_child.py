import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from meshlb.testbed.child import Child, describe_exit
from tests.peers.harness.child import wait_until

SLEEPER = ["timeit", "-n1", "-r1", "import time; time.sleep(600)"]


@pytest.fixture
def child(tmp_path: Path) -> Child:
    return Child("sleeper", SLEEPER, tmp_path / "log")


async def test_a_child_that_is_killed_reports_its_signal_and_can_start_again(child: Child) -> None:
    child.start()
    first = child.pid
    child.kill()
    with trio.fail_after(60):
        assert describe_exit(await child.wait()) == "was killed by SIGKILL"
    child.start()
    assert child.pid != first
    await child.stop()
    assert not child.is_running


def test_a_signal_without_a_name_is_reported_by_its_number() -> None:
    number = signal.SIGRTMIN + 1
    assert describe_exit(-number) == f"was killed by signal {number}"


async def test_an_end_is_noticed_by_a_python_that_was_built_for_old_systems(
    child: Child, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    child.start()
    child.kill()
    with trio.fail_after(60):
        assert await child.wait() == -signal.SIGKILL


async def test_stopping_a_child_that_is_not_running_does_nothing(child: Child) -> None:
    await child.stop()
    child.kill()
    assert child.pid == 0


async def test_the_log_tail_is_the_end_of_the_log(tmp_path: Path) -> None:
    child = Child(
        "talker", ["timeit", "-n1", "-r1", "raise SystemExit('no way')"], tmp_path / "log"
    )
    child.start()
    with trio.fail_after(60):
        assert describe_exit(await child.wait()) == "exited with 1"
    assert child.log_tail().endswith("no way")


PARENT = """
import sys
from pathlib import Path
from meshlb.testbed.child import Child

child = Child("orphan", sys.argv[2:], Path(sys.argv[1]))
child.start()
print(child.pid, flush=True)
sys.stdin.read()
"""


def has_ended(pid: int) -> bool:
    """Return whether a process is gone, or is a zombie that nobody has reaped yet."""
    try:
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True


def test_no_child_outlives_a_parent_that_is_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PARENT, str(tmp_path / "log"), *SLEEPER]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        orphan = int(parent.stdout.readline())
        parent.send_signal(signal.SIGKILL)
        parent.wait()
        wait_until(lambda: has_ended(orphan), "the child has ended")
