"""Records which functions a busy node runs, makes one of them raise, and judges the result."""

import hashlib
import json
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from tests.contained_bugs import reports_in
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.planted_bugs.clients import Clients
from tests.peers.planted_bugs.fatal import fatal_part
from tests.peers.planted_bugs.program import Program
from tests.peers.planted_bugs.site import BuggySite
from tests.peers.planted_bugs.switches import HAS_RAISED, OFF, RAISE_ALWAYS, RAISE_ONCE, WATCHED

ROUND_S = 2.5
"""The pause between two rounds of the clients."""

RECORD_S = 15.0
"""How long the functions are recorded, and how long a trial waits for its function to run."""

RAISE_S = 10.0
RECOVERY_S = 60.0
"""Twice the longest pause before a failed part starts again."""

FRAMES_SHOWN = 5
HARMS = (
    "exit",
    "worker exit",
    "peer exit",
    "closed",
    "deaf",
    "others cut",
    "let in",
    "not logged",
    "not counted",
)


@dataclass
class Result:
    """What one function's failures have cost."""

    function: str
    raised: list[str] = field(default_factory=list)
    """The phases in which the function ran."""
    fatal: str = ""
    """The entry of the fatal list by which a process has ended."""
    harms: dict[str, str] = field(default_factory=dict)
    """The details of each of the `HARMS` that occurred."""
    cut: int = 0
    """How many silent WebSockets a node that kept running has lost."""
    frames: list[str] = field(default_factory=list)
    """The traceback, innermost first."""

    def lines(self) -> list[str]:
        where = " < ".join(self.frames[:FRAMES_SHOWN])
        found = self.harms | ({"cut": f"{self.cut} WebSockets"} if self.cut else {})
        return [f"{harm.upper()} {self.function} ({it}): {where}" for harm, it in found.items()]


def drawn(functions: Iterable[str], seed: int) -> list[str]:
    """Shuffle the functions, so that the order of two does not depend on any other."""
    return sorted(functions, key=lambda name: hashlib.sha256(f"{seed} {name}".encode()).digest())


class Trials:
    """A site with its clients, on which one function fails at a time."""

    def __init__(
        self, folder: Path, program: Program, stack: ExitStack, *, workers: int = 0
    ) -> None:
        self._program = program
        self.site = BuggySite(folder, program, workers, stack)
        self.clients = Clients(self.site, stack)
        self.recovery_s = RECOVERY_S
        self._node, self._switches = self.site.node, self.site.switches
        self._log_offset, self._shown_before = 0, 0.0
        self._needs_restart = False
        self._wait_until_all_work()

    def record(self) -> list[str]:
        """Return the functions that run under traffic, which must do no harm by itself."""
        self._switches[:] = bytes([WATCHED]) * len(self._switches)
        self._keep_busy(RECORD_S)
        ran = [name for name, it in self._program.numbers.items() if self._switches[it] == OFF]
        self._switches[:] = bytes(len(self._switches))
        assert "Traceback" not in self._log(), f"a bug that nobody planted: {self._log()[-4000:]}"
        assert not self.clients.let_in, f"let in without a bug: {self.clients.let_in}"
        assert not self.clients.count_cut_bystanders(), "WebSockets were cut without a bug"
        return ran

    def plant(self, function: str) -> Result:
        """Make a function raise once and, if the node is still whole, for `RAISE_S`."""
        if self._needs_restart:
            self._restart()
        result, number = Result(function), self._program.numbers[function]
        self._log_offset = self._node.log.stat().st_size
        self._shown_before = self.clients.count_shown_bugs()
        self.clients.closed_ports.clear()
        for phase, state in (("once", RAISE_ONCE), ("ten seconds", RAISE_ALWAYS)):
            if self._needs_restart or not self._raise(number, state):
                break
            result.raised.append(phase)
            self._judge(result, phase)
        if result.raised == ["once"] and not self._needs_restart:
            self._judge(result, "later")  # Its part may not have started again.
        return result

    def _raise(self, number: int, state: int) -> bool:
        """Set a switch for one phase; return whether its function has raised."""
        switches = self._switches
        switches[-1] = OFF
        switches[number] = state
        if state == RAISE_ONCE:
            self.clients.round(self.clients.light_users)
        else:
            self.clients.round(self.clients.users)
        self._keep_busy(RECORD_S, until=lambda: switches[-1] == HAS_RAISED)
        if state == RAISE_ALWAYS and switches[-1] == HAS_RAISED:
            ends_at = time.monotonic() + RAISE_S
            self._pause(RAISE_S / 2)
            self.clients.round(self.clients.light_users)
            self._pause(ends_at - time.monotonic())
        switches[number] = OFF
        return switches[-1] == HAS_RAISED or not self._node.is_running

    def _judge(self, result: Result, phase: str) -> None:
        users = self.clients.light_users if phase == "once" else self.clients.users
        unserved = self._unserved_after(self.recovery_s, users)
        cut = self.clients.count_cut_bystanders()
        if cut:  # The node may be about to exit.
            self._pause(ROUND_S)
        mark = f"PlantedBugError: switch {self._program.numbers[result.function]}."
        if not self._node.is_running or '"worker exited' in self._log():
            harms = self._judge_exit(result, mark)
            self._needs_restart = True
        else:
            harms = self._judge_report(result, mark)
            result.cut += cut
            if phase == "once" and cut > 1:  # A lasting bug may hit each of them itself.
                harms["others cut"] = f"{cut} WebSockets"
            if self.clients.closed_ports:
                harms["closed"] = f"ports {sorted(self.clients.closed_ports)}"
        if unserved and self._node.is_running:
            harms["deaf"] = ", ".join(unserved)
        if self.clients.let_in:
            harms["let in"] = ", ".join(sorted(self.clients.let_in))
        if ended := [peer.name for peer in self.site.peers if not peer.is_running]:
            harms["peer exit"] = ", ".join(ended)
        for harm, details in harms.items():
            result.harms.setdefault(harm, f"{phase}: {details}")
        if unserved or ended or self.clients.let_in or (cut and not self.clients.seat_bystanders()):
            self._needs_restart = True

    def _judge_exit(self, result: Result, mark: str) -> dict[str, str]:
        text = "\n".join(_traceback(it) for it in self._log().splitlines() if not reports_in(it))
        frames = self._program.frames(_innermost(text, mark))
        result.frames = [*map(str, reversed(frames))]
        result.fatal = fatal_part(frames, is_fatal_error="containment.FatalError" in text)
        if result.fatal:
            return {}
        harm = "worker exit" if self._node.is_running else "exit"
        return {harm: f"task {frames[0]}" if frames and mark in text else repr(self._log()[-300:])}

    def _judge_report(self, result: Result, mark: str) -> dict[str, str]:
        def missing() -> dict[str, str]:
            harms = {}
            # The log leaves out repetitions, so the line of the first phase counts for both.
            if not any(mark in report for report in reports_in(self._log())):
                harms["not logged"] = "no line with the part and the traceback"
            if not harms and self.clients.count_shown_bugs() <= self._shown_before:
                harms["not counted"] = "the metric has not risen"
            return harms

        if harms := missing():
            self._pause(self.recovery_s / 10, until=lambda: not missing())
            harms = missing()
        text = "\n".join(map(_traceback, self._log().splitlines()))
        result.frames = [*map(str, reversed(self._program.frames(_innermost(text, mark))))]
        return harms

    def _log(self) -> str:
        """Return what the node has logged in this trial."""
        with self._node.log.open("rb") as file:
            file.seek(self._log_offset)
            return file.read().decode(errors="replace")

    def _pause(self, for_s: float, until: Callable[[], bool] = bool) -> None:
        deadline = time.monotonic() + for_s
        while time.monotonic() < deadline and self._node.is_running and not until():
            time.sleep(0.2)

    def _keep_busy(self, for_s: float, until: Callable[[], bool] = bool) -> None:
        deadline = time.monotonic() + for_s
        while time.monotonic() < deadline and self._node.is_running and not until():
            self.clients.round(self.clients.users)
            self._pause(min(ROUND_S, deadline - time.monotonic()), until)

    def _unserved_after(self, for_s: float, users: Iterable[str]) -> list[str]:
        """Let each user try until it is served; return those that never were."""
        began_at, waiting = time.monotonic(), list(users)
        while self._node.is_running and (waiting := self.clients.round(waiting, is_patient=True)):
            if (waited_s := time.monotonic() - began_at) > for_s:
                break
            self._pause(min(ROUND_S, 0.5 + waited_s / 4))
        return waiting

    def _wait_until_all_work(self) -> None:
        wait_until(lambda: "node started" in self._log() or not self._node.is_running, self._log)
        unserved = self._unserved_after(PATIENCE_S, self.clients.users)
        assert not unserved, f"not served without a bug: {unserved}\n{self._log()[-4000:]}"
        wait_until(self.clients.seat_bystanders, "the silent WebSockets are open")

    def _restart(self) -> None:
        self._node.kill()
        self._log_offset = self._node.log.stat().st_size
        for node in (self._node, *self.site.peers):
            if not node.is_running:
                node.start()
        self.clients.let_in.clear()
        self._wait_until_all_work()
        self._needs_restart = False


def _traceback(line: str) -> str:
    """Return the traceback in a line of JSON, or any other line as it is."""
    try:
        return json.loads(line).get("exception", "")
    except ValueError, AttributeError:
        return line


def _innermost(text: str, mark: str) -> str:
    """Return the last traceback that ends with `mark`, or else the last one of all."""
    return text.rsplit(mark, 1)[0].rpartition("Traceback (most recent call last)")[2]
