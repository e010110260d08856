"""The recent traffic of all nodes: their sum for the dashboard's graphs, and each member's share.

The other nodes are asked for their figures only when somebody requests them. Periods are matched
by their ages, so wall clocks need not agree. The *details* of a member are its load, whether it is
drained, and where it serves; releases up to 0.6.1 do not report them.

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
from meshlb.wire.versions import Feature

KEPT_S: Final = STEP_S / 2
"""How long the sum is cached."""

DETAILS_KEPT_S: Final = 0.25
"""How long the details are cached, so that many readers cause few queries."""

HOSTS_MAX: Final = 64
"""How many of its addresses a member reports, so that they fit a payload."""


class ClusterTraffic:
    """Asks the other nodes for their traffic figures, and answers their requests."""

    def __init__(self, mesh: Mesh, periods: Callable[[float], tuple[Period, ...]]) -> None:
        """Prepare to answer with `periods`, which is `Traffic.periods`."""
        self._mesh = mesh
        self._periods = periods
        self._inquiry = Inquiry(
            mesh,
            "traffic",
            int,
            tuple[Period, ...],
            self._answer,
            feature=Feature.TRAFFIC,
            in_lockdown=True,
        )
        self._asking = trio.Lock()
        self._latest: ClusterTrafficView | None = None
        self._asked_at = -math.inf

    async def run(self) -> None:
        """Answer the other nodes until cancelled."""
        await self._inquiry.run()

    async def view(self) -> ClusterTrafficView:
        """Return the traffic of the nodes that answer, and name the others."""
        async with self._asking:
            if self._latest is None or trio.current_time() >= self._asked_at + KEPT_S:
                self._latest, self._asked_at = await self._ask(), trio.current_time()
            return self._latest

    async def _answer(self, count: int) -> tuple[Period, ...]:
        return self._periods(trio.current_time())[:count]

    async def _ask(self) -> ClusterTrafficView:
        now = time.time()
        answers, missing, older = await self._inquiry.ask(POINTS_MAX, timeout_s=ANSWER_S_MAX)
        for name, periods in answers.items():
            if len(periods) > POINTS_MAX or not all(each.is_sound for each in periods):
                missing[name] = "its answer is malformed"
        serving = {member.name for member in self._mesh.proxies()} - missing.keys()
        counted = {name: periods for name, periods in answers.items() if name in serving}
        count = max(map(len, counted.values()), default=0)
        return ClusterTrafficView(
            traffic=tuple(
                point_of([each[n] for each in counted.values() if n < len(each)], now - n * STEP_S)
                for n in reversed(range(count))
            ),
            nodes=CountedNodesView(
                this=self._mesh.name,
                counted=tuple(counted),
                missing={str(name): why for name, why in missing.items()},
                older=tuple(name for name in older if name not in missing),
            ),
            since={
                name: iso_time(now - len(periods) * STEP_S)
                for name, periods in counted.items()
                if len(periods) < count - 1  # Nodes that start together can be one period apart.
            },
        )


class MemberReport(NamedTuple):
    """The answer of a member; `MemberView` explains the fields."""

    condition: str
    connections: int
    latest: Period | None
    client_hosts: tuple[str, ...]
    admin_url: str


QUERY: Final = Topic("details-survey", int)
REPORT: Final = Topic("details-report", tuple[int, MemberReport])
"""Refused in a lockdown, as a thief's `admin_url` could lead to a page that asks for the token."""


class MemberDetails:
    """Asks the other members for their reports, and answers their queries with `here()`."""

    def __init__(
        self, mesh: Mesh, here: Callable[[], MemberReport], findings: Callable[[], list[Finding]]
    ) -> None:
        self._mesh = mesh
        self._here = here
        self._findings = findings
        self._survey = Survey[MemberReport]()
        self._asking = trio.Lock()
        self._latest = dict[NodeName, MemberReport]()
        self._asked_at = -math.inf
        mesh.broadcasts.handle(QUERY, self._answer)
        mesh.broadcasts.handle(REPORT, self._receive)

    async def added_to(self, members: Iterable[MemberView]) -> list[MemberView]:
        """Return `members`, with the details of those that answer."""
        async with self._asking:
            if trio.current_time() >= self._asked_at + DETAILS_KEPT_S:
                self._latest = await self._survey.ask(self._mesh, QUERY, lambda number: number)
                self._asked_at = trio.current_time()
        reports = {**self._latest, self._mesh.name: self._here()}
        findings = self._findings()
        return [_detailed(each, reports.get(NodeName(each.name)), findings) for each in members]

    def _answer(self, sender: NodeName, number: int) -> None:
        self._mesh.best_effort.post(REPORT, (number, self._here()), to=sender)

    def _receive(self, sender: NodeName, answer: tuple[int, MemberReport]) -> None:
        number, report = answer
        if not all(map(is_ip, report.client_hosts)) or (
            report.latest and not report.latest.is_sound
        ):
            raise ValueError("the details of a member are malformed")
        self._survey.answers_to(number)[sender] = report


def _detailed(
    member: MemberView, report: MemberReport | None, findings: Sequence[Finding]
) -> MemberView:
    condition = report.condition if report else ""
    for each in findings:
        if each.kind == "sick" and each.about.get("member") == member.name:
            condition = condition or "sick"
        elif each.kind == "not_ready" and member.name in each.incident.nodes and report is None:
            condition = "unready"
    if report is None or member.witness:
        return replace(member, condition=condition)
    latest = report.latest
    return replace(
        member,
        condition=condition,
        requests_per_s=1_000 * latest.requests / latest.length_ms if latest else None,
        connections=report.connections,
        cpu_cores=latest.cpu_ms / latest.length_ms if latest else None,
        client_hosts=report.client_hosts,
        admin_url=report.admin_url,
    )


def own_report(own: StatusSources, traffic: Traffic) -> MemberReport:
    """Return the report of this node."""
    settings = own.config.reloader.settings
    machine = []
    with suppress(OSError), closing(Interfaces()) as interfaces:  # A sandbox may hide them.
        ips = (each.address.ip for each in interfaces.addresses())
        machine = [str(ip) for ip in ips if not (ip.is_loopback or ip.is_link_local)]
    hosts = [it for it in settings.client_hosts(machine) if it not in own.addresses.addresses]
    host = own.mesh.members()[0].address.host
    admin = settings.admin.bind
    url = ""
    if isinstance(admin, Address) and admin.host in (host, "0.0.0.0", "::", *machine):
        place = admin if admin.host in machine else Address(host, admin.port)
        url = f"{'https' if settings.admin.tls else 'http'}://{place}/"
    condition = "unready" if own.readiness.why_not_ready() else ""
    return MemberReport(
        condition="drained" if own.addresses.is_away else condition,
        connections=open_connections(own.serving.counters()),
        latest=next(iter(traffic.periods(trio.current_time())), None),
        client_hosts=tuple(hosts[:HOSTS_MAX]),
        admin_url=url,
    )
