"""Runs the monitoring of a node: collects statistics, looks for problems, and runs the webhook.

A detected problem is called a finding. Findings are updated every few seconds, even without an
admin API, and also for each status request.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import trio
from prometheus_client.core import Metric

from meshlb.logs.bugs import Bug, bugs, report_bug
from meshlb.logs.recent_events import recent
from meshlb.model import PoolName
from meshlb.monitoring.event_lists import absence_gaps, events_view
from meshlb.monitoring.event_survey import EventSurvey
from meshlb.monitoring.events import EventFilter, own_report
from meshlb.monitoring.facts.cluster_traffic import ClusterTraffic, MemberDetails
from meshlb.monitoring.facts.outage_watch import OutageWatch
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.monitoring.facts.room_survey import RoomSurvey
from meshlb.monitoring.facts.stickiness import RuleChecks, SessionStatistics
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.cluster_findings import EVALUATE_EVERY_S, ClusterFindings
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.finding_events import last_texts_from_events
from meshlb.monitoring.findings.grouping import BackendHost, grouped_views
from meshlb.monitoring.findings.health import Health
from meshlb.monitoring.findings.merging import limited_per_kind
from meshlb.monitoring.findings.mutes import idle_mutes, mutes_in_force
from meshlb.monitoring.messages.webhook import Webhook
from meshlb.monitoring.pool_views import PoolViews
from meshlb.monitoring.state import MonitoringState
from meshlb.monitoring.status import (
    StatusSources,
    status_view,
    unserved_findings,
)
from meshlb.net.alarms import tick_after
from meshlb.net.containment import Contained, keep_running
from meshlb.node.sensors.pools import pool_batches
from meshlb.records import dataclass
from meshlb.upstream.health.panic import PANIC_PREFIX
from meshlb.views import (
    EventsView,
    FindingView,
    IdleMuteView,
    InternalErrorView,
    MemberView,
    StatusView,
    iso_time,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Monitor:
    """The monitoring components of a node; they are rebuilt whenever it rejoins the cluster."""

    status_sources: StatusSources
    """The parts of this node from which its status is read."""
    state: MonitoringState
    """The state that is handed over to the next process in an upgrade."""
    started_serving: trio.Event
    """An event that is set once the node accepts clients."""
    cluster_findings: ClusterFindings
    """Merges this node's findings with the other members', and passes them to subscribers."""
    health: Health
    """The component that applies the monitoring rules to this node."""
    webhook: Webhook
    outages: OutageWatch
    """Detects outages from the numbers of served and failed clients."""
    traffic: Traffic
    """This node's recent requests, errors and response times; `cluster_traffic` sums all nodes'."""
    cluster_traffic: ClusterTraffic
    member_details: MemberDetails
    """Asks the other members for their load and condition."""
    rooms: RoomSurvey
    """The query for where the clients of a room are connected."""
    event_survey: EventSurvey
    """The query for the events of all members."""
    sessions: SessionStatistics
    """The cluster's recent counts of known, new and moved sessions."""
    rule_checks: RuleChecks
    """The checks that look for faulty sticky rules, such as a wrong cookie name."""
    pools: PoolViews
    members: Callable[[], tuple[MemberView, ...]]
    metrics: Callable[[], Iterator[Metric]]

    async def run(self) -> None:
        """Collect statistics and states that are observed over time, until cancelled."""
        async with trio.open_nursery() as nursery:
            # `keep_running` logs a task's exception under the given name, and restarts the task.
            nursery.start_soon(
                keep_running, "checks of floating addresses", self.status_sources.address_watch.run
            )
            nursery.start_soon(keep_running, "traffic statistics", self.traffic.run)
            nursery.start_soon(keep_running, "traffic statistics", self.cluster_traffic.run)
            nursery.start_soon(keep_running, "room statistics", self.rooms.run)
            nursery.start_soon(keep_running, "checks of limits", self.status_sources.limits.run)
            nursery.start_soon(keep_running, "outage detection", self.outages.run)
            nursery.start_soon(keep_running, "findings", self._watch_health)
            nursery.start_soon(keep_running, "notifications", self.webhook.run)

    async def _watch_health(self) -> None:
        """Update the findings periodically, for other members, the metric and the subscribers."""
        with trio.move_on_after(EVALUATE_EVERY_S):
            await self.started_serving.wait()

        while True:
            with self._catching_bugs():
                states = PoolStates()
                # `serving.plane` is the data plane: the listeners and pools that serve clients.
                # There may be thousands of pools, so clients are served between batches.
                for batch in pool_batches(self.status_sources.serving.plane.pools.values()):
                    self.pools.scan(batch, states)
                    await trio.lowlevel.checkpoint()
                # A reload may have removed pools during the scan.
                states.keep_only(self.status_sources.serving.plane.pools)
                with Contained("checks of stickiness"):
                    self._check_stickiness()
                self._evaluate(states)
            self.cluster_findings.publish()  # This calls the subscribers.

            # Sleep until the next evaluation, which is aligned with the process's other timers, or
            # until the webhook has a finding to post.
            with trio.move_on_at(tick_after(EVALUATE_EVERY_S)):
                await keep_running("notifications", self.webhook.wait_for_new_findings)

    @contextmanager
    def _catching_bugs(self) -> Iterator[None]:
        """Catch and log an exception of the block, and mark the existing findings as outdated."""
        try:
            yield
        except Exception:
            report_bug("findings", "internal error while looking for findings")
            self.cluster_findings.report_failure()

    def _check_stickiness(self) -> None:
        """Look for faulty sticky rules in sampled requests, and broadcast the session counts."""
        plane = self.status_sources.serving.plane
        now = time.monotonic()
        self.rule_checks.step(plane.samples.take(), plane.pools, now)
        if suspicious_pools := self.rule_checks.suspicious(now):
            self.status_sources.serving.sample_more(suspicious_pools)
        self.state.rule_faults = self.rule_checks.pack()  # Keep them ready for an upgrade.
        if any(pool.rules for pool in plane.pools.values()):
            self.sessions.step(now)

    def _evaluate(self, states: PoolStates | None = None) -> StatusView:
        """Update this node's findings, and return the status from which they were derived.

        Args:
            states: the result of a scan of all pools; if it is None, they are scanned now.
        """
        if states is None:
            states = PoolStates()
            self.pools.scan(self.status_sources.serving.plane.pools.values(), states)
        # These say why clients do not reach their pools; `states` has why a pool cannot serve them.
        unserved_at_node = unserved_findings(self.status_sources, self.traffic)
        status = status_view(self.status_sources, states, unserved_at_node)
        with self._catching_bugs():
            all_unserved = [*unserved_at_node, *states.unserved.values()]
            self.cluster_findings.report(
                self.health.findings(status, self.members(), all_unserved, states.degraded_pools)
            )
        return status

    def status(self) -> StatusView:
        """Return an overview of the node, with what is wrong in the cluster."""
        return self._status(
            lambda findings: tuple(finding.view() for finding in limited_per_kind(findings))
        )

    def grouped_status(self) -> StatusView:
        """Return the `status`, with a group in place of the findings that have one cause."""
        return self._status(lambda findings: grouped_views(findings, self._backend_hosts))

    def _backend_hosts(self, pool_name: str) -> dict[str, BackendHost]:
        pool = self.status_sources.serving.plane.pools.get(PoolName(pool_name))
        if pool is None:  # The finding is another node's.
            return {}
        return {
            backend.name: BackendHost(
                backend.address.host,
                # In a panic, a backend whose check fails counts as healthy.
                has_failed=PANIC_PREFIX in backend.reason
                or not (backend.healthy or backend.is_standby),
            )
            for backend in pool.backends.values()
        }

    def _status(
        self, views_of: Callable[[Sequence[Finding]], tuple[FindingView, ...]]
    ) -> StatusView:
        node_status = self._evaluate()
        findings = self.cluster_findings.current()
        return replace(
            node_status,
            findings=views_of([finding for finding in findings if not finding.is_muted]),
            muted=views_of([finding for finding in findings if finding.is_muted]),
            idle_mutes=self._idle_mutes(findings),
            # These are the live members, except witnesses, whose findings have not arrived.
            unreported=self.cluster_findings.unreported(),
            internal_errors=tuple(map(_bug_view, bugs.all())),
        )

    def _idle_mutes(self, findings: Sequence[Finding]) -> tuple[IdleMuteView, ...]:
        mutes = mutes_in_force(self.status_sources.mesh.overrides, time.time())
        if not mutes:
            return ()
        texts = last_texts_from_events()
        return tuple(
            IdleMuteView(
                target=mute.target, until=iso_time(mute.until_s), text=texts.get(mute.target, "")
            )
            for mute in idle_mutes(findings, mutes.values())
        )

    def findings(self) -> list[FindingView]:
        """Return all findings of the cluster, also the muted ones."""
        with self._catching_bugs():
            self._evaluate()
        return [finding.view() for finding in self.cluster_findings.current()]

    def events(self, wanted: EventFilter) -> EventsView:
        """Return this node's events that are `wanted`."""
        return events_view({self.status_sources.mesh.name: own_report(wanted)}, wanted, time.time())

    async def cluster_events(self, wanted: EventFilter) -> EventsView:
        """Return the events of all members that are `wanted`, and say whose are missing."""
        reports, missing = await self.event_survey.ask(wanted)
        now = time.time()
        absences = absence_gaps(
            missing,
            answered=reports,
            voters=self.status_sources.mesh.membership.voters,
            own_events=recent.all(),
            since=wanted.since,
            now=now,
        )
        return events_view(reports, wanted, now, absences)


def _bug_view(bug: Bug) -> InternalErrorView:
    # Convert from the monotonic clock to the wall clock.
    last_at = iso_time(time.time() - (time.monotonic() - bug.last_at))
    return InternalErrorView(
        part=bug.part, error=bug.error, frames=bug.frames, times=bug.times, last_at=last_at
    )
