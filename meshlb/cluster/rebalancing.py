"""Runs a rebalance of connections across the cluster, or takes part in that of another node.

After a restart, a node has no WebSockets while the others keep theirs. A rebalance closes some at
the busier nodes, so that clients reconnect elsewhere.

The node that got the command is the leader. At each step it surveys all nodes, that is, asks them
for their connection counts. It then broadcasts the progress, which says how many connections each
node is to close (see `core.load.rebalancing`). A node closes nothing without that instruction, so a
rebalance ends if its leader does. Every node has the progress, so any node can show or stop the
rebalance.

Spec: protocol/spec/broadcast.md, B25 to B28, B90 and B91.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.cluster.asking import Survey, Waiter
from meshlb.cluster.mesh import Mesh
from meshlb.config.schema.cluster import RebalanceSettings
from meshlb.core.load.rebalancing import (
    NOUNS,
    RATE_MAX,
    STEP_S,
    ConnectionKind,
    Ending,
    Rebalance,
    RebalanceSchedule,
    expected_closes,
    surplus_of,
)
from meshlb.errors import MeshlbError
from meshlb.model import BootId, NodeName
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.wire.topics import Topic

ANSWER_S_MAX: Final = 5.0
"""How long a node may take to answer a survey; then the rebalance ends."""

AUTO_CHECK_S_MAX: Final = 10.0
"""The longest pause between two surveys that check whether an automatic rebalance is due."""

LEADER_SILENCE_S_MAX: Final = 2 * AUTO_CHECK_S_MAX + ANSWER_S_MAX
"""How long a leader may be silent before the other nodes consider it gone."""

STATES: Final = ("running", "even", "stopped", "failed")

NOT_SERVED: Final = "it serves no such clients"
NOT_READY: Final = "it is not ready"
"""Why a node is left out. These are short, so that the progress of 128 nodes fits a payload."""

log = structlog.get_logger("meshlb.cluster")


class RebalanceError(MeshlbError):
    """A rebalance cannot begin or continue; `code` is the machine-readable reason."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class LoadQuery(NamedTuple):
    """A request for a `LoadReport`."""

    number: int
    """The id of the survey, which the answers repeat."""
    is_automatic: bool
    """Whether the sender is configured to rebalance automatically."""


class NodeLoad(NamedTuple):
    """What a rebalance needs to know of a node; in a `LoadReport`, the numbers are WebSockets."""

    connections: int
    closed: int
    """How many connections it has closed for all rebalances so far."""
    why_not_ready: str
    """Why the node cannot accept more clients; empty if it can."""


class LoadReport(NamedTuple):
    """The answer to the survey with this number."""

    number: int
    load: NodeLoad


KindCounts = dict[str, tuple[int, int]]
"""For each kind of connection that a node serves: (open now, closed by rebalances so far)."""


class KindsReport(NamedTuple):
    """The second answer to the survey with this number: all connections except WebSockets."""

    number: int
    kinds: KindCounts


class NodeProgress(NamedTuple):
    """One node in a rebalance."""

    name: NodeName
    before: int
    """The node's open connections when the rebalance began."""
    connections: int
    order: int
    """How many connections it is to close now."""


class RebalanceProgress(NamedTuple):
    """The state of a rebalance, as its leader broadcasts it."""

    state: str
    """One of `STATES` (`even` means success); or `planned` in a dry run, which is not sent."""
    reason: str
    """Why the rebalance has stopped or failed."""
    is_automatic: bool
    rate: int
    """The most connections that all nodes together close in a second."""
    closed: int
    expected: int
    """About how many connections will have been closed in the end, as estimated at the start."""
    nodes: tuple[NodeProgress, ...]
    left_out: dict[NodeName, str]
    """The nodes that do not take part, with the reasons."""


class KindProgress(NamedTuple):
    """The progress for other kinds than WebSockets."""

    kind: str
    progress: RebalanceProgress


# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
SURVEY: Final = Topic("rebalance-survey", LoadQuery, in_lockdown=True)
REPORT: Final = Topic("rebalance-report", LoadReport, in_lockdown=True)
PROGRESS: Final = Topic("rebalance-progress", RebalanceProgress, in_lockdown=True)
KINDS_REPORT: Final = Topic("rebalance-kinds-report", KindsReport, in_lockdown=True)
KIND_PROGRESS: Final = Topic("rebalance-kind-progress", KindProgress, in_lockdown=True)
STOP: Final = Topic("rebalance-stop", bool, in_lockdown=True)


class ClusterLoad(NamedTuple):
    """The result of a survey.

    Each live node that serves clients is in `ready`, `not_ready` or `not_serving`.
    """

    kind: ConnectionKind
    ready: dict[NodeName, NodeLoad]
    not_ready: dict[NodeName, str]
    """The nodes that cannot take more clients now, with the reasons."""
    not_serving: tuple[NodeName, ...]
    """The nodes that serve no clients of this kind."""
    silent: tuple[NodeName, ...]
    """The nodes in `not_ready` that have not answered."""
    boot_ids: dict[NodeName, BootId]
    """The boot ids of the ready nodes."""

    @property
    def counts(self) -> dict[NodeName, int]:
        """The open connections of each ready node."""
        return {name: load.connections for name, load in self.ready.items()}

    def require_ready(self, *, is_forced: bool) -> None:
        """Raise `RebalanceError` if a node is not ready (unless forced), or fewer than two are."""
        if self.not_ready and not is_forced:
            name, reason = min(self.not_ready.items())
            raise RebalanceError(
                "not_ready",
                f"clients could reconnect to {name}, which is not ready ({reason}). Wait until it"
                " is ready or has left, or use --force if no client can reach it",
            )
        if len(self.ready) < 2:
            expected = f"at least two nodes that can rebalance {NOUNS[self.kind]}"
            raise RebalanceError("alone", f"expected {expected}, found {len(self.ready)}")


class Rebalancer:
    """Leads rebalances from this node, and follows those that other nodes lead.

    It lasts as long as the node's `Mesh`.

    Attributes:
        leader: the node that leads the latest rebalance; None if this node knows of none.
        kind: the kind of connections that this rebalance spreads.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        settings: Callable[[], RebalanceSettings],
        own_load: Callable[[], NodeLoad],
        own_kind_counts: Callable[[], KindCounts],
        close: Callable[[ConnectionKind, int], None],
    ) -> None:
        """Answer the other members in `mesh`; `run` leads rebalances.

        Args:
            settings: returns the options in force.
            own_load: returns the load of this node, in WebSockets.
            own_kind_counts: returns this node's counts of the other kinds of connections.
            close: closes the given number of this node's connections of one kind.
        """
        self._mesh = mesh
        self._settings = settings
        self._own_load = own_load
        self._close_connections = close
        self.leader: NodeName | None = None
        self.kind = ConnectionKind.WEBSOCKETS
        self._own_kind_counts = own_kind_counts
        self._progress: RebalanceProgress | None = None
        self._progress_received_at = -math.inf
        self._leader_boot_id: BootId | None = None
        """The leader's boot id at that time; None if this node is the leader."""
        self._waiter = Waiter()
        """Lets tasks wait for answers and for progress from other nodes."""
        self._nursery: trio.Nursery | None = None
        self._leader_scope: trio.CancelScope | None = None
        """The cancel scope of the rebalance that this node leads; None if it leads none."""
        self._survey_lock = trio.Lock()
        self._last_survey_id = 0
        self._load_answers = Survey[NodeLoad]()
        self._kind_answers = Survey[KindCounts]()
        self._latest_counts: dict[NodeName, KindCounts] = {}
        """Each node's counts of all kinds of connections, from this node's latest survey."""
        self._schedule = RebalanceSchedule()
        """Decides when an automatic rebalance is due."""
        self._automatic_leader: tuple[NodeName | None, float] = None, -math.inf
        """The last node with a lower name and `auto = true` that has sent a survey, and when."""
        mesh.broadcasts.handle(SURVEY, self._answer_survey)
        mesh.broadcasts.handle(REPORT, self._receive_report)
        mesh.broadcasts.handle(PROGRESS, self._receive_progress)
        mesh.broadcasts.handle(KINDS_REPORT, self._receive_kinds)
        mesh.broadcasts.handle(KIND_PROGRESS, self._receive_kind_progress)
        mesh.broadcasts.handle(STOP, lambda sender, _: self._stop_own(f"by a command at {sender}"))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Lead the rebalances that operators begin here, and automatic ones, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await keep_running("rebalancing", self._run_auto_checks)

    async def _run_auto_checks(self) -> None:
        """While the option `auto` is on, check periodically whether to start a rebalance."""
        while True:
            settings = self._settings()
            if settings.auto and not self._is_running and self._leads_automatic:
                await self._start_if_due(settings)
            if settings.auto:
                await trio.sleep(min(AUTO_CHECK_S_MAX, settings.delay_s / 2))
            else:
                await alarms.until(lambda: self._settings().auto, 1.0)

    @property
    def progress(self) -> RebalanceProgress | None:
        """The state of the latest rebalance; None if this node knows of none.

        A running one is shown as failed if its leader is gone or silent.
        """
        latest = self._progress
        if latest is None or latest.state != "running" or self.leader is None:
            return latest
        # After a restart or an upgrade, the leader is live, but knows nothing of its rebalance.
        has_restarted = self._mesh.live_peers().get(self.leader) != self._leader_boot_id
        if has_restarted or not self._is_active(self.leader, self._progress_received_at):
            reason = f"{self.leader}, which led it, has stopped or cannot be reached"
            return latest._replace(state="failed", reason=reason)
        return latest

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, or has led, the latest rebalance."""
        return self.leader == self._mesh.name

    def counts_of_other_kinds(self, kind: ConnectionKind) -> dict[str, dict[NodeName, int]]:
        """Return the open connections of all kinds but `kind`, by kind and then by node.

        The counts are from this node's latest survey. Kinds without any connection are left out.
        """
        by_kind: dict[str, dict[NodeName, int]] = {}
        for name, kinds in sorted(self._latest_counts.items()):
            # `NOUNS` has the kinds that this release knows.
            for other_kind in filter(kinds.__contains__, NOUNS):
                by_kind.setdefault(str(other_kind), {})[name], _ = kinds[other_kind]
        return {
            other_kind: by_node
            for other_kind, by_node in by_kind.items()
            if other_kind != kind and any(by_node.values())
        }

    @property
    def _is_running(self) -> bool:
        return (progress := self.progress) is not None and progress.state == "running"

    def _is_active(self, name: NodeName | None, heard_at: float) -> bool:
        """Return whether `name` is this node, or a live one whose last message is recent."""
        is_recent = trio.current_time() < heard_at + LEADER_SILENCE_S_MAX
        return name == self._mesh.name or (is_recent and name in self._mesh.live_peers())

    # Commands

    async def begin(
        self,
        *,
        rate: int | None,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
        is_forced: bool = False,
        is_dry_run: bool = False,
    ) -> RebalanceProgress:
        """Begin a rebalance, and return its first state.

        Args:
            rate: the most connections to close in a second; None for the configured rate.
            is_forced: leave out nodes that are not ready, instead of refusing.
            is_dry_run: only return the plan.

        Raises:
            RebalanceError: it cannot begin, and nothing was closed.
        """
        load = await self._survey(kind)
        if self._is_running:
            message = f"{self.leader} is already leading a rebalance; see --status and --stop"
            raise RebalanceError("busy", message)
        load.require_ready(is_forced=is_forced)
        plan = _plan(load, rate=rate or self._settings().rate)
        return plan if is_dry_run else self._lead(plan, load)

    async def stop(self) -> None:
        """End the running rebalance, whichever node leads it.

        Raises:
            RebalanceError: none is running, or its leader has not confirmed the end.
        """
        if not self._is_running:
            raise RebalanceError("not_running", "no rebalance is running")
        self._stop_own(f"by a command at {self._mesh.name}")
        self._mesh.best_effort.post(STOP, True)
        if not await self._waiter.until(lambda: not self._is_running, timeout_s=ANSWER_S_MAX):
            message = f"{self.leader}, which leads the rebalance, has not answered; try again"
            raise RebalanceError("unconfirmed", message)

    # Surveys

    async def _survey(self, kind: ConnectionKind) -> ClusterLoad:
        """Ask all nodes for their connections, and group them by whether they can take part.

        Each node sends one report with its WebSockets, and one with the other kinds of connections.
        """
        async with self._survey_lock:
            live = {m.name: m.boot_id for m in self._mesh.proxies() if m.is_live}
            self._last_survey_id = survey_id = self._last_survey_id + 1

            def unanswered() -> set[NodeName]:
                return live.keys() - (reports.keys() & kind_reports.keys())

            with (
                self._load_answers.collecting(survey_id) as reports,
                self._kind_answers.collecting(survey_id) as kind_reports,
            ):
                kind_reports[self._mesh.name] = self._own_kind_counts()
                reports[self._mesh.name] = self._own_load()
                self._mesh.best_effort.post(SURVEY, LoadQuery(survey_id, self._settings().auto))
                await self._waiter.until(lambda: not unanswered(), timeout_s=ANSWER_S_MAX)

        # Merge each node's two reports into one (open, closed) pair for each kind.
        silent = tuple(unanswered())
        loads = {name: reports[name] for name in live if name not in silent}
        self._latest_counts = counts_by_node = {
            name: kind_reports.get(name, {}) | {ConnectionKind.WEBSOCKETS.value: load[:2]}
            for name, load in loads.items()
        }

        # Sort the nodes into the three groups of `ClusterLoad`.
        not_serving = tuple(name for name in loads if kind not in counts_by_node[name])
        reasons = {
            name: load.why_not_ready for name, load in loads.items() if name not in not_serving
        }
        not_ready = {name: reason for name, reason in reasons.items() if reason}
        ready = {
            name: NodeLoad(*counts_by_node[name][kind], "")
            for name, reason in reasons.items()
            if not reason
        }
        not_ready |= dict.fromkeys(silent, "it does not answer")
        boot_ids = {name: live[name] for name in ready}
        return ClusterLoad(kind, ready, not_ready, not_serving, silent, boot_ids)

    def _answer_survey(self, sender: NodeName, query: LoadQuery) -> None:
        # Of the nodes that rebalance automatically, only the one with the lowest name starts one.
        if query.is_automatic and sender < self._mesh.name:
            self._automatic_leader = sender, trio.current_time()
        self._mesh.best_effort.post(REPORT, LoadReport(query.number, self._own_load()), to=sender)
        kinds = KindsReport(query.number, self._own_kind_counts())
        self._mesh.best_effort.post(KINDS_REPORT, kinds, to=sender)

    def _receive_report(self, sender: NodeName, report: LoadReport) -> None:
        if min(report.load.connections, report.load.closed) < 0:
            raise ValueError("a number of connections is negative")
        self._load_answers.answers_to(report.number)[sender] = report.load
        self._waiter.wake()

    def _receive_kinds(self, sender: NodeName, report: KindsReport) -> None:
        if any(min(numbers) < 0 for numbers in report.kinds.values()):
            raise ValueError("a number of connections is negative")
        self._kind_answers.answers_to(report.number)[sender] = report.kinds
        self._waiter.wake()

    # Following

    def _receive_kind_progress(self, sender: NodeName, posted: KindProgress) -> None:
        self._receive_progress(sender, posted.progress, ConnectionKind(posted.kind))

    def _receive_progress(
        self,
        sender: NodeName,
        progress: RebalanceProgress,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
    ) -> None:
        if progress.state not in STATES or not all(
            0 <= node.order <= RATE_MAX and node.connections >= 0 for node in progress.nodes
        ):
            raise ValueError("the state or a number of a rebalance is out of range")
        if self._is_running and self.leader is not None and sender != self.leader:
            # Two rebalances have begun at once; the leader with the lower name continues.
            if sender > self.leader or progress.state != "running":
                return
            if self._leader_scope is not None:
                self._leader_scope.cancel()
                self._leader_scope = None
        self.kind = kind
        self._apply_progress(sender, progress)

    def _apply_progress(self, leader: NodeName, progress: RebalanceProgress) -> None:
        """Record the leader's `progress`, and close the connections assigned to this node."""
        self.leader = leader
        self._leader_boot_id = self._mesh.live_peers().get(leader)
        self._progress = progress
        self._progress_received_at = trio.current_time()
        # Only WebSockets are rebalanced automatically, so other kinds do not affect the schedule.
        if progress.state != "running" and self.kind is ConnectionKind.WEBSOCKETS:
            self._schedule.note_ending(
                has_failed=progress.state == "failed", now=self._progress_received_at
            )
        for node in progress.nodes:
            if node.name == self._mesh.name and node.order:
                self._close_connections(self.kind, node.order)
        self._waiter.wake()

    # Leading

    def _lead(self, plan: RebalanceProgress, load: ClusterLoad) -> RebalanceProgress:
        """Start a task to carry out `plan`, unless the nodes are even; return the first state."""
        assert self._nursery is not None, "`run` comes first"
        self.kind = load.kind
        if not surplus_of(load.counts):
            return self._publish(plan._replace(state="even"))
        log.info(
            "rebalance started",
            automatic=plan.is_automatic,
            rate=plan.rate,
            left_out=plan.left_out,
            **{self.kind.value: load.counts},
        )
        self._leader_scope = trio.CancelScope()
        self._nursery.start_soon(
            run_once, "rebalancing", self._run_steps, self._leader_scope, plan, load
        )
        return self._publish(plan._replace(state="running"))

    async def _run_steps(
        self, scope: trio.CancelScope, plan: RebalanceProgress, initial: ClusterLoad
    ) -> None:
        """Survey the nodes and have them close connections, until the rebalance ends.

        `initial` is the survey on which `plan` is based.
        """
        now = trio.current_time()
        with scope, Contained("rebalancing") as containment:
            rebalance = Rebalance(initial.counts, rate=plan.rate, now=now, kind=initial.kind)
            while rebalance.ending is None:
                load = await self._survey(initial.kind)
                if scope.cancel_called:  # A command or another leader has ended this rebalance.
                    return
                if ending := self._reason_to_abort(plan, initial, load):
                    self._end(ending)
                    return
                # A node's `closed` covers all rebalances, so subtract its value at the start.
                closed = sum(
                    load.ready[n].closed - at_start.closed for n, at_start in initial.ready.items()
                )
                to_close = rebalance.step(load.counts, closed=closed, now=trio.current_time())
                nodes = _node_progress(initial.counts, load.counts, to_close)
                self._publish(plan._replace(state="running", closed=max(0, closed), nodes=nodes))
                if rebalance.ending is None:
                    await trio.sleep(STEP_S)
            self._end(rebalance.ending)
        if containment.has_failed:
            self._end(Ending("failed", f"internal error; see the log of {self._mesh.name}"))

    def _reason_to_abort(
        self, plan: RebalanceProgress, initial: ClusterLoad, load: ClusterLoad
    ) -> Ending | None:
        """Return why the rebalance must end, if its nodes or the `auto` option have changed."""
        if plan.is_automatic and not self._settings().auto:
            return Ending("stopped", "by a reload that has switched `auto` off")
        if newly_unready := load.not_ready.keys() - initial.not_ready.keys():
            name = min(newly_unready)
            reason = f"{name} is not ready ({load.not_ready[name]}); rebalance again once it is"
            return Ending("failed", reason)
        if changed := initial.boot_ids.items() ^ load.boot_ids.items():
            name, _ = min(changed)
            return Ending("failed", f"{name} has come, gone or restarted; rebalance again")
        return None

    def _stop_own(self, reason: str) -> None:
        """Stop the rebalance that this node leads, if there is one."""
        if self._leader_scope is not None:
            self._leader_scope.cancel()
            self._end(Ending("stopped", reason))

    def _end(self, ending: Ending) -> None:
        """Log the end of the rebalance that this node has led, and broadcast its final state."""
        assert self._progress is not None
        self._leader_scope = None
        last = self._progress
        counts = {self.kind.value: {node.name: node.connections for node in last.nodes}}
        if ending.outcome == "failed":
            log.warning("rebalance failed", reason=ending.reason, closed=last.closed, **counts)
        else:
            log.info("rebalance ended", outcome=ending.outcome, closed=last.closed, **counts)
        nodes = tuple(node._replace(order=0) for node in last.nodes)
        self._publish(last._replace(state=ending.outcome, reason=ending.reason, nodes=nodes))

    def _publish(self, progress: RebalanceProgress) -> RebalanceProgress:
        """Broadcast `progress`, apply it at this node too, and return it."""
        if self.kind is ConnectionKind.WEBSOCKETS:
            self._mesh.best_effort.post(PROGRESS, progress)
        else:
            self._mesh.best_effort.post(KIND_PROGRESS, KindProgress(self.kind.value, progress))
        self._apply_progress(self._mesh.name, progress)
        return progress

    # Automatic rebalances

    @property
    def _leads_automatic(self) -> bool:
        """Whether this node starts automatic rebalances, as no node with a lower name does."""
        return not self._is_active(*self._automatic_leader)

    async def _start_if_due(self, settings: RebalanceSettings) -> None:
        """Start an automatic rebalance if one is due, and all of at least two nodes are ready."""
        load = await self._survey(ConnectionKind.WEBSOCKETS)
        now = trio.current_time()
        self._schedule.note_nodes(load.boot_ids, silent=load.silent, now=now)
        is_due = self._schedule.is_due(now, delay_s=settings.delay_s)
        if is_due and len(load.ready) > 1 and not (load.not_ready or self._is_running):
            self._lead(_plan(load, rate=settings.rate)._replace(is_automatic=True), load)


def _plan(load: ClusterLoad, *, rate: int) -> RebalanceProgress:
    return RebalanceProgress(
        state="planned",
        reason="",
        is_automatic=False,
        rate=rate,
        closed=0,
        expected=expected_closes(load.counts),
        nodes=_node_progress(load.counts, load.counts, {}),
        left_out=dict.fromkeys(load.not_ready, NOT_READY)
        | dict.fromkeys(load.not_serving, NOT_SERVED),
    )


def _node_progress(
    before: Mapping[NodeName, int],
    current: Mapping[NodeName, int],
    to_close: Mapping[NodeName, int],
) -> tuple[NodeProgress, ...]:
    return tuple(NodeProgress(n, before[n], current[n], to_close.get(n, 0)) for n in sorted(before))
