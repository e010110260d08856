"""A rollout's access to the cluster, through whichever of the given admin APIs answers.

A rollout needs figures from every node. It goes on without a node only if `--ignore` names it, or
if the node is dead in the view of a node that has the majority.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshlb.cli.client import AdminClient, backend_path, quote_path_segment
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.cli.steer.backend_waiting import PROBE_TIMEOUT_S, UNREACHABLE_S_MAX
from meshlb.core.monitoring.comparison import Tally
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import BackendView, MemberView, PoolView, RemainderView, StatusView

POLL_S: Final = 0.25
"""The pause between two polls, and so roughly how long a broken release serves clients."""


class RolloutCluster:
    """Sends the requests of one rollout; several threads may use `send`."""

    def __init__(
        self, clients: Sequence[AdminClient], narrator: Narrator, *, ignored: Sequence[str]
    ) -> None:
        self.client = clients[0]
        """The client of the node that has answered last; it is tried first."""
        self._clients = clients
        self._narrator = narrator
        """Prints the rollout's progress, and records it for the report."""
        self._ignored = set(ignored)
        self._retry_for_s = 0.0
        """How long to retry. It is 0 until a node has answered, so a wrong address fails fast."""

    def send(self, method: str, path: str, **options: Any) -> Any:
        """Send a request; while it gets no answer, retry at each node in turn."""
        deadline = time.monotonic() + self._retry_for_s
        while True:
            for client in dict.fromkeys((self.client, *self._clients)):
                try:
                    answer = client.send(method, path, **options)
                except NodeRefusedError as refusal:
                    # Try the next node only if this one gave no response (no code), or is starting.
                    if refusal.code not in ("", "not_ready"):
                        raise
                    failure = refusal
                else:
                    self.client = client
                    self._retry_for_s = UNREACHABLE_S_MAX
                    return answer
            if time.monotonic() >= deadline:
                self._retry_for_s = 0.0
                raise failure
            time.sleep(POLL_S)

    def backends(self, pool: str) -> dict[str, BackendView]:
        """Return the backends of a pool by their names."""
        return {backend.name: backend for backend in self.pool(pool).backends}

    def pool(self, pool: str) -> PoolView:
        """Return a pool as it is now."""
        for pool_view in decode_each(PoolView, self.send("GET", "/v1/pools")["pools"]):
            if pool_view.name == pool:
                return pool_view
        raise RolloutStopError("stopped", f"there is no pool {pool!r}; see `meshlb pools`")

    def remainder(self, pool: str, backend: str) -> RemainderView:
        """Return the requests, tunnels and pins that the nodes still have at a backend.

        Tunnels are relayed connections, such as WebSockets. Dead and ignored nodes do not keep the
        backend from counting as empty.
        """
        path = f"{backend_path(pool, backend)}/remainder"
        remainder = decode(RemainderView, self.send("GET", path))
        if skipped := self._nodes_to_skip(remainder.missing):
            return decode(RemainderView, self.send("GET", path, ignore=",".join(skipped)))
        return remainder

    def check_health(self, pool: str, backend: str) -> tuple[dict[str, str], str]:
        """Have all nodes run a backend's health check now.

        Returns:
            The error of each node where it fails, and a sentence about the nodes that have not
                answered (empty if all have).
        """
        path = f"{backend_path(pool, backend)}/probe"
        ignored = ",".join(self._ignored)
        answer = self.send("POST", path, ignore=ignored, timeout_s=PROBE_TIMEOUT_S)
        # A backend that has been down stays down until `health.rise` regular checks have passed.
        states = self.remainder(pool, backend).nodes
        faults = {node.name: "still down" for node in states if node.state == "down"}
        faults |= {node: fault for node, fault in answer["nodes"].items() if fault}
        return faults, self._describe_missing(answer["missing"])

    def results(self, pool: str) -> tuple[dict[str, dict[str, Tally]], str]:
        """Return the cumulative counts of a pool's traffic, such as served and failed requests.

        Returns:
            The counts by node and backend, and a sentence about the nodes that have not answered
                (empty if all have).
        """
        answer = self.send("GET", f"/v1/pools/{quote_path_segment(pool)}/results")
        counts = {
            node: {
                name: Tally(*(fields.get(field, 0) for field in Tally._fields))
                for name, fields in backends.items()
            }
            for node, backends in answer["nodes"].items()
        }
        return counts, self._describe_missing(answer["missing"])

    def _describe_missing(self, missing: Mapping[str, str]) -> str:
        """Describe the `missing` nodes that the rollout cannot do without; empty if none."""
        skipped = self._nodes_to_skip(missing)
        return describe_silent_nodes(
            {node: why for node, why in missing.items() if node not in skipped}
        )

    def _nodes_to_skip(self, missing: Mapping[str, str]) -> set[str]:
        """Return the nodes in `missing` that the rollout can do without, and warn of each.

        `missing` maps each node that has not answered to the reason.
        """
        skipped = missing.keys() & self._ignored
        # Believe that a node is dead only with the majority (`quorate`): a minority may just be cut
        # off from it.
        if missing.keys() - skipped and decode(StatusView, self.send("GET", "/v1/status")).quorate:
            members = decode_each(MemberView, self.send("GET", "/v1/members")["members"])
            skipped |= missing.keys() & {
                member.name for member in members if member.state == "dead"
            }
        for node in sorted(skipped):
            self._narrator.warn(f"node {node} was left out, as {missing[node]}")
        return skipped


def describe_silent_nodes(missing: Mapping[str, str]) -> str:
    """Return which nodes have not answered, and why; empty if all have."""
    return "; ".join(f"nothing is known of node {node}, as {why}" for node, why in missing.items())


def override_state(backend: BackendView) -> str:
    """Return the state that a command has set: "up", "draining" or "maintenance"."""
    return str(backend.order.state) if backend.order else "up"


def is_failing(backend: BackendView) -> bool:
    """Return whether a backend fails its health checks, even if panic mode keeps it in use.

    In panic mode, a pool with too few healthy backends uses the failing ones too.
    """
    return backend.state == "down" or backend.in_panic


def is_standby(backend: BackendView) -> bool:
    """Return whether a backend gets no new clients even while it is up.

    This is unrelated to `BackendView.standby`, which is about backends that are reported as down.
    """
    return not backend.weight or backend.is_idle_backup
