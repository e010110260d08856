"""Builds the monitoring of a `Node`, and connects each of its parts to the sources it reads."""

import time
from functools import partial

from meshlb.lifecycle.wiring import Node
from meshlb.monitoring.facts.cluster_traffic import (
    ClusterTraffic,
    MemberDetails,
    local_member_report,
)
from meshlb.monitoring.facts.headroom import EarlyWarnings
from meshlb.monitoring.facts.lockouts import Lockouts
from meshlb.monitoring.facts.member_parts import MemberParts
from meshlb.monitoring.facts.outage_watch import STEP_S, OutageWatch
from meshlb.monitoring.facts.reached_limits import LimitedParts, ReachedLimits
from meshlb.monitoring.facts.response_statistics import ClusterResponseStatistics
from meshlb.monitoring.facts.room_survey import RoomSurvey
from meshlb.monitoring.facts.stickiness import RuleChecks, SessionStatistics
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.finding_events import FindingEvents
from meshlb.monitoring.findings.health import Health
from meshlb.monitoring.history_files import HistoryFile
from meshlb.monitoring.messages.webhook import Webhook
from meshlb.monitoring.monitor import Monitor
from meshlb.monitoring.pool_views import PoolViews
from meshlb.monitoring.prometheus.metrics import current_metrics
from meshlb.monitoring.rules.all_rules import LiveSources
from meshlb.monitoring.rules.left_behind import LeftoverOverrides
from meshlb.monitoring.status import StatusSources, member_views
from meshlb.node.addresses.address_watch import new_address_watch
from meshlb.node.config.parts import ConfigParts


def build_monitor(
    node: Node, member: MemberParts, webhook_file: HistoryFile, notices: list[object]
) -> Monitor:
    """Return the monitoring of `node`.

    Args:
        member: the parts that every member of the cluster has, even a witness (which only votes).
        webhook_file: the file in which the webhook saves its state.
        notices: the announcements of problems that were loaded from that file; the webhook
            continues with them.
    """
    mesh = node.mesh
    serving = node.serving
    # A finding is something that is wrong, as `meshlb status` reports it. `state` outlives `node`.
    cluster_findings, state = node.cluster_findings, node.parts.monitoring
    own = _status_sources(node)  # The sources of this node's own status.
    has_cluster = node.settings.cluster is not None

    traffic = Traffic(
        serving.counters,
        ClusterResponseStatistics(mesh, serving.counters),
        # The PIDs of this node, including those of old processes that remain after an upgrade.
        lambda: [*serving.pids, *(process.pid for process in serving.earlier.all if process.pid)],
    )
    webhook = Webhook(mesh, node.reloader, cluster_findings, webhook_file, notices)
    outages = OutageWatch(
        mesh,
        serving,
        node.reloader,
        ports=node.ports,
        detector=state.outages,
        folder=node.parts.directory.path,
        may_jump=partial(_may_counts_jump, node),
    )
    sources = _live_sources(node, member, own, webhook)
    local_report = partial(local_member_report, own, traffic)

    monitor = Monitor(
        status_sources=own,
        state=state,
        started_serving=node.stage.serving_started,
        cluster_findings=cluster_findings,
        health=Health(sources, outages, state.onsets),
        webhook=webhook,
        outages=outages,
        traffic=traffic,
        cluster_traffic=ClusterTraffic(mesh, traffic.periods),
        member_details=MemberDetails(mesh, local_report, cluster_findings.current),
        rooms=RoomSurvey(mesh, serving.rooms.connections_of),
        event_survey=node.event_survey,
        sessions=sources.sessions,
        rule_checks=sources.rule_checks,
        pools=PoolViews(
            mesh,
            node.store,
            serving,
            usage=node.backend_usage,
            cluster_findings=cluster_findings,
            traffic=traffic,
            outages=outages,
            sessions=sources.sessions,
        ),
        members=partial(
            member_views, mesh, node.releases, node.zones, node.wall_clocks, has_cluster=has_cluster
        ),
        metrics=partial(current_metrics, own, cluster_findings, node.rebalancer, node.lost_clients),
    )
    # Subscribe last: a build that fails is repeated, and must not leave a subscriber behind.
    cluster_findings.subscribe(FindingEvents().observe)
    return monitor


def _live_sources(
    node: Node, member: MemberParts, own: StatusSources, webhook: Webhook
) -> LiveSources:
    """Return the parts of `node` that the monitoring rules read."""
    mesh = node.mesh
    serving = node.serving
    sessions = SessionStatistics(mesh, lambda: serving.counters().proxy.sessions)
    warnings = EarlyWarnings(mesh, node.voting, node.addresses, own.limits)
    leftovers = LeftoverOverrides(mesh.overrides, lambda: serving.plane.pools)
    rule_checks = RuleChecks(node.parts.monitoring.rule_faults)
    lockouts = Lockouts(
        lambda: serving.counters().proxy.listeners,
        lambda: serving.plane.pools,
        may_jump=partial(_may_counts_jump, node),
    )
    redis = node.ports.redis
    return LiveSources(
        member, serving, warnings, leftovers, rule_checks, sessions, webhook, lockouts, redis
    )


def _status_sources(node: Node) -> StatusSources:
    """Return the parts of `node` from which its own status is read."""
    mesh = node.mesh
    store = node.store
    serving = node.serving
    parts = node.parts
    limited = LimitedParts(mesh, store, serving, node.ports, node.reloader, parts.directory.path)
    return StatusSources(
        mesh=mesh,
        store=store,
        serving=serving,
        ports=node.ports,
        config=ConfigParts(
            file=parts.config,
            reloader=node.reloader,
            kubernetes=parts.kubernetes,
            certificates=node.certificates,
            pusher=node.config_pusher,
            rotator=node.rotator,
        ),
        readiness=node.readiness,
        room_fence=node.room_fence,
        limits=ReachedLimits(limited),
        addresses=node.addresses,
        address_watch=new_address_watch(node.addresses, mesh, serving),
        upgrader=parts.upgrader,
        is_taking_over=lambda: node.stage.is_taking_over,
        started_at=parts.started_at,
    )


def _may_counts_jump(node: Node) -> bool:
    """Return whether an upgrade may still add an old process's counters to those of this one."""
    if node.parts.handoff is not None:  # The handover from the previous process is pending.
        return True
    old_processes = node.serving.earlier
    return old_processes.has_had_any and (
        node.stage.is_taking_over
        or any(time.monotonic() - process.replaced_at < STEP_S for process in old_processes.all)
    )
