"""When a node feeds systemd's watchdog, and what the watchdog's signal does to it."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.fakes.disk_wait import end_disk_wait

ALIVE, MARK = b"WATCHDOG=1", b"STATUS=mark"

PROGRAM = """
import os, resource, threading, time, trio
from meshlb.node.supervision import watchdog
from meshlb.node.supervision.sd_notify import notify_ready, notify_status, notify_stopping
from tests.fakes.disk_wait import wait_as_for_a_disk

def stall():
    wait_as_for_a_disk({fifo!r})

def stall_thread():
    watchdog.BLOCKED_TIMEOUTS_MAX = 1e6
    thread = threading.Thread(target=stall)
    thread.start()
    return thread

def compute(cpu_s):
    until = time.thread_time() + cpu_s
    while time.thread_time() < until:
        pass

async def use_up_descriptors():
    def is_open(name):
        return any(name in os.path.realpath(each) for each in os.scandir("/proc/self/fd"))
    while not is_open("schedstat"):
        await trio.sleep(0.02)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))

def keep_threads_busy():
    def descend(depth):
        return descend(depth - 1) if depth else time.sleep(0.0001)
    def work():
        while True:
            descend(500)
    for _ in range(8):
        threading.Thread(target=work).start()

def refuse_once(thread, start=threading.Thread.start):
    threading.Thread.start = start
    raise RuntimeError("can't start new thread")

async def node():
    is_handing_over = False
    threading.Thread.start = refuse_once
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchdog.feed_watchdog, lambda: is_handing_over)
        await trio.sleep(0.05)
        notify_ready()
        for _ in range(6):
            await trio.sleep(0.02)
        {then}

trio.run(node)
"""


@contextmanager
def supervised(then: str, folder: Path) -> Iterator[tuple[socket.socket, subprocess.Popen]]:
    """Run a process with a watchdog of 0.2 s, which does `then` once it is ready."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind(str(folder / "n"))
        heard.settimeout(60)
        env = os.environ | {"NOTIFY_SOCKET": str(folder / "n"), "WATCHDOG_USEC": "200000"}
        fifo = str(folder / "disk")
        os.mkfifo(fifo)
        argv = [sys.executable, "-c", PROGRAM.format(then=then, fifo=fifo)]
        with subprocess.Popen(argv, env=env, stderr=subprocess.PIPE, text=True) as process:
            try:
                yield heard, process
            finally:
                process.kill()
                end_disk_wait(fifo)


def until(last: bytes, heard: socket.socket) -> list[bytes]:
    return list(iter(lambda: heard.recv(100), last))


def test_the_watchdog_runs_only_between_the_start_and_the_stop(tmp_path: Path) -> None:
    with supervised("notify_stopping()", tmp_path) as (heard, _):
        assert until(b"READY=1", heard) == []
        assert {ALIVE, b"WATCHDOG_USEC=200000"} <= set(until(b"STOPPING=1", heard))
        assert b"WATCHDOG_USEC=0" in (heard.recv(100) for _ in range(100))


@pytest.mark.parametrize(
    "trouble",
    [
        "resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))",
        "watchdog.STEP_FRACTION_MAX = 1e6; compute(600)",
        "watchdog.STEP_FRACTION_MAX = 1e6; await use_up_descriptors(); compute(600)",
        "watchdog.BLOCKED_TIMEOUTS_MAX = 1e6; is_handing_over = True; time.sleep(600)",
        "watchdog.BLOCKED_TIMEOUTS_MAX = 1e6; stall()",
        "stall_thread().join()",
    ],
    ids=["no descriptors", "one long step", "both", "a handover", "a disk", "a thread's disk"],
)
def test_an_overloaded_node_feeds_the_watchdog(trouble: str, tmp_path: Path) -> None:
    if not Path("/proc/self/schedstat").exists():
        pytest.skip("this kernel has no statistics of its scheduler")
    with supervised(f"notify_status('mark'); {trouble}", tmp_path) as (heard, _):
        until(MARK, heard)
        assert [heard.recv(100) for _ in range(4)] == [ALIVE] * 4


@pytest.mark.parametrize(
    ("hang", "number"),
    [
        ("compute", signal.SIGALRM),
        ("stall_thread(); compute", signal.SIGALRM),
        ("stall_thread(); watchdog.BLOCKED_TIMEOUTS_MAX = 2; time.sleep", signal.SIGALRM),
        ("time.sleep", signal.SIGABRT),
        ("is_handing_over = True; time.sleep", signal.SIGALRM),
    ],
)
def test_a_node_that_hangs_falls_silent_and_the_signal_ends_it_with_its_stack(
    hang: str, number: int, tmp_path: Path
) -> None:
    with supervised(f"{hang}(600)", tmp_path) as (heard, process):
        until(ALIVE, heard)
        heard.settimeout(0.5)
        with pytest.raises(TimeoutError):
            [heard.recv(100) for _ in range(200)]
        process.send_signal(number)
        assert "(most recent call first)" in process.communicate()[1]
        assert process.returncode == -number


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGABRT])
def test_threads_that_run_meanwhile_do_not_make_the_signal_crash_the_node(
    number: int, tmp_path: Path
) -> None:
    then = "keep_threads_busy(); notify_status('mark'); time.sleep(600)"
    with supervised(then, tmp_path) as (heard, process):
        until(MARK, heard)
        process.send_signal(number)
        assert "in node\n" in process.communicate()[1]
        assert process.returncode == -number


def test_the_unit_has_the_only_core_limit_that_the_kernel_applies_to_pipes():
    unit = Path(__file__).parents[4] / "docs/meshlb.service"
    assert "LimitCORE=1" in unit.read_text().splitlines()
