"""Watches a running node: collects its figures, looks for findings, and runs the webhook.

Owns the parts that observe a node over time, and when findings are brought up to date. Works
without the admin API.
"""

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import trio
from prometheus_client.core import Metric

from meshlb.core.clock.ticks import TICK_S, next_tick
from meshlb.logs.recent_events import recent
from meshlb.monitoring.events import event_views
from meshlb.monitoring.facts.cluster_traffic import ClusterTraffic
from meshlb.monitoring.facts.headroom import Outlook
from meshlb.monitoring.facts.outage_watch import OutageWatch
from meshlb.monitoring.facts.pool_states import PoolStates, portions
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.facts.response_statistics import ClusterResponseStatistics
from meshlb.monitoring.facts.room_survey import RoomSurvey
from meshlb.monitoring.facts.stickiness import RuleChecks, SessionFigures
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.finding_events import FindingEvents
from meshlb.monitoring.findings.health import Health
from meshlb.monitoring.findings.merging import limited
from meshlb.monitoring.findings.verdict import EVALUATE_EVERY_S
from meshlb.monitoring.messages.webhook import Webhook
from meshlb.monitoring.pool_views import PoolViews
from meshlb.monitoring.prometheus.exposition import collect
from meshlb.monitoring.prometheus.metrics import FAMILIES, numbers
from meshlb.monitoring.rules.fallbacks import fallback_findings
from meshlb.monitoring.rules.left_behind import LeftBehind
from meshlb.monitoring.rules.stickiness import of_split_rooms, of_stickiness
from meshlb.monitoring.rules.tracing import of_tracing
from meshlb.monitoring.rules.unserved import of_absent_addresses
from meshlb.monitoring.status import member_views, status_view, sync_views, unserved_at
from meshlb.monitoring.views import EventView, FindingView, MemberView, StatusView

if TYPE_CHECKING:
    from meshlb.node.addresses.address_watch import AddressWatch
    from meshlb.node.wiring import Node


class Monitor:
    """The monitoring of one membership of a node."""

    def __init__(self, node: "Node", address_watch: "AddressWatch", notices: list[object]) -> None:
        self.node, self._address_watch = node, address_watch
        self.traffic = Traffic(
            node.serving.counters, ClusterResponseStatistics(node.mesh, node.serving.counters)
        )
        self.cluster_traffic = ClusterTraffic(node.mesh, self.traffic.periods)
        self.rooms = RoomSurvey(node.mesh, node.serving.rooms.connections_of)
        self.webhook = Webhook(node, notices)
        node.verdict.subscribe(FindingEvents().observe)
        self.limits = ReachedLimits(node)
        self.outages = OutageWatch(node)
        self._sessions = SessionFigures(node.mesh, lambda: node.serving.counters().proxy.sessions)
        self._rule_checks = RuleChecks(node.parts.rule_faults)
        self._health = Health(
            node,
            self.outages,
            Outlook(node, self.limits).findings,
            lambda _: of_tracing(
                node.reloader.settings.listeners, node.serving.plane.tracers.failure
            ),
            LeftBehind(node.mesh.overrides, lambda: node.serving.plane.pools).findings,
            lambda _: fallback_findings(),
            lambda _: of_absent_addresses(node.absent.hosts(), node.reloader.settings),
            lambda _: of_stickiness(self._rule_checks.failing()),
            lambda _: of_split_rooms(node.serving.rooms.apart()),
            lambda _: self.webhook.findings(),
        )
        self.pools = PoolViews(node, self.traffic, self.outages, self._sessions)

    async def run(self) -> None:
        """Collect statistics and states that are observed over time, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._address_watch.run)
            nursery.start_soon(self.traffic.run)
            nursery.start_soon(self.cluster_traffic.run)
            nursery.start_soon(self.rooms.run)
            nursery.start_soon(self.limits.run)
            nursery.start_soon(self.outages.run)
            nursery.start_soon(self._watch_health)
            nursery.start_soon(self.webhook.run)

    async def _watch_health(self) -> None:
        """Look for findings while nobody asks, for the members, the metric and the subscribers."""
        with trio.move_on_after(EVALUATE_EVERY_S):
            await self.node.serves.wait()
        while True:
            try:
                states = PoolStates()
                for pools in portions(self.node.serving.plane.pools.values()):
                    self.pools.scan(pools, states)
                    await trio.lowlevel.checkpoint()
                states.keep_only(self.node.serving.plane.pools)
                self._check_stickiness()
                self._evaluate(states)
            except Exception as error:  # A fault in a rule must not stop a node that serves.
                self.node.verdict.report_failure(error)
            self.node.verdict.publish()
            with trio.move_on_at(next_tick(trio.current_time() + EVALUATE_EVERY_S - TICK_S)):
                await self.webhook.wait_for_news()

    def _check_stickiness(self) -> None:
        plane, now = self.node.serving.plane, time.monotonic()
        self._rule_checks.step(plane.samples.take(), plane.pools, now)
        self.node.parts.rule_faults = self._rule_checks.pack()
        if any(pool.rules for pool in plane.pools.values()):
            self._sessions.step(now)

    def _evaluate(self, states: PoolStates | None = None) -> StatusView:
        """Bring this node's findings up to date, and return the facts that they come from."""
        if states is None:
            self.pools.scan(self.node.serving.plane.pools.values(), states := PoolStates())
        unserved = unserved_at(self.node, self.traffic, self._address_watch.view())
        facts = status_view(self.node, states, unserved, self.limits, self._address_watch)
        self.node.verdict.report(
            self._health.findings(
                facts, self.members(), [*unserved, *states.unserved.values()], states.ailing
            )
        )
        return facts

    def status(self) -> StatusView:
        """Return an overview of the node, with what is wrong in the cluster."""
        facts, found = self._evaluate(), self.node.verdict.current()
        return replace(
            facts,
            findings=tuple(it.view() for it in limited(f for f in found if not f.muted_until)),
            muted=tuple(it.view() for it in limited(f for f in found if f.muted_until)),
            unreported=self.node.verdict.unreported(),
        )

    def findings(self) -> list[FindingView]:
        """Return all findings of the cluster, also the muted ones."""
        self._evaluate()
        return [each.view() for each in self.node.verdict.current()]

    def events(self, match: str, limit: int) -> list[EventView]:
        """Return the latest `limit` events that contain `match`, oldest first."""
        return event_views(recent.all(), match, limit)

    def members(self) -> tuple[MemberView, ...]:
        """Return all members in the view, sorted by name."""
        return member_views(self.node)

    def metrics(self) -> Iterator[Metric]:
        """Return all metrics with their current values."""
        doubled = self._address_watch.others
        limits = self.limits.view()
        found = numbers(self.node, sync=sync_views(self.node), doubled=doubled, limits=limits)
        return collect(FAMILIES, found)
