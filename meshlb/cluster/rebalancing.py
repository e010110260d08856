"""Runs a rebalance of connections across the cluster, or takes part in that of another node.

After a restart, a node has no WebSockets while the others keep theirs. A rebalance closes some at
the busier nodes, so that clients reconnect elsewhere.

The node that got the command leads. At each step it *surveys* all nodes for their counts, and
broadcasts the progress with an `order` for each: how many to close (see `core.load.rebalancing`).
Nothing is closed without an order, so a rebalance ends with its leader. Every node has the
progress, so any node can show or stop the rebalance.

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
from meshlb.wire.versions import Feature

ANSWER_S_MAX: Final = 5.0
"""How long a node may take to answer a survey; then the rebalance ends."""

CHECK_S_MAX: Final = 10.0
"""The longest pause between two surveys that look for a reason to rebalance automatically."""

SILENCE_S_MAX: Final = 2 * CHECK_S_MAX + ANSWER_S_MAX
"""A leader that has been silent for longer is taken to lead no more."""

STATES: Final = ("running", "even", "stopped", "failed")

OLDER: Final = "its release cannot rebalance; upgrade it"
NOT_SERVED: Final = "it serves no such clients"
NOT_READY: Final = "it is not ready"
"""Why a node is left out. These are short, so that the progress of 128 nodes fits a payload."""

log = structlog.get_logger("meshlb.cluster")


class RebalanceError(MeshlbError):
    """A rebalance cannot begin or go on; `code` says why to programs."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class LoadQuery(NamedTuple):
    """A request for a `LoadReport`."""

    number: int
    is_automatic: bool
    """Whether the sender is configured to rebalance automatically."""


class NodeLoad(NamedTuple):
    """What a rebalance needs to know of a node; in a `LoadReport`, the numbers are WebSockets."""

    connections: int
    closed: int
    """How many connections it has closed for all rebalances so far."""
    why_not_ready: str


class LoadReport(NamedTuple):
    """The answer to the survey with this number."""

    number: int
    load: NodeLoad


KindCounts = dict[str, tuple[int, int]]
"""For each kind of connection that a node serves, how many are open and were closed so far."""


class KindsReport(NamedTuple):
    """The rest of the answer to the survey with this number: all kinds but WebSockets."""

    number: int
    kinds: KindCounts


class NodeProgress(NamedTuple):
    """One node in a rebalance."""

    name: NodeName
    before: int
    connections: int
    order: int
    """How many connections it is to close now."""


class RebalanceProgress(NamedTuple):
    """The state of a rebalance, as its leader posts it."""

    state: str
    """One of `STATES`; `planned` in a dry run, which is not posted."""
    reason: str
    is_automatic: bool
    rate: int
    closed: int
    expected: int
    """About how many connections will have been closed in the end, as estimated at the start."""
    nodes: tuple[NodeProgress, ...]
    left_out: dict[NodeName, str]
    """The nodes that do not take part, with the reasons."""


class KindProgress(NamedTuple):
    """The progress for other kinds than WebSockets, which releases up to 0.3.2 ignore."""

    kind: str
    progress: RebalanceProgress


SURVEY: Final = Topic("rebalance-survey", LoadQuery, in_lockdown=True)
REPORT: Final = Topic("rebalance-report", LoadReport, in_lockdown=True)
PROGRESS: Final = Topic("rebalance-progress", RebalanceProgress, in_lockdown=True)
KINDS_REPORT: Final = Topic("rebalance-kinds-report", KindsReport, in_lockdown=True)
KIND_PROGRESS: Final = Topic("rebalance-kind-progress", KindProgress, in_lockdown=True)
STOP: Final = Topic("rebalance-stop", bool, in_lockdown=True)


class ClusterLoad(NamedTuple):
    """The result of a survey: each live node that serves clients is in one of four groups."""

    kind: ConnectionKind
    ready: dict[NodeName, NodeLoad]
    not_ready: dict[NodeName, str]
    older: tuple[NodeName, ...]
    """The nodes whose release cannot rebalance this kind."""
    without: tuple[NodeName, ...]
    """The nodes that serve no clients of this kind."""
    silent: tuple[NodeName, ...]
    """The nodes in `not_ready` that have not answered."""
    boots: dict[NodeName, BootId]
    """The boot ids of the ready nodes."""

    @property
    def counts(self) -> dict[NodeName, int]:
        """The open connections of each ready node."""
        return {name: load.connections for name, load in self.ready.items()}

    def check(self, *, is_forced: bool) -> None:
        """Raise `RebalanceError` if a node is not ready (unless forced), or fewer than two are."""
        if self.not_ready and not is_forced:
            name, reason = min(self.not_ready.items())
            raise RebalanceError(
                "not_ready",
                f"clients could reconnect to {name}, which is not ready ({reason}). Wait until it"
                " is ready or has left, or use --force if no client can reach it",
            )
        if len(self.ready) < 2:
            older = f"; {', '.join(self.older)} must be upgraded first" if self.older else ""
            expected = f"at least two nodes that can rebalance {NOUNS[self.kind]}"
            raise RebalanceError("alone", f"expected {expected}, found {len(self.ready)}{older}")


class Rebalancer:
    """This node's part in rebalances, during one membership.

    Attributes:
        leader: the node that leads the latest rebalance; None if this node knows of none.
        kind: the connections which that rebalance spreads.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        settings: Callable[[], RebalanceSettings],
        here: Callable[[], NodeLoad],
        kinds_here: Callable[[], KindCounts],
        close: Callable[[ConnectionKind, int], None],
    ) -> None:
        """Answer the other members in `mesh`; `run` leads rebalances.

        Args:
            settings: returns the options in force.
            here: returns the load of this node, in WebSockets.
            kinds_here: returns its other connections.
            close: closes the given number of this node's connections.
        """
        self._mesh = mesh
        self._settings = settings
        self._here = here
        self._close = close
        self.leader: NodeName | None = None
        self.kind = ConnectionKind.WEBSOCKETS
        self._kinds_here = kinds_here
        self._progress: RebalanceProgress | None = None
        self._heard_at = -math.inf
        self._waiter = Waiter()
        self._nursery: trio.Nursery | None = None
        self._leading: trio.CancelScope | None = None
        self._surveying = trio.Lock()
        self._surveys = 0
        self._loads = Survey[NodeLoad]()
        self._kinds = Survey[KindCounts]()
        self._surveyed: dict[NodeName, KindCounts] = {}
        self._schedule = RebalanceSchedule()
        self._automatic_leader: tuple[NodeName | None, float] = None, -math.inf
        """The last node with a lower name and `auto` that has sent a survey, and when."""
        mesh.broadcasts.handle(SURVEY, self._answer)
        mesh.broadcasts.handle(REPORT, self._receive_report)
        mesh.broadcasts.handle(PROGRESS, self._receive_progress)
        mesh.broadcasts.handle(KINDS_REPORT, self._receive_kinds)
        mesh.broadcasts.handle(KIND_PROGRESS, self._receive_kind_progress)
        mesh.broadcasts.handle(STOP, lambda sender, _: self._stop_own(f"by a command at {sender}"))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Lead the rebalances that operators begin here, and automatic ones, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await keep_running("rebalancing", self._keep_checking)

    async def _keep_checking(self) -> None:
        while True:
            settings = self._settings()
            if settings.auto and not self._is_running and self._leads_automatic:
                await self._check(settings)
            if settings.auto:
                await trio.sleep(min(CHECK_S_MAX, settings.delay_s / 2))
            else:
                await alarms.until(lambda: self._settings().auto, 1.0)

    @property
    def progress(self) -> RebalanceProgress | None:
        """The state of the latest rebalance that this node knows of."""
        known = self._progress
        if known and known.state == "running" and not self._is_heard(self.leader, self._heard_at):
            reason = f"{self.leader}, which led it, has stopped or cannot be reached"
            return known._replace(state="failed", reason=reason)
        return known

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, or has led, the latest rebalance."""
        return self.leader == self._mesh.name

    def others_than(self, kind: ConnectionKind) -> dict[str, dict[NodeName, int]]:
        """Return the connections of the other kinds by node, from this node's latest survey."""
        others: dict[str, dict[NodeName, int]] = {}
        for name, kinds in sorted(self._surveyed.items()):
            for other in filter(kinds.__contains__, NOUNS):
                others.setdefault(str(other), {})[name], _ = kinds[other]
        return {other: at for other, at in others.items() if other != kind and any(at.values())}

    @property
    def _is_running(self) -> bool:
        return (progress := self.progress) is not None and progress.state == "running"

    def _is_heard(self, name: NodeName | None, heard_at: float) -> bool:
        is_recent = trio.current_time() < heard_at + SILENCE_S_MAX
        return name == self._mesh.name or (is_recent and name in self._mesh.others())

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
            rate: the most connections to close in a second; None: as configured.
            is_forced: leave out nodes that are not ready, instead of refusing.
            is_dry_run: only return the plan.

        Raises:
            RebalanceError: it cannot begin, and nothing was closed.
        """
        load = await self._survey(kind)
        if self._is_running:
            message = f"{self.leader} is already leading a rebalance; see --status and --stop"
            raise RebalanceError("busy", message)
        load.check(is_forced=is_forced)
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

        Each node that can rebalance reports its WebSockets. Newer releases send a second report
        with the other kinds of connections.
        """
        async with self._surveying:
            live = [member for member in self._mesh.proxies() if member.is_live]
            able = {m.name: m.boot_id for m in live if Feature.REBALANCE in m.versions.features}
            newer = {m.name for m in live if Feature.REBALANCE_KINDS in m.versions.features}
            newer &= able.keys()
            self._surveys = number = self._surveys + 1

            def unheard() -> set[NodeName]:
                return able.keys() - reports.keys() | newer - rest.keys()

            with self._loads.collecting(number) as reports, self._kinds.collecting(number) as rest:
                rest[self._mesh.name], reports[self._mesh.name] = self._kinds_here(), self._here()
                self._mesh.best_effort.post(SURVEY, LoadQuery(number, self._settings().auto))
                await self._waiter.until(lambda: not unheard(), timeout_s=ANSWER_S_MAX)
        silent = tuple(unheard())
        loads = {name: reports[name] for name in able if name not in silent}
        self._surveyed = kinds = {
            name: rest.get(name, {}) | {ConnectionKind.WEBSOCKETS.value: load[:2]}
            for name, load in loads.items()
        }
        without = tuple(name for name in loads if name in newer and kind not in kinds[name])
        reasons = {name: load.why_not_ready for name, load in loads.items() if name not in without}
        not_ready = {name: reason for name, reason in reasons.items() if reason}
        ready = {
            name: NodeLoad(*kinds[name][kind], "")
            for name, reason in reasons.items()
            if not reason and kind in kinds[name]
        }
        not_ready |= dict.fromkeys(silent, "it does not answer")
        not_ready |= {m.name: "it is joining" for m in live if not (m.name in able or m.synced)}
        older = tuple(sorted({m.name for m in live}.difference(ready, not_ready, without)))
        boots = {name: able[name] for name in ready}
        return ClusterLoad(kind, ready, not_ready, older, without, silent, boots)

    def _answer(self, sender: NodeName, query: LoadQuery) -> None:
        if query.is_automatic and sender < self._mesh.name:
            self._automatic_leader = sender, trio.current_time()
        self._mesh.best_effort.post(REPORT, LoadReport(query.number, self._here()), to=sender)
        kinds = KindsReport(query.number, self._kinds_here())
        self._mesh.best_effort.post(KINDS_REPORT, kinds, to=sender)

    def _receive_report(self, sender: NodeName, report: LoadReport) -> None:
        if min(report.load.connections, report.load.closed) < 0:
            raise ValueError("a number of connections is negative")
        self._loads.answers_to(report.number)[sender] = report.load
        self._waiter.wake()

    def _receive_kinds(self, sender: NodeName, report: KindsReport) -> None:
        if any(min(numbers) < 0 for numbers in report.kinds.values()):
            raise ValueError("a number of connections is negative")
        self._kinds.answers_to(report.number)[sender] = report.kinds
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
            if self._leading is not None:
                self._leading.cancel()
                self._leading = None
        self.kind = kind
        self._follow(sender, progress)

    def _follow(self, leader: NodeName, progress: RebalanceProgress) -> None:
        self.leader, self._progress, self._heard_at = leader, progress, trio.current_time()
        if progress.state != "running" and self.kind is ConnectionKind.WEBSOCKETS:
            self._schedule.note_ending(has_failed=progress.state == "failed", now=self._heard_at)
        for node in progress.nodes:
            if node.name == self._mesh.name and node.order:
                self._close(self.kind, node.order)
        self._waiter.wake()

    # Leading

    def _lead(self, plan: RebalanceProgress, load: ClusterLoad) -> RebalanceProgress:
        assert self._nursery is not None, "`run` comes first"
        self.kind = load.kind
        if not surplus_of(load.counts):
            return self._post(plan._replace(state="even"))
        log.info(
            "rebalance started",
            automatic=plan.is_automatic,
            rate=plan.rate,
            left_out=plan.left_out,
            **{self.kind.value: load.counts},
        )
        self._leading = trio.CancelScope()
        self._nursery.start_soon(
            run_once, "rebalancing", self._take_steps, self._leading, plan, load
        )
        return self._post(plan._replace(state="running"))

    async def _take_steps(
        self, scope: trio.CancelScope, plan: RebalanceProgress, first: ClusterLoad
    ) -> None:
        outsiders = len(first.older)
        now = trio.current_time()
        with scope, Contained("rebalancing") as steps:
            rebalance = Rebalance(
                first.counts, rate=plan.rate, outsiders=outsiders, now=now, kind=first.kind
            )
            while rebalance.ending is None:
                load = await self._survey(first.kind)
                if scope.cancel_called:
                    return
                if ending := self._interruption(plan, first, load):
                    self._end(ending)
                    return
                closed = sum(load.ready[n].closed - was.closed for n, was in first.ready.items())
                to_close = rebalance.step(load.counts, closed=closed, now=trio.current_time())
                nodes = _nodes(first.counts, load.counts, to_close)
                self._post(plan._replace(state="running", closed=max(0, closed), nodes=nodes))
                if rebalance.ending is None:
                    await trio.sleep(STEP_S)
            self._end(rebalance.ending)
        if steps.has_failed:
            self._end(Ending("failed", f"internal error; see the log of {self._mesh.name}"))

    def _interruption(
        self, plan: RebalanceProgress, first: ClusterLoad, load: ClusterLoad
    ) -> Ending | None:
        """Return why the rebalance must end, if its nodes or the `auto` option have changed."""
        if plan.is_automatic and not self._settings().auto:
            return Ending("stopped", "by a reload that has switched `auto` off")
        if unready := load.not_ready.keys() - first.not_ready.keys():
            name = min(unready)
            reason = f"{name} is not ready ({load.not_ready[name]}); rebalance again once it is"
            return Ending("failed", reason)
        if changed := first.boots.items() ^ load.boots.items():
            name, _ = min(changed)
            return Ending("failed", f"{name} has come, gone or restarted; rebalance again")
        return None

    def _stop_own(self, reason: str) -> None:
        if self._leading is not None:
            self._leading.cancel()
            self._end(Ending("stopped", reason))

    def _end(self, ending: Ending) -> None:
        assert self._progress is not None
        self._leading = None
        last = self._progress
        counts = {self.kind.value: {node.name: node.connections for node in last.nodes}}
        if ending.outcome == "failed":
            log.warning("rebalance failed", reason=ending.reason, closed=last.closed, **counts)
        else:
            log.info("rebalance ended", outcome=ending.outcome, closed=last.closed, **counts)
        nodes = tuple(node._replace(order=0) for node in last.nodes)
        self._post(last._replace(state=ending.outcome, reason=ending.reason, nodes=nodes))

    def _post(self, progress: RebalanceProgress) -> RebalanceProgress:
        if self.kind is ConnectionKind.WEBSOCKETS:
            self._mesh.best_effort.post(PROGRESS, progress)
        else:
            self._mesh.best_effort.post(KIND_PROGRESS, KindProgress(self.kind.value, progress))
        self._follow(self._mesh.name, progress)
        return progress

    # Automatic rebalances

    @property
    def _leads_automatic(self) -> bool:
        """Whether no node with a lower name looks for reasons to rebalance."""
        return not self._is_heard(*self._automatic_leader)

    async def _check(self, settings: RebalanceSettings) -> None:
        load, now = await self._survey(ConnectionKind.WEBSOCKETS), trio.current_time()
        self._schedule.note_nodes(load.boots, silent=load.silent, now=now)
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
        nodes=_nodes(load.counts, load.counts, {}),
        left_out=dict.fromkeys(load.not_ready, NOT_READY)
        | dict.fromkeys(load.older, OLDER)
        | dict.fromkeys(load.without, NOT_SERVED),
    )


def _nodes(
    before: Mapping[NodeName, int], now: Mapping[NodeName, int], to_close: Mapping[NodeName, int]
) -> tuple[NodeProgress, ...]:
    return tuple(NodeProgress(n, before[n], now[n], to_close.get(n, 0)) for n in sorted(before))
