"""Watches the demo's cluster through the nodes' admin APIs, as any operator could.

Changes, such as "lb-1 sees lb-2 dead", are added to the demo's event log.
"""

from collections.abc import Sequence
from dataclasses import field
from typing import Any, Final

import httpx
import trio

from meshlb.demo.stage import DemoProcess
from meshlb.demo.story import EventLog
from meshlb.records import dataclass
from meshlb.testbed.judgement import Outages

INTERVAL_S: Final = 0.5
TIMEOUT_S: Final = 1.5

TONES: Final = {"alive": "good", "up": "good", "dead": "bad", "down": "bad"}
"""The tone, and so the colour, of the event for each new state of a member or backend."""


@dataclass(frozen=True, slots=True)
class NodeSnapshot:
    """The status, members and backends that one node reports; empty if it does not respond."""

    status: dict[str, Any] = field(default_factory=dict)
    members: dict[str, str] = field(default_factory=dict)
    backends: dict[str, dict[str, Any]] = field(default_factory=dict)

    @property
    def has_responded(self) -> bool:
        """Whether the node has responded."""
        return bool(self.status)

    @property
    def is_ready(self) -> bool:
        """Whether the node reports that it accepts clients."""
        return bool(self.status.get("ready"))


class MeshWatch:
    """Polls the admin API of every node, and keeps the latest results by the node's name."""

    def __init__(
        self,
        nodes: Sequence[DemoProcess],
        story: EventLog,
        http: httpx.AsyncClient,
        outages: Outages,
    ) -> None:
        """Watch these nodes, and record in `outages` what they report about their backends."""
        self._nodes = nodes
        self._story = story
        self._http = http
        self.snapshots: dict[str, NodeSnapshot] = {node.name: NodeSnapshot() for node in nodes}
        self._outages = outages

    async def run(self) -> None:
        """Poll all nodes twice a second."""
        while True:
            await self.poll()
            await trio.sleep(INTERVAL_S)

    async def poll(self) -> None:
        """Poll all nodes once, and report the changes."""
        results: dict[str, NodeSnapshot] = {}

        async def poll_node(node: DemoProcess) -> None:
            results[node.name] = await self._fetch_snapshot(node)

        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(poll_node, node)
        previous = self.snapshots
        self.snapshots = {node.name: results[node.name] for node in self._nodes}
        for snapshot in self.snapshots.values():
            if snapshot.has_responded:
                self._outages.record_report(snapshot.backends.values(), trio.current_time())
        self._report_changes(previous)

    @property
    def is_cluster_up(self) -> bool:
        """Whether every node is ready and sees all others as alive."""
        names = {node.name for node in self._nodes}
        return all(
            snapshot.is_ready
            and {name for name, state in snapshot.members.items() if state == "alive"} == names
            for snapshot in self.snapshots.values()
        )

    @property
    def backends(self) -> dict[str, dict[str, Any]]:
        """The backends as one node sees them, with the connections of all nodes added up."""
        responding = [snapshot for snapshot in self.snapshots.values() if snapshot.has_responded]
        if not responding:
            return {}
        summed = {name: dict(backend) for name, backend in responding[0].backends.items()}
        for snapshot in responding[1:]:
            for name, backend in snapshot.backends.items():
                summed[name]["connections"] += backend["connections"]
        return summed

    async def count_conflicts(self) -> int | None:
        """Return the number of session keys that had two confirmed backends, by the nodes' metrics.

        Return None if no node reports that metric.
        """
        total: int | None = None
        for node in self._nodes:
            try:
                url = f"http://{node.admin}/metrics"
                response = await self._http.get(url, timeout=TIMEOUT_S)
            except httpx.HTTPError:
                continue
            for line in response.text.splitlines():
                if line.startswith('meshlb_pins_total{outcome="conflict"}'):
                    total = (total or 0) + int(float(line.split()[-1]))
        return total

    async def _fetch_snapshot(self, node: DemoProcess) -> NodeSnapshot:
        async def ask(path: str) -> Any:
            response = await self._http.get(f"http://{node.admin}{path}", timeout=TIMEOUT_S)
            return response.raise_for_status().json()

        try:
            members = (await ask("/v1/members"))["members"]
            pools = (await ask("/v1/pools"))["pools"]
            status = await ask("/v1/status")
        except httpx.HTTPError, ValueError:
            return NodeSnapshot()
        return NodeSnapshot(
            status=status,
            members={member["name"]: member["state"] for member in members},
            backends={backend["name"]: backend for pool in pools for backend in pool["backends"]},
        )

    def _report_changes(self, previous_snapshots: dict[str, NodeSnapshot]) -> None:
        """Log one event for each change of state, which names all nodes that have just seen it."""
        observers_by_change: dict[tuple[str, str, str], list[str]] = {}
        for observer, snapshot in self.snapshots.items():
            previous = previous_snapshots[observer]
            if not (snapshot.has_responded and previous.has_responded):
                continue
            for name, state in snapshot.members.items():
                if previous.members.get(name) not in (None, state):
                    observers_by_change.setdefault(("sees", name, state), []).append(observer)
            for name, backend in snapshot.backends.items():
                previous_state = previous.backends.get(name, backend)["state"]
                if previous_state != backend["state"]:
                    observers_by_change.setdefault(("finds", name, backend["state"]), []).append(
                        observer
                    )
        for (verb, name, state), observers in observers_by_change.items():
            # The verb agrees with its subject: "lb-1 sees", but "lb-1, lb-3 see".
            verb = verb if len(observers) == 1 else verb.rstrip("s")
            text = f"{', '.join(observers)} {verb} {name} {state}"
            self._story.add(text, TONES.get(state, "plain"))
