"""Nodes tell each other which backends are busy."""

from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from meshlb.config.schema import BackendSettings
from meshlb.model import PoolName
from meshlb.node.backends.busy_backends import BUSY, REPORT_EVERY_S, REPORTS_MAX, BusyBackends
from meshlb.upstream.backend import Backend, set_addresses
from meshlb.upstream.health.stalls import BusyTargets
from tests.tasks import running_tasks


class Node:
    """A node with one pool, whose backends s0, s1, … have these addresses."""

    def __init__(self, *addresses: str) -> None:
        self.backends = [
            Backend(BackendSettings.model_validate({"name": f"s{number}", "address": address}))
            for number, address in enumerate(addresses)
        ]
        for backend in self.backends:
            backend.pool = PoolName("app")
        self.busy = BusyTargets()
        self.sent: list[bytes] = []
        mesh: Any = SimpleNamespace(broadcasts=self, best_effort=self)
        pool: Any = SimpleNamespace(backends={backend.name: backend for backend in self.backends})
        watch: Any = SimpleNamespace(prober=SimpleNamespace(busy_targets=self.busy))
        self.run = BusyBackends(mesh, lambda: {PoolName("app"): pool}, watch).run

    def handle(self, topic: object, handler: Any) -> None:
        self.receive = handler

    def post(self, topic: object, *reports: Any) -> None:
        self.sent += map(BUSY.pack, reports)


async def test_a_report_counts_only_for_the_same_backend_at_the_same_address(
    autojump_clock: MockClock,
) -> None:
    sender = Node("10.0.0.1:80", "10.0.0.2:80", "127.0.0.1:80", "app.test:80", "10.0.0.5:80")
    receiver = Node("10.0.0.1:80", "10.9.9.9:80", "127.0.0.1:80", "app.test:80")
    for node in (sender, receiver):
        set_addresses(node.backends[3], [("10.0.0.3", 0), ("10.0.0.4", 0)])
    for target in (*sender.backends[:3], sender.backends[3].endpoints[0], sender.backends[4]):
        sender.busy.add(target)
    async with running_tasks(sender.run):
        await trio.sleep(1)
    for payload in sender.sent:
        receiver.receive("sender", BUSY.unpack(payload))

    targets = (*receiver.backends[:3], *receiver.backends[3].endpoints)
    assert [target.activity.accepted_count for target in targets] == [1, 0, 0, 1, 0]


async def test_many_busy_backends_are_reported_in_turns(autojump_clock: MockClock) -> None:
    node = Node(*(f"10.0.0.1:{port}" for port in range(1, REPORTS_MAX + 2)))
    for backend in node.backends:
        node.busy.add(backend)
    async with running_tasks(node.run):
        await trio.sleep(REPORT_EVERY_S / 2)
        assert len(node.sent) == REPORTS_MAX
        await trio.sleep(REPORT_EVERY_S)
        assert len(node.sent) == REPORTS_MAX + 1
