"""Runs one scenario of a drill from start to end, under simulated traffic.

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

from meshlb.cli import json_result
from meshlb.cli.client import AdminClient
from meshlb.cli.drill.fault import CommandedFault
from meshlb.cli.drill.nodes import DrillNodes, TemporaryOverride
from meshlb.cli.drill.options import STATE_BY_SCENARIO, DrillOptions
from meshlb.cli.drill.report import Report, progress_line, with_effect
from meshlb.cli.drill.sessions import SessionGroup, poll_until
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.records import dataclass
from meshlb.testbed.judgement import Outages
from meshlb.text.terminal import legible

FRAMES_PER_SECOND: Final = 4

RETURN_S_MAX: Final = 120.0
"""How long `--await-return` waits; the first address returns after about half a minute."""


@dataclass(frozen=True, slots=True)
class DrillOutcome:
    """How one scenario has ended."""

    reports: Sequence[Report]
    """A report for each kind of traffic; empty if the drill ended before its sessions were open."""
    problem: str
    """What the drill failed to do or to undo; empty if nothing failed."""
    stop_reason: str = ""
    """Why a drill file must not go on to its next fault; empty if it may."""


def run_drill(
    traffic_options: Sequence[DrillOptions], admin_clients: Sequence[AdminClient]
) -> DrillOutcome:
    """Run one scenario; `traffic_options` has the options of each kind of traffic."""

    # `Drill` reads trio's clock, so it has to be created inside `trio.run`.
    async def run() -> DrillOutcome:
        return await Drill(traffic_options, admin_clients).run()

    json_result.note_change()  # Even a drill without a fault leaves pins and keys behind.
    return trio.run(run)


async def show_progress(reports: Callable[[], Sequence[Report]]) -> None:
    """Show a transient line of progress on stderr, if that is a terminal."""
    console = Console(stderr=True, highlight=False)
    if not console.is_terminal:
        return
    # The drill outlives a terminal that is closed, to repair its fault and to write its reports.
    with suppress(OSError), Live(console=console, transient=True, auto_refresh=False) as live:
        while True:
            text = Text(legible(progress_line(*reports())), no_wrap=True, overflow="ellipsis")
            live.update(text, refresh=True)
            await trio.sleep(1 / FRAMES_PER_SECOND)


class Drill:
    """Runs one scenario under one or more kinds of traffic.

    Attributes:
        problem: what the drill failed to do or to undo; empty if nothing failed.
        recorder: records when the fault begins and ends, and passes that on to the timeline of each
            kind of traffic.
    """

    def __init__(
        self,
        traffic_options: Sequence[DrillOptions],
        admin_clients: Sequence[AdminClient],
        *,
        disruption: Callable[[], Awaitable[None]] = trio.sleep_forever,
    ) -> None:
        """Prepare the drill; `traffic_options` has the options of each kind of traffic.

        `disruption` is the scenario if the options have neither `--fault` nor a backend. The
        scenario ends when it returns; by default the drill only watches.
        """
        self.problem = ""
        # The scenario is the same in all options. Take those whose sessions send least often, so
        # that a pause of one request interval is long enough for every kind of traffic.
        self._options = options = max(
            traffic_options, key=lambda traffic: traffic.request_interval_s
        )
        self._disruption = disruption
        self._started_at = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.recorder = TimelineRecorder(trio.current_time())
        pools = [options.backend_pool] if options.backend else []
        # This object polls the nodes, and sets the backend's state. Each kind of traffic gets a
        # child, which records those polls for its own pools.
        self._nodes = DrillNodes(admin_clients, pools, Outages(), self.recorder)
        self._groups = [
            SessionGroup(traffic, self._nodes.child_for(traffic.pools))
            for traffic in traffic_options
        ]
        self._fault = CommandedFault(
            options.fault, options.repair, self.recorder, timeout_s=options.command_timeout_s
        )
        self._warnings: list[str] = []
        self._override = None
        if options.backend:
            self._override = TemporaryOverride(
                self._nodes, options.backend, STATE_BY_SCENARIO[options.scenario]
            )
        self._was_stopped = False
        """Whether a signal has stopped the drill."""
        self._began_at: float | None = None
        """When all sessions were open, and the scenario began."""
        self._ended_at: float | None = None
        """When the scenario ended."""
        self._signal_scope = trio.CancelScope()
        """The scope that a signal cancels: first the scenario, then the wait for recovery."""

    async def run(self) -> DrillOutcome:
        """Open the sessions, run the scenario, and wait until the verdict is final."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._cancel_on_signals)
            nursery.start_soon(self._nodes.run)
            nursery.start_soon(
                show_progress, lambda: [group.report(self._elapsed_s) for group in self._groups]
            )

            with self._signal_scope:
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
                # A signal may have cancelled the old scope; it takes a second one to cut this wait
                # short.
                self._signal_scope = trio.CancelScope()
                settle_timeout_s = max(group.options.settle_timeout_s for group in self._groups)
                with self._signal_scope, trio.move_on_after(settle_timeout_s):
                    await poll_until(
                        lambda: all(group.is_settled(ended_at) for group in self._groups)
                    )
                reports = [self._final_report(group) for group in self._groups]
            nursery.cancel_scope.cancel()

        # These sessions were served in the end, but no node could be asked for their backend.
        unchecked = sum(report.unchecked for report in reports)
        if unchecked and not self.problem:
            self.problem = (
                f"the final backend of {unchecked} sessions is unknown, because no admin API"
                " could be reached; give --admin for more than one node"
            )
        return DrillOutcome(reports, self.problem, self._stop_reason())

    def _stop_reason(self) -> str:
        """Return why no further fault may follow this one; "" if one may."""
        if self._was_stopped:
            return "the drill was stopped"
        if self.problem:
            return "an earlier step has failed"
        return self._unrecovered() if self._options.fault else ""

    def _unrecovered(self) -> str:
        """Describe the nodes and backends that have not recovered from the fault; "" if none."""
        descriptions = dict.fromkeys(
            description for group in self._groups for description in group.recorder.unrecovered()
        )
        return (
            f"the cluster has not recovered yet: {', '.join(descriptions)}" if descriptions else ""
        )

    @property
    def _elapsed_s(self) -> float:
        """How long the scenario has run; 0 before it has begun."""
        now = trio.current_time() if self._ended_at is None else self._ended_at
        return 0.0 if self._began_at is None else round(now - self._began_at, 1)

    def _final_report(self, group: SessionGroup) -> Report:
        report = group.final_report(self._elapsed_s)
        commands = self._fault.results
        warnings = [*self._warnings, *report.warnings]
        if self._options.fault and (unrecovered := self._unrecovered()):
            warnings.append(unrecovered)
        if nodes := group.recorder.awaiting_addresses():
            advice = (
                "with `preempt = false`, end --repair with `meshlb rebalance --addresses`"
                if self._options.await_return
                else "add --await-return"
            )
            warnings.append(
                f"the drill has not tried the return of floating addresses to {', '.join(nodes)},"
                f" which ends their connections again; {advice}"
            )
        report = replace(report, warnings=warnings, started_at=self._started_at, commands=commands)
        # Check for an effect only if the operator's fault command has run, and succeeded.
        if not commands or commands[0].exit_code != 0:
            return report
        # A fault may hit only one pool, so an effect on any kind of traffic is enough.
        effects_elsewhere = (
            other_group.with_traffic_name(effect)
            for other_group in self._groups
            if (effect := other_group.recorder.effect())
        )
        return with_effect(report, group.recorder.effect() or next(effects_elsewhere, ""))

    async def _cancel_on_signals(self, task_status: trio.TaskStatus[None]) -> None:
        signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        with trio.open_signal_receiver(*signals) as received:
            task_status.started()
            async for _ in received:
                self._was_stopped = True
                self._signal_scope.cancel()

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
        # The realistic clients, which retry as browsers or curl do to measure real users' waits,
        # start last, when the sessions of their traffic are open.
        for group in self._groups:
            await group.wait_until_open()
            group.clients.start(nursery)
        self._began_at = trio.current_time()

    async def _run_scenario(self) -> None:
        if self._options.fault:
            await self._run_commands()
            return

        # Changes are found by comparing polls, so each node must be polled once before the fault.
        await poll_until(lambda: self._nodes.were_polled)
        with trio.move_on_after(self._options.seconds):
            if self._override is None:
                await self._disruption()
                await self._await_return()
                return
            self.recorder.begin_fault(trio.current_time())
            try:
                await self._override.hold(self._options.hold_s)
            finally:
                self.recorder.end_fault(trio.current_time())
                self.problem = self._override.problem
            # Let each session send one more request.
            await trio.sleep(self._options.request_interval_s)

    async def _run_commands(self) -> None:
        """Run `--fault` and `--repair` if the cluster is healthy, and watch it recover."""
        options = self._options
        # This stays the result if a signal cancels one of the waits before the fault.
        self.problem = "the drill was stopped before its fault"
        await poll_until(lambda: self._nodes.were_polled)
        # Let each session send a request without the fault.
        await trio.sleep(options.request_interval_s)

        for group in self._groups:
            if failed_checks := [
                check for check in group.report(self._elapsed_s).checks if not check.passed
            ]:
                failure = group.with_traffic_name(failed_checks[0].found)
                self.problem = f"the fault was not caused, as the drill fails without it: {failure}"
                return
        try:
            # If one more fault would stop a pool or the cluster, the drill would be a real outage.
            lost_redundancy = await self._nodes.lost_redundancy()
        except NodeRefusedError as error:
            lost_redundancy = f"the redundancy is unknown: {error.format_message()}"
        if lost_redundancy:
            self.problem = f"the fault was not caused, as {lost_redundancy}; repair that first"
            return

        with trio.move_on_after(options.seconds):
            try:
                await self._fault.hold(options.hold_s)
            except trio.Cancelled:
                self._warnings.append("the drill was stopped before --hold was over")
                raise
            finally:
                self.problem = self._fault.problem
            # The nodes may need a moment to notice a repair that restarts something.
            await trio.sleep(options.request_interval_s)
            with trio.move_on_after(options.recovery_s):
                await poll_until(lambda: not self._unrecovered())
            await trio.sleep(options.request_interval_s)  # Let each session send one more request.
            await self._await_return()

    async def _await_return(self) -> None:
        """With `--await-return`, go on until the floating addresses have moved back."""

        def have_returned() -> bool:
            return not any(group.recorder.awaiting_addresses() for group in self._groups)

        if self._options.await_return and not have_returned():
            with trio.move_on_after(RETURN_S_MAX):
                await poll_until(have_returned)
            await trio.sleep(self._options.request_interval_s)
