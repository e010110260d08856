"""Collects the recent traffic of all nodes for the dashboard: their sum, and each member's share.

`ClusterTraffic` adds up the nodes' ten-second periods for the graphs. Periods are matched by their
ages, so wall clocks need not agree. `MemberDetails` collects each member's load, whether it is
drained, and the addresses at which it serves. Both query the other nodes only on demand.

Spec: protocol/spec/broadcast.md, B47.
"""

import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from meshlb.cluster.asking import ANSWER_S_MAX, Inquiry, Survey
from meshlb.cluster.mesh import Mesh
from meshlb.model import Address, NodeName
from meshlb.monitoring.facts.traffic import (
    POINTS_MAX,
    STEP_S,
    Period,
    Traffic,
    open_connections,
    point_of,
)
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.status import StatusSources
from meshlb.net.addresses.interfaces import Interfaces
from meshlb.net.sockets.tcp import is_ip
from meshlb.views import ClusterTrafficView, CountedNodesView, MemberView, iso_time
from meshlb.wire.topics import Topic

TRAFFIC_CACHE_S: Final = STEP_S / 2
"""How long the cluster's summed traffic is cached."""

DETAILS_CACHE_S: Final = 0.25
"""How long the members' details are cached, so that many readers cause few queries."""

HOSTS_MAX: Final = 64
"""The most IP addresses that a member reports, so that they fit into one message."""


class ClusterTraffic:
    """Asks the other nodes for their traffic figures, and answers their requests."""

    def __init__(self, mesh: Mesh, periods: Callable[[float], tuple[Period, ...]]) -> None:
        """Prepare to answer with `periods`, which returns this node's periods, newest first."""
        self._mesh = mesh
        self._periods = periods
        self._inquiry = Inquiry(
            mesh,
            "traffic",
            int,  # The query is the number of periods wanted.
            tuple[Period, ...],  # The answer lists them, newest first.
            self._on_query,
            in_lockdown=True,  # This works even while the cluster's secrets count as stolen.
        )
        self._query_lock = trio.Lock()
        self._cached_view: ClusterTrafficView | None = None
        self._cached_at = -math.inf

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        await self._inquiry.run()

    async def view(self) -> ClusterTrafficView:
        """Return the summed traffic of the nodes that answer, and the names of the others."""
        async with self._query_lock:
            if (
                self._cached_view is None
                or trio.current_time() >= self._cached_at + TRAFFIC_CACHE_S
            ):
                self._cached_view = await self._query_nodes()
                self._cached_at = trio.current_time()
            return self._cached_view

    async def _on_query(self, count: int) -> tuple[Period, ...]:
        return self._periods(trio.current_time())[:count]

    async def _query_nodes(self) -> ClusterTrafficView:
        now = time.time()
        answers, missing = await self._inquiry.ask(POINTS_MAX, timeout_s=ANSWER_S_MAX)
        for name, periods in answers.items():
            if len(periods) > POINTS_MAX or not all(period.is_valid for period in periods):
                missing[name] = "its answer is malformed"

        # Count only valid answers, and only from members that serve clients.
        serving = {member.name for member in self._mesh.proxies()} - missing.keys()
        counted = {name: periods for name, periods in answers.items() if name in serving}
        point_count = max(map(len, counted.values()), default=0)
        return ClusterTrafficView(
            # A period's index is its age in steps. The points are listed oldest first.
            traffic=tuple(
                point_of(
                    [periods[age] for periods in counted.values() if age < len(periods)],
                    now - age * STEP_S,
                )
                for age in reversed(range(point_count))
            ),
            nodes=CountedNodesView(
                this=self._mesh.name,
                counted=tuple(counted),
                missing={str(name): reason for name, reason in missing.items()},
                older=(),
            ),
            # For each node with a shorter history than the others, say when that history begins.
            # Nodes that start together can be one period apart, which is ignored.
            since={
                name: iso_time(now - len(periods) * STEP_S)
                for name, periods in counted.items()
                if len(periods) < point_count - 1
            },
        )


class MemberReport(NamedTuple):
    """A member's answer to a query for its details; `MemberView` explains the fields."""

    condition: str
    """Either "drained" or "unready"; empty if the member is neither."""
    connections: int
    latest: Period | None
    """The traffic of its latest finished period; None if it has none yet."""
    client_hosts: tuple[str, ...]
    """The member's own IP addresses at which it serves clients, without floating ones."""
    admin_url: str


QUERY: Final = Topic("details-survey", int)
"""The topic of the query for details; its payload is the id of the query."""
REPORT: Final = Topic("details-report", tuple[int, MemberReport])
"""The topic of the answers, each of which begins with the id of its query.

It is refused in a lockdown, the state after the cluster's secrets were stolen: a thief's
`admin_url` could lead to a page that asks for the admin token.
"""


class MemberDetails:
    """Asks the other members for their load and condition, and answers their queries."""

    def __init__(
        self,
        mesh: Mesh,
        local_report: Callable[[], MemberReport],
        findings: Callable[[], list[Finding]],
    ) -> None:
        """Register the handlers for queries and answers.

        Args:
            local_report: returns this node's own report.
            findings: returns the current problems of the cluster.
        """
        self._mesh = mesh
        self._local_report = local_report
        self._findings = findings
        self._survey = Survey[MemberReport]()
        self._query_lock = trio.Lock()
        self._cached_reports = dict[NodeName, MemberReport]()
        self._cached_at = -math.inf
        mesh.broadcasts.handle(QUERY, self._on_query)
        mesh.broadcasts.handle(REPORT, self._on_report)

    async def with_details(self, members: Iterable[MemberView]) -> list[MemberView]:
        """Return copies of `members` in which the details of those that answer are filled in."""
        async with self._query_lock:
            if trio.current_time() >= self._cached_at + DETAILS_CACHE_S:
                self._cached_reports = await self._survey.ask(
                    self._mesh, QUERY, lambda query_id: query_id
                )
                self._cached_at = trio.current_time()
        reports = {**self._cached_reports, self._mesh.name: self._local_report()}
        findings = self._findings()
        return [
            _with_report(member, reports.get(NodeName(member.name)), findings) for member in members
        ]

    def _on_query(self, sender: NodeName, query_id: int) -> None:
        self._mesh.best_effort.post(REPORT, (query_id, self._local_report()), to=sender)

    def _on_report(self, sender: NodeName, answer: tuple[int, MemberReport]) -> None:
        query_id, report = answer
        if not all(map(is_ip, report.client_hosts)) or (
            report.latest and not report.latest.is_valid
        ):
            raise ValueError("the details of a member are malformed")
        self._survey.answers_to(query_id)[sender] = report


def _with_report(
    member: MemberView, report: MemberReport | None, findings: Sequence[Finding]
) -> MemberView:
    condition = report.condition if report else ""
    # A member's report never says that it is sick (degraded), so that comes from the findings.
    # They also show that a member without a report is not ready.
    for finding in findings:
        if finding.kind == "sick" and finding.about.get("member") == member.name:
            condition = condition or "sick"
        elif (
            finding.kind == "not_ready" and member.name in finding.incident.nodes and report is None
        ):
            condition = "unready"

    if report is None or member.witness:  # A witness serves no clients, so it has no load to show.
        return replace(member, condition=condition)
    period = report.latest
    return replace(
        member,
        condition=condition,
        requests_per_s=1_000 * period.requests / period.length_ms if period else None,
        connections=report.connections,
        cpu_cores=period.cpu_ms / period.length_ms if period else None,
        client_hosts=report.client_hosts,
        admin_url=report.admin_url,
    )


def local_member_report(sources: StatusSources, traffic: Traffic) -> MemberReport:
    """Return this node's answer to a query for its details."""
    settings = sources.config.reloader.settings
    machine_ips = []
    with suppress(OSError), closing(Interfaces()) as interfaces:  # A sandbox may hide them.
        ips = (assigned.address.ip for assigned in interfaces.addresses())
        machine_ips = [str(ip) for ip in ips if not (ip.is_loopback or ip.is_link_local)]
    # Floating addresses are left out, because they do not belong to one node.
    hosts = [
        ip for ip in settings.listener_ips(machine_ips) if ip not in sources.addresses.addresses
    ]

    # Give a URL for the admin API unless only this machine can reach it. A wildcard address is
    # replaced by this node's address in the cluster; the first member is this node itself.
    cluster_host = sources.mesh.members()[0].address.host
    admin_bind = settings.admin.bind
    url = ""
    if isinstance(admin_bind, Address) and admin_bind.host in (
        cluster_host,
        "0.0.0.0",
        "::",
        *machine_ips,
    ):
        address = (
            admin_bind if admin_bind.host in machine_ips else Address(cluster_host, admin_bind.port)
        )
        url = f"{'https' if settings.admin.tls else 'http'}://{address}/"

    condition = "unready" if sources.readiness.why_not_ready() else ""
    return MemberReport(
        # `is_away` says that this node leaves its floating addresses to the others.
        condition="drained" if sources.addresses.is_away else condition,
        connections=open_connections(sources.serving.counters()),
        latest=next(iter(traffic.periods(trio.current_time())), None),
        client_hosts=tuple(hosts[:HOSTS_MAX]),
        admin_url=url,
    )
