"""The recent traffic of all nodes together, for the dashboard's graphs.

The other nodes are asked for their figures only when somebody requests the sum. Periods are matched
by their ages, so wall clocks need not agree.

Spec: protocol/spec/broadcast.md, B47.
"""

import math
import time
from collections.abc import Callable
from typing import Final

import trio

from meshlb.cluster.asking import ANSWER_S_MAX, Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.monitoring.facts.traffic import POINTS_MAX, STEP_S, Period, point_of
from meshlb.views import ClusterTrafficView, CountedNodesView, iso_time
from meshlb.wire.versions import Feature

KEPT_S: Final = STEP_S / 2
"""How long the sum is cached."""


class ClusterTraffic:
    """Asks the other nodes for their traffic figures, and answers their requests."""

    def __init__(self, mesh: Mesh, periods: Callable[[float], tuple[Period, ...]]) -> None:
        """Prepare to answer with `periods`, which is `Traffic.periods`."""
        self._mesh, self._periods = mesh, periods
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
