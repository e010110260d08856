"""Runs the sessions of a drill while its scenario happens to them.

A drill opens its sessions, causes the fault (such as draining a backend), undoes it, and waits for
the sessions to recover. All kinds of traffic meet the same fault, and each gets its own report.
"""

import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

import trio
from rich.console import Console
from rich.live import Live
from rich.text import Text

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.fault import CommandedFault
from meshlb.cli.drill.nodes import DrillNodes, Override
from meshlb.cli.drill.options import STATES, DrillOptions
from meshlb.cli.drill.report import Report, progress, with_effect
from meshlb.cli.drill.sessions import SessionGroup, until
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.records import dataclass
from meshlb.testbed.judgement import Outages
from meshlb.text.terminal import legible

FRAMES_PER_SECOND: Final = 4


@dataclass(frozen=True, slots=True)
class DrillOutcome:
    """How one scenario has ended."""

    reports: Sequence[Report]
    """One for each kind of traffic; none if the drill ended before all sessions were open."""
    problem: str
    """What the drill failed to do or to undo; empty if nothing failed."""
    obstacle: str = ""
    """Why no other fault may follow; empty if one may."""


def conduct(plans: Sequence[DrillOptions], clients: Sequence[AdminClient]) -> DrillOutcome:
    """Run a drill; the `plans` differ in their traffic, and have the same scenario."""

    async def run() -> DrillOutcome:
        return await Drill(plans, clients).run()

    return trio.run(run)


async def draw(reports: Callable[[], Sequence[Report]]) -> None:
    """Show a transient line of progress on stderr, if that is a terminal."""
    console = Console(stderr=True, highlight=False)
    if not console.is_terminal:
        return
    # The drill outlives a terminal that is closed, to repair its fault and to write its reports.
    with suppress(OSError), Live(console=console, transient=True, auto_refresh=False) as live:
        while True:
            text = Text(legible(progress(*reports())), no_wrap=True, overflow="ellipsis")
            live.update(text, refresh=True)
            await trio.sleep(1 / FRAMES_PER_SECOND)


class Drill:
    """Runs one scenario under one or more kinds of traffic.

    Attributes:
        problem: what the drill failed to do or to undo; empty if nothing failed.
        recorder: collects the timeline of the fault, and passes it on to those of the traffic.
    """

    def __init__(
        self,
        plans: Sequence[DrillOptions],
        clients: Sequence[AdminClient],
        *,
        disruption: Callable[[], Awaitable[None]] = trio.sleep_forever,
    ) -> None:
        """Prepare the drill; `disruption` runs meanwhile, and the scenario ends when it returns."""
        self.problem = ""
        self._plan = plan = max(plans, key=lambda each: each.round_s)
        self._disruption = disruption
        self._started_at = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.recorder = TimelineRecorder(trio.current_time())
        pools = [plan.backend_pool] if plan.backend else []
        self._nodes = DrillNodes(clients, pools, Outages(), self.recorder)
        self._groups = [SessionGroup(each, self._nodes.branch(each.pools)) for each in plans]
        self._fault = CommandedFault(
            plan.fault, plan.repair, self.recorder, timeout_s=plan.command_timeout_s
        )
        self._warnings: list[str] = []
        self._override = None
        if plan.backend:
            self._override = Override(self._nodes, plan.backend, STATES[plan.scenario])
        self._was_stopped = False
        self._began_at: float | None = None
        self._ended_at: float | None = None
        self._phase = trio.CancelScope()
        """The scope that a signal cancels: first the scenario, then the wait for recovery."""

    async def run(self) -> DrillOutcome:
        """Run the drill."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._obey_signals)
            nursery.start_soon(self._nodes.run)
            nursery.start_soon(draw, lambda: [each.report(self._seconds) for each in self._groups])
            with self._phase:
                try:
                    await self._open_sessions(nursery)
                    await self._run_scenario()
                except NodeRefusedError as error:
                    self.problem = self.problem or error.format_message()
            self._ended_at = ended_at = trio.current_time()
            for group in self._groups:
                group.end()
            reports = []
            if self._began_at is not None:
                self._phase = trio.CancelScope()
                settle_timeout_s = max(group.plan.settle_timeout_s for group in self._groups)
                with self._phase, trio.move_on_after(settle_timeout_s):
                    await until(lambda: all(each.is_settled(ended_at) for each in self._groups))
                reports = [self._final_report(group) for group in self._groups]
            nursery.cancel_scope.cancel()
        if (unchecked := sum(report.unchecked for report in reports)) and not self.problem:
            self.problem = (
                f"the final backend of {unchecked} sessions is unknown, because no admin API"
                " could be reached; give --admin for more than one node"
            )
        return DrillOutcome(reports, self.problem, self._obstacle())

    def _obstacle(self) -> str:
        if self._was_stopped:
            return "the drill was stopped"
        if self.problem:
            return "an earlier step has failed"
        return self._unrecovered() if self._plan.fault else ""

    def _unrecovered(self) -> str:
        found = dict.fromkeys(
            each for group in self._groups for each in group.recorder.unrecovered()
        )
        return f"the cluster has not recovered yet: {', '.join(found)}" if found else ""

    @property
    def _seconds(self) -> float:
        now = trio.current_time() if self._ended_at is None else self._ended_at
        return 0.0 if self._began_at is None else round(now - self._began_at, 1)

    def _final_report(self, group: SessionGroup) -> Report:
        found = group.final_report(self._seconds)
        commands = self._fault.results
        warnings = [*self._warnings, *found.warnings]
        if self._plan.fault and (unrecovered := self._unrecovered()):
            warnings.append(unrecovered)
        found = replace(found, warnings=warnings, started_at=self._started_at, commands=commands)
        if not commands or commands[0].exit_code != 0:
            return found
        # A fault may hit only one pool, so an effect on any kind of traffic is enough.
        others = (each.named(sign) for each in self._groups if (sign := each.recorder.effect()))
        return with_effect(found, group.recorder.effect() or next(others, ""))

    async def _obey_signals(self, task_status: trio.TaskStatus[None]) -> None:
        signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        with trio.open_signal_receiver(*signals) as received:
            task_status.started()
            async for _ in received:
                self._was_stopped = True
                self._phase.cancel()

    async def _open_sessions(self, nursery: trio.Nursery) -> None:
        """Start all sessions, and wait until each is pinned to a backend.

        Raises:
            NodeRefusedError: a node does not serve, or no node knows the pins of the sessions.
        """
        if self._override is not None:
            await self._override.check()
        for group in self._groups:
            await group.try_nodes()
        for group in self._groups:
            group.start(nursery)
        for group in self._groups:
            await group.wait_until_open()
            group.clients.start(nursery)
        self._began_at = trio.current_time()

    async def _run_scenario(self) -> None:
        if self._plan.fault:
            await self._run_commands()
            return
        await until(lambda: self._nodes.were_polled)
        with trio.move_on_after(self._plan.seconds):
            if self._override is None:
                await self._disruption()
                return
            self.recorder.begin_fault(trio.current_time())
            try:
                await self._override.hold(self._plan.hold_s)
            finally:
                self.recorder.end_fault(trio.current_time())
                self.problem = self._override.problem
            await trio.sleep(self._plan.round_s)

    async def _run_commands(self) -> None:
        """Cause the operator's fault in a cluster that serves well, and watch it recover."""
        plan = self._plan
        self.problem = "the drill was stopped before its fault"
        await until(lambda: self._nodes.were_polled)
        await trio.sleep(plan.round_s)
        for group in self._groups:
            if failed := [each for each in group.report(self._seconds).checks if not each.passed]:
                found = group.named(failed[0].found)
                self.problem = f"the fault was not caused, as the drill fails without it: {found}"
                return
        try:
            lost = await self._nodes.lost_redundancy()
        except NodeRefusedError as error:
            lost = f"the redundancy is unknown: {error.format_message()}"
        if lost:
            self.problem = f"the fault was not caused, as {lost}; repair that first"
            return
        with trio.move_on_after(plan.seconds):
            try:
                await self._fault.hold(plan.hold_s)
            except trio.Cancelled:
                self._warnings.append("the drill was stopped before --hold was over")
                raise
            finally:
                self.problem = self._fault.problem
            # The nodes may need a moment to notice a repair that restarts something.
            await trio.sleep(plan.round_s)
            with trio.move_on_after(plan.recovery_s):
                await until(lambda: not self._unrecovered())
            await trio.sleep(plan.round_s)
