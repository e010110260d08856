import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from meshlb.cli.drill.fault import OUTPUT_BYTES_MAX, CommandedFault, program_of
from meshlb.cli.drill.scenarios import poll_until
from meshlb.cli.drill.timeline import TimelineRecorder
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.upgrades import is_there


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def commands(fault: str, repair: str, *, timeout_s: float = PATIENCE_S) -> CommandedFault:
    return CommandedFault(fault, repair, TimelineRecorder(0.0), timeout_s=timeout_s)


def log() -> list[str]:
    """What the commands have written."""
    return Path("log").read_text().split() if Path("log").exists() else []


async def test_the_repair_runs_once_after_the_fault() -> None:
    fault = commands("echo fault >> log", "echo repair >> log")
    await fault.hold(0)
    assert (log(), fault.problem) == (["fault", "repair"], "")


async def test_a_fault_command_that_fails_is_repaired_without_holding_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    fault = commands("printf 'no \\033route' >&2; exit 255", "echo repair >> log")
    await fault.hold(86_400)
    assert (log(), fault.problem) == (["repair"], "the fault command exited with 255")
    assert capsys.readouterr().err == "meshlb: the fault command printed:\nno \\x1broute\n"


async def test_a_command_that_hangs_is_stopped_with_its_children() -> None:
    fault = commands("sleep 3600 & echo $! >> log; wait", "sleep 3600", timeout_s=0.3)
    await fault.hold(86_400)
    stopped = "command did not end within --command-timeout 0.3 and was stopped"
    assert fault.problem == (
        f"the fault {stopped}; the repair {stopped}, so the fault may still be there: repair it by"
        " hand"
    )
    wait_until(lambda: not any(is_there(int(pid)) for pid in log()), "the fault's child has ended")


async def test_a_server_that_the_repair_starts_keeps_running() -> None:
    await commands("true", "sleep 3600 & echo $! >> log").hold(0)
    (pid,) = log()
    assert is_there(int(pid))
    os.kill(int(pid), signal.SIGKILL)


async def test_an_error_of_the_drill_is_followed_by_the_repair() -> None:
    fault = commands("true", "sleep 0.1; echo repair >> log")

    async def crash() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fault.hold, 86_400)
            await poll_until(lambda: bool(fault.results))
            raise RuntimeError("a bug")

    with pytest.raises(ExceptionGroup):
        await crash()
    assert (log(), fault.problem) == (["repair"], "")


def test_the_repair_runs_even_if_the_drill_is_killed() -> None:
    program = """
import trio
from meshlb.cli.drill.fault import CommandedFault, TimelineRecorder
fault = CommandedFault("kill -KILL $PPID", "echo repair >> log", TimelineRecorder(0), timeout_s=600)
trio.run(fault.hold, 86_400)
"""
    assert (
        subprocess.run([sys.executable, "-c", program], check=False).returncode == -signal.SIGKILL
    )
    wait_until(lambda: log() == ["repair"], "the repair has run")


@pytest.mark.parametrize(("pause_s", "lines"), [(0.3, ["fault", "repair"]), (3600, ["repair"])])
def test_the_repair_of_a_killed_drill_does_not_overtake_the_fault(
    pause_s: float, lines: list[str]
) -> None:
    program = f"""
import trio
from meshlb.cli.drill.fault import CommandedFault, TimelineRecorder
slow = "echo $$ > pid; kill -KILL $PPID; sleep {pause_s}; echo fault >> log"
fault = CommandedFault(slow, "echo repair >> log", TimelineRecorder(0), timeout_s=600)
trio.run(fault.hold, 86_400)
"""
    subprocess.run([sys.executable, "-c", program], check=False)
    wait_until(lambda: "repair" in log(), "the repair has run")
    assert log() == lines
    wait_until(lambda: not is_there(int(Path("pid").read_text())), "the fault command has ended")


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("ssh lb-2 reboot", "ssh"),
        ("/usr/bin/sshpass -p hunter2 ssh", "sshpass"),
        ("TOKEN=hunter2 curl", ""),
        ("TOKEN=a/hunter2 curl", ""),
        ("(echo hunter2)", ""),
    ],
)
def test_only_the_program_of_a_command_is_reported(command: str, program: str) -> None:
    assert program_of(command) == program


async def test_only_the_end_of_a_long_output_is_shown(capsys) -> None:
    await commands(f"seq {OUTPUT_BYTES_MAX}; false", "true").hold(0)
    output = capsys.readouterr().err.partition("printed:\n")[2]
    assert (len(output) <= OUTPUT_BYTES_MAX, output.split()[-1]) == (True, str(OUTPUT_BYTES_MAX))
