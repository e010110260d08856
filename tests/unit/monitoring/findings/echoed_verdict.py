"""A cluster's verdict in which a second member repeats this node's findings."""

from types import SimpleNamespace
from typing import Any

from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.findings.finding import ERROR, Finding, Wording
from meshlb.monitoring.findings.finding_reports import FindingReports

FULL = Finding(ERROR, "disk", Wording("The disk is full"))


class Echo:
    """Returns each posting to its sender, as if it came from the member `b`."""

    def __init__(self) -> None:
        self.payloads: list[bytes] = []
        self.reports = FindingReports(SimpleNamespace(broadcasts=self, best_effort=self))

    def handle(self, topic: object, handler: Any, on_gone: object) -> None:
        self.receive = handler

    def watch(self, opened: Any, closed: Any) -> None:
        self.opened, self.closed = opened, closed

    def post(self, topic: Any, *pages: object, to: object) -> None:
        for page in pages:
            self.payloads.append(topic.pack(page))
            self.receive("b", topic.unpack(self.payloads[-1]))


def verdict_with(echo: Echo, members: Any = ()) -> ClusterFindings:
    overrides = SimpleNamespace(settings=lambda _: [])
    return ClusterFindings(
        SimpleNamespace(
            name="a",
            broadcasts=echo,
            best_effort=echo,
            overrides=overrides,
            members=lambda: members,
        )
    )
