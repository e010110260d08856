import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.setup import new_node
from meshlb.net import start_progress
from meshlb.net.start_progress import NOTIFY_SOCKET, StartProgress

OBEY = "import sys\nfor line in sys.stdin: exec(line); print(flush=True)"
LOAD = "loaded = b'x' * (16 << 20)"


@contextmanager
def process(*parent: str) -> Iterator[tuple[int, Callable[[str], None]]]:
    """Yield the ID of a process, and a function that runs a statement in it or in its child."""
    argv = [*parent, sys.executable, "-c", OBEY]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:

        def run(statement: str) -> None:
            print(statement, file=child.stdin, flush=True)
            assert child.stdout is not None
            assert child.stdout.readline() == "\n"

        run("loaded = b'x' * sum(range(1_000)); del loaded")  # Fetch the code for these.
        yield child.pid, run


@pytest.mark.parametrize("parent", [(), ("sh", "-c", '"$@"; true', "sh")], ids=["own", "child's"])
def test_loading_is_an_advance_but_computing_and_loading_again_are_not(parent) -> None:
    with process(*parent) as (pid, run):
        progress = StartProgress(pid)
        assert progress.has_advanced()
        run(LOAD)
        assert progress.has_advanced()
        for statement in ("sum(range(100_000))", "del loaded", LOAD.replace("16", "8")):
            run(statement)
            assert not progress.has_advanced(), statement


def test_no_start_advances_for_ever(monkeypatch) -> None:
    monkeypatch.setattr(start_progress, "START_S_MAX", 0.0)
    assert not StartProgress(os.getpid()).has_advanced()


def test_a_start_that_advances_asks_for_more_time_until_it_is_over(monkeypatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind("")
        supervisor.settimeout(60)
        monkeypatch.setenv(NOTIFY_SOCKET, "@" + supervisor.getsockname()[1:].decode())
        with process() as (_, run):
            run("import threading; from meshlb.net import start_progress as start")
            run("start.CHECK_EVERY_S = 0.05; start.begin_extending()")
            assert supervisor.recv(100) == b"EXTEND_TIMEOUT_USEC=90000000"
            run(LOAD)
            assert supervisor.recv(100) == b"EXTEND_TIMEOUT_USEC=90000000"
            run("_, thread = threading.enumerate(); start.end_extending(); thread.join()")


@pytest.mark.parametrize("advances", [True, False])
def test_init_waits_beyond_its_limit_only_for_a_start_that_advances(
    advances: bool, tmp_path, monkeypatch
) -> None:
    ready = tmp_path / "ready"
    start = f'[ "$1" = show ] && exec echo 7; until [ -e {ready} ]; do sleep 0.02; done'
    for name, script in {"systemctl": start, "journalctl": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(new_node, "START_S_MAX", 0.02)
    monkeypatch.setattr(StartProgress, "has_advanced", lambda _: advances and not ready.touch())
    with nullcontext() if advances else pytest.raises(NodeRefusedError, match="did not start"):
        new_node.run_systemctl(tmp_path, "start")
