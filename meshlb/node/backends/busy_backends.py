"""Tells the other members which backends are busy, so that a node with few clients keeps them up.

A node excuses a probe that gets no connection if the backend serves its own clients; see
`upstream.health.stalls`. But the clients that fill the accept queue may all come through other
nodes, as with a single floating address. So a node whose probes are excused says so, for as long as
the backend accepts its connections.

A node says nothing about a backend that passes all its probes. So a member that has lost its own
way to that backend still takes it down.

Spec: protocol/spec/addresses.md, A35.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendName, NodeName, PoolName
from meshlb.net.sockets.connecting import describe_address
from meshlb.node.sensors.pools import is_shared_backend
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.pool import Pool
from meshlb.wire.topics import Topic


class BusyReport(NamedTuple):
    """Names a busy backend, or one address of it."""

    pool: PoolName
    backend: BackendName
    address: str


BUSY: Final = Topic("backend-busy", BusyReport, in_lockdown=True)

REPORT_EVERY_S: Final = 0.5
REPORTS_MAX: Final = 64
"""How many backends a node reports in each `REPORT_EVERY_S`; further ones wait for their turn.

If the network fails in part, probes of thousands of backends may be excused at once.
"""


class BusyBackends:
    """Reports this node's busy backends, and records those that other members report."""

    def __init__(
        self, mesh: Mesh, pools: Callable[[], Mapping[PoolName, Pool]], backend_watch: BackendWatch
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._backend_watch = backend_watch
        mesh.broadcasts.handle(BUSY, self._on_report)

    async def run(self) -> None:
        """Send reports until cancelled."""
        while True:
            targets = await self._backend_watch.prober.busy_targets.take(REPORTS_MAX)
            reports = [
                BusyReport(
                    target.configured_backend.pool, target.name, describe_address(target.address)
                )
                for target in targets
                if is_shared_backend(target.configured_backend)
            ]
            if reports:
                self._mesh.best_effort.post(BUSY, *reports)
            await trio.sleep(REPORT_EVERY_S)

    def _on_report(self, sender: NodeName, report: BusyReport) -> None:
        pool = self._pools().get(report.pool)
        backend = None if pool is None else pool.backends.get(report.backend)
        if backend is None or not is_shared_backend(backend):
            return
        for target in probe_targets([backend]):
            if describe_address(target.address) == report.address:
                target.activity.note_reported()
