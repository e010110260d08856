"""Plays systemd for a node, with the `WatchdogSec` and `RestartSec` of a unit file.

Like `Restart=on-failure` with `KillMode=mixed`, it kills all processes of a node that has failed,
and starts it again. An expired watchdog kills at once, without `WatchdogSignal`. Any end that
was not asked for counts as a failure.
"""

import math
import os
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from tests.bench.usage import family
from tests.peers.harness.cgroups import undone_by
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.upgrades import is_there

LOOK_S = 0.25
UNITS_S = {"": 1, "s": 1, "min": 60}


def _seconds(unit: str, option: str) -> int:
    found = re.search(rf"(?m)^{option}=(\d+)(.*)", unit)
    return int(found[1]) * UNITS_S[found[2]] if found else 0


class NodeService:
    """A supervised node, which ends with `stack`.

    Attributes:
        pid: the main process; None while the service is stopped.
        restarts: the reason for each automatic restart.
    """

    def __init__(self, node: Node, unit: str, stack: ExitStack) -> None:
        self.pid: int | None = None
        self.restarts: list[str] = []
        self._node = node
        self._unit = unit
        self._timeout_s: float = _seconds(unit, "WatchdogSec")
        self._fed_at = math.inf
        self._lock = threading.RLock()
        self._is_over = threading.Event()
        self._sock = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._sock.bind(str(node.folder / "notify"))
        self._sock.setblocking(False)
        node.set_environment(NOTIFY_SOCKET=self._sock.getsockname())
        if self._timeout_s:
            node.set_environment(WATCHDOG_USEC=f"{self._timeout_s * 1e6:.0f}")
        # An upgraded node would outlive an interrupted run.
        self._pid_file = node.folder / "pid"
        stack.enter_context(undone_by('kill $(cat "$1" 2>&-) 2>&-', str(self._pid_file)))
        stack.callback(self.stop, signal.SIGKILL)
        thread = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(thread.submit(self._supervise).result)
        stack.callback(self._is_over.set)

    def start(self) -> None:
        with self._lock:
            self._read_messages()
            self._fed_at = math.inf
            self._timeout_s = _seconds(self._unit, "WatchdogSec")
            self._node.start()
            self.pid = self._node.pid

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """End the node, and wait until it is gone."""
        with self._lock:
            if (pid := self.pid) is None:
                return
            self.pid = None
        processes = family(pid)
        _send(processes if number == signal.SIGKILL else [pid], number)
        wait_until(lambda: not is_there(pid), f"{self._node.name} has ended")
        _send(processes[1:], signal.SIGKILL)
        self._node.kill()
        self._pid_file.unlink(missing_ok=True)

    def _supervise(self) -> None:
        while not self._is_over.wait(LOOK_S):
            with self._lock:
                self._read_messages()
                if failure := self._failure():
                    self.restarts.append(failure)
                    self.stop(signal.SIGKILL)
                    time.sleep(_seconds(self._unit, "RestartSec"))
                    self.start()

    def _failure(self) -> str:
        if self.pid is None:
            return ""
        if 0 < self._timeout_s < time.monotonic() - self._fed_at:
            return "watchdog"
        return "" if is_there(self.pid) else "exit"

    def _read_messages(self) -> None:
        with suppress(BlockingIOError):
            while True:
                for name, value in re.findall(r"(?m)^(\w+)=(\d+)$", self._sock.recv(4096).decode()):
                    if name == "MAINPID" and self.pid:
                        self.pid = int(value)
                        self._pid_file.write_text(value)
                    if name == "WATCHDOG_USEC":
                        self._timeout_s = int(value) / 1e6
                    if name in ("READY", "WATCHDOG", "WATCHDOG_USEC"):
                        self._fed_at = time.monotonic()


def _send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
