"""Finds out whether this node reaches its parents, the upstream proxies of its forward proxies.

Parents have no health checks. So they are probed once a request has failed there, until they accept
connections, and while another member cannot reach them. Destinations are not checked, because
clients choose them.
"""

from collections.abc import Iterator
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Check, Duty, Reading
from meshlb.errors import UpstreamError
from meshlb.model import Address
from meshlb.net import alarms
from meshlb.net.sockets.connecting import connect_tcp
from meshlb.node.serving import Serving
from meshlb.outcomes import Reason, labels
from meshlb.upstream.parent_proxies import PROBE_S, parents_of

PARENT_FAILURE_OUTCOMES: Final = labels(Reason.PARENT_FAILED, Reason.GAVE_UP, Reason.STILL_WAITING)
"""The outcomes of requests that suggest an unreachable parent."""


class ParentSensor:
    """Probes the parent proxies that may be unreachable."""

    def __init__(self, mesh: Mesh, serving: Serving) -> None:
        self._mesh = mesh
        self._serving = serving
        self._faults: dict[Address, str] = {}
        """The error of the latest probe of each parent that is being probed; empty if it passed."""
        self._due: set[Address] = set()
        self._failures = 0
        """The total of requests with a `PARENT_FAILURE_OUTCOMES` outcome, as last counted."""

    async def run(self) -> None:
        """Probe the parents that may be unreachable, until cancelled."""
        while True:
            await alarms.until(self._find_due, PROBE_S)
            async with trio.open_nursery() as nursery:
                for address in self._due:
                    nursery.start_soon(self._probe, address)

    def _find_due(self) -> bool:
        """Choose the parents to probe next; return whether there are any."""
        previous_failures = self._failures
        self._failures = 0
        parents = list[Address]()
        for listener in self._serving.plane.settings.listeners:
            if urls := [parent.url for parent in parents_of(listener) if parent.url is not None]:
                parents += urls
                self._failures += sum(
                    row.clients
                    for counters in self._serving.listener_counters(listener.name)
                    for row in counters.outcome_rows()
                    if row.reason in PARENT_FAILURE_OUTCOMES
                )

        failing_elsewhere = self._mesh.fitness.failing_elsewhere(Check.PARENT)
        probes_all = self._failures > previous_failures
        # Also probe while this node is left out of DNS answers: without clients it has no failures,
        # and an upgrade forgets the earlier ones.
        probes_all |= Duty.DNS in self._mesh.fitness.given_up(self._mesh.name)
        self._due = {
            address
            for address in parents
            if probes_all or self._faults.get(address) or str(address) in failing_elsewhere
        }
        self._faults = {
            address: fault for address, fault in self._faults.items() if address in self._due
        }
        return bool(self._due)

    async def _probe(self, address: Address) -> None:
        try:
            (await connect_tcp(address, timeout_s=PROBE_S / 2)).close()
            self._faults[address] = ""
        except UpstreamError as error:
            if error.outcome is not Reason.OVERLOADED:  # Overload here is not the parent's fault.
                self._faults[address] = str(error)

    def readings(self) -> Iterator[Reading]:
        """Yield the results of the latest probes."""
        for address, fault in self._faults.items():
            yield Reading(self._mesh.name, Check.PARENT, str(address), bool(fault), detail=fault)
